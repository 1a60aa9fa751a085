"""Calls a function with a transaction that only records, and returns the addition to a draft.

An addition is a dict of plain values: its `operations`, the digests of the `keys` that it depends
on, the `changes` to show, the records of `layers` such as a memory, and the function's `result`.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence
from contextvars import ContextVar
from dataclasses import dataclass
from hashlib import sha256
from inspect import isawaitable, iscoroutine
from typing import TYPE_CHECKING, Any

from ..._base.module_names import keep_module_name
from ..._base.workflow_names import INBOX_STORE
from ..._coordination.internals import TransactionInternals
from ..._coordination.transactions.block import Transaction
from ..._engine import Change, texts_in, values_to_json
from ..._exceptions import InvalidRequest, InvalidUse
from ..._runtime.bridge import in_step_thread
from ..._runtime.noted_calls import noted_by
from ..._stores import is_async, own_method
from ..._stores.names import checked_key, name_in
from ..._types import CoordinationRequest, CoordinationType
from ..._values.untyped import for_stores
from ..draft_tables import SUBJECT, Name
from .changes import KeyChange

if TYPE_CHECKING:
    from ..._coordination.service import ServiceCore

Addition = dict[str, Any]
_STRUCTURAL_FIELDS = ("store", "operation_id")
# A longer value is content, and not the name of a person or a key.
_NAME_LENGTH_MAX = 256
_CURRENT: ContextVar[DraftTransaction | None] = ContextVar("unanimity_draft", default=None)


@dataclass(frozen=True)
class Contribution:
    """A layer's part of an addition. `erase` finds the draft by the `names`."""

    record: Any
    changes: Sequence[KeyChange]
    names: set[Name]


def is_recording(service: ServiceCore) -> bool:
    """Whether the caller is a function that is being added to a draft of this service."""
    tx = _CURRENT.get()
    return tx is not None and tx.is_open and TransactionInternals(tx).belongs_to(service)


def changed_twice(store: str, key: str) -> InvalidRequest:
    """Return the error for a key that two additions change."""
    return InvalidRequest(
        f"the draft already changes {key!r} in the store '{store}'; make all changes to it in "
        "one call of add()",
        store=store,
    )


async def read_key(service: ServiceCore, store: str, key: str) -> Any:
    """Read a committed value from a store whose `get` may be synchronous."""
    get = service.stores[store].get
    value = get(key) if is_async(get) else await in_step_thread(lambda: get(key))
    return await value if isawaitable(value) else value


def value_digest(value: Any) -> str:
    """Return a digest of a value that does not depend on the order of a dict's keys."""
    plain = json.loads(values_to_json(value, "the value"))
    return sha256(json.dumps(plain, sort_keys=True).encode()).hexdigest()


