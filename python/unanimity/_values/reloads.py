"""Follows classes that are defined again, by a notebook's cell or by reloading a module.

A class with the same module, qualified name and fields is the same class. Invariant: values are
rebuilt as the definition that the workflows and steps see, so that `isinstance`, `except` and `==`
work in them as they did before the reload. An open run holds instances of the earlier definition,
so its driver replays it.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Mapping
from enum import Enum
from operator import is_
from typing import Any, TypeVar

from .caching import by_class, clear_class_caches
from .kinds.objects import fields_of
from .members import is_built_in

_Value = TypeVar("_Value")
# The globals of the functions whose values are recorded.
_namespaces: dict[int, dict[str, Any]] = {}


class _Bindings:
    """The global names on which the results of `latest` depend, with their values."""

    def __init__(self) -> None:
        self._known: dict[tuple[int, str], tuple[dict[str, Any], str, object]] = {}
        self._columns: tuple[Any, ...] = ()

    def watch(self, namespace: dict[str, Any], name: str) -> None:
        if (id(namespace), name) not in self._known:
            self._known[id(namespace), name] = namespace, name, namespace.get(name)
            self._columns = tuple(zip(*list(self._known.values()), strict=True))

    def have_changed(self) -> bool:
        if not (columns := self._columns):
            return False
        namespaces, names, values = columns
        return not all(map(is_, map(dict.get, namespaces, names), values))

    def update(self) -> bool:
        """Adopt the current values. Returns whether a class has been defined again unchanged."""
        is_redefined = False
        for key, (namespace, name, old) in list(self._known.items()):
            new = namespace.get(name)
            self._known[key] = namespace, name, new
            if old is not new and isinstance(old, type) and isinstance(new, type):
                is_redefined = is_redefined or is_same_class(old, new)
        self._columns = tuple(zip(*list(self._known.values()), strict=True))
        return is_redefined


_bindings = _Bindings()
# The classes that workflows can name. A run may hold instances that it has not recorded yet.
_visible = _Bindings()
# The size of each namespace when its classes were added to those.
_sizes: dict[int, int] = {}
_redefinitions = 0
on_reload: list[Callable[[], None]] = [clear_class_caches]
"""The functions that discard what was derived from `latest`."""


def note_namespace(function: object) -> None:
    """Remember the globals of a function that receives or returns recorded values."""
    if (namespace := _namespace_of(function)) is not None:
        _namespaces[id(namespace)] = namespace


def notice_reloads() -> None:
    """Discard what is known about classes, if one of them has been defined again."""
    global _redefinitions
    if _bindings.have_changed():
        _redefinitions += _bindings.update()
        for discard in on_reload:
            discard()


def count_redefinitions(function: object) -> int:
    """Return a number that grows if a class that a workflow may use is defined again unchanged."""
    global _redefinitions
    notice_reloads()
    if _visible.have_changed():
        _redefinitions += _visible.update()
    namespace = _namespace_of(function)
    if namespace is not None and _sizes.get(id(namespace)) != len(namespace):
        _sizes[id(namespace)] = len(namespace)
        for name, value in list(namespace.items()):
            if issubclass(type(value), type) and _globals_of(value) and not is_built_in(value):
                _visible.watch(namespace, name)
    return _redefinitions


def _namespace_of(function: object) -> dict[str, Any] | None:
    module = sys.modules.get(getattr(function, "__module__", None) or "")
    return namespace if isinstance(namespace := getattr(module, "__dict__", None), dict) else None


def latest(kind: type) -> type:
    """Return the latest definition of a class, unless a function has imported this one."""
    module = _globals_of(kind)
    if module is None or (found := _exposed(kind, module)) is None:
        return kind
    _bindings.watch(module, kind.__qualname__.partition(".")[0])
    if found is kind or _definition(found) != _definition(kind):
        return kind
    for namespace in list(_namespaces.values()):
        names = [name for name, value in list(namespace.items()) if value is kind]
        if names and namespace is not module:
            _bindings.watch(namespace, names[0])
            return kind
    return found


def is_same_class(one: type, other: type) -> bool:
    """Whether these are definitions of one class. Local classes are all distinct."""
    if one is other or one.__qualname__ != other.__qualname__:
        return one is other
    module = _globals_of(one)
    is_global = module is not None and _exposed(one, module) is not None
    return is_global and _definition(one) == _definition(other)


def is_redefined_subclass(kind: type, base: type) -> bool:
    """Whether a class derives from any definition of `base`."""
    return any(is_same_class(it, base) for it in kind.__mro__)


def with_redefinitions(
    kinds: tuple[type[_Value], ...], values: Iterable[object]
) -> tuple[type[_Value], ...]:
    """Add the other definitions of these classes of which the values are instances."""
    bases: list[Any] = [it for value in values for it in type(value).__mro__]
    return (*kinds, *(it for it in bases if any(is_same_class(it, kind) for kind in kinds)))


def _globals_of(kind: type) -> dict[str, Any] | None:
    name = str(kind.__module__)
    if name.partition(".")[0] in sys.stdlib_module_names:
        return None
    namespace = getattr(sys.modules.get(name), "__dict__", None)
    return namespace if isinstance(namespace, dict) else None


def _exposed(kind: type, module: Mapping[str, Any]) -> type | None:
    """Return the class that a module has under the name of this one."""
    found: object = None
    for part in kind.__qualname__.split("."):
        if not issubclass(type(found := module.get(part)), type):
            return None
        module = vars(found)
    return found if isinstance(found, type) else None


@by_class
def _definition(kind: Any) -> tuple[object, ...]:
    names = [(it.__module__, it.__qualname__) for it in kind.__mro__]
    if issubclass(kind, Enum):
        return names, [(name, repr(it.value)) for name, it in kind.__members__.items()]
    return names, list(fields_of(kind) or ()), vars(kind).get("_fields")
