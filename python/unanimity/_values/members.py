"""Tells the members of the package's classes from those that a program's classes add."""

from __future__ import annotations

from typing import Any

_PACKAGE = __name__.partition(".")[0]


def is_built_in(kind: type) -> bool:
    """Whether the package defines this class."""
    return str(kind.__module__).partition(".")[0] == _PACKAGE


def built_in_member(kind: type, name: str) -> Any:
    """Return what a class inherits from the package under this name, or None."""
    bases = (it for it in kind.__mro__ if name in vars(it) and is_built_in(it))
    return next((vars(it)[name] for it in bases), None)
