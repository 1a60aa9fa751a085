"""`strong` excludes the other writers of a key, in every type that changes keys."""

import asyncio
import os
import signal
import sqlite3
import sys
import time
from contextlib import AsyncExitStack, asynccontextmanager, closing, nullcontext
from pathlib import Path

import pytest

import forked
import suite
from operating.cli_journals import run_forked
from servers.journal_databases import journal_dsn
from servers.lock_backends import fresh, lock_ensemble
from unanimity import (
    CommitResult,
    CoordinationRequest,
    CoordinationService,
    CoordinationType,
    LocalLockManager,
    LockTimeout,
    OperationResult,
    PrepareResult,
    SqliteStore,
    TransactionState,
    ZooKeeperLockManager,
)
from unanimity._coordination.block_requests import _PRUNE_MIN
from waiting import until

TWO_PHASE, SAGA = CoordinationType.TWO_PHASE_COMMIT, CoordinationType.SAGA_ORCHESTRATION
ROUTE, CHANGE = CoordinationType.SAGA_CHOREOGRAPHY, CoordinationType.EVENTUAL_CONSISTENCY
LATE = {"$result": "find"}


class Store:
    """Logs the `name` of each call. A name can be held up, be down, or be rejected."""

    store_name = "s"

    def __init__(self):
        self.called, self.done, self.gates, self.hooks = [], [], {}, {}
        self.down, self.rejected = set(), {"reject"}

    def hold(self, name):
        return self.gates.setdefault(name, asyncio.Event())

    async def _call(self, name, result=None):
        self.called.append(name)
        if name in self.gates:
            await self.gates[name].wait()
        if name in self.hooks:
            await self.hooks[name]()
        if name in self.down:
            raise ConnectionRefusedError("it is down")
        if name in self.rejected:
            return OperationResult("s", "FAILED", error_message="no", retryable=False)
        self.done.append(name)
        return OperationResult("s", "SUCCESS", result)

    async def execute_operation(self, request):
        return await self._call(request.operation["name"], request.operation.get("result"))

    async def compensate_operation(self, request):
        return await self._call("undo " + request.operation["name"])

    async def prepare_transaction(self, request):
        await self._call(request.operations[0]["name"])
        return PrepareResult("s", "COMMIT")

    async def commit_transaction(self, transaction_id):
        return CommitResult("s", "SUCCESS")

    abort_transaction = commit_transaction


class Custom:
    """A lock manager that is written in Python."""

    def __init__(self):
        self.inner = LocalLockManager()

    async def acquire_lock(self, *arguments):
        return await self.inner.acquire_lock(*arguments)

    async def release_lock(self, *arguments):
        return await self.inner.release_lock(*arguments)

    async def check_lock_status(self, resource_id):
        return await self.inner.check_lock_status(resource_id)


def op(name, key=None, **fields):
    return {"store": "s", "type": "do", "name": name, "operation_id": name, "key": key, **fields}


def step(name, key=None, **fields):
    return op(name, key, **{"compensation": None, **fields})


FIND = step("find", result="k")
UNDONE = {"compensation": {"type": "undo"}}


def submit(service, kind, *operations, id=None, seconds=60, level="strong"):
    request = CoordinationRequest(id or fresh(), kind, ["s"], list(operations), seconds, level)
    return asyncio.ensure_future(service.coordinate_transaction(request))


async def is_free(service, name="s/k", timeout=0, **options):
    try:
        async with service.lock(name, timeout_seconds=timeout, **options):
            return True
    except LockTimeout:
        return False


async def has_waiter(service, name="s/k"):
    return any(it.state == "waiting" for it in await service.locks(name))


async def is_accepted(service, id):
    status = await service.get_coordination_status(id)
    return status is not None and status.final_state is TransactionState.COMMITTING


@pytest.fixture
def store():
    return Store()


