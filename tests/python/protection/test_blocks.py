"""A protected block is restored exactly when its code has ended without success."""

import asyncio
import gc
import os
import shutil
import sqlite3
import sys
import threading
import time
import weakref
from contextlib import closing
from pathlib import Path

import pytest

import forked
import suite
from operating.cli_journals import run_forked
from operating.console_client import console
from unanimity import (
    ConfigError,
    CoordinationService,
    InvalidRequest,
    InvalidUse,
    LockTimeout,
    StoreError,
    durable,
    sync,
)
from unanimity._coordination.internals import Internals
from unanimity._coordination.protection.recovery import without_blocks
from unanimity.stores import FileStore, Part, SqliteStore
from waiting import PATIENCE, until

NOTE = Path("files/note")
FILES = Part("files")
CRASH = """
import os, pathlib
from unanimity.sync import CoordinationService, FileStore
files = FileStore("files")
with CoordinationService({"files": files}).protect("notes", files.part()):
    pathlib.Path("files/note").write_text("torn")
    os._exit(7)
"""


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    NOTE.parent.mkdir()
    NOTE.write_text("old")


def opened(root="files", **stores):
    config = {"recovery": {"recovery_interval_seconds": 0.05}}
    return CoordinationService({"files": FileStore(root), **stores}, config=config)


def crash():
    Path("killed.py").write_text(CRASH)
    assert forked.run([sys.executable, "killed.py"], cwd=Path.cwd()).returncode == 7


def cli(*words, code=0):
    done = run_forked(*words, "--journal", "unanimity.db", cwd=Path.cwd())
    assert done.returncode == code, done
    return done.stdout


def kept():
    return sorted(it.suffix for it in Path("unanimity.db-saved").iterdir())


async def change(service, text, *parts, fails=False, **options):
    async with service.protect("notes", FILES, *parts, **options):
        NOTE.write_text(text)
        if fails:
            raise KeyError


@pytest.mark.parametrize("name", ["notes", "files", "files/note"])
def test_a_blocking_block_is_kept_or_restored_even_if_its_name_locks_the_store(name):
    files = sync.FileStore("files")
    with sync.CoordinationService({"files": files}) as service:
        with service.protect(name, files.part()):
            NOTE.write_text("new")
        assert (kept(), len(service.history())) == ([], 0)
        with pytest.raises(InvalidUse, match="already holds"), service.protect(name, FILES):
            NOTE.write_text("torn")
            service.protect(name, FILES).__enter__()
        assert NOTE.read_text() == "new"


async def test_the_first_use_restores_and_keeps_what_it_replaces_until_retention():
    crash()
    assert "the process of the block 'notes' is dead" in cli("stuck", code=1)
    NOTE.write_text("written outside")
    service = opened()
    async with service.transaction() as tx:
        assert NOTE.read_text() == "old"
        [restore] = await service.history()
        for operation in await service.replaced_by(restore.coordination_id):
            tx.add(**operation)
    assert NOTE.read_text() == "written outside"
    assert len((await service.recover()).compensated) == 1
    await service.close()
    assert kept() == [".replaced"]
    config = {"retention": {"finished_days": 1e-6}, "recovery": {"recovery_interval_seconds": 0.05}}
    async with CoordinationService({}, config=config):
        await until(lambda: not kept())


async def test_a_running_service_restores_before_the_next_block_or_without_one():
    async with opened() as service:
        await asyncio.to_thread(crash)
        async with service.protect("notes", FILES):
            assert NOTE.read_text() == "old"
        await asyncio.to_thread(crash)
        await until(lambda: NOTE.read_text() == "old")


def test_the_command_line_restores_a_block_and_removes_the_replaced_data():
    crash()
    assert "will be restored" in cli("recover", "--store", "files=files:files", "--dry-run")
    assert "not specified" in cli("recover", "--store", "other=files:files", code=1)
    cli("recover", "--store", "files=files:files")
    assert NOTE.read_text() == "old"
    [replaced] = Path("unanimity.db-saved").iterdir()
    os.utime(replaced, (time.time() - 40 * 86_400,) * 2)
    Path("c.yaml").write_text("coordination_service: {retention: {finished_days: 30}}")
    cli("gc", "--older-than", "90d", "--config", "c.yaml", "--store", "files=files:files")
    assert kept() == [".replaced"]
    cli("gc", "--older-than", "0s")
    assert not kept()


async def test_a_cancelled_block_is_restored_only_after_its_thread():
    def write():
        has_begun.set()
        may_write.wait(PATIENCE)
        NOTE.write_text("late")
        has_written.set()

    async def block():
        async with service.protect("notes", FILES):
            await asyncio.to_thread(write)

    has_begun, may_write, has_written = (threading.Event() for _ in range(3))
    async with opened() as service:
        task = asyncio.create_task(block())
        await until(has_begun.is_set)
        for _ in range(2):
            task.cancel()
            with pytest.raises(LockTimeout):
                await change(service, "next", timeout_seconds=0.1)
        may_write.set()
        await until(lambda: task.cancelled() and has_written.is_set())
        assert NOTE.read_text() == "old"


