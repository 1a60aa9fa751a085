"""Runs that wait for a long time are suspended: no process owns them, and they lose no state."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from clusters.cluster_service import ClusterService
from operating.run_owner import owner_of
from servers.postgres_cluster import PostgresCluster
from servers.server_places import free_ports
from test_workflows_processes import journal_of
from unanimity import CoordinationService, durable
from unanimity._workflows.worker.service_workflows import SETTINGS
from waiting import until

KINDS = ("file", "postgres", "cluster")

NewService = Callable[[], CoordinationService]

done: list[str] = []


async def take_back(item: str) -> None:
    done.append(f"take back {item}")


@durable.step(compensation=take_back)
async def take(item: str) -> str:
    done.append(f"take {item}")
    return item.upper()


@durable.workflow
async def order(item: str, days: float) -> str:
    taken = await take(item)
    try:
        paid = await durable.receive("payment", timeout_seconds=days * 86_400)
    except asyncio.TimeoutError:
        return f"{taken} is not paid"
    return f"{taken} for {paid}"


@pytest.fixture(params=KINDS)
def new_service(
    request: Any, tmp_path: Path, postgres: PostgresCluster, monkeypatch: pytest.MonkeyPatch
) -> NewService:
    """A factory for services that share one journal."""
    done.clear()
    monkeypatch.setitem(SETTINGS, "run_idle_seconds", 0.01)
    if request.param == "cluster":
        return partial(ClusterService, {}, tmp_path, free_ports(1)[0], workflows=[order])
    journal = journal_of(request.param, tmp_path, postgres)
    return partial(CoordinationService, {}, journal=journal, workflows=[order])


async def sleeps(service: CoordinationService, *runs: str) -> None:
    """Wait until these runs are suspended and no longer in this process's memory."""
    for run_id in runs:

        async def is_asleep(run_id: str = run_id) -> bool:
            owner = await owner_of(service, run_id)
            return owner.startswith("asleep") and service_is_empty()

        def service_is_empty() -> bool:
            workflows = service._workflows
            assert workflows is not None and service._coordinator is not None
            return not (workflows.drivers or service._coordinator.active())

        await until(is_asleep)


def test_a_long_wait_suspends_the_run_and_a_message_resumes_it(
    new_service: NewService,
) -> None:
    async def main() -> None:
        async with new_service() as service:
            runs = [await service.start_workflow(order, f"{n}", 3, id=f"order-{n}") for n in "abc"]
            await sleeps(service, *(run.id for run in runs))
            assert (await runs[0].status()).outcome.value == "unknown"
            # Starting the run again finds it without waking it.
            again = await service.start_workflow(order, "a", 3, id="order-a")
            result = asyncio.ensure_future(again.result())
            await runs[0].send("payment", 90)
            assert await result == "A for 90"
            assert await runs[1].cancel("no more")
            with pytest.raises(durable.WorkflowCancelled, match="no more"):
                await runs[1].result()
        # The run stays suspended while no process is running, and another one resumes it.
        async with new_service() as service:
            assert (await owner_of(service, "order-c")).startswith("asleep")
            await service.send("order-c", "payment", 80)
            assert await service.get_workflow("order-c").result() == "C for 80"
        assert (sorted(done[:3]), done[3:]) == (["take a", "take b", "take c"], ["take back b"])

    asyncio.run(asyncio.wait_for(main(), 60))


@pytest.mark.sampled(every=3)
def test_an_operator_can_abort_a_suspended_run(new_service: NewService) -> None:
    async def main() -> None:
        async with new_service() as service:
            ended = await service.start_workflow(order, "ended", 3, id="ended")
            await sleeps(service, "ended")
            result = await service.resolve("ended", "abort", "the shop has closed")
            assert result.outcome.value == "aborted"
            with pytest.raises(durable.WorkflowCancelled, match="the shop has closed"):
                await ended.result()

    asyncio.run(asyncio.wait_for(main(), 60))
    assert done == ["take ended", "take back ended"]


@pytest.mark.long
def test_a_run_is_woken_for_its_timer(
    new_service: NewService, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(SETTINGS, "run_suspension_min_seconds", 0.001)

    async def main() -> None:
        async with new_service() as service:
            # The engine does not suspend a run that is due within a few seconds.
            seconds = 25.0
            began = time.monotonic()
            late = await service.start_workflow(order, "late", seconds / 86_400, id="late")
            await sleeps(service, "late")
            assert await late.result() == "LATE is not paid"
            assert time.monotonic() - began >= seconds

    asyncio.run(asyncio.wait_for(main(), 60))
    assert done == ["take late"]


@pytest.mark.sampled(every=3)
@pytest.mark.parametrize("id", ["open", "open/"])
def test_the_steps_of_an_open_run_outlast_the_retention(new_service: NewService, id: str) -> None:
    async def main() -> None:
        async with new_service() as service:
            run = await service.start_workflow(order, "lamp", 3, id=id)
            other = await service.start_workflow(order, "chair", 3, id="ended")
            await other.send("payment", 10)
            await other.result()
            await sleeps(service, id)
            while await service.describe("ended//0") is not None:
                await service._workflows.internals.remove_finished(0)
            assert await service.describe(f"{id}//0") is not None
            await run.send("payment", 90)
            assert await run.result() == "LAMP for 90"
        assert sorted(done) == ["take chair", "take lamp"]

    asyncio.run(asyncio.wait_for(main(), 60))