@pytest.fixture(params=["file", "postgres", "zookeeper", "python"])
def opened(request, tmp_path):
    """Opens services that share a journal and its locks."""
    kind, root, custom = request.param, f"/test/{fresh()}", Custom()
    journal = tmp_path / "journal.db"
    if kind == "postgres":
        journal = journal_dsn(request.getfixturevalue("postgres"))

    @asynccontextmanager
    async def open_service(store, **options):
        async with AsyncExitStack() as stack:
            if kind == "zookeeper":
                manager = ZooKeeperLockManager(lock_ensemble(request), root)
                options["lock_manager"] = await stack.enter_async_context(manager)
            elif kind == "python":
                options["lock_manager"] = custom
            service = CoordinationService({"s": store}, journal=journal, **options)
            await service.start()
            stack.push_async_callback(service.close, 0)
            yield service

    return open_service


# Each request changes the key "k" in the call with the last name.
WRITERS = {
    "two-phase": (TWO_PHASE, [op("write", "k")], "write"),
    "two-phase, resource": (TWO_PHASE, [op("write", "k", resource="r")], "write"),
    "saga, resource": (SAGA, [step("write", "k", resource="r")], "write"),
    "saga, late key": (SAGA, [FIND, step("write", LATE)], "write"),
    "saga, late key after the pivot": (
        SAGA,
        [{**FIND, "pivot": True}, step("write", LATE)],
        "write",
    ),
    "saga, late key of a compensation": (
        SAGA,
        [{**FIND, "compensation": {"type": "undo", "key": LATE}}, step("reject")],
        "undo find",
    ),
    "saga, compensation of a read": (
        SAGA,
        [
            step("read", "j", access="read", compensation={"type": "put", "key": "k"}),
            step("reject"),
        ],
        "undo read",
    ),
    "route, resource": (ROUTE, [step("write", "k", resource="r")], "write"),
    "route, late key": (ROUTE, [FIND, step("write", LATE)], "write"),
    "route, compensation": (ROUTE, [step("write", "k", **UNDONE), step("reject")], "undo write"),
    "route, late compensation": (
        ROUTE,
        [FIND, step("write", LATE, **UNDONE), step("reject")],
        "undo write",
    ),
    "change": (CHANGE, [op("write", "k")], "write"),
    "change, resource": (CHANGE, [op("write", "k", resource="r")], "write"),
}


@pytest.mark.parametrize("writer", WRITERS)
async def test_a_writer_holds_its_key_during_the_call(writer, opened, store):
    kind, operations, name = WRITERS[writer]
    async with opened(store) as service:
        gate, task = store.hold(name), submit(service, kind, *operations)
        await until(lambda: name in store.called)
        assert not await is_free(service)
        assert not await is_free(service, shared=True)
        assert not await is_free(service, "s", shared=True)
        assert await is_free(service, "s/other")
        gate.set()
        await task
        await until(lambda: is_free(service))


@pytest.mark.parametrize("writer", [it for it in WRITERS if "route" not in it or "comp" not in it])
async def test_a_writer_waits_for_the_holder_of_its_key(writer, make_service, store):
    kind, operations, name = WRITERS[writer]
    async with make_service({"s": store}) as service:
        await service._manager().acquire_lock("s/k", "shared", "holder")
        task = submit(service, kind, *operations)
        await until(lambda: has_waiter(service))
        assert name not in store.called
        await service._manager().release_all("holder")
        await task
        assert name in store.done


@pytest.mark.parametrize("writer", WRITERS)
async def test_a_writer_uses_the_lock_of_its_block(writer, opened, store):
    kind, operations, name = WRITERS[writer]
    async with opened(store) as service:
        async with service.lock("s/k"):
            await submit(service, kind, *operations)
            assert name in store.done
        await until(lambda: is_free(service))


@pytest.mark.parametrize("level", ["session", "eventual"])
@pytest.mark.parametrize("writer", ["saga, late key", "route, compensation", "change"])
async def test_other_levels_ignore_the_lock(writer, level, make_service, store):
    kind, operations, name = WRITERS[writer]
    async with make_service({"s": store}) as service:
        await service._manager().acquire_lock("s/k", "exclusive", "holder")
        await submit(service, kind, *operations, level=level)
        await until(lambda: name in store.done)


# ---- late keys -----------------------------------------------------------------------------------

