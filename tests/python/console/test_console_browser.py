"""The console in a real browser, using every form and button as a person would."""

from __future__ import annotations

import asyncio
import re
import ssl
import threading
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import TYPE_CHECKING, TypeVar
from urllib.parse import quote

import pytest
import trustme

from ledger import Ledger, request
from operating import console_runs as runs
from operating.console_service import TOKEN, RunningService, TlsProxy, running_service
from operating.control_requests import get
from servers.browser import open_browser
from unanimity import (
    CommitResult,
    CoordinationRequest,
    CoordinationType,
    LocalLockManager,
    LockType,
    Participant,
    Permanent,
    Saga,
    durable,
)
from waiting import eventually

if TYPE_CHECKING:
    from playwright.sync_api import Browser, Locator, Page

Answer = TypeVar("Answer")

pytestmark = pytest.mark.long("browsers")


@pytest.fixture(scope="module")
def chromium() -> Iterator[Browser]:
    with open_browser() as browser:
        yield browser


@pytest.fixture
def page(chromium: Browser) -> Iterator[Page]:
    """A new tab without cookies."""
    context = chromium.new_context(ignore_https_errors=True)
    context.set_default_timeout(60_000)
    yield context.new_page()
    context.close()


class Bank:
    """A participant whose operations fail until `is_open`."""

    def __init__(self) -> None:
        self.is_open = False
        self.participant = Participant("bank")

        @self.participant.operation("charge")
        async def charge(request: object) -> dict[str, bool]:
            if not self.is_open:
                raise RuntimeError("the bank is closed")
            return {"charged": True}


def charge(name: str) -> CoordinationRequest:
    operation = {"store": "bank", "type": "charge", "max_retries": 0, "amount": 42}
    kind = CoordinationType.EVENTUAL_CONSISTENCY
    return CoordinationRequest(name, kind, ["bank"], [operation], 30, "eventual", {})


def park(running: RunningService, *names: str) -> None:
    """Start coordinations whose step is parked immediately."""
    for name in names:
        running.run(running.service.coordinate_transaction(charge(name)))
    eventually(lambda: len(running.run(running.service.dead_letters())) >= len(names))


def log_in(page: Page, url: str, token: str = TOKEN) -> None:
    page.goto(f"{url}/enter?token={quote(token)}")
    page.wait_for_url("**/at/**")


def press(
    page: Page | Locator, words: str, reason: str | None = "it is mended", name: str = "Ada"
) -> None:
    """Open the form of a button, fill it in, and press the button in it."""
    form = page.locator(f'details:has(> summary:has-text("{words}"))').first
    form.locator("summary").click()
    if reason is not None:
        form.get_by_label("Reason").fill(reason)
    if not form.get_by_label("Your name").input_value():
        form.get_by_label("Your name").fill(name)
    form.get_by_role("button", name=words).click()


def is_at(page: Page, path: str) -> None:
    """Wait until the browser is at this page."""
    page.wait_for_url(re.compile(rf"/at/[0-9a-f]+{re.escape(path)}$"))


# ---- logging in ----------------------------------------------------------------------------------


def test_a_login_by_form_leads_to_the_page_that_was_asked_for(page: Page, tmp_path: Path) -> None:
    bank = Bank()
    with running_service(tmp_path / "journal.db", {"bank": bank.participant}) as running:
        park(running, "trip")
        page.goto(f"{running.url}/coordination?id=trip")
        page.get_by_label("Token").fill("not the token")
        page.get_by_role("button", name="Log in").click()
        page.get_by_text("The token is incorrect").wait_for()
        page.get_by_label("Token").fill(TOKEN)
        page.get_by_role("button", name="Log in").click()
        is_at(page, "/coordination?id=trip")
        bank.is_open = True
        press(page, "Retry", "the bank has opened")
        page.get_by_text("the bank has opened").first.wait_for()
        assert running.run(running.service.wait_for("trip", 30)).success


