"""A `StagedStore` with only read, write and delete conforms, even if killed between two writes."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import signal
import sqlite3
import sys
import threading
import time
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any

import pytest

import forked
from servers.pgbouncer_server import PgBouncer, find_pgbouncer
from servers.postgres_cluster import PostgresCluster
from suite import SUPPORT
from unanimity import (
    ConfigError,
    CoordinationService,
    CoordinationType,
    OperationRequest,
    OperationResult,
    PrepareRequest,
    StoreError,
)
from unanimity._stores import FencingToken
from unanimity._stores.staged.area import holder_of_step
from unanimity._stores.staged.postgres_area import _schema_of
from unanimity.stores import PostgresStore, SqliteStore
from unanimity.testing import check_store
from user_code.staged_folder import DIES, Carrying, Folder
from waiting import until


def put(key: str, value: Any) -> dict[str, Any]:
    return {"type": "put", "key": key, "value": value}


def run(work: Callable[[Folder], Coroutine[Any, Any, None]], folder: Path) -> None:
    async def inside() -> None:
        store = Folder(str(folder))
        await work(store)
        await store.close()

    asyncio.run(inside())


async def vote(store: Folder, name: str, *operations: dict[str, Any], **more: Any) -> Any:
    answer = await store.prepare_transaction(PrepareRequest(name, list(operations), 30, **more))
    return answer.reason or answer.vote


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize("kind", [Folder, Carrying])
def test_it_keeps_every_duty(tmp_path: Path, kind: type[Folder]) -> None:
    report = check_store(kind, tmp_path)
    assert {result.state for result in report.duties} == {"kept"}


@pytest.mark.long
def test_it_keeps_every_duty_with_its_staging_area_in_postgres(
    tmp_path: Path, postgres: PostgresCluster
) -> None:
    database = postgres.create_database()
    if find_pgbouncer() is None:
        report = check_store(Folder, tmp_path, postgres.dsn(database))
    else:
        # A store that needed two connections at once would deadlock.
        with PgBouncer(postgres.port, 1) as pooler:
            report = check_store(Folder, tmp_path, pooler.dsn(database))
    assert {result.state for result in report.duties} == {"kept"}, report


def test_without_a_place_for_its_staging_area_it_says_what_to_do(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="pass a path as staging, or implement load_staging"):
        Folder(str(tmp_path), None)


@pytest.mark.parametrize("obstacle", ["folder", "text"])
def test_a_staging_file_that_cannot_be_opened_is_named(tmp_path: Path, obstacle: str) -> None:
    if obstacle == "folder":
        (tmp_path / "staging.db").mkdir()
    else:
        (tmp_path / "staging.db").write_text("not a database\n" * 100)
    with pytest.raises(StoreError, match=r"cannot open the staging area .*staging\.db: "):
        Folder(str(tmp_path))


def test_a_full_staging_area_says_so_and_works_again_with_free_space(tmp_path: Path) -> None:
    async def work() -> None:
        store = Folder(str(tmp_path))
        connection = store._staging._connection
        connection.execute("PRAGMA max_page_count = 1")
        with pytest.raises(sqlite3.OperationalError, match="full"):
            await vote(store, "t", put("a", "x" * 100_000))
        connection.execute("PRAGMA max_page_count = 100000")
        assert (await store.abort_transaction("t")).status == "SUCCESS"
        assert await vote(store, "u", put("a", "x" * 100_000)) == "COMMIT"

    asyncio.run(work())


def test_a_failed_save_stages_nothing(tmp_path: Path) -> None:
    async def work() -> None:
        store = Carrying(str(tmp_path))
        kept, failing = store.save_staging, OSError("the disk is full")

        def fail(text: str) -> None:
            raise failing

        store._staging._save = fail  # type: ignore[attr-defined]
        with pytest.raises(OSError, match="the disk is full"):
            await vote(store, "t", put("a", 1))
        store._staging._save = kept  # type: ignore[attr-defined]
        assert await store.list_prepared_transactions() == []
        assert await vote(store, "u", put("a", 1)) == "COMMIT"

    asyncio.run(work())


# --- killed between two writes -----------------------------------------------------------------

COMMIT = """
import asyncio, sys
from user_code.staged_folder import Folder
from unanimity import PrepareRequest

