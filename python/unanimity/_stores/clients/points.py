"""The base class of the vector stores, whose clients read and write points in batches."""

from __future__ import annotations

from typing import Any

from ...staged import StagedStore
from ..vectors import is_same_point


class PointStore(StagedStore):
    """A subclass must override `_read_each`, `write_many`, `_delete_each` and `check_many`."""

    def read(self, key: str) -> Any:
        """Return the point for a key."""
        return self._read_each([key]).get(key)

    def write(self, key: str, value: Any) -> None:
        """Write the point for a key."""
        self.write_many({key: value})

    def delete(self, key: str) -> None:
        """Delete the point for a key."""
        self._delete_each([key])

    def check_value(self, key: str, value: Any) -> None:
        """Raise if a point is invalid or incompatible with the collection or table."""
        self.check_many({key: value})

    def _is_same(self, current: Any, expected: Any) -> bool:
        return is_same_point(current, expected)
