"""An operator's actions on a journal that no service of this machine performs.

The methods are those of `ServiceReader`. Invariant: an action is recorded before it begins.
"""

from __future__ import annotations

from typing import Any

from ..._engine import JournalReader
from ..._observe.actions import Action, recorded
from ..._observe.history.operators import message_action, retry_action


class OfflineActions:
    """Changes coordinations in the journal, or through the live processes that drive them."""

    def __init__(self, reader: JournalReader) -> None:
        """Wrap a journal that is open for writing."""
        self._reader = reader
        self._record = reader.record_action

    def resolve(self, id: str, outcome: str, reason: str) -> dict[str, Any]:
        """Record a decision, and return the updated coordination."""
        with recorded(self._record, Action(id, f"resolved: {outcome}", reason)):
            return self._reader.resolve(id, outcome, reason)

    def mark(self, id: str, outcome: str, reason: str) -> None:
        """Like `resolve` after a manual repair: no store applies its change any more."""
        with recorded(self._record, Action(id, f"resolved: {outcome}", reason)):
            self._reader.mark(id, outcome, reason)

    def resolve_call(self, run_id: str, call: int, outcome: str, reason: str) -> bool:
        """End a step of a workflow run. Returns False if the run has finished."""
        action = Action(f"{run_id}//{call}", f"resolved: {outcome}", reason)
        with recorded(self._record, action):
            return action.returned(self._reader.resolve_call(run_id, call, outcome, reason))

    def abort(self, id: str, reason: str) -> bool:
        """Abort an undecided coordination. Returns whether it is aborted."""
        with recorded(self._record, Action(id, "aborted", reason)) as action:
            return action.returned(self._reader.abort(id, reason))

    def send(self, run_id: str, topic: str, value: Any, id: str) -> bool:
        """Send a message to a workflow run. Returns False if the run has finished."""
        with recorded(self._record, Action(*message_action(run_id, topic, value, id))) as action:
            return action.returned(self._reader.send(run_id, topic, value, id))

    def redrive(self, operation_id: str, coordination_id: str | None, reason: str | None) -> bool:
        """Retry a parked step."""
        action = Action(*retry_action([(operation_id, coordination_id)], 1), reason)
        with recorded(self._record, action):
            return action.returned(self._reader.redrive(operation_id, coordination_id, reason))

    def redrive_steps(self, steps: list[tuple[str, str]], reason: str | None) -> int:
        """Retry several parked steps, and return how many were parked."""
        with recorded(self._record, Action(*retry_action(steps, len(steps)), reason)) as action:
            count = self._reader.redrive_steps(steps, reason)
            action.did = retry_action(steps, count)[1]
            return action.returned(count)
