"""Failed runs are grouped by cause, filtered, selected, and shown as repaired."""

from __future__ import annotations

import re
from datetime import datetime, timezone
from urllib.parse import quote

import pytest

from operating import console_runs as runs
from operating.console_client import Outline, console
from operating.console_service import running_service
from unanimity import CoordinationService, InvalidRequest, durable
from unanimity._operate.console.pages import overview as run_overview
from unanimity._operate.control import deployment
from waiting import eventually

HOSTILE = "<img src=x onerror=alert(1)> & 100%"
fixed: set[str] = set()


@durable.step(max_retries=0)
async def send(error: str) -> None:
    if error not in fixed:
        raise ValueError(error)


@durable.workflow
async def mail(error: str, password: str = "") -> None:
    await send(error)


@pytest.fixture
def site(tmp_path):
    fixed.clear()
    journal = tmp_path / "journal.db"
    with (
        running_service(journal, {}, workflows=[mail, runs.approval]) as running,
        console(journal) as ask,
    ):
        yield running, ask


def listed(page):
    return set(re.findall('name="run:(.*?)"', page.body))


def rerun(ask, form):
    job = dict(ask("/act/count-runs", {"bulk": "rerun", **form}).headers)["Location"].split("=")[1]
    assert ask("/act/confirm-job", {"job": job, "reason": "fixed"}).status == 303


def test_a_failure_is_open_until_its_rerun_and_repaired_when_the_last_rerun_completes(site):
    running, ask = site
    errors = {"a": "no user 'ann' (17)", "b": "no user 'bob' (4)", HOSTILE: HOSTILE}
    for id, error in errors.items():
        runs.start(running, mail, error, id=id, until="failed")
    runs.start(running, runs.approval, id="cancelled", until="waiting")
    running.run(running.service.get_workflow("cancelled").cancel())
    runs.wait_for_state(running, "cancelled", "failed")

    overview = ask("/")
    assert "<h1>3 runs failed<" in overview.body and "Failing stores" not in overview.body
    for page in map(Outline, (overview, ask("/workflows"))):
        assert HOSTILE in page.text and not page.bad
    common, _ = re.findall(r"cause=(\w+)", overview.body)
    assert listed(ask("/workflows", cause=common)) == {"a", "b"}

    group = {"workflow": "mail", "state": "failed", "cause": common}
    rerun(ask, group)
    eventually(lambda: len(listed(ask("/workflows", **group))) == 4)
    assert "<h1>3 runs failed<" in ask("/").body and "repaired" not in Outline(ask("/")).text
    fixed.update(errors.values())
    rerun(ask, group)
    eventually(lambda: "5 (4 repaired)" in Outline(ask("/")).text)
    assert "<h1>1 run failed<" in ask("/").body and ">repaired<" in ask("/run", id="a").body
    assert ask("/act/count-runs", {"bulk": "rerun", "selected": "yes"}).status == 409
    rerun(ask, {"selected": "yes", f"run:{quote(HOSTILE, safe='')}": "on"})
    eventually(lambda: "5 (5 repaired)" in Outline(ask("/")).text)
    assert "<h1>Everything is running normally<" in ask("/").body


def test_partial_counts_look_neither_exact_nor_healthy(site, monkeypatch):
    running, ask = site
    monkeypatch.setattr(run_overview, "_FAILURES_MAX", 2)
    monkeypatch.setattr(deployment, "COUNT_MAX", 2)
    for id in "abc":
        runs.start(running, mail, "bad", id=id, until="failed")
    assert "<h1>2+ runs failed<" in ask("/").body
    fixed.add("bad")
    rerun(ask, {"selected": "yes", "run:b": "on", "run:c": "on"})
    eventually(lambda: "2+ (2+ repaired)" in Outline(ask("/")).text)
    assert "<h1>No open failures among the latest 2 failed runs<" in ask("/").body


def test_a_workflow_is_not_paused_as_a_store(site):
    body = site[1]("/stores").body
    assert "workflow mail" in body and "/act/pause" not in body


def test_a_repair_ends_the_alert_without_a_restart(tmp_path):
    fixed.clear()
    journal, alerts = tmp_path / "j.db", {"evaluation_interval_seconds": 0.1, "minimum_samples": 2}
    with (
        running_service(journal, {}, workflows=[mail], alerts=alerts) as running,
        console(journal) as ask,
    ):
        for id in "ab":
            runs.start(running, mail, "bad", id=id, until="failed")
        eventually(lambda: "<h1>1 alert is firing, and 2 runs failed<" in ask("/").body)
        fixed.add("bad")
        rerun(ask, {"workflow": "mail", "state": "failed"})
        eventually(lambda: "<h1>Everything is running normally<" in ask("/").body)


def test_the_list_filters_by_time_and_shows_arguments_without_credentials(site):
    running, ask = site
    runs.start(running, mail, "early", "hunter2-hunter2", id="early", until="failed")
    between = datetime.now(timezone.utc).isoformat()
    running.run(running.service.start_workflow(durable.remote("other"), 7, size="A4", id="late"))
    assert listed(ask("/workflows", before=between)) == {"early"}
    assert listed(ask("/workflows", after=between)) == {"late"}
    assert ask("/workflows", after="soon").status == 400
    text = Outline(ask("/workflows")).text
    assert 'error="early", password="***"' in text and 'argument 1=7, size="A4"' in text
    assert '"**"' not in Outline(ask("/run", id="late")).text


async def test_starting_an_unknown_workflow_in_memory_names_the_journal():
    async with CoordinationService({}, journal="memory:", workflows=[]) as service:
        with pytest.raises(InvalidRequest, match=r'no other process .* journal="memory:"'):
            await service.start_workflow(mail, "x")
