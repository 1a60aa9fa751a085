"""The staging area of a `StagedStore` in PostgreSQL, for processes on several machines.

Each store has a schema with the tables from `staging`. Invariants: every statement runs in a
transaction, and no thread needs two transactions at the same time, so a transaction pooler with few
connections works; changes are applied under an advisory lock, which the server releases if the
process dies.
"""

from __future__ import annotations

import hashlib
import os
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import nullcontext
from typing import Any

from ..._base.contexts import contextmanager
from ..._base.extras import needed
from ..._exceptions import ConfigError
from .area import TABLES, Refused, Staging

_PREFIX = "unanimity_staging_"
_NAME_BYTES_MAX = 63
_CONNECTIONS_MAX = 12
# Unless the address says otherwise, a server whose machine is silent is given up after 30 seconds.
_TIMEOUTS = {
    "keepalives_idle": 10,
    "keepalives_interval": 5,
    "keepalives_count": 4,
    "tcp_user_timeout": 30_000,
}

# These override the role and database settings. If a machine goes down, the keepalives release its
# lock after about 30 seconds.
_BEGIN = """
BEGIN ISOLATION LEVEL READ COMMITTED READ WRITE;
SET LOCAL search_path TO {schema};
SET LOCAL lock_timeout = '10s';
SET LOCAL idle_in_transaction_session_timeout = 0;
SET LOCAL tcp_keepalives_idle = 10;
SET LOCAL tcp_keepalives_interval = 5;
SET LOCAL tcp_keepalives_count = 4;
SELECT set_config('synchronous_commit', 'on', true)
    WHERE current_setting('synchronous_commit') = 'off'
"""
_LOCK = "SELECT pg_advisory_xact_lock({})"

# The version is stored in a comment, which any role can read. Tables without one are version 1.
_VERSION = 1
_SCHEMA = f"""
CREATE SCHEMA IF NOT EXISTS {{schema}};
{TABLES.format(time="timestamptz", large="bigint", options="")}
COMMENT ON TABLE transactions IS 'unanimity staging area, version {_VERSION}'
"""
_SELECT_VERSION = """
SELECT substring(obj_description('transactions'::regclass, 'pg_class')
    FROM '^unanimity staging area, version ([0-9]+)')
"""


class PostgresStaging(Staging):
    """A staging area in a PostgreSQL schema, with a small connection pool."""

    _OLDER_THAN = "changed_at < now() - interval '{} days'"

    def __init__(self, dsn: str, name: str) -> None:
        """Connect on first use. Stores with the same name share the area."""
        super().__init__()
        self._driver = needed("psycopg", "a staging area in PostgreSQL")
        self._schema = '"{}"'.format(_schema_of(name).replace('"', '""'))
        self._begin = _BEGIN.format(schema=self._schema)
        self._connections = _Connections(self._driver, dsn)
        self._thread = threading.local()
        self._lock = threading.Lock()
        self._has_tables = False

    @contextmanager
    def locked(self, transaction_id: str) -> Iterator[None]:
        """Lock a transaction across all processes.

        The lock can be released between two statements, so the state must be read again.
        """
        self._create_tables()
        lock = _LOCK.format(_advisory_key(f"{self._schema}{transaction_id}"))
        # Take the in-process lock first, so that waiting threads do not occupy a connection.
        with self._locked_in_process(transaction_id), self._connections.session() as session:
            self._thread.session = (session, f"{self._begin};{lock}")
            try:
                yield
            finally:
                self._thread.session = None

    @contextmanager
    def _transaction(self) -> Iterator[Any]:
        with self._begun() as session:
            yield _Statements(session.connection)
            session.end("COMMIT")

    def _all(self, statement: str, *parameters: Any) -> list[tuple[Any, ...]]:
        with self._begun() as session:
            found = _Statements(session.connection).execute(statement, parameters)
            rows: list[tuple[Any, ...]] = found.fetchall()
        return rows

    @contextmanager
    def _begun(self) -> Iterator[_Session]:
        """Begin a transaction, reusing the session of `locked` if this thread is inside it."""
        locked = getattr(self._thread, "session", None)
        if locked is None:
            self._create_tables()
        sessions = self._connections.session() if locked is None else nullcontext(locked[0])
        driver = self._driver
        with sessions as session:
            session.begin(self._begin if locked is None else locked[1])
            try:
                yield session
            except (driver.DataError, driver.errors.ProgramLimitExceeded) as error:
                session.end("ROLLBACK")
                # The key contains a NUL, or is too long for an index.
                raise Refused(f"PostgreSQL cannot store this key or value: {error}") from None
            except BaseException:
                session.end("ROLLBACK")
                raise

    def _create_tables(self) -> None:
        """Create the tables if they are missing. Raises if they are from a later release."""
        with self._lock:
            if self._has_tables:
                return
            with self._connections.session() as session:
                session.begin(self._begin)
                connection = session.connection
                encoding = connection.execute("SHOW server_encoding").fetchone()[0]
                if encoding != "UTF8":
                    # Ids and keys can contain any character.
                    raise ConfigError(
                        "the database of the staging area must use the UTF8 encoding, got "
                        f"{encoding}"
                    )
                is_there = "SELECT to_regclass('fences') IS NOT NULL"
                if not connection.execute(is_there).fetchone()[0]:
                    connection.execute(_LOCK.format(_advisory_key(self._schema)))
                    # Another process may have created them in the meantime.
                    if not connection.execute(is_there).fetchone()[0]:
                        connection.execute(_SCHEMA.format(schema=self._schema))
                self._check_version(connection)
                session.end("COMMIT")
            self._has_tables = True

    def is_other_than(self, number: int) -> bool:
        """Whether the area that had this number has been deleted or replaced."""
        [(is_gone,)] = self._all("SELECT to_regclass('fences') IS NULL")
        return is_gone or super().is_other_than(number)

    def _check_version(self, connection: Any) -> None:
        version = int(connection.execute(_SELECT_VERSION).fetchone()[0] or 1)
        if version > _VERSION:
            raise ConfigError(
                f"the staging area {self._schema} has version {version}, but this release of "
                f"unanimity supports only version {_VERSION}; upgrade unanimity"
            )

    def close(self) -> None:
        """Close the connections until the next use."""
        self._connections.close()


