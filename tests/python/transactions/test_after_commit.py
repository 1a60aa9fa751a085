"""Operations with `after_commit` run exactly if their transaction commits, on every journal."""

from __future__ import annotations

import asyncio
import sqlite3
from contextlib import AsyncExitStack, closing

import pytest

from servers.journal_databases import journal_dsn
from servers.redis_server import RedisServer
from servers.server_places import free_ports
from unanimity import (
    CoordinationRequest,
    CoordinationService,
    CoordinationType,
    FileStore,
    MemoryStore,
    OperationResult,
    Outcome,
    Permanent,
    RaftConsensusService,
    RedisStore,
    SqliteStore,
    TransactionState,
    durable,
)
from unanimity._coordination.internals import Internals

BOUND = 20


class Cache:
    """Cannot vote, and applies a change only while it is open."""

    def __init__(self):
        self.store_name, self.seen, self.is_broken = "cache", [], False
        self.is_open = asyncio.Event()
        self.is_open.set()

    async def execute_operation(self, request):
        await self.is_open.wait()
        if self.is_broken:
            raise Permanent("it is broken")
        self.seen.append(request.operation["value"])
        return OperationResult("cache", "SUCCESS")


class Audit:
    """Only reads events."""

    def __init__(self):
        self.store_name, self.seen = "audit", []

    async def apply_event(self, event):
        self.seen.append(event.data["n"])


class Shop:
    """Starts services on one journal and one set of stores."""

    def __init__(self, kind, journal, folder):
        self.kind, self.journal, self.folder = kind, journal, folder
        self.peers = [f"a=127.0.0.1:{free_ports(1)[0]}"]
        self.rows, self.cache, self.audit = FileStore(folder / "rows", "rows"), Cache(), Audit()

    async def start(self, stack, stores=None, **options):
        options["config"] = {"timeouts": {"drain_seconds": 0.1}}
        if self.kind == "raft":
            node = RaftConsensusService("a", self.peers, data_dir=self.folder / "node")
            options["consensus_service"] = await stack.enter_async_context(node)
        else:
            options["journal"] = self.journal
        stores = stores or {"rows": self.rows, "cache": self.cache, "audit": self.audit}
        return await stack.enter_async_context(CoordinationService(stores, **options))


@pytest.fixture(params=["file", "postgres", pytest.param("raft", marks=pytest.mark.long)])
def shop(request, tmp_path):
    is_postgres = request.param == "postgres"
    journal = journal_dsn(request.getfixturevalue("postgres")) if is_postgres else tmp_path / "j.db"
    return Shop(request.param, journal, tmp_path)


@pytest.fixture
async def stack():
    async with AsyncExitStack() as stack:
        yield stack


def row(number):
    return {"store": "rows", "type": "put", "key": "ada", "value": str(number)}


def event(number):
    fields = {"stream": "ada", "data": {"n": number}, "after_commit": True}
    return {"store": "audit", "type": "changed", **fields}


def drop(number):
    return {"store": "cache", "type": "drop", "key": "ada", "value": number, "after_commit": True}


def request_of(id, *operations, kind=CoordinationType.TWO_PHASE_COMMIT):
    stores = list(dict.fromkeys(it["store"] for it in operations))
    return CoordinationRequest(id, kind, stores, list(operations), BOUND, "strong")


def change(number, id=None):
    return request_of(id or f"t{number}", event(number), row(number), drop(number))


async def appended(service):
    return [it.data["n"] for it in await service.read_stream("ada")]


async def test_they_run_once_and_only_after_a_commit(shop):
    failing = {"store": "rows", "type": "check", "key": "nobody", "exists": True}
    requests = [change(1), request_of("no", event(2), drop(2), failing), change(3, "x" * 128)]
    requests += [change(4, "x" * 127 + "y"), request_of("alone", event(5), drop(5))]
    requests.append(request_of("reads", failing | {"exists": False}, event(6), drop(6)))
    for _ in range(2):
        async with AsyncExitStack() as stack:
            service = await shop.start(stack)
            for request in requests * 2:
                result = await service.coordinate_transaction(request)
                final = await service.wait_for(request.coordination_id, BOUND)
                assert result.success is final.success is (request.coordination_id != "no")
                assert sorted(final.participating_stores) == sorted(request.participating_stores)
            assert await appended(service) == shop.cache.seen == shop.audit.seen == [1, 3, 4, 5, 6]
            other = request_of("t1", event(1), row(1), drop(7))
            assert (await service.coordinate_transaction(other)).code == "request.conflict"


