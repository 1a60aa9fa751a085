"""The operations of each store as typed methods, and the fields that each store reads.

`Transaction.on(store)` and `Saga.on` return an instance of one of these classes. Each method adds
one operation in the format that the store expects. Invariant: `_fields_by_type` lists everything
that a built-in store reads in addition to `COMMON_FIELDS`, because any other field is rejected.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import cache
from inspect import iscoroutinefunction
from types import EllipsisType
from typing import TYPE_CHECKING, Any, ClassVar, Literal, Protocol, TypeVar

from .._engine import copy_within
from .._exceptions import InvalidRequest
from .._types import CoordinationRequest
from .._values.capture import copy_object
from .._values.limits import BYTES_MAX
from .._values.operation_id import OperationId
from .._values.tags import SCALARS

__all__ = [
    "COMMON_FIELDS",
    "AddOperation",
    "ChromaOperations",
    "FileOperations",
    "GraphOperations",
    "KeyValueOperations",
    "ObjectOperations",
    "OffersOperations",
    "Operations",
    "RedisOperations",
    "SqlOperations",
    "VectorOperations",
    "add_to",
    "operations_of",
]

COMMON_FIELDS = frozenset(
    {
        "access",
        "after_commit",
        "compensation",
        "depends_on",
        "key",
        "listed_as",
        "max_retries",
        "metadata",
        "operation_id",
        "pivot",
        "resource",
        "store",
        "timeout_seconds",
        "type",
    }
)
"""The fields that an operation may have in every store."""

AddOperation = Callable[[str, dict[str, Any]], str]
"""Adds an operation with the given type and fields, and returns its id."""

_Offered = TypeVar("_Offered", covariant=True)
_type_of, _are_scalars = type, SCALARS.issuperset


# Which stores have a method, for the error when it is called on the wrong kind of store.
_STORES_WITH_METHOD = dict.fromkeys(("put", "delete"), "a key-value store, such as FileStore,")
_STORES_WITH_METHOD["execute"] = "an SQL store, such as SqliteStore,"


class Operations:
    """The base class of the objects that `tx.on(store)` returns. Subclass it for a custom store.

    Write one method for each type of operation that your store supports. The method should call
    `self.add` with the operation's type and fields, and return the id that `add` returns. Give your
    store a method `operations_for` that returns an instance of your subclass. `tx.on(store)` then
    returns that instance.

    Examples:
        >>> from unanimity.stores import Operations
        >>> class MailOperations(Operations):
        ...     def send(self, to: str, text: str) -> str:
        ...         return self.add("send", to=to, text=text)
        >>> class Mails(Participant):
        ...     def operations_for(self, add) -> MailOperations:
        ...         return MailOperations(add)
    """

    fields: ClassVar[frozenset[str] | None] = None
    """The names of the operation fields that this store reads, or None if it accepts any field.

    If an operation has a field that is not listed, such as a misspelled one, the service rejects
    the request. Fields that all stores have, such as "type" and "metadata", need not be listed.
    """

    _fields_by_type: ClassVar[Mapping[str, tuple[str, ...]]] = {}

    __slots__ = ("_add",)

    def __init__(self, add: AddOperation) -> None:
        """Wrap the function that adds an operation."""
        self._add = add

    def add(self, type: str, /, **fields: Any) -> str:
        """Add an operation on this store to the transaction, and return the operation's id.

        `type` is the operation's type, and the keyword arguments are its other fields, as in
        `add("put", key="lamp", value=2)`.
        """
        return self._add(type, fields)

    if not TYPE_CHECKING:

        def __getattr__(self, name: str) -> None:
            """Raise an AttributeError that lists the available methods."""
            if name.startswith("_"):
                raise AttributeError(f"{type(self).__name__!r} object has no attribute {name!r}")
            has = ", ".join(f"{known}()" for known in sorted(_names_in(self)))
            owner = (
                f"; {_STORES_WITH_METHOD[name]} has {name}()" if name in _STORES_WITH_METHOD else ""
            )
            raise AttributeError(f"this store has no {name}(); it has {has or 'add()'}{owner}")


class OffersOperations(Protocol[_Offered]):
    """A store that provides its operations as typed methods."""

    def operations_for(self, add: AddOperation, /) -> _Offered:
        """Return the store's operations as methods that call `add`."""


