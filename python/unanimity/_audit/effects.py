"""Determines which operations of a coordination took effect.

The state of a coordination does not say: an aborted saga or workflow run may have completed some of
its steps. An operation whose outcome is unknown counts as applied.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from .records import FAILED_BLOCKS, saga_of

__all__ = ["LastingOperations", "applied_part"]


def applied_part(record: dict[str, Any]) -> dict[str, Any] | None:
    """Return a record without the operations that never took effect, or None if none did."""
    if "run" in record:
        # The operation of a run holds its arguments, which its completed steps may have stored.
        return {**record, FAILED_BLOCKS: []}
    operations = [operation for operation, _ in _applied(record)]
    if not operations and record["state"] == "aborted":
        return None
    return {**record, "operations": operations}


class LastingOperations:
    """Finds the operations that took effect and were not undone."""

    def __init__(self) -> None:
        """Start without any known compensation."""
        self._undone: set[tuple[str, str]] = set()

    def of(self, record: dict[str, Any]) -> list[dict[str, Any]]:
        """Return those of a finished coordination. Pass the coordinations newest first."""
        applied = list(_applied(record))
        saga = saga_of(record)
        # A compensation of a choreographed saga contains the operation that it undoes.
        if saga is not None and record["coordination_type"] == "eventual_consistency":
            self._undone.update(
                (saga, operation["operation_id"])
                for operation, _ in applied
                if _has_compensation(operation)
            )
            return []
        return [
            operation
            for operation, state in applied
            if not (state == "compensated" and _has_compensation(operation))
            and (saga, operation["operation_id"]) not in self._undone
        ]


def _has_compensation(operation: dict[str, Any]) -> bool:
    # A choreographed saga also reports a step with `compensation=None` as compensated.
    return operation.get("compensation", ...) is not None


def _applied(record: dict[str, Any]) -> Iterator[tuple[dict[str, Any], str | None]]:
    """Yield each operation that took effect or still may, with the state of its step, if any."""
    is_atomic = record["coordination_type"] in ("two_phase_commit", "event_sourcing")
    if is_atomic and record["state"] == "aborted":
        return
    states = {step.get("operation_id"): step.get("state") for step in record["steps"]}
    is_finished = record["completed_at"] is not None
    for operation in record["operations"]:
        state = states.get(operation["operation_id"])
        if state != "failed" and not (state == "pending" and is_finished):
            yield operation, state
