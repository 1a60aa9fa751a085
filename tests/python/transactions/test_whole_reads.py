"""`CoordinationService.read` sees each transaction in all stores or in none."""

from __future__ import annotations

import asyncio
import os
import random
import sqlite3
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from contextlib import ExitStack, closing, contextmanager
from functools import wraps
from pathlib import Path
from typing import Any

import pytest

import forked
import suite
from faulty.tombstones import expire_tombstone
from programs import page_writer
from servers.journal_databases import journal_dsn
from servers.mariadb_server import MariaDbServer
from servers.postgres_cluster import PostgresCluster
from servers.redis_server import RedisServer
from unanimity import (
    CommitResult,
    CoordinationService,
    LockTimeout,
    StoreError,
    UnanimityError,
    sync,
)
from unanimity._coordination.internals import Internals
from unanimity.memory import Fact, Memory
from unanimity.stores import (
    FileStore,
    MemoryStore,
    MySqlStore,
    PostgresStore,
    SqliteStore,
    SqlStore,
)
from unanimity.testing import faults
from waiting import until

SECONDS = float(os.environ.get("UNANIMITY_FAULT_SECONDS") or 6)


def on_a_loop(test: Callable[..., Coroutine[Any, Any, None]]) -> Callable[..., None]:
    """Run a test on its own event loop."""

    @wraps(test)
    def run(*arguments: Any, **named: Any) -> None:
        asyncio.run(test(*arguments, **named))

    return run


class HeldStore(MemoryStore):
    """A store that commits only after `may_commit` is set."""

    def __init__(self) -> None:
        super().__init__("held")
        self.is_committing, self.may_commit = asyncio.Event(), asyncio.Event()

    async def commit_transaction(self, transaction_id: str) -> CommitResult:
        self.is_committing.set()
        await self.may_commit.wait()
        return await super().commit_transaction(transaction_id)


class World:
    """Two stores, one of which delays its commit, and a transaction that writes both."""

    def __init__(self, journal: str = "memory:") -> None:
        self.free, self.held = MemoryStore("free"), HeldStore()
        self.service = CoordinationService({"free": self.free, "held": self.held}, journal=journal)

    async def write(self) -> None:
        async with self.service.transaction("the-change") as tx:
            for name in ("free", "held"):
                tx.add(name, "put", key="k", value="new")

    async def look(self) -> tuple[Any, Any]:
        return await self.free.get("k"), await self.held.get("k")

    async def half_written(self) -> asyncio.Task[None]:
        """Begin the transaction, and return once one store has committed it."""
        writing = asyncio.create_task(self.write())
        await self.held.is_committing.wait()
        while await self.free.get("k") is None:
            await asyncio.sleep(0)
        return writing


@on_a_loop
async def test_a_read_waits_until_a_transaction_is_in_all_stores() -> None:
    world = World()
    async with world.service as service:
        writing = await world.half_written()
        assert await world.look() == ("new", None)
        reading = asyncio.create_task(service.read(world.look, keys={"free": ["k"], "held": ["k"]}))
        everything = asyncio.create_task(service.read(world.look))
        other = service.read(world.look, keys={"free": ["j"], world.held: ["j"]})
        assert await other == ("new", None), "its keys are not concerned"
        assert not reading.done() and not everything.done()
        world.held.may_commit.set()
        assert await reading == await everything == ("new", "new")
        await writing


@on_a_loop
async def test_a_read_timeout_names_the_transaction_and_the_store() -> None:
    world = World()
    async with world.service as service:
        writing = await world.half_written()
        with pytest.raises(LockTimeout, match="the transaction the-change") as caught:
            await service.read(world.look, keys={"held": ["k"]}, timeout_seconds=0.05)
        error = caught.value
        assert (error.code, error.coordination_id) == ("lock.being_delivered", "the-change")
        assert (error.store, error.retryable) == ("held", True)
        world.held.may_commit.set()
        await writing


