"""The manual actions on a coordination: who performed them, when and why.

The journal stores the reason that an operator gives. The console and the command line sign it:
`the bank has opened (Ada, 2030-01-31 12:00:00Z)`. Invariant: an unsigned reason, as a program
gives it, is also shown.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from datetime import datetime, timezone
from typing import TYPE_CHECKING, Any, NamedTuple

from ..._base.formatting import count_of, plain
from ..._base.times import utc_time
from ..._engine import CANCEL_TOPIC, DISMISSED_TOPIC, RETRY_TOPIC

if TYPE_CHECKING:
    from .records import CoordinationRecord
    from .steps import StepRecord

SENT_BY_OPERATOR = ", sent by an operator: "
"""Precedes the reason in the id of an operator's message, which is how the journal records it."""
_NAME_CHARACTERS_MAX = 80
_SIGNATURE = r" \((?P<who>[^()]+), (?P<at>\d{4}-\d\d-\d\d \d\d:\d\d:\d\dZ)\)"
_SIGNED = re.compile(rf"{_SIGNATURE}$")


class Intervention(NamedTuple):
    """An operator action. If the reason is unsigned, `at` is None and `who` is ""."""

    at: datetime | None
    who: str
    did: str
    why: str


def signed(reason: str, who: str) -> str:
    """Append a signature (name and time) to a reason."""
    name = plain(who).strip().replace("(", "[").replace(")", "]")[:_NAME_CHARACTERS_MAX]
    return f"{reason} ({name or 'somebody'}, {datetime.now(timezone.utc):%Y-%m-%d %H:%M:%SZ})"


def unsigned(reason: str) -> str:
    """Return a reason without its signature."""
    return _SIGNED.sub("", reason)


def interventions_in(record: CoordinationRecord) -> list[Intervention]:
    """List the operator actions on a coordination, in order."""
    found: dict[Intervention, None] = {}
    for action in record._manual_actions:
        why = action["why"]
        did = action["did"] if action["target"] is None else f"{action['did']}: {action['target']}"
        signature = _SIGNED.search(why)
        if signature is None and action["is_abort"]:
            # An unsigned abort came from a program, not an operator.
            continue
        at = who = None
        if signature is not None:
            who = signature["who"]
            at = datetime.strptime(signature["at"], "%Y-%m-%d %H:%M:%SZ").replace(
                tzinfo=timezone.utc
            )
        found[Intervention(at, who or "", did, unsigned(why))] = None
    return sorted(found, key=lambda one: (one.at is not None, one.at or record.created_at))


def intervention_of(row: dict[str, Any]) -> Intervention:
    """Convert an action from the journal's list of them. Its reason may be signed."""
    why = row["why"] or ""
    signature = _SIGNED.search(why)
    who = row["who"] or (signature["who"] if signature else "")
    return Intervention(utc_time(row["at"]), who, row["did"], unsigned(why))


def retry_action(steps: Sequence[tuple[str, str | None]], count: int) -> tuple[str | None, str]:
    """Return the coordination and the wording for the retry of `count` of these steps."""
    ids = {id for _, id in steps}
    what = steps[0][0] if len(steps) == 1 else count_of(count, "step")
    return ids.pop() if len(ids) == 1 else None, f"retried: {what}"


def message_action(run_id: str, topic: str, value: Any, id: str) -> tuple[str, str, str]:
    """Return the subject, the wording and the reason for an operator's message to a run."""
    if topic == DISMISSED_TOPIC:
        return id, "dismissed", str(value)
    if topic in (CANCEL_TOPIC, RETRY_TOPIC):
        return run_id, "cancelled" if topic == CANCEL_TOPIC else "retried", str(value)
    return run_id, f"sent a message: {topic}", id.partition(SENT_BY_OPERATOR)[2]


def is_retry_note(step: StepRecord) -> bool:
    """Whether a step's note is the reason for an operator's retry, rather than an error."""
    if step.redrives:
        return step.note in (step.redrives[-1], unsigned(step.redrives[-1]))
    # Earlier releases kept only the note.
    return (step.note or "").startswith("redriven by an operator")
