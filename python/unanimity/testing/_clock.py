"""`skip_time`: advances the clock of workflows, so that a test need not wait for days."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Coroutine
from math import ceil, inf
from time import monotonic
from typing import TYPE_CHECKING, Any, NamedTuple, cast, overload

from .._coordination.internals import Internals
from .._exceptions import InvalidUse
from .._runtime.blocking import Blocking, async_of
from .._service import CoordinationService

if TYPE_CHECKING:
    from .._workflows.worker.heartbeats import Heartbeats
    from .._workflows.worker.service_workflows import Workflows
    from ..sync import CoordinationService as BlockingService

# Steps run in real time while the clock is advanced. Each poll visits all runs, so polls slow down.
_POLL_SECONDS, _POLL_SECONDS_MAX = 0.002, 0.02
_LONG_STEP_SECONDS = 2.0


@overload
def skip_time(service: CoordinationService, seconds: float) -> Coroutine[Any, Any, None]: ...
@overload
def skip_time(service: BlockingService, seconds: float) -> None: ...
def skip_time(service: Any, seconds: float) -> Any:
    """In a test, move the clock of a service's workflow runs forward by `seconds`.

    Sleeps and timeouts that would end within that time end without your having to wait for them.

    Returns once every run has finished or is waiting again, for example for a message or a later
    timer. The delays between retries are skipped too. The code inside steps, and locks, still use
    real time. With a service from `unanimity.sync`, omit the `await`.

    If a step is running, the call normally waits for it to finish before it advances the clock.
    There are two exceptions, so that you can test timeouts. The clock advances if a step has called
    `durable.heartbeat`, but has not called it again for two real seconds. It also advances if a
    step has been running for two real seconds, and its run has a deadline.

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
    rest = await _come_to_rest(workflows)
    end = runs.time() + round(seconds * 1e6)
    while rest.due is not None and rest.due <= end:
        _skip_to(workflows, rest.due, rest.silent)
        rest = await _come_to_rest(workflows)
    _skip_to(workflows, end, rest.silent)


class _Rest(NamedTuple):
    """When the next timer is due, and the steps whose heartbeats have stopped."""

    due: int | None
    silent: list[Heartbeats]


def _skip_to(workflows: Workflows, time: int, silent: list[Heartbeats]) -> None:
    micros = max(time - workflows.runs.time(), 0)
    workflows.runs.skip_time(micros)
    for heartbeats in silent:
        heartbeats.skip(micros / 1e6)


async def _come_to_rest(workflows: Workflows) -> _Rest:
    """Wait until every run is waiting, or has a long step that only the clock may end."""
    pause = _POLL_SECONDS
    counts: dict[Heartbeats, int] = {}
    counted_at = monotonic()
    while True:
        is_idle, due = await workflows.call(workflows.runs.at_rest)
        now = workflows.runs.time()
        if is_idle and (due is None or due > now):
            return _Rest(due, [])
        runs = {it.heartbeats: it.task.run_id for it in workflows.running_tasks()}
        has_changed = runs.keys() != counts.keys()
        if has_changed or monotonic() - counted_at >= _LONG_STEP_SECONDS:
            silent = [it for it in runs if 0 < it.count == counts.get(it)]
            are_limited = all(it in silent or _has_deadline(workflows, runs[it]) for it in runs)
            if runs and are_limited and not has_changed and (due is None or due > now):
                times = [
                    now + ceil(it.seconds_left * 1e6) for it in silent if it.seconds_left < inf
                ]
                return _Rest(min(filter(None, [due, *times]), default=None), silent)
            counts = {it: it.count for it in runs}
            counted_at = monotonic()
        await asyncio.sleep(pause)
        pause = min(pause * 1.2, _POLL_SECONDS_MAX)


def _has_deadline(workflows: Workflows, run_id: str | None) -> bool:
    """Whether a run or one of its ancestors has a deadline that has not passed."""
    if (driver := workflows.drivers.get(run_id or "")) is None or (run := driver.run) is None:
        return False
    is_own = "timeout" in json.loads(run.options or "{}") and not run.has_timed_out
    return is_own or _has_deadline(workflows, driver.parent_id)
