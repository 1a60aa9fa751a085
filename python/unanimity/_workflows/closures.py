"""Steps without a registered function. After a restart, the replay supplies the function."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from typing import Any

from .._exceptions import InvalidUse
from .._stores import is_async
from .closure_fingerprints import arguments_with
from .definitions import StepFunction, StepOptions, checked_name, for_call, policy_of
from .queues import check_queue_use
from .run import current_run
from .values import Shape

__all__ = ["call_closure"]

_DEFAULTS = StepOptions()


class _ClosureShape(Shape):
    """The fingerprint is for reruns. The function does not receive it, and a replay ignores it."""

    def arguments(
        self, recorded: dict[str, Any], patched: Callable[[str], bool] | None = None
    ) -> tuple[list[Any], dict[str, Any]]:
        return [], {}

    def accepts(self, recorded: Any, called: Any) -> bool:
        return True


class _Closure(StepFunction[..., Any]):
    def __init__(
        self, name: str, function: Callable[[], Any], options: StepOptions, code: Callable[..., Any]
    ) -> None:
        self.name, self.module = checked_name(_Closure, name), ""
        self.shape, self.is_async = _ClosureShape(function), is_async(function)
        check_queue_use(name, frozenset(), options.queue, None)
        # The policy has the fingerprint of `code`.
        self.function, self.options = code, options
        self.policy = policy_of(self)
        self.function = function


def call_closure(
    name: str,
    function: Callable[[], Any],
    options: StepOptions = _DEFAULTS,
    *,
    code: Callable[..., Any] | None = None,
    fingerprint: str | None = None,
) -> Coroutine[Any, Any, Any]:
    """Call a function as a step, and record only its name, its fingerprint and its result.

    `code` is the user's function, if `function` only wraps it. A call that was parked because of a
    programming error is retried when that code changes. Without a `fingerprint`, a rerun recognizes
    the call only by its position.
    """
    run = current_run("durable.call()")
    if not callable(function):
        raise InvalidUse(f"durable.call() needs a function without arguments, got {function!r}")
    step = _Closure(name, function, options, code or function)
    return run.later(name, arguments_with(fingerprint), options, for_call(step, run, {}))
