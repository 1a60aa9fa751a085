"""Every kind of request follows the rule of its lock block, whether its process lives or not."""

import asyncio
import json
import os
import signal
import subprocess
import sys
from contextlib import asynccontextmanager, suppress
from contextvars import copy_context

import pytest

import forked
import suite
from oracles.block_counter import COVERED, DELIVERIES, KINDS, Counter, service_of, write
from servers import lock_backends
from servers.journal_databases import journal_dsn
from servers.lock_backends import fresh, make_manager
from servers.server_places import free_ports
from unanimity import (
    CoordinationService,
    LocalLockManager,
    LockLost,
    LockTimeout,
    Outcome,
    Permanent,
    SqliteStore,
    durable,
    sync,
)
from unanimity.memory import Memory
from waiting import until, wait_until_stopped

needs_signals = pytest.mark.skipif(sys.platform == "win32", reason="platform: it needs signals")


class PythonManager:
    def __init__(self):
        inner = LocalLockManager()
        self.acquire_lock = inner.acquire_lock
        self.release_lock = inner.release_lock
        self.check_lock_status = inner.check_lock_status


class Subclass(LocalLockManager):
    async def release_lock(self, *arguments):
        return await super().release_lock(*arguments)


OTHERS = {"host": lambda: None, "python": PythonManager, "subclass": Subclass}


@pytest.fixture
def counter(tmp_path):
    return Counter(tmp_path)


@pytest.fixture
def serving(request, counter, make_service):
    @asynccontextmanager
    async def serve(kind="host"):
        locks = OTHERS[kind]() if kind in OTHERS else make_manager(kind, request)
        async with make_service({"counter": counter}, lock_manager=locks) as service:
            try:
                yield service
            finally:
                counter.error = None
                counter.is_open.set()
        if kind not in OTHERS:
            await locks.close()

    return serve


@pytest.fixture
def impatient(monkeypatch):
    monkeypatch.setattr("unanimity._coordination.block_requests._GUARD_SECONDS_MIN", 0.2)


@pytest.fixture
def patient(monkeypatch):
    """A busy machine may need over two seconds for a healthy store."""
    for module in ("_coordination.block_requests", "_backends.locks.block_locks"):
        monkeypatch.setattr(f"unanimity.{module}.DELIVERY_SECONDS", 600)


async def lose(service, held):
    assert await service._manager().release_lock(held.lock_id, held.requester_id)


async def has_no_locks(service):
    return not await service.locks()


@pytest.mark.parametrize("manager", [*lock_backends.KINDS, *OTHERS])
async def test_a_request_under_a_lost_lock_is_rejected_and_keeps_its_id(manager, serving, counter):
    name = fresh()
    async with serving(manager) as service:
        with suppress(LockLost):
            async with service.lock(name) as held, service.lock(fresh()):
                await lose(service, held)
                requests = [write(kind, kind, 1) for kind in KINDS]
                results = await asyncio.gather(*map(service.coordinate_transaction, requests))
        assert {(it.outcome, it.code) for it in results} == {(Outcome.REFUSED, "request.lock_lost")}
        assert not counter.writes() and not any(it.has_begun for it in await service.history())
        for kind in COVERED:
            async with service.lock(name):
                await service.coordinate_transaction(write(kind, kind, counter.read() + 1))
        async with service.lock(name):
            assert counter.read() == len(COVERED)


def test_a_blocking_transaction_under_a_lost_lock_raises():
    bank = sync.MemoryStore()
    with (
        sync.LocalLockManager() as locks,
        sync.CoordinationService({"bank": bank}, lock_manager=locks, journal="memory:") as service,
    ):
        for block in (service.lock("bank/ann"), locks.lock("job", "exclusive", "worker")):
            with pytest.raises(LockLost, match="not started"), block as held:
                locks.release_lock(held.lock_id, held.requester_id)
                with service.transaction() as tx:
                    tx.on(bank).put("ann", 1)
        assert bank.get("ann") is None


@pytest.mark.parametrize("order", [1, -1])
async def test_a_memory_rejects_only_the_changes_of_the_block_that_lost_its_lock(order, tmp_path):
    async with Memory(SqliteStore(tmp_path / "facts.db"), journal="memory:") as memory:
        outside = copy_context()
        with suppress(LockLost):
            async with memory.service.lock("job") as held:
                await lose(memory.service, held)
                callers = [(outside, "outside"), (copy_context(), "inside")][::order]
                tasks = [it.run(asyncio.create_task, memory.remember(id, id)) for it, id in callers]
                results = await asyncio.gather(*tasks, return_exceptions=True)
        assert [type(it) for it in results[::order]] == [type(None), LockLost]


@durable.workflow
async def report() -> None:
    pass


async def test_no_run_starts_under_a_lost_lock():
    async with CoordinationService({}, journal="memory:", workflows=[report]) as service:
        with pytest.raises(LockLost, match="not started"):
            async with service.lock("job") as held:
                await lose(service, held)
                await service.start_workflow(report, id="run")
        assert await service.get_coordination_status("run") is None


