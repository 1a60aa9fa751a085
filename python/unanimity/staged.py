"""Makes a participant of a store that can only read, write and delete one key.

    class Vectors(StagedStore):
        def read(self, key): ...
        def write(self, key, value): ...
        def delete(self, key): ...

The missing parts are in a *staging area*, a SQLite file or a schema of PostgreSQL: the prepared
transactions, the locked keys, what was committed or undone, and the first result of each operation.
Invariants: a vote, an end and an intent are on disk before the answer; a key stays locked from the
intent to change it until the change is recorded, so that a repetition after a crash overwrites
nothing; `write` and `delete` are repeated after a crash, and so must be idempotent.
"""

from __future__ import annotations

import os
from abc import abstractmethod
from collections.abc import AsyncIterator, Callable, Iterator
from typing import Any

from ._engine import values_to_json
from ._exceptions import ConfigError
from ._stores.listing import pages_of
from ._stores.operations import AddOperation, KeyValueOperations
from ._stores.staged_duties import StagedDuties, in_thread, staging_at
from ._stores.staging import Change, Refused
from ._stores.staging_sqlite import TextStaging

__all__ = ["StagedStore"]

_SHOWN_MAX = 200


class StagedStore(StagedDuties):
    """Lets a simple key-value store take part: one that can only read, write and delete.

    All writers of the store must use this class; other writes are neither checked nor isolated. The
    three methods are plain functions; they run in threads, for different keys at once. A change is
    visible as soon as `write` returns, key by key, so a reader can see a part of a running commit.

    `staging` is the path of the staging area, one for each store, on a disk that lasts as long as
    the store. With the URL of a PostgreSQL database (`postgresql://...`), processes on several
    machines can use the store, under the same `name`, and finish each other's transactions. Without
    a disk or a database, give None, and write `load_staging` and `save_staging`: the area is then
    one text, which is saved after every change, for one process at a time and a few thousand
    transactions a day.

    Examples:
        >>> from unanimity.staged import StagedStore
        >>> class Vectors(StagedStore):
        ...     index = {}                            # your vector database
        ...     def read(self, key):
        ...         return self.index.get(key)
        ...     def write(self, key, value):
        ...         self.index[key] = value
        ...     def delete(self, key):
        ...         self.index.pop(key, None)
        >>> service = CoordinationService({"vectors": Vectors("staging.db")}, journal="memory:")
        >>> async with service.transaction(coordination_id="text-1") as tx:
        ...     tx.on("vectors").put("sea", [0.2, 0.7, 0.1])
        'text-1:0'
        >>> Vectors.index
        {'sea': [0.2, 0.7, 0.1]}
    """

    _changes_are_separate = True

    def __init__(self, staging: str | os.PathLike[str] | None, name: str = "staged") -> None:
        """Open the staging area; it is created if it is missing."""
        # `load_staging` and `save_staging` may use the name.
        self.store_name = name
        area = (
            TextStaging(self.load_staging, self.save_staging)
            if staging is None
            else staging_at(staging, self._area_name())
        )
        super().__init__(area, name)

    def _area_name(self) -> str:
        """The name of the store's staging area, unique in its database."""
        return self.store_name

    # ---- what a user's store brings -----------------------------------------------------------

    @abstractmethod
    def read(self, key: str) -> Any:
        """Return the value of a key; None if it has none."""

    @abstractmethod
    def write(self, key: str, value: Any) -> None:
        """Set the value of a key durably. Can be called repeatedly."""

    @abstractmethod
    def delete(self, key: str) -> None:
        """Remove a key durably, also if it has no value."""

    def write_many(self, values: dict[str, Any]) -> None:
        """Set the values of many keys durably. Can be called repeatedly.

        One after the other; override it if the store has a batch operation.
        """
        for key, value in values.items():
            self.write(key, value)

    def read_keys(self, prefix: str) -> Iterator[str]:
        """Yield the keys that have a value, in any order; a key may come twice.

        Needed only to compare the store with others. Write a generator that reads one page after
        the other. `prefix` can limit what it reads; other keys may be yielded too.
        """
        raise ConfigError(
            f"the store '{self.store_name}' cannot list its keys; write read_keys(self, prefix), "
            "which yields them"
        )

    def check_value(self, key: str, value: Any) -> None:
        """Raise ValueError for a value that `write` cannot take.

        Called before the vote, so that the transaction is aborted. A change that `write` refuses
        after the decision, with a ValueError or `Permanent`, is held for an operator.
        """

    def check_many(self, values: dict[str, Any]) -> None:
        """Raise ValueError for values that `write_many` cannot take, each alone or all together.

        Called once for a transaction. It calls `check_value` for each; override it if one request
        can check them all.
        """
        for key, value in values.items():
            try:
                self.check_value(key, value)
            except ValueError as error:
                raise ValueError(f"the value of {key} is refused: {error}") from None

    def load_staging(self) -> str | None:
        """Return the text that was saved last, None at first; only called without a file."""
        raise ConfigError(
            f"the store '{self.store_name}' has neither a path for its staging area nor "
            "load_staging() and save_staging(); give one or write the other"
        )

    def save_staging(self, text: str) -> None:
        """Save the text durably and atomically, in place of the last one."""
        self.load_staging()

    def operations_for(self, add: AddOperation) -> KeyValueOperations:
        """Return the operations as methods; `Transaction.on` calls this."""
        return KeyValueOperations(add)

    async def get(self, key: str) -> Any:
        """Read the committed value of a key; None if it has none."""
        return await in_thread(self.read, key)

    def list_keys(self, prefix: str = "") -> AsyncIterator[list[str]]:
        """Yield the keys of `read_keys` in pages."""
        return pages_of(self.read_keys(prefix))

    def _clean_traces(self, keys: list[str]) -> list[str]:
        """Delete what the store keeps of deleted keys; returns what is left, for people."""
        return []

    # ---- what operations mean -----------------------------------------------------------------

    def _check_keys(self, keys: list[str]) -> None:
        """Raise if these keys cannot be changed, such as without the right to write."""

    def _read_each(self, keys: list[str]) -> dict[str, Any]:
        """Return the values of those keys that have one."""
        values = {key: self.read(key) for key in keys}
        return {key: value for key, value in values.items() if value is not None}

    def _delete_each(self, keys: list[str]) -> None:
        """Remove many keys durably, also those without a value."""
        for key in keys:
            self.delete(key)

    def _mistake_in(self, operation: dict[str, Any]) -> str | None:
        """Return what the store would refuse in an operation, whatever data it has."""
        try:
            self._check_form(key_of(operation), operation)
        except (Refused, ValueError) as error:
            return f"operation '{operation['operation_id']}': {error}"
        return None

    def _check_form(self, key: str, operation: dict[str, Any]) -> None:
        """Raise for an operation that is invalid by itself. Asks no server."""
        if operation.get("type") == "put":
            _checked_value(operation)

    def _keys_to_hold(self, operations: list[dict[str, Any]]) -> set[str]:
        return {key_of(operation) for operation in operations}

    def _changes(
        self, operations: list[dict[str, Any]], note: Callable[[list[Change]], None]
    ) -> tuple[list[Change], Any]:
        """Run the checks, and return the changes; later operations see earlier ones."""
        keys = list(dict.fromkeys(map(key_of, operations)))
        puts = [operation for operation in operations if operation.get("type") == "put"]
        if values := {operation["key"]: _checked_value(operation) for operation in puts}:
            try:
                self.check_many(values)
            except ValueError as error:
                if self._refusal_of(error) is None:
                    # The server did not answer, and the client says so in this way.
                    raise
                raise Refused(str(error)) from None
        if changed := [key_of(one) for one in operations if one.get("type") != "check"]:
            self._check_keys(changed)
        changes: dict[str, Change] = {}
        # One is read even without a check: an unavailable store must not vote COMMIT.
        checked = [key_of(one) for one in operations if one.get("type") == "check"]
        stored = self._read_each(list(dict.fromkeys([keys[0], *checked])))
        for operation in operations:
            key = key_of(operation)
            current = changes[key].value if key in changes else stored.get(key)
            change = change_of(operation, current, self._is_same)
            if change is not None:
                changes[key] = change
        return list(changes.values()), {"existed": keys[0] in stored}

    def _is_same(self, current: Any, expected: Any) -> bool:
        """Whether a stored value is the one that a check expects."""
        return is_same(current, expected)

    def _apply(self, changes: list[Change]) -> None:
        if deleted := [one.key for one in changes if one.value is None]:
            self._delete_each(deleted)
        if written := {one.key: one.value for one in changes if one.value is not None}:
            self.write_many(written)


