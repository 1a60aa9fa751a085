"""Neither a repeat nor a compensation takes another store for the one that was changed."""

import asyncio
import shutil
from functools import partial

import pytest

from servers.journal_databases import journal_dsn
from servers.redis_server import RedisServer
from servers.sql_databases import Database
from unanimity import (
    CoordinationRequest,
    CoordinationService,
    CoordinationType,
    InvalidRequest,
    Participant,
    Permanent,
)
from unanimity._coordination import outcome_lookup
from unanimity.stores import (
    FileStore,
    MemoryStore,
    MySqlStore,
    PostgresStore,
    QdrantStore,
    RedisStore,
    SqliteStore,
)
from user_code.dict_store import DictStore
from waiting import PATIENCE, until

TWO_PHASE, SAGA, CHOREOGRAPHY, _, EVENTUAL = CoordinationType
PUT = {"store": "data", "type": "put", "key": "k", "value": "tea"}
CREATE = {"store": "data", "type": "execute", "statement": "CREATE TABLE t (n)"}
STORES = {
    "files": (lambda folder: FileStore(folder / "files"), PUT),
    "sqlite": (lambda folder: SqliteStore(folder / "rows.db"), CREATE),
    "staged": (lambda folder: DictStore(folder / "staging.db"), PUT),
}


@pytest.fixture
def folders(tmp_path):
    for name in "ab":
        (tmp_path / name).mkdir()
    return tmp_path / "a", tmp_path / "b"


def service_with(tmp_path, store, **others):
    return CoordinationService({"data": store, **others}, journal=tmp_path / "journal.db")


async def submit(tmp_path, store, operation, kind=TWO_PHASE):
    operations = [{**operation, "compensation": None}]
    async with service_with(tmp_path, store) as service:
        request = CoordinationRequest("load", kind, ["data"], operations)
        return await service.coordinate_transaction(request)


async def code_of_put(service, id):
    """Submit a change, and return its code once the journal has its end."""

    async def has_ended():
        return (await service.describe(id)).completed_at

    result = await service.coordinate_transaction(
        CoordinationRequest(id, TWO_PHASE, ["data"], [PUT])
    )
    await until(has_ended)
    return result.code


@pytest.mark.parametrize("kind", [TWO_PHASE, SAGA, CHOREOGRAPHY, EVENTUAL])
@pytest.mark.parametrize("name", STORES)
async def test_a_repeat_succeeds_only_for_the_store_that_has_its_changes(
    tmp_path, folders, name, kind
):
    (make, operation), (own, other) = STORES[name], folders
    assert await submit(tmp_path, make(own), operation, kind)
    result = await submit(tmp_path, make(other), operation, kind)
    assert result.code == "request.store_recreated"
    with pytest.raises(InvalidRequest, match=r"has committed.*not simply use a new id") as raised:
        result.raise_for_state()
    assert not raised.value.retryable
    moved = shutil.copytree(own, tmp_path / "moved")
    assert await submit(tmp_path, make(moved), operation, kind)


async def test_a_repeat_fails_if_a_store_lacks_its_change_after_the_commit(tmp_path, folders):
    operations, codes = [{**PUT, "store": "voter"}, {**PUT, "after_commit": True}], []
    for folder in (folders[0], *folders):
        async with service_with(tmp_path, FileStore(folder / "f"), voter=MemoryStore()) as service:
            request = CoordinationRequest("load", TWO_PHASE, ["voter", "data"], operations)
            codes.append((await service.coordinate_transaction(request)).code)
            await service.wait_for("load")
    assert codes == [None, None, "request.store_recreated"]


@pytest.mark.parametrize("place", ["file", "postgres"])
async def test_a_repeat_fails_for_another_store_that_is_older(tmp_path, folders, postgres, place):
    journal = tmp_path / "journal.db" if place == "file" else journal_dsn(postgres)
    own, older = (SqliteStore(it / "rows.db") for it in folders)
    assert await submit(folders[1], older, CREATE)
    name, codes = "a-store-with-a-long-name", []
    for store in (own, older):
        async with CoordinationService({name: store}, journal=journal) as service:
            request = CoordinationRequest("load", TWO_PHASE, [name], [{**CREATE, "store": name}])
            codes.append((await service.coordinate_transaction(request)).code)
    assert codes == [None, "request.store_recreated"]