IMPATIENT = {"timeouts": {"lock_acquisition_timeout_seconds": 0.2}}


async def test_a_step_fails_if_its_late_key_stays_locked(make_service, store):
    async with make_service({"s": store}, config=IMPATIENT) as service:
        await service._manager().acquire_lock("s/k", "exclusive", "holder")
        result = await submit(service, SAGA, {**FIND, **UNDONE}, step("write", LATE, **UNDONE))
        assert result.code == "transaction.aborted.step" and "'holder'" in result.error_message
        assert store.called == ["find", "undo find"]


async def test_an_abort_ends_the_wait_for_a_late_key(make_service, store):
    async with make_service({"s": store}) as service:
        await service._manager().acquire_lock("s/k", "exclusive", "holder")
        task = submit(service, SAGA, {**FIND, **UNDONE}, step("write", LATE), id="saga")
        await until(lambda: has_waiter(service))
        assert await service.abort_coordination("saga", "enough")
        assert (await task).final_state is TransactionState.ABORTED
        assert store.called == ["find", "undo find"] and not await has_waiter(service)


@pytest.mark.parametrize("is_pivot", [False, True])
async def test_a_deadlock_over_late_keys_ends(is_pivot, opened, store):
    def saga(own, other):
        first = step(f"find {own}", own, result=other, pivot=is_pivot)
        return submit(service, SAGA, first, step(f"write {own}", {"$result": f"find {own}"}))

    async with opened(store) as service:
        gates, tasks = [store.hold("find a"), store.hold("find b")], [saga(*"ab"), saga(*"ba")]
        await until(lambda: len(store.called) == 2)
        for gate in gates:
            gate.set()
        results = await asyncio.gather(*tasks)
        assert sum(it.success for it in results) == (2 if is_pivot else 1)
        assert len(store.done) == (4 if is_pivot else 3)


async def test_a_committed_saga_gives_up_its_locks_while_it_waits_for_a_late_key(
    make_service, store
):
    async with make_service({"s": store}, config=IMPATIENT) as service:
        await service._manager().acquire_lock("s/k", "exclusive", "holder")
        task = submit(service, SAGA, {**FIND, "key": "z", "pivot": True}, step("write", LATE))
        await until(lambda: store.done)
        await until(lambda: is_free(service, "s/z"))
        gate = store.hold("write")
        await service._manager().release_all("holder")
        await until(lambda: "write" in store.called)
        assert not await is_free(service, "s/z") and not await is_free(service)
        gate.set()
        assert (await task).success


async def test_sagas_that_wait_for_a_late_key_leave_its_holder_a_permit(make_service, store):
    config = {"performance": {"max_concurrent_coordinations": 1}}
    async with make_service({"s": store}, config=config) as service:
        async with service.transaction() as tx:
            await tx.lock("s", "k")
            task = submit(service, SAGA, FIND, step("write", LATE))
            await until(lambda: has_waiter(service))
            tx.add("s", "do", key="k", name="holder")
        assert (await task).success and store.done == ["find", "holder", "write"]


# ---- changes -------------------------------------------------------------------------------------


@pytest.mark.parametrize("level", ["strong", "eventual"])
@pytest.mark.parametrize("is_local", [True, False])
async def test_whatever_would_wait_for_a_failing_change_fails_and_names_it(
    is_local, level, opened, store
):
    async with opened(store) as first, opened(store) as second:
        service, store.down = first if is_local else second, {"first"}
        tasks = [submit(first, CHANGE, op("first", "k"), id="failing", level=level)]
        await until(lambda: store.called)
        tasks.append(submit(first, CHANGE, op("second", "k"), id="queued"))
        await until(lambda: is_accepted(first, "queued"))
        for name, shared in (("s/k", False), ("s/k", True), ("s", False), ("s", True)):
            with pytest.raises(LockTimeout, match=r"'failing'.*it is down"):
                await service.lock(name, shared=shared, timeout_seconds=None).__aenter__()
        with pytest.raises(LockTimeout, match="'failing'"):
            async with service.transaction() as tx:
                await tx.lock("s", "k")
        for kind, operations, _ in (WRITERS["two-phase"], WRITERS["saga, late key"]):
            assert "'failing'" in (await submit(service, kind, *operations)).error_message
        store.down.clear()
        await asyncio.gather(*tasks)
        assert (await submit(service, TWO_PHASE, op("third", "k"))).success
        assert store.done == ["find", "first", "second", "third"]


