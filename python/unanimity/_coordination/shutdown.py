"""The shutdown of a service, which has one order and one deadline.

1. Drain: reject new work, and let running work continue until the deadline.
2. Stop: start nothing, cancel the attempts, and hand over all work that has none. Queries are
   cancelled at the deadline, unless another service uses their store.
3. Once the last attempt has ended, close the journal, and release the locks and native stores.
4. Close the components that the service has built, and the stores that no other service uses.

An attempt that outlasts the deadline postpones stages 3 and 4, but not the return of `close()`.
"""

from __future__ import annotations

import asyncio
import warnings
from collections.abc import Callable
from contextlib import AsyncExitStack, suppress
from contextvars import Context, ContextVar
from enum import IntEnum
from typing import TYPE_CHECKING, Any

from .._base.log import logger
from .._base.timeouts import with_timeout
from .._exceptions import ServiceClosed
from .._runtime import bridge
from .._runtime.cleanup import run_later, run_to_completion
from .._runtime.threads import NoThread
from .._stores import PythonStore, is_async, own_method
from .._stores.leases import leased_by_others, release_leases
from .._stores.names import _unwrapped
from .._stores.sql.queries import end_queries
from .._stores.sql.row_reads import ReadsRows
from .adapters import store_for_engine

if TYPE_CHECKING:
    from .._engine import Coordinator
    from .service import ServiceCore

_LOG = logger("unanimity")
# How long `close` waits for cancelled attempts after the deadline.
_CLEANUP_SECONDS = 1.0
# How long the bus has for the last events, even after the deadline.
_EVENTS_SECONDS = 1.0
# How long `close` waits for a bus that accepts nothing.
_STALLED_BUS_SECONDS = 10.0
# The timeout for closing one store.
_CLOSE_TIMEOUT_SECONDS = 30.0
# The shutdowns that are waiting for the current task to close a store.
_WAITING: ContextVar[tuple[Shutdown, ...]] = ContextVar("unanimity_shutdowns", default=())


class ServiceState(IntEnum):
    """The states of a service, in order. A failed start returns it to `NEW`."""

    NEW, STARTING, RUNNING, DRAINING, CLOSED = range(5)


