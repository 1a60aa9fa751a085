"""Steps, handlers and store methods are isolated from the rest of the service.

They may raise `SystemExit` or `KeyboardInterrupt`, run nested transactions, or take a long time.
"""

from __future__ import annotations

import asyncio
import sys
import threading
from collections.abc import Callable, Coroutine
from functools import wraps
from pathlib import Path
from typing import Any

import pytest

from clusters.cluster_service import ClusterService
from deadlines import EXPIRING
from servers.server_places import free_port
from unanimity import (
    AbortResult,
    CommitResult,
    CoordinationRequest,
    CoordinationService,
    CoordinationType,
    InProcessEventBus,
    Outcome,
    Participant,
    Permanent,
    PrepareResult,
    Saga,
)
from unanimity.stores import MemoryStore

WAIT = 60


def in_loop(test: Callable[..., Coroutine[Any, Any, None]]) -> Callable[..., None]:
    """Run an async test in a separate event loop, in the main thread."""

    @wraps(test)
    def run(**arguments: Any) -> None:
        asyncio.run(test(**arguments))

    return run


def leave(request: Any) -> None:
    sys.exit("no report today")


async def leave_soon(request: Any) -> None:
    await asyncio.sleep(0)
    sys.exit("no report today")


def interrupt(request: Any) -> None:
    raise KeyboardInterrupt


async def interrupt_soon(request: Any) -> None:
    await asyncio.sleep(0)
    raise KeyboardInterrupt


ENDS = [leave, leave_soon, interrupt, interrupt_soon]


@pytest.mark.parametrize("end", ENDS)
@in_loop
async def test_a_step_that_ends_the_program_fails_alone(end: Callable[[Any], Any]) -> None:
    shop, undone = Participant("shop"), []
    shop.operation("charge")(lambda request: None).compensation(
        lambda request: undone.append(request.operation_id)
    )
    shop.operation("report")(end)
    saga = Saga("order")
    saga.step("shop", "charge", id="charge")
    saga.step("shop", "report", compensation=None, max_retries=1)
    async with CoordinationService({"shop": shop}, journal="memory:") as service:
        result = await saga.run(service)
    assert (result.outcome, undone) == (Outcome.ABORTED, ["charge"])
    assert result.error_message is not None
    assert (
        "SystemExit" if "leave" in end.__name__ else "KeyboardInterrupt"
    ) in result.error_message


@pytest.mark.parametrize("end", ENDS)
@in_loop
async def test_a_compensation_that_exits_is_retried(
    end: Callable[[Any], Any],
) -> None:
    shop, tries = Participant("shop"), []

    async def undo(request: Any) -> None:
        tries.append(request.attempt)
        if len(tries) == 1:
            answer = end(request) if end in (leave_soon, interrupt_soon) else None
            await (answer or asyncio.to_thread(end, request))

    shop.operation("charge")(lambda request: None).compensation(undo)
    saga = Saga("order")
    saga.step("shop", "charge", id="charge")
    saga.step("shop", "charge", id="again", compensation={"type": "unknown"})
    shop.operation("unknown")(lambda request: None)
    saga.step("shop", "refuse", compensation=None, max_retries=0)
    shop.operation("refuse")(leave)
    async with CoordinationService({"shop": shop}, journal="memory:") as service:
        result = await saga.run(service)
    assert (result.outcome, tries) == (Outcome.ABORTED, [1, 2])


@pytest.mark.parametrize("end", ENDS)
@in_loop
async def test_a_handler_that_exits_is_retried(end: Callable[[Any], Any]) -> None:
    calls: list[str] = []
    is_done = asyncio.Event()
    loop = asyncio.get_running_loop()

    def note(event: dict[str, Any]) -> bool:
        calls.append(event["event_id"])
        if len(calls) > 1:
            loop.call_soon_threadsafe(is_done.set)
        return len(calls) == 1

    async def handle_soon(event: dict[str, Any]) -> None:
        if note(event):
            await end(event)

    def handle(event: dict[str, Any]) -> None:
        if note(event):
            end(event)

    async with InProcessEventBus() as bus:
        is_async = end in (leave_soon, interrupt_soon)
        await bus.subscribe("paid", handle_soon if is_async else handle)
        await bus.publish_event({"type": "paid", "event_id": "e1"})
        await asyncio.wait_for(is_done.wait(), WAIT)
    assert calls == ["e1", "e1"]


class Leaves:
    """A store that calls `sys.exit` on the first call of one method."""

    def __init__(self, leaves_in: str) -> None:
        self.leaves_in = leaves_in
        self.calls: list[str] = []

    def _note(self, call: str) -> None:
        self.calls.append(call)
        if call == self.leaves_in and self.calls.count(call) == 1:
            sys.exit(1)

    async def prepare_transaction(self, request: Any) -> PrepareResult:
        self._note("prepare")
        return PrepareResult("leaves", "COMMIT")

    async def commit_transaction(self, transaction_id: str) -> CommitResult:
        self._note("commit")
        return CommitResult("leaves", "SUCCESS")

    async def abort_transaction(self, transaction_id: str) -> Any:
        self._note("abort")
        return AbortResult("leaves", "SUCCESS")


