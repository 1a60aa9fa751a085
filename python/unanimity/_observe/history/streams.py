"""Records of snapshots and projections of event streams."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime
from typing import Any

from ..._base.module_names import keep_module_name


@dataclass(frozen=True)
class Snapshot:
    """A saved value, such as a balance, that was computed from a stream's events up to a version.

    `service.save_snapshot` saves it, and `service.load_snapshot` returns it. To get the current
    value, start from `state`, and apply only the events after `version`.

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
    """The id of the event stream that the snapshot summarizes."""
    version: int
    """The `version` of the stream's last event that is reflected in `state`."""
    state: Any
    """The value that was passed to `save_snapshot`, such as `{"total": 5}`."""
    taken_at: datetime
    """When the snapshot was saved."""


@dataclass(frozen=True)
class ProjectionRecord:
    """The progress of one projection, which is a store that applies events with `apply_event`.

    `position` is the `global_position` of the last event that the store has applied. If the store
    fails to apply the next event, `error_message` is its most recent error.

    While the service is still retrying that event, `parked_at_position` is None. Once the service
    has given up, `parked_at_position` is the event's position. The store then receives no events
    until you call `service.redrive("projection:<store_name>")`. While a rebuild is clearing the
    store, `position` and `parked_at_position` are 0.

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
    """The service's name for the store that applies the events."""
    position: int
    """The `global_position` of the last event that the store has applied."""
    parked_at_position: int | None = None
    """The `global_position` of the event that the service has stopped retrying, or None."""
    error_message: str | None = None
    """The store's most recent error, if it has failed to apply the next event."""
    lag: int = 0
    """How far `position` is behind the journal's last event."""


keep_module_name(__name__)
