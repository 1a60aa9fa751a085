"""`RabbitMqEventBus`: validates arguments, and forwards calls to a dedicated event loop.

The connection lives on that loop, so it is unaffected if the program's loop is busy or closed.
Invariants: the error for an invalid argument names it and says what is expected; a handler runs on
the event loop that subscribed it.
"""

from __future__ import annotations

import asyncio
import weakref
from collections.abc import Coroutine
from typing import Any, ClassVar, Literal, TypeVar

from .... import _engine
from ...._base.arguments import checked_count, checked_seconds, checked_text
from ...._base.ids import mint
from ...._base.module_names import keep_module_name
from ...._exceptions import ConfigError, EventBusError, InvalidRequest
from ...._runtime.affinity import LoopBound
from ...._runtime.cleanup import run_to_completion
from ...._runtime.loop_thread import LoopThread
from ...._runtime.resource import AsyncResource
from ...._runtime.trace_context import headers_of, traced_event, without_trace
from .. import EventHandler, IEventBus, ParkedEvent, Subscription
from ..async_handler import (
    DEFAULT_ATTEMPTS,
    after_handlers,
    async_handler,
    checked_older_events,
    selected_type,
    stream_of,
)
from ..calls import HandlerCalls
from ..unordered import Redriver, checked_order
from .names import Names, short
from .parked import ParkedEvents
from .server import THREAD_NAME, Message, Server, checked_urls, refused
from .subscription import OWN_GROUP, Member, Selection

_Answer = TypeVar("_Answer")

_CHARACTERS_MAX = 512
_PARTITIONS_MAX = 256

_thread = LoopThread(THREAD_NAME)


