"""The error that parks a run. The workflow function never receives it."""

from __future__ import annotations

__all__ = ["NEVER_IDLE", "ReplayMismatch"]

NEVER_IDLE = "the function loops without waiting for a step, a timer or a message"


class ReplayMismatch(Exception):
    """The code does not match the history, or cannot continue the run for another reason."""
