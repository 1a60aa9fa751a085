"""Callers that pass the same `requester_id`, and journals that use the same coordination id."""

import asyncio
import inspect
import random
import threading
from contextlib import AsyncExitStack

import pytest

from servers.lock_backends import KINDS, fresh, make_manager, try_lock, until
from suite import seed
from unanimity import CoordinationService, LocalLockManager, LockType, sync
from unanimity._backends.locks.journal import JournalLockManager
from unanimity.stores import MemoryStore

S, X = LockType.SHARED, LockType.EXCLUSIVE
NAME = "memory-service"


@pytest.fixture(params=[*KINDS, "host"])
async def managers(request, tmp_path):
    """Two managers that see each other's locks. Local locks have only one."""

    def make():
        if request.param == "host":
            return JournalLockManager(str(tmp_path / "journal.db"))
        return make_manager(request.param, request)

    async with AsyncExitStack() as stack:
        first = await stack.enter_async_context(make())
        yield first, first if request.param == "local" else await stack.enter_async_context(make())


class Caller:
    """A task that stays alive, and runs the calls that it is given."""

    def __init__(self):
        self._calls = asyncio.Queue()
        self._task = asyncio.create_task(self._serve())

    async def _serve(self):
        while True:
            call, done = await self._calls.get()
            done.set_result(await call)

    def __call__(self, call):
        self._calls.put_nowait((call, done := asyncio.get_running_loop().create_future()))
        return done


@pytest.fixture
async def callers():
    made = [Caller() for _ in range(3)]
    yield made
    for caller in made:
        caller._task.cancel()


async def test_random_callers_with_one_name_get_what_distinct_names_would(managers, callers):
    """The reference is the same manager, with a name for each caller."""
    chance, held = random.Random(seed()), []
    shared, distinct = fresh(), fresh()
    for _ in range(60):
        if held and chance.random() < 0.4:
            for lock_id, name, manager in held.pop(chance.randrange(len(held))):
                assert await manager.release_lock(lock_id, name)
            continue
        number, mode = chance.randrange(3), chance.choice([*LockType])
        manager, names = managers[number % 2], (NAME, f"caller-{number}")
        results = [
            await callers[number](try_lock(manager, resource, mode, name))
            for resource, name in zip((shared, distinct), names, strict=True)
        ]
        assert results[0].acquired == results[1].acquired, (number, mode, held)
        if results[0].acquired:
            held.append([(it.lock_id, n, manager) for it, n in zip(results, names, strict=True)])
    for manager in managers:
        for name in (NAME, "caller-0", "caller-1", "caller-2"):
            await manager.release_all(name)
    await until(lambda: managers[0].check_lock_status(shared), [])


async def test_handlers_exclude_each_other_although_their_parent_holds_a_lock(managers):
    resource, counter = fresh(), 0

    async def handle(manager):
        nonlocal counter
        async with manager.lock(resource, X, NAME):
            seen = counter
            await manager.check_lock_status(resource)
            await asyncio.sleep(0)
            counter = seen + 1

    async with managers[0].lock(fresh(), X, NAME):
        await asyncio.gather(*(handle(managers[it % 2]) for it in range(10)))
    assert counter == 10


async def test_a_namesake_waits_under_its_name_and_anyone_releases_by_name(managers, callers):
    first, second = managers
    resource = fresh()
    held = await callers[0](first.acquire_lock(resource, X, NAME))
    refused = await callers[1](try_lock(second, resource, S, NAME))
    assert not refused.acquired and f"'{NAME}'" in refused.error_message
    waiting = callers[1](second.acquire_lock(resource, X, NAME))
    infos = await until(lambda: first.check_lock_status(resource), ["held", "waiting"])
    assert [it.requester_id for it in infos] == [NAME, NAME]
    assert (await first.wait_for_graph())[NAME] == [NAME]
    weaker = await first.downgrade(held.lock_id, S, NAME)
    assert await first.release_lock(weaker.lock_id, NAME)
    assert (await waiting).acquired
    assert await second.release_all(NAME) == 1


async def test_the_holder_and_the_tasks_that_it_starts_enter_and_upgrade(managers):
    manager, resource = managers[0], fresh()
    assert await manager.acquire_lock(resource, S, NAME)
    children = [try_lock(manager, resource, mode, NAME) for mode in (X, X, S)]
    assert all(await asyncio.gather(*children))
    assert await try_lock(manager, resource, X, NAME)
    assert await manager.release_all(NAME) == 5


async def test_the_lock_of_a_finished_task_is_granted_to_no_other_caller(managers):
    manager, resource = managers[0], fresh()
    assert await asyncio.create_task(manager.acquire_lock(resource, X, NAME))
    assert await asyncio.create_task(try_lock(manager, fresh(), X, NAME))
    assert not await asyncio.create_task(try_lock(manager, resource, X, NAME))
    assert not await try_lock(manager, resource, S, NAME)
    assert await manager.release_all(NAME) == 2


