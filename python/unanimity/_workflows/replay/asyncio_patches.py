"""Makes asyncio behave the same in every replay, and in every version of Python."""

from __future__ import annotations

import asyncio
import sys
from asyncio import isfuture, tasks
from collections.abc import AsyncGenerator, Collection, KeysView, Set
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial
from traceback import walk_stack
from types import FrameType
from typing import TYPE_CHECKING, Any

from ..._base.log import logger
from ..._exceptions import InvalidUse
from ..._runtime.hooks import hash_gathers
from ..._values.tracebacks import report_of

if TYPE_CHECKING:
    from .run_state import Run

_logger = logger("unanimity.workflows")

# ---- TaskGroup -----------------------------------------------------------------------------------

# Keeps `asyncio.TaskGroup` from losing the cancellation of a run. A group that is both failing and
# cancelled raises only its errors, so a function that handles them would continue. Python 3.13
# cancels the task again instead, which interrupts its cleanup. Here, such a group raises
# `CancelledError` in every version. This needs private attributes of `TaskGroup`.


_CREATE_TASK = None
if sys.version_info >= (3, 11):
    _CREATE_TASK = asyncio.TaskGroup.create_task.__code__
# The callbacks in which a group and a timeout cancel their task. They handle that themselves.
_OWN_CANCELLATIONS = ("_on_task_done", "_on_timeout")


def calling_group() -> Any:
    """Return the group that is asking the loop for a task, or None."""
    frame = sys._getframe(2)
    return frame.f_locals["self"] if frame.f_code is _CREATE_TASK else None


def prefer_cancellation(run: Run, groups: list[Any]) -> None:
    """Make the groups of a task that is being cancelled raise `CancelledError` if they fail."""
    if sys._getframe(2).f_code.co_name in _OWN_CANCELLATIONS:
        return
    for group in groups:
        if group._exiting and not group._tasks and group._on_completed_fut is None:
            continue
        if group._aborting:
            _replace_errors(run, group, list(group._errors))
        for member in group._tasks:
            member.add_done_callback(partial(_check_member, run, group))


def _check_member(run: Run, group: Any, member: asyncio.Task[Any]) -> None:
    if not member.cancelled() and (error := member.exception()) is not None:
        _replace_errors(run, group, [error])


def _replace_errors(run: Run, group: Any, errors: list[BaseException]) -> None:
    if run.is_leaving or not run.patched("unanimity.cancels groups"):
        return
    # A group raises this in preference to anything else, once its members have finished.
    if group._base_error is None:
        group._base_error = asyncio.CancelledError(run.cancelled_because)
    if errors and not run.is_replaying:
        kinds = ", ".join(type(it).__name__ for it in errors)
        _logger.warning(
            "the run %s was cancelled, so its TaskGroup does not raise %s", run.id, kinds
        )


# ---- wait_for ------------------------------------------------------------------------------------

# Numbers the calls inside `asyncio.wait_for` as other versions of Python would. Until Python 3.11,
# `wait_for` runs a coroutine in a new task. Later versions run it in the caller's task, which
# changes the paths of its calls, and of the caller's later calls and tasks. A history does not
# record the version, so a replay that does not match is repeated with the other numbering.
#
# The order in which concurrent tasks run differs too, and cannot be imitated. A run whose tasks
# have raced for random values or messages is therefore pinned to its kind of `wait_for`, by a
# patch.

CREATES_TASK = sys.version_info < (3, 12)
OWN_PIN = f"unanimity.wait_for {'task' if CREATES_TASK else 'inline'}"
OTHER_PIN = f"unanimity.wait_for {'inline' if CREATES_TASK else 'task'}"
PINNED = (
    f"it must finish on Python {'3.12 or newer' if CREATES_TASK else '3.11 or older'}, because it "
    "uses asyncio.wait_for, and its concurrent tasks would get their random values or messages "
    "in another order"
)
_WAIT_FOR = tasks.wait_for.__code__
# How `wait_for` reaches the loop: `create_task` in older versions, and `call_at` in newer ones.
_INTERMEDIATE = frozenset(("ensure_future", "_ensure_future", "__aenter__", "reschedule"))


