"""Stored workflow runs continue on every journal, also after a move or a restore.

Each sample has the runs of `stored_runs.py`: one in the format of release 3d7cb57c, which is
converted, and one for each version of the history. No recorded step may be executed again.
"""

from __future__ import annotations

import asyncio
import json
import logging
import re
import shutil
import sqlite3
from collections.abc import Callable, Iterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager, closing, suppress
from functools import cache, partial
from math import inf
from pathlib import Path
from tempfile import TemporaryDirectory, mkdtemp
from typing import Any

import pytest

import stored_runs
from operating.cli_journals import run
from programs.move_worker import service_on
from servers.postgres_cluster import PostgresCluster
from servers.server_places import free_ports
from stored_runs import CALLS, KEEP, WORKFLOWS
from suite import SUPPORT, python_path
from unanimity import CoordinationService
from user_code.move_places import InCluster
from waiting import until
from workflow_journals import shows

PATIENCE = 30.0
OLD, NEW = "runs-3d7cb57c.sql", "runs-1.sql"
RELEASE = "release lamp 2.50"
# For each run: the message that it waits for, its result or error, and the calls that remain.
RUNS: dict[str, tuple[str | None, Any, list[str]]] = {
    "done": (None, "ship for 2.50", []),
    "failed": (None, "ValueError: refused", []),
    "cancelled": (None, "WorkflowCancelled: the customer left", []),
    "waits": ("yes", "ship for 2.50", ["ship for 2.50"]),
    "waits-to-fail": ("no", "ValueError: refused", [RELEASE]),
    "undoing": (None, "ValueError: refused", ["release jammed 2.50"]),
    "aborted": (None, "WorkflowCancelled: aborted on request: a mistake", ["release jammed 2.50"]),
    "branches": (None, ["left", "branches/1.2/1", "right"], ["hang"]),
    "timers": ("yes", "yes", []),
    "paid": ("no", "ValueError: refused", []),
    "caught": ("yes", ["no funds", "out of stock"], []),
    "parent//0": (None, "Declined: the child failed", []),
    "parent//1": ("yes", "yes", []),
    "parent": (None, ["the child failed", "yes"], []),
    "past_pivot": (None, "delivered", ["deliver"]),
    "buggy": (None, "fixed", ["fixed"]),
    "drawn": ("yes", True, []),
    "growing": ("yes", 736, ["a long text a long t"]),
    "mailbox": ("yes", [1, 2, 3], []),
}
FINISHED = {"done", "failed", "cancelled", "parent//0"}


def command(*arguments: str | Path, **more: str) -> str:
    done = run(*map(str, arguments), **more)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def restored(sample: str, folder: Path) -> Path:
    """Return a journal file with the contents of a sample."""
    backup, journal = folder / "sample.db", folder / "journal.db"
    with closing(sqlite3.connect(backup)) as file:
        file.execute("PRAGMA synchronous = OFF")
        file.executescript((SUPPORT / "samples" / sample).read_text(encoding="utf-8"))
    command("restore", backup, "--journal", journal)
    # The samples stand for journals that are upgraded in place.
    with closing(sqlite3.connect(journal)) as file, file:
        file.create_function("unmarked", 1, partial(re.sub, r'"unanimity\.restore":\d+,', ""))
        for table, column in [("coordination_transactions", "metadata"), ("journal_log", "body")]:
            file.execute(
                f"UPDATE {table} SET {column} = unmarked({column}) "
                f"WHERE instr({column}, 'unanimity.restore')"
            )
    return journal


@pytest.fixture(scope="session")
def original() -> Iterator[Callable[[str], Path]]:
    """Restore each sample only once."""
    with TemporaryDirectory() as folder:
        yield cache(lambda sample: restored(sample, Path(mkdtemp(dir=folder))))


@pytest.fixture(params=[OLD, NEW])
def journal(request: Any, original: Callable[[str], Path], tmp_path: Path) -> Path:
    CALLS.clear()
    return Path(shutil.copy(original(request.param), tmp_path))


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[InCluster]:
    place = InCluster(tmp_path / "cluster")
    with place.nodes:
        yield place


def opened(journal: Path | str) -> AbstractAsyncContextManager[CoordinationService]:
    return service_on(str(journal), stored_runs.stores(), workflows=WORKFLOWS, config=KEEP)


async def outcome_of(service: CoordinationService, id: str) -> Any:
    try:
        return await service.get_workflow(id).result(PATIENCE)
    except Exception as error:
        return f"{type(error).__name__}: {error}"


