"""Prints the stores that running services report as paused or not responding."""

from __future__ import annotations

from collections.abc import Iterable

from .._base.formatting import plain
from .._operate.control.store_states import States, StoreState, one_per_store, states_of
from .output import say

__all__ = ["States", "StoreState", "one_per_store", "print_states", "states_of"]


def print_states(states: Iterable[StoreState]) -> None:
    """Print one line per store: its state, since when, the reason, and what to do."""
    for state in states:
        say(plain(state))
