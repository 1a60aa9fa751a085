"""The base class of the vector stores, whose clients read and write points in batches."""

from __future__ import annotations

from collections.abc import Callable
from hashlib import sha256
from typing import Any

from ..staged.area import Change
from ..staged.store import StagedStore
from ..vectors import as_array, each_vector, is_same_point


class PointStore(StagedStore):
    """A subclass must override `_read_each`, `write_many`, `_delete_each` and `check_many`."""

    _keeps_four_bytes = False
    """Whether the database rounds every number to a 32-bit float."""
    _creates_collection = False

    def read(self, key: str) -> Any:
        """Return a dict with the "vector" and "payload" of a key, or None if there is no such key.

        This call blocks. In async code, use `await store.get(key)` instead.
        """
        return self._read_each([key]).get(key)

    def write(self, key: str, value: Any) -> None:
        """Store `value`, a dict with a "vector" and a "payload", under `key` immediately.

        This bypasses transactions. In application code, use `tx.on(store).put` instead.
        """
        self.write_many({key: value})

    def delete(self, key: str) -> None:
        """Immediately delete the vector and the payload that are stored under `key`.

        This bypasses transactions. In application code, use `tx.on(store).delete` instead.
        """
        self._delete_each([key])

    def check_value(self, key: str, value: Any) -> None:
        """Raise an exception if the store could not write `value` under `key`.

        For example, a vector with the wrong number of dimensions is rejected.
        """
        self.check_many({key: value})

    def _collection_id(self) -> str | None:
        """Return the collection's identity, "" if it has none, or None if it is missing."""
        return ""

    def _other_identity(self, transaction_id: str) -> str | None:
        if not (recorded := self._staging.identity_for(transaction_id)):
            return None
        found = self._collection_id()
        # If the store creates none, the commit waits until the collection is back.
        if _number_of(found) == recorded or (found is None and not self._creates_collection):
            return None
        return (
            "its collection was deleted or replaced after the transaction had been prepared, or "
            "the store's address leads to another one"
        )

    def _takes_arrays(self) -> bool:
        """Whether only our methods see the values. A user's get them as they were passed."""
        methods = (self.check_many, self.write_many)
        return all(getattr(it, "__module__", "").startswith("unanimity.") for it in methods)

    def _rounds_vectors(self) -> bool:
        return self._keeps_four_bytes and self._takes_arrays()

    def _changes(
        self, operations: list[dict[str, Any]], note: Callable[[list[Change]], None]
    ) -> tuple[list[Change], Any]:
        """Convert each long vector once, so that it is checked and staged as an array."""
        if self._takes_arrays():
            operations = list(map(self._with_arrays, operations))
        changes = super()._changes(operations, note)
        self._staging.adopt(_number_of(self._id_after_checks()))
        return changes

    def _id_after_checks(self) -> str | None:
        """Like `_collection_id`, just after this thread has checked a transaction's changes."""
        return self._collection_id()

    def _with_arrays(self, operation: dict[str, Any]) -> dict[str, Any]:
        def convert(vector: Any) -> Any:
            array = as_array(vector, may_round=self._keeps_four_bytes)
            return vector if array is None else array

        value = operation.get("value")
        if operation.get("type") != "put" or type(value) is not dict or "vector" not in value:
            return operation
        return {**operation, "value": {**value, "vector": each_vector(value["vector"], convert)}}

    def _is_same(self, current: Any, expected: Any) -> bool:
        return is_same_point(current, expected)


def _number_of(identity: str | None) -> int:
    """Fit an identity into a staging area. Zero stands for none."""
    return int(sha256(identity.encode()).hexdigest()[:15], 16) if identity else 0
