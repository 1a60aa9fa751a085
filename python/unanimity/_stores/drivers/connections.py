"""A common interface to database driver connections, for `enlist` and the outbox.

Synchronous connections are used from threads. Invariants: this module never imports a driver; a
call that has started is always awaited to completion, and only `disconnect` can interrupt it.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
import os
import socket
import sys
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any, cast

from ..._base.extras import unsupported
from ..._exceptions import InvalidUse
from ..._runtime import bridge
from ..._runtime.cleanup import run_to_completion
from ..._runtime.loop_thread import waiting_thread
from .quirks import (
    begins_with_write,
    class_names,
    default_bind,
    ignores_commit,
    inspect_aiosqlite,
    is_pipelined,
    is_writing,
    paramstyle_of,
    text_for_cursor,
    text_for_driver,
    tuple_cursor,
)
from .session_locks import lock_changed_rows

_SUPPORTED = (
    "pass an asyncpg, psycopg, psycopg2, sqlite3 or aiosqlite connection, or a SQLAlchemy "
    "Connection or Session (sync or async)"
)
_SUPPORTED_BY_OUTBOX = (
    "; PyMySQL, mysqlclient, mysql.connector, aiomysql and asyncmy connections also work, as do "
    "Django connections in synchronous code"
)
_OPEN = (
    "a transaction is already open on this connection, and {block} will end that transaction; "
    "enlist the connection outside that block, because service.transaction() must begin and "
    "commit the transaction itself"
)
_SEVERAL = (
    "this session has used more than one connection in its transaction, and they cannot commit "
    "atomically; use a separate session for each engine"
)


# SQLAlchemy's dialect names.
_MYSQL = ("mysql", "mariadb")
# Driver module prefixes.
_ASYNC_MYSQL = ("aiomysql.", "asyncmy.", "mysql.connector.aio.")
_MYSQL_DRIVERS = ("pymysql.", "MySQLdb.", "mysql.connector.", *_ASYNC_MYSQL)
_NO_SAVEPOINT = 1305

# PostgreSQL's SQLSTATE prefixes for a failed connection, and for a server terminating its sessions.
_CONNECTION_LOST = ("08", "57P")


def sqlstate_of(error: BaseException) -> str | None:
    """Return the PostgreSQL SQLSTATE of an error, whichever driver raised it."""
    for one in (error, getattr(error, "orig", None)):
        # psycopg2 calls it `pgcode`.
        state = getattr(one, "sqlstate", None) or getattr(one, "pgcode", None)
        if isinstance(state, str):
            return state
    return None


def error_number_of(error: BaseException) -> int | None:
    """Return the MySQL error number of an error, whichever driver raised it."""
    for one in (error, getattr(error, "orig", None)):
        # mysql.connector has an `errno` attribute. The other drivers use the first argument.
        for number in (getattr(one, "errno", None), *getattr(one, "args", ())[:1]):
            if isinstance(number, int):
                return number
    return None


class OpenConnection:
    """A connection whose transaction is committed or rolled back by this module after `begin`."""

    is_async = True
    dialect = "postgresql"
    """The SQLAlchemy dialect name of the database."""
    was_open = False
    """Whether the user had already begun the transaction, for example by running a query."""
    has_listeners = False
    """Whether the user's listeners may have run statements in `commit`, before the COMMIT."""

    def __init__(self, connection: Any) -> None:
        """Wrap the connection."""
        self._connection = connection

    def check(self) -> None:
        """Raise if the user's own code will end the transaction, or if autocommit is on."""
        raise NotImplementedError

    async def check_can_commit(self) -> None:
        """Raise if `commit` or `roll_back` would have no effect. Call `resolve` first."""

    async def resolve(self) -> None:
        """Find the current connection of a session."""

    async def begin(self) -> None:
        """Begin a transaction, unless the driver begins one with the first statement."""
        await self.resolve()

    def transaction(self) -> object | None:
        """Return the driver's object for the transaction, or None if the driver has none.

        After the user commits or rolls back, the driver has a different object, or none.
        """
        return None

    def pending_changes(self) -> Counter[object]:
        """Describe the changes that a session has not flushed."""
        return Counter()

    def may_have_written(self) -> bool:
        """Whether there may be uncommitted writes. This sends nothing."""
        return self.is_in_transaction() is not False

    async def has_written(self) -> bool:
        """Ask PostgreSQL or SQLite whether the open transaction has written."""
        if self.dialect == "postgresql":
            return await self.row("SELECT txid_current_if_assigned()") != (None,)
        await self.resolve()
        return self.dialect != "sqlite" or await self._inspect_sqlite(is_writing)

    def flush_here(self) -> None:
        """Like `flush`, in the calling thread."""

    async def flush(self) -> None:
        """Flush a session's pending changes."""

    async def lock_changed_rows(self) -> None:
        """Lock the rows of a session's pending updates and deletes."""

    async def row(self, text: str, *parameters: object) -> Sequence[Any] | None:
        """Run a statement with `?` placeholders, and return its first row."""
        raise NotImplementedError

    async def opening_row(self, query: str) -> Sequence[Any] | None:
        """Like `row`, for a parameterless query that can share a round trip with BEGIN."""
        return await self.row(query)

    async def check_in_transaction(self) -> None:
        """Raise unless a transaction is open, or the first statement will begin one."""
        await self.resolve()
        if not await self._is_transactional():
            raise InvalidUse(
                "no transaction is open on this connection, so the write would be committed "
                "immediately, separately from your changes; begin a transaction first"
            )

    async def _is_transactional(self) -> bool:
        """Whether the next write will be part of a transaction that the user commits."""
        if self.dialect in _MYSQL:
            return await self._has_savepoints()
        if self.is_in_transaction() is not False:
            return True
        if self.dialect == "sqlite":
            return await self._inspect_sqlite(begins_with_write)
        await self.row("SELECT 1")
        return self.is_in_transaction() is not False

    async def _inspect_sqlite(self, predicate: Callable[[Any], bool]) -> bool:
        """Call a function with the sqlite3 connection, in the thread that may use it."""
        driver = self.driver()
        if self.is_async:
            return await inspect_aiosqlite(driver, predicate)
        return bool(await self._do(predicate, driver))

    async def _has_savepoints(self) -> bool:
        """Whether MySQL is in a transaction or will begin one. If not, savepoints do not last."""
        get_autocommit = getattr(self.driver(), "get_autocommit", None)
        if get_autocommit is not None:
            is_on = get_autocommit()
            if not (await is_on if inspect.isawaitable(is_on) else is_on):
                return True
        await self.row("SAVEPOINT unanimity_outbox")
        try:
            await self.row("RELEASE SAVEPOINT unanimity_outbox")
        except Exception as error:
            if error_number_of(error) != _NO_SAVEPOINT:
                raise
            return False
        return True

    def is_in_transaction(self) -> bool | None:
        """Whether a transaction was open after the last statement, or None if that is unknown."""
        driver = self.driver()
        if hasattr(driver, "is_in_transaction"):
            return bool(driver.is_in_transaction())
        if hasattr(driver, "in_transaction"):
            return bool(driver.in_transaction)
        status = getattr(getattr(driver, "info", None), "transaction_status", None)
        # 0 means idle in both psycopg and psycopg2.
        return None if status is None else bool(status != 0)

    def is_lost(self, error: BaseException) -> bool:
        """Whether the error indicates that the connection to the server was lost."""
        return (sqlstate_of(error) or "").startswith(_CONNECTION_LOST) or self._is_closed()

    def _is_closed(self) -> bool:
        driver = self.driver()
        closed = getattr(driver, "is_closed", None) or getattr(driver, "closed", False)
        return bool(closed() if callable(closed) else closed)

    async def commit(self) -> None:
        """Commit."""
        await self._do(self._connection.commit)

    def was_commit_prevented(self) -> bool:
        """Whether `commit` raised before it sent a COMMIT. False if that is unknown."""
        return False

    async def roll_back(self) -> None:
        """Roll back."""
        await self._do(self._connection.rollback)

    async def discard(self) -> None:
        """Close a connection that could not be rolled back."""
        await self._do(self._connection.close)

    def disconnect(self) -> None:
        """Close the socket, so that a blocked call fails immediately."""
        with contextlib.suppress(Exception):
            _disconnect(self.driver())

    def driver(self) -> Any:
        """Return the underlying driver connection."""
        return self._connection

    async def _do(self, method: Callable[..., Any], *arguments: Any) -> Any:
        """Call a method, using a thread if it is synchronous.

        A SQLite connection may be usable only from the thread that created it, which is the thread
        that is waiting for this call. For database servers that thread is left free, so that Ctrl-C
        can interrupt the wait.
        """
        if self.is_async:
            return await method(*arguments)
        waiting = waiting_thread() if self.dialect == "sqlite" else None
        run = bridge.in_thread if waiting is None else waiting.run
        return await run_to_completion(run(method, *arguments))


