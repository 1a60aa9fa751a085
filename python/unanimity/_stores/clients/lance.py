"""`LanceStore`: the rows of a LanceDB table, keyed by a string column.

Before it votes, the store builds the rows that the commit will write, so the table's schema cannot
reject them after the decision.
"""

from __future__ import annotations

import os
import re
from collections.abc import Collection, Iterator, Mapping
from datetime import timedelta
from pathlib import Path
from typing import Any, Literal

from ..._base.batches import batches, batches_by_size
from ..._base.extras import needed
from ..._base.module_names import keep_module_name
from ..._base.paths import absolute_path
from ..._exceptions import ConfigError, InvalidRequest
from ..lazy_client import checked_text
from ..operations import AddOperation, VectorOperations
from ..staged.area import KeyLocked
from ..staged.duties import in_thread
from ..vectors import (
    Match,
    check_numbers,
    json_bytes,
    plain_json,
    plain_point,
)
from .lance_layout import Columns, Layout
from .lance_table import LanceTable
from .points import PointStore

_DISTANCES = ("l2", "cosine", "dot")
_KEYS_PER_QUERY = 5000
_WRITE_BYTES = 16 << 20
_KEY_BYTES_MAX = 4096
_NUMBER_BYTES = 4
_RETENTION_SECONDS_MAX = 10**9
# A search with `where` first tries this many times `limit` of the nearest rows.
_OVERFETCH_FACTOR = 8
_Points = dict[str, dict[str, Any]]


