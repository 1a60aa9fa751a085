"""A power cut, even after a failed sync, splits no transaction and loses no acknowledged one."""

import itertools
import os
import random
import sqlite3
import sys
from contextlib import closing, suppress
from pathlib import Path

import pytest

import suite
from clusters.raft_cluster import RaftCluster
from faulty.volatile_disk import PowerCut, VolatileDisk, library
from programs.power_cut_program import opened
from servers.server_places import free_port
from unanimity import JournalError
from unanimity.testing._fork_server import ForkServer
from waiting import PATIENCE, until

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="platform: it needs LD_PRELOAD")
KINDS = [
    "file",
    "outbox",
    *(pytest.param(it, marks=pytest.mark.long) for it in ("cluster", "embeddings")),
]


class Machine(VolatileDisk):
    kind = "file"

    def __init__(self, folder, forks):
        super().__init__(folder / "disk")
        self.forks, self.port, self.output = forks, free_port(), folder / "output"

    def python(self, *words):
        words, environment = list(map(str, words)), os.environ | self.variables
        with self.output.open("a") as output:
            process = self.forks.start(words, stdout=output.fileno(), environment=environment)
        try:
            return process.wait(120)
        finally:
            process.kill()

    def script(self, source, *words):
        (file := self.output.with_name("script.py")).write_text(source)
        return self.python(file, *words)

    def work(self, ids):
        program = suite.SUPPORT / "programs/power_cut_program.py"
        return self.python(program, self.root, self.kind, self.port, *ids)

    def moment(self):
        return self.image(), self.output.read_text().split()

    async def check(self, image, acknowledged, journal=None, seconds=PATIENCE):
        async def is_consistent():
            rows = sorted(it["id"] for it in await stores["rows"].fetch("SELECT id FROM done"))
            files = [id for id in "abcd" if await stores["files"].get_text(id) == id * 3000]
            return rows == files and set(acknowledged) <= set(rows)

        self.boot(image)
        async with opened(self.root, self.kind, self.port, journal) as service:
            stores = service.stores
            await until(is_consistent, f"equal stores that have {acknowledged}", seconds)
            for id in acknowledged:
                assert (await service.wait_for(id)).success


@pytest.fixture(scope="session")
def forks():
    """A fork server that has loaded the disk's library."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("LD_PRELOAD", library())
        server = ForkServer("programs.forked_imports")
    with server:
        yield server


@pytest.fixture
def machine(tmp_path, forks):
    with closing(Machine(tmp_path, forks)) as machine:
        yield machine


def test_the_simulated_disk_keeps_a_folder_whose_process_exits_during_a_sync(tmp_path):
    def exit_first(path):
        if path.name == "kept":
            os.close(folder)
        return inode(path)

    with closing(VolatileDisk(tmp_path / "disk")) as disk:
        disk.boot({"kept": b"data"})
        folder, inode, disk._inode = os.open(disk.root, os.O_RDONLY), disk._inode, exit_first
        disk._sync(Path(f"/proc/self/fd/{folder}"), has_failed=False)
        assert disk.image() == {"kept": b"data"}


@pytest.mark.parametrize("kind", KINDS)
async def test_the_power_may_be_cut_before_any_sync(machine, kind):
    moments, machine.kind = [], kind
    machine.fails = lambda call, _: call == "sync" and moments.append(machine.moment())
    assert machine.work("ab") == 0
    moments = [it for it, _ in itertools.groupby([*moments, machine.moment()])]
    first_segment = [it for it in moments if it[0].get("journal.db-log")][:1]
    for moment in suite.sized(gate=[*first_segment, *moments[::-12]], long=moments):
        await machine.check(*moment)


@pytest.mark.long
async def test_the_checker_detects_a_planted_loss_and_a_planted_split(machine):
    assert machine.work("a") == 0
    image = machine.image()
    await machine.check(image, ["a"])
    # Nothing has written "b", so a longer wait cannot change these results.
    with pytest.raises(AssertionError, match="equal stores"):
        await machine.check(image, ["a", "b"], seconds=0.5)
    image["new"]["parents"]["files"]["b"] = b"b" * 3000
    with pytest.raises(AssertionError, match="equal stores"):
        await machine.check(image, ["a"], seconds=0.5)


@pytest.mark.parametrize(
    ("kind", "pattern"),
    [
        ("file", "journal.db-log/*.log"),
        pytest.param("file", "transactions.log/*.log", marks=pytest.mark.long),
        ("file", "created*"),
        pytest.param("file", "*-wal", marks=pytest.mark.long),
        pytest.param("outbox", "rows.db-wal", marks=pytest.mark.long),
        pytest.param("cluster", "log/*.log", marks=pytest.mark.long),
    ],
)
async def test_a_restart_after_a_failed_sync_builds_on_nothing_unwritten(machine, kind, pattern):
    def fails(call, path):
        if has_failed:
            has_failed.clear()
            raise PowerCut  # Only the process ends, and the page cache stays.
        if call == "sync" and path.match(pattern) and next(syncs) == number:
            has_failed.append(True)
        return has_failed

    machine.kind = kind
    for number in suite.sized(gate=[0], long=range(8)):  # noqa: B007
        syncs, has_failed, machine.fails = itertools.count(), [], fails
        machine.boot({})
        machine.output.write_text("")
        machine.work("ab")
        machine.fails = lambda *_: False
        assert machine.work("cd") == 0
        await machine.check(*machine.moment())


REMOVE = """
import asyncio, sys
from unanimity import CoordinationService
from unanimity._coordination.internals import Internals

