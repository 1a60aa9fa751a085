"""The built-in stores.

Most are implemented in Rust and run without holding the GIL. A service's engine uses `_native`
directly. The methods here are for using a store without a service, and for reading committed data.
The stores that are built on a server's Python client derive from `StagedStore` and live in
`_stores.clients`. Their client library is imported when a store is created.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from importlib import import_module
from math import inf
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar, Literal
from weakref import WeakValueDictionary

from . import _engine
from ._base.forks import live_members
from ._base.paths import absolute_path
from ._base.secrets import store_addresses
from ._exceptions import ConfigError, StoreError
from ._runtime.bridge import call_engine
from ._runtime.cleanup import run_to_completion
from ._runtime.overrides import reject_patch
from ._stores import (
    AbortResult,
    CommitResult,
    IStorageStore,
    OperationRequest,
    OperationResult,
    PrepareRequest,
    PrepareResult,
)
from ._stores.answers import with_failure, with_results
from ._stores.lazy_client import checked_text
from ._stores.leases import live_services
from ._stores.listing import keys_of_folder, pages_of
from ._stores.operations import (
    AddOperation,
    FileOperations,
    KeyValueOperations,
    Operations,
    RedisOperations,
    SqlOperations,
)
from ._stores.sql.pgvector import Distance, nearest_rows
from ._stores.sql.row_reads import ReadsRows, RowSnapshot
from ._stores.sql.statements import sql_operations
from ._stores.vectors import Match
from ._types import CoordinationRequest

if TYPE_CHECKING:
    from ._stores.clients.chroma import ChromaStore
    from ._stores.clients.falkor import FalkorStore
    from ._stores.clients.ladybug import LadybugStore
    from ._stores.clients.lance import LanceStore
    from ._stores.clients.qdrant import QdrantStore
    from ._stores.clients.s3 import S3Store
    from ._stores.sql.outbox_block import OutboxBlock

__all__ = [
    "ChromaStore",
    "FalkorStore",
    "FileStore",
    "LadybugStore",
    "LanceStore",
    "Match",
    "MemoryStore",
    "MySqlStore",
    "Operations",
    "PostgresStore",
    "QdrantStore",
    "RedisDurability",
    "RedisStore",
    "S3Store",
    "SqliteStore",
]

# The client-based stores are slow to import, so they are imported lazily.
_LATE = {
    "ChromaStore": "chroma",
    "FalkorStore": "falkor",
    "LadybugStore": "ladybug",
    "LanceStore": "lance",
    "QdrantStore": "qdrant",
    "S3Store": "s3",
}


def __getattr__(name: str) -> object:
    """Import a client-based store on first use."""
    if name not in _LATE:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    value: object = getattr(import_module(f"{__package__}._stores.clients.{_LATE[name]}"), name)
    globals()[name] = value
    return value


def __dir__() -> list[str]:
    # Keep names that are merely imported here out of editor completions.
    return sorted({name for name in globals() if name.startswith("__")} | set(__all__))


async def _key_pages(native: _engine.NativeStore, prefix: str) -> AsyncIterator[list[str]]:
    """Yield the keys of a store in pages."""
    cursor: str | None = None
    while True:
        keys, cursor = await call_engine(native.keys, prefix, cursor)
        yield keys
        if cursor is None:
            return


_LAST_RESOURCE_MODES = {False: "never", "auto": "auto", True: "always"}


def _last_resource(value: object) -> str:
    """Return the engine's name for a value of the `last_resource` option."""
    if isinstance(value, (bool, str)) and value in _LAST_RESOURCE_MODES:
        return _LAST_RESOURCE_MODES[value]
    raise ConfigError(f'last_resource must be True, False or "auto", got {value!r}')


def _check_connections(least: int, most: int) -> None:
    if not 0 <= least <= most or most < 1:
        raise ConfigError(
            "max_connections must be at least 1, and min_connections must be between 0 and "
            f"max_connections, got min_connections={least} and max_connections={most}"
        )


