"""All paths to the same file or folder refer to the same journal, bus or store."""

import asyncio
import os
import sqlite3
import subprocess
import sys
from pathlib import Path

import pytest

import forked
from unanimity import CoordinationService, JournalEventBus, UnanimityError
from unanimity.cli import main
from unanimity.stores import FileStore, SqliteStore

COMMITTING = """
import asyncio, os, signal, sys
from unanimity import CoordinationService
from unanimity.stores import FileStore

async def main(journal, name, end):
    async with CoordinationService({"files": FileStore("../files")}, journal=journal) as service:
        print("started", flush=True)
        await asyncio.to_thread(sys.stdin.readline)
        for number in range(5):
            async with service.transaction(coordination_id=f"{name}-{number}") as tx:
                tx.add("files", "put", key="a", value=str(number))
        print("done", flush=True)
        if end == "killed":
            os.kill(os.getpid(), signal.SIGKILL)

asyncio.run(main(*sys.argv[1:]))
"""


def committing(journal, name, end="closed"):
    """Start a process that commits five coordinations after reading a line from stdin."""
    command = [sys.executable, "-c", COMMITTING, str(journal), name, end]
    pipe = subprocess.PIPE
    return forked.Popen(command, stdin=pipe, stdout=pipe, text=True, cwd=Path(journal).parent)


async def unknown(journal, names):
    """Return the ids of these processes' coordinations that are missing from the journal."""
    ids = [f"{name}-{number}" for name in names for number in range(5)]
    # Use the same store as the processes, so that their open coordinations can finish.
    stores = {"files": FileStore(Path(journal).parents[1] / "files")}
    async with CoordinationService(stores, journal=journal) as service:
        return [id_ for id_ in ids if await service.get_coordination_status(id_) is None]


def names_in(folder):
    """Return the sorted names in a folder."""
    return sorted(path.name for path in folder.iterdir())


@pytest.fixture
def names(tmp_path):
    """Several paths to a file that does not exist yet. The first is the real path."""
    shared, release = tmp_path / "shared", tmp_path / "release"
    shared.mkdir()
    release.mkdir()
    (tmp_path / "current").symlink_to(shared)
    (release / "app.db").symlink_to("../shared/app.db")
    return [shared / "app.db", release / "app.db", tmp_path / "current/app.db"]


def test_processes_share_a_journal_by_all_its_names(names):
    spelled = [*names, Path(f"{names[0].parent}/../release/app.db")]
    processes = [committing(path, f"p{index}") for index, path in enumerate(spelled)]
    assert [process.stdout.readline() for process in processes] == ["started\n"] * 4
    assert all("done" in process.communicate("go\n")[0] for process in processes)
    assert asyncio.run(unknown(names[0], ["p0", "p1", "p2", "p3"])) == []
    assert names_in(names[1].parent) == ["app.db"], "nothing stands beside a link"


def test_a_link_that_is_changed_splits_no_journal(names):
    process = committing(names[1], "p")
    assert process.stdout.readline() == "started\n"
    names[1].unlink()
    names[1].symlink_to("../shared/other.db")
    assert "done" in process.communicate("go\n")[0]
    assert asyncio.run(unknown(names[0], ["p"])) == []


@pytest.mark.parametrize("is_split", [False, True])
def test_what_0_1_0_kept_beside_a_link_is_found(names, is_split):
    """That version put the log next to the given path, so there could be two logs."""
    journal, link, _ = names
    assert "done" in committing(journal, "first", "killed").communicate("go\n")[0]
    for folder in ("-log", "-instances"):
        Path(f"{journal}{folder}").rename(f"{link}{folder}")
    if is_split:
        # Restore the file as the second process saw it: without the records in the first log.
        forked.run([sys.executable, "-c", RENOUNCE, str(journal)], check=True)
        assert "done" in committing(journal, "second", "killed").communicate("go\n")[0]
    known = ["first", "second"] if is_split else ["first"]
    assert asyncio.run(unknown(link, known)) == []
    assert names_in(link.parent) == ["app.db", "app.db-instances"]
    assert asyncio.run(unknown(journal, known)) == []


