"""In a real browser, a button does what its text says, and a page claims only what is true."""

import asyncio
import re
import subprocess
import sys
import threading
from contextlib import ExitStack
from urllib.parse import quote, urlencode

import psycopg
import pytest

from operating.console_service import TOKEN, running_service
from servers.browser import open_browser
from unanimity import (
    CommitResult,
    CoordinationRequest,
    CoordinationType,
    MemoryStore,
    Participant,
    Permanent,
    PostgresStore,
    durable,
)
from user_code.staged_folder import Folder
from waiting import eventually

pytestmark = pytest.mark.long("browsers")
Kind = CoordinationType


@pytest.fixture(scope="module")
def chromium():
    with open_browser() as browser:
        yield browser


class Operator:
    """A browser tab with the console of a service."""

    def __init__(self, page, running):
        self.page, self.run, self.start = page, running.run, running.start
        self.service = running.service
        page.goto(f"{running.url}/enter?token={quote(TOKEN)}")
        page.wait_for_url("**/at/**")
        self.base = page.url.rstrip("/")

    def open(self, path, **query):
        self.page.goto(f"{self.base}{path}?{urlencode(query)}")
        return self.text()

    def text(self):
        return self.page.locator("main").inner_text()

    def headline(self, path="/"):
        self.open(path)
        return self.page.locator("h1").inner_text()

    def buttons(self):
        return self.page.locator(".actions summary > span:first-child").all_inner_texts()

    def press(self, words):
        form = self.page.locator(f'details:has(> summary > span:text-is("{words}"))').first
        form.locator("summary").click()
        form.get_by_label("Reason").fill("ticket 7")
        form.get_by_label("Your name").fill("Ada")
        with self.page.expect_navigation() as navigation:
            form.get_by_role("button", name=words).click()
        assert navigation.value.status == 200, self.text()

    def follow(self, link):
        with self.page.expect_navigation() as navigation:
            link.click()
        assert navigation.value.status == 200

    def search(self, text):
        self.open("/coordinations")
        self.page.get_by_label("ID or text").fill(text)
        self.follow(self.page.get_by_role("button", name="Search"))
        return self.text()

    def send(self, request):
        return self.start(self.service.coordinate_transaction(request))

    def stall(self, request):
        """Send a request, and wait until it is stuck."""
        self.send(request)
        id = request.coordination_id
        eventually(lambda: id in [it.coordination_id for it in self.run(self.service.stuck())])


@pytest.fixture(params=["file", "postgres"])
def journal(request, tmp_path):
    if request.param == "file":
        return str(tmp_path / "a-journal-with-a-long-name.db")
    postgres = request.getfixturevalue("postgres")
    return postgres.dsn(postgres.create_database())


@pytest.fixture
def page(chromium):
    with chromium.new_context() as context:
        context.set_default_timeout(60_000)
        yield context.new_page()


@pytest.fixture
def operate(page, journal):
    """Return a function that starts a service with these stores, and logs in."""
    with ExitStack() as stack:

        def start(workflows=None, **stores):
            running = stack.enter_context(running_service(journal, stores, workflows=workflows))
            return Operator(page, running)

        yield start


def put(id, *stores, key=None, kind=Kind.TWO_PHASE_COMMIT):
    operation = {"type": "put", "key": key or id, "value": "sent"}
    if kind.name.startswith("SAGA"):
        operation["compensation"] = {"type": "delete", "key": id}
    operations = [{"store": store, **operation} for store in stores]
    return CoordinationRequest(id, kind, list(stores), operations, 600)


class Picky(Folder):
    is_strict = True

    def write(self, key, value):
        if value == "sent" and self.is_strict:
            raise ValueError('card "Zoë" declined')
        super().write(key, value)


class Refusing(MemoryStore):
    async def commit_transaction(self, transaction_id):
        return CommitResult("search", "FAILED", "disk on fire")


