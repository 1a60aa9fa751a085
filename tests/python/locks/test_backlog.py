"""A backlog waits in the service, and the lock server's queues stay short."""

import asyncio
from collections import Counter
from contextlib import asynccontextmanager
from contextvars import Context

import pytest

from servers.journal_databases import journal_database
from servers.lock_backends import fresh, lock_ensemble
from unanimity import (
    CommitResult,
    CoordinationRequest,
    CoordinationService,
    CoordinationType,
    LocalLockManager,
    LockType,
    OperationResult,
    Participant,
    PostgresLockManager,
    PrepareResult,
    Saga,
    ZooKeeperLockManager,
)
from waiting import until

COUNT = 500
# Those that run, that have tried their locks, that have asked directly, and that head a line.
ON_SERVER_MAX = 20 + 20 + 64 + 16
KINDS = [
    CoordinationType.TWO_PHASE_COMMIT,
    CoordinationType.SAGA_ORCHESTRATION,
    CoordinationType.EVENTUAL_CONSISTENCY,
]
MANAGERS = [
    "local",
    *(pytest.param(it, marks=pytest.mark.long) for it in ("postgres", "zookeeper")),
]


class Gated:
    compensable_operations = ("add",)

    def __init__(self):
        self.gate, self.order = asyncio.Event(), []

    async def prepare_transaction(self, request):
        await self.gate.wait()
        self.order.append(request.transaction_id)
        return PrepareResult("gated", "COMMIT")

    async def commit_transaction(self, id):
        return CommitResult("gated", "SUCCESS")

    async def abort_transaction(self, id):
        pass

    async def execute_operation(self, request):
        await self.prepare_transaction(request)
        return OperationResult("gated", "SUCCESS")

    async def compensate_operation(self, request):
        return OperationResult("gated", "SUCCESS")


@pytest.fixture
def serve(request):
    @asynccontextmanager
    async def serve(manager="local", **timeouts):
        if manager == "postgres":
            postgres = request.getfixturevalue("postgres")
            locks = PostgresLockManager(postgres.dsn(journal_database(postgres)))
        elif manager == "zookeeper":
            locks = ZooKeeperLockManager(lock_ensemble(request), f"/test/{fresh()}", 60_000)
        else:
            locks = LocalLockManager()
        config = {"performance": {"max_concurrent_coordinations": 20}, "timeouts": timeouts}
        stores = {"a": Gated(), "z": Gated()}
        stores["z"].gate.set()
        async with (
            locks,
            CoordinationService(
                stores, journal="memory:", lock_manager=locks, config=config
            ) as service,
        ):
            yield service, stores["a"], locks

    return serve


def submit(service, id, key, kind=KINDS[0], store="a"):
    operations = [{"store": store, "type": "add", "key": key}]
    request = CoordinationRequest(id, kind, [store], operations, 100)
    return asyncio.ensure_future(service.coordinate_transaction(request))


async def on_server(service):
    return len({it.requester_id for it in await service.locks()})


async def codes(tasks):
    return Counter(it.code for it in await asyncio.gather(*tasks))


@pytest.mark.parametrize("manager", MANAGERS)
@pytest.mark.parametrize("kind", KINDS)
async def test_requests_on_distinct_keys_queue_without_their_locks(serve, manager, kind):
    async with serve(manager) as (service, store, _):
        tasks = [submit(service, f"r{it}", f"k{it}", kind) for it in range(COUNT)]
        assert (await submit(service, "other", "k", store="z")).success
        assert await on_server(service) <= ON_SERVER_MAX
        store.gate.set()
        assert await codes(tasks) == {None: COUNT}


