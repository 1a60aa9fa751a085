"""A common interface to sqlite3, psycopg, asyncpg and SQLAlchemy connections, for `barrier`.

It runs the barrier's queries in the caller's open transaction. Invariant: this module never begins,
commits or rolls back a transaction, and never imports a driver.
"""

from __future__ import annotations

from collections.abc import Generator
from dataclasses import dataclass
from typing import Any, TypeVar

from ..._exceptions import InvalidUse
from .quirks import (
    begins_with_write,
    class_names,
    decoded,
    default_bind,
    inspect_aiosqlite,
    paramstyle_of,
    synchronized,
    text_for_cursor,
    text_for_driver,
    tuple_cursor,
)

_Answer = TypeVar("_Answer")

_NONE_OPEN = (
    "no transaction is open on this connection; begin a transaction before entering the barrier, "
    "so that the step is recorded atomically with your changes"
)


@dataclass(frozen=True)
class Query:
    """A statement with `?` placeholders. Its result is either its rows or its row count."""

    text: str
    parameters: tuple[object, ...] = ()
    reads: bool = False


class Driver:
    """Wraps a connection of a specific driver. `check` raises if it is unusable."""

    is_postgres = False
    is_async = False

    def __init__(self, connection: Any) -> None:
        self._connection = connection
        self.connection_id = id(connection)

    def check(self, is_async: bool) -> None:
        """Raise if `with` and `async with` are mixed up, or if no transaction is open."""
        if is_async != self.is_async:
            right, problem = ("async with", "with") if self.is_async else ("with", "async with")
            name = type(self._connection).__qualname__
            raise TypeError(f"{name} requires '{right} barrier(...)', not '{problem}'")
        self._require_transaction()

    def _require_transaction(self) -> None:
        if not self._has_transaction():
            raise InvalidUse(_NONE_OPEN)

    def drive(self, queries: Generator[Query, Any, _Answer]) -> _Answer:
        """Run the queries in order."""
        answer: Any = None
        while True:
            try:
                query = queries.send(answer)
            except StopIteration as end:
                result: _Answer = end.value
                return result
            answer = self._run(query)

    async def drive_async(self, queries: Generator[Query, Any, _Answer]) -> _Answer:
        """Run the queries in order."""
        answer: Any = None
        while True:
            try:
                query = queries.send(answer)
            except StopIteration as end:
                result: _Answer = end.value
                return result
            answer = await self._run_async(query)

    def _has_transaction(self) -> bool:
        raise NotImplementedError

    def _run(self, query: Query) -> Any:
        raise NotImplementedError

    async def _run_async(self, query: Query) -> Any:
        raise NotImplementedError


def _has_sqlite_transaction(connection: Any) -> bool:
    return connection.in_transaction or begins_with_write(connection)


class _Sqlite(Driver):
    def _has_transaction(self) -> bool:
        return _has_sqlite_transaction(self._connection)

    def _run(self, query: Query) -> Any:
        cursor = self._connection.cursor()
        cursor.row_factory = None
        cursor.execute(query.text, query.parameters)
        return list(map(decoded, cursor)) if query.reads else cursor.rowcount


class _Psycopg(Driver):
    is_postgres = True

    def __init__(self, connection: Any) -> None:
        super().__init__(connection)
        self.is_async = hasattr(type(connection), "__aenter__")

    def _has_transaction(self) -> bool:
        # 0 means idle. Without autocommit, psycopg begins a transaction on the first statement.
        return self._connection.info.transaction_status != 0 or not self._connection.autocommit

    def _run(self, query: Query) -> Any:
        cursor = tuple_cursor(self._connection)
        with synchronized(self._connection):
            cursor.execute(text_for_cursor(query.text, cursor), query.parameters or None)
        # A busy pipeline hides autocommit until after the first statement, which is harmless.
        self._require_transaction()
        return cursor.fetchall() if query.reads else cursor.rowcount

    async def _run_async(self, query: Query) -> Any:
        cursor = tuple_cursor(self._connection)
        async with synchronized(self._connection):
            await cursor.execute(text_for_cursor(query.text, cursor), query.parameters or None)
        self._require_transaction()
        return await cursor.fetchall() if query.reads else cursor.rowcount