class Compilable(Protocol):
    """A SQLAlchemy statement."""

    def compile(self) -> object:
        """Compile the statement."""


class SqlOperations(Operations):
    """The operations of `SqliteStore`, `PostgresStore` and `MySqlStore`.

    Examples:
        >>> rows = SqliteStore("orders.db")
        >>> service = CoordinationService({"rows": rows}, journal="memory:")
        >>> async with service.transaction("order-1") as tx:
        ...     tx.on(rows).execute("CREATE TABLE orders (id INTEGER, item TEXT)")
        ...     tx.on(rows).execute("INSERT INTO orders VALUES (?, ?)", [1, "lamp"], expect_rows=1)
        'order-1:0'
        'order-1:1'
    """

    fields = frozenset({"expect_rows", "many", "parameters", "statement"})
    _fields_by_type: ClassVar = {"execute": ("statement", "parameters", "many", "expect_rows")}
    __slots__ = ()

    def execute(
        self,
        statement: str | Compilable,
        parameters: Sequence[Any] | Mapping[str, Any] | None = None,
        *,
        expect_rows: int | None = None,
        many: bool = False,
        key: object = None,
        access: Literal["read", "write"] | None = None,
        operation_id: str | None = None,
    ) -> str:
        """Add an SQL statement, and return its operation id.

        Args:
            statement: The SQL, using the database's own placeholder syntax, or a SQLAlchemy
                statement, such as `insert(User).values(name=name)`.
            parameters: The values for the placeholders. For SQLAlchemy, a dict or a list of dicts.
            expect_rows: Abort the transaction unless the statement changes exactly this many rows.
            many: Treat `parameters` as a list of lists, and run the statement once for each.
            key: Transactions with the same key are mutually exclusive.
            access: Pass "read" if the statement only reads, so that its lock is shared.
            operation_id: The id of the operation. By default, one is generated.
        """
        fields: dict[str, Any] = {"statement": statement}
        if parameters is not None:
            fields["parameters"] = parameters
        if expect_rows is not None:
            fields["expect_rows"] = expect_rows
        if many:
            fields["many"] = True
        if (key, access, operation_id) != (None, None, None):
            _with(fields, key=key, access=access, operation_id=operation_id)
        return self._add("execute", fields)

    def executemany(
        self,
        statement: str | Compilable,
        rows: Iterable[Sequence[Any] | Mapping[str, Any]],
        *,
        expect_rows: int | None = None,
        key: object = None,
        operation_id: str | None = None,
    ) -> str:
        """Add a statement that runs once for each row, like `execute` with `many=True`."""
        # A generator may yield the same list again and again.
        values = [copy_within(_as_row(row), copy_object, BYTES_MAX) for row in rows]
        return self.execute(
            statement,
            values,
            expect_rows=expect_rows,
            many=True,
            key=key,
            operation_id=operation_id,
        )


def _as_row(row: Any) -> Any:
    """Convert the rows of numpy, pandas and database drivers."""
    if isinstance(row, (list, tuple, str, bytes, bytearray, memoryview)):
        return row
    if hasattr(row, "tolist"):
        return row.tolist()
    return tuple(row) if isinstance(row, Sequence) else row


_BY_KEY: dict[str, tuple[str, ...]] = {"check": ("value", "exists"), "delete": ()}