def failing(name, broken):
    """Return a store whose steps fail while its name is in `broken`."""
    store = Participant(name)

    @store.operation("put")
    async def step(request):
        if name in broken:
            raise Permanent(f"{name} is closed")

    step.compensation(lambda request: None)
    return store


def ended(it, id):
    return it.run(it.service.wait_for(id)).final_state.value


@pytest.mark.parametrize("is_cause_gone", [True, False])
def test_a_mark_keeps_the_repair(operate, tmp_path, is_cause_gone):
    it = operate(search=(store := Picky(str(tmp_path))))
    it.stall(put("t", "search"))
    store.is_strict = not is_cause_gone
    store.write("t", "repaired")
    it.open("/stuck")
    it.press("Mark as committed")
    assert (ended(it, "t"), it.run(store.get("t"))) == ("committed", "repaired")
    assert it.run(store.list_prepared_transactions()) == []


def test_a_mark_against_the_decision_has_the_promised_state_and_is_listed(operate):
    it = operate(search=Refusing())
    it.stall(put("t", "search"))
    it.open("/stuck")
    form = it.page.locator('details:has-text("Mark as aborted")').text_content()
    it.press("Mark as aborted")
    assert ended(it, "t") == re.search(r"finishes as (\w+)", form)[1]
    assert len(re.findall(r"Ada\s+resolved: abort\s+ticket 7\s+t", it.open("/operators"))) == 1


def test_the_retry_of_a_projection_is_listed(operate):
    broken = [True]

    class Balances:
        def apply_event(self, event):
            if broken:
                raise Permanent("no such account")

    it = operate(balances=Balances())
    event = {"store": "balances", "type": "deposited", "stream": "ada", "data": {}}
    it.send(CoordinationRequest("t", Kind.EVENT_SOURCING, ["balances"], [event]))
    eventually(lambda: it.run(it.service.dead_letters()))
    broken.clear()
    it.open("/stuck")
    it.press("Retry")
    assert re.search(r"Ada\s+retried: projection:balances\s+ticket 7", it.open("/operators"))


def abort_the_holder(it, holder, is_preparing):
    first = it.send(holder)
    eventually(is_preparing)
    second = it.send(put("second", "stock", key="lamp"))
    eventually(lambda: "waiting for a lock" in it.headline())
    assert "waiting before it started" in it.search("second")
    it.open("/")
    it.press("Abort")
    return first, second


def test_an_abort_cancels_an_async_prepare(operate):
    entered = threading.Event()

    class Hanging(MemoryStore):
        async def prepare_transaction(self, request):
            entered.set()
            await asyncio.Event().wait()

    it = operate(stock=MemoryStore(), slow=Hanging())
    first, second = abort_the_holder(it, put("first", "stock", "slow", key="lamp"), entered.is_set)
    # The prepare's own timeout is 30 seconds.
    assert second.result(15).success and "ticket 7" in first.result(15).error_message


def test_an_abort_cancels_the_wait_for_a_row_lock(operate, postgres):
    dsn = postgres.dsn(postgres.create_database())
    with psycopg.connect(dsn) as other, psycopg.connect(dsn, autocommit=True) as observer:
        observer.execute("CREATE TABLE seats (n int); INSERT INTO seats VALUES (1)")
        other.execute("SELECT * FROM seats FOR UPDATE")
        it = operate(stock=MemoryStore(), rows=(rows := PostgresStore(dsn)))
        holder = put("first", "stock", key="lamp")
        holder.participating_stores.append("rows")
        update = {"store": "rows", "type": "execute", "statement": "UPDATE seats SET n = 2"}
        holder.operations.append(update)
        waiting = "SELECT 1 FROM pg_locks WHERE NOT granted"
        first, second = abort_the_holder(it, holder, lambda: observer.execute(waiting).fetchall())
        assert second.result(15).success and "ticket 7" in first.result(15).error_message
        it.run(rows.close())