@pytest.mark.parametrize("cause", ["hangs", "behind another key"])
async def test_a_change_is_accepted_behind_a_transaction_that_waits_for_a_stalled_one(
    cause, opened, store
):
    async with opened(store) as service:
        gate = store.hold("first")
        key = "k" if cause == "hangs" else "other"
        tasks = [submit(service, CHANGE, op("first", key, resource="r"))]
        await until(lambda: store.called)
        tasks.append(submit(service, CHANGE, op("second", "k", resource="r"), id="second"))
        await until(lambda: is_accepted(service, "second"))
        transaction = submit(service, TWO_PHASE, op("write", "k"))
        await until(lambda: has_waiter(service))
        tasks.append(submit(service, CHANGE, op("third", "k"), id="third"))
        assert "later changes are waiting" in (await transaction).error_message
        await until(lambda: is_accepted(service, "third"))
        gate.set()
        assert all(await asyncio.gather(*tasks))
    assert store.done == ["first", "second", "third"]


@pytest.mark.parametrize("waiter", ["transaction", "block"])
async def test_a_change_that_failed_in_another_process_refuses_nothing_once_delivered(
    waiter, opened, store
):
    async def wait():
        if waiter == "transaction":
            return (await submit(second, TWO_PHASE, op("write", "k"))).success
        return await is_free(second, timeout=60)

    async with opened(store) as first, opened(store) as second:
        store.down = {"first"}
        change = submit(first, CHANGE, op("first", "k", max_retries=1000))
        await until(lambda: store.called)
        assert not await wait()
        store.down.clear()
        assert await change
        async with first.lock("s/k"):
            waiting = asyncio.ensure_future(wait())
            await asyncio.wait([waiting], timeout=0.3)
        assert await waiting


async def test_a_change_is_not_slow_because_a_later_one_has_waited_long(make_service, store):
    async def has_waiters():
        return sum(it.state == "waiting" for it in await service.locks("s/k")) == len(tasks)

    store.hooks["first"], tasks = lambda: asyncio.sleep(0.3), []
    async with make_service({"s": store}) as service:
        holding, gate = submit(service, TWO_PHASE, op("hold", "k")), store.hold("hold")
        await until(lambda: store.called)
        for kind, name in [(CHANGE, "first"), (TWO_PHASE, "write"), (CHANGE, "later")]:
            tasks.append(submit(service, kind, op(name, "k")))
            await until(has_waiters)
        queued_at = time.monotonic()
        await until(lambda: time.monotonic() - queued_at > 1)
        released_at = time.monotonic()
        gate.set()
        # On a busy machine, the first change may really take a second.
        assert await tasks[1] or time.monotonic() - released_at > 0.9
        await asyncio.gather(holding, *tasks)


async def test_a_change_is_accepted_behind_a_transaction_that_waits_for_a_failing_one(
    opened, store
):
    async with opened(store) as service:
        gate, store.down = store.hold("first"), {"first"}
        tasks = [submit(service, CHANGE, op("first", "k"))]
        await until(lambda: store.called)
        transaction = submit(service, TWO_PHASE, op("write", "k"))
        await until(lambda: has_waiter(service))
        tasks.append(submit(service, CHANGE, op("second", "k"), id="second"))
        gate.set()
        await until(lambda: is_accepted(service, "second"))
        assert (await transaction).code == "transaction.aborted.lock_timeout"
        store.down.clear()
        await asyncio.gather(*tasks)


async def test_each_key_of_a_change_is_released_when_it_is_delivered(opened, store):
    async with opened(store) as service:
        gate, task = store.hold("slow"), submit(service, CHANGE, op("fast", "j"), op("slow", "k"))
        await until(lambda: store.done)
        await until(lambda: is_free(service, "s/j"))
        assert not await is_free(service)
        gate.set()
        await task


