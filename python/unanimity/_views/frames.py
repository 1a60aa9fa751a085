"""Converts rows to pandas and Arrow tables.

The class that holds the rows defines the columns. Invariants: every column has a fixed type, even
if it is empty; times are in UTC with microsecond precision; if the library is missing, the error
says how to install it.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

from .._base.extras import needed
from .data import as_json


@dataclass(frozen=True)
class Column:
    """A column: its name, its kind, and a function that extracts its value from a row.

    `kind` is "text", "texts" (a list), "whole" (an integer), "number", "time", "length" (a
    duration) or "json".
    """

    name: str
    kind: str
    value: Callable[[Any], Any]


def to_pandas(columns: Sequence[Column], rows: Sequence[Any], caller: str = "to_pandas()") -> Any:
    """Build a DataFrame from these rows."""
    pandas = needed("pandas", caller)
    series = {
        column.name: pandas.Series(
            [_value(column, row) for row in rows], dtype=_PANDAS[column.kind]
        )
        for column in columns
    }
    return pandas.DataFrame(series, columns=[column.name for column in columns])


def to_arrow(columns: Sequence[Column], rows: Sequence[Any], caller: str = "to_arrow()") -> Any:
    """Build a pyarrow Table from these rows."""
    arrow = needed("pyarrow", caller)
    types = {
        "text": arrow.string(),
        "json": arrow.string(),
        "texts": arrow.list_(arrow.string()),
        "whole": arrow.int64(),
        "number": arrow.float64(),
        "time": arrow.timestamp("us", tz="UTC"),
        "length": arrow.duration("us"),
    }
    schema = arrow.schema([(column.name, types[column.kind]) for column in columns])
    arrays = [
        arrow.array([_value(column, row) for row in rows], type=types[column.kind])
        for column in columns
    ]
    return arrow.Table.from_arrays(arrays, schema=schema)


# `object` is used for values that have no exact pandas type: strings and lists.
_PANDAS = {
    "text": "object",
    "json": "object",
    "texts": "object",
    "whole": "Int64",
    "number": "float64",
    "time": "datetime64[us, UTC]",
    "length": "timedelta64[us]",
}


def _value(column: Column, row: Any) -> Any:
    value = column.value(row)
    if value is None:
        return None
    if column.kind == "json":
        return as_json(value)
    return list(value) if column.kind == "texts" else value


def milliseconds(length: timedelta | None) -> float | None:
    """Convert a timedelta to milliseconds."""
    return None if length is None else length / timedelta(milliseconds=1)


class Framed:
    """Adds pandas and Arrow conversions to a class with rows. The subclass defines `_frame`."""

    __slots__ = ()

    def _frame(self) -> tuple[Sequence[Column], Sequence[Any]]:
        raise NotImplementedError

    def to_pandas(self) -> Any:
        """Convert this list to a pandas DataFrame, with one row per item. Requires pandas."""
        return to_pandas(*self._frame())

    def to_arrow(self) -> Any:
        """Convert this list to a pyarrow Table, with one row per item. Requires pyarrow."""
        return to_arrow(*self._frame())

    def __arrow_c_stream__(self, requested_schema: object = None) -> Any:
        """Export the rows to an Arrow consumer (polars, DuckDB, pandas). Requires pyarrow."""
        table = to_arrow(*self._frame(), caller="__arrow_c_stream__()")
        return table.__arrow_c_stream__(requested_schema)
