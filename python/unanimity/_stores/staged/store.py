"""The base class of staged stores. `unanimity.staged` exports it, and states its invariants."""

from __future__ import annotations

import os
from abc import abstractmethod
from collections.abc import AsyncIterator, Callable
from typing import Any

from ..._base.arguments import brief
from ..._engine import values_to_json
from ..._exceptions import ConfigError
from .. import is_async
from ..listing import Keys, pages_of
from ..operations import AddOperation, KeyValueOperations
from ..references import Resolved, has_reference
from .area import Change, CheckFailed, Refused, Vetoed
from .async_methods import completed
from .duties import StagedDuties, in_thread, staging_at
from .sqlite_area import TextStaging


class StagedStore(StagedDuties):
    """A base class that adds transactions to a simple key-value store.

    Subclass it, and implement `read`, `write` and `delete` with your database's client. If these
    methods are synchronous, they run in threads. If they are async, they run on the service's event
    loop. They may be called concurrently for different keys.

    Change the store's data only through transactions. If other code writes to it directly, this
    class cannot detect or prevent a conflict with a transaction. Each key's change is visible as
    soon as `write` returns, so a reader can see a partially applied commit.

    The class keeps prepared changes in a staging area until they are committed. Each store needs
    its own area. The argument `staging` says where the area is kept:

    - A file path. Keep this file for as long as you use the store, so do not put it on a temporary
      disk.
    - A PostgreSQL URL (`postgresql://...`). Processes on several machines can then share the store,
      and finish each other's transactions. They must all pass the same `name`.
    - None, if there is neither a disk nor a database. Implement `load_staging` and `save_staging`
      in that case. The entire area is then saved as a single string after every change. Use this
      only for one process at a time, and for up to a few thousand transactions a day.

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
        """Open the staging area, creating it if necessary."""
        # Set the name first, because `load_staging` and `save_staging` may use it.
        self.store_name = name
        area = (
            TextStaging(self.load_staging, self.save_staging)
            if staging is None
            else staging_at(staging, self._area_name())
        )
        super().__init__(area, name)

    def _area_name(self) -> str:
        """Return the name of the store's staging area, which is unique within its database."""
        return self.store_name

    # ---- methods implemented by subclasses ----------------------------------------------------

    @abstractmethod
    def read(self, key: str) -> Any:
        """Read a key's value from your database, or return None if the key does not exist.

        Every subclass must implement this method. `get` and `check` operations use it.
        """

    @abstractmethod
    def write(self, key: str, value: Any) -> Any:
        """Write a key's value to your database, and return only when the write is durable.

        Every subclass must implement this method, which applies a `put` operation. The same call
        can be repeated after a crash, so it must be idempotent.
        """

    @abstractmethod
    def delete(self, key: str) -> Any:
        """Delete a key from your database, and return only when the deletion is durable.

        Every subclass must implement this method, which applies a `delete` operation. It must
        succeed even if the key does not exist.
        """

    def write_many(self, values: dict[str, Any]) -> Any:
        """Write each key and value in `values` to your database, durably and idempotently.

        By default, this calls `write` for each key. Override it if your database can write several
        keys in one request.
        """
        for key, value in values.items():
            completed(self.write(key, value))

    def read_keys(self, prefix: str) -> Keys:
        """Yield the keys that exist in your database, in any order. A key may be yielded twice.

        Implement this if you use the store with `CoordinationService.compare`, or with another
        feature that must list its keys, such as a `Memory`. Write it as a generator that fetches
        the keys from your server in batches. You may ignore `prefix`, and also yield keys that do
        not start with it.
        """
        raise ConfigError(
            f"the store '{self.store_name}' cannot list its keys; implement read_keys(self, "
            "prefix) to yield them"
        )

    def check_value(self, key: str, value: Any) -> Any:
        """Validate the value of a `put` before the commit, and raise ValueError if it is invalid.

        Override this in a custom `StagedStore`, so that an invalid value aborts its transaction
        before any store has committed. Otherwise only `write` can detect the value, and by then the
        transaction can no longer be aborted. If `write` raises ValueError or `Permanent`, the store
        keeps the change until an operator retries or discards it with `unanimity resolve`.

        `S3Store` does not call this method, because it checks each value while it prepares the
        upload.
        """

    def check_many(self, values: dict[str, Any]) -> Any:
        """Raise ValueError if the values of a transaction's `put` operations cannot be written.

        A custom `StagedStore` calls this once while it prepares a transaction. `values` maps each
        key to its new value. Raise if `write_many` would reject one of the values, or the batch as
        a whole. By default, `check_many` calls `check_value` for each key. Override `check_many` if
        your server can check all the values in one request.

        `S3Store` does not call this method, because it checks each value while it prepares the
        upload.
        """
        for key, value in values.items():
            try:
                completed(self.check_value(key, value))
            except ValueError as error:
                raise ValueError(f"invalid value for {key}: {error}") from None

    def load_staging(self) -> Any:
        """Load the prepared changes of a custom `StagedStore` that was created with `staging=None`.

        A store that has a path or a URL as `staging` does not use this method. If you pass
        `staging=None`, implement it to return the string that `save_staging` last saved, or None if
        nothing has been saved yet.
        """
        raise ConfigError(
            f"the store '{self.store_name}' has no staging area; pass a path as staging, or "
            "implement load_staging() and save_staging()"
        )

    def save_staging(self, text: str) -> Any:
        """Save the prepared changes of a custom `StagedStore` that was created with `staging=None`.

        A store that has a path or a URL as `staging` does not use this method. If you pass
        `staging=None`, implement it to save `text`, a string that encodes all of the store's
        prepared changes. Replace the previously saved string, durably and atomically.
        """
        completed(self.load_staging())

    def operations_for(self, add: AddOperation) -> KeyValueOperations:
        """Return the object whose methods add this store's operations to a transaction.

        You do not call `operations_for` yourself. To get the object, call `tx.on(store)` inside
        `async with service.transaction() as tx`. It has one method for each type of operation that
        this store supports.
        """
        return KeyValueOperations(add)

    async def get(self, key: str) -> Any:
        """Return the committed value of a key, or None if there is none."""
        return await (self.read(key) if is_async(self.read) else in_thread(self.read, key))

    def list_keys(self, prefix: str = "") -> AsyncIterator[list[str]]:
        """Yield the store's committed keys in batches, each of which is a list.

        `S3Store` yields only the keys that start with `prefix`. `QdrantStore`, `ChromaStore` and
        `LanceStore` ignore `prefix`, and yield all keys. A custom store yields whatever its
        `read_keys(prefix)` does.
        """
        return pages_of(self.read_keys(prefix))

    def _other_spellings(self, key: str) -> list[str]:
        """Return the other keys that may mean the same value."""
        return []

    def _clean_traces(self, keys: list[str]) -> list[str]:
        """Purge leftover data of deleted keys. Returns descriptions of whatever remains."""
        return []

    # ---- operation semantics ------------------------------------------------------------------

    def _check_keys(self, keys: list[str]) -> None:
        """Raise if these keys cannot be changed, for example without write permission."""

    def _read_each(self, keys: list[str]) -> dict[str, Any]:
        """Return the values of the keys that exist."""
        values = {key: completed(self.read(key)) for key in keys}
        return {key: value for key, value in values.items() if value is not None}

    def _delete_each(self, keys: list[str]) -> None:
        """Durably delete several keys, whether or not they exist."""
        for key in keys:
            completed(self.delete(key))

    def _mistake_in(self, operation: dict[str, Any]) -> str | None:
        """Return why the store would reject an operation regardless of its data, or None."""
        try:
            self._check_form(key_of(operation), operation)
        except (Refused, ValueError) as error:
            return f"operation '{operation['operation_id']}': {error}"
        return None

    def _check_form(self, key: str, operation: dict[str, Any]) -> None:
        """Raise if an operation is malformed. Does not contact the server."""
        if operation.get("type") == "put":
            _checked_value(operation)

    def _keys_to_hold(self, operations: list[dict[str, Any]]) -> set[str]:
        return {key_of(operation) for operation in operations}

    def _changes(
        self, operations: list[dict[str, Any]], note: Callable[[list[Change]], None]
    ) -> tuple[list[Change], Any]:
        """Run the checks and return the changes. Each operation sees the earlier ones' effects."""
        keys = list(dict.fromkeys(map(key_of, operations)))
        puts = [operation for operation in operations if operation.get("type") == "put"]
        if values := {operation["key"]: _checked_value(operation) for operation in puts}:
            try:
                completed(self.check_many(values))
            except ValueError as error:
                if self._refusal_of(error) is None:
                    # The client uses this ValueError to report that the server did not respond.
                    raise
                is_built_in = type(self).__module__.startswith("unanimity.")
                raise (Refused if is_built_in else Vetoed)(str(error)) from None
        if changed := [key_of(one) for one in operations if one.get("type") != "check"]:
            self._check_keys(changed)
        changes: dict[str, Change] = {}
        # Read at least one key even without a check: an unavailable store must not vote COMMIT.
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
            completed(self.write_many(written))


