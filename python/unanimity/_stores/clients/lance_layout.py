"""Converts between the points of a `LanceStore` and the rows of its table.

Invariant: a payload is read back as it was written, or is rejected. Arrow itself would drop unknown
struct fields and truncate numbers.
"""

from __future__ import annotations

import json
from datetime import date, datetime
from typing import Any, NamedTuple

from ..._base.extras import needed
from ..vectors import plain_json

# An optional JSON column for the payload fields that an existing table has no place for.
_OVERFLOW = "unanimity_payload"
# Lance sorts the rows of a write in limited memory, in batches of up to 25 MiB.
_ROW_BYTES_MAX = 24 << 20


class Columns(NamedTuple):
    """The names of the columns that hold the parts of a point."""

    key: str = "id"
    vector: str = "vector"
    payload: str = "payload"

    def new_schema(self, dimensions: int) -> Any:
        """Return the schema of a table that the store creates."""
        arrow = needed("pyarrow", "LanceStore")
        types = (arrow.string(), arrow.list_(arrow.float32(), dimensions), arrow.large_string())
        return arrow.schema(zip(self, types, strict=True))


class Layout:
    """The mapping for one schema."""

    def __init__(self, schema: Any, columns: Columns) -> None:
        """Raise ValueError if the schema cannot hold points."""
        self._arrow = arrow = needed("pyarrow", "LanceStore")
        self._schema, self._columns = schema, columns
        types = {field.name: field.type for field in schema}
        texts = {name for name in types if types[name] in (arrow.string(), arrow.large_string())}
        vector, payload = types.get(columns.vector), types.get(columns.payload)
        is_struct = isinstance(payload, arrow.StructType)
        is_vector = isinstance(vector, arrow.FixedSizeListType) and vector.value_type in (
            arrow.float32(),
            arrow.float64(),
        )
        is_payload = payload is None or is_struct or columns.payload in texts
        for part, is_valid, expected in (
            ("key", columns.key in texts, "a string"),
            ("vector", is_vector, "a fixed-size list of 32-bit or 64-bit floats"),
            ("payload", is_payload, "a struct or a JSON string"),
        ):
            if not is_valid:
                name = getattr(columns, part)
                raise ValueError(
                    f"the column {name!r} must be {expected}, but is {types.get(name, 'missing')}; "
                    f"pass columns={{{part!r}: ...}} with one of {', '.join(types)}"
                )
        self.dimensions: int = types[columns.vector].list_size
        self._number_type = "f4" if types[columns.vector].value_type == arrow.float32() else "f8"
        self._fields = {one.name: one for one in types[columns.payload]} if is_struct else {}
        self._json = next((name for name in (columns.payload, _OVERFLOW) if name in texts), None)
        self.payload_columns = [name for name in types if name in (columns.payload, self._json)]
        self.point_columns = [columns.key, columns.vector, *self.payload_columns]
        self.other_columns = [name for name in types if name not in self.point_columns]

    def payload_of(self, row: dict[str, Any]) -> dict[str, Any]:
        """Return the payload of a row. Null struct fields are omitted."""
        struct = (row[self._columns.payload] if self._fields else None) or {}
        payload = {name: _plain(one) for name, one in struct.items() if one is not None}
        if self._json is None or not row[self._json]:
            return payload
        try:
            return {**json.loads(row[self._json]), **payload}
        except (ValueError, TypeError):
            raise ValueError(
                f"the column {self._json!r} of {row[self._columns.key]} is not a JSON object; "
                "correct the row, or pass columns={'payload': ...} with another column"
            ) from None

    def rows_of(self, points: dict[str, dict[str, Any]], old: Any) -> Any:
        """Return an Arrow table of whole rows. `old` has the other columns of the existing ones."""
        rows = []
        for key, point in points.items():
            try:
                rows.append(self._row_of(key, point))
            except ValueError as error:
                raise ValueError(f"invalid value for {key}: {error}") from None
        kept = self._kept(list(points), old) if self.other_columns else {}
        arrays = [
            kept[field.name]
            if field.name in self.other_columns
            else self._arrow.array([row[field.name] for row in rows], field.type)
            for field in self._schema
        ]
        whole = self._arrow.Table.from_arrays(arrays, schema=self._schema)
        if whole.nbytes > _ROW_BYTES_MAX:
            for position, key in enumerate(points):
                if whole.slice(position, 1).nbytes > _ROW_BYTES_MAX:
                    raise ValueError(
                        f"the row of {key} is larger than {_ROW_BYTES_MAX >> 20} MiB; keep large "
                        "values in another store"
                    )
        return whole

    def _kept(self, keys: list[str], old: Any) -> Any:
        """Return the old row of each key, or nulls for a new key."""
        positions: dict[str, int] = {}
        for position, key in enumerate(old[self._columns.key].to_pylist()):
            if positions.setdefault(key, position) != position:
                raise ValueError(f"the table has several rows for {key}; delete the key first")
        new = [key for key in keys if key not in positions]
        for name in self.other_columns:
            if new and not self._schema.field(name).nullable:
                raise ValueError(
                    f"cannot add {new[0]}, because the column {name!r} requires a value; make the "
                    "column nullable"
                )
        return old.take(self._arrow.array(map(positions.get, keys), self._arrow.int64()))

    def _row_of(self, key: str, point: dict[str, Any]) -> dict[str, Any]:
        if (found := len(point["vector"])) != self.dimensions:
            raise ValueError(f"the vector has {found} dimensions, expected {self.dimensions}")
        # Arrow rejects an int that a float cannot represent exactly.
        vector = needed("numpy", "LanceStore").asarray(point["vector"], self._number_type)
        row: dict[str, Any] = {self._columns.key: key, self._columns.vector: vector}
        rest = dict(point["payload"])
        if self._fields:
            struct = row[self._columns.payload] = {}
            for name, field in self._fields.items():
                if rest.get(name) is not None:
                    struct[name] = self._typed(field, rest.pop(name))
                elif not field.nullable:
                    raise ValueError(f"the table requires the payload field {name!r}")
        if self._json is not None:
            row[self._json] = json.dumps(rest, ensure_ascii=False, separators=(",", ":"))
        elif rest:
            name = next(iter(rest))
            what = "None in the payload field" if name in self._fields else "the payload field"
            raise ValueError(
                f"the table cannot store {what} {name!r}; omit it, or run "
                f"store.table.add_columns({{'{_OVERFLOW}': 'CAST(NULL AS string)'}})"
            )
        return row

    def _typed(self, field: Any, value: Any) -> Any:
        """Return a value for a struct field, if the field can hold it exactly."""
        typed, types = value, self._arrow.types
        try:
            if types.is_timestamp(field.type):
                typed = datetime.fromisoformat(value)
            elif types.is_date(field.type):
                typed = date.fromisoformat(value)
            stored = _plain(self._arrow.scalar(typed, field.type).as_py())
            is_exact = stored == value and self._is_allowed(field, value)
        except (ValueError, TypeError, OverflowError, NotImplementedError):
            is_exact = False
        if not is_exact:
            raise ValueError(
                f"the payload field {field.name!r} has the type {field.type}, which cannot hold "
                f"{value!r:.60} exactly"
            )
        return typed

    def _is_allowed(self, field: Any, value: Any) -> bool:
        """Check what a comparison misses: nulls in required fields, and booleans as numbers."""
        if isinstance(value, dict):
            return all(self._is_allowed(one, value[one.name]) for one in field.type)
        if isinstance(value, list):
            return all(self._is_allowed(field.type.value_field, one) for one in value)
        if value is None:
            return bool(field.nullable)
        return isinstance(value, bool) is self._arrow.types.is_boolean(field.type)


def _plain(value: Any) -> Any:
    """Convert a stored value to JSON, or return it unchanged if it has no JSON form."""
    try:
        return value if isinstance(value, (str, int, float)) else plain_json(value)
    except ValueError:
        return value