async def work():
    store = Folder(sys.argv[1])
    operations = [{"type": "put", "key": key, "value": 1} for key in "ab"]
    await store.prepare_transaction(PrepareRequest("t", operations, 5))
    await store.commit_transaction("t")

asyncio.run(work())
"""

STEP = """
import asyncio, sys
from user_code.staged_folder import Folder
from unanimity import OperationRequest

async def work():
    store = Folder(sys.argv[1])
    undo = {"type": "delete", "key": "a"}
    operation = {"type": "put", "key": "a", "value": 1, "compensation": undo}
    await store.execute_operation(OperationRequest("t", "t:0", operation, 1, {}, 5))

asyncio.run(work())
"""


def die(program: str, folder: Path, where: str, *more: str) -> None:
    done = forked.run(
        [sys.executable, "-c", program, str(folder), *more],
        env={**os.environ, "PYTHONPATH": str(SUPPORT), DIES: where},
        capture_output=True,
        text=True,
        timeout=60,
    )
    assert done.returncode == -signal.SIGKILL, done.stderr


@pytest.mark.parametrize("where", ["before#1", "after#1", "before#2", "after#2"])
def test_a_commit_that_was_killed_on_its_way_is_finished_and_never_undone(
    tmp_path: Path, where: str
) -> None:
    die(COMMIT, tmp_path, where)

    async def work(store: Folder) -> None:
        assert await store.list_prepared_transactions() == ["t"]
        assert await vote(store, "u", put("b", 2)) == (
            "b is being changed by t; try again after that transaction finishes"
        )
        undone = await store.abort_transaction("t")
        assert (undone.status, undone.error_message) == (
            "FAILED",
            "this store has already started to commit the transaction",
        )
        assert (await store.commit_transaction("t")).status == "SUCCESS"
        assert [await store.get(key) for key in "ab"] == [1, 1]
        assert await store.list_prepared_transactions() == []
        assert await vote(store, "v", put("b", 2)) == "COMMIT"

    run(work, tmp_path)


def test_two_processes_on_one_staging_area_apply_a_commit_once(tmp_path: Path) -> None:
    """This happens when a service takes over a commit that another one is still writing."""
    writes, may_write = threading.Event(), threading.Event()

    class Slow(Folder):
        def write(self, key: str, value: Any) -> None:
            writes.set()
            assert may_write.wait(60)
            super().write(key, value)

    async def work() -> None:
        first, heir = Slow(str(tmp_path)), Folder(str(tmp_path))
        assert await vote(first, "t", put("a", 1)) == "COMMIT"
        commits = [asyncio.ensure_future(first.commit_transaction("t"))]
        assert await asyncio.to_thread(writes.wait, 60)
        commits.append(asyncio.ensure_future(heir.commit_transaction("t")))
        assert not (await asyncio.wait(commits, timeout=0.2))[0], "the heir does not wait"
        may_write.set()
        assert [one.status for one in await asyncio.gather(*commits)] == ["SUCCESS"] * 2
        assert (first._written, heir._written) == (1, 0)
        await first.close()
        await heir.close()

    asyncio.run(work())


def step(operation: dict[str, Any], name: str = "t:0") -> OperationRequest:
    return OperationRequest("t", name, operation, 1, {}, 5)


UNDONE = {**put("a", 1), "compensation": {"type": "delete", "key": "a"}}


def test_a_step_is_undone_however_long_its_saga_has_waited(tmp_path: Path) -> None:
    async def work(store: Folder) -> None:
        assert (await store.execute_operation(step(UNDONE))).status == "SUCCESS"
        with contextlib.closing(sqlite3.connect(tmp_path / "staging.db")) as connection:
            connection.execute("UPDATE steps SET changed_at = datetime('now', '-400 days')")
            connection.commit()
        # Enough steps to trigger the cleanup of old records.
        for number in range(300):
            await store.execute_operation(step(put("b", number), f"t:{number + 1}"))
        assert (await store.compensate_operation(step(UNDONE))).status == "SUCCESS"
        assert store.read("a") is None

    run(work, tmp_path)


@pytest.mark.parametrize("where", ["before#1", "after#1"])
def test_a_step_that_was_killed_on_its_way_is_done_once_with_its_first_result(
    tmp_path: Path, where: str
) -> None:
    die(STEP, tmp_path, where)

    async def work(store: Folder) -> None:
        # The key stays reserved until the step is retried.
        assert "is being changed" in await vote(store, "u", put("a", 2))
        answer = await store.execute_operation(step(UNDONE))
        assert answer == OperationResult("folder", "SUCCESS", {"existed": False})
        assert await store.get("a") == 1

    run(work, tmp_path)


@pytest.mark.parametrize("where", ["before#1", "after#1"])
def test_a_step_that_was_killed_on_its_way_can_be_undone(tmp_path: Path, where: str) -> None:
    die(STEP, tmp_path, where)

    async def work(store: Folder) -> None:
        assert (await store.compensate_operation(step(UNDONE))).status == "SUCCESS"
        assert await store.get("a") is None
        assert await vote(store, "u", put("a", 2)) == "COMMIT"
        late = await store.execute_operation(step(UNDONE))
        assert (late.status, late.retryable) == ("FAILED", False)

    run(work, tmp_path)


@pytest.mark.parametrize("name", [0, 1])
def test_a_step_that_another_version_left_under_way_keeps_its_key_and_frees_it(
    tmp_path: Path, name: int
) -> None:
    die(STEP, tmp_path, "before#1")
    # Version 0.1.0 looks for the first name, and a later version wrote the second.
    holder = holder_of_step(("t", "t:0"), "execute")
    with contextlib.closing(sqlite3.connect(tmp_path / "staging.db")) as area, area:
        assert area.execute("SELECT holder FROM held").fetchall() == [("execute:t/t:0",)]
        area.execute("UPDATE held SET holder = ?", (holder[name],))

    async def work(store: Folder) -> None:
        assert "is being changed" in await vote(store, "u", put("a", 2))
        assert await vote(store, "execute:t/t:0", put("b", 2)) == "COMMIT"
        assert (await store.execute_operation(step(UNDONE))).status == "SUCCESS"
        assert await vote(store, "v", put("a", 2)) == "COMMIT"
        assert "is being changed" in await vote(store, "w", put("b", 2))

    run(work, tmp_path)


def test_steps_whose_ids_read_alike_do_not_share_a_key(tmp_path: Path) -> None:
    names = [("a", "b/c"), ("a/b", "c")]
    held = {holder_of_step(name, "execute")[0] for name in names}
    held |= {holder_of_step(("a", "b/c" + "." * padding), "execute")[0] for padding in range(3)}
    assert len(held) == 4


# --- rejected operations -----------------------------------------------------------------------


def test_checks_and_bad_operations_are_refused_with_their_reason(tmp_path: Path) -> None:
    async def work(store: Folder) -> None:
        assert await vote(store, "a", put("k", 1), {"type": "check", "key": "k", "value": 1}) == (
            "COMMIT"
        )
        await store.commit_transaction("a")
        bad: list[tuple[dict[str, Any], str]] = [
            ({"type": "check", "key": "k", "value": 2}, "k is 1, expected 2"),
            ({"type": "check", "key": "k", "exists": False}, "k exists"),
            ({"type": "check", "key": "x", "exists": True}, "x does not exist"),
            ({"type": "check", "key": "k"}, "requires 'value' or 'exists'"),
            ({"type": "jump", "key": "k"}, "this store supports put, delete and check"),
            ({"type": "put", "key": ""}, "must be a non-empty str"),
            ({"type": "put", "key": "k"}, "use delete"),
            (put("k", {"$result": "other"}), "has the key '$result'"),
            (put("k", object()), "the value of k has unsupported type object"),
        ]
        for number, (operation, words) in enumerate(bad):
            assert words in await vote(store, f"bad-{number}", put("y", 1), operation)
        assert await store.list_prepared_transactions() == []
        assert await vote(store, "free", put("y", 1), put("k", 2)) == "COMMIT"
        assert await vote(store, "empty") == "READ_ONLY"

    run(work, tmp_path)


def test_a_lost_lock_is_refused_by_its_token(tmp_path: Path) -> None:
    async def work(store: Folder) -> None:
        def tokens(token: int, mode: str) -> dict[str, int]:
            return {"folder/k": FencingToken(token, mode)}

        assert await vote(store, "a", put("a", 1), fencing_tokens={"folder/k": 5}) == "COMMIT"
        late = await vote(store, "b", put("b", 1), fencing_tokens={"folder/k": 4})
        assert "the lock on 'folder/k' was lost: a later holder has the exclusive token 5" in late
        assert "was lost" in await vote(store, "c", put("c", 1), fencing_tokens=tokens(4, "shared"))
        for name, token in (("d", 7), ("e", 6)):
            shared = tokens(token, "shared")
            assert await vote(store, name, put(name, 1), fencing_tokens=shared) == "COMMIT"

    run(work, tmp_path)


# --- shared by replicas ------------------------------------------------------------------------

REPLICA = """
import asyncio, sys
from user_code.staged_folder import Folder
from unanimity import CoordinationService
from unanimity.stores import PostgresStore