class _Asyncpg(Driver):
    is_postgres = True
    is_async = True

    def _has_transaction(self) -> bool:
        return bool(self._connection.is_in_transaction())

    async def _run_async(self, query: Query) -> Any:
        text = text_for_driver(query.text, "numeric_dollar")
        if query.reads:
            return await self._connection.fetch(text, *query.parameters)
        status = await self._connection.execute(text, *query.parameters)
        # The status is, for example, "INSERT 0 1". A CREATE has no row count.
        last = status.rpartition(" ")[2]
        return int(last) if last.isdigit() else 0


class _AsyncSqlAlchemy(Driver):
    """An async session or connection, which begins a transaction with its first statement."""

    is_async = True

    def __init__(self, connection: Any, is_session: bool) -> None:
        super().__init__(connection)
        self._is_session = is_session
        self._dialect = (default_bind(connection) if is_session else connection).dialect
        if self._dialect.name not in ("postgresql", "sqlite"):
            raise TypeError(f"barrier() does not support connections to {self._dialect.name}")
        self.is_postgres = self._dialect.name == "postgresql"

    def _has_transaction(self) -> bool:
        return self._is_session or self._connection.in_transaction()

    async def _run_async(self, query: Query) -> Any:
        core = await self._connection.connection() if self._is_session else self._connection
        text = text_for_driver(query.text, paramstyle_of(self._dialect))
        answer = await core.exec_driver_sql(text, query.parameters or None)
        # Detect autocommit. This is possible only after the first statement, which is harmless.
        driver = core.sync_connection.connection.driver_connection
        if self.is_postgres:
            driver_of(driver)._require_transaction()
        elif not await inspect_aiosqlite(driver, _has_sqlite_transaction):
            raise InvalidUse(_NONE_OPEN)
        return list(map(decoded, answer)) if query.reads else answer.rowcount


def _of_sqlalchemy(connection: Any, names: set[str]) -> Any:
    """Return the driver connection behind a synchronous SQLAlchemy session or connection."""
    if "Session" in names:
        # This begins a transaction, unless one is already open.
        connection = connection.connection(bind_arguments={"bind": default_bind(connection)})
    elif not connection.in_transaction():
        raise InvalidUse(_NONE_OPEN)
    return connection.connection.driver_connection


def driver_of(connection: Any) -> Driver:
    """Return the driver for a connection, a session, or a cursor."""
    names = class_names(connection, "sqlalchemy")
    if not names.isdisjoint({"scoped_session", "async_scoped_session"}):
        return driver_of(connection.registry())
    if not names.isdisjoint({"AsyncSession", "AsyncConnection"}):
        return _AsyncSqlAlchemy(connection, "AsyncSession" in names)
    if not names.isdisjoint({"Session", "Connection"}):
        connection = _of_sqlalchemy(connection, names)
    if hasattr(connection, "is_in_transaction") and hasattr(connection, "fetch"):
        return _Asyncpg(connection)
    for one in (connection, getattr(connection, "connection", None)):
        if hasattr(one, "in_transaction") and hasattr(one, "isolation_level"):
            if hasattr(type(one), "__aenter__"):
                break
            return _Sqlite(one)
        if hasattr(getattr(one, "info", None), "transaction_status"):
            return _Psycopg(one)
    raise TypeError(
        "barrier() does not support "
        f"{type(connection).__module__}.{type(connection).__qualname__}; pass a sqlite3, psycopg "
        "or psycopg2 connection or cursor, an asyncpg connection, or a SQLAlchemy session or "
        "connection"
    )
