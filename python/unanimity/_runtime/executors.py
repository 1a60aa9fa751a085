"""Notes the functions that a step gives to a thread pool, since cancelling does not stop them.

A step may await them through any number of tasks, which asyncio cannot list. So
`ThreadPoolExecutor.submit` is wrapped. Invariant: the wrapper changes nothing else.
"""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import cache, wraps
from typing import Any

from .._base.error_groups import members_of
from .steps import CURRENT, RunningStep

__all__ = ["is_loop_ending", "watch_executors"]


@cache
def watch_executors() -> None:
    """Install the wrapper, once."""
    submit: Callable[..., Any] = ThreadPoolExecutor.submit

    @wraps(submit)
    def submit_for_step(pool: ThreadPoolExecutor, /, *args: Any, **kwargs: Any) -> Any:
        future = submit(pool, *args, **kwargs)
        if isinstance(step := CURRENT.get(), RunningStep) and not step.is_over:
            step.note_thread(future)
        return future

    ThreadPoolExecutor.submit = submit_for_step  # type: ignore[assignment, method-assign]


def is_loop_ending(error: BaseException) -> bool:
    """Whether a step has failed only because `asyncio.run` is shutting down its threads."""
    return any(
        type(it) is RuntimeError and it.args == ("Executor shutdown has been called",)
        for it in members_of(error)
    )
