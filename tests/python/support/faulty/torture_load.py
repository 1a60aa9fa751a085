"""A service under load, in a separate process: `python torture_load.py ADDRESSES SEED`.

Its callers log each request and each result line by line, so the log of a killed process has every
result that a caller saw. `close` on stdin shuts it down cleanly. With the seed `settle` it has no
callers: it waits until nothing is in progress, and logs the journal's outcome for each request
whose caller does not know it.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import random
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

import anyio
import asyncpg
import psycopg
from sqlalchemy import text
from sqlalchemy.ext.asyncio import create_async_engine

from faulty.torture_world import COUNTERS, Addresses, make_stores, place_of, read_stories
from unanimity import (
    CoordinationService,
    InvalidRequest,
    TransactionAborted,
    TransactionFailed,
    TransactionInDoubt,
)

LANES = 24
CONFIG = {
    "timeouts": {
        "prepare_phase_timeout_seconds": 2,
        "lock_acquisition_timeout_seconds": 2,
        "commit_phase_timeout_seconds": 1,
    }
}
SETTLED = 60.0
_SQL = ("postgres", "deciding", "mysql", "lite")
_DRIVERS = ("asyncpg", "psycopg", "sqlalchemy")
_POISONED = (
    *("another operation is in progress", "manually started transaction", "invalid transaction"),
    *("already in a transaction", "already begun", "closed transaction", "is open on this"),
)
"""Driver messages that indicate that a previous user left a connection in a bad state."""


class Log:
    """Lines that are in the file when `write` returns."""

    def __init__(self, at: Addresses) -> None:
        self._file = os.open(at.path / "told", os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)

    def write(self, kind: str, **entry: Any) -> None:
        """Write one."""
        line = json.dumps({"kind": kind, "at": time.monotonic(), **entry})
        os.write(self._file, line.encode() + b"\n")


class Connections:
    """The callers' own database connections, managed as an application would."""

    def __init__(self, dsn: str, log: Log) -> None:
        """Nothing is connected yet."""
        self._dsn = dsn
        self._log = log
        url = dsn.replace("postgresql:", "postgresql+asyncpg:")
        self._engine = create_async_engine(url, pool_size=2, max_overflow=0, pool_pre_ping=True)
        self._pool: Any = None
        self._idle: list[Any] = []

    @contextlib.asynccontextmanager
    async def of(self, driver: str) -> AsyncIterator[Any]:
        """Borrow a connection."""
        connection: Any
        if driver == "sqlalchemy":
            async with self._engine.connect() as connection:
                yield connection
        elif driver == "asyncpg":
            if self._pool is None:
                self._pool = asyncpg.create_pool(self._dsn, min_size=0, max_size=2)
            async with (await self._pool).acquire() as connection:
                yield connection
        else:
            connection = self._idle.pop() if self._idle else None
            if connection is None or connection.closed:
                connection = await psycopg.AsyncConnection.connect(self._dsn)
            try:
                yield connection
            finally:
                self._give_back(connection)

    def _give_back(self, connection: Any) -> None:
        if connection.closed:
            return
        status = connection.info.transaction_status
        if status != 0:
            self._log.write("trouble", message=f"a connection of psycopg is left {status.name}")
        self._idle.append(connection)

    async def check(self) -> None:
        """Check that every connection is usable, now that the faults have stopped."""
        for driver in ("sqlalchemy", "asyncpg"):
            try:
                async with self.of(driver) as one, self.of(driver) as other:
                    await execute(one, "SELECT 1")
                    await execute(other, "SELECT 1")
            except Exception as error:
                self._log.write("trouble", message=f"the pool of {driver} fails: {error!r}")


async def execute(connection: Any, statement: str, **values: Any) -> None:
    """Run a statement of SQLAlchemy's form on any of them."""
    if hasattr(connection, "fetchrow"):
        for index, name in enumerate(values, start=1):
            statement = statement.replace(f":{name}", f"${index}")
        await connection.execute(statement, *values.values())
    elif hasattr(connection, "info") and hasattr(connection.info, "transaction_status"):
        for name in values:
            statement = statement.replace(f":{name}", f"%({name})s")
        await connection.execute(statement, values)
    else:
        await connection.execute(text(statement), values)


