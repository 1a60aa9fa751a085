"""Assigns the arguments of a call to the parameters of a function."""

from __future__ import annotations

from inspect import Parameter, Signature
from typing import Any

__all__ = ["Binder"]


class Binder:
    """Like `Signature.bind` followed by `apply_defaults`, but faster for ordinary calls."""

    def __init__(self, signature: Signature) -> None:
        """Prepare for calls with this signature."""
        self._signature = signature
        parameters = signature.parameters
        is_simple = all(it.kind is Parameter.POSITIONAL_OR_KEYWORD for it in parameters.values())
        self.simple = tuple(parameters) if is_simple else None
        """The names of the parameters, if each accepts both a position and a keyword."""

    def named(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> dict[str, Any]:
        """Return the value of every parameter, in their order. Raises `TypeError` like a call."""
        names = self.simple
        if names is not None and len(args) + len(kwargs) == len(names):
            named = dict(zip(names, args))  # noqa: B905 (a keyword doubles its time)
            if not kwargs:
                return named
            named.update((name, kwargs[name]) for name in names[len(args) :] if name in kwargs)
            if len(named) == len(names):
                return named
        bound = self._signature.bind(*args, **kwargs)
        bound.apply_defaults()
        return dict(bound.arguments)
