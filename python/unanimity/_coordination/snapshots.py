"""Consistent snapshots of several stores: a transaction is visible in all of them or in none.

Each store takes its own snapshot. The snapshots are consistent if no commit was delivered to these
stores between the first and the last one, which is checked as for any consistent read. Under
constant writes that may never happen, so the stores are then locked for the few milliseconds that
the snapshots take.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from types import TracebackType
from typing import TYPE_CHECKING, Any

from .._exceptions import InvalidRequest
from .._stores.names import name_in
from .._stores.sql.row_reads import RowSnapshot

if TYPE_CHECKING:
    from .service import ServiceCore


class Snapshots:
    """A consistent snapshot of several stores. Created by `CoordinationService.snapshots`."""

    def __init__(self, service: ServiceCore, stores: Iterable[Any], timeout_seconds: float) -> None:
        """Validate the stores. Nothing is opened until the block is entered."""
        self._service, self._timeout = service, timeout_seconds
        self._names = [name_in(service.stores, store) for store in stores] or list(service.stores)
        for name in self._names:
            if not hasattr(service.stores[name], "_snapshot"):
                raise InvalidRequest(
                    f"the store '{name}' does not support snapshots; only SqliteStore, "
                    "PostgresStore and MySqlStore do. Read other stores with "
                    "service.read(function, keys=...)"
                )
        self._open: dict[str, RowSnapshot] = {}

    def __getitem__(self, store: Any) -> RowSnapshot:
        name = name_in(self._service.stores, store)
        if name not in self._open:
            known = ", ".join(repr(name) for name in self._open) or "none outside the block"
            raise InvalidRequest(
                f"there is no snapshot of the store '{name}'; available snapshots: {known}"
            )
        return self._open[name]

    async def __aenter__(self) -> Snapshots:
        # Imported here to avoid a circular import.
        from .consistent_reads import Reading

        # One snapshot cannot be torn. It is only repeated to include a commit that is under way.
        is_single = len(set(self._names)) == 1
        reading = Reading(self._service, self._timeout, tries_without_locks=1 + is_single)
        is_final = False
        keys = dict.fromkeys(self._names)
        try:
            await self._service.start()
            stores = self._service.stores
            self._open = {name: stores[name]._snapshot() for name in self._names}
            while True:
                await reading.begin()
                taking = [snapshot._take() for snapshot in self._open.values()]
                for error in await asyncio.gather(*taking, return_exceptions=True):
                    if error is not None:
                        raise error
                if is_final or await reading.is_whole(keys):
                    return self
                is_final = is_single
        except BaseException:
            self._close()
            raise
        finally:
            reading.end()

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._close()

    def _close(self) -> None:
        for snapshot in self._open.values():
            snapshot._close()
        self._open = {}
