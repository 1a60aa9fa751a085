"""Workflows as users write them: steps, compensation, timers, messages, and restarts."""

from __future__ import annotations

import asyncio
import random
import socket
import threading
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

import suite
from unanimity import (
    ConfigError,
    CoordinationService,
    InvalidRequest,
    InvalidUse,
    Outcome,
    durable,
    sync,
)
from unanimity._workflows.worker.service_workflows import SETTINGS
from unanimity.stores import FileStore, MemoryStore
from unanimity.testing import memory_service, skip_time
from waiting import until
from workflow_journals import short_backoff  # noqa: F401

Make = Callable[..., CoordinationService]
DAY = 86_400
# The effects of the steps in the current test.
done: list[Any] = []


@pytest.fixture(autouse=True)
def _nothing_done() -> None:
    done.clear()


class CardDeclined(Exception):
    pass


class NothingFree(Exception):
    pass


def give_back(item: str, *, result: Any) -> None:
    done.append(("give back", item, result))


@durable.step(compensation=give_back)
async def reserve(item: str) -> str:
    if item.startswith("full"):
        raise NothingFree(item)
    done.append(("reserve", item))
    return f"ticket for {item}"


@durable.step(pivot=True, permanent=(CardDeclined,))
async def charge(card: str, amount: int) -> int:
    done.append(("charge", card, durable.idempotency_key()))
    if card == "empty":
        raise CardDeclined(card, amount)
    return amount


@durable.step
def ship(item: str, paid: int) -> str:
    done.append(("ship", item))
    return f"{item} for {paid}"


@durable.workflow
async def order(item: str, card: str) -> str:
    await reserve(item)
    return await ship(item, await charge(card, 90))


def run(scenario: Any) -> None:
    asyncio.run(asyncio.wait_for(scenario, 60))


def test_a_workflow_returns_what_its_function_returns() -> None:
    async def scenario() -> None:
        async with memory_service(workflows=[order]) as service:
            first = await service.start_workflow(order, "lamp", "4711", id="order-7")
            assert await first.result() == "lamp for 90"
            # The same id refers to the same run.
            again = await service.start_workflow(order, "lamp", "4711", id="order-7")
            assert await again.result() == "lamp for 90"
            assert [entry[0] for entry in done] == ["reserve", "charge", "ship"]
            assert await service.get_workflow("order-7").result() == "lamp for 90"
            with pytest.raises(InvalidRequest, match="already used for a different request"):
                await service.start_workflow(order, "chair", "4711", id="order-7")

    run(scenario())


def test_an_error_undoes_the_steps_and_reaches_the_caller() -> None:
    async def scenario() -> None:
        async with memory_service(workflows=[order]) as service:
            failed = await service.start_workflow(order, "lamp", "empty", id="order-7")
            with pytest.raises(CardDeclined) as raised:
                await failed.result()
            assert raised.value.args == ("empty", 90)
            assert done[-1] == ("give back", "lamp", "ticket for lamp")
            assert (await failed.status()).outcome is Outcome.ABORTED

    run(scenario())


@durable.workflow
async def trip(hotels: list[str], card: str) -> str:
    for hotel in hotels:
        try:
            with durable.saga():
                await asyncio.gather(reserve(f"{hotel} room"), reserve(f"{hotel} parking"))
                if hotel != "B":
                    raise CardDeclined(hotel)
                return hotel
        except (NothingFree, CardDeclined):
            continue
    raise NothingFree("everywhere")


def test_an_error_that_leaves_a_block_undoes_its_steps_before_the_next_one_starts() -> None:
    async def scenario() -> None:
        async with memory_service(workflows=[trip]) as service:
            found = await service.start_workflow(trip, ["full", "A", "B"], "4711")
            assert await found.result() == "B"
        what = [entry[:2] for entry in done]
        undone = [what.index(("give back", f"A {part}")) for part in ("room", "parking")]
        assert max(undone) < what.index(("reserve", "B room"))
        assert ("give back", "B room") not in what

    run(scenario())


