"""An open Ladybug database, shared by the stores of one process.

Ladybug's file lock excludes only other processes, and two instances for one file corrupt it.
Invariants: the stores of a process open each file once; they run one transaction at a time, because
Ladybug rejects a second writer, and a reader can make a checkpoint fail.
"""

from __future__ import annotations

import os
import re
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any
from weakref import WeakValueDictionary

from ..._base.contexts import contextmanager
from ..._base.log import logger
from ..._exceptions import StoreError

_LOG = logger("unanimity.stores")
_INCOMPLETE_LOG = re.compile(
    r"wal file is corrupted|corrupted wal|past the end of the file .*\.wal ", re.IGNORECASE
)
# Ladybug reserves address space for the largest size that a file may reach. With its default of
# 8 TiB, a process can open only 15 databases.
_SIZE_MIN = 64 << 30
_NO_ADDRESS_SPACE = (
    "close other databases, or pass the store a ladybug.Database with a smaller max_db_size and "
    "buffer_pool_size"
)

Run = Callable[..., list[list[Any]]]
"""Runs a statement with optional parameters, and returns its rows."""


class SharedDatabase:
    """Opens a database on first use, and closes it with its last user."""

    def __init__(self, package: Any, database: Any) -> None:
        """`database` is a path, or a `ladybug.Database`, which is never closed here."""
        self._package = package
        self._is_owned = isinstance(database, str)
        self.path: str = database if self._is_owned else database.database_path
        self._database: Any = None if self._is_owned else database
        self._users: set[int] = set()
        self._lock = threading.RLock()
        self._pid = os.getpid()

    def open(self, user: object) -> Any:
        """Return the `ladybug.Database`, and keep it open until `user` is released."""
        self._check_process()
        with self._lock:
            if self._database is None:
                self._pid = os.getpid()
                self._database = self._open_file()
            self._users.add(id(user))
            return self._database

    def _check_process(self) -> None:
        # A forked child inherits neither the file lock nor Ladybug's threads.
        if self._database is not None and self._pid != os.getpid():
            raise self._in_use()

    def _in_use(self) -> StoreError:
        return StoreError(
            f"another process has the Ladybug database {self.path} open",
            hint="stop that process, or use FalkorStore to share a graph between processes",
        )

    def _open_file(self) -> Any:
        try:
            Path(self.path).parent.mkdir(parents=True, exist_ok=True)
            return self._recover()
        except (RuntimeError, OSError) as error:
            if "Could not set lock" in str(error):
                raise self._in_use() from error
            raise StoreError(
                f"cannot open the Ladybug database {self.path}: {error}",
                hint=_NO_ADDRESS_SPACE if "mmap" in str(error).lower() else None,
            ) from error

    def _recover(self) -> Any:
        """Open the file. By default, Ladybug rejects a log that a kill has left incomplete."""
        path = Path(self.path)
        size = max(_SIZE_MIN, 4 << (path.stat().st_size if path.exists() else 0).bit_length())
        open_database = partial(self._package.Database, self.path, max_db_size=size)
        try:
            return open_database()
        except RuntimeError as error:
            if not _INCOMPLETE_LOG.search(str(error)):
                raise
            _LOG.warning(
                "recovering %s up to the last complete transaction in its log; this is expected "
                "after a crash, and otherwise the stores should be compared: %s",
                self.path,
                error,
            )
        # Closing runs a checkpoint, so that no commit is appended to the incomplete record.
        open_database(throw_on_wal_replay_failure=False).close()
        return open_database()

    def release(self, user: object) -> None:
        """Close the file unless it has other users."""
        if self._pid != os.getpid():
            return
        with self._lock:
            self._users.discard(id(user))
            if self._is_owned and self._database is not None and not self._users:
                database, self._database = self._database, None
                database.close()

    @contextmanager
    def connect(self, user: object) -> Iterator[Run]:
        """Use the database exclusively. A transaction that is left open is rolled back."""
        self._check_process()
        # A connection keeps every plan, even after the schema or the sizes of tables have changed.
        with self._lock, closing(self._package.Connection(self.open(user), 1)) as connection:
            runs: Counter[str] = Counter()

            def run(statement: str, parameters: dict[str, Any] | None = None) -> list[list[Any]]:
                # A plan for a small table scans it, which is slow once the transaction has filled
                # it. Plans are cached by their text, so padding renews them as the count doubles.
                runs[statement] += 1
                padded = statement + " " * (runs[statement] // 16).bit_length()
                with closing(connection.execute(padded, parameters)) as result:
                    return list(result.get_all())

            try:
                yield run
            finally:
                try:
                    run("ROLLBACK")
                except RuntimeError as error:
                    # Some errors end the transaction, and others do not.
                    if "No active transaction" not in str(error):
                        raise


_databases: WeakValueDictionary[str | int, SharedDatabase] = WeakValueDictionary()
_databases_lock = threading.Lock()


def shared_database(package: Any, database: Any) -> SharedDatabase:
    """Return this process's `SharedDatabase` for a path or a `ladybug.Database`."""
    key: str | int = id(database)
    if not isinstance(database, package.Database):
        key = database = os.path.realpath(database)
    with _databases_lock:
        return _databases.setdefault(key, SharedDatabase(package, database))
