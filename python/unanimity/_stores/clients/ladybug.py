"""`LadybugStore`: an embedded Ladybug graph database, modified with Cypher statements.

Ladybug cannot prepare a transaction. Before voting, the store therefore runs all statements and
rolls them back. The commit runs them again. Invariant: the transaction that commits the statements
also creates a marker node, which makes the commit idempotent.
"""

from __future__ import annotations

import os
import uuid
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from ..._base.contexts import contextmanager
from ..._base.extras import needed
from ..._base.module_names import keep_module_name
from ..._base.paths import absolute_path
from ..._exceptions import ConfigError, InvalidRequest
from ..._values.capture import snapshot
from ..operations import AddOperation, GraphOperations
from ..staged.area import Change, CheckFailed, Refused
from ..staged.duties import StagedDuties, in_thread, staging_at
from .ladybug_database import shared_database
from .ladybug_statements import checked_parameters

_MARK = "mark"
_CREATE_MARKERS = "CREATE NODE TABLE IF NOT EXISTS UnanimityDone (id STRING PRIMARY KEY)"
_MARKER = "(marker:UnanimityDone {id: $id})"
# Ladybug raises RuntimeError for everything. Other errors, such as a full disk, may be transient.
_PERMANENT_ERRORS = (
    *(
        f"{kind} exception"
        for kind in ("Parser", "Binder", "Catalog", "Conversion", "Overflow", "Runtime")
    ),
    "Can not execute a write query",
    "Parameter ",
)