@on_a_loop
async def test_a_read_waits_for_a_transaction_that_reuses_an_id() -> None:
    world = World()
    async with world.service as service:
        await service.read(world.look)
        async with service.transaction("the-change") as tx:
            tx.add("free", "put", key="other", value="old")
        await Internals(service).call_engine(lambda it, done: it.remove(["the-change"], done))
        await expire_tombstone(service, "the-change")
        writing = await world.half_written()
        with pytest.raises(LockTimeout):
            await service.read(world.look, timeout_seconds=0.05)
        world.held.may_commit.set()
        await writing


@pytest.mark.parametrize("kind", ["file", "postgres"])
async def test_a_read_waits_if_another_service_reuses_an_id(kind, tmp_path, postgres) -> None:
    journal = str(tmp_path / "j.db") if kind == "file" else journal_dsn(postgres)
    world, stores = World(journal), {name: MemoryStore(name) for name in ("free", "held")}
    async with CoordinationService(stores, journal=journal) as reader:
        await reader.read(world.look)
        async with reader.transaction("the-change") as tx:
            tx.add("free", "put", key="other", value="old")
        call = Internals(reader).call_engine
        await until(lambda: call(lambda it, done: it.remove(["the-change"], done)))
        await expire_tombstone(reader, "the-change")
        async with world.service:
            writing = await world.half_written()
            with pytest.raises(LockTimeout):
                await reader.read(world.look, timeout_seconds=0.05)
            world.held.may_commit.set()
            await writing


async def test_a_read_rebuilds_an_invalid_index(postgres) -> None:
    database, index = postgres.create_database(), "idx_coordination_transactions_position"
    world, own = World(postgres.dsn(database)), f"WHERE indexrelid = to_regclass('{index}')"
    async with world.service as service:
        postgres.query(database, f"CREATE INDEX {index} ON coordination_transactions(position)")
        postgres.query(database, f"UPDATE pg_index SET indisvalid = false {own}")
        await service.read(world.look)
        await until(
            lambda: postgres.query(database, f"SELECT 1 FROM pg_index {own} AND indisvalid")
        )


@on_a_loop
async def test_a_read_propagates_exceptions_and_rejects_invalid_keys() -> None:
    world = World()
    async with world.service as service:
        with pytest.raises(ZeroDivisionError):
            await service.read(lambda: 1 / 0)
        with pytest.raises(ValueError, match="must be a list of keys"):
            await service.read(world.look, keys={"free": "k"})
        with pytest.raises(ValueError, match="unknown store 'other'"):
            await service.read(world.look, keys={"other": ["k"]})


def test_a_blocking_program_reads_consistently() -> None:
    stores = {"a": sync.MemoryStore("a"), "b": sync.MemoryStore("b")}
    with sync.CoordinationService(stores, journal="memory:") as service:
        with service.transaction() as tx:
            for name in stores:
                tx.add(name, "put", key="k", value=1)
        look = [stores["a"].get, stores["b"].get]
        found = service.read(lambda key: [get(key) for get in look], "k", keys={"a": ["k"]})
        assert found == [1, 1]


# --- snapshots -----------------------------------------------------------------------------------


@pytest.fixture(params=["sqlite", "postgres", "mysql"])
def sql_stores(request: pytest.FixtureRequest, tmp_path: Path) -> dict[str, Any]:
    """Two stores of one kind, each with the table `sold (amount)`."""
    create, stores = "CREATE TABLE sold (amount int)", {}
    for name in ("orders", "stock"):
        if request.param == "sqlite":
            path = tmp_path / f"{name}.db"
            with closing(sqlite3.connect(path)) as connection:
                connection.execute(create)
            stores[name] = SqliteStore(path, name)
        elif request.param == "postgres":
            cluster = request.getfixturevalue("postgres")
            stores[name] = PostgresStore(cluster.database_with(create), name, max_connections=2)
        else:
            server = request.getfixturevalue("mariadb")
            stores[name] = MySqlStore(server.database_with(create), name)
    return stores