@pytest.mark.parametrize("keeps_host", [True, False])
def test_a_proxy_that_ends_tls_changes_nothing(
    page: Page, tmp_path: Path, keeps_host: bool
) -> None:
    bank, authority = Bank(), trustme.CA()
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    authority.issue_cert("localhost").configure_cert(context)
    with running_service(tmp_path / "journal.db", {"bank": bank.participant}) as running:
        proxy = TlsProxy(running.url, context, keeps_host=keeps_host)
        url = f"https://localhost:{running.run(proxy.listen())}"
        park(running, "trip")
        bank.is_open = True
        page.goto(url)
        page.get_by_label("Token").fill(TOKEN)
        page.get_by_role("button", name="Log in").click()
        is_at(page, "/")
        press(page, "Retry")
        is_at(page, "/coordination?id=trip")
        assert running.run(running.service.wait_for("trip", 30)).success
        running.run(proxy.close())


def test_a_session_belongs_to_one_console_and_its_cookie_changes_nothing(
    page: Page, tmp_path: Path
) -> None:
    other, seen = "another token of some length", list[str]()

    class Web(BaseHTTPRequestHandler):
        """Another web server on the same host."""

        def do_GET(self) -> None:
            seen.append(self.headers.get("Cookie", ""))
            self.send_response(200)
            self.end_headers()

        def log_message(self, *_: object) -> None:
            """Print nothing."""

    bank = Bank()
    with (
        running_service(tmp_path / "one.db", {"bank": bank.participant}) as one,
        running_service(tmp_path / "two.db", {"left": Ledger("left")}, token=other) as two,
        HTTPServer(("127.0.0.1", 0), Web) as web,
    ):
        park(one, "trip")
        log_in(page, one.url)
        log_in(page, two.url, other)
        for running in (one, two):
            page.goto(running.url)
            is_at(page, "/")
        threading.Thread(target=web.handle_request).start()
        page.goto(f"http://127.0.0.1:{web.server_port}/coordinations")
        assert seen == [""]
        cookies = {one["name"]: one for one in page.context.cookies()}
        assert len(cookies) == 2
        page.goto(one.url)
        name = f"unanimity_{page.url.rstrip('/').rpartition('/')[2]}"
        headers = {"Cookie": f"{name}={cookies[name]['value']}", "Origin": one.url}
        assert get(page.url, **headers)[0] == 200
        form = b"id=trip&operation=trip%253A0&reason=open&by=x"
        assert get(f"{page.url}act/redrive", form, **headers)[0] == 401
        assert one.run(one.service.dead_letters())


def test_a_token_may_only_read(page: Page, tmp_path: Path) -> None:
    reading = "a token that only reads"
    bank = Bank()
    with running_service(
        tmp_path / "journal.db", {"bank": bank.participant}, read_token=reading
    ) as running:
        park(running, "trip")
        log_in(page, running.url, reading)
        page.get_by_text("the bank is closed").first.wait_for()
        for path in ("", "stuck", "operators", "stores", "coordination?id=trip"):
            page.goto(f"{page.url.partition('/at/')[0]}/{path}")
            page.get_by_role("heading", level=1).wait_for()
            assert page.locator("form[action*='/act/']").count() == 0, path
        mine = {"Authorization": f"Bearer {reading}"}
        form = b"id=trip&operation=trip%253A0&reason=open"
        assert get(f"{running.url}/act/redrive", form, **mine)[0] == 403
        assert get(f"{running.url}/api/abort", b'{"id":"trip","reason":"x"}', **mine)[0] == 403
        assert get(f"{running.url}/api/dead_letters", b"{}", **mine)[0] == 200


# ---- the buttons ---------------------------------------------------------------------------------


