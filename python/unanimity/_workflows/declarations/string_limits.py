"""Limits the strings that both workflow functions and other code pass to the package.

Invariant: a run that an earlier release has recorded with a longer string still replays.
"""

from __future__ import annotations

from ..._base.arguments import TEXT_MAX, checked_text
from ..._exceptions import InvalidRequest, InvalidUse
from ..replay.run_state import run_here


def limited_text(value: object, name: str, length_max: int = TEXT_MAX) -> str:
    """Like `checked_text`. In a workflow function, a string that is too long parks the run."""
    text, run = checked_text(value, name, None), run_here()
    try:
        return checked_text(text, name, length_max)
    except InvalidRequest as problem:
        if run is None:
            raise
        if run.patched("unanimity.limits"):
            raise InvalidUse(str(problem)) from None
        return text