@dataclass
class Line:
    item: str
    pieces: int = 1


@durable.step
async def double(line: Line) -> Line:
    return Line(line.item, 2 * line.pieces)


@durable.workflow
async def doubled(lines: list[Line]) -> list[Line]:
    return list(await asyncio.gather(*(double(line) for line in lines)))


def test_values_are_rebuilt_from_their_annotations() -> None:
    async def scenario() -> None:
        async with memory_service(workflows=[doubled]) as service:
            result = await service.start_workflow(doubled, [Line("lamp"), Line("chair", 3)])
            assert await result.result() == [Line("lamp", 2), Line("chair", 6)]
            with pytest.raises(InvalidRequest, match=r"lines.*cannot be recorded"):
                await service.start_workflow(doubled, [object()])

    run(scenario())


@durable.workflow
async def onboarding(user: str) -> str:
    for days in (1, 3, 7):
        try:
            profile = await durable.receive("profile", timeout_seconds=days * DAY)
            return f"{profile['name']} after {durable.now() - began_at(user)}"
        except TimeoutError:
            await ship(f"reminder for {user}", days)
    return "gone"


def began_at(user: str) -> Any:
    return STARTS.setdefault(user, durable.now())


STARTS: dict[str, Any] = {}


def test_time_passes_without_waiting_for_it() -> None:
    async def scenario() -> None:
        async with memory_service(workflows=[onboarding]) as service:
            silent = await service.start_workflow(onboarding, "bob", id="bob")
            await skip_time(service, 11 * DAY)
            assert await silent.result() == "gone"
            assert len(done) == 3
            slow = await service.start_workflow(onboarding, "ann", id="ann")
            await skip_time(service, 2 * DAY)
            assert await service.send("ann", "profile", {"name": "Ann"}, id="webhook-1")
            assert (await slow.result()).startswith("Ann after")
            assert not await service.send("ann", "profile", {"name": "Ann"}, id="webhook-1")
            with pytest.raises(InvalidRequest, match="no run 'eve'"):
                await service.send("eve", "profile")

    run(scenario())


@durable.workflow
async def counter(until: int) -> list[Any]:
    return [await durable.receive("number") for _ in range(until)]


def test_messages_come_in_order_and_once() -> None:
    async def scenario() -> None:
        async with memory_service(workflows=[counter]) as service:
            counted = await service.start_workflow(counter, 4, id="counter")
            for number in (1, 2, 2, 3):
                assert await counted.send("number", number, id=f"message-{number}")
            await counted.send("number", 4)
            assert await counted.result() == [1, 2, 3, 4]

    run(scenario())


@durable.step(compensation=give_back)
async def wait_long(item: str) -> None:
    done.append(("begin", item))
    try:
        await asyncio.sleep(60)
    finally:
        done.append(("end", item))


@durable.workflow
async def patient(item: str) -> str:
    await reserve(item)
    await wait_long(item)
    return item


def test_cancel_reaches_the_function_and_the_step_that_runs() -> None:
    async def scenario() -> None:
        async with memory_service(workflows=[patient]) as service:
            started = await service.start_workflow(patient, "lamp")
            await until(lambda: ("begin", "lamp") in done)
            assert await started.cancel("the customer left")
            with pytest.raises(durable.WorkflowCancelled, match="the customer left"):
                await started.result()
            assert done == [
                ("reserve", "lamp"),
                ("begin", "lamp"),
                ("end", "lamp"),
                ("give back", "lamp", None),
                ("give back", "lamp", "ticket for lamp"),
            ]

    run(scenario())


def test_an_operator_abort_compensates_the_run() -> None:
    async def scenario() -> None:
        async with memory_service(workflows=[patient]) as service:
            started = await service.start_workflow(patient, "lamp", id="patient-1")
            await until(lambda: ("begin", "lamp") in done)
            assert await service.abort_coordination("patient-1", "a mistake")
            assert (await service.wait_for("patient-1")).outcome is Outcome.ABORTED
            assert [entry[0] for entry in done].count("give back") == 2
            with pytest.raises(Exception, match="a mistake"):
                await started.result()

    run(scenario())


