"""The context of a running call: its idempotency key and its task."""

from __future__ import annotations

from collections.abc import Iterator
from contextvars import ContextVar
from typing import TYPE_CHECKING

from .._base.contexts import contextmanager

if TYPE_CHECKING:
    from .._engine import Task
    from .runtime import Workflows

__all__ = [
    "CURRENT_KEY",
    "CURRENT_TASK",
    "IS_DYNAMIC_TOOL",
    "IS_UNRECORDED",
    "key_of",
    "unrecorded",
]

CURRENT_KEY: ContextVar[str | None] = ContextVar("unanimity_idempotency_key", default=None)
"""The idempotency key of the current step, which is the same for all of its attempts."""
CURRENT_TASK: ContextVar[tuple[Workflows, Task]] = ContextVar("unanimity_task")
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


def key_of(run_id: str, call_path: str, generation: int) -> str:
    """Return the idempotency key of a call."""
    return f"{run_id}/{generation}:{call_path}" if generation else f"{run_id}/{call_path}"
