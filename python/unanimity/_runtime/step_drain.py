"""Ends the saga steps of a closing service before another process can take over their sagas.

Invariants: no step has an effect after the journal is closed; a step that is cancelled here gets no
outcome, so that the next process repeats it without counting a failure.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

from .._engine import StepThreads
from .executors import is_loop_ending, watch_executors
from .steps import CURRENT, AbandonedStep, RunningStep

__all__ = ["StepDrain"]


class StepDrain:
    """The running operations and compensations of one service's Python stores."""

    def __init__(self) -> None:
        """Start with no steps."""
        self.threads = StepThreads()
        self._steps: set[RunningStep] = set()
        self._closed: asyncio.Future[None] | None = None

    @property
    def is_running(self) -> bool:
        """Whether a step can still have effects."""
        return bool(self._steps) or self.threads.is_working()

    def hold_threads(self) -> bool:
        """Keep the journal open until the steps' threads end. Returns whether there are any."""
        held = [step.hold_threads() for step in self._steps]
        return any(held) or self.threads.is_working()

    def wrap(self, method: Callable[[Any], Awaitable[Any]]) -> Callable[[Any], Awaitable[Any]]:
        """Track the calls of a method, which must be made inside a `RunningStep`."""
        watch_executors()

        async def call(request: Any) -> Any:
            step = CURRENT.get()
            assert step is not None, "the method is called as a step"
            if self._closed is None:
                step.service_threads = self.threads
                self._steps.add(step)
                try:
                    return await method(request)
                except asyncio.CancelledError:
                    if self._closed is None:
                        raise
                except Exception as error:
                    if not is_loop_ending(error):
                        raise
                    # The step stays without an outcome, like all others of this loop.
                    await asyncio.get_running_loop().create_future()
                finally:
                    self._steps.discard(step)
            assert self._closed is not None, "only a closing service gets here"
            step.end()
            await asyncio.wait([self._closed])
            raise AbandonedStep("the service was closed, and another process continues the saga")

        return call

    def cancel(self, closed: asyncio.Future[None]) -> None:
        """Cancel the steps, and start no more. `closed` completes once the journal is closed."""
        self._closed = closed
        for step in list(self._steps):
            step.cancel_after_executor()