class Caller:
    """One sequence of requests, each with its stores, and possibly a deadline or a mistake."""

    def __init__(self, service: CoordinationService, own: Connections, log: Log, seed: str) -> None:
        """The seed determines the requests, but not their timing."""
        self._service = service
        self._own = own
        self._log = log
        self._chance = random.Random(seed)
        self._usual = {"begin": 0.1, "leave": 0.1}
        """Seconds from each starting point to a request's end, so that deadlines expire during
        commits.
        """

    async def request(self, name: str) -> None:
        """Make a request, and log its result."""
        plan = self._plan()
        self._log.write("begin", name=name, **plan)
        since = {"begin": time.monotonic()}

        def leaves() -> None:
            since["leave"] = time.monotonic()

        word, message = await told(lambda: self._within(plan, name, leaves))
        if word == "committed":
            for start, at in since.items():
                self._usual[start] += (time.monotonic() - at - self._usual[start]) / 4
        self._log.write("told", name=name, word=word, message=message)
        if any(words in message for words in _POISONED):
            self._log.write("trouble", message=f"{name} was given a spoilt connection: {message}")

    def _plan(self) -> dict[str, Any]:
        chance = self._chance
        others = chance.sample(["mysql", "redis", "files", "staged"], chance.randint(1, 3))
        if chance.random() < 0.2:
            # Keep this rare, because a writer locks all others out of the SQLite file.
            others.append("lite")
        rows = chance.choice(["postgres", "postgres", "deciding", *_DRIVERS, None])
        stores = [*others, rows] if rows else others
        chance.shuffle(stores)
        # A second cancellation can corrupt the caller's own connection.
        patient = 3 if rows in _DRIVERS else 6
        ending = chance.choice([*["none"] * patient, "wait_for", "anyio", "twice"])
        # Most deadlines counted from the beginning expire while the caller waits for its
        # connection.
        start = chance.choice(["begin", "leave"])
        return {
            "stores": stores,
            "counter": chance.randrange(COUNTERS),
            "slip": chance.choice(stores) if chance.random() < 0.15 else None,
            "ending": ending,
            "from": start,
            "seconds": round(self._usual[start] * chance.uniform(0.2, 1.2), 5),
            "level": chance.choice(["strong", "session"]),
        }

    async def _within(self, plan: dict[str, Any], name: str, leaves: Callable[[], None]) -> None:
        """Make the change, with a deadline from the beginning or from the end of its block."""
        seconds, is_early = plan["seconds"], plan["from"] == "begin"
        if plan["ending"] == "wait_for":
            await asyncio.wait_for(self._change(plan, name, leaves), seconds)
        elif plan["ending"] == "anyio":
            with anyio.CancelScope() as scope:

                def limit() -> None:
                    leaves()
                    if not is_early:
                        scope.deadline = anyio.current_time() + seconds

                if is_early:
                    scope.deadline = anyio.current_time() + seconds
                await self._change(plan, name, limit)
            if scope.cancelled_caught:
                raise TimeoutError
        elif plan["ending"] == "twice":
            is_left = asyncio.Event()
            task = asyncio.ensure_future(self._change(plan, name, is_left.set))
            leaving = asyncio.ensure_future(is_left.wait())
            if not is_early:
                await asyncio.wait([task, leaving], return_when=asyncio.FIRST_COMPLETED)
            leaving.cancel()
            for pause in (seconds, seconds / 7):
                await asyncio.wait([task], timeout=pause)
                task.cancel()
            await task
        else:
            await self._change(plan, name, leaves)

    async def _change(self, plan: dict[str, Any], name: str, leaves: Callable[[], None]) -> None:
        driver = next((store for store in plan["stores"] if store in _DRIVERS), None)
        if driver is None:
            await self._coordinate(plan, name, None, leaves)
            return
        async with self._own.of(driver) as connection:
            await self._coordinate(plan, name, connection, leaves)

    async def _coordinate(
        self, plan: dict[str, Any], name: str, connection: Any, leaves: Callable[[], None]
    ) -> None:
        more = {"timeout_seconds": 5, "consistency_level": plan["level"]}
        async with self._service.transaction(coordination_id=name, **more) as tx:
            if connection is not None:
                await tx.enlist(connection, store="deciding")
            for store in plan["stores"]:
                has_slip = store == plan["slip"]
                if store in _DRIVERS:
                    await self._by_hand(connection, name, plan["counter"], has_slip)
                else:
                    for operation in operations(store, name, plan["counter"], has_slip):
                        tx.add(store, **operation)
            leaves()

    async def _by_hand(self, connection: Any, name: str, counter: int, has_slip: bool) -> None:
        insert = "INSERT INTO facts (name, note) VALUES (:name, :note)"
        for _ in range(2 if has_slip else 1):
            await execute(connection, insert, name=name, note="by hand")
        await execute(connection, "UPDATE counters SET n = n + 1 WHERE id = :id", id=counter)