def test_a_holder_that_cannot_be_cancelled_is_explained(operate):
    entered, released = threading.Event(), threading.Event()

    class Blocking:
        def prepare_transaction(self, request):
            entered.set()
            released.wait(120)

        def commit_transaction(self, transaction_id): ...

        def abort_transaction(self, transaction_id): ...

    it = operate(stock=MemoryStore(), slow=Blocking())
    try:
        _, second = abort_the_holder(it, put("first", "stock", "slow", key="lamp"), entered.is_set)
        assert "keeps its locks until it is rolled back in slow" in it.open("/")
    finally:
        released.set()
    assert second.result(60).success


@pytest.mark.parametrize("error", [KeyError, ConnectionRefusedError])
def test_a_store_whose_prepare_raises_is_failing(operate, error):
    class Broken(MemoryStore):
        async def prepare_transaction(self, request):
            raise error("no")

    it = operate(orders=MemoryStore(), payments=Broken())
    it.send(put("other", "nowhere")).result(60)
    for id in "abcd":
        it.send(put(id, "orders", "payments")).result(60)
    eventually(lambda: "payments is failing" in it.headline())
    assert it.buttons() == ["Pause payments"]
    it.follow(it.page.get_by_role("link", name="payments", exact=True))
    eventually(lambda: it.page.reload() and "4 found" in it.text())


def test_an_action_on_an_old_coordination_is_listed_first(operate):
    broken = {"mail"}
    it = operate(mail=failing("mail", broken), stock=MemoryStore())
    it.stall(put("old", "mail", kind=Kind.EVENTUAL_CONSISTENCY))
    for sent in [it.send(put(f"new-{number}", "stock")) for number in range(1_050)]:
        sent.result(60)
    broken.clear()
    it.open("/stuck")
    it.press("Retry")
    assert re.search(r"Ada\s+retried: old:0\s+ticket 7\s+old", it.open("/operators"))


def test_a_version_conflict_is_found(operate):
    class Balances:
        def apply_event(self, event): ...

    it = operate(balances=Balances())
    event = {"store": "balances", "type": "paid", "stream": "ada", "expected_version": 4}
    result = it.send(CoordinationRequest("t", Kind.EVENT_SOURCING, ["balances"], [event])).result(
        60
    )
    assert result.failure.kind == "version"
    assert "version" in it.search("t") and it.page.locator("h1").inner_text() == "t"
    assert "1 found" in it.open("/coordinations", state="refused")
    with it.page.expect_download() as download:
        it.page.get_by_role("link", name="CSV").click()
    assert ",version\n" in download.value.path().read_text("utf-8")


def test_only_the_store_that_rejected_is_named_and_its_message_is_found(operate, tmp_path):
    it = operate(orders=MemoryStore(), search=Picky(str(tmp_path)))
    for id in ("one", "two"):
        it.stall(put(id, "orders", "search"))
    assert re.search("(?<!, )search rejected the decision", it.open("/stuck"), re.I)
    assert "2 found" in it.search('card "Zoë" declined')


def test_the_other_cause_is_shown_once_one_is_gone(operate):
    broken = {"mail", "index"}
    it = operate(**{name: failing(name, broken) for name in broken})
    for id in ("mail-1", "mail-2", "index-1", "index-2"):
        it.stall(put(id, id[:-2], kind=Kind.EVENTUAL_CONSISTENCY))
    it.open("/stuck")
    it.follow(it.page.locator('a[href*="cause="][href*="mail"]'))
    broken.remove("mail")
    assert it.run(it.service.redrive_all("mail")) == 2
    eventually(lambda: it.page.reload() and "mail-1" not in it.text())
    assert "index-1" in it.text() and "Nothing is stuck" not in it.text()


def test_all_is_not_well_without_a_service(page, journal):
    with ExitStack() as service:
        service.enter_context(running_service(journal, {"stock": MemoryStore()}))
        command = [sys.executable, "-m", "unanimity", "console", "--journal", journal]
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as console:
            try:
                page.goto(next(filter(None, map(re.compile(r"http\S+").search, console.stdout)))[0])
                page.get_by_role("heading", name="Everything is running normally").wait_for()
                service.close()
                page.get_by_role("heading", name="No service is running").wait_for()
            finally:
                console.terminate()


