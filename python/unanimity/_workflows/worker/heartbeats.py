"""The timeout, the heartbeats and the checkpoints of one attempt of a step.

Heartbeats come from any thread, and only move a deadline; the timers are on the service's loop.
Invariant: the last checkpoint reaches the engine before the attempt's response.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from contextvars import Context
from inspect import iscoroutine
from math import inf
from time import monotonic
from typing import TYPE_CHECKING, Any
from weakref import ref

from ..._engine import CHECKPOINTS
from ..._exceptions import ServiceClosed
from ..._runtime.native_threads import native

if TYPE_CHECKING:
    from ..._engine import Task
    from ..._runtime.attempt import Attempt
    from .service_workflows import Workflows

CHECKPOINT_SECONDS = 10.0
"""The shortest time between two records of an attempt's checkpoints, except the last."""
_Lock = native("threading", "Lock")
_NOTHING = object()


class StepStopped(BaseException):
    """Ends a step that was cancelled or has timed out. `except Exception` does not catch it."""


class Heartbeats:
    """The progress of one attempt."""

    # Most attempts set none of these.
    count = 0
    has_timed_out = False
    _seconds = inf
    _deadline = inf
    _timer: asyncio.TimerHandle | None = None
    _is_cancellable = False
    _has_ended = False
    _unrecorded: Any = _NOTHING
    _record_at = -inf

    def __init__(self, workflows: Workflows, task: Task, attempt: Attempt) -> None:
        """Start without a timeout."""
        self._workflows = workflows
        self._task = task
        self._attempt = attempt
        self._lock = _Lock()

    def beat(self) -> None:
        """Restart the timeout, or raise if the step must end."""
        if self.has_timed_out or self._attempt.must_stop:
            raise StepStopped(f"this attempt of {self._task.name}() is no longer needed")
        self.count += 1
        self._restart()

    def end(self) -> None:
        """Called when the function has ended. Its threads may still pass checkpoints."""
        self._has_ended = True
        self._stop_timer()
        if self._deadline < inf:
            self._attempt.deadline = self._deadline
        if self._record_at != -inf:
            self.record()

    # ---- the timeout ---------------------------------------------------------------------------

    def limit_thread(self, function: Callable[[], Any], seconds: float) -> Callable[[], Any]:
        """Wrap a synchronous function, whose timeout begins when it has a thread."""

        def call() -> Any:
            self._restart()
            return function()

        self._seconds = seconds
        if seconds > 0:
            self._check()
        return call

    async def limit(self, work: Awaitable[Any], seconds: float) -> Any:
        """Await work in the attempt's own task, and cancel it at its timeout."""
        self._seconds = seconds
        if seconds <= 0 and iscoroutine(work):
            work.close()
            raise self.timeout_error()
        self.has_timed_out = False
        self._is_cancellable = True
        self._restart()
        self._check_in(seconds)
        try:
            return await work
        except asyncio.CancelledError:
            if not self.has_timed_out or self._attempt.has_reason:
                raise
            raise self.timeout_error() from None
        finally:
            self._stop_timer()

    def timeout_error(self) -> TimeoutError:
        """Return the error of an attempt that has timed out."""
        since = " since its last heartbeat" if self.count else ""
        return TimeoutError(f"{self._task.name}() took more than {self._seconds} s{since}")

    @property
    def seconds_left(self) -> float:
        """The time until the timeout, which is infinite if none is pending."""
        return inf if self._timer is None else self._deadline - monotonic()

    def skip(self, seconds: float) -> None:
        """Let time pass without a heartbeat. For tests."""
        self._deadline -= seconds
        if self._timer is not None:
            self._check()

    def _restart(self) -> None:
        self._deadline = monotonic() + self._seconds

    def _stop_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _check_in(self, seconds: float) -> None:
        self._stop_timer()
        if seconds < inf:
            self._timer = self._attempt.loop.call_later(seconds, self._check)

    def _check(self) -> None:
        if (left := self._deadline - monotonic()) > 0:
            return self._check_in(min(left, self._seconds))
        self._stop_timer()
        self.has_timed_out = True
        if self._is_cancellable:
            self._attempt.cancel_task()
        message = f"the run {self._task.run_id}: {self.timeout_error()}"
        self._attempt.report_overrun(message, self._task)

    # ---- checkpoints ---------------------------------------------------------------------------

    def keep(self, checkpoint: Any) -> None:
        """Record a serialized checkpoint now, or when the next record is due."""
        with self._lock:
            has_timer = self._unrecorded is not _NOTHING
            self._unrecorded = checkpoint
            delay = self._record_at - monotonic()
        if delay <= 0 or self._has_ended:
            self.record()
        elif not has_timer:
            loop = self._attempt.loop
            timer = (delay, _record_if_due, ref(self), self._record_at)
            # If the loop has closed, nothing can be recorded any more.
            with suppress(RuntimeError):
                loop.call_soon_threadsafe(loop.call_later, *timer, context=Context())

    def record(self) -> None:
        """Pass the latest checkpoint to the engine, unless that has been done."""
        # Only the thread of an attempt that is over can outlive its service.
        with self._lock, suppress(ServiceClosed):
            if (checkpoint := self._unrecorded) is not _NOTHING and not self._attempt.is_over:
                self._unrecorded = _NOTHING
                self._record_at = monotonic() + CHECKPOINT_SECONDS
                self._workflows.runs.publish(self._task, CHECKPOINTS, checkpoint)


def _record_if_due(reference: ref[Heartbeats], due: float) -> None:
    if (heartbeats := reference()) is not None and heartbeats._record_at == due:
        heartbeats.record()