class _Asyncpg(OpenConnection):
    def check(self) -> None:
        if self._connection.is_in_transaction():
            raise InvalidUse(_OPEN.format(block="the block that began it"))

    async def begin(self) -> None:
        self._transaction = self._connection.transaction()
        await self._transaction.start()

    def transaction(self) -> object | None:
        return cast("object", self._transaction)

    async def row(self, text: str, *parameters: object) -> Sequence[Any] | None:
        text = text_for_driver(text, "numeric_dollar")
        found = await self._connection.fetchrow(text, *parameters)
        return None if found is None else tuple(found)

    async def commit(self) -> None:
        await self._transaction.commit()

    async def roll_back(self) -> None:
        await self._transaction.rollback()

    async def discard(self) -> None:
        # close() would wait for the running query.
        self._connection.terminate()


class _Psycopg(OpenConnection):
    def __init__(self, connection: Any) -> None:
        super().__init__(connection)
        self.is_async = hasattr(type(connection), "__aenter__")

    def check(self) -> None:
        if self._connection.autocommit:
            raise InvalidUse(_autocommit("autocommit=True"))
        # psycopg2 has no such blocks, and psycopg has no public way to detect them.
        blocks = getattr(self._connection, "_num_transactions", None)
        if blocks is None and hasattr(self._connection, "pgconn"):
            raise unsupported("staging", "a connection has no attribute _num_transactions")
        if blocks:
            raise InvalidUse(_OPEN.format(block="its transaction() block"))
        self.was_open = bool(self.is_in_transaction())

    async def _is_transactional(self) -> bool:
        # A pipeline with pending results is busy, even if no transaction is open. Entering a
        # nested pipeline waits for them.
        if not (self._connection.autocommit and is_pipelined(self._connection)):
            return await super()._is_transactional()
        if self.is_async:
            async with self._connection.pipeline():
                return bool(self.is_in_transaction())
        return bool(await self._do(self._is_pipeline_in_transaction))

    def _is_pipeline_in_transaction(self) -> bool:
        with self._connection.pipeline():
            return bool(self.is_in_transaction())

    async def row(self, text: str, *parameters: object) -> Sequence[Any] | None:
        cursor = tuple_cursor(self._connection)
        text = text_for_cursor(text, cursor)
        if self.is_async:
            await cursor.execute(text, parameters or None)
            found = await cursor.fetchone()
        else:
            found = await self._do(_first_row, cursor, text, parameters or None)
        return None if found is None else tuple(found)

    async def opening_row(self, query: str) -> Sequence[Any] | None:
        # psycopg has no public API for sending BEGIN with a query, and psycopg2 cannot do it at
        # all.
        begin = getattr(self._connection, "_get_tx_start_command", None)
        is_known = begin is not None and getattr(self._connection, "_autocommit", None) is False
        if begin is None or not is_known or self.was_open or is_pipelined(self._connection):
            return await self.row(query)
        cursor = tuple_cursor(self._connection)
        # Otherwise the driver would send its own BEGIN and wait for the response.
        self._connection._autocommit = True
        try:
            text = f"{begin().decode()}; {query}"
            await self._do(functools.partial(cursor.execute, text, prepare=False))
        finally:
            self._connection._autocommit = False
        cursor.nextset()
        found = await cursor.fetchone() if self.is_async else cursor.fetchone()
        return None if found is None else tuple(found)