class Shutdown:
    """The progress of one service's shutdown. Each future completes with a stage."""

    def __init__(self, loop: asyncio.AbstractEventLoop, seconds: float) -> None:
        """Prepare a shutdown that drains for this long."""
        self._loop, self._seconds = loop, seconds
        self._deadline = 0.0
        self._coordinator: Coordinator | None = None
        self._task: asyncio.Future[None] | None = None
        self._hurried, self._stopped, self._attempts_ended, self._journal_closed = (
            loop.create_future() for _ in range(4)
        )
        self.was_cut_short = False
        """Whether attempts were still running at the deadline."""

    @property
    def state(self) -> ServiceState:
        """The service is draining for as long as it has its journal."""
        return ServiceState.CLOSED if self._journal_closed.done() else ServiceState.DRAINING

    async def close(self, service: ServiceCore) -> None:
        """Begin the shutdown or join it. A cancellation moves the deadline to now."""
        if self._loop is not asyncio.get_running_loop():
            return
        if self._task is None:
            self._task = asyncio.ensure_future(self._run(service))
        elif self._task.done() or self in _WAITING.get():
            return
        await run_to_completion(self._task, self._hurry)

    def abandon(self, service: ServiceCore) -> None:
        """Shut down a service that is being garbage collected, from any thread.

        Python stores stay open, because the program cannot know when this happens.
        """
        assert service._coordinator is not None, "the service has been started"
        service._coordinator.cancel_start()
        _close_observers(service)
        if not service._has_failed_start():
            # There is no engine yet if the start has not come that far.
            with suppress(ServiceClosed):
                self._drain(service, needs_loop=bool(service._attempts.running))
            _warn_of_unclosed(service)

    async def wait_for_journal(self) -> asyncio.Future[None] | None:
        """Wait until the journal is closed. If an attempt postpones that, return its future."""
        closed, task = self._journal_closed, self._task
        if task is None or self._loop is not asyncio.get_running_loop():
            return None
        await asyncio.wait([closed, task], return_when=asyncio.FIRST_COMPLETED)
        return None if closed.done() else closed

    def _hurry(self) -> None:
        if not self._hurried.done():
            self._hurried.set_result(None)
        if self._coordinator is not None:
            self._coordinator.stop()

    def _drain(self, service: ServiceCore, *, needs_loop: bool = True) -> None:
        """Run stages 1 to 3. They are callbacks, which no cancellation of tasks can skip."""
        coordinator, attempts = service._coordinator, service._attempts
        assert coordinator is not None, "the service has been started"

        def close_journal() -> None:
            self._attempts_ended.set_result(None)
            if needs_loop:
                coordinator.close(self._journal_closed)

        if service._workflows is not None:
            service._workflows.stop()
        self._stopped.add_done_callback(lambda _: attempts.stop(close_journal), context=Context())
        seconds = 0 if self._hurried.done() else self._seconds
        coordinator.drain(self._stopped, seconds, not needs_loop)
        self._coordinator = coordinator

    async def _run(self, service: ServiceCore) -> None:
        try:
            if service._started is not None and service._coordinator is not None:
                service._coordinator.cancel_start()
                await asyncio.wait([service._started])
                if not service._has_failed_start():
                    self._deadline = self._loop.time() + self._seconds
                    self._drain(service)
                    await asyncio.wait(
                        [self._attempts_ended, self._hurried],
                        timeout=self._seconds,
                        return_when=asyncio.FIRST_COMPLETED,
                    )
        finally:
            await run_to_completion(self._finish(service))

    async def _finish(self, service: ServiceCore) -> None:
        if self._coordinator is None:
            self._journal_closed.set_result(None)
        elif not self._attempts_ended.done():
            self.was_cut_short = bool(service._attempts.running)
            self._hurry()
            await asyncio.wait([self._stopped])
            await asyncio.wait([self._attempts_ended], timeout=_CLEANUP_SECONDS)
        if self._coordinator is not None:
            await self._end_queries(service)
        if self._coordinator is None or self._attempts_ended.done():
            return await self._release(service)
        self.was_cut_short = True
        if service._journal_location() is not None:
            _LOG.warning(
                "the service has a call that is still running and cannot be cancelled; no other "
                "process takes over its work until it ends or this process exits"
            )
        run_later(self._release(service))

    async def _end_queries(self, service: ServiceCore) -> None:
        in_use = leased_by_others(service)
        own = (_unwrapped(it) for it in service.stores.values() if id(it) not in in_use)
        await end_queries(
            (it._queries for it in own if isinstance(it, ReadsRows)),
            lambda: not self._hurried.done() and self._loop.time() < self._deadline,
        )

    async def _release(self, service: ServiceCore) -> None:
        _WAITING.set((*_WAITING.get(), self))
        async with AsyncExitStack() as stack:
            stack.callback(_close_observers, service)
            # If the loop ends first, the stores stay open, because a thread is still using them.
            await asyncio.wait([self._journal_closed])
            stack.push_async_callback(_close_stores, service)
            for part in (service._collector_calls, *service._owned_parts, service._workflows):
                if part is not None:
                    stack.push_async_callback(part.close)
            stack.push_async_callback(self._publish_events, service)
            self._journal_closed.result()

    async def _publish_events(self, service: ServiceCore) -> None:
        """Wait for the bus to accept the remaining events, and drop those that it does not."""
        coordinator, publisher = self._coordinator, service._publisher
        if coordinator is None or publisher is None:
            return
        began = self._loop.time()
        publisher.resume()
        try:
            while coordinator.events_in_flight():
                now = self._loop.time()
                is_late = self._hurried.done() or now >= self._deadline
                if is_late and now >= began + _EVENTS_SECONDS:
                    return
                if min(now - began, publisher.stalled_seconds()) >= _STALLED_BUS_SECONDS:
                    return
                await asyncio.sleep(0.005)
        finally:
            publisher.close()


def _close_observers(service: ServiceCore) -> None:
    for observer in (service._tracing, service._engine_metrics, service._endpoint):
        if observer is not None:
            observer.close()


def _warn_of_unclosed(service: ServiceCore) -> None:
    """Emit a ResourceWarning, as Python does for an unclosed file."""
    warnings.warn(
        f"a service with {', '.join(map(repr, service.stores)) or 'no stores'} was never closed; "
        "use `async with`, or call close(), which also waits for running coordinations",
        ResourceWarning,
        stacklevel=4,
        source=service,
    )


async def _close_stores(service: ServiceCore) -> None:
    """Release the leases, and close the Python stores that have none left."""
    in_use = release_leases(service)
    unused = {id(it): (name, it) for name, it in service.stores.items() if id(it) not in in_use}
    await asyncio.gather(*(_close_store(*named) for named in unused.values()))
    if service._loop is not None and id(service._loop) not in in_use:
        bridge.end_idle_threads()


async def _close_store(name: str, store: object) -> None:
    close = own_method(store, "close")
    if close is None or not isinstance(store_for_engine(name, store), PythonStore):
        return
    try:
        ended = close() if is_async(close) else _close_in_thread(close)
        await with_timeout(ended, _CLOSE_TIMEOUT_SECONDS)
    except Exception as error:
        message = "store '%s': close() raised %s: %s"
        extra = {"store": name, "coordination_id": None, "code": None}
        _LOG.error(message, name, type(error).__name__, error, exc_info=error, extra=extra)


async def _close_in_thread(close: Callable[[], Any]) -> None:
    try:
        await bridge.in_thread(close)
    except NoThread:
        close()
