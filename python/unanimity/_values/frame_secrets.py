"""Finds the credentials that a message may repeat, in the variables of the code that has raised it.

Invariant: the variables are only searched. None of them is stored or shown.
"""

from __future__ import annotations

from collections.abc import Iterable
from types import FrameType

from .credentials import secrets_in_value

__all__ = ["secrets_in_frames"]

_OUTER_FRAMES = _INNER_FRAMES = 8
# A variable named `token` or `authorization` may as well hold an ordinary word.
_WORD_MAX = 11


def secrets_in_frames(frames: Iterable[FrameType]) -> set[str]:
    """Return the strings in variables, and in their fields, whose names suggest a credential."""
    # The variables of a module are its globals, of which there may be many.
    found, stack = set(), [it for it in frames if it.f_code.co_name != "<module>"]
    for frame in {*stack[:_OUTER_FRAMES], *stack[-_INNER_FRAMES:]}:
        found |= secrets_in_value(dict(frame.f_locals))
    return {it for it in found if len(it) > _WORD_MAX or not it.isalpha()}
