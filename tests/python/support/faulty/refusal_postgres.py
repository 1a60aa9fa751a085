"""PostgreSQL for the refusal matrix: native stores, and connections that their users enlist.

The cells are defined in `refusal_cells`. Every rejection really comes from the server: from its
locks, its limits, its disk, or an outage. Invariant: each kind of rejection has its own database,
and each cell has its own table for the rejected statement.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any, ClassVar

import asyncpg
import psycopg
from sqlalchemy import text
from sqlalchemy.ext.asyncio import create_async_engine

from faulty.refusal_cells import PATIENCE, WAYS, Cell, Place, Shown, coordinated, ordered
from servers.postgres_cluster import PostgresCluster
from unanimity import CoordinationService
from unanimity.stores import PostgresStore

# The errors raised on a connection that a fault has closed.
_ENDED = (asyncpg.InterfaceError, asyncpg.PostgresConnectionError, OSError)

LONG = "x" * 10_000
"""More than the free space in a page."""
_ALL = tuple(WAYS)
_ROLES = """
CREATE ROLE shop LOGIN;
CREATE ROLE caller LOGIN IN ROLE shop;
"""
_TABLE = """
CREATE TABLE victim_{key} (
    number int PRIMARY KEY, uses int, note text CHECK (note <> 'refused'), size int
){space};
ALTER TABLE victim_{key} ALTER note SET STORAGE EXTERNAL;
ALTER TABLE victim_{key} OWNER TO shop;
INSERT INTO victim_{key} VALUES (1, 0, '', 0), (2, 0, '', 0);
"""
_FACTS = """
CREATE TABLE facts (name text, part int, PRIMARY KEY (name, part));
ALTER TABLE facts OWNER TO shop;
CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS
    $$ BEGIN RAISE check_violation USING MESSAGE = 'the books do not balance'; END $$;
"""
_SETTINGS = {
    "lock timeout": {"lock_timeout": "1500ms"},
    "statement timeout": {"statement_timeout": "1500ms"},
    "deadlock": {"deadlock_timeout": "1s"},
    "serialization failure": {"default_transaction_isolation": "'repeatable read'"},
}
_WAITS = "datname = current_database() AND wait_event_type = 'Lock' AND usename <> 'postgres'"


class Driver:
    """The source of a user's own connection."""

    def __init__(self, dsn: str) -> None:
        """Nothing is connected yet."""
        self.dsn = dsn

    def connected(self) -> contextlib.AbstractAsyncContextManager[Any]:
        """Return a working connection: the previous one, unless it was lost."""
        raise NotImplementedError

    async def execute(self, connection: Any, statement: str, *values: Any) -> None:
        """Run a statement with `?` for its values."""
        raise NotImplementedError

    async def close(self) -> None:
        """Close any open connection."""


class Asyncpg(Driver):
    """One asyncpg connection, which is reopened after it closes."""

    _connection: Any = None

    @contextlib.asynccontextmanager
    async def connected(self) -> AsyncIterator[Any]:
        if self._connection is None or self._connection.is_closed():
            self._connection = await asyncpg.connect(self.dsn)
        yield self._connection
        if not self._connection.is_closed():
            assert not self._connection.is_in_transaction(), (
                "the connection is left in a transaction"
            )

    async def execute(self, connection: Any, statement: str, *values: Any) -> None:
        first, *rest = statement.split("?")
        numbered = first + "".join(f"${index}{part}" for index, part in enumerate(rest, start=1))
        await connection.execute(numbered, *values)

    async def close(self) -> None:
        if self._connection is not None:
            self._connection.terminate()


class Psycopg(Driver):
    """One async psycopg connection, which is reopened after it closes or breaks."""

    _connection: Any = None

    @contextlib.asynccontextmanager
    async def connected(self) -> AsyncIterator[Any]:
        if self._connection is None or self._connection.closed:
            self._connection = await psycopg.AsyncConnection.connect(self.dsn)
        yield self._connection
        if not self._connection.closed:
            status = self._connection.info.transaction_status
            assert status == 0, f"the connection is left {status.name}"

    async def execute(self, connection: Any, statement: str, *values: Any) -> None:
        await connection.execute(statement.replace("?", "%s"), values)

    async def close(self) -> None:
        if self._connection is not None:
            await self._connection.close()


