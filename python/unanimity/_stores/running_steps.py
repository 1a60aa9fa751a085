"""Connects the running steps of a Python store with the aborts of their sagas."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from .._runtime.attempt import CURRENT, AbandonedStep, Attempt, AttemptGroup

# The engine's retries, and the bounds of its delays between them.
_DEFAULT_RETRIES = 3
_FIRST_DELAY_SECONDS, _DELAY_SECONDS_MAX = 0.05, 30.0


class RunningSteps:
    """The attempts of one store's `execute_operation`."""

    def __init__(
        self, store: str, group: AttemptGroup, abort: Callable[[str, str], None] | None
    ) -> None:
        """`abort` takes the id of a saga and a reason."""
        self._store, self._group, self._abort = store, group, abort
        self._running: dict[tuple[str, str], Attempt] = {}

    async def execute(self, method: Callable[..., Any], request: Any) -> Any:
        """Call an async method as a step that can be cancelled."""
        key, attempt = (request.transaction_id, request.operation_id), CURRENT.get()
        assert attempt is not None, "the engine calls this as user code"
        self._running[key], attempt.coordination_id = attempt, request.transaction_id
        if request.operation.get("timeout_seconds") is not None:
            attempt.on_overrun = partial(self._overrun, attempt, request, request.attempt)
        try:
            return await method(request)
        finally:
            if self._running.get(key) is attempt:
                del self._running[key]

    async def compensate(self, method: Callable[..., Any], request: Any) -> Any:
        """Call an async method as a compensation, which an abort does not cancel."""
        attempt = CURRENT.get()
        assert attempt is not None, "the engine calls this as user code"
        attempt.coordination_id = request.transaction_id
        return await method(request)

    def cancel(self, transaction_id: str, operation_id: str) -> None:
        """Cancel a step if it is running. An empty `operation_id` stands for the prepare."""
        if not operation_id:
            self._group.cancel_prepare(self._store, transaction_id)
        elif (attempt := self._running.get((transaction_id, operation_id))) is not None:
            reason = "the step was cancelled because its saga was aborted"
            attempt.cancel(partial(AbandonedStep, reason))

    def _overrun(self, attempt: Attempt, request: Any, count: int) -> None:
        """Give a synchronous step the time of its retries, and then abort its saga."""
        if attempt.is_over or self._abort is None:
            return
        retries, seconds = request.operation.get("max_retries"), request.timeout_seconds
        if count <= (_DEFAULT_RETRIES if retries is None else retries):
            delay = min(_FIRST_DELAY_SECONDS * 2 ** min(count - 1, 20), _DELAY_SECONDS_MAX)
            attempt.loop.call_later(delay + seconds, self._overrun, attempt, request, count + 1)
        else:
            reason = (
                f"operation '{request.operation_id}' of store '{self._store}' failed: no response "
                f"within {seconds:g} s; it is still running in its thread"
            )
            self._abort(request.transaction_id, reason)