class _KeyOperations(Operations):
    """The operations that all key-value stores share."""

    fields = frozenset({"exists", "value"})
    _fields_by_type: ClassVar = {"put": ("value",), **_BY_KEY}
    __slots__ = ()

    def delete(self, key: str, *, operation_id: str | None = None) -> str:
        """Delete a key, if it exists."""
        return self._add("delete", _with({"key": key}, operation_id=operation_id))

    def check(
        self,
        key: str,
        value: Any = ...,
        *,
        exists: bool | None = None,
        operation_id: str | None = None,
    ) -> str:
        """Abort the transaction unless the key has this `value`, or satisfies `exists`."""
        fields: dict[str, Any] = {"key": key}
        if not isinstance(value, EllipsisType):
            fields["value"] = value
        return self._add("check", _with(fields, exists=exists, operation_id=operation_id))


class KeyValueOperations(_KeyOperations):
    """The operations of `MemoryStore` and of custom `StagedStore` subclasses.

    Examples:
        >>> stock = MemoryStore()
        >>> service = CoordinationService({"stock": stock}, journal="memory:")
        >>> async with service.transaction("lamp-1") as tx:
        ...     tx.on(stock).check("lamp", exists=False)
        ...     tx.on(stock).put("lamp", 2)
        'lamp-1:0'
        'lamp-1:1'
    """

    __slots__ = ()

    def put(self, key: str, value: Any, *, operation_id: str | None = None) -> str:
        """Set the value of a key, and return the operation's id.

        Args:
            key: The key to create or replace.
            value: The new value, which becomes visible when the transaction commits.
            operation_id: An id for the operation, unique in its transaction. Generated by default.
        """
        fields = {"key": key, "value": value}
        if operation_id is not None:
            fields["operation_id"] = operation_id
        return self._add("put", fields)


class FileOperations(_KeyOperations):
    """The operations of `FileStore`. A key is a path relative to the store's root."""

    __slots__ = ()

    def put(self, key: str, value: str | bytes, *, operation_id: str | None = None) -> str:
        """Write a file. A str is encoded as UTF-8."""
        return self._add("put", _with({"key": key, "value": value}, operation_id=operation_id))


class RedisOperations(_KeyOperations):
    """The operations of `RedisStore`."""

    fields = frozenset({"exists", "ttl_seconds", "value"})
    _fields_by_type: ClassVar = {"put": ("value", "ttl_seconds"), **_BY_KEY}
    __slots__ = ()

    def put(
        self,
        key: str,
        value: str | bytes | int,
        *,
        ttl_seconds: float | None = None,
        operation_id: str | None = None,
    ) -> str:
        """Set the value of a key. With `ttl_seconds`, the key expires after that time."""
        fields = {"key": key, "value": value}
        return self._add("put", _with(fields, ttl_seconds=ttl_seconds, operation_id=operation_id))


class ObjectOperations(_KeyOperations):
    """The operations of `S3Store`."""

    fields = frozenset({"content_type", "exists", "file", "value"})
    _fields_by_type: ClassVar = {"put": ("value", "file", "content_type"), **_BY_KEY}
    __slots__ = ()

    def put(
        self,
        key: str,
        value: str | bytes | None = None,
        *,
        file: str | os.PathLike[str] | None = None,
        content_type: str | None = None,
        operation_id: str | None = None,
    ) -> str:
        """Store an object from a str, from bytes, or from the content of a local `file`."""
        path = None if file is None else os.fspath(file)
        fields = _with({"key": key}, value=value, file=path, content_type=content_type)
        return self._add("put", _with(fields, operation_id=operation_id))


class VectorOperations(_KeyOperations):
    """The operations of `QdrantStore` and `LanceStore`."""

    __slots__ = ()

    def put(
        self,
        key: str,
        vector: Any,
        payload: Mapping[str, Any] | None = None,
        *,
        operation_id: str | None = None,
    ) -> str:
        """Store a vector: a list of numbers, a NumPy array, or a dict of named vectors."""
        value = _with({"vector": vector}, payload=payload)
        return self._add("put", _with({"key": key, "value": value}, operation_id=operation_id))


