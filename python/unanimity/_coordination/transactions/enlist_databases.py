"""Writes the decision row in an open PostgreSQL or SQLite transaction, for `enlist`.

Invariants: the row is written in the enlisted transaction or not at all; everything committed with
it is durable; the tables used are the ones that the engine's store created.
"""

from __future__ import annotations

import asyncio
import os
import time
from datetime import datetime, timezone
from typing import Any, Protocol
from weakref import WeakKeyDictionary

from ..._exceptions import ConfigError, InvalidUse, StoreError
from ..._runtime.cleanup import run_to_completion
from ..._stores.drivers.connections import OpenConnection, check_not_in_autocommit, sqlstate_of
from ...stores import PostgresStore, SqliteStore

_ENDED = (
    "the enlisted transaction has already been committed or rolled back; remove the commit(), "
    "rollback(), executescript() or `with connection:` from your code, because the service ends "
    "the transaction; a session must also stay open until then"
)


_OTHER_TABLE = (
    "the connection cannot see the table unanimity_decisions of the store '{}'; enlist a "
    "connection to the store's database, with the same search_path"
)


class CommittedBefore(Exception):
    """The id has a COMMIT row. The connection's transaction is still usable."""


async def _raise_if_decided(connection: OpenConnection, row: Any) -> None:
    found = await connection.row(f"SELECT decision {_OWN_ROW}", *row[:2])
    if found == ("COMMIT",):
        raise CommittedBefore
    if found is not None:
        raise StoreError("this coordination is already aborted by a row in unanimity_decisions")


class Database(Protocol):
    """The database-specific part of enlisting a connection."""

    name: str
    store: type[Any]
    or_default: str
    """An error message fragment for databases whose stores accept connections by default."""

    async def locate(self, store: Any) -> None:
        """Find the schema of the store's table."""
        return

    async def begin(
        self, connection: OpenConnection, store: Any, *, may_repeat: bool
    ) -> tuple[object, bool, int | None]:
        """Adopt or begin a transaction that can decide for the store.

        Returns a value that uniquely identifies the transaction and, if the request `may_repeat` an
        earlier one, whether the transaction has already written something. The third value is its
        number in PostgreSQL, unless that would cost a round trip.
        """

    async def write(self, connection: OpenConnection, transaction: object, row: Any) -> None:
        """Write the decision row: cluster, coordination, store, and the read-only stores."""

    async def delete(self, connection: OpenConnection, row: Any) -> None:
        """Delete the COMMIT row because of which `write` has raised `CommittedBefore`."""
        await connection.row(f"DELETE {_OWN_ROW} AND decision = 'COMMIT' RETURNING 1", *row[:2])

    async def check_open(self, connection: OpenConnection, transaction: object) -> None:
        """Raise InvalidUse if the transaction has been committed or rolled back."""

    async def restore(self, connection: OpenConnection) -> None:
        """Restore the connection's settings after the transaction."""
        return

    def is_settled(self, error: BaseException, connection: OpenConnection) -> bool:
        """Whether a commit that raised this error can no longer take effect, unless it already has.

        The error may come from the user's code that ran after a successful commit.
        """

    async def has_committed(self, store: Any, cluster: str, coordination: str) -> bool:
        """Whether the store's database has a COMMIT row for the coordination."""
        return bool(await store.fetch(_SELECT_COMMIT, [cluster, coordination]))


