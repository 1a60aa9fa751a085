"""Finds the run that does the work of a debounced run.

Each run of a burst joins the next one. Invariant: the callers in a process share their walk along
that chain, so each link is read once, however many of them wait.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Mapping
from functools import partial
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from .runtime import Workflows

__all__ = ["Bursts"]

_REMEMBERED_MAX = 10_000
# The id of a joined run and its start time, because retention frees an id for another run.
_Link = tuple[str, int]


class Bursts:
    """The last run of the burst of each joined run that was recently awaited."""

    def __init__(self, workflows: Workflows) -> None:
        """Start without any."""
        self._workflows = workflows
        self._walks: dict[_Link, asyncio.Task[str]] = {}
        self._ends: OrderedDict[_Link, str] = OrderedDict()

    async def last_run(self, joined: Mapping[str, Any]) -> str:
        """Wait for the last run to finish, and return its id. Takes the row of a joined run."""
        link = joined["id"], joined["started_at"]
        if link in self._ends:
            return self._ends[link]
        if link not in self._walks:
            self._walks[link] = asyncio.create_task(self._walk(joined["joined"]))
            self._walks[link].add_done_callback(partial(self._walked, link))
        return await asyncio.shield(self._walks[link])

    async def _walk(self, run_id: str) -> str:
        await self._workflows.returned_by(run_id, None)
        record = await self._workflows.internals.describe(run_id)
        row = None if record is None else record._run
        return await self.last_run(row) if row and row["joined"] else run_id

    def _walked(self, link: _Link, walk: asyncio.Task[str]) -> None:
        del self._walks[link]
        # The callers that are still waiting get the error, and later ones try again.
        if not walk.cancelled() and walk.exception() is None:
            self._ends[link] = walk.result()
            if len(self._ends) > _REMEMBERED_MAX:
                self._ends.popitem(last=False)
