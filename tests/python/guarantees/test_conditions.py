"""Runs all five coordination types through the same conditions. One check judges every cell."""

import asyncio
import threading
from contextlib import AsyncExitStack

import pytest

from servers.journal_databases import journal_dsn
from servers.lock_backends import fresh
from servers.server_places import free_ports
from unanimity import Permanent, RaftConsensusService, ZooKeeperLockManager
from user_code.five_types import LIMIT, NEVER_UNDONE, SAGAS, TYPES, BlockingStore, World
from waiting import PATIENCE, until

MANY = 70
CONDITIONS = {}


def condition(*kinds):
    """Add a row to the table, for these types or for all."""

    def register(function):
        CONDITIONS[function.__name__] = (function, kinds or tuple(TYPES))
        return function

    return register


@condition()
async def burst(world):
    async def suspend(store, work, name):
        for _ in range(5):
            await asyncio.sleep(0)

    world.trouble = suspend
    await world.start()
    await asyncio.gather(*world.burst(MANY))
    assert max(world.calls.values()) == 1


@condition("saga", "choreography", "eventual")
async def retries_stay_within_the_limit(world):
    async def fail_once(store, work, name):
        await asyncio.sleep(0.002)
        if world.calls[store, work, name] == 1:
            raise ValueError("planted")

    world.trouble = fail_once
    await world.start()
    await asyncio.gather(*(world.send(f"r{it}", key=f"k{it % 20}") for it in range(40)))
    assert world.most_in_flight <= LIMIT * len(world.services)


@condition()
async def hung_store(world):
    gate = world.hang()
    await world.start()
    world.burst(MANY)
    await world.reached()
    await world.goes_on()
    gate.set()


@condition()
async def hung_blocking_store(world):
    gate = threading.Event()

    async def block(store, work, name):
        if store == "b":
            gate.wait(PATIENCE)

    world.trouble = block
    await world.start(BlockingStore, coordination_worker_threads=2)
    try:
        world.burst(2 * LIMIT)
        await world.reached(1 if world.kind == "events" else 2)
        await world.goes_on()
        assert sum(store == "b" for store, _, _ in list(world.calls)) <= 2
    finally:
        gate.set()


@condition()
async def unreachable_store(world):
    world.fail(ConnectionRefusedError, ("b", "do"))
    await world.start()
    world.burst(3 * LIMIT, want=None if world.kind == "2pc" else "committed")
    await world.reached()
    await world.goes_on()
    await world.repair()


@condition("saga", "choreography", "eventual")
async def failing_keys(world):
    world.fail(ValueError, ("b", "do"))
    await world.start()
    world.burst(3 * LIMIT, max_retries=1_000_000)
    await world.reached(3 * LIMIT)
    await world.goes_on("ab")
    await world.repair()


@condition()
async def busy_key(world):
    gate = world.hang("holder")
    await world.start()
    world.send("holder", stores="b", key="hot")
    await world.reached()
    world.burst(MANY, stores="b", key="hot")
    # A projection applies one event at a time, whatever its stream.
    await world.goes_on("z" if world.kind == "events" else "b")
    gate.set()


@condition()
async def rejected_change(world):
    world.fail(Permanent, ("b", "do"), prefix="bad")
    await world.start()
    is_parked = world.kind in NEVER_UNDONE
    await world.send("bad", key="hot", want="committed" if is_parked else "aborted")
    await world.parked(int(is_parked))
    world.burst(MANY, key="hot")
    await world.goes_on("z" if world.kind == "events" else "ab")
    await world.repair()


@condition(*SAGAS)
async def parked_compensations(world):
    world.fail(Permanent, ("b", "do"), ("a", "undo"))
    await world.start()
    world.burst(MANY, want="aborted")
    await world.parked(MANY)
    await world.goes_on("ab")
    await world.repair()


@condition()
async def too_many_wait(world):
    gate = world.hang("holder")
    await world.start(max_queued_coordinations=2)
    world.send("holder", stores="b", key="hot")
    await world.reached()

    async def is_placed():
        if last.done():
            return True
        if world.kind in ("2pc", "saga"):
            return name in {it.requester_id for it in await world.service.locks()}
        return await world.service.describe(name)

    for number in range(3 * LIMIT):
        last = world.send(name := f"r{number}", stores="b", key="hot", want=None)
        await until(is_placed)
    assert (await asyncio.wait_for(last, PATIENCE)).code == "request.overloaded"
    assert sum(not task.done() for task in world.tasks) <= 1 + LIMIT + 2
    if world.kind != "choreography":
        await world.goes_on()
    gate.set()


@condition()
async def nested_requests(world):
    async def submit(store, work, name):
        if store == "b" and name.startswith("r"):
            assert (await world.send(f"inner-{name}", stores="a")).success

    world.trouble = submit
    await world.start()
    await asyncio.gather(*world.burst(3 * LIMIT, stores="b"))


@condition()
async def repeated_requests(world):
    gate = world.hang()
    await world.start()
    world.burst(2 * LIMIT)
    await world.reached()
    world.burst(2 * LIMIT)
    gate.set()
    await asyncio.gather(*world.tasks)
    assert max(world.calls.values()) == 1


@condition()
async def restart(world):
    gate = world.hang()
    await world.start()
    world.burst(3 * LIMIT, key="hot", want=None)
    await world.reached()
    asyncio.get_running_loop().call_soon(gate.set)
    await world.restart()
    await world.goes_on("ab")


@pytest.fixture
async def settings(request, tmp_path):
    """The arguments of each service."""
    if request.param == "file":
        yield [{"journal": tmp_path / "journal.db"}]
        return
    journal = journal_dsn(request.getfixturevalue("postgres"))
    if request.param == "postgres":
        yield [{"journal": journal}]
        return
    # The original deployment: three services on PostgreSQL, ZooKeeper and Raft.
    hosts, root = request.getfixturevalue("zookeeper").hosts, f"/test/{fresh()}"
    peers = [f"{name}=127.0.0.1:{port}" for name, port in zip("xyz", free_ports(3), strict=True)]
    async with AsyncExitStack() as stack:
        services = []
        for name in "xyz":
            node = RaftConsensusService(name, peers, 1_500, 60, data_dir=tmp_path / name)
            locks = ZooKeeperLockManager(hosts, root, 60_000)
            for part in (node, locks):
                await stack.enter_async_context(part)
            services.append({"journal": journal, "lock_manager": locks, "consensus_service": node})
        yield services


CELLS = [
    pytest.param(name, kind, layout, marks=[] if layout == "file" else [pytest.mark.long])
    for name, (_, kinds) in CONDITIONS.items()
    for kind in kinds
    for layout in ("file", "postgres", "deployment")
]


@pytest.mark.parametrize(("name", "kind", "settings"), CELLS, indirect=["settings"])
async def test_every_type_keeps_its_promises_under_every_condition(name, kind, settings):
    async with World(kind, settings) as world:
        await CONDITIONS[name][0](world)
        await world.check()


@pytest.mark.parametrize("kind", TYPES)
async def test_the_check_notices_a_lost_change(kind, tmp_path):
    async with World(kind, [{"journal": tmp_path / "journal.db"}]) as world:
        await world.start()
        await world.send("r0")
        world.added["b"].clear()
        with pytest.raises(AssertionError, match="r0"):
            await world.check()