def _time_in(note: str | None) -> int:
    """Parse a store's note of when it was created. Those of early releases have none."""
    time = (note or "").removeprefix("created by unanimity at ").strip()
    return int(time) if time.isdecimal() else 0


def _path(value: str | os.PathLike[str], what: str) -> str:
    path = os.fspath(value) if isinstance(value, os.PathLike) else value
    return absolute_path(checked_text(path, what), what)


# The open stores that own threads and connections, by id.
_instances: WeakValueDictionary[int, NativeStore] = WeakValueDictionary()
_parent_stores: list[_engine.NativeStore] = []


def _detach_after_fork() -> None:
    """In a forked child, detach the parent's stores without closing them."""
    for store in live_members(_instances):
        vars(store).pop("_queries", None)
        if "_native" in vars(store):
            _parent_stores.append(vars(store).pop("_native"))


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_detach_after_fork)


@dataclass(frozen=True)
class StoreKind:
    """Describes a store class to the engine, the command line and tracing."""

    name: str
    """The name used in the bindings' `store_kinds.rs` and in `--store NAME=KIND:WHERE`."""
    system: str | None = None
    """The database system according to OpenTelemetry's conventions, for spans."""
    has_server: bool = False
    """Whether the store's address refers to a server, and so may contain a password."""


def classes_by_kind() -> dict[str, type[NativeStore]]:
    """Return the store classes that a command can open from an address."""
    known = (globals()[name] for name in __all__ if name in globals())
    native = (kind for kind in known if isinstance(kind, type) and issubclass(kind, NativeStore))
    return {kind._kind.name: kind for kind in native if not kind.is_volatile}