async def test_a_python_manager_that_lists_no_locks_rejects_nothing(counter, make_service):
    locks = PythonManager()
    locks.check_lock_status = lambda _: asyncio.sleep(0, [])
    async with make_service({"counter": counter}, lock_manager=locks) as it, it.lock("job"):
        assert (await it.coordinate_transaction(write(KINDS[0], "first", 1))).success


async def test_a_task_that_outlives_its_block_keeps_working(serving):
    async def later():
        await has_ended.wait()
        return await service.coordinate_transaction(write(KINDS[0], "late", 1))

    has_ended = asyncio.Event()
    async with serving() as service:
        async with service.lock("job"):
            task = asyncio.create_task(later())
        has_ended.set()
        assert (await task).success


@pytest.mark.parametrize("kind", COVERED)
async def test_the_next_holder_waits_for_a_request_whose_lock_was_lost_later(
    kind, serving, counter, impatient
):
    counter.is_open.clear()
    async with serving() as service:
        with pytest.raises(LockLost):
            async with service.lock("job") as held:
                task = asyncio.create_task(service.coordinate_transaction(write(kind, "first", 1)))
                await counter.is_called.wait()
                await lose(service, held)
        with pytest.raises(LockTimeout, match=f"left first unfinished in .*:{os.getpid()}"):
            await service.lock("job", shared=True, timeout_seconds=0).__aenter__()
        counter.is_open.set()
        async with service.lock("job"):
            assert counter.read() == 1
        await task
        await until(lambda: has_no_locks(service))


@pytest.mark.parametrize("name", ["eventual_consistency", "event_sourcing", "saga_choreography"])
async def test_the_next_holder_does_not_wait_for_a_parked_request(name, serving, counter):
    request = write(f"{name}/session", "first", 1)
    if name == "saga_choreography":
        # The second step fails, and so does the compensation of the first.
        request.operations.append(request.operations[0] | {"type": "reject", "compensation": None})
        # Its caller waits until the timeout.
        request.timeout_seconds = 3
        execute = counter.execute_operation

        async def reject(_):
            raise Permanent("no")

        async def execute_or_reject(call):
            return await (reject if call.operation["type"] == "reject" else execute)(call)

        counter.execute_operation = execute_or_reject
        counter.compensate_operation = reject
    else:
        counter.error = Permanent("no")
    async with serving() as service:
        async with service.lock("job"):
            await service.coordinate_transaction(request)
        async with service.lock("job", timeout_seconds=60):
            assert await service.dead_letters()
        await service.close(0)


@pytest.mark.parametrize("kind", DELIVERIES)
@pytest.mark.parametrize("manager", ["host", "postgres", "python"])
async def test_consecutive_jobs_see_the_deliveries_to_a_healthy_store(
    kind, manager, serving, counter, patient
):
    name = fresh()
    counter.delay = 0.02
    async with serving(manager) as service:
        for number in range(5):
            async with service.lock(name, timeout_seconds=0):
                assert counter.read() == number
                await service.coordinate_transaction(write(kind, str(number), number + 1))


@pytest.mark.parametrize("kind", DELIVERIES)
@pytest.mark.parametrize("outage", ["fails", "hangs"])
async def test_jobs_continue_during_an_outage(kind, outage, serving, counter, request):
    if outage == "fails":
        request.getfixturevalue("patient")
        counter.error = ConnectionRefusedError("down")
    else:
        counter.is_open.clear()
    numbers = (1, 2, 3, 4) if outage == "fails" else (1, 2)
    async with serving() as service:
        for number in numbers:
            async with service.lock("job", timeout_seconds=0):
                await service.coordinate_transaction(write(kind, str(number), number))
        counter.error = None
        counter.is_open.set()
        await until(lambda: counter.writes() == {str(it): it for it in numbers})
        await until(lambda: has_no_locks(service))


@pytest.mark.parametrize("manager", ["local", "postgres"])
async def test_concurrent_deliveries_of_a_block_keep_their_order(manager, serving, counter):
    async with serving(manager) as service, service.lock(fresh()):
        requests = [write("eventual_consistency/session", str(it), it) for it in range(30)]
        await asyncio.gather(*map(service.coordinate_transaction, requests))
    assert list(counter.writes().values()) == list(range(30))


@pytest.mark.parametrize("kind", DELIVERIES)
async def test_every_next_holder_waits_for_a_first_attempt_but_the_caller_does_not(
    kind, serving, counter, patient
):
    counter.is_open.clear()
    async with serving() as service:
        async with service.lock("counter/n"):
            await service.coordinate_transaction(write(kind, "first", 1))
        # Earlier releases also see nothing but the lock itself.
        with pytest.raises(LockTimeout):
            await service._manager().lock("counter/n", "shared", "other", 0).__aenter__()
        counter.is_open.set()
        async with service.transaction() as tx:
            await tx.lock("counter", "n")
            assert counter.read() == 1
        await until(lambda: has_no_locks(service))