def test_three_incidents_are_resolved_by_clicking(page: Page, tmp_path: Path) -> None:
    payments, bank, locks = Participant("payments"), Bank(), LocalLockManager()
    is_refusing = True

    @payments.operation("pay")
    async def pay(request: object) -> None:
        if is_refusing:
            raise Permanent("402, the account is suspended")

    stores = {"payments": payments, "bank": bank.participant, "stock": Ledger("stock")}

    async def order(number: int) -> bool:
        saga = Saga(f"order-{number}")
        saga.step("payments", "pay", {"amount": number}, compensation=None)
        return (await saga.run(running.service)).success

    with running_service(tmp_path / "journal.db", stores, lock_manager=locks) as running:
        for number in range(5):
            assert not running.run(order(number))
        park(running, "refund")
        running.run(locks.acquire_lock("stock/lamp", LockType.EXCLUSIVE, "import", 30))
        sales = [
            running.start(running.service.coordinate_transaction(sale(f"sale-{number}")))
            for number in range(6)
        ]
        log_in(page, running.url)
        title = (
            "payments is failing, 6 requests are waiting for a lock, "
            "1 coordination needs an operator"
        )
        # The page refreshes automatically.
        page.get_by_role("heading", name=title).wait_for()
        assert page.get_by_text("402, the account is suspended").first.is_visible()

        press(page, "Pause payments", "the provider looks into it")
        is_at(page, "/stores")
        refused = running.run(running.service.coordinate_transaction(payment("order-9")))
        assert refused.code == "store.paused"
        is_refusing = False
        press(page, "Resume payments", "the account is open")
        page.get_by_text("payments was resumed").wait_for()
        is_at(page, "/stores")
        eventually(lambda: running.run(order(10)))

        page.get_by_role("link", name="Overview").click()
        press(page, "Release its locks", "the import has crashed")
        is_at(page, "/waits")
        page.get_by_text("1 lock released").wait_for()
        assert all(sold.result(60).success for sold in sales)

        page.get_by_role("link", name="Overview").click()
        bank.is_open = True
        press(page, "Retry", "the bank has opened")
        is_at(page, "/coordination?id=refund")
        assert running.run(running.service.wait_for("refund", 30)).success
        page.reload()
        told = page.locator("section", has=page.get_by_role("heading", name="Operators"))
        assert re.search(r"Z\s+Ada\s+retried: refund:0\s+the bank has opened", told.inner_text()), (
            told.inner_text()
        )


def test_operators_see_what_others_did_and_do_not_undo_it(page: Page, tmp_path: Path) -> None:
    locks = LocalLockManager()
    stores = {"stock": Ledger("stock")}
    with running_service(tmp_path / "journal.db", stores, lock_manager=locks) as running:
        running.run(locks.acquire_lock("stock/lamp", LockType.EXCLUSIVE, "import", 30))
        log_in(page, running.url)
        other = page.context.new_page()
        # A hidden tab does not refresh, so it keeps the outdated button.
        other.add_init_script("Object.defineProperty(document, 'hidden', {value: true})")
        for tab in (page, other):
            tab.goto(running.url)
            tab.get_by_role("link", name="Stores").click()
            tab.locator("summary", has_text="Pause stock").wait_for()
        press(page, "Pause stock", "we count it")
        page.get_by_text("stock is paused").first.wait_for()
        press(other, "Pause stock", "I count it too")
        other.get_by_text("already paused by Ada: we count it").wait_for()
        other.close()

        page.get_by_role("link", name="Locks").click()
        press(page.locator("tr", has_text="stock/lamp"), "Release its locks", "it has crashed")
        page.get_by_text("1 lock released").wait_for()
        page.get_by_role("link", name="Stores").click()
        press(page, "Resume stock", "it is counted")
        page.get_by_text("stock was resumed").wait_for()
        page.get_by_role("link", name="Operators").click()
        rows = page.locator("tbody tr").all_inner_texts()
        assert [row.split("\t")[1:4] for row in rows] == [
            ["Ada", "resumed stock", "it is counted"],
            ["Ada", "released 1 lock of import", "it has crashed"],
            ["Ada", "paused stock", "we count it"],
        ]

        page.get_by_role("button", name="Log out").click()
        page.get_by_text("You are logged out").wait_for()
        page.goto(running.url)
        page.get_by_label("Token").wait_for()


def sale(name: str) -> CoordinationRequest:
    operation = {"store": "stock", "type": "put", "key": "lamp", "value": 1}
    kind = CoordinationType.TWO_PHASE_COMMIT
    return CoordinationRequest(name, kind, ["stock"], [operation], 60, "strong", {})


def payment(name: str) -> CoordinationRequest:
    operation = {"store": "payments", "type": "pay"}
    kind = CoordinationType.EVENTUAL_CONSISTENCY
    return CoordinationRequest(name, kind, ["payments"], [operation], 60, "eventual", {})


