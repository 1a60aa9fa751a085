"""Judges a fleet of `upgrade_fleet.py` by its notes and its stores, without asking the journal."""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Iterator

from upgrade import upgrade_chats
from upgrade.upgrade_letters import PAGES
from upgrade.upgrade_shop import Shop

STEPS = ["charge", "wrap", "check", "ship"]
RESULT = "charged,paid,wrapped,signed,shipped"


def delivered(shop: Shop) -> list[str]:
    """The outbox requests that have arrived, in their order."""
    return [row[0] for row in shop.server.query(shop.b, "SELECT id FROM delivered ORDER BY n")]


def pages(shop: Shop) -> dict[str, list[int]]:
    """The pages of each letter that the office was asked for, without immediate repeats."""
    asked: dict[str, list[int]] = {}
    for id, page, _ in map(str.split, shop.lines("pages")):
        if asked.setdefault(id, [])[-1:] != [int(page)]:
            asked[id].append(int(page))
    return asked


def unread(shop: Shop) -> set[str]:
    """The acknowledged messages that no joined run has read."""
    return set(shop.lines("messages")) - {it.split()[0] for it in shop.lines("read")}


def violations(shop: Shop) -> list[str]:
    """List the broken guarantees of a fleet that has finished its work."""
    checks = (_of_runs, _of_chats, _of_changes, _of_outboxes, _of_counter, _of_letters, _of_inboxes)
    return sorted(it for check in checks for it in check(shop))


def _of_runs(shop: Shop) -> Iterator[str]:
    effects: dict[str, list[tuple[str, str]]] = {}
    for id, step, key, _ in map(str.split, shop.lines("effects")):
        effects.setdefault(id, []).append((step, key))
    for id in shop.lines("orders"):
        # A step may be repeated, but only with its key, and only until the next step begins.
        if [step for (step, _), _ in itertools.groupby(effects.get(id, []))] != STEPS:
            yield f"{id}: lost or repeated steps"
    expected = {f"{id} {RESULT}" for id in shop.lines("orders")}
    expected |= {f"{id} {id}" for id in shop.lines("jobs")}
    yield from (f"{it}: missing or wrong result" for it in expected ^ set(shop.lines("results")))
    yield from (f"{id}: exceeded the queue's limit" for id in shop.lines("overlaps"))


def _of_chats(shop: Shop) -> Iterator[str]:
    for id, turns in Counter(shop.lines("questions")).items():
        answers = [it for it in shop.lines("answers") if it.startswith(f"{id} ")]
        if len(list(itertools.groupby(answers))) != turns:
            yield f"{id}: lost or repeated answers"
        results = {it.split()[1] for it in shop.lines("chats") if it.startswith(f"{id} ")}
        if results != {upgrade_chats.digest(upgrade_chats.expected(id, turns))}:
            yield f"{id}: missing or changed values"


def _of_changes(shop: Shop) -> Iterator[str]:
    a, b = shop.rows(shop.a), shop.rows(shop.b)
    yield from (f"{id}: in one database only" for id in a ^ b)
    outcomes = dict(map(str.split, shop.lines("changes")))
    for id, outcome in (outcomes | dict.fromkeys(shop.lines("orders"), "committed")).items():
        if outcome != "unknown" and (id in a) != (outcome == "committed"):
            yield f"{id}: wrongly reported as {outcome}"
    yield from (f"{gid}: still prepared" for gid in shop.server.prepared())


def _of_outboxes(shop: Shop) -> Iterator[str]:
    counts = Counter(delivered(shop))
    for id in {*counts, *shop.lines("posted")}:
        if counts[id] != 1:
            yield f"{id}: delivered {counts[id]} times"


def _of_counter(shop: Shop) -> Iterator[str]:
    rows = "SELECT id, value FROM counter ORDER BY n"
    a, b = (shop.server.query(it, rows) for it in (shop.a, shop.b))
    yield from (f"{id}: counted differently" for id, _ in {*map(tuple, a)} ^ {*map(tuple, b)})
    for (_, previous), (id, value) in itertools.pairwise([("", "0"), *a]):
        if int(value) != int(previous) + 1:
            yield f"{id}: lost an update"
    counts = Counter(id for id, _ in a)
    for id in {*counts, *shop.lines("counted")}:
        if counts[id] != 1:
            yield f"{id}: counted {counts[id]} times"


def _of_letters(shop: Shop) -> Iterator[str]:
    for id, asked in pages(shop).items():
        if asked != list(PAGES):
            yield f"{id}: lost or repeated pages"
    for id, *ending in map(str.split, shop.lines("letters")):
        if ending != ["committed", "True"]:
            yield f"{id}: aborted, or has changed results"


def _of_inboxes(shop: Shop) -> Iterator[str]:
    yield from (f"{id}: never read" for id in unread(shop))
    last: dict[str, int] = {}
    # A step may be repeated with its key. Each sender numbers its messages.
    for id, _ in map(str.split, dict.fromkeys(shop.lines("read"))):
        sender, _, number = id.rpartition("-")
        if int(number) <= last.get(sender, -1):
            yield f"{id}: read again, or out of order"
        last[sender] = int(number)
