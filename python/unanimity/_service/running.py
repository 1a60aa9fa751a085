"""Runs a service for the lifetime of a server or a worker, which must outlast an outage."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator

from .._base.contexts import asynccontextmanager
from .._base.journal_address import is_postgres_journal
from .._base.log import logger
from .._coordination.internals import Internals
from .._exceptions import JournalError, StoreError
from . import CoordinationService

_LOG = logger("unanimity")
# The delay between attempts to start.
_PAUSE_SECONDS = 1.0
# The error codes of a journal whose server is unreachable.
_OUTAGE_CODES = ("journal.open", "journal.unavailable")


@asynccontextmanager
async def running(service: CoordinationService, drain_seconds: float | None) -> AsyncIterator[None]:
    """Start the service, in the background if a server is unavailable, and close it on exit."""
    starting = await start_patiently(service)
    try:
        yield
    finally:
        if starting is not None:
            # Cancel the task without awaiting it, so that a cancellation here cannot skip closing
            # the service.
            starting.cancel()
        await service.close(drain_seconds)


async def start_patiently(service: CoordinationService) -> asyncio.Task[None] | None:
    """Start the service. If a server is unavailable, return the task that keeps trying."""
    Internals(service).allow_late_stores()
    try:
        await service.start()
    except (StoreError, JournalError) as error:
        is_outage = error.code in _OUTAGE_CODES and is_postgres_journal(Internals(service).journal)
        if not (is_outage or isinstance(error, StoreError)):
            raise
        _LOG.error("the service failed to start and will keep retrying: %s", error)
        return asyncio.create_task(_start_later(service))
    return None


async def _start_later(service: CoordinationService) -> None:
    """Start the service once its servers are back, so that it also recovers coordinations."""
    while not Internals(service).is_closed:
        with contextlib.suppress(StoreError, JournalError):
            return await service.start()
        await asyncio.sleep(_PAUSE_SECONDS)
