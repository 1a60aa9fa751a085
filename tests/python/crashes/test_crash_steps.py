"""The kill matrix of steps: SIGKILL at each crash point of sagas and eventual coordinations.

The stores, the journal and the processes are real. The cases are in `crash.step_points`; the gate
runs a sample of them. saga-crash-matrix.md lists their points. UPDATE_DOCS=1 rewrites that page;
otherwise a test checks that it is up to date.
"""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import tempfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from crash.armed import run_armed
from crash.step_points import CASES, StepCase, describe
from crash.step_world import PLACES, StepWorld, repeated
from servers.mariadb_server import MariaDbServer
from servers.postgres_cluster import PostgresCluster
from servers.redis_server import RedisServer
from suite import ROOT, kill_sample

PAGE = ROOT / "tests/python/crashes/saga-crash-matrix.md"
AT_ONCE = 3
TRIED = kill_sample(CASES)
LANES = 2
COORDINATIONS = 2000


def kill(case: StepCase, world: StepWorld) -> list[str]:
    """Run one or two processes until they are killed, and return any problems."""
    armed = f"{case.point}#{case.count}"
    refuses = "refuses" if case.path == "undone" else "agrees"
    work = [*world.arguments(), refuses, str(LANES), str(COORDINATIONS)]
    points = [("step_child", work, case.first), ("step_heir", world.arguments(), armed)]
    if not case.first:
        points = [("step_child", work, armed)]
    for module, arguments, point in points:
        ended = run_armed(module, arguments, point)
        if ended.returncode != -signal.SIGKILL:
            return [f"{point} was not reached: {ended.returncode}, {ended.stderr[-2000:]}"]
    return []


def troubles(case: StepCase, world: StepWorld) -> list[str]:
    """Kill, recover, and return the violated invariants."""
    if wrong := kill(case, world):
        return wrong
    ended = run_armed("step_heir", world.arguments())
    if ended.returncode != 0:
        return [f"recovery failed: {ended.returncode}, {ended.stderr[-2000:]}"]
    return list(judge(case, world, json.loads(ended.stdout)))


def judge(case: StepCase, world: StepWorld, found: dict[str, Any]) -> Iterator[str]:
    """Check the recovering process's report against the invariants."""
    told = dict(line.split() for line in _lines(world.acknowledged))
    if found["left"] or found["parked"] or found["fresh_errors"]:
        yield f"left over: {found['left']}, {found['parked']}; new: {found['fresh_errors']}"
    facts: dict[str, dict[str, list[int]]] = found["facts"]
    names = {name for lines in facts.values() for name in lines} | set(told)
    for name in sorted(names):
        sums = {place: sum(facts[place].get(name, [])) for place in PLACES}
        wanted = 1 if found["states"].get(name) == "committed" else 0
        # A participant without a barrier may have executed or compensated the running step twice,
        # so its total is not exact.
        exact = {place: total for place, total in sums.items() if place != "index"}
        if any(total != wanted for total in exact.values()):
            yield f"{name} is {found['states'].get(name)}, the stores show {sums}"
        if told.get(name) not in (None, "committed" if wanted else "aborted"):
            yield f"{name} was told {told[name]} and is {found['states'].get(name)}"
        # Once, plus once for each process that died while the step was running.
        tries = facts["index"].get(name, []).count(1)
        if tries > (3 if case.first else 2) or (wanted and not tries):
            yield f"{name} was done {tries} times without a barrier"
    for place in ("rows", "mysql", "postgres"):
        if twice := repeated(facts[place]):
            yield f"{place} did twice: {twice}"
    in_flight = LANES * (2 if case.first else 1)
    if len(twice := repeated(facts["index"])) > in_flight:
        yield f"more than what was in flight was done twice: {twice}"
    if case.path == "undone" and "committed" in {found["states"].get(name) for name in told}:
        yield "a saga whose last step is refused committed"
    after = found["after"]
    if any(sum(after[place].get(name, [])) != 1 for place in PLACES for name in found["fresh"]):
        yield f"new coordinations are torn: {after}"


