"""Copies values without their classes: for stores, and for comparison with older records."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from . import encode
from .kinds.sets import StableFrozenSet, StableSet
from .limits import check_limits
from .names import shown
from .problems import Problem
from .recording import recording
from .tags import SCALARS, Tagged

_SETS = (set, frozenset, StableSet, StableFrozenSet)


def for_stores(operations: Any, what: str) -> Any:
    """Copy operations as the journal returns them: dataclasses and models become dicts."""
    with recording(what, "operations"):
        check_limits(operations)
        return _copy(operations, keeps_collections=True)


def as_earlier_releases(value: Any) -> Any:
    """Return the record that releases without tags wrote, or NotImplemented if they could not."""
    try:
        return _copy(value, keeps_collections=False)
    except Problem:
        return NotImplemented


def _copy(value: Any, keeps_collections: bool) -> Any:
    kind = type(value)
    if kind in SCALARS or isinstance(value, Tagged):
        return value
    if kind is bytearray and keeps_collections:
        return bytes(value)
    encoded = None if kind in (dict, list, tuple) or kind in _SETS else encode(value)
    key: Any = None
    copy: Any
    try:
        if encoded is None and isinstance(value, Mapping):
            copy = {}
            for key, item in value.items():
                if not isinstance(key, str):
                    raise Problem("has a key that is not a str; stores accept only str keys")
                copy[key] = _copy(item, keeps_collections)
            return copy
        if encoded is None and isinstance(value, (list, tuple, *_SETS)):
            copy = []
            for key, item in enumerate(value):  # noqa: B007 (the path uses it)
                copy.append(_copy(item, keeps_collections))
            return _collection(value, copy, keeps_collections)
    except Problem as problem:
        raise problem.inside(f"[{key!r}]") from None
    if encoded is None or isinstance(encoded, str):
        raise Problem(
            encoded
            or f"has the unsupported type {shown(kind)}; convert it, or call "
            "unanimity.register_type() for it"
        )
    return _copy(encoded[1], keeps_collections) if encoded[0] is None else value


def _collection(value: Any, items: list[Any], keeps_collections: bool) -> Any:
    if isinstance(value, _SETS):
        if keeps_collections and SCALARS.issuperset(map(type, items)):
            return frozenset(items) if isinstance(value, frozenset) else set(items)
        return sorted(items, key=repr)
    return tuple(items) if keeps_collections and isinstance(value, tuple) else items
