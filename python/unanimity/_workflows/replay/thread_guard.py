"""Rejects a step in a thread that works for a workflow function, where it would not be recorded.

A thread does not inherit context variables, so its function is wrapped to note the calling run or
attempt. Invariant: that changes nothing else, so a workflow can use libraries that start threads.
"""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar
from functools import partial
from threading import Thread
from typing import Any
from weakref import ref

from ..._runtime.attempt import CURRENT, THREAD_ORIGIN, calling_attempt
from ..._runtime.hooks import is_submitting, watch_starts
from .context_variables import (
    CURRENT_TASK,
    IS_UNRECORDED,
    TASK_OF_ATTEMPT,
    RunningTask,
    keep_from_steps,
)
from .run_state import Run, run_here

_PATCH = "unanimity.no steps in threads"
# Whether it is working for a step that was called as an ordinary function.
_IS_PLAIN = ContextVar("unanimity_thread_is_plain", default=False)
keep_from_steps(THREAD_ORIGIN, _IS_PLAIN)


def calling_task() -> RunningTask | None:
    """Return the call for which this task or thread is working."""
    if (running := CURRENT_TASK.get(None)) is None and (attempt := calling_attempt()) is not None:
        return TASK_OF_ATTEMPT.get(attempt)
    return running


def is_unrecorded() -> bool:
    """Whether this task or thread is working for a step that was called as an ordinary function."""
    return IS_UNRECORDED.get() or (_IS_PLAIN.get() and CURRENT_TASK.get(None) is None)


def check_thread(step: str) -> None:
    """Park the run and raise `InvalidUse` if this thread is working for a workflow function."""
    if isinstance(run := THREAD_ORIGIN.get(), Run):
        run.reject(
            f"{step}() was called in a thread that the workflow {run.workflow.name}() uses, where "
            "it cannot be recorded; run steps concurrently with durable.map(), or move the "
            "threads into a step"
        )


def watch_threads() -> None:
    """Begin to note for which run or attempt each thread is working."""
    watch_starts(_for_caller)


def _for_caller(function: Callable[..., Any], thread: Thread | None) -> Callable[..., Any]:
    """Make a function run on behalf of the current run or step, if any."""
    if thread is not None and is_submitting():
        return function
    origin, is_plain = _origin(), is_unrecorded()
    if origin is None and not is_plain:
        return function
    return partial(_call_for, origin, is_plain, function)


def _origin() -> object:
    if (run := run_here()) is None:
        return THREAD_ORIGIN.get() if (attempt := CURRENT.get()) is None else ref(attempt)
    # Earlier releases allowed such steps. A library may start its thread during a replay only, so
    # that must not decide the patch.
    is_checked = _PATCH in run.patches if run.is_replaying else run.patched(_PATCH)
    return run if is_checked else None


def _call_for(
    origin: object,
    is_plain: bool,
    function: Callable[..., Any],
    /,
    *args: Any,
    **kwargs: Any,
) -> Any:
    token, plain_token = THREAD_ORIGIN.set(origin), _IS_PLAIN.set(is_plain)
    try:
        return function(*args, **kwargs)
    finally:
        THREAD_ORIGIN.reset(token)
        _IS_PLAIN.reset(plain_token)
