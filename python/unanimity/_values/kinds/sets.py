"""Sets that iterate in the same order in every process.

The order of a built-in set depends on the process's hash seed, so workflow code that loops over
one would not replay. These subclasses iterate in sorted order, and so do the sets that their
operators return.
"""

from __future__ import annotations

from bisect import insort
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from datetime import time, timedelta
from decimal import Decimal
from enum import Enum
from operator import is_not
from pathlib import PurePath
from typing import Any
from uuid import UUID

from ..._base.module_names import keep_module_name
from .. import encode, is_registered
from ..tags import SCALARS, Tagged
from .objects import attributes_of, fields_of, set_attributes
from .real_dates import real


def in_stable_order(items: Iterable[Any]) -> list[Any]:
    """Sort values of any types, independently of their hashes and addresses."""
    return sorted(items, key=_key)


def _key(value: Any) -> tuple[Any, ...]:
    if isinstance(value, Tagged):
        return "tagged", value.tag, _key(value.plain()), _key(value.state)
    if isinstance(value, Enum):
        return "enum", type(value).__qualname__, _key(value.value)
    if isinstance(value, (int, float)):
        return ("number", value) if value == value else ("nan",)
    if isinstance(value, (str, bytes)):
        return "str" if isinstance(value, str) else "bytes", value
    if isinstance(value, (tuple, list)):
        return "sequence", list(map(_key, value))
    if isinstance(value, (set, frozenset)):
        return "set", sorted(map(_key, value))
    if isinstance(value, dict):
        return "dict", list(map(_key, value.items()))
    if hasattr(value, "__attrs_attrs__"):
        parts: Any = [getattr(value, it.name, None) for it in value.__attrs_attrs__]
    else:
        encoded = encode(value)
        parts = encoded[1] if isinstance(encoded, tuple) else repr(value)
    return "other", type(value).__qualname__, _key(parts)


def _is_immutable(value: Any) -> bool:
    """Whether the value's position in the order can never change."""
    if isinstance(value, (tuple, frozenset)):
        return all(map(_is_immutable, value))
    if isinstance(value, Enum):
        return _is_immutable(value.value)
    if getattr(getattr(type(value), "__dataclass_params__", None), "frozen", False):
        return all(_is_immutable(getattr(value, name, None)) for name in value.__dataclass_fields__)
    return type(value) in SCALARS or isinstance(
        value, (real.date, time, timedelta, Decimal, PurePath, UUID)
    )


class _Stable:
    __slots__ = ()
    builtin: Any

    def __iter__(self) -> Iterator[Any]:
        return iter(in_stable_order(self.builtin.__iter__(self)))

    def __repr__(self) -> str:
        items = f"{{{', '.join(map(repr, self))}}}" if self else ""
        return items if items and self.builtin is set else f"{self.builtin.__name__}({items})"


class StableSet(_Stable, set[Any]):
    """A `set` that iterates in sorted order."""

    __slots__ = ("_stable_order",)
    builtin = set
    _stable_order: list[Any] | None
    """The items as they were last sorted. Some may have been removed, but none is missing."""

    def __init__(self, items: Iterable[Any] = ()) -> None:
        """Replace the items, like `set.__init__`."""
        super().__init__(items)
        self._stable_order = None

    def _ordered(self) -> list[Any]:
        # The attribute is missing in a copy that was made without the constructor.
        order = getattr(self, "_stable_order", None)
        if order is None or len(order) < len(self):
            order = in_stable_order(set.__iter__(self))
            self._stable_order = order if all(map(_is_immutable, order)) else None
        elif len(order) == len(self) + 1 and order[0] not in self:
            del order[0]
        elif len(order) > len(self):
            order[:] = filter(self.__contains__, order)
        return order

    def __iter__(self) -> Iterator[Any]:
        return iter(self._ordered().copy())

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (list(self),)

    def add(self, item: Any) -> None:
        """Add an item."""
        if getattr(self, "_stable_order", None) is not None:
            if not _is_immutable(item):
                self._stable_order = None
            elif item not in self:
                insort(self._ordered(), item, key=_key)
        super().add(item)

    def pop(self) -> Any:
        """Remove and return the first item."""
        if not self:
            raise KeyError("pop from an empty set")
        first = self._ordered()[0]
        self.remove(first)
        return first


class StableFrozenSet(_Stable, frozenset[Any]):
    """A `frozenset` that iterates in sorted order."""

    __slots__ = ()
    builtin = frozenset


def stable(kind: type, items: Iterable[Any]) -> Any:
    """Return the stable variant of a `set` or `frozenset`."""
    return StableFrozenSet(items) if kind is frozenset else StableSet(items)


def stabilized(value: Any, is_allowed: Callable[[], bool]) -> Any:
    """Replace the built-in sets that a constructor or a validator has put into a new value.

    `is_allowed` is called only if there is such a set. Mutable containers are changed in place.
    """
    seen: set[int] = set()

    def changes(parts: Iterable[tuple[Any, Any]]) -> dict[Any, Any]:
        return {key: new for key, old in parts if (new := visit(old)) is not old}

    def visit(part: Any) -> Any:
        kind = type(part)
        if kind in SCALARS or id(part) in seen or isinstance(part, Enum) or is_registered(kind):
            return part
        if isinstance(part, (set, frozenset, tuple)):
            items = list(map(visit, part))
            if kind in (set, frozenset) and set(map(type, items)) != {int} and is_allowed():
                return stable(kind, items)
            is_changed = isinstance(part, tuple) and any(map(is_not, items, part))
            return tuple.__new__(kind, items) if is_changed else part
        seen.add(id(part))
        if isinstance(part, (list, deque, dict)):
            parts = part.items() if isinstance(part, dict) else enumerate(part)
            for key, new in changes(parts).items():
                part[key] = new
        elif fields_of(kind) is not None:
            set_attributes(part, changes(attributes_of(part).items()))
            visit(getattr(part, "__pydantic_private__", None))
        return part

    return visit(value)


def has_unstable_sets(value: Any) -> bool:
    """Whether a value contains a set whose order may differ in another process."""
    found = False

    def note() -> bool:
        nonlocal found
        found = True
        return False

    stabilized(value, note)
    return found


def _keeping_order(operator: Callable[..., Any]) -> Callable[..., Any]:
    def method(*operands: Any) -> Any:
        result = operator(*operands)
        if result is NotImplemented:
            return result
        return stable(frozenset if isinstance(result, frozenset) else set, result)

    return method


def _sorting_again(operator: Callable[..., Any]) -> Callable[..., Any]:
    def method(self: StableSet, *operands: Any) -> Any:
        try:
            return operator(self, *operands)
        finally:
            self._stable_order = None

    return method


# An intersection can replace an item with an equal one, such as 1 with 1.0.
for _name in (
    *("update", "intersection_update", "symmetric_difference_update"),
    *("__ior__", "__iand__", "__ixor__"),
):
    setattr(StableSet, _name, _sorting_again(getattr(set, _name)))

for _kind in (StableSet, StableFrozenSet):
    for _name in (
        *("copy", "difference", "intersection", "symmetric_difference", "union"),
        *(f"__{side}{name}__" for name in ("and", "or", "sub", "xor") for side in ("", "r")),
    ):
        setattr(_kind, _name, _keeping_order(getattr(_kind.builtin, _name)))


keep_module_name(__name__)