def test_every_other_button_does_what_it_says(page: Page, tmp_path: Path) -> None:
    bank, left, slow = Bank(), Ledger("left"), Ledger("slow")
    left.commit_answer = CommitResult("left", "FAILED", "disk on fire")
    stores = {"bank": bank.participant, "left": left, "slow": slow}
    with running_service(tmp_path / "journal.db", stores) as running:
        service = running.service

        def state(name: str) -> str:
            record = running.run(service.describe(name))
            assert record is not None
            return record.state.value

        slow.gate = running.run(made(asyncio.Event))
        waiting = running.start(service.coordinate_transaction(request("slow", "slow")))
        for name in ("torn-1", "torn-2", "torn-3"):
            running.run(service.coordinate_transaction(request(name, "left")))
        park(running, "a", "b", "c", "d", "e")
        log_in(page, running.url)
        base = page.url.rstrip("/")
        for name, words, becomes in (
            ("slow", "Abort", "aborting"),
            ("torn-1", "Mark as committed", "committed"),
            ("torn-2", "Mark as aborted", "failed"),
            ("a", "Done manually", "committed"),
            ("b", "Give up", "failed"),
        ):
            page.goto(f"{base}/coordination?id={name}")
            press(page, words, f"this is why: {name}")
            page.get_by_text(f"this is why: {name}").first.wait_for()
            eventually(lambda name=name, becomes=becomes: state(name).startswith(becomes[:5]))
        page.goto(f"{base}/coordination?id=torn-3")
        press(page, "Retry", "the disk is out")
        page.get_by_text("rejected the decision again: disk on fire").wait_for()
        left.commit_answer = None
        page.goto(f"{base}/coordination?id=torn-3")
        press(page, "Retry", "the disk is new")
        page.get_by_text("left applied the decision on retry: the disk is new").first.wait_for()
        assert state("torn-3") == "committed"
        running.run(made(slow.gate.set))
        assert not waiting.result(60).success

        # A cause links to the work that it blocks, which has one button for all of it.
        page.goto(base)
        cause = page.get_by_role("link", name="3 steps are parked")
        cause.click()
        assert page.locator(".case h3").all_inner_texts() == ["e", "d", "c"]
        bank.is_open = True
        press(page, "Retry all 3")
        is_at(page, "/")
        assert all(running.run(service.wait_for(name, 30)).success for name in "cde")

        bank.is_open = False
        park(running, "f", "g")
        bank.is_open = True
        page.get_by_role("link", name="Stuck").click()
        press(page, "Retry all 2")
        page.get_by_text("Retrying 2 steps").wait_for()
        assert all(running.run(service.wait_for(name, 30)).success for name in "fg")


async def made(make: Callable[[], Answer]) -> Answer:
    """Call it on the event loop."""
    return make()


# ---- a page that stays open ----------------------------------------------------------------------


def test_a_refresh_preserves_user_input(page: Page, tmp_path: Path) -> None:
    token, bank = tmp_path / "token", Bank()
    token.write_text(TOKEN)
    with running_service(
        tmp_path / "journal.db", {"bank": bank.participant}, token=None, token_file=str(token)
    ) as running:
        park(running, "first")
        log_in(page, running.url)
        retry = page.locator("summary", has_text=re.compile("Retry(?! all)"))
        form = page.locator("details", has=retry).first
        form.locator("summary").click()
        form.get_by_label("Reason").press_sequentially("the bank")
        park(running, "second")
        page.get_by_role("heading", name="2 coordinations need an operator").wait_for()
        page.keyboard.type(" has opened")
        assert form.get_by_label("Reason").input_value() == "the bank has opened"
        assert form.get_by_role("button", name="Retry").is_visible()
        token.write_text("another token of some length")
        page.get_by_role("link", name="Log in again").wait_for()
        assert form.get_by_label("Reason").input_value() == "the bank has opened"
        page.get_by_role("link", name="Log in again").click()
        page.get_by_label("Token").wait_for()


