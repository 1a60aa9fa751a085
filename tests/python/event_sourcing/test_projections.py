"""SQL projections, rebuilds, and the results of `apply_event`."""

import asyncio
import os
import random
import re
import signal
import sys
import threading
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace

import psycopg
import pytest

import forked
import suite
from operating.console_client import Outline, console
from servers.journal_databases import journal_dsn
from servers.postgres_cluster import PostgresCluster
from suite import python_path
from test_event_sourcing import Balances, append, deposit
from test_event_sourcing import make_service as make_service
from unanimity import (
    ConfigError,
    CoordinationService,
    InvalidRequest,
    MemoryStore,
    MySqlStore,
    PostgresStore,
    SqliteStore,
    SqlProjection,
    sync,
)
from waiting import until

SEEN = "CREATE TABLE seen (n BIGINT, amount BIGINT CHECK (amount >= 0))"


def store_at(address):
    kind = {"postgresql": PostgresStore, "mysql": MySqlStore}.get(address.partition(":")[0])
    return (kind or SqliteStore)(address)


def stores_at(address):
    """The table has no key, so an event that is applied twice has two rows."""
    rows = store_at(address)
    insert = f"INSERT INTO seen VALUES ({'$1, $2' if isinstance(rows, PostgresStore) else '?, ?'})"

    def record(tx, event):
        tx.on(rows).execute(insert, [event.global_position, event.data["amount"]])

    return {"rows": rows, "balances": SqlProjection(rows, record)}


def clearing(service):
    async def clear():
        async with service.transaction() as tx:
            tx.on("rows").execute("DELETE FROM seen")

    return clear


async def seen(service):
    return [it["n"] for it in await service.stores["rows"].fetch("SELECT n FROM seen ORDER BY n")]


async def state(service):
    [record] = await service.projections()
    return record


async def reaches(service, **wanted):
    async def is_so():
        return any(wanted.items() <= vars(it).items() for it in await service.projections())

    await until(is_so, f"the projection has {wanted}")


async def new_file(path):
    service = CoordinationService({"rows": SqliteStore(path)}, journal="memory:")
    async with service, service.transaction() as tx:
        tx.on("rows").execute(SEEN)
    return str(path)


@pytest.fixture(params=["sqlite", "postgres", "mariadb"])
def address(request, tmp_path):
    if request.param == "sqlite":
        return asyncio.run(new_file(tmp_path / "rows.db"))
    return request.getfixturevalue(request.param).database_with(SEEN)


@pytest.mark.sampled(every=3)
async def test_a_sql_projection_parks_at_the_failing_event_of_a_batch(address, tmp_path):
    async with CoordinationService(stores_at(address), journal=tmp_path / "j.db") as service:
        await append(service, "c1", deposit("ada", 1))
        await append(service, "c2", *(deposit("ada", -1 if it == 5 else 1) for it in range(2, 9)))
        await reaches(service, position=4, parked_at_position=5, lag=4)
        assert await seen(service) == [1, 2, 3, 4]
        with console(tmp_path / "j.db") as ask:
            # The console asks the service, which needs this event loop.
            page = await asyncio.to_thread(ask, "/stores")
            assert re.search(r"lag.*balances\s*4\s*4", Outline(page).text)
        async with CoordinationService({}, journal=tmp_path / "j.db") as other:
            with pytest.raises(InvalidRequest, match="a service that has this store"):
                await other.mark_event_applied("balances", 5)
        assert not await service.mark_event_applied("balances", 6)
        assert await service.mark_event_applied("balances", 5)
        await reaches(service, position=8, lag=0)
        assert await seen(service) == [1, 2, 3, 4, 6, 7, 8]


async def test_a_sql_projection_follows_its_own_position(tmp_path):
    first, second = [await new_file(tmp_path / name) for name in ("first.db", "second.db")]
    for number, rows in enumerate((first, second, first), 1):
        async with CoordinationService(stores_at(rows), journal=tmp_path / "j.db") as service:
            await append(service, f"c{number}", deposit("ada", 1))
            if rows == second:
                # It may have been filled by another projection of that name.
                assert "has no position" in (await state(service)).error_message
                assert await seen(service) == []
                await service.rebuild_projection("balances", clear=None)
            assert await seen(service) == list(range(1, number + 1))
    async with CoordinationService(stores_at(first), journal=tmp_path / "other.db") as service:
        await append(service, "c1", *[deposit("ada", 1)] * 4)
        assert "built from another journal" in (await state(service)).error_message
        await service.rebuild_projection("balances", clear=clearing(service))
        assert await seen(service) == [1, 2, 3, 4]


