"""Captures a value at the time of a call, for a call that encodes it later.

A request is encoded once, when it is submitted, and a Python store receives objects of the caller's
classes. A snapshot therefore keeps the classes, copies only the parts that can change, and shares
the rest, such as strings and bytes. Invariant: the engine encodes a snapshot as it would have
encoded the value. An unsupported part is shared, and is rejected then.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from copy import deepcopy
from enum import Enum
from functools import partial
from types import MappingProxyType, SimpleNamespace
from typing import Any, TypeVar, cast

from .._engine import copy_value
from . import decode, encode, is_registered
from .compare import is_same
from .kinds.lazy_objects import is_mapped
from .kinds.objects import attributes_of, fields_of, is_model, model_state, set_attributes
from .kinds.standard_library import base_of
from .tags import Tagged, tagged

_Value = TypeVar("_Value")
_Copy = Callable[[Any], Any]
_CONTAINERS = (dict, list, tuple, set, frozenset, deque, bytearray)


def snapshot(value: _Value) -> _Value:
    """Return a value that later changes of `value` do not affect.

    An object that cannot be copied with its class, such as that of an ORM, becomes the plain data
    that the journal would store.
    """
    return cast(_Value, copy_value(value, copy_object))


class Arguments:
    """The arguments for a function of the program that is called later."""

    def __init__(self, args: Iterable[Any], kwargs: dict[str, Any]) -> None:
        """Note their state. A generator may yield the same buffer again and again."""
        self._args = [(it, copy_value(it, copy_with_class)) for it in args]
        self._kwargs = {name: (it, copy_value(it, copy_with_class)) for name, it in kwargs.items()}
        self._given: tuple[list[Any], dict[str, Any]] | None = None

    def __len__(self) -> int:
        return len(self._args)

    def __iter__(self) -> Iterator[Any]:
        """Yield each positional argument, or its copy if it has changed by then."""
        return (_as_given(*pair) for pair in self._args)

    def as_given(self) -> tuple[list[Any], dict[str, Any]]:
        """Return the caller's own objects, except for those that changed before the first call."""
        if self._given is None:
            self._given = list(self), {name: _as_given(*it) for name, it in self._kwargs.items()}
        return self._given


def _as_given(original: Any, copy: Any) -> Any:
    with suppress(Exception):
        if _is_unchanged(original, copy, {}):
            return original
        # The function may share state with its caller through the parts that have not changed.
        if type(copy) in (tuple, list) and len(original) == len(copy):
            return type(copy)(map(_as_given, original, copy))
        if type(original) is type(copy) and isinstance(copy, tuple) and hasattr(copy, "_make"):
            return copy._make(map(_as_given, original, copy))
        if type(original) is type(copy) and fields_of(type(copy)) is not None:
            now, then = attributes_of(original), attributes_of(copy)
            parts = {name: _as_given(now.get(name), it) for name, it in then.items()}
            set_attributes(copy, parts)
        if type(copy) is dict and original.keys() == copy.keys():
            return {key: _as_given(original[key], it) for key, it in copy.items()}
    return copy


def _is_unchanged(value: Any, copy: Any, compared: dict[tuple[int, int], Any]) -> bool:
    """Compare a value with its copy, without `==`, which may ignore fields."""
    if value is copy or (id(value), id(copy)) in compared:
        return True
    compared[id(value), id(copy)] = value, copy
    if type(value) is not type(copy):
        return False
    if isinstance(value, (set, frozenset, bytearray)):
        return bool(value == copy)
    if isinstance(value, memoryview) or _is_array(type(value)):
        return bool(value.shape == copy.shape and value.tobytes() == copy.tobytes())
    parts, others = _parts_of(value), _parts_of(copy)
    # Without parts, it is a shared value that has been replaced, or else an empty container.
    is_known = bool(parts) or isinstance(value, (*_CONTAINERS, Mapping, SimpleNamespace))
    return (
        (is_known or fields_of(type(value)) is not None)
        and len(parts) == len(others)
        and all(_is_unchanged(*pair, compared) for pair in zip(parts, others, strict=True))
    )


