"""A button does what its text says, and a page claims only what is true."""

import asyncio
import re
from dataclasses import replace

import pytest

from operating.console_client import Outline, console
from operating.console_service import running_service
from unanimity import (
    CommitResult,
    CoordinationRequest,
    CoordinationService,
    CoordinationType,
    MemoryStore,
    Participant,
    PrepareResult,
)
from user_code.staged_folder import Folder
from waiting import eventually, until


class Picky(Folder):
    is_strict = True

    def write(self, key, value):
        if value == "sent" and self.is_strict:
            raise ValueError('card "Zoë" declined')
        super().write(key, value)


class Refusing(MemoryStore):
    is_strict = True

    async def commit_transaction(self, transaction_id):
        if self.is_strict:
            return CommitResult("search", "FAILED", "disk on fire")
        return await super().commit_transaction(transaction_id)


def request(id, *stores, kind=CoordinationType.TWO_PHASE_COMMIT):
    put = {"type": "put", "key": id, "value": "sent"}
    if kind.name.startswith("SAGA"):
        put["compensation"] = {"type": "delete", "key": id}
    level = "strong" if kind is CoordinationType.TWO_PHASE_COMMIT else "eventual"
    operations = [{"store": store, **put} for store in stores]
    return CoordinationRequest(id, kind, list(stores), operations, 600, level, {})


def tear(running, id, *stores):
    """Commit, and wait for the rejection, which may follow the answer to the caller."""
    running.run(running.service.coordinate_transaction(request(id, *stores)))
    eventually(lambda: any(it.coordination_id == id for it in running.run(running.service.stuck())))


def press(ask, id, outcome):
    done = ask("/act/resolve", {"id": id, "outcome": outcome, "reason": "by hand", "by": "Ada"})
    assert done.status == 303, Outline(done).text


@pytest.mark.parametrize("is_cause_gone", [True, False])
@pytest.mark.parametrize("outcome", ["commit", "abort"])
def test_a_mark_keeps_the_repair_and_is_listed(tmp_path, outcome, is_cause_gone):
    journal, store = tmp_path / "j.db", Picky(str(tmp_path))
    with running_service(journal, {"search": store}) as running, console(journal) as ask:
        tear(running, "t", "search")
        store.is_strict = not is_cause_gone
        store.write("t", "repaired")
        promised = re.findall(r"finishes as (\w+)", Outline(ask("/coordination", id="t")).text)
        press(ask, "t", outcome)
        assert running.run(store.get("t")) == "repaired"
        assert running.run(store.list_prepared_transactions()) == []
        state = running.run(running.service.describe("t")).state.value
        assert state == promised[outcome == "abort"]
        assert re.search("Ada.*resolved.*by hand", Outline(ask("/operators")).text)


@pytest.mark.parametrize("outcome", ["commit", "abort"])
def test_recovery_does_not_apply_a_marked_change(tmp_path, outcome):
    journal, store = tmp_path / "j.db", Refusing()
    with running_service(journal, {"search": store}) as running, console(journal) as ask:
        tear(running, "t", "search")
        store.is_strict = False
        press(ask, "t", outcome)
        assert running.run(store.list_prepared_transactions()) == []
        running.run(running.service.recover())
        assert running.run(store.get("t")) is None


@pytest.mark.parametrize("is_staged", [True, False])
@pytest.mark.parametrize("outcome", ["commit", "abort"])
def test_a_mark_without_a_service_keeps_the_repair(tmp_path, outcome, is_staged):
    journal, store = tmp_path / "j.db", Picky(str(tmp_path)) if is_staged else Refusing()
    with running_service(journal, {"search": store}) as running:
        tear(running, "t", "search")
    store = Picky(str(tmp_path)) if is_staged else store
    store.is_strict = False
    with console(journal) as ask:
        assert ">Retry<" not in ask("/coordination", id="t").body
        press(ask, "t", outcome)
        assert re.search("Ada.*resolved.*by hand", Outline(ask("/operators")).text)
    with running_service(journal, {"search": store}) as running:
        eventually(lambda: running.run(store.list_prepared_transactions()) == [])
        assert running.run(store.get("t")) is None