class LanceStore(PointStore):
    """A vector store backed by a LanceDB table in a local folder. Supports put, delete and check.

    A value has the form `{"vector": [...], "payload": {...}}`. The vector may be a NumPy array.
    Several processes can use the table if they all pass the same file or database as `staging`.

    Args:
        path: The folder of the database.
        table: The name of the table.
        name: The name that identifies the store in error and log messages.
        staging: A file path or a PostgreSQL URL, where the store keeps prepared changes until they
            are committed. See `StagedStore`.
        distance: The distance function by which `nearest` ranks its results.
        columns: The names of the columns that hold each row's key, vector and payload. The default
            is `{"key": "id", "vector": "vector", "payload": "payload"}`.
        keep_versions_seconds: LanceDB creates a new version of the table with each change. This is
            how long the store keeps an old version before it may delete it to free disk space. If
            the store has created the table, the default is 30 seconds. Otherwise it is 7 days.

    Examples:
        >>> texts = LanceStore("lance", "texts", staging="texts.db")
        >>> service = CoordinationService({"texts": texts}, journal="memory:")
        >>> async with service.transaction(coordination_id="sea-1") as tx:
        ...     tx.on(texts).put("sea", [1, 0], {"by": "ann"})
        'sea-1:0'
        >>> [match.key for match in await texts.nearest([0.5, 0.5], where={"by": "ann"})]
        ['sea']
    """

    def __init__(
        self,
        path: str | os.PathLike[str],
        table: str,
        name: str = "lance",
        *,
        staging: str | os.PathLike[str],
        distance: Literal["l2", "cosine", "dot"] = "l2",
        columns: Mapping[str, str] | None = None,
        keep_versions_seconds: float | None = None,
    ) -> None:
        """Create the store. The first write creates the table if necessary."""
        folder = os.fspath(path) if isinstance(path, (str, os.PathLike)) else ""
        if not folder or "://" in folder:
            shown = f"a {folder.partition('://')[0]}:// address" if folder else repr(path)
            raise ConfigError(f"path must be the local folder of a LanceDB database, got {shown}")
        if not re.fullmatch(r"[\w-][\w.-]{0,199}", checked_text(table, "table"), re.ASCII):
            raise ConfigError(
                "table must have at most 200 letters, digits, dashes, underscores and periods, and "
                f"cannot begin with a period, got {table!r}"
            )
        if distance not in _DISTANCES:
            raise ConfigError(f"distance must be one of {', '.join(_DISTANCES)}, got {distance!r}")
        self._distance, self._columns = distance, _checked_columns(columns or {})
        self._folder = Path(absolute_path(os.fspath(folder), "folder")).resolve()
        self._table = LanceTable(
            self._folder,
            table,
            self._columns.key,
            _checked_retention(keep_versions_seconds),
        )
        super().__init__(staging, name)

    @property
    def table(self) -> Any:
        """LanceDB's own table object, or None if the table does not exist yet.

        Use it to run queries and to create indexes.
        """
        return self._table.open()

    def operations_for(  # type: ignore[override]  # put has a different signature
        self, add: AddOperation
    ) -> VectorOperations:
        """Return the object whose methods add this store's operations to a transaction.

        You do not call `operations_for` yourself. To get the object, call `tx.on(store)` inside
        `async with service.transaction() as tx`. It has one method for each type of operation that
        this store supports.
        """
        return VectorOperations(add)

    # ---- reads --------------------------------------------------------------------------------

    def _read_each(self, keys: list[str]) -> dict[str, Any]:
        """Return the points for several keys, in batched queries."""

        def query(table: Any) -> dict[str, Any]:
            layout, (key, vector, _) = self._layout(table), self._columns
            return {
                row[key]: {"vector": row[vector], "payload": layout.payload_of(row)}
                for some in batches(keys, _KEYS_PER_QUERY)
                for row in self._select(table, some).select(layout.point_columns).to_list()
            }

        return self._table.read(query, {})

    def read_keys(self, prefix: str) -> Iterator[str]:
        """Yield every key in the LanceDB table, whether or not it starts with `prefix`.

        This generator blocks. In async code, use `list_keys` instead.
        """

        def query(table: Any) -> Any:
            self._layout(table)
            # Read the entire column, because its version may be removed while the caller pauses.
            keys = table.search().select([self._columns.key]).limit(None).to_arrow()
            return keys.to_batches(_KEYS_PER_QUERY)

        pages: list[Any] = self._table.read(query, [])
        for batch in pages:
            yield from batch[self._columns.key].drop_null().to_pylist()

    def _layout(self, table: Any) -> Layout:
        schema = table.schema
        try:
            return Layout(schema, self._columns)
        except ValueError as error:
            raise ConfigError(f"cannot use the table '{self._table.name}': {error}") from None

    def _select(self, table: Any, keys: Collection[str]) -> Any:
        return table.search().where(self._has_key(keys)).limit(None)

    def _has_key(self, keys: Collection[str]) -> str:
        """Return a SQL filter. In Lance's string literals, only the quote is special."""
        literals = ", ".join("'" + key.replace("'", "''") + "'" for key in keys)
        return f"`{self._columns.key}` IN ({literals})"

    # ---- writes -------------------------------------------------------------------------------

    def write_many(self, values: dict[str, Any]) -> None:
        """Write several vectors to the LanceDB table immediately, in batches.

        `values` maps each key to a dict with its "vector" and "payload". If a key already has a
        row, the columns that the store does not write keep their values.

        This bypasses transactions. In application code, use `tx.on(store).put` instead.
        """
        if not (points := _checked_points(values)):
            return
        schema = self._columns.new_schema(_dimensions_of(points))
        with self._table.changing(len(points), schema) as table:
            for rows in self._rows_of(table, points):
                merge = table.merge_insert(self._columns.key)
                merge.when_matched_update_all().when_not_matched_insert_all().execute(rows)

    def _rows_of(self, table: Any, points: _Points) -> Iterator[Any]:
        """Yield batches of whole rows. To update only some columns, Lance rewrites a fragment."""
        layout = self._layout(table)
        if layout.other_columns and (blobs := table.blob_columns()):
            # A query returns a blob's description, which must not be written back as its content.
            raise ValueError(f"cannot keep the blob column {blobs[0]!r}; move it to another table")
        for batch in batches_by_size(points.items(), _bytes_of, _KEYS_PER_QUERY, _WRITE_BYTES):
            some = dict(batch)
            old = self._select(table, some).to_arrow() if layout.other_columns else None
            yield layout.rows_of(some, old)

    def _delete_each(self, keys: list[str]) -> None:
        """Delete rows in batches."""
        if self.table is not None:
            with self._table.changing(len(keys)) as table:
                for some in batches(keys, _KEYS_PER_QUERY):
                    table.delete(self._has_key(some))

    # ---- checks before the vote ---------------------------------------------------------------

    def check_many(self, values: dict[str, Any]) -> None:
        """Raise if the LanceDB table cannot hold the values that a transaction wants to write.

        The store calls this while it prepares a transaction. `values` maps the key of each `put` to
        its value. If a value or the batch as a whole is rejected, the transaction is aborted.
        """
        points = _checked_points(values)
        if points and self.table is None:
            size = _dimensions_of(points)
            Layout(self._columns.new_schema(size), self._columns).rows_of(points, None)
            agreed = self._staging.agree_on(f"{self._table.name}: dimensions", size)
            if agreed != size:
                raise KeyLocked(
                    f"another transaction is adding the first vectors to '{self._table.name}' with "
                    f"{agreed} dimensions, but this vector has {size}; try again after that "
                    "transaction finishes"
                )
        # This also covers a table that another transaction has created in the meantime.
        self._table.read(lambda table: sum(map(len, self._rows_of(table, points))), 0)

    def _check_form(self, key: str, operation: dict[str, Any]) -> None:
        super()._check_form(key, operation)
        if operation["type"] == "put":
            _checked_points({key: operation["value"]})

    def _check_keys(self, keys: list[str]) -> None:
        self._table.check_writable()

    # ---- search -------------------------------------------------------------------------------

    async def nearest(
        self,
        vector: Any,
        limit: int = 10,
        where: Mapping[str, Any] | None = None,
        *,
        among: Collection[str] | None = None,
    ) -> list[Match]:
        """Return the committed vectors that are nearest to `vector`, nearest first.

        Each match's `score` is its distance from `vector`, so a lower score is a better match.

        Args:
            vector: The query vector.
            limit: The maximum number of matches.
            where: Restricts the search by payload. Give one value or a list of values for a field,
                as in `{"by": "ann", "year": [2030, 2031]}`.
            among: Restricts the search to these keys. Unlike `where`, this works even if the
                vectors have no payload.
        """
        if not isinstance(limit, int) or limit < 0:
            raise InvalidRequest(f"limit must be a non-negative int, got {limit!r}")
        if not isinstance(where or {}, Mapping):
            raise InvalidRequest(f"where must map payload fields to values, got {where!r}")
        keys = None if among is None else list(dict.fromkeys(among))
        if isinstance(among, str) or not all(isinstance(key, str) for key in keys or ()):
            raise InvalidRequest(f"among must be a collection of str keys, got {among!r:.60}")
        try:
            check_numbers(wanted := plain_json(vector))
            allowed = {
                name: plain_json(list(one) if isinstance(one, (list, tuple, set)) else [one])
                for name, one in (where or {}).items()
            }
        except ValueError as error:
            raise InvalidRequest(f"cannot search '{self.store_name}': {error}") from None

        def query(table: Any) -> list[Match]:
            return self._nearest(table, list(map(float, wanted)), limit, allowed, keys)

        return await in_thread(lambda: self._table.read(query, [])) if limit else []

    def _nearest(
        self,
        table: Any,
        vector: list[float],
        limit: int,
        allowed: dict[str, list[Any]],
        keys: list[str] | None,
    ) -> list[Match]:
        layout, key = self._layout(table), self._columns.key
        self._check_dimensions(layout, vector)
        if keys is None:
            count = limit * _OVERFETCH_FACTOR if allowed else limit
            found = self._search(table, layout, vector, count, None)
            found = [match for match in found if _matches(match.payload, allowed)]
            if not allowed or len(found) >= limit:
                return found[:limit]
        if allowed:
            # Lance cannot filter on JSON text, so the payloads are scanned here.
            scans = (
                [table.search().limit(None)]
                if keys is None
                else [self._select(table, some) for some in batches(keys, _KEYS_PER_QUERY)]
            )
            keys = [
                row[key]
                for scan in scans
                for batch in scan.select([key, *layout.payload_columns]).to_batches()
                for row in batch.to_pylist()
                if row[key] is not None and _matches(layout.payload_of(row), allowed)
            ]
        found = [
            match
            for some in batches(keys or [], _KEYS_PER_QUERY)
            for match in self._search(table, layout, vector, limit, some)
            # The payload may have changed since the scan.
            if _matches(match.payload, allowed)
        ]
        return sorted(found, key=lambda match: match.score)[:limit]

    def _search(
        self, table: Any, layout: Layout, vector: list[float], limit: int, keys: list[str] | None
    ) -> list[Match]:
        key = self._columns.key
        query = table.search(vector, vector_column_name=self._columns.vector)
        query = query.distance_type(self._distance).limit(limit)
        if keys is not None:
            # An approximate index could miss some of the candidates.
            query = query.where(self._has_key(keys), prefilter=True).bypass_vector_index()
        return [
            Match(row[key], row["_distance"], layout.payload_of(row))
            for row in query.select([key, *layout.payload_columns, "_distance"]).to_list()
            if row[key] is not None
        ]

    def _by_cosine(
        self, vector: list[float], limit: int, keys: list[str] | None
    ) -> list[tuple[str, float, float]] | None:
        """Return the most similar keys, each with its distance and its cosine similarity.

        Returns None if the search should use an index that has another metric.
        """
        key, column, _ = self._columns
        numpy = needed("numpy", "LanceStore")
        wanted = numpy.asarray(vector, dtype="f8")

        def search(table: Any, metric: str, target: Any, some: list[str] | None) -> dict[str, Any]:
            query = table.search(target, vector_column_name=column).distance_type(metric)
            if some is not None:
                query = query.where(self._has_key(some), prefilter=True)
            if some is not None or metric != self._distance:
                query = query.bypass_vector_index()
            rows = query.limit(limit).select([key, column, "_distance"]).to_arrow()
            stored = rows[column].combine_chunks().flatten().to_numpy().reshape(-1, len(vector))
            return dict(zip(rows[key].to_pylist(), stored.astype("f8"), strict=True))

        def measured(name: str, stored: Any) -> tuple[str, float, float]:
            product = float(stored @ wanted)
            lengths = float(numpy.linalg.norm(stored) * numpy.linalg.norm(wanted))
            cosine = product / lengths if lengths else 0.0
            distances = {"l2": ((stored - wanted) ** 2).sum(), "cosine": 1 - cosine}
            return name, float(distances.get(self._distance, 1 - product)), cosine

        def query(table: Any) -> list[tuple[str, float, float]] | None:
            is_indexed = any(index.columns == [column] for index in table.list_indices())
            if is_indexed and self._distance != "cosine":
                return None
            self._check_dimensions(self._layout(table), vector)
            found: dict[str, Any] = {}
            for some in [None] if keys is None else batches(keys, _KEYS_PER_QUERY):
                near = search(table, "cosine" if wanted.any() else "l2", vector, some)
                if len(near) < limit or min(it @ wanted for it in near.values()) <= 0:
                    # Lance omits zero vectors from a search by cosine.
                    shortest = search(table, "l2", [0.0] * len(vector), some)
                    near |= {name: it for name, it in shortest.items() if not it.any()}
                found |= near
            matches = [measured(name, it) for name, it in found.items() if name is not None]
            return sorted(matches, key=lambda match: -match[2])[:limit]

        return [] if self.table is None else self._table.read(query, None)

    def _check_dimensions(self, layout: Layout, vector: list[float]) -> None:
        if len(vector) != layout.dimensions:
            raise InvalidRequest(
                f"the query vector has {len(vector)} dimensions, but the table "
                f"'{self._table.name}' has {layout.dimensions}"
            )

    # ---- hooks --------------------------------------------------------------------------------

    def _clean_traces(self, keys: list[str]) -> list[str]:
        """Purge even without keys, since old versions also hold rows that were deleted earlier."""
        return self._table.purge(reports_indexes=bool(keys))

    def _location(self) -> str:
        return self._table.name

    def _area_name(self) -> str:
        return f"{self.store_name}_{self._table.name}"

    def _length_for_ever(self) -> int | None:
        """Return the table's dimensions, which stay fixed even when it is empty."""
        return self._table.read(lambda table: self._layout(table).dimensions, None)

    def _close_all(self) -> None:
        super()._close_all()
        self._table.close()


