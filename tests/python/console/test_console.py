"""The console's pages and buttons, and its escaping of hostile text."""

from __future__ import annotations

import asyncio
import json
import re
import signal
import urllib.request
from collections.abc import Callable
from datetime import datetime, timedelta, timezone
from http.cookiejar import CookieJar
from pathlib import Path
from urllib.parse import quote

import pytest

from ledger import Ledger
from operating.cli_journals import copy_coordination, start, write_story
from operating.console_client import Outline, console
from operating.hostile_views import TEXTS
from servers import browser
from unanimity import (
    CoordinationRequest,
    CoordinationService,
    CoordinationType,
    OperationRequest,
    Participant,
    Permanent,
    PrepareResult,
    Saga,
)
from unanimity._operate.console.html.frame import PAGES
from unanimity._operate.console.pages.locks import _root_holder
from unanimity._runtime.http_server import Response

Ask = Callable[..., Response]


@pytest.fixture(scope="module")
def story(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return write_story(tmp_path_factory.mktemp("story") / "journal.db")


def test_every_page_shows_the_story(story: Path) -> None:
    with console(story) as ask:
        text = {path: Outline(ask(path)).text for path, _ in PAGES}
        assert "2 coordinations need an operator" in text["/"]
        assert all(words in text["/stuck"] for words in ("bank is closed", "disk on fire"))
        assert "committed" in text["/speed"]
        found = Outline(ask("/coordinations", state="aborted")).text
        assert "no room" in found and "disk on fire" not in found
        assert "contrary" in Outline(ask("/coordinations", q="ontrar")).text
        shown = Outline(ask("/coordination", id="good"))
        assert {"img", "table", "dl"} <= shown.elements and "form" not in shown.elements
        assert ask("/coordination", id="nobody").status == 404
        assert ask("/nothing").status == 404


def test_a_button_does_what_it_says_with_its_reason(tmp_path: Path) -> None:
    journal = write_story(tmp_path / "journal.db")
    with console(journal) as ask:
        form = {"id": "contrary", "outcome": "commit", "reason": ""}
        assert ask("/act/resolve", form).status == 400
        done = ask("/act/resolve", {**form, "reason": "repaired by hand"})
        assert done.status == 303
        [(name, location)] = done.headers
        path, _, told = location.partition("&done=")
        assert (name, path) == ("Location", "/coordination?id=contrary")
        assert (
            "The decision was recorded"
            in Outline(ask("/coordination", id="contrary", done=told)).text
        )
        assert "The decision was recorded" not in Outline(ask("/coordination", id="contrary")).text
        assert "repaired by hand" in Outline(ask("/coordination", id="contrary")).text
        redrive = {"id": "parked", "operation": quote("parked:0"), "reason": "it has opened"}
        assert ask("/act/redrive", redrive).status == 303
        assert "retried: it has opened" in ask("/coordination", id="parked").body
        again = ask("/act/redrive", redrive)
        assert again.status == 409 and "no longer parked" in Outline(again).text
        assert "bank is closed" not in Outline(ask("/stuck")).text


def test_all_parked_steps_of_a_store_have_one_button(tmp_path: Path) -> None:
    bank = Participant("bank")

    @bank.operation("charge")
    async def charge(request: object) -> None:
        raise Permanent("the bank is closed")

    async def park() -> None:
        async with CoordinationService({"bank": bank}, journal=tmp_path / "journal.db") as service:
            kind, operation = CoordinationType.EVENTUAL_CONSISTENCY, {"store": "bank"}
            for name in ("a", "b", "c"):
                steps = [{**operation, "type": "charge"}]
                asked = CoordinationRequest(name, kind, ["bank"], steps, 30, "eventual")
                await service.coordinate_transaction(asked)
            while len(await service.dead_letters()) < 3:
                await asyncio.sleep(0.01)

    asyncio.run(park())
    with console(tmp_path / "journal.db") as ask:
        assert "&#x27;charge&#x27; on bank failed: 3 steps are parked" in ask("/stuck").body
        assert "Retry all 3" in ask("/stuck").body
        again = {"store": "bank", "reason": "it has opened"}
        assert ask("/act/redrive-all", again).status == 303
        assert "are parked" not in ask("/stuck").body
        # Pressing the button again shows a notice instead of an error.
        late = ask("/act/redrive-all", again)
        assert late.status == 303
        told = dict(late.headers)["Location"].partition("done=")[2]
        assert "There was nothing left to retry" in Outline(ask("/", done=told)).text


def test_a_retried_step_is_not_stuck_and_ends_with_its_decision(tmp_path: Path) -> None:
    bank, is_open, goes_on = Participant("bank"), False, asyncio.Event()

    @bank.operation("charge")
    async def charge(request: object) -> None:
        if not is_open:
            raise Permanent("the bank is closed")
        await goes_on.wait()

    async def run() -> None:
        nonlocal is_open
        async with CoordinationService({"bank": bank}, journal=tmp_path / "journal.db") as service:
            kind, step = CoordinationType.EVENTUAL_CONSISTENCY, {"store": "bank", "type": "charge"}
            asked = CoordinationRequest("trip", kind, ["bank"], [step], 1, "eventual")
            await service.coordinate_transaction(asked)
            while not await service.dead_letters():
                await asyncio.sleep(0.01)
            # Its timeout passes while it is parked.
            began = (await service.history())[0].created_at
            while datetime.now(timezone.utc) - began < timedelta(seconds=1.1):
                await asyncio.sleep(0.01)
            is_open = True
            assert await service.redrive_all(reason="it has opened") == 1
            assert await service.stuck() == []
            goes_on.set()
            await service.wait_for("trip", 30)
            record = await service.describe("trip")
            assert record is not None
            text = record.to_text()
            assert "no decision yet" not in text and "decision: commit" in text

    asyncio.run(run())


def test_a_page_that_has_not_counted_all_says_so(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("unanimity._operate.console.pages.open_work._OPEN_MAX", 100)
    journal = write_story(tmp_path / "journal.db")
    copy_coordination(journal, "parked", 150)
    with console(journal) as ask:
        overview, stuck = (Outline(ask(path)).text for path in ("/", "/stuck"))
        for text in (overview, stuck):
            assert "Only the latest 100 open coordinations are counted here." in text
        assert re.search(r"1\d{2}\+ coordinations need an operator", overview)
        assert re.search(r"1\d{2}\+ stuck", stuck)
        assert "Retry all" in overview


def test_everybody_in_a_long_queue_waits_for_the_holder_at_its_end() -> None:
    count = 100_000
    waits = {f"w{number}": [f"w{number + 1}"] for number in range(count)}
    deadlock = {"ann": ["bob"], "bob": ["ann"], "cem": ["bob"]}
    way_out = {"dan": ["eva"], "eva": ["dan", "fay"]}
    ends: dict[str, str | None] = {}
    waits |= deadlock | way_out
    found = {waiter: _root_holder(waiter, waits, ends) for waiter in waits}
    assert {found.pop(name) for name in deadlock} == {None}
    assert {found.pop(name) for name in way_out} == {"fay"}
    assert set(found.values()) == {f"w{count}"}


def test_a_parked_undo_can_only_be_done_by_hand(tmp_path: Path) -> None:
    journal, flights = tmp_path / "journal.db", Participant("flights")

    def refuse(request: OperationRequest) -> None:
        raise Permanent("the airline says no")

    flights.operation("book")(lambda request: 1).compensation(refuse)
    flights.operation("pay")(refuse)

    async def run() -> None:
        async with CoordinationService({"flights": flights}, journal=str(journal)) as service:
            saga = Saga("trip")
            saga.step("flights", "book", {})
            saga.step("flights", "pay", {}, compensation=None)
            assert (await saga.run(service)).final_state.value == "failed"

    asyncio.run(run())
    with console(journal) as ask:
        page = str(ask("/coordination", id="trip").body)
        forms = re.findall(r'action="/act/resolve">(.*?)</form>', page, re.DOTALL)
        [fields] = [dict(re.findall(r'name="(\w+)" value="([^"]*)"', form)) for form in forms]
        assert fields == {"id": "trip", "outcome": "abort"}
        assert ask("/act/resolve", {**fields, "reason": "cancelled by phone"}).status == 303
        assert "trip:0 compensated" in Outline(ask("/coordination", id="trip")).text


def test_a_list_is_read_page_by_page_without_gaps(tmp_path: Path) -> None:
    async def fill() -> None:
        stores = {"left": Ledger("left")}
        async with CoordinationService(stores, journal=tmp_path / "journal.db") as service:
            asked = [_request(f"many-{number}", "left") for number in range(120)]
            await asyncio.gather(*map(service.coordinate_transaction, asked))

    asyncio.run(fill())
    with console(tmp_path / "journal.db") as ask:
        seen: list[str] = []
        page = ask("/coordinations")
        while True:
            assert isinstance(page.body, str)
            seen += re.findall(r">(many-\d+)</a>", page.body)
            more = re.search(r'href="/coordinations\?from=([\d-]+)"[^>]*rel="next"', page.body)
            if more is None:
                break
            page = ask("/coordinations", **{"from": more[1]})
    assert len(seen) == 120 and len(set(seen)) == 120


def _request(name: str, store: str, value: object = 1) -> CoordinationRequest:
    operation = {"store": store, "type": "put", "key": "k", "value": value}
    kind = CoordinationType.TWO_PHASE_COMMIT
    return CoordinationRequest(name, kind, [store], [operation], 30, "session", {"note": value})


@pytest.mark.parametrize(
    "in_browser", [False, pytest.param(True, marks=pytest.mark.long("browsers"))]
)
def test_hostile_texts_stay_texts_in_every_page(in_browser: bool, tmp_path: Path) -> None:
    names = {}

    async def fill() -> None:
        left = Ledger("left")
        async with CoordinationService({"left": left}, journal=tmp_path / "journal.db") as service:
            for name, text in TEXTS.items():
                # Ids and values must be valid UTF-8, and ids have a length limit.
                whole = text.encode("utf-8", "replace").decode()
                names[name] = whole.replace("\0", "")[:100]
                left.answer = PrepareResult("left", "ABORT", whole)
                await service.coordinate_transaction(_request(names[name], "left", whole))

    asyncio.run(fill())
    with console(tmp_path / "journal.db") as ask:
        pages = [ask(path) for path, _ in PAGES]
        for name in names.values():
            pages += [ask("/coordination", id=name), ask("/coordinations", q=name, store=name)]
            pages.append(ask("/act/abort", {"id": quote(name), "reason": name}))
    for page in pages:
        assert Outline(page).bad == []
    if not in_browser:
        return
    bodies = "".join(str(page.body).partition("<body>")[2] for page in pages)
    (tmp_path / "all.html").write_text(f"<!doctype html><html><body>{bodies}", encoding="utf-8")
    (tmp_path / "profile").mkdir()
    shown = browser.loaded(tmp_path / "all.html", tmp_path / "profile")
    assert "data-ran" not in shown.partition("<body")[0], "something of a text has run"


def test_the_command_serves_the_console_at_the_printed_url(story: Path) -> None:
    with start("console", "--journal", str(story), "--json") as process:
        try:
            assert process.stdout is not None
            lines = iter(process.stdout.readline, "")
            url = json.loads("".join(line for line in (next(lines) for _ in range(3))))["url"]
            cookies = urllib.request.HTTPCookieProcessor(CookieJar())
            opener = urllib.request.build_opener(cookies)
            opener.open(url, timeout=30).close()
            home, _, _ = url.partition("enter?")
            with opener.open(home, timeout=30) as page:
                assert "2 coordinations need an operator" in page.read().decode()
        finally:
            process.send_signal(signal.SIGINT)
        assert process.wait(60) == 0
