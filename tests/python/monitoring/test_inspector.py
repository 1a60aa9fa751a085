"""An `Inspector` agrees with the services on every journal, writes nothing, and admits its gaps."""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import sys
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

import forked
from operating.cli_journals import run_forked
from operating.inspection_notebook import run_notebook
from servers.journal_databases import journal_database, journal_dsn
from servers.postgres_cluster import PostgresCluster
from servers.server_places import free_ports
from unanimity import (
    CommitResult,
    ConfigError,
    CoordinationRequest,
    CoordinationResult,
    CoordinationService,
    CoordinationType,
    Inspector,
    JournalError,
    LockError,
    MemoryStore,
    OperationResult,
    PrepareResult,
    TransactionAborted,
    TransactionState,
    durable,
    sync,
)
from waiting import until

REPORTS = durable.Queue("reports", max_running=1)
# A service without a control socket is as unreachable as one on another machine.
REMOTE = {"control": {"enabled": False}}


class Index:
    """Commits and steps hang while the gate is closed."""

    def __init__(self) -> None:
        self.gate = asyncio.Event()
        self.entered = asyncio.Event()

    async def prepare_transaction(self, request: Any) -> PrepareResult:
        return PrepareResult("index", "COMMIT")

    async def commit_transaction(self, transaction_id: str) -> CommitResult:
        self.entered.set()
        await self.gate.wait()
        return CommitResult("index", "SUCCESS")

    async def abort_transaction(self, transaction_id: str) -> None:
        pass

    async def execute_operation(self, request: Any) -> OperationResult:
        await self.commit_transaction(request.transaction_id)
        return OperationResult("index", "SUCCESS")


def put(id: str, *stores: str, kind: str = "two_phase_commit") -> CoordinationRequest:
    extra = {} if kind == "two_phase_commit" else {"compensation": None}
    operations = [{"store": it, "type": "put", "key": "ada", "value": 1, **extra} for it in stores]
    return CoordinationRequest(id, CoordinationType(kind), list(stores), operations)


def write_config(folder: Path, **settings: Any) -> Path:
    timeouts = {"lock_acquisition_timeout_seconds": 280, "commit_phase_timeout_seconds": 280}
    file = folder / "config.yaml"
    file.write_text(json.dumps({"coordination_service": {"timeouts": timeouts, **settings}}))
    return file


def one_node() -> dict[str, Any]:
    nodes = [f"a=127.0.0.1:{free_ports(1)[0]}"]
    return {"cluster_nodes": nodes, "election_timeout_ms": 1500, "heartbeat_interval_ms": 60}


