"""The built-in event buses: in-process, next to a journal, on PostgreSQL and on NATS.

The engine implements them. Invariants: the error for an invalid argument names it and says what is
expected; a handler runs on the event loop that subscribed it, and its subscription ends with that
loop; passwords never appear in messages.
"""

from __future__ import annotations

import os
from typing import Any, ClassVar, Literal

from ... import _engine
from ..._base.arguments import checked_count, checked_seconds, checked_text
from ..._base.journal_address import checked_journal
from ..._base.module_names import keep_module_name
from ..._exceptions import ConfigError, EventBusError
from ..._runtime.bridge import call_engine, end_idle_threads
from ..._runtime.cleanup import run_to_completion
from ..._runtime.resource import AsyncResource
from ..._runtime.trace_context import traced_event
from . import EventHandler, IEventBus, ParkedEvent, Subscription
from .async_handler import (
    DEFAULT_ATTEMPTS,
    after_handlers,
    async_handler,
    checked_older_events,
    selected_type,
)
from .group_starts import GroupStarts
from .unordered import Redriver, checked_order

__all__ = ["InProcessEventBus", "JournalEventBus", "NatsEventBus", "PostgresEventBus"]


class NativeEventBus(AsyncResource, IEventBus):
    """The base class of the event buses. A bus opens on first use; `async with` also closes it.

    The bus uses three keys of an event: "type", "event_id" (generated if missing) and "stream".
    Events of the same stream are handled in the order in which they were published. The stream
    defaults to the event's "coordination_id", or else to its type.
    """

    _kind: ClassVar[str]
    """The kind's name in `python/bindings/src/events/kinds.rs`, which also lists the settings."""

    def __init__(self, **settings: Any) -> None:
        """Store the settings without opening the bus."""
        self._settings = settings
        self._opened: _engine.EventBus | None = None
        self._closed = False
        self._longest_timeout = 0.0
        self._waits = _engine.Waits()
        self._redrivers: set[Redriver] = set()
        self._starts = GroupStarts()

    # ---- lifecycle --------------------------------------------------------------------------

    async def start(self) -> None:
        """Open the bus now, and raise an exception if it cannot be used.

        Calling this is optional, because a bus also opens on first use. You can call it more than
        once.
        """
        await call_engine(self._native().parked, 1)

    async def _probe(self) -> None:
        """Raise if the bus's server is unavailable."""
        await call_engine(self._native().parked, 1)

    async def close(self) -> None:
        """Close the bus: end its subscriptions, and wait for running handlers to finish.

        You cannot use the bus object again afterwards.
        """
        for redriver in self._redrivers.copy():
            redriver.stop()
        was_closed, self._closed = self._closed, True
        if self._opened is not None and not was_closed:
            ending = call_engine(self._opened.close)
            await run_to_completion(after_handlers(ending, self._longest_timeout))
            end_idle_threads()

    def _native(self) -> _engine.EventBus:
        """Return the native bus, opening it if necessary. Raises EventBusError after `close`."""
        if self._closed:
            raise EventBusError(
                f"the event bus is closed; create a new {type(self).__name__}", code="events.closed"
            )
        if self._opened is None:
            self._opened = _engine.EventBus(self._kind, self._settings, self._waits)
        return self._opened

    # ---- events -----------------------------------------------------------------------------

    async def publish_event(self, event: dict[str, Any]) -> None:
        """Publish an event, and return once the bus has queued or stored it.

        `event` is a dict with a string under the key "type", which selects the handlers that
        receive it. Handlers receive a copy of the event. If the event has no "event_id" key, the
        bus adds one to that copy. If this call is cancelled, the event may or may not have been
        published.
        """
        await call_engine(self._native().publish, traced_event(event))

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

        An async handler runs on the calling event loop, and a sync handler runs in a thread. If the
        handler raises or times out, the event is retried. After the last attempt, the event is
        parked: it is set aside until you call `redrive`.

        A sync handler cannot be cancelled, so it keeps running after `timeout_seconds`. The next
        attempt then waits for the running call and uses its result, instead of calling the handler
        again.

        Args:
            event_type: The "type" of the events to receive, or "*" for all types. A pattern such as
                "order.*" raises ConfigError.
            handler: An async or sync function that takes the event's dict as its argument.
            group: A name for a set of subscriptions that divide the events among themselves, so
                that each event is handled by one of them. Without a group, a subscription receives
                only the events that are published while it is active. On an `InProcessEventBus`, a
                group exists only within that bus object, and a new group starts with the next
                event. On the other buses, a group can span several processes, and continues where
                it left off after a restart. A new group on those buses first receives the stored
                events, starting with the oldest. `JournalEventBus` and `PostgresEventBus` give a
                new group at most the last 100,000 stored events.
            attempts: How many times the handler may fail for one event before the event is parked.
                If you omit this argument, the limit is 5, and calls that fail because a server that
                the handler uses is unreachable or overloaded do not count toward it. If you pass a
                number, every failed call counts. If the handler raises `Permanent`, the event is
                parked immediately.
            max_in_flight: The maximum number of events that are handled concurrently.
            timeout_seconds: How long one call of the handler may take before it counts as failed.
            ordered: Whether later events wait if the handler fails because a server that it uses is
                unreachable or overloaded. With True, the failed event is retried, and later events
                that have the same value under their "stream" key wait for it. With False, those
                later events are delivered without waiting, and the failed event is parked and later
                retried automatically. You cannot combine False with `attempts`.
            older_events: What to do with the stored events of `event_type` when `group` subscribes
                to that type for the first time. By default, the group receives them in order. If it
                has already received later events of their streams, this call raises EventBusError.
                With "receive", the group receives them even then. With "skip", it starts with the
                next event of the type.
        """
        if not callable(handler):
            raise TypeError(f"handler must be callable, got {type(handler).__name__}")
        kind = checked_text(event_type, "event_type")
        if group is not None:
            checked_text(group, "group")
        bounds = (
            checked_count(attempts, "attempts"),
            checked_count(max_in_flight, "max_in_flight"),
            checked_seconds(timeout_seconds, "timeout_seconds"),
            attempts is not DEFAULT_ATTEMPTS,
            checked_order(ordered, attempts),
        )
        self._longest_timeout = max(self._longest_timeout, bounds[2])
        checked_older_events(older_events, group)
        selected = selected_type(kind)
        call = async_handler(handler, self._waits)
        redriver = None if ordered else Redriver(self, selected, group, call)
        with self._starts.subscribing(group):
            native: _engine.EventSubscription = await call_engine(
                self._native().subscribe, (selected, group, older_events), call, bounds
            )
        if group is None or selected is None:
            native.begin()
        else:
            self._starts.when_quiet(group, native.begin)
        if redriver is not None:
            redriver.start(self._redrivers)

        async def end() -> bool:
            if redriver is not None:
                redriver.stop()
            try:
                ending = call_engine(native.unsubscribe)
                return await run_to_completion(after_handlers(ending, bounds[2]))
            except EventBusError as error:
                # Closing the bus already ended the subscription.
                if error.code == "events.closed":
                    return False
                raise

        return Subscription(event_type, group, end)

    async def parked(self, limit: int = 1000) -> list[ParkedEvent]:
        """List the events that the bus has parked (set aside) because their handler kept failing.

        Returns at most `limit` events, oldest first. To retry one, call `redrive`.
        """
        most = checked_count(limit, "limit")
        rows: list[tuple[Any, ...]] = await call_engine(self._native().parked, most)
        return [ParkedEvent.from_engine(*row) for row in rows]

    async def redrive(self, event_id: str, group: str) -> bool:
        """Retry an event that was parked (set aside) because its handler kept failing.

        Pass the `event_id` and the `group` of an entry that `parked()` has returned. Returns False
        if no such event is parked.
        """
        checked_text(event_id, "event_id")
        checked_text(group, "group")
        return await call_engine(self._native().redrive, event_id, group)

    def __repr__(self) -> str:
        state = "closed" if self._closed else "open" if self._opened else "not started"
        return f"{type(self).__name__}({state})"


class InProcessEventBus(NativeEventBus):
    """An event bus that delivers events in memory, between the tasks of one process.

    Events are lost when the process exits. An event that you publish twice is delivered twice, even
    with the same "event_id".

    Subscriptions that pass the same `group` to `subscribe` share a queue, which holds at most
    `queue_size` unhandled events. If a group's queue is full, publishing raises an EventBusError
    that names the group.

    Examples:
        >>> import asyncio
        >>> paid = asyncio.Queue()
        >>> async with InProcessEventBus() as bus:
        ...     async with await bus.subscribe("ORDER_PAID", paid.put):
        ...         await bus.publish_event({"type": "ORDER_PAID", "order": 7})
        ...         (await paid.get())["order"]
        7
    """

    _kind = "in_process"

    def __init__(self, *, queue_size: int = 10_000) -> None:
        """Validate the arguments. Nothing is opened until first use."""
        super().__init__(queue_size=checked_count(queue_size, "queue_size"))


class JournalEventBus(NativeEventBus):
    """An event bus for the processes of one machine, stored in a file next to a service's journal.

    It needs no server. Pass the path of your service's journal as `journal`. The bus appends "-bus"
    to that path, so for "shop.db" it stores its events in "shop.db-bus".

    An event is on disk by the time `publish_event` returns. The bus keeps it until every group of
    subscriptions has handled it. After that, the bus deletes the event once it is an hour old, or
    is no longer among the last 100,000 events. Until it is deleted, the bus ignores new events with
    the same "event_id" and type. If a subscribing process dies, another process in the same group
    takes over its events within a fraction of a second.

    Examples:
        >>> async with JournalEventBus("shop.db") as bus:
        ...     await bus.publish_event({"type": "ORDER_PAID", "order": 7})
    """

    _kind = "journal"

    def __init__(self, journal: str | os.PathLike[str] = "unanimity.db") -> None:
        """Validate the arguments. Nothing is opened until first use."""
        super().__init__(journal=checked_journal(journal))
        if self._settings["journal"] == "memory:":
            raise ConfigError(
                'journal must be a path, got "memory:"; for an in-memory bus, use '
                "InProcessEventBus()"
            )


class PostgresEventBus(NativeEventBus):
    """An event bus in a PostgreSQL database, shared by all processes that use that database.

    `dsn` is a URL or a string of key=value pairs. The tables are created if they do not exist. An
    event is on the server's disk by the time `publish_event` returns. The bus keeps it until every
    group of subscriptions has handled it. After that, the bus deletes the event once it is an hour
    old, or is no longer among the last 100,000 events. Until it is deleted, the bus ignores new
    events with the same "event_id" and type. If the server is unavailable, a call waits for up to
    `patience_seconds`, and then raises `EventBusError`.

    Examples:
        >>> bus = PostgresEventBus("postgresql://app@localhost/shop")
    """

    _kind = "postgres"

    def __init__(self, dsn: str, *, patience_seconds: float = 10.0) -> None:
        """Validate the arguments. Nothing is opened until first use."""
        if not isinstance(dsn, str) or not dsn:
            # Do not show the value, which may contain a password.
            raise ConfigError(
                'dsn must be a non-empty str, such as "postgresql://user@host/database"'
            )
        patience = checked_seconds(patience_seconds, "patience_seconds")
        super().__init__(dsn=dsn, patience_seconds=patience)


class NatsEventBus(NativeEventBus):
    """An event bus on a NATS server with JetStream enabled (`nats-server -js`).

    Args:
        url: The server's address, as in "nats://host:port". Add "user:password@" if the server
            requires it, use "tls://" for TLS, and separate several URLs with commas. To use
            credentials or certificates from files, give their paths in the URL's query parameters
            "credentials", "nkey", "tls_ca", "tls_cert" and "tls_key".
        stream: The name of the JetStream stream that stores the events.
        partitions: The number of partitions that events are spread over. Events that have the same
            value under their "stream" key go to the same partition. A group of subscriptions
            handles one event per partition at a time, so this number limits its concurrency,
            however many processes it has. You cannot change the number after the JetStream stream
            has been created.
        replicas: In a NATS cluster, the number of servers that store the stream.
        publish_seconds: How long to wait for the server's acknowledgement before publishing fails.
        redelivery_seconds: How long a subscribing process may be unresponsive before the server
            delivers its unhandled events to another process in the same group.
        retention_seconds: How long the server keeps events.
        duplicate_seconds: An event is ignored if one with the same "event_id" and type was
            published within this many seconds.

    Examples:
        >>> bus = NatsEventBus("nats://localhost:4222")
    """

    _kind = "nats"

    def __init__(
        self,
        url: str,
        *,
        stream: str = "UNANIMITY",
        partitions: int = 16,
        replicas: int = 1,
        publish_seconds: float = 10.0,
        redelivery_seconds: float = 15.0,
        retention_seconds: float = 7 * 86_400.0,
        duplicate_seconds: float = 120.0,
    ) -> None:
        """Validate the arguments. Nothing is opened until first use."""
        if not isinstance(url, str) or not url:
            # Do not show the value, which may contain a password.
            raise ConfigError('url must be a non-empty str, such as "nats://host:port"')
        super().__init__(
            url=url,
            stream=checked_text(stream, "stream"),
            partitions=checked_count(partitions, "partitions"),
            replicas=checked_count(replicas, "replicas"),
            publish_seconds=checked_seconds(publish_seconds, "publish_seconds"),
            redelivery_seconds=checked_seconds(redelivery_seconds, "redelivery_seconds"),
            retention_seconds=checked_seconds(retention_seconds, "retention_seconds"),
            duplicate_seconds=checked_seconds(duplicate_seconds, "duplicate_seconds"),
        )


keep_module_name(__name__)
