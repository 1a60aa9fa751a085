"""This version and an earlier release work side by side, and take over from each other.

Both run `upgrade_worker.py`. Each is killed in the middle of its work, and the other version
finishes that work. Invariant: every process started here is killed at the end.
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

from released import FIRST, TESTED, WITH_SAGA_RUNS, needs, released_python
from servers.postgres_cluster import PostgresCluster
from suite import EXHAUSTIVE, SUPPORT, rotated
from unanimity import CoordinationRequest, CoordinationService, CoordinationType
from unanimity._engine import JournalReader, postgres_ddl
from unanimity.stores import PostgresStore
from upgrade.upgrade_shop import NEW, PATIENCE_SECONDS, Shop, make_shop, three_nodes
from upgrade.upgrade_workflows import PARTS, ended, fails, sleeps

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


@pytest.mark.parametrize("kind", ["transaction", "saga"])
def test_each_version_finishes_what_the_other_one_has_left(
    old: Path, shop: Shop, kind: str
) -> None:
    for number in range(ROUNDS):
        first, second = (NEW, old) if number % 2 == 0 else (old, NEW)
        shop.work_and_kill(first, f"Zürich-{number}", kinds=[kind])
        shop.finish(second)
        shop.check()


def test_both_versions_work_side_by_side_while_each_is_killed(old: Path, shop: Shop) -> None:
    kinds = ["transaction", "saga"]
    with shop.start(old, prefix="Köln", kinds=kinds), shop.start(NEW, prefix="Łódź", kinds=kinds):
        for number in range(ROUNDS):
            shop.work_and_kill(NEW if number % 2 else old, f"Київ-{number}", kinds=kinds)
    shop.finish(NEW)
    shop.check()


def test_no_event_is_lost_when_versions_share_a_group_and_are_killed(old: Path, shop: Shop) -> None:
    """An old process also opens the bus again after a new one has used it."""
    for number in range(ROUNDS):
        python = NEW if number % 2 == 0 else old
        enough = shop.handled() + 50
        with shop.start(python, prefix=f"Genève-{number}", kinds=["event"]) as process:
            shop.until(partial(shop.has_handled, enough), "it handles events")
            process.kill()
    with shop.start(old, kinds=["event"], is_last=True) as process:
        shop.line(process, "finished")


def test_streams_that_both_versions_append_to_lose_no_event_and_have_no_gap(
    old: Path, server: PostgresCluster, tmp_path: Path
) -> None:
    shop = make_shop(server, tmp_path, str(tmp_path / "journal.db"))
    appended = partial(shop.lines, "appended")
    with (
        shop.start(old, prefix="Genève", kinds=["stream"]),
        shop.start(NEW, prefix="Zürich", kinds=["stream"]),
    ):
        for number in range(ROUNDS):
            python, enough = NEW if number % 2 else old, len(appended()) + 20
            with shop.start(python, prefix=f"Gdańsk-{number}", kinds=["stream"]) as process:
                shop.until(lambda enough=enough: len(appended()) >= enough, "it appends")
                process.kill()
    for python in (old, NEW):
        with shop.start(python, kinds=["stream"], is_last=True) as process:
            shop.line(process, "finished")
    applied = [int(position) for position in shop.lines("applied")]
    assert applied == list(range(1, len(applied) + 1))
    assert len(applied) >= len(appended()) >= 20 * ROUNDS


@needs(FIRST)
def test_events_are_kept_in_a_database_that_the_older_version_goes_on_using(
    server: PostgresCluster, tmp_path: Path
) -> None:
    """Version 0.1.0 has no event sourcing there."""
    old = released_python(FIRST)
    shop = make_shop(server, tmp_path, server.dsn(server.create_database()))
    appended = partial(shop.lines, "appended")
    with shop.start(old, prefix="Genève"), shop.start(NEW, prefix="Zürich", kinds=["stream"]):
        for number in range(ROUNDS):
            enough = len(appended()) + 20
            with shop.start(NEW, prefix=f"Gdańsk-{number}", kinds=["stream"]) as process:
                shop.until(lambda enough=enough: len(appended()) >= enough, "it appends")
                process.kill()
        shop.until(partial(shop.has_rows, len(shop.rows(shop.a)) + 20), "the old one works")
        # An old process that starts now finds the new tables.
        shop.work_and_kill(old, "Köln")
    with shop.start(NEW, kinds=["stream"], is_last=True) as process:
        shop.line(process, "finished")
    applied = [int(position) for position in shop.lines("applied")]
    assert applied == list(range(1, len(applied) + 1))
    assert len(applied) >= len(appended()) >= 20 * ROUNDS
    # Finish what the killed processes have prepared.
    shop.finish(NEW)
    assert server.prepared() == []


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


def test_a_cluster_is_upgraded_node_after_node_while_it_works(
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
        for node, options in nodes.items():
            before = len(shop.rows(shop.a))
            shop.until(partial(shop.has_rows, before + 20), "the cluster works")
            processes[node].kill()
            if node == "x":
                # A node can be downgraded as long as another node runs the old version.
                for python in (NEW, old):
                    with shop.start(python, node=options, prefix=f"Gdańsk-{python == NEW}"):
                        pass
            again = shop.start(NEW, node=options, prefix=f"Łódź-{node}")
            processes[node] = running.enter_context(again)
        for process in processes.values():
            process.kill()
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


def stored_runs(shop: Shop) -> list[dict[str, Any]]:
    reader = JournalReader(shop.journal, False)
    try:
        return reader.list_runs({"limit": 100_000})
    finally:
        reader.close()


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


@needs(WITH_SAGA_RUNS)
def test_workflows_are_upgraded_under_load_and_kills(shop: Shop) -> None:
    old = released_python(WITH_SAGA_RUNS)
    with contextlib.ExitStack() as running:
        last_old = running.enter_context(shop.start(old, prefix="Köln", **WORKFLOW))
        running.enter_context(shop.start(NEW, prefix="Łódź", **WORKFLOW))
        for number in range(ROUNDS):
            prefix = f"Київ-{number}"
            with shop.start(NEW if number % 2 else old, prefix=prefix, **WORKFLOW):
                wait_for_runs(shop, prefix)

        def suspended() -> list[str]:
            """The suspended runs to which no process sends messages yet."""
            asleep = (it["id"] for it in stored_runs(shop) if it["state"] == "asleep")
            return [id for id in asleep if sleeps(id) and id not in found[:1]]

        found: list[str] = []
        shop.until(lambda: found.extend(suspended()) or bool(found), "a run is suspended")
        # A message from the new release wakes a run for the old one.
        asyncio.run(send_parts(shop.journal, found[0]))
        shop.until(lambda: found[0] in ended(shop.lines("steps")), "the suspended run ends")
        shop.until(lambda: bool(suspended()), "another run is suspended")
        assert not any(it["is_recorded"] for it in stored_runs(shop))
        last_old.kill()
        for number in range(2):
            with shop.start(NEW, prefix=f"Gdańsk-{number}", **WORKFLOW):
                wait_for_runs(shop, f"Gdańsk-{number}")
    with shop.spawn(old, is_last=True, **WORKFLOW) as refused:
        assert refused.wait(PATIENCE_SECONDS) != 0
        assert refused.stdout is not None and "serves" not in refused.stdout.read()
    (shop.folder / "wake").touch()
    with shop.start(NEW, is_last=True, **WORKFLOW) as process:
        shop.line(process, "finished")
    check_runs(shop)
    assert shop.lines("refused") == []


@pytest.mark.parametrize(
    "old", [it for it in TESTED if it not in (FIRST, WITH_SAGA_RUNS)], indirect=True
)
def test_a_queue_keeps_its_limit_while_a_release_comes_and_goes(old: Path, shop: Shop) -> None:
    program = SUPPORT / "upgrade/upgrade_queue.py"

    @contextlib.contextmanager
    def working(python: Path, prefix: str) -> Iterator[None]:
        command = [str(python), str(program), shop.journal, prefix]
        with subprocess.Popen(command, cwd=shop.folder) as process:
            try:
                shop.until(lambda: sum(prefix in it for it in shop.lines("ended")) > 20, prefix)
                yield
            finally:
                process.kill()

    for number, (one, other) in enumerate([(old, NEW), (NEW, old), (NEW, NEW)] * (ROUNDS // 2)):
        if number and shop.journal.startswith("postgres"):
            # The row of a killed older process would rule out tails for another minute.
            database = shop.journal.rpartition("/")[2]
            shop.server.query(database, "DELETE FROM journal_instances")
        with working(one, f"early{number}"), working(other, f"late{number}"):
            pass
    subprocess.run([old, program, shop.journal], cwd=shop.folder, check=True, timeout=120)
    assert shop.lines("overlaps") == []


async def send_parts(journal: str, run_id: str) -> None:
    async with CoordinationService({}, journal=journal, workflows=[]) as service:
        for part in PARTS:
            assert await service.send(run_id, "part", part, id=part)


@needs(WITH_SAGA_RUNS)
def test_workflows_are_upgraded_node_after_node(server: PostgresCluster, tmp_path: Path) -> None:
    shop, nodes = make_shop(server, tmp_path, ""), three_nodes(tmp_path)
    with contextlib.ExitStack() as running:

        def spawn(python: Path, node: str, **more: Any) -> subprocess.Popen[str]:
            return running.enter_context(shop.spawn(python, node=nodes[node], **WORKFLOW, **more))

        processes = {
            node: spawn(released_python(WITH_SAGA_RUNS), node, prefix=f"Köln-{node}")
            for node in nodes
        }
        wait_for_runs(shop, "Köln")
        for node in nodes:
            processes[node].kill()
            processes[node].wait()
            processes[node] = spawn(NEW, node, prefix=f"Łódź-{node}")
            wait_for_runs(shop, f"Łódź-{node}")
        processes["x"].kill()
        processes["x"].wait()
        for other in ("y", "z"):
            assert processes[other].poll() is None, shop.log()
        (shop.folder / "wake").touch()
        (shop.folder / "enough").touch()
        shop.line(spawn(NEW, "x", is_last=True), "finished")
    check_runs(shop)