@pytest.mark.parametrize("kind", [TWO_PHASE, SAGA, CHOREOGRAPHY, EVENTUAL])
@pytest.mark.parametrize("name", STORES)
async def test_a_repeat_fails_if_it_ran_while_the_name_stood_for_another_store(
    tmp_path, folders, name, kind
):
    (make, operation), (own, other) = STORES[name], folders
    async with service_with(tmp_path, make(own)) as service:
        assert await service.coordinate_transaction(
            CoordinationRequest("earlier", TWO_PHASE, ["data"], [operation])
        )
    assert await submit(tmp_path, make(other), operation, kind)
    assert (await submit(tmp_path, make(own), operation, kind)).code == "request.store_recreated"
    assert await submit(tmp_path, make(other), operation, kind)


@pytest.mark.parametrize("kind", ["postgres", "mysql"])
async def test_a_repeat_fails_if_its_database_is_recreated_under_the_service(
    tmp_path, kind, request, monkeypatch
):
    async def load():
        operations = [{**CREATE, "statement": "INSERT INTO t VALUES (1)"}]
        work = CoordinationRequest("load", TWO_PHASE, ["data"], operations)
        return (await service.coordinate_transaction(work)).code

    async def has_ended():
        return (await service.describe("load")).completed_at

    monkeypatch.setattr(outcome_lookup, "_CREATION_SECONDS", PATIENCE)
    database = Database(kind, request)
    database.sql("CREATE TABLE t (n int)")
    make = partial(PostgresStore if kind == "postgres" else MySqlStore, database.address)
    async with service_with(tmp_path, make()) as service:
        assert await load() is None
        await until(has_ended)
        assert await load() is None
        if kind == "postgres":
            database.sql("DROP SCHEMA public CASCADE")
            database.sql("CREATE SCHEMA public")
        else:
            [found] = database.sql("SELECT DATABASE() AS name")
            database.sql(f"DROP DATABASE {found['name']}")
            database.sql(f"CREATE DATABASE {found['name']}")
        assert await load() == "request.store_recreated"
        async with CoordinationService({"data": make()}, journal="memory:"):
            assert await load() == "request.store_recreated"


@pytest.mark.parametrize("kind", [TWO_PHASE, SAGA])
@pytest.mark.parametrize("name", STORES)
async def test_a_repeat_fails_if_its_files_are_deleted_under_the_service(
    tmp_path, folders, name, kind, monkeypatch
):
    async def load():
        work = CoordinationRequest("load", kind, ["data"], [{**operation, "compensation": None}])
        return (await service.coordinate_transaction(work)).code

    async def has_ended():
        return (await service.describe("load")).completed_at

    monkeypatch.setattr(outcome_lookup, "_CREATION_SECONDS", PATIENCE)
    (make, operation), (own, other) = STORES[name], folders
    async with service_with(tmp_path, make(own)) as service:
        assert await load() is None
        await until(has_ended)
        assert await load() is None
        away = own.rename(tmp_path / "away")
        assert await load() == "request.store_recreated"
        assert await submit(tmp_path / "b", make(other), operation, kind)
        other.rename(own)
        assert await load() == "request.store_recreated"
        shutil.rmtree(own)
        away.rename(own)
        assert await load() is None


async def test_a_repeat_fails_if_its_staging_area_is_dropped_under_the_service(
    tmp_path, request, monkeypatch
):
    monkeypatch.setattr(outcome_lookup, "_CREATION_SECONDS", PATIENCE)
    database = Database("postgres", request)
    async with service_with(tmp_path, DictStore(database.address)) as service:
        load = partial(code_of_put, service)
        assert [await load("old"), await load("old")] == [None, None]
        [found] = database.sql("SELECT schemaname FROM pg_tables WHERE tablename = 'fences'")
        database.sql(f'DROP SCHEMA "{found["schemaname"]}" CASCADE')
        assert await load("old") == "request.store_recreated"
        async with CoordinationService({"data": DictStore(database.address)}, journal="memory:"):
            codes = [await load(it) for it in ("old", "new", "new")]
        assert codes == ["request.store_recreated", None, None]