def _checked_columns(columns: Mapping[str, str]) -> Columns:
    if not isinstance(columns, Mapping) or not columns.keys() <= set(Columns._fields):
        raise ConfigError(f"columns must map key, vector or payload to names, got {columns!r}")
    names = Columns(**columns)
    is_plain = all(isinstance(one, str) and re.fullmatch(r"[A-Za-z]\w*", one) for one in names)
    if not is_plain or len(set(names)) < len(names):
        raise ConfigError(
            "the names in columns must be distinct, begin with a letter, and contain only letters, "
            f"digits and underscores, got {names._asdict()}"
        )
    return names


def _checked_retention(seconds: float | None) -> timedelta | None:
    if seconds is None:
        return None
    if not isinstance(seconds, (int, float)) or not 1 <= seconds <= _RETENTION_SECONDS_MAX:
        raise ConfigError(
            f"keep_versions_seconds must be between 1 and {_RETENTION_SECONDS_MAX}, got {seconds!r}"
        )
    return timedelta(seconds=seconds)


def _checked_points(values: dict[str, Any]) -> _Points:
    """Convert values to plain JSON. Raises ValueError if one is malformed."""
    points = {}
    for key, value in values.items():
        if len(key.encode()) > _KEY_BYTES_MAX:
            raise ValueError(f"the key {key:.60}... is longer than {_KEY_BYTES_MAX} bytes")
        try:
            points[key] = plain_point(value)
            check_numbers(points[key]["vector"])
        except ValueError as error:
            raise ValueError(f"invalid value for {key}: {error}") from None
    return points


def _dimensions_of(points: _Points) -> int:
    return len(next(iter(points.values()))["vector"])


def _bytes_of(item: tuple[str, dict[str, Any]]) -> int:
    key, point = item
    return len(key) + json_bytes(point["payload"]) + _NUMBER_BYTES * len(point["vector"])


def _matches(payload: dict[str, Any], allowed: dict[str, list[Any]]) -> bool:
    """Whether each field has an allowed value. A missing field is None, and True is not 1."""
    return all(
        any(found == one and isinstance(found, bool) is isinstance(one, bool) for one in values)
        for found, values in zip(map(payload.get, allowed), allowed.values(), strict=True)
    )


keep_module_name(__name__)
