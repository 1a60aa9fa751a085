"""Stores forget old fencing tokens, but neither admit a stale writer nor reject a valid one."""

import asyncio
import sqlite3
from contextlib import closing

import pytest

from operating.cli_journals import run_forked
from servers.lock_backends import fresh, make_manager
from unanimity import (
    CoordinationService,
    FileStore,
    MemoryStore,
    PostgresLockManager,
    PrepareRequest,
    SqliteStore,
    TransactionAborted,
)
from unanimity.stores import MySqlStore, PostgresStore, RedisStore
from user_code.staged_folder import Folder
from waiting import until

CONFIG = {"retention": {"retention_interval_seconds": 0.1}}
TABLE = "CREATE TABLE carts (id integer)"


def make_store(kind, request, folder):
    """Return a store class, its arguments, and an operation."""
    put = {"type": "put", "value": "1"}
    insert = {"type": "execute", "statement": "INSERT INTO carts VALUES (1)"}
    if kind == "sqlite":
        with closing(sqlite3.connect(folder / "rows.db")) as connection:
            connection.execute(TABLE)
        return SqliteStore, [folder / "rows.db"], insert
    if kind in ("postgres", "mariadb"):
        address = request.getfixturevalue(kind).database_with(TABLE)
        return PostgresStore if kind == "postgres" else MySqlStore, [address], insert
    if kind == "redis":
        return RedisStore, [request.getfixturevalue(kind).fresh_url()], put
    if kind == "memory":
        return MemoryStore, [], put
    return FileStore if kind == "files" else Folder, [str(folder)], put


@pytest.mark.parametrize(
    ("kind", "manager"),
    [
        ("memory", "raft"),
        ("files", "zookeeper"),
        *((it, "postgres") for it in ("sqlite", "postgres", "mariadb", "redis", "staged")),
    ],
)
async def test_a_floor_replaces_the_tokens_of_old_keys(kind, manager, request, tmp_path, postgres):
    base, arguments, operation = make_store(kind, request, tmp_path)
    name = fresh()
    shown = {}
    floors = []
    may_prepare = asyncio.Event()

    class Observed(base):
        async def prepare_transaction(self, request):
            shown[request.transaction_id] = request.fencing_tokens
            if request.transaction_id == "slow":
                await may_prepare.wait()
            return await super().prepare_transaction(request)

        async def _raise_token_floor(self, resource, token, keys):
            await super()._raise_token_floor(resource, token, keys)
            floors.append(token)

    async def change(service, id, key):
        async with service.transaction(id) as tx:
            tx.add(name, key=key, **operation)

    async def vote(tokens):
        asked = PrepareRequest(fresh(), [operation | {"key": "old"}], 30, tokens)
        result = await store.prepare_transaction(asked)
        await store.abort_transaction(asked.transaction_id)
        return result.vote

    store = Observed(*arguments)
    async with (
        make_manager(manager, request) as locks,
        CoordinationService(
            {name: store}, None, locks, journal="memory:", config=CONFIG
        ) as service,
    ):
        await change(service, "stale", "old")
        await change(service, "later", "old")
        slow = asyncio.create_task(change(service, "slow", "held"))
        await until(lambda: "slow" in shown)
        await change(service, "newer", "new")
        await until(lambda: floors and floors[-1] >= min(shown["slow"].values()))
        assert await vote({f"{name}/old": 1}) == "COMMIT", "the key's token was not forgotten"
        assert await vote({f"{name}/new": 1}) == "ABORT"
        assert await vote(shown["stale"]) == "ABORT"
        may_prepare.set()
        await slow
        # The tokens of a new lock manager start far below the floor.
        async with (
            PostgresLockManager(postgres.dsn(postgres.create_database())) as others,
            CoordinationService({name: store}, None, others, journal="memory:") as other,
        ):
            await change(other, "other", "separate")


@pytest.mark.parametrize("kind", ["postgres", "mariadb"])
async def test_writers_are_not_disturbed_while_their_tokens_are_removed(kind, request, tmp_path):
    base, arguments, operation = make_store(kind, request, tmp_path)
    name = fresh()
    store = base(*arguments)

    async def change(key):
        async with service.transaction() as tx:
            tx.add(name, key=key, **operation)

    async def is_forgotten():
        await asyncio.gather(*(change(key) for key in ("a", "b", fresh())))
        query = f"SELECT 1 FROM unanimity_fencing_tokens WHERE resource = '{name}/first'"
        return not await store.fetch(query)

    async with (
        make_manager("postgres", request) as locks,
        CoordinationService(
            {name: store}, None, locks, journal="memory:", config=CONFIG
        ) as service,
    ):
        await change("first")
        await until(is_forgotten)


