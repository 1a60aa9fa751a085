"""The kill matrix: SIGKILL at each crash point, recovery in a new process, and an atomicity check.

The stores, the journal and the processes are real. The cases are in `crash.points`; the gate runs a
sample of them. crash-matrix.md lists their points. UPDATE_DOCS=1 rewrites that page;
otherwise a test checks that it is up to date.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import tempfile
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from crash.armed import run_armed
from crash.heir import BEHIND
from crash.points import AFTER_COMMIT, CASES, Case, describe
from crash.world import STORES, World
from servers.mariadb_server import MariaDbServer
from servers.postgres_cluster import PostgresCluster
from servers.redis_server import RedisServer
from suite import EXHAUSTIVE, ROOT, kill_sample
from suite_rules import integration_if

PAGE = ROOT / "tests/python/crashes/crash-matrix.md"
TRIED = kill_sample(CASES)
WITH_OPTIONAL = [case for case in TRIED if EXHAUSTIVE or {"mysql", "redis"} - case.bystanders]
AT_ONCE = 3
TRANSACTIONS = 2000


def environment(case: Case) -> dict[str, str]:
    """Configure the processes of a case. Before a release, all stores take part in each."""
    return {
        "UNANIMITY_TEST_ABSENT": "" if EXHAUSTIVE else " ".join(case.bystanders),
        "UNANIMITY_TEST_LONG_IDS": "1" if case.has_long_ids else "",
    }


def kill(case: Case, world: World) -> list[str]:
    """Run one or two processes until they are killed, and return any problems."""
    armed = f"{case.point}#{case.count}"
    work = [*world.arguments(), case.refuser, "2", str(TRANSACTIONS)]
    points = [("child", work, case.first), ("heir", world.arguments(), armed)]
    if not case.first:
        points = [("child", work, armed)]
    for module, arguments, point in points:
        ended = run_armed(module, arguments, point, **environment(case))
        if ended.returncode != -signal.SIGKILL:
            return [f"{point} was not reached: {ended.returncode}, {ended.stderr[-2000:]}"]
    return []


def troubles(case: Case, world: World) -> list[str]:
    """Kill, recover, and return the violated invariants."""
    if wrong := kill(case, world):
        return wrong
    ended = run_armed("heir", world.arguments(), **environment(case))
    if ended.returncode != 0:
        return [f"recovery failed: {ended.returncode}, {ended.stderr[-2000:]}"]
    return list(judge(case, world, json.loads(ended.stdout)))


def judge(case: Case, world: World, found: dict[str, Any]) -> Iterator[str]:
    """Check the recovering process's report against the invariants."""
    told = dict(line.split() for line in _lines(world.acknowledged))
    heuristic = case.path == "heuristic"
    facts = {place: set(names) for place, names in found["facts"].items()}
    if heuristic:
        if facts.pop("index"):
            yield "the store that refused shows something"
        if "failed" not in found["states"].values():
            yield f"nobody was told of the contrary word: {found['states']}"
    elif found["left"] or found["left_after"]:
        yield f"left over: {found['left']}, {found['left_after']}"
    shown = facts["rows"]
    if any(names != shown for names in facts.values()):
        yield f"the stores differ: {facts}"
    committed = [name for name, state in found["states"].items() if state == "committed"]
    written = Counter(name.removeprefix(BEHIND) for name in committed)
    behind = {name.removeprefix(BEHIND) for name in committed if name.startswith(BEHIND)}
    lost = {name for name, outcome in told.items() if outcome == "committed"} - shown
    undone = {name for name, outcome in told.items() if outcome == "aborted"} & (shown - behind)
    if lost or undone:
        yield f"told committed and gone: {lost}; told aborted and there: {undone}"
    if case.path == "abort" and shown - behind:
        yield f"refused and there: {shown - behind}"
    if not heuristic and written != Counter(shown):
        yield f"the journal has {written} as committed, and the stores have {shown}"
    if found["leftovers"]:
        yield f"staged work is on the disk: {found['leftovers']}"
    if not heuristic:
        if found["fresh_errors"]:
            yield f"new transactions fail: {found['fresh_errors']}"
        after = {place: set(names) for place, names in found["after"].items()}
        if any(names != shown | set(found["fresh"]) for names in after.values()):
            yield f"new transactions are torn: {after}"


def _lines(path: Path) -> list[str]:
    return path.read_text().splitlines() if path.exists() else []


