"""The connection to RabbitMQ: declarations, requests and publishing.

Invariants: the exchange and queues are declared before anything else uses a connection; every
request has a timeout; a message that is republished after a lost response keeps its id; error
messages never contain a password.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import re
from collections.abc import AsyncIterator, Awaitable
from dataclasses import dataclass
from typing import Any, TypeVar
from urllib.parse import parse_qsl, urlencode, urlsplit, urlunsplit

from ...._base.contexts import asynccontextmanager
from ...._base.extras import needed
from ...._base.timeouts import delays, with_timeout
from ...._exceptions import ConfigError, EventBusError
from .names import Names

_Answer = TypeVar("_Answer")

THREAD_NAME = "unanimity-rabbitmq"
REQUEST_TIMEOUT_SECONDS = 10.0
_CONNECT_SECONDS = 5.0
# A server or client that misses two heartbeats is considered dead.
_HEARTBEAT_SECONDS = 15
_CLOSE_SECONDS = 2.0
_PAUSE_SECONDS = 0.05
_PAUSE_SECONDS_MAX = 1.0

# A server that is killed half a second after creating a quorum queue or a stream loses the queue,
# including confirmed messages.
NEW_QUEUE_SECONDS = 1.0

# A delivery counts toward this limit whenever a consumer dies without acknowledging it. By default,
# RabbitMQ 4 would drop the message on the twentieth delivery.
_NO_LIMIT = {"x-delivery-limit": 2**31 - 1}
QUORUM: dict[str, Any] = {"x-queue-type": "quorum", **_NO_LIMIT}

_CODES = {
    "ChannelAccessRefused": 403,
    "ChannelNotFoundEntity": 404,
    "ChannelLockedResource": 405,
    "ChannelPreconditionFailed": 406,
    # The server returned a message as unroutable.
    "PublishError": 312,
}


# The server expires old events one segment at a time.
_SEGMENT_BYTES = 50_000_000

# Prefixes of the errors that retrying cannot fix.
_PERMANENT_ERRORS = ("ACCESS_REFUSED", "NOT_ALLOWED", "PRECONDITION_FAILED")


class Disconnected(Exception):
    """The connection was lost, or a request timed out."""


class Refusal(Exception):
    """The server rejected a request and closed its channel."""

    def __init__(self, code: int, reason: str) -> None:
        """Store the server's reply code and reason."""
        super().__init__(reason)
        self.code = code


@dataclass
class Message:
    """A message to publish. Without an exchange, the routing key is the name of a queue."""

    body: bytes
    routing_key: str
    exchange: str = ""
    message_id: str | None = None
    kind: str | None = None
    headers: dict[str, Any] | None = None


def checked_urls(url: object) -> list[str]:
    """Validate the server URLs. They are never shown, because they may contain a password."""
    hint = 'use "amqp://user:password@host:5672/vhost", or several of these separated by commas'
    if not isinstance(url, str) or not url:
        raise ConfigError("url must be a non-empty str", hint=hint)
    # Split only before a scheme, because a password may contain a comma.
    urls = re.split(r",(?=amqps?://)", url)
    for one in urls:
        try:
            parts = urlsplit(one)
            is_complete = parts.scheme in ("amqp", "amqps") and bool(parts.hostname)
            _ = parts.port
        except ValueError:
            is_complete = False
        if not is_complete:
            raise ConfigError("url is not a valid RabbitMQ URL", hint=hint)
    return [_with_heartbeat(one) for one in urls]


def _with_heartbeat(url: str) -> str:
    parts = urlsplit(url)
    options = dict(parse_qsl(parts.query))
    options.setdefault("heartbeat", str(_HEARTBEAT_SECONDS))
    options.setdefault("name", "unanimity")
    return urlunsplit(parts._replace(query=urlencode(options)))


def _label(url: str) -> str:
    parts = urlsplit(url)
    return f"{parts.hostname}:{parts.port or (5671 if parts.scheme == 'amqps' else 5672)}"


async def await_response(
    request: Awaitable[_Answer], seconds: float | None = REQUEST_TIMEOUT_SECONDS
) -> _Answer:
    """Wait for the server's response. Raises Refusal or Disconnected."""
    # Use a separate task, because the client cancels any task that is waiting on a closed
    # connection.
    task = asyncio.ensure_future(request)
    try:
        done, _ = await asyncio.wait({task}, timeout=seconds)
    except asyncio.CancelledError:
        task.cancel()
        raise
    if not done:
        task.cancel()
        raise Disconnected(f"RabbitMQ did not respond within {seconds:g} s")
    if task.cancelled():
        raise Disconnected("the connection to RabbitMQ was closed")
    error = task.exception()
    if error is None:
        return task.result()
    code = _CODES.get(type(error).__name__)
    if code is not None:
        raise Refusal(code, _text_of(error)) from error
    raise Disconnected(_text_of(error)) from error


