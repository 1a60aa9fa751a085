"""Why a driver ends its work on a run, if not with the result of the function."""

from __future__ import annotations

from typing import Any

__all__ = ["Asleep", "Ended", "Ending", "Interrupted", "Misfit", "Overtaken", "TakenOver"]


class Ending(Exception):
    """The base of these reasons. None of them reaches the function."""


class Ended(Ending):
    """The run is over, with the error of its function, after everything was undone."""

    def __init__(self, record: dict[str, Any]) -> None:
        """Keep the error as it is recorded."""
        super().__init__(record["text"] or record["type"])
        self.record = record


class Misfit(Ending):
    """The code does not do what the run has recorded."""


class Overtaken(Ending):
    """The journal does not have a call as this driver has started it. What is recorded counts."""


class TakenOver(Ending):
    """Another process owns the run now, so the journal refuses the calls of this one."""


class Interrupted(Ending):
    """The journal is away, or an operator has paused the workflow. The run is replayed later."""


class Asleep(Ending):
    """The run waits for long, and has left the memory meanwhile."""

    def __init__(self, due: float | None, next_message: int, activity: str) -> None:
        """Note until when it sleeps, and which message wakes it."""
        super().__init__(activity)
        self.due, self.next_message, self.activity = due, next_message, activity
        self.epoch: int | None = None
        """Its epoch in the journal if it sleeps without a process; None if it is still here."""
        self.has_news = False
        """Whether something has come while it fell asleep."""
