"""Prints the stores that running services report as paused or not responding."""

from __future__ import annotations

from collections.abc import Iterable

from .._base.formatting import plain
from .._operate.control.store_states import StoreState
from .output import say


def print_states(states: Iterable[StoreState]) -> None:
    """Print one line per store: its state, since when, the reason, and what to do."""
    for state in states:
        say(plain(state))