def test_a_mark_is_refused_while_another_store_is_being_told(tmp_path):
    class Down(MemoryStore):
        async def commit_transaction(self, transaction_id):
            if search.is_strict:
                raise ConnectionError("down")
            return await super().commit_transaction(transaction_id)

    journal, search, orders = tmp_path / "j.db", Picky(str(tmp_path)), Down()
    stores = {"orders": orders, "search": search}
    with running_service(journal, stores) as running, console(journal) as ask:
        sent = running.start(running.service.coordinate_transaction(request("t", *stores)))
        eventually(lambda: "declined" in Outline(ask("/coordination", id="t")).text)
        refusal = ask("/act/resolve", {"id": "t", "outcome": "commit", "reason": "by hand"})
        assert refusal.status == 409 and "still being sent" in refusal.body
        assert running.run(search.list_prepared_transactions()) == ["t"]
        search.is_strict = False
        sent.result(60)
        eventually(lambda: running.run(orders.get("t")) == "sent")


def headline(ask, path="/", **query):
    return re.search("<h1>(.*?)</h1>", ask(path, **query).body)[1]


@pytest.mark.parametrize(
    "kind", ["SAGA_ORCHESTRATION", "SAGA_CHOREOGRAPHY", "EVENTUAL_CONSISTENCY"]
)
def test_a_failing_retry_is_not_progress(tmp_path, kind):
    journal, mail, is_up = tmp_path / "j.db", Participant("mail"), False
    calls = []

    @mail.operation("put")
    async def put(request):
        calls.append(request)
        if not is_up:
            raise ConnectionError("the provider is down")

    put.compensation(lambda request: None)
    sent = request("t", "mail", kind=CoordinationType[kind])
    sent.operations[0]["max_retries"] = 1_000
    with running_service(journal, {"mail": mail}) as running, console(journal) as ask:
        result = running.start(running.service.coordinate_transaction(sent))
        found = []
        for attempts in (2, 4):
            eventually(lambda attempts=attempts: len(calls) > attempts)
            found += running.run(running.service.stuck(after_seconds=0))
        lanes = running.run(running.service.describe("t")).timeline().lanes
        page = ask("/coordination", id="t").body
        is_up = True
        result.result(60)
    assert found[0].since == found[1].since and "the provider is down" in found[1].why
    assert "execute" not in {span.phase for lane in lanes.lanes for span in lane.spans}
    assert ("/act/abort" in page) == (kind == "SAGA_ORCHESTRATION")


def travel_saga(id, *steps):
    """A saga of these (store, type) steps, which are retried once unless their store is down."""
    operations = [
        {"store": store, "type": type, "max_retries": 1_000 if type == "down" else 1}
        for store, type in steps
    ]
    stores = [*dict.fromkeys(store for store, _ in steps)]
    return CoordinationRequest(id, CoordinationType.SAGA_ORCHESTRATION, stores, operations, 600)


def travel_store(name):
    store, calls = Participant(name), []

    async def step(request):
        calls.append(type := request.operation["type"])
        if type == "down":
            raise ConnectionError(f"{name} is down")
        if type == "bug" or (type == "flaky" and calls.count(type) == 1):
            raise ValueError("no such street")

    for type in ("fine", "flaky", "bug", "down"):
        store.operation(type)(step).compensation(lambda request: None)
    return store


async def test_a_step_that_never_succeeded_stays_failed_once_it_is_compensated(make_service):
    async with make_service({"mail": travel_store("mail")}) as service:
        await service.coordinate_transaction(travel_saga("t", ("mail", "flaky"), ("mail", "bug")))
        await service.wait_for("t")
        record = await service.describe("t")
    # A built-in store has no tracebacks, and an abort on request blames no step.
    untraced = replace(record, steps=[replace(it, tracebacks=[]) for it in record.steps])
    for timeline in (it.timeline() for it in (record, untraced, replace(record, failure=None))):
        phases = [it.phase for it in timeline.lanes.lanes[-1].spans]
        assert phases == ["execute", "compensate", "fail", "compensate"]
        assert [it.what[:3] for it in timeline if " completed" in it.what] == ["t:0"]


