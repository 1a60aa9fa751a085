"""The locks page: the holders, the waiters and the wait-for graph.

It also covers lock holders that block others or have held a lock for a long time, with buttons to
intervene. Only running services know the waiters, because a coordination enters the journal only
after it has acquired its locks. Invariant: each waiter is attributed to the holder at the head of
its wait chain, not to the waiters ahead of it.
"""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime, timedelta, timezone
from typing import TYPE_CHECKING

from ...._backends.locks.views import WaitGraph, with_process
from ...._base.formatting import count_of, enum_value
from ...._exceptions import LockError
from ...._observe.history.records import CoordinationRecord
from ...._runtime.http_server import Response
from ...._types import TransactionState
from ..html.actions import actions, for_record, release
from ..html.frame import Frame, case, notice, page, section
from ..html.markup import Markup, age, drawing, pill, table, tag, url_of

if TYPE_CHECKING:
    from collections.abc import Sequence

    from ...._backends.locks import LockInfo
    from ...control.deployment import Deployment
    from ...control.locks import Locks
    from ..router import PageContext
    from .refused import RecentRejections

_ROWS = 200
_DRAWN = 100
# Shorter waits are normal.
_WAIT_MIN = timedelta(seconds=2)
# After this long, a holder that is not a coordination may have died.
_HELD_MAX = timedelta(minutes=5)
_SHOWN = 8
_NAMES_MAX = 6
INTENTS = ("intent_shared", "intent_exclusive")


def waits(context: PageContext, frame: Frame) -> Response:
    """Draw the wait-for graph and list the locks."""
    try:
        locks = context.source.locks()
    except LockError as error:
        return page(frame, "/waits", "Locks", notice(str(error), is_bad=True))
    unlisted, services = locks.note, context.source.services()
    parts: list[object] = [
        notice(f"The list may be incomplete, because {unlisted}.") if unlisted else None,
        _graph(locks.graph()),
    ]
    holder = context.query.get("of")
    chosen = [one for one in locks.infos if not holder or one.requester_id == holder]
    # Hide intent locks: the engine takes them for a store's keys, which are already listed.
    chosen = [
        one for one in chosen if one.state == "waiting" or enum_value(one.lock_type) not in INTENTS
    ]
    chosen.sort(key=lambda one: (one.resource_id, one.position))
    rows = [_row(context, one, bool(services), locks.processes) for one in chosen[:_ROWS]]
    note: object = tag("span", count_of(len(chosen), "lock"), class_="note") if chosen else None
    if holder:
        note = tag("a", "All locks", href="/waits")
    title = f"Locks of {holder}" if holder else "Locks"
    headers = ("lock", "requester", "mode", "state", "age", "")
    parts.append(
        section(title, table(headers, rows, "" if unlisted else "No locks are held."), note=note)
    )
    return page(frame, "/waits", "Locks", parts)


def _row(
    context: PageContext, lock: LockInfo, is_running: bool, processes: dict[str, str]
) -> tuple[object, ...]:
    """Render a lock, with a release button if its holder is not an open coordination."""
    who, is_held = lock.requester_id, lock.state != "waiting"
    is_open = who in context.open_work.records
    to = url_of("/coordination", id=who) if is_open else url_of("/waits", of=who)
    button = actions([release(who, lock.resource_id)]) if is_held and is_running else None
    return (
        lock.resource_id,
        tag("a", with_process(who, processes), href=to),
        enum_value(lock.lock_type).replace("_", " "),
        pill("held" if is_held else "waiting"),
        age(lock.since),
        "" if is_open or button is None else button,
    )


def _graph(graph: WaitGraph) -> Markup | None:
    if not graph:
        return None
    circles = [
        notice(f"Deadlock: {' → '.join([*circle, circle[0]])}", is_bad=True)
        for circle in graph.circles()
    ]
    if len(graph) > _DRAWN:
        drawn = tag(
            "p", f"{len(graph)} requests are waiting, which is too many to draw.", class_="note"
        )
    else:
        drawn = drawing(graph.to_svg(), "wait-for graph")
    return tag("section", circles, drawn)


@dataclass(frozen=True)
class BlockingHolder:
    """A lock holder, with the requests that are waiting for it or have timed out."""

    holder: str
    resources: list[str]
    """The held resources that others want, or all held resources if there are no waiters."""
    held_since: datetime | None
    waiting: list[str]
    timed_out: int
    name: str
    """The holder with its process."""

    def case(self, source: Deployment) -> Markup:
        """Render the holder, with a link to it and a button that ends the wait."""
        row = source.describe(self.holder)
        record = None if row is None else CoordinationRecord.from_engine(row)
        is_open = record is not None and record.completed_at is None
        link = url_of("/coordination", id=self.holder) if row else url_of("/waits", of=self.holder)
        buttons = for_record(record, source) if is_open and record else [release(self.holder)]
        counts = (len(self.waiting), "waiting"), (self.timed_out, "timed out")
        return case(
            f"holds {self.holder}",
            tag("a", self.name, href=link),
            [tag("span", f"{count} {what}", class_="pill bad") for count, what in counts if count],
            tag("p", f"Holding {', '.join(self.resources) or 'a lock'} for ", age(self.held_since)),
            tag("p", "Waiting: ", listed(self.waiting), class_="note") if self.waiting else None,
            tag("p", _why_held(record), class_="note") if is_open and record else None,
            actions(buttons),
        )

    @property
    def is_blocking(self) -> bool:
        """Whether any request is waiting or has timed out."""
        return bool(self.waiting or self.timed_out)


