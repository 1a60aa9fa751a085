"""Runs that would otherwise crash forever, grow without bound or change the wrong stores."""

import asyncio
import subprocess
import sys
import threading
from collections import defaultdict
from contextlib import nullcontext
from dataclasses import dataclass
from functools import partial
from types import SimpleNamespace

import pytest

from faulty.small_disk import small_disk
from operating import cli_process
from operating.alert_recorder import Heard
from unanimity import ConfigError, CoordinationService, InvalidRequest, UnanimityError, durable
from unanimity._workflows.worker.call_executor import Isolation
from unanimity._workflows.worker.run_driver import Scheduler
from unanimity._workflows.worker.service_workflows import SETTINGS
from unanimity.stores import FileStore, MemoryStore, SqliteStore
from unanimity.testing import memory_service
from workflow_journals import shows

CRASHING = """
import asyncio, os
from unanimity import CoordinationService, durable

@durable.workflow
async def job(is_poisoned: bool):
    await durable.receive("go")
    if is_poisoned:
        os._exit(9)

async def main():
    async with CoordinationService({}, journal="journal.db", workflows=[job]) as service:
        runs = [await service.start_workflow(job, it == 3, id=str(it)) for it in range(6)]
        await asyncio.gather(*(run.send("go", id="go") for run in runs))
        while True:
            states = [(await run.describe()).state for run in runs]
            if set(states) <= {"completed", "parked"}:
                return print(*states)
            await asyncio.sleep(0.01)

asyncio.run(main())
"""


@pytest.mark.long
def test_only_the_function_that_crashes_its_process_is_parked(tmp_path):
    for _ in range(10):
        done = subprocess.run(
            [sys.executable, "-c", CRASHING],
            cwd=tmp_path,
            capture_output=True,
            text=True,
            timeout=60,
        )
        if done.returncode != 9:
            break
    assert done.stdout.split() == [*["completed"] * 3, "parked", *["completed"] * 2], done.stderr
    assert "kept dying while the workflow function was running" in done.stderr


async def test_healthy_runs_get_a_turn_between_two_isolated_suspects():
    scheduler, lock, order = Scheduler(asyncio.get_running_loop()), asyncio.Lock(), []
    healthy = SimpleNamespace(_token=0, turn=partial(order.append, "healthy"))

    async def suspect(token):
        isolation = await Isolation.begin(lock, crashes=1)
        scheduler.isolate(token)
        isolation.on_end = partial(scheduler.isolate, None)
        scheduler.add(healthy)
        await asyncio.sleep(0)
        order.append(token)
        isolation.end()

    await asyncio.gather(suspect(1), suspect(2))
    assert order[:3] == [1, "healthy", 2]


async def test_a_long_history_is_reported_and_then_parks_the_run(tmp_path, monkeypatch, caplog):
    monkeypatch.setitem(SETTINGS, "run_history_max", 100)

    @durable.step
    async def nothing() -> None: ...

    @durable.workflow
    async def job(steps: int, generations: int) -> None:
        for _ in range(steps):
            await nothing()
        if generations > 1:
            await durable.continue_as_new(job, steps, generations - 1)

    async with CoordinationService({}, journal=tmp_path / "j.db", workflows=[job]) as service:
        await (await service.start_workflow(job, 40, 3, id="renewed")).result(30)
        assert "the history of the run renewed has reached 1" in caplog.text
        run = await service.start_workflow(job, 60, 1)
        await shows(run, "has reached the limit of 100 calls and events")
        await run.retry()
        await run.result(30)


