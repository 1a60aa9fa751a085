"""Finds the stores that receive no work because they are paused, replaced or not responding.

Only a running service knows this, and only for its own process. Invariant: a service that does not
respond quickly is skipped.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime
from typing import TYPE_CHECKING, Any

from ..._base.formatting import command
from ..._base.times import utc_time_or_none
from ..._base.workflow_names import workflows_in
from ..._exceptions import UnanimityError

if TYPE_CHECKING:
    from .deployment import Service


@dataclass(frozen=True)
class StoreState:
    """A store that is paused, replaced or not responding."""

    store: str
    is_paused: bool
    since: datetime | None
    by: str | None
    """The user who paused it."""
    why: str
    remedy: str | None = None
    """What to do, if it is not the store that an open coordination began with."""

    @property
    def what(self) -> str:
        """A description of the state, without the reason."""
        if self.remedy is not None:
            return f"store '{self.store}' was replaced"
        since = "" if self.since is None else f" since {self.since:%Y-%m-%d %H:%M:%SZ}"
        if not self.is_paused:
            return f"store '{self.store}' is not responding{since}"
        return f"store '{self.store}' is paused{f' by {self.by}' if self.by else ''}{since}"

    @property
    def next_step(self) -> str:
        """The recommended action."""
        if self.is_paused:
            return f"run `{command('resume', self.store)}` to resume it"
        return (
            self.remedy
            or "make the store available again; the service then continues automatically"
        )

    def __str__(self) -> str:
        return f"{self.what}: {self.why}; {self.next_step}"


States = Mapping[tuple[str, str], StoreState]
"""The states, keyed by owner and store."""


def states_of(services: Mapping[str, Service]) -> States:
    """Return the states that the services report.

    If several services report the same state for a store, the earliest time is used for all of
    them.
    """
    found: dict[tuple[str, str], StoreState] = {}
    first: dict[tuple[str, bool, str | None], StoreState] = {}
    for owner, service in services.items():
        try:
            rows = service.stores()
        except UnanimityError:
            continue
        # A store's own pause or outage takes precedence over what other rows say about it.
        for state in sorted(filter(None, map(_state_of, rows)), key=lambda it: it.remedy is None):
            found[owner, state.store] = state
            known = first.setdefault(_kind_of(state), state)
            if state.since is not None and (known.since is None or state.since < known.since):
                first[_kind_of(state)] = state
    return {key: first[_kind_of(state)] for key, state in found.items()}


def _kind_of(state: StoreState) -> tuple[str, bool, str | None]:
    return state.store, state.is_paused, state.remedy


def _state_of(row: dict[str, Any]) -> StoreState | None:
    store = row["store"]
    if row["paused"] is not None:
        since = utc_time_or_none(row["paused_at"])
        return StoreState(store, True, since, row["paused_by"], row["paused"])
    if (replaced := row.get("replaced")) is not None:
        name, cause, remedy = replaced
        since = utc_time_or_none(row["away_since"])
        return StoreState(name, False, since, None, f"it {cause}", remedy)
    # One step that cannot reach its server says nothing about the other steps of its workflow.
    if row["away_since"] is not None and not workflows_in([store]):
        return StoreState(
            store, False, utc_time_or_none(row["away_since"]), None, row["away_because"]
        )
    return None


def one_per_store(states: States) -> list[StoreState]:
    """Return one state per store, even if several services report it."""
    return list({state.store: state for state in states.values()}.values())
