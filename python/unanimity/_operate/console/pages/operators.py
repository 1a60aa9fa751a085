"""The page of operator actions: what was done, when, by whom and why.

The journal has a list of actions. The records of the latest coordinations add details, and the
actions of earlier releases. Invariant: it reads a bounded number of both.

It also covers the manual actions on a workflow run. Each is a message in the run's inbox.
Invariant: an action is listed as soon as it is recorded, even if no process has handled it yet.
"""

from __future__ import annotations

import json
from datetime import datetime, timezone
from typing import TYPE_CHECKING, Any

from ...._observe.history.operators import (
    SENT_BY_OPERATOR,
    Intervention,
    intervention_of,
    interventions_in,
    unsigned,
)
from ...._observe.history.records import CoordinationRecord, history_filter
from ...._runtime.http_server import Response
from ..html.frame import Frame, page
from ..html.markup import link_to_run, table, tag, time_ago
from .open_work import link_to

if TYPE_CHECKING:
    from ..html.markup import Markup
    from ..router import PageContext

_READ = 1_000
# Actions on a run are in its inbox, which takes a read for each run.
_RUNS_READ = 100
_ROWS = 200
_ABOUT = f"The latest {_ROWS} actions. The reason for a decision about a draft is on its page."
_NEVER = datetime.min.replace(tzinfo=timezone.utc)


def operators(context: PageContext, frame: Frame) -> Response:
    """List the operator actions, newest first."""
    chosen = history_filter(None, None, None, None, _READ, outline=True)
    records = [CoordinationRecord.from_engine(row) for row in context.reader.history(chosen)]
    detailed: list[tuple[Intervention, str, Markup]] = []
    for record in records:
        if record._run is None:
            id = record.saga_id or record.coordination_id
            detailed += [(one, id, link_to(id)) for one in interventions_in(record)]
    for run in [record for record in records if record._run is not None][:_RUNS_READ]:
        id = run.coordination_id
        of_run = interventions_in_run(run, context.reader.read_inbox(id))
        detailed += [(one, id, link_to_run(id)) for one in of_run]
    sagas = {it.coordination_id: it.saga_id for it in records}
    found: list[tuple[Intervention, Markup | str]] = []
    for row in context.reader.actions(_ROWS):
        one, id = intervention_of(row), sagas.get(row["id"]) or row["id"]
        whole = id and id.partition("//")[0]
        # The record describes the same action more precisely, but may lack its time.
        same = next((it for it in detailed if (it[1], it[0].why) == (whole, one.why)), None)
        if same is not None:
            detailed.remove(same)
            found.append((one._replace(did=same[0].did), same[2]))
        elif id is not None or not (one.why and any(it[0].why == one.why for it in detailed)):
            found.append((one, "" if id is None else link_to(id)))
    found += [(one, link) for one, _, link in detailed]
    found.sort(key=lambda pair: pair[0].at or _NEVER, reverse=True)
    rows = [(time_ago(one.at), one.who, one.did, one.why, link) for one, link in found[:_ROWS]]
    headers = ("time", "operator", "action", "reason", "coordination")
    content = table(headers, rows, "No manual actions have been recorded.")
    return page(
        frame, "/operators", "Operators", tag("section", content), tag("p", _ABOUT, class_="note")
    )


def interventions_in_run(run: CoordinationRecord, records: str | None) -> list[Intervention]:
    """List the operator actions on a run, in order. `records` is the result of `read_run`."""
    inbox = [] if records is None else json.loads(records)[1]
    found = []
    for message in inbox:
        if (action := _action_in(message, run.coordination_id)) is not None:
            row = {"at": message["sent_at"], "who": None, "did": action[0], "why": action[1]}
            found.append(intervention_of(row))
    # A run of an earlier release has no inbox.
    return found or interventions_in(run)


def _action_in(message: dict[str, Any], run_id: str) -> tuple[str, str | None] | None:
    """Return what an operator did and why, or None if the message came from a program."""
    ((kind, body),) = message["body"].items()
    if kind == "value":
        _, is_manual, reason = message["id"].partition(SENT_BY_OPERATOR)
        return (f"sent a message: {body['topic']}", reason) if is_manual else None
    reason = body.get("reason")
    step = "" if body.get("call") is None else f": {run_id}//{body['call']}"
    if kind == "retry":
        return f"retried{step}", reason
    if kind == "resolve" and not body.get("is_deadlock"):
        did = "done manually" if body["decision"].lower() == "commit" else "abandoned"
        return f"{did}{step}", reason
    # Programs also cancel and abort runs, but do not sign their reasons.
    if kind not in ("cancel", "abort") or unsigned(reason) == reason:
        return None
    if kind == "cancel":
        return "cancelled", reason
    # The engine stores a sentence without a colon before the reason.
    return "aborted", reason.partition(": ")[2]
