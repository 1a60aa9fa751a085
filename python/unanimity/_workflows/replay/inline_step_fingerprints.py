"""Identifies a call of a closure, so that a rerun does not give it the result of another call.

A closure records `{"fingerprint": <digest>}` as its arguments, or nothing. Invariants: the digest
is the same in every process; it is stored data, so another way to compute it makes reruns repeat
calls.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping
from datetime import date
from dis import get_instructions
from enum import Enum
from functools import lru_cache, partial
from hashlib import sha256
from inspect import getattr_static
from pathlib import PurePath
from types import CodeType, FunctionType
from typing import Any
from uuid import UUID

from ..._values.kinds.objects import attributes_of, fields_of
from ..._values.type_hints.declarations import free_variables
from .code_fingerprints import nested_code

_KEY = "fingerprint"
_DEPTH_MAX = 20
_ID_FIELD = re.compile("(^id|_id|Id)$")
# A larger dict is a collection, which would be searched for each call.
_FIELDS_MAX = 200
# No common hash has this length, so an argument of a declared step is not mistaken for one.
_DIGITS = 22
_DIGEST = re.compile(f"[0-9a-f]{{{_DIGITS}}}")
# A value with a longer description contributes only its own digest. This is part of the format.
_DESCRIPTION_MAX = 1 << 15
_REMEMBERED_MAX, _REMEMBERED_LENGTH_MIN = 16, 1 << 12


def arguments_with(fingerprint: str | None) -> dict[str, Any]:
    """Return the arguments that a closure records."""
    return {} if fingerprint is None else {_KEY: fingerprint}


def without_fingerprint(arguments: Any) -> Any:
    """Return the recorded arguments of a call as they are shown."""
    value = arguments.get(_KEY) if isinstance(arguments, dict) and len(arguments) == 1 else None
    return {} if isinstance(value, str) and _DIGEST.fullmatch(value) else arguments


def digest_of(description: object) -> str:
    """Hash a value whose `repr` is the same in every process."""
    return sha256(ascii(description).encode()).hexdigest()[:_DIGITS]


def fingerprint_of(function: Callable[..., Any]) -> str | None:
    """Hash the immutable scalars that are bound to a function. Returns None if there are none.

    This is the form of earlier releases, which hash even long values in full.
    """
    scalars = scalars_in({name: _identity(it) for name, it in bound_values(function).items()})
    return digest_of(scalars) if scalars else None


class LongValues:
    """Computes the fingerprints of one run, and hashes each long value only once."""

    def __init__(self) -> None:
        """Start without values."""
        # By id, least recently used first. The reference keeps the id from being reused.
        self._known: dict[int, tuple[object, object, bool]] = {}

    def fingerprint(self, function: Callable[..., Any]) -> tuple[str | None, bool]:
        """Return a fingerprint, and whether a long value makes it differ from `fingerprint_of`."""
        values = sorted(bound_values(function).items(), key=lambda it: it[0])
        found = {name: self._entry(_identity(value)) for name, value in values}
        scalars = [(name, it[1]) for name, it in found.items() if it[1] is not None]
        return digest_of(scalars) if scalars else None, any(it[2] for it in found.values())

    def _entry(self, value: object) -> tuple[object, object, bool]:
        entry = self._known.pop(id(value), None)
        if entry is None:
            described = _described(value)
            text = ascii(described)
            if len(text) > _DESCRIPTION_MAX:
                entry = value, ("long", sha256(text.encode()).hexdigest()), True
            else:
                entry = value, described, False
                if not (isinstance(value, (bytes, tuple)) and len(value) > _REMEMBERED_LENGTH_MIN):
                    return entry
        self._known[id(value)] = entry
        for oldest in list(self._known)[:-_REMEMBERED_MAX]:
            self._known.pop(oldest, None)
        return entry


def _identity(value: Any) -> object:
    """Return a scalar, or the ids in a record. No code of a proxy or a lazy object may run."""
    kind = type(value)
    if issubclass(kind, (str, bytes, int, UUID, tuple)):
        return value
    if issubclass(kind, Enum):
        return str(value._name_)
    if kind is date or issubclass(kind, PurePath):
        return str(value)
    if kind is dict or fields_of(kind) is not None:
        fields = value if kind is dict else attributes_of(value)
        names = _id_fields(fields) if len(fields) <= _FIELDS_MAX else ()
        return tuple(fields[name] for name in names)
    # The id of a child's handle changes in a rerun.
    is_own = kind.__module__.startswith("unanimity.")
    return None if is_own else getattr_static(value, "id", None)


def _id_fields(names: Iterable[object]) -> list[str]:
    return sorted(it for it in names if isinstance(it, str) and _ID_FIELD.search(it))


def scalars_in(values: Mapping[str, object]) -> list[tuple[str, object]]:
    """Describe the strings, bytes, integers and UUIDs, and the tuples that contain any."""
    described = ((name, _described(value)) for name, value in values.items())
    return sorted((it for it in described if it[1] is not None), key=lambda it: it[0])


def _described(value: object, depth: int = 0) -> object:
    # A subclass may have a `repr` with an address.
    if isinstance(value, str):
        return "str", str.__str__(value)
    if isinstance(value, bytes):
        return "bytes", sha256(value).hexdigest()
    if isinstance(value, int):
        # The decimal form has a limit on its length.
        return hex(value)
    if isinstance(value, UUID):
        return "uuid", value.hex
    if isinstance(value, tuple) and depth < _DEPTH_MAX:
        members = [_described(it, depth + 1) for it in value]
        return members if any(members) else None
    return None


def bound_values(function: Any) -> dict[str, object]:
    """Return what a function receives without being passed anything, by name or position."""
    if isinstance(function, partial):
        positional = {str(place): it for place, it in enumerate(function.args)}
        inner = {f"func.{name}": it for name, it in bound_values(function.func).items()}
        return inner | positional | function.keywords
    values: dict[str, object] = {"__self__": getattr(function, "__self__", None)}
    function = getattr(function, "__func__", function)
    if not isinstance(function, FunctionType):
        return values
    code = function.__code__
    names = reversed(code.co_varnames[: code.co_argcount])
    values |= zip(names, reversed(function.__defaults__ or ()), strict=False)
    values |= function.__kwdefaults__ or {}
    for name, value in free_variables(function).items():
        # A variable that the function assigns has another value if earlier calls are reused.
        if name not in _assigned_cells(code):
            values[name] = value
    return values


@lru_cache(maxsize=1_000)
def _assigned_cells(code: CodeType) -> frozenset[str]:
    return frozenset(
        it.argval
        for inner in nested_code(code)
        for it in get_instructions(inner)
        if it.opname == "STORE_DEREF" and it.argval in inner.co_freevars
    )
