"""Rejects a step in a thread that works for a workflow function, where it would not be recorded.

A thread does not inherit context variables, and Python has no hook for handing work to one. So
`Thread.start` and `ThreadPoolExecutor.submit` are wrapped, to note the calling run or attempt.
Invariant: the wrappers change nothing else, so a workflow can use libraries that start threads.
"""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextvars import ContextVar
from functools import cache, partial, wraps
from threading import Thread, local
from typing import Any
from weakref import ref

from ..._runtime.attempt import CURRENT, THREAD_ORIGIN, calling_attempt
from ..._runtime.thread_hooks import replace_run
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
_this_thread = local()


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


@cache
def watch_threads() -> None:
    """Install the wrappers, once."""
    start: Callable[..., None] = Thread.start
    submit: Callable[..., Any] = ThreadPoolExecutor.submit

    @wraps(start)
    def start_for_run(thread: Thread, /, *args: Any, **kwargs: Any) -> None:
        # A pool's threads also work for other callers.
        if not getattr(_this_thread, "is_submitting", False) and (call := _caller()) is not None:
            replace_run(thread, partial(call, thread.run))
        return start(thread, *args, **kwargs)

    @wraps(submit)
    def submit_for_run(pool: ThreadPoolExecutor, /, *args: Any, **kwargs: Any) -> Any:
        if not args or (call := _caller()) is None:
            return submit(pool, *args, **kwargs)
        _this_thread.is_submitting = True
        try:
            return submit(pool, partial(call, args[0]), *args[1:], **kwargs)
        finally:
            _this_thread.is_submitting = False

    Thread.start = start_for_run  # type: ignore[assignment, method-assign]
    ThreadPoolExecutor.submit = submit_for_run  # type: ignore[assignment, method-assign]


def _caller() -> Callable[..., Any] | None:
    """Return a function that calls another on behalf of the current run or step, if any."""
    origin, is_plain = _origin(), is_unrecorded()
    return None if origin is None and not is_plain else partial(_call_for, origin, is_plain)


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