@pytest.mark.parametrize("fails", [False, True])
async def test_a_lost_lock_does_not_start_a_restore(fails):
    async with opened() as service, opened() as other:
        manager = await Internals(service).lock_manager()
        try:
            async with service.protect("notes", FILES):
                NOTE.write_text("new")
                [held] = await manager.check_lock_status("notes")
                assert await manager.release_lock(held.lock_id, held.requester_id)
                with pytest.raises(LockTimeout, match="still running"):
                    await change(other, "next", timeout_seconds=0.1)
                await other.recover()
                assert NOTE.read_text() == "new" and not await other.stuck()
                if fails:
                    raise KeyError
        except KeyError:
            pass
        assert NOTE.read_text() == ("old" if fails else "new")


@pytest.mark.parametrize("damage", ["folder", "empty", "byte", "record"])
async def test_a_missing_or_damaged_copy_parks_the_block(damage):
    crash()
    [file] = Path().glob("*-log/*.open" if damage == "record" else "*-saved/*.copy")
    file.write_bytes(b"" if damage == "empty" else file.read_bytes()[:-1] + b"x")
    if damage == "folder":
        shutil.rmtree(file.parent)
    async with opened() as service:
        with pytest.raises(StoreError, match=r"missing|damaged"):
            await change(service, "new")
        with pytest.raises(StoreError, match="not restored"):
            await service.erase("ann", {})
        [stuck] = await service.stuck()
        assert NOTE.read_text() == "torn"
        await asyncio.to_thread(cli, "resolve", stuck.coordination_id, "commit", "--reason", "ok")
        await change(service, "new")
        assert not await service.stuck()


async def test_another_store_with_the_same_name_is_not_overwritten():
    crash()
    async with opened("elsewhere"):
        assert not Path("elsewhere/note").exists()
    with console(Path("unanimity.db").absolute()) as ask:
        assert "was not restored" in str(ask("/").body)
    async with opened():
        assert NOTE.read_text() == "old"


async def test_a_block_in_a_backup_waits_for_an_operator():
    async with opened() as service, service.protect("notes", FILES):
        NOTE.write_text("new")
        cli("backup", "monday.db")
    cli("restore", "monday.db")
    async with opened() as service:
        [stuck] = await service.stuck()
        assert "backup" in stuck.why and NOTE.read_text() == "new"
        await service.resolve(stuck.coordination_id, "abort", "the files are from Monday too")
        assert NOTE.read_text() == "old"


async def test_a_restore_never_brings_an_erased_person_back():
    async def block():
        async with service.protect("notes", rows.part("facts")):
            own.execute("UPDATE facts SET text = 'secret 2'")
            has_begun.set()
            await may_fail.wait()
            raise KeyError

    has_begun, may_fail = asyncio.Event(), asyncio.Event()
    with closing(sqlite3.connect("rows.db", isolation_level=None)) as own:
        own.execute("CREATE TABLE facts (id TEXT PRIMARY KEY, subject TEXT, text TEXT)")
        own.execute("INSERT INTO facts VALUES ('tea', 'ann', 'secret')")
        async with opened(rows=(rows := SqliteStore("rows.db"))) as service:
            first = asyncio.create_task(block())
            await has_begun.wait()
            erasure = asyncio.create_task(service.erase("ann", {"rows": "facts.id"}))
            assert not (await asyncio.wait([erasure], timeout=0.2))[0]
            may_fail.set()
            with pytest.raises(KeyError):
                async with service.protect("notes", rows.part("facts")):
                    await erasure
                    raise KeyError
            assert isinstance(first.exception(), KeyError)
            assert erasure.result().left == []
            assert not await rows.fetch("SELECT * FROM facts")
    assert not [it for it in Path().rglob("*") if it.is_file() and b"secret" in it.read_bytes()]


async def test_an_erasure_does_not_skip_a_block_whose_store_has_another_name():
    crash()
    async with CoordinationService({"renamed": FileStore("files")}) as service:
        with pytest.raises(StoreError, match="not restored"):
            await service.erase("ann", {})
        async with opened():
            assert NOTE.read_text() == "old"
        assert (await service.erase("ann", {})).is_complete


async def test_no_block_saves_its_parts_during_an_erasure():
    async with opened() as service:
        async with without_blocks(service, PATIENCE):
            with pytest.raises(LockTimeout, match="an erasure"):
                await change(service, "new", timeout_seconds=0.05)
        await change(service, "new")