def test_old_coordinations_can_be_searched_and_exported(page: Page, tmp_path: Path) -> None:
    with running_service(tmp_path / "journal.db", {"left": Ledger("left")}) as running:
        service = running.service

        async def fill() -> None:
            await service.coordinate_transaction(request("old", "left", metadata={"of": "नमस्ते"}))
            for number in range(0, 2_200, 100):
                some = (request(f"n-{number + at}", "left") for at in range(100))
                await asyncio.gather(*map(service.coordinate_transaction, some))

        running.run(fill())
        log_in(page, running.url)
        page.get_by_role("link", name="Coordinations").click()
        page.get_by_label("ID or text").fill("नमस्ते")
        page.get_by_role("button", name="Search").click()
        page.get_by_text("1 found, out of 2,201 searched").wait_for()
        assert page.locator("tbody a").all_inner_texts() == ["old"]
        with page.expect_download() as download:
            page.get_by_role("link", name="CSV").click()
        rows = download.value.path().read_text("utf-8-sig").splitlines()
        assert [row.partition(",")[0] for row in rows] == ["coordination_id", "old"]
        page.get_by_label("ID or text").fill("")
        page.get_by_label("From (UTC)").fill("2000-01-01T00:00")
        page.get_by_label("Until (UTC)").fill("2000-01-02T00:00")
        page.get_by_role("button", name="Search").click()
        page.get_by_text("No coordinations match.").wait_for()
        page.get_by_label("From (UTC)").fill("2000-01-03T00:00")
        page.get_by_role("button", name="Search").click()
        page.get_by_text("'From' must not be later than 'Until'").wait_for()
        page.get_by_role("link", name="Clear").click()
        assert page.get_by_label("From (UTC)").input_value() == ""


# ---- workflow runs -------------------------------------------------------------------------------


def test_a_run_is_found_by_its_label_and_gets_a_message(page: Page, tmp_path: Path) -> None:
    with running_service(tmp_path / "journal.db", {}, workflows=runs.WORKFLOWS) as running:
        for name in ("ann", "bob"):
            workflow = runs.approval.options(labels={"user": name})
            runs.start(running, workflow, id=f"for {name}", until="waiting")
        log_in(page, running.url)
        page.get_by_role("link", name="Workflows").click()
        page.get_by_label("Label").fill("user=ann")
        page.get_by_label("State").select_option("open")
        page.get_by_role("button", name="Search").click()
        page.wait_for_url(re.compile("label=user"))
        assert page.locator("tbody tr").count() == 1
        page.get_by_role("link", name="for ann").click()

        def send(value: str) -> None:
            page.locator("summary", has_text="Send a message").click()
            assert page.get_by_label("Topic").input_value() == "review"
            page.get_by_label("Value (JSON)").fill(value)
            # A refresh adds the table of messages, and keeps what was typed.
            running.run(running.service.send("for ann", "other", f"noise {len(value)}"))
            page.get_by_text(f"noise {len(value)}").wait_for()
            form = page.locator("details[open]")
            form.get_by_label("Reason").fill("she called")
            form.get_by_label("Your name").fill("Ada")
            form.get_by_role("button", name="Send a message").click()

        send("yes")
        page.get_by_text("The value is not valid JSON").wait_for()
        page.goto(f"{running.url}/run?id=for+ann")
        send('{"approved": true,\n "note": "100%25 é"}')
        page.get_by_text("The message was sent").wait_for()
        page.get_by_text("she called").wait_for()
        assert runs.result_of(running, "for ann") == {"approved": True, "note": "100%25 é"}


def test_runs_are_retried_and_cancelled(page: Page, tmp_path: Path) -> None:
    with running_service(tmp_path / "journal.db", {}, workflows=runs.WORKFLOWS) as running:
        runs.suspend_waiting_runs(running)
        runs.start(running, runs.order, id="order-7", until="parked")
        runs.start(running, runs.approval, id="idle", until="asleep")
        log_in(page, running.url)
        page.get_by_role("link", name="order-7").first.click()
        page.get_by_text(runs.SHIPPING_ERROR).first.wait_for()
        runs.repaired.add("order-7")
        press(page, "Retry run")
        page.locator("main p .pill", has_text="completed").wait_for()
        assert runs.result_of(running, "order-7") == "shipped"
        page.goto(f"{running.url}/run?id=idle")
        press(page, "Cancel run", "the customer left")
        page.locator("main p .pill", has_text="failed").wait_for()
        with pytest.raises(durable.WorkflowCancelled, match="the customer left"):
            runs.result_of(running, "idle")