def _parts_of(value: Any) -> list[Any]:
    parts = [it for pair in attributes_of(value).items() for it in pair]
    if isinstance(value, (dict, MappingProxyType)):
        parts += [*value, *value.values()]
    elif isinstance(value, (list, tuple, deque)):
        parts += value
    elif is_model(type(value)):
        parts += model_state(value)[1:]
    # The attributes of a scalar's subclass are not all of its state.
    return parts if isinstance(value, _CONTAINERS) or base_of(type(value)) is None else []


def copy_object(value: Any, seen: dict[int, Any], depth: int) -> Any:
    """Copy an object for the engine's `copy_value`, if necessary as plain data."""
    kind, copy = type(value), partial(_copy_part, copy_object, seen, depth)
    with suppress(Exception):
        if is_registered(kind):
            return _registered_copy(value, copy)
        if isinstance(value, dict) or not isinstance(value, Mapping):
            fields = partial(_copy_part, _copy_field, {}, depth) if is_model(kind) else copy
            if (same := _copy_of(value, fields)) is not NotImplemented:
                return same
    # If this fails too, the engine reports the error with the path to the value.
    with suppress(Exception):
        return value if is_registered(kind) else _plain_copy_of(value, copy)
    return value


def copy_with_class(value: Any, seen: dict[int, Any], depth: int) -> Any:
    """Like `copy_object`, but share an object that cannot be copied with its class."""
    with suppress(Exception):
        same = _copy_of(value, partial(_copy_part, copy_with_class, seen, depth))
        if same is not NotImplemented:
            return same
    return value


def _copy_field(value: Any, seen: dict[int, Any], depth: int) -> Any:
    """Copy a part of a model, whose serializers may support any class."""
    with suppress(Exception):
        same = _copy_of(value, partial(_copy_part, _copy_field, seen, depth))
        return deepcopy(value) if same is value or same is NotImplemented else same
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
    if is_model(kind):
        other = value.__copy__() if hasattr(kind, "model_copy") else value.copy()
        vars(other).update(copy(dict(vars(value))))
        for more in model_state(other)[1:]:
            if more:
                more.update(copy(dict(more)))
        return other
    if isinstance(value, _CONTAINERS):
        return _container_copy(value, copy)
    if kind is SimpleNamespace:
        return SimpleNamespace(**copy(dict(vars(value))))
    if kind is MappingProxyType:
        return MappingProxyType(copy(dict(value)))
    if fields_of(kind) is not None or isinstance(value, Mapping) or is_registered(kind):
        return _attribute_copy(value, copy)
    if isinstance(value, memoryview):
        return _view_copy(value)
    return value.copy() if _is_array(kind) else value


def _is_array(kind: type) -> bool:
    return hasattr(kind, "__array_interface__") and hasattr(kind, "dtype")


def _registered_copy(value: Any, copy: _Copy) -> Any:
    """Copy an object that only its encoder understands. The encoder may consume it, as a stream."""
    other = value
    with suppress(Exception):
        other = deepcopy(value)
    tag, plain = encoded = cast("tuple[str, Any]", encode(value))
    with suppress(Exception):
        # The decoder is the last resort, because it may query a database.
        is_repeatable = other is not value and is_same(encode(value), encoded)
        if is_repeatable and is_same(encode(other), encoded):
            return other
    with suppress(Exception):
        return decode(tag, copy(plain))
    return value if is_same(encode(value), encoded) else other


def _attribute_copy(value: Any, copy: _Copy) -> Any:
    kind = type(value)
    attributes, fields = attributes_of(value), fields_of(kind)
    for name in (fields or {}).keys() - attributes.keys():
        if getattr(value, name) is not getattr(kind, name, NotImplemented):
            return NotImplemented
    # The finalizer of a copy could close what it shares with the original.
    if hasattr(kind, "__del__"):
        return NotImplemented
    other = object.__new__(kind)
    set_attributes(other, copy(attributes))
    return other


def _container_copy(value: Any, copy: _Copy) -> Any:
    kind, base = type(value), base_of(type(value))
    assert base is not None, "these classes have a form"
    # A set's own form would sort it.
    parts = copy(list(value) if isinstance(value, (set, frozenset)) else base.parts(value))
    other = base.build(kind, parts)
    if isinstance(value, defaultdict):
        other.default_factory = value.default_factory
    elif isinstance(value, deque):
        deque.__init__(other, parts, value.maxlen)
    set_attributes(other, copy(attributes_of(value)))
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