class DraftTransaction(Transaction):
    """A transaction that neither locks nor commits."""

    def __init__(self, service: ServiceCore, id: str, earlier: Sequence[Addition]) -> None:
        """`earlier` are the draft's previous additions."""
        request = CoordinationRequest(id, CoordinationType.TWO_PHASE_COMMIT, [], [])
        super().__init__(service, request, is_new=True)
        self._earlier = earlier
        self._values: dict[tuple[str, str], Any] = {}
        self._keys: dict[tuple[str, str], Any] = {}
        self.contributors: dict[str, Callable[[], Contribution]] = {}

    def earlier_records(self, layer: str) -> list[Any]:
        """Return what a layer has recorded in the previous additions."""
        return [it["layers"][layer] for it in self._earlier if layer in it["layers"]]

    @noted_by(Transaction._note_call)
    async def lock(
        self,
        store: object,
        key: object,
        *,
        shared: bool = False,
        timeout_seconds: float | None = 30,
    ) -> None:
        """Note the key's value. The draft is outdated if that changes."""
        self._check_not_finished()
        await self.note(name_in(self._service.stores, store), checked_key(key, "key"))

    @noted_by(Transaction._note_call)
    async def enlist(self, connection: Any, store: str | None = None) -> None:
        """Raise `InvalidUse`, because a connection's statements cannot be recorded."""
        raise InvalidUse(
            "enlist() is not available in a draft; add the statements with tx.on(store).execute()"
        )

    async def note(self, store: str, key: str) -> Any:
        """Return the value on which the draft depends, which is the first one that it has read."""
        if (store, key) not in self._keys:
            if own_method(self._service.stores[store], "get") is None:
                self._keys[store, key] = None
            else:
                value = await read_key(self._service, store, key)
                value = self._values.setdefault((store, key), value)
                # The last bits of a stored vector can change, so a point has no stable digest.
                is_point = hasattr(self._service.stores[store], "nearest") and value is not None
                self._keys[store, key] = {"point": value} if is_point else value_digest(value)
        return self._values.get((store, key))

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        """Send nothing."""
        self._has_ended = True
        if self._tasks is not None:
            await self._tasks.close(waits=False)
        if kind is None:
            await self._check_before_end()

    async def call(self, function: Callable[[Any], Any]) -> Any:
        """Call the function in the transaction's block."""
        outer = _CURRENT.get()
        _CURRENT.set(self)
        try:
            return await self._call(function)
        finally:
            _CURRENT.set(outer)

    @property
    def is_open(self) -> bool:
        """Whether the function is still running."""
        return not self._has_ended

    async def _call(self, function: Callable[[Any], Any]) -> Any:
        async with self:
            if is_async(function):
                return await function(self)
            blocking = TransactionInternals(self).blocking()
            # A lambda may return a coroutine, which the list keeps from being awaited there.
            [result] = await in_step_thread(lambda: [function(blocking)])
            if not iscoroutine(result):
                return result
            result.close()
            if self._request.operations or self._parts:
                raise InvalidUse(
                    "the function of add() makes changes and also returns a coroutine; define it "
                    "with `async def`"
                )
            # It only wraps an async function, which needs the async transaction.
            return await function(self)

    async def addition(self, result: Any) -> tuple[Addition, set[Name]]:
        """Return everything that was recorded, and the names by which `erase` finds it."""
        operations = [
            {
                **operation,
                "operation_id": operation.get("operation_id") or f"{self.coordination_id}:{n}",
            }
            for n, operation in enumerate(for_stores(self._request.operations, "the draft"))
        ]
        changes = [{**vars(it), "layer": None} for it in await self._changes(operations)]
        layers, names = (
            {},
            {(scope, key) for store, key in self._keys for scope in (store, SUBJECT)},
        )
        for layer, contribute in self.contributors.items():
            contribution = contribute()
            layers[layer] = contribution.record
            changes += [{**vars(it), "layer": layer} for it in contribution.changes]
            names |= contribution.names
        names |= _names_in(operations, [result, *self._values.values()])
        keys = [[store, key, digest] for (store, key), digest in self._keys.items()]
        addition = {"operations": operations, "keys": keys, "changes": changes, "layers": layers}
        return {**addition, "result": result}, names

    async def _changes(self, operations: Sequence[Mapping[str, Any]]) -> list[KeyChange]:
        taken = {
            (change["store"], change["key"])
            for addition in self._earlier
            for change in addition["changes"]
            if change["layer"] is None
        }
        checked = {it["store"] for it in operations if it["type"] == "check"}
        changes = []
        for operation in operations:
            store, kind, key = operation["store"], operation["type"], operation.get("key")
            if store != INBOX_STORE:
                name_in(self._service.stores, store)
            if kind == "check":
                continue
            if key is not None and (store, key) in taken:
                raise changed_twice(store, key)
            fields = {k: it for k, it in operation.items() if k not in _STRUCTURAL_FIELDS}
            if kind in ("put", "delete") and isinstance(key, str):
                before = await self.note(store, key)
                if (store, key) in self._values:
                    more = {k: it for k, it in fields.items() if k not in ("type", "key", "value")}
                    after = operation.get("value")
                    changes.append(KeyChange(store, key, before, after, operation=more or None))
                    continue
            is_checked = operation.get("expect_rows") is not None or (
                "statement" in operation and store in checked
            )
            changes.append(KeyChange(store, key, is_checked=is_checked, operation=fields))
        return changes


def has_values(change: Mapping[str, Any]) -> bool:
    """Whether a recorded change has an old and a new value, instead of only an operation."""
    return "type" not in (change["operation"] or {})


def _names_in(operations: Sequence[Mapping[str, Any]], others: list[Any]) -> set[Name]:
    """Any value may be a subject, and any value of a statement may be an id in its store."""
    try:
        names = {(SUBJECT, it) for it in texts_in(others)}
        for operation in operations:
            values = [it for k, it in operation.items() if k not in (*_STRUCTURAL_FIELDS, "type")]
            names |= {(SUBJECT, it) for it in texts_in(values)}
            if "statement" in operation:
                ids = [*Change(operation, {}).values, *texts_in(values)]
                names |= {(operation["store"], it) for it in ids}
    except ValueError:
        # Storing the addition fails too, with an error that has the path to the value.
        return set()
    return {name for name in names if len(name[1]) <= _NAME_LENGTH_MAX}


keep_module_name(__name__)
