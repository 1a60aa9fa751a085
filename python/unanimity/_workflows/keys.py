"""The idempotency keys of calls."""

from __future__ import annotations

from contextvars import ContextVar

__all__ = ["CURRENT_KEY", "key_of", "run_of_key"]

CURRENT_KEY: ContextVar[str | None] = ContextVar("unanimity_idempotency_key", default=None)
"""The idempotency key of the current step, which is the same for all of its attempts."""


def key_of(run_id: str, call_path: str) -> str:
    """Return the idempotency key of a call."""
    return f"{run_id}/{call_path}"


def run_of_key(key: str) -> str:
    """Extract the run id from an idempotency key. A call path contains one slash."""
    return key.rsplit("/", 2)[0]
