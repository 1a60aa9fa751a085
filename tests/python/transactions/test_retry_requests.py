"""`retry(request)` repeats a two-phase commit after temporary failures, and commits it once."""

import asyncio
import sqlite3
from contextlib import closing
from dataclasses import replace

import pytest

from servers.journal_databases import journal_dsn
from unanimity import (
    CoordinationRequest,
    CoordinationService,
    CoordinationType,
    InvalidRequest,
    MemoryStore,
    PostgresStore,
    SqliteStore,
    sync,
)
from unanimity.testing import faults

DOWN = ConnectionError("the store is down")
INSERT = "INSERT INTO t DEFAULT VALUES RETURNING id"


def order(id="x"):
    operations = [
        {"store": "rows", "type": "execute", "statement": INSERT},
        {"store": "stock", "type": "put", "key": "lamp", "value": 1},
    ]
    return CoordinationRequest(id, CoordinationType.TWO_PHASE_COMMIT, ["rows", "stock"], operations)


class Service(CoordinationService):
    async def coordinate_transaction(self, request):
        self.ids.append(request.coordination_id)
        return await super().coordinate_transaction(request)


@pytest.fixture
def rows(tmp_path):
    """Create the table, and return a function that counts its rows."""
    with closing(sqlite3.connect(tmp_path / "rows.db")) as connection:
        connection.execute("CREATE TABLE t (id INTEGER PRIMARY KEY)")
        yield lambda: connection.execute("SELECT count(*) FROM t").fetchall()[0][0]


@pytest.fixture
def inject():
    with faults({"stock": MemoryStore("stock")}) as inject:
        yield inject


@pytest.fixture
async def service(tmp_path, rows, inject):
    stores = {"rows": SqliteStore(tmp_path / "rows.db"), **inject.stores}
    service = Service(stores, journal=tmp_path / "journal.db")
    service.ids = []
    yield service
    await service.close()


@pytest.mark.parametrize("id", ["x", "x~7", "x" * 128], ids=["plain", "numbered", "long"])
async def test_an_outage_is_retried_and_a_repeat_changes_nothing(service, inject, rows, id):
    request = order(id)
    inject.fail("prepare:stock", DOWN, times=2)
    result = await service.retry(request, attempts=3)
    assert result.success and len(set(service.ids)) == 3
    first = id if len(id) < 128 else result.coordination_id
    assert result.results[f"{first}:0"]["rows"] == [{"id": 1}]
    repeat = await service.retry(request, attempts=1)
    assert repeat.success and repeat.coordination_id == result.coordination_id
    assert (await service.wait_for(id)).success
    assert rows() == 1 and request == order(id)


async def test_a_later_call_continues_after_the_last_attempt(service, inject, rows):
    inject.fail("prepare:stock", DOWN, times=2)
    result = await service.retry(order(), attempts=2)
    assert (result.code, service.ids, rows()) == ("transaction.aborted.no_vote", ["x", "x~2"], 0)
    assert (await service.retry(order(), attempts=1)).success and rows() == 1


async def test_a_failed_check_ends_the_call_but_not_the_id(service, rows):
    request = order()
    request.operations[0] |= {"statement": "DELETE FROM t", "expect_rows": 1}
    result = await service.retry(request)
    assert (result.code, service.ids) == ("transaction.aborted.vote", ["x"])
    assert await service.retry(order("first"))
    assert (await service.retry(request)).success and rows() == 0


async def test_a_veto_and_a_constraint_end_the_call(service, inject, rows):
    inject.fail("prepare:stock", "over quota")
    assert (await service.retry(order())).failure.reason == "over quota"
    request = order("y")
    request.operations[0]["statement"] = "INSERT INTO t VALUES (1), (1)"
    assert (await service.retry(request)).failure.kind == "constraint"
    assert (service.ids, rows()) == (["x", "y"], 0)