@durable.workflow
async def parent(items: list[str]) -> list[str]:
    return list(await asyncio.gather(*(order(item, "4711") for item in items)))


@durable.workflow
async def slow_child(days: int) -> int:
    await asyncio.sleep(days * DAY)
    return days


@durable.workflow
async def slow_parent() -> int:
    return sum(await asyncio.gather(slow_child(2), slow_child(5))) + await slow_child(1)


def test_time_is_skipped_for_runs_that_wait_for_others() -> None:
    async def scenario() -> None:
        async with memory_service(workflows=[slow_parent, slow_child]) as service:
            slow = await service.start_workflow(slow_parent)
            await skip_time(service, 8 * DAY)
            assert await slow.result() == 8

    run(scenario())


def test_a_workflow_can_be_a_child_of_another() -> None:
    async def scenario() -> None:
        async with memory_service(workflows=[parent, order]) as service:
            whole = await service.start_workflow(parent, ["lamp", "chair"])
            assert await whole.result() == ["lamp for 90", "chair for 90"]

    run(scenario())


@durable.workflow
async def store_both(name: str) -> int:
    async with durable.transaction() as tx:
        tx.on("left").put(name, 1)
        tx.on("right").put(name, "one")
    return await count(name)


@durable.transaction()
async def count(tx: Any, name: str) -> int:
    left = STORES["left"]
    await tx.lock(left, name)
    pieces: int = await left.get(name) + 1
    tx.on(left).put(name, pieces)
    return pieces


STORES: dict[str, MemoryStore] = {}


def test_transactions_are_steps() -> None:
    async def scenario() -> None:
        STORES.update(left=MemoryStore("left"), right=MemoryStore("right"))
        async with memory_service(STORES, workflows=[store_both]) as service:
            runs = [await service.start_workflow(store_both, "lamp", id=f"r{n}") for n in range(3)]
            assert all(result >= 2 for result in await asyncio.gather(*(r.result() for r in runs)))
            assert await STORES["right"].get("lamp") == "one"

    run(scenario())


@durable.workflow
async def mistaken(item: str) -> None:
    await reserve(item)
    await ship(item)  # type: ignore[call-arg]


def test_a_mistake_in_the_code_undoes_nothing(caplog: pytest.LogCaptureFixture) -> None:
    async def scenario() -> None:
        async with memory_service(workflows=[mistaken]) as service:
            await service.start_workflow(mistaken, "lamp", id="mistaken-1")
            await until(lambda: "has a bug" in caplog.text)
            assert done == [("reserve", "lamp")]
            status = await service.get_coordination_status("mistaken-1")
            assert status is not None and status.outcome is Outcome.UNKNOWN

    run(scenario())


def test_network_access_outside_of_a_step_is_rejected() -> None:
    @durable.workflow
    async def asks_the_network() -> None:
        await asyncio.open_connection(*server.getsockname())

    async def scenario() -> None:
        async with memory_service(workflows=[asks_the_network]) as service:
            asked = await service.start_workflow(asks_the_network)
            with pytest.raises(InvalidUse, match="network connection outside of a step"):
                await asked.result()

    with socket.create_server(("127.0.0.1", 0)) as server:
        run(scenario())


def test_misuse_is_reported_with_a_hint() -> None:
    async def scenario() -> None:
        async with memory_service() as service:
            with pytest.raises(InvalidUse, match="workflows="):
                await service.start_workflow(order, "lamp", "4711")
        async with memory_service(workflows=[parent]) as service:
            with pytest.raises(InvalidRequest, match="registered: parent"):
                await service.start_workflow(order, "lamp", "4711")
            with pytest.raises(TypeError, match="missing a required argument: 'items'"):
                await service.start_workflow(parent)
        with pytest.raises(InvalidUse, match=r"start_workflow\(order"):
            await order("lamp", "4711")
        with pytest.raises(InvalidUse, match="only inside a workflow function"):
            await durable.sleep(1)
        with pytest.raises(ConfigError, match="needs 'amount'"):
            durable.step(compensation=lambda amount: None)(reserve.function)
        with pytest.raises(ConfigError, match="two steps named 'reserve'"):
            durable.step(name="reserve")(ship.function)
        # Outside of a workflow, a step is an ordinary function.
        assert await reserve("lamp") == "ticket for lamp"
        assert await ship("lamp", 5) == "lamp for 5"

    run(scenario())


