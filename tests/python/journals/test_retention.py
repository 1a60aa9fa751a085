"""Retention removes finished coordinations after a configured time, and never open ones."""

from __future__ import annotations

import asyncio
import json
import os
import sqlite3
import subprocess
import sys
from collections.abc import Callable
from contextlib import AsyncExitStack, closing
from pathlib import Path
from typing import Any

import psycopg
import pytest

from faulty.tombstones import expire_tombstone
from ledger import Ledger, request
from operating.cli_journals import run as run_command
from operating.cli_journals import wait_until_recorded
from servers.journal_databases import journal_dsn
from servers.lock_backends import lock_node
from servers.postgres_cluster import PostgresCluster
from servers.server_places import free_port
from suite import ROOT, sized
from unanimity import (
    CommitResult,
    ConfigError,
    CoordinationConfig,
    CoordinationRequest,
    CoordinationService,
    CoordinationType,
    RaftConsensusService,
    Saga,
)
from unanimity._backends.locks.managers import LocalLockManager
from unanimity._coordination.internals import Internals
from unanimity._engine import Coordinator
from unanimity.stores import FileStore, PostgresStore, SqliteStore
from user_code.staged_folder import Folder
from waiting import until

MakeService = Callable[..., CoordinationService]


async def _put(service: CoordinationService, key: str) -> str:
    async with service.transaction() as tx:
        for store in ("left", "right"):
            tx.add(store, "put", key=key, value=1)
    assert tx.result is not None
    return tx.result.coordination_id


def test_what_is_older_than_the_retention_is_removed_by_a_timer(
    make_service: MakeService, ledgers: dict[str, Ledger]
) -> None:
    async def run() -> None:
        settings = {"finished_days": 1e-6, "retention_interval_seconds": 0.05}
        async with make_service(dict(ledgers), config={"retention": settings}) as service:
            old = await _put(service, "a")
            for _ in range(1500):
                if await service.describe(old) is None:
                    break
                await asyncio.sleep(0.02)
            assert len(await service.history()) == 0

    asyncio.run(run())


@pytest.mark.parametrize("settings", [{}, {"retention": {"finished_days": None}}])
def test_by_default_and_for_ever_a_fresh_history_stays(
    make_service: MakeService, ledgers: dict[str, Ledger], settings: dict[str, Any]
) -> None:
    async def run() -> None:
        if settings:
            settings["retention"]["retention_interval_seconds"] = 0.01
        async with make_service(dict(ledgers), config=settings) as service:
            ids = [await _put(service, str(number)) for number in range(5)]
            assert [record.coordination_id for record in await service.history()] == ids[::-1]

    asyncio.run(run())


@pytest.mark.parametrize(
    ("settings", "words"),
    [
        ({"retention": {"finished_days": 0}}, "finished_days"),
        ({"retention": {"finished_days": "30"}}, "finished_days"),
        ({"retention": {"days": 30}}, "finished_days"),
        ({"recovery": {"orphan_interval_seconds": None}}, "orphan_interval_seconds"),
        ({"performance": {"max_queued_coordinations": 1.5}}, "max_queued_coordinations"),
    ],
)
def test_an_invalid_setting_is_named(settings: dict[str, Any], words: str) -> None:
    with pytest.raises(ConfigError, match=words):
        CoordinationService({}, journal="memory:", config=settings)


@pytest.mark.parametrize("kind", ["file", "memory", "postgresql"])
def test_every_kind_of_journal_removes_what_is_old_and_never_what_is_open(
    kind: str, postgres: PostgresCluster, tmp_path: Path
) -> None:
    dsn = journal_dsn(postgres) if kind == "postgresql" else ""
    journal = {"file": str(tmp_path / "journal.db"), "memory": "memory:"}.get(kind, dsn)
    ledgers = {"left": Ledger("left"), "right": Ledger("right")}

    async def run() -> None:
        config = {"retention": {"finished_days": 1e-6, "retention_interval_seconds": 0.05}}
        async with CoordinationService(dict(ledgers), journal=journal, config=config) as service:
            ledgers["left"].commit_answer = CommitResult("left", "FAILED", "disk on fire")
            waiting = await service.coordinate_transaction(request("waiting"))
            assert waiting.final_state.value == "failed"
            ledgers["left"].commit_answer = None
            old = [await _put(service, str(number)) for number in range(20)]
            deadline = asyncio.get_running_loop().time() + 60
            while [record.coordination_id for record in await service.history()] != ["waiting"]:
                assert asyncio.get_running_loop().time() < deadline
                await asyncio.sleep(0.02)
            assert await service.get_coordination_status(old[0]) is None
            # Its retention period starts when an operator resolves it.
            await service.resolve("waiting", "commit", "repaired")
            while await service.history():
                assert asyncio.get_running_loop().time() < deadline
                await asyncio.sleep(0.02)

    asyncio.run(run())