class _Sqlite3(OpenConnection):
    is_async = False
    dialect = "sqlite"
    _needs_loop_thread: bool | None = None
    """Whether the connection must be used from the event loop's thread."""

    def check(self) -> None:
        self.was_open = bool(self._connection.in_transaction)

    async def row(self, text: str, *parameters: object) -> Sequence[Any] | None:
        return cast("Sequence[Any] | None", await self._do(self._row, text, parameters))

    def _row(self, text: str, parameters: tuple[object, ...]) -> Sequence[Any] | None:
        with contextlib.closing(self._connection.cursor()) as cursor:
            # Return tuples, regardless of the connection's row factory.
            cursor.row_factory = None
            cursor.execute(text, parameters)
            return next(iter(cursor.fetchall()), None)

    async def commit(self) -> None:
        if await self._inspect_sqlite(ignores_commit):
            await self.row("COMMIT")
        else:
            await super().commit()

    async def roll_back(self) -> None:
        if not await self._inspect_sqlite(ignores_commit):
            await super().roll_back()
        elif self._connection.in_transaction:
            await self.row("ROLLBACK")

    async def _do(self, method: Callable[..., Any], *arguments: Any) -> Any:
        if waiting_thread() is not None:
            return await super()._do(method, *arguments)
        if self._needs_loop_thread is None:
            self._needs_loop_thread = await self._is_thread_bound()
        return (
            method(*arguments) if self._needs_loop_thread else await super()._do(method, *arguments)
        )

    async def _is_thread_bound(self) -> bool:
        if await super()._do(self._is_usable_here):
            return False
        # Raises if the connection is closed, or belongs to a third thread.
        self._connection.cursor().close()
        return True

    def _is_usable_here(self) -> bool:
        try:
            self._connection.cursor().close()
        except sys.modules["sqlite3"].ProgrammingError:
            return False
        return True


