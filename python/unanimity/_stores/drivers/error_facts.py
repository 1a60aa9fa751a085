"""Describes a driver's error for the journal.

Invariant: no value of a row is included. SQLAlchemy's messages have a statement's parameters, and
those of the servers quote the values that they reject.
"""

from __future__ import annotations

import sqlite3

from ..._base.outages import is_outage, is_timeout
from ..._exceptions import UnanimityError
from ..._runtime.attempt import AbandonedStep
from ..errors import is_permanent
from .connections import error_number_of, sqlstate_of

_MYSQL_DRIVERS = ("MySQLdb", "asyncmy", "mysql", "pymysql")


def without_values(error: BaseException) -> str:
    """Return the error's class, its code, and the objects that it names."""
    name, cause = type(error).__name__, getattr(error, "orig", None) or error
    # SQLite's messages name only tables, columns and constraints.
    if isinstance(cause, (UnanimityError, sqlite3.IntegrityError, sqlite3.OperationalError)):
        return f"{name}: {cause}"
    # psycopg has the fields in `diag`, and SQLAlchemy wraps the errors of asyncpg twice.
    fields = getattr(cause, "diag", None) or cause.__cause__ or cause
    facts = {
        "SQLSTATE": sqlstate_of(error),
        "error": error_number_of(error),
        **{it: getattr(fields, f"{it}_name", None) for it in ("constraint", "table", "column")},
    }
    found = ", ".join(f"{what} {value}" for what, value in facts.items() if value)
    return f"{name} ({found})" if found else name


def codes_of(error: BaseException | None) -> tuple[str, str | None, int | None, str]:
    """Return the class of an error, its SQLSTATE, its number, and its text.

    The class is a kind of failure, or "sqlite" or "server" if the engine derives it from the codes.
    """
    if error is None:
        return "error", None, None, ""
    if is_permanent(error):
        return "veto", None, None, str(error)
    cause = getattr(error, "orig", None) or error
    if isinstance(cause, sqlite3.Error) and (code := getattr(cause, "sqlite_errorcode", None)):
        return "sqlite", None, code, str(cause)
    # Any exception may have a number as its first argument.
    is_mysql = type(cause).__module__.partition(".")[0] in _MYSQL_DRIVERS
    state, number = sqlstate_of(error), error_number_of(error) if is_mysql else None
    if state or number:
        return "server", state, number, str(cause).partition("\n")[0]
    if is_timeout(error) or isinstance(error, AbandonedStep):
        return "timeout", None, None, ""
    is_unknown = isinstance(error, UnanimityError) and error.code == "store.unknown"
    return "outage" if is_unknown or is_outage(error) else "error", None, None, ""
