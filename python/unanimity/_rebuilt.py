"""Builds values again that the journal has taken apart, by the annotations of a function or class.

The journal keeps a dataclass as a dict, and a tuple as a list. Invariant: where the annotation says
nothing, a value stays as it is.
"""

from __future__ import annotations

import types
import typing
from collections import abc
from dataclasses import MISSING, fields, is_dataclass
from enum import Enum
from functools import cache
from inspect import Parameter
from typing import Any, Union, get_args, get_origin, get_type_hints

from ._exceptions import InvalidRequest

__all__ = ["hints_of", "known_hints_of", "rebuilt"]

_ANYTHING = (Any, Parameter.empty, object, None)


def rebuilt(value: Any, wanted: Any) -> Any:
    """Build a value again for an annotation, which may say less than the value."""
    if type(value) is wanted or wanted in _ANYTHING:
        return value
    if type(wanted) is types.GenericAlias and value is not None:
        # Such as `list[int]`; asking `typing` takes longer than the rest.
        return _collection(value, wanted.__origin__, wanted.__args__)
    if isinstance(wanted, (str, typing.TypeVar)):
        return value
    origin, args = get_origin(wanted), get_args(wanted)
    if origin is typing.Annotated:
        return rebuilt(value, args[0])
    if origin in (Union, types.UnionType):
        return _one_of(value, args)
    if value is None:
        return None
    if origin is not None:
        return _collection(value, origin, args)
    if not isinstance(wanted, type):
        return value
    return _instance(value, wanted)


def _one_of(value: Any, choices: tuple[Any, ...]) -> Any:
    if value is None:
        return None
    error: Exception | None = None
    for choice in choices:
        if choice is type(None):
            continue
        try:
            made = rebuilt(value, choice)
        except Exception as refused:
            error = refused
            continue
        if not isinstance(choice, type) or isinstance(made, choice):
            return made
    if error is not None:
        raise error
    return value


def _collection(value: Any, origin: Any, args: tuple[Any, ...]) -> Any:
    if isinstance(value, dict):
        of = args[1] if len(args) == 2 else Any
        return {name: rebuilt(item, of) for name, item in value.items()}
    if not isinstance(value, (list, tuple)):
        return value
    if origin is tuple:
        each = args if args and args[-1] is not ... else (args[0] if args else Any,) * len(value)
        return tuple(rebuilt(item, of) for item, of in zip(value, each, strict=False))
    of = args[0] if args else Any
    items = list(value) if of in _ANYTHING else [rebuilt(item, of) for item in value]
    is_set = isinstance(origin, type) and issubclass(origin, abc.Set)
    return (frozenset(items) if origin is frozenset else set(items)) if is_set else items


def _instance(value: Any, wanted: type) -> Any:
    if isinstance(value, dict):
        if hasattr(wanted, "model_validate"):
            return wanted.model_validate(value)
        if is_dataclass(wanted):
            return _dataclass(value, wanted)
        return value
    if isinstance(value, list) and wanted in (tuple, set, frozenset):
        return wanted(value)
    if isinstance(value, (list, tuple)) and hasattr(wanted, "_fields"):
        # A NamedTuple.
        hints = known_hints_of(wanted)
        names = wanted._fields
        return wanted(*(rebuilt(v, hints.get(n, Any)) for n, v in zip(names, value, strict=False)))
    if isinstance(value, bytes) and wanted is bytearray:
        return wanted(value)
    if issubclass(wanted, Enum) and not isinstance(value, Enum):
        return wanted(value)
    if wanted is float and type(value) is int:
        return float(value)
    return value


def _dataclass(value: dict[str, Any], wanted: type) -> Any:
    hints = known_hints_of(wanted)
    given: dict[str, Any] = {}
    later: dict[str, Any] = {}
    for one in fields(wanted):
        if one.name not in value:
            if one.default is MISSING and one.default_factory is MISSING:
                raise InvalidRequest(
                    f"the record has no '{one.name}', which {wanted.__name__} needs; give the "
                    "field a default"
                )
            continue
        made = rebuilt(value[one.name], hints.get(one.name, Any))
        (given if one.init else later)[one.name] = made
    built = wanted(**given)
    for name, made in later.items():
        object.__setattr__(built, name, made)
    return built


def hints_of(owner: Any) -> dict[str, Any]:
    """The annotations of a function or a class, evaluated."""
    try:
        return get_type_hints(owner)
    except Exception:
        # A name that exists for type checkers only: the values stay as they are.
        return {}


known_hints_of = cache(hints_of)
"""The same for what lives as long as the program."""
