"""`FalkorStore`: a FalkorDB graph, modified with Cypher statements.

The server cannot prepare a transaction, but it does roll back a query that fails. Before voting,
the store therefore runs the first statement in a query that deliberately fails at the end, and only
plans the others. The commit runs all of them. Invariant: the query that runs a statement also
counts the execution in a dedicated node, which makes the commit idempotent.
"""

from __future__ import annotations

import os
import time
import uuid
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

from ..._base.extras import needed
from ..._base.module_names import keep_module_name
from ..._exceptions import ConfigError
from ..._values.capture import snapshot
from ..lazy_client import Client, checked_text
from ..operations import AddOperation, GraphOperations
from ..staged.area import Change, CheckFailed, Refused
from ..staged.duties import StagedDuties, in_thread, staging_at
from ..vectors import plain_json

# A query may take long. The options of a URL take precedence.
_TIMEOUTS = {"socket_connect_timeout": 10, "socket_timeout": 300}
_MARK = "mark"
_DONE = "UnanimityDone"

# Yields one row regardless of how many the statement returns. The newline ends a trailing comment.
_STATEMENT = "CALL {{ CALL {{ {}\n}} RETURN count(*) AS unanimity_rows }} "
_ONCE = (
    f"MERGE (unanimity_done:{_DONE} {{id: $unanimity_id}}) "
    "ON CREATE SET unanimity_done.times = 1 "
    "ON MATCH SET unanimity_done.times = unanimity_done.times + 1 "
    "WITH unanimity_done WHERE unanimity_done.times = 1 "
)
_FORCE_ROLLBACK = "RETURN point({latitude: 100 + unanimity_rows, longitude: 0})"
_EXPECTED_ERROR = "latitude should be within"
# The server appends its recent queries to a stream about every three seconds.
_TELEMETRY_SECONDS = 15
_POLL_SECONDS = 0.1
# Errors that are transient, or that go away once a permission is granted.
_TRANSIENT_ERRORS = (
    "OOM",
    "READONLY",
    "LOADING",
    "BUSY",
    "MASTERDOWN",
    "NOAUTH",
    "NOPERM",
    "Max pending queries exceeded",
    "Query timed out",
)


