"""A board shows exactly the requests that are under way in live services."""

import random
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

import forked
import suite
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
            writer.retract(id := chance.choice([*expected]))
            del expected[id]
        else:
            key = "secret" + "".join(chance.choices('a"\\\0\xe9\ud800', k=3 ** chance.randrange(8)))
            expected[writer.announce(outlines, str(number), [("notes", key)])] = str(number), [key]
        found = reader.read(with_requests=True)
        assert {it.id: (it.name, it.scopes[0].where["prefix"]) for it in found} == expected
    for id in expected:
        writer.retract(id)
    [board] = storage.log.iterdir()
    assert b"secret" not in board.read_bytes()
    writer.close()
    assert not board.exists()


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
