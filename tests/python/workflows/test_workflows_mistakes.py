"""Common mistakes in workflows, and failures at awkward moments."""

from __future__ import annotations

import asyncio
import inspect
import json
import subprocess
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from typing import Any, get_type_hints

import pytest

from unanimity import (
    ConfigError,
    CoordinationService,
    InvalidRequest,
    InvalidUse,
    MemoryStore,
    Permanent,
    TransactionAborted,
    durable,
    sync,
)
from unanimity._workflows.worker.service_workflows import SETTINGS
from unanimity.testing import memory_service, skip_time
from workflow_journals import short_backoff  # noqa: F401

done: list[Any] = []


@pytest.fixture(autouse=True)
def _nothing_done() -> None:
    done.clear()


def run(scenario: Any) -> None:
    asyncio.run(asyncio.wait_for(scenario, 60))


class SoldOut(Exception):
    def __init__(self, item: str, *, left: int) -> None:
        super().__init__(f"{item} is sold out")
        self.left = left


@durable.step
async def note(what: str) -> str:
    done.append(what)
    return what


# ---- transactions --------------------------------------------------------------------------------


@durable.transaction()
async def take(tx: Any, item: str) -> None:
    tx.on("stock").put(item, 1)
    raise SoldOut(item, left=0)


@durable.workflow
async def order(item: str) -> str:
    try:
        await take(item)
    except SoldOut as error:
        await note(f"{error}, {error.left} left")
    return str(await durable.receive("go on"))


def test_an_abandoned_transaction_is_remembered_after_a_restart(tmp_path: Path) -> None:
    def service() -> CoordinationService:
        stores = {"stock": MemoryStore()}
        return CoordinationService(stores, journal=tmp_path / "journal.db", workflows=[order])

    async def begin() -> None:
        async with service() as first:
            await first.start_workflow(order, "lamp", id="order-1")
            while not done:
                await asyncio.sleep(0.01)

    async def end() -> None:
        async with service() as second:
            await second.send("order-1", "go on", "yes")
            assert await second.get_workflow("order-1").result() == "yes"
            assert done == ["lamp is sold out, 0 left"]

    run(begin())
    run(end())


def test_a_transaction_that_takes_too_long_is_ended() -> None:
    @durable.transaction()
    async def slow(tx: Any) -> None:
        tx.on("stock").put("lamp", 1)
        await asyncio.sleep(3600)

    @durable.workflow
    async def impatient() -> str:
        try:
            await asyncio.wait_for(slow(), 0.05)
        except asyncio.TimeoutError:
            return await note("too slow")
        return "done"

    async def scenario() -> None:
        async with memory_service(["stock"], workflows=[impatient]) as service:
            began = await service.start_workflow(impatient)
            assert await began.result() == "too slow"
            assert await service.stores["stock"].get("lamp") is None

    run(scenario())


def test_an_aborted_transaction_can_be_caught() -> None:
    @durable.workflow
    async def careful() -> str:
        try:
            async with durable.transaction() as tx:
                tx.on("stock").check("lamp", exists=True)
        except TransactionAborted as error:
            return str(error.code)
        return "done"

    async def scenario() -> None:
        async with memory_service(["stock"], workflows=[careful]) as service:
            began = await service.start_workflow(careful)
            assert await began.result() == "transaction.aborted.vote"

    run(scenario())


# ---- steps ---------------------------------------------------------------------------------------


def test_a_sync_step_is_compensated_after_it_finishes() -> None:
    begun, may_end = threading.Event(), threading.Event()

    def cancel(result: str | None) -> None:
        done.append(("cancel", result))

    @durable.step(compensation=cancel, timeout_seconds=0.01)
    def book() -> str:
        begun.set()
        assert may_end.wait(30)
        done.append("booked")
        return "12A"

    @durable.workflow
    async def trip() -> None:
        await book()
        # The run must not finish before the cancellation reaches it.
        await durable.receive("never")

    async def scenario() -> None:
        async with memory_service(workflows=[trip]) as service:
            began = await service.start_workflow(trip)
            await asyncio.to_thread(begun.wait, 30)
            await began.cancel("the customer left")
            asyncio.get_running_loop().call_later(0.05, may_end.set)
            with pytest.raises(durable.WorkflowCancelled, match="the customer left"):
                await began.result()
            assert done == ["booked", ("cancel", "12A")]

    run(scenario())