@pytest.mark.parametrize(
    "obstacle",
    [
        "block",
        pytest.param("first_interval", marks=pytest.mark.long),
        pytest.param(
            "unused_manager",
            marks=pytest.mark.xfail(
                strict=True,
                raises=AssertionError,
                reason="a store cannot know that a manager will never be used again",
            ),
        ),
    ],
)
async def test_tokens_are_removed_despite(obstacle, request, tmp_path):
    _, arguments, operation = make_store("sqlite", request, tmp_path)
    name = fresh()
    is_raised = asyncio.Event()
    tokens = []

    class Observed(SqliteStore):
        # Without this, the engine would bypass the subclass.
        async def prepare_transaction(self, request):
            return await super().prepare_transaction(request)

        async def _raise_token_floor(self, resource, token, keys):
            await super()._raise_token_floor(resource, token, keys)
            if tokens and token > tokens[0]:
                is_raised.set()

    store = Observed(*arguments)
    config = {} if obstacle == "first_interval" else CONFIG
    async with (
        make_manager("postgres", request) as locks,
        CoordinationService({name: store}, None, locks, journal="memory:", config=config) as it,
        it.lock(f"{name}/leader" if obstacle == "block" else fresh()),
    ):
        if obstacle == "unused_manager":
            await store._raise_token_floor(f"unanimity.floor/{name}/earlier", 1, f"{name}/")
        async with it.transaction() as tx:
            tx.add(name, key="old", **operation)
        query = f"SELECT token FROM unanimity_fencing_tokens WHERE resource = '{name}/old'"
        tokens.append(max(row["token"] for row in await store.fetch(query)))
        await is_raised.wait()
        assert not await store.fetch(query)


async def lock_database_at(postgres, token):
    """Return a lock database whose counter has passed a token."""
    database = postgres.create_database()
    async with PostgresLockManager(postgres.dsn(database)) as manager:
        await manager.list_locks()
    postgres.query(database, f"SELECT setval('lock_fencing_token_seq', {token})")
    return postgres.dsn(database)


@pytest.mark.parametrize("kind", ["files", "sqlite", "postgres", "mariadb", "redis", "staged"])
async def test_a_reset_admits_a_new_manager_but_no_former_holder(kind, request, tmp_path, postgres):
    base, arguments, operation = make_store(kind, request, tmp_path)
    name, shown = fresh(), {}

    class Observed(base):
        async def prepare_transaction(self, request):
            shown[request.transaction_id] = request.fencing_tokens
            return await super().prepare_transaction(request)

    async def change(service, id):
        async with service.transaction(id) as tx:
            tx.add(name, key="cart", **operation)

    def opened(manager):
        store = Observed(*arguments)
        return CoordinationService({name: store}, lock_manager=manager, journal=tmp_path / "j.db")

    async with (
        PostgresLockManager(await lock_database_at(postgres, 10**6)) as old,
        opened(old) as service,
    ):
        await change(service, "stale")
        await change(service, "latest")
    async with (
        PostgresLockManager(await lock_database_at(postgres, 1)) as new,
        opened(new) as service,
    ):
        with pytest.raises(TransactionAborted, match="reset-tokens"):
            await change(service, "rejected")
        assert await service.reset_fencing_tokens() == [name]
        await change(service, "accepted")
        for id in ("stale", "rejected"):
            asked = PrepareRequest(fresh(), [operation | {"key": "cart"}], 30, shown[id])
            assert (await service.stores[name].prepare_transaction(asked)).vote == "ABORT"


SHOP = """
from unanimity import CoordinationService, FileStore
service = CoordinationService({{"notes": FileStore("notes")}}, journal={!r})
"""


async def test_the_command_resets_the_tokens_for_a_new_journal(tmp_path, postgres):
    async def change(journal):
        stores = {"notes": FileStore(tmp_path / "notes")}
        async with (
            CoordinationService(stores, journal=journal) as service,
            service.transaction() as tx,
        ):
            tx.on("notes").put("ann", "text")

    await change(await lock_database_at(postgres, 10**6))
    with pytest.raises(TransactionAborted, match="reset-tokens"):
        await change(new := postgres.dsn(postgres.create_database()))
    (tmp_path / "shop.py").write_text(SHOP.format(new))
    done = run_forked("reset-tokens", "shop:service", cwd=tmp_path)
    assert done.returncode == 0, done
    await change(new)
