"""Warns about the fields of an operation that will have no effect.

The engine says what each coordination type does with the reserved fields (`protocol/fields`),
and a store's `Operations` lists the others. Invariant: a service reports a problem once for each
place in the caller's code.
"""

from __future__ import annotations

import warnings
from collections.abc import Iterator, Mapping
from difflib import get_close_matches
from typing import Any

from .._base.log import calling_frame, warn_user
from .._engine import field_treatments
from .._types import CoordinationRequest, CoordinationType
from .operations import COMMON_FIELDS, fields_of, types_of

_EVENTS = CoordinationType.EVENT_SOURCING
_TYPES: dict[object, CoordinationType] = {
    name: kind for kind in CoordinationType for name in (kind, kind.value)
}
_WRITES = ("put", "delete")
_REPORTS_MAX = 10_000


def _fields(kind: CoordinationType, treatment: str) -> dict[str, str]:
    """Return the reserved fields that a type treats in this way, each with its advice."""
    rows = field_treatments()
    return {name: advice for name, of, it, advice in rows if (of, it) == (kind.value, treatment)}


_IGNORED = {kind: _fields(kind, "ignored") for kind in CoordinationType}
_HONOURED = {kind: frozenset(_fields(kind, "honoured")) for kind in CoordinationType}
# Only an operation with one of these fields needs a closer look.
_WATCHED = {kind: frozenset({*_IGNORED[kind], "timeout_seconds"}) for kind in CoordinationType}
_CONDITIONAL = frozenset({"access", "exists"})


class FieldCheck:
    """Checks the requests of one service."""

    def __init__(self, stores: Mapping[str, Any]) -> None:
        """Collect the fields of the stores, which are keyed by the names that operations use."""
        known = {name: fields_of(store) for name, store in stores.items()}
        self._known = {name: fields for name, fields in known.items() if fields is not None}
        self._plain = {name: fields - _CONDITIONAL for name, fields in self._known.items()}
        self._types = {name: types_of(stores[name]) for name in self._known}
        self._reported: set[tuple[str, str, int]] = set()
        # The problems that `tx.add` has reported. The end of its block does not repeat them.
        self._reported_early: set[str] = set()

    def check(self, request: CoordinationRequest, *, only_last: bool = False) -> None:
        """Check the operations of a request, which has not been validated yet."""
        operations: Any = request.operations
        kind: Any = request.coordination_type
        if type(kind) is not CoordinationType:
            name = getattr(kind, "value", kind)
            if not isinstance(name, str) or name not in _TYPES:
                return
            kind = _TYPES[name]
        if not isinstance(operations, (list, tuple)):
            return
        watched = _WATCHED[kind]
        for operation in operations[-1:] if only_last else operations:
            if not isinstance(operation, dict):
                continue
            if kind is _EVENTS or not watched.isdisjoint(operation):
                for message in _ignored_by_type(operation, kind):
                    if self._is_new(message, only_last):
                        warn_user(message)
            store = operation.get("store")
            plain = self._plain.get(store) if isinstance(store, str) else None
            # An event is not addressed to a single store.
            if plain is None or kind is _EVENTS:
                continue
            if not plain.issuperset(operation) or operation.get("type") == "delete":
                self._check_for_store(operation, _HONOURED[kind], only_last)
            undoing = operation.get("compensation")
            if isinstance(undoing, dict):
                self._check_for_store({**undoing, "store": store}, frozenset(), only_last)

    def _check_for_store(
        self, operation: dict[str, Any], reserved: frozenset[str], is_early: bool
    ) -> None:
        store, type = operation["store"], operation.get("type")
        known, types = self._known[store], self._types[store]
        if types is not None and not (isinstance(type, str) and type in types):
            # The store will reject the operation, and list the types that it supports.
            return
        prefix = f"the store '{store}' ignores the field"
        for name, advice in _ignored_by_store(operation, known | reserved, known):
            message = f"{prefix} {name!r} in the operation {type!r}; {advice}"
            # A filter can turn this one into an error, so only its first occurrence is reported.
            if message not in self._reported_early and self._is_new(message, is_early=True):
                warnings.warn(message, stacklevel=calling_frame()[1])
        # Earlier releases accepted these without a warning, so a filter must not make them errors.
        for message in _misleading(operation) if types is not None else ():
            if self._is_new(message, is_early):
                warn_user(message)

    def _is_new(self, message: str, is_early: bool) -> bool:
        if not is_early and message in self._reported_early:
            return False
        frame = calling_frame()[0]
        report = (message, frame.f_code.co_filename, frame.f_lineno)
        # The names of fields may come from data.
        if report in self._reported or len(self._reported) >= _REPORTS_MAX:
            return False
        self._reported.add(report)
        if is_early:
            self._reported_early.add(message)
        return True


def _ignored_by_type(operation: dict[str, Any], kind: CoordinationType) -> Iterator[str]:
    ignored, honoured = _IGNORED[kind], _HONOURED[kind]
    for name, value in operation.items():
        if name in honoured:
            if name == "timeout_seconds" and isinstance(value, (int, float)) and value == 0:
                yield (
                    "an operation with timeout_seconds=0 has no separate timeout; pass a "
                    "positive number, or None"
                )
        elif (advice := ignored.get(name) or ignored.get("")) and not _is_default(name, value):
            meant = (
                get_close_matches(str(name).lower(), honoured, 1, 0.7) if kind is _EVENTS else []
            )
            hint = f" (did you mean {meant[0]!r}?)" if meant else ""
            yield f"{kind.name} ignores the field {name!r} of an operation{hint}: {advice}"


def _is_default(name: object, value: object) -> bool:
    """Whether a field asks for nothing, or is the package's own."""
    if value is None or name == "listed_as" or str(name).startswith("unanimity."):
        return True
    is_empty = value is False or (isinstance(value, (list, tuple)) and not value)
    is_write = name == "access" and isinstance(value, str) and value == "write"
    return is_write or (is_empty and name in ("pivot", "depends_on"))


def _ignored_by_store(
    operation: dict[str, Any], allowed: frozenset[str], known: frozenset[str]
) -> Iterator[tuple[object, str]]:
    """Yield the fields that a store does not read for this type of operation, with advice."""
    for name in operation:
        if name not in allowed:
            meant = get_close_matches(str(name), allowed, 1, 0.8)
            supported = f"the supported fields are {', '.join(sorted(known - COMMON_FIELDS))}"
            yield name, f"did you mean {meant[0]!r}?" if meant else supported
        elif name == "exists" and operation.get("type") in _WRITES:
            yield name, _USE_CHECK


_USE_CHECK = "use this field in a separate 'check' operation, which can abort the transaction"


def _misleading(operation: dict[str, Any]) -> Iterator[str]:
    store, type, access = operation["store"], operation.get("type"), operation.get("access")
    if type == "delete" and operation.get("value") is not None:
        problem = f"the store '{store}' ignores the field 'value' in the operation 'delete'"
        yield f"{problem}; {_USE_CHECK}"
    if type in _WRITES and isinstance(access, str) and access == "read":
        yield (
            f"the operation {type!r} changes the store '{store}', but with access='read' its "
            "lock is shared, and service.read does not wait for it; remove 'access'"
        )
