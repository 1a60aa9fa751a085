"""Opens, locks, compacts and purges the table of a `LanceStore`.

Each change of a Lance table adds files and a version, and removes nothing. Invariants: a version is
on disk before the call that creates it returns; every change holds the write lock, so a purge never
removes the files of a write in progress; readers take no lock.
"""

from __future__ import annotations

import os
import re
import threading
import time
from collections.abc import Callable, Iterator
from datetime import timedelta
from pathlib import Path
from typing import Any, TypeVar

from ..._base.contexts import contextmanager
from ..._base.extras import needed
from ..._base.log import logger
from ..._exceptions import ConfigError
from ..._runtime.system import holding_lock, sync_folder
from ..lazy_client import Client
from ..staged.area import RefusedForNow

_Result = TypeVar("_Result")
_LOG = logger("unanimity.stores")
# Lance does not fsync by default. It ignores this option on a connection, so each table gets it.
_DURABLE = {"local_fsync": "true"}
# Unknown storage options are ignored, so an older release could silently skip the fsync.
_RELEASE_MIN = (0, 42, 1)
_CREATED_HERE = b"unanimity"
_KEY_INDEX = "unanimity_key"
# A scan of fewer keys is as fast as an index.
_INDEXED_ROWS_MIN = 2000
# Small fragments are merged often, and the results rarely, so that few rows are rewritten.
_MINOR_VERSIONS, _MINOR_ROWS = 32, 256
_MAJOR_VERSIONS, _MAJOR_ROWS = 1024, 16_384
_OWN_RETENTION = timedelta(seconds=30)
_LANCE_RETENTION = timedelta(days=7)
# The client warns about a retention of zero.
_NO_RETENTION = timedelta(milliseconds=1)
_LOCK_SECONDS = 60
_READ_ATTEMPTS = 5


