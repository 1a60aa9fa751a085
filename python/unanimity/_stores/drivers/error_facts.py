"""Describes a driver's error for the journal.

Invariant: no value of a row is included. SQLAlchemy's messages have a statement's parameters, and
those of the servers quote the values that they reject.
"""

from __future__ import annotations

import sqlite3

from ..._exceptions import UnanimityError
from .connections import error_number_of, sqlstate_of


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