def test_a_step_that_was_refused_is_not_undone() -> None:
    @durable.step(compensation=lambda amount: done.append(("refund", amount)))
    async def charge(amount: int) -> None:
        raise Permanent("the card is declined")

    @durable.workflow
    async def pay() -> None:
        await charge(90)

    async def scenario() -> None:
        async with memory_service(workflows=[pay]) as service:
            began = await service.start_workflow(pay)
            with pytest.raises(Permanent, match="declined"):
                await began.result()
            assert done == []

    run(scenario())


def test_steps_can_be_tasks() -> None:
    @durable.workflow
    async def both() -> list[str]:
        tasks = [asyncio.create_task(note(str(number))) for number in range(3)]
        return [await task for task in tasks]

    async def scenario() -> None:
        async with memory_service(workflows=[both]) as service:
            assert await (await service.start_workflow(both)).result() == ["0", "1", "2"]

    run(scenario())


# ---- mistakes ------------------------------------------------------------------------------------


async def wrong(function: Callable[[], Any], kind: type[Exception], words: str) -> None:
    """Run a faulty workflow. Its caller gets the error, because no other code can take over."""
    workflow = durable.workflow(name="wrong")(function)
    async with memory_service(["stock"], workflows=[workflow]) as service:
        began = await service.start_workflow(workflow)
        with pytest.raises(kind, match=words):
            await began.result()


def tool(action: str) -> Any:
    @durable.step
    async def act(what: str) -> str:
        return await note(f"{action} {what}")

    return act


def test_mistakes_are_named() -> None:
    search, delete = tool("search"), tool("delete")

    class Bank:
        @durable.step(pivot=True)
        async def charge(self) -> None: ...

    async def forgotten() -> None:
        note("never")  # type: ignore[unused-coroutine]

    async def two_of_a_name() -> None:
        await search("tea")

    async def misspelt() -> None:
        await note(what_is_this)  # type: ignore[name-defined]  # noqa: F821

    async def method() -> None:
        await Bank().charge()

    @durable.step
    async def odd() -> Any:
        return threading.Lock()

    async def unrecordable() -> None:
        await odd()

    async def other_transaction() -> None:
        async with service.transaction() as tx:
            tx.on("stock").put("lamp", 1)

    service = memory_service(["stock"])

    async def scenario() -> None:
        await wrong(forgotten, Exception, r"note\(\) was called but never awaited")
        await wrong(two_of_a_name, ConfigError, "several steps named 'act'")
        await wrong(misspelt, NameError, "what_is_this")
        await wrong(method, InvalidUse, "charge.* its object must be found after a restart")
        await wrong(unrecordable, InvalidRequest, "cannot be recorded")
        async with service:
            await wrong(other_transaction, InvalidUse, r"durable\.transaction\(\)")
            assert await service.stores["stock"].get("lamp") is None
        assert done == []
        assert await delete("tea") == "delete tea"

    run(scenario())


def test_unknown_runs_are_named() -> None:
    async def scenario() -> None:
        async with memory_service(workflows=[order]) as service:
            with pytest.raises(InvalidRequest, match="no run 'order-9'"):
                await service.get_workflow("order-9").status()

    run(scenario())


def test_time_can_be_skipped_without_asyncio() -> None:
    @sync.durable.workflow
    def remind(user: str) -> str:
        sync.durable.sleep(7 * 86_400)
        return f"{sync.durable.run_id()}: {user}"

    stores = {"stock": sync.MemoryStore()}
    with sync.CoordinationService(stores, journal="memory:", workflows=[remind]) as service:
        began = service.start_workflow(remind, "ann", id="remind-1")
        skip_time(service, 7 * 86_400)
        assert began.result() == "remind-1: ann"


# ---- pivots --------------------------------------------------------------------------------------


@durable.step(compensation=lambda: done.append("release"))
async def hold() -> None:
    done.append("hold")