@dataclass(slots=True)
class VirtualTask:
    """The counters of the task that an older `wait_for` would have created."""

    frame: FrameType
    path: str
    children: int = 0
    calls: int = 0

    def is_running(self) -> bool:
        """Whether the caller is still inside this `wait_for`."""
        return any(frame is self.frame for frame, _ in walk_stack(sys._getframe()))


def calling_wait_for() -> FrameType | None:
    """Return the frame of the `wait_for` that is calling the loop, if its version matters."""
    frame: FrameType | None = sys._getframe(2)
    while frame is not None and _is_intermediate(frame):
        frame = frame.f_back
    if frame is None or frame.f_code is not _WAIT_FOR:
        return None
    timeout = frame.f_locals["timeout"]
    return None if timeout is None or timeout <= 0 or isfuture(frame.f_locals["fut"]) else frame


def _is_intermediate(frame: FrameType) -> bool:
    return frame.f_code.co_name in _INTERMEDIATE and frame.f_globals.get("__package__") == "asyncio"


# ---- as_completed --------------------------------------------------------------------------------

# Recovers the order of the coroutines that a workflow has passed to `asyncio.as_completed`. That
# function puts them into a set before it creates their tasks, so their order would depend on memory
# addresses and differ on replay. Only its stack frame still has the caller's order.

# The code object that builds the set, and the name of its argument. Python 3.13 uses a class.
_ITERATOR = getattr(tasks, "_AsCompletedIterator", None)
_AS_COMPLETED, _ARGUMENT = (
    (tasks.as_completed.__code__, "fs")
    if _ITERATOR is None
    else (_ITERATOR.__init__.__code__, "aws")
)


def given_to_as_completed() -> Collection[Any]:
    """Return the argument of `as_completed` if that function is on the stack; otherwise nothing."""
    frame: FrameType | None = sys._getframe(2)
    while frame is not None and frame.f_globals is vars(tasks):
        if frame.f_code is _AS_COMPLETED:
            return _in_order(frame.f_locals[_ARGUMENT])
        frame = frame.f_back
    return ()


def _in_order(given: object) -> Collection[Any]:
    if isinstance(given, KeysView) or (
        isinstance(given, Collection) and not isinstance(given, Set)
    ):
        return given
    raise InvalidUse(
        f"asyncio.as_completed() received a {type(given).__name__} of coroutines, whose order a "
        "replay cannot reproduce; pass a list instead"
    )


# ---- futures -------------------------------------------------------------------------------------

# Gives the futures of a run hashes that are the same in every replay. `asyncio.wait` returns sets,
# whose order would otherwise depend on memory addresses. A future is numbered when it is first
# hashed, so those that asyncio only uses internally do not count.


def _stable_hash(future: Any) -> int:
    loop = future.get_loop()
    if not hasattr(loop, "hashed_futures"):
        return object.__hash__(future)
    if not hasattr(future, "_run_hash"):
        future._run_hash = loop.hashed_futures = loop.hashed_futures + 1
    return future._run_hash  # type: ignore[no-any-return]


class RunFuture(asyncio.Future[Any]):
    """A future that a run's loop has created, such as that of `asyncio.shield`."""

    __slots__ = ("_run_hash",)
    __hash__ = _stable_hash


def number_gathers() -> None:
    """Include the futures of `asyncio.gather`. Those of other event loops keep their hashes."""
    hash_gathers(_stable_hash)


# ---- async generators ----------------------------------------------------------------------------

# Closes the async generators that a workflow function has abandoned, as with `break`. The garbage
# collector may decide when that happens. Invariant: closing therefore calls no step, and changes
# neither the paths nor the hashes of the function's tasks.


IS_CLOSING: ContextVar[bool] = ContextVar("unanimity_is_closing", default=False)
"""Whether the caller is the cleanup code of an abandoned generator."""


class _Closing(asyncio.Task[None]):
    path = "0"


def close_abandoned(run: Run, generator: AsyncGenerator[Any, Any]) -> None:
    """Close a generator in a task of the run's loop."""

    async def close() -> None:
        IS_CLOSING.set(True)
        try:
            await generator.aclose()
        except Exception as error:
            if not (run.is_replaying or run.is_leaving or run.trouble):
                text = "the run %s has abandoned an async generator whose cleanup has failed: %s"
                _logger.error(text, run.id, report_of(error))

    run.add_task(_Closing(close(), loop=run.loop))