@pytest.mark.parametrize("is_local", [True, False])
async def test_a_parked_key_is_free_until_it_is_redriven(is_local, opened, store):
    async with opened(store) as service, opened(store) as other:
        assert not (await submit(service, CHANGE, op("reject", "k"))).success
        behind = submit(service if is_local else other, CHANGE, op("behind", "k"), id="behind")
        await until(lambda: is_accepted(service, "behind"))
        async with service.lock("s/k"):
            store.rejected.clear()
            assert await service.redrive("reject")
            await until(lambda: has_waiter(service))
            assert not store.done
        assert (await behind).success and store.done == ["reject", "behind"]


@asynccontextmanager
async def in_transaction(service):
    async with service.transaction() as tx:
        await tx.lock("s", "k")
        yield


@asynccontextmanager
async def acquired(service):
    held = await service._manager().acquire_lock("s/k", "exclusive", "holder")
    yield
    await service._manager().release_lock(held.lock_id, "holder")


@pytest.mark.parametrize("holding", [lambda it: it.lock("s/k"), in_transaction, acquired])
async def test_the_change_of_a_holder_comes_first_and_keeps_only_its_own_lock(
    holding, make_service, store
):
    async def outsider():
        await has_locked.wait()
        return await submit(service, CHANGE, op("other", "k"), id="other")

    async with make_service({"s": store}) as service:
        has_locked, store.down = asyncio.Event(), {"own"}
        other = asyncio.ensure_future(outsider())
        async with holding(service):
            has_locked.set()
            await until(lambda: has_waiter(service))
            own = await submit(service, CHANGE, op("own", "k"), seconds=0.3)
            assert own.final_state is TransactionState.COMMITTING
        await until(lambda: is_accepted(service, "other"))
        assert [it.lock_type.value for it in await service.locks("s/k")] == ["intent_exclusive"] * 2
        store.down.clear()
        assert (await other).success and store.done == ["own", "other"]
        await until(lambda: is_free(service))


@pytest.mark.parametrize("kind", [SAGA, ROUTE])
async def test_the_change_of_a_step_uses_the_lock_of_its_saga(kind, make_service, store):
    async with make_service({"s": store}) as service:
        store.hooks["outer"] = lambda: submit(service, CHANGE, op("inner", "k"))
        assert (await submit(service, kind, step("outer", "k"))).success
        assert store.done == ["inner", "outer"]


@pytest.mark.parametrize("keys", [None, {"s": ["k"]}])
async def test_a_read_takes_its_locks_next_to_a_change(keys, make_service, store):
    async def read():
        locked.append(any(it.lock_type.value.endswith("shared") for it in await holders()))
        if not locked[-1]:
            assert (await submit(service, TWO_PHASE, op("write", "k"), level="session")).success

    async def holders():
        return [it for it in await service.locks() if it.requester_id != "change"]

    async with make_service({"s": store}) as service:
        gate, locked = store.hold("slow"), []
        task = submit(service, CHANGE, op("slow", "k"), id="change")
        await until(lambda: store.called)
        await service.read(read, keys=keys)
        gate.set()
        await task


@pytest.mark.parametrize("kind", [CHANGE, SAGA])
async def test_a_transaction_waits_for_the_unfinished_request_of_its_block(kind, opened, store):
    async with opened(store) as service, service.lock("s/k"):
        gate, first = store.hold("first"), submit(service, kind, step("first", "k"))
        await until(lambda: store.called)
        first.cancel()
        await asyncio.wait([first])
        assert not await submit(service, TWO_PHASE, op("early", "k"), seconds=0.2)
        second = submit(service, TWO_PHASE, op("second", "k"))
        gate.set()
        assert await second
    assert store.called == ["first", "second"]


async def test_a_transaction_does_not_overtake_the_failing_change_of_its_block(opened, store):
    async with opened(store) as service, service.lock("s/k"):
        store.down = {"first"}
        await submit(service, CHANGE, op("first", "k"), id="failing", seconds=0.2)
        refused = await submit(service, TWO_PHASE, op("early", "k"))
        assert not refused and "'failing'" in refused.error_message
        store.down.clear()
        await service.wait_for("failing")
        assert await submit(service, TWO_PHASE, op("second", "k"))
    assert store.done == ["first", "second"]