def _why_held(record: CoordinationRecord) -> str | None:
    """Say what a coordination without a button is waiting for."""
    if record._has_only_votes:
        return "All stores have voted to commit. It keeps its locks until the decision is applied."
    if record.decision is None or record.state is TransactionState.FAILED:
        return None
    silent = ", ".join(it.store for it in record.stores if not it.acknowledged_at) or "its stores"
    if record.decision == "COMMIT":
        return f"It is committed, and keeps its locks until the change is applied in {silent}."
    return (
        f"It is aborted, and keeps its locks until it is rolled back in {silent}. A synchronous "
        "call that has begun cannot be cancelled."
    )


def describe_blocking(found: Sequence[BlockingHolder]) -> list[str]:
    """Describe how many requests are waiting for locks and how many have timed out."""
    waiting = sum(len(one.waiting) for one in found)
    timed_out = sum(one.timed_out for one in found)
    waiters = count_of(waiting, "request is", "requests are")
    words = [f"{waiters} waiting for a lock"] if waiting else []
    if timed_out:
        words.append(f"{timed_out} timed out" + ("" if waiting else " waiting for a lock"))
    return words


def listed(names: list[str]) -> str:
    """List the first few names, and count the rest."""
    more = len(names) - _NAMES_MAX
    return ", ".join(names[:_NAMES_MAX]) + (f" and {more} more" if more > 0 else "")


def blocking_holders(found: Locks, refused: RecentRejections) -> list[BlockingHolder]:
    """Find the holders that block others or have held a lock for a long time.

    Holders with the most waiters come first.
    """
    waits, locks, processes = found.waits, found.infos, found.processes
    waiting_since = {one.requester_id: one.since for one in locks if one.state == "waiting"}
    now = datetime.now(timezone.utc)
    queues: dict[str, list[str]] = {}
    ends: dict[str, str | None] = {}
    for waiter in waits:
        if waiter in waiting_since and (holder := _root_holder(waiter, waits, ends)) is not None:
            queues.setdefault(holder, []).append(waiter)
    wanted = {one.resource_id for one in locks if one.state == "waiting"}
    held: dict[str, list[LockInfo]] = {}
    for one in locks:
        if one.state != "waiting" and enum_value(one.lock_type) not in INTENTS:
            held.setdefault(one.requester_id, []).append(one)
    result = []
    for holder in {**queues, **held}:
        waiting, mine = sorted(queues.get(holder, ())), held.get(holder, [])
        oldest = min((waiting_since[one] for one in waiting), default=now)
        timed_out = {one.resource_id: refused.for_lock(one.resource_id, one.since) for one in mine}
        count, since = sum(timed_out.values()), min((one.since for one in mine), default=None)
        is_old = since is not None and now - since >= _HELD_MAX
        if now - oldest >= _WAIT_MIN or count or is_old:
            names = {name for name, count in timed_out.items() if count or name in wanted}
            resources = sorted(names or timed_out)
            name = with_process(holder, processes)
            result.append(BlockingHolder(holder, resources, since, waiting, count, name))
    return sorted(result, key=lambda one: (-len(one.waiting), -one.timed_out, one.holder))


def _root_holder(
    waiter: str, waits: dict[str, list[str]], ends: dict[str, str | None]
) -> str | None:
    """Follow a wait chain to the holder that is not itself waiting; None if there is a deadlock.

    `ends` caches earlier results, and is updated for every waiter along the path.
    """
    way, ahead = [waiter], [iter(waits[waiter])]
    seen = {waiter}
    while ahead:
        one = next(ahead[-1], None)
        if one is None:
            ahead.pop()
            way.pop()
        elif one not in waits or ends.get(one) is not None:
            end = ends.get(one, one)
            ends.update(dict.fromkeys(way, end))
            return end
        elif one not in seen and one not in ends:
            seen.add(one)
            way.append(one)
            ahead.append(iter(waits[one]))
    ends.update(dict.fromkeys(seen))
    return None


def lock_section(found: list[BlockingHolder], source: Deployment) -> Markup | None:
    """Render the holders that block others or have held a lock for a long time."""
    if not found:
        return None
    to_all = tag("a", "All locks", href="/waits")
    return section("Locks", [one.case(source) for one in found[:_SHOWN]], note=to_all)