class RabbitMqEventBus(LoopBound, AsyncResource, IEventBus):
    """An event bus on a RabbitMQ server. Requires `pip install 'unanimity[rabbitmq]'`.

    The bus ignores an event as a duplicate if one of the last 1,000 events in the same partition
    (see `partitions`) has the same "event_id" and type.

    Args:
        url: The server's address, as in "amqp://user:password@host:5672/vhost". Use "amqps://" for
            TLS, and separate several URLs with commas.
        exchange: The name of the topic exchange that events are published to.
        partitions: The number of partitions that events are spread over. Events that have the same
            value under their "stream" key go to the same partition. Processes that subscribe with
            the same `group` divide the partitions among themselves. You cannot change the number
            after the exchange has been created.
        publish_seconds: How long to wait for the server's confirmation before publishing fails.
        retention_seconds: How long the server keeps events.

    Examples:
        >>> bus = RabbitMqEventBus("amqp://app:secret@localhost/shop")
    """

    _DISPLAY_NAME: ClassVar[str] = "event bus"

    def __init__(
        self,
        url: str,
        *,
        exchange: str = "unanimity",
        partitions: int = 8,
        publish_seconds: float = 10.0,
        retention_seconds: float = 7 * 86_400.0,
    ) -> None:
        """Validate the arguments. Nothing is opened until first use."""
        super().__init__()
        urls = checked_urls(url)
        name = checked_text(exchange, "exchange")
        if not name or len(name) > 64 or not name.replace("_", "").replace("-", "").isalnum():
            raise ConfigError(
                f'"{name}" is not a valid exchange name; use up to 64 letters, digits, _ and -'
            )
        if checked_count(partitions, "partitions") > _PARTITIONS_MAX:
            raise ConfigError(f"partitions must be at most {_PARTITIONS_MAX}, got {partitions}")
        self._names = Names(name, partitions)
        self._timeout_seconds = checked_seconds(publish_seconds, "publish_seconds")
        retention = checked_seconds(retention_seconds, "retention_seconds")
        self._server = Server(urls, self._names, retention)
        self._waits = _engine.Waits()
        self._redrivers: set[Redriver] = set()
        self._parked = ParkedEvents(self._server, self._timeout_seconds, self._waits)
        self._members: set[Member] = set()
        self._is_open = self._closed = False
        self._longest_timeout = 0.0
        # At interpreter exit, the loop thread closes the buses that are still open.
        weakref.finalize(self, self._server.abandon).atexit = False

    # ---- lifecycle --------------------------------------------------------------------------

    async def start(self) -> None:
        """Connect to RabbitMQ, and create the bus's exchange and queues if they are missing.

        You can call this more than once.
        """
        await self._run(self._server.link)

    async def close(self) -> None:
        """Close the bus: end its subscriptions, and wait for running handlers to finish.

        You cannot use the bus object again afterwards.
        """
        for redriver in self._redrivers.copy():
            redriver.stop()
        was_closed, self._closed = self._closed, True
        if self._is_open and not was_closed:
            ending = after_handlers(self._end(), self._longest_timeout)
            await run_to_completion(self._on_bus_loop(ending))

    async def _end(self) -> None:
        members = list(self._members)
        self._members.clear()
        await asyncio.gather(*(member.end() for member in members))
        await self._server.close()

    async def _run(self, begin: Any, *arguments: Any) -> Any:
        """Call an async method on the bus's loop."""
        self._check_process()
        if self._closed:
            raise EventBusError(
                f"the event bus is closed; create a new {type(self).__name__}", code="events.closed"
            )
        if not self._is_open:
            self._is_open = True
            _thread.loop()
            _thread.close_at_exit(self)
        return await self._on_bus_loop(begin(*arguments))

    async def _on_bus_loop(self, work: Coroutine[Any, Any, _Answer]) -> _Answer:
        return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(work, _thread.loop()))

    # ---- events -----------------------------------------------------------------------------

    async def publish_event(self, event: dict[str, Any]) -> None:
        """Publish an event, and return once the server has confirmed it.

        `event` is a dict with a string under the key "type", which selects the handlers that
        receive it. Handlers receive a copy of the event. If the event has no "event_id" key, the
        bus adds one to that copy. If this call is cancelled, the event may or may not have been
        published.
        """
        message = self._message_of(traced_event(event))
        await self._run(self._server.publish, message, self._timeout_seconds)

    # The engine adds a trace to its events only if a subclass has not replaced the method.
    _publish_traced = publish_event

    async def subscribe(
        self,
        event_type: str,
        handler: EventHandler,
        *,
        group: str | None = None,
        attempts: int = DEFAULT_ATTEMPTS,
        max_in_flight: int = 16,
        timeout_seconds: float = 30.0,
        ordered: bool = True,
        older_events: Literal["receive", "skip"] | None = None,
    ) -> Subscription:
        """Call `handler` for every event of one type, or of all types ("*").

        For the meaning of the arguments, see `NatsEventBus.subscribe`. This bus keeps the order of
        a stream only within one subscription. It therefore rejects a second type in a group, unless
        you accept that with `older_events="receive"`. A group cannot skip older events.
        """
        if not callable(handler):
            raise TypeError(f"handler must be callable, got {type(handler).__name__}")
        kind = _checked_name(checked_text(event_type, "event_type"), "the type to subscribe to")
        if group is not None:
            _checked_name(checked_text(group, "group"), "the group name")
            if group.startswith(OWN_GROUP):
                raise refused(
                    f'the group name must not start with "{OWN_GROUP}"; choose another name'
                )
        checked_older_events(older_events, group)
        if group is not None and older_events == "skip":
            raise refused(
                f'group "{group}" cannot skip the stored events of "{kind}" on this bus; let the '
                "handler ignore them, or subscribe without a group"
            )
        selection = Selection(
            selected_type(kind),
            group,
            checked_count(attempts, "attempts"),
            checked_count(max_in_flight, "max_in_flight"),
            needs_order=older_events is None,
        )
        seconds = checked_seconds(timeout_seconds, "timeout_seconds")
        self._longest_timeout = max(self._longest_timeout, seconds)
        call = async_handler(handler, self._waits)
        checked_order(ordered, attempts)
        redriver = None if ordered else Redriver(self, selection.kind, group, call)
        name = f'{call.__qualname__}, subscribed to "{kind}"'
        calls = HandlerCalls(
            call, name, seconds, self._waits, attempts is DEFAULT_ATTEMPTS, ordered
        )
        member = Member(self._server, self._parked, selection, calls)
        await self._run(self._begin, member)
        if redriver is not None:
            redriver.start(self._redrivers)

        async def end() -> bool:
            if redriver is not None:
                redriver.stop()
            if self._closed:
                return False
            ending = after_handlers(self._end_member(member), seconds)
            return await run_to_completion(self._on_bus_loop(ending))

        return Subscription(event_type, group, end)

    async def _begin(self, member: Member) -> None:
        self._members.add(member)
        try:
            await member.begin(self, self._members.discard)
        except BaseException:
            self._members.discard(member)
            await member.end()
            raise

    async def _end_member(self, member: Member) -> bool:
        if member not in self._members:
            return False
        self._members.discard(member)
        await member.end()
        return True

    async def parked(self, limit: int = 1000) -> list[ParkedEvent]:
        """List the events that the bus has parked (set aside) because their handler kept failing.

        Returns at most `limit` events, oldest first. To retry one, call `redrive`.
        """
        most = checked_count(limit, "limit")
        parked: list[ParkedEvent] = await self._run(self._parked.oldest, most)
        return parked

    async def redrive(self, event_id: str, group: str) -> bool:
        """Retry an event that was parked (set aside) because its handler kept failing.

        Pass the `event_id` and the `group` of an entry that `parked()` has returned. Returns False
        if no such event is parked.
        """
        checked_text(event_id, "event_id")
        checked_text(group, "group")
        is_redriven: bool = await self._run(self._parked.redrive, event_id, group)
        return is_redriven

    def _message_of(self, event: dict[str, Any]) -> Message:
        if not isinstance(event, dict):
            raise TypeError(f"event must be a dict, got {type(event).__name__}")
        kind = _text_of(event, "type")
        if kind is None:
            raise _invalid("event['type'] is required and must be a str")
        event_id = _text_of(event, "event_id") or mint()
        stream = _text_of(event, "stream") or stream_of(event)
        published = {**without_trace(event), "event_id": event_id}
        try:
            body = _engine.values_to_json(published, "event").encode()
        except ValueError as error:
            raise _invalid(str(error)) from error
        for what, name in (("id", event_id), ("type", kind), ("stream", stream)):
            _checked_name(name, f"the event's {what}")
        partition = self._names.partition_of(stream)
        return Message(
            body,
            self._names.routing_key(partition, kind),
            exchange=self._names.exchange,
            message_id=short(event_id),
            kind=short(kind),
            headers=headers_of(event) or None,
        )

    def __repr__(self) -> str:
        state = "closed" if self._closed else "open" if self._is_open else "not started"
        return f"{type(self).__name__}({state})"


def _invalid(message: str) -> InvalidRequest:
    return InvalidRequest(message, code="events.invalid")


def _text_of(event: dict[str, Any], key: str) -> str | None:
    text = event.get(key)
    if text is None:
        return None
    if not isinstance(text, str):
        raise _invalid(f"event['{key}'] must be a str, got {type(text).__name__}")
    if not text:
        raise _invalid(f"event['{key}'] must not be empty")
    return text


def _checked_name(name: str, what: str) -> str:
    if not name:
        raise refused(f"{what} must not be empty")
    if len(name) > _CHARACTERS_MAX:
        raise refused(f"{what} must be at most {_CHARACTERS_MAX} characters, got {len(name)}")
    if "\0" in name:
        raise refused(f"{what} contains a NUL character, which event buses cannot store")
    return name


keep_module_name(__name__)