async def test_an_outage_does_not_park_a_sql_projection(tmp_path):
    with PostgresCluster() as server:
        stores = stores_at(server.database_with(SEEN))
        async with CoordinationService(stores, journal=tmp_path / "j.db") as service:
            await append(service, "c1", deposit("ada", 1))
            await asyncio.to_thread(server.stop)
            await append(service, "c2", deposit("ada", 1), consistency_level="eventual")

            async def meets_outage():
                return "cannot fetch" in ((await state(service)).error_message or "")

            await until(meets_outage, "the projection waits for its database")
            await asyncio.to_thread(server.start)
            await reaches(service, position=2)
            assert await seen(service) == [1, 2]


async def test_a_rebuild_waits_for_a_first_batch_that_is_still_committing(postgres, tmp_path):
    address = postgres.database_with(SEEN)
    database = address.rpartition("/")[2]
    async with CoordinationService(stores_at(address), journal=tmp_path / "j.db") as service:
        await append(service, "c1", deposit("ada", 1))
        [[journal]] = postgres.query(
            database, "DELETE FROM unanimity_projections RETURNING journal"
        )
        batch = f"INSERT INTO unanimity_projections VALUES ('balances', '{journal}', 1)"
        postgres.query(database, f"BEGIN; {batch}; PREPARE TRANSACTION '{database}'")
        is_clearing, has_committed = asyncio.Event(), asyncio.Event()

        async def clear():
            is_clearing.set()
            await has_committed.wait()
            await clearing(service)()

        rebuilding = asyncio.create_task(service.rebuild_projection("balances", clear=clear))
        waiting = (
            "SELECT 1 FROM pg_stat_activity "
            "WHERE datname = current_database() AND wait_event = 'transactionid'"
        )
        await until(lambda: is_clearing.is_set() or postgres.query(database, waiting))
        postgres.query(database, f"COMMIT PREPARED '{database}'")
        has_committed.set()
        assert await rebuilding == 1
        assert await seen(service) == [1]


async def test_a_sql_projection_rejects_what_it_cannot_commit(tmp_path):
    rows = SqliteStore(tmp_path / "rows.db")
    with pytest.raises(ConfigError, match="got MemoryStore"):
        SqlProjection(MemoryStore(), print)
    with pytest.raises(ConfigError, match="synchronous"):
        SqlProjection(rows, asyncio.sleep)

    def lazy(tx, event):
        yield tx.on(rows).execute("DELETE FROM seen")

    stores = {"rows": rows, "balances": SqlProjection(rows, lazy)}
    async with CoordinationService(stores, journal="memory:") as service:
        await append(service, "c1", deposit("ada", 1))
        assert "returned generator" in ((await state(service)).error_message or "")
    service = CoordinationService({"balances": SqlProjection(rows, print)}, journal="memory:")
    with pytest.raises(ConfigError, match="a store that the service does not have"):
        await service.start()
    await service.close()


def test_a_blocking_service_has_sql_projections_and_rebuilds(tmp_path):
    rows = sync.SqliteStore(asyncio.run(new_file(tmp_path / "rows.db")))

    def record(tx, event):
        tx.on(rows).execute("INSERT INTO seen VALUES (?, 1)", [event.global_position])

    def clear():
        with service.transaction() as tx:
            tx.on(rows).execute("DELETE FROM seen")

    stores = {"rows": rows, "balances": sync.SqlProjection(rows, record)}
    with sync.CoordinationService(stores, journal="memory:") as service:
        with service.transaction(coordination_type=sync.CoordinationType.EVENT_SOURCING) as tx:
            tx.add("balances", "deposited", stream="ada")
        assert service.rebuild_projection("balances", clear=clear) == 1
        assert rows.fetch("SELECT n FROM seen") == [{"n": 1}]


CHILD = """
import asyncio, os, sys
from test_projections import *

async def main(journal, address):
    async with CoordinationService(stores_at(address), journal=journal) as service:
        for number in range(6):
            await append(service, f"{os.getpid()}-{number}", *[deposit("ada", 1)] * (1 + number))
            if number % 2:
                await service.rebuild_projection("balances", clear=clearing(service))

asyncio.run(main(*sys.argv[1:]))
"""
POINTS = ("before_apply:balances", "after_apply:balances", "projection_written:balances")
POINTS += ("after_record:begin", "after_record:decision", "before_record:decision")