class ChromaOperations(_KeyOperations):
    """The operations of `ChromaStore`."""

    __slots__ = ()

    def put(
        self,
        key: str,
        vector: Any,
        payload: Mapping[str, Any] | None = None,
        *,
        document: str | None = None,
        operation_id: str | None = None,
    ) -> str:
        """Store a vector, which may be a NumPy array, with its metadata and its document."""
        value = _with({"vector": vector}, payload=payload, document=document)
        return self._add("put", _with({"key": key, "value": value}, operation_id=operation_id))


class GraphOperations(Operations):
    """The operations of `FalkorStore` and `LadybugStore`."""

    fields = frozenset({"exists", "parameters", "statement"})
    _fields_by_type: ClassVar = {
        "execute": ("statement", "parameters"),
        "check": ("statement", "parameters", "exists"),
    }
    __slots__ = ()

    def execute(
        self,
        statement: str,
        parameters: Mapping[str, Any] | None = None,
        *,
        key: object = None,
        operation_id: str | None = None,
    ) -> str:
        """Add a Cypher statement. Transactions with the same `key` are mutually exclusive."""
        fields = _with({"statement": statement}, parameters=parameters, key=key)
        return self._add("execute", _with(fields, operation_id=operation_id))

    def check(
        self,
        statement: str,
        parameters: Mapping[str, Any] | None = None,
        *,
        exists: bool | None = None,
        key: object = None,
        operation_id: str | None = None,
    ) -> str:
        """Abort the transaction unless the statement finds a row (no row, if `exists=False`)."""
        fields = _with({"statement": statement}, parameters=parameters, exists=exists, key=key)
        return self._add("check", _with(fields, operation_id=operation_id))


def _with(fields: dict[str, Any], **more: Any) -> dict[str, Any]:
    """Add the fields that are not None."""
    for name, value in more.items():
        if value is not None:
            fields[name] = value
    return fields


def add_to(
    request: CoordinationRequest, store: str, type: str, fields: dict[str, Any]
) -> OperationId:
    """Add an operation to a request with the current state of its values, and return its id."""
    # The engine generates the same id for an operation without one.
    operations, stores = request.operations, request.participating_stores
    operation_id = fields.get("operation_id") or f"{request.coordination_id}:{len(operations)}"
    operation = {"store": store, "type": type, **fields}
    if "store" in fields and fields["store"] != store:
        raise InvalidRequest(
            f"the operation {type!r} is for the store '{store}', but its field 'store' is "
            f"{fields['store']!r}; that field is reserved, so remove or rename it",
            coordination_id=request.coordination_id,
        )
    is_immutable = _are_scalars(map(_type_of, fields.values()))
    operations.append(operation if is_immutable else copy_within(operation, copy_object, BYTES_MAX))
    if store not in stores:
        stores.append(store)
    return OperationId(operation_id)


def operations_of(store: Any, add: AddOperation) -> Any:
    """Return a store's operations as methods, or None if it does not provide them."""
    offer = getattr(store, "operations_for", None)
    # An `AsyncMock` has every method, as a coroutine function.
    return None if offer is None or iscoroutinefunction(offer) else offer(add)


def types_of(store: Any) -> frozenset[str] | None:
    """Return the operation types that a store supports, or None if they are not known."""
    registered = getattr(store, "operations", None)
    if isinstance(registered, dict):
        return frozenset(registered)
    offered = operations_of(store, lambda type, fields: "")
    if not isinstance(offered, Operations) or offered.fields is None:
        return None
    return _names_in(offered)


def _names_in(operations: Operations) -> frozenset[str]:
    """Return the names of the methods that add an operation of the same name."""
    kind = type(operations)
    # Only the package's own classes are known not to change, and `dir` is slow.
    return _names_of_built_in(kind) if kind.__module__ == __name__ else _names_of(operations)


def _names_of(owner: object) -> frozenset[str]:
    names = frozenset(name for name in dir(owner) if not name.startswith("_")) - {"add", "fields"}
    is_sql = owner is SqlOperations or isinstance(owner, SqlOperations)
    # That method adds an operation of the type "execute".
    return names - {"executemany"} if is_sql else names


_names_of_built_in: Callable[[type], frozenset[str]] = cache(_names_of)