def test_a_parked_compensation_of_a_choreographed_saga_can_be_done_manually(operate):
    seats = Participant("seats")

    @seats.operation("put")
    async def hold(request): ...

    @hold.compensation
    async def release(request):
        raise Permanent("the airline is closed")

    it = operate(seats=seats, cards=failing("cards", {"cards"}))
    trip = put("trip", "seats", "cards", kind=Kind.SAGA_CHOREOGRAPHY)
    for operation in trip.operations:
        del operation["compensation"]
    it.stall(trip)
    for path in ("/stuck", "/coordination"):
        it.open(path, id="trip")
        assert it.buttons() == ["Retry", "Done manually"]
    it.press("Done manually")
    assert ended(it, "trip") == "aborted"
    it.open("/operators")
    assert it.page.locator("td a").all_inner_texts() == ["trip"]


def test_a_form_is_refused_after_logging_out(operate):
    it = operate(stock=MemoryStore())
    it.open("/stores")
    cookies, other = it.page.context.cookies(), it.page.context.new_page()
    # The tab keeps its form, as if it were in the background.
    it.page.route("**/stores*", lambda route: route.abort())
    form = it.page.locator('details:has-text("Pause stock")')
    form.locator("summary").click()
    form.get_by_label("Reason").fill("ticket 7")
    form.get_by_label("Your name").fill("Ada")
    other.goto(f"{it.base}/")
    other.get_by_role("button", name="Log out").click()
    other.get_by_text("You are logged out").wait_for()
    it.page.context.add_cookies(cookies)
    with it.page.expect_response("**/act/pause") as response:
        form.get_by_role("button", name="Pause stock").click()
    assert response.value.status in (401, 403)
    assert it.send(put("t", "stock")).result(60).success


@durable.workflow
async def count() -> int:
    return await durable.receive("amount", int)


def test_a_skipped_message_leads_to_its_run(operate):
    it = operate([count])
    it.run(it.service.start_workflow(count.options(id="sum")))
    it.run(it.service.send("sum", "amount", "abc"))
    eventually(lambda: it.headline("/stuck") == "1 stuck")
    it.follow(it.page.get_by_role("link", name="sum//skipped"))
    assert "skips a message" in it.text() and not re.search(r"\sdelivered", it.text())
    it.open("/stuck")
    it.press("Dismiss")
    assert it.page.locator("h1").inner_text() == "sum"
    assert re.search(r"Ada\s+dismissed\s+ticket 7", it.open("/operators"))


@durable.step(max_retries=0)
async def ship() -> None:
    raise ValueError("no such street")


@durable.workflow
async def order(how: str) -> None:
    if how == "bug":
        raise NameError("name 'adress' is not defined")
    await (order("step") if how == "child" else ship())


def test_runs_are_counted_as_runs_and_without_their_children(operate):
    it = operate([order], stock=MemoryStore())
    it.send(put("t", "stock")).result(60)
    for how in ("step", "step", "child", "bug"):
        it.run(it.service.start_workflow(order, how))
    eventually(lambda: re.search("3 runs failed,? (and )?1 run needs an operator", it.headline()))
    assert ":" not in it.headline()
    assert re.search(r"0\s+stuck", it.page.locator(".figures").inner_text())
    cause = it.page.locator('.case:has(button:text("Rerun these…"))').first
    listed = cause.get_by_role("link").first.inner_text().split()[0]
    it.follow(cause.get_by_role("button", name="Rerun these…"))
    it.page.get_by_text(re.compile(f"{listed} runs? match")).first.wait_for()


def test_a_small_screen_shows_the_whole_name_of_the_journal(operate):
    it = operate()
    it.page.set_viewport_size({"width": 360, "height": 700})
    it.open("/")
    assert it.page.locator(".place").evaluate("it => it.scrollWidth <= it.clientWidth")
    assert it.page.locator(".place").bounding_box()["width"] > 120
