"""The names under which classes are recorded, and the lookup of a class by its name.

Invariant: a lookup only inspects what is already loaded. It imports nothing, and it reads
namespaces directly, so it does not trigger the `__getattr__` of a lazy module.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator
from weakref import WeakValueDictionary

from . import is_main_file, module_of
from .caching import by_class, clear_class_caches
from .reloads import latest

# Modules whose base classes carry no information about a value.
_IGNORED_BASE_MODULES = frozenset(("builtins", "abc", "typing", "typing_extensions", "enum"))

# Finds classes that no module exposes, such as those defined in a function.
_recorded: WeakValueDictionary[str, type] = WeakValueDictionary()


@by_class
def name_of(kind: type) -> str:
    """Return `module:qualified name`."""
    return f"{module_of(str(kind.__module__))}:{kind.__qualname__}"


def names_of(kind: type) -> tuple[str, ...]:
    """Return the names of a class and its bases for a record, and remember the class."""
    names = _names_of(kind)
    if (known := _recorded.get(names[0])) is not kind:
        _recorded[names[0]] = kind
        if known is not None:
            clear_class_caches()
    return names


def recorded_class(name: str) -> type | None:
    """Return the class that this process has last recorded under a name, as now defined."""
    found = _recorded.get(name)
    return None if found is None else latest(found)


@by_class
def _names_of(kind: type) -> tuple[str, ...]:
    bases = [base for base in kind.__mro__[1:] if base.__module__ not in _IGNORED_BASE_MODULES]
    return tuple(map(name_of, (kind, *bases)))


def short_name(name: str) -> str:
    """Return a recorded name without its module."""
    return name.partition(":")[2]


def shown(name: str | type) -> str:
    """Format a class name for messages."""
    text = name if isinstance(name, str) else name_of(name)
    return text.removeprefix("builtins:").replace(":", ".", 1)


def loaded_class(name: str) -> type | None:
    """Return the class that this process has recorded under a name, or that its module exposes."""
    found: object = recorded_class(name)
    if found is None:
        module, _, path = name.partition(":")
        is_main = module == module_of("__main__")
        found = (is_main and _attribute("__main__", path)) or _attribute(module, path)
        if found is None and module not in sys.modules and is_main_file(module):
            found = _attribute("__main__", path)
    return found if isinstance(found, type) else None


def is_instance(value: object, module: str, name: str) -> bool:
    """Whether a value is an instance of a class, without importing its module."""
    return isinstance(value, _attribute(module, name) or ())


def _attribute(module: str, path: str) -> type | None:
    found: object = sys.modules.get(module)
    for part in path.split("."):
        found = getattr(found, "__dict__", {}).get(part)
        if not isinstance(found, type):
            return None
    return found if isinstance(found, type) else None


def subclasses_named(name: str, bases: Iterable[type]) -> list[type]:
    """Return the loaded subclasses that have this name, oldest first."""
    short = short_name(name)
    return [it for it in _subclasses(bases) if it.__qualname__ == short and name_of(it) == name]


def _subclasses(bases: Iterable[type]) -> Iterator[type]:
    pending, seen = list(bases), set()
    for kind in pending:
        if id(kind) not in seen:
            seen.add(id(kind))
            yield kind
            pending += type.__subclasses__(kind)
