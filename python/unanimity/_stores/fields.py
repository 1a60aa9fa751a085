"""Tells the engine which fields each store reads, so that it can reject any other.

`protocol/fields` has the rules. Invariant: a field is declared unread only if none of the user's
code could see it, or if the user has said so in `Operations.fields`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from .operations import Operations, operations_of
from .participant import Participant
from .step_functions import parameters_of

_WITH_OPERATIONS = ("prepare_transaction", "execute_operation", "compensate_operation")


class StoreFields(NamedTuple):
    """What a store reads in addition to the reserved fields."""

    by_type: Mapping[str, Sequence[str]]
    """The fields of each type of operation. The type "" stands for all others."""
    is_built_in: bool
    """Whether the package's code interprets the operations."""
    is_extended: bool
    """Whether the user's code sees them first, and may read fields that no type has."""


def fields_by_store(stores: Mapping[str, Any]) -> dict[str, StoreFields]:
    """Return the declaration of each store, by the name that operations use."""
    return {name: fields_of(store) for name, store in stores.items()}


def fields_of(store: Any) -> StoreFields:
    """Return what a store reads. A type that is not listed gets any field."""
    is_extended = not all(_is_own(getattr(type(store), it, None)) for it in _WITH_OPERATIONS)
    if isinstance(store, Participant):
        steps = {name: parameters_of(it.handler) for name, it in store.operations.items()}
        known = {name: it for name, it in steps.items() if it is not None and not is_extended}
        return StoreFields(known, False, False)
    offered = operations_of(store, lambda type, fields: "")
    if not isinstance(offered, Operations) or offered.fields is None:
        return StoreFields({}, False, False)
    declarer = next((it for it in type(offered).__mro__ if "fields" in vars(it)), Operations)
    if _is_own(declarer) and declarer is not Operations:
        return StoreFields(offered._fields_by_type, True, is_extended)
    return StoreFields({"": sorted(offered.fields)}, False, False)


def _is_own(member: object) -> bool:
    return str(getattr(member, "__module__", "")).startswith("unanimity.")