@pytest.fixture(params=["file", "postgres", "cluster"])
def config(request: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    if request.param == "file":
        return write_config(tmp_path, journal=str(tmp_path / "journal.db"))
    if request.param == "cluster":
        return write_config(tmp_path, consensus=one_node())
    dsn = journal_dsn(request.getfixturevalue("postgres"))
    return write_config(tmp_path, database={"connection_string": dsn})


@asynccontextmanager
async def incident(config: Path, **overrides: Any) -> AsyncIterator[CoordinationService]:
    """A finished commit, a stalled one, a request behind its lock, and two runs in a queue."""
    index = Index()
    stores = {"facts": MemoryStore(), "index": index}

    @durable.step
    async def render() -> None:
        await index.gate.wait()

    @durable.workflow(name="report", queue=REPORTS)
    async def report() -> None:
        await render()

    async with CoordinationService.from_config(
        config, stores, workflows=[report], **overrides
    ) as service:
        await service.coordinate_transaction(put("done", "facts"))
        calls = [asyncio.create_task(service.coordinate_transaction(put("stalled", *stores)))]
        try:
            await index.entered.wait()
            calls.append(
                asyncio.create_task(service.coordinate_transaction(put("blocked", "facts")))
            )
            await until(service.locks_graph)
            await until(lambda: service.describe("blocked"))
            for id in ("report-1", "report-2"):
                await service.start_workflow(report, id=id)

            async def is_queued() -> bool:
                return [(it.running, it.waiting) for it in await service.queues()] == [(1, 1)]

            await until(is_queued)
            yield service
        finally:
            index.gate.set()
            await asyncio.gather(*calls)


async def check_journal(inspector: Inspector, service: CoordinationService) -> None:
    overview = await inspector.overview()
    assert overview.states == {"committed": 1, "committing": 1}
    assert (len(overview.processes), sum(overview.runs.values())) == (1, 2)
    assert json.loads(overview.to_json())["latest"][-1]["coordination_id"] == "done"
    assert "stalled" in await inspector.list_active_coordinations()
    assert await inspector.history(store="facts") == await service.history(store="facts")
    for id in ("done", "unknown"):
        assert await inspector.describe(id) == await service.describe(id)
        assert await inspector.get_coordination_status(id) == await service.get_coordination_status(
            id
        )
    assert "stalled" in [it.coordination_id for it in await inspector.stuck(after_seconds=0)]
    assert [it.id for it in await inspector.runs("report")] == ["report-2", "report-1"]
    assert [it.id for it in await inspector.runs(state="queued", limit=1)] == ["report-2"]
    assert "reports" in str(await inspector.describe("report-2"))
    assert await inspector.queues() == await service.queues()
    assert await inspector.schedules() == []


async def test_it_shows_what_the_service_shows(
    config: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with incident(config) as service:
        monkeypatch.chdir(config.parent.parent)
        inspector = Inspector(config)
        await check_journal(inspector, service)
        assert await inspector.locks() == await service.locks()
        assert await inspector.locks("another") == []
        assert await inspector.locks_graph() == {"blocked": ["stalled"]}
        overview = await inspector.overview()
        assert overview.unknown == {}
        assert (overview.cluster and overview.cluster["leader_id"]) == (service.consensus and "a")
        status = await inspector.get_coordination_status("stalled")
        assert status.operations_completed == 1
        assert [it.vote for it in (await inspector.describe("stalled")).stores] == ["COMMIT"] * 2


@pytest.mark.long
async def test_the_notebook_runs_in_a_real_kernel(config: Path) -> None:
    async with incident(config) as service:
        if service.config.database.connection_string:
            done = run_forked("migrate", f"--config={config}", "--original-views=original")
            assert done.returncode == 0, done.stderr
        invalid = replace(put("invalid", "nowhere"), metadata={"user": "grace"})
        await service.coordinate_transaction(invalid)
        shown = await run_notebook(config)
    assert "invalid" in shown["display"] and "('grace', 1)" in shown["count_users"]
    for name in ("overview", "get_coordination_status", "describe", "stuck", "locks"):
        assert "stalled" in shown[name], name
    assert "blocked" in shown["locks_graph"]
    assert "report-2" in shown["runs"]
    assert "reports" in shown["queues"]
    assert "failure_kind" in shown["as_frame"] and "prepare" in shown["latency"]
    assert ("cluster" in shown) == (service.consensus is not None)


async def test_a_role_with_only_select_suffices(postgres: PostgresCluster, tmp_path: Path) -> None:
    name = journal_database(postgres)
    dsn = postgres.dsn(name)
    config = write_config(
        tmp_path, database={"connection_string": dsn}, lock_manager={"backend": "postgres"}
    )
    async with incident(config, **REMOTE) as service:
        role = f"analyst_{name}"
        postgres.query(name, f"CREATE ROLE {role} LOGIN")
        postgres.query(name, f"GRANT SELECT ON ALL TABLES IN SCHEMA public TO {role}")
        address = dsn.replace("postgres@", f"{role}:hunter2@")
        logged = len(postgres.log())
        await check_journal(Inspector(address), service)
        inspector = Inspector(config, database={"connection_string": address})
        assert await inspector.locks() == await service.locks()
        assert await inspector.locks_graph() == {"blocked": ["stalled"]}
        overview = await inspector.overview()
        assert list(overview.unknown) == ["alerts and votes"]
        stuck = await inspector.stuck(after_seconds=0)
        assert "hunter2" not in f"{inspector!r} {overview} {overview.to_json()} {stuck}"
        assert "ERROR" not in postgres.log()[logged:]


@pytest.mark.parametrize("backend", [None, pytest.param("zookeeper", marks=pytest.mark.long)])
async def test_an_address_alone_shows_the_locks_or_names_their_server(
    postgres: PostgresCluster, tmp_path: Path, backend: str | None, request: Any
) -> None:
    dsn = journal_dsn(postgres)
    hosts = backend and request.getfixturevalue(backend).hosts
    server = {"connection_string": hosts, "lock_root_path": "/inspected"} if hosts else {}
    config = write_config(tmp_path, journal=dsn, lock_manager={"zookeeper": server})
    async with incident(config, **REMOTE):
        locks = await Inspector(dsn).locks()
        assert str(os.getpid()) in locks.processes["stalled"]
        assert hosts in locks.note if backend else locks.note is None
        assert await Inspector(config if backend else dsn).locks_graph() == {"blocked": ["stalled"]}


async def test_it_says_what_an_unreachable_process_alone_knows(tmp_path: Path) -> None:
    journal = tmp_path / "journal.db"
    async with incident(write_config(tmp_path, journal=str(journal)), **REMOTE) as service:
        inspector = Inspector(journal)
        await check_journal(inspector, service)
        assert set((await inspector.overview()).unknown) == {"cluster", "locks", "alerts and votes"}
        assert {it.requester_id for it in await inspector.locks()} == {"stalled"}
        assert "no locks are held" not in str(await inspector.locks("another"))
        with pytest.raises(LockError, match="unknown"):
            await inspector.locks_graph()
        assert "only its process knows" in str(await inspector.describe("stalled"))


@pytest.mark.parametrize(
    ("kind", "counts"),
    [("two_phase_commit", "not known yet"), ("saga_orchestration", "1 completed")],
)
async def test_hanging_work_has_its_real_age_in_other_processes(
    tmp_path: Path, kind: str, counts: str
) -> None:
    index = Index()
    stores = {"facts": MemoryStore(), "index": index}
    journal = tmp_path / "journal.db"
    async with CoordinationService(stores, journal=journal, config=REMOTE) as owner:
        call = asyncio.create_task(owner.coordinate_transaction(put("hung", *stores, kind=kind)))
        await index.entered.wait()
        try:
            async with CoordinationService({}, journal=journal) as other:
                began = (await other.describe("hung")).created_at.timestamp()
                for observer in (other, Inspector(journal)):
                    age_ms = int((time.time() - began) * 1000)
                    status = await observer.get_coordination_status("hung")
                    assert status.execution_duration_ms >= age_ms
                    assert counts in status.to_text()
                    assert "took" not in status.to_text()
        finally:
            index.gate.set()
            await call


KILLED = """
import os, sys
from unanimity.sync import CoordinationService, MemoryStore

class Fatal:
    def prepare_transaction(self, request): os._exit(9)
    def commit_transaction(self, id): pass
    def abort_transaction(self, id): pass

stores = {"facts": MemoryStore(), "index": Fatal()}
with CoordinationService(stores, journal=sys.argv[1]) as service:
    with service.transaction("first") as tx:
        tx.add(sys.argv[2], "put", key="a", value=1)
"""


@pytest.mark.parametrize(("store", "stuck"), [("index", ["orphaned"]), ("facts", [])])
async def test_the_files_of_a_dead_service_stay_as_they_are(
    tmp_path: Path, store: str, stuck: list[str]
) -> None:
    def files() -> dict[Path, object]:
        # Every reader of a SQLite file takes its locks in the shared memory.
        kept = (it for it in tmp_path.rglob("*") if not it.name.endswith("-shm"))
        return {it: it.is_file() and it.read_bytes() for it in kept}

    journal = tmp_path / "journal.db"
    forked.run([sys.executable, "-c", KILLED, str(journal), store], timeout=120)
    before = files()
    # Like a notebook's cell, this runs in an event loop.
    overview = sync.Inspector(journal).overview()
    assert [it.coordination_id for it in overview.latest] == ["first"]
    assert ([it.kind for it in overview.stuck], overview.processes) == (stuck, {})
    assert files() == before
    if stuck:
        with pytest.raises(JournalError, match="latest records are missing"):
            await Inspector(shutil.copy(journal, tmp_path / "copy.db")).history()


async def test_several_inspectors_read_a_journal_that_no_service_has_open(tmp_path: Path) -> None:
    async with CoordinationService({}, journal=tmp_path / "journal.db"):
        pass
    inspectors = [Inspector(tmp_path / "journal.db") for _ in range(4)]
    for _ in range(25):
        found = await asyncio.gather(*(it.list_active_coordinations() for it in inspectors))
        assert found == [[]] * len(inspectors)


async def test_a_service_restarts_while_several_inspectors_read(tmp_path: Path) -> None:
    async def restart(count):
        for _ in range(count):
            async with CoordinationService({}, journal=tmp_path / "journal.db"):
                pass

    async def read(inspector):
        while not restarting.done():
            assert await inspector.list_active_coordinations() == []

    await restart(1)
    restarting = asyncio.ensure_future(restart(15))
    await asyncio.gather(restarting, *(read(Inspector(tmp_path / "journal.db")) for _ in range(3)))


async def test_the_status_of_a_retried_id_is_that_of_its_last_attempt(tmp_path: Path) -> None:
    votes = iter(["ABORT", "COMMIT"])

    class Reluctant(Index):
        async def prepare_transaction(self, request: Any) -> PrepareResult:
            self.gate.set()
            return PrepareResult("index", next(votes))

    async def change(tx: Any) -> None:
        tx.add("index", "put")

    async with CoordinationService({"index": Reluctant()}, journal=tmp_path / "j.db") as service:
        with pytest.raises(TransactionAborted):
            async with service.transaction("order") as tx:
                await change(tx)
        await service.retry("order", change)
    assert (await Inspector(tmp_path / "j.db").get_coordination_status("order")).success


async def test_unavailable_servers_and_missing_secrets_hide_nothing_else(tmp_path: Path) -> None:
    journal = str(tmp_path / "journal.db")
    async with CoordinationService({"facts": MemoryStore()}, journal=journal) as service:
        await service.coordinate_transaction(put("done", "facts"))
    *nodes, locks = (f"127.0.0.1:{port}" for port in free_ports(4))
    config = write_config(
        tmp_path,
        journal="${UNSET_JOURNAL}",
        node_id="${UNSET_NODE}",
        secret_file=str(tmp_path / "missing"),
        consensus={"cluster_nodes": nodes},
        lock_manager={
            "backend": "postgres",
            "postgres": {"connection_string": f"postgresql://app@{locks}/locks"},
        },
    )
    with pytest.raises(ConfigError, match="UNSET_JOURNAL"):
        Inspector(config)
    overview = await Inspector(config, journal=journal).overview()
    assert (overview.states, overview.locks, overview.cluster) == ({"committed": 1}, None, None)
    assert locks in overview.unknown["locks"]
    assert nodes[0] in overview.unknown["cluster"]
    assert "unknown: locks" in overview.to_html()


async def test_a_missing_journal_is_reported_and_not_created(
    postgres: PostgresCluster, tmp_path: Path
) -> None:
    name = postgres.create_database()
    for source in (postgres.dsn(name), tmp_path / "typo.db"):
        with pytest.raises(JournalError, match="no journal"):
            await Inspector(source).overview()
    with pytest.raises(JournalError, match="through a service"):
        await Inspector({"consensus": one_node()}, data_dir=tmp_path / "node").overview()
    with pytest.raises(ConfigError, match="in memory"):
        Inspector("memory:")
    assert list(tmp_path.iterdir()) == []
    assert postgres.query(name, "SELECT 1 FROM pg_tables WHERE schemaname = 'public'") == []


async def test_a_lock_server_is_read_without_the_journal(
    postgres: PostgresCluster, tmp_path: Path
) -> None:
    manager = {"backend": "postgres", "postgres": {"connection_string": journal_dsn(postgres)}}
    config = write_config(tmp_path, journal=str(tmp_path / "journal.db"), lock_manager=manager)
    async with incident(config, **REMOTE):
        inspector = Inspector(config, journal=str(tmp_path / "missing.db"))
        assert "the journal cannot be read" in (await inspector.locks()).note
        assert await inspector.locks_graph() == {"blocked": ["stalled"]}


async def test_the_locks_are_incomplete_while_a_live_process_is_silent(tmp_path: Path) -> None:
    journal = tmp_path / "journal.db"
    async with CoordinationService({}, journal=journal):
        assert (await Inspector(journal).locks()).note is None
        async with CoordinationService({}, journal=journal, config=REMOTE):
            assert "not responding" in (await Inspector(journal).locks()).note


def test_a_heuristic_failure_is_still_open() -> None:
    result = CoordinationResult(
        "t", False, TransactionState.FAILED, "", 5, [], 0, 0, code="transaction.heuristic"
    )
    assert "open for" in result._repr_html_()
