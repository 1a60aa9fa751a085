"""Finds the line at which an idle workflow function is waiting, to explain a failure.

The *path* of a task lists its ancestors: "1" runs the function, and "1.2" is the second task that
it has created. The path of a call adds its number within the task, as in "1.2/3".

Nothing is noted when a call is made, so runs that match their history pay nothing for this.
"""

from __future__ import annotations

import ast
import inspect
import sys
from traceback import FrameSummary, extract_tb, walk_stack
from types import FrameType
from typing import TYPE_CHECKING, Any

from ..._values.tracebacks import location_in
from ..._values.type_hints.declarations import parsed

if TYPE_CHECKING:
    from .run_state import Run

_ROOT_TASK = "1"
_LOOPS = (ast.For, ast.AsyncFor, ast.While, ast.ListComp, ast.SetComp, ast.DictComp)


def stack_at(run: Run, call_path: str | None) -> list[FrameSummary]:
    """Return where the code is instead of making a recorded call, outermost frame first."""
    if run.error is not None:
        stack = list(extract_tb(run.error.__traceback__))
    else:
        frames = frames_at(run, call_path)
        stack = [
            FrameSummary(it.f_code.co_filename, it.f_lineno, it.f_code.co_name) for it in frames
        ]
    if location_in(stack) is not None:
        return stack
    code = getattr(inspect.unwrap(run.workflow.function), "__code__", None)
    return [FrameSummary(code.co_filename, code.co_firstlineno, code.co_name)] if code else []


def is_in_loop(run: Run, call_path: str) -> bool:
    """Whether the source shows a loop around a call. This may only stop a rerun."""
    return any(map(_is_looping, frames_at(run, call_path)))


def _is_looping(frame: FrameType) -> bool:
    code, package = frame.f_code, str(frame.f_globals.get("__name__")).partition(".")[0]
    if package == "unanimity" or package in sys.stdlib_module_names:
        # In library code, only the loop of `durable.map` repeats a call.
        return code.co_name == "map_calls"
    if (tree := parsed(code, code.co_filename)) is None:
        return False
    # The tree has only this function, which begins with its first decorator.
    first_line = min(it.lineno for it in (*tree.decorator_list, tree))
    line = frame.f_lineno - code.co_firstlineno + first_line
    loops = (it for it in ast.walk(tree) if isinstance(it, _LOOPS))
    return any(it.lineno <= line <= (it.end_lineno or 0) for it in loops)


def frames_at(run: Run, call_path: str | None) -> list[FrameType]:
    """Return the frames of a call's task (or the root task) and its ancestors, outermost first."""
    if run.task is None or run.task.done():
        return []
    if run.thread is not None:
        innermost = (
            sys._current_frames().get(run.thread.ident or 0) if run.thread.is_alive() else None
        )
        return [] if innermost is None else [frame for frame, _ in walk_stack(innermost)][::-1]
    task_path, _, _ = (call_path or _ROOT_TASK).partition("/")
    pending: list[Any] = run.pending_tasks()
    tasks = [it for it in pending if f"{task_path}.".startswith(f"{it.path}.")]
    frames = []
    for task in sorted(tasks, key=lambda it: it.path):
        waiting = task.get_coro()
        while (frame := getattr(waiting, "cr_frame", None)) is not None:
            frames.append(frame)
            waiting = waiting.cr_await
    return frames