class LanceTable:
    """A table in a local folder. It may not exist yet."""

    def __init__(self, folder: Path, name: str, key: str, retention: timedelta | None) -> None:
        """Use the table `name`, whose keys are in the column `key`."""
        self._package = needed("lancedb", "LanceStore")
        release = self._package.__version__
        if tuple(map(int, re.findall(r"\d+", release)[:3])) < _RELEASE_MIN:
            raise ConfigError(
                f"LanceStore requires lancedb {'.'.join(map(str, _RELEASE_MIN))} or later for "
                f"durable writes, got {release}; run pip install --upgrade lancedb"
            )
        self.name, self._folder, self._key, self._retention = name, folder, key, retention
        self._files = folder / f"{name}.lance"
        self._database = Client(None, self._connect, lambda _: None)
        self._table: Any = None
        self._write_lock = threading.Lock()

    def _connect(self) -> Any:
        missing = [one for one in (self._folder, *self._folder.parents) if not one.exists()]
        self._folder.mkdir(parents=True, exist_ok=True)
        for folder in missing:
            sync_folder(folder.parent)
        # With an interval of zero, every read sees the commits of other processes.
        return self._package.connect(self._folder, read_consistency_interval=timedelta(0))

    def open(self) -> Any:
        """Return the client's table object, or None if the table does not exist."""
        database = self._database.get()
        if self._table is None and self._exists():
            self._table = database.open_table(self.name, storage_options=_DURABLE)
        return self._table

    def _exists(self) -> bool:
        """Whether there is a version. An interrupted creation leaves a folder without one."""
        try:
            return any(file.suffix == ".manifest" for file in (self._files / "_versions").iterdir())
        except FileNotFoundError:
            return False

    def close(self) -> None:
        """Release the table and its caches until the next use."""
        self._table = None
        self._database.close()

    def read(self, query: Callable[[Any], _Result], default: _Result) -> _Result:
        """Run a query on the table, or return `default` if there is no table."""
        for _ in range(_READ_ATTEMPTS):
            try:
                return default if (table := self.open()) is None else query(table)
            except (OSError, RuntimeError, ValueError) as error:
                # A cleanup may have removed the version that was being read.
                if not re.search("not ?found|no such file", str(error), re.IGNORECASE):
                    raise
        with self._locked():
            return default if (table := self.open()) is None else query(table)

    def check_writable(self) -> None:
        """Raise RefusedForNow if this process cannot write to the table's folders."""
        parts = ("", "data", "_versions", "_transactions", "_deletions")
        for path in (self._folder, self._lock_path(), *(self._files / part for part in parts)):
            if path.exists() and not os.access(path, os.W_OK):
                raise RefusedForNow(f"cannot write to {path}; check its permissions")

    @contextmanager
    def changing(self, rows: int, schema: Any = None) -> Iterator[Any]:
        """Lock the table for a change of `rows` rows. A missing table is created with `schema`."""
        self._database.get()
        with self._locked():
            if self.open() is None:
                marked = schema.with_metadata({_CREATED_HERE: b"1"})
                self._database.get().create_table(
                    self.name, schema=marked, storage_options=_DURABLE
                )
            table = self.open()
            before = table.version
            yield table
            try:
                self._maintain(table, before, rows)
            except Exception as error:
                # The change is durable, and the next compaction makes up for this one.
                _LOG.warning("cannot compact %s, so it will slow down: %s", self._files, error)

    def _lock_path(self) -> Path:
        return self._folder / f".{self.name}.unanimity-lock"

    @contextmanager
    def _locked(self) -> Iterator[None]:
        activity = f"writing to {self._files}"
        with self._write_lock, holding_lock(self._lock_path(), _LOCK_SECONDS, activity):
            yield

    def _maintain(self, table: Any, before: int, rows: int) -> None:
        """Compact if it is due. Version numbers count the writes of all processes."""
        now = table.version
        if now // _MINOR_VERSIONS == before // _MINOR_VERSIONS and rows < _INDEXED_ROWS_MIN:
            return
        is_major = now // _MAJOR_VERSIONS != before // _MAJOR_VERSIONS
        is_own = _CREATED_HERE in (table.schema.metadata or {})
        table.optimize(
            cleanup_older_than=self._retention or (_OWN_RETENTION if is_own else _LANCE_RETENTION),
            compaction_options=(
                {"target_rows_per_fragment": _largest_fragment(table)}
                if is_major
                # Removing the deleted rows of a large fragment would split it into small ones.
                else {"target_rows_per_fragment": _MINOR_ROWS, "materialize_deletions": False}
            ),
        )
        self._index_keys(table)

    def _index_keys(self, table: Any) -> None:
        is_indexed = any(index.columns == [self._key] for index in table.list_indices())
        if not is_indexed and table.count_rows() >= _INDEXED_ROWS_MIN:
            table.create_index(self._key, config=self._package.index.BTree(), name=_KEY_INDEX)

    def purge(self, reports_indexes: bool) -> list[str]:
        """Remove deleted and overwritten rows from the files. Returns what may still hold them."""
        if (table := self.open()) is None:
            return []
        with self._locked():
            indexes = [index.name for index in table.list_indices()]
            # An index keeps the entries of a fragment whose rows were all deleted.
            if _KEY_INDEX in indexes:
                table.drop_index(_KEY_INDEX)
            # A version records its filter, so the one that remains must not name any key.
            table.delete("false")
            # The second pass removes the versions that were too recent for the first.
            for _ in range(2):
                time.sleep(2 * _NO_RETENTION.total_seconds())
                table.optimize(
                    cleanup_older_than=_NO_RETENTION,
                    delete_unverified=True,
                    compaction_options={
                        "target_rows_per_fragment": _largest_fragment(table),
                        "materialize_deletions_threshold": 0.0,
                    },
                )
            self._remove_temporary_files()
            left = self._old_versions(table)
            self._index_keys(table)
        return left + [
            f"entries of deleted rows in the index {name!r} of {self._files}. Rebuild it with "
            "create_index(..., replace=True), then erase again"
            for name in indexes
            if reports_indexes and name != _KEY_INDEX
        ]

    def _remove_temporary_files(self) -> None:
        """Remove the partial files of killed writers, and make all removals durable."""
        for path in list(self._files.rglob("*")):
            if re.fullmatch(r"\.tmp\w+|.+#\d+", path.name) and path.is_file():
                path.unlink()
        for path in self._files.rglob("*"):
            if path.is_dir():
                sync_folder(path)

    def _old_versions(self, table: Any) -> list[str]:
        if names := sorted([*table.tags.list(), *table.branches.list()]):
            return [
                f"older versions of {self._files} with the tags or branches {', '.join(names)}. "
                "Delete those, then erase again"
            ]
        if len(table.list_versions()) > 1:
            return [f"older versions of {self._files}. Stop other writers, then erase again"]
        return []


def _largest_fragment(table: Any) -> int:
    """Return a size for compaction that splits no fragment."""
    return max(_MAJOR_ROWS, int(table.stats()["fragment_stats"]["lengths"]["max"]))