_TABLE = "CAST(CAST(to_regclass('unanimity_decisions') AS oid) AS text)"
_TABLE_LOCATION = (
    f"{_TABLE}, "
    "(SELECT CAST(oid AS text) FROM pg_database WHERE datname = current_database()), "
    "(SELECT CAST(system_identifier AS text) FROM pg_control_system())"
)
# A backend process never starts two transactions with the same timestamp.
_TRANSACTION_KEY = (
    "CAST(pg_backend_pid() AS text) || '/' || "
    "CAST(CAST(extract(epoch FROM now()) * 1000000 AS bigint) AS text)"
)
_TRANSACTION = (
    f"{_TRANSACTION_KEY}, txid_current_if_assigned() IS NOT NULL, "
    "CASE WHEN NOT pg_is_in_recovery() THEN txid_current() END"
)
_SELECT_TRANSACTION = f"SELECT {_TRANSACTION}, {_TABLE_LOCATION}"
# The database and server of a connection never change, so they are not queried again.
_SELECT_TRANSACTION_SHORT = f"SELECT {_TRANSACTION}, {_TABLE}"
# Inserts nothing if the transaction or the table is not the expected one, or the id has a row.
_ROW = (
    "WITH durable AS (SELECT CASE WHEN current_setting('synchronous_commit') = 'off' "
    "THEN set_config('synchronous_commit', 'on', true) END) "
    "INSERT INTO unanimity_decisions (cluster_id, coordination_id, decision, store_name, read_only)"
    " SELECT CAST(? AS text), CAST(? AS text), 'COMMIT', CAST(? AS text), CAST(? AS text) "
    "FROM durable WHERE {} = CAST(? AS text) ON CONFLICT DO NOTHING RETURNING 1"
)
_ROW_OF_TRANSACTION, _ROW_OF_TABLE = _ROW.format(_TRANSACTION_KEY), _ROW.format(_TABLE)
_OWN_ROW = (
    "FROM unanimity_decisions "
    "WHERE cluster_id = CAST(? AS text) AND coordination_id = CAST(? AS text)"
)
_UNDEFINED_TABLE = "42P01"
# The server's responses to a deferred constraint or trigger, and to a serialization failure.
_ROLLED_BACK = ("23", "P0", "40")
_SELECT_COMMIT = (
    "SELECT 1 AS found FROM unanimity_decisions "
    "WHERE cluster_id = $1 AND coordination_id = $2 AND decision = 'COMMIT'"
)


class _Postgres(Database):
    name = "PostgreSQL"
    store: type[Any] = PostgresStore
    or_default = " or omitted"

    def __init__(self) -> None:
        # The location of each store's table. Refreshed if a connection sees a different one.
        self._locations: WeakKeyDictionary[PostgresStore, list[Any]] = WeakKeyDictionary()
        # The location as seen by each driver connection, so that it is queried only once.
        self._seen: WeakKeyDictionary[Any, list[Any]] = WeakKeyDictionary()

    async def _location_of(self, store: PostgresStore, *, refresh: bool = False) -> list[Any]:
        if refresh or store not in self._locations:
            (row,) = await store.fetch(f"SELECT {_TABLE_LOCATION}")
            self._locations[store] = list(row.values())
        return self._locations[store]

    async def locate(self, store: Any) -> None:
        await self._location_of(store)

    async def begin(
        self, connection: OpenConnection, store: Any, *, may_repeat: bool
    ) -> tuple[object, bool, int | None]:
        location = await self._location_of(store)
        await connection.begin()
        transaction = connection.transaction()
        is_clean = not (connection.was_open and may_repeat)
        is_known = self._seen.get(_raw_connection(connection)) == location
        if transaction and is_clean and is_known:
            # Everything is already known, so skip the round trip.
            return transaction, False, None
        found = await connection.opening_row(
            _SELECT_TRANSACTION_SHORT if is_known else _SELECT_TRANSACTION
        )
        assert found is not None
        check_not_in_autocommit(connection)
        transaction_key, had_written, xid, *connected = found
        if is_known:
            connected += location[1:]
        if connected != location:
            location = await self._location_of(store, refresh=True)
        if location[0] is None:
            raise ConfigError(
                f"the store '{store.store_name}' has no table unanimity_decisions, where an "
                "enlisted connection records the decision; grant CREATE on the first schema in "
                "the search_path to the user in the dsn, and restart the service"
            )
        if connected != location:
            raise ConfigError(_OTHER_TABLE.format(store.store_name))
        self._seen[_raw_connection(connection)] = connected
        return transaction or transaction_key, had_written, xid

    async def write(self, connection: OpenConnection, transaction: object, row: Any) -> None:
        if isinstance(transaction, str):
            if await connection.row(_ROW_OF_TRANSACTION, *row, transaction) is None:
                await self.check_open(connection, transaction)
                await _raise_if_decided(connection, row)
                raise InvalidUse(_ENDED)
            return
        await self.check_open(connection, transaction)
        table = self._seen[_raw_connection(connection)][0]
        try:
            is_there = await connection.row(_ROW_OF_TABLE, *row, table) is not None
            if not is_there and await connection.row(f"SELECT {_TABLE}") == (table,):
                await _raise_if_decided(connection, row)
        except Exception as error:
            if sqlstate_of(error) != _UNDEFINED_TABLE:
                raise
            is_there = False
        if not is_there:
            raise ConfigError(_OTHER_TABLE.format(row[2]))

    async def check_open(self, connection: OpenConnection, transaction: object) -> None:
        if isinstance(transaction, str):
            if await connection.row(f"SELECT {_TRANSACTION_KEY}") != (transaction,):
                raise InvalidUse(_ENDED)
            return
        await connection.resolve()
        is_same = connection.transaction() is transaction
        if is_same and not connection.is_in_transaction():
            # Either no statement has started it yet, or one ended it without the driver noticing.
            await connection.row("SELECT 1")
            is_same = bool(connection.is_in_transaction())
        if not is_same:
            raise InvalidUse(_ENDED)

    def is_settled(self, error: BaseException, connection: OpenConnection) -> bool:
        return (sqlstate_of(error) or "")[:2] in _ROLLED_BACK