PUT = "INSERT OR REPLACE INTO months VALUES (1, ?)"


@pytest.mark.parametrize("kind", ["two_phase_commit", "saga_orchestration", "eventual_consistency"])
def test_an_id_that_the_journal_has_forgotten_is_a_new_one_in_every_store(
    kind: str, tmp_path: Path
) -> None:
    journal = str(tmp_path / "journal.db")

    def report(month: str) -> CoordinationRequest:
        operations: list[dict[str, Any]] = [
            {"store": "rows", "type": "execute", "statement": PUT, "parameters": [month]},
            {"store": "files", "type": "put", "key": "report", "value": month},
            {"store": "folder", "type": "put", "key": "report", "value": month},
        ]
        if kind == "saga_orchestration":
            operations = [{**operation, "compensation": None} for operation in operations]
        names = ["rows", "files", "folder"]
        return CoordinationRequest(
            "report", CoordinationType(kind), names, operations, 30, "session"
        )

    async def run(month: str, *, is_first: bool) -> None:
        # The first process exits before it notifies its stores that the coordination has finished.
        retention = {
            "finished_days": 1e-6,
            "retention_interval_seconds": 3600 if is_first else 0.05,
        }
        rows = SqliteStore(str(tmp_path / "rows.db"), "rows")
        files, folder = FileStore(str(tmp_path / "files"), "files"), Folder(str(tmp_path))
        stores = {"rows": rows, "files": files, "folder": folder}
        async with CoordinationService(
            stores, journal=journal, config={"retention": retention}
        ) as service:
            if is_first:
                async with service.transaction() as tx:
                    table = "CREATE TABLE months (id INT PRIMARY KEY, name TEXT)"
                    tx.add("rows", "execute", statement=table)
            deadline = asyncio.get_running_loop().time() + 60
            while not is_first and await service.get_coordination_status("report") is not None:
                assert asyncio.get_running_loop().time() < deadline
                await asyncio.sleep(0.02)
            assert (await service.coordinate_transaction(report(month))).success
            assert (await rows.fetch("SELECT name FROM months")) == [{"name": month}]
            assert await files.get_text("report") == month
            assert await folder.get("report") == month

    asyncio.run(run("January", is_first=True))
    asyncio.run(run("February", is_first=False))


def test_a_service_removes_nothing_that_a_store_of_another_one_remembers(tmp_path: Path) -> None:
    journal, timer = str(tmp_path / "journal.db"), {"retention_interval_seconds": 0.05}

    def service(name: str, days: float | None) -> CoordinationService:
        store = FileStore(str(tmp_path / name), name)
        retention = {"finished_days": days, **timer}
        return CoordinationService({name: store}, journal=journal, config={"retention": retention})

    async def run() -> None:
        async with service("orders", None) as orders, service("mails", 1e-6) as mails:

            async def put(service: CoordinationService, store: str, value: str) -> str | None:
                saga = Saga(f"{store}-1")
                saga.step(store, "put", {"key": "x", "value": value}, compensation=None)
                assert (await saga.run(service)).success
                files = FileStore(str(tmp_path / store), store)
                return await files.get_text("x")

            assert await put(orders, "orders", "first") == "first"
            # Its own coordination is removed in a round that starts after the order has finished.
            assert await put(mails, "mails", "first") == "first"
            deadline = asyncio.get_running_loop().time() + 60
            while await mails.describe("mails-1") is not None:
                assert asyncio.get_running_loop().time() < deadline
                await asyncio.sleep(0.02)
            assert await orders.describe("orders-1") is not None

    asyncio.run(run())