@pytest.mark.parametrize("shares_a_store", [False, True])
async def test_a_service_with_other_stores_does_not_continue_a_run(tmp_path, shares_a_store):
    @durable.workflow
    async def job() -> None:
        await durable.receive("go")
        async with durable.transaction() as tx:
            tx.on("files").put("order", b"paid")

    def service(folder):
        stores = {"files": FileStore(tmp_path / folder)}
        if shares_a_store:
            stores["shared"] = SqliteStore(tmp_path / "shared.db")
        return CoordinationService(stores, journal=tmp_path / "journal.db", workflows=[job])

    async with service("right") as right:
        for id in ("returns", "moves"):
            await shows(await right.start_workflow(job, id=id), "'go'")
    async with service("wrong") as wrong:
        for id in ("returns", "moves"):
            await wrong.send(id, "go")
            await shows(wrong.get_workflow(id), "so the run began with a different store")
        assert not (tmp_path / "wrong" / "order").exists()
        await wrong.get_workflow("moves").retry()
        await wrong.get_workflow("moves").result(30)
    async with service("right") as right:
        await right.get_workflow("returns").result(30)
    assert [(tmp_path / it / "order").exists() for it in ("right", "wrong")] == [True, True]


@pytest.mark.parametrize("continues", [False, True])
async def test_a_run_that_uses_stores_starts_no_child_on_other_ones(tmp_path, continues):
    @durable.workflow
    async def put(key: str) -> None:
        async with durable.transaction() as tx:
            tx.on("files").put(key, b"paid")

    @durable.workflow
    async def job(is_first: bool = True) -> None:
        if is_first:
            await put.function("first")
        if is_first and continues:
            await durable.continue_as_new(job, False)
        await durable.receive("go")
        await put("second")

    def service(folder):
        stores = {"files": FileStore(tmp_path / folder)}
        return CoordinationService(stores, journal=tmp_path / "journal.db", workflows=[job, put])

    async with service("right") as right:
        await shows(await right.start_workflow(job, id="job"), "'go'")
    async with service("wrong") as wrong:
        await wrong.send("job", "go")
        await shows(wrong.get_workflow("job"), "so the run began with a different store")
    async with service("right") as right:
        await right.get_workflow("job").result(30)
    assert [(tmp_path / it / "second").exists() for it in ("right", "wrong")] == [True, False]


async def test_a_run_continues_if_a_store_that_it_does_not_change_is_replaced(tmp_path):
    @durable.step
    async def nothing() -> None: ...

    @durable.workflow
    async def job() -> None:
        await durable.receive("go")
        await nothing()
        async with durable.transaction() as tx:
            tx.on("keys").put("order", "paid")

    def service(folder):
        stores = {"cache": FileStore(tmp_path / folder), "keys": MemoryStore()}
        return CoordinationService(stores, journal=tmp_path / "journal.db", workflows=[job])

    async with service("old") as old:
        await shows(await old.start_workflow(job, id="job"), "'go'")
    async with service("new") as new:
        await new.send("job", "go")
        await new.get_workflow("job").result(5)


async def test_abort_past_the_pivot_says_that_nothing_is_compensated(tmp_path):
    @durable.step(pivot=True)
    async def ship() -> None: ...

    @durable.workflow
    async def job() -> None:
        await ship()
        await durable.receive("go")

    journal = str(tmp_path / "journal.db")
    async with CoordinationService({}, journal=journal, workflows=[job]) as service:
        await shows(await service.start_workflow(job, id="job"), "'go'")
    said = cli_process.run("abort", "job", "--reason", "test", "--journal", journal).stdout
    assert "none: the run is past its pivot" in said and "undoing" not in said
    async with CoordinationService({}, journal=journal, workflows=[job]) as service:
        with pytest.raises(durable.WorkflowCancelled):
            await service.get_workflow("job").result(30)
        assert (await service.describe("job")).steps[0].state == "failed"


