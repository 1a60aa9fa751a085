"""Differences between database drivers, shared by both adapters in this package."""

from __future__ import annotations

import sys
from typing import Any


def text_for_driver(text: str, paramstyle: str) -> str:
    """Replace `?` with the placeholders of the driver behind a SQLAlchemy dialect."""
    if paramstyle == "qmark":
        return text
    if paramstyle == "numeric_dollar":
        first, *rest = text.split("?")
        return first + "".join(f"${index}{part}" for index, part in enumerate(rest, start=1))
    # Drivers with named parameters accept positional ones, too.
    return text.replace("?", "%s")


def ignores_commit(driver: Any) -> bool:
    """Whether `commit()` and `rollback()` do nothing on a sqlite3 connection.

    Only the connection's thread may read `autocommit`, which was added in Python 3.12.
    """
    return getattr(driver, "autocommit", None) is True


def begins_with_write(driver: Any) -> bool:
    """Whether a sqlite3 connection begins a transaction on the next INSERT."""
    return not ignores_commit(driver) and driver.isolation_level is not None


def class_names(connection: Any, package: str) -> set[str]:
    """Return the names of the connection's class and base classes that are from `package`."""
    classes = type(connection).__mro__
    return {kind.__name__ for kind in classes if kind.__module__.startswith(f"{package}.")}


def tuple_cursor(connection: Any) -> Any:
    """Return a psycopg or psycopg2 cursor that yields tuples, whatever the row factory is."""
    if class_names(connection, "psycopg2"):
        return connection.cursor(cursor_factory=sys.modules["psycopg2.extensions"].cursor)
    return connection.cursor(row_factory=lambda _: tuple)