def kill_each(cases: list[Case], server: PostgresCluster) -> dict[Case, list[str]]:
    """Run the kills, and return the problems of each case."""
    # Earlier tests share the server, and may have left transactions prepared.
    before = set(server.prepared())
    database = server.create_database()
    create = "CREATE TABLE {} (name text PRIMARY KEY);"
    server.query(database, "".join(create.format(table_of(case)) for case in cases))

    def one(case: Case) -> list[str]:
        own, table = database, table_of(case)
        if case.is_strong:
            # A separate database keeps its locks apart from those of other cases.
            own = server.create_database()
            server.query(own, create.format(table))
        level = "strong" if case.is_strong else "session"
        world = World(Path(place) / table, server.dsn(own), table, case.index, level)
        world.make()
        try:
            return troubles(case, world)
        except subprocess.TimeoutExpired as error:
            return [f"it hangs: {error.stderr!r}"]

    with (
        tempfile.TemporaryDirectory(prefix="unanimity-kill-") as place,
        ThreadPoolExecutor(AT_ONCE) as pool,
    ):
        found = dict(zip(cases, pool.map(one, cases), strict=True))
    assert set(server.prepared()) <= before
    return found


def table_of(case: Case) -> str:
    return f"facts_{TRIED.index(case)}"


@pytest.fixture(scope="module")
def without_optional(postgres: PostgresCluster) -> dict[Case, list[str]]:
    return kill_each([case for case in TRIED if case not in WITH_OPTIONAL], postgres)


@pytest.fixture(scope="module")
def with_optional(
    postgres: PostgresCluster, mariadb: MariaDbServer, redis: RedisServer
) -> dict[Case, list[str]]:
    before = set(mariadb.prepared())
    create = "CREATE TABLE {} (name varchar(200) PRIMARY KEY);"
    there = mariadb.database_with("".join(create.format(table_of(it)) for it in WITH_OPTIONAL))
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("UNANIMITY_TEST_REDIS", redis.fresh_url())
        patch.setenv("UNANIMITY_TEST_MYSQL", there)
        found = kill_each(WITH_OPTIONAL, postgres)
    assert set(mariadb.prepared()) <= before
    return found


@pytest.mark.parametrize(
    "case", [integration_if(case in WITH_OPTIONAL, case, id=case.name) for case in TRIED]
)
def test_all_stores_agree_after_a_kill_at(case: Case, request: pytest.FixtureRequest) -> None:
    fixture = "with_optional" if case in WITH_OPTIONAL else "without_optional"
    assert request.getfixturevalue(fixture)[case] == []


@pytest.mark.long
def test_the_checker_detects_a_planted_loss(tmp_path: Path) -> None:
    case = next(it for it in CASES if it.path not in ("abort", "heuristic"))
    world = World(tmp_path / "world", "", "facts")
    world.make()

    def run(module: str, *more: str) -> str:
        absent = "postgres mysql redis"
        ended = run_armed(module, [*world.arguments(), *more], UNANIMITY_TEST_ABSENT=absent)
        assert ended.returncode == 0, ended.stderr
        return ended.stdout

    run("child", "", "1", "2")
    assert list(judge(case, world, json.loads(run("heir")))) == []
    min(world.folder.glob("files/a/*")).unlink()
    assert "the stores differ" in str(list(judge(case, world, json.loads(run("heir")))))


def test_the_page_lists_every_point() -> None:
    page = printed()
    if os.environ.get("UPDATE_DOCS"):
        PAGE.write_text(page)
    assert PAGE.read_text() == page, "run `make docs` and read the difference"


_INTRODUCTION = """\
# Crash matrix

`test_crash_matrix.py` kills a process at every point below. The process runs several
transactions at a time. Each one changes a SQLite file, a folder of files, a PostgreSQL and a
MariaDB database, a Redis server, and a Python store. The process is killed with SIGKILL at the
named point. Then a new process opens the same journal and stores, and writes the keys of the last
transactions again at once. In the runs without locks, the journal omits large values
(`journal_values_max_bytes`).

Afterwards

- all stores have the same transactions, and the journal agrees;
- everything that was reported as committed is there, and nothing that was reported as aborted;
- each key was written by one transaction, the first or the one that came behind it;
- nothing stays prepared, locked or open, and new transactions commit.

| path | meaning |
| --- | --- |
| forward | the transaction is on its way to a commit |
| abort | a store has refused, and the transaction is being undone |
| forward, again in recovery | a second process is killed during the recovery |
| after_commit | an event and a change must follow each committed row once, and no other |
| heuristic | a store contradicts the decision; the transaction waits for manual action |
| blind | a Python store cannot list its prepared transactions |
| a hasty store | a store answers before the journal's record is on disk |
| an exclusive store | the same, with a store that belongs to a single journal |
"""


def printed() -> str:
    """Render the documentation page."""
    paths: dict[str, dict[str, None]] = {}
    for case in (*CASES, *AFTER_COMMIT):
        place, _, store = case.point.rpartition(":")
        point = describe(f"{place}:x" if store in STORES else case.point)
        blind = ", blind" if case.index == "blind" else ""
        paths.setdefault(point, {})[case.path + blind] = None
    rows = [f"| {point} | {'; '.join(on)} |" for point, on in paths.items()]
    count = f"{len(CASES) + len(AFTER_COMMIT)} kills, each with some of the stores; all hold."
    return "\n".join(
        [_INTRODUCTION, count, "", "| the process dies | paths |", "| --- | --- |", *rows, ""]
    )