async def sell(service: CoordinationService) -> None:
    async with service.transaction() as tx:
        for name in service.stores:
            tx.add(name, "execute", statement="INSERT INTO sold VALUES (1)")


async def sold(places: Any) -> list[int]:
    counted = "SELECT count(*) AS n FROM sold"
    return [(await places[name].fetch(counted))[0]["n"] for name in ("orders", "stock")]


@on_a_loop
async def test_snapshots_show_a_single_point_in_time(sql_stores: dict[str, Any]) -> None:
    service = CoordinationService(sql_stores, journal="memory:")

    async def count() -> list[int]:
        async with service.snapshots("stock", service.stores["orders"]) as at:
            return await sold(at)

    with faults(service) as inject:
        held = inject.hold("commit:stock")
        async with service:
            selling = asyncio.create_task(sell(service))
            await held.reached()
            while await sold(sql_stores) != [1, 0]:
                await asyncio.sleep(0)
            counting = asyncio.create_task(count())
            with pytest.raises(LockTimeout, match="the store 'orders' was being changed by"):
                async with service.snapshots("orders", timeout_seconds=0.05):
                    pass
            held.release()
            await selling
            assert await counting == [1, 1]
            async with service.snapshots() as at:
                await sell(service)
                assert await sold(at) == [1, 1] and await sold(sql_stores) == [2, 2]
                with pytest.raises(StoreError):
                    await at["orders"].fetch("SELECT nothing FROM nowhere")
                [row] = await at["orders"].fetch_typed("SELECT amount FROM sold")
                assert (row, await sold(at)) == ({"amount": 1}, [1, 1])


@pytest.mark.parametrize("sql_stores", ["postgres", "mysql"], indirect=True)
@on_a_loop
async def test_consecutive_snapshots_reuse_a_connection_which_is_then_closed(sql_stores):
    store, used = sql_stores["orders"], []
    own, every = (
        ("SELECT pg_backend_pid() AS id", "SELECT pid AS id FROM pg_stat_activity")
        if isinstance(store, PostgresStore)
        else ("SELECT connection_id() AS id", "SELECT id FROM information_schema.processlist")
    )

    async def has_reused():
        await sell(service)
        async with service.snapshots() as at:
            used.extend(row["id"] for row in await at["orders"].fetch(own))
            assert await sold(at) == [len(used)] * 2
        return used[-1] in used[:-1]

    async def are_closed():
        return not {row["id"] for row in await store.fetch(every)} & set(used)

    async with CoordinationService(sql_stores, journal="memory:") as service:
        await until(has_reused, "a snapshot on an earlier connection")
        await until(are_closed, "the end of the connections")


@on_a_loop
async def test_snapshots_are_rejected_for_unsupported_stores(tmp_path: Path) -> None:
    stores = {"rows": SqliteStore(tmp_path / "rows.db"), "files": FileStore(tmp_path / "files")}
    async with CoordinationService(stores, journal="memory:") as service:
        with pytest.raises(
            ValueError, match="the store 'files' does not support snapshots; only SqliteStore"
        ):
            service.snapshots()
        with pytest.raises(ValueError, match="unknown store 'other'"):
            service.snapshots("other")
        async with service.snapshots("rows") as at:
            with pytest.raises(
                ValueError, match="no snapshot of the store 'files'; available snapshots: 'ro"
            ):
                at["files"]
            rows = at["rows"]
        with pytest.raises(StoreError, match="read it inside its `with` block"):
            await rows.fetch("SELECT 1")