@pytest.mark.parametrize("manager", MANAGERS)
@pytest.mark.parametrize("busy", ["a/hot", "a"])
async def test_waiters_of_a_busy_lock_stop_no_other(serve, manager, busy):
    async with serve(manager) as (service, store, locks):
        store.gate.set()
        held = await asyncio.create_task(locks.acquire_lock(busy, LockType.EXCLUSIVE, "holder"))
        tasks = [submit(service, f"r{it}", "hot") for it in range(COUNT)]
        assert (await submit(service, "other", "k", store="z" if busy == "a" else "a")).success
        assert await on_server(service) <= ON_SERVER_MAX
        await locks.release_lock(held.lock_id, "holder")
        assert await codes(tasks) == {None: COUNT}
        if (manager, busy) == ("local", "a/hot"):
            assert store.order == ["other", *(f"r{it}" for it in range(COUNT))]
        await until(lambda: _is_empty(service))


async def _is_empty(service):
    return not await service.locks()


async def test_many_busy_keys_stop_no_other(serve):
    async with serve() as (service, store, locks):
        store.gate.set()
        wishes = [(f"a/k{it}", LockType.EXCLUSIVE) for it in range(COUNT)]
        await asyncio.create_task(locks.acquire_many(wishes, "holder"))
        tasks = [submit(service, f"r{it}", f"k{it}") for it in range(COUNT)]
        assert (await submit(service, "other", "free")).success
        await locks.release_all("holder")
        assert await codes(tasks) == {None: COUNT}


async def test_every_waiter_times_out_and_learns_the_holder(serve):
    async with serve(lock_acquisition_timeout_seconds=0.3) as (service, _, locks):
        await asyncio.create_task(locks.acquire_lock("a/hot", LockType.EXCLUSIVE, "holder"))
        tasks = [submit(service, f"r{it}", "hot") for it in range(COUNT)]
        assert await codes(tasks) == {"transaction.aborted.lock_timeout": COUNT}
        assert all("'holder'" in it.result().error_message for it in tasks)


async def test_the_holder_of_a_lock_does_not_wait_behind_its_waiters(serve):
    async with serve() as (service, store, locks):
        store.gate.set()
        async with locks.lock("a/hot", LockType.EXCLUSIVE, "own") as held:
            tasks = [Context().run(submit, service, f"r{it}", "hot") for it in range(COUNT)]
            assert (await Context().run(submit, service, "other", "free")).success
            assert (await submit(service, held.requester_id, "hot")).success
        assert await codes(tasks) == {None: COUNT}


async def test_waiters_can_be_aborted_and_closing_answers_the_rest(serve):
    async with serve() as (service, store, locks):
        store.gate.set()
        await asyncio.create_task(locks.acquire_lock("a/hot", LockType.EXCLUSIVE, "holder"))
        tasks = [submit(service, f"r{it}", "hot") for it in range(COUNT)]
        assert (await submit(service, "other", "free")).success
        assert await service.abort_coordination(f"r{COUNT - 1}", "too late")
        assert not (await tasks.pop()).success
        await service.close()
        assert await codes(tasks) == {"transaction.aborted.closed": COUNT - 1}


@pytest.mark.long
@pytest.mark.parametrize("manager", ["journal", "postgres", "zookeeper"])
async def test_a_saga_that_is_handed_around_holds_each_lock_once(request, tmp_path, manager):
    journal, reached, root = tmp_path / "journal.db", asyncio.Event(), f"/test/{fresh()}"
    if manager == "postgres":
        postgres = request.getfixturevalue("postgres")
        journal = postgres.dsn(journal_database(postgres))

    def service(name):
        mail = Participant("mail")

        @mail.operation(name)
        async def send(request):
            reached.set()
            raise ConnectionError("down")

        locks = manager == "zookeeper" and ZooKeeperLockManager(lock_ensemble(request), root)
        return CoordinationService({"mail": mail}, journal=journal, lock_manager=locks or None)

    saga = Saga("share")
    saga.step("mail", "send", {"key": "bob"}, compensation=None)
    async with service("send") as old:
        caller = asyncio.create_task(saga.run(old))
        await reached.wait()
        await old.close(0)
    await asyncio.gather(caller, return_exceptions=True)
    async with service("deliver") as one, service("deliver"), service("deliver"):
        seen = set()

        async def has_settled():
            held = await one.locks("mail/bob")
            seen.update(it.fencing_token for it in held)
            assert held
            return len(seen) > 3 and len(held) == 1

        await until(has_settled)
