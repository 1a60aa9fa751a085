"""Keeps `asyncio.TaskGroup` from losing the cancellation of a run.

A group that is both failing and cancelled raises only its errors, so a function that handles them
would continue. Python 3.13 cancels the task again instead, which interrupts its cleanup. Here, such
a group raises `CancelledError` in every version. This needs private attributes of `TaskGroup`.
"""

from __future__ import annotations

import asyncio
import sys
from functools import partial
from typing import TYPE_CHECKING, Any

from .._base.log import logger

if TYPE_CHECKING:
    from .run import Run

__all__ = ["calling_group", "prefer_cancellation"]

_logger = logger("unanimity.workflows")

_CREATE_TASK = None
if sys.version_info >= (3, 11):
    _CREATE_TASK = asyncio.TaskGroup.create_task.__code__
# The callbacks in which a group and a timeout cancel their task. They handle that themselves.
_OWN_CANCELLATIONS = ("_on_task_done", "_on_timeout")


def calling_group() -> Any:
    """Return the group that is asking the loop for a task, or None."""
    frame = sys._getframe(2)
    return frame.f_locals["self"] if frame.f_code is _CREATE_TASK else None


def prefer_cancellation(run: Run, groups: list[Any]) -> None:
    """Make the groups of a task that is being cancelled raise `CancelledError` if they fail."""
    if sys._getframe(2).f_code.co_name in _OWN_CANCELLATIONS:
        return
    for group in groups:
        if group._exiting and not group._tasks and group._on_completed_fut is None:
            continue
        if group._aborting:
            _replace_errors(run, group, list(group._errors))
        for member in group._tasks:
            member.add_done_callback(partial(_check_member, run, group))


def _check_member(run: Run, group: Any, member: asyncio.Task[Any]) -> None:
    if not member.cancelled() and (error := member.exception()) is not None:
        _replace_errors(run, group, [error])


def _replace_errors(run: Run, group: Any, errors: list[BaseException]) -> None:
    if run.is_leaving or not run.patched("unanimity.cancels groups"):
        return
    # A group raises this in preference to anything else, once its members have finished.
    if group._base_error is None:
        group._base_error = asyncio.CancelledError(run.cancelled_because)
    if errors and not run.is_replaying:
        kinds = ", ".join(type(it).__name__ for it in errors)
        _logger.warning(
            "the run %s was cancelled, so its TaskGroup does not raise %s", run.id, kinds
        )