@pytest.mark.parametrize("kind", ["file", "cluster"])
def test_a_journal_keeps_what_a_store_that_is_away_remembers(
    kind: str, ledgers: dict[str, Ledger], tmp_path: Path
) -> None:
    class Away(Ledger):
        is_away = True
        asked = 0

        async def forget_transactions(self, transaction_ids: list[str]) -> None:
            self.asked += 1
            if self.is_away:
                raise ConnectionError("nobody listens")

    away = Away("right")
    stores = {"left": ledgers["left"], "right": away, "other": Ledger("other")}
    config = {"retention": {"finished_days": 1e-6, "retention_interval_seconds": 0.05}}

    async def run(service: CoordinationService) -> None:
        async with service:
            kept = await _put(service, "a")
            for name in ("left", "other"):
                async with service.transaction(coordination_id=f"only-{name}") as tx:
                    tx.add(name, "put", key="b", value=1)
            deadline = asyncio.get_running_loop().time() + 60

            async def has_only(*ids: str) -> bool:
                assert asyncio.get_running_loop().time() < deadline
                return [record.coordination_id for record in await service.history()] == [*ids]

            while not (await has_only(kept) and away.asked > 5):
                await asyncio.sleep(0.02)
            away.is_away = False
            while not await has_only():
                await asyncio.sleep(0.02)

    async def in_cluster() -> None:
        name = f"127.0.0.1:{free_port()}"
        async with RaftConsensusService(
            name, [name], 5_000, 100, data_dir=tmp_path / "node"
        ) as node:
            await run(CoordinationService(dict(stores), node, config=config))

    if kind == "cluster":
        asyncio.run(in_cluster())
    else:
        journal = str(tmp_path / "journal.db")
        asyncio.run(run(CoordinationService(dict(stores), journal=journal, config=config)))


@pytest.mark.parametrize(
    "kind", ["saga_orchestration", "saga_choreography", "eventual_consistency"]
)
def test_stores_forget_the_steps_of_what_is_over_while_the_service_lives(
    kind: str, tmp_path: Path
) -> None:
    table = {"statement": "CREATE TABLE parcels (id INT)"}
    operations: list[dict[str, Any]] = [
        {"store": "rows", "type": "execute", "compensation": None, **table},
        {"store": "files", "type": "put", "key": "parcel", "value": "1", "compensation": None},
    ]
    shipped = CoordinationRequest(
        "parcel", CoordinationType(kind), ["rows", "files"], operations, 30, "session"
    )

    def remembered() -> list[str]:
        with closing(sqlite3.connect(tmp_path / "rows.db")) as connection:
            rows = connection.execute("SELECT operation_id FROM unanimity_barrier").fetchall()
        # Unlike `rglob`, `os.walk` tolerates folders that the service removes concurrently.
        walked = os.walk(tmp_path / "files" / ".unanimity")
        steps = [name for at, _, names in walked if "steps" in Path(at).parts for name in names]
        return [*(name for (name,) in rows), *steps]

    async def run(**retention: float | None) -> None:
        rows = SqliteStore(str(tmp_path / "rows.db"), "rows")
        files = FileStore(str(tmp_path / "files"), "files")
        service = CoordinationService(
            {"rows": rows, "files": files},
            journal=str(tmp_path / "journal.db"),
            config={"retention": retention},
        )
        async with service:
            if retention["finished_days"] is None:
                assert (await service.coordinate_transaction(shipped)).success
                await service.wait_for("parcel", 30)
                assert len(remembered()) == 2
                return
            deadline = asyncio.get_running_loop().time() + 60
            while remembered():
                assert asyncio.get_running_loop().time() < deadline
                await asyncio.sleep(0.02)

    asyncio.run(run(finished_days=None))
    asyncio.run(run(finished_days=1e-6, retention_interval_seconds=0.05))


