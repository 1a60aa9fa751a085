"""Differences between database drivers, shared by both adapters in this package."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable
from contextlib import closing, nullcontext, suppress
from typing import Any

from ..._exceptions import InvalidUse


def text_for_driver(text: str, paramstyle: str) -> str:
    """Replace `?` with the placeholders of the driver behind a SQLAlchemy dialect."""
    if paramstyle == "qmark":
        return text
    if paramstyle == "numeric_dollar":
        first, *rest = text.split("?")
        return first + "".join(f"${index}{part}" for index, part in enumerate(rest, start=1))
    # Drivers with named parameters accept positional ones, too.
    return text.replace("?", "%s")


def paramstyle_of(dialect: Any) -> str:
    """Return the style of positional parameters for a SQLAlchemy dialect."""
    # sqlite3 accepts `?` whichever style the engine is configured with.
    return "qmark" if dialect.name == "sqlite" else str(dialect.paramstyle)


def default_bind(session: Any) -> Any:
    """Return the engine or connection that a SQLAlchemy session uses for textual SQL."""
    try:
        return session.get_bind()
    except sys.modules["sqlalchemy.exc"].UnboundExecutionError as error:
        raise InvalidUse(
            "this session has no default engine, so it cannot run unanimity's statements; create "
            "it with bind=engine, even if it also has binds"
        ) from error


def decoded(row: Iterable[Any]) -> tuple[Any, ...]:
    """Return a row with its bytes as strings.

    Text is returned as bytes by psycopg for SQL_ASCII, and by sqlite3 for `text_factory=bytes`.
    """
    return tuple(one.decode() if isinstance(one, bytes) else one for one in row)


def ignores_commit(driver: Any) -> bool:
    """Whether `commit()` and `rollback()` do nothing on a sqlite3 connection.

    Only the connection's thread may read `autocommit`, which was added in Python 3.12.
    """
    return getattr(driver, "autocommit", None) is True


def begins_with_write(driver: Any) -> bool:
    """Whether a sqlite3 connection begins a transaction on the next INSERT."""
    return not ignores_commit(driver) and driver.isolation_level is not None


def is_writing(driver: Any) -> bool:
    """Whether a sqlite3 connection is in a write transaction.

    Python lacks `sqlite3_txn_state`, but SQLite refuses to back up such a connection.
    """
    statuses: list[int] = []

    def stop(status: int, *_: int) -> None:
        statuses.append(status)
        raise InterruptedError

    with closing(sys.modules["sqlite3"].connect(":memory:")) as copy, suppress(InterruptedError):
        driver.backup(copy, pages=1, progress=stop)
    # SQLITE_OK or SQLITE_DONE
    return statuses not in ([0], [101])


def class_names(connection: Any, package: str) -> set[str]:
    """Return the names of the connection's class and base classes that are from `package`."""
    classes = type(connection).__mro__
    return {kind.__name__ for kind in classes if kind.__module__.startswith(f"{package}.")}


def tuple_cursor(connection: Any) -> Any:
    """Return a psycopg or psycopg2 cursor that yields tuples, whatever the row factory is."""
    if class_names(connection, "psycopg2"):
        return connection.cursor(cursor_factory=sys.modules["psycopg2.extensions"].cursor)
    return connection.cursor(row_factory=lambda _: decoded)


def text_for_cursor(text: str, cursor: Any) -> str:
    """Replace `?` with the placeholders of a psycopg or psycopg2 cursor."""
    is_raw = any(kind.__name__ in ("RawCursor", "AsyncRawCursor") for kind in type(cursor).__mro__)
    return text_for_driver(text, "numeric_dollar" if is_raw else "format")


def is_pipelined(connection: Any) -> bool:
    """Whether a psycopg or psycopg2 connection is in pipeline mode."""
    return bool(hasattr(connection, "pgconn") and connection.pgconn.pipeline_status)


def synchronized(connection: Any) -> Any:
    """Return a block that waits for the pending results of a psycopg pipeline when it exits.

    Until then, row counts and the transaction status are not up to date.
    """
    return connection.pipeline() if is_pipelined(connection) else nullcontext()


async def inspect_aiosqlite(driver: Any, predicate: Callable[[Any], bool]) -> bool:
    """Call a function with the sqlite3 connection of aiosqlite, in the thread that may use it."""
    # aiosqlite has no public access to its connection or its thread.
    return bool(await driver._execute(predicate, driver._conn))