class NativeStore(IStorageStore):
    """The base class of the native stores. A store created before a fork can be used after it."""

    _kind: ClassVar[StoreKind]
    _numbers_operations = True
    _needs_type = True
    _native: _engine.NativeStore

    def __init__(self, native: _engine.NativeStore, name: str) -> None:
        self._native = native
        self.store_name = name
        # A memory store is not recreated after a fork, because the new one would be empty.
        if hasattr(self, "_make_native") and not self.is_volatile:
            _instances[id(self)] = self

    def _create_native(self, name: str, **settings: Any) -> _engine.NativeStore:
        """Create the native store, and remember how to recreate it in a forked process."""
        store_addresses.add(settings.get("dsn") or settings.get("url") or "")
        self._make_native = partial(
            _engine.NativeStore, self._kind.name, checked_text(name, "name"), settings
        )
        return self._make_native()

    if not TYPE_CHECKING:

        def __setattr__(self, name: str, value: Any) -> None:
            """Raise if a method is replaced that a running service does not call in Python."""
            if (
                name.endswith(("_transaction", "_operation"))
                and name not in vars(self)
                and getattr(type(self), name, 0) is getattr(NativeStore, name, None)
                and any(it is self for user in live_services() for it in user.stores.values())
            ):
                reject_patch(self, name)
            super().__setattr__(name, value)

        def __getattr__(self, name: str) -> Any:
            """Recreate the native store on first use in a forked process."""
            if name != "_native" or "_make_native" not in vars(self):
                raise AttributeError(f"{type(self).__name__!r} object has no attribute {name!r}")
            # Another thread may have created it in the meantime.
            return vars(self).setdefault(name, self._make_native())

    async def prepare_transaction(self, request: PrepareRequest) -> PrepareResult:
        """Validate a transaction's operations, save them without making them visible, and vote.

        The service calls this in the first phase of a two-phase commit. The returned vote is
        "COMMIT" if the store promises that it can commit, or "ABORT" if it rejects the transaction.

        The store also votes "ABORT" if this transaction has lost a lock, for example because the
        lock expired, and a later transaction has since used that lock in this store. The store
        detects this from `request.fencing_tokens`, which are numbers that increase each time a lock
        is granted; see `PrepareRequest`. If you call this method yourself, for example in a test,
        you can pass plain ints as tokens, and the store assumes that their locks are exclusive.
        """
        answer: tuple[str, str | None, object, list[Any] | None] = await call_engine(
            self._native.prepare,
            request.transaction_id,
            request.operations,
            request.timeout_seconds,
            request.fencing_tokens or None,
        )
        vote = with_failure(PrepareResult(self.store_name, *self._checked(answer[:2])), answer[2])
        return with_results(vote, answer[3])

    async def commit_transaction(self, transaction_id: str) -> CommitResult:
        """Commit the changes that `prepare_transaction` has saved for this transaction id.

        The service calls this in the second phase of a two-phase commit, once it has decided to
        commit. Readers can then see the changes. Repeating the call is harmless.
        """
        answer: tuple[str, str | None] = await call_engine(self._native.commit, transaction_id)
        return CommitResult(self.store_name, *self._checked(answer))

    async def abort_transaction(self, transaction_id: str) -> AbortResult:
        """Discard the changes that `prepare_transaction` has saved for this transaction id.

        The service calls this to roll back a two-phase commit. Repeating the call is harmless.
        """
        answer: tuple[str, str | None] = await call_engine(self._native.abort, transaction_id)
        return AbortResult(self.store_name, *self._checked(answer))

    async def execute_operation(self, request: OperationRequest) -> OperationResult:
        """Execute one operation, such as a saga step, and commit it immediately.

        If you repeat the call with the same transaction id and operation id, the store returns the
        first result, and changes nothing.
        """
        return await self._step(request, undo=False)

    async def compensate_operation(self, request: OperationRequest) -> OperationResult:
        """Undo a saga step by executing the operation in `request.operation["compensation"]`.

        The service calls this when it rolls back a saga. If the call is repeated for the same step,
        the compensation is not applied a second time.
        """
        return await self._step(request, undo=True)

    async def _clear_native(self, transactions: list[tuple[str, list[str]]]) -> None:
        await call_engine(self._native.clear, transactions)

    async def _raise_token_floor(self, resource: str, token: int, keys: str) -> None:
        await call_engine(self._native.raise_token_floor, resource, token, keys)

    async def _lower_tokens(self, resource: str, token: int, keys: str) -> None:
        await call_engine(self._native.lower_tokens, resource, token, keys)

    async def _step(self, request: OperationRequest, *, undo: bool) -> OperationResult:
        given, results = request._for_built_in(undo=undo)
        operation = {**given, "operation_id": request.operation_id}
        answer: tuple[str, Any, str | None, bool, object] = await call_engine(
            self._native.execute,
            request.transaction_id,
            operation,
            results,
            request.timeout_seconds,
            undo,
        )
        status, result, message, retryable, facts = answer
        self._checked((status, message))
        done = OperationResult(self.store_name, status, result, message, retryable)
        return with_failure(done, facts)

    async def list_prepared_transactions(self) -> list[str]:
        """List the ids of the transactions that this store has prepared but not yet finished.

        A transaction is listed from `prepare_transaction` until it is committed or aborted. After a
        crash, the service uses the list to find the transactions that it must still commit or
        abort.
        """
        return await call_engine(self._native.list_prepared)

    def _mistake_in(self, operation: dict[str, Any]) -> str | None:
        """Return why the store would reject an operation regardless of its data, or None."""
        return self._native.mistake_in("outbox", operation)

    def _checked(self, answer: tuple[str, str | None]) -> tuple[str, str | None]:
        if answer[0] == "UNKNOWN":
            # The result classes have no status for an unknown outcome.
            message = answer[1] or (
                f"the outcome of the operation in the store '{self.store_name}' is not known"
            )
            raise StoreError(message, store=self.store_name, code="store.unknown", retryable=True)
        return answer

    async def close(self) -> None:
        """Close the store's files and connections, if it has any.

        Closing does not abort the transactions that the store has prepared.
        """
        await run_to_completion(asyncio.to_thread(self._native.close))

    def __repr__(self) -> str:
        return f"{type(self).__name__}(name={self.store_name!r})"