def operations(store: str, name: str, counter: int, has_slip: bool) -> list[dict[str, Any]]:
    """Return one store's operations. Only the store detects a mistake, after running the rest."""
    if store not in _SQL:
        put = [{"type": "put", "key": name, "value": name}]
        return [*put, {"type": "check", "key": "missing", "exists": True}] if has_slip else put
    one, two = ("$1", "$2") if place_of(store) == "postgres" else ("?", "?")
    insert = f"INSERT INTO facts (name, note) VALUES ({one}, {two})"
    count = f"UPDATE counters SET n = n + 1 WHERE id = {one}"
    asked: list[dict[str, Any]] = [
        {"type": "execute", "statement": insert, "parameters": [name, "by a store"]},
        {"type": "execute", "statement": count, "parameters": [counter]},
    ]
    return [*asked, asked[0]] if has_slip else asked


async def told(work: Callable[[], Awaitable[None]]) -> tuple[str, str]:
    """Return the outcome as the caller now knows it."""
    try:
        await work()
    except (TransactionAborted, InvalidRequest) as error:
        return "aborted", str(error)
    except (TransactionInDoubt, TransactionFailed) as error:
        return "unknown", f"{type(error).__name__}: {error}"
    except (asyncio.CancelledError, asyncio.TimeoutError, TimeoutError) as error:
        return "unknown", type(error).__name__
    except Exception as error:
        # A driver's error or ours. It guarantees no outcome, but all stores must agree.
        return "unknown", f"{type(error).__name__}: {error}"
    return "committed", ""


async def load(at: Addresses, seed: str) -> None:
    """Run the callers until `close` is received."""
    log = Log(at)
    own = Connections(at.postgres, log)
    stores = make_stores(at)
    is_over = asyncio.Event()
    loop = asyncio.get_running_loop()
    loop.add_reader(sys.stdin, is_over.set)
    numbers = iter(range(1_000_000))
    async with CoordinationService(
        stores, journal=at.path / "journal.db", config=CONFIG
    ) as service:
        print("ready", flush=True)

        async def lane(caller: Caller) -> None:
            while not is_over.is_set():
                await caller.request(f"{seed}-{next(numbers)}")

        callers = (Caller(service, own, log, f"{seed} {number}") for number in range(LANES))
        await asyncio.gather(*map(lane, callers))
        loop.remove_reader(sys.stdin)
        if sys.stdin.readline() == "check\n":
            await own.check()
    print("closed", flush=True)
    # Pools and stores are not closed: the process ends here.
    os._exit(0)


async def settle(at: Addresses) -> None:
    """Wait until all coordinations have finished, and log their outcomes."""
    log = Log(at)
    stores = make_stores(at)
    deadline = time.monotonic() + SETTLED
    async with CoordinationService(
        stores, journal=at.path / "journal.db", config=CONFIG
    ) as service:
        while left := await under_way(service, stores):
            if time.monotonic() > deadline:
                log.write("trouble", message=f"it does not come to its end: {left}")
                break
            await service.recover()
            await asyncio.sleep(0.05)
        stories, _ = read_stories(at.path / "told")
        for story in stories.values():
            result = await service.get_coordination_status(story.name)
            state = "nothing" if result is None else result.final_state.value
            if story.word == "unknown" or state != "nothing":
                log.write("state", name=story.name, state=state)
    for store in stores.values():
        if hasattr(store, "close"):
            await store.close()


async def under_way(service: CoordinationService, stores: dict[str, Any]) -> dict[str, Any]:
    """Return the unfinished coordinations."""
    found: dict[str, Any] = {"service": await service.list_active_coordinations()}
    for name, store in stores.items():
        try:
            found[name] = await store.list_prepared_transactions()
        except Exception as error:
            found[name] = [repr(error)]
    return {name: ids for name, ids in found.items() if ids}


if __name__ == "__main__":
    addresses, chosen = Addresses.of(sys.argv[1]), sys.argv[2]
    asyncio.run(settle(addresses) if chosen == "settle" else load(addresses, chosen))