@pytest.mark.parametrize("may_lose_data", [False, True])
async def test_a_repeat_fails_if_redis_is_flushed_under_the_service(
    tmp_path, redis, may_lose_data, monkeypatch
):
    monkeypatch.setattr(outcome_lookup, "_CREATION_SECONDS", PATIENCE)
    store = RedisStore(url := redis.fresh_url(), prefix="own:", may_lose_data=may_lose_data)
    async with service_with(tmp_path, store) as service:
        load = partial(code_of_put, service)
        assert [await load("old"), await load("old")] == [None, None]
        redis.ask("FLUSHDB", url=url)
        assert await load("old") == (None if may_lose_data else "request.store_recreated")
        assert [await load("new"), await load("new")] == [None, None]


async def test_retry_fails_for_a_recreated_store_but_a_step_does_not(tmp_path, folders):
    async def work(tx):
        tx.on("data").put("k", "tea")

    async with service_with(tmp_path, FileStore(folders[0])) as service:
        await service.retry("load", work)
    steps = Participant("steps")

    @steps.step
    async def load() -> None:
        await service.retry("load", work)

    async with service_with(tmp_path, FileStore(folders[1]), steps=steps) as service:
        with pytest.raises(InvalidRequest) as raised:
            await service.retry("load", work)
        assert raised.value.code == "request.store_recreated"
        async with service.transaction(coordination_type=EVENTUAL) as tx:
            tx.add("steps", "load")


async def test_a_store_that_may_lose_its_data_or_was_only_read_is_exempt(tmp_path, folders):
    check = {"store": "data", "type": "check", "key": "k", "exists": False}
    for folder in folders:
        assert await submit(tmp_path, FileStore(folder / "files"), check)
        assert await submit(folders[0], MemoryStore(), PUT)


async def test_a_redis_store_that_accepts_a_loss_is_exempt_on_a_durable_server(tmp_path, redis):
    for _ in range(2):
        store = RedisStore(redis.fresh_url(), may_lose_data=True)
        assert (await store.durability()).is_durable
        assert await submit(tmp_path, store, PUT)


@pytest.fixture
def versions(request, folders):
    """Opens the first or the second version of a store, and has a value for it."""
    if request.param == "staging":
        values = {}
        yield lambda it: DictStore(folders[it] / "staging.db", values), "tea"
    elif request.param == "redis":
        with RedisServer() as server:
            yield lambda it: RedisStore(server.url(), prefix=f"v{it}:"), "tea"
    else:
        from qdrant_client import QdrantClient, models

        client, size = QdrantClient(":memory:"), models.VectorParams(size=2, distance="Dot")
        for name in ("v0", "v1"):
            client.create_collection(name, vectors_config=size)
        staging = folders[0] / "staging.db"
        yield lambda it: QdrantStore(client, f"v{it}", staging=staging), {"vector": [1, 0]}


@pytest.mark.parametrize("kind", [SAGA, CHOREOGRAPHY])
@pytest.mark.parametrize("versions", ["staging", "redis", "qdrant"], indirect=True)
async def test_a_compensation_is_parked_until_its_store_is_back(tmp_path, versions, kind):
    (store_of, value), has_begun = versions, asyncio.Event()

    def service(version, error):
        mail = Participant("mail")

        @mail.step
        async def send() -> None:
            has_begun.set()
            raise error

        return service_with(tmp_path, store_of(version), mail=mail)

    steps = [
        {**PUT, "value": value, "compensation": {"type": "delete", "key": "k"}},
        {"store": "mail", "type": "send", "compensation": None},
    ]
    first = service(0, ConnectionError())
    request = CoordinationRequest("share", kind, ["data", "mail"], steps)
    caller = asyncio.create_task(first.coordinate_transaction(request))
    await has_begun.wait()
    await first.close(0)
    await asyncio.gather(caller, return_exceptions=True)
    async with service(1, Permanent("no such address")) as second:
        await until(second.dead_letters)
        [letter] = await second.dead_letters()
    assert "is not the one that this saga began with" in letter.error_message
    async with service(0, Permanent("no such address")) as third:
        assert await third.stores["data"].get("k") is not None
        assert await third.redrive(letter.operation_id)
        assert (await third.wait_for("share", PATIENCE)).final_state.value == "aborted"
        assert await third.stores["data"].get("k") is None
