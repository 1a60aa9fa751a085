"""A bad release fails many runs, which are rerun after a fix, while processes are killed.

Invariants, judged by a log outside the journal: no completed step is called again unless it was
compensated, no payment is made twice, and the queue's pause and limits hold.
"""

from __future__ import annotations

import json
import signal
import sqlite3
import time
from collections import Counter, defaultdict
from contextlib import closing
from itertools import accumulate
from pathlib import Path

import pytest

from clusters.raft_cluster import CALM, RaftCluster
from operating.deployment import Server, Site
from programs.incident import DECLARED_LIMIT, IN_CHARGE, OVERRIDDEN_LIMIT
from suite import SUPPORT, sized

_CALLS = ("think", "charge", "reserve", "release", "ship")
_SMALL = 30
_LARGE = sized(gate=_SMALL, long=_SMALL, release=1_000)
_PATIENCE = 900


def _journals(kind: str, folder: Path, request: pytest.FixtureRequest) -> list[str]:
    """Return the journal of each of three processes. In a cluster, they are its nodes."""
    if kind == "cluster":
        return [json.dumps(it.options) for it in RaftCluster(folder, **CALM).nodes.values()]
    if kind == "postgres":
        postgres = request.getfixturevalue("postgres")
        return [postgres.dsn(postgres.create_database())] * 3
    return [str(folder / "journal.db")] * 3


def _wait_for(site: Site, event: str, server: Server) -> list[str]:
    """Wait for a line of the log, while a process runs."""
    deadline = time.monotonic() + _PATIENCE
    while f"\n{event}".encode() not in b"\n" + site.effects.read_bytes():
        assert server.process.poll() is None, site.output.read_text()[-3_000:]
        assert time.monotonic() < deadline, f"timed out waiting for: {event}"
        time.sleep(0.05)
    return next(it for it in site.lines() if " ".join(it).startswith(event))


@pytest.mark.long
@pytest.mark.timeout(2 * _PATIENCE)
@pytest.mark.parametrize(
    ("kind", "count"),
    [("file", _LARGE), ("postgres", _SMALL), ("cluster", _SMALL)],
)
def test_failed_runs_are_rerun_without_repeating_finished_work(
    tmp_path: Path, request: pytest.FixtureRequest, kind: str, count: int
) -> None:
    journals = _journals(kind, tmp_path, request)
    with closing(sqlite3.connect(tmp_path / "ledger.db")) as ledger:
        ledger.execute("CREATE TABLE debits (number)")
    with Site(tmp_path, journals[0]) as site:

        def start(role: str, place: int, **variables: str) -> Server:
            arguments = SUPPORT / "programs/incident.py", role, journals[place], count
            return site.start(tmp_path, *arguments, variables=variables)

        def ready(worker: Server) -> Server:
            _wait_for(site, f"ready {worker.process.pid}", worker)
            return worker

        workers = list(map(ready, [start("bad", place) for place in range(2)]))
        # It dies in the middle of a page, between the decision to start a rerun and its start.
        point = f"before_ask:commit:workflows#{count // 2}"
        operator = start("respond", 2, UNANIMITY_CRASH_AT=point)
        _wait_for(site, "paused", operator)
        for place, before in enumerate(workers):
            assert before.stop() == 0
            workers[place] = ready(start("fixed", place))
        site.note("deployed")
        assert operator.process.wait(_PATIENCE) == -signal.SIGKILL

        # A worker dies after the provider has charged an order, before the result is recorded.
        (tmp_path / "hang").touch()
        operator = start("repeat", 2)
        process = int(_wait_for(site, "hanging", operator)[-1])
        place = [it.process.pid for it in workers].index(process)
        workers[place].kill()
        workers[place] = start("fixed", place)
        _wait_for(site, "runs", operator)
    lines = site.lines()
    (matched, changed, failed), last = [
        tuple(map(int, it[1:4])) for it in lines if it[0] == "rerun"
    ]
    assert (matched, failed, last) == (count, 0, (count, 0, 0)) and 0 < changed <= count / 2
    assert [int(it[1]) for it in lines if it[0] == "runs"] == [2 * count]
    events = [it[0] for it in lines]
    paused, resumed = events.index("paused"), events.index("resumed")
    assert not set(events[paused:resumed]) & set(_CALLS)
    most = _most_running(lines[:paused]), _most_running(lines[resumed:])
    assert 1 < most[0] <= DECLARED_LIMIT and 1 < most[1] <= OVERRIDDEN_LIMIT
    repeated = _check_calls(lines, count, str(process))
    with closing(sqlite3.connect(tmp_path / "ledger.db")) as ledger:
        debits = sorted(it for (it,) in ledger.execute("SELECT number FROM debits"))
    assert debits == list(range(count))
    print(f"{changed} of {count} rerun after the kill; {repeated} repeated calls; at most {most}")


def _most_running(lines: list[list[str]]) -> int:
    """Return the most orders that were between their first and their last call at one time."""
    calls = [it[1] for it in lines if it[0] in _CALLS]
    first, last, changes = {}, {}, [0] * (len(calls) + 1)
    for position, order in enumerate(calls):
        first.setdefault(order, position)
        last[order] = position
    for order, position in first.items():
        changes[position] += 1
        changes[last[order] + 1] -= 1
    return max(accumulate(changes))


def _check_calls(lines: list[list[str]], count: int, killed: str) -> int:
    """Compare the calls of each order with the expected. Returns how many the kill has repeated."""
    calls: dict[int, list[list[str]]] = defaultdict(list)
    repeated: Counter[int] = Counter()
    for name, order, *rest in (it for it in lines if it[0] in _CALLS):
        own = calls[int(order)]
        # Only the last call of the killed process may lack its record. It keeps its key.
        if own and own[-1] == [name, rest[0], killed]:
            repeated[int(order)] += 1
            own.pop()
        own.append([name, *rest])
    assert sorted(calls) == list(range(count))
    for order, own in calls.items():
        again = ["charge"] if order % 3 == IN_CHARGE else ["reserve", "release"]
        assert [it[0] for it in own] == ["think", "charge", *again, "reserve", "ship"], order
        for name, keys in (("charge", 1), ("reserve", len(again))):
            assert len({it[1] for it in own if it[0] == name}) == keys, (order, name)
    assert len({it[2] for it in lines if it[0] == "charge"}) == count
    assert 1 <= repeated.total() <= OVERRIDDEN_LIMIT
    return repeated.total()
