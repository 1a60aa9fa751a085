"""Rejects a value that is circular, too deep or too large, before anything is copied.

Invariant: the work is proportional to the memory that the value occupies, not to its size once
shared parts are expanded. The engine applies its journal's exact limits later.
"""

from __future__ import annotations

from collections import UserDict, deque
from collections.abc import Collection, Mapping
from types import MappingProxyType
from typing import Any

from . import encode, is_registered
from .caching import by_class
from .kinds.objects import attributes_of, fields_of, is_model, model_state, state_of
from .problems import Problem
from .tags import SCALARS, Tagged

DEPTH_MAX = 400
BYTES_MAX = 400 << 20
# The limit on lists, dicts and objects that are created by expanding shared references.
COPIES_MAX = 1_000_000
# The engine counts a tuple as three levels, and a tag as three more than the value under it.
_LEVELS: dict[type, int] = {list: 1, dict: 1, tuple: 3}
_TAGGED_LEVELS = 4
_NUMBERS = SCALARS - {str, bytes}


def check_limits(value: Any, bytes_max: int = BYTES_MAX, depth_max: int = DEPTH_MAX) -> int:
    """Return a lower bound on the value's size as JSON. Raises `Problem` if it exceeds a limit."""
    measure = _Measure(bytes_max)
    measure.add(value, DEPTH_MAX - depth_max)
    return measure.bytes


def parts_of(value: Any) -> Mapping[Any, Any] | Collection[Any] | None:
    """Return the values directly inside a container or object, or None if it has none."""
    kind = type(value)
    if isinstance(value, Tagged):
        plain = value.plain()
        return plain if type(plain) in (dict, list, tuple) else [plain]
    if is_registered(kind):
        encoded = encode(value)
        return [encoded[1]] if isinstance(encoded, tuple) else None
    if isinstance(value, (list, tuple, set, frozenset, deque, Mapping)):
        return value
    fields = None if isinstance(value, BaseException) else fields_of(kind)
    if fields is None:
        return None
    found = {name: item for name, item in state_of(value).items() if name in fields}
    return {**found, **model_state(value)[1]} if is_model(kind) else found


def stored_parts(value: Any) -> int | list[Any]:
    """Return the size of a buffer, or the values that a request certainly stores for an object."""
    kind = type(value)
    if is_model(kind) and not is_registered(kind):
        # The fields that a subclass adds to a declared class are not dumped.
        declared = _plainly_dumped(kind)
        if declared is None or any(map(type.__subclasses__, declared)):
            # Only the dump tells what serializers omit. They run an extra time only if it matters.
            return [encode(value)] if _buffer_bytes(value) > BYTES_MAX else 0
    return _held_parts(value)


def _buffer_bytes(value: Any) -> int:
    """Return the size of the arrays that a copy of a value would duplicate."""
    total, seen, pending = 0, set(), [value]
    for part in pending:
        if id(part) not in seen:
            seen.add(id(part))
            if isinstance(held := _held_parts(part), int):
                total += held
            elif not SCALARS.issuperset(map(type, held)):
                pending += [it for it in held if type(it) not in SCALARS]
    return total


def _held_parts(value: Any) -> int | list[Any]:
    kind = type(value)
    # An encoder may omit anything.
    if is_registered(kind):
        return 0
    if kind in (MappingProxyType, UserDict):
        return list(value.values())
    if kind is memoryview or hasattr(kind, "__array_interface__"):
        return int(getattr(value, "nbytes", 0))
    if (fields := fields_of(kind)) is not None:
        return [item for name, item in attributes_of(value).items() if name in fields]
    if isinstance(value, (dict, list, tuple, set, frozenset, deque)):
        return list(dict.values(value) if isinstance(value, dict) else value)
    return len(value) if kind is bytearray else 0