def test_a_program_without_asyncio_has_snapshots(tmp_path: Path) -> None:
    rows = sync.SqliteStore(tmp_path / "rows.db")
    with (
        sync.CoordinationService({"rows": rows}, journal="memory:") as service,
        service.snapshots(rows) as at,
    ):
        assert at[rows].fetch("SELECT 1 AS one") == [{"one": 1}]
        assert at["rows"].fetch_typed("SELECT 2 AS two") == [{"two": 2}]


# --- the memory ----------------------------------------------------------------------------------


@on_a_loop
async def test_a_memory_never_returns_partial_facts(tmp_path: Path) -> None:
    rows, files = SqliteStore(tmp_path / "rows.db"), FileStore(tmp_path / "files")
    memory = Memory(rows, files=files, journal="memory:")
    with faults(memory.service) as inject:
        async with memory:
            await memory.remember("tea", "Ann drinks tea", metadata={"version": 1})
            held = inject.hold("commit:files")
            revising = asyncio.create_task(memory.revise("tea", "Ann", metadata={"version": 2}))
            await held.reached()
            while "2" not in str(await rows.fetch("SELECT metadata FROM memory")):
                await asyncio.sleep(0)
            looking = [asyncio.create_task(look) for look in (memory.get("tea"), memory.recall())]
            await memory.remember("sea", "Bob likes the sea")
            assert not any(look.done() for look in looking)
            held.release()
            await revising
            fact = await looking[0]
            assert fact == Fact("tea", "Ann", {"version": 2})
            assert fact in await looking[1]


class ChangingCache(MemoryStore):
    """Lists no keys. During the first reads, the fact is forgotten and then stored again."""

    memory: Memory
    reads = 0

    async def list_keys(self, prefix: str = "") -> AsyncIterator[list[str]]:  # type: ignore[override]
        yield []

    async def get(self, key: str) -> Any:
        self.reads += 1
        if self.reads > 2:
            return await super().get(key)
        await self.memory.forget("tea")
        found = await super().get(key)
        await self.memory.remember("tea", "Ann drinks tea")
        return found


@on_a_loop
async def test_a_memory_never_compares_partial_facts(tmp_path: Path) -> None:
    cache = ChangingCache()
    memory = cache.memory = Memory(SqliteStore(tmp_path / "m.db"), cache=cache, journal="memory:")
    async with memory:
        await memory.remember("tea", "Ann drinks tea")
        compared = await memory.compare()
        assert compared.is_same and cache.reads > 2, compared


# --- with concurrent writers, kills and restarts -------------------------------------------------

PAGES = 30


class Readers:
    """Continuously read pages and entire tables."""

    def __init__(self, service: CoordinationService, seed: int) -> None:
        self._service, self._seed, self._chance = service, seed, random.Random(seed)
        self.counts: Counter[str] = Counter()

    async def look_at_pages(self) -> None:
        """Read a page directly from its stores, and then through `read`."""
        while True:
            page = self._chance.randrange(PAGES)
            with self._counted("reads without the rule"):
                one, other = await page_writer.look(self._service, page)
                self.counts["halves without the rule"] += one != other
            stores = page_writer.stores_of(self._service, page)
            keys = {store: [f"page-{page}"] for store in stores}
            with self._counted("whole reads"):
                pair = await self._service.read(page_writer.look, self._service, page, keys=keys)
                self._expect(pair[0] == pair[1], f"a half of page {page} in {list(keys)}")

    async def look_at_tables(self) -> None:
        """Compare all pages in the SQL stores."""
        stores = self._service.stores
        names = [name for name, store in stores.items() if isinstance(store, SqlStore)]
        while len(names) > 1:
            with self._counted("snapshots"):
                tables = {}
                async with self._service.snapshots(*names) as at:
                    for name in names:
                        rows = await at[name].fetch("SELECT name, text FROM pages")
                        tables[name] = {row["name"]: row["text"] for row in rows}
                for page in range(PAGES):
                    pair = page_writer.stores_of(self._service, page)
                    found = {tables[name].get(f"page-{page}") for name in pair if name in names}
                    is_whole = len(found) == 1 or not set(pair) <= set(names)
                    self._expect(is_whole, f"snapshots with a half of page {page} in {pair}")

    @contextmanager
    def _counted(self, what: str) -> Iterator[None]:
        try:
            yield
            self.counts[what] += 1
        except UnanimityError as error:
            # A server is down.
            self.counts[f"{what}: {type(error).__name__}"] += 1

    def _expect(self, holds: bool, what: str) -> None:
        assert holds, f"SEED={self._seed}: {what}, after {self.counts}"


