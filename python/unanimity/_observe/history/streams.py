"""Records of snapshots and projections of event streams."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime
from typing import Any

from ..._base.module_names import keep_module_name


@dataclass(frozen=True)
class Snapshot:
    """A stream's state at one version, so that older events need not be read again.

    Examples:
        >>> class Balances:
        ...     total = 0
        ...     def apply_event(self, event):
        ...         self.total += event.data["amount"]
        >>> service = CoordinationService({"balances": Balances()}, journal="memory:")
        >>> async with service.transaction(coordination_id="pay-1",
        ...                                coordination_type=CoordinationType.EVENT_SOURCING) as tx:
        ...     tx.add("balances", "deposited", stream="ada", data={"amount": 5})
        'pay-1:0'
        >>> await service.save_snapshot("ada", 1, {"total": 5})
        True
        >>> (await service.load_snapshot("ada")).state
        {'total': 5}
    """

    stream_id: str
    version: int
    state: Any
    taken_at: datetime


@dataclass(frozen=True)
class ProjectionRecord:
    """The progress of one store in applying the events.

    `position` is the global position of the last event that the store has applied. `error_message`
    is the store's most recent error for the next event. If the service has given up on that event,
    `parked_at_position` is the event's position, and the store receives no events until you call
    `redrive("projection:<store_name>")`. If `parked_at_position` is None, the service keeps
    retrying until the store applies the event.

    Examples:
        >>> class Balances:
        ...     total = 0
        ...     def apply_event(self, event):
        ...         self.total += event.data["amount"]
        >>> service = CoordinationService({"balances": Balances()}, journal="memory:")
        >>> async with service.transaction(coordination_id="pay-1",
        ...                                coordination_type=CoordinationType.EVENT_SOURCING) as tx:
        ...     tx.add("balances", "deposited", stream="ada", data={"amount": 5})
        'pay-1:0'
        >>> [projection.store_name for projection in await service.projections()]
        ['balances']
    """

    store_name: str
    position: int
    parked_at_position: int | None = None
    error_message: str | None = None


keep_module_name(__name__)
