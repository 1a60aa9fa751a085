"""MariaDB for the refusal matrix: a store by XA, and as the last resource.

The cells are defined in `refusal_cells`. Every rejection really comes from the server. Invariants:
each kind of rejection has its own database, and each cell has its own table for the rejected
statement; global server settings are restored after each kind.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any, ClassVar

import pymysql

from faulty.refusal_cells import WAYS, Cell, Place, Shown, coordinated, ordered
from servers.mariadb_server import MariaDbServer
from unanimity import CoordinationService
from unanimity.stores import MySqlStore

LONG = "x" * 100_000
"""More than the free space in an InnoDB file."""
# InnoDB does not use snapshots for writes, so a stale snapshot never causes a rejection.
_NEVER = ("constraint at the commit", "serialization failure")
_ABLE = tuple(way for way in WAYS if way not in _NEVER)
_TABLE = """
CREATE TABLE victim_{key} (
    number int PRIMARY KEY, uses int, note longtext CHECK (note <> 'refused'), size int
) {space}
"""
_SETTINGS = {
    "statement timeout": {"max_statement_time": ("1.5", "0")},
}
_WAITS = "user = 'shop' AND info LIKE 'UPDATE victim%' AND command IN ('Query', 'Execute')"


class MariaDbPlace(Place):
    """A database with a table for each cell."""

    subjects: ClassVar = {"MariaDB": _ABLE, "MariaDB, last resource": _ABLE}

    def __init__(self, way: str, server: MariaDbServer, small_disk: Path | None) -> None:
        """`small_disk` is a folder of a file system that can be filled."""
        super().__init__(way)
        self._server = server
        self._disk = small_disk

    # ---- setup and teardown -------------------------------------------------------------------

    @contextlib.asynccontextmanager
    async def laid_out(self) -> AsyncIterator[None]:
        self._database = self._server.create_database()
        self._admin = self._connected()
        await self._run("CREATE USER IF NOT EXISTS shop")
        await self._run(f"GRANT ALL ON {self._database}.* TO shop")
        await self._run(
            "CREATE TABLE facts (name varchar(100), part int, PRIMARY KEY (name, part))"
        )
        space = "" if self._disk is None else f"DATA DIRECTORY = '{self._disk}'"
        for cell in self.cells:
            await self._run(_TABLE.format(key=cell.key, space=space))
            await self._run(f"INSERT INTO victim_{cell.key} VALUES (1, 0, '', 0), (2, 0, '', 0)")
        settings = _SETTINGS.get(self.way, {})
        for name, (value, _) in settings.items():
            await self._run(f"SET GLOBAL {name} = {value}")
        try:
            yield
        finally:
            for name, (_, value) in settings.items():
                await self._run(f"SET GLOBAL {name} = {value}")
            self._admin.close()

    def _connected(self, user: str = "root") -> Any:
        address: dict[str, Any] = {"host": "127.0.0.1", "port": self._server.port}
        return pymysql.connect(
            **address, user=user, database=self._database, autocommit=True, ssl_disabled=True
        )

    async def _run(self, statement: str, connection: Any = None) -> list[Any]:
        def run() -> list[Any]:
            with (connection or self._admin).cursor() as cursor:
                cursor.execute(statement)
                return list(cursor.fetchall())

        return await asyncio.to_thread(run)

    def stores(self) -> dict[str, Any]:
        dsn = self._server.url(self._database).replace("root@", "shop@")
        made = {}
        for cell in self.cells:
            name = f"my_{cell.key}"
            # One connection for the statements, and one for reads.
            made[name] = MySqlStore(dsn, name, 1, 2, last_resource=cell.subject != "MariaDB")
        return made

    # ---- a use --------------------------------------------------------------------------------

    async def work(
        self, service: CoordinationService, cell: Cell, name: str, is_refused: bool
    ) -> None:
        facts = [("INSERT INTO facts VALUES (?, ?)", [name, part]) for part in (1, 2)]
        update = f"UPDATE victim_{cell.key} SET uses = uses + 1, note = ?, size = ?"
        victim = (f"{update} WHERE SLEEP(?) = 0", self._values(name, is_refused))
        operations = (
            {"type": "execute", "statement": statement, "parameters": values}
            for statement, values in ordered(facts, victim, cell.position)
        )
        await coordinated(service, name, f"my_{cell.key}", operations)

    def _values(self, name: str, is_refused: bool) -> list[Any]:
        if not is_refused:
            return [name, 1, 0]
        note = {"constraint": "refused", "full disk": LONG}.get(self.way, name)
        size = "many" if self.way == "type error" else 1
        return [note, size, 30 if self.way == "statement timeout" else 0]

    # ---- refusing -----------------------------------------------------------------------------

    @contextlib.asynccontextmanager
    async def refusing(self) -> AsyncIterator[None]:
        causes: dict[str, Callable[[], contextlib.AbstractAsyncContextManager[None]]] = {
            "missing column": self._migrated,
            "lock timeout": lambda: self._held(1, self._nothing),
            "deadlock": lambda: self._held(2, self._crosses),
            "cancelled query": lambda: self._held(1, self._ends_what_waits("KILL QUERY")),
            "killed connection": lambda: self._held(1, self._ends_what_waits("KILL")),
            "killed idle connection": self._ended,
            "restarted server": lambda: self._held(1, self._restarts),
            "too many connections": self._crowded,
        }
        async with causes.get(self.way, contextlib.nullcontext)():
            yield

    def _victims(self) -> list[str]:
        return [f"victim_{cell.key}" for cell in self.cells]

    @contextlib.asynccontextmanager
    async def _migrated(self) -> AsyncIterator[None]:
        for name in self._victims():
            await self._run(f"ALTER TABLE {name} DROP COLUMN size")
        yield
        for name in self._victims():
            await self._run(f"ALTER TABLE {name} ADD COLUMN size int")

    @contextlib.asynccontextmanager
    async def _held(self, row: int, act: Callable[[Any], Awaitable[None]]) -> AsyncIterator[None]:
        """Hold that row of each victim, and act while their statements wait for it."""
        holder = self._connected()
        await self._run("BEGIN", holder)
        # The deadlock victim is the transaction that changed less.
        weight = " UNION ".join(f"SELECT 'weight', {number}" for number in range(100))
        await self._run(f"INSERT INTO facts {weight}", holder)
        for name in self._victims():
            await self._run(f"UPDATE {name} SET size = size + 1 WHERE number = {row}", holder)
        acting = asyncio.ensure_future(act(holder))
        yield
        acting.cancel()
        with contextlib.suppress(asyncio.CancelledError, pymysql.Error):
            await acting
        with contextlib.suppress(pymysql.Error):
            await self._run("ROLLBACK", holder)
            holder.close()

    async def _nothing(self, _: Any) -> None:
        """Let them wait until they time out."""

    async def _waiting(self) -> list[int]:
        select = "SELECT id FROM information_schema.processlist"
        return [row[0] for row in await self._run(f"{select} WHERE {_WAITS}")]

    async def _all_wait(self) -> None:
        while len(await self._waiting()) < len(self.cells):
            await asyncio.sleep(0.02)

    async def _crosses(self, holder: Any) -> None:
        await self._all_wait()
        for name in self._victims():
            await self._run(f"UPDATE {name} SET size = size + 1 WHERE number = 1", holder)

    def _ends_what_waits(self, how: str) -> Callable[[Any], Awaitable[None]]:
        async def ends(_: Any) -> None:
            while True:
                for number in await self._waiting():
                    with contextlib.suppress(pymysql.OperationalError):  # it has already exited
                        await self._run(f"{how} {number}")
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
        def restart() -> None:
            self._server.query("", "SHUTDOWN")
            self._server.kill()
            self._server.start()
            self._admin = self._connected()

        await asyncio.to_thread(restart)

    async def _end_all(self) -> None:
        select = "SELECT id FROM information_schema.processlist WHERE user = 'shop'"
        for (number,) in await self._run(select):
            with contextlib.suppress(pymysql.OperationalError):  # it has already exited
                await self._run(f"KILL {number}")

    @contextlib.asynccontextmanager
    async def _ended(self) -> AsyncIterator[None]:
        await self._end_all()
        yield

    @contextlib.asynccontextmanager
    async def _crowded(self) -> AsyncIterator[None]:
        await self._run("ALTER USER shop WITH MAX_USER_CONNECTIONS 1")
        await self._end_all()
        while True:
            try:
                guest = await asyncio.to_thread(self._connected, "shop")
                break
            except pymysql.OperationalError:  # a killed session has not exited yet
                await asyncio.sleep(0.02)
        yield
        guest.close()
        await self._run("ALTER USER shop WITH MAX_USER_CONNECTIONS 0")

    # ---- inspection ---------------------------------------------------------------------------

    async def shown(self) -> dict[Cell, Shown]:
        facts = dict(await self._run("SELECT name, count(*) FROM facts GROUP BY name"))
        found = {}
        for cell in self.cells:
            query = f"SELECT uses, note FROM victim_{cell.key} ORDER BY number"
            (uses, note), (others, _) = await self._run(query)
            assert uses == others, "half of a statement"
            mine = {name: count for name, count in facts.items() if name.startswith(f"{cell.key}-")}
            found[cell] = Shown(mine, note or None, uses)
        return found

    async def left(self) -> list[str]:
        prepared = await self._run("XA RECOVER FORMAT='SQL'")
        opened = await self._run(
            "SELECT trx_mysql_thread_id, trx_state, trx_query FROM information_schema.innodb_trx"
        )
        return [
            *(f"prepared: {row[3]}" for row in prepared),
            *(f"open: {row}" for row in opened),
        ]
