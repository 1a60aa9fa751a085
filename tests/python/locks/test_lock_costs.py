"""What locks cost on the wire. The counts do not depend on the number of keys."""

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager
from contextvars import Context
from functools import partial
from statistics import median_low
from types import SimpleNamespace

import pytest

from faulty.wire_counts import Counts, PostgresReader, ZooKeeperNodeReader, ZooKeeperReader, counted
from servers.journal_databases import journal_database
from servers.lock_backends import fresh, lock_ensemble
from servers.server_places import free_ports
from unanimity import (
    AbortResult,
    CommitResult,
    CoordinationRequest,
    CoordinationService,
    CoordinationType,
    MemoryStore,
    PostgresLockManager,
    PrepareResult,
    RaftConsensusService,
    ZooKeeperLockManager,
)
from waiting import PATIENCE, until

MANAGERS = ["postgres", "zookeeper"]
SAGA = CoordinationType.SAGA_ORCHESTRATION
STORES = ["facts", "index"]
# PostgreSQL: one statement to acquire, and one to release. ZooKeeper: also a read that is sent with
# the write.
LOCK_REQUESTS = {"postgres": 2, "zookeeper": 3}


@pytest.fixture
def deployment(request, postgres):
    """Services whose journal and lock manager each have a counting proxy."""

    def counted_dsn(stack, database):
        port, counter = stack.enter_context(counted(postgres.port, PostgresReader))
        dsn = postgres.dsn(database).replace(f":{postgres.port}/", f":{port}/")
        return f"{dsn}?sslmode=disable", counter

    @asynccontextmanager
    async def deploy(manager, stores=None, reader=ZooKeeperReader, **options):
        async with AsyncExitStack() as stack:
            database = journal_database(postgres)
            journal, journal_counter = counted_dsn(stack, database)
            if manager == "postgres":
                address, lock_counter = counted_dsn(stack, database)
                locks = PostgresLockManager(address, session_timeout_ms=60_000)
            else:
                server = int(lock_ensemble(request).partition(":")[2])
                port, lock_counter = stack.enter_context(counted(server, reader))
                locks = ZooKeeperLockManager(f"127.0.0.1:{port}", f"/test/{fresh()}", 60_000)
            await stack.enter_async_context(locks)
            stores = stores or {name: MemoryStore() for name in STORES}
            service = CoordinationService(stores, journal=journal, lock_manager=locks, **options)
            await stack.enter_async_context(service)
            yield SimpleNamespace(
                service=service,
                locks=locks,
                journal=journal_counter,
                server=lock_counter,
                database=database,
            )

    return deploy


async def commit(service, keys, kind=CoordinationType.TWO_PHASE_COMMIT):
    operations = [
        {"store": store, "type": "put", "key": key, "value": 1}
        | ({"compensation": {"type": "delete", "key": key}} if kind is SAGA else {})
        for store in STORES
        for key in keys
    ]
    result = await service.coordinate_transaction(
        CoordinationRequest(fresh(), kind, STORES, operations)
    )
    assert result.success, result
    return result


async def cost_of(work, *counters, times=40, pick=median_low):
    """The median counts of a call, which periodic work and a late release do not change.

    A slow call has further writes, such as those that name its kept locks. For those, pick `min`.
    """
    calls = []
    for _ in range(times):
        before = [it.counts for it in counters]
        await work()
        calls.append([it.counts.since(then) for it, then in zip(counters, before, strict=True)])
    return [Counts(*map(pick, zip(*it, strict=True))) for it in zip(*calls, strict=True)]