@pytest.mark.parametrize(("effects", "finding"), [([], "the stores show"), ([1, -1, 1], "twice")])
def test_the_checker_detects_a_planted_fault(tmp_path: Path, effects, finding) -> None:
    found = {it: [] for it in ("left", "parked", "fresh", "fresh_errors", "after")}
    found |= {"states": {"t": "committed"}, "facts": {it: {"t": [1]} for it in PLACES}}
    found["facts"]["rows"]["t"] = effects
    [violation] = judge(CASES[0], StepWorld(tmp_path, "", "", ""), found)
    assert finding in violation


def _lines(path: Path) -> list[str]:
    return path.read_text().splitlines() if path.exists() else []


@pytest.fixture(scope="module")
def results(
    postgres: PostgresCluster, mariadb: MariaDbServer, redis: RedisServer
) -> Iterator[dict[StepCase, list[str]]]:
    """Run the kills on one server of each kind, and return the problems of each case."""
    url = redis.fresh_url()
    with (
        pytest.MonkeyPatch.context() as patch,
        tempfile.TemporaryDirectory(prefix="unanimity-steps-") as place,
    ):
        patch.setenv("UNANIMITY_TEST_REDIS", url)
        database = postgres.create_database()
        tables = [f"facts_{number}" for number in range(len(TRIED))]
        create = "CREATE TABLE {} (name text NOT NULL, delta int NOT NULL);"
        postgres.query(database, "".join(map(create.format, tables)))
        there = mariadb.database_with("".join(map(create.format, tables)))
        patch.setenv("UNANIMITY_TEST_MYSQL", there)

        def one(number: int) -> list[str]:
            case = TRIED[number]
            dsn = postgres.dsn(database)
            world = StepWorld(Path(place) / str(number), dsn, tables[number], case.kind)
            world.make()
            try:
                return troubles(case, world)
            except subprocess.TimeoutExpired as error:
                return [f"it hangs: {error.stderr!r}"]

        with ThreadPoolExecutor(AT_ONCE) as pool:
            yield dict(zip(TRIED, pool.map(one, range(len(TRIED))), strict=True))


@pytest.mark.parametrize("case", TRIED, ids=[case.name for case in TRIED])
def test_steps_hold_after_a_kill_at(case: StepCase, results: dict[StepCase, list[str]]) -> None:
    assert results[case] == []


def test_the_page_lists_every_point() -> None:
    page = printed()
    if os.environ.get("UPDATE_DOCS"):
        PAGE.write_text(page)
    assert PAGE.read_text() == page, "run `make docs` and read the difference"


_HEAD = """\
# Crash matrix of sagas

`test_crash_steps.py` kills a process at every point below. The process runs several
sagas or eventual transactions at a time. Each one has six steps: a Python participant without
a barrier, a SQLite file, a folder of files, a Redis server, a MariaDB and a PostgreSQL
database. The process is killed with SIGKILL at the named point. Then a new process opens the
same journal and stores.

Afterwards

- every saga is completely done or completely compensated, as reported to its caller;
- the native stores did no step twice, because of their barrier;
- the participant without a barrier repeated only steps that were running;
- nothing stays open or parked, and new ones commit.

*undone* is a saga whose last step fails, so that the others are compensated. At some points a
second process dies during the recovery.
"""


def printed() -> str:
    """Render the documentation page."""
    paths: dict[str, dict[str, None]] = {}
    for case in CASES:
        # The description starts with the store's name.
        point = re.sub(r"^store \w+", "a store", describe(case.point))
        kind = "saga" if case.kind == "saga_orchestration" else "eventual"
        paths.setdefault(point, {})[f"{kind}, {case.path}"] = None
    rows = [f"| {point} | {'; '.join(on)} |" for point, on in paths.items()]
    count = f"{len(CASES)} kills; all hold."
    return "\n".join([_HEAD, count, "", "| the process dies | in |", "| --- | --- |", *rows, ""])