class SqlStore(ReadsRows, NativeStore):
    """The base class of the SQL stores."""

    _native: _engine.NativeStore
    _dialects: tuple[str, ...]
    """The SQLAlchemy dialect names of the database."""
    _schemas: Sequence[str] = ()
    """The schemas that the store's address names."""
    _creation_query: str
    """Reads the `note` of when the store's tables were created, and has no row without them."""

    async def _read_creation(self) -> float:
        found = await self._fetch(self._creation_query, (), lambda rows, _: rows)
        return _time_in(found[0]["note"]) if found else inf

    def operations_for(self, add: AddOperation) -> SqlOperations:
        """Return the object whose methods add this store's operations to a transaction.

        You do not call `operations_for` yourself. To get the object, call `tx.on(store)` inside
        `async with service.transaction() as tx`. It has one method for each type of operation that
        this store supports.
        """
        return sql_operations(add, self._dialects[0])

    def _snapshot(self) -> RowSnapshot:
        """Return a snapshot object. The snapshot itself is taken later."""
        return RowSnapshot(self._native.snapshot(), self._queries)

    async def outbox(self, connection: Any, request: CoordinationRequest) -> None:
        """Save a request, so that a service runs it after your own database transaction commits.

        The request is written to the outbox, a table in this store's database, as part of the
        transaction that is open on `connection`. If that transaction commits, a service runs the
        request once. That service needs a store for this database that was created with
        `serves_outbox=True`. If your transaction rolls back, the request never runs.

        `connection` must be connected to this store's database. For SQLite and PostgreSQL, it can
        be any connection that `Transaction.enlist` accepts. For MySQL and MariaDB, use a connection
        from a driver such as PyMySQL, aiomysql or asyncmy.

        Raises `InvalidRequest` if the request is invalid.
        """
        from ._stores.sql.outbox import write_intent

        await write_intent(connection, request, self._dialects, self._schemas)

    def after_commit(self, connection: Any, coordination_id: str | None = None) -> OutboxBlock:
        """Return an `async with` block whose operations run after your SQL transaction commits.

        When the block exits, the operations are written to the outbox, which is a table of requests
        in this store's database. That write is part of the open transaction of `connection`, your
        own connection to the database. If your transaction commits, a service runs the operations
        once. That service needs a store for this database that was created with
        `serves_outbox=True`. If the transaction rolls back, the operations never run.

        `coordination_id` is the id under which the operations run. By default, one is generated.

        Examples:
            >>> people, index = PostgresStore("postgresql://app@localhost/shop"), MemoryStore()
            >>> async def rename(connection, name):
            ...     async with connection.transaction():
            ...         await connection.execute("UPDATE person SET name = $1", name)
            ...         async with people.after_commit(connection) as later:
            ...             later.on(index).put("ann", name)
        """
        from ._stores.sql.outbox_block import OutboxBlock

        return OutboxBlock(partial(self.outbox, connection), coordination_id)


class MemoryStore(NativeStore):
    """A key-value store that keeps its data only in memory, until the process exits.

    It supports the operations `put`, `delete` and `check`.

    Args:
        name: The name that identifies the store in error and log messages.

    Examples:
        >>> stock = MemoryStore("stock")
        >>> service = CoordinationService({"stock": stock}, journal="memory:")
        >>> async with service.transaction(coordination_id="lamp-1") as tx:
        ...     tx.on(stock).put("lamp", 2)
        'lamp-1:0'
        >>> await stock.get("lamp")
        2
    """

    is_volatile = True
    _kind = StoreKind("memory")

    def __init__(self, name: str = "memory") -> None:
        """Create an empty store."""
        super().__init__(self._create_native(name), name)

    def operations_for(self, add: AddOperation) -> KeyValueOperations:
        """Return the object whose methods add this store's operations to a transaction.

        You do not call `operations_for` yourself. To get the object, call `tx.on(store)` inside
        `async with service.transaction() as tx`. It has one method for each type of operation that
        this store supports.
        """
        return KeyValueOperations(add)

    async def get(self, key: str) -> Any:
        """Return the committed value of a key, or None if there is none."""
        return await call_engine(self._native.get, key)

    def list_keys(self, prefix: str = "") -> AsyncIterator[list[str]]:
        """Yield the committed keys that start with `prefix` in batches, in no particular order.

        If the store's data changes while you iterate, a key can appear more than once.
        """
        return _key_pages(self._native, prefix)


