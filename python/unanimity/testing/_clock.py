"""`skip_time`: advances the clock of workflows, so that a test need not wait for days."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from typing import TYPE_CHECKING, Any, cast, overload

from .._coordination.internals import Internals
from .._exceptions import InvalidUse
from .._runtime.blocking import Blocking, async_of
from .._service import CoordinationService

if TYPE_CHECKING:
    from .._workflows.worker.service_workflows import Workflows
    from ..sync import CoordinationService as BlockingService

# Steps run in real time while the clock is advanced. Each poll visits all runs, so polls slow down.
_POLL_SECONDS, _POLL_SECONDS_MAX = 0.002, 0.02


@overload
def skip_time(service: CoordinationService, seconds: float) -> Coroutine[Any, Any, None]: ...
@overload
def skip_time(service: BlockingService, seconds: float) -> None: ...
def skip_time(service: Any, seconds: float) -> Any:
    """Advance the clock of all runs of a service, and fire each timer on the way.

    Returns when every run is waiting again. Retry delays are skipped too, while steps and locks use
    real time. With a service from `unanimity.sync`, omit the `await`.

    Examples:
        >>> from unanimity import durable
        >>> from unanimity.testing import memory_service, skip_time
        >>> @durable.workflow
        ... async def remind(user: str) -> str:
        ...     await durable.sleep(7 * 86_400)
        ...     return f"a week later, {user}"
        >>> service = memory_service(workflows=[remind])
        >>> run = await service.start_workflow(remind, "ann")
        >>> await skip_time(service, 7 * 86_400)
        >>> await run.result()
        'a week later, ann'
    """
    if isinstance(service, Blocking):
        return service._wait_for("skip_time", lambda: _skip_time(async_of(service), seconds))
    return _skip_time(service, seconds)


async def _skip_time(service: CoordinationService, seconds: float) -> None:
    from .._workflows.client.dispatcher_listing import wake_for_test

    workflows = cast("Workflows | None", Internals(service).workflows)
    if workflows is None:
        raise InvalidUse("the service has no workflows; register them with workflows=[...]")
    await service.start()
    runs = workflows.runs
    # From now on no run is suspended, which would hide its timer.
    runs.skip_time(1)
    if not workflows.has_skipped_time:
        workflows.has_skipped_time = True
        await wake_for_test(workflows)
    # Count from when the runs are waiting, so that a sleep of this length ends.
    due = await _next_due(workflows)
    end = runs.time() + round(seconds * 1e6)
    while due is not None and due <= end:
        runs.skip_time(max(due - runs.time(), 0))
        due = await _next_due(workflows)
    runs.skip_time(max(end - runs.time(), 0))


async def _next_due(workflows: Workflows) -> int | None:
    """Wait until every run is waiting, and return when the first is due."""
    pause = _POLL_SECONDS
    while True:
        is_idle, due = await workflows.call(workflows.runs.at_rest)
        if is_idle and (due is None or due > workflows.runs.time()):
            return cast("int | None", due)
        await asyncio.sleep(pause)
        pause = min(pause * 1.2, _POLL_SECONDS_MAX)
