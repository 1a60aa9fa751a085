"""The recorded form of an object: a plain value with a tag that names the object's type.

A dataclass is recorded as a dict of its fields, and that dict carries a tag. The engine stores the
tag without interpreting it, so code that does not need the class (views, projections, earlier
releases) sees the plain value. Invariants: a tagged value equals its plain value; a tag contains
names only, never data; reading a tag from the journal resolves no class and cannot fail.
"""

from __future__ import annotations

import json
from functools import lru_cache
from typing import Any, NamedTuple

TAG_NAME = "py1"
"""The engine's name for these values. The digit is the version of the format."""

SCALARS = frozenset((type(None), bool, int, float, str, bytes))


class Tag(NamedTuple):
    """How to rebuild an object from its plain value."""

    kind: str
    names: tuple[str, ...] = ()
    """The object's class, followed by its bases. Empty for types of the standard library."""
    details: tuple[str, ...] = ()


class Tagged:
    """The base class of tagged values."""

    tag: Tag
    state: dict[str, Any] | None
    """The parts of the object that its plain value does not show."""

    def plain(self) -> Any:
        """Return the value without this tag. Values inside it keep theirs."""
        return type(self).__bases__[1](self)

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, Tagged):
            return bool(self.plain() == other)
        return bool((self.tag, self.state, self.plain()) == (other.tag, other.state, other.plain()))

    def __ne__(self, other: object) -> bool:
        return not self == other

    def __hash__(self) -> int:
        return hash(self.plain())


class _Box(Tagged):
    """A tagged value whose type cannot be subclassed, or that already has a tag."""

    def __init__(self, value: Any) -> None:
        self._value = value

    def plain(self) -> Any:
        return self._value

    def __repr__(self) -> str:
        return repr(self._value)


class _Dict(Tagged, dict[str, Any]):  # type: ignore[misc]
    # The record of each object would otherwise need a second dict.
    __slots__ = ("state", "tag")

    # A pickle has the same form as without slots.
    def __getstate__(self) -> dict[str, Any]:
        return {"tag": self.tag, "state": self.state}

    def __setstate__(self, saved: dict[str, Any]) -> None:
        self.tag, self.state = saved["tag"], saved["state"]


class _List(Tagged, list[Any]): ...  # type: ignore[misc]


class _Tuple(Tagged, tuple[Any, ...]): ...


class _Str(Tagged, str): ...


class _Bytes(Tagged, bytes): ...


class _Int(Tagged, int): ...


class _Float(Tagged, float): ...


_CARRIERS: dict[type, Any] = {
    carrier.__bases__[1]: carrier for carrier in (_Dict, _List, _Tuple, _Str, _Bytes, _Int, _Float)
}


def tagged(tag: Tag, plain: Any, state: dict[str, Any] | None = None) -> Tagged:
    """Attach a tag to a plain value."""
    value: Tagged = _CARRIERS.get(type(plain), _Box)(plain)
    value.tag, value.state = tag, state or None
    return value


def untagged(value: Any) -> Any:
    """Remove all tags. Returns the argument itself if it has none."""
    while isinstance(value, Tagged):
        value = value.plain()
    kind = type(value)
    if kind not in (dict, list, tuple, set, frozenset):
        return value
    items = value.values() if kind is dict else value
    if SCALARS.issuperset(map(type, items)):
        return value
    plain = list(map(untagged, items))
    if all(new is old for new, old in zip(plain, items, strict=True)):
        return value
    return dict(zip(value, plain, strict=True)) if kind is dict else kind(plain)


def to_engine(value: Tagged) -> tuple[str, Any]:
    """Return the engine's tag and the value to store under it."""
    if value.state is None:
        return _text_of(value.tag, False), value.plain()
    return _text_of(value.tag, True), [value.plain(), value.state]


def from_engine(text: str, stored: Any) -> Tagged:
    """The inverse of `to_engine`."""
    tag, has_state = _parsed(text)
    return tagged(tag, *stored) if has_state else tagged(tag, stored)


@lru_cache(maxsize=4096)
def _text_of(tag: Tag, has_state: bool) -> str:
    return f"{TAG_NAME}:{json.dumps([*tag, int(has_state)], separators=(',', ':'))}"


@lru_cache(maxsize=4096)
def _parsed(text: str) -> tuple[Tag, bool]:
    kind, names, details, has_state = json.loads(text)
    return Tag(kind, tuple(names), tuple(details)), bool(has_state)
