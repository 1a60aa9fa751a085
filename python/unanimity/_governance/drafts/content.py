"""The additions of a draft, taken together: what they show, apply and invert."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from hashlib import sha256
from typing import TYPE_CHECKING, Any, Protocol

from ..._coordination.internals import Internals, TransactionInternals
from ..._engine import values_from_json
from ..._exceptions import InvalidRequest, InvalidUse, TransactionAborted
from ..._stores.names import name_in
from ..._stores.similarity import is_same_vector
from ...stores import SqlStore
from .changes import KeyChange
from .recording import Addition, DraftTransaction, has_values, read_key, value_digest

if TYPE_CHECKING:
    from ..._coordination.service import ServiceCore
    from ..._coordination.transactions.block import Transaction


Keys = list[tuple[str, str]]


class DraftLayer(Protocol):
    """An object above the service, such as a memory, that records its own kind of changes."""

    name: str
    store: str
    """The SQL store that should keep the drafts."""

    def successor_for(self, record: Any) -> DraftLayer | None:
        """Return a layer for a record of an earlier configuration, if this one succeeds it."""

    async def start(self) -> None:
        """Prepare for use."""

    async def apply(self, tx: Transaction, records: Sequence[Any]) -> Keys:
        """Add the recorded changes to a transaction, or return the keys that have changed."""

    async def invert(self, tx: Transaction, records: Sequence[Any]) -> Keys:
        """Add the inverse changes to a transaction, or return the keys that have changed."""


def digest_of(parts: Iterable[str]) -> str:
    """Return the digest of a draft's serialized additions."""
    return sha256("\n".join(parts).encode()).hexdigest()


class Content:
    """The content of one draft."""

    def __init__(self, service: ServiceCore, parts: Iterable[str]) -> None:
        """Parse the additions."""
        self._service = service
        self._additions: list[Addition] = [values_from_json(part) for part in parts]

    def _all(self, field: str) -> list[Any]:
        return [item for addition in self._additions for item in addition[field]]

    def _net_changes(self) -> list[dict[str, Any]]:
        last = {
            (it["layer"], it["store"], it["key"]) if has_values(it) else number: it
            for number, it in enumerate(self._all("changes"))
        }
        shown = ("before", "after", "operation")
        return [it for it in last.values() if any(it[name] is not None for name in shown)]

    def changes(self) -> list[KeyChange]:
        """Return one change per key, and one per statement."""
        return [
            KeyChange(**{name: it for name, it in change.items() if name != "layer"})
            for change in self._net_changes()
        ]

    async def _layers(self) -> list[tuple[DraftLayer, list[Any]]]:
        known: Mapping[str, DraftLayer] = Internals(self._service).draft_layers
        layers = []
        for name in dict.fromkeys(self._all("layers")):
            records = [it["layers"][name] for it in self._additions if name in it["layers"]]
            successors = filter(None, (it.successor_for(records[0]) for it in known.values()))
            if (layer := known.get(name) or next(successors, None)) is None:
                raise InvalidUse(
                    f"the draft changes a {name}, which this service does not have; create it "
                    "with service=, and use the draft again"
                )
            await layer.start()
            layers.append((layer, records))
        return layers

    async def apply(self, tx: Transaction) -> Keys:
        """Add the changes to a transaction, which must not commit if any keys are returned."""
        changed = []
        for layer, records in await self._layers():
            changed += await layer.apply(tx, records)
        for store, key, noted in sorted(self._all("keys"), key=lambda it: it[:2]):
            await tx.lock(store, key)
            if noted is not None and not await self._is_unchanged(store, key, noted):
                changed.append((store, key))
        for operation in self._all("operations"):
            fields = {name: it for name, it in operation.items() if name not in ("store", "type")}
            TransactionInternals(tx).add(operation["store"], operation["type"], fields)
        return list(dict.fromkeys(changed))

    async def _is_unchanged(self, store: str, key: str, noted: Any) -> bool:
        current = await read_key(self._service, store, key)
        if isinstance(noted, str):
            return value_digest(current) == noted
        return _is_stored_as(self._service.stores[store], noted["point"], current)

    def rejected_by(self, error: TransactionAborted) -> Keys:
        """Return the checks that have failed in an aborted transaction, by key or statement."""
        failed, operations = getattr(error.result, "_failed_checks", ()), self._all("operations")
        named = [it for it in operations if it["operation_id"] in failed]
        if not named:
            # A custom or remote store can only name the operation in its message.
            checks = [
                it
                for it in operations
                if it["type"] == "check"
                or (
                    it.get("expect_rows") is not None
                    and not isinstance(self._service.stores.get(it["store"]), SqlStore)
                )
            ]
            named = [it for it in checks if f"'{it['operation_id']}'" in str(error)]
        return [(it["store"], it.get("key") or it.get("statement") or it["type"]) for it in named]

    async def invert(self, tx: DraftTransaction) -> Keys:
        """Add the inverse changes to a new draft, which is invalid if any keys are returned."""
        changed = []
        for change in (it for it in self._net_changes() if it["layer"] is None):
            store, key = change["store"], change["key"]
            if not has_values(change):
                raise InvalidRequest(
                    f"the draft cannot be reverted, because its '{change['operation']['type']}' "
                    f"operation in the store '{store}' has no old value; write the inverse as a "
                    "new draft"
                )
            current = await tx.note(name_in(self._service.stores, store), key)
            if not _is_stored_as(self._service.stores[store], change["after"], current):
                changed.append((store, key))
            elif change["before"] is None:
                tx.add(store, "delete", key=key)
            else:
                tx.add(store, "put", key=key, value=change["before"])
        for layer, records in await self._layers():
            changed += await layer.invert(tx, records)
        return changed


def _is_stored_as(store: Any, written: Any, current: Any) -> bool:
    """Whether a store returns `current` for a value that was written."""
    if written is None or current is None:
        return written is current
    if isinstance(current, bytes) and isinstance(written, (str, int, float)):
        written = str(written).encode()
    are_points = all(isinstance(it, Mapping) and "vector" in it for it in (written, current))
    if (
        are_points
        and hasattr(store, "nearest")
        and is_same_vector(written["vector"], current["vector"])
    ):
        written = {**written, "vector": current["vector"]}
    if (is_same := getattr(store, "_is_same", None)) is not None:
        return bool(is_same(current, written))
    return value_digest(current) == value_digest(written)