@pytest.mark.parametrize("is_cancelled", [True, False])
async def test_a_step_is_not_shown_as_completed_if_an_abort_cancels_it(make_service, is_cancelled):
    mail, is_running = Participant("mail"), asyncio.Event()

    async def wait(request):
        is_running.set()
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            if is_cancelled:
                raise

    mail.operation("wait")(wait).compensation(lambda request: None)
    async with make_service({"mail": mail}) as service:
        sent = asyncio.create_task(
            service.coordinate_transaction(travel_saga("t", ("mail", "wait")))
        )
        await is_running.wait()
        assert await service.abort_coordination("t", "enough")
        await sent
        await service.wait_for("t")
        timeline = (await service.describe("t")).timeline()
    assert timeline.lanes.lanes[-1].spans[0].phase == ("fail" if is_cancelled else "execute")
    assert ("t:0 completed" in [it.what for it in timeline]) != is_cancelled


async def test_stuck_blames_the_store_of_the_failing_step(tmp_path):
    stores, blamed = {name: travel_store(name) for name in ("seats", "mail")}, {}
    config = {"timeouts": {"drain_seconds": 0}}
    async with CoordinationService(stores, journal=tmp_path / "j.db", config=config) as service:

        async def are_all_listed():
            blamed.clear()
            found = await service.stuck(after_seconds=0)
            blamed.update({it.coordination_id: it.store for it in found if "respond" in it.cause})
            return blamed.keys() >= sent.keys()

        sent = {}
        for saga in (
            travel_saga("first", ("seats", "fine"), ("mail", "down")),
            travel_saga("second", ("seats", "down")),
        ):
            sent[saga.coordination_id] = asyncio.create_task(service.coordinate_transaction(saga))
            await until(are_all_listed)
    await asyncio.gather(*sent.values())
    assert (blamed["first"], blamed["second"]) == ("mail", "seats")


@pytest.mark.parametrize("error", [KeyError, ConnectionRefusedError])
def test_a_store_whose_prepare_raises_is_failing(tmp_path, error):
    class Broken(MemoryStore):
        async def prepare_transaction(self, request):
            raise error("no")

    journal, stores = tmp_path / "j.db", {"orders": MemoryStore(), "payments": Broken()}
    with running_service(journal, stores) as running, console(journal) as ask:
        for id in "abcd":
            running.run(running.service.coordinate_transaction(request(id, *stores)))
        eventually(lambda: "payments is failing" in headline(ask))
        assert "no store" not in Outline(ask("/")).text


def test_only_the_store_that_rejected_is_named_and_its_message_is_found(tmp_path):
    journal, stores = tmp_path / "j.db", {"orders": MemoryStore(), "search": Picky(str(tmp_path))}
    with running_service(journal, stores) as running, console(journal) as ask:
        tear(running, "torn", *stores)
        [stuck] = running.run(running.service.stuck())
        assert (stuck.cause, stuck.store) == ("search rejected the decision", "search")
        assert "1 found" in ask("/coordinations", q='card "Zoë" declined').body
        assert headline(ask, "/stuck", kind="parked", cause="one that is gone") == "1 stuck"


def test_all_is_not_well_without_a_service(tmp_path):
    journal = tmp_path / "j.db"
    with running_service(journal, {"orders": MemoryStore()}), console(journal) as ask:
        assert headline(ask) == "Everything is running normally"
    with console(journal) as ask:
        assert headline(ask) == "No service is running"


def test_all_is_not_well_while_every_request_fails(tmp_path):
    class Full(MemoryStore):
        async def prepare_transaction(self, request):
            return PrepareResult("full", "ABORT", "no room")

    journal, stores = tmp_path / "j.db", {name: Full() for name in "abc"}
    with running_service(journal, stores) as running, console(journal) as ask:
        for name in stores:
            running.run(running.service.coordinate_transaction(request(name, name)))
        eventually(lambda: headline(ask) == "The latest coordinations failed")


def test_all_is_not_well_while_every_request_is_refused(tmp_path):
    journal = tmp_path / "j.db"
    with running_service(journal, {}) as running, console(journal) as ask:
        for id in "abc":
            running.run(running.service.coordinate_transaction(request(id, "nowhere")))
        eventually(lambda: headline(ask) == "The latest requests were refused")
