"""Workflow runs in the console: the list, the page of a run, and its buttons."""

from __future__ import annotations

import html
import json
import re
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from datetime import datetime, timedelta, timezone
from pathlib import Path
from urllib.parse import parse_qsl, quote, urlencode, urlsplit

import pytest

from operating import console_runs as runs
from operating.console_client import Outline, console
from operating.console_runs import WORKFLOWS, result_of, start, wait_for_state
from operating.console_service import TOKEN, RunningService, running_service
from unanimity import durable
from unanimity._base.workflow_names import WORKFLOW_KEY
from unanimity._engine import DROPPED_ID, REGISTRY_ID
from unanimity._observe.history.records import CoordinationRecord, history_filter
from unanimity._operate.console.html.frame import PAGES
from unanimity._operate.console.pages import run_page, workflows
from unanimity._operate.control.service_reader import ServiceReader
from unanimity._runtime.http_server import Response
from unanimity._views.model import Lanes
from unanimity._views.svg import svg_of_picture
from unanimity.cli.journal import open_reader
from unanimity.stores import MemoryStore
from waiting import eventually

Ask = Callable[..., Response]
READ_TOKEN = "a token that can only read the console"


class KeepRedirects(urllib.request.HTTPRedirectHandler):
    def redirect_request(self, *_: object) -> None:
        return None


def served_by(running: RunningService, token: str = TOKEN) -> Ask:
    """Return a function that requests pages from a service's own console."""
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), KeepRedirects)

    def ask(path: str, form: dict[str, str] | None = None, **query: str) -> Response:
        body = None if form is None else urlencode(form).encode()
        url, headers = (
            f"{running.url}{path}?{urlencode(query)}",
            {"Authorization": f"Bearer {token}"},
        )
        try:
            response = opener.open(urllib.request.Request(url, body, headers), timeout=60)
        except urllib.error.HTTPError as error:
            response = error
        with response:
            return Response(response.status, response.read().decode())

    return ask


@pytest.fixture
def journal(tmp_path: Path) -> Path:
    return tmp_path / "journal.db"


@pytest.fixture
def running(journal: Path) -> Iterator[RunningService]:
    stores = {"stock": MemoryStore()}
    with running_service(journal, stores, workflows=WORKFLOWS, read_token=READ_TOKEN) as service:
        yield service


@pytest.fixture(
    params=[
        "its own service",
        pytest.param("another service", marks=pytest.mark.long),
        "the command",
    ]
)
def ask(request: pytest.FixtureRequest, running: RunningService, journal: Path) -> Iterator[Ask]:
    """The console of each kind of process."""
    with ExitStack() as stack:
        if request.param == "the command":
            yield stack.enter_context(console(journal))
        elif request.param == "another service":
            yield served_by(stack.enter_context(running_service(journal, {})))
        else:
            yield served_by(running)


def links(page: Response) -> list[str]:
    return [html.unescape(it) for it in re.findall(r'<a [^>]*?href="([^"]*)"', str(page.body))]


def follow(ask: Ask, link: str) -> Response:
    return ask(urlsplit(link).path, **dict(parse_qsl(urlsplit(link).query)))


def listed(page: Response) -> list[str]:
    """Return the ids of the runs that a page links to."""
    found = [urlsplit(link) for link in links(page)]
    return [dict(parse_qsl(link.query))["id"] for link in found if link.path == "/run"]


def forms(page: Response) -> dict[str, tuple[str, dict[str, str]]]:
    """Return the address and the hidden fields of each button."""
    pattern = r'<form method="post" action="(/act/[^"]*)">(.*?)<button>(.*?)</button>'
    return {
        words: (path, dict(re.findall(r'type="hidden" name="(\w+)" value="([^"]*)"', fields)))
        for path, fields, words in re.findall(pattern, str(page.body))
    }


def press(ask: Ask, page: Response, words: str, status: int = 303, **typed: str) -> str:
    path, hidden = forms(page)[words]
    response = ask(path, {**hidden, "reason": "ticket 7", "by": "Ada", **typed})
    assert response.status == status, Outline(response).text
    return Outline(response).text


def assert_audited(ask: Ask, id: str, did: str) -> None:
    for page in (ask("/run", id=id), ask("/operators")):
        assert Outline(page).text.count(f"Ada{did}ticket 7") == 1, Outline(page).text


# ---- the list ------------------------------------------------------------------------------------