class SqlAlchemy(Driver):
    """A pool of one connection."""

    _driver = "asyncpg"

    def __init__(self, dsn: str) -> None:
        super().__init__(dsn)
        url = dsn.replace("postgresql:", f"postgresql+{self._driver}:")
        self._engine = create_async_engine(url, pool_size=1, max_overflow=0, pool_timeout=PATIENCE)

    @contextlib.asynccontextmanager
    async def connected(self) -> AsyncIterator[Any]:
        async with self._engine.connect() as connection:
            yield connection

    async def execute(self, connection: Any, statement: str, *values: Any) -> None:
        first, *rest = statement.split("?")
        named = first + "".join(f":p{index}{part}" for index, part in enumerate(rest))
        await connection.execute(text(named), {f"p{n}": value for n, value in enumerate(values)})

    async def close(self) -> None:
        await self._engine.dispose()


class SqlAlchemyPsycopg(SqlAlchemy):
    """The same over psycopg."""

    _driver = "psycopg"


DRIVERS: dict[str, type[Driver]] = {
    "asyncpg": Asyncpg,
    "psycopg": Psycopg,
    "asyncpg in SQLAlchemy": SqlAlchemy,
    "psycopg in SQLAlchemy": SqlAlchemyPsycopg,
}


class PostgresPlace(Place):
    """A database with a table for each cell."""

    subjects: ClassVar = {
        "PostgreSQL": _ALL,
        "PostgreSQL, last resource": _ALL,
        **dict.fromkeys(DRIVERS, _ALL),
    }

    def __init__(self, way: str, server: PostgresCluster, small_disk: Path | None) -> None:
        """`small_disk` is a folder of a file system that can be filled."""
        super().__init__(way)
        self._server = server
        self._disk = small_disk
        self._drivers: dict[Cell, Driver] = {}

    # ---- setup and teardown -------------------------------------------------------------------

    @contextlib.asynccontextmanager
    async def laid_out(self) -> AsyncIterator[None]:
        database = self._server.create_database()
        self._dsn = self._server.dsn(database)
        self._admin = await asyncpg.connect(self._dsn)
        if not await self._look("SELECT 1 FROM pg_roles WHERE rolname = 'shop'"):
            await self._admin.execute(_ROLES)
        await self._admin.execute(f"ALTER DATABASE {database} OWNER TO shop")
        await self._admin.execute("ALTER SCHEMA public OWNER TO shop")
        for name, value in _SETTINGS.get(self.way, {}).items():
            await self._admin.execute(
                f"ALTER DATABASE {database} SET {name} = {value!s}"
                if value.startswith("'")
                else f"ALTER DATABASE {database} SET {name} = '{value}'"
            )
        space = ""
        if self._disk is not None:
            await self._admin.execute(f"CREATE TABLESPACE small_{database} LOCATION '{self._disk}'")
            space = f" TABLESPACE small_{database}"
        tables = "".join(_TABLE.format(key=cell.key, space=space) for cell in self.cells)
        await self._admin.execute(_FACTS + tables)
        for cell in self.cells:
            if cell.subject in DRIVERS:
                self._drivers[cell] = DRIVERS[cell.subject](self._as("caller"))
        try:
            yield
        finally:
            await asyncio.gather(*(driver.close() for driver in self._drivers.values()))
            await self._admin.close()
            if self._disk is not None:
                # Once the disk is gone, its unwritten pages would fail every checkpoint.
                self._server.query("postgres", f"DROP DATABASE {database} WITH (FORCE)")

    def _as(self, role: str) -> str:
        return self._dsn.replace("postgres@", f"{role}@")

    def stores(self) -> dict[str, Any]:
        dsn = self._as("shop")
        made: dict[str, Any] = {"enlisted": PostgresStore(dsn, "enlisted", last_resource=True)}
        for cell in self.cells:
            if cell not in self._drivers:
                decides = cell.subject != "PostgreSQL"
                name = f"pg_{cell.key}"
                made[name] = PostgresStore(dsn, name, 1, 2, last_resource=decides)
        return made

    # ---- a use --------------------------------------------------------------------------------

    async def work(
        self, service: CoordinationService, cell: Cell, name: str, is_refused: bool
    ) -> None:
        facts = [("INSERT INTO facts VALUES (?, ?)", [name, part]) for part in (1, 2)]
        update = f"UPDATE victim_{cell.key} SET uses = uses + 1, note = ?, size = ?"
        victim = (f"{update} WHERE pg_sleep(?) IS NOT NULL", self._values(name, is_refused))
        statements = ordered(facts, victim, cell.position)
        if cell in self._drivers:
            await self._enlisted(service, cell, name, list(statements))
            return
        operations = (
            {"type": "execute", "statement": _numbered(statement), "parameters": values}
            for statement, values in statements
        )
        await coordinated(service, name, f"pg_{cell.key}", operations)

    def _values(self, name: str, is_refused: bool) -> list[Any]:
        note, size, nap = name, 1, 0.0
        if is_refused:
            note = {"constraint": "refused", "full disk": LONG}.get(self.way, name)
            nap = 30.0 if self.way == "statement timeout" else 0.0
            if self.way == "type error":
                return [note, "many", nap]
        return [note, size, nap]

    async def _enlisted(
        self, service: CoordinationService, cell: Cell, name: str, statements: list[Any]
    ) -> None:
        driver = self._drivers[cell]
        async with driver.connected() as connection:
            block = service.transaction(coordination_id=name, timeout_seconds=PATIENCE)
            async with block as tx:
                await tx.enlist(connection, store="enlisted")
                tx.add("witness", "put", key=name, value=name)
                for statement, values in statements:
                    await driver.execute(connection, statement, *values)

    # ---- refusing -----------------------------------------------------------------------------

    @contextlib.asynccontextmanager
    async def refusing(self) -> AsyncIterator[None]:
        causes: dict[str, Callable[[], contextlib.AbstractAsyncContextManager[None]]] = {
            "constraint at the commit": lambda: self._changed(
                "CREATE CONSTRAINT TRIGGER late AFTER UPDATE ON {} DEFERRABLE INITIALLY DEFERRED "
                "FOR EACH ROW EXECUTE FUNCTION refuse()",
                "DROP TRIGGER late ON {}",
            ),
            "missing column": lambda: self._changed(
                "ALTER TABLE {} DROP COLUMN size", "ALTER TABLE {} ADD COLUMN size int"
            ),
            "lock timeout": lambda: self._held("LOCK TABLE {} IN ACCESS EXCLUSIVE MODE"),
            "deadlock": self._deadlocked,
            "serialization failure": lambda: self._waited_for(self._commits_first),
            "cancelled query": lambda: self._waited_for(self._ends_what_waits("pg_cancel_backend")),
            "killed connection": lambda: self._waited_for(
                self._ends_what_waits("pg_terminate_backend")
            ),
            "killed idle connection": self._ended,
            "restarted server": lambda: self._waited_for(self._restarts),
            "too many connections": self._crowded,
        }
        async with causes.get(self.way, contextlib.nullcontext)():
            yield

    def _victims(self) -> list[str]:
        return [f"victim_{cell.key}" for cell in self.cells]

    async def _each(self, statement: str) -> None:
        await self._admin.execute(";".join(statement.format(name) for name in self._victims()))

    @contextlib.asynccontextmanager
    async def _changed(self, there: str, back: str) -> AsyncIterator[None]:
        await self._each(there)
        yield
        await self._each(back)

    @contextlib.asynccontextmanager
    async def _held(self, statement: str) -> AsyncIterator[None]:
        holder = await asyncpg.connect(self._dsn)
        try:
            async with holder.transaction():
                await holder.execute(";".join(statement.format(name) for name in self._victims()))
                yield
        finally:
            await holder.close()

    @contextlib.asynccontextmanager
    async def _waited_for(self, act: Callable[[Any], Awaitable[None]]) -> AsyncIterator[None]:
        """Hold the row of each victim, and act while its statement waits for that."""
        holder = await asyncpg.connect(self._dsn)
        await holder.execute("BEGIN")
        for name in self._victims():
            await holder.execute(f"UPDATE {name} SET size = 0 WHERE number = 1")
        acting = asyncio.ensure_future(act(holder))
        yield
        acting.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await acting
        holder.terminate()

    async def _all_wait(self) -> None:
        wanted = len(self.cells)
        while wanted > await self._admin.fetchval(
            f"SELECT count(*) FROM pg_stat_activity WHERE {_WAITS}"
        ):
            await asyncio.sleep(0.02)

    async def _commits_first(self, holder: Any) -> None:
        await self._all_wait()
        await holder.execute("COMMIT")

    def _ends_what_waits(self, function: str) -> Callable[[Any], Awaitable[None]]:
        async def ends(_: Any) -> None:
            while True:
                await self._admin.execute(
                    f"SELECT {function}(pid) FROM pg_stat_activity WHERE {_WAITS}"
                )
                await asyncio.sleep(0.05)

        return ends

    async def _restarts(self, _: Any) -> None:
        await self._all_wait()
        restarting = asyncio.ensure_future(self._restart())
        try:
            await asyncio.shield(restarting)
        finally:
            # The refused requests can end sooner, and the next ones need the server.
            await restarting

    async def _restart(self) -> None:
        self._admin.terminate()
        await asyncio.to_thread(self._server.restart)
        self._admin = await asyncpg.connect(self._dsn)

    @contextlib.asynccontextmanager
    async def _ended(self) -> AsyncIterator[None]:
        await self._admin.execute(
            "SELECT pg_terminate_backend(pid, 5000) FROM pg_stat_activity "
            "WHERE datname = current_database() AND usename <> 'postgres'"
        )
        yield

    @contextlib.asynccontextmanager
    async def _crowded(self) -> AsyncIterator[None]:
        await self._admin.execute("ALTER ROLE shop CONNECTION LIMIT 0")
        await self._admin.execute(
            "SELECT pg_terminate_backend(pid, 5000) FROM pg_stat_activity WHERE usename = 'shop'"
        )
        yield
        await self._admin.execute("ALTER ROLE shop CONNECTION LIMIT -1")

    @contextlib.asynccontextmanager
    async def _deadlocked(self) -> AsyncIterator[None]:
        """For each cell, run a session that holds the second row and requests the first."""
        holders = {}
        for name in self._victims():
            holder = await asyncpg.connect(self._dsn)
            await holder.execute("SET deadlock_timeout = '1min'")
            await holder.execute("BEGIN")
            await holder.execute(f"UPDATE {name} SET size = 0 WHERE number = 2")
            holders[holder.get_server_pid()] = (holder, name)
        crossing = asyncio.ensure_future(self._cross(dict(holders)))
        yield
        crossing.cancel()
        await asyncio.gather(crossing, return_exceptions=True)
        for holder, _ in holders.values():
            holder.terminate()

    async def _cross(self, holders: dict[int, Any]) -> None:
        asking = []
        blocking = f"SELECT unnest(pg_blocking_pids(pid)) FROM pg_stat_activity WHERE {_WAITS}"
        while holders:
            for (pid,) in await self._look(blocking):
                if pid in holders:
                    holder, name = holders.pop(pid)
                    ask = holder.execute(f"UPDATE {name} SET size = 0 WHERE number = 1")
                    asking.append(asyncio.ensure_future(ask))
            await asyncio.sleep(0.01)
        await asyncio.gather(*asking)

    # ---- inspection ---------------------------------------------------------------------------

    async def _look(self, query: str) -> Any:
        """Run a query as an operator, reconnecting if a fault has closed the connection."""
        for _ in range(10):
            with contextlib.suppress(
                asyncpg.InterfaceError, asyncpg.PostgresConnectionError, OSError
            ):
                return await self._admin.fetch(query)
            with contextlib.suppress(asyncpg.PostgresError, OSError):
                self._admin = await asyncpg.connect(self._dsn)
        raise AssertionError(f"{self._dsn} does not answer")

    async def shown(self) -> dict[Cell, Shown]:
        facts: dict[str, int] = dict(
            map(tuple, await self._look("SELECT name, count(*) FROM facts GROUP BY name"))
        )
        found = {}
        for cell in self.cells:
            query = f"SELECT uses, note FROM victim_{cell.key} ORDER BY number"
            (uses, note), (others, _) = await self._look(query)
            assert uses == others, "half of a statement"
            mine = {name: count for name, count in facts.items() if name.startswith(f"{cell.key}-")}
            found[cell] = Shown(mine, note or None, uses)
        return found

    async def left(self) -> list[str]:
        mine = "database = current_database()"
        prepared = await self._look(f"SELECT gid FROM pg_prepared_xacts WHERE {mine}")
        locked = await self._look(
            "SELECT DISTINCT relname, coalesce(pid::text, 'prepared') FROM pg_locks "
            "JOIN pg_class ON relation = pg_class.oid "
            "WHERE database = (SELECT oid FROM pg_database WHERE datname = current_database()) "
            "AND (relname LIKE 'victim%' OR relname = 'facts') AND pid IS DISTINCT FROM "
            "pg_backend_pid()"
        )
        opened = await self._look(
            "SELECT pid, state, left(query, 80) FROM pg_stat_activity "
            "WHERE datname = current_database() AND state LIKE 'idle in transaction%'"
        )
        return [
            *(f"prepared: {row[0]}" for row in prepared),
            *(f"locked: {row[0]} by {row[1]}" for row in locked),
            *(f"open: {tuple(row)}" for row in opened),
        ]


def _numbered(statement: str) -> str:
    first, *rest = statement.split("?")
    return first + "".join(f"${index}{part}" for index, part in enumerate(rest, start=1))