@by_class
def _plainly_dumped(model: Any) -> list[type] | None:
    """Return the classes inside a model of pydantic 2, or None if its dump may omit a field."""
    schema = getattr(model, "__pydantic_core_schema__", None)
    if type(schema) is not dict or not model.model_dump.__module__.startswith("pydantic."):
        return None
    parts: list[Any] = [schema]
    classes = []
    for part in parts:
        if type(part) is dict:
            kind = part.get("type")
            if kind == "typed-dict" or any(str(it).startswith("serialization") for it in part):
                return None
            if kind in ("model", "dataclass") and part is not schema:
                classes.append(part["cls"])
            # A default and the metadata are the program's data, and not schemas.
            data = ("default", "metadata") if type(kind) is str else ()
            parts += [it for name, it in part.items() if name not in data]
        elif type(part) in (list, tuple):
            parts += part
    return classes


def _step_to(container: Any, key: Any) -> str:
    """Return the step of a path that leads from a container or object to one of its parts."""
    return f"[{key!r}]" if isinstance(container, Collection) or type(key) is int else f".{key}"


class _Measure:
    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self.bytes = self._containers = self._copies = 0
        # By id: the bytes, containers and levels of a value; None while it is being measured.
        self._known: dict[int, tuple[int, int, int] | None] = {}
        # Keeps those ids from being reused.
        self._kept: list[Any] = []

    def add(self, value: Any, depth: int) -> int:
        """Measure a value, and return its nesting depth."""
        kind = type(value)
        parts = (
            value if kind is list or kind is dict else None if kind in SCALARS else parts_of(value)
        )
        if parts is None:
            is_text = isinstance(value, (str, bytes, bytearray))
            size = len(value) if is_text else getattr(value, "nbytes", 0)
            self._spend(2 + (size if type(size) is int else 0))
            return 0
        if id(value) in self._known:
            return self._add_again(self._known[id(value)], depth)
        own = _LEVELS.get(kind, _TAGGED_LEVELS)
        if depth >= DEPTH_MAX:
            raise _too_deep()
        before = self.bytes, self._containers
        self._known[id(value)] = None
        self._kept.append(value)
        self._containers += 1
        self._spend(2 * len(parts))
        levels = 0
        if isinstance(parts, Mapping):
            entries: Any = parts.items()
        else:
            entries = () if _NUMBERS.issuperset(map(type, parts)) else enumerate(parts)
        for key, item in entries:
            try:
                if type(key) is str:
                    self.bytes += len(key)
                elif type(key) is not int:
                    levels = max(levels, self.add(key, depth + own))
                if type(item) is str:
                    self.bytes += len(item)
                elif type(item) not in _NUMBERS:
                    levels = max(levels, self.add(item, depth + own))
            except Problem as problem:
                raise problem.inside(
                    _step_to(value, key) if type(key) in SCALARS else "[...]"
                ) from None
        self._spend(0)
        self._known[id(value)] = self.bytes - before[0], self._containers - before[1], levels + own
        return levels + own

    def _add_again(self, known: tuple[int, int, int] | None, depth: int) -> int:
        if known is None:
            raise Problem("is a circular reference; refer to the outer value by an id instead")
        size, containers, levels = known
        if depth + levels > DEPTH_MAX:
            raise _too_deep()
        self._containers += containers
        self._copies += containers
        self._spend(size)
        if self._copies > COPIES_MAX:
            raise Problem(
                "is referenced from several places, and recording the value would create more "
                f"than {COPIES_MAX} copies; include each part once, and refer to it by an id"
            )
        return levels

    def _spend(self, size: int) -> None:
        self.bytes += size
        if self.bytes > self._bytes_max:
            raise Problem(
                f"makes the value too large: the journal stores up to {self._bytes_max >> 20} "
                "MiB as JSON; store large content elsewhere, and pass a reference to it"
            )


def _too_deep() -> Problem:
    return Problem(f"is nested deeper than {DEPTH_MAX} levels; use a flatter structure")
