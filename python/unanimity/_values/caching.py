"""Caches for what has been derived from a class."""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache
from typing import Any, TypeVar
from weakref import WeakValueDictionary

from .._base.forks import live_members

_Result = TypeVar("_Result")


def by_class(function: Callable[[Any], _Result]) -> Callable[[Any], _Result]:
    """Cache a function's results, with a size limit because programs create classes at run time."""
    return lru_cache(maxsize=4096)(function)


class ClassCache(dict[Any, Any]):
    """A cache that depends on which classes are registered, and on what their names refer to."""

    def __init__(self) -> None:
        """Start empty."""
        _caches[id(self)] = self


_caches: WeakValueDictionary[int, ClassCache] = WeakValueDictionary()


def clear_class_caches() -> None:
    """Called after a class was registered, or has taken the name of another."""
    for cache in live_members(_caches):
        cache.clear()