def test_an_id_that_a_database_cannot_hold_keeps_no_other_from_being_forgotten(
    postgres: PostgresCluster, tmp_path: Path
) -> None:
    postgres.query("postgres", "CREATE DATABASE old_orders ENCODING 'LATIN1' TEMPLATE template0")
    postgres.query("old_orders", "CREATE TABLE orders (id int)")
    insert = [{"store": "rows", "type": "execute", "statement": "INSERT INTO orders VALUES (1)"}]

    def order(name: str, kind: str) -> CoordinationRequest:
        return CoordinationRequest(name, CoordinationType(kind), ["rows"], insert, 30, "session")

    async def run(**retention: float | None) -> None:
        async with CoordinationService(
            {"rows": PostgresStore(postgres.dsn("old_orders"), "rows")},
            journal=str(tmp_path / "journal.db"),
            config={"retention": retention},
        ) as service:
            if retention["finished_days"] is None:
                for name, kind in [
                    ("заказ", "two_phase_commit"),
                    ("order", "eventual_consistency"),
                ]:
                    assert (await service.coordinate_transaction(order(name, kind))).success
                assert (await service.wait_for("order", 30)).success
                assert len(postgres.query("old_orders", "TABLE unanimity_barrier")) == 1
                return
            deadline = asyncio.get_running_loop().time() + 60
            while await service.history():
                assert asyncio.get_running_loop().time() < deadline
                await asyncio.sleep(0.02)
            assert postgres.query("old_orders", "TABLE unanimity_barrier") == []

    asyncio.run(run(finished_days=None))
    asyncio.run(run(finished_days=1e-6, retention_interval_seconds=0.05))


def test_thirty_days_are_the_default_and_are_written_down() -> None:
    assert CoordinationConfig.from_mapping({}, environment={}).retention.finished_days == 30
    page = (ROOT / "docs" / "reference" / "configuration.md").read_text(encoding="utf-8")
    assert "| `finished_days` | number, 0.000001 to 365000, `null` | `30` |" in page


def test_gc_from_the_shell_clears_the_stores_that_it_is_given(tmp_path: Path) -> None:
    path, journal = str(tmp_path / "files"), str(tmp_path / "journal.db")

    async def put(value: str) -> str | None:
        files = FileStore(path, "files")
        async with CoordinationService({"files": files}, journal=journal) as service:
            saga = Saga("report")
            saga.step("files", "put", {"key": "report", "value": value}, compensation=None)
            assert (await saga.run(service)).success
            return await files.get_text("report")

    assert asyncio.run(put("January")) == "January"
    done = run_command(
        "gc", "--journal", journal, "--older-than", "0s", "--store", f"files=files:{path}"
    )
    assert done.returncode == 0, done.stderr
    # The id counts as new, so its step is executed instead of being skipped as a duplicate.
    assert asyncio.run(put("February")) == "February"


@pytest.mark.parametrize(
    "settings",
    [
        {"finished_days": None, "retention_interval_seconds": 0.05},
        {"retention_interval_seconds": 0.05},
    ],
)
async def test_retention_prunes_the_decisions_of_removed_coordinations(
    settings: dict[str, Any], ledgers: dict[str, Ledger], postgres: PostgresCluster
) -> None:
    def ids() -> list[str]:
        return [it for (it,) in database.execute("SELECT coordination_id FROM consensus_log")]

    dsn, config = journal_dsn(postgres), {"retention": settings}
    async with CoordinationService(ledgers, lock_node(), journal=dsn, config=config) as service:
        kept = await _put(service, "a")
        with psycopg.connect(dsn, autocommit=True) as database:
            database.execute("UPDATE consensus_log SET applied_at = now() - interval '1 day'")
            # These need several batches.
            database.execute(
                "INSERT INTO consensus_log (term_number, coordination_id, decision_type, "
                "decision_data, proposed_by, applied_at) SELECT 1, 'removed-' || n, 'COMMIT', "
                "'{}', 'me', now() - interval '1 day' FROM generate_series(1, 25000) n"
            )
            await until(lambda: ids() == [kept])


class Forgetful(Ledger):
    """Lists the ids that it is told to forget, and responds once `may_forget` is set."""

    def __init__(self, name: str) -> None:
        super().__init__(name)
        self.forgotten: list[str] = []
        self.may_forget = asyncio.Event()
        self.may_forget.set()

    async def forget_transactions(self, transaction_ids: list[str]) -> None:
        self.forgotten += transaction_ids
        await self.may_forget.wait()


