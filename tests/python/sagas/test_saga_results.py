"""The row of an open saga does not repeat its large results, and every reader still gets them."""

from __future__ import annotations

import json
import sqlite3
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from operating.cli_journals import run
from servers.journal_databases import journal_dsn
from suite import SUPPORT
from unanimity import Inspector
from upgrade.upgrade_sagas import RESULTS, TEXT
from waiting import eventually

NEW = Path(sys.executable)
ROW = "SELECT steps_summary FROM coordination_transactions WHERE coordination_id = 'order'"


@dataclass
class Journal:
    address: str
    folder: Path
    postgres: Any = None

    def row(self) -> str:
        if self.postgres is not None:
            return str(self.postgres.query(self.address.rpartition("/")[2], ROW))
        with closing(sqlite3.connect(self.address)) as file:
            return str(file.execute(ROW).fetchall())

    def process(self, python: Path, role: str) -> AbstractContextManager[Callable[[str], str]]:
        return process([python, "-I", SUPPORT / "upgrade" / "upgrade_sagas.py"], self, role)

    def leave_open_saga(self) -> None:
        def is_written() -> bool:
            row = self.row()
            return row.count('"state":"completed"') == len(RESULTS) and TEXT not in row

        with self.process(NEW, "stuck") as ask:
            assert ask("start order") == "order"
            eventually(is_written, "the row of the open saga")

    def finish(self) -> None:
        with self.process(NEW, "worker") as ask:
            assert ask("results order") == "True"
        assert self.row().count(TEXT) == 2


@contextmanager
def process(program: list[Any], journal: Journal, role: str) -> Iterator[Callable[[str], str]]:
    pipes: dict[str, Any] = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen([*program, journal.address, role], cwd=journal.folder, **pipes) as it:

        def ask(line: str) -> str:
            print(line, file=it.stdin, flush=True)
            return it.stdout.readline().strip()

        try:
            assert it.stdout.readline() == "ready\n"
            yield ask
        finally:
            if role == "stuck":
                it.kill()


@pytest.fixture(params=["file", "postgres"])
def journal(request: pytest.FixtureRequest, tmp_path: Path) -> Journal:
    if request.param == "file":
        return Journal(str(tmp_path / "journal.db"), tmp_path)
    postgres = request.getfixturevalue("postgres")
    return Journal(journal_dsn(postgres), tmp_path, postgres)


def command(*arguments: Any) -> str:
    done = run(*map(str, arguments))
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


async def test_readers_an_erasure_and_recovery_get_the_results(journal: Journal) -> None:
    journal.leave_open_saga()
    assert journal.row().count("stored in its record") == 2
    inspector = Inspector(journal.address)
    for record in (await inspector.describe("order"), *await inspector.history()):
        assert [it.result for it in record.steps] == [*RESULTS, None]
    with journal.process(NEW, "eraser") as ask:
        # The placeholder does not have this name.
        assert "still open" in ask("erase benedict")
        assert "still open" not in ask("erase nobody")
    journal.finish()


def test_a_backup_has_the_results(journal: Journal, tmp_path: Path) -> None:
    journal.leave_open_saga()
    command("backup", tmp_path / "backup", "--journal", journal.address)
    if journal.postgres is None:
        journal.address = str(tmp_path / "restored.db")
    else:
        journal.address = journal.postgres.dsn(journal.postgres.create_database())
    command("restore", tmp_path / "backup", "--journal", journal.address)
    shown = json.loads(command("show", "order", "--json", "--journal", journal.address))
    assert str(shown).count(TEXT) == 2


async def test_the_stored_form_of_level_3_stays_readable(tmp_path: Path) -> None:
    sample = (SUPPORT / "samples" / "saga-results-3.sql").read_text(encoding="utf-8")
    assert "stored in its record" in sample
    journal = Journal(str(tmp_path / "journal.db"), tmp_path)
    with closing(sqlite3.connect(tmp_path / "sample.db")) as file:
        file.executescript(sample)
    command("restore", tmp_path / "sample.db", "--journal", journal.address)
    (record,) = await Inspector(journal.address).history()
    assert [it.result for it in record.steps] == [*RESULTS, None]
