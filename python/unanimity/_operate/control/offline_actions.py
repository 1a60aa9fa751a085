"""An operator's actions on a journal that no service of this machine performs.

The methods are those of `ServiceReader`. Invariant: an action is recorded once it has succeeded.
"""

from __future__ import annotations

from typing import Any

from ..._base.log import logger
from ..._engine import JournalReader
from ..._exceptions import UnanimityError
from ..._observe.history.operators import message_action, retry_action

_logger = logger("unanimity.control")


class OfflineActions:
    """Changes coordinations in the journal, or through the live processes that drive them."""

    def __init__(self, reader: JournalReader) -> None:
        """Wrap a journal that is open for writing."""
        self._reader = reader

    def record(self, id: str | None, did: str, why: str | None) -> None:
        """Record an action, which has taken effect even if this fails."""
        try:
            self._reader.record_action((id, did, why or "", ""))
        except UnanimityError as error:
            _logger.warning("the journal may lack an operator's action: %r", error)

    def resolve(self, id: str, outcome: str, reason: str) -> dict[str, Any]:
        """Record a decision, and return the updated coordination."""
        row = self._reader.resolve(id, outcome, reason)
        self.record(id, f"resolved: {outcome}", reason)
        return row

    def mark(self, id: str, outcome: str, reason: str) -> None:
        """Like `resolve` after a manual repair: no store applies its change any more."""
        self._reader.mark(id, outcome, reason)
        self.record(id, f"resolved: {outcome}", reason)

    def resolve_call(self, run_id: str, call: int, outcome: str, reason: str) -> bool:
        """End a step of a workflow run. Returns False if the run has finished."""
        if is_sent := self._reader.resolve_call(run_id, call, outcome, reason):
            self.record(f"{run_id}//{call}", f"resolved: {outcome}", reason)
        return is_sent

    def abort(self, id: str, reason: str) -> bool:
        """Abort an undecided coordination. Returns whether it is aborted."""
        if is_aborted := self._reader.abort(id, reason):
            self.record(id, "aborted", reason)
        return is_aborted

    def send(self, run_id: str, topic: str, value: Any, id: str) -> bool:
        """Send a message to a workflow run. Returns False if the run has finished."""
        if is_sent := self._reader.send(run_id, topic, value, id):
            self.record(*message_action(run_id, topic, value, id))
        return is_sent

    def redrive(self, operation_id: str, coordination_id: str | None, reason: str | None) -> bool:
        """Retry a parked step."""
        if is_retried := self._reader.redrive(operation_id, coordination_id, reason):
            self.record(*retry_action([(operation_id, coordination_id)], 1), reason)
        return is_retried

    def redrive_steps(self, steps: list[tuple[str, str]], reason: str | None) -> int:
        """Retry several parked steps, and return how many were parked."""
        if count := self._reader.redrive_steps(steps, reason):
            self.record(*retry_action(steps, count), reason)
        return count
