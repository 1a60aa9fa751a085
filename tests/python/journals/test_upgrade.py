"""This version finishes the work that an earlier release has left.

Both run `upgrade_worker.py`. The earlier one is killed in the middle of its work. Invariant: every
process started here is killed at the end.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import subprocess
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from released import FIRST, SECOND, TESTED, released_python
from servers.postgres_cluster import PostgresCluster
from suite import EXHAUSTIVE, rotated
from unanimity import CoordinationRequest, CoordinationService, CoordinationType
from unanimity._engine import JournalReader, postgres_ddl
from unanimity.stores import PostgresStore
from upgrade.upgrade_shop import NEW, Shop, make_shop, three_nodes
from upgrade.upgrade_workflows import PARTS, ended, fails

pytestmark = pytest.mark.long("upgrade")

ROUNDS = 4 if EXHAUSTIVE else 2


@pytest.fixture(params=TESTED)
def old(request: pytest.FixtureRequest) -> Path:
    """The interpreter of an earlier release."""
    return released_python(request.param)


@pytest.fixture(scope="module")
def server() -> Iterator[PostgresCluster]:
    # A separate server, because the tests check all of its prepared transactions. The pools of
    # three processes can exhaust the default limit of 100 connections.
    with PostgresCluster(max_connections="200") as cluster:
        yield cluster


@pytest.fixture(autouse=True)
def _nothing_stays_prepared(server: PostgresCluster) -> Iterator[None]:
    """Roll back what a failed test left prepared, which would block later tests forever."""
    yield
    for database, gid in server.query("postgres", "SELECT database, gid FROM pg_prepared_xacts"):
        server.query(database, f"ROLLBACK PREPARED '{gid}'")


@pytest.fixture(params=rotated(["file", "postgres"], every=2))
def shop(request: pytest.FixtureRequest, server: PostgresCluster, tmp_path: Path) -> Shop:
    is_file = request.param == "file"
    place = str(tmp_path / "journal.db") if is_file else server.dsn(server.create_database())
    return make_shop(server, tmp_path, place)


def test_open_transactions_and_sagas_are_finished(old: Path, shop: Shop) -> None:
    shop.work_and_kill(old, "Zürich", kinds=["transaction", "saga"])
    shop.finish(NEW)
    shop.check()


def test_no_event_of_a_group_is_lost(old: Path, shop: Shop) -> None:
    for python in (old, NEW):
        enough = shop.handled() + 50
        with shop.start(python, prefix=f"Genève-{python == NEW}", kinds=["event"]):
            shop.until(partial(shop.has_handled, enough), "it handles events")
    with shop.start(NEW, kinds=["event"], is_last=True) as process:
        shop.line(process, "finished")


def test_streams_lose_no_event_and_have_no_gap(
    old: Path, server: PostgresCluster, tmp_path: Path
) -> None:
    shop = make_shop(server, tmp_path, str(tmp_path / "journal.db"))
    appended = partial(shop.lines, "appended")
    for python in (old, NEW):
        enough = len(appended()) + 20
        with shop.start(python, prefix=f"Gdańsk-{python == NEW}", kinds=["stream"]):
            shop.until(lambda enough=enough: len(appended()) >= enough, "it appends")
    with shop.start(NEW, kinds=["stream"], is_last=True) as process:
        shop.line(process, "finished")
    applied = [int(position) for position in shop.lines("applied")]
    assert applied == list(range(1, len(applied) + 1))
    assert len(applied) >= len(appended()) >= 40


def test_a_lock_that_one_version_holds_excludes_the_other_one(
    old: Path, server: PostgresCluster, tmp_path: Path
) -> None:
    shop = make_shop(server, tmp_path, "")
    turns = partial(shop.lines, "turns")
    with (
        shop.start(old, prefix="Genève", kinds=["lock"]),
        shop.start(NEW, prefix="Zürich", kinds=["lock"]),
    ):
        for number in range(ROUNDS):
            name = f"Gdańsk-{number}"
            with shop.start(NEW if number % 2 else old, prefix=name, kinds=["lock"]) as process:
                shop.until(lambda name=name: name in "".join(turns()), "it has its turn")
                process.kill()
            enough = len(turns()) + 50
            shop.until(lambda enough=enough: len(turns()) >= enough, "others have theirs")
    last, ended, cut_short = 0, True, 0
    for line in turns():
        what, token, _ = line.split()
        if what == "ends":
            assert int(token) == last, "two had the lock at a time"
        else:
            assert int(token) > last
            cut_short += not ended
        last, ended = int(token), what == "ends"
    assert cut_short <= ROUNDS


def test_the_open_work_of_a_cluster_is_finished(
    old: Path, server: PostgresCluster, tmp_path: Path
) -> None:
    shop = make_shop(server, tmp_path, "")
    nodes = three_nodes(tmp_path)
    with contextlib.ExitStack() as running:

        def begin(python: Path, **more: Any) -> dict[str, subprocess.Popen[str]]:
            begun = {
                node: running.enter_context(
                    shop.spawn(python, node=options, prefix=f"Zürich-{node}", **more)
                )
                for node, options in nodes.items()
            }
            for process in begun.values():
                shop.line(process, "serves")
            return begun

        processes = begin(old)
        shop.until(partial(shop.has_rows, 20), "the cluster works")
        for process in processes.values():
            process.kill()
            process.wait()
        for process in begin(NEW, is_last=True).values():
            shop.line(process, "finished")
    assert shop.rows(shop.a) == shop.rows(shop.b)
    assert server.prepared() == []


@pytest.mark.parametrize("name", ["unanimity%{}:a:Z%C3%BCrich-7", "unanimity:{}:a:Zürich-7"])
def test_what_a_takeover_has_left_prepared_is_committed_as_decided(shop: Shop, name: str) -> None:
    """Version 0.1.0 found nothing under the first name, and ended the coordination without it."""
    operations = [
        {"store": "a", "type": "execute", "statement": "INSERT INTO work VALUES ('decided')"}
    ]
    request = CoordinationRequest(
        "Zürich-7", CoordinationType.TWO_PHASE_COMMIT, ["a"], operations, 60, "strong", {}
    )

    async def decide() -> None:
        stores = {"a": PostgresStore(shop.server.dsn(shop.a), "a")}
        async with CoordinationService(stores, journal=shop.journal) as service:
            result = await service.coordinate_transaction(request)
            assert result.outcome.value == "committed", result

    asyncio.run(decide())
    reader = JournalReader(shop.journal, False)
    gid = name.format(reader.cluster())
    reader.close()
    left = f"INSERT INTO work VALUES ('left'); PREPARE TRANSACTION '{gid}'"
    shop.server.query(shop.a, f"BEGIN; {left}")
    shop.finish(NEW)
    assert shop.rows(shop.a) == {"decided", "left"}
    assert shop.server.prepared() == []


@pytest.mark.parametrize(
    "reason",
    ["not begun: the journal is closed", "not begun, its locks were refused: it took too long"],
)
def test_outbox_rows_that_0_1_0_refused_without_their_fault_are_carried_out(
    shop: Shop, reason: str
) -> None:
    shop.server.query(shop.a, postgres_ddl(["store"]))
    operation = {"store": "b", "type": "execute", "statement": "INSERT INTO work VALUES (''late'')"}
    shop.server.query(
        shop.a,
        "INSERT INTO unanimity_outbox (participating_stores, operations, refused) "
        f"VALUES ('[\"b\"]', '{json.dumps([operation])}', '{reason}')",
    )
    with shop.start(NEW, prefix="Zürich", outbox=True):
        shop.until(lambda: "late" in shop.rows(shop.b), "the row is carried out")


# ---- workflows -----------------------------------------------------------------------------------

WORKFLOW = {"kinds": ["workflow"]}


def wait_for_runs(shop: Shop, prefix: str) -> None:
    """Wait until runs that a process has started have ended, while it has started others."""

    def have_ended() -> bool:
        return sum(id.startswith(prefix) for id in ended(shop.lines("steps"))) >= 4

    shop.until(have_ended, f"runs of {prefix} end")


def check_runs(shop: Shop) -> None:
    """Check that each run has ended as its code says, and has never gone back to a step."""
    outcomes = json.loads((shop.folder / "outcomes").read_text(encoding="utf-8"))
    steps: dict[str, list[str]] = {}
    for id, name in map(str.split, shop.lines("steps")):
        steps.setdefault(id, []).append(name)
    started = shop.lines("started")
    for id in started:
        last = "release" if fails(id) else "ship"
        assert outcomes[id] == (repr(ValueError(id)) if fails(id) else ["pack", *PARTS, "ship"])
        # A kill repeats only the step that was running.
        assert [name for name, _ in itertools.groupby(steps[id])] == ["reserve", "pack", last], id
    for database in (shop.a, shop.b):
        assert shop.rows(database) & set(started) == {id for id in started if not fails(id)}
    assert "anual intervention" not in shop.log(), shop.log()


with_runs = pytest.mark.parametrize(
    "old", [it for it in TESTED if it not in (FIRST, SECOND)], indirect=True
)


@with_runs
def test_open_runs_are_finished(old: Path, shop: Shop) -> None:
    for python, prefix in ((old, "Köln"), (NEW, "Łódź")):
        with shop.start(python, prefix=prefix, **WORKFLOW):
            wait_for_runs(shop, prefix)
    (shop.folder / "wake").touch()
    with shop.start(NEW, is_last=True, **WORKFLOW) as process:
        shop.line(process, "finished")
    check_runs(shop)
    assert shop.lines("refused") == []


@with_runs
def test_the_open_runs_of_a_cluster_are_finished_without_one_node(
    old: Path, server: PostgresCluster, tmp_path: Path
) -> None:
    shop, nodes = make_shop(server, tmp_path, ""), three_nodes(tmp_path)
    with contextlib.ExitStack() as running:
        for node, options in nodes.items():
            running.enter_context(shop.spawn(old, node=options, prefix=f"Köln-{node}", **WORKFLOW))
        wait_for_runs(shop, "Köln")
    (shop.folder / "wake").touch()
    (shop.folder / "enough").touch()
    with (
        shop.spawn(NEW, node=nodes["y"], prefix="Łódź", **WORKFLOW),
        shop.spawn(NEW, node=nodes["z"], is_last=True, **WORKFLOW) as process,
    ):
        shop.line(process, "finished")
    check_runs(shop)
