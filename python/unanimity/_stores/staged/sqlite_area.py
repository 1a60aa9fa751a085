"""The staging area of a `StagedStore` in SQLite: a file, or a text dump that the store saves."""

from __future__ import annotations

import os
import sqlite3
import threading
from abc import abstractmethod
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, closing, suppress
from pathlib import Path
from typing import Any

from ..._base.contexts import contextmanager
from ..._engine import make_private_file, make_private_folder
from ..._exceptions import StoreError
from ..._runtime.system import holding_lock
from .. import is_async
from .area import TABLES, Staging
from .async_methods import completed

_TABLES = TABLES.format(time="TEXT", large="INTEGER", options="WITHOUT ROWID")
_BUSY_SECONDS = 30
# The suffix of the directory next to the file that holds the cross-process transaction locks.
_LOCKS = "-turns"
_LOCK_SECONDS = 10


class _SqliteStaging(Staging):
    """A staging area with a single SQLite connection."""

    _OLDER_THAN = "changed_at < datetime('now', '-{} days')"

    def __init__(self, *, is_lazy: bool = False) -> None:
        super().__init__()
        # Protects the connection. It is never held during calls to the store.
        self._lock = threading.Lock()
        self._connection: sqlite3.Connection | None = None if is_lazy else self._open()

    @abstractmethod
    def _open(self) -> sqlite3.Connection:
        """Connect, and create the tables if they are missing."""

    def _opened(self) -> sqlite3.Connection:
        """Return the connection, reopening it after `close`. The caller must hold the lock."""
        if self._connection is None:
            self._connection = self._open()
        return self._connection

    def _persist(self) -> None:
        """Called before each commit to the staging area. An exception rolls the change back."""

    @contextmanager
    def _transaction(self) -> Iterator[Any]:
        with self._lock:
            connection = self._opened()
            connection.execute("BEGIN IMMEDIATE")
            try:
                yield connection
                self._persist()
                connection.execute("COMMIT")
            except BaseException:
                # After some errors, such as a full disk, SQLite has already rolled back.
                if connection.in_transaction:
                    connection.execute("ROLLBACK")
                raise

    def _all(self, statement: str, *parameters: Any) -> list[tuple[Any, ...]]:
        with self._lock:
            return self._opened().execute(statement, parameters).fetchall()

    def close(self) -> None:
        """Close the connection until the next use."""
        with self._lock:
            if self._connection is not None:
                self._connection.close()
                self._connection = None


class FileStaging(_SqliteStaging):
    """A staging area in a file, shared by the processes on one machine."""

    def __init__(self, path: str | os.PathLike[str]) -> None:
        """Open the file, creating it if necessary."""
        # Make the path absolute, in case the working directory changes later.
        self._path = os.path.abspath(os.fspath(path))  # noqa: PTH100
        super().__init__()

    @contextmanager
    def locked(self, transaction_id: str) -> Iterator[None]:
        """Lock a transaction across all processes."""
        with self._locked_in_process(transaction_id) as stripe:
            # Reopened each time, because a lock belongs to an open file and descriptors are scarce.
            file = f"{self._path}{_LOCKS}/{stripe:02}"
            with holding_lock(file, _LOCK_SECONDS, f"working on {transaction_id}"):
                yield

    def is_other_than(self, number: int) -> bool:
        """Whether the area that had this number has been deleted or replaced."""
        try:
            # An open connection would still read the deleted file.
            is_open = os.path.samestat(self._file, Path(self._path).stat())
        except FileNotFoundError:
            return True
        return not is_open or super().is_other_than(number)

    def _open(self) -> sqlite3.Connection:
        make_private_file(self._path)
        try:
            with ExitStack() as on_failure:
                connection = on_failure.enter_context(closing(_connect(self._path)))
                make_private_folder(f"{self._path}{_LOCKS}", self._path)
                connection.execute("PRAGMA journal_mode = WAL")
                connection.execute("PRAGMA synchronous = FULL")
                connection.executescript(_TABLES)
                self._file = Path(self._path).stat()
                on_failure.pop_all()
        except sqlite3.Error as error:
            raise StoreError(
                f"cannot open the staging area {self._path}: {error}; check that its disk has "
                "free space, and that the path is a writable staging file"
            ) from error
        return connection


class TextStaging(_SqliteStaging):
    """A staging area that the store itself persists as a string. For one process at a time.

    If `save` raises after it has saved, the saved text is ahead of the state here. The next change
    overwrites it, just as after a crash.
    """

    def __init__(self, load: Callable[[], object], save: Callable[[str], object]) -> None:
        """Load the saved text; with an async function, on first use."""
        self._load, self._save = load, save
        super().__init__(is_lazy=is_async(load))

    def locked(self, transaction_id: str) -> AbstractContextManager[object]:
        """Lock a transaction against other threads. No other process uses this area."""
        return self._locked_in_process(transaction_id)

    def _open(self) -> sqlite3.Connection:
        connection = _connect(":memory:")
        connection.executescript(completed(self._load()) or _TABLES)
        return connection

    def _persist(self) -> None:
        completed(self._save("\n".join(self._opened().iterdump())))


class _Connection(sqlite3.Connection):
    """Closes without Python 3.13's warning, because a store need not be closed, and reopens."""

    def __del__(self) -> None:
        # Raised if the connection could not be opened.
        with suppress(sqlite3.ProgrammingError):
            self.close()


def _connect(path: str) -> sqlite3.Connection:
    return _Connection(path, timeout=_BUSY_SECONDS, check_same_thread=False, isolation_level=None)
