"""Rejects the new requests that would change a Redis server without an append-only file.

If that server's process ends, it loses acknowledged commits, while the other stores keep theirs.
Invariant: work that the journal already has is never rejected.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from time import monotonic, time
from typing import TYPE_CHECKING, Any

from ..._exceptions import StoreError
from ..._types import CoordinationRequest, CoordinationResult
from ..adapters import is_native_store
from ..older.closed_stores import Closure, refusal_if_new

if TYPE_CHECKING:
    from ...stores import RedisStore
    from ..service import ServiceCore

_RECHECK_SECONDS = 1.0


class DurabilityCheck:
    """Checks the server of one store, for a service that has started."""

    def __init__(self, name: str, store: RedisStore) -> None:
        """Runs and sagas that began before now may still change the store."""
        self.store, self._is_native = store, is_native_store(store)
        self.closure = Closure(
            [name],
            time(),
            f"the store '{name}' accepts no new changes, because its Redis server has "
            "`appendonly no`: a crash would lose committed changes there, but not in the other "
            "stores. Set `appendonly yes` and `appendfsync always` on the server, or pass "
            "may_lose_data=True to RedisStore if its data may be lost",
        )
        self._is_corrected, self._recheck_at = False, 0.0

    async def fails(self) -> bool:
        """Whether the server is known to have no append-only file."""
        # If the server cannot be asked, the request itself reports that.
        with suppress(StoreError):
            # This call blocks only for a store that the engine does not open itself.
            ask = self.store._native.durability
            found = ask() if self._is_native else await asyncio.to_thread(ask)
            if found is not None and found[0] == "snapshots":
                return not await self._has_been_corrected()
        self._is_corrected = False
        return False

    async def _has_been_corrected(self) -> bool:
        """Ask on a new connection, because a connection reads the settings only once."""
        if not self._is_corrected and monotonic() >= self._recheck_at:
            self._recheck_at = monotonic() + _RECHECK_SECONDS
            probe = self.store._make_native()
            try:
                with suppress(StoreError):
                    found = await asyncio.to_thread(probe.durability)
                    self._is_corrected = found is not None and found[0] != "snapshots"
            finally:
                probe.close()
        return self._is_corrected


def durability_checks(stores: Mapping[str, Any]) -> list[DurabilityCheck]:
    """Return a check for each Redis store whose data must not be lost."""
    from ...stores import RedisStore

    return [
        DurabilityCheck(name, store)
        for name, store in stores.items()
        if issubclass(type(store), RedisStore) and not store._accepts_loss
    ]


def forget_settings(stores: Mapping[str, Any]) -> None:
    """Give each Redis store a new connection, so that the next start sees corrected settings."""
    from ...stores import RedisStore

    for store in stores.values():
        if issubclass(type(store), RedisStore):
            store._native = store._make_native()


async def refusal_of_loss(
    service: ServiceCore, checks: list[DurabilityCheck], request: CoordinationRequest
) -> CoordinationResult | None:
    """Return the result of a request that must not begin."""
    closures = [it.closure for it in checks if await it.fails()]
    return await refusal_if_new(service, closures, request, None) if closures else None
