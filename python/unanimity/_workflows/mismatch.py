"""The error that parks a run. The workflow function never receives it."""

from __future__ import annotations

__all__ = ["NEVER_IDLE", "ReplayMismatch"]

NEVER_IDLE = "the function loops without waiting for a step, a timer or a message"


class ReplayMismatch(Exception):
    """The code does not match the history, or cannot continue the run for another reason."""

    call_path: str | None = None
    """The recorded call that the code does not make."""
    location: str | None = None
    traceback: str | None = None
    """Where the code is instead, as one line and as a stack."""
    error: BaseException | None = None
    """The error of a function that has no bug, but cannot be compensated."""

    def about(self, call_path: str) -> ReplayMismatch:
        """Name the recorded call, unless one is named already."""
        self.call_path = self.call_path or call_path
        return self
