"""Reads what a journal has noted about lost records, and lists it as stuck work.

Services write these notes when they find that the journal has gone back in time. Invariant: a loss
is listed until an operator acknowledges it, and a held transaction until it has been finished.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from datetime import datetime, timezone
from typing import TYPE_CHECKING, Any

from ..._base.formatting import command
from ..._base.times import utc_time

if TYPE_CHECKING:
    from .deployment import Reader

JOURNAL = "unanimity.journal"
"""Stands for the journal where an alert or a list needs a coordination id."""


def read_losses(reader: Reader, *, with_commits: bool = False) -> dict[str, Any]:
    """Read the unacknowledged losses. A cluster's journal has no notes."""
    # Not `getattr(reader, ...)`, because a client forwards every name to its service.
    read = getattr(type(reader), "losses", None)
    found: dict[str, Any] = {} if read is None else json.loads(read(reader, with_commits))
    return found


def stuck_by_losses(reader: Reader) -> Iterator[tuple[str, str, datetime, str, str, str]]:
    """Yield the id, the state, the time, the kind, the reason and the next step of each entry."""
    found = read_losses(reader)
    losses = found.get("losses", [])
    since = utc_time(losses[0]["at"]) if losses else datetime.now(timezone.utc)
    if losses:
        why = f"the journal has lost records: {losses[0]['reason']}"
        step = f"run `{command('reconcile')}`, and acknowledge the loss with --apply"
        yield JOURNAL, "rewound", since, "operator", why, step
    for held in found.get("held", []):
        why = (
            f"it is prepared in {', '.join(held['stores'])}, and the journal has no commit for it, "
            "but another store may have committed it"
        )
        if held["decision"] is None:
            resolve = command("reconcile", commit=held["id"])
            step = f"if another store has its change, run `{resolve}`; otherwise use --abort"
        else:
            step = f"start a service with that store, which delivers the {held['decision']}"
        yield held["id"], "prepared", since, "operator", why, step