async def test_concurrent_blocks_of_two_services_lose_no_update():
    async def count(service, number):
        async with service.protect("notes", FILES):
            text = NOTE.read_text()
            NOTE.unlink()
            await asyncio.sleep(0)
            NOTE.write_text(f"{text}+")
            if number % 3 == 0:
                raise KeyError

    async with opened() as one, opened() as other:
        blocks = (count(it, number) for number in range(6) for it in (one, other))
        ends = await asyncio.gather(*blocks, return_exceptions=True)
    assert [type(it) for it in ends if it] == [KeyError] * 4
    assert NOTE.read_text() == "old" + "+" * 8


async def test_a_workflow_step_is_retried_on_restored_data():
    @durable.step
    async def append() -> None:
        seen.append(NOTE.read_text())
        await change(service, "new", fails=len(seen) == 1)

    @durable.workflow
    async def ingest() -> None:
        await append()

    seen = []
    crash()
    async with CoordinationService({"files": FileStore("files")}, workflows=[ingest]) as service:
        await (await service.start_workflow(ingest)).result()
    assert seen == ["old", "old"]


async def test_an_erasure_lists_replaced_data_that_may_be_about_the_person():
    async with opened() as service:
        with pytest.raises(KeyError):
            await change(service, "a letter to ann", fails=True)
        [location] = (await service.erase("ann", {})).locations
        assert (await service.erase("ann", {}, confirmed=[location])).is_complete
        assert not kept()


async def test_version_1_stays_readable():
    async with opened():
        pass
    Path("unanimity.db-saved").mkdir()
    for file in (suite.SUPPORT / "samples/block-1").iterdir():
        shutil.copy(file, "unanimity.db-log" if file.suffix == ".open" else "unanimity.db-saved")
    async with opened() as service:
        assert NOTE.read_text() == "saved"
        assert await service.replaced_by("unanimity.restore-1") == [
            {"store": "files", "type": "put", "key": "note", "value": b"torn"}
        ]


async def test_the_facts_and_the_ledger_stay_readable():
    async with opened() as service, service.transaction("payment") as tx:
        tx.on("files").put("paid", "yes")
    Path("unanimity.db-saved").mkdir()
    for file in (suite.SUPPORT / "samples/block-1-facts").iterdir():
        shutil.copy(file, "unanimity.db-log" if file.suffix == ".open" else "unanimity.db-saved")
    async with opened() as service:
        assert NOTE.read_text() == "saved" and await service.describe("payment") is None


async def test_a_block_needs_a_file_journal_and_parts(postgres):
    for journal in ("memory:", postgres.dsn()):
        with pytest.raises(ConfigError, match="journal in a file"):
            CoordinationService({}, journal=journal).protect("notes", FILES)
    for parts in ([], ["files"]):
        with pytest.raises(InvalidRequest, match="requires a name and parts"):
            opened().protect("notes", *parts)


@pytest.mark.parametrize("hangs", [False, True])
async def test_a_restore_waits_for_the_tasks_of_a_failed_gather(hangs, monkeypatch):
    monkeypatch.setattr("unanimity._coordination.protection.block._SILENT_SECONDS", 0.05)
    never = asyncio.Event()
    ended = []

    async def fail():
        raise ValueError("the model is down")

    async def write():
        try:
            await (never.wait() if hangs else asyncio.to_thread(NOTE.read_text))
        finally:
            NOTE.write_text("late")
            ended.append(True)

    async def serve():
        await asyncio.gather(never.wait(), never.wait())

    async with opened() as service:
        with pytest.raises(ValueError, match="the model is down"):
            async with service.protect("notes", FILES):
                background = asyncio.create_task(serve())
                await asyncio.gather(fail(), asyncio.gather(write(), write()))
        assert (ended, NOTE.read_text(), background.done()) == ([True, True], "old", False)
        never.set()
        await background


@pytest.mark.parametrize(
    "column",
    [
        "/* no AUTOINCREMENT */ a",
        "-- AUTOINCREMENT\na",
        '"autoincrement"',
        "a DEFAULT 'AUTOINCREMENT'",
    ],
)
async def test_only_the_keyword_shows_that_keys_are_not_reused(column):
    with closing(sqlite3.connect("rows.db")) as connection:
        connection.execute(f"CREATE TABLE facts (id INTEGER PRIMARY KEY, who, {column})")
    rows = SqliteStore("rows.db")
    async with opened(rows=rows) as service:
        with pytest.raises(InvalidRequest, match="AUTOINCREMENT"):
            async with service.protect("ann", rows.part("facts", where={"who": "ann"})):
                pass


async def test_no_timer_keeps_the_gate_of_a_closed_service():
    config = {"recovery": {"recovery_interval_seconds": 3_600}}
    async with CoordinationService({"files": FileStore("files")}, config=config) as service:
        gate = weakref.ref(Internals(service).gate)
    del service
    gc.collect()
    assert gate() is None