RENOUNCE = """
import sqlite3, sys
with sqlite3.connect(sys.argv[1]) as connection:
    connection.execute("UPDATE journal_meta SET value = '0' WHERE key = 'segments'")
    # The first process may have copied a part of its log to the tables before it was killed.
    connection.execute("DELETE FROM journal_log")
    connection.execute("DELETE FROM coordination_operations")
    connection.execute("DELETE FROM coordination_transactions")
"""


def test_another_hard_link_is_refused_and_says_what_to_do(names):
    assert asyncio.run(unknown(names[0], ["p"])) != []
    other = names[0].with_name("other.db")
    os.link(names[0], other)
    with pytest.raises(UnanimityError, match=r"hard links.*use that name or a symbolic link"):
        asyncio.run(unknown(other, ["p"]))
    assert asyncio.run(unknown(names[0], ["p"])) != []


def test_all_paths_to_a_bus_refer_to_the_same_bus(names):
    async def main():
        heard = asyncio.Queue()
        publisher, listener = JournalEventBus(names[1]), JournalEventBus(names[0])
        await listener.subscribe("PLACED", heard.put, group="mail")
        await publisher.publish_event({"type": "PLACED", "order": 7})
        event = await asyncio.wait_for(heard.get(), 30)
        await publisher.close()
        await listener.close()
        return event

    assert asyncio.run(main())["order"] == 7
    assert names_in(names[1].parent) == ["app.db"]


def test_all_paths_to_a_store_refer_to_the_same_store(names, tmp_path):
    """Three services use different paths, and none undoes or misses another's changes."""
    folders = [tmp_path / "shared", tmp_path / "current", tmp_path / "release/../shared"]

    async def put(index):
        rows, files = SqliteStore(names[index]), FileStore(folders[index] / "content")
        stores = {"rows": rows, "files": files}
        insert = "INSERT INTO numbers VALUES (?)"
        async with CoordinationService(stores, journal=tmp_path / "journal.db") as service:
            for number in range(5):
                async with service.transaction() as tx:
                    tx.add("files", "put", key=f"{index}-{number}", value="x")
                    tx.add("rows", "execute", statement=insert, parameters=[index * 10 + number])

    async def main():
        await asyncio.gather(*(put(index) for index in range(3)))

    with sqlite3.connect(names[0]) as connection:
        connection.execute("CREATE TABLE numbers (n INTEGER PRIMARY KEY)")
    connection.close()
    asyncio.run(main())
    with sqlite3.connect(names[0]) as connection:
        assert connection.execute("SELECT count(*) FROM numbers").fetchone() == (15,)
    connection.close()
    content = [name for name in names_in(folders[0] / "content") if name[0] != "."]
    assert len(content) == 15


@pytest.mark.skipif(
    sys.platform != "linux", reason="platform: other systems have names in Unicode only"
)
def test_a_folder_may_have_a_name_that_is_not_utf_8(tmp_path, monkeypatch):
    """Such names exist on old disks, and Python's open() accepts them."""
    folder = os.fsencode(tmp_path) + b"/caf\xe9"
    Path(os.fsdecode(folder)).mkdir()
    monkeypatch.chdir(folder)

    async def work():
        stores = {"rows": SqliteStore("rows.db"), "files": FileStore("files")}
        async with CoordinationService(stores, journal="journal.db") as service:
            async with service.transaction(coordination_id="tea") as tx:
                tx.add("rows", "execute", statement="CREATE TABLE notes (body)")
                tx.add("files", "put", key="tea.txt", value="green")
            assert await stores["files"].get_text("tea.txt") == "green"

    asyncio.run(work())
    assert Path("journal.db").exists() and Path("files/tea.txt").read_text() == "green"
    assert main(["show", "tea", "--journal", "journal.db"]) == 0
