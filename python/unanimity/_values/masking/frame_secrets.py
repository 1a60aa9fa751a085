"""Finds the credentials that a message may repeat, in the variables of the code that has raised it.

Invariant: the variables are only searched. None of them is stored or shown.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable
from contextlib import suppress
from functools import lru_cache
from itertools import islice
from traceback import walk_tb
from types import FrameType, GetSetDescriptorType, MemberDescriptorType, ModuleType
from typing import Any
from urllib.parse import unquote

from ..._base.secrets import store_addresses
from .credentials import UNKNOWN, is_secret_field, secrets_in_value

_OUTER_FRAMES = _INNER_FRAMES = 8
# A variable named `token` or `authorization` may as well hold an ordinary word.
_WORD_MAX = 11
# Enough for `self.settings.api_key`. Further attributes lead to the entire program.
_ATTRIBUTE_DEPTH = 2
_OBJECTS_MAX = 50
_PASSWORD = re.compile(r"://[^:/]*:([^/]*)@|password ?= ?(?:'([^']*)'|([^\s&]*))")


class HasOwnAttributes:
    """An object of the package that applications hold, and to which they can add attributes."""

    _own_attributes: frozenset[str] = frozenset()
    """These have none of the application's values, so they are not searched."""


def secrets_of_process() -> frozenset[str]:
    """Return the passwords of the stores, and the environment variables with secret names."""
    # Decoding the environment would take several calls for each variable.
    environment = dict(getattr(os.environ, "_data", os.environ))
    found = _secrets_of(frozenset(store_addresses), tuple(environment.items()))
    if UNKNOWN in found:
        _secrets_of.cache_clear()
    return found


@lru_cache(maxsize=1)
def _secrets_of(addresses: frozenset[str], _environment: object) -> frozenset[str]:
    found = ["".join(it) for one in addresses for it in _PASSWORD.findall(one)]
    variables = (os.environ.get(name, "") for name in os.environ if is_secret_field(name))
    # `PWD` and `GOOGLE_APPLICATION_CREDENTIALS` are paths.
    found += [*map(unquote, found), *(it for it in variables if not os.path.lexists(it))]
    return frozenset(_without_words(secrets_in_value({"secrets": dict(enumerate(found))})))


def secrets_in_frames(frames: Iterable[FrameType]) -> set[str]:
    """Return the strings in variables, fields and attributes whose names suggest a credential."""
    # The variables of a module are its globals, of which there may be many.
    found, stack = set(), [it for it in frames if it.f_code.co_name != "<module>"]
    # Frames share most of their objects. Holding each one keeps its id unique.
    searched: dict[int, tuple[object, dict[str, Any]]] = {}
    for frame in {*stack[:_OUTER_FRAMES], *stack[-_INNER_FRAMES:]}:
        used = filter(is_secret_field, frame.f_code.co_names)
        variables = {**{it: frame.f_globals.get(it) for it in used}, **frame.f_locals}
        found |= secrets_in_value(variables, is_brief=True)
        level = [variables]
        for _ in range(_ATTRIBUTE_DEPTH):
            objects = (it for names in level for it in names.values() if _has_attributes(it))
            first = list(islice(objects, _OBJECTS_MAX))
            searched |= {id(it): (it, _to_search(it)) for it in first if id(it) not in searched}
            level = [searched[id(it)][1] for it in first]
    found.update(*(secrets_in_value(it, is_brief=True) for _, it in searched.values()))
    return _without_words(found)


def variables_of_package(error: BaseException, package: str) -> list[object]:
    """Return the values in the frames of one package in an error's traceback."""
    frames = (frame for frame, _ in walk_tb(error.__traceback__))
    own = (it for it in frames if str(it.f_globals.get("__name__")).startswith(f"{package}."))
    return [value for frame in own for value in list(frame.f_locals.values())]


def _to_search(value: Any) -> dict[str, Any]:
    if not issubclass(type(value), HasOwnAttributes):
        return attributes_of(value)
    return {
        name: it for name, it in vars(value).copy().items() if name not in value._own_attributes
    }


def _without_words(found: set[str]) -> set[str]:
    return {it for it in found if len(it) > _WORD_MAX or not it.isalpha()}


def _has_attributes(value: object) -> bool:
    kind = type(value)
    is_builtin = getattr(kind, "__module__", None) == "builtins"
    return not (is_builtin or issubclass(kind, (type, ModuleType)))


def attributes_of(value: object) -> dict[str, Any]:
    """Return the stored attributes of an object, without running any of its code."""
    found: dict[str, Any] = {}
    for kind in type(value).__mro__[-2::-1] if _has_attributes(value) else ():
        for name, member in vars(kind).copy().items():
            form = type(member)
            if form is MemberDescriptorType or (
                form is GetSetDescriptorType and name == "__dict__"
            ):
                # A slot may be empty.
                with suppress(Exception):
                    stored = member.__get__(value)
                    found.update(dict.copy(stored) if name == "__dict__" else {name: stored})
            elif form is str and is_secret_field(name):
                found.setdefault(name, member)
    return found