def _raw_connection(connection: OpenConnection) -> Any:
    """Return the underlying driver connection. An asyncpg pool hands out proxies."""
    driver = connection.driver()
    return getattr(driver, "_con", driver)


_SAVEPOINT = "unanimity_enlisted"
_EMPTY_WRITE = "DELETE FROM unanimity_decisions WHERE 0"
_SQLITE_ROW = (
    "INSERT INTO unanimity_decisions (cluster_id, coordination_id, decision, store_name, "
    "read_only, decided_at) VALUES (?, ?, 'COMMIT', ?, ?, ?)"
)
# At this level or higher, a commit is on disk when it returns.
_FULL = 2


class _Sqlite(Database):
    name = "SQLite"
    store: type[Any] = SqliteStore
    or_default = ""

    def __init__(self) -> None:
        # The original `PRAGMA synchronous` of each connection whose level was raised.
        self._original_levels: WeakKeyDictionary[OpenConnection, int] = WeakKeyDictionary()

    async def begin(
        self, connection: OpenConnection, store: Any, *, may_repeat: bool
    ) -> tuple[object, bool, int | None]:
        await connection.begin()
        await connection.check_can_commit()
        was_open = bool(connection.is_in_transaction())
        await self._check_file(connection, store)
        await self._make_durable(connection, was_open)
        await self._lock(connection, _EMPTY_WRITE if was_open else "BEGIN IMMEDIATE")
        # The savepoint disappears if the caller ends the transaction, which `write` detects.
        await connection.row(f"SAVEPOINT {_SAVEPOINT}")
        return f"sqlite/{id(connection.driver())}", was_open, None

    async def _check_file(self, connection: OpenConnection, store: Any) -> None:
        # The first row is `main`. A SELECT would start a snapshot, which another writer's commit
        # would make unusable for writes.
        found = await connection.row("PRAGMA database_list")
        file = found[2] if found else ""
        if not file or not os.path.samefile(file, store._path):  # noqa: PTH121
            raise ConfigError(
                f"the connection uses {file or 'an in-memory database'}, but the store "
                f"'{store.store_name}' uses {store._path}; enlist a connection to the same file"
            )

    async def _make_durable(self, connection: OpenConnection, was_open: bool) -> None:
        (level,) = await connection.row("PRAGMA synchronous") or (_FULL,)
        if level >= _FULL:
            return
        if was_open:
            raise InvalidUse(
                "this connection has PRAGMA synchronous below FULL, so a power failure could "
                "lose its commit; set the pragma to FULL, or enlist the connection before the "
                "first write"
            )
        self._original_levels[connection] = level
        await connection.row(f"PRAGMA synchronous = {_FULL}")

    async def _lock(self, connection: OpenConnection, statement: str) -> None:
        """Run a statement that takes the write lock, waiting for the lock if necessary.

        This polls instead of using SQLite's busy timeout, which would block the event loop. The
        lock holder may need that loop to make progress.
        """
        (patience,) = await connection.row("PRAGMA busy_timeout") or (0,)
        until = time.monotonic() + patience / 1000
        await connection.row("PRAGMA busy_timeout = 0")
        try:
            while True:
                try:
                    await connection.row(statement)
                    return
                except Exception as error:
                    code = getattr(getattr(error, "orig", error), "sqlite_errorname", None)
                    is_stale = code == "SQLITE_BUSY_SNAPSHOT"
                    if is_stale or "locked" not in str(error) or time.monotonic() > until:
                        raise
                await asyncio.sleep(0.005)
        finally:
            await run_to_completion(connection.row(f"PRAGMA busy_timeout = {patience}"))

    async def check_open(self, connection: OpenConnection, transaction: object) -> None:
        await self._release(connection)
        await connection.row(f"SAVEPOINT {_SAVEPOINT}")

    async def _release(self, connection: OpenConnection) -> None:
        try:
            await connection.row(f"RELEASE {_SAVEPOINT}")
        except Exception as error:
            if "no such savepoint" not in str(error):
                raise
            raise InvalidUse(_ENDED) from error

    async def write(self, connection: OpenConnection, transaction: object, row: Any) -> None:
        await self._release(connection)
        now = datetime.now(timezone.utc).isoformat(timespec="milliseconds")
        try:
            await connection.row(_SQLITE_ROW, *row, now)
        except Exception:
            await _raise_if_decided(connection, row)
            raise
        # The write lock prevents other prepares, so a prepared row belongs to a dead process.
        staged = await connection.row("SELECT transaction_id, cluster_id FROM unanimity_staged")
        if staged is not None:
            raise StoreError(
                f"the transaction '{staged[0]}' of the journal {staged[1]} is prepared in this "
                "file, but its process has exited; start a service with that journal to finish "
                "the transaction"
            )

    async def delete(self, connection: OpenConnection, row: Any) -> None:
        await connection.row(f"SAVEPOINT {_SAVEPOINT}")
        # Older versions of SQLite have no RETURNING.
        await connection.row(f"DELETE {_OWN_ROW} AND decision = 'COMMIT'", *row[:2])

    async def restore(self, connection: OpenConnection) -> None:
        level = self._original_levels.pop(connection, None)
        if level is not None:
            await connection.row(f"PRAGMA synchronous = {level}")

    def is_settled(self, error: BaseException, connection: OpenConnection) -> bool:
        # Either the failed commit left the transaction open, or another one has begun since.
        return bool(connection.is_in_transaction())


_POSTGRES, _SQLITE = _Postgres(), _Sqlite()


def database_of(connection: OpenConnection) -> Database:
    """Return the database adapter for a connection. Raises TypeError if it is unsupported."""
    kind = connection.dialect
    if kind == "sqlite":
        return _SQLITE
    if kind == "postgresql":
        return _POSTGRES
    raise TypeError(
        f"enlist() does not support connections to {kind!r} databases; pass the statements to "
        "the store with add() instead, so that they commit with the rest of the transaction"
    )