@pytest.mark.parametrize("manager", MANAGERS)
async def test_free_keys_are_locked_and_released_together(manager, deployment):
    keys = [f"key-{number}" for number in range(12)]

    async def many():
        await it.locks.acquire_many([(key, "exclusive") for key in keys], "ann")
        await it.locks.release_all("ann")

    async with deployment(manager) as it:
        for kind, its_keys in ((CoordinationType.TWO_PHASE_COMMIT, keys), (SAGA, keys[:2])):
            pick = median_low if kind is SAGA else min
            [cost] = await cost_of(
                partial(commit, it.service, its_keys, kind), it.server, pick=pick
            )
            assert cost.statements <= LOCK_REQUESTS[manager], kind
        [cost] = await cost_of(many, it.server)
        assert cost.statements <= LOCK_REQUESTS[manager]


@pytest.mark.parametrize("manager", MANAGERS)
async def test_a_block_releases_its_keys_together(manager, deployment):
    async def lock_keys():
        async with it.service.transaction() as tx:
            await tx.lock("facts", "a")
            await tx.lock("facts", "b")

    async with deployment(manager) as it:
        [cost] = await cost_of(lock_keys, it.server)
    # Each key is locked, looked up among the requests of dead blocks, and checked.
    assert cost.statements <= {"postgres": 7, "zookeeper": 11}[manager]


@pytest.mark.parametrize("manager", MANAGERS)
async def test_a_conflict_costs_other_keys_nothing(manager, deployment):
    async def after_a_conflict():
        async with it.service.lock("facts/hot"):
            # A task of its own context cannot borrow the block's lock.
            waiting = empty.run(asyncio.ensure_future, commit(it.service, ["hot"]))
            await until(is_waiting)
        await waiting
        work = partial(commit, it.service, ["a", "b", "c"])
        [cost] = await cost_of(work, it.server, times=10, pick=min)
        return cost.statements

    async def is_waiting():
        return len(await it.locks.check_lock_status("facts/hot")) == 2

    empty = Context()
    async with deployment(manager) as it:
        await commit(it.service, ["a", "b", "c"])
        counts = [await after_a_conflict() for _ in range(3)]
    assert median_low(counts) <= LOCK_REQUESTS[manager]


async def test_a_busy_intent_lock_needs_no_second_write_for_its_token(deployment):
    async def burst(name):
        await asyncio.gather(
            *(
                it.locks.acquire_lock("facts", "intent_exclusive", f"{name}{n}")
                for n in range(count)
            )
        )

    count, costs = 50, []
    async with deployment("zookeeper") as it:
        await burst("a")
        for name in "bcd":
            before = it.server.counts
            await burst(name)
            costs.append(it.server.counts.since(before).statements)
    # One write each, and reads that they share.
    assert min(costs) < 1.5 * count


async def test_concurrent_transactions_share_their_requests_to_zookeeper(deployment):
    async def burst():
        before = it.server.counts
        await asyncio.gather(*(commit(it.service, [fresh()]) for _ in range(count)))
        return it.server.counts.since(before).statements

    count = 40
    async with deployment("zookeeper") as it:
        await commit(it.service, ["first"])
        costs = [await burst() for _ in range(5)]
    # On its own, each would send four. One that is slow enough to be named sends its release.
    assert min(costs) < 1.5 * count, costs


async def test_new_keys_cost_zookeeper_one_write_to_lock_and_one_to_release(deployment):
    async def on_new_keys():
        await commit(it.service, [fresh(), fresh()])

    async with deployment("zookeeper", reader=ZooKeeperNodeReader) as it:
        await on_new_keys()
        [cost] = await cost_of(on_new_keys, it.server, times=20, pick=min)
    assert 1 <= cost.statements <= 2


async def test_a_hot_key_changes_hands_without_a_new_node(deployment):
    async def burst():
        await asyncio.gather(*(commit(it.service, ["hot"]) for _ in range(count)))

    count = 32
    async with deployment("zookeeper", reader=ZooKeeperNodeReader) as it:
        await commit(it.service, ["first"])
        [cost] = await cost_of(burst, it.server, times=5, pick=min)
    # Without kept locks, each would need two. So does one that is slow enough to be named.
    assert cost.statements < count