# ---- after a restart ---------------------------------------------------------------------------


@durable.workflow
async def long_order(item: str) -> str:
    await reserve(item)
    await durable.sleep(DAY)
    answer = await durable.receive("approval")
    return f"{item}: {answer}, {durable.uuid4()}, {durable.random().random()}"


def test_another_service_resumes_the_run(make_service: Make) -> None:
    async def begin() -> None:
        async with make_service({"left": MemoryStore()}, workflows=[long_order]) as service:
            await service.start_workflow(long_order, "lamp", id="long-1")
            await until(lambda: bool(done))

    async def end() -> None:
        async with make_service({"left": MemoryStore()}, workflows=[long_order]) as service:
            await service.send("long-1", "approval", "yes")
            await skip_time(service, DAY)
            result = await service.get_workflow("long-1").result()
            assert result.startswith("lamp: yes")
            assert done == [("reserve", "lamp")]

    run(begin())
    run(end())


@durable.workflow
async def patient_order(item: str) -> str:
    await reserve(item)
    await asyncio.sleep(DAY)
    await asyncio.sleep(DAY)
    return item


def test_a_restart_does_not_reset_a_sleep(make_service: Make) -> None:
    async def begin() -> None:
        async with make_service({}, workflows=[patient_order]) as service:
            await service.start_workflow(patient_order, "lamp", id="patient-2")
            await skip_time(service, DAY)

    async def end() -> None:
        service = make_service({}, workflows=[patient_order])
        service._workflows.settings["run_skipped_seconds"] = 1.5 * DAY
        async with service:
            await skip_time(service, DAY / 2 + 60)
            assert await service.get_workflow("patient-2").result() == "lamp"

    run(begin())
    run(end())


def changed(*calls: str, asks: bool = False) -> durable.WorkflowFunction[[], list[str]]:
    """Return a version of the workflow that calls these steps."""

    async def version() -> list[str]:
        results = []
        for name in calls:
            if name == "gift" and asks and not durable.patched("gifts"):
                continue
            results.append(await KNOWN[name](f"{name} {len(results)}"))
            if name == "wait":
                await durable.receive("go")
        return results

    return durable.workflow(name="changed")(version)


def _known(name: str) -> Any:
    async def work(item: str) -> str:
        done.append(item)
        return item

    return durable.step(name=name)(work)


KNOWN = {name: _known(name) for name in ("charge card", "gift", "wait", "mail", "pay")}


@pytest.mark.parametrize(
    ("calls", "asks", "is_held"),
    [
        (("charge card", "wait", "mail"), False, False),
        (("charge card", "wait", "gift"), False, False),
        (("pay", "wait", "mail"), False, True),
        (("gift", "charge card", "wait", "mail"), False, True),
        (("gift", "charge card", "wait", "mail"), True, False),
        (("charge card", "mail"), False, True),
    ],
)
def test_new_code_resumes_old_runs_only_if_compatible(
    make_service: Make, caplog: Any, calls: tuple[str, ...], asks: bool, is_held: bool
) -> None:
    old = changed("charge card", "wait", "mail")
    new = changed(*calls, asks=asks)

    async def begin() -> None:
        async with make_service({"left": MemoryStore()}, workflows=[old]) as service:
            await service.start_workflow(old, id="old-1")
            await until(lambda: len(done) == 2)

    async def go_on() -> None:
        async with make_service({"left": MemoryStore()}, workflows=[new]) as service:
            await service.send("old-1", "go")
            if is_held:
                await until(lambda: "recorded: " in caplog.text)
                assert done == ["charge card 0", "wait 1"]
            else:
                assert len(await service.get_workflow("old-1").result()) == 3

    run(begin())
    run(go_on())