async def resume(journal: Path | str) -> None:
    """Let the runs that need nothing finish, and wake the mailbox, which converts them."""
    async with opened(journal) as service:
        assert await service.send("mailbox", "number", 2, id="number-2")
        for id in ("branches", "buggy", "undoing", "aborted"):
            await outcome_of(service, id)
        await until(lambda: is_parked(service), "the step is parked again")


async def is_parked(service: CoordinationService) -> bool:
    letters = [letter.operation_id for letter in await service.dead_letters()]
    state = (await service.get_workflow("past_pivot").describe()).state
    return (letters, state) == (["past_pivot//2:0"], "parked")


@asynccontextmanager
async def with_operator(journal):
    """Open a service, and retry the runs that are parked because a backup lacks their code."""

    async def retry():
        async for it in service.list_workflows(state="parked"):
            # A retry would also redrive its parked step, which is left to the test.
            if it.id == "past_pivot" and await service.dead_letters():
                continue
            run = service.get_workflow(it.id)
            if "does not record its code" in str((await run.describe()).message):
                await run.retry()

    async with opened(journal) as service:
        retrying = asyncio.ensure_future(until(retry, seconds=inf))
        try:
            yield service
        finally:
            retrying.cancel()
            with suppress(asyncio.CancelledError):
                await retrying


async def finish(journal: Path | str, open=opened) -> None:
    """Finish every run, and check its outcome and the calls that it has made."""
    async with open(journal) as service:
        assert {it.id async for it in service.list_workflows()} == set(RUNS)
        for number in (2, 3):
            assert await service.send("mailbox", "number", number, id=f"number-{number}")
        for id, (answer, *_) in RUNS.items():
            assert answer is None or await service.send(id, "go", answer)
        await until(lambda: is_parked(service), "the step is parked")
        assert "past_pivot" not in CALLS
        assert await service.redrive("past_pivot//2:0")
        found = {id: (await outcome_of(service, id), CALLS.get(id, [])) for id in RUNS}
        assert found == {id: (result, calls) for id, (_, result, calls) in RUNS.items()}
        cache = service.stores["cache"]
        assert [await cache.get("paid"), await cache.get("refunded")] == [None, 1]

        async def is_all_finished() -> bool:
            return all(it.completed_at for it in await service.history(limit=1000))

        await until(is_all_finished, "no record is left open")
        states = {it.state async for it in service.list_workflows()}
        assert states == {"completed", "failed"}


def test_runs_continue_in_a_file(journal: Path, caplog: pytest.LogCaptureFixture) -> None:
    asyncio.run(finish(journal))
    # A run that fails is logged with its exception.
    errors = [it for it in caplog.records if it.levelno >= logging.ERROR]
    alerts = [it.getMessage() for it in errors if "ValueError: refused" not in it.getMessage()]
    assert [it for it in alerts if "past_pivot" not in it] == []


async def test_a_retry_wakes_a_run_that_3d7cb57c_suspended_with_an_unread_message(tmp_path) -> None:
    sample = (SUPPORT / "samples" / OLD).read_text(encoding="utf-8")
    for old, new in [
        (',["message","1",1798315167112186]', ""),
        ('"number-2","topic":"number","value":2', '"number-2","topic":"go","value":"yes"'),
    ]:
        assert old in sample
        sample = sample.replace(old, new)
    (stranded := tmp_path / "stranded.sql").write_text(sample, encoding="utf-8")
    async with opened(restored(str(stranded), tmp_path)) as service:
        await service.get_workflow("mailbox").retry()
        await shows(service.get_workflow("mailbox"), "number")


@pytest.mark.long
def test_runs_continue_from_a_backup_of_a_file(journal: Path, tmp_path: Path) -> None:
    asyncio.run(resume(journal))
    command("backup", tmp_path / "backup", "--journal", journal)
    command("restore", tmp_path / "backup", "--journal", tmp_path / "other.db")
    asyncio.run(finish(tmp_path / "other.db", with_operator))


@pytest.mark.parametrize("has_resumed", [False, pytest.param(True, marks=pytest.mark.long)])
@pytest.mark.long
def test_runs_continue_in_postgresql_after_a_move_and_a_restore(
    journal: Path, postgres: PostgresCluster, tmp_path: Path, has_resumed: bool
) -> None:
    first, second = (postgres.dsn(postgres.create_database()) for _ in range(2))
    command("move", journal, first)
    if has_resumed:
        asyncio.run(resume(first))
    command("backup", tmp_path / "backup", "--journal", first)
    command("restore", tmp_path / "backup", "--journal", second)
    asyncio.run(finish(second, with_operator))


