"""A journal file of version 7 stays readable, and the guide's script undoes its view."""

import re
import sqlite3
from contextlib import closing

import pytest

from operating.cli_process import run_json
from suite import ROOT, SUPPORT
from unanimity import CoordinationService
from unanimity.stores import MemoryStore

OPERATIONS = "SELECT * FROM coordination_operations ORDER BY created_at, sequence_number"


def query(journal, sql):
    with closing(sqlite3.connect(journal)) as file:
        return file.execute(sql).fetchall()


def run_script(journal, script):
    with closing(sqlite3.connect(journal)) as file:
        file.executescript(script)


async def write(journal, id):
    async with CoordinationService({"a": MemoryStore()}, journal=journal) as service:
        for earlier in ("before", "after"):
            assert (await service.describe(earlier)).operations[0]["value"]["id"] == earlier
        async with service.transaction(id) as tx:
            tx.on("a").put("key", id)


@pytest.fixture
def journal(tmp_path):
    path = tmp_path / "journal.db"
    run_script(path, (SUPPORT / "samples" / "journal-7.sql").read_text(encoding="utf-8"))
    return path


async def test_a_journal_of_version_7_is_migrated_and_its_view_can_be_undone(journal):
    await write(journal, "new")
    rows = query(journal, OPERATIONS)
    assert [row[0] for row in rows] == ["before:0", "before:1", "after:0", "after:1", "new:0"]
    assert {row[6] for row in rows} == {"completed"}

    guide = (ROOT / "docs" / "operate" / "file-journal.md").read_text(encoding="utf-8")
    [script] = re.findall(r"```sql\n(BEGIN;[^`]*earlier_operations[^`]*)```", guide)
    run_script(journal, script)
    assert query(journal, "PRAGMA user_version") == [(8,)]
    assert query(journal, OPERATIONS) == rows
    await write(journal, "later")
    assert query(journal, OPERATIONS)[:-1] == rows


async def test_an_operator_makes_the_view_while_a_service_runs(tmp_path):
    journal = tmp_path / "journal.db"
    async with CoordinationService({"a": MemoryStore()}, journal=journal) as service:
        assert run_json("migrate", "--operations-view", "--journal", str(journal))["schema"] == 8
        async with service.transaction("7") as tx:
            tx.on("a").put("key", 1)
    as_text = "coordination_id = 7 AND sequence_number = '0' AND retry_count = '0'"
    assert query(journal, f"SELECT count(*) FROM coordination_operations WHERE {as_text}") == [(1,)]