class FileStore(NativeStore):
    """A key-value store backed by a directory. Keys are relative paths, values are str or bytes.

    Args:
        root: The directory that holds the files. It must be on a local file system.
        name: The name that identifies the store in error and log messages.

    Examples:
        >>> invoices = FileStore("invoices")
        >>> service = CoordinationService({"invoices": invoices}, journal="memory:")
        >>> async with service.transaction(coordination_id="order-1") as tx:
        ...     tx.on(invoices).put("2030/1.txt", "one lamp")
        'order-1:0'
        >>> await invoices.get_text("2030/1.txt")
        'one lamp'
    """

    _kind = StoreKind("files")
    _keys_are_paths = True

    def __init__(self, root: str | os.PathLike[str], name: str = "files") -> None:
        """Use the directory `root`, creating it if necessary."""
        self._path = _path(root, "root")
        super().__init__(self._create_native(name, root=self._path), name)

    def operations_for(self, add: AddOperation) -> FileOperations:
        """Return the object whose methods add this store's operations to a transaction.

        You do not call `operations_for` yourself. To get the object, call `tx.on(store)` inside
        `async with service.transaction() as tx`. It has one method for each type of operation that
        this store supports.
        """
        return FileOperations(add)

    async def get(self, key: str) -> bytes | None:
        """Return the committed bytes of the file at the relative path `key`.

        Returns None if there is no such file.
        """
        return await call_engine(self._native.get, key)

    async def get_text(self, key: str, encoding: str = "utf-8") -> str | None:
        """Return the committed content of the file at the relative path `key`, as text.

        Returns None if there is no such file.
        """
        content = await self.get(key)
        return None if content is None else content.decode(encoding)

    def list_keys(self, prefix: str = "") -> AsyncIterator[list[str]]:
        """Yield the relative paths of the committed files in batches, in no particular order.

        To list only the files under one folder, pass the folder and a slash as `prefix`, as in
        "2030/". Any text after the last slash is ignored, so "2030/jan" lists the same files as
        "2030/".
        """
        return pages_of(keys_of_folder(self._path, prefix))

    async def _read_creation(self) -> float:
        def read(folder: Path) -> float:
            try:
                return _time_in((folder / "created").read_text())
            except FileNotFoundError:
                return 0 if folder.exists() else inf

        return await asyncio.to_thread(read, Path(self._path, ".unanimity"))


