"""The commands that change queues, rerun runs, and act on many runs."""

from __future__ import annotations

import asyncio
import json
import signal
from contextlib import redirect_stderr, redirect_stdout
from io import StringIO
from pathlib import Path
from typing import Any

import pytest

from bad_release import Incident, ids_in, reach
from bad_release import incident as incident
from operating.cli_journals import start, write_story
from unanimity import CoordinationService, durable
from unanimity._base.users import user_name
from unanimity._workflows.client import bulk_actions
from unanimity._workflows.worker.service_workflows import Workflows
from unanimity.cli import main
from waiting import until


async def command(incident: Incident, *words: str, code: int = 0) -> Any:
    with redirect_stdout(StringIO()) as out, redirect_stderr(StringIO()) as err:
        ended = await asyncio.to_thread(main, [*words, "--journal", incident.journal])
    said = out.getvalue() + err.getvalue()
    assert ended == code, said
    return json.loads(out.getvalue()) if "--json" in words else said


@pytest.mark.long
async def test_a_queue_is_paused_overridden_and_resumed(incident: Incident) -> None:
    incident.is_fixed = True
    async with incident.worker() as service:
        await until(service.queues)
    async with incident.without_worker():
        said = await command(incident, "queue", "pause", "model", "--reason", "it is down")
        assert f"paused by {user_name()}: it is down" in said
        assert "no queue 'modle'" in await command(incident, "queue", "pause", "modle", code=1)
    async with incident.worker() as service:
        await incident.start(service, incident.ingest, "queued", "a")
        limits = "--max-running", "2", "--max-starts", "9", "--per-seconds", "60"
        queue = await command(incident, "queue", "override", "model", *limits, "--json")
        assert (queue["max_running"], queue["max_starts"], queue["is_paused"]) == (2, 9, True)
        listed = await command(incident, "list", "--queues")
        assert "it is down; max_running=2, max_starts=9, per_seconds=60 by" in listed
        assert not incident.fetched
        await command(incident, "queue", "resume", "model")
        await reach(service, "completed", "a")
        queue = await command(incident, "queue", "clear-override", "model", "--json")
        assert (queue["max_running"], queue["is_overridden"]) == (50, False)


async def test_a_run_is_rerun_while_no_worker_is_running(incident: Incident) -> None:
    async with incident.worker() as service:
        await incident.start(service, incident.ingest, "failed", "a")
    async with incident.without_worker():
        plan = await command(incident, "rerun", "a", "--dry-run")
        assert "reused" in plan and "runs again" in plan
        plan = await command(incident, "rerun", "a", "--from-step=fetch", "--dry-run", "--json")
        assert [it["is_reused"] for it in plan["steps"]] == [False, False]
        assert await command(incident, "rerun", "a", "--id", "b") == "the rerun of a is b\n"
        assert await command(incident, "rerun", "a", "--json") == {"run_id": "a", "id": "b"}
        assert "has not finished" in await command(incident, "rerun", "b", code=1)
    incident.is_fixed = True
    async with incident.worker() as service:
        assert await service.get_workflow("b").result(30) == "a"
        assert incident.fetched == {"a": 1}
        assert (await command(incident, "show", "a", "--json"))["workflow"]["rerun_as"] == "b"
        shown = [line.split() for line in (await command(incident, "show", "b")).splitlines()]
        assert ["rerun", "of", "a"] in shown
        assert ["fetch", "completed", "reused"] in [line[:3] for line in shown]


