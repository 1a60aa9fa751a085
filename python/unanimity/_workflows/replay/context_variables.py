"""The context variables of a step: those that it inherits from its workflow, and its own.

They are not recorded: a replay sets them again. Invariant: nothing that a step sets reaches the
function, or another attempt.
"""

from __future__ import annotations

import decimal
from collections.abc import Iterable, Iterator
from contextvars import ContextVar, copy_context
from typing import TYPE_CHECKING, Any, NamedTuple, TypeAlias

from ..._base.contexts import contextmanager

if TYPE_CHECKING:
    from ..._engine import Task
    from ..._runtime.attempt import Attempt
    from ..worker.heartbeats import Heartbeats
    from ..worker.service_workflows import Workflows

Variables: TypeAlias = "list[tuple[ContextVar[Any], Any]]"

_WITHHELD: ContextVar[frozenset[ContextVar[Any]]] = ContextVar(
    "unanimity_withheld", default=frozenset()
)
# The variables that make code a part of a workflow function.
_INTERNAL: set[ContextVar[Any]] = {_WITHHELD}


def keep_from_steps(*variables: ContextVar[Any]) -> None:
    """Declare variables that no step may inherit."""
    _INTERNAL.update(variables)


@contextmanager
def withholding(variables: Iterable[ContextVar[Any]]) -> Iterator[None]:
    """Keep variables from the steps that are called in this block."""
    # The garbage collector may close a coroutine in another context, where a token is invalid.
    before = _WITHHELD.get()
    _WITHHELD.set(before.union(variables))
    try:
        yield
    finally:
        _WITHHELD.set(before)


def current_variables() -> Variables:
    """Return the variables that a step inherits if it is called now."""
    context = copy_context()
    if _INTERNAL.issuperset(context):
        return []
    withheld = _WITHHELD.get()
    return [
        (variable, _detached(value))
        for variable, value in context.items()
        if variable not in _INTERNAL and variable not in withheld
    ]


def set_variables(variables: Variables) -> None:
    """Set variables in the context of an attempt."""
    for variable, value in variables:
        variable.set(_detached(value))


def _detached(value: Any) -> Any:
    # Programs change `decimal.getcontext()` in place, and so does every rounding.
    return value.copy() if type(value) is decimal.Context else value


# ---- the running call ----------------------------------------------------------------------------


class RunningTask(NamedTuple):
    """The engine's request to work on a call, and the attempt that does the work."""

    workflows: Workflows
    task: Task
    attempt: Attempt
    heartbeats: Heartbeats

    @property
    def key(self) -> str:
        """The idempotency key of the call, which is the same for all of its attempts."""
        run_id, call_path, generation = self.task.key
        return f"{run_id}/{generation}:{call_path}" if generation else f"{run_id}/{call_path}"


CURRENT_TASK: ContextVar[RunningTask] = ContextVar("unanimity_task")
TASK_OF_ATTEMPT: dict[Attempt, RunningTask] = {}
"""The running calls, for threads that know only their attempt."""
IS_DYNAMIC_TOOL = ContextVar("unanimity_dynamic_tool", default=False)
"""Whether the current step runs a tool of an agent's dynamic toolset."""
IS_UNRECORDED = ContextVar("unanimity_unrecorded", default=False)


@contextmanager
def unrecorded() -> Iterator[None]:
    """Mark a step that was called outside a workflow, as an ordinary function."""
    # The garbage collector may close a coroutine in another context, where a token is invalid.
    before = IS_UNRECORDED.get()
    IS_UNRECORDED.set(True)
    try:
        yield
    finally:
        IS_UNRECORDED.set(before)