class SqliteStore(SqlStore):
    """An SQL store backed by a SQLite file. Statements use `?` placeholders.

    Args:
        path: The database file, which is created if necessary.
        name: The name that identifies the store in error and log messages.
        last_resource: Whether this store is a transaction's last resource. A last resource does not
            prepare. It commits after all other stores have prepared, and they commit only if its
            commit succeeds. With True, this store is always the last resource. With False, it never
            is. With "auto", it is the last resource if you open your own connection to the same
            file, and pass that connection to `Transaction.enlist`. If you enlist no connection,
            "auto" makes this store the last resource only if the transaction writes to it, and to
            no other store whose `last_resource` is "auto" or True. `CoordinationService.explain`
            shows which store is chosen.
        foreign_keys: Whether foreign keys are enforced. By default, they are enforced in a file
            that a `SqliteStore` has created, but not in a file that another program has created. If
            you pass True or False, the setting is saved in the file.
        serves_outbox: With True, a service that has this store runs the requests that `outbox` and
            `after_commit` have written to the file's `unanimity_outbox` table.

    Examples:
        >>> orders = SqliteStore("orders.db")
        >>> service = CoordinationService({"orders": orders}, journal="memory:")
        >>> async with service.transaction(coordination_id="order-1") as tx:
        ...     tx.on(orders).execute("CREATE TABLE orders (id INTEGER, item TEXT)")
        ...     tx.on(orders).execute("INSERT INTO orders VALUES (?, ?)", [1, "lamp"])
        'order-1:0'
        'order-1:1'
        >>> await orders.fetch("SELECT * FROM orders WHERE id = ?", [1])
        [{'id': 1, 'item': 'lamp'}]
    """

    _kind = StoreKind("sqlite", system="sqlite")
    _dialects = ("sqlite",)
    _creation_query = "SELECT max(value) AS note FROM unanimity_settings WHERE name = 'created_at'"

    def __init__(
        self,
        path: str | os.PathLike[str],
        name: str = "sqlite",
        *,
        last_resource: bool | Literal["auto"] = False,
        foreign_keys: bool | None = None,
        serves_outbox: bool = False,
    ) -> None:
        """Create the store."""
        use = _last_resource(last_resource)
        self._path = _path(path, "path")
        native = self._create_native(
            name,
            path=self._path,
            last_resource=use,
            foreign_keys=foreign_keys,
            serves_outbox=bool(serves_outbox),
        )
        super().__init__(native, name)
        self.last_resource = last_resource

    async def _read_creation(self) -> float:
        try:
            return await super()._read_creation()
        except StoreError:
            # The engine never opens the new file, which would get the old write-ahead log.
            if await call_engine(self._native.read_creation):
                return inf
            raise


class PostgresStore(SqlStore):
    """An SQL store backed by a PostgreSQL database. Statements use `$1` placeholders.

    The store prepares its changes with PREPARE TRANSACTION. If it is the last resource (see
    `last_resource`), it uses a plain COMMIT instead.

    Args:
        dsn: The database's address, as a URL ("postgresql://app@localhost/shop") or as key=value
            pairs ("host=localhost dbname=shop").
        name: The name that identifies the store in error and log messages.
        min_connections: The minimum size of the connection pool.
        max_connections: The maximum size of the connection pool.
        last_resource: Whether this store is a transaction's last resource. A last resource does not
            prepare. It commits after all other stores have prepared, and they commit only if its
            commit succeeds. With True, this store is always the last resource. With None, it is the
            last resource in two cases: you pass a connection to its database to
            `Transaction.enlist`, or the server cannot prepare because its
            `max_prepared_transactions` is 0. With "auto", the store is the last resource in those
            two cases, and can also be chosen if the transaction writes to it, and to no other store
            whose `last_resource` is "auto" or True. With False, it is never the last resource, and
            you get an error if the server cannot prepare. `CoordinationService.explain` shows which
            store is chosen.
        serves_outbox: With True, a service that has this store runs the requests that `outbox` and
            `after_commit` have written to the database's `unanimity_outbox` table.

    Examples:
        >>> orders = PostgresStore("postgresql://app@localhost/shop", "orders")
        >>> service = CoordinationService({"orders": orders}, journal="memory:")
    """

    _probe = NativeStore.list_prepared_transactions
    _kind = StoreKind("postgres", system="postgresql", has_server=True)
    _dialects = ("postgresql",)
    _creation_query = (
        "SELECT obj_description(oid, 'pg_class') AS note FROM pg_class "
        "WHERE oid = to_regclass('unanimity_prepared')"
    )

    def __init__(
        self,
        dsn: str,
        name: str = "postgres",
        min_connections: int = 1,
        max_connections: int = 20,
        *,
        serves_outbox: bool = False,
        last_resource: bool | Literal["auto"] | None = None,
    ) -> None:
        """Create the store. It connects on first use."""
        _check_connections(min_connections, max_connections)
        native = self._create_native(
            name,
            dsn=checked_text(dsn, "dsn"),
            min_connections=min_connections,
            max_connections=max_connections,
            last_resource=None if last_resource is None else _last_resource(last_resource),
            serves_outbox=bool(serves_outbox),
        )
        super().__init__(native, name)
        self.last_resource = last_resource
        self._schemas = _engine.postgres_schemas(dsn)

    async def nearest(
        self,
        table: str,
        vector: Any,
        limit: int = 10,
        where: Mapping[str, Any] | None = None,
        *,
        key: str = "id",
        column: str = "embedding",
        distance: Distance = "cosine",
    ) -> list[Match]:
        """Return the committed rows whose vectors are nearest to `vector`, nearest first.

        The search requires the pgvector extension.

        Args:
            table: The table to search.
            vector: The query vector, which may be a NumPy array.
            limit: The maximum number of matches.
            where: Restricts the search to rows with these values. Give one value or a list of
                values for a column, as in `{"owner": "ann", "year": [2030, 2031]}`.
            key: The column that identifies a row. Its value is returned as `Match.key`.
            column: The column that contains the vectors.
            distance: The distance function: "cosine", "l2", "l1" or "inner_product". PostgreSQL
                uses a vector index only if the index was built for the same distance function.
        """
        return await nearest_rows(
            self.fetch_typed, table, vector, limit, where or {}, key, column, distance
        )


