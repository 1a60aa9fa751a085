"""Overwrites the deleted values that remain in the free space of SQLite files."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from functools import cache
from pathlib import Path
from time import sleep
from typing import TYPE_CHECKING, Any

from .._base.paths import exists
from .._runtime.bridge import in_thread
from .._stores.staged_duties import StagedDuties
from ..stores import SqliteStore

if TYPE_CHECKING:
    from .erasure import Erasure
    from .person import Person

__all__ = ["overwrite_free_space"]

_SQLITE_SECONDS = 30
_CHECKPOINTS_MAX = 10
_PAUSE_SECONDS = 0.1
# Running VACUUM on a larger file is slow, and needs as much free disk space as the file occupies.
_VACUUM_BYTES_MAX = 1 << 30
# Finds the tables in which a `Memory` logs the ids whose embeddings have changed.
_SELECT_CHANGES = (
    "SELECT name FROM sqlite_master WHERE type = 'table' AND name GLOB 'memory_vectors*_changes'"
)


async def overwrite_free_space(name: str, store: Any, person: Person, receipt: Erasure) -> None:
    """Purge deleted values from a store's SQLite file, or add to the receipt why they remain."""
    if isinstance(store, StagedDuties):
        store = store._staging
    elif not isinstance(store, SqliteStore):
        return
    file = getattr(store, "_path", None)
    if file is None or not exists(file):
        return
    location = f"vacuum/{name}"
    try:
        is_forced = person.is_confirmed("vacuum", name)
        obstacle = None if is_forced else await in_thread(_obstacle_to_vacuum, file)
        if not await in_thread(_purge, file, obstacle is None):
            receipt.left.append(
                f"the write-ahead log of {file}, which is in use; run PRAGMA "
                "wal_checkpoint(TRUNCATE)"
            )
    except sqlite3.Error as error:
        receipt.left.append(f"free space in {file}: {error}; erase again")
        return
    if obstacle is not None and not person.is_checked("vacuum", name):
        receipt.left.append(
            f"free space in {file}; VACUUM overwrites it, but {obstacle}. Erase again with "
            f"{location!r} in confirmed= to run it, or in checked= after you have run it"
        )
        receipt.locations.append(location)


def _purge(file: str, vacuums: bool) -> bool:
    """Returns whether the write-ahead log could be emptied."""
    with closing(sqlite3.connect(file, timeout=_SQLITE_SECONDS)) as connection:
        connection.execute("PRAGMA secure_delete = ON")
        for name in _text_indexes(connection):
            # The index retains the words of deleted rows until its segments are merged.
            connection.execute(f"INSERT INTO {name} ({name}) VALUES ('optimize')")
        for (name,) in connection.execute(_SELECT_CHANGES).fetchall():
            connection.execute(f'DELETE FROM "{name}"')
        connection.commit()
        if vacuums:
            connection.execute("VACUUM")
        for _ in range(_CHECKPOINTS_MAX):
            [(is_busy, _, _)] = connection.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()
            if not is_busy:
                return True
            # Another connection is running a checkpoint, and SQLite does not wait for that.
            sleep(_PAUSE_SECONDS)
    return False


def _obstacle_to_vacuum(file: str) -> str | None:
    if Path(file).stat().st_size > _VACUUM_BYTES_MAX:
        return "takes long on a file of this size, and blocks its writers"
    with closing(sqlite3.connect(file, timeout=_SQLITE_SECONDS)) as connection:
        select = "SELECT name, upper(sql) FROM sqlite_master WHERE type = 'table'"
        for name, sql in connection.execute(select).fetchall():
            # A virtual table stores its rows in other tables.
            is_exempt = "WITHOUT ROWID" in sql or sql.startswith("CREATE VIRTUAL")
            is_exempt |= name.startswith(("unanimity_", "sqlite_"))
            if not is_exempt and not _keeps_rowids(connection, name):
                return f"may change the rowids of {name}"
    return None


def _keeps_rowids(connection: sqlite3.Connection, table: str) -> bool:
    keys = "SELECT upper(type) FROM pragma_table_info(?) WHERE pk > 0"
    if connection.execute(keys, (table,)).fetchall() == [("INTEGER",)]:
        return True
    indexes = connection.execute("SELECT 1 FROM pragma_index_list(?)", (table,)).fetchall()
    if indexes and _does_index_keep_rowids():
        return True
    # VACUUM numbers the rows from 1.
    is_dense = "count(*) = 0 OR min(_rowid_) = 1 AND max(_rowid_) = count(*)"
    return connection.execute(f"SELECT {is_dense} FROM {_quoted(table)}").fetchall() == [(1,)]


@cache
def _does_index_keep_rowids() -> bool:
    """VACUUM keeps the rowids that an index has. SQLite does not promise that, so test it."""
    with closing(sqlite3.connect("", isolation_level=None)) as connection:
        script = "CREATE TABLE t (a UNIQUE); INSERT INTO t (rowid) VALUES (7); VACUUM"
        connection.executescript(script)
        return connection.execute("SELECT rowid FROM t").fetchall() == [(7,)]


def _quoted(name: str) -> str:
    return f"`{name.replace('`', '``')}`"


def _text_indexes(connection: sqlite3.Connection) -> list[str]:
    """Return the quoted names of the FTS5 tables."""
    select = "SELECT name FROM sqlite_master WHERE sql LIKE 'CREATE VIRTUAL%USING fts5%'"
    return [_quoted(name) for (name,) in connection.execute(select).fetchall()]
