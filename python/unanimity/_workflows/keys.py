"""The context of a running call: its idempotency key and its task."""

from __future__ import annotations

from contextvars import ContextVar
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from .._engine import Task
    from .runtime import Workflows

__all__ = ["CURRENT_KEY", "CURRENT_TASK", "key_of", "run_of_key"]

CURRENT_KEY: ContextVar[str | None] = ContextVar("unanimity_idempotency_key", default=None)
"""The idempotency key of the current step, which is the same for all of its attempts."""
CURRENT_TASK: ContextVar[tuple[Workflows, Task]] = ContextVar("unanimity_task")


def key_of(run_id: str, call_path: str, generation: int) -> str:
    """Return the idempotency key of a call."""
    return f"{run_id}/{generation}:{call_path}" if generation else f"{run_id}/{call_path}"


def run_of_key(key: str) -> str:
    """Extract the run id from an idempotency key. A call path contains one slash."""
    return key.rsplit("/", 2)[0]
