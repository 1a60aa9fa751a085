"""Reads the journal's coordinations page by page."""

from __future__ import annotations

from collections.abc import AsyncIterator
from datetime import datetime
from typing import TYPE_CHECKING, Any

from ..._coordination.internals import Internals
from ..._observe.history.records import history_filter

if TYPE_CHECKING:
    from ..._coordination.service import ServiceCore


_RECORDS_PER_PAGE = 200


async def records_of(service: ServiceCore, *, since: datetime) -> AsyncIterator[dict[str, Any]]:
    """Yield the coordinations that began at or after a time, newest first."""
    chosen = history_filter(None, None, None, since, _RECORDS_PER_PAGE)
    seen: set[str] = set()
    while True:
        page = await Internals(service).history_rows(chosen)
        new = [record for record in page if record["coordination_id"] not in seen]
        for record in new:
            yield record
        if len(page) < chosen["limit"]:
            return
        if new:
            # Pages can overlap, because several coordinations may start in the same microsecond.
            seen = {record["coordination_id"] for record in page}
            chosen["until"] = page[-1]["created_at"]
        else:
            chosen["limit"] *= 2