class _Statements:
    """Wraps a connection so that it accepts the shared SQL, which uses `?` placeholders."""

    def __init__(self, connection: Any) -> None:
        self._connection = connection

    def execute(self, statement: str, parameters: Sequence[Any] = ()) -> Any:
        return self._connection.execute(statement.replace("?", "%s"), parameters)


class _Session:
    """A connection checked out of the pool, with or without an open transaction."""

    def __init__(self, idle: list[Any], connect: Callable[[], Any]) -> None:
        self.connection = idle.pop() if idle else connect()
        self._connect = connect
        self._is_open = False

    def begin(self, text: str) -> None:
        """Begin a transaction, unless one is already open."""
        if self._is_open:
            return
        try:
            self.connection.execute(text)
        except Exception:
            if not self.connection.closed:
                self.connection.close()
                raise
            # The idle connection may have been closed by the server or the network.
            self.connection = self._connect()
            self.connection.execute(text)
        self._is_open = True

    def end(self, word: str) -> None:
        """Commit or roll back, if a transaction is open."""
        if self._is_open:
            self._is_open = False
            if word == "COMMIT" or not self.connection.closed:
                self.connection.execute(word)


class _Connections:
    """A pool of connections, which are opened on demand."""

    def __init__(self, driver: Any, dsn: str) -> None:
        self._driver, self._dsn = driver, dsn
        self._free = threading.BoundedSemaphore(_CONNECTIONS_MAX)
        self._idle: list[Any] = []
        self._process = os.getpid()

    @contextmanager
    def session(self) -> Iterator[_Session]:
        with self._free:
            if self._process != os.getpid():
                # The parent process's connections must not be closed, so keep them alive.
                _parent_connections.extend(self._idle)
                self._process, self._idle = os.getpid(), []
            session = _Session(self._idle, self._connect)
            try:
                yield session
                session.end("ROLLBACK")
            finally:
                self._keep(session.connection)

    def _connect(self) -> Any:
        given = self._driver.conninfo.conninfo_to_dict(self._dsn)
        timeouts = {name: value for name, value in _TIMEOUTS.items() if name not in given}
        return self._driver.connect(
            self._dsn, autocommit=True, prepare_threshold=None, client_encoding="utf8", **timeouts
        )

    def _keep(self, connection: Any) -> None:
        """Return a connection to the pool, or close it if it has an open transaction."""
        idle = self._driver.pq.TransactionStatus.IDLE
        if not connection.closed and connection.info.transaction_status != idle:
            connection.close()
        if not connection.closed:
            self._idle.append(connection)

    def close(self) -> None:
        while self._idle:
            self._idle.pop().close()


_parent_connections: list[Any] = []


def _schema_of(name: str) -> str:
    """Return a store's schema name. A name that is too long is truncated and given a hash."""
    schema = (_PREFIX + name).encode()
    if len(schema) > _NAME_BYTES_MAX:
        digest = _digest(name).hex()
        schema = schema[: _NAME_BYTES_MAX - len(digest) - 1] + f"_{digest}".encode()
    return schema.decode(errors="ignore")


def _advisory_key(text: str) -> int:
    """Return the advisory lock key for a string."""
    return int.from_bytes(_digest(text), "big", signed=True)


def _digest(text: str) -> bytes:
    return hashlib.blake2b(text.encode(), digest_size=8).digest()
