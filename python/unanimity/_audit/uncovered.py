"""Finds changes that coordinations made outside the keys that an erasure deletes.

A person's data may also be in other stores of the service, in other tables of the same store, or
under other keys. It may be under an id that has no row. The only evidence is in the person's
coordinations, so they are examined before the journal removes them.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any

from .._base.batches import batches
from .._base.formatting import count_of
from .._base.workflow_names import INBOX_STORE, workflows_in
from .._stores import own_method
from .conversations import CHECKPOINT_NOTE
from .draft_tables import DRAFT_PREFIX
from .effects import LastingOperations
from .keys import KeyValueKeys, StoreKeys
from .records import NOTED_IDS

if TYPE_CHECKING:
    from .._coordination.service import ServiceCore

__all__ = ["UncoveredChanges"]

_IDS_PER_BATCH = 200
# Matches SQL statements that store no data, and read-only Cypher statements.
_STORES_NOTHING = re.compile(
    r"\s*(SELECT\b|DELETE\b|DROP\b|ALTER\b|CREATE\s+(TABLE|INDEX|UNIQUE|VIEW|EXTENSION|SCHEMA)\b"
    r"|MATCH\b(?!.*\b(SET|CREATE|MERGE)\b))",
    re.IGNORECASE | re.DOTALL,
)


class UncoveredChanges:
    """Counts, for each store, the coordinations that changed it outside the known keys."""

    def __init__(self, service: ServiceCore, stores: list[StoreKeys], table: StoreKeys) -> None:
        """`stores` describes the keys that the erasure deletes, and `table` says whose they are."""
        self._service, self._table = service, table
        self._keys = {store.name: store for store in stores}
        self._lasting = LastingOperations()
        self._counts: dict[str, int] = {}
        self._written_ids: dict[str, set[str]] = {}

    async def add(self, record: dict[str, Any]) -> None:
        """Examine a coordination that contains the person's data. Add the newest first."""
        # Projections are rebuilt from events, and the erasure clears the events.
        if record["coordination_type"] == "event_sourcing":
            return
        # The erasure deletes or reports conversations separately.
        if CHECKPOINT_NOTE in record["metadata"]:
            return
        operations = self._lasting.of(record)
        for operation in operations:
            keys = self._keys.get(str(operation.get("store")))
            is_write = not _is_read(operation) and operation.get("type") != "delete"
            if is_write and isinstance(keys, KeyValueKeys):
                self._written_ids.setdefault(keys.name, set()).update(keys.ids_in(operation))
        names = {
            str(operation.get("store"))
            for operation in operations
            if self._is_uncovered(operation, NOTED_IDS in record["metadata"])
            and await self._may_exist(operation)
        }
        for name in names:
            self._counts[name] = self._counts.get(name, 0) + 1

    def _is_uncovered(self, operation: dict[str, Any], is_memory: bool) -> bool:
        if _is_read(operation) or _STORES_NOTHING.match(str(operation.get("statement"))):
            return False
        if str(operation.get("listed_as")).startswith(DRAFT_PREFIX):
            return False
        store = str(operation.get("store"))
        if workflows_in([store]) or (store == INBOX_STORE and store not in self._service.stores):
            # A workflow keeps its data only in the journal.
            return False
        keys = self._keys.get(store)
        if keys is not None and is_memory and isinstance(operation.get("statement"), dict):
            # The journal has only the digest of a long statement. `Memory` tags its own.
            return "listed_as" not in operation and "key" not in operation
        return keys is None or not keys.covers(operation)

    async def _may_exist(self, operation: dict[str, Any]) -> bool:
        """Whether an operation's key still has a value. Assumes so if the operation has no key."""
        store = self._service.stores.get(str(operation.get("store")))
        key = operation.get("key")
        if store is None or not isinstance(key, str) or own_method(store, "get") is None:
            return True
        try:
            return await store.get(key) is not None
        except Exception:
            # The key cannot be read right now, so assume that it exists.
            return True

    async def _keys_without_row(self, name: str) -> str | None:
        """Return a message if written keys still exist in a store, but their ids have no row."""
        count = 0
        try:
            for ids in batches(sorted(self._written_ids[name]), _IDS_PER_BATCH):
                if present := list(await self._keys[name].read(ids)):
                    count += len(set(present).difference(await self._table.read(present)))
        except Exception as error:
            # Raising would lose the receipt, and the error's message may contain personal data.
            return (
                f"keys in store '{name}' that could not be checked for a row in "
                f"'{self._table.name}', because a read failed with {type(error).__name__}. Run "
                "`unanimity compare` once both stores are available"
            )
        if not count:
            return None
        return (
            f"{count_of(count, 'key')} in store '{name}', written together with the person's "
            f"data, but without a row in '{self._table.name}'. List such keys with `unanimity "
            "compare`, and delete the person's manually"
        )

    async def left(self) -> list[str]:
        """Return a message for each store that may still contain the person's data."""
        without_row = [
            message
            for name in sorted(self._written_ids)
            if (message := await self._keys_without_row(name))
        ]
        return without_row + [
            f"{'other data' if name in self._keys else 'data'} in store '{name}': "
            f"{count_of(count, 'coordination')} changed this store together with the person's "
            "data, at a location that keys= does not cover. Delete the person's data there "
            "manually"
            for name, count in sorted(self._counts.items())
        ]


def _is_read(operation: dict[str, Any]) -> bool:
    return operation.get("type") == "check" or operation.get("access") == "read"