async def test_after_kills_during_delivery_and_rebuilds_each_event_is_there_once(address, tmp_path):
    chance, journal, kills = random.Random(suite.seed()), str(tmp_path / "j.db"), 0
    for _ in range(suite.sized(gate=4, long=40)):
        point = f"{chance.choice(POINTS)}#{chance.randint(1, 7)}"
        given = {"UNANIMITY_CRASH_AT": point, "PYTHONPATH": python_path(Path(__file__).parent)}
        command = [sys.executable, "-c", CHILD, journal, address]
        done = forked.run(command, env=os.environ | given, capture_output=True, timeout=120)
        assert done.returncode in (0, -signal.SIGKILL), (point, done.stderr.decode())
        kills += done.returncode != 0
        async with CoordinationService(stores_at(address), journal=journal) as service:
            # This waits for the projection, unless it is parked.
            await append(service, point + str(kills), deposit("ada", 1))
            if (await state(service)).parked_at_position == 0:
                await service.rebuild_projection("balances", clear=clearing(service))
            await reaches(service, lag=0)
            positions = [it.global_position for it in await service.read_stream("ada")]
            assert await seen(service) == positions, point
    assert kills


class Counter:
    """Saves its position with its data, and skips repeats."""

    total = position = 0

    def __init__(self):
        self.entered, self.may_return = threading.Event(), threading.Event()
        self.may_return.set()

    def apply_event(self, event):
        self.entered.set()
        assert self.may_return.wait(60)
        if event.global_position > self.position:
            self.total, self.position = self.total + event.data["amount"], event.global_position

    def clear(self):
        self.total = self.position = 0


@asynccontextmanager
async def two_services(tmp_path, store):
    async with CoordinationService({"balances": store}, journal=tmp_path / "j.db") as owner:
        await append(owner, "first", deposit("ada", 1))
        async with CoordinationService({}, journal=tmp_path / "j.db") as other:
            yield owner, other


async def test_a_rebuild_waits_for_the_running_call_of_another_service(tmp_path):
    counter = Counter()
    async with two_services(tmp_path, counter) as (owner, other):
        counter.may_return.clear()
        counter.entered.clear()
        await append(owner, "running", deposit("ada", 1), consistency_level="eventual")
        await asyncio.to_thread(counter.entered.wait, 60)

        async def clear():
            assert counter.may_return.is_set()
            counter.clear()
            await append(owner, "meanwhile", deposit("ada", 1))
            assert counter.total == 0

        rebuilding = asyncio.create_task(other.rebuild_projection("balances", clear=clear))
        await reaches(other, position=0)
        counter.may_return.set()
        assert await rebuilding == counter.total == 3


async def test_a_failed_clear_leaves_the_projection_parked(make_service):
    counter = Counter()
    async with make_service({"balances": counter}) as service:
        await append(service, "c1", deposit("ada", 1))
        with pytest.raises(InvalidRequest, match="needs the argument clear"):
            await service.rebuild_projection("balances")
        await append(service, "c2", deposit("ada", 1))
        with pytest.raises(ZeroDivisionError):
            await service.rebuild_projection("balances", clear=lambda: counter.clear() or 1 / 0)
    async with make_service({"balances": counter}) as service:
        assert not await service.mark_event_applied("balances", 0)
        await service.redrive("projection:balances")
        await append(service, "c3", deposit("ada", 1))
        [letter] = await service.dead_letters()
        assert "call rebuild_projection again" in letter.error_message and counter.total == 0
        assert await service.rebuild_projection("balances", clear=counter.clear) == 3
        assert counter.total == 3


async def test_a_rebuild_does_not_wait_for_the_end_of_an_outage(tmp_path):
    balances = Balances()
    async with two_services(tmp_path, balances) as (owner, other):
        balances.troubles = [ConnectionRefusedError()] * 1_000
        await append(owner, "failing", deposit("ada", 1), consistency_level="eventual")
        await until(lambda: len(balances.troubles) < 1_000, "the store has failed")
        assert await other.rebuild_projection("balances", clear=balances.__init__) == 2
        assert balances.sums == {"ada": 2}