def test_random_functions_with_random_kills_do_each_step_once(tmp_path: Path) -> None:
    """The service is closed at a random time, and the next one continues."""
    seed = suite.seed()
    chance = random.Random(seed)

    async def live(round: int, is_last: bool) -> bool:
        files = FileStore(tmp_path / "files")
        service = CoordinationService(
            {"files": files}, journal=tmp_path / "journal.db", workflows=[random_steps]
        )
        async with service:
            runs = [
                await service.start_workflow(random_steps, seed + n, id=f"random-{n}")
                for n in range(8)
            ]
            results = asyncio.gather(*(one.result() for one in runs))
            try:
                await asyncio.wait_for(results, None if is_last else chance.uniform(0, 0.3))
            except asyncio.TimeoutError:
                await service.close(0)
                return False
            return True

    for round in range(8):
        if asyncio.run(asyncio.wait_for(live(round, round == 7), 60)):
            break
    counts = {key: done.count(key) for key in done}
    assert {key for key, times in counts.items() if times > 1 and key[1] != "step"} == set()


@durable.step
async def note(key: str) -> str:
    done.append((key, "step"))
    return key


@durable.transaction()
async def write(tx: Any, key: str) -> str:
    tx.on("files").put(key, key.encode())
    tx.on("files").check(f"{key} again", exists=False)
    tx.on("files").put(f"{key} again", b"")
    return key


@durable.workflow
async def random_steps(seed: int) -> int:
    """Call steps and transactions, sequentially and concurrently, as the seed determines."""
    chance = random.Random(seed)

    async def branch(name: str, depth: int) -> int:
        made = 0
        for number in range(chance.randrange(1, 4)):
            key, kind = f"{name}.{number}", chance.randrange(5)
            if kind == 0:
                await write(key)
            elif kind == 1:
                await asyncio.sleep(0.001)
            elif kind == 2 and depth < 2:
                made += sum(await asyncio.gather(*(branch(f"{key}{it}", depth + 1) for it in "ab")))
            elif kind == 3:
                try:
                    await asyncio.wait_for(note(key), 0.001)
                except (asyncio.TimeoutError, TimeoutError):
                    made += 1
            else:
                await note(key)
            made += 1
        return made

    return await branch(str(seed), 0)


# ---- interaction with other features -----------------------------------------------------------


def test_starts_and_messages_commit_with_their_transaction() -> None:
    async def scenario() -> None:
        async with memory_service(workflows=[order, counter]) as service:
            waiting = await service.start_workflow(counter, 1, id="counter")
            with pytest.raises(RuntimeError, match="no"):
                async with service.transaction("users-1") as tx:
                    tx.start_workflow(order, "lamp", "4711", id="order-1")
                    tx.send("counter", "number", 1)
                    raise RuntimeError("no")
            async with service.transaction("users-2") as tx:
                tx.on("left").put("ann", "a user")
                tx.start_workflow(order, "lamp", "4711", id="order-2")
                tx.send("counter", "number", 2)
            assert await service.get_workflow("order-2").result() == "lamp for 90"
            assert await waiting.result() == [2]
            assert await service.get_coordination_status("order-1") is None
            with pytest.raises(Exception, match="no run 'eve'"):
                async with service.transaction() as tx:
                    tx.send("eve", "number", 1)

    run(scenario())


def test_programs_without_asyncio_start_workflows_and_wait_for_them(tmp_path: Path) -> None:
    stores = {"left": sync.MemoryStore()}
    journal = tmp_path / "journal.db"
    with sync.CoordinationService(stores, journal=journal, workflows=[order, counter]) as service:
        assert service.start_workflow(order, "lamp", "4711").result() == "lamp for 90"
        counted = service.start_workflow(counter, 1, id="counter")
        assert counted.send("number", 5)
        assert counted.result(timeout=30) == [5]
        failed = service.start_workflow(order, "lamp", "empty")
        with pytest.raises(CardDeclined):
            failed.result()


