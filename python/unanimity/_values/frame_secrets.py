"""Finds the credentials that a message may repeat, in the variables of the code that has raised it.

Invariant: the variables are only searched. None of them is stored or shown.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from itertools import islice
from types import FrameType, GetSetDescriptorType, MemberDescriptorType, ModuleType
from typing import Any

from .credentials import is_secret_field, secrets_in_value

__all__ = ["secrets_in_frames"]

_OUTER_FRAMES = _INNER_FRAMES = 8
# A variable named `token` or `authorization` may as well hold an ordinary word.
_WORD_MAX = 11
# Enough for `self.settings.api_key`. Further attributes lead to the entire program.
_ATTRIBUTE_DEPTH = 2
_OBJECTS_MAX = 50


def secrets_in_frames(frames: Iterable[FrameType]) -> set[str]:
    """Return the strings in variables, fields and attributes whose names suggest a credential."""
    # The variables of a module are its globals, of which there may be many.
    found, stack = set(), [it for it in frames if it.f_code.co_name != "<module>"]
    for frame in {*stack[:_OUTER_FRAMES], *stack[-_INNER_FRAMES:]}:
        variables = dict(frame.f_locals)
        found |= secrets_in_value(variables)
        level = [variables]
        for _ in range(_ATTRIBUTE_DEPTH):
            objects = (it for names in level for it in names.values() if _has_attributes(it))
            level = [_attributes_of(it) for it in islice(objects, _OBJECTS_MAX)]
            found |= secrets_in_value(level)
    return {it for it in found if len(it) > _WORD_MAX or not it.isalpha()}


def _has_attributes(value: object) -> bool:
    kind = type(value)
    is_builtin = getattr(kind, "__module__", None) == "builtins"
    return not (is_builtin or issubclass(kind, (type, ModuleType)))


def _attributes_of(value: object) -> dict[str, Any]:
    """Return the stored attributes of an object, without running any of its code."""
    found: dict[str, Any] = {}
    for kind in type(value).__mro__[-2::-1]:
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