async def test_what_could_fail_later_is_refused_first(shop, stack):
    stores = {"rows": shop.rows, "cache": MemoryStore("cache"), "audit": shop.audit}
    service = await shop.start(stack, stores)
    saga = CoordinationType.SAGA_ORCHESTRATION
    for request, word in [
        (request_of("a", row(1), event(1) | {"expected_version": 0}), "expected_version"),
        (request_of("b", row(1), event(1) | {"key": "ada"}), "key"),
        (request_of("c", row(1), drop(1)), "drop"),
        (request_of("d", row(1), drop(1) | {"store": "nowhere"}), "nowhere"),
        (request_of("e", row(1) | {"after_commit": "yes"}), "after_commit"),
        (request_of("f", row(1) | {"after_commit": True}, kind=saga), "after_commit"),
        (request_of("g", row(1), drop(1) | {"type": "check"}), "a check cannot stop"),
    ]:
        result = await service.coordinate_transaction(request)
        assert result.outcome is Outcome.REFUSED and word in result.error_message
    assert await shop.rows.get("ada") is None
    assert not any(it.has_begun for it in await service.history())


async def test_they_follow_the_order_of_the_commits_and_delay_nobody(shop, stack):
    service = await shop.start(stack)
    services = [service, await shop.start(stack) if shop.kind == "postgres" else service]
    shop.cache.is_open.clear()
    order = []

    async def write(number):
        async with services[number % 2].transaction(f"t{number}") as tx:
            await tx.lock("rows", "ada")
            order.append(number)
            for operation in (event(number), row(number), drop(number)):
                tx.add(**operation)

    await asyncio.wait_for(asyncio.gather(*map(write, range(8))), BOUND)
    assert int(await service.read(lambda: shop.rows.get("ada"))) == order[-1]
    waiting = asyncio.gather(*(service.wait_for(f"t{it}", BOUND) for it in order))
    assert await appended(service) == order
    assert shop.cache.seen == [] and not waiting.done()
    shop.cache.is_open.set()
    assert all(it.final_state is TransactionState.COMMITTED for it in await waiting)
    assert shop.cache.seen == order


async def test_a_parked_operation_leaves_the_transaction_committed(shop, stack):
    service = await shop.start(stack)
    shop.cache.is_broken = True
    request = request_of("t", row(1), drop(1) | {"operation_id": "later"})
    assert (await service.coordinate_transaction(request)).success
    parked = await service.wait_for("t", BOUND)
    assert (parked.success, parked.code, parked.operations_failed) == (True, "eventual.parked", 1)
    shop.cache.is_broken = False
    assert await service.redrive("later")
    done = await service.wait_for("t", BOUND)
    assert (done.code, done.operations_completed, shop.cache.seen) == (None, 2, [1])


async def test_the_next_service_finishes_them_and_retention_waits(shop):
    shop.cache.is_open.clear()
    async with AsyncExitStack() as stack:
        service = await shop.start(stack)
        assert (await service.coordinate_transaction(change(1))).success
        await Internals(service).remove_finished(0)
        assert (await service.get_coordination_status("t1")).success
    shop.cache.is_open.set()
    async with AsyncExitStack() as stack:
        service = await shop.start(stack)
        assert (await service.wait_for("t1", BOUND)).success and shop.cache.seen == [1]
        await Internals(service).remove_finished(0)
        assert await service.history() == []
        assert (await service.coordinate_transaction(change(2, "t1"))).success
        await service.wait_for("t1", BOUND)
        assert await appended(service) == shop.cache.seen == [1, 2]