@pytest.mark.parametrize(
    ("result", "is_applied"),
    [
        *((it, False) for it in (False, ValueError("full"), {"status": "FAILED", "position": 1})),
        *((it, True) for it in (None, True, 0, "", [], {"status": "paid"}, object())),
    ],
)
async def test_a_result_that_states_a_failure_parks_without_a_retry(result, is_applied):
    class Returning:
        calls = 0

        def apply_event(self, event):
            self.calls += 1
            return result

    async with CoordinationService({"balances": Returning()}, journal="memory:") as service:
        await append(service, "c1", deposit("ada", 1))
        if not is_applied:
            assert (await state(service)).parked_at_position == 1
            assert await service.mark_event_applied("balances", 1)
        assert (await service.wait_for("c1", timeout=30)).success
        assert service.stores["balances"].calls == 1


async def test_a_projection_gets_several_events_in_one_turn_of_the_loop():
    turns, seen_in = 0, []

    class Recording:
        async def apply_event(self, event):
            seen_in.append(turns)

    async with CoordinationService({"balances": Recording()}, journal="memory:") as service:
        appending = asyncio.create_task(append(service, "c1", *[deposit("ada", 1)] * 500))
        while len(seen_in) < 500 and not (appending.done() and appending.exception()):
            turns += 1
            await asyncio.sleep(0)
        await appending
    assert len(set(seen_in)) < 250


@pytest.mark.parametrize("is_async", [True, False])
async def test_each_event_of_a_page_has_its_own_attempts_and_none_follows_a_failure(is_async):
    chance, calls = random.Random(suite.seed()), []
    # Together, these failures exceed the attempts of one event.
    failing, rejected = set(chance.sample(range(1, 60), 12)), chance.randrange(60, 100)

    def apply(event):
        calls.append(at := event.global_position)
        if at in failing and calls.count(at) == 1:
            raise ValueError("not yet")
        return at != rejected

    async def apply_async(event):
        return apply(event)

    store = SimpleNamespace(apply_event=apply_async if is_async else apply)
    async with CoordinationService({"balances": store}, journal="memory:") as service:
        await append(service, "c1", *[deposit("ada", 1)] * 100, consistency_level="eventual")
        await reaches(service, position=rejected - 1, parked_at_position=rejected)
        assert calls == sorted([*range(1, rejected + 1), *failing])
        assert await service.mark_event_applied("balances", rejected)
        await reaches(service, position=100)
    assert calls == sorted([*range(1, 101), *failing])


@pytest.mark.parametrize("is_failing", [False, True])
async def test_a_closing_service_saves_the_position_of_its_projection(tmp_path, is_failing):
    seen, reached = [], asyncio.Event()

    class Interrupted:
        last = 0

        async def apply_event(self, event):
            if event.global_position > self.last:
                reached.set()
                if is_failing:
                    raise ConnectionRefusedError
                await asyncio.Event().wait()
            seen.append(event.global_position)

    store = Interrupted()
    for store.last in range(20, 101, 20):
        reached.clear()
        async with CoordinationService({"balances": store}, journal=tmp_path / "j.db") as service:
            await append(service, "c1", *[deposit("ada", 1)] * 101, consistency_level="eventual")
            await reached.wait()
    assert seen == list(range(1, 101))


async def test_a_close_names_the_store_whose_position_it_cannot_save(postgres, caplog):
    service = CoordinationService({"balances": Balances()}, journal=(dsn := journal_dsn(postgres)))
    await append(service, "c1", deposit("ada", 1))
    with psycopg.connect(dsn) as blocker:
        blocker.execute("SELECT FROM coordination_projections FOR UPDATE")
        await append(service, "c2", deposit("ada", 1), consistency_level="eventual")
        waiting = "SELECT FROM pg_locks WHERE pg_backend_pid() = ANY(pg_blocking_pids(pid))"
        await until(lambda: blocker.execute(waiting).rowcount)
        closing = asyncio.create_task(service.close())
        await until(lambda: "the store 'balances' has not saved its position" in caplog.text)
    await closing


async def test_a_stream_is_read_whole():
    async with CoordinationService({"balances": Balances()}, journal="memory:") as service:
        for number in range(4):
            events = [deposit("ada", 1)] * 500
            await append(service, f"c{number}", *events, consistency_level="eventual")
        for first in (1, 2, 1_001):
            versions = [it.version for it in await service.read_stream("ada", first)]
            assert versions == list(range(first, 2_001))
