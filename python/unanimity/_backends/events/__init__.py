"""The interface of an event bus, its subscriptions and its parked events.

Invariants: an event is published only after the fact that it reports is durable, and never on the
commit path; a bus that raises or hangs never affects an outcome; a bus does not have to implement
`subscribe`.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from datetime import datetime
from types import TracebackType
from typing import Any

from ..._base.module_names import keep_module_name
from ..._base.times import utc_time
from ..._runtime.trace_context import without_trace

EventHandler = Callable[[dict[str, Any]], Any]
"""An async or sync function of an event. Its result is ignored; an exception fails the attempt."""


class IEventBus(ABC):
    """The base class for a custom event bus, which you pass to a service as `event_bus`.

    A subclass must implement `publish_event`. Implementing `subscribe` is optional.

    Examples:
        >>> class Printer(IEventBus):
        ...     async def publish_event(self, event):
        ...         print(event["type"])
        >>> service = CoordinationService({"stock": MemoryStore()}, event_bus=Printer(),
        ...                               journal="memory:")
    """

    @abstractmethod
    async def publish_event(self, event: dict[str, Any]) -> None:
        """Publish an event, which is a dict with the key "type".

        Args:
            event: The event. Its "type" selects the subscribers, and its other keys are your data.
        """

    async def subscribe(self, event_type: str, handler: EventHandler) -> Subscription:
        """Call `handler` for every event of one type, or of all types ("*").

        Args:
            event_type: The "type" of the events to receive, or "*".
            handler: A function that takes the event's dict.
        """
        raise NotImplementedError(f"{type(self).__name__} does not implement subscribe()")


class Subscription:
    """A handler's registration with an event bus, as returned by the bus's `subscribe` method.

    The handler receives events until you call `unsubscribe()`. If you use the subscription in
    `async with`, leaving the block unsubscribes too.

    Examples:
        >>> async with InProcessEventBus() as bus:
        ...     async with await bus.subscribe("ORDER_PAID", print) as subscription:
        ...         subscription
        Subscription('ORDER_PAID', active)
    """

    def __init__(
        self, event_type: str, group: str | None, end: Callable[[], Awaitable[bool]]
    ) -> None:
        """`end` is awaited at most once, and returns whether the subscription existed."""
        self.event_type = event_type
        self.group = group
        self._end: Callable[[], Awaitable[bool]] | None = end

    async def unsubscribe(self) -> bool:
        """Stop delivering events to the handler, and wait for its running calls to finish.

        Returns False if the subscription was already ended.
        """
        end, self._end = self._end, None
        return False if end is None else await end()

    async def __aenter__(self) -> Subscription:
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        await self.unsubscribe()

    def __repr__(self) -> str:
        state = "ended" if self._end is None else "active"
        group = "" if self.group is None else f", group={self.group!r}"
        return f"Subscription({self.event_type!r}{group}, {state})"


@dataclass(frozen=True)
class ParkedEvent:
    """An event that was set aside because its handler failed on every attempt (a dead letter).

    Examples:
        >>> async with InProcessEventBus() as bus:
        ...     for parked in await bus.parked():
        ...         await bus.redrive(parked.event_id, parked.group)
    """

    event: dict[str, Any]
    """The published event that the handler failed to process."""
    event_id: str
    """The event's "event_id". Pass it to the bus's `redrive` to retry the event."""
    group: str
    """The `group` of the subscription whose handler failed. Pass it to the bus's `redrive`.

    If you subscribed without a group, this is a name that the bus has generated.
    """
    attempts: int
    """How many attempts to handle the event were made before it was parked."""
    error_message: str
    """The message of the error with which the handler's last attempt failed."""
    parked_at: datetime
    """When the bus set the event aside, in UTC."""

    @staticmethod
    def from_engine(
        event: dict[str, Any],
        event_id: str,
        group: str,
        attempts: int,
        error_message: str,
        parked_at: int,
    ) -> ParkedEvent:
        """Convert the engine's values. `parked_at` is in microseconds."""
        at = utc_time(parked_at)
        return ParkedEvent(without_trace(event), event_id, group, attempts, error_message, at)


keep_module_name(__name__)