async def test_only_the_task_that_requested_it_upgrades_the_lock_of_a_finished_task(managers):
    manager, resource = managers[0], fresh()

    async def request(mode):
        return bool(await asyncio.shield(manager.acquire_lock(resource, mode, NAME, 0)))

    assert await request(S)
    assert not await asyncio.create_task(request(X))
    assert await request(X)
    assert not await request(X)
    assert await manager.release_all(NAME) == 2
    # Requests that it makes before it has the lock may be those of different callers.
    first, second = (asyncio.shield(manager.acquire_lock(resource, it, NAME, 0.2)) for it in (S, X))
    assert bool(await first) != bool(await second)
    assert inspect.iscoroutinefunction(manager.acquire_lock)


async def test_namesakes_are_in_a_deadlock_only_if_one_caller_closes_the_cycle(managers, callers):
    manager, (a, b) = managers[0], (fresh(), fresh())
    one, two, other = callers
    await one(manager.acquire_lock(a, X, NAME))
    await other(manager.acquire_lock(b, X, "other"))
    others_wait = other(manager.acquire_lock(a, X, "other"))
    await until(lambda: manager.check_lock_status(a), ["held", "waiting"])
    bystander = two(manager.acquire_lock(b, X, NAME))
    await until(lambda: manager.check_lock_status(b), ["held", "waiting"])
    assert all(it.resource_id not in (a, b) for it in await manager.deadlocks())
    closing = one(manager.acquire_lock(b, S, NAME))
    done, _ = await asyncio.wait([others_wait, closing], return_when=asyncio.FIRST_COMPLETED)
    assert set(done.pop().result().deadlock_cycle) == {NAME, "other"}
    await manager.release_all("other")
    await manager.release_all(NAME)
    await asyncio.wait([others_wait, closing, bystander], timeout=0)


async def test_a_coordination_enters_the_lock_that_was_acquired_under_its_id(managers):
    manager, store = managers[0], MemoryStore(name := fresh())
    service = CoordinationService({name: store}, lock_manager=manager, journal="memory:")
    async with service, manager.lock(fresh(), X, NAME):
        assert await manager.acquire_lock(f"{name}/lamp", S, "order-17")
        async with service.transaction("order-17", timeout_seconds=60) as tx:
            await tx.lock(store, "lamp")
            tx.on(store).put("lamp", 2)
        assert await store.get("lamp") == 2
        assert await manager.release_all("order-17") >= 1


async def test_a_coordination_enters_the_locks_of_several_tasks(managers):
    manager, store = managers[0], MemoryStore(name := fresh())
    keys = [f"{name}/{it}" for it in "ab"]
    await manager.acquire_many([(it, X) for it in keys], "other")
    taking = asyncio.gather(*(manager.acquire_lock(it, X, "order-17") for it in keys))
    for key in keys:
        await until(lambda: manager.check_lock_status(key), ["held", "waiting"])  # noqa: B023
    await manager.release_all("other")
    assert all(await taking)
    service = CoordinationService({name: store}, lock_manager=manager, journal="memory:")
    async with service, service.transaction("order-17", timeout_seconds=20) as tx:
        for key in "ab":
            tx.on(store).put(key, 2)


class Delegate:
    def __init__(self, inner):
        self.inner = inner

    def __getattr__(self, name):
        return getattr(self.inner, name)


class Decorated(Delegate):
    def acquire_lock(self, *arguments, **options):
        return self.inner.acquire_lock(*arguments, **options)


@pytest.mark.parametrize("kind", ["async", "returns a coroutine"])
async def test_a_coordination_enters_its_own_lock_through_a_wrapper(kind):
    manager = (Delegate if kind == "async" else Decorated)(LocalLockManager())
    store = MemoryStore("stock")
    service = CoordinationService({"stock": store}, lock_manager=manager, journal="memory:")
    async with service:
        async with service.transaction(timeout_seconds=20) as tx:
            await tx.lock(store, "lamp")
            tx.on(store).put("lamp", 2)
        assert await store.get("lamp") == 2


async def test_two_journals_with_one_id_exclude_each_other(managers):
    name, balance = fresh(), 0

    async def add(manager, amount):
        nonlocal balance
        store = MemoryStore(name)
        service = CoordinationService({name: store}, lock_manager=manager, journal="memory:")
        async with service, service.transaction("order-17") as tx:
            await tx.lock(store, "ann", timeout_seconds=60)
            seen = balance
            if not seen:
                await until(lambda: manager.check_lock_status(f"{name}/ann"), ["held", "waiting"])
            balance = seen + amount
            tx.on(store).put("ann", balance)

    await asyncio.gather(add(managers[0], 100), add(managers[1], 5))
    assert balance == 105


def test_a_thread_enters_its_own_lock_and_excludes_another_thread():
    with sync.LocalLockManager() as manager:
        assert manager.acquire_lock("r", X, NAME) and manager.acquire_lock("r", X, NAME, 0)
        results = []
        other = threading.Thread(
            target=lambda: results.append(manager.acquire_lock("r", X, NAME, 0).acquired)
        )
        other.start()
        other.join()
        assert results == [False]
