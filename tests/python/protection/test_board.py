"""A board shows exactly the requests that are under way in live services."""

import random
import sys
from contextvars import Context
from pathlib import Path
from types import SimpleNamespace

import pytest

import forked
import suite
from unanimity import TransactionAborted
from unanimity._coordination.protection import gate
from unanimity._coordination.protection.entries import Entries
from unanimity._coordination.protection.scopes import Outline, Scope
from unanimity._coordination.protection.storage import Storage
from unanimity.sync import CoordinationService, FileStore

KILLED = """
import os
from unanimity.sync import CoordinationService, FileStore
with CoordinationService({"files": FileStore("files")}).transaction() as tx:
    tx.lock("files", "a/1")
    os._exit(7)
"""


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def test_a_reader_sees_random_notices_until_they_are_removed():
    chance, storage = random.Random(suite.seed()), Storage("journal.db")
    storage.log.mkdir()
    outlines = {"notes": Outline("custom", Scope("custom notes"), None)}
    writer, reader, expected = Entries(storage), Entries(storage), {}
    for number in range(200):
        if expected and chance.random() < 0.45:
            writer.board.remove(id := chance.choice([*expected]))
            del expected[id]
        else:
            key = "secret" + "".join(chance.choices('a"\\\0\xe9\ud800', k=3 ** chance.randrange(8)))
            expected[writer.board.add(outlines, str(number), [("notes", key)])] = str(number), [key]
        found = reader.read(with_requests=True)
        assert {it.id: (it.name, it.scopes[0].where["prefix"]) for it in found} == expected
    for id in expected:
        writer.board.remove(id)
    [board] = storage.log.iterdir()
    assert b"secret" not in board.read_bytes()
    writer.close()
    assert not board.exists()


def test_requests_look_for_blocks_only_after_one_has_begun(monkeypatch):
    def write():
        with service.transaction(timeout_seconds=100 if is_free else 0.05) as tx:
            tx.add("files", "put", key="a/1", value="")

    def counting(storage):
        searches.append(None)
        return has_blocks(storage)

    searches, has_blocks = [], Storage.has_blocks
    monkeypatch.setattr(Storage, "has_blocks", counting)
    monkeypatch.setattr(gate, "_QUIET_SECONDS", 1000)
    with (
        CoordinationService({"files": FileStore("files")}) as service,
        CoordinationService({"files": (files := FileStore("files"))}) as other,
    ):
        for _ in range(2):
            is_free = False
            with other.protect("block", files.part("a")), pytest.raises(TransactionAborted):
                Context().run(write)
            is_free = True
            searches.clear()
            for _ in range(5):
                write()
            assert len(searches) == 1


def test_the_board_of_a_dead_process_holds_up_no_block_and_is_removed():
    Path("killed.py").write_text(KILLED)
    with CoordinationService({"files": (files := FileStore("files"))}) as service:
        assert forked.run([sys.executable, "killed.py"], cwd=Path.cwd()).returncode == 7
        with service.protect("block", files.part("a"), timeout_seconds=30):
            assert not [*Path().glob("*-log/*.board")]


def test_windows_keeps_only_the_lock_files_that_are_used_again(monkeypatch):
    monkeypatch.setattr(sys.modules[Storage.__module__], "sys", SimpleNamespace(platform="win32"))
    with CoordinationService({"files": FileStore("files")}) as service:
        with service.protect("block", service.stores["files"].part()), service.transaction() as tx:
            tx.add("files", "put", key="1", value="")
        with service.transaction() as tx:
            tx.add("files", "put", key="2", value="")
    left = {it.suffix for it in Path("unanimity.db-log").iterdir()}
    assert left & {".board", ".owner", ".claim"} == {".claim"}