def test_the_list_filters_and_pages_without_reading_histories(
    running: RunningService, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(workflows, "_ROWS", 3)
    known = []
    for number in range(12):
        name, state = ("batch", "completed") if number % 3 else ("approval", "waiting")
        label = f"a={number % 2} &"
        workflow = getattr(runs, name).options(labels={"team": label})
        id = f"https://example.org/{number}-?a=%20"
        start(running, workflow, 0 if number % 3 else "", id=id, until=state)
        known.insert(0, {"id": id, "workflow": name, "state": state, "label": f"team={label}"})
    monkeypatch.setattr(
        ServiceReader, "read_run", lambda _, id: {REGISTRY_ID: None, DROPPED_ID: None}[id]
    )
    ask = served_by(running)
    for chosen in (
        {},
        {"workflow": "batch"},
        {"workflow": "unknown"},
        {"state": "completed"},
        {"state": "orphaned"},
        {"label": "team=a=1 &"},
        {"workflow": "batch", "state": "completed", "label": "team=a=0 &"},
    ):
        pages = [ask("/workflows", **chosen)]
        while following := [link for link in links(pages[-1]) if "from=" in link]:
            pages.append(follow(ask, following[0]))
        wanted = [run["id"] for run in known if chosen.items() <= run.items()]
        assert [id for page in pages for id in listed(page)] == wanted, chosen
        assert len(pages) == max(1, -(-len(wanted) // 3)), chosen
    page = ask("/workflows", state="open")
    assert listed(page) == [run["id"] for run in known if run["workflow"] == "approval"][:3]
    assert "waits for a message 'review'" in Outline(page).text


def test_bad_queries_get_clear_errors(running: RunningService) -> None:
    ask = served_by(running)
    for query, words in (({"label": "team"}, "name=value"), ({"state": "x"}, "must be one of")):
        page = ask("/workflows", **query)
        assert page.status == 400 and words in Outline(page).text
    for cursor in ("x", "9" * 30 + "-a", "5-", "-a"):
        assert ask("/workflows", **{"from": cursor}).status == 200
    for id in ("unknown", "", "x" * 5000):
        assert ask("/run", id=id).status == 404, id


# ---- the page of a run ---------------------------------------------------------------------------


@pytest.mark.long
def test_every_page_describes_runs_as_runs_and_its_links_work(
    running: RunningService, ask: Ask
) -> None:
    start(running, runs.order, id="order-7", until="parked")
    start(running, runs.misspelled, False, id="typo", until="parked")
    start(running, runs.purchase, id="lamp", until="waiting")
    start(running, runs.batch, 2, id="done", until="completed")
    wait_for_state(running, "lamp//1", "waiting")
    pages = {path: ask(path) for path, _ in PAGES}
    pages |= {id: ask("/run", id=id) for id in ("order-7", "typo", "lamp", "lamp//1", "done")}
    for name, page in pages.items():
        # The search form offers the states of coordinations.
        text = re.sub(r"<select.*?</select>", "", str(page.body))
        assert page.status == 200 and "preparing" not in text and "e+09" not in text, name
    for link in {link for page in pages.values() for link in links(page) if link[0] == "/"}:
        assert follow(ask, link).status == 200, link
    everything = {"order-7", "typo", "lamp", "lamp//1", "done"}
    assert sorted(listed(pages["/workflows"])) == sorted(everything)
    assert set(listed(pages["/coordinations"])) == everything
    assert set(listed(pages["/stuck"])) == {"order-7", "typo"}
    assert "2 runs need an operator" in Outline(pages["/"]).text
    assert "0running" in Outline(pages["/"]).text
    waiting = {link for link in links(pages["/"]) if "state=waiting" in link}
    assert {id for link in waiting for id in listed(follow(ask, link))} == {"lamp", "lamp//1"}
    assert listed(pages["lamp"]) == ["lamp//1"] and listed(pages["lamp//1"]) == ["lamp"]
    assert listed(ask("/coordination", id="lamp//0")) == ["lamp"]
    assert "2 recorded errors" in Outline(pages["order-7"]).text
    assert listed(ask("/coordinations", q="TOO> heavy")) == ["order-7"]
    for page in (ask("/coordination", id="order-7//2"), ask("/coordinations", q="order-7//2")):
        assert "<h1>order-7</h1>" in str(page.body)
    assert ask("/coordination", id="order-7//9").status == 404


def test_the_steps_of_a_long_run_are_paged(
    running: RunningService, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(run_page, "_ROWS", 4)
    start(running, runs.batch, 10, id="long", until="completed")
    ask = served_by(running)
    pages = [ask("/run", id="long")]
    while following := [link for link in links(pages[0]) if "from=" in link]:
        pages.insert(0, follow(ask, following[0]))
    ids = [id for page in pages for id in re.findall(r">(long//\d+)<", str(page.body))]
    assert (len(pages), ids) == (3, [f"long//{number}" for number in range(10)])


def test_the_outline_of_a_run_is_marked_as_a_run(journal: Path) -> None:
    with running_service(journal, {}, workflows=WORKFLOWS) as running:
        start(running, runs.approval, id="new", until="waiting")
    with open_reader(str(journal)) as reader:
        (outline,) = reader.history(history_filter(None, None, None, None, 1, outline=True))
    record = CoordinationRecord.from_engine(outline)
    # Without a history, only the metadata shows that it is a run.
    assert list(record.metadata) == [WORKFLOW_KEY]
    assert record._run is not None and record._run["workflow"] == "approval"


def test_runs_with_one_cause_are_counted_as_runs(running: RunningService) -> None:
    for id in "ab":
        start(running, runs.misspelled, False, id=id, until="parked")
    for path in ("/", "/stuck"):
        assert "misspelled: 2 runs are waiting" in Outline(served_by(running)(path)).text


@pytest.mark.parametrize("minutes", [3, 47, 200, 1_500, 5_000, 20_000, 600_000])
def test_the_axis_of_a_long_timeline_has_round_labels(minutes: int) -> None:
    begin = datetime(2030, 1, 1, tzinfo=timezone.utc)
    svg = svg_of_picture(Lanes("", "", begin, begin + timedelta(minutes=minutes), []))
    labels = re.findall(r'text-anchor="middle"[^>]*>([^<]*)<', svg)
    assert 2 <= len(labels) <= 6, labels
    assert not [it for it in labels if re.search(r"\.|[1-9]\d* s", it)], labels


def test_user_text_stays_text(running: RunningService) -> None:
    text = """<script>alert(1)</script>"' onload=x %41 &amp;"""
    ask = served_by(running)
    start(running, runs.approval.options(labels={text: text}), text, id=text, until="waiting")
    page = ask("/run", id=text)
    press(ask, page, "Send a message", topic=text, value=json.dumps(text), reason=text, by=text)
    pages = [ask(path) for path, _ in PAGES]
    pages += [ask("/run", id=text), ask("/workflows", workflow=text, label=f"a={text}")]
    assert [Outline(page).bad for page in pages] == [[]] * len(pages)
    assert text in Outline(pages[-2]).text
    (message,) = running.run(running.service.get_workflow(text).describe()).messages
    assert message.topic == text


# ---- buttons -------------------------------------------------------------------------------------


@pytest.mark.parametrize("state", ["waiting", "asleep"])
def test_a_waiting_run_gets_a_message_or_is_ended(
    running: RunningService, ask: Ask, state: str
) -> None:
    if state == "asleep":
        runs.suspend_waiting_runs(running)
    runs.released.clear()
    for id in ("sent", "cancelled", "aborted"):
        start(running, runs.approval, id=id, until=state)
    value = {"ok": True, "text": "100%25 + é", "list": [1, 2.5, None], "$type": "x"}
    page = ask("/run", id="sent")
    press(ask, page, "Send a message", topic="review", value=json.dumps(value, indent=1))
    press(ask, ask("/run", id="cancelled"), "Cancel run")
    press(ask, ask("/run", id="aborted"), "Abort")
    assert result_of(running, "sent") == value
    for id in ("cancelled", "aborted"):
        with pytest.raises(durable.WorkflowCancelled, match="ticket 7"):
            result_of(running, id)
        assert_audited(ask, id, id)
    assert sorted(runs.released) == ["aborted", "cancelled"]
    assert_audited(ask, "sent", "sent a message: review")
    assert list(forms(ask("/run", id="sent"))) == ["Plan a rerun"]
    for words in ("Send a message", "Cancel run"):
        assert "has finished" in press(ask, page, words, 409, topic="review")


def test_parked_runs_are_retried_or_resolved(running: RunningService, ask: Ask) -> None:
    for id, where, words, result, did in (
        ("a", "/run", "Retry run", "shipped", "retried"),
        ("b", "/run", "Retry", "shipped", "retried: b//2"),
        ("c", "/stuck", "Retry", "shipped", "retried: c//2"),
        ("d", "/", "Done manually", None, "done manually: d//2"),
    ):
        start(running, runs.order, id=id, until="parked")
        runs.repaired.add(id)
        page = ask(where, id=id)
        press(ask, page, words)
        assert result_of(running, id) == result
        assert_audited(ask, id, did)
        press(ask, page, words, 409)
    for id in "ef":
        start(running, runs.order, id=id, until="parked")
        runs.repaired.add(id)
    press(ask, ask("/"), "Retry all 2")
    assert [result_of(running, id) for id in "ef"] == ["shipped"] * 2


def test_a_parked_step_is_given_up(running: RunningService, ask: Ask) -> None:
    start(running, runs.order, id="a", until="parked")
    press(ask, ask("/run", id="a"), "Give up")
    run = running.service.get_workflow("a")
    eventually(lambda: running.run(run.describe()).steps[2].state == "aborted")
    assert_audited(ask, "a", "abandoned: a//2")


def test_a_run_that_is_parked_after_its_pivot_can_only_be_retried(running: RunningService) -> None:
    ask = served_by(running)
    start(running, runs.misspelled, True, id="typo", until="parked")
    assert "Cancel run" not in {*forms(ask("/run", id="typo")), *forms(ask("/stuck"))}
    response = ask("/act/cancel-run", {"id": "typo", "reason": "why"})
    assert response.status == 409 and "after its pivot" in Outline(response).text
    runs.repaired.add("typo")
    press(ask, ask("/stuck"), "Retry run")
    assert result_of(running, "typo") == "repaired"


def test_the_next_service_carries_out_what_was_done_without_one(journal: Path) -> None:
    with running_service(journal, {}, workflows=WORKFLOWS) as running:
        for id in ("sent", "cancelled"):
            start(running, runs.approval, id=id, until="waiting")
        for id in ("run", "step", "manual"):
            start(running, runs.order, id=id, until="parked")
            runs.repaired.add(id)
    with console(journal) as ask:
        press(ask, ask("/run", id="sent"), "Send a message", topic="review", value="")
        press(ask, ask("/run", id="cancelled"), "Cancel run")
        press(ask, ask("/run", id="run"), "Retry run")
        press(ask, ask("/run", id="step"), "Retry")
        press(ask, ask("/run", id="manual"), "Done manually")
        assert_audited(ask, "run", "retried")
        assert "Cancel run" not in forms(ask("/run", id="cancelled"))
    with running_service(journal, {}, workflows=WORKFLOWS) as running:
        results = [result_of(running, id) for id in ("sent", "run", "step", "manual")]
        assert results == [None, "shipped", "shipped", None]
        with pytest.raises(durable.WorkflowCancelled):
            result_of(running, "cancelled")


def test_a_rejected_request_sends_nothing(running: RunningService) -> None:
    ask, reader = served_by(running), served_by(running, READ_TOKEN)
    start(running, runs.approval, id="a", until="waiting")
    page = ask("/run", id="a")
    for typed, status, words in (
        ({"value": "yes"}, 400, "not valid JSON: Expecting value at line 1, column 1"),
        ({"value": "[NaN]"}, 400, "NaN is not a finite number"),
        ({"value": "1e999"}, 400, "1e999 is not a finite number"),
        ({"value": '{"a": 1, "a": 2}'}, 400, "appears twice"),
        ({"value": "[" * 100_000}, 400, "The value is"),
        ({"value": "[" * 500 + "]" * 500}, 409, "nested"),
        ({"topic": " "}, 400, "The topic is empty"),
        ({"topic": "unanimity.cancel"}, 400, "is reserved"),
        ({"reason": " "}, 400, "A reason is required"),
        ({"id": quote("no such run")}, 409, "has no run no such run"),
    ):
        assert words in press(ask, page, "Send a message", status, **{"topic": "review", **typed})
    response = ask("/act/retry-run", {"id": "a", "reason": "why"})
    assert response.status == 409 and "no longer parked" in Outline(response).text
    assert forms(reader("/run", id="a")) == {}
    for words in ("Send a message", "Cancel run"):
        press(reader, page, words, 403, topic="review")
    assert running.run(running.service.get_workflow("a").describe()).messages == ()
