"""A progress bar, shown only on a terminal.

Invariant: it writes only to stderr, so that stdout contains only the result.
"""

from __future__ import annotations

import shutil
import sys
import time


class Progress:
    """A progress bar that counts up to a total and redraws at most twenty times per second."""

    def __init__(self, label: str, total: int) -> None:
        """Draw the empty bar."""
        self._label = label
        self._total = total
        self._done = 0
        self._drawn_at = 0.0
        self._shows = sys.stderr.isatty()
        self._draw()

    def step(self, count: int = 1) -> None:
        """Advance the bar by `count`."""
        self._done += count
        if self._shows and time.monotonic() - self._drawn_at > 0.05:
            self._draw()

    def step_to(self, done: int) -> None:
        """Advance the bar to `done`."""
        self.step(done - self._done)

    def end(self) -> None:
        """Draw the bar one last time and end the line."""
        self._draw()
        if self._shows:
            print(file=sys.stderr)

    def _draw(self) -> None:
        if not self._shows:
            return
        self._drawn_at = time.monotonic()
        width = max(10, min(40, shutil.get_terminal_size().columns - len(self._label) - 20))
        filled = min(width, width * self._done // max(1, self._total))
        bar = "█" * filled + "░" * (width - filled)
        line = f"\r{self._label} {bar} {self._done}/{self._total}"
        print(line, end="", file=sys.stderr, flush=True)
