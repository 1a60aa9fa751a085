"""The internal errors of value conversion. Each collects the value's path as it propagates."""

from __future__ import annotations

from typing import TypeVar

ADVICE = "convert it to a supported type, or call unanimity.register_type() for its class"
_Self = TypeVar("_Self", bound="Problem")
# The path of a deeply nested value is shortened in the middle.
_STEPS_SHOWN = 8


class Problem(Exception):
    """A value cannot be recorded or rebuilt. The text completes a sentence about the value."""

    def __init__(self, text: str) -> None:
        """Start with an empty path."""
        super().__init__(text)
        self._steps: list[str] = []

    def inside(self: _Self, step: str) -> _Self:
        """Prepend a step to the path, such as `.lines` or `[3]`."""
        self._steps.insert(0, step if len(step) <= 80 else f"{step[:77]}...")
        return self

    def describe(self, root: str) -> str:
        """Return the full sentence, such as `result.lines[3] contains itself`."""
        steps = self._steps
        if len(steps) > 2 * _STEPS_SHOWN:
            steps = [*steps[:_STEPS_SHOWN], "...", *steps[-_STEPS_SHOWN:]]
        return f"{root}{''.join(steps)} {self.args[0]}"


class MissingClass(Problem):
    """This process has not loaded a recorded class. Another process may be able to read it."""


class NotRebuilt(Problem):
    """The code of a class has raised an error while an instance was being rebuilt."""