@pytest.mark.parametrize(
    "place", sized(gate=["file"], long=["file", "postgres", "cluster", "other locks"])
)
async def test_a_store_that_hangs_in_a_round_keeps_its_own_ids_and_no_others(
    tmp_path: Path, postgres: PostgresCluster, place: str
) -> None:
    async def open_service(right: Ledger, **options: Any) -> CoordinationService:
        stores = {"left": Ledger("left"), "right": right}
        config = {"retention": {"finished_days": 1e-6, "retention_interval_seconds": 0.05}}
        options |= {} if node else {"journal": journal}
        service = CoordinationService(stores, node, config=config, **options)
        return await stack.enter_async_context(service)

    async def is_removed(id: str) -> bool:
        return await quick.describe(id) is None

    stuck, healthy = Forgetful("right"), Forgetful("right")
    stuck.may_forget.clear()
    journal = journal_dsn(postgres) if place == "postgres" else tmp_path / "journal.db"
    async with AsyncExitStack() as stack:
        node = None
        if place == "cluster":
            name = f"127.0.0.1:{free_port()}"
            node = RaftConsensusService(name, [name], 5_000, 100, data_dir=tmp_path / "node")
            await stack.enter_async_context(node)
        slow = await open_service(stuck)
        stack.callback(stuck.may_forget.set)
        await slow.coordinate_transaction(request("both"))
        await until(lambda: stuck.forgotten)
        locks = {"lock_manager": LocalLockManager()} if place == "other locks" else {}
        quick = await open_service(healthy, **locks)
        await slow.coordinate_transaction(request("other", "left"))
        await until(lambda: is_removed("other"))
        assert not await is_removed("both")
        assert (stuck.forgotten, healthy.forgotten) == (["both"], [])
        stuck.may_forget.set()
        await until(lambda: is_removed("both"))


@pytest.mark.parametrize("place", sized(gate=["file"], long=["file", "postgres"]))
@pytest.mark.parametrize("removal", ["gc", "erase"])
async def test_an_id_stays_in_use_until_a_store_that_was_left_out_has_forgotten_it(
    tmp_path: Path, postgres: PostgresCluster, place: str, removal: str
) -> None:
    journal = journal_dsn(postgres) if place == "postgres" else str(tmp_path / "journal.db")
    stores = {"left": Ledger("left"), "right": Forgetful("right")}
    async with CoordinationService(stores, journal=journal) as service:
        for id, store in (("plain", "left"), ("remembered", "right")):
            await service.coordinate_transaction(request(id, store, metadata={"by": "ann"}))
        await asyncio.to_thread(wait_until_recorded, "--journal", journal)
        if removal == "gc":
            gc = "gc", "--older-than", "0s", "--journal", journal
            planned = await asyncio.to_thread(run_command, *gc, "--dry-run", "--json")
            assert json.loads(planned.stdout)["kept"] == 1
            done = await asyncio.to_thread(run_command, *gc)
            assert done.returncode == 0 and "1 coordination is kept" in done.stdout
        else:
            async with CoordinationService({}, journal=journal) as eraser:
                ids = ["plain", "remembered"]
                for expected in ((2, [], ["remembered"]), (0, ["remembered"], [])):
                    assert await Internals(eraser).call_engine(Coordinator.remove, ids) == expected
            assert "ann" not in str([it.metadata for it in await service.history()])
            await expire_tombstone(service, "plain")
        assert (await service.coordinate_transaction(request("plain", "left"))).success
        again = request("remembered", "right")
        again.operations[0]["value"] = 2
        assert (await service.coordinate_transaction(again)).code == "request.conflict"
        await Internals(service).remove_finished(0)
        assert "remembered" in stores["right"].forgotten
        assert (await service.coordinate_transaction(again)).success


ERASE_WITHOUT_STORES = """
import asyncio, sys
from unanimity import CoordinationService
from unanimity._coordination.internals import Internals
from unanimity._engine import Coordinator

async def main():
    async with CoordinationService({}, journal=sys.argv[1]) as eraser:
        await Internals(eraser).call_engine(Coordinator.remove, ["remembered"])

asyncio.run(main())
"""


async def test_an_id_stays_in_use_if_an_erasure_without_its_store_is_killed(tmp_path: Path) -> None:
    journal, store = str(tmp_path / "journal.db"), Forgetful("right")
    async with CoordinationService({"right": store}, journal=journal) as service:
        await service.coordinate_transaction(request("remembered", "right"))
    command = sys.executable, "-c", ERASE_WITHOUT_STORES, journal
    environment = os.environ | {"UNANIMITY_CRASH_AT": "removal:removed"}
    assert subprocess.run(command, env=environment, check=False).returncode < 0
    async with CoordinationService({"right": store}, journal=journal) as service:
        assert await service.describe("remembered") is None
        await Internals(service).remove_finished(0)
        assert store.forgotten.count("remembered") == 0
        result = await service.coordinate_transaction(request("remembered", "right"))
        assert result.code == "request.erased"