@durable.step(pivot=True, permanent=(SoldOut,))
async def pay(card: str) -> None:
    done.append("pay")
    while "may answer" not in done:
        await asyncio.sleep(0.005)
    if card == "empty":
        raise SoldOut("credit", left=0)


@durable.workflow
async def purchase(card: str) -> str:
    await hold()
    with suppress(SoldOut):
        await pay(card)
    return str(await durable.receive("address"))


@pytest.mark.parametrize("by", ["cancel", "operator"])
@pytest.mark.parametrize("card", ["4711", "empty"])
def test_a_pivot_that_runs_decides_whether_anything_is_undone(card: str, by: str) -> None:
    async def scenario() -> None:
        async with memory_service(workflows=[purchase]) as service:
            began = await service.start_workflow(purchase, card, id="purchase")
            while "pay" not in done:
                await asyncio.sleep(0.005)
            if by == "operator":
                await service.abort_coordination("purchase", "the shop has closed")
            else:
                await began.cancel()
                while not any(it.is_delivered for it in (await began.describe()).messages):
                    await asyncio.sleep(0.005)
            done.append("may answer")
            if (card, by) == ("4711", "cancel"):
                await began.send("address", "Rome")
                assert await began.result() == "Rome"
            else:
                with pytest.raises(durable.WorkflowCancelled):
                    await began.result()
            assert ("release" in done) == (card == "empty")

    run(scenario())


# ---- values and frameworks -----------------------------------------------------------------------


@dataclass
class Decision:
    is_approved: bool


def test_a_message_is_converted_to_its_type_or_skipped(caplog: Any) -> None:
    @durable.workflow
    async def asks() -> bool:
        await durable.sleep(timedelta(milliseconds=1))
        answer = await durable.receive("answer", Decision, timeout_seconds=timedelta(days=1))
        return answer.is_approved and await durable.receive("amount", float) == 90

    async def scenario() -> None:
        async with memory_service(workflows=[asks]) as service:
            began = await service.start_workflow(asks)
            for value in ("yes", {"approved": True}, Decision(True)):
                await began.send("answer", value)
            for value in ("90", 90):
                await began.send("amount", value)
            assert await began.result() is True
            assert caplog.text.count("skips a message") == 3

    run(scenario())


def test_arrays_and_nan_are_the_same_arguments_at_a_replay(tmp_path: Path) -> None:
    numpy = pytest.importorskip("numpy")

    @durable.step
    async def index(vector: Any, score: float) -> None:
        done.append("index")

    @durable.workflow
    async def embeds() -> str:
        await index(numpy.arange(3, dtype="float32"), float("nan"))
        return str(await durable.receive("go on"))

    async def live(is_last: bool) -> None:
        async with CoordinationService({}, journal=tmp_path / "j.db", workflows=[embeds]) as here:
            began = await here.start_workflow(embeds, id="embeds")
            while not done:
                await asyncio.sleep(0.005)
            if is_last:
                await began.send("go on", "yes")
                assert (await began.result(), done) == ("yes", ["index"])

    run(live(False))
    run(live(True))


def test_frameworks_see_the_function_in_a_step() -> None:
    def look_up(word: str, limit: int = 3) -> str:
        """Look a word up."""
        return word

    step = durable.step(look_up)
    assert get_type_hints(step) == {"word": str, "limit": int, "return": str}
    assert (inspect.signature(step), step.__doc__) == (inspect.signature(look_up), look_up.__doc__)
    assert inspect.iscoroutinefunction(step)
    assert not inspect.iscoroutinefunction(sync.durable.step(look_up))


def test_a_transaction_that_starts_another_run_under_a_used_id_changes_nothing() -> None:
    async def scenario() -> None:
        async with memory_service(["stock"], workflows=[purchase]) as service:

            async def begin(card: str) -> None:
                async with service.transaction() as tx:
                    tx.on("stock").put(card, 1)
                    tx.start_workflow(purchase, card, id="purchase")

            done.append("may answer")
            ends = await asyncio.gather(begin("a"), begin("b"), return_exceptions=True)
            winner, loser = "ab" if ends[0] is None else "ba"
            (error,) = (end for end in ends if end is not None)
            assert "'purchase' was used before" in str(error)
            assert await service.stores["stock"].get(loser) is None
            await begin(winner)

    run(scenario())