@pytest.mark.long
async def test_bulk_actions_change_only_the_runs_that_match(incident: Incident) -> None:
    async with incident.worker() as service:
        await incident.start(service, incident.ingest, "failed", "a", "b", tenant="acme")
        await incident.start(service, incident.ingest, "failed", "c")
        await incident.start(service, incident.tally, "parked", "parked", "kept")
        await service.get_queue("model").pause()
        await incident.start(service, incident.ingest, "queued", "queued")
        incident.is_fixed = True
        later = await command(incident, "rerun-all", "--since", "2100-01-01", "--json")
        assert later["matched"] == 0
        said = await command(incident, "cancel-all", "--workflow=ingest", "--dry-run")
        assert said == "1 run matched: 1 would be cancelled\n"
        await command(incident, "cancel-all", "--state=queued", "--reason", "a duplicate")
        await reach(service, "failed", "queued")
        assert f"a duplicate ({user_name()}, " in await command(incident, "show", "queued")
        said = await command(incident, "retry-all", "--workflow", "tally")
        assert said == "2 runs matched: 2 retried\nunanimity: 2 runs match\n"
        await reach(service, "completed", "parked", "kept")
        rerun = "rerun-all", "--label", "tenant=acme"
        assert "b: the run 'b'" in await command(incident, *rerun, "--from-step=no", code=1)
        assert (await command(incident, *rerun, "--json"))["changed"] == 2
        assert len(await ids_in(service, "queued")) == 2


async def queue_runs(incident: Incident, *ids: str) -> None:
    async with incident.worker() as service:
        await service.get_queue("model").pause()
        await incident.start(service, incident.ingest, "queued", *ids)


@pytest.mark.long
async def test_cancelled_runs_leave_their_queue_while_no_worker_is_running(tmp_path: Path) -> None:
    incident = Incident(str(tmp_path / "journal.db"), None)
    await queue_runs(incident, "a", "b")
    await command(incident, "abort", "a", "--reason", "a duplicate")
    result = await command(incident, "cancel-all", "--workflow=ingest", "--json")
    assert (result["changed"], result["note"]) == (1, None)
    assert len(await command(incident, "list", "--runs", "--state=failed", "--json")) == 2
    assert "0 rerun, 2 skipped" in await command(incident, "rerun-all", "--workflow=ingest")
    assert "2 rerun" in await command(incident, "rerun-all", "--state=cancelled")


