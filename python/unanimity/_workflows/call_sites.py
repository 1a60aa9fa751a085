"""Finds the line at which an idle workflow function is waiting, to explain a mismatch.

Nothing is noted when a call is made, so runs that match their history pay nothing for this.
"""

from __future__ import annotations

import asyncio
import inspect
import sys
from traceback import FrameSummary, extract_stack, extract_tb
from typing import TYPE_CHECKING, Any

from .._values.tracebacks import location_in

if TYPE_CHECKING:
    from .run import Run

__all__ = ["stack_at"]


def stack_at(run: Run, call_path: str | None) -> list[FrameSummary]:
    """Return where the code is instead of making a recorded call, outermost frame first."""
    task = run.task
    if task is not None and task.done() and not task.cancelled() and task.exception():
        stack = list(extract_tb(task.exception().__traceback__))  # type: ignore[union-attr]
    elif run.workflow.is_async:
        stack = _stack_of_tasks(run, "1" if call_path is None else call_path.partition("/")[0])
    else:
        is_alive = run.thread is not None and run.thread.is_alive() and not (task and task.done())
        frame = (
            sys._current_frames().get(run.thread.ident or 0) if run.thread and is_alive else None
        )
        stack = [] if frame is None else list(extract_stack(frame))
    if location_in(stack) is not None:
        return stack
    code = getattr(inspect.unwrap(run.workflow.function), "__code__", None)
    return [FrameSummary(code.co_filename, code.co_firstlineno, code.co_name)] if code else []


def _stack_of_tasks(run: Run, path: str) -> list[FrameSummary]:
    """Join the stacks of the task with this path and of the tasks that have created it."""
    tasks: list[Any] = run.pending_tasks()
    ancestors = [it for it in tasks if f"{path}.".startswith(f"{it.path}.")]
    return [frame for task in sorted(ancestors, key=lambda it: it.path) for frame in _stack(task)]


def _stack(task: asyncio.Task[Any]) -> list[FrameSummary]:
    stack, waiting = [], task.get_coro()
    while (frame := getattr(waiting, "cr_frame", None)) is not None:
        stack.append(FrameSummary(frame.f_code.co_filename, frame.f_lineno, frame.f_code.co_name))
        waiting = getattr(waiting, "cr_await", None)
    return stack
