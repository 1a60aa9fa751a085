"""The locks page: the holders, the waiters and the wait-for graph.

It also covers lock holders that block others or have held a lock for a long time, with buttons to
intervene. Only running services know the waiters, because a coordination enters the journal only
after it has acquired its locks. Invariant: each waiter is attributed to the holder at the head of
its wait chain, not to the waiters ahead of it.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime, timedelta, timezone
from typing import TYPE_CHECKING

from ...._backends.locks.views import WaitGraph, with_process
from ...._base.formatting import count_of, enum_value
from ...._exceptions import LockError, UnanimityError
from ...._observe.history.records import CoordinationRecord
from ...._runtime.http_server import Response
from ..html.actions import actions, for_record, release
from ..html.frame import Frame, case, notice, page, section
from ..html.markup import Markup, age, drawing, join, pill, table, tag, url_of

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from ...._backends.locks import LockInfo
    from ...control.source import Service, Source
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
    parts: list[object] = []
    services = context.source.services().values()
    waits: dict[str, list[str]] = {}
    wants: dict[str, list[str]] = {}
    processes: dict[str, str] = {}
    unlisted: str | None = None
    for service in services:
        try:
            found = service.waits()
        except LockError as error:
            return page(frame, "/waits", "Locks", notice(str(error), is_bad=True))
        except UnanimityError as error:
            parts.append(notice(str(error)))
            continue
        waits.update(found["waits"])
        wants.update(found["wants"])
        processes.update(found.get("processes", {}))
        unlisted = unlisted or found.get("note")
    if unlisted:
        parts.append(notice(f"The list may be incomplete, because {unlisted}."))
    if services:
        parts.append(_graph(WaitGraph(waits, wants)))
    else:
        words = (
            "Only a running service can list the waiters, and no service run by this user on "
            "this machine is responding."
        )
        parts.append(tag("p", words, class_="note"))
    holder = context.query.get("of")
    chosen = [one for one in _all_locks(context) if not holder or one.requester_id == holder]
    # Hide intent locks: the engine takes them for a store's keys, which are already listed.
    chosen = [
        one for one in chosen if one.state == "waiting" or enum_value(one.lock_type) not in INTENTS
    ]
    chosen.sort(key=lambda one: (one.resource_id, one.position))
    rows = [_row(context, one, bool(services), processes) for one in chosen[:_ROWS]]
    note: object = tag("span", count_of(len(chosen), "lock"), class_="note") if chosen else None
    if holder:
        note = tag("a", "All locks", href="/waits")
    title = f"Locks of {holder}" if holder else "Locks"
    headers = ("lock", "requester", "state", "age", "")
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
    shared = " (shared)" if "shared" in enum_value(lock.lock_type) else ""
    button = actions([release(who, lock.resource_id)]) if is_held and is_running else None
    return (
        lock.resource_id,
        tag("a", with_process(who, processes), href=to),
        join([pill("held" if is_held else "waiting"), shared]),
        age(lock.since),
        "" if is_open or button is None else button,
    )


def _all_locks(context: PageContext) -> list[LockInfo]:
    """Read the locks from all services, or else those of open coordinations from the journal."""
    found: dict[tuple[object, ...], LockInfo] = {}
    for service in context.source.services().values():
        with suppress(UnanimityError):
            # Services that share a lock manager report the same locks.
            found.update(
                {
                    (it.resource_id, it.requester_id, it.state, it.lock_id): it
                    for it in service.locks()
                }
            )
    return list(found.values()) or list(context.reader.locks())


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

    def case(self, source: Source) -> Markup:
        """Render the holder, with a link to it and a button that ends the wait."""
        row = source.describe(self.holder)
        record = None if row is None else CoordinationRecord.from_engine(row)
        is_open = record is not None and record.completed_at is None
        link = url_of("/coordination", id=self.holder) if row else url_of("/waits", of=self.holder)
        buttons = for_record(record) if is_open and record else [release(self.holder)]
        counts = (len(self.waiting), "waiting"), (self.timed_out, "timed out")
        return case(
            f"holds {self.holder}",
            tag("a", self.name, href=link),
            [tag("span", f"{count} {what}", class_="pill bad") for count, what in counts if count],
            tag("p", f"Holding {', '.join(self.resources) or 'a lock'} for ", age(self.held_since)),
            tag("p", "Waiting: ", listed(self.waiting), class_="note") if self.waiting else None,
            actions(buttons),
        )

    @property
    def is_blocking(self) -> bool:
        """Whether any request is waiting or has timed out."""
        return bool(self.waiting or self.timed_out)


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


def blocking_holders(
    services: Iterable[Service], refused: RecentRejections
) -> list[BlockingHolder]:
    """Find the holders that block others or have held a lock for a long time.

    Holders with the most waiters come first. Raises LockError if a lock manager is unavailable.
    """
    waits: dict[str, list[str]] = {}
    locks: list[LockInfo] = []
    processes: dict[str, str] = {}
    for service in services:
        try:
            locks += service.locks()
            found = service.waits()
            waits.update(found["waits"])
            processes.update(found.get("processes", {}))
        except LockError:
            raise
        except UnanimityError:
            # The service has just exited, or its manager cannot list locks.
            continue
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


def lock_section(found: list[BlockingHolder], source: Source) -> Markup | None:
    """Render the holders that block others or have held a lock for a long time."""
    if not found:
        return None
    to_all = tag("a", "All locks", href="/waits")
    return section("Locks", [one.case(source) for one in found[:_SHOWN]], note=to_all)
