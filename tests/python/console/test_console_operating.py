"""The console changes queues, reruns runs, and acts on many runs."""

from __future__ import annotations

import asyncio
import html
import re
import threading
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl, urlsplit

import pytest

from bad_release import MARKUP, Incident, ids_in, reach
from bad_release import incident as incident
from operating.console_client import Outline, console
from operating.console_service import TOKEN, running_service
from operating.control_requests import get
from unanimity._operate.console.pages import jobs
from unanimity._workflows.client import bulk_actions
from waiting import until


class Tab:
    """Follows redirects, and submits the forms that the current page has."""

    def __init__(self, ask: Any) -> None:
        self._ask = ask

    async def open(self, url: str) -> str:
        self.url, parts = url, urlsplit(url)
        self.page = await asyncio.to_thread(self._ask, parts.path, **dict(parse_qsl(parts.query)))
        outline = Outline(self.page)
        assert not outline.bad and "<img src=x" not in self.page.body
        return outline.text

    async def press(self, words: str, **typed: str) -> str:
        forms = re.findall(r'<form method="post" action="([^"]+)">(.*?)</form>', self.page.body)
        [(path, form)] = [it for it in forms if f"<button>{words}" in it[1]]
        hidden = re.findall(r'type="hidden" name="(\w+)" value="([^"]*)"', form)
        fields = {name: html.unescape(value) for name, value in hidden}
        if 'name="reason"' in form:
            fields |= {"reason": MARKUP, "by": "Ada"}
        answer = await asyncio.to_thread(self._ask, path, {**fields, **typed})
        if answer.status != 303:
            return Outline(answer).text
        return await self.open(dict(answer.headers)["Location"])

    async def finish(self) -> str:
        """Wait for the job on the current page."""

        async def is_done() -> bool:
            await self.open(self.url)
            return "data-live" not in self.page.body

        await until(is_done)
        return Outline(self.page).text


@asynccontextmanager
async def tab_of(incident: Incident) -> AsyncIterator[Tab]:
    with ExitStack() as stack:
        yield Tab(await asyncio.to_thread(stack.enter_context, console(incident.journal)))


@pytest.mark.parametrize("has_worker", [True, pytest.param(False, marks=pytest.mark.long)])
async def test_a_queue_is_changed_with_a_name_and_a_reason(
    incident: Incident, has_worker: bool
) -> None:
    async with incident.worker() as service:
        await until(service.queues)
    running = incident.worker() if has_worker else incident.without_worker()
    async with running, tab_of(incident) as tab:
        await tab.open("/workflows")
        assert f"paused by Ada: {MARKUP}" in await tab.press("Pause")
        assert "must be an integer" in await tab.press("Override", max_running="1.5")
        assert "needs Max running, Max per key" in await tab.press("Override")
        assert "both Max starts and Per seconds" in await tab.press("Override", max_starts="3")
        assert "max_running=2 by Ada" in await tab.press("Override", max_running="2")
        assert "paused by" not in await tab.press("Resume")
        assert "by Ada" not in await tab.press("Clear override")


async def test_a_rerun_starts_after_its_plan_and_links_to_its_original(incident: Incident) -> None:
    async with incident.worker() as service:
        await incident.start(service, incident.ingest, "failed", "a")
    async with incident.without_worker(), tab_of(incident) as tab:
        await tab.open("/run?id=a")
        await tab.press("Plan a rerun", from_step="unknown")
        assert "cannot be run again" in await tab.finish() and "<button>" not in tab.page.body
        await tab.open("/run?id=a")
        await tab.press("Plan a rerun", new_id=MARKUP)
        assert "fetchstepreused" in await tab.finish()
        plan = tab.url
        assert "rerun as" not in await tab.open("/run?id=a")
        await tab.open(plan)
        assert "a rerun of a" in await tab.press("Start the rerun")
        rerun, original = tab.url, await tab.open("/run?id=a")
        assert f"rerun as {MARKUP}" in original and "Plan a rerun" not in original
    incident.is_fixed = True
    async with incident.worker() as service, tab_of(incident) as tab:
        await reach(service, "completed", MARKUP)
        await tab.open(rerun)
        assert tab.page.body.count('<span class="note">reused</span>') == 1
        assert "no longer has the action" in await tab.open(plan)