# ---- values --------------------------------------------------------------------------------------


def test_mutating_values_does_not_change_their_records() -> None:
    async def unpack(items, result):
        done.append(("undo", items, result))

    @durable.step(compensation=unpack)
    async def pack(items):
        done.append(list(items))
        items.pop()
        if len(done) == 1:
            raise RuntimeError("try again")
        return {"boxes": [1, 2]}

    @durable.workflow
    async def parcel(items):
        (await pack(items))["boxes"].clear()
        raise ValueError("no address")

    async def main() -> None:
        async with memory_service(workflows=[parcel]) as service:
            with pytest.raises(ValueError, match="no address"):
                await (await service.start_workflow(parcel, ["lamp", "bulb"])).result()

    run(main())
    both = ["lamp", "bulb"]
    assert done == [both, both, ("undo", both, {"boxes": [1, 2]})]


def test_a_run_that_changes_its_arguments_is_replayed_with_the_recorded_ones(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setitem(SETTINGS, "run_idle_seconds", 0.01)

    @sync.durable.workflow
    def mails(names: list) -> None:
        while names:
            note(names.pop())
            sync.durable.receive("next")

    async def main() -> None:
        async with memory_service(workflows=[mails]) as service:
            mailing = await service.start_workflow(mails, ["ann", "bob"], id="mails")
            while service._workflows.drivers["mails"].run is not None:
                await asyncio.sleep(0.01)
            await mailing.send("next")
            await mailing.send("next")
            await mailing.result()

    run(main())
    assert done == ["bob", "ann"]


@pytest.mark.parametrize("returned_by", ["step", "workflow"])
@pytest.mark.parametrize(
    ("make", "words"),
    [
        (lambda: json.loads("[" * 401 + "]" * 401), "nested deeper than 400 levels"),
        (lambda: bytes(101 << 20), "the journal stores up to 100 MiB"),
    ],
)
def test_an_oversized_or_too_deep_result_stops_the_run(
    returned_by: str, make: Callable[[], Any], words: str
) -> None:
    @durable.step(name="read_file")
    async def read() -> Any:
        done.append("read")
        return make()

    @durable.workflow
    async def copy() -> Any:
        if returned_by == "workflow":
            await note("read")
            return make()
        await read()
        await note("written")

    async def main() -> None:
        async with memory_service(workflows=[copy]) as service:
            with pytest.raises(InvalidRequest, match=words):
                await (await service.start_workflow(copy)).result()
            await service.close(0)

    run(main())
    assert done == ["read"]


def test_a_run_is_evicted_when_the_loop_of_an_unclosed_service_ends() -> None:
    @durable.workflow
    async def waits() -> None:
        try:
            await note("begun")
            await durable.receive("never")
        finally:
            done.append("left")

    async def main() -> None:
        await memory_service(workflows=[waits]).start_workflow(waits)
        while not done:
            await asyncio.sleep(0.01)

    run(main())
    assert done == ["begun", "left"]


@pytest.mark.parametrize("max_retries", [None, 0])
def test_a_step_that_fails_while_its_service_closes_is_left_to_the_next(
    max_retries: int | None, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    @durable.step(name="call_bank", max_retries=max_retries)
    async def call() -> str:
        done.append("call")
        if len(done) > 1:
            return "paid"
        while not services[0]._workflows.is_closing:
            await asyncio.sleep(0.01)
        raise RuntimeError("the client has been closed")

    @durable.workflow
    async def payment() -> str:
        return await call()

    journal = tmp_path / "journal.db"
    services = [CoordinationService({}, journal=journal, workflows=[payment]) for _ in range(2)]

    async def main() -> None:
        await services[0].start_workflow(payment, id="payment")
        while not done:
            await asyncio.sleep(0.01)
        # It does not wait for the step's next attempt.
        await services[0].close(3600)
        assert done == ["call"]
        async with services[1] as service:
            assert await service.get_workflow("payment").result() == "paid"

    run(main())
    assert [record.message for record in caplog.records if record.levelname == "ERROR"] == []


EXITS = """
import asyncio, sys, threading
from unanimity.sync import CoordinationService, durable

tries, has_begun, is_refused_often = [], threading.Event(), threading.Event()

@durable.step
async def fetch():
    has_begun.set()
    while sys.argv[1] == "first" and threading.main_thread().is_alive():
        await asyncio.sleep(0.01)
    tries.append(1)
    if len(tries) > 4:
        is_refused_often.set()
    return await asyncio.to_thread(str, "fetched")

@durable.workflow
def job():
    try:
        return fetch()
    finally:
        is_refused_often.set()

asyncio.run(asyncio.to_thread(int))
service = CoordinationService({}, journal="journal.db", workflows=[job])
run = service.start_workflow(job, id="job")
if sys.argv[1] == "first":
    has_begun.wait()
    threading.Thread(target=is_refused_often.wait).start()
else:
    print(run.result())
"""


@pytest.mark.long
def test_a_thread_that_python_refuses_at_exit_fails_no_step(tmp_path: Path) -> None:
    for life, printed in (("first", ""), ("second", "fetched\n")):
        command = [sys.executable, "-c", EXITS, life]
        ended = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=60)
        assert (ended.returncode, ended.stdout) == (0, printed), ended.stderr


# ---- asyncio.as_completed ------------------------------------------------------------------------


@pytest.mark.parametrize("wrapped", [False, True])
def test_as_completed_starts_calls_in_the_order_of_its_list(wrapped: bool, tmp_path: Path) -> None:
    names = [str(number) for number in range(100)]

    async def through(name: str) -> str:
        return await note(name)

    @durable.workflow
    async def race() -> list[str]:
        calls = [(through if wrapped else note)(name) for name in names]
        order = [await first for first in asyncio.as_completed(calls)]
        await note("over")
        await durable.receive("end")
        return order

    async def main() -> None:
        async with CoordinationService({}, journal=tmp_path / "j.db", workflows=[race]) as service:
            await service.start_workflow(race, id="race")
            while "over" not in done:
                await asyncio.sleep(0.01)
        async with CoordinationService({}, journal=tmp_path / "j.db", workflows=[race]) as service:
            await service.send("race", "end")
            assert sorted(await service.get_workflow("race").result()) == sorted(names)

    run(main())
    assert done == [*names, "over"]


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
def test_as_completed_refuses_coroutines_without_an_order() -> None:
    @durable.workflow
    async def race() -> None:
        for first in asyncio.as_completed({note("a"), note("b")}):
            await first

    async def main() -> None:
        async with memory_service(workflows=[race]) as service:
            with pytest.raises(InvalidUse, match="pass a list"):
                await (await service.start_workflow(race)).result()

    run(main())
    assert done == []


@pytest.mark.parametrize("error", [NameError, RuntimeError])
def test_skip_time_does_not_wait_for_a_run_that_needs_help(error: type[Exception]) -> None:
    @durable.step(name="take_money", pivot=True)
    async def charge() -> None:
        pass

    @durable.step(name="send_parcel", max_retries=0)
    async def ship() -> None:
        raise error("no van")

    @durable.workflow
    async def parcel() -> None:
        await charge()
        await durable.sleep(3600)
        await ship()

    async def main() -> None:
        async with memory_service(workflows=[parcel]) as service:
            started = await service.start_workflow(parcel, id="parcel")
            await skip_time(service, 7200)
            assert not (await started.status()).success

    run(main())


@durable.workflow
async def awaits_an_answer() -> int:
    return await durable.receive("answer", int)


@pytest.mark.parametrize("is_in_memory", [True, False])
def test_the_timeout_of_a_result_names_the_run(is_in_memory: bool, tmp_path: Path) -> None:
    async def scenario() -> None:
        journal = "memory:" if is_in_memory else tmp_path / "journal.db"
        async with CoordinationService(
            {}, journal=journal, workflows=[awaits_an_answer]
        ) as service:
            started = await service.start_workflow(awaits_an_answer, id="ask")
            with pytest.raises(asyncio.TimeoutError, match=r"'ask' did not end within 0\.01 s"):
                await started.result(timeout=0.01)
            await started.send("answer", 7)
            assert await started.result() == 7

    run(scenario())
