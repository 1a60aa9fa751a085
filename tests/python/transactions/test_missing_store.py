"""A missing or mistyped store causes no damage, and is reported."""

import asyncio
import signal
import sys

import pytest

import forked
from operating.cli_journals import run_forked
from programs import missing_store_program
from unanimity import (
    CoordinationRequest,
    CoordinationService,
    CoordinationType,
)
from unanimity.stores import FileStore, SqliteStore


class Heard:
    """An alerting service."""

    def __init__(self):
        self.sent = asyncio.Queue()

    def send_alert(self, severity, title, message, details):
        self.sent.put_nowait((severity, title, message, details))


@pytest.fixture
def folder(tmp_path, monkeypatch):
    """The folder of a process that was killed after its decision."""
    monkeypatch.chdir(tmp_path)
    command = [sys.executable, missing_store_program.__file__]
    ended = forked.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=60)
    assert ended.returncode == -signal.SIGKILL
    return tmp_path


def recover(name):
    return run_forked(
        "recover", "--journal", "j.db", "--stores", f"programs.missing_store_program:{name}"
    )


def test_a_mistyped_path_is_refused_and_the_right_one_recovers(folder):
    refused = recover("mistyped")
    assert refused.returncode == 1 and "row.db" in refused.stderr
    assert not (folder / "row.db").exists()
    assert recover("all_stores").returncode == 0

    async def rows():
        return await SqliteStore("rows.db").fetch("SELECT id FROM facts")

    assert asyncio.run(rows()) == [{"id": 1}]


@pytest.mark.long
def test_an_undelivered_coordination_is_not_reported_as_resumed(folder):
    ended = recover("failing")
    assert ended.returncode == 1, ended.stderr
    assert "still open: order-1" in ended.stdout and "the enum is not there" in ended.stdout
    assert "resumed      0" in ended.stdout


def test_a_missing_store_is_named(folder):
    ended = recover("without_mail")
    assert ended.returncode == 1
    assert "order-1" in ended.stdout and "'mail' is missing" in ended.stdout


def test_a_service_without_the_store_raises_an_alert(folder):
    async def main():
        heard = Heard()
        rules = {"monitoring": {"alerts": {"evaluation_interval_seconds": 0.05}}}
        only = {"rows": SqliteStore("rows.db", "rows")}
        async with CoordinationService(only, journal="j.db", alerting_service=heard, config=rules):
            while True:
                alert = await asyncio.wait_for(heard.sent.get(), 60)
                # Other tests of this process may have used a certificate that expires.
                if alert[1] == "A store is missing":
                    return alert

    severity, _, message, details = asyncio.run(main())
    assert severity == "high"
    assert "'order-1'" in message and details["stores"] == ["mail"]


def test_an_id_that_a_store_remembers_needs_no_operator(tmp_path):
    """The journal was removed, but the stores were not."""

    async def commit(journal):
        left, right = FileStore(tmp_path / "left", "left"), FileStore(tmp_path / "right", "right")
        async with CoordinationService({"left": left, "right": right}, journal=journal) as service:
            operations = [
                {"store": name, "type": "put", "key": "a", "value": journal}
                for name in service.stores
            ]
            kind = CoordinationType.TWO_PHASE_COMMIT
            request = CoordinationRequest(
                "again", kind, list(service.stores), operations, 30, "strong", {}
            )
            return await service.coordinate_transaction(request), await left.get_text("a")

    first, _ = asyncio.run(commit(str(tmp_path / "one.db")))
    assert first.outcome.name == "COMMITTED"
    second, value = asyncio.run(commit(str(tmp_path / "two.db")))
    assert (second.outcome.name, value) in [
        ("ABORTED", str(tmp_path / "one.db")),
        ("COMMITTED", str(tmp_path / "two.db")),
    ]
