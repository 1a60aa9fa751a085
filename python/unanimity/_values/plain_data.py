"""A fast path for JSON-like data: dicts with string keys, lists and scalars.

Such data is its own record. It is inspected one level at a time, so that the loops run in C, and
the engine copies it. Invariant: where a function here returns a copy, the general path would return
the same. In every other case it returns NotImplemented, and leaves errors to the general path.
"""

from __future__ import annotations

from itertools import chain, filterfalse
from typing import Any

from .._engine import is_small, plain_copy
from .hints import Hint
from .tags import SCALARS

__all__ = ["plain_record", "plain_value"]

_PLAIN = SCALARS | {dict, list}
# Deeper data takes the general path, which enforces the limit.
_DEPTH_MAX = 64
# Small data is within the limits even if it has shared containers, and the engine inspects it.
_SMALL_ITEMS, _SMALL_TEXT = 64, 4000
_SMALL_BYTES = _SMALL_ITEMS * (_SMALL_TEXT + 4)
_NONE = {type(None)}


def plain_record(value: Any, hint: Hint, bytes_max: int) -> Any:
    """Return the record of plain data that is within the limits and needs no conversion."""
    if type(value) not in (dict, list):
        return NotImplemented
    is_certain = bytes_max >= _SMALL_BYTES and is_small(value, _SMALL_ITEMS, _SMALL_TEXT)
    is_recordable = is_certain or _is_recordable(value, bytes_max)
    return plain_copy(value) if is_recordable and _matches(value, hint) else NotImplemented


def plain_value(record: Any, hint: Hint) -> Any:
    """Return the value of a record that has no tags and needs no conversion."""
    if type(record) not in (dict, list):
        return NotImplemented
    copy = plain_copy(record)
    try:
        # The copy has lists in place of tuples, so it differs if the record contains any.
        is_plain = copy is not NotImplemented and copy == record
    except RecursionError:
        return NotImplemented
    return copy if is_plain and _matches(record, hint) else NotImplemented


def _of_type(kind: type, values: list[Any], kinds: set[type]) -> list[Any]:
    if kind not in kinds:
        return []
    return values if len(kinds) == 1 else [it for it in values if type(it) is kind]


def _is_recordable(value: Any, bytes_max: int) -> bool:
    """Whether the value is plain, has no shared containers, and is certainly within the limits."""
    level = [value]
    seen: set[int] = set()
    containers = size = 0
    for _ in range(_DEPTH_MAX):
        kinds = set(map(type, level))
        if not kinds <= _PLAIN:
            return False
        dicts, lists = _of_type(dict, level, kinds), _of_type(list, level, kinds)
        seen.update(map(id, dicts), map(id, lists))
        containers += len(dicts) + len(lists)
        if len(seen) < containers:
            return False
        keys, texts = set().union(*dicts), _of_type(str, level, kinds)
        if not {str}.issuperset(map(type, keys)):
            return False
        size += 4 * len(level) + sum(map(len, chain(texts, _of_type(bytes, level, kinds))))
        size += max(map(len, keys), default=0) * sum(map(len, dicts))
        if size > bytes_max:
            return False
        try:
            for text in filterfalse(str.isascii, chain(keys, texts)):
                text.encode()
        except UnicodeEncodeError:
            return False
        level = list(chain.from_iterable(chain(map(dict.values, dicts), lists)))
        if not level:
            return True
    return False


def _matches(value: Any, hint: Hint) -> bool:
    """Whether the annotation allows every part of the value as it is."""
    if hint.allows_anything:
        return True
    pending = [([value], hint)]
    while pending:
        values, hint = pending.pop()
        if hint.allows_anything:
            continue
        kinds = set(map(type, values))
        if not all(map(hint.matching, kinds - _NONE)):
            return False
        if dicts := _of_type(dict, values, kinds):
            known, other = hint.values(dict)
            for key, item_hint in known.items():
                pending.append(([it[key] for it in dicts if key in it], item_hint))
            if not other.allows_anything:
                items = chain.from_iterable(map(dict.items, dicts))
                pending.append(([item for key, item in items if key not in known], other))
        if lists := _of_type(list, values, kinds):
            item_hint, *further = hint.items(list)
            if further:
                return False
            if not item_hint.allows_anything:
                pending.append((list(chain.from_iterable(lists)), item_hint))
    return True
