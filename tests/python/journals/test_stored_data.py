"""Removed data is gone from every file, and only the owner can access the package's files."""

import asyncio
import json
import os
import sqlite3
import stat
from contextlib import closing, suppress

import pytest

from operating.cli_journals import run, wait_until_recorded
from suite import sized
from unanimity import CoordinationService, JournalEventBus, Saga
from unanimity.stores import FileStore, MemoryStore, SqliteStore

PERSON = "Augusta Ada Byron"
COUNT = sized(gate=30, long=100)


def files_with(text, folder):
    """Count the occurrences of a string in each file below a folder."""
    counts = {}
    for path in folder.rglob("*"):
        # A running service may rename or remove a file concurrently.
        with suppress(FileNotFoundError):
            counts[path.name] = path.is_file() and path.read_bytes().count(text.encode())
    return {name: count for name, count in counts.items() if count}


async def put_person(service, count=COUNT):
    for number in range(count):
        async with service.transaction(metadata={"by": PERSON}) as tx:
            tx.add("cache", "put", key=f"{PERSON}/{number}", value={"name": PERSON})


@pytest.mark.parametrize("is_running", [True, False])
def test_after_gc_a_persons_name_is_in_no_file(tmp_path, is_running):
    place = ["--journal", str(tmp_path / "j.db")]

    def gc():
        wait_until_recorded(*place)
        done = run("gc", "--older-than", "0s", *place)
        assert done.returncode == 0, done.stderr

    async def main():
        stores = {"cache": MemoryStore("cache")}
        async with CoordinationService(stores, journal=tmp_path / "j.db") as service:
            await put_person(service)
            if is_running:
                await asyncio.to_thread(gc)
                assert files_with(PERSON, tmp_path) == {}
                await put_person(service, 1)
        assert files_with(PERSON, tmp_path) != {}
        gc()
        assert files_with(PERSON, tmp_path) == {}

    asyncio.run(main())


def test_gc_removes_sagas_only_together_with_what_their_stores_remember(tmp_path):
    """Otherwise a new saga with the same id would report COMMITTED without doing anything."""
    journal, path = tmp_path / "j.db", tmp_path / "people.db"

    def gc(*more):
        ended = run("gc", "--journal", str(journal), "--json", "--older-than", "0s", *more)
        assert ended.returncode == 0, ended.stderr
        told = json.loads(ended.stdout)
        return told["removed"], told["kept"]

    async def hire(name):
        rows = SqliteStore(path, "rows")
        async with CoordinationService({"rows": rows}, journal=journal) as service:
            saga = Saga("hire-1")
            insert = {"statement": "INSERT INTO people VALUES (?) RETURNING name"}
            saga.step("rows", "execute", {**insert, "parameters": [name]}, compensation=None)
            assert (await saga.run(service)).success
            return [row["name"] for row in await rows.fetch("SELECT name FROM people")]

    with closing(sqlite3.connect(path)) as file:
        file.execute("CREATE TABLE people (name TEXT)")
    assert asyncio.run(hire("ada")) == ["ada"]
    assert gc("--dry-run") == (0, 1)
    assert gc() == (0, 1)
    assert gc("--store", f"rows=sqlite:{path}") == (1, 0)
    assert asyncio.run(hire("bob")) == ["ada", "bob"]


def test_staged_files_are_private(tmp_path):
    async def main():
        stores = {"files": FileStore(tmp_path / "files")}
        service = CoordinationService(stores, journal="memory:")
        async with service, service.transaction() as tx:
            tx.add("files", "put", key="letter", value=PERSON)

    before = os.umask(0o022)
    try:
        asyncio.run(main())
    finally:
        os.umask(before)
    modes = {
        path.name: stat.S_IMODE(path.stat().st_mode) for path in (tmp_path / "files").iterdir()
    }
    assert modes == {".unanimity": 0o700, "letter": 0o644}


def test_files_are_private_whatever_the_umask(tmp_path):
    async def main():
        journal, stores = tmp_path / "j.db", {"cache": MemoryStore("cache")}
        bus = JournalEventBus(journal)
        async with CoordinationService(stores, journal=journal, event_bus=bus) as service:
            await put_person(service, 1)
            modes = {}
            for path in tmp_path.rglob("*"):
                with suppress(FileNotFoundError):  # a temporary file of the running service
                    modes[str(path.relative_to(tmp_path))] = stat.S_IMODE(path.stat().st_mode)
        await bus.close()
        return modes

    before = os.umask(0)
    try:
        modes = asyncio.run(main())
    finally:
        os.umask(before)
    assert {"j.db", "j.db-log", "j.db-bus", "j.db-log/locks.socket"} <= modes.keys()
    assert {name: oct(mode) for name, mode in modes.items() if mode & 0o077} == {}