class _Aiosqlite(_Sqlite3):
    is_async = True

    async def row(self, text: str, *parameters: object) -> Sequence[Any] | None:
        cursor = await self._connection.execute(text, parameters)
        try:
            return next((tuple(row) for row in await cursor.fetchall()), None)
        finally:
            await cursor.close()

    async def _do(self, method: Callable[..., Any], *arguments: Any) -> Any:
        return await method(*arguments)


class _MySql(OpenConnection):
    """A MySQL or MariaDB connection. Only the outbox supports these."""

    dialect = "mysql"

    def __init__(self, connection: Any, names: tuple[str, ...]) -> None:
        super().__init__(connection)
        self.is_async = any(name.startswith(_ASYNC_MYSQL) for name in names)

    async def row(self, text: str, *parameters: object) -> Sequence[Any] | None:
        text = text_for_driver(text, "format")
        if not self.is_async:
            found = await self._do(_row_of, self._connection, text, parameters or None)
            return None if found is None else tuple(found)
        cursor = self._connection.cursor()
        if inspect.isawaitable(cursor):
            cursor = await cursor
        try:
            await cursor.execute(text, parameters or None)
            found = None if cursor.description is None else await cursor.fetchone()
        finally:
            await cursor.close()
        return None if found is None else tuple(found)


def _row_of(connection: Any, text: str, parameters: tuple[object, ...] | None) -> Any:
    with contextlib.closing(connection.cursor()) as cursor:
        cursor.execute(text, parameters)
        return None if cursor.description is None else cursor.fetchone()