def key_of(operation: dict[str, Any]) -> str:
    """Return the key of an operation. Raises Refused if it has none."""
    key = operation.get("key")
    if not isinstance(key, str) or not key:
        raise Refused(f"the operation's key must be a non-empty str, got {key!r}")
    return key


def is_same(current: Any, expected: Any) -> bool:
    """Compare two values, which may contain NumPy arrays."""
    try:
        is_same = current == expected
        if isinstance(is_same, bool):
            return is_same
    except ValueError:
        pass
    # `==` on NumPy arrays is elementwise, so compare the encoded values instead.
    return values_to_json(current, "the value") == values_to_json(expected, "the value")


def change_of(
    operation: dict[str, Any], current: Any, compare: Callable[[Any, Any], bool] = is_same
) -> Change | None:
    """Return an operation's change given the current value, or None for a successful check.

    The value of a put must already have been validated.
    """
    kind, key = operation.get("type"), key_of(operation)
    if kind == "delete":
        return Change(key, None)
    if kind == "put":
        return Change(key, operation["value"])
    if kind != "check":
        raise Refused(f"unknown operation {kind!r}; this store supports put, delete and check")
    if "exists" in operation and (current is not None) is not bool(operation["exists"]):
        raise CheckFailed(
            operation, f"{key} {'exists' if current is not None else 'does not exist'}"
        )
    if "value" in operation and not compare(current, operation["value"]):
        raise CheckFailed(
            operation, f"{key} is {brief(current, 200)}, expected {brief(operation['value'], 200)}"
        )
    if "exists" not in operation and "value" not in operation:
        raise Refused(f"the check operation for {key} requires 'value' or 'exists'")
    return None


def _checked_value(operation: dict[str, Any]) -> Any:
    value = operation.get("value")
    if value is None:
        raise Refused(
            f"the put operation for {operation['key']} has no value; to remove a key, use delete"
        )
    try:
        text = values_to_json(value, f"the value of {operation['key']}")
    except ValueError as error:
        raise Refused(str(error)) from None
    # The search in the text is much faster.
    if '"$result":' in text and not isinstance(operation, Resolved) and has_reference(value):
        raise Refused(
            f"the value of {operation['key']} has the key '$result' in the form of a reference to "
            "the result of a saga's step; rename it"
        )
    return value


# Their public module, whose name pickles and records contain.
for _exported in (StagedStore, change_of, is_same, key_of):
    _exported.__module__ = "unanimity.staged"