async def test_replaced_runs_and_outdated_drafts_are_not_failures(tmp_path):
    @durable.workflow(key="document", replace=True)
    async def index(document: str) -> None:
        if await durable.receive("go"):
            raise LookupError

    @durable.workflow
    async def outdated() -> None:
        raise durable.DraftOutdated

    workflows = [index, outdated]
    stores = {"keys": MemoryStore(), "drafts": SqliteStore(tmp_path / "drafts.db")}
    rules = {"evaluation_interval_seconds": 0.02, "minimum_samples": 1}
    heard, config = Heard(), {"monitoring": {"alerts": rules}}
    async with CoordinationService(
        stores, journal="memory:", workflows=workflows, alerting_service=heard, config=config
    ) as service:
        first = await service.start_workflow(index, "a")
        await shows(first, "'go'")
        second = await service.start_workflow(index, "a", id="fails")
        with pytest.raises(durable.WorkflowCancelled):
            await first.result(30)
        draft = service.draft("title")
        await draft.add(lambda tx: tx.on("keys").put("key", 1))
        async with service.transaction() as tx:
            tx.on("keys").put("key", 2)
        with pytest.raises(durable.DraftOutdated):
            await draft.apply()
        with pytest.raises(durable.DraftOutdated):
            await (await service.start_workflow(outdated)).result(30)
        await second.send("go", True)
        examples = (await heard.hear("high_failure_rate", "firing"))["details"]["examples"]
        assert [it["coordination_id"] for it in examples] == ["fails"]
        assert "coordination_transactions_expected_aborts_total 0" not in service.metrics.render()


async def test_an_error_that_quotes_the_reason_for_a_cancellation_is_a_failure():
    @durable.workflow
    async def job() -> None:
        try:
            await durable.receive("go")
        except asyncio.CancelledError:
            raise LookupError("no such order") from None

    rules = {"evaluation_interval_seconds": 0.02, "minimum_samples": 1}
    heard, config = Heard(), {"monitoring": {"alerts": rules}}
    async with CoordinationService(
        {}, journal="memory:", workflows=[job], alerting_service=heard, config=config
    ) as service:
        run = await service.start_workflow(job)
        await shows(run, "'go'")
        await run.cancel("order")
        await asyncio.wait_for(heard.hear("high_failure_rate", "firing"), 30)


def test_a_full_disk_is_named_when_a_service_starts():
    async def start(**places):
        store = SqliteStore(places["store"]) if "store" in places else MemoryStore()
        async with CoordinationService({"a": store}, journal=places.get("journal", "memory:")):
            pass

    with small_disk(64) as disk:
        if disk is None:
            pytest.skip("platform: it cannot mount a small disk")
        for is_full in (False, True):
            for kind in ("journal", "store"):
                error = pytest.raises(UnanimityError, match="the disk is full; free some space")
                with error if is_full else nullcontext():
                    asyncio.run(start(**{kind: str(disk.folder / f"{kind}.db")}))
            if not is_full:
                disk.fill()


def test_a_generator_is_no_compensation():
    def undo():
        yield

    async def undo_async():
        yield

    for compensation in (undo, undo_async):
        with pytest.raises(ConfigError, match="is a generator"):
            durable.step(compensation=compensation)(lambda: None)


class Notes:
    def __init__(self):
        self.lines, self.lock = [], threading.Lock()


@dataclass
class Cart:
    def __post_init__(self):
        self.counts, self.notes = defaultdict(lambda: 0), Notes()
        self.locks = defaultdict(threading.Lock)


async def test_an_attribute_does_not_lose_its_items():
    @durable.workflow
    async def size(cart):
        return len(cart.counts)

    cart = Cart()
    assert not cart.locks["tea"].locked()
    async with memory_service(workflows=[size]) as service:
        assert await (await service.start_workflow(size, cart)).result() == 0
        cart.counts["tea"] += 3
        with pytest.raises(InvalidRequest, match=r"defaultdict .* would lose its contents"):
            await service.start_workflow(size, cart)
        cart.counts.clear()
        cart.notes.lines.append("green")
        with pytest.raises(InvalidRequest, match=r"Notes .* would lose its contents"):
            await service.start_workflow(size, cart)