class _SqlAlchemy(OpenConnection):
    """A Connection or Session, which begins its transaction with the first statement."""

    def __init__(self, connection: Any, names: set[str]) -> None:
        super().__init__(connection)
        self.is_async = not names.isdisjoint({"AsyncConnection", "AsyncSession"})
        self._is_session = not names.isdisjoint({"Session", "AsyncSession"})
        self._core: Any = None
        plain = self._sync_connection()
        dialect = (default_bind(plain) if self._is_session else plain).dialect
        self.dialect, self._paramstyle = dialect.name, paramstyle_of(dialect)
        self._committing: Any = None
        self._was_rejected = False

    def _sync_connection(self) -> Any:
        """Return the synchronous session or connection, unwrapping an async one."""
        plain = self._connection
        for inner in ("sync_session", "sync_connection"):
            plain = getattr(self._connection, inner, None) or plain
        return plain

    def check(self) -> None:
        plain = self._sync_connection()
        if getattr(plain, "_trans_context_manager", None) is not None:
            raise InvalidUse(_OPEN.format(block="its begin() block"))
        bind: Any = getattr(plain, "bind", None) if self._is_session else None
        if hasattr(bind, "in_transaction") and bind.in_transaction():
            # The session's commit() would leave the connection's transaction open.
            raise InvalidUse(
                "cannot enlist this session, because it joined a transaction that was already "
                "open on this connection; enlist the connection instead"
            )
        self.was_open = bool(self._connection.in_transaction())

    async def check_can_commit(self) -> None:
        if self.dialect == "sqlite" and await self._inspect_sqlite(ignores_commit):
            raise InvalidUse(_autocommit("autocommit=True"))
        dialect, driver = self._core.dialect, self._core.connection.dbapi_connection
        skips_rollback = getattr(dialect, "skip_autocommit_rollback", False)
        if skips_rollback and dialect.detect_autocommit_setting(driver):
            raise InvalidUse(_autocommit("skip_autocommit_rollback=True"))

    async def resolve(self) -> None:
        await self._run_with_sync(self._resolve)

    def _resolve(self, plain: Any) -> Any:
        # Statements bypass the session, whose event listeners could modify them. The session has a
        # different connection if the user has ended the transaction.
        self._core = plain.connection() if self._is_session else plain
        return self._core

    async def begin(self) -> None:
        """Begin a client-side transaction. The server begins its own on the first statement."""
        await self._run_with_sync(self._begin)

    def _begin(self, plain: Any) -> None:
        if not plain.in_transaction():
            plain.begin()
        self._resolve(plain)
        if self._is_session and len(_connections_of(plain)) > 1:
            raise InvalidUse(_SEVERAL)

    def transaction(self) -> object | None:
        driver = self._core.connection.dbapi_connection
        has_transactions = getattr(driver, "autocommit", None) is False
        return cast("object", self._core.get_transaction()) if has_transactions else None

    def pending_changes(self) -> Counter[object]:
        if not self._is_session:
            return Counter()
        session, state_of = self._sync_connection(), sys.modules["sqlalchemy"].inspect
        changed = [
            (state.key, it.key, repr(it.history.added))
            for state in map(state_of, session.dirty)
            for it in state.attrs
            if it.history.has_changes()
        ]
        deleted = [state_of(it).key for it in session.deleted]
        return Counter([*map(type, session.new), *changed, *deleted])

    def may_have_written(self) -> bool:
        plain = self._sync_connection()
        if not plain.in_transaction():
            return False
        used = _connections_of(plain) if self._is_session else {plain}
        return any(
            OpenConnection(it.connection.driver_connection).may_have_written() for it in used
        )

    def flush_here(self) -> None:
        if self._is_session:
            self._flush(self._connection)

    async def flush(self) -> None:
        if self._is_session:
            await self._run_with_sync(self._flush)

    async def lock_changed_rows(self) -> None:
        if self._is_session:
            await self._run_with_sync(lock_changed_rows)

    def _flush(self, session: Any) -> None:
        session.flush()
        # If the user has ended the transaction, a session without autobegin needs a new one.
        self._begin(session)

    async def commit(self) -> None:
        await self._run_with_sync(self._commit)

    def _commit(self, plain: Any) -> None:
        self._committing = self._core.get_transaction()
        self.has_listeners = bool(self._core.dispatch.commit) or (
            self._is_session
            and bool(plain.dispatch.before_commit or plain.dispatch.after_flush_postexec)
        )
        if not (self._is_session and self.has_listeners):
            plain.commit()
            return
        # A listener, or the flush that follows it, may open a second connection.
        event = sys.modules["sqlalchemy.event"]
        event.listen(plain, "after_begin", self._reject_second_connection)
        try:
            plain.commit()
        except Exception as error:
            if self._was_rejected:
                raise InvalidUse(_SEVERAL) from error
            raise
        finally:
            event.remove(plain, "after_begin", self._reject_second_connection)

    def _reject_second_connection(self, session: Any, *_: object) -> None:
        """Make the commit fail. A listener could catch an exception and continue."""
        if len(used := _connections_of(session)) > 1:
            self._was_rejected = True
            for connection in used:
                connection.invalidate()

    def was_commit_prevented(self) -> bool:
        # SQLAlchemy deactivates a transaction when it attempts the COMMIT.
        return self._was_rejected or bool(self._committing and self._committing.is_active)

    async def row(self, text: str, *parameters: object) -> Sequence[Any] | None:
        text = text_for_driver(text, self._paramstyle)
        found = await self._run_with_sync(self._row, text, parameters or None)
        return None if found is None else tuple(found)

    def _row(self, plain: Any, text: str, parameters: tuple[object, ...] | None) -> Any:
        # Skip SQLAlchemy's statement compilation, which would take longer than the query itself.
        answer = self._resolve(plain).exec_driver_sql(text, parameters)
        return answer.first() if answer.returns_rows else None

    async def _run_with_sync(self, function: Callable[..., Any], *arguments: Any) -> Any:
        """Call a function with the synchronous session or connection."""
        if self.is_async:
            return await self._connection.run_sync(function, *arguments)
        return await self._do(function, self._connection, *arguments)

    def driver(self) -> Any:
        return self._core.connection.driver_connection

    def _is_closed(self) -> bool:
        return bool(self._core.invalidated or self._core.closed)

    async def discard(self) -> None:
        # close() alone would return the connection to its pool with the transaction still open.
        await self._do(self._connection.invalidate)
        await self._do(self._connection.close)


