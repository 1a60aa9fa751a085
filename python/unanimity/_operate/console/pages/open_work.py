"""The open and stuck coordinations, with buttons for their next steps.

It shows the same data as `unanimity stuck`. Invariants: it reads a bounded number of coordinations;
if it has not read all of them, every page says so.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from datetime import datetime, timedelta, timezone
from typing import TYPE_CHECKING

from ...._base.formatting import command
from ...._base.times import utc_time
from ...._base.workflow_names import call_in, workflows_in
from ...._coordination.older.blocks import ID_PREFIX
from ...._workflows.client.dispatcher_listing import queue_of
from ...control.stuck import Cause, OpenWork, Stuck, causes_of
from ..html.actions import (
    actions,
    cancel_run,
    dismiss,
    for_record,
    redrive,
    redrive_store,
    resolve_step,
    resume,
    retry_run,
)
from ..html.frame import case, section
from ..html.markup import Markup, link_to_run, sentence, tag, time_ago, url_of
from ..html.wording import in_words
from .refused import REFUSED

if TYPE_CHECKING:
    from ...._observe.history.census import Census
    from ...control.deployment import Deployment, Service
    from ...control.store_states import StoreState
    from .refused import RecentRejections

_OPEN_MAX = 1_000
_CAUSES = 8
# Work that was waiting for a store continues within this time after the store is resumed.
_RESUMED_MAX = timedelta(seconds=10)


class OpenWorkView:
    """The open coordinations, and which of them are stuck."""

    def __init__(self, source: Deployment, census: Census) -> None:
        """Read the open coordinations from `source`."""
        self._source = source
        self.queues = [queue_of(*it) for it in census.loads.items()]
        found = source.open_work(most=_OPEN_MAX, queues=self.queues)
        found = replace(found, stuck=_without_resumed(found, source))
        self.stuck = found.stuck
        self._groups = found.groups
        self.causes = causes_of(found.groups)
        self.stores = found.stores
        self.records = {record.coordination_id: record for record in found.open}
        stuck_ids = {self.run_of(one) or one.coordination_id for one in found.stuck}
        self.running = [one for one in found.open if one.coordination_id not in stuck_ids]
        self.is_complete = found.is_complete

    def run_of(self, one: Stuck) -> str | None:
        """Return the id of the run, if a run or one of its steps is what is stuck."""
        record = self.records.get(one.coordination_id)
        if record is not None and record._run is not None:
            return one.coordination_id
        call = call_in(one.coordination_id)
        is_step = one.kind == "parked" and workflows_in([one.store or ""])
        return call[0] if call is not None and is_step else None

    def kind_of(self, one: Stuck) -> str:
        """Return the kind of an item. For a run, this is its state on the Workflows page."""
        record = self.records.get(one.coordination_id)
        if record is None or record._run is None or one.kind != "waiting":
            return one.kind
        return one.state

    def title_of(self, cause: Cause) -> Markup:
        """Describe a cause, with the number of coordinations or runs that it affects."""
        are_runs = all(self.run_of(one) for one in self.of_cause(cause.kind, cause.cause))
        return sentence(cause.counted_as("run" if are_runs else "coordination"))

    def shown(self, count: int) -> str:
        """Return a count of open coordinations, with a "+" if there may be more."""
        return f"{count}{'' if self.is_complete else '+'}"

    def limit_note(self) -> Markup | None:
        """Return a note that the counts are incomplete, with the command that counts everything."""
        if self.is_complete:
            return None
        words = (
            f"Only the latest {_OPEN_MAX} open coordinations are counted here. Run "
            f"`{command('stuck')}` to count all of them."
        )
        return tag("p", words, class_="note")

    def of_cause(self, kind: str, cause: str) -> list[Stuck]:
        """Return the stuck coordinations with this cause."""
        return [one for one in self.stuck if (one.kind, one.cause) == (kind, cause)]

    def causes_section(self) -> Markup | None:
        """Render the causes, most severe first, each with one button that acts on all its items."""
        reported = {state.what for state in self.stores}
        found = [
            (cause, group)
            for cause, group in zip(self.causes, self._groups, strict=True)
            if cause.cause not in reported
        ]
        if not found:
            return None
        cases = [
            self.case(group[0])
            if len(group) == 1
            else self._cause_case(cause, self.kind_of(group[0]))
            for cause, group in found[:_CAUSES]
        ]
        count = len(self.stuck)
        to_all = tag("a", f"All {self.shown(count)}", href="/stuck") if count > 1 else None
        return section("Stuck", self.limit_note(), cases, note=to_all)

    def _cause_case(self, cause: Cause, kind: str) -> Markup:
        """Render a cause that several coordinations share."""
        them = url_of("/stuck", kind=cause.kind, cause=cause.cause)
        buttons = self.buttons_for_all(cause)
        return case(
            f"{cause.kind} {cause.cause}",
            tag("a", self.title_of(cause), href=them),
            (_pill_of(kind), time_ago(cause.since)),
            tag("p", sentence(in_words(cause.why))),
            None if buttons else tag("p", sentence(f"Next: {cause.next_step}."), class_="note"),
            actions(buttons),
        )

    def buttons_for_all(self, cause: Cause) -> list[Markup]:
        """Create the button that acts on everything with this cause, if there is such an action."""
        if cause.store is None:
            return []
        if cause.kind == "parked":
            count = cause.count if self.is_complete else None
            return [redrive_store(cause.store, count, cause.cause)]
        paused = {state.store for state in self.stores if state.is_paused}
        return [resume(cause.store)] if cause.store in paused else []

    @property
    def unexplained(self) -> list[Stuck]:
        """Return the items that are stuck for a reason other than a paused or unavailable store."""
        reported = {state.what for state in self.stores}
        return [one for one in self.stuck if one.cause not in reported]

    def stores_section(self, refused: RecentRejections) -> Markup | None:
        """Render the paused and unavailable stores, and the work that is waiting for them."""
        cases = [self._store_case(state, refused) for state in self.stores]
        return section("Stores", cases) if cases else None

    def _store_case(self, state: StoreState, refused: RecentRejections) -> Markup:
        waiting = len(self.of_cause("waiting", state.what))
        link = url_of("/stuck", kind="waiting", cause=state.what)
        count = refused.for_paused(state.store) if state.is_paused else 0
        to_refused = url_of("/coordinations", state=REFUSED, store=state.store)
        by = f" by {state.by}" if state.by else ""
        pill = tag("span", f"{state_of(state).removeprefix('is ')}{by}", class_="pill open")
        return case(
            state.store,
            state.store,
            (pill, time_ago(state.since)),
            tag("p", sentence(state.why)),
            tag("p", tag("a", f"{waiting} waiting for this store", href=link)) if waiting else None,
            tag("p", tag("a", f"{count} refused", href=to_refused)) if count else None,
            actions([resume(state.store)] if state.is_paused else []),
        )

    def case(self, one: Stuck) -> Markup:
        """Render a stuck coordination, with its cause and the buttons for the next step."""
        record = self.records.get(one.coordination_id)
        buttons = []
        if one.operation_id is not None:
            buttons.append(redrive(one.coordination_id, one.operation_id, one.operation_id))
        if record is not None and one.kind in ("parked", "operator"):
            buttons += for_record(record, self._source)
        run_id, kind = self.run_of(one), self.kind_of(one)
        advice = _next_step(one, bool(buttons))
        if one.kind == "dropped":
            buttons.append(dismiss(one.coordination_id))
        elif run_id is not None and record is None:
            buttons += resolve_step(one.coordination_id)
        elif record is not None and record._run is not None and kind == "parked":
            buttons = [retry_run(one.coordination_id)]
            buttons += [] if record._run["is_stuck"] else [cancel_run(one.coordination_id)]
        link = link_to(one.coordination_id) if run_id is None else ("Run ", link_to_run(run_id))
        return case(
            f"{one.coordination_id} {one.operation_id}",
            # A protected block has no page.
            one.coordination_id if one.coordination_id.startswith(ID_PREFIX) else link,
            (_pill_of(kind), time_ago(one.since)),
            tag("p", sentence(in_words(one.why))),
            advice,
            actions(buttons),
        )


def resumed_stores(services: Iterable[Service]) -> dict[str, datetime]:
    """Return the time at which each store was last resumed."""
    return {store: utc_time(at) for it in services for store, at in it.resumed().items()}


def _without_resumed(found: OpenWork, source: Deployment) -> list[Stuck]:
    """Omit the items that were waiting for a store that has just been resumed."""
    since = datetime.now(timezone.utc) - _RESUMED_MAX
    stores = {name for name, at in resumed_stores(source.services().values()).items() if at > since}
    moving = {
        record.coordination_id
        for record in found.open
        if stores.intersection(record.participating_stores)
    }
    return [
        one for one in found.stuck if one.kind != "waiting" or one.coordination_id not in moving
    ]


def state_of(store: StoreState) -> str:
    """Describe a store as paused, replaced or not responding."""
    if store.remedy is not None:
        return "was replaced"
    return "is paused" if store.is_paused else "is not responding"


def _pill_of(kind: str) -> Markup:
    tone = "bad" if kind in ("parked", "operator", "in doubt") else "open"
    return tag("span", kind, class_=f"pill {tone}")


def _next_step(one: Stuck, has_buttons: bool) -> Markup | None:
    """Render the advice. It suggests a command only if no button does the same thing."""
    if one.kind == "parked" and has_buttons:
        return None
    words = "Repair the data in the store, then record the outcome." if has_buttons else ""
    return tag("p", words or sentence(f"Next: {one.next_step}."), class_="note")


def link_to(coordination_id: str) -> Markup:
    """Link to the page of a coordination."""
    return tag("a", coordination_id, href=url_of("/coordination", id=coordination_id))
