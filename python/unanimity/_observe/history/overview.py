"""A service's overview, and `watch()`, which is live in a notebook.

In a notebook, a display handle replaces the previous output, without scripts. Elsewhere, the first
and last states are printed. Invariants: at most one query runs at a time; a cancelled watch raises
CancelledError and leaves its last output in place.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from time import monotonic
from typing import TYPE_CHECKING, Any, TypeVar

from ..._base.formatting import count_of
from ..._base.module_names import keep_module_name
from ..._views.model import View
from ..._views.progress import is_in_notebook
from ..._views.viewed import Printed, Viewed
from .views import overview_view

if TYPE_CHECKING:
    from .records import CoordinationRecord, History

_Shown = TypeVar("_Shown", bound=Viewed)


class Overview(Printed):
    """A summary of the coordinations in the journal.

    `states` maps each state to the number of coordinations in it. `active` lists the ids of the
    coordinations that are running in this process, and `latest` lists the most recent coordinations
    of all processes.

    If the journal is in PostgreSQL, an overview omits the values of large coordinations. The
    first use of their `operations`, `metadata` or `steps` blocks to read them, and raises
    `InvalidRequest` if the coordination has been removed. `history()` always reads the values.

    Examples:
        >>> service = memory_service(["stock"])
        >>> async with service.transaction(coordination_id="lamp-1") as tx:
        ...     tx.on("stock").put("lamp", 2)
        'lamp-1:0'
        >>> (await service.overview()).states
        {'committed': 1}
    """

    def __init__(self, status: dict[str, Any], active: list[str], latest: History) -> None:
        """Build the overview from the journal's status and the service's active ids."""
        self.journal: str = status["location"]
        """The location of the journal."""
        self.states: dict[str, int] = {k: int(v) for k, v in sorted(status["states"].items()) if v}
        """The number of coordinations in each state, among those still in the journal."""
        self.active = active
        """The ids of the coordinations in progress in this process."""
        self.latest = latest
        """The latest coordinations across all processes."""

    def _view(self) -> View:
        return overview_view(self)

    def __repr__(self) -> str:
        states = ", ".join(f"{count} {state}" for state, count in self.states.items())
        return f"Overview({count_of(len(self.active), 'coordination')} in progress; {states})"


class _Notebook:
    """A notebook output that is updated in place."""

    def __init__(self, display: Callable[..., Any]) -> None:
        self._display = display
        self._handle: Any = None
        self._shown = ""

    def show(self, view: Viewed) -> None:
        html = view.to_html()
        if self._handle is None:
            self._handle = self._display(view, display_id=True)
        elif html != self._shown:
            self._handle.update(view)
        self._shown = html

    def end(self) -> None:
        """Leave the last output in place."""


class _Lines:
    """Output to a terminal or a file, which shows only the first and last views."""

    def __init__(self) -> None:
        self._first: str | None = None
        self._last = ""

    def show(self, view: Viewed) -> None:
        text = view.to_text()
        if self._first is None:
            self._first = text
            print(text, flush=True)
        self._last = text

    def end(self) -> None:
        if self._last != (self._first or ""):
            print("\n" + self._last, flush=True)


def _screen() -> _Notebook | _Lines:
    if not is_in_notebook():
        return _Lines()
    from IPython.display import display

    return _Notebook(display)


async def watch_one(
    describe: Callable[[], Awaitable[CoordinationRecord | None]],
    interval_seconds: float,
    timeout: float | None,
) -> CoordinationRecord | None:
    """Show a coordination until it finishes."""
    return await _watch(
        describe, lambda record: record.completed_at is not None, interval_seconds, timeout
    )


async def watch_all(
    fetch: Callable[[], Awaitable[Overview]], interval_seconds: float, timeout: float | None
) -> Overview | None:
    """Show the overview until the timeout expires or the caller interrupts."""
    return await _watch(fetch, lambda overview: False, interval_seconds, timeout)


async def _watch(
    fetch: Callable[[], Awaitable[_Shown | None]],
    has_ended: Callable[[_Shown], bool],
    interval_seconds: float,
    timeout: float | None,
) -> _Shown | None:
    screen = _screen()
    end_at = None if timeout is None else monotonic() + timeout
    try:
        while True:
            view = await fetch()
            if view is None:
                return None
            screen.show(view)
            wait = (
                interval_seconds if end_at is None else min(interval_seconds, end_at - monotonic())
            )
            if has_ended(view) or wait <= 0:
                return view
            await asyncio.sleep(wait)
    finally:
        screen.end()


keep_module_name(__name__)