def _connections_of(session: Any) -> set[Any]:
    """Return the connections in a session's transaction, which it commits one at a time."""
    # SQLAlchemy has no public list of them.
    return {used[0] for used in session.get_transaction()._connections.values()}


def _disconnect(driver: Any) -> None:
    if hasattr(driver, "terminate"):
        driver.terminate()
        return
    if hasattr(driver, "in_transaction"):
        # aiosqlite wraps a sqlite3 connection.
        getattr(driver, "_conn", driver).interrupt()
        return
    # Unlike closing the connection, this is safe from another thread.
    with socket.socket(fileno=os.dup(driver.fileno())) as line:
        line.shutdown(socket.SHUT_RDWR)


def _first_row(cursor: Any, text: str, parameters: tuple[object, ...] | None) -> Any:
    cursor.execute(text, parameters)
    return cursor.fetchone()


def _autocommit(what: str) -> str:
    return (
        f"this connection is in autocommit mode ({what}), so each statement commits immediately "
        "and could not be rolled back with the rest of the transaction; enlist a connection "
        "without autocommit"
    )


def check_not_in_autocommit(connection: OpenConnection) -> None:
    """Raise if no transaction is open after the last statement."""
    if connection.is_in_transaction() is False:
        raise InvalidUse(_autocommit('isolation_level="AUTOCOMMIT"'))


def connection_of(connection: Any, method: str = "enlist") -> OpenConnection:
    """Wrap a connection or a SQLAlchemy session. Raises TypeError for anything else.

    `method` is the name of the public method, for use in messages.
    """
    names = class_names(connection, "sqlalchemy")
    if not names.isdisjoint({"scoped_session", "async_scoped_session"}):
        # Resolve it now: in another thread or task, the registry would return a different session.
        return connection_of(connection.registry(), method)
    if not names.isdisjoint({"Connection", "AsyncConnection", "Session", "AsyncSession"}):
        return _SqlAlchemy(connection, names)
    modules = tuple(kind.__module__ for kind in type(connection).__mro__)
    if any(name.startswith(_MYSQL_DRIVERS) for name in modules) and hasattr(connection, "cursor"):
        return _MySql(connection, modules)
    if class_names(connection, "psycopg2"):
        if hasattr(connection, "autocommit"):
            return _Psycopg(connection)
    elif hasattr(getattr(connection, "info", None), "transaction_status"):
        return _Psycopg(connection)
    if hasattr(connection, "is_in_transaction") and hasattr(connection, "fetchrow"):
        return _Asyncpg(connection)
    if hasattr(connection, "in_transaction") and hasattr(connection, "isolation_level"):
        return _Aiosqlite(connection) if hasattr(connection, "__aenter__") else _Sqlite3(connection)
    kind = type(connection)
    supported = _SUPPORTED + ("" if method == "enlist" else _SUPPORTED_BY_OUTBOX)
    raise TypeError(
        f"{method}() does not support {kind.__module__}.{kind.__qualname__}; {supported}"
    )


def connection_of_thread(connection: Any, method: str = "enlist") -> Any:
    """Return this thread's connection or session, for use from another thread."""
    found = connection_of(connection, method)
    if found.is_async:
        kind = type(connection)
        raise InvalidUse(
            f"{kind.__module__}.{kind.__qualname__} is async, so it cannot be used with "
            "unanimity.sync; pass a synchronous connection or session, or use the async service"
        )
    return found._connection