@pytest.mark.parametrize("key", ["k", "other"])
async def test_a_transaction_does_not_overtake_a_change_that_has_used_its_lock(key, opened, store):
    async with opened(store) as service:
        store.down = {"first"}
        with pytest.raises(LockTimeout, match="'failing'") if key == "k" else nullcontext():
            async with service.transaction() as tx:
                await tx.lock("s", "k")
                change = submit(service, CHANGE, op("first", "k"), id="failing")
                await until(lambda: store.called)
                tx.add("s", "do", name="second", key=key)
        store.down.clear()
        assert await change
        if key == "k":
            await until(lambda: service.describe(tx.coordination_id), "its record")
            assert (await service.describe(tx.coordination_id)).failure.kind == "lock_timeout"
    assert store.done == (["first"] if key == "k" else ["second", "first"])


async def test_the_latest_of_many_changes_is_not_overtaken(make_service, store):
    async with make_service({"s": store}) as service:
        store.down = {"last"}
        with pytest.raises(LockTimeout, match="'failing'"):
            async with service.transaction() as tx:
                await tx.lock("s", "k")
                for _ in range(_PRUNE_MIN - 1):
                    assert await submit(service, CHANGE, op("early", "k"))
                change = submit(service, CHANGE, op("last", "k", max_retries=1000), id="failing")
                await until(lambda: "last" in store.called)
                tx.add("s", "do", name="overtaking", key="k")
        store.down.clear()
        assert await change


# ---- the death of a process ----------------------------------------------------------------------

PROGRAM = """
import asyncio, os, signal, sys
sys.path.insert(0, sys.argv[1])
from test_strong_excludes import *

async def main(journal, writer, manager, *blocks):
    kind, operations, name = WRITERS[writer]
    store, locks = Store(), Custom() if manager == "python" else None

    async def die():
        for block in blocks:
            await until(lambda: has_waiter(service, block))
        os.kill(os.getpid(), signal.SIGKILL)

    store.hooks[name] = die
    async with CoordinationService({"s": store}, lock_manager=locks, journal=journal) as service:
        async with AsyncExitStack() as stack:
            for block in blocks:
                await stack.enter_async_context(service.lock(block))
            await submit(service, kind, *operations, id="killed")

asyncio.run(main(*sys.argv[2:]))
"""


async def kill_during(journal, writer, manager="default", *blocks):
    words = [sys.executable, "-c", PROGRAM, Path(__file__).parent, journal, writer, manager]
    words += blocks
    environment = os.environ | {"PYTHONPATH": suite.python_path()}
    ended = await asyncio.to_thread(forked.run, words, env=environment)
    assert ended.returncode == -signal.SIGKILL


class Hanging(Custom):
    async def acquire_lock(self, *arguments):
        await asyncio.Event().wait()


@pytest.mark.skipif(sys.platform == "win32", reason="platform: it needs SIGKILL")
@pytest.mark.parametrize("manager", ["default", "python"])
@pytest.mark.parametrize("is_host", [False, True])
@pytest.mark.parametrize("writer", ["saga, late key", "change"])
async def test_the_key_of_a_dead_process_stays_locked_until_it_is_written(
    writer, is_host, manager, make_service, store, tmp_path
):
    locks = Hanging() if manager == "python" else None
    # The survivor lacks the store, so it cannot finish the work.
    async with AsyncExitStack() as stack:
        survivor = make_service({})
        stack.push_async_callback(survivor.close)
        if not is_host:
            assert await is_free(survivor)
        await kill_during(tmp_path / "journal.db", writer, manager)
        await until(lambda: survivor.locks("s/k"))
        assert not await is_free(survivor)
        gate = store.hold("write")
        async with make_service({"s": store}, lock_manager=locks) as adopter:
            await until(lambda: store.called)
            assert not await is_free(survivor)
            gate.set()
            assert (await adopter.wait_for("killed")).success
            await until(lambda: is_free(survivor))


