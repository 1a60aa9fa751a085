"""The stores of one run, the change that every transaction makes, and what the stores show of it.

This module makes no assertions. Invariant: a transaction's fact has the same name in every store,
so atomicity can be checked by comparing sets.
"""

from __future__ import annotations

import os
import sqlite3
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from crash.index import ArmedIndex, BlindIndex, ExclusiveIndex, HastyIndex, RefusingIndex
from crash.shared import SharedIndex
from servers.redis_server import ask
from unanimity import (
    CoordinationRequest,
    CoordinationService,
    CoordinationType,
    PostgresLockManager,
)
from unanimity.stores import FileStore, MySqlStore, PostgresStore, RedisStore, SqliteStore

STORES = ("rows", "files", "postgres", "mysql", "redis", "index")
INDEXES: dict[str, Callable[[Path], Any]] = {
    "index": ArmedIndex,
    "blind": BlindIndex,
    "hasty": HastyIndex,
    "exclusive": ExclusiveIndex,
    "refusing": RefusingIndex,
    "shared": SharedIndex,
}
ABSENT = os.environ.get("UNANIMITY_TEST_ABSENT", "").split()
"""The stores on servers that do not take part."""
REDIS = "" if "redis" in ABSENT else os.environ.get("UNANIMITY_TEST_REDIS", "")
MYSQL = "" if "mysql" in ABSENT else os.environ.get("UNANIMITY_TEST_MYSQL", "")
"""The URL of a Redis and of a MariaDB database; without one there is no such store."""
IN_POSTGRES = os.environ.get("UNANIMITY_TEST_JOURNAL") == "postgres"
TIMEOUTS = {"prepare_phase_timeout_seconds": 20, "commit_phase_timeout_seconds": 20}


