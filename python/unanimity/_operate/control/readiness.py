"""Decides whether a service is ready, for `/ready` and for `service.ready()`."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING

from ..._base.log import logger
from ..._coordination.internals import Internals
from ..._exceptions import ServiceClosed
from ..._runtime.threads import Threads

if TYPE_CHECKING:
    from ..._governance.service import AuditedService
    from ..._observe.health import Problem


_logger = logger("unanimity.control")

# Kubernetes' default probe timeout is one second.
_START_SECONDS = 0.8


def warnings_of(service: AuditedService | None) -> list[Problem]:
    """List the unavailable dependencies of a service that is ready nevertheless."""
    if service is None or (started := Internals(service).started) is None:
        return []
    health = Internals(service).health
    with suppress(ServiceClosed, RuntimeError):
        started.get_loop().call_soon_threadsafe(health.refresh)
        return [it for it in health.problems() if not it.prevents_work]
    return []


def problems_of(service: AuditedService | None) -> list[str]:
    """List the reasons why a service is not ready. This may block briefly."""
    if service is None or Internals(service).is_closed:
        return ["the service is closed or closing"]
    started, coordinator = Internals(service).started, Internals(service).coordinator
    if started is None or coordinator is None:
        return [
            ("the service has not started: it is waiting for its cluster, or has not been used yet")
        ]
    if not started.done():
        return ["the service is opening its journal and its stores"]
    if started.cancelled() or started.exception() is not None:
        return [f"the service could not start: {started.exception()}"]
    return [str(it) for it in Internals(service).health.problems() if it.prevents_work]


class Readiness:
    """The state behind `service.ready()`."""

    def __init__(self) -> None:
        """Start without a known problem."""
        self._starting: asyncio.Task[None] | None = None
        self._problems: list[str] = []
        self._warnings: list[Problem] = []

    def _log(self, warnings: list[Problem]) -> None:
        if warnings and not self._warnings:
            _logger.warning("the service is ready, but %s", "; ".join(map(str, warnings)))
        self._warnings = warnings

    async def check(self, service: AuditedService) -> bool:
        """Start the service if necessary, and return whether it is ready. Logs new problems."""
        error = None
        if not Internals(service).is_closed:
            if self._starting is None or self._starting.done():
                self._starting = asyncio.ensure_future(service.start())
                self._starting.add_done_callback(lambda it: it.cancelled() or it.exception())
            done, _ = await asyncio.wait([self._starting], timeout=_START_SECONDS)
            error = next((it.exception() for it in done if not it.cancelled()), None)
        if error is None:
            # The application may be using all threads of the default executor.
            threads = Threads(1, "unanimity-ready")
            try:
                problems = await asyncio.wrap_future(threads.submit(problems_of, service))
                if not problems:
                    self._log(await asyncio.wrap_future(threads.submit(warnings_of, service)))
            finally:
                threads.shutdown(wait=False)
        else:
            problems = [f"the service could not start: {error}"]
        if problems and problems != self._problems:
            _logger.warning("the service is not ready: %s", "; ".join(problems))
        self._problems = problems
        return not problems