class LadybugStore(StagedDuties):
    """A graph store backed by the embedded database Ladybug. Supports execute and check.

    `execute` runs a Cypher statement at commit time. The statement refers to its `parameters` as
    `$name`. `check` runs a read-only statement on committed data when the store prepares the
    transaction, and aborts the transaction if it returns no rows (or, with `exists=False`, if it
    returns any).

    Two transactions whose operations have the same `key` cannot be prepared at the same time. To
    ensure that a checked condition still holds at commit time, give the same `key` to the check and
    to every statement that could change its result. Only one process can have the database open.

    Args:
        database: The path of the database file, or an open `ladybug.Database`.
        name: The name that identifies the store in error and log messages.
        staging: A file path or a PostgreSQL URL, where the store keeps prepared changes until they
            are committed. See `StagedStore`.

    Examples:
        >>> people = LadybugStore("people.lbug", staging="people.db")
        >>> service = CoordinationService({"people": people}, journal="memory:")
        >>> async def greet(name):
        ...     async with service.transaction() as tx:
        ...         graph = tx.on(people)
        ...         graph.execute("CREATE NODE TABLE IF NOT EXISTS User (name STRING PRIMARY KEY)")
        ...         graph.execute("MERGE (:User {name: $name})", {"name": name})
    """

    _prepares_once = True

    def __init__(
        self, database: Any, name: str = "ladybug", *, staging: str | os.PathLike[str]
    ) -> None:
        """Create the store. It opens the database on first use."""
        package = needed("ladybug", "LadybugStore")
        if not isinstance(database, package.Database):
            path = os.fspath(database) if isinstance(database, os.PathLike) else database
            if not isinstance(path, str) or path in ("", ":memory:") or "://" in path:
                raise ConfigError(
                    f"database must be a file path or a ladybug.Database, got {database!r}"
                )
            database = absolute_path(path, "database")
            if os.path.realpath(database) == os.path.realpath(staging):
                raise ConfigError(f"database and staging are both {path!r}; use two files")
        self._shared = shared_database(package, database)
        super().__init__(staging_at(staging, name), name)

    @property
    def database(self) -> Any:
        """The open `ladybug.Database`.

        Create your own connections from this object, instead of opening the database file again.
        """
        return self._shared.open(self)

    def operations_for(self, add: AddOperation) -> GraphOperations:
        """Return the object whose methods add this store's operations to a transaction.

        You do not call `operations_for` yourself. To get the object, call `tx.on(store)` inside
        `async with service.transaction() as tx`. It has one method for each type of operation that
        this store supports.
        """
        return GraphOperations(add)

    async def fetch(
        self, statement: str, parameters: dict[str, Any] | None = None
    ) -> list[list[Any]]:
        """Run a read-only Cypher query on committed data, and return each row as a list of values.

        The query refers to an entry of `parameters` as `$name`.
        """
        [rows] = await self._fetch_each([(statement, snapshot(parameters))])
        return rows

    async def _fetch_each(self, queries: Sequence[tuple[str, Any]]) -> list[list[list[Any]]]:
        """Run statements with their parameters in one read-only transaction."""
        try:
            return await in_thread(self._read, queries)
        except Refused as refused:
            raise InvalidRequest(str(refused), store=self.store_name) from None

    def _read(self, queries: Sequence[tuple[Any, Any]]) -> list[list[list[Any]]]:
        results = []
        with self._shared.connect(self) as run:
            run("BEGIN TRANSACTION READ ONLY")
            for statement, parameters in queries:
                with self._refusing(statement):
                    results.append(run(statement, checked_parameters(statement, parameters)))
        return results

    def _create_schema(self, statements: Sequence[str]) -> None:
        """Run idempotent schema changes, outside of any coordination."""
        with self._shared.connect(self) as run:
            for statement in ("BEGIN TRANSACTION", *statements, "COMMIT"):
                run(statement)

    def _close_all(self) -> None:
        super()._close_all()
        self._shared.release(self)

    def _keys_to_hold(self, operations: list[dict[str, Any]]) -> set[str]:
        return {str(operation["key"]) for operation in operations if "key" in operation}

    def _changes(
        self, operations: list[dict[str, Any]], note: Callable[[list[Change]], None]
    ) -> tuple[list[Change], Any]:
        statements: list[list[Any]] = []
        for operation in operations:
            kind, statement = operation.get("type"), operation.get("statement")
            if kind == "check":
                self._check(operation)
            elif kind == "execute":
                with self._refusing(statement):
                    parameters = checked_parameters(statement, operation.get("parameters"))
                statements.append([statement, parameters])
            else:
                raise Refused(f"unknown operation {kind!r}; this store supports execute and check")
        with self._shared.connect(self) as run:
            run("BEGIN TRANSACTION")
            for statement, parameters in statements:
                with self._refusing(statement):
                    run(statement, parameters)
        return [Change(_MARK, uuid.uuid4().hex), Change("statements", statements)], None

    def _check(self, operation: dict[str, Any]) -> None:
        [rows] = self._read([(operation.get("statement"), operation.get("parameters"))])
        if bool(rows) is not bool(operation.get("exists", True)):
            raise CheckFailed(
                operation,
                f"the query returned {'a row' if rows else 'no rows'}: {operation['statement']}",
            )

    @contextmanager
    def _refusing(self, statement: object) -> Iterator[None]:
        """Convert a permanent error to a refusal that names the statement."""
        try:
            yield
        except (RuntimeError, ValueError) as error:
            if self._refusal_of(error) is None:
                raise
            raise Refused(f"cannot run the statement {statement!r}: {error}") from None

    def _refusal_of(self, error: Exception) -> str | None:
        is_refusal = type(error) is RuntimeError and str(error).startswith(_PERMANENT_ERRORS)
        return str(error) if is_refusal else super()._refusal_of(error)

    def _apply(self, changes: list[Change]) -> None:
        mark, statements = changes
        with self._shared.connect(self) as run:
            run(_CREATE_MARKERS)
            run("BEGIN TRANSACTION")
            if run(f"MATCH {_MARKER} RETURN 1", {"id": mark.value}):
                return
            for statement, parameters in statements.value:
                run(statement, parameters)
            # Last, so that a statement that deletes all nodes does not delete it.
            run(f"CREATE {_MARKER}", {"id": mark.value})
            run("COMMIT")

    def _markers_of(self, changes: list[Change]) -> list[str]:
        return [changes[0].value]

    def _delete_markers(self, ids: list[str]) -> None:
        with self._shared.connect(self) as run:
            for id in ids:
                run(f"MATCH {_MARKER} DELETE marker", {"id": id})

    def _clean_traces(self, keys: list[str]) -> list[str]:
        """Empty the write-ahead log, and report that the file may retain deleted values."""
        if not keys:
            return []
        with self._shared.connect(self) as run:
            run("CHECKPOINT")
        return [
            f"deleted values in {self._shared.path}, which Ladybug does not overwrite; run EXPORT "
            "DATABASE, run IMPORT DATABASE in a new file, and replace the old file with it"
        ]


keep_module_name(__name__)
