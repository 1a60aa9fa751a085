"""What a failure leaves behind, a task or the retry of an unlock, harms no later work."""

import asyncio
import gc
import sys
import threading
import weakref
from contextlib import asynccontextmanager, suppress
from datetime import datetime, timezone
from types import SimpleNamespace

import pytest

from unanimity import (
    AbortResult,
    CommitResult,
    CoordinationRequest,
    CoordinationService,
    CoordinationType,
    LocalLockManager,
    LockAcquisitionResult,
    MemoryStore,
    OperationResult,
    PrepareResult,
    durable,
)
from unanimity._runtime import attempt, cleanup, gathers
from waiting import PATIENCE, until


class NamedLocks:
    """A custom manager whose lock id is the name of the resource."""

    def __init__(self, failures=0):
        self.held, self.failures = {}, failures

    async def acquire_lock(self, resource_id, lock_type, requester_id, timeout_seconds=300):
        self.held[resource_id] = requester_id
        return LockAcquisitionResult(True, resource_id, datetime.now(timezone.utc), None, 0)

    async def release_lock(self, lock_id, requester_id):
        if self.failures:
            self.failures -= 1
            raise ConnectionError("the server is down")
        return self.held.pop(lock_id, None) is not None

    async def check_lock_status(self, resource_id):
        return None


async def fail():
    await asyncio.sleep(0)
    raise ConnectionError("the producer has failed")


async def result_of(work, manager=None, **options):
    step = durable.step(**options)(work)

    @durable.workflow
    async def run():
        return await step()

    stores = {"rows": MemoryStore()}
    service = CoordinationService(stores, None, manager, journal="memory:", workflows=[run])
    work.service = service
    async with service:
        return await (await service.start_workflow(run)).result(timeout=PATIENCE)


@pytest.mark.parametrize("timeout", [None, 3600, 2])
async def test_a_consumer_that_nothing_refers_to_is_cancelled_before_the_retry(
    timeout, monkeypatch
):
    monkeypatch.setattr(attempt, "_GATHER_SECONDS", PATIENCE if timeout == 2 else 0.5)
    consumers, remaining = [], []

    async def consume():
        consumers.append(weakref.ref(asyncio.current_task()))
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            remaining.append(attempt.CURRENT.get().remaining_seconds())
            raise

    async def work():
        if not consumers:
            try:
                await asyncio.gather(consume(), fail())
            except ConnectionError as error:
                # Its traceback would keep the consumer alive.
                error.__traceback__ = None
            asyncio.get_running_loop().call_later(0.01, gc.collect)
            raise ConnectionError("the producer has failed")
        return len(remaining)

    assert await result_of(work, timeout_seconds=timeout) == 1
    assert remaining[0] > 0
    gc.collect()
    assert consumers[0]() is None


@pytest.mark.parametrize("in_task", [False, True])
@pytest.mark.parametrize("hangs", [False, True])
@pytest.mark.parametrize("kind", ["service.lock", "manager.lock", "tx.lock", "custom"])
async def test_a_block_that_raises_keeps_its_lock_until_its_gather_has_ended(
    kind, hangs, in_task, monkeypatch
):
    monkeypatch.setattr(attempt, "_GATHER_SECONDS", 0.05 if hangs else PATIENCE)
    locks = NamedLocks() if kind == "custom" else LocalLockManager()
    never, was_held, others = asyncio.Event(), [], []

    async def is_held():
        return bool(locks.held if kind == "custom" else await locks.list_locks())

    @asynccontextmanager
    async def block():
        if kind == "tx.lock":
            async with work.service.transaction() as tx:
                await tx.lock("rows", "job")
                yield
        elif kind == "manager.lock":
            async with locks.lock("job", "exclusive", "worker"):
                yield
        else:
            async with work.service.lock("job"):
                yield

    async def write():
        try:
            for _ in range(50):
                await (never.wait() if hangs else asyncio.sleep(0))
        finally:
            was_held.append(await is_held())

    async def locked():
        async with block():
            await asyncio.gather(write(), fail())

    async def leave_a_task():
        others.append(asyncio.create_task(never.wait()))
        with suppress(ConnectionError):
            await asyncio.gather(others[-1], fail())

    async def work():
        await leave_a_task()
        with suppress(ConnectionError):
            await (asyncio.create_task(locked()) if in_task else locked())
        await leave_a_task()
        return [*was_held, await is_held()]

    assert await result_of(work, locks, max_retries=0) == [True, False]
    # The attempt has succeeded, so the tasks outside the block continue.
    assert not any(it.done() for it in others)
    never.set()
    await asyncio.gather(*others)
    if kind != "custom":
        await locks.close()


