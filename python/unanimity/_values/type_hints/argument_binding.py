"""Assigns the arguments of a call to the parameters of a function.

A record includes the defaults. A decorator may supply a value for an argument that was not passed,
so a function with such a decorator does not receive them.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from inspect import Parameter, Signature
from typing import Any, NamedTuple

from ..._engine import values_to_json
from ..._exceptions import InvalidRequest
from ..compare import is_same
from ..problems import Problem
from ..tags import Tag, Tagged, tagged
from ..writer import Writer
from .annotations import outer_signature_of

Recorder = Callable[[str, Any], Any]
"""Takes the name of a parameter and a value, and returns the record of the value."""

# Marks an argument that was passed, but equals the default. Earlier releases read it as "exact".
_PASSED = Tag("exact", (), ("passed",))


class CallForm(NamedTuple):
    """The parameters for which a call has passed arguments."""

    positional: tuple[str, ...]
    keywords: frozenset[str]
    overridden: frozenset[str]
    """Those of them whose argument is not the default object itself."""

    def has(self, name: str) -> bool:
        """Whether the call has passed this parameter."""
        return name in self.positional or name in self.keywords


class Binder:
    """Like `Signature.bind` followed by `apply_defaults`, but faster for ordinary calls."""

    def __init__(self, signature: Signature, *, is_partial: bool = False) -> None:
        """With `is_partial`, a call may lack required arguments, which a decorator supplies."""
        self.bind = signature.bind_partial if is_partial else signature.bind
        parameters = signature.parameters
        self.defaults = {
            n: it.default for n, it in parameters.items() if it.default is not it.empty
        }
        self._positional = tuple(n for n, it in parameters.items() if it.kind < it.VAR_POSITIONAL)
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
        bound = self.bind(*args, **kwargs)
        bound.apply_defaults()
        return dict(bound.arguments)

    def form(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> CallForm:
        """Return how a call passes its arguments."""
        passed = dict(zip(self._positional, args, strict=False), **kwargs)
        others = [n for n, it in passed.items() if it is not self.defaults.get(n, Parameter.empty)]
        return CallForm(self._positional[: len(args)], frozenset(kwargs), frozenset(others))

    def is_copy_of_default(self, name: str, value: Any) -> bool:
        """Whether a rebuilt argument differs from its default only in its identity."""
        default = self.defaults[name]
        if value is default or type(value) is not type(default):
            return False
        try:
            # Unlike `==`, the stored form distinguishes 1 from True, and the order of keys.
            one, other = (
                values_to_json(Writer(is_public=False).write(it), name) for it in (value, default)
            )
        except (Problem, InvalidRequest, RecursionError):
            return False
        return one == other

    def defaulted(self, records: Mapping[str, Any], record: Recorder) -> set[str]:
        """Return the parameters whose record is that of their default, and has no mark."""
        found = set()
        for name, default in self.defaults.items():
            if name in records and not _is_marked(records[name]):
                try:
                    if is_same(records[name], record(name, default)):
                        found.add(name)
                except InvalidRequest:
                    # Such a default is never recorded, so the argument was passed.
                    continue
        return found

    def mark_passed(self, records: dict[str, Any], form: CallForm, record: Recorder) -> None:
        """Mark the arguments that could otherwise be mistaken for defaults."""
        passed = {name: it for name, it in records.items() if form.has(name)}
        for name in self.defaulted(passed, record):
            records[name] = tagged(_PASSED, records[name])


def _is_marked(record: Any) -> bool:
    return isinstance(record, Tagged) and record.tag == _PASSED


def unmarked(records: Mapping[str, Any]) -> dict[str, Any]:
    """Remove the marks of `Binder.mark_passed`."""
    return {name: it.plain() if _is_marked(it) else it for name, it in records.items()}


def accepts_call(wrapper: Callable[..., Any], args: Sequence[Any], kwargs: dict[str, Any]) -> bool:
    """Whether the parameters of a wrapper itself allow a call."""
    try:
        outer_signature_of(wrapper).bind(*args, **kwargs)
    except TypeError:
        return False
    except ValueError:
        # A wrapper that is written in C has no signature.
        return True
    return True
