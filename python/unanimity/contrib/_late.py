"""Lazy proxies for classes that depend on a framework, which is imported on first use.

They allow the entire package to be imported and inspected without the frameworks installed.
"""

from __future__ import annotations

from importlib import import_module
from typing import Any

from .._base.extras import SUPPORTED


class LateClass:
    """A proxy for a class. It supports calls, subclassing and attribute access."""

    def __init__(self, module: str, name: str, extra: str | None = None) -> None:
        """Store the name of a sibling module, of the class in it, and of the framework's extra."""
        self._place, self._extra = (module, name), extra

    @property
    def __doc__(self) -> str | None:  # type: ignore[override]
        """The docstring of the real class."""
        return str(self._load().__doc__)

    def _load(self) -> Any:
        module, name = self._place
        try:
            return getattr(import_module(f".{module}", __package__), name)
        except ImportError as error:
            if self._extra is None:
                raise
            raise type(error)(
                f"{name} requires {SUPPORTED[self._extra]}, but {error}; run pip install "
                f"'unanimity[{self._extra}]'",
                name=error.name,
            ) from error

    def __call__(self, *arguments: Any, **keywords: Any) -> Any:
        return self._load()(*arguments, **keywords)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):
            raise AttributeError(name)
        return getattr(self._load(), name)

    def __instancecheck__(self, one: object) -> bool:
        return isinstance(one, self._load())

    def __mro_entries__(self, bases: tuple[Any, ...]) -> tuple[Any, ...]:
        return (self._load(),)

    def __repr__(self) -> str:
        return f"<class {self._place[1]!r}, imported on first use>"