@pytest.mark.long
@on_a_loop
async def test_the_readers_detect_a_planted_partial_commit(tmp_path: Path) -> None:
    stores = {name: SqliteStore(tmp_path / f"{name}.db") for name in ("left", "right")}
    async with CoordinationService(stores, journal="memory:") as service:
        await page_writer.make_tables(service)
        async with service.transaction() as tx:
            for page in range(PAGES):
                tx.on("left").execute("INSERT INTO pages VALUES (?, 'new')", [f"page-{page}"])
        readers = Readers(service, 1)
        with pytest.raises(AssertionError, match="SEED=1: a half of page"):
            await readers.look_at_pages()
        with pytest.raises(AssertionError, match="snapshots with a half of page 0"):
            await readers.look_at_tables()


async def disturb(place: page_writer.Place, servers: list[Any], chance: random.Random) -> None:
    """Kill and restart the writers, and occasionally a server."""
    until = time.monotonic() + SECONDS
    while time.monotonic() < until:
        with forked.Popen(place.command(PAGES, 16)) as writer:
            try:
                await asyncio.sleep(chance.uniform(0.5, 3))
                if servers and chance.random() < 0.3:
                    server = chance.choice(servers)
                    await asyncio.to_thread(server.kill)
                    await asyncio.to_thread(server.start)
                    await asyncio.sleep(chance.uniform(0.5, 3))
            finally:
                writer.kill()


@pytest.mark.long("torture")
@pytest.mark.parametrize("journal", ["file", "file and servers", "postgres"])
def test_readers_see_pages_whole_whatever_is_killed(journal: str, tmp_path: Path) -> None:
    seed = suite.seed()
    with ExitStack() as stack:
        place, servers = page_writer.Place(str(tmp_path)), []
        if journal != "file":
            postgres = stack.enter_context(PostgresCluster())
            mariadb = stack.enter_context(MariaDbServer())
            redis = stack.enter_context(RedisServer())
            servers = [postgres, mariadb, redis]
            dsn = postgres.dsn(postgres.create_database())
            mysql = mariadb.database_with(page_writer.CREATE)
            is_there = journal == "postgres"
            place = page_writer.Place(
                str(tmp_path), dsn, mysql, redis.url(), journal=dsn if is_there else ""
            )
        counts = asyncio.run(watch(place, servers, seed))
    print(dict(counts))
    assert counts["whole reads"] > SECONDS


async def watch(place: page_writer.Place, servers: list[Any], seed: int) -> Counter[str]:
    """Run readers while writers and servers are killed, and return their counts."""
    async with place.service() as service:
        await page_writer.make_tables(service)
        readers = Readers(service, seed)
        looking = [readers.look_at_pages() for _ in range(4)]
        tasks = [asyncio.ensure_future(one) for one in (*looking, readers.look_at_tables())]
        disturbing = asyncio.ensure_future(disturb(place, servers, random.Random(seed)))
        try:
            # A reader finishes only if it fails.
            waiting = [*tasks[:-1], disturbing]
            done, _ = await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
            for task in done:
                task.result()
        finally:
            for task in (*tasks, disturbing):
                task.cancel()
            ended = await asyncio.gather(*tasks, disturbing, return_exceptions=True)
        failed = [error for error in ended if isinstance(error, AssertionError)]
        assert not failed, failed
        return readers.counts
