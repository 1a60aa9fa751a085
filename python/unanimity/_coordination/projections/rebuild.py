"""Changes the position of a projection for an operator.

Invariants: no process delivers an event to a store while it is being cleared; until `clear` has
returned, the journal says that the projection is stopped; one such change runs at a time.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from hashlib import sha256
from inspect import isawaitable
from typing import TYPE_CHECKING, Any

from ..._engine import Streams
from ..._exceptions import InvalidRequest, InvalidUse
from ..._runtime.attempt import is_in_projection
from ..._runtime.bridge import in_step_thread
from ..._runtime.cleanup import run_to_completion
from ..._stores import is_async, own_method
from ..._views.progress import Progress
from .sql import SqlProjection, SqlProjector

if TYPE_CHECKING:
    from ..._observe.history.streams import ProjectionRecord
    from ..service import ServiceCore
    from ..service_locks import ServiceLock

_POLL_SECONDS = 0.02
# A stopped projection is parked before its first event.
_STOPPED = 0


async def rebuild(service: ServiceCore, name: str, clear: Any) -> int:
    """Stop, clear, rewind and replay. `clear` is `...` if the caller has not passed it."""
    if not (clear is ... or clear is None or callable(clear)):
        raise TypeError(f"clear must be a function or None, got {type(clear).__name__}")
    if is_in_projection():
        raise InvalidUse("apply_event cannot rebuild a projection, because that would wait for it")
    async with _lock(service, name):
        before = await _record_of(service, name)
        if clear is ... and not await _is_empty(service, name):
            raise _needs_clear(name)
        await service._call_coordinator(Streams.stop_projection, name)
        async for record in _records(service, name):
            if record.parked_at_position == _STOPPED:
                break
        if clear is ... and not await _is_empty(service, name):
            # An event has arrived in the meantime.
            if before is not None and before.parked_at_position != _STOPPED:
                await service._call_coordinator(Streams.restart_projection, name, before.position)
            raise _needs_clear(name)
        if callable(clear):
            await _call(clear)
        through: int = await service._call_coordinator(Streams.last_position)
        await service._call_coordinator(Streams.restart_projection, name, 0)
    await _await_replay(service, name, through)
    return through


async def mark_applied(service: ServiceCore, name: str, position: int) -> bool:
    """Continue after the event at which a projection is parked."""
    if name not in service.stores:
        # Only the store can tell whether it keeps a position of its own.
        raise _cannot_project(name, "mark its event in a service that has this store")
    async with _lock(service, name):
        record = await _record_of(service, name)
        if record is None or record.parked_at_position != position or position == _STOPPED:
            return False
        if isinstance(store := service.stores.get(name), SqlProjection):
            await SqlProjector(store, service, name).skip(position)
        await service._call_coordinator(Streams.restart_projection, name, position)
        return True


def _lock(service: ServiceCore, name: str) -> ServiceLock:
    # A store's name may have a slash, or use up the length of a lock's name.
    return service.lock(f"unanimity.rebuild.{sha256(name.encode()).hexdigest()[:32]}")


async def _call(function: Callable[[], Any]) -> Any:
    if is_async(function):
        return await function()
    # A thread cannot be cancelled, and must not outlast the lock.
    result = await run_to_completion(in_step_thread(function))
    return await result if isawaitable(result) else result


async def _is_empty(service: ServiceCore, name: str) -> bool:
    read = own_method(service.stores.get(name), "projected_position")
    return read is not None and not await _call(read)


def _needs_clear(name: str) -> InvalidRequest:
    return InvalidRequest(
        f"rebuild_projection({name!r}) needs the argument clear, because the store may have data",
        hint=(
            "pass a function without arguments that deletes the store's data and its saved "
            "position, or clear=None if a replay overwrites that data"
        ),
    )


async def _record_of(service: ServiceCore, name: str) -> ProjectionRecord | None:
    return next((it for it in await service.projections() if it.store_name == name), None)


async def _records(service: ServiceCore, name: str) -> AsyncIterator[ProjectionRecord]:
    """Yield the state of a projection, which another process may be running, again and again."""
    while (record := await _record_of(service, name)) is not None:
        yield record
        await asyncio.sleep(_POLL_SECONDS)
    raise _cannot_project(name, "its row in the journal no longer exists")


async def _await_replay(service: ServiceCore, name: str, through: int) -> None:
    progress = Progress(f"rebuilding {name}", through)
    try:
        async for record in _records(service, name):
            progress.step_to(min(record.position, through))
            if record.position >= through:
                return
            if record.parked_at_position == _STOPPED:
                raise _cannot_project(name, "another rebuild has replaced this one")
            if record.parked_at_position is not None:
                raise _cannot_project(
                    name,
                    f"it is parked at event {record.parked_at_position}: {record.error_message}; "
                    f"fix the cause, then redrive 'projection:{name}' to resume from there",
                )
    finally:
        progress.end()


def _cannot_project(name: str, reason: str) -> InvalidRequest:
    message = f"cannot project events to store '{name}': {reason}"
    return InvalidRequest(message, code="request.cannot_project", store=name)
