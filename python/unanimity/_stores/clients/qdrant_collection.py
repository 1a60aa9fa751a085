"""Validates points against the server's description of a Qdrant collection.

The rules mirror the server's: `segment::common::check_named_vectors`, its validation of sparse
vectors, and the limits of strict mode. Invariant: the server accepts any point that passes here.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from ..vectors import check_numbers

_INDEX_MAX = (1 << 32) - 1


class PointRules:
    """The vector configuration and the limits of a collection."""

    def __init__(self, name: str, found: Any) -> None:
        """Parse the response of the client's `get_collection`."""
        self._name = name
        parameters = found.config.params
        dense = parameters.vectors or {}
        self._dense = dict(dense) if isinstance(dense, Mapping) else {"": dense}
        self._sparse = set(parameters.sparse_vectors or {})
        strict = getattr(found.config, "strict_mode_config", None)
        self._limits = strict if strict is not None and strict.enabled else None
        self.points = found.points_count or 0
        self.points_max: int | None = self._limit("max_points_count")
        self.batch_max: int | None = self._limit("upsert_max_batchsize")

    def _limit(self, name: str, of: Any = None) -> Any:
        return getattr(of or self._limits, name, None)

    def check(self, vector: Any) -> None:
        """Raise ValueError if this vector, or dict of named vectors, violates the rules."""
        for name, one in (vector if isinstance(vector, dict) else {"": vector}).items():
            what = f"the vector '{name}'" if name else "an unnamed vector"
            if name in self._sparse:
                self._check_sparse(name, one, what)
            elif name in self._dense:
                self._check_dense(name, one, what)
            else:
                known = ", ".join(repr(it) for it in (*self._dense, *sorted(self._sparse)) if it)
                there = known or "an unnamed vector"
                raise ValueError(
                    f"{what} is not defined{self._in_collection()}, which defines {there}"
                )

    def _check_dense(self, name: str, vector: Any, what: str) -> None:
        if isinstance(vector, dict):
            raise ValueError(
                f"{what} must have the form [...] (a dense vector, not a "
                f"dict){self._in_collection()}"
            )
        rows = [vector]
        # A multivector is a list of vectors.
        if getattr(self._dense[name], "multivector_config", None) is not None:
            if not (isinstance(vector, list) and vector and isinstance(vector[0], list)):
                raise ValueError(
                    f"{what} must be a list of vectors{self._in_collection()}, "
                    "such as [[0.5, 1], [1, 0]]"
                )
            rows = vector
            most = self._limit("max_vectors", self._strict("multivector_config", name))
            if most is not None and len(rows) > most:
                raise ValueError(
                    f"{what} has {len(rows)} rows, which exceeds the limit of {most}"
                    f"{self._in_collection()}"
                )
        size = self._dense[name].size
        for row in rows:
            check_numbers(row, what)
            if len(row) != size:
                raise ValueError(
                    f"{what} has {len(row)} dimensions, expected {size}{self._in_collection()}"
                )

    def _check_sparse(self, name: str, vector: Any, what: str) -> None:
        form = '{"indices": [...], "values": [...]}'
        if not isinstance(vector, dict) or set(vector) != {"indices", "values"}:
            raise ValueError(f"{what} must have the form {form}{self._in_collection()}")
        indices, values = vector["indices"], vector["values"]
        if values:
            check_numbers(values, f"the 'values' field of {what}")
        if not isinstance(indices, list) or len(indices) != len(values or []):
            raise ValueError(f"{what} must have as many indices as values")
        if any(type(index) is not int or not 0 <= index <= _INDEX_MAX for index in indices):
            raise ValueError(
                f"{what} has an index that is not an integer between 0 and {_INDEX_MAX}"
            )
        if len(set(indices)) != len(indices):
            raise ValueError(f"{what} has a duplicate index")
        most = self._limit("max_length", self._strict("sparse_config", name))
        if most is not None and len(indices) > most:
            raise ValueError(
                f"{what} has {len(indices)} indices, which exceeds the limit of "
                f"{most}{self._in_collection()}"
            )

    def _strict(self, part: str, name: str) -> Any:
        """Return the strict mode limits for a vector."""
        parts = getattr(self._limits, part, None)
        # The client exposes this either as a mapping or as an object that wraps one.
        parts = getattr(parts, "config", parts)
        return parts.get(name) if isinstance(parts, Mapping) else getattr(parts, name, None)

    def _in_collection(self) -> str:
        return f" in the collection '{self._name}'"