async def test_a_bulk_action_applies_to_the_runs_that_were_counted(incident: Incident) -> None:
    async with incident.worker() as service, tab_of(incident) as tab:
        await incident.start(service, incident.ingest, "failed", "a", "b", tenant="a%20b")
        await incident.start(service, incident.ingest, "failed", "c")
        await incident.start(service, incident.tally, "parked", "parked")
        await service.get_queue("model").pause()
        incident.is_fixed = True
        assert " all…" not in await tab.open("/workflows")
        assert "Cancel all" not in await tab.open("/workflows?state=failed")
        await tab.press("Rerun all", since="2100-01-01T00:00")
        assert "is later than until" in await tab.finish() and "<button>" not in tab.page.body
        await tab.open("/workflows?label=tenant%3Da%2520b")
        await tab.press("Rerun all")
        assert "2 would be rerun" in await tab.finish() and not await ids_in(service, "queued")
        await tab.press("Rerun 2 runs")
        assert "2 runs matched: 2 rerun" in await tab.finish()
        await tab.open("/workflows?state=open")
        await tab.press("Retry all")
        await tab.finish()
        await tab.press("Retry 1 run")
        await reach(service, "completed", "parked")
        await tab.open("/workflows?state=queued")
        await tab.press("Cancel all")
        await tab.finish()
        counted = await ids_in(service, "queued")
        await incident.start(service, incident.ingest, "queued", "later")
        await tab.press("Cancel 2 runs")
        await reach(service, "failed", *counted)
        assert "2 cancelled" in await tab.finish() and await ids_in(service, "queued") == {"later"}
        assert f"Adacancelled{MARKUP}" in await tab.open(f"/run?id={counted.pop()}")
        await tab.open("/workflows?state=failed")
        await tab.press("Rerun all", cancelled="on")
        assert "2 runs matched: 2 would be rerun" in await tab.finish()


async def test_a_failing_workflow_is_not_presented_as_a_store(incident: Incident) -> None:
    async with incident.worker() as service, tab_of(incident) as tab:
        await incident.start(service, incident.ingest, "failed", "a", "b", "c")
        text = await tab.open("/")
        assert "3 runs of ingest" in text and "Pause workflow" not in text
        assert "pause its queue" in await tab.open("/stores")


async def test_a_bulk_action_shows_its_progress_and_can_be_stopped(
    incident: Incident, monkeypatch: pytest.MonkeyPatch
) -> None:
    apply_to, is_held = bulk_actions._apply_to, threading.Event()

    async def held_after_one_page(runs: Any, act: Any, before: bulk_actions.BulkResult) -> Any:
        await until(lambda: not (before.changed and is_held.is_set()))
        return await apply_to(runs, act, before)

    monkeypatch.setattr(bulk_actions, "_apply_to", held_after_one_page)
    monkeypatch.setattr(bulk_actions, "_PAGE", 1)
    monkeypatch.setattr(jobs, "_WAIT_SECONDS", 0)
    async with incident.worker() as service, tab_of(incident) as tab:
        await incident.start(service, incident.ingest, "failed", "a", "b")
        await service.get_queue("model").pause()
        await tab.open("/workflows?workflow=ingest")
        await tab.press("Rerun all")
        await tab.finish()
        preview = tab.url
        is_held.set()
        await tab.press("Rerun 2 runs")
        job = tab.url

        async def shows_progress() -> bool:
            return "2 runs matched: 1 rerun" in await tab.open(job)

        await until(shows_progress)
        assert "In progress: Rerun all" in await tab.open("/workflows")
        await tab.open(job)
        await tab.press("Stop")
        assert "It was stopped" in await tab.finish()
        is_held.clear()
        await tab.open(preview)
        await tab.press("Rerun 2 runs")
        assert "1 rerun, 1 skipped" in await tab.finish()


def test_a_read_only_token_can_neither_preview_nor_act(tmp_path: Path) -> None:
    incident, token = Incident(str(tmp_path / "journal.db"), None), f"read-only: {TOKEN}"
    with running_service(
        incident.journal, {}, None, [incident.ingest], read_token=token
    ) as running:
        running.run(incident.start(running.service, incident.ingest, "failed", "a"))
        for path in ("/workflows", "/workflows?state=failed", "/run?id=a"):
            assert "/act/" in get(running.url + path, Authorization=f"Bearer {TOKEN}")[1]
            status, page = get(running.url + path, Authorization=f"Bearer {token}")
            assert status == 200 and "/act/" not in page
        for path in ("/act/pause-queue", "/act/plan-rerun", "/act/count-runs", "/api/begin_work"):
            assert get(running.url + path, b"", Authorization=f"Bearer {token}")[0] == 403


async def test_a_rerun_takes_answers_and_names_the_cleanup(incident: Incident) -> None:
    async with incident.worker() as service, tab_of(incident) as tab:
        await incident.start(service, incident.reworded, "failed", "a", "b")
        incident.is_fixed = True
        await tab.open("/run?id=a")
        await tab.press("Plan a rerun", keep="other, note", allow="report")
        assert "report() cleaned up" in await tab.finish()
        await tab.press("Start the rerun")
        await tab.open("/workflows?state=failed")
        await tab.press("Rerun all", allow="note, report")
        assert "report() cleaned up" in await tab.finish()
        await tab.press("Rerun 1 run")
        await tab.finish()
        for id in "ab":
            again = await service.get_workflow(id).rerun()
            await again.result(30)
            assert (await again.describe()).steps[0].is_reused == (id == "a")