@pytest.mark.parametrize("kind", DELIVERIES)
async def test_a_delivery_can_take_the_lock_of_its_block(kind, serving, counter, patient):
    apply = counter._apply

    async def apply_locked(id):
        async with service.lock("job", timeout_seconds=None):
            await apply(id)

    counter._apply = apply_locked
    async with serving() as service:
        async with service.lock("job"):
            await service.coordinate_transaction(write(kind, "first", 1))
        await service.wait_for("first", 20)


@pytest.mark.parametrize("kind", DELIVERIES)
async def test_a_later_request_does_not_overtake_one_of_a_block(kind, serving, counter):
    outside = copy_context()
    async with serving("postgres") as service, service.lock(fresh()):
        calls = [service.coordinate_transaction(write(kind, str(it), it)) for it in range(10)]
        contexts = [copy_context(), outside] * 5
        pairs = zip(contexts, calls, strict=True)
        await asyncio.gather(*(it.run(asyncio.create_task, call) for it, call in pairs))
        await until(lambda: len(counter.writes()) == 10)
    assert list(counter.writes().values()) == list(range(10))


async def test_a_task_that_outlives_a_call_of_a_store_needs_the_lock(serving, counter):
    tasks = []
    is_lost = asyncio.Event()

    async def later():
        await is_lost.wait()
        return await service.coordinate_transaction(write(KINDS[0], "late", 2))

    counter.reach = lambda _: tasks or tasks.append(asyncio.create_task(later()))
    async with serving() as service:
        with suppress(LockLost):
            async with service.lock("job") as held:
                await service.coordinate_transaction(write(KINDS[0], "first", 1))
                await lose(service, held)
                is_lost.set()
                assert (await tasks[0]).code == "request.lock_lost"


JOB = """
import asyncio, json, pathlib, sys
from oracles.block_counter import Counter, service_of, write

async def main(folder, options, kind):
    counter = Counter(pathlib.Path(folder))
    async with service_of({"counter": counter}, json.loads(options)) as service:
        async with service.lock("job"):
            print((await service.coordinate_transaction(write(kind, "first", 1))).code, flush=True)
            await asyncio.Event().wait()

asyncio.run(main(*sys.argv[1:]))
"""


@asynccontextmanager
async def job(counter, options, kind, **environment):
    words = [sys.executable, "-c", JOB, counter.folder, json.dumps(options), kind]
    environment |= os.environ | {"PYTHONPATH": suite.python_path()}
    with forked.Popen(words, env=environment, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


@needs_signals
@pytest.mark.sampled(every=3)
@pytest.mark.parametrize("kind", COVERED)
async def test_the_next_holder_waits_for_the_request_of_a_dead_process(kind, counter, impatient):
    options = {"journal": str(counter.folder / "journal.db")}
    (counter.folder / "apply.SIGKILL").touch()
    async with job(counter, options, kind) as process:
        assert await asyncio.to_thread(process.wait) == -signal.SIGKILL
    # The lock table has died too. This service lacks the store, so it cannot finish the request.
    async with service_of({}, options) as survivor:
        for shared in (False, True):
            with pytest.raises(LockTimeout, match="left first unfinished"):
                await survivor.lock("job", shared=shared, timeout_seconds=0).__aenter__()
        async with service_of({"counter": counter}, options), survivor.lock("job"):
            assert counter.read() == 1
        await until(lambda: has_no_locks(survivor))


@needs_signals
@pytest.mark.parametrize("place", ["file", "postgres", "cluster"])
async def test_a_process_that_froze_after_its_check_cannot_begin(place, counter, postgres):
    kind = "eventual_consistency/session"
    journal = journal_dsn(postgres) if place == "postgres" else str(counter.folder / "journal.db")
    options = [{"journal": journal}] * 3
    if place == "cluster":
        nodes = [f"{id}=127.0.0.1:{port}" for id, port in zip("abc", free_ports(3), strict=True)]
        options = [
            {"consensus_service": ["RaftConsensusService", [id, nodes, 1000, 100], folder]}
            for id in "abc"
            for folder in [{"data_dir": str(counter.folder / id)}]
        ]
    service, third = (service_of({"counter": counter}, it) for it in options[:2])
    try:
        if place != "cluster":
            # The lock table of a file must not freeze with the job.
            await service.locks()
        async with job(counter, options[2], kind, UNANIMITY_STOP_AT="after_confirm") as process:
            await asyncio.gather(service.start(), third.start())
            await asyncio.to_thread(wait_until_stopped, process.pid)
            if place != "cluster":
                [holder] = await service.locks("job")
                await service._manager().release_all(holder.requester_id)
            async with service.lock("job"):
                process.send_signal(signal.SIGCONT)
                assert await asyncio.to_thread(process.stdout.readline) == "request.lock_lost\n"
                assert (await service.coordinate_transaction(write(kind, "first", 7))).success
        assert counter.writes() == {"first": 7}
        assert [it.coordination_id for it in await service.history() if it.has_begun] == ["first"]
    finally:
        for each in (service, third):
            await each.close()
        if place == "cluster":
            await asyncio.gather(service.consensus.close(), third.consensus.close())