@asynccontextmanager
async def key_lock(service):
    async with service.transaction() as tx:
        await tx.lock("s", "k")
        yield


@pytest.mark.skipif(sys.platform == "win32", reason="platform: it needs SIGKILL")
@pytest.mark.parametrize("next_holder", [key_lock, lambda it: it.lock("s/k")], ids=["tx", "block"])
@pytest.mark.parametrize("writer", ["saga, late key", "change"])
async def test_the_next_holder_lets_the_request_of_a_dead_block_finish_first(
    writer, next_holder, make_service, store, tmp_path
):
    async with make_service({"s": store}) as survivor:
        assert await is_free(survivor)
        dying = asyncio.ensure_future(
            kill_during(tmp_path / "journal.db", writer, "default", "s/k")
        )
        await until(lambda: survivor.locks("s/k"))
        async with next_holder(survivor):
            assert "write" in store.done
        await dying


LOST_RESULT = """
import asyncio, sys
from unanimity import CoordinationService, SqliteStore
sys.path.insert(0, sys.argv[1])
from test_strong_excludes import CoordinationType, submit

async def main(folder, kind):
    key = {"$result": "add", "path": ["rows", 0, "name"]}
    undo = {"type": "execute", "statement": "DELETE FROM t", "key": key}
    add = {"store": "s", "type": "execute", "operation_id": "add", "compensation": undo}
    add["statement"] = "INSERT INTO t VALUES ('k') RETURNING name"
    stores = {"s": SqliteStore(folder + "/s.db")}
    async with CoordinationService(stores, journal=folder + "/journal.db") as service:
        await submit(service, CoordinationType(kind), add, id="killed")

asyncio.run(main(*sys.argv[2:]))
"""


@pytest.mark.skipif(sys.platform == "win32", reason="platform: it needs SIGKILL")
@pytest.mark.parametrize("kind", [SAGA, ROUTE])
async def test_a_compensation_locks_the_key_in_a_lost_result(kind, make_service, tmp_path):
    with closing(sqlite3.connect(tmp_path / "s.db")) as database:
        database.execute("CREATE TABLE t (name)")
    words = [sys.executable, "-c", LOST_RESULT, Path(__file__).parent, tmp_path, kind.value]
    armed = {"PYTHONPATH": suite.python_path(), "UNANIMITY_CRASH_AT": "after_ask:execute:add"}
    ended = await asyncio.to_thread(forked.run, words, env=os.environ | armed)
    assert ended.returncode == -signal.SIGKILL
    async with make_service({}) as reader:
        # A choreographed step is a saga of its own.
        (id,) = [
            it.coordination_id for it in await reader.history() if it.coordination_type is SAGA
        ]
    abort = ["abort", id, "--reason", "stop", "--journal", tmp_path / "journal.db"]
    assert not (await asyncio.to_thread(run_forked, *map(str, abort))).returncode
    rows = SqliteStore(tmp_path / "s.db")

    async def is_blocked_or_undone():
        return await has_waiter(holder) or not await rows.fetch("SELECT 1 FROM t")

    async with make_service({}) as holder:
        await holder._manager().acquire_lock("s/k", "shared", "reader")
        service = make_service({"s": rows})
        starting = asyncio.ensure_future(service.start())
        await until(is_blocked_or_undone)
        found = await rows.fetch("SELECT 1 FROM t")
        await holder._manager().release_all("reader")
        await starting
        async with service:
            await service.wait_for("killed")
            assert found and not await rows.fetch("SELECT 1 FROM t")


@pytest.mark.skipif(sys.platform == "win32", reason="platform: it needs SIGKILL")
async def test_an_adopted_change_that_is_parked_leaves_no_orphaned_lock(
    make_service, store, tmp_path
):
    async with make_service({}) as host:
        assert await is_free(host)
        await kill_during(tmp_path / "journal.db", "change")
        store.rejected.add("write")
        async with make_service({"s": store}) as adopter:
            await until(adopter.dead_letters)
            await until(lambda: is_free(host))