@pytest.mark.parametrize(
    ("method", "outcome"), [("prepare", Outcome.ABORTED), ("commit", Outcome.COMMITTED)]
)
@in_loop
async def test_a_store_method_that_exits_fails_only_that_call(
    method: str, outcome: Outcome
) -> None:
    leaves = Leaves(method)
    operations = [{"store": "leaves", "type": "go"}]
    kind = CoordinationType.TWO_PHASE_COMMIT
    async with CoordinationService({"leaves": leaves}, journal="memory:") as service:
        request = CoordinationRequest("t", kind, ["leaves"], operations, 30)
        result = await service.coordinate_transaction(request)
        assert (await service.wait_for("t", WAIT)).outcome is outcome
    assert result.outcome is outcome


@pytest.mark.parametrize("is_plain", [True, False])
@in_loop
async def test_steps_leave_threads_and_places_to_the_sagas_that_they_run(is_plain: bool) -> None:
    """Each step runs a saga whose sync step, in the same store, runs a transaction."""
    orders, notes = Participant("orders"), MemoryStore()
    config = {"performance": {"max_concurrent_coordinations": 2, "coordination_worker_threads": 2}}
    sagas = 12

    def inner(name: str) -> Saga:
        saga = Saga(f"{name}-inner")
        saga.step("orders", "note", {"name": name}, compensation=None)
        return saga

    async def place(request: Any) -> None:
        assert (await inner(request.transaction_id).run(service, timeout_seconds=WAIT)).success

    def place_plainly(request: Any) -> None:
        saga = inner(request.transaction_id)
        service.blocking.coordinate_transaction(saga.request(timeout_seconds=WAIT))

    def note(request: Any) -> None:
        with service.blocking.transaction(timeout_seconds=WAIT) as tx:
            tx.add("notes", "put", key=request.operation["name"], value=1)

    orders.operation("place")(place_plainly if is_plain else place)
    orders.operation("note")(note)
    stores = {"orders": orders, "notes": notes}
    async with CoordinationService(stores, journal="memory:", config=config) as service:

        async def run(number: int) -> bool:
            saga = Saga(f"o{number}")
            saga.step("orders", "place", compensation=None)
            return (await saga.run(service, timeout_seconds=WAIT)).success

        assert all(await asyncio.gather(*map(run, range(sagas))))
        assert [await notes.get(f"o{number}") for number in range(sagas)] == [1] * sagas


@pytest.mark.parametrize("by", ["a request", pytest.param("the timeout", marks=pytest.mark.long)])
@in_loop
async def test_an_abort_cancels_an_async_step_and_undoes_it_when_it_has_ended(by: str) -> None:
    shop, said = Participant("shop"), []
    waits = asyncio.Event()

    @shop.operation("await_payment")
    async def await_payment(request: Any) -> None:
        waits.set()
        try:
            await asyncio.sleep(86400)
        except asyncio.CancelledError:
            said.append("cancelled")
            await asyncio.sleep(0.2)
            said.append("ended")
            raise

    await_payment.compensation(lambda request: said.append("undone"))
    saga = Saga("order")
    saga.step("shop", "await_payment", timeout_seconds=86400)
    async with CoordinationService({"shop": shop}, journal="memory:") as service:
        seconds = 86400 if by == "a request" else EXPIRING
        running = asyncio.create_task(saga.run(service, timeout_seconds=seconds))
        await waits.wait()
        if by == "a request":
            assert await service.abort_coordination("order", "changed my mind")
        assert (await asyncio.wait_for(running, WAIT)).outcome is Outcome.ABORTED
        await service.wait_for("order", WAIT)
        # The runner of the cancelled step still handles other calls.
        other = Saga("other")
        other.step("shop", "await_payment", timeout_seconds=seconds, max_retries=0)
        waits.clear()
        running = asyncio.create_task(other.run(service))
        await waits.wait()
        if by == "a request":
            assert await service.abort_coordination("other", "changed my mind")
        assert (await running).outcome is Outcome.ABORTED
    assert said == ["cancelled", "ended", "undone"] * 2


@in_loop
async def test_an_abort_waits_for_a_sync_function_and_then_compensates_it() -> None:
    shop, said = Participant("shop"), []
    runs, may_end = threading.Event(), threading.Event()

    @shop.operation("pack")
    def pack(request: Any) -> str:
        runs.set()
        may_end.wait(WAIT)
        said.append("packed")
        return "a parcel"

    pack.compensation(lambda request: said.append(f"unpacked {request.context['pack']}"))
    saga = Saga("order")
    saga.step("shop", "pack", id="pack")
    async with CoordinationService({"shop": shop}, journal="memory:") as service:
        running = asyncio.create_task(saga.run(service))
        await asyncio.to_thread(runs.wait, WAIT)
        assert await service.abort_coordination("order", "changed my mind")
        may_end.set()
        assert (await running).outcome is Outcome.ABORTED
    assert said == ["packed", "unpacked a parcel"]


