"""Overwrites the deleted values that remain in the free space of SQLite files."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable
from contextlib import closing
from pathlib import Path
from time import sleep
from typing import Any

from .._base.paths import exists
from .._stores.staged_duties import StagedDuties
from ..stores import SqliteStore

__all__ = ["files_of", "overwrite_free_space"]

_SQLITE_SECONDS = 30
_CHECKPOINTS_MAX = 10
_PAUSE_SECONDS = 0.1
# Running VACUUM on a larger file is slow, and needs as much free disk space as the file occupies.
_VACUUM_BYTES_MAX = 1 << 30
# Finds the tables in which a `Memory` logs the ids whose embeddings have changed.
_SELECT_CHANGES = (
    "SELECT name FROM sqlite_master WHERE type = 'table' AND name GLOB 'memory_vectors*_changes'"
)


def files_of(store: Any) -> Iterable[str]:
    """Return a store's SQLite files, whose free space may contain deleted values."""
    if isinstance(store, SqliteStore):
        return [store._path]
    if isinstance(store, StagedDuties):
        path = getattr(store._staging, "_path", None)
        return [] if path is None else [path]
    return []


def overwrite_free_space(file: str) -> str | None:
    """Rewrite a file to purge deleted values. Returns what remains to be done, if anything."""
    if not exists(file):
        return None
    if Path(file).stat().st_size > _VACUUM_BYTES_MAX:
        return (
            f"free space in {file}, which is too large to rewrite automatically; run VACUUM at a "
            "quiet time"
        )
    try:
        with closing(sqlite3.connect(file, timeout=_SQLITE_SECONDS)) as connection:
            if table := _table_with_unstable_rowids(connection):
                return (
                    f"free space in {file}; VACUUM overwrites that space but may change the "
                    f"rowids of {table}, so run VACUUM yourself if nothing depends on those "
                    "rowids"
                )
            for name in _text_indexes(connection):
                # The index retains the words of deleted rows until its segments are merged.
                connection.execute(f"INSERT INTO {name} ({name}) VALUES ('optimize')")
            for (name,) in connection.execute(_SELECT_CHANGES).fetchall():
                connection.execute(f'DELETE FROM "{name}"')
            connection.commit()
            connection.execute("VACUUM")
            for _ in range(_CHECKPOINTS_MAX):
                [(is_busy, _, _)] = connection.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()
                if not is_busy:
                    return None
                # Another connection is running a checkpoint, and SQLite does not wait for that.
                sleep(_PAUSE_SECONDS)
    except sqlite3.Error as error:
        return f"free space in {file}: {error}; run VACUUM on that file"
    return f"the write-ahead log of {file}, which is in use; run PRAGMA wal_checkpoint(TRUNCATE)"


def _table_with_unstable_rowids(connection: sqlite3.Connection) -> str | None:
    """Return a user table whose rowids VACUUM may change, if there is one."""
    select = "SELECT name, upper(sql) FROM sqlite_master WHERE type = 'table'"
    for name, sql in connection.execute(select).fetchall():
        if name.startswith(("unanimity_", "sqlite_")) or "WITHOUT ROWID" in sql:
            continue
        if sql.startswith("CREATE VIRTUAL"):
            # A virtual table stores its rows in other tables.
            continue
        keys = "SELECT upper(type) FROM pragma_table_info(?) WHERE pk > 0"
        if connection.execute(keys, (name,)).fetchall() != [("INTEGER",)]:
            return str(name)
    return None


def _text_indexes(connection: sqlite3.Connection) -> list[str]:
    """Return the quoted names of the FTS5 tables."""
    select = "SELECT name FROM sqlite_master WHERE sql LIKE 'CREATE VIRTUAL%USING fts5%'"
    return [f"`{name.replace('`', '``')}`" for (name,) in connection.execute(select).fetchall()]
