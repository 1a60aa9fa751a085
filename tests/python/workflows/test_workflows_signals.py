"""Cancellation, messages and late results; misuse that must be reported; the cost of waiting."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from programs.workflow_crashing import Alerts
from unanimity import CoordinationService, InvalidRequest, UnanimityError, durable, sync
from unanimity._workflows.worker.service_workflows import SETTINGS
from unanimity.testing import memory_service
from waiting import until
from workflow_journals import NewService, next_due, on_journal  # noqa: F401

DAY = 86_400
done: list[Any] = []


@pytest.fixture(autouse=True)
def _nothing_done() -> None:
    done.clear()


def run(scenario: Any) -> None:
    asyncio.run(asyncio.wait_for(scenario, 120))


@durable.step(compensation=lambda: done.append("released"))
async def claim() -> None:
    done.append("claimed")


@durable.step(pivot=True)
async def settle() -> None:
    pass


@durable.step
async def misread() -> None:
    raise TypeError("a bug in the step")


# ---- cancellation --------------------------------------------------------------------------------


def test_a_second_cancellation_does_not_interrupt_the_cleanup() -> None:
    @durable.workflow
    async def training() -> None:
        try:
            await durable.receive("finished")
        finally:
            await claim()
            done.append(await durable.receive("cleaned up"))

    async def main() -> None:
        async with memory_service(workflows=[training]) as service:
            started = await service.start_workflow(training)
            assert await started.cancel("first")
            await until(lambda: done)
            assert await started.cancel("second")
            await started.send("cleaned up", "yes")
            with pytest.raises(durable.WorkflowCancelled, match="first"):
                await started.result()

    run(main())
    assert done == ["claimed", "yes", "released"]


@durable.workflow
async def buggy(where: str) -> None:
    await claim()
    if where == "after the pivot":
        await settle()
    if where == "step":
        await misread()
    if where == "child":
        await buggy("function")
    raise TypeError("a bug in the function")


def test_an_operator_who_aborts_a_parked_run_has_it_compensated() -> None:
    async def main() -> None:
        alerts = Alerts()
        options = {"journal": "memory:", "workflows": [buggy], "alerting_service": alerts}
        async with CoordinationService({}, **options) as service:
            await service.start_workflow(buggy, "function", id="order")
            await until(lambda: alerts)
            assert await service.abort_coordination("order", "bad data")
            await service.wait_for("order")

    run(main())
    assert done == ["claimed", "released"]


@pytest.mark.parametrize("where", ["function", "step", "child"])
def test_a_parked_run_can_be_cancelled(where: str) -> None:
    async def main() -> None:
        async with memory_service(workflows=[buggy]) as service:
            started = await service.start_workflow(buggy, where)
            with pytest.raises(TypeError, match="a bug"):
                await started.result()
            assert await started.cancel("bad data")
            with pytest.raises(durable.WorkflowCancelled, match="bad data"):
                await started.result()

    run(main())
    assert done.count("claimed") == done.count("released") == 1 + (where == "child")


@pytest.mark.sampled(every=3)
def test_a_run_that_was_cancelled_while_parked_ends_in_the_next_process(
    on_journal: NewService,  # noqa: F811
) -> None:
    async def main() -> None:
        alerts = Alerts()
        async with on_journal(workflows=[buggy], alerting_service=alerts) as service:
            await service.start_workflow(buggy, "function", id="early")
            await service.start_workflow(buggy, "after the pivot", id="late")
            await until(lambda: sum("a bug" in alert for alert in alerts) == 2)
        async with on_journal(workflows=[]) as sender:
            assert await sender.get_workflow("early").cancel("bad data")
            assert not await sender.get_workflow("late").cancel("bad data")
        async with on_journal(workflows=[buggy]) as service:
            with pytest.raises(durable.WorkflowCancelled, match="bad data"):
                await service.get_workflow("early").result()

    run(main())
    assert done == ["claimed", "claimed", "released"]


@pytest.mark.long
def test_a_run_that_the_code_does_not_match_can_be_cancelled(tmp_path: Path) -> None:
    def service(step: Any) -> CoordinationService:
        @durable.workflow
        async def order() -> None:
            await step()
            await durable.receive("never")

        return CoordinationService({}, journal=tmp_path / "j.db", workflows=[order])

    async def main() -> None:
        async with service(claim) as old:
            await old.start_workflow("order", id="order")
            await until(lambda: done)
        async with CoordinationService({}, journal=tmp_path / "j.db", workflows=[]) as sender:
            await sender.get_workflow("order").cancel()
        async with service(settle) as new:
            with pytest.raises(durable.WorkflowCancelled):
                await new.get_workflow("order").result()

    run(main())
    assert done == ["claimed", "released"]


# ---- results and messages ------------------------------------------------------------------------


@durable.transaction()
async def book(tx: Any) -> None:
    pass


@durable.workflow
async def helper() -> None:
    pass


@durable.workflow
async def with_deadline(kind: str) -> str:
    try:
        await asyncio.wait_for({"step": claim, "transaction": book, "child": helper}[kind](), DAY)
    except asyncio.TimeoutError:
        return "late"
    done.append(kind)
    return str(await durable.receive("end"))


@pytest.mark.sampled(every=3)
def test_a_result_that_was_in_time_is_in_time_after_a_restart(
    on_journal: NewService,  # noqa: F811
) -> None:
    kinds = ("step", "transaction", "child")

    async def main() -> None:
        async with on_journal(workflows=[with_deadline, helper]) as service:
            for kind in kinds:
                await service.start_workflow(with_deadline, kind, id=kind)
            await until(lambda: set(kinds) <= set(done))
        service = on_journal(workflows=[with_deadline, helper])
        service._workflows.settings["run_skipped_seconds"] = 2 * DAY
        async with service:
            for kind in kinds:
                await service.send(kind, "end", "in time")
                assert await service.get_workflow(kind).result() == "in time"

    run(main())
    assert "released" not in done


@durable.workflow
async def paid() -> int:
    return await durable.receive("payment", int)


@pytest.mark.parametrize("order", [1, -1])
def test_one_transaction_starts_a_run_and_sends_it_a_message(order: int) -> None:
    with sync.CoordinationService({}, journal="memory:", workflows=[paid]) as service:
        with service.transaction() as tx:
            operations = [
                lambda: tx.start_workflow(paid, id="a"),
                lambda: tx.send("a", "payment", 9),
            ]
            for add in operations[::order]:
                add()
        assert service.get_workflow("a").result(60) == 9


def test_unread_messages_are_reported(caplog: pytest.LogCaptureFixture) -> None:
    async def main() -> None:
        async with memory_service(workflows=[paid]) as service:
            started = await service.start_workflow(paid, id="a")
            for message_id in ("one", "one", "two"):
                await started.send("paymnet", 9, id=message_id)
            await started.send("payment", 9)
            await started.result()

    run(main())
    assert "the run a finished with unread messages: 'paymnet' (2)" in caplog.text


def test_an_aborted_run_reports_its_unread_messages(tmp_path: Path) -> None:
    async def main() -> None:
        options = {"journal": tmp_path / "j.db", "workflows": [paid]}
        async with CoordinationService({}, **options) as service:
            await (await service.start_workflow(paid, id="a")).send("paymnet", 9)
            await next_due(service)
        async with CoordinationService({}, journal=options["journal"], workflows=[]) as sender:
            await sender.send("a", "paymnet", 8)
            assert await sender.abort_coordination("a", "it is never paid")
        async with CoordinationService({}, **options) as service:
            await service.wait_for("a")
            assert (await service.get_workflow("a").describe()).unread == {"paymnet": 2}

    run(main())


def test_a_message_from_another_process_just_before_the_end_is_reported(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    @durable.step
    async def finish() -> None:
        await until(lambda: done)

    @durable.workflow
    async def brief() -> None:
        await finish()

    async def main() -> None:
        async with (
            CoordinationService({}, journal=tmp_path / "j.db", workflows=[brief]) as service,
            CoordinationService({}, journal=tmp_path / "j.db", workflows=[]) as sender,
        ):
            await service.start_workflow(brief, id="a")
            done.append(await sender.send("a", "address"))
            await until(lambda: "unread messages: 'address' (1)" in caplog.text)

    run(main())
    assert done == [True]


# ---- misuse --------------------------------------------------------------------------------------


def test_a_semaphore_shared_by_runs_is_reported_and_compensates_nothing() -> None:
    semaphore = asyncio.Semaphore(1)

    @durable.workflow
    async def upload() -> None:
        await claim()
        done.append("waiting")
        async with semaphore:
            await durable.receive("converted")

    async def main() -> None:
        async with memory_service(workflows=[upload]) as service:
            runs = []
            for count in (1, 2, 3):
                runs.append(await service.start_workflow(upload))
                await until(lambda count=count: done.count("waiting") == count)
            await runs[0].send("converted")
            await runs[0].result()
            for other in runs[1:]:
                with pytest.raises(UnanimityError, match="use the object inside a step"):
                    await other.result()

    run(main())
    assert "released" not in done


def test_an_event_set_from_outside_wakes_the_run_with_a_warning(
    caplog: pytest.LogCaptureFixture,
) -> None:
    event = asyncio.Event()

    @durable.workflow
    async def waits() -> None:
        done.append("waiting")
        await event.wait()

    async def main() -> None:
        async with memory_service(workflows=[waits]) as service:
            started = await service.start_workflow(waits)
            await until(lambda: done)
            event.set()
            await started.result()

    run(main())
    assert "may not survive a restart" in caplog.text


def test_a_redefined_workflow_is_rejected_and_an_identical_one_is_not() -> None:
    def version(amount: int) -> Any:
        @durable.workflow
        async def price() -> int:
            return amount

        return price

    @durable.workflow(name="price")
    async def edited() -> int:
        return 80

    async def main() -> None:
        async with memory_service(workflows=[version(100)]) as service:
            assert await (await service.start_workflow(version(100))).result() == 100
            for other in (version(80), edited):
                with pytest.raises(InvalidRequest, match="'price' was redefined"):
                    await service.start_workflow(other)

    run(main())


def test_a_child_that_is_not_registered_is_reported() -> None:
    async def main() -> None:
        async with memory_service(workflows=[with_deadline]) as service:
            started = await service.start_workflow(with_deadline, "child")
            with pytest.raises(InvalidRequest, match=r"<workflow helper>.*workflows=\["):
                await started.result()

    run(main())


# ---- waiting -------------------------------------------------------------------------------------


def test_waiting_children_and_their_parent_are_suspended(
    on_journal: NewService,  # noqa: F811
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setitem(SETTINGS, "run_idle_seconds", 0.01)
    count = 10

    @durable.workflow
    async def ask_all() -> int:
        return sum(await asyncio.gather(*(paid() for _ in range(count))))

    async def main() -> None:
        async with on_journal(workflows=[ask_all, paid]) as service:
            started = await service.start_workflow(ask_all, id="all")

            async def are_all_asleep() -> bool:
                return len([it async for it in service.list_workflows(state="asleep")]) > count

            await until(are_all_asleep)
            await until(lambda: not service._workflows.drivers)
            described = await started.describe()
            assert described.waits_for.startswith("waits for paid()")
            for child in described.children:
                await service.send(child, "payment", 1)
            assert await started.result() == count

    run(main())
