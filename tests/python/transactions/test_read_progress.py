"""A consistent read finishes next to writers without keys, and does not starve them."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from unanimity import MemoryStore, PostgresStore, SqliteStore
from unanimity.memory import Memory
from waiting import until


def store_of(kind, request, tmp_path):
    if kind == "sqlite":
        return SqliteStore(tmp_path / "db.db")
    return PostgresStore(request.getfixturevalue("postgres").database_with("SELECT 1"))


async def write(service, statement="INSERT INTO orders VALUES (1)", level="strong", **key):
    async with service.transaction(consistency_level=level) as tx:
        tx.on("db").execute(statement, **key)


@asynccontextmanager
async def orders_in(make_service, db):
    async with make_service({"db": db, "cache": MemoryStore()}) as service:
        await write(service, "CREATE TABLE orders (number INTEGER)")
        yield service


@pytest.mark.parametrize(
    ("writer", "mode"),
    [({}, "shared"), ({"key": "7"}, "intent_shared"), ({"level": "session"}, "intent_shared")],
)
async def test_a_read_locks_its_store_only_against_a_strong_writer_without_a_key(
    writer, mode, make_service, tmp_path
):
    writes = []

    async def read():
        held = [it for it in await service.locks("db") if it.lock_type.value.endswith("shared")]
        if not held:
            await write(service, **writer)
        else:
            writes.append(asyncio.ensure_future(write(service, key="7")))
        return [it.lock_type.value for it in held]

    async with orders_in(make_service, SqliteStore(tmp_path / "db.db")) as service:
        assert await service.read(read, keys={"db": ["7"]}, timeout_seconds=60) == [mode]
        await asyncio.gather(*writes)


async def test_writers_proceed_if_the_lock_does_not_help_a_read(make_service, tmp_path):
    writes = []

    async def read():
        locks = await service.locks("db")
        if not any(it.lock_type.value == "shared" for it in locks):
            return None if writes else await write(service)
        if not writes:
            writes.append(asyncio.ensure_future(write(service)))
        if not writes[0].done():
            await write(service, level="session")

    async with orders_in(make_service, SqliteStore(tmp_path / "db.db")) as service:
        await service.read(read, keys={"db": ["7"]}, timeout_seconds=60)
        await writes[0]


@pytest.mark.parametrize("kind", ["sqlite", "postgres"])
async def test_a_search_ignores_local_commits_and_never_sees_half_of_one(
    kind, request, make_service, tmp_path
):
    from unanimity.contrib._either_memory import EitherMemory

    async def read():
        """Read both parts of a fact, with a commit of both in between."""
        attempts.append(None)
        [row] = await db.fetch("SELECT text FROM memory")
        async with service.transaction(consistency_level="session") as tx:
            tx.on(db).execute("UPDATE memory SET text = text || '!'")
            tx.on(db).execute("INSERT INTO orders VALUES (1)")
        [orders] = await db.fetch("SELECT count(*) AS count FROM orders")
        return row["text"].count("!") == orders["count"]

    db, attempts = store_of(kind, request, tmp_path), []
    async with orders_in(make_service, db) as service:
        memory = Memory(db, db, service=service)
        await memory.remember("tea", "tea", [1.0, 0.0])
        whole = EitherMemory(memory).core.stores.whole
        for _ in range(3):
            assert await whole.read(read, lambda _: ["tea"], 30)
        assert len(attempts) == 4
        # More searches than connections, so each must return its own.
        searches = [memory.recall([1.0, 0.0], words="tea") for _ in range(40)]
        assert {it.text for (it,) in await asyncio.gather(*searches)} == {"tea!!!!"}
        await memory.put("tea", "new", [0.0, 1.0])
        assert [it.text for it in await memory.recall([1.0, 0.0])] == ["new"]
        if kind == "postgres":
            open = "SELECT 1 FROM pg_stat_activity WHERE state = 'idle in transaction' "
            open += "AND datname = current_database()"

            async def has_ended():
                return not await db.fetch(open)

            await until(has_ended)


async def test_a_snapshot_of_one_store_needs_no_lock(make_service, tmp_path):
    async def keep_writing():
        while not is_done:
            await write(service, level="session")

    is_done = False
    async with orders_in(make_service, SqliteStore(tmp_path / "db.db")) as service:
        writers = asyncio.gather(*(keep_writing() for _ in range(8)))
        for _ in range(5):
            async with service.snapshots("db") as at:
                count = "SELECT count(*) FROM orders"
                assert await at["db"].fetch(count) == await at["db"].fetch(count)
        is_done = True
        await writers