@dataclass(frozen=True)
class World:
    """One run's folder, its table in the databases of servers, and which Python store it has."""

    folder: Path
    dsn: str
    table: str
    index: str = "index"
    level: str = "session"
    """The consistency level; for "strong", locks come from the same PostgreSQL database."""

    @classmethod
    def from_arguments(cls, arguments: list[str]) -> World:
        """Parse the output of `arguments()`."""
        folder, dsn, table, index, level = arguments
        return cls(Path(folder), dsn, table, index, level)

    def arguments(self) -> list[str]:
        """For the command line of a child."""
        return [str(self.folder), self.dsn, self.table, self.index, self.level]

    @property
    def acknowledged(self) -> Path:
        """The file in which a child logs its results."""
        return self.folder / "acknowledged"

    @property
    def journal(self) -> str:
        """The journal shared by all processes of this run; the environment selects its location."""
        return self.dsn if IN_POSTGRES else str(self.folder / "journal.db")

    def make(self) -> None:
        """Create the folder and the SQLite table; the test creates the tables on servers."""
        self.folder.mkdir(parents=True)
        with sqlite3.connect(self.folder / "rows.db") as connection:
            connection.execute("CREATE TABLE facts (name TEXT PRIMARY KEY)")
        connection.close()

    @property
    def names(self) -> list[str]:
        """The names of the stores."""
        absent = {name for name, url in (("redis", REDIS), ("mysql", MYSQL)) if not url}
        return [name for name in STORES if name not in {*absent, *ABSENT}]

    def stores(self) -> dict[str, Any]:
        """Open them."""
        made: dict[str, Any] = {
            "rows": SqliteStore(self.folder / "rows.db"),
            "files": FileStore(self.folder / "files"),
            "index": INDEXES[self.index](self.folder / "index.log"),
        }
        if "postgres" in self.names:
            made["postgres"] = PostgresStore(self.dsn, max_connections=4)
        if REDIS:
            # The table's name separates its keys from those of other runs.
            made["redis"] = RedisStore(REDIS, prefix=f"{self.table}:")
        if MYSQL:
            made["mysql"] = MySqlStore(MYSQL, max_connections=4)
        return made

    @asynccontextmanager
    async def lock_manager(self) -> AsyncIterator[PostgresLockManager | None]:
        """If the run takes locks, create a manager that quickly expires dead sessions."""
        if self.level != "strong":
            yield None
            return
        # Only a process that will be killed has a short session. A query may take half of it.
        session_ms = 3_000 if "UNANIMITY_CRASH_AT" in os.environ else 30_000
        async with PostgresLockManager(self.dsn, session_timeout_ms=session_ms) as manager:
            yield manager

    def service(self, stores: dict[str, Any], **more: Any) -> CoordinationService:
        """Make a service on the journal."""
        # Recovery needs no values, so most runs omit the larger file's value from the journal.
        omits = {} if self.level == "strong" else {"journal_values_max_bytes": 256}
        # Only markers that are not kept are removed soon enough to be a crash point.
        forgets = "store_forg" in os.environ.get("UNANIMITY_CRASH_AT", "")
        retention = {"retention": {"marker_days": 0}} if forgets else {}
        more.setdefault("config", {"timeouts": TIMEOUTS, **omits, **retention})
        return CoordinationService(stores, journal=self.journal, **more)

    def request(self, name: str, refuser: str = "") -> CoordinationRequest:
        """Add the fact `name` to every store; `refuser` votes ABORT."""
        operations: list[dict[str, Any]] = [
            {
                "store": "rows",
                "type": "execute",
                "statement": "INSERT INTO facts VALUES (?)",
                "parameters": [name],
                "expect_rows": 2 if refuser == "rows" else 1,
            },
            {"store": "files", "type": "put", "key": f"a/{name}", "value": name},
            {"store": "files", "type": "put", "key": f"b/{name}", "value": name * 100},
            {
                "store": "postgres",
                "type": "execute",
                "statement": f"INSERT INTO {self.table} VALUES ($1)",
                "parameters": [name],
                "expect_rows": 2 if refuser == "postgres" else 1,
            },
            {"store": "index", "type": "index", "key": name, "entry": {"words": [name]}},
        ]
        if REDIS:
            operations.append({"store": "redis", "type": "put", "key": name, "value": name})
        if MYSQL:
            statement = f"INSERT INTO {self.table} VALUES (?)"
            insert = {"type": "execute", "statement": statement, "parameters": [name]}
            operations.append({"store": "mysql", **insert, "expect_rows": 1})
        if refuser == "files":
            operations.append({"store": "files", "type": "check", "key": "missing", "exists": True})
        if refuser == "index":
            operations.append({"store": "index", "type": "refuse"})
        if self.level == "strong":
            # All transactions need this lock, so one of them is always waiting.
            operations[0]["resource"] = "facts"
        operations = [it for it in operations if it["store"] not in ABSENT]
        kind = CoordinationType.TWO_PHASE_COMMIT
        return CoordinationRequest(name, kind, self.names, operations, 60, self.level)

    async def facts(self, stores: dict[str, Any]) -> dict[str, list[str]]:
        """Return each store's contents; the two files of a fact are counted separately."""
        rows = await stores["rows"].fetch("SELECT name FROM facts")
        shown = {
            "rows": sorted(row["name"] for row in rows),
            "files a": _names(self.folder / "files" / "a"),
            "files b": _names(self.folder / "files" / "b"),
            "index": sorted(stores["index"].entries()),
        }
        if REDIS:
            keys = ask(REDIS, "KEYS", f"{self.table}:*")
            shown["redis"] = sorted(key.removeprefix(f"{self.table}:") for key in keys)
        for name in {"postgres", "mysql"}.intersection(self.names):
            table = await stores[name].fetch(f"SELECT name FROM {self.table}")
            shown[name] = sorted(row["name"] for row in table)
        return shown

    def leftovers(self) -> list[str]:
        """Staged work on the disk, once every store is closed."""
        found = [str(path) for path in self.folder.glob("files/.unanimity/*/*/staged/*")]
        with sqlite3.connect(self.folder / "rows.db") as connection:
            staged = connection.execute("SELECT transaction_id FROM unanimity_staged").fetchall()
        connection.close()
        found += [f"rows: {name}" for (name,) in staged]
        if REDIS:
            held = ask(REDIS, "HKEYS", "unanimity:held")
            found += [f"redis: {key}" for key in held if key.startswith(f"{self.table}:")]
        return found + self._held_in_journal()

    async def locks(self, stores: dict[str, Any]) -> list[str]:
        """Return the holders and waiters of locks, including those whose session has expired."""
        if self.level != "strong":
            return []
        statement = (
            "SELECT lock_id AS name FROM distributed_locks "
            "UNION ALL SELECT wait_id FROM lock_wait_queue"
        )
        return [row["name"] for row in await stores["postgres"].fetch(statement)]

    def _held_in_journal(self) -> list[str]:
        if IN_POSTGRES:  # it keeps no locks: the lock manager's tables replace it
            return []
        with sqlite3.connect(self.journal) as connection:
            rows = connection.execute("SELECT lock_id FROM distributed_locks").fetchall()
        connection.close()
        return [f"the journal: {name}" for (name,) in rows]


def _names(folder: Path) -> list[str]:
    return sorted(path.name for path in folder.iterdir()) if folder.is_dir() else []