async def test_two_services_on_postgres_commit_once_after_serialization_failures(postgres):
    dsn = postgres.database_with(
        "CREATE TABLE t (id serial); CREATE SEQUENCE tries;"
        "CREATE FUNCTION flaky() RETURNS int LANGUAGE plpgsql AS $$ BEGIN "
        "IF nextval('tries') <= 3 THEN RAISE serialization_failure; END IF; RETURN 1; END $$"
    )
    statement = "INSERT INTO t SELECT flaky()"
    operations = [{"store": "rows", "type": "execute", "statement": statement}]
    request = CoordinationRequest("x", CoordinationType.TWO_PHASE_COMMIT, ["rows"], operations)
    journal = journal_dsn(postgres)
    async with (
        CoordinationService({"rows": PostgresStore(dsn)}, journal=journal) as one,
        CoordinationService({"rows": PostgresStore(dsn)}, journal=journal) as two,
    ):
        results = await asyncio.gather(*(it.retry(request) for it in (one, two, one, two)))
        assert await one.stores["rows"].fetch("SELECT id FROM t") == [{"id": 1}]
    assert {(it.success, it.coordination_id) for it in results} == {(True, "x~4")}


async def test_a_lock_timeout_keeps_the_id(service, rows):
    request = replace(order(), timeout_seconds=0.05)
    async with service.transaction() as tx:
        await tx.lock("stock", "lamp")
        result = await asyncio.create_task(service.retry(request, attempts=2))
    assert (result.code, service.ids) == ("transaction.aborted.lock_timeout", ["x", "x"])
    assert rows() == 0


async def test_concurrent_callers_commit_once(service, inject, rows):
    inject.fail("prepare:stock", DOWN, times=3)
    results = await asyncio.gather(*(service.retry(order()) for _ in range(5)))
    assert {(it.success, it.coordination_id) for it in results} == {(True, "x~4")}
    assert rows() == 1


async def test_another_request_is_not_taken_for_an_attempt(service, inject, rows):
    inject.fail("prepare:stock", DOWN)
    await service.retry(order(), attempts=1)
    other = replace(order(), metadata={"user": "ann"})
    assert (await service.retry(other)).code == "request.conflict"
    twin = order("x~2")
    twin.operations = [{**it, "operation_id": f"x:{n}"} for n, it in enumerate(twin.operations)]
    assert (await service.retry(twin)).success
    assert (await service.retry(order())).code == "request.conflict"
    assert rows() == 1


async def test_wrong_arguments_change_nothing(service):
    with pytest.raises(InvalidRequest, match="requires a two-phase commit"):
        await service.retry(replace(order(), coordination_type=CoordinationType.SAGA_ORCHESTRATION))
    with pytest.raises(InvalidRequest, match="attempts must be"):
        await service.retry(order(), attempts=0)
    with pytest.raises(TypeError, match="has its own timeout_seconds"):
        await service.retry(order(), timeout_seconds=3)
    for arguments in (["x"], [order(), print]):
        with pytest.raises(TypeError, match="either an id and a function"):
            await service.retry(*arguments)
    assert service.ids == []


def test_the_blocking_service_retries_a_request(tmp_path, rows):
    class Blocking(sync.CoordinationService):
        def coordinate_transaction(self, request):
            ids.append(request.coordination_id)
            return super().coordinate_transaction(request)

    ids = []
    stores = {"rows": sync.SqliteStore(tmp_path / "rows.db"), "stock": sync.MemoryStore("stock")}
    request = order()
    request.operations[0]["statement"] = "INSERT INTO t VALUES (1)"
    with Blocking(stores, journal="memory:") as service:
        assert service.retry(order("first"))
        assert service.retry(request, attempts=2).failure.kind == "constraint"
        assert ids == ["first", "x"]
        with service.transaction() as tx:
            tx.on(stores["rows"]).execute("DELETE FROM t")
        assert service.retry(request).coordination_id == "x~2"
        assert service.retry(request).success and rows() == 1