async def test_a_cancellation_reports_the_runs_that_are_still_queued(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def not_yet_read(*_: Any) -> bool:
        return True

    incident = Incident(str(tmp_path / "journal.db"), None)
    await queue_runs(incident, "a")
    monkeypatch.setattr(Workflows, "cancel", not_yet_read)
    monkeypatch.setattr(bulk_actions, "_LEAVE_SECONDS", 0, raising=False)
    assert "1 run is still queued" in await command(incident, "cancel-all", "--state=queued")


@pytest.mark.long
async def test_a_bulk_rerun_is_interrupted_and_repeated(incident: Incident) -> None:
    ids, words = [f"run-{it}" for it in range(250)], ("rerun-all", "--workflow", "ingest")
    async with incident.worker() as service:
        await incident.start(service, incident.ingest, "failed", *ids)

    def interrupt() -> None:
        with start(*words, "--journal", incident.journal) as process:
            assert process.stderr is not None
            assert process.stderr.readline() == "unanimity: 250 runs match\n"
            process.send_signal(signal.SIGINT)
            out, err = process.communicate(timeout=60)
        assert (process.returncode, out) == (130, "") and err.endswith("unanimity: interrupted\n")
        assert "Traceback" not in err

    async with incident.without_worker():
        await asyncio.to_thread(interrupt)
        result = await command(incident, *words, "--json")
        assert result["changed"] > 0 and result["changed"] + result["skipped"] == 250
    incident.is_fixed = True
    async with incident.worker() as service:
        described = [await service.get_workflow(id).describe() for id in ids]
        await reach(service, "completed", *(it.rerun_as for it in described))
        assert len([it async for it in service.list_workflows()]) == 500
    assert incident.fetched == dict.fromkeys(ids, 1)


@pytest.mark.long
async def test_an_interrupted_bulk_rerun_leaves_no_transaction_open(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    incident, start_run = Incident(str(tmp_path / "journal.db"), None), Workflows.start
    async with incident.worker() as service:
        await incident.start(service, incident.ingest, "failed", "a")

    async def interrupted_while_committing(*arguments: Any) -> Any:
        task.cancel()
        # Unless the action waits for its transaction, the service closes in the meantime.
        await asyncio.wait([task], timeout=0.5)
        return await start_run(*arguments)

    monkeypatch.setattr(Workflows, "start", interrupted_while_committing)
    async with CoordinationService({}, journal=incident.journal, workflows=[]) as service:
        task = asyncio.ensure_future(service.rerun_workflows("ingest"))
        await asyncio.wait([task])
        assert task.cancelled() and len(await ids_in(service, "queued")) == 1


@pytest.mark.long
async def test_a_command_takes_over_nothing_that_it_has_no_code_for(tmp_path: Path) -> None:
    journal = await asyncio.to_thread(write_story, tmp_path / "journal.db")
    incident = Incident(str(journal), None)
    async with incident.worker() as service:
        await incident.start(service, incident.ingest, "failed", "a")
        await incident.start(service, incident.tally, "parked", "b")

    async def owners() -> list[tuple[str, int]]:
        async with CoordinationService({}, journal=journal) as service:
            records = [await service.describe(id) for id in ("orphan", "parked", "b")]
        return [(it.owner, it.epoch) for it in records]

    before = await owners()
    assert "1 rerun" in await command(incident, "rerun-all", "--state", "failed")
    assert await owners() == before


@pytest.mark.parametrize(
    ("words", "code", "message"),
    [
        ("queue override model", 2, "queue override needs --max-running"),
        ("queue pause model --max-running 1", 2, "queue pause cannot be used with"),
        ("cancel-all", 2, "cancel-all needs a workflow, a state, labels or a time"),
        ("retry-all --state failed", 2, "state must be one of parked"),
        ("rerun-all --since yesterday", 2, "--since must be a time"),
        ("rerun-all --label tenant", 2, "NAME=VALUE"),
        ("cancel-all --label a=1 --label a=2", 2, "--label gives 'a' two values"),
        ("rerun-all --since 2030-01-02 --until 2030-01-01", 2, "is later than until"),
        ("queue override model --max-starts 3", 2, "both --max-starts and --per-seconds"),
        ("queue override model --max-starts 3 --per-seconds 0.0001", 2, "--per-seconds of"),
        ("rerun a", 1, "there is no journal"),
    ],
)
def test_invalid_commands_create_no_journal(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], words: str, code: int, message: str
) -> None:
    assert main([*words.split(), "--journal", str(tmp_path / "journal.db")]) == code
    assert message in capsys.readouterr().err and not list(tmp_path.iterdir())


async def test_commands_mask_the_credentials_of_a_run_and_resume_its_workflow(tmp_path) -> None:
    incident, waits = Incident(str(tmp_path / "journal.db"), None), asyncio.Event()

    @durable.step
    async def log_in(password: str) -> None:
        waits.set()

    @durable.workflow
    async def session(password: str) -> None:
        await log_in(password)
        await durable.receive("end")

    async with CoordinationService({}, journal=incident.journal, workflows=[session]) as service:
        await service.start_workflow(session, "topsecret9", id="run")
        await waits.wait()
        await command(incident, "pause", "workflow session", "--reason", "it fails")
        await command(incident, "resume", "workflow session")
        assert "--runs" in await command(incident, "list", "--label", "a=b", code=2)
        words = "resolve", "run//0", "commit", "--dry-run", "--reason", "it has worked"
        assert "is a step of" in await command(incident, *words, code=1)
        for words in (["list"], ["show", "run//0"], ["abort", "run", "--reason", "a test"]):
            shown = str(await command(incident, *words, "--json"))
            assert "***" in shown and "topsecret9" not in shown


async def test_a_rerun_takes_answers_and_asks_about_cleanup(tmp_path: Path) -> None:
    incident = Incident(str(tmp_path / "journal.db"), None)
    async with incident.worker() as service:
        await incident.start(service, incident.reworded, "failed", "a", "b")
    said = await command(incident, "rerun", "a", "--keep=note", "--allow=report")
    assert "report() cleaned up" in said
    assert "report() cleaned up" in await command(incident, "rerun", "b", code=1)
    said = await command(incident, "rerun-all", "--state=failed", "--allow=note", "--allow=report")
    assert "1 rerun, 1 skipped; report() cleaned up" in said
    incident.is_fixed = True
    async with incident.worker() as service:
        for id in "ab":
            again = await service.get_workflow(id).rerun()
            await again.result(30)
            assert (await again.describe()).steps[0].is_reused == (id == "a")