class Server:
    """A server that may be down."""

    is_up = False


@durable.step(max_retries=1)
async def send_mail(item: str) -> str:
    if not Server.is_up:
        raise RuntimeError("the mail server refuses everything")
    return f"mail for {item}"


@durable.workflow
async def paid_order(item: str) -> str:
    await reserve(item)
    await charge("4711", 90)
    return await send_mail(item)


def test_after_the_pivot_a_step_waits_for_an_operator() -> None:
    async def scenario() -> None:
        Server.is_up = False
        async with memory_service(workflows=[paid_order]) as service:
            paid = await service.start_workflow(paid_order, "lamp")
            while not (letters := await service.dead_letters()):
                await asyncio.sleep(0.01)
            assert "the mail server refuses everything" in letters[0].error_message
            assert not any(entry[0] == "give back" for entry in done)
            Server.is_up = True
            assert await service.redrive_all(reason="it is up again") == 1
            assert await paid.result() == "mail for lamp"

    run(scenario())


@durable.workflow
async def subscription(customer: str, month: int = 0) -> int:
    async with durable.transaction() as tx:
        tx.on("left").put(customer, month)
        if month < 2:
            tx.start_workflow(subscription, customer, month + 1, id=f"{customer}-{month + 1}")
        else:
            tx.send("counter", "number", month)
    return month


def test_a_workflow_starts_others_and_sends_them_messages() -> None:
    async def scenario() -> None:
        async with memory_service(workflows=[subscription, counter]) as service:
            last = await service.start_workflow(counter, 1, id="counter")
            await service.start_workflow(subscription, "ann", id="ann-0")
            assert await last.result() == [2]
            assert await service.get_workflow("ann-2").result() == 2

    run(scenario())


# ---- without asyncio -----------------------------------------------------------------------------


@sync.durable.step(compensation=give_back)
def take(item: str) -> str:
    done.append(("take", item))
    return item.upper()


@sync.durable.workflow
def plain_order(item: str) -> list[str]:
    first = take(item)
    sync.durable.sleep(DAY)
    with sync.durable.transaction() as tx:
        tx.on("left").put(item, first)
    try:
        with sync.durable.saga():
            sync.durable.map(take, [f"{item} 1", f"{item} 2"])
            raise CardDeclined(item)
    except CardDeclined:
        pass
    if sync.durable.receive("payment", timeout_seconds=DAY) < 90:
        raise CardDeclined("too little")
    return sync.durable.map(take, [first, "bag"])


def test_a_workflow_can_be_a_plain_function(
    make_service: Make, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The run releases its thread as soon as it waits.
    monkeypatch.setitem(SETTINGS, "run_idle_seconds", 0.01)

    async def scenario() -> None:
        stores = {"left": MemoryStore("left")}
        earlier = set(threading.enumerate())
        async with make_service(stores, workflows=[plain_order]) as service:
            good = await service.start_workflow(plain_order, "lamp", id="good")
            bad = await service.start_workflow(plain_order, "cup", id="bad")
            while any(
                it.name.startswith("workflow") for it in set(threading.enumerate()) - earlier
            ):
                await asyncio.sleep(0.01)
            await skip_time(service, DAY)
            await good.send("payment", 90)
            await bad.send("payment", 10)
            assert await good.result() == ["LAMP", "BAG"]
            with pytest.raises(CardDeclined, match="too little"):
                await bad.result()
            assert await stores["left"].get("lamp") == "LAMP"
        assert done.count(("take", "lamp")) == 1
        assert {entry[1] for entry in done if entry[0] == "give back"} == {
            *("lamp 1", "lamp 2", "cup 1", "cup 2", "cup")
        }
        # Outside of a workflow, a step is an ordinary function.
        assert take("lamp") == "LAMP"

    run(scenario())