@pytest.mark.parametrize("is_enlisted", [False, True])
async def test_a_last_resource_decides_for_them(shop, stack, is_enlisted):
    path, insert = shop.folder / "rows.db", "INSERT INTO t VALUES (1)"
    connection = stack.enter_context(closing(sqlite3.connect(path, check_same_thread=False)))
    connection.execute("CREATE TABLE t (n INTEGER PRIMARY KEY)")
    rows = SqliteStore(path, "rows", last_resource=True)
    stack.push_async_callback(rows.close)
    service = await shop.start(stack, {"rows": rows, "cache": shop.cache, "audit": shop.audit})
    statement = {"store": "rows", "type": "execute", "statement": insert}
    plan = await service.explain(request_of("t", statement, event(1), drop(1)))
    assert plan.plan == "one_phase" and "after commit" in str(plan)
    async with service.transaction("t") as tx:
        if is_enlisted:
            await tx.enlist(connection)
            connection.execute(insert)
        else:
            tx.add(**statement)
        tx.add(**event(1))
        tx.add(**drop(1))
    again = await service.coordinate_transaction(request_of("u", statement, event(2), drop(2)))
    assert again.failure.kind == "constraint" and (await service.wait_for("t", BOUND)).success
    assert await appended(service) == shop.cache.seen == [1]


async def test_a_transaction_of_a_workflow_has_them(shop, stack):
    @durable.transaction()
    async def second(tx):
        for operation in (row(2), event(2), drop(2)):
            tx.add(**operation)

    @durable.workflow
    async def both():
        async with durable.transaction() as tx:
            for operation in (row(1), event(1), drop(1)):
                tx.add(**operation)
        await second()

    service = await shop.start(stack, workflows=[both])
    shop.cache.is_open.clear()
    await service.start_workflow(both, id="run")
    assert (await service.wait_for("run", BOUND)).success
    assert await appended(service) == [1, 2]
    shop.cache.is_open.set()
    for record in await service.history():
        await service.wait_for(record.coordination_id, BOUND)
    assert shop.cache.seen == [1, 2]


async def test_erase_removes_them_with_their_transaction(shop, stack):
    service = await shop.start(stack)
    request = request_of("t", row("person-17"), drop(1))
    assert (await service.coordinate_transaction(request)).success
    await service.wait_for("t", BOUND)
    await service.erase("person-17", confirmed=["journal/t"])
    assert [it for it in await service.history() if it.operations] == []
    await service.coordinate_transaction(request)
    assert shop.cache.seen == [1]


@pytest.mark.integration
async def test_a_cache_may_be_a_redis_that_evicts_and_does_not_persist(tmp_path):
    with RedisServer("--appendonly", "no", "--maxmemory-policy", "allkeys-lru") as server:
        stores = {"rows": FileStore(tmp_path / "rows"), "cache": RedisStore(server.url())}
        server.ask("SET", "ada", "old")
        delete = {"store": "cache", "type": "delete", "key": "ada"}
        async with CoordinationService(stores, journal=tmp_path / "j.db") as service:
            assert not await service.coordinate_transaction(request_of("votes", row(1), delete))
            assert server.values("ada")
            later = request_of("t", row(1), delete | {"after_commit": True})
            assert (await service.coordinate_transaction(later)).success
            assert (await service.wait_for("t", BOUND)).code is None
            assert server.values("ada") == {}


@pytest.mark.integration
async def test_a_cache_that_was_emptied_is_still_invalidated(tmp_path):
    with RedisServer("--appendonly", "no") as server:
        later = {"store": "cache", "type": "delete", "key": "ada", "after_commit": True}

        def service():
            stores = {"rows": FileStore(tmp_path / "rows"), "cache": RedisStore(server.url())}
            return CoordinationService(stores, journal=tmp_path / "j.db")

        async with service() as first:
            server.kill()
            assert (await first.coordinate_transaction(request_of("t", row(1), later))).success
            await first.close(0)
        server.start()
        server.ask("SET", "ada", "stale")
        async with service() as second:
            assert (await second.wait_for("t", BOUND)).code is None
        assert server.values("ada") == {}