@pytest.mark.parametrize("failures", [1, 3])
async def test_the_retry_of_an_unlock_frees_no_later_lock_with_the_same_id(failures):
    locks, rows = NamedLocks(failures), MemoryStore()
    async with CoordinationService({"rows": rows}, None, locks, journal="memory:") as service:
        before = set(cleanup._in_flight)
        with pytest.raises(KeyError):
            async with service.transaction("order") as tx:
                await tx.lock(rows, "key")
                raise KeyError
        retries = cleanup._in_flight - before
        assert retries
        async with service.transaction("order") as tx:
            await tx.lock(rows, "key")
            locks.failures = 0
            await asyncio.wait(retries)
            assert len(locks.held) == 2
        assert not locks.held


async def test_the_retry_of_an_unlock_frees_no_lock_of_a_later_commit():
    was_held, retries = [], set()

    class Slow(MemoryStore):
        async def prepare_transaction(self, request):
            locks.failures = 0
            await asyncio.wait(retries)
            was_held.append(len(locks.held))
            return await super().prepare_transaction(request)

    locks, rows = NamedLocks(failures=100), Slow()
    stores = {"rows": rows, "other": MemoryStore()}
    async with CoordinationService(stores, None, locks, journal="memory:") as service:
        before = set(cleanup._in_flight)
        with pytest.raises(KeyError):
            async with service.transaction("order") as tx:
                await tx.lock(rows, "key")
                raise KeyError
        retries |= cleanup._in_flight - before
        async with service.transaction("order") as tx:
            tx.on(rows).put("key", 1)
            tx.on("other").put("key", 1)
    assert was_held == [4]


async def test_the_expired_lease_of_acquire_lock_is_logged(caplog):
    async with LocalLockManager() as locks:
        result = await locks.acquire_lock("job", "exclusive", "worker", lease_seconds=0.05)
        await until(lambda: result.lock_id in caplog.text)


class Catching:
    """A store in which the first call of one method catches an error, and returns `result`."""

    store_name, compensable_operations = "rows", ("add",)

    def __init__(self, method, result, work):
        self.method, self.result, self.work = method, result, work

    async def answer(self, method, usual):
        if method != self.method:
            return usual
        self.method = None
        with suppress(ConnectionError):
            await self.work()
        return self.result

    async def prepare_transaction(self, request):
        return await self.answer("prepare", PrepareResult("rows", "COMMIT"))

    async def commit_transaction(self, transaction_id):
        return await self.answer("commit", CommitResult("rows", "SUCCESS"))

    async def abort_transaction(self, transaction_id):
        return await self.answer("abort", None)

    async def execute_operation(self, request):
        return await self.answer("execute", OperationResult("rows", "SUCCESS"))

    async def compensate_operation(self, request):
        return await self.answer("compensate", OperationResult("rows", "SUCCESS"))

    async def apply_event(self, event):
        return await self.answer("apply", None)


@asynccontextmanager
async def attempt_that_returns(method, result, work):
    """Yield the attempt of a store's method, once that has returned."""
    attempts = []

    async def noted():
        attempts.append(attempt.CURRENT.get())
        await work()

    class Last(Catching):
        async def prepare_transaction(self, request):
            await until(lambda: store.has_voted)
            return PrepareResult("last", "ABORT")

    class First(Catching):
        has_voted = False

        async def prepare_transaction(self, request):
            self.has_voted = True
            return await super().prepare_transaction(request)

    store = First(method, result, noted)
    refusal = OperationResult("last", "FAILED", retryable=False)
    stores = {"rows": store, "last": Last("execute", refusal, fail)}
    names = ["rows", "last"] if method in ("abort", "compensate") else ["rows"]
    kind = {
        "execute": CoordinationType.SAGA_ORCHESTRATION,
        "compensate": CoordinationType.SAGA_ORCHESTRATION,
        "apply": CoordinationType.EVENT_SOURCING,
    }.get(method, CoordinationType.TWO_PHASE_COMMIT)
    fields = {"stream": "k", "data": {}} if method == "apply" else {"key": "k"}
    operations = [{"store": it, "type": "add", **fields} for it in names]
    async with CoordinationService(stores, journal="memory:") as service:
        request = CoordinationRequest("order", kind, names, operations)
        outcome = asyncio.ensure_future(service.coordinate_transaction(request))
        await until(lambda: attempts and attempts[0]._has_returned)
        yield attempts[0]
        await outcome