@pytest.mark.parametrize("kind", ["saga", "compensation", "eventual"])
@in_loop
async def test_no_hidden_setting_limits_the_time_of_a_step(kind: str) -> None:
    films, tries = Participant("films"), []

    @films.operation("convert")
    async def convert(request: Any) -> None:
        tries.append(request.attempt)
        await asyncio.sleep(0.4)

    films.operation("shoot")(lambda request: None).compensation(convert)
    films.operation("refuse")(refuse)
    config = {"timeouts": {"commit_phase_timeout_seconds": 0.2}}
    async with CoordinationService({"films": films}, journal="memory:", config=config) as service:
        if kind == "eventual":
            eventual = CoordinationType.EVENTUAL_CONSISTENCY
            async with service.transaction(
                coordination_id="film", coordination_type=eventual
            ) as tx:
                tx.add("films", "convert")
        else:
            saga = Saga("film")
            if kind == "compensation":
                saga.step("films", "shoot")
            saga.step("films", "convert" if kind == "saga" else "refuse", compensation=None)
            await saga.run(service)
        result = await service.wait_for("film", WAIT)
    expected = Outcome.ABORTED if kind == "compensation" else Outcome.COMMITTED
    assert (result.outcome, tries) == (expected, [1])


def refuse(request: Any) -> None:
    raise Permanent("no")


@in_loop
async def test_a_named_number_of_retries_counts_during_an_outage() -> None:
    """The compensation cannot reach the server either; the caller does not wait for it."""
    cards, tries = Participant("cards"), []

    @cards.operation("charge")
    async def charge(request: Any) -> None:
        tries.append(request.attempt)
        raise ConnectionError("the bank does not answer")

    is_away = True

    @charge.compensation
    async def refund(request: Any) -> None:
        if is_away:
            raise ConnectionError("the bank does not answer")

    saga = Saga("order")
    saga.step("cards", "charge", max_retries=1)
    async with CoordinationService({"cards": cards}, journal="memory:") as service:
        result = await asyncio.wait_for(saga.run(service, timeout_seconds=86400), WAIT)
        assert (result.outcome, result.code) == (Outcome.ABORTED, "transaction.aborting")
        is_away = False
        assert (await service.wait_for("order", WAIT)).outcome is Outcome.ABORTED
    assert tries == [1, 2]


@in_loop
async def test_eventual_operations_without_a_key_run_concurrently() -> None:
    """All requests must start before any may finish. Each request's operations stay in order."""
    mails, sent, everybody = Participant("mails"), [], 30
    is_full = asyncio.Event()

    @mails.operation("send")
    async def send(request: Any) -> None:
        sent.append((request.transaction_id, request.operation["part"]))
        if len(sent) == everybody:
            is_full.set()
        await is_full.wait()

    eventual = CoordinationType.EVENTUAL_CONSISTENCY

    async def mail(service: CoordinationService, number: int) -> None:
        async with service.transaction(
            coordination_id=f"m{number}", coordination_type=eventual
        ) as tx:
            tx.add("mails", "send", part=1)
            tx.add("mails", "send", part=2)

    async with CoordinationService({"mails": mails}, journal="memory:") as service:
        await asyncio.gather(*(mail(service, number) for number in range(everybody)))
        for number in range(everybody):
            assert (await service.wait_for(f"m{number}", WAIT)).outcome is Outcome.COMMITTED
    assert [part for _, part in sent[:everybody]] == [1] * everybody
    assert len(set(sent)) == 2 * everybody


@pytest.mark.parametrize(
    ("journal", "limit"), [("cluster", 8), pytest.param("memory:", 100, marks=pytest.mark.long)]
)
@in_loop
async def test_a_result_that_the_journal_does_not_take_undoes_the_saga(
    journal: str, limit: int, tmp_path: Path
) -> None:
    shop, undone = Participant("shop"), []
    shop.operation("export")(lambda request: "x" * ((limit + 1) << 20)).compensation(
        lambda request: undone.append(request.operation_id)
    )
    saga = Saga("march")
    saga.step("shop", "export", id="export")
    if journal == "cluster":
        service = ClusterService({"shop": shop}, tmp_path, free_port())
    else:
        service = CoordinationService({"shop": shop}, journal=journal)
    async with service:
        result = await saga.run(service)
    assert (result.outcome, undone) == (Outcome.ABORTED, ["export"])
    assert result.error_message is not None and f"at most {limit} MiB" in result.error_message