def key_of(operation: dict[str, Any]) -> str:
    """Return the key of an operation; raises Refused without one."""
    key = operation.get("key")
    if not isinstance(key, str) or not key:
        raise Refused(f"the operation's key is {key!r}; give a str that is not empty")
    return key


def is_same(current: Any, expected: Any) -> bool:
    """Compare values, which may have arrays of numpy in them."""
    try:
        is_same = current == expected
        if isinstance(is_same, bool):
            return is_same
    except ValueError:
        pass
    # `==` on numpy arrays compares the elements.
    return values_to_json(current, "the value") == values_to_json(expected, "the value")


def change_of(
    operation: dict[str, Any], current: Any, compare: Callable[[Any, Any], bool] = is_same
) -> Change | None:
    """Return the change of an operation, given the current value; None for a successful check.

    The value of a put was checked before.
    """
    kind, key = operation.get("type"), key_of(operation)
    if kind == "delete":
        return Change(key, None)
    if kind == "put":
        return Change(key, operation["value"])
    if kind != "check":
        raise Refused(f"there is no operation {kind!r}; there are put, delete and check")
    if "exists" in operation and (current is not None) is not bool(operation["exists"]):
        raise Refused(f"{key} {'exists' if current is not None else 'does not exist'}")
    if "value" in operation and not compare(current, operation["value"]):
        raise Refused(f"{key} is {_shown(current)}, and not {_shown(operation['value'])}")
    if "exists" not in operation and "value" not in operation:
        raise Refused(f"the check of {key} says neither value nor exists")
    return None


def _shown(value: Any) -> str:
    text = repr(value)
    return text if len(text) <= _SHOWN_MAX else f"{text[:_SHOWN_MAX]}..."


def _checked_value(operation: dict[str, Any]) -> Any:
    value = operation.get("value")
    if value is None:
        raise Refused(f"the value to put under {operation['key']} is missing; use delete")
    try:
        text = values_to_json(value, f"the value of {operation['key']}")
    except ValueError as error:
        raise Refused(str(error)) from None
    # This matches only a key: quotation marks within texts are escaped.
    if '"$result":' in text:
        raise Refused("this store does not know $result; let an operation of Python give the value")
    return value
