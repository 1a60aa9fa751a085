"""Waiting runs: the order of timers and messages, and recovery from outages."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from servers.postgres_cluster import PostgresCluster
from unanimity import CoordinationService, JournalError, MemoryStore, durable
from unanimity._workflows.worker import run_driver
from unanimity._workflows.worker.service_workflows import SETTINGS
from unanimity.testing import memory_service, skip_time
from waiting import until
from workflow_journals import next_due, short_backoff  # noqa: F401

DAY = 86_400
done: list[Any] = []


@pytest.fixture(autouse=True)
def _nothing_done(monkeypatch: pytest.MonkeyPatch) -> None:
    done.clear()
    # `next_due` and `skip_time` see only the runs that are in memory.
    monkeypatch.setitem(SETTINGS, "run_idle_seconds", 3600)


def run(scenario: Any) -> None:
    asyncio.run(asyncio.wait_for(scenario, 60))


@durable.step
async def note(what: str) -> None:
    done.append(what)


@durable.workflow
async def approval() -> str:
    try:
        return str(await durable.receive("answer", timeout_seconds=DAY))
    except TimeoutError:
        return "expired"


@pytest.mark.parametrize(("sent_after", "expected"), [(0.5 * DAY, "yes"), (1.5 * DAY, "expired")])
def test_a_message_counts_by_its_send_time_even_if_no_process_ran(
    tmp_path: Path, sent_after: float, expected: str
) -> None:
    journal = tmp_path / "journal.db"

    async def scenario() -> None:
        async with CoordinationService({}, journal=journal, workflows=[approval]) as service:
            await service.start_workflow(approval, id="approval")
        async with CoordinationService({}, journal=journal, workflows=[]) as sender:
            await skip_time(sender, sent_after)
            await sender.send("approval", "answer", "yes")
        service = CoordinationService({}, journal=journal, workflows=[approval])
        service._workflows.settings["run_skipped_seconds"] = 2 * DAY
        async with service:
            assert await service.get_workflow("approval").result() == expected

    run(scenario())


def test_messages_from_other_processes_are_read_before_a_timeout(tmp_path: Path) -> None:
    journal = tmp_path / "journal.db"

    async def scenario() -> None:
        async with (
            CoordinationService({}, journal=journal, workflows=[approval]) as service,
            CoordinationService({}, journal=journal, workflows=[]) as sender,
        ):
            started = await service.start_workflow(approval, id="approval")
            await sender.send("approval", "answer", "yes")
            await skip_time(service, DAY)
            assert await started.result() == "yes"

    run(scenario())


def test_a_sleep_that_begins_after_a_replay_is_recorded_too(tmp_path: Path) -> None:
    @durable.workflow
    async def patient() -> None:
        await note("begun")
        await asyncio.sleep(DAY)
        await asyncio.sleep(DAY)

    def service() -> CoordinationService:
        return CoordinationService({}, journal=tmp_path / "journal.db", workflows=[patient])

    async def scenario() -> None:
        async with service() as first:
            await first.start_workflow(patient, id="patient")
            first_due = await next_due(first)
        async with service() as second:
            assert await next_due(second) == first_due
            await skip_time(second, 1.5 * DAY)
            second_due = await next_due(second)
        async with service() as third:
            assert await next_due(third) == second_due > first_due

    run(scenario())


def test_recover_does_not_wait_for_a_run(tmp_path: Path) -> None:
    async def scenario() -> None:
        options = {"journal": tmp_path / "journal.db", "workflows": [approval]}
        async with CoordinationService({}, **options) as service:
            await service.start_workflow(approval, id="approval")
        async with CoordinationService({}, **options) as service:
            assert (await service.recover()).resumed == ["approval"]

    run(scenario())


def test_a_message_that_comes_during_a_replay_stays_behind_older_ones(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The replay yields after each callback, and loops until the test lets it continue.
    monkeypatch.setattr(run_driver, "_TURN_SECONDS", 0.0)

    @durable.workflow
    async def collect() -> list[int]:
        done.append("called")
        while "go on" not in done:
            await asyncio.sleep(0)
        return [await durable.receive("number") for _ in range(2)]

    async def scenario() -> None:
        options = {"journal": tmp_path / "journal.db", "workflows": [collect]}
        async with CoordinationService({}, **options) as first:
            await (await first.start_workflow(collect, id="collect")).send("number", 1)
        done.clear()
        async with CoordinationService({}, **options) as second:
            await until(lambda: done)
            await second.send("collect", "number", 2)
            done.append("go on")
            assert await second.get_workflow("collect").result() == [1, 2]

    run(scenario())


def test_messages_of_many_senders_all_arrive(tmp_path: Path) -> None:
    @durable.workflow
    async def collect(count: int) -> list[int]:
        return [await durable.receive("number") for _ in range(count)]

    async def scenario() -> None:
        journal = tmp_path / "journal.db"
        async with (
            CoordinationService({}, journal=journal, workflows=[collect]) as service,
            CoordinationService({}, journal=journal, workflows=[]) as sender,
        ):
            started = await service.start_workflow(collect, 60, id="collect")

            async def send(first: int) -> None:
                for number in range(first, first + 20):
                    await sender.send("collect", "number", number)

            await asyncio.gather(send(0), send(20), send(40))
            got = await started.result()
            for first in (0, 20, 40):
                assert [it for it in got if it // 20 == first // 20] == [*range(first, first + 20)]

    run(scenario())


@pytest.mark.parametrize(("retries", "calls", "result"), [(None, 6, "paid"), (1, 2, "gave up")])
def test_an_outage_uses_up_only_explicit_retries(
    retries: int | None, calls: int, result: str
) -> None:
    @durable.step(max_retries=retries)
    async def pay() -> str:
        done.append("called")
        if len(done) < 5:
            raise ConnectionError("nobody listens")
        if len(done) == 5:
            raise RuntimeError("the server has just started")
        return "paid"

    @durable.workflow
    async def order() -> str:
        try:
            return await pay()
        except ConnectionError:
            return "gave up"

    async def scenario() -> None:
        async with memory_service(workflows=[order]) as service:
            assert await (await service.start_workflow(order)).result() == result
            assert len(done) == calls

    run(scenario())


def test_starting_a_parked_run_again_returns(tmp_path: Path) -> None:
    @durable.workflow
    async def mistaken() -> None:
        done.append("called")
        raise NameError("a slip")

    async def scenario() -> None:
        async with CoordinationService({}, journal=tmp_path / "j.db", workflows=[mistaken]) as here:
            await asyncio.gather(*(here.start_workflow(mistaken, id="one") for _ in range(3)))
            await next_due(here)
            await asyncio.wait_for(here.start_workflow(mistaken, id="one"), 30)
            assert done == ["called"]

    run(scenario())


def test_runs_wait_out_an_outage_of_their_journal_without_an_alert() -> None:
    @durable.step(compensation=lambda what: done.append(f"undo {what}"))
    async def work(what: str) -> None:
        done.append(what)
        await until(lambda: "away" in done)

    @durable.workflow
    async def order(name: str) -> str:
        await work(f"{name} 1")
        async with durable.transaction() as tx:
            tx.on("stock").put(name, 1)
        await work(f"{name} 2")
        return name

    class Alerts(list):
        async def send_alert(self, severity: str, title: str, message: str, details: Any) -> None:
            self.append(message)

    async def scenario(server: PostgresCluster) -> None:
        options = {"journal": server.dsn(), "workflows": [order, approval]}
        alerts, stores = Alerts(), {"stock": MemoryStore()}
        async with CoordinationService(stores, alerting_service=alerts, **options) as service:
            busy = await service.start_workflow(order, "lamp")
            waiting = await service.start_workflow(approval)
            await until(lambda: done)
            await asyncio.to_thread(server.kill)
            done.append("away")
            await until(lambda: service._coordinator.journal_trouble())
            await asyncio.to_thread(server.start)
            assert await busy.result() == "lamp"
            await waiting.send("answer", "yes")
            assert await waiting.result() == "yes"
        assert [it for it in done if it.startswith("undo")] == []
        assert [it for it in alerts if "cannot continue" in it] == []

    with PostgresCluster() as server:
        run(scenario(server))


def test_a_result_is_read_again_after_a_journal_error(monkeypatch: pytest.MonkeyPatch) -> None:
    errors = [JournalError("the server is down", code="journal.unavailable")]

    async def scenario() -> None:
        async with memory_service(workflows=[approval]) as service:
            started = await service.start_workflow(approval)
            await started.send("answer", "yes")
            returned_by = service._workflows.returned_by

            async def fails_once(*arguments: Any) -> Any:
                if errors:
                    raise errors.pop()
                return await returned_by(*arguments)

            monkeypatch.setattr(service._workflows, "returned_by", fails_once)
            assert (await started.result(), errors) == ("yes", [])

    run(scenario())


@pytest.mark.long
def test_result_waits_out_a_journal_outage() -> None:
    async def scenario(server: PostgresCluster) -> None:
        async with CoordinationService({}, journal=server.dsn(), workflows=[approval]) as service:
            started = await service.start_workflow(approval)
            await started.send("answer", "yes")
            await started.result()
            await asyncio.to_thread(server.kill)
            result = asyncio.ensure_future(started.result())
            # A query that started later has already timed out.
            with pytest.raises(JournalError):
                await started.status()
            await asyncio.to_thread(server.start)
            assert await result == "yes"

    with PostgresCluster() as server:
        run(scenario(server))