@pytest.mark.long
def test_runs_continue_in_a_cluster_after_a_move(journal: Path, cluster: InCluster) -> None:
    command("move", journal, *cluster.arguments)
    asyncio.run(resume(cluster.journal_of("a")))
    asyncio.run(finish(cluster.journal_of("b")))


@pytest.mark.long
def test_runs_continue_from_a_backup_of_a_cluster(
    journal: Path, cluster: InCluster, tmp_path: Path
) -> None:
    command("move", journal, *cluster.arguments)
    asyncio.run(resume(cluster.journal_of("a")))
    command("backup", tmp_path / "backup", "--config", cluster.config)
    cluster.nodes.close()
    node = {"node_id": "a", "data_dir": str(tmp_path / "restored")}
    members = {"cluster_nodes": [f"a=127.0.0.1:{free_ports(1)[0]}"]}
    config = tmp_path / "restored.yaml"
    config.write_text(json.dumps({"coordination_service": {**node, "consensus": members}}))
    command("restore", tmp_path / "backup", "--config", config)
    asyncio.run(finish(json.dumps(node | members), with_operator))


def test_commands_read_runs_without_changing_them(journal: Path) -> None:
    place = ("--journal", journal, "--json")
    before = command("export", *place)
    checked = command("check-workflows", "stored_runs:service", *place, PYTHONPATH=python_path())
    assert json.loads(checked) == {"checked": len(RUNS) - len(FINISHED), "misfits": {}}
    listed = command("list", "--runs", "--journal", journal)
    assert [id for id in RUNS if id not in listed] == []
    shown = command("show", "caught", "--journal", journal)
    assert [name for name in ("undo reserve", "decline", "echo") if name not in shown] == []
    exported = {it["coordination_id"]: it for it in json.loads(before)}["done"]["workflow"]
    assert [(it["name"], it["arguments"]) for it in exported["steps"]] == [
        ("reserve", {"item": "lamp"}),
        ("echo", {"text": "ship for 2.50"}),
    ]
    assert exported["steps"][1]["result"] == {"value": "ship for 2.50"}
    assert [(it["topic"], it["value"]) for it in exported["messages"]] == [("go", "yes")]
    assert command("export", *place) == before


def test_finished_runs_are_described(journal: Path) -> None:
    async def main() -> None:
        async with opened(journal) as service:
            failed = await service.get_workflow("failed").describe()
            assert failed.state == "failed" and "refused" in (failed.message or "")
            steps = [(step.name, step.state) for step in failed.steps]
            assert steps == [("reserve", "completed"), ("undo reserve", "completed")]
            assert [(it.topic, it.is_delivered) for it in failed.messages] == [("go", True)]
            completed = service.list_workflows(workflow="order", state="completed")
            assert [it.id async for it in completed] == ["done"]

    asyncio.run(main())


@pytest.mark.parametrize("is_offline", [True, False], ids=["gc", "retention"])
def test_gc_keeps_all_records_of_open_runs(journal: Path, is_offline: bool) -> None:
    async def remove_finished() -> None:
        config = {"retention": {"finished_days": 1e-6, "retention_interval_seconds": 0.05}}
        stores = stored_runs.stores()
        async with service_on(str(journal), stores, workflows=WORKFLOWS, config=config) as service:

            async def is_removed() -> bool:
                return [await service.describe(id) for id in ("done", "done//0")] == [None, None]

            await until(is_removed, "the finished run is removed")

    if is_offline:
        gc = ("gc", "--older-than", "0s", "--journal", journal, "--json")
        planned, done = json.loads(command(*gc, "--dry-run")), json.loads(command(*gc))
        assert (done["removed"], done["kept"]) == (planned["old"], planned["kept"])
        left = json.loads(command("export", "--journal", journal, "--json"))
        owners = {it["coordination_id"].partition("//")[0] for it in left}
        assert owners == {id for id in RUNS if "//" not in id} - FINISHED
    else:
        asyncio.run(remove_finished())

    async def main() -> None:
        async with opened(journal) as service:
            for id in ("waits", "caught", "parent//1"):
                assert await service.send(id, "go", "yes")
            for id in ("waits", "caught", "parent"):
                assert (await outcome_of(service, id), CALLS.get(id, [])) == RUNS[id][1:]

    asyncio.run(main())
