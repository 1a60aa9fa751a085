"""A progress bar, shown only on a terminal or in a notebook.

Invariant: on a terminal it writes only to stderr, so that stdout contains only the result.
"""

from __future__ import annotations

import shutil
import sys
import time


def is_in_notebook() -> bool:
    """Whether this process is a notebook's kernel, which has always imported IPython already."""
    shell = sys.modules.get("IPython")
    return shell is not None and hasattr(shell.get_ipython(), "kernel")


class Progress:
    """A progress bar that counts up to a total and redraws at most twenty times per second."""

    def __init__(self, label: str, total: int) -> None:
        """Draw the empty bar."""
        self._label = label
        self._total = total
        self._done = 0
        self._drawn_at = 0.0
        # A notebook shows stderr as an error.
        self._stream = sys.stdout if is_in_notebook() else sys.stderr
        self._shows = is_in_notebook() or sys.stderr.isatty()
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
            print(file=self._stream)

    def _draw(self) -> None:
        if not self._shows:
            return
        self._drawn_at = time.monotonic()
        width = max(10, min(40, shutil.get_terminal_size().columns - len(self._label) - 20))
        filled = min(width, width * self._done // max(1, self._total))
        bar = "█" * filled + "░" * (width - filled)
        line = f"\r{self._label} {bar} {self._done}/{self._total}"
        print(line, end="", file=self._stream, flush=True)
