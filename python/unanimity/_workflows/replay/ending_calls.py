"""Records which calls have ended a run, and which were its cleanup, so that no rerun must guess.

A call is cleanup if its task made it while handling the error with which that task then ended.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from math import inf
from typing import Any

from ..._base.error_groups import members_of
from .run_state import Call, Collected, Run

_CallOf = Callable[[BaseException], Call | None]


def _causes(error: BaseException | None, call_of: _CallOf) -> dict[int, BaseException]:
    """Return an error with its members and explicit causes, down to the errors of calls."""
    found: dict[int, BaseException] = {}
    waiting = [error]
    for one in waiting:
        if one is not None and id(one) not in found:
            found[id(one)] = one
            waiting += [] if call_of(one) else [one.__cause__, *members_of(one)]
    return found


def ending_of(run: Run, error: BaseException, call_of: _CallOf) -> dict[str, Any]:
    """Describe how an error has ended a run. `call_of` finds the call that has raised an error."""
    causes, cleanup = _causes(error, call_of), []
    calls = [*filter(None, map(call_of, causes.values()))]
    since = min([*(it.failed_at for it in calls), run.cancelled_at or inf])
    for task, made in run.handlers.items():
        if isinstance(task, Collected):
            is_cancelled, raised = False, _causes(task.error, call_of)
        else:
            is_cancelled = task.cancelled()
            raised = _causes(task.exception(), call_of) if task.done() and not is_cancelled else {}
        for index, (handled, at, _) in enumerate(made):
            is_own = is_cancelled and isinstance(handled, asyncio.CancelledError)
            if (is_own or id(handled) in raised) and (id(handled) in causes or at >= since):
                cleanup += [it[2] for it in made[index:]]
                break
    timeouts = (
        it for it in causes.values() if isinstance(it, (TimeoutError, asyncio.TimeoutError))
    )
    paths = [it.call_path for it in calls]
    return {"calls": paths, "cleanup": cleanup, "timeout": not all(map(call_of, timeouts))}
