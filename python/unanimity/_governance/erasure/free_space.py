"""Removes what stays in files after a deletion: free space in SQLite, a FileStore's records."""

from __future__ import annotations

import json
import sqlite3
from contextlib import closing, suppress
from functools import cache
from pathlib import Path, PurePosixPath
from time import sleep
from typing import TYPE_CHECKING, Any

from ..._base.paths import exists
from ..._exceptions import UnanimityError
from ..._runtime.bridge import call_engine, in_thread
from ..._stores.staged.duties import StagedDuties
from ...stores import FileStore, SqliteStore
from .person import Person

if TYPE_CHECKING:
    from .eraser import Erasure


_SQLITE_SECONDS = 30
_CHECKPOINTS_MAX = 24
_PAUSE_SECONDS = 0.25
# Running VACUUM on a larger file is slow, and needs as much free disk space as the file occupies.
_VACUUM_BYTES_MAX = 1 << 30
# Finds the tables in which a `Memory` logs the ids whose embeddings have changed.
_SELECT_CHANGES = (
    "SELECT name FROM sqlite_master WHERE type = 'table' AND name GLOB 'memory_vectors*_changes'"
)
# Finds the virtual tables that have a shadow table of FTS3, FTS4 or FTS5.
_SELECT_INDEXES = (
    "SELECT own.name FROM sqlite_master AS own JOIN sqlite_master AS it USING (type) WHERE type = "
    "'table' AND own.rootpage = 0 AND it.name IN (own.name || '_segdir', own.name || '_idx') "
    "AND own.sql LIKE '%USING%fts%'"
)
_TOKENS = "fencing_tokens.log"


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
        for (name,) in connection.execute(_SELECT_INDEXES).fetchall():
            # The index retains the words of deleted rows until its segments are merged.
            connection.execute(f"INSERT INTO {_quoted(name)} ({_quoted(name)}) VALUES ('optimize')")
        for (name,) in connection.execute(_SELECT_CHANGES).fetchall():
            connection.execute(f'DELETE FROM "{name}"')
        connection.commit()
        if vacuums:
            connection.execute("VACUUM")
        # A checkpoint blocks all writers while it waits for a reader.
        connection.execute("PRAGMA busy_timeout = 1000")
        for _ in range(_CHECKPOINTS_MAX):
            [(is_busy, _, _)] = connection.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()
            if not is_busy:
                return True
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


async def purge_files(
    name: str, store: FileStore, person: Person, keys: list[str], ids: set[str], receipt: Erasure
) -> None:
    """Remove deleted keys from a folder's own records, and add to the receipt what remains."""
    root = Path(store._path)
    try:
        await call_engine(store._native.purge)
        await in_thread(_remove_folders, root, person, keys, ids)
        locks = await in_thread(_locked_names, root / ".unanimity" / _TOKENS)
    except (UnanimityError, OSError) as error:
        receipt.left.append(
            f"deleted keys in the log of store '{name}': {error}; erase again once the store is "
            "available"
        )
        return
    if person.mention_in(locks) and not person.is_checked("store", name, _TOKENS):
        location = person.location("store", name, _TOKENS)
        receipt.left.append(
            f"the names of locks in store '{name}' that have the subject in them; stop all "
            f"services that use the store, and delete its file .unanimity/{_TOKENS}. If the names "
            f"are not the person's, add {location!r} to checked="
        )
        receipt.locations.append(location)


def _remove_folders(root: Path, person: Person, keys: list[str], ids: set[str]) -> None:
    """Remove the empty folders that are named after the person, or after one of their ids."""

    def is_own(folder: PurePosixPath) -> bool:
        has_id = not ids.isdisjoint(folder.parts) or person.has_id_in({"key": str(folder)})
        return has_id or bool(person.mention_in(str(folder)))

    folders = {folder for key in keys for folder in PurePosixPath(key).parents[:-1]}
    for folder in sorted(filter(is_own, folders), reverse=True):
        # It has other files, or is already gone.
        with suppress(OSError):
            (root / folder).rmdir()


def _locked_names(file: Path) -> list[str]:
    names: list[str] = []
    with suppress(FileNotFoundError):
        for line in file.read_text(encoding="utf-8", errors="replace").splitlines():
            try:
                names += json.loads(line.partition(" ")[2])
            except ValueError:
                names.append(line)
    return names
