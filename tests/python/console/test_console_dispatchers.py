"""Queues, schedules, generations and streams in the console and in notebooks."""

from __future__ import annotations

import html
import re
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import parse_qs, parse_qsl, urlsplit

import pytest

from operating.console_client import Outline, console
from operating.console_service import RunningService, running_service
from unanimity import durable, sync
from unanimity._operate.console.html.frame import PAGES
from unanimity._operate.console.pages import dispatchers
from unanimity.testing import memory_service
from waiting import until
from workflow_features import MARKUP, WORKFLOWS, fill


@pytest.fixture(scope="module")
def journal(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("filled") / "journal.db"


@pytest.fixture(scope="module")
def running(journal: Path) -> Iterator[RunningService]:
    with running_service(journal, {}, workflows=WORKFLOWS) as running:
        running.run(fill(running.service))
        yield running


@pytest.fixture
def ask(running: RunningService, journal: Path):
    with console(journal) as ask:
        yield ask


def test_the_workflows_tab_lists_queues_and_schedules_as_text(ask) -> None:
    page = Outline(ask("/workflows"))
    for text in ("100 per 1 min", MARKUP, "30 2 * * * (Asia/Tokyo)", "every 1 d", "paused"):
        assert text in page.text
    assert not page.bad and "img" not in page.elements and "deleted" not in page.text


def test_no_page_presents_a_queue_as_a_run_or_a_store(ask) -> None:
    for path, *_ in PAGES:
        assert not re.search(r"unanimity\.(queue|schedule|keys)", ask(path).body), path
    for path in ("/run", "/coordination"):
        assert ask(path, id="unanimity.queue/imports").status == 404


def test_many_schedules_are_paged(ask, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dispatchers, "_PREVIEW_ROWS", 1)
    monkeypatch.setattr(dispatchers, "_ROWS", 2)
    page, seen = ask("/workflows"), []
    while link := re.search(r'\?(show=schedules[^"]*)"[^>]*>(All schedules|Earlier)', page.body):
        page = ask("/workflows", **dict(parse_qsl(html.unescape(link[1]))))
        seen.append([id for id in (MARKUP, "daily") if id in Outline(page).text])
    assert seen == [[MARKUP], ["daily"]]


def test_the_page_of_a_run_shows_its_generation_streams_queue_and_joined_run(ask) -> None:
    chat = ask("/run", id="chat")
    assert "<dt>generation</dt><dd>2</dd><dt>streams</dt><dd>replies (2)</dd>" in chat.body
    assert '"last": "tea"' in Outline(chat).text
    assert "<dt>queue</dt><dd>imports</dd>" in ask("/run", id="second").body
    assert 'href="/run?id=late"' in ask("/run", id="early").body


def test_a_message_follows_a_run_that_joined_after_its_page_was_loaded(ask, running) -> None:
    form = {"id": "early", "topic": "note", "value": "1", "reason": "test", "by": "Ada"}
    assert ask("/act/send", form).status == 303
    late = running.run(running.service.get_workflow("late").describe())
    assert [it.topic for it in late.messages] == ["note"]


def test_notebooks_display_lists_as_tables_and_items_as_cards(running, journal: Path) -> None:
    service = running.service
    queues, schedules = running.run(service.queues()), running.run(service.schedules())
    for found, text in ((queues, "100 per 1 min"), (schedules, html.escape(MARKUP))):
        assert isinstance(found, list) and repr(found) == repr(list(found))
        assert "<table" in found._repr_html_()
        assert text in found._repr_html_() and text in found[0]._repr_html_()
        assert found.to_dict() == [it.to_dict() for it in found]
    assert "replies (2)" in running.run(service.get_workflow("chat").describe())._repr_html_()
    with sync.CoordinationService({}, journal=journal) as blocking:
        assert blocking.schedules().to_text() == schedules.to_text()


@durable.step(queue=durable.Queue("model", max_starts=1, per_seconds=86_400))
async def complete() -> None: ...


@durable.workflow
async def twice() -> None:
    await complete()
    await complete()


async def test_a_queued_step_is_described_with_its_queue() -> None:
    async with memory_service(workflows=[twice]) as service:
        run = await service.start_workflow(twice)

        async def is_queued() -> bool:
            found = await run.describe()
            states = [it.state for it in found.steps]
            return (states, found.queue) == (["completed", "queued"], "model")

        await until(is_queued)
        step = await service.describe((await run.describe()).steps[1].coordination_id)
        assert step.steps[0].state == "pending"


def test_a_schedule_is_changed_while_no_service_is_running(tmp_path: Path) -> None:
    journal, form = tmp_path / "journal.db", {"schedule": "a%20%25", "reason": "ticket 7"}

    @durable.workflow
    async def tidy() -> None: ...

    with running_service(journal, {}, workflows=[tidy]) as running:
        running.run(running.service.schedule(tidy, id="a %", cron="0 0 1 1 *"))
    with console(journal) as ask:
        assert ask("/act/pause-schedule", form).status == 303
        assert "Resume" in Outline(ask("/workflows")).text
        started = dict(ask("/act/run-schedule", form).headers)["Location"]
        assert ask("/act/run-schedule", {**form, "schedule": "unknown"}).status == 409
    with running_service(journal, {}, workflows=[tidy]) as running:
        run_id = parse_qs(urlsplit(started).query)["id"][0]
        assert running.run(running.service.get_workflow(run_id).result(30)) is None
