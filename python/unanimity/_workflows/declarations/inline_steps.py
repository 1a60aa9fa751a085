"""Steps without a registered function. After a restart, the replay supplies the function."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any

from ..._base.log import logger
from ..._engine import digest_of_call
from ..._exceptions import InvalidUse
from ..._stores import is_async
from ..replay.inline_step_fingerprints import (
    LongValues,
    arguments_with,
    bound_values,
    fingerprint_of,
)
from ..replay.recorded_values import Shape
from ..replay.run_state import Run, current_run
from .decorators import StepFunction, StepOptions, checked_name, for_call, policy_of
from .queues import check_queue_use

_logger = logger("unanimity.workflows")

_DEFAULTS = StepOptions()
_LONG_VALUES_PATCH = "unanimity.long values"
_COMPARED = (str, bytes, int, float, tuple, list, dict, set)


class _ClosureShape(Shape):
    """The function does not receive the fingerprint, which may differ in a replay."""

    check: Callable[[], None] | None = None
    """Called before each attempt."""

    def arguments(
        self, recorded: dict[str, Any], patched: object = None, *, is_private: bool = False
    ) -> tuple[list[Any], dict[str, Any]]:
        if self.check is not None:
            self.check()
        return [], {}

    def accepts(self, recorded: Any, called: Any) -> bool:
        return True


class _Closure(StepFunction[..., Any]):
    shape: _ClosureShape

    def __init__(
        self, name: str, function: Callable[[], Any], options: StepOptions, code: Callable[..., Any]
    ) -> None:
        self.name, self.module = checked_name(_Closure, name), ""
        try:
            self.shape = _ClosureShape(function)
        except ValueError:
            # A built-in function may have no signature.
            self.shape = _ClosureShape(lambda: None)
        self.is_async = is_async(function)
        check_queue_use(name, frozenset(), options.queue, None)
        # The policy has the fingerprint of `code`.
        self.function, self.declared = code, options
        self.policy = policy_of(self)
        self.function = function


class _BoundClosure(_Closure):
    """A closure whose fingerprint tells for which item it is called.

    It may also be bound to values that differ between processes, such as a token. So only a
    fingerprint that has moved to another call is a mismatch.
    """

    changes: set[tuple[str, ...]]
    """The run's `changed_closures`."""

    def accepts(self, recorded: Any, called: Any) -> bool:
        """Note a changed fingerprint. Returns False if two calls have changed places."""
        if not (recorded and called):
            return True
        if not self.changes:
            _logger.warning(
                "durable.call(%r) is bound to other values than before the replay, but gets the "
                "recorded result; compute such values in a step",
                self.name,
            )
        before, now = (self.name, *recorded.values()), (self.name, *called.values())
        has_moved = not self.changes.isdisjoint([("called", *before), ("recorded", *now)])
        self.changes.update([("recorded", *before), ("called", *now)])
        return not has_moved


class _Binding:
    """What a function was bound to when the workflow called it."""

    def __init__(self, function: Callable[[], Any], values: LongValues, digest: str | None) -> None:
        self._function, self._values, self._digest = function, values, digest
        self._bound = bound_values(function)

    def check(self) -> None:
        """Raise `InvalidUse` if an attempt would see other values."""
        now = bound_values(self._function)
        is_same = all(_is_same(it, now.get(name)) for name, it in self._bound.items())
        if is_same and self._digest is not None:
            is_same = self._values.fingerprint(self._function)[0] == self._digest
        if not is_same:
            raise InvalidUse(
                "a variable of its function has changed since durable.call(), for example in a "
                "loop; bind it with functools.partial"
            )
        # From now on, the function itself may change the ids in its objects.
        self._digest = None


def _is_same(old: object, new: object) -> bool:
    if old is not new and type(old) is type(new) and type(old) in _COMPARED:
        # A member, such as an array, may have no truth value.
        with suppress(Exception):
            return old == new
    return old is new


def _recorded_form(run: Run, function: Callable[[], Any], fingerprint: str) -> str:
    """Choose the fingerprint of long values that the run's history, or its original, has."""
    if not run.patched(_LONG_VALUES_PATCH):
        return fingerprint_of(function) or fingerprint
    inherited = run.earlier_digests
    if inherited and digest_of_call(arguments_with(fingerprint)) not in inherited:
        earlier = fingerprint_of(function)
        if earlier and digest_of_call(arguments_with(earlier)) in inherited:
            return earlier
    return fingerprint


def call_function(
    name: str, function: Callable[[], Any], options: StepOptions
) -> Coroutine[Any, Any, Any]:
    """Call a user's function as a step, with the fingerprint of the values that it is bound to."""
    run = current_run("durable.call()")
    fingerprint, is_long = run.long_values.fingerprint(function)
    check = _Binding(function, run.long_values, fingerprint).check
    if fingerprint is None or not callable(function):
        return call_closure(name, function, options, check=check)
    step = _BoundClosure(name, function, options, function)
    step.changes = run.changed_closures
    step.shape.check = check
    if is_long:
        fingerprint = _recorded_form(run, function, fingerprint)
    if ("recorded", name, fingerprint) in step.changes:
        run.reject(
            f"the calls of durable.call({name!r}) have another order than before the replay, so "
            "one has got the result of another; iterate in a fixed order, such as with sorted()"
        )
    return run.later(name, arguments_with(fingerprint), options, for_call(step, run, {}))


def call_closure(
    name: str,
    function: Callable[[], Any],
    options: StepOptions = _DEFAULTS,
    *,
    code: Callable[..., Any] | None = None,
    fingerprint: str | None = None,
    check: Callable[[], None] | None = None,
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
    step.shape.check = check
    return run.later(name, arguments_with(fingerprint), options, for_call(step, run, {}))
