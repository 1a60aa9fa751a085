"""`service.stuck()`: the work that is making no progress, with the cause and the next step.

The rows are the same as in `unanimity stuck` and the console.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from typing import TYPE_CHECKING

from ..._base.module_names import keep_module_name
from ..._runtime.bridge import in_thread
from ..._views.model import Table, View
from ..._views.viewed import Printed

if TYPE_CHECKING:
    from ..._governance.service import AuditedService
    from .stuck import Stuck

_HEADERS = ("kind", "coordination", "store", "since", "why", "next step")


class StuckWork(list["Stuck"], Printed):
    """Coordinations and steps that are making no progress, most severe cause first.

    In each item, `why` gives the cause, and `next_step` says what to do. If you print the list, it
    is shown as a table.

    Examples:
        >>> service = memory_service(["stock"])
        >>> stuck = await service.stuck()
        >>> len(stuck)
        0
    """

    def __init__(self, found: Iterable[Stuck] = ()) -> None:
        """Store the items in the given order."""
        super().__init__(found)

    def _view(self) -> View:
        rows = [
            (one.kind, one.coordination_id, one.store, one.since, one.why, one.next_step)
            for one in self
        ]
        return View("", list(self), (Table("", _HEADERS, rows, "nothing is stuck"),))


async def find_stuck(service: AuditedService, after_seconds: float) -> StuckWork:
    """Find the stuck work in a service's journal, using a worker thread."""
    from .handler import source_of

    deployment = source_of(service, asyncio.get_running_loop())
    return StuckWork((await in_thread(lambda: deployment.open_work(after_seconds))).stuck)


keep_module_name(__name__)
