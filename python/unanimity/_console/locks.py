"""The locks page: the holders, the waiters and the wait-for graph."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

from .._base.formatting import count_of, enum_value
from .._exceptions import UnanimityError
from .._locks.views import WaitGraph
from .._runtime.http_server import Response
from .actions import actions, release
from .frame import Frame, notice, page, section
from .lock_waits import INTENTS
from .markup import Markup, age, drawing, join, pill, table, tag, url_of

if TYPE_CHECKING:
    from .._locks import LockInfo
    from .console import PageContext

_ROWS = 200
_DRAWN = 100


def waits(context: PageContext, frame: Frame) -> Response:
    """Draw the wait-for graph and list the locks."""
    parts: list[object] = []
    services = context.source.services().values()
    waits: dict[str, list[str]] = {}
    wants: dict[str, list[str]] = {}
    for service in services:
        try:
            found = service.waits()
        except UnanimityError as error:
            parts.append(notice(str(error)))
            continue
        waits.update(found["waits"])
        wants.update(found["wants"])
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
    rows = [_row(context, one, bool(services)) for one in chosen[:_ROWS]]
    note: object = tag("span", count_of(len(chosen), "lock"), class_="note") if chosen else None
    if holder:
        note = tag("a", "All locks", href="/waits")
    title = f"Locks of {holder}" if holder else "Locks"
    headers = ("lock", "requester", "state", "age", "")
    parts.append(section(title, table(headers, rows, "No locks are held."), note=note))
    return page(frame, "/waits", "Locks", parts)


def _row(context: PageContext, lock: LockInfo, is_running: bool) -> tuple[object, ...]:
    """Render a lock, with a release button if its holder is not an open coordination."""
    who, is_held = lock.requester_id, lock.state != "waiting"
    is_open = who in context.open_work.records
    to = url_of("/coordination", id=who) if is_open else url_of("/waits", of=who)
    shared = " (shared)" if "shared" in enum_value(lock.lock_type) else ""
    button = actions([release(who, lock.resource_id)]) if is_held and is_running else None
    return (
        lock.resource_id,
        tag("a", who, href=to),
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