def _is_outside_bus_thread(record: logging.LogRecord) -> bool:
    """Filter out the client's log records for a bus, which reports them in its own errors."""
    return record.threadName != THREAD_NAME


def _text_of(error: BaseException) -> str:
    texts = [str(part) for part in error.args if isinstance(part, str) and part]
    return " ".join(texts) or str(error) or type(error).__name__


class Link:
    """An open connection, with a channel for publishing."""

    def __init__(self, client: Any, connection: Any, channel: Any) -> None:
        """Store an open connection and its publishing channel."""
        self._client = client
        self.connection = connection
        self.publishing = channel

    @asynccontextmanager
    async def channel(self, prefetch: int = 0) -> AsyncIterator[Any]:
        """Open a channel with publisher confirms."""
        channel = await await_response(self.connection.channel())
        try:
            if prefetch:
                await await_response(channel.basic_qos(prefetch_count=prefetch))
            yield channel
        finally:
            with contextlib.suppress(Exception):
                await await_response(channel.close())

    async def has_queue(self, queue: str) -> bool:
        """Whether a queue exists."""
        async with self.channel() as channel:
            try:
                await await_response(channel.queue_declare(queue, passive=True))
            except Refusal as refusal:
                # The server also returns 404 if the queue exists but its node is not ready.
                if refusal.code != 404 or "no queue" not in str(refusal):
                    raise
                return False
        return True

    async def publish(self, message: Message, seconds: float, channel: Any = None) -> None:
        """Publish a message, and return once the server has confirmed it."""
        properties = self._client.spec.Basic.Properties(
            content_type="application/json",
            delivery_mode=2,
            headers=message.headers,
            message_id=message.message_id,
            message_type=message.kind,
        )
        place = {"exchange": message.exchange, "routing_key": message.routing_key}
        sending = (channel or self.publishing).basic_publish(
            message.body, properties=properties, mandatory=True, wait=False, **place
        )
        await await_response(sending, seconds)

    async def close(self) -> None:
        """Close the connection."""
        await _close(self.connection)


async def _close(connection: Any) -> None:
    with contextlib.suppress(Disconnected, Refusal):
        await await_response(connection.close(), _CLOSE_SECONDS)