@pytest.mark.parametrize("manager", MANAGERS)
async def test_a_request_in_a_block_confirms_the_lock_with_its_guard(manager, deployment):
    async with deployment(manager) as it, it.service.lock("job"):
        [cost] = await cost_of(lambda: commit(it.service, ["a"]), it.server)
    assert cost.statements <= {"postgres": 3, "zookeeper": 9}[manager]


class Store:
    """A custom store that only reports its commits."""

    def __init__(self, name, on_commit):
        self.store_name, self._on_commit = name, on_commit

    async def prepare_transaction(self, request):
        return PrepareResult(self.store_name, "COMMIT")

    async def commit_transaction(self, id):
        self._on_commit()
        return CommitResult(self.store_name, "SUCCESS")

    async def abort_transaction(self, id):
        return AbortResult(self.store_name, "SUCCESS")


@pytest.fixture
async def leader(tmp_path):
    peers = [f"{name}=127.0.0.1:{port}" for name, port in zip("abc", free_ports(3), strict=True)]
    nodes = {it: RaftConsensusService(it, peers, data_dir=tmp_path / it) for it in "abc"}
    try:
        await asyncio.gather(*(node.start() for node in nodes.values()))
        await until(lambda: nodes["a"].leader_id, "a leader")
        yield nodes[nodes["a"].leader_id]
    finally:
        await asyncio.gather(*(node.close() for node in nodes.values()))


async def test_the_original_deployment_sends_six_requests(deployment, postgres, leader):
    async with deployment("zookeeper", consensus_service=leader) as it:
        journal, keeper = await cost_of(
            lambda: commit(it.service, ["a", "b"]), it.journal, it.server, pick=min
        )
    assert keeper.statements <= 3
    assert journal.statements <= 3
    assert postgres.query(it.database, "SELECT count(*) FROM consensus_log") == [["40"]]


async def test_the_original_deployment_makes_four_round_trips(deployment, leader):
    """They are the locks, the begin record, the cluster's decision and the record of the votes."""

    def counts():
        return it.server.counts.round_trips, it.journal.counts.round_trips

    def on_commit():
        """A caller that waits for a server after this point never returns."""
        at_commit.append(counts())
        it.server.responds.clear()
        it.journal.responds.clear()

    async def is_over(id):
        record = await it.service.describe(id)
        is_released = not await it.locks.list_locks()
        return record.completed_at and is_released and leader.commit_index > index

    stores, costs = {name: Store(name, on_commit) for name in STORES}, []
    async with deployment("zookeeper", stores, consensus_service=leader) as it:
        for _ in range(20):
            before, index, at_commit = counts(), leader.commit_index, []
            try:
                result = await asyncio.wait_for(commit(it.service, ["a", "b"]), PATIENCE)
            finally:
                it.server.responds.set()
                it.journal.responds.set()
            await until(partial(is_over, result.coordination_id))
            trips = [now - then for now, then in zip(at_commit[0], before, strict=True)]
            costs.append([*trips, leader.commit_index - index])
    # The cheapest transaction has no periodic work.
    cheapest = min(costs, key=sum)
    assert all(cheapest) and sum(cheapest) <= 4, costs


async def test_the_cluster_decides_while_the_journal_records_the_votes(deployment, leader):
    class Voter(Store):
        async def prepare_transaction(self, request):
            ids.add(request.transaction_id)
            it.journal.responds.clear()
            return await super().prepare_transaction(request)

    async def is_decided():
        return ids and await leader.get_consensus_status(*ids)

    ids, commits = set(), []
    stores = {name: Voter(name, partial(commits.append, name)) for name in STORES}
    async with deployment("zookeeper", stores, consensus_service=leader) as it:
        before = it.journal.counts
        running = asyncio.ensure_future(commit(it.service, ["a"]))
        try:
            await until(is_decided, "the cluster's decision")
            assert it.journal.counts != before
            assert commits == []
        finally:
            it.journal.responds.set()
        await running
    assert sorted(commits) == STORES