class MySqlStore(SqlStore):
    """An SQL store backed by a MySQL or MariaDB database. Statements use `?` placeholders.

    The store prepares its changes with XA transactions. If it is the last resource (see
    `last_resource`), it uses a plain COMMIT instead.

    Args:
        dsn: A URL of the form mysql://user:password@host:port/database.
        name: The name that identifies the store in error and log messages.
        min_connections: The minimum size of the connection pool.
        max_connections: The maximum size of the connection pool. A prepared transaction
            occupies its connection until it finishes, so this also limits how many
            coordinations can be prepared concurrently.
        last_resource: Whether this store is a transaction's last resource. A last resource does not
            prepare. It commits after all other stores have prepared, and they commit only if its
            commit succeeds. With True, this store is always the last resource. With "auto", it is
            the last resource only if the transaction writes to it, and to no other store whose
            `last_resource` is "auto" or True. `CoordinationService.explain` shows which store is
            chosen.
        serves_outbox: With True, a service that has this store runs the requests that `outbox` and
            `after_commit` have written to the database's `unanimity_outbox` table.

    Examples:
        >>> orders = MySqlStore("mysql://app@localhost/shop", "orders")
        >>> service = CoordinationService({"orders": orders}, journal="memory:")
    """

    _probe = NativeStore.list_prepared_transactions
    _kind = StoreKind("mysql", system="mysql", has_server=True)
    _dialects = ("mysql", "mariadb")
    _creation_query = (
        "SELECT TABLE_COMMENT AS note FROM information_schema.TABLES "
        "WHERE TABLE_SCHEMA = DATABASE() AND TABLE_NAME = 'unanimity_prepared'"
    )

    def __init__(
        self,
        dsn: str,
        name: str = "mysql",
        min_connections: int = 1,
        max_connections: int = 20,
        *,
        last_resource: bool | Literal["auto"] = False,
        serves_outbox: bool = False,
    ) -> None:
        """Create the store. It connects on first use."""
        _check_connections(min_connections, max_connections)
        native = self._create_native(
            name,
            dsn=checked_text(dsn, "dsn"),
            min_connections=min_connections,
            max_connections=max_connections,
            last_resource=_last_resource(last_resource),
            serves_outbox=bool(serves_outbox),
        )
        super().__init__(native, name)
        self.last_resource = last_resource


@dataclass(frozen=True)
class RedisDurability:
    """Describes whether a Redis server's acknowledged writes survive a crash of its machine.

    Examples:
        >>> cache = RedisStore("redis://localhost:6379/0", "cache")
        >>> async def warn():
        ...     durability = await cache.durability()
        ...     print(durability)
    """

    level: str
    """A word that says when the Redis server syncs a write to disk.

    With "always", the server syncs each write before it responds. With "waited", it syncs once a
    second, and the store waits for that sync before it confirms a change. With "every_second", the
    server syncs once a second, and the store does not wait. With "system", the operating system
    decides when. With "snapshots", data reaches the disk only in snapshots. The level is "unknown"
    if the store cannot read the server's settings.
    """
    is_durable: bool
    """Whether a change is on the Redis server's disk as soon as it is prepared or committed."""
    explanation: str
    """A message that explains `level`, and how to make the server's writes more durable."""