class Server:
    """The servers of a bus. Connects to one of them on demand."""

    def __init__(self, urls: list[str], names: Names, retention_seconds: float) -> None:
        """Store the settings without connecting."""
        self._client = needed("aiormq", "RabbitMqEventBus")
        for name in ("aiormq.connection", "aiormq.channel"):
            logging.getLogger(name).addFilter(_is_outside_bus_thread)
        self._urls = urls
        self._labels = ", ".join(map(_label, urls))
        self._retention = f"{max(int(retention_seconds), 1)}s"
        self.names = names
        self._pid = os.getpid()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._link: Link | None = None
        self._connecting = asyncio.Lock()

    def unavailable(self, reason: str) -> EventBusError:
        """Return the error for a server that is unavailable."""
        return EventBusError(
            f"the event bus on RabbitMQ {self._labels} is unavailable: {reason}",
            code="events.unavailable",
            retryable=True,
        )

    def refused(self, reason: str) -> EventBusError:
        """Return the error for a rejected request."""
        return refused(reason, self._labels)

    async def link(self) -> Link:
        """Return the connection, reconnecting if there is no working one."""
        async with self._connecting:
            self._loop = asyncio.get_running_loop()
            link = self._link
            if link is None or not link.connection.is_opened:
                self._link = None
                if link is not None:
                    await link.close()
                link = self._link = await self._connect()
            elif link.publishing.is_closed:
                # The server closes a channel when it rejects a request on it. Other channels are
                # unaffected.
                try:
                    await self._declare(link)
                    link.publishing = await await_response(link.connection.channel())
                except (Disconnected, Refusal) as error:
                    raise self._cannot_connect(str(error)) from error
            return link

    async def _connect(self) -> Link:
        reasons = []
        for url in self._urls:
            connection = self._client.Connection(url)
            try:
                await await_response(connection.connect(), _CONNECT_SECONDS)
                link = Link(self._client, connection, await await_response(connection.channel()))
                await self._declare(link)
            except (Disconnected, Refusal) as error:
                reasons.append(str(error))
            except BaseException:
                await _close(connection)
                raise
            else:
                return link
            await _close(connection)
        raise self._cannot_connect(reasons[0])

    def _cannot_connect(self, reason: str) -> EventBusError:
        if reason.startswith(_PERMANENT_ERRORS):
            return self.refused(reason)
        if "Connection.OpenOk" in reason:
            # The client does not report the server's reason.
            return self.refused(
                "cannot open the URL's virtual host; check that it exists and that the user has "
                "access to it"
            )
        # Errors from the server start with an uppercase word.
        is_from_server = reason.partition(" - ")[0].replace("_", "").isupper()
        hint = "" if is_from_server else "is a RabbitMQ server running there? "
        return self.unavailable(f"cannot connect; {hint}{reason}")

    async def _declare(self, link: Link) -> None:
        is_new = await self._is_new(link)
        try:
            await self._declare_log(link, is_new)
        except Refusal as refusal:
            if is_new or refusal.code != 404 or "no queue" not in str(refusal):
                raise
            # Part of the log has been deleted, so recreate it.
            await self._declare_log(link, True)

    async def _declare_log(self, link: Link, is_new: bool) -> None:
        names = self.names
        arguments = {
            "x-queue-type": "stream",
            "x-max-age": self._retention,
            "x-stream-max-segment-size-bytes": _SEGMENT_BYTES,
        }
        async with link.channel() as channel:
            await await_response(
                channel.exchange_declare(names.exchange, exchange_type="topic", durable=True)
            )
            for partition in range(names.partitions):
                queue = names.log(partition)
                if is_new:
                    await await_response(
                        channel.queue_declare(queue, durable=True, arguments=arguments)
                    )
                await await_response(channel.queue_bind(queue, names.exchange, f"{partition}.#"))
            await await_response(
                channel.queue_declare(names.parked, durable=True, arguments=QUORUM)
            )
            if is_new:
                await asyncio.sleep(NEW_QUEUE_SECONDS)
                await link.publish(
                    Message(b"complete", names.layout), REQUEST_TIMEOUT_SECONDS, channel
                )

    async def _is_new(self, link: Link) -> bool:
        """Whether the log still has to be created. Rejects a different number of partitions.

        The layout queue stores the number of partitions as its length limit, so the server rejects
        a declaration with another number. It holds a message once the log is fully created.
        """
        names = self.names
        limit = {"x-max-length": names.partitions}
        try:
            async with link.channel() as channel:
                layout = await await_response(
                    channel.queue_declare(names.layout, durable=True, arguments=limit)
                )
        except Refusal as refusal:
            known = re.search(r"current is '(\d+)'", str(refusal))
            if refusal.code != 406 or known is None:
                raise
            raise self.refused(
                f'the exchange "{names.exchange}" has {known[1]} partitions, but this bus '
                f"expects {names.partitions}; use partitions={known[1]}, or a different exchange"
            ) from refusal
        return not layout.message_count

    async def publish(self, message: Message, patience_seconds: float) -> None:
        """Publish a message, retrying after a lost connection for up to `patience_seconds`."""
        loop = asyncio.get_running_loop()
        until, pauses = loop.time() + patience_seconds, delays(_PAUSE_SECONDS, _PAUSE_SECONDS_MAX)
        is_sent = False
        while True:
            try:
                link = await with_timeout(self.link(), max(until - loop.time(), 0.001))
                is_sent = True
                return await link.publish(message, max(until - loop.time(), 0.001))
            except Refusal as refusal:
                # The error may refer to another message that was published concurrently.
                if refusal.code == 406 and await self._is_rejected_in_isolation(message):
                    raise self.refused(str(refusal)) from refusal
                trouble = self.unavailable(str(refusal))
            except Disconnected as error:
                trouble = self.unavailable(str(error))
            except asyncio.TimeoutError:
                trouble = self.unavailable("timed out connecting")
            except EventBusError as error:
                if error.code != "events.unavailable":
                    raise
                trouble = error
            if loop.time() + (pause := next(pauses)) >= until:
                fate = "may or may not have been stored" if is_sent else "was not stored"
                trouble.hint = f"the event {fate}; publish it again with the same id"
                raise trouble
            await asyncio.sleep(pause)

    async def _is_rejected_in_isolation(self, message: Message) -> bool:
        try:
            link = await self.link()
            async with link.channel() as channel:
                await link.publish(message, REQUEST_TIMEOUT_SECONDS, channel)
        except Refusal as refusal:
            return refusal.code == 406
        except (Disconnected, EventBusError):
            return False
        return False

    def abandon(self) -> None:
        """Close the connection of a garbage-collected bus. Can be called from any thread."""
        loop = self._loop
        if self._link is None or loop is None or self._pid != os.getpid():
            return
        with contextlib.suppress(RuntimeError):
            loop.call_soon_threadsafe(lambda: loop.create_task(self.close()))

    async def close(self) -> None:
        """Close the connection."""
        link, self._link = self._link, None
        if link is not None:
            await link.close()


def refused(reason: str, place: str = "") -> EventBusError:
    """Return the error for a rejected request."""
    return EventBusError(
        f"the event bus on RabbitMQ {place} rejected the request: {reason}".replace("  ", " "),
        code="events.refused",
    )