@pytest.mark.parametrize("in_thread", [False, True])
@pytest.mark.parametrize(
    ("method", "result", "waits"),
    [
        ("prepare", PrepareResult("rows", "ABORT"), True),
        ("prepare", None, True),
        ("prepare", PrepareResult("rows", "COMMIT"), False),
        ("prepare", PrepareResult("rows", "READ_ONLY"), False),
        ("commit", CommitResult("rows", "FAILED"), True),
        ("commit", CommitResult("rows", "SUCCESS"), False),
        ("abort", AbortResult("rows", "FAILED"), True),
        ("abort", None, False),
        ("execute", OperationResult("rows", "FAILED"), True),
        ("execute", SimpleNamespace(status="FAILED"), True),
        ("execute", OperationResult("rows", "SUCCESS"), False),
        ("compensate", OperationResult("rows", "FAILED"), True),
        ("compensate", OperationResult("rows", "SUCCESS"), False),
        ("apply", OperationResult("rows", "FAILED"), True),
        ("apply", None, False),
    ],
)
async def test_only_a_returned_failure_waits_for_its_gather(method, result, waits, in_thread):
    release, others = threading.Event(), []

    async def work():
        start = asyncio.get_running_loop().run_in_executor
        other = start(None, release.wait, PATIENCE) if in_thread else until(release.is_set)
        others.append(asyncio.ensure_future(other))
        await asyncio.gather(*others, fail())

    async with attempt_that_returns(method, result, work) as returned:
        has_waited = not returned.is_over
        release.set()
        await asyncio.gather(*others)
        await until(lambda: returned.is_over)
    assert has_waited == waits


async def test_a_returned_failure_whose_gather_has_ended_leaves_its_background_thread():
    release = threading.Event()

    async def work():
        asyncio.get_running_loop().run_in_executor(None, release.wait, PATIENCE)
        await asyncio.gather(fail())

    async with attempt_that_returns("prepare", PrepareResult("rows", "ABORT"), work) as returned:
        has_waited = not returned.is_over
        release.set()
    assert not has_waited


@pytest.mark.xfail(
    sys.version_info < (3, 12),
    strict=True,
    raises=AssertionError,
    reason="a runnable task does not reveal its context, so its creator is unknown",
)
async def test_a_retry_waits_for_a_task_that_was_running_before_its_gather(monkeypatch):
    monkeypatch.setattr(attempt, "_GATHER_SECONDS", 0.05)
    tasks = []

    async def spin():
        while True:
            await asyncio.sleep(0)

    async def work():
        if not tasks:
            tasks.append(asyncio.create_task(spin()))
            await asyncio.sleep(0)
            await asyncio.gather(*tasks, fail())
        return not tasks[0].cancel()

    assert await result_of(work)


async def awaiting(task):
    return await task


SHARED_WAITS = {
    "await": awaiting,
    "wait_for": lambda task: asyncio.wait_for(task, 3600),
    "gather": lambda task: awaiting(asyncio.gather(task)),
    "own task": lambda task: asyncio.ensure_future(awaiting(asyncio.shield(task))),
}


@pytest.mark.parametrize("way", SHARED_WAITS)
async def test_a_leftover_that_may_lead_to_shared_work_outlasts_the_others(way, monkeypatch):
    monkeypatch.setattr(attempt, "_GATHER_SECONDS", 0.01)
    may_load, results = asyncio.Event(), []
    model = asyncio.ensure_future(may_load.wait())

    async def hang():
        try:
            await asyncio.Event().wait()
        finally:
            asyncio.get_running_loop().call_later(0.01, may_load.set)

    async def work():
        if not may_load.is_set():
            results.append(SHARED_WAITS[way](model))
            await asyncio.gather(results[0], hang(), fail())
        return await model

    assert await result_of(work, max_retries=1) is True
    assert way != "own task" or not results[0].cancelled()


async def test_so_does_a_leftover_that_awaits_the_gather_of_another_caller(monkeypatch):
    monkeypatch.setattr(attempt, "_GATHER_SECONDS", 0.01)
    may_load = asyncio.Event()
    models = asyncio.gather(may_load.wait(), may_load.wait())

    async def hang():
        try:
            await asyncio.Event().wait()
        finally:
            asyncio.get_running_loop().call_later(0.01, may_load.set)

    async def work():
        if not may_load.is_set():
            await asyncio.gather(awaiting(models), hang(), fail())
        return await models

    assert await result_of(work, max_retries=1) == [True, True]


@pytest.mark.parametrize("timeout", [None, 0.5])
async def test_such_a_leftover_is_cancelled_in_the_end(timeout, monkeypatch):
    monkeypatch.setattr(attempt, "_GATHER_SECONDS", 0.01)
    monkeypatch.setattr(gathers, "_SHARED_SECONDS", 3600 if timeout else 0.05)
    tasks = []

    async def work():
        if not tasks:
            tasks.append(asyncio.ensure_future(asyncio.Event().wait()))
            await asyncio.gather(tasks[0], fail())
        return tasks[0].cancelled()

    assert await result_of(work, timeout_seconds=timeout) is True