class FalkorStore(StagedDuties):
    """A graph store backed by FalkorDB. Supports execute and check with Cypher statements.

    `execute` runs a statement at commit time. The statement refers to its `parameters` as `$name`.
    `check` runs a read-only statement when the store prepares the transaction, and aborts the
    transaction if it returns no rows (or, with `exists=False`, if it returns any).

    Two transactions whose operations have the same `key` cannot be prepared at the same time. To
    ensure that a checked condition still holds at commit time, give the same `key` to the check and
    to every statement that could change its result.

    Args:
        client: The server's URL, or an existing `FalkorDB` client.
        graph: The name of the graph.
        name: The name that identifies the store in error and log messages.
        staging: A file path or a PostgreSQL URL, where the store keeps prepared changes until they
            are committed. See `StagedStore`.

    Examples:
        >>> people = FalkorStore("falkor://localhost:6379", "people", staging="people.db")
        >>> service = CoordinationService({"people": people}, journal="memory:")
        >>> async def greet(name):
        ...     async with service.transaction() as tx:
        ...         tx.on(people).execute("MERGE (:Person {name: $name})", {"name": name})
    """

    _prepares_once = True

    def __init__(
        self,
        client: Any,
        graph: str,
        name: str = "falkor",
        *,
        staging: str | os.PathLike[str],
    ) -> None:
        """Create the store. It connects on first use."""
        package = needed("falkordb", "FalkorStore")
        self._response_error = needed("redis", "FalkorStore").ResponseError
        given = client if isinstance(client, package.FalkorDB) else None
        if given is None and not (isinstance(client, str) and "://" in client):
            raise ConfigError(f"client must be a URL or a FalkorDB instance, got {client!r}")
        self._client = Client(
            given,
            lambda: package.FalkorDB.from_url(client, **_TIMEOUTS),
            lambda made: made.connection.close(),
        )
        self._name = checked_text(graph, "graph")
        super().__init__(staging_at(staging, f"{name}_{self._name}"), name)

    @property
    def graph(self) -> Any:
        """FalkorDB's own graph object. Use it for queries, and change data only in transactions."""
        return self._client.get().select_graph(self._name)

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
        rows: list[list[Any]] = await in_thread(self._rows, statement, snapshot(parameters or {}))
        return rows

    def _create_schema(self, statements: Sequence[str]) -> None:
        """Create the indexes that do not exist yet, outside of any coordination."""
        # Without the first index, the commit of n statements takes quadratic time.
        for statement in (f"CREATE INDEX FOR (d:{_DONE}) ON (d.id)", *statements):
            try:
                self.graph.query(statement)
            except self._response_error as error:
                if "already indexed" not in str(error):
                    raise

    def _clean_traces(self, keys: list[str]) -> list[str]:
        """Clear the graph's logs of recent and of slow queries, which include their parameters."""
        stream, left = f"telemetry{{{self._name}}}", []
        try:
            is_current = self._wait_for_telemetry(stream)
            self._client.get().connection.delete(stream)
        except self._response_error:
            is_current = False
        if not is_current:
            left.append(
                f"recent queries with their parameters in the key {stream} of FalkorDB, which "
                "could not be cleared; let the user run XREVRANGE and DEL on that key, or delete "
                "it and start the server with CMD_INFO no"
            )
        try:
            self.graph.slowlog_reset()
        except self._response_error as error:
            if "empty key" not in str(error):
                left.append(
                    f"slow queries in FalkorDB; run GRAPH.SLOWLOG {self._name} RESET, or restart "
                    "the server"
                )
        return left

    def _wait_for_telemetry(self, stream: str) -> bool:
        """Wait until the server has written all earlier queries. Returns whether it has."""
        client, mark = self._client.get(), uuid.uuid4().hex
        # The user may lack the permission to read settings.
        with suppress(self._response_error):
            if not (client.config_get("CMD_INFO") and client.config_get("MAX_INFO_QUERIES")):
                return True
        try:
            self.graph.ro_query(f"RETURN '{mark}'")
        except self._response_error as error:
            return "empty key" in str(error)
        deadline, first = time.monotonic() + _TELEMETRY_SECONDS, None
        while time.monotonic() < deadline:
            entries = client.connection.xrevrange(stream)
            # On a busy server, later queries push the mark out. A stream that has been replaced
            # entirely has had its flush too.
            ids = {id for id, _ in entries}
            if mark in str(entries) or (first and ids and first.isdisjoint(ids)):
                return True
            first = first or ids
            time.sleep(_POLL_SECONDS)
        return False

    def _close_all(self) -> None:
        super()._close_all()
        self._client.close()

    def _rows(self, statement: str, parameters: dict[str, Any]) -> list[list[Any]]:
        rows: list[list[Any]] = self.graph.ro_query(statement, plain_json(parameters)).result_set
        return rows

    def _location(self) -> str:
        return self._name

    def _keys_to_hold(self, operations: list[dict[str, Any]]) -> set[str]:
        return {str(operation["key"]) for operation in operations if "key" in operation}

    def _changes(
        self, operations: list[dict[str, Any]], note: Callable[[list[Change]], None]
    ) -> tuple[list[Change], Any]:
        changes = [Change(_MARK, uuid.uuid4().hex)]
        graph = self.graph
        # Checking or planning a statement requires the graph to exist.
        graph.query("RETURN 1")
        for operation in operations:
            kind, statement = operation.get("type"), operation.get("statement")
            if kind not in ("execute", "check"):
                raise Refused(f"unknown operation {kind!r}; this store supports execute and check")
            if not isinstance(statement, str) or not statement.strip():
                raise Refused(f"statement must be a non-empty Cypher string, got {statement!r}")
            try:
                parameters = plain_json(operation.get("parameters") or {})
                if kind == "check":
                    found = bool(graph.ro_query(statement, parameters).result_set)
                    if found is not bool(operation.get("exists", True)):
                        raise CheckFailed(
                            operation,
                            f"the query returned {'a row' if found else 'no rows'}: {statement}",
                        )
                    continue
                wrapped = _STATEMENT.format(statement.strip().rstrip(";"))
                if len(changes) == 1:
                    self._dry_run(graph, wrapped, parameters)
                else:
                    # Only plan this statement, because it may depend on an earlier one.
                    graph.explain(f"{wrapped} RETURN 1", parameters)
            except (ValueError, TypeError, self._response_error) as error:
                if isinstance(error, self._response_error) and self._refusal_of(error) is None:
                    # A transient error, for example while the server is loading its data.
                    raise
                raise Refused(f"cannot run the statement {statement!r}: {error}") from None
            changes.append(Change(str(len(changes)), [wrapped, parameters]))
        return changes, None

    def _dry_run(self, graph: Any, wrapped: str, parameters: dict[str, Any]) -> None:
        """Run a statement and roll it back."""
        try:
            graph.query(wrapped + _FORCE_ROLLBACK, parameters)
        except self._response_error as error:
            if _EXPECTED_ERROR not in str(error):
                raise

    def _apply(self, changes: list[Change]) -> None:
        graph = self.graph
        for marker, change in zip(self._markers_of(changes), changes[1:], strict=True):
            wrapped, parameters = change.value
            graph.query(f"{_ONCE}{wrapped}RETURN 1", {**parameters, "unanimity_id": marker})

    def _refusal_of(self, error: Exception) -> str | None:
        is_refusal = isinstance(error, self._response_error) and not str(error).startswith(
            _TRANSIENT_ERRORS
        )
        return str(error) if is_refusal else super()._refusal_of(error)

    def _markers_of(self, changes: list[Change]) -> list[str]:
        return [f"{changes[0].value}:{change.key}" for change in changes[1:]]

    def _delete_markers(self, ids: list[str]) -> None:
        self.graph.query(f"MATCH (d:{_DONE}) WHERE d.id IN $ids DELETE d", {"ids": ids})


keep_module_name(__name__)
