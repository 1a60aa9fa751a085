"""Decides whether a service is ready, for `/ready` and for `service.ready()`."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from ..._base.log import logger
from ..._coordination.internals import Internals
from ..._runtime.threads import Threads

if TYPE_CHECKING:
    from ... import _engine
    from ..._governance.service import AuditedService


_logger = logger("unanimity.control")

# Kubernetes' default probe timeout is one second.
_START_SECONDS = 0.8

# The problem indicated by each engine gauge when its value is 0.
_PROBLEMS = {
    "coordination_engine_running": "the engine has stopped; see the log for the cause",
    "coordination_raft_has_quorum": "a majority of the cluster is not reachable",
}


def problems_in(samples: list[_engine._Sample]) -> list[str]:
    """List the problems that the engine's gauges report."""
    return [_PROBLEMS[name] for name, _, value in samples if name in _PROBLEMS and value == 0]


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
    # Each of these calls makes the engine probe the journal or the stores.
    found = problems_in(coordinator.numbers())
    if (why := coordinator.journal_trouble()) is not None:
        found.append(f"cannot write to the journal: {why}")
    found += [
        f"the store '{name}' is unavailable: {why}" for name, why in coordinator.late_stores()
    ]
    return found


class Readiness:
    """The state behind `service.ready()`."""

    def __init__(self) -> None:
        """Start without a known problem."""
        self._starting: asyncio.Task[None] | None = None
        self._problems: list[str] = []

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
            finally:
                threads.shutdown(wait=False)
        else:
            problems = [f"the service could not start: {error}"]
        if problems and problems != self._problems:
            _logger.warning("the service is not ready: %s", "; ".join(problems))
        self._problems = problems
        return not problems
