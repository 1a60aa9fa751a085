"""Queues, schedules, generations and streams on the command line."""

from __future__ import annotations

import asyncio
import logging
import re
import runpy
import signal
import sys
from pathlib import Path

import pytest

import forked
from operating.cli_process import run, run_json
from operating.console_client import Outline, console
from servers.journal_databases import journal_dsn
from servers.server_places import free_port
from suite import SUPPORT
from unanimity import CoordinationService, SqliteStore
from unanimity._engine import schedule_id
from unanimity._operate.console.html.frame import PAGES
from workflow_features import MARKUP, OPEN_RUNS, cancel_all, fill, new_service

QUEUE = "unanimity.queue/imports"
RESERVED = re.compile(r"unanimity\.(queue|schedule|keys)")


@pytest.fixture(scope="module")
def on(tmp_path_factory: pytest.TempPathFactory) -> tuple[str, str]:
    """The options for a filled journal that no service has open."""
    journal = str(tmp_path_factory.mktemp("filled") / "journal.db")

    async def write() -> None:
        async with new_service(journal) as service:
            await fill(service)

    asyncio.run(write())
    return "--journal", journal


def cells(*arguments: str) -> list[list[str]]:
    done = run(*arguments)
    assert done.returncode == 0, done.stderr
    return [re.split(r"\s{2,}", line.strip()) for line in done.stdout.splitlines()]


@pytest.mark.long
def test_queues_are_listed_with_their_loads_and_limits(on) -> None:
    row = ["imports", "2", "0", "-", "-", "1", "100 per 1 min", "-"]
    assert cells("list", "--queues", *on)[-1] == row
    [queue] = run_json("list", "--queues", *on)
    assert (queue["name"], queue["waiting"], queue["per_seconds"]) == ("imports", 2, 60)
    assert run_json("show", QUEUE, *on) == queue


def test_schedules_are_listed_without_deleted_ones(on) -> None:
    assert [row[:4] for row in cells("list", "--schedules", *on)[-2:]] == [
        [MARKUP, "tidy", "paused", "30 2 * * * (Asia/Tokyo)"],
        ["daily", "tidy", "active", "every 1 d"],
    ]
    assert [it["id"] for it in run_json("list", "--schedules", *on)] == [MARKUP, "daily"]
    cut = run("list", "--schedules", "--limit", "1", *on)
    assert "daily" not in cut.stdout and "showing 1 of 2 schedules" in cut.stderr
    assert ["schedule", "daily"] in cells("show", schedule_id("daily"), *on)


@pytest.mark.parametrize("other", ["--runs", "--state=queued"])
def test_options_that_do_not_apply_to_queues_are_rejected(on, other: str) -> None:
    assert run("list", "--queues", other, *on).returncode == 2


def test_queued_and_joined_runs_are_listed_and_checked(on) -> None:
    listed = run_json("list", "--runs", "--state", "queued", "--state", "joined", *on)
    assert {it["run"]: it["state"] for it in listed} == {
        **dict.fromkeys(("second", "urgent", "late"), "queued"),
        "early": "joined",
    }
    checked = run("check-workflows", "workflow_features:new_service", *on, cwd=SUPPORT)
    assert f"{len(OPEN_RUNS)} open runs, of which 0" in checked.stdout, checked


async def test_runs_are_checked_in_the_cluster_of_a_service(tmp_path: Path) -> None:
    node = f"'a', ['a=127.0.0.1:{free_port()}'], 300, 60, data_dir={str(tmp_path / 'a')!r}"
    (tmp_path / "shop.py").write_text(
        "from unanimity import CoordinationService, RaftConsensusService, durable\n"
        "@durable.workflow\n"
        "async def order(): await durable.receive('paid')\n"
        f"node = RaftConsensusService({node})\n"
        "service = CoordinationService({}, node, workflows=[order])\n"
    )
    shop = runpy.run_path(str(tmp_path / "shop.py"), run_name="shop")
    async with shop["node"], shop["service"] as service:
        await service.start_workflow(shop["order"])
        checked = await asyncio.to_thread(run, "check-workflows", "shop:service", cwd=tmp_path)
    assert "1 open run, of which 0" in checked.stdout, checked


def test_show_prints_the_generation_the_streams_the_queue_and_the_joined_run(on) -> None:
    chat = cells("show", "chat", *on)
    assert ["generation", "2"] in chat and ["streams", "replies (2)"] in chat
    assert ["arguments", '{"last": "tea"}'] in chat
    assert ["queue", "imports"] in cells("show", "second", *on)
    assert ["joined", "late"] in cells("show", "early", *on)
    assert not RESERVED.search(str(cells("show", "late", *on)))


def test_a_message_to_a_joined_run_reaches_the_run_that_it_joined(on) -> None:
    assert run_json("send", "early", "forwarded", *on) == {"sent": True}
    assert "forwarded" in [row[0] for row in cells("show", "late", *on)]


@pytest.mark.parametrize(
    "command", ["abort --reason=test", "resolve abort --reason=test", "send go"]
)
def test_commands_for_runs_reject_a_queue(on, command: str) -> None:
    verb, *more = command.split()
    done = run(verb, QUEUE, *more, *on)
    assert done.returncode == 1 and "not a run" in done.stderr, done


@pytest.mark.long
@pytest.mark.parametrize("ending", [pytest.param("close", marks=pytest.mark.long), "kill"])
@pytest.mark.parametrize("kind", ["file", pytest.param("postgres", marks=pytest.mark.long)])
async def test_queues_and_schedules_are_never_reported_as_open_work(
    tmp_path: Path, kind: str, ending: str, caplog: pytest.LogCaptureFixture, request
) -> None:
    journal = str(tmp_path / "journal.db")
    if kind == "postgres":
        postgres = request.getfixturevalue("postgres")
        journal = journal_dsn(postgres)
    if ending == "kill":
        program = [sys.executable, str(SUPPORT / "workflow_features.py"), journal]
        killed = await asyncio.to_thread(forked.run, program, check=False)
        assert killed.returncode == -signal.SIGKILL
    else:
        async with new_service(journal) as service:
            await fill(service)
            await cancel_all(service)
            caplog.clear()
    on = "--journal", journal
    states = run_json("status", *on)["states"]
    assert {state for state, count in states.items() if count} <= {"committed", "aborted"}
    assert run_json("backup", str(tmp_path / "backup"), *on)["open"] == []
    recover = f"recover --store files=files:{tmp_path / 'files'}"
    (tmp_path / "files").mkdir()
    for command in ("stuck --after 0", "doctor", recover, "top", "list --runs", "export"):
        done = run(*command.split(), *on)
        assert done.returncode == 0, done
        assert not re.search(r"unanimity\.(queue|schedule)|orphaned", done.stdout + done.stderr)
    with console(journal) as ask:
        for path, *_ in PAGES:
            assert not RESERVED.search(Outline(await asyncio.to_thread(ask, path)).text), path
    stores = {name: SqliteStore(tmp_path / f"{name}.db") for name in ("left", "right")}
    for workflows in (None, []):
        async with CoordinationService({}, journal=journal, workflows=workflows) as service:
            assert not RESERVED.search((await service.recover()).to_json())
            assert not await service.stuck(after_seconds=0)
    async with CoordinationService(stores, journal=journal, workflows=[]) as service:
        async with service.transaction() as tx:
            for store in stores.values():
                tx.on(store).execute("CREATE TABLE facts (id TEXT PRIMARY KEY)")
        assert (await service.compare(dict.fromkeys(stores, "facts.id"))).still_open == []
    assert [it.getMessage() for it in caplog.records if it.levelno >= logging.WARNING] == []
