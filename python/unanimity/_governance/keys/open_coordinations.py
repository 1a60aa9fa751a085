"""Waits for open coordinations, so that their changes are not mistaken for differences."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from time import monotonic
from typing import TYPE_CHECKING, Any

from ..._coordination.internals import Internals
from ..._observe.history.records import ALL, history_filter

if TYPE_CHECKING:
    from ..._coordination.service import ServiceCore

_POLL_SECONDS = 0.05


class OpenCoordinations:
    """The open coordinations on some stores, across all processes that share the journal."""

    def __init__(self, service: ServiceCore, stores: Iterable[str], patience: float) -> None:
        """Wait at most `patience` seconds for each coordination."""
        self._service = service
        self._stores = set(stores)
        self._timeout_seconds = patience
        self.stuck: set[str] = set()
        """The ids of the coordinations that stayed open longer than that."""

    async def wait(self) -> None:
        """Wait for the coordinations that are open now, except those already in `stuck`."""
        open_now = await self._open_ids()
        waited_for = open_now - self.stuck
        deadline = monotonic() + self._timeout_seconds
        while waited_for and monotonic() < deadline:
            await asyncio.sleep(_POLL_SECONDS)
            waited_for &= await self._open_ids()
        self.stuck = (self.stuck & open_now) | waited_for

    async def all_ids(self) -> set[str]:
        """Return the ids of all open coordinations, including those on other stores."""
        return {row["coordination_id"] for row in await self._open_rows()}

    async def _open_rows(self) -> list[dict[str, Any]]:
        chosen = history_filter(None, None, None, None, ALL, only_open=True, outline=True)
        return await Internals(self._service).history_rows(chosen)

    async def _open_ids(self) -> set[str]:
        known = self._service.active_coordinations
        # This process's coordinations may not be in the journal yet.
        stores = {
            # If the caller was cancelled, the coordination's stores are unknown, so include it.
            id: known[id].participating_stores if id in known else None
            for id in await self._service.list_active_coordinations()
        }
        for row in await self._open_rows():
            stores[row["coordination_id"]] = row["participating_stores"]
        return {id for id, it in stores.items() if it is None or not self._stores.isdisjoint(it)}
