"""Captures a value at the time of a call, for a call that encodes it later.

A request is encoded once, when it is submitted, and a Python store receives objects of the caller's
classes. A snapshot therefore keeps the classes, copies only the parts that can change, and shares
the rest, such as strings and bytes. Invariant: the engine encodes a snapshot as it would have
encoded the value. An unsupported part is shared, and is rejected then.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from copy import deepcopy
from dataclasses import is_dataclass
from enum import Enum
from functools import partial
from typing import Any, TypeVar, cast

from .._engine import copy_value
from . import decode, encode, is_registered
from .compare import is_same
from .lazy import is_mapped
from .objects import attributes_of, fields_of, is_model, model_state, set_attributes
from .standard import base_of
from .tags import Tagged, tagged

__all__ = ["Arguments", "copy_object", "copy_with_class", "snapshot"]

_Value = TypeVar("_Value")
_Copy = Callable[[Any], Any]


def snapshot(value: _Value) -> _Value:
    """Return a value that later changes of `value` do not affect.

    An object that cannot be copied with its class, such as that of an ORM, becomes the plain data
    that the journal would store.
    """
    return cast(_Value, copy_value(value, copy_object))


class Arguments:
    """The arguments for a function of the program that is called later."""

    def __init__(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        """Note their current state."""
        self._args = [(it, copy_value(it, copy_with_class)) for it in args]
        self._kwargs = {name: (it, copy_value(it, copy_with_class)) for name, it in kwargs.items()}

    def __len__(self) -> int:
        return len(self._args)

    def __iter__(self) -> Iterator[Any]:
        """Yield the positional arguments, each as `as_given` would return it at that moment."""
        return (_as_given(*pair) for pair in self._args)

    def as_given(self) -> tuple[list[Any], dict[str, Any]]:
        """Return the caller's own objects, except for those that have changed since."""
        kwargs = {name: _as_given(*pair) for name, pair in self._kwargs.items()}
        return list(self), kwargs


def _as_given(original: Any, copy: Any) -> Any:
    with suppress(Exception):
        if copy is original or is_same(original, copy):
            return original
    return copy_value(copy, copy_with_class)


def copy_object(value: Any, seen: dict[int, Any], depth: int) -> Any:
    """Copy an object for the engine's `copy_value`, if necessary as plain data."""
    copy = partial(_copy_part, copy_object, seen, depth)
    with suppress(Exception):
        if is_model(type(value)) and not (is_mapped(type(value)) or is_registered(type(value))):
            # The serializers of a model may support any class.
            return deepcopy(value)
        if (same := _copy_of(value, copy)) is not NotImplemented:
            return same
    # If this fails too, the engine reports the error with the path to the value.
    with suppress(Exception):
        return _plain_copy_of(value, copy)
    return value


def copy_with_class(value: Any, seen: dict[int, Any], depth: int) -> Any:
    """Like `copy_object`, but share an object that cannot be copied with its class."""
    with suppress(Exception):
        same = _copy_of(value, partial(_copy_part, copy_with_class, seen, depth))
        if same is not NotImplemented:
            return same
    return value


def _copy_part(copier: Callable[..., Any], seen: dict[int, Any], depth: int, part: Any) -> Any:
    return copy_value(part, copier, seen, depth)


def _copy_of(value: Any, copy: _Copy) -> Any:
    """Return a copy of the same class, the value if it needs none, or else NotImplemented."""
    kind = type(value)
    if isinstance(value, Tagged):
        return tagged(value.tag, copy(value.plain()), copy(value.state))
    if isinstance(value, Enum):
        return value
    if is_mapped(kind):
        return NotImplemented
    if is_registered(kind):
        # The registered decoder is the last resort, because it may query a database.
        other = deepcopy(value)
        return other if is_same(encode(other), encode(value)) else NotImplemented
    if is_model(kind):
        other = value.__copy__() if hasattr(kind, "model_copy") else value.copy()
        set_attributes(other, copy(dict(vars(value))))
        if extra := model_state(other)[1]:
            extra.update(copy(dict(extra)))
        return other
    if is_dataclass(kind):
        return _dataclass_copy(value, copy)
    if isinstance(value, (dict, list, tuple, set, frozenset, bytearray)):
        return _container_copy(value, copy)
    if isinstance(value, memoryview):
        return _view_copy(value)
    if hasattr(kind, "__array_interface__") and hasattr(kind, "dtype"):
        return value.copy()
    return NotImplemented if isinstance(value, Mapping) else value


def _dataclass_copy(value: Any, copy: _Copy) -> Any:
    kind = type(value)
    attributes, fields = attributes_of(value), fields_of(kind) or {}
    for name in fields.keys() - attributes.keys():
        if getattr(value, name) is not getattr(kind, name, NotImplemented):
            return NotImplemented
    other = object.__new__(kind)
    set_attributes(
        other, {name: copy(it) if name in fields else it for name, it in attributes.items()}
    )
    return other


def _container_copy(value: Any, copy: _Copy) -> Any:
    kind, base = type(value), base_of(type(value))
    assert base is not None, "these classes have a form"
    # A set's own form would sort it.
    parts = list(value) if isinstance(value, (set, frozenset)) else base.parts(value)
    other = base.build(kind, copy(parts))
    if isinstance(value, defaultdict):
        other.default_factory = value.default_factory
    set_attributes(other, attributes_of(value))
    return other


def _view_copy(view: memoryview) -> memoryview:
    if type(view.obj) is bytes:
        # A new view, because the caller may release this one.
        return memoryview(view)
    flat = memoryview(view.tobytes())
    with suppress(TypeError, ValueError):
        return flat.cast(view.format, view.shape)  # type: ignore[call-overload, no-any-return]
    return flat


def _plain_copy_of(value: Any, copy: _Copy) -> Any:
    encoded = encode(value)
    if isinstance(encoded, tuple):
        tag, plain = encoded
        return copy(plain) if tag is None else decode(tag, copy(plain))
    if isinstance(value, Mapping):
        return copy(dict(value.items()))
    return copy(tuple(value)) if isinstance(value, tuple) else value