async def main():
    async with CoordinationService({}, journal=sys.argv[1]) as service:
        for id in "ab":
            assert await Internals(service).call_engine(lambda it, done: it.remove([id], done))

asyncio.run(main())
"""


def test_an_id_is_free_only_when_its_removal_is_durable(machine):
    def has_row():
        with closing(sqlite3.connect(f"file:{journal}?mode=ro", uri=True, timeout=0)) as tables:
            query = "SELECT 1 FROM coordination_transactions WHERE coordination_id = 'b'"
            return bool(tables.execute(query).fetchall())

    def observe(call, path):
        if (call, path.name) == ("sync", "journal.db-wal"):
            # Opening and closing lock the file.
            with suppress(sqlite3.OperationalError):
                moments.append((has_row(), machine.image()))

    journal, moments = machine.root / "journal.db", []
    assert machine.work("abc") == 0
    machine.fails = observe
    assert machine.script(REMOVE, journal) == 0
    since_written = itertools.dropwhile(lambda it: not it[0], moments)
    machine.boot(next(image for is_visible, image in since_written if not is_visible))
    assert not has_row()


def test_a_store_does_not_ignore_a_full_disk_while_it_switches_to_wal(machine):
    writes = itertools.count()
    machine.fails = lambda call, path: (
        (call, path.name) == ("write", "rows.db") and not next(writes)
    )
    is_started = machine.work("") == 0
    with closing(sqlite3.connect(machine.root / "rows.db")) as file:
        assert next(writes) > 0
        assert not is_started or file.execute("PRAGMA journal_mode").fetchone() == ("wal",)


@pytest.mark.long
async def test_a_move_survives_a_power_cut_at_any_sync(machine, postgres):
    def cut(call, _):
        if call == "sync" and next(syncs) >= number:
            raise PowerCut

    assert machine.work("ab") == 0
    before, acknowledged = machine.moment()
    for number in itertools.count():
        target, syncs = postgres.dsn(postgres.create_database()), itertools.count()
        move = ["-m", "unanimity", "move", machine.root / "journal.db", target]
        machine.boot(before)
        machine.fails = cut
        code = machine.python(*move)
        machine.fails = lambda *_: False
        machine.boot(machine.image())
        assert code == 0 or (code, machine.python(*move)) == (137, 0)
        await machine.check(machine.image(), acknowledged, target)
        with pytest.raises(JournalError, match="moved"):
            await machine.check(machine.image(), [])
        if code == 0:
            assert number > 0
            break


@pytest.mark.long
def test_one_node_of_three_keeps_what_it_acknowledged_before_its_power_cut(machine, tmp_path):
    chance, decided = random.Random(suite.seed()), []
    cluster = RaftCluster(tmp_path, log_compaction_threshold=20)
    victim = cluster.nodes["a"] = cluster.make("a", data_dir=str(machine.root / "of/a"))
    victim.prefix = machine.prefix
    with cluster:
        for turn in suite.budgeted(range(6), 60):
            witness, absent = chance.sample(cluster.others(victim), 2)
            cluster.make_leader(chance.choice([victim, witness]))
            absent.kill()
            flood = witness.begin("flood", f"load-{turn}", 20, 2)
            for _ in range(chance.randint(1, 30)):
                decided.append(f"decision-{len(decided)}")
                assert witness.decide(decided[-1], "COMMIT", {})
            victim.kill()
            machine.boot(machine.image())
            # Now only the victim's disk can tell the absent node about these decisions.
            witness.kill()
            flood.exception()
            victim.start()
            absent.start()
            for id in decided:
                assert absent.insist("read", id)["decision"] == "COMMIT"
            witness.start()


FIRST_RUN = """
import asyncio, os, pathlib, sys
from unanimity import CoordinationService, durable

@durable.workflow
async def echo():
    return await durable.receive("word")

async def main(root, is_first):
    async with CoordinationService({}, journal=root / "journal.db", workflows=[echo]) as service:
        run = await service.start_workflow(echo, id="run")
        if not is_first:
            return print(await asyncio.wait_for(run.result(), 20))
        await run.send("word", "hello")
        os._exit(0)

asyncio.run(main(pathlib.Path(sys.argv[1]), sys.argv[2] == "first"))
"""


def test_the_log_restores_the_tables_of_runs_after_their_sync_failed(machine):
    def fails(call, path):
        if call == "sync" and path.match("*-wal") and b"workflow_records" in path.read_bytes():
            failed.append(path)
            return len(failed) == 1
        return False

    failed, machine.fails = [], fails
    assert machine.script(FIRST_RUN, machine.root, "first") == 0
    assert failed
    machine.fails = lambda *_: False
    machine.boot(machine.image())
    assert machine.script(FIRST_RUN, machine.root, "again") == 0
    assert machine.output.read_text() == "hello\n"