async def work(folder, dsn):
    stores = {"rows": PostgresStore(dsn), "folder": Folder(folder, dsn)}
    async with CoordinationService(stores, journal=dsn) as service:
        async with service.transaction() as tx:
            tx.add("rows", "execute", statement="INSERT INTO facts VALUES ('x')")
            tx.add("folder", "put", key="a", value=1)
            tx.add("folder", "put", key="b", value=1)

asyncio.run(work(*sys.argv[1:]))
"""


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize("where", ["after#1", "before#1"])
def test_a_replica_finishes_what_another_one_voted_for_and_could_not_deliver(
    tmp_path: Path, postgres: PostgresCluster, where: str
) -> None:
    dsn = postgres.database_with("CREATE TABLE facts (name text)")

    async def work() -> None:
        stores: dict[str, Any] = {"rows": PostgresStore(dsn), "folder": Folder(str(tmp_path), dsn)}
        async with CoordinationService(stores, journal=dsn) as service:
            await asyncio.to_thread(die, REPLICA, tmp_path, where, dsn)
            deadline = time.monotonic() + 60
            while await stores["folder"].list_prepared_transactions():
                assert time.monotonic() < deadline, "nobody takes over"
                await asyncio.sleep(0.1)
            assert [await stores["folder"].get(key) for key in "ab"] == [1, 1]
            # The stores receive the decision concurrently.
            await until(lambda: stores["rows"].fetch("SELECT name FROM facts"))
            assert await stores["rows"].fetch("SELECT name FROM facts") == [{"name": "x"}]
            async with service.transaction() as tx:
                tx.add("folder", "check", key="a", value=1)
                tx.add("folder", "put", key="b", value=2)

    asyncio.run(work())


def test_keys_that_postgres_cannot_store_are_rejected(
    tmp_path: Path, postgres: PostgresCluster
) -> None:
    async def work() -> None:
        database = postgres.create_database()
        store = Folder(str(tmp_path), postgres.dsn(database))
        long = [_schema_of("\u00e9" * 30 + end) for end in "ab"]
        assert len(set(long)) == 2 and all(len(name.encode()) <= 63 for name in long)
        for key in ("a\0b", os.urandom(4000).hex()):
            assert "PostgreSQL cannot store this key or value" in await vote(
                store, "t", put(key, 1)
            )
        assert await store.list_prepared_transactions() == []
        # Close the idle connection, as poolers and firewalls do.
        end = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = '{}'"
        assert postgres.query("postgres", end.format(database)) == [["t"]]
        await until(lambda: not postgres.query("postgres", end.format(database)))
        assert await vote(store, "u", put("a", 1)) == "COMMIT"
        await store.close()

    asyncio.run(work())


async def test_a_staging_area_in_postgres_ignores_the_default_client_encoding(
    tmp_path: Path, postgres: PostgresCluster
) -> None:
    database = postgres.create_database()
    postgres.query(database, f'ALTER DATABASE "{database}" SET client_encoding = LATIN1')
    store = Folder(str(tmp_path), postgres.dsn(database))
    try:
        await vote(store, "茶", put("key", "€"))
        assert await store.list_prepared_transactions() == ["茶"]
        await store.commit_transaction("茶")
        assert store.read("key") == "€"
    finally:
        await store.close()


def test_a_staging_area_of_version_1_in_postgres_keeps_its_promises(
    tmp_path: Path, postgres: PostgresCluster
) -> None:
    async def work() -> None:
        sample = (SUPPORT / "samples" / "staging-1.sql").read_text()
        store = Folder(str(tmp_path), postgres.database_with(sample))
        assert await store.list_prepared_transactions() == ["open"]
        assert "a is being changed by open" in await vote(store, "new", put("a", 2))
        assert "is already committed in this store" in await vote(store, "done", put("b", 2))
        stale = {"folder/c": FencingToken(6)}
        assert "was lost" in await vote(store, "late", put("c", 2), fencing_tokens=stale)
        await store.commit_transaction("open")
        assert store.read("a") == {"n": 1}
        # The step was done, so it is not applied again.
        await store.execute_operation(OperationRequest("saga", "saga:0", put("s", 1), 2, {}, 5))
        assert store.read("s") is None
        await store.close()

    asyncio.run(work())


def test_a_new_staging_area_in_postgres_has_its_version_and_a_later_one_is_refused(
    tmp_path: Path, postgres: PostgresCluster
) -> None:
    async def listed() -> list[str]:
        store = Folder(str(tmp_path), postgres.dsn(database))
        try:
            return await store.list_prepared_transactions()
        finally:
            await store.close()

    database, table = postgres.create_database(), "unanimity_staging_folder.transactions"
    assert asyncio.run(listed()) == []
    comment = postgres.query(database, f"SELECT obj_description('{table}'::regclass)")
    assert comment == [["unanimity staging area, version 1"]]
    postgres.query(database, f"COMMENT ON TABLE {table} IS 'unanimity staging area, version 2'")
    with pytest.raises(ConfigError, match=r"has version 2, .* upgrade unanimity"):
        asyncio.run(listed())


# --- in a service ------------------------------------------------------------------------------


def test_in_a_service_a_row_and_a_key_change_as_one(tmp_path: Path) -> None:
    async def work() -> None:
        stores = {"rows": SqliteStore(tmp_path / "rows.db"), "folder": Folder(str(tmp_path))}
        create = "CREATE TABLE IF NOT EXISTS facts (name TEXT PRIMARY KEY)"
        async with CoordinationService(stores, journal=tmp_path / "journal.db") as service:
            async with service.transaction() as tx:
                tx.add("rows", "execute", statement=create)
                tx.add("folder", "put", key="a", value={"n": 1})
            with pytest.raises(Exception, match=r"expected \{'n': 2\}"):
                async with service.transaction() as tx:
                    tx.add("rows", "execute", statement="INSERT INTO facts VALUES ('x')")
                    tx.add("folder", "check", key="a", value={"n": 2})
            saga = CoordinationType.SAGA_ORCHESTRATION
            async with service.transaction(coordination_type=saga) as tx:
                undo = {"type": "delete", "key": "b"}
                tx.add("folder", "put", key="b", value=2, compensation=undo)
            assert tx.result is not None and tx.result.success
            assert await stores["rows"].fetch("SELECT * FROM facts") == []  # type: ignore[attr-defined]
            assert await stores["folder"].get("a") == {"n": 1}  # type: ignore[attr-defined]

    asyncio.run(work())
    assert json.loads((tmp_path / "values" / "b").read_text()) == 2