class RedisStore(NativeStore):
    """A key-value store backed by Redis. Supports put (with `ttl_seconds`), delete and check.

    A value is a str, bytes or an int. It is stored as an ordinary Redis string, which other Redis
    clients can read.

    Args:
        url: A redis://, rediss://, redis+unix:// or redis+sentinel:// URL.
        name: The name that identifies the store in error and log messages.
        prefix: A string that is prepended to each of your keys. With "cache:", the key "ann" is
            stored as "cache:ann".
        waits_for_disk: Applies only to a server with `appendfsync everysec`, which syncs its writes
            to disk once a second. With True, the store waits for the next sync before it confirms a
            change. The store can wait only with Redis 7.2 or later, which has the WAITAOF command.
            With False, or with an older server, a crash of the server's machine can lose the most
            recently prepared and committed changes.
        may_lose_data: Whether a service may change a server that has no append-only file, which
            is the default of Redis, or that may evict any key. Such a server can lose committed
            changes, while the other stores keep theirs. With False, the service rejects new
            requests that would change such a server.

    Examples:
        >>> cache = RedisStore("redis://localhost:6379/0", "cache")
        >>> service = CoordinationService({"cache": cache}, journal="memory:")
    """

    _probe = NativeStore.list_prepared_transactions
    _kind = StoreKind("redis", system="redis", has_server=True)

    def __init__(
        self,
        url: str,
        name: str = "redis",
        *,
        prefix: str = "",
        waits_for_disk: bool = True,
        may_lose_data: bool = False,
    ) -> None:
        """Create the store. It connects on first use."""
        if not isinstance(prefix, str):
            raise ConfigError(f"prefix must be a str, got {prefix!r}")
        if not isinstance(may_lose_data, bool):
            raise ConfigError(f"may_lose_data must be True or False, got {may_lose_data!r}")
        self._prefix, self._accepts_loss = prefix, may_lose_data
        native = self._create_native(
            name,
            url=checked_text(url, "url"),
            prefix=prefix,
            waits_for_disk=bool(waits_for_disk),
            may_lose_data=may_lose_data,
        )
        super().__init__(native, name)

    def operations_for(self, add: AddOperation) -> RedisOperations:
        """Return the object whose methods add this store's operations to a transaction.

        You do not call `operations_for` yourself. To get the object, call `tx.on(store)` inside
        `async with service.transaction() as tx`. It has one method for each type of operation that
        this store supports.
        """
        return RedisOperations(add)

    async def get(self, key: str) -> bytes | None:
        """Return the committed value of a key, or None if there is none."""
        return await call_engine(self._native.get, key)

    async def get_text(self, key: str, encoding: str = "utf-8") -> str | None:
        """Return the committed value of a key as text, or None if there is none."""
        value = await self.get(key)
        return None if value is None else value.decode(encoding)

    def list_keys(self, prefix: str = "") -> AsyncIterator[list[str]]:
        """Yield the committed keys that start with `prefix` in batches, in no particular order.

        If the store's data changes while you iterate, a key can appear more than once.
        """
        return _key_pages(self._native, prefix)

    async def _place_of_data(self) -> str:
        return self._prefix

    async def _read_creation(self) -> float:
        return await call_engine(self._native.read_creation)

    async def _may_lose_data(self) -> bool:
        return self._accepts_loss or not (await self.durability()).is_durable

    async def durability(self) -> RedisDurability:
        """Report whether a crash of the Redis server can lose writes that it has acknowledged.

        The result is based on the settings that the server had when the store connected.
        """
        found = await asyncio.to_thread(self._native.durability)
        assert found is not None, "a Redis store always reports its durability"
        return RedisDurability(*found)
