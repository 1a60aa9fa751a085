"""The names that identify workflows in the journal. Cheap to import: any command may need it."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from typing import Any

from .._engine import KEYS_PREFIX, QUEUE_WORKFLOW, RUN_KEY, SCHEDULE_WORKFLOW, WORKFLOW_KEY
from .times import utc_time

__all__ = [
    "DISPATCHERS",
    "INBOX_STORE",
    "NOBODY",
    "ORIGINAL_KEY",
    "RUN_KEY",
    "WORKFLOW_KEY",
    "activity_of",
    "call_in",
    "is_asleep",
    "is_dispatcher",
    "is_run_of_workflow",
    "store_name",
    "waiting_words",
    "without_dispatchers",
    "workflows_in",
]

DISPATCHERS = (QUEUE_WORKFLOW, SCHEDULE_WORKFLOW)
"""The reserved workflows, as whose runs the journal stores queues and schedules."""
INBOX_STORE = "workflows"
"""The participant through which transactions start runs and send messages."""
NOBODY = "nobody"
"""The owner of a coordination that is up for adoption. See `src/engine/recovery/handover.rs`."""
ORIGINAL_KEY = "unanimity.rerun_of"
"""The metadata key of the original in the transaction that starts a rerun, which is its link."""
_PREFIX = "workflow "
# A suspended run has a pseudo-owner instead of a process. See `model/workflow/sleep.rs`.
_ASLEEP, _UNTIL = "asleep, ", " until "


def store_name(workflow: str) -> str:
    """Return the store name under which a service registers a workflow's participant."""
    return f"{_PREFIX}{workflow}"


def is_asleep(owner: str) -> bool:
    """Whether this owner denotes a suspended run, which no process holds."""
    return owner.startswith(_ASLEEP)


def is_dispatcher(id: str) -> bool:
    """Whether the journal stores a queue or a schedule under this id."""
    kind, separator, _ = id.partition("/")
    return bool(separator) and kind in DISPATCHERS


def without_dispatchers(ids: Iterable[str]) -> list[str]:
    """Omit queues and schedules, which never finish, from the ids of open coordinations."""
    return [id for id in ids if not is_dispatcher(id)]


def call_in(id: str) -> tuple[str, int] | None:
    """Split an id of the form `RUN//n` into the id of the run and the number of the call."""
    run_id, _, number = id.rpartition("//")
    is_number = number.isascii() and number.isdecimal() and len(number) < 10
    return (run_id, int(number)) if run_id and is_number else None


def activity_of(run: Mapping[str, Any]) -> str | None:
    """Describe what an open run is doing or waiting for. `run` is its row from the engine."""
    if not run["is_recorded"]:
        return _sleep_of(run["owner"])
    calls = ", ".join(f"{name}()" for name in sorted(run["calls"]))
    until = None if run["due"] is None else f"{utc_time(run['due']):%Y-%m-%d %H:%M:%S}"
    queue = run.get("queue")
    if queue is not None and run["state"] != "parked" and not (run["state"] == "running" and calls):
        if queue.startswith(KEYS_PREFIX):
            return "waits for its debounce delay, or for the previous run of its key"
        return f"waits for a slot in the queue '{queue}'"
    if run["state"] == "queued":
        return "is about to begin" if until is None else f"begins at {until} UTC"
    if run["state"] == "retrying" and calls:
        return f"retries {calls}" + ("" if until is None else f" at {until} UTC")
    if run["state"] == "parked":
        return "waits for an operator, or for other code"
    if run["state"] == "undoing" and run.get("is_past_pivot"):
        return "ends without compensation, because it is past its pivot"
    if run["state"] in ("running", "undoing"):
        return f"runs {calls}" if calls else None
    if calls and not run["topics"]:
        return f"waits for {calls}"
    return waiting_words(run["topics"], until, run.get("more_topics", 0))


def _sleep_of(owner: str) -> str | None:
    """Describe a run that an earlier release has suspended, with the time in its owner's name."""
    if not is_asleep(owner):
        return None
    until = owner.rpartition(_UNTIL)[2]
    about = until[:16].replace("T", " ")
    return f"waits until about {about} UTC" if about[:1].isdigit() else "waits for a message"


def waiting_words(topics: Collection[str] | None, until: str | None, more: int = 0) -> str:
    """Describe what a run is waiting for. `until` is a time in UTC."""
    time = "" if until is None else f" until {until} UTC"
    named = ", ".join(f"'{topic}'" for topic in topics or ())
    named += f" and {more} more" if more else ""
    return f"waits for a message {named}{time}" if named else f"sleeps{time}"


def workflows_in(stores: Collection[str]) -> list[str]:
    """Return the names of the workflows among the stores of a coordination."""
    return [store.removeprefix(_PREFIX) for store in stores if store.startswith(_PREFIX)]


def is_run_of_workflow(stores: Collection[str], operations: Collection[Mapping[str, Any]]) -> bool:
    """Whether a coordination is a workflow run, which may legitimately wait for years."""
    workflows = workflows_in(stores)
    return len(workflows) == 1 and [it.get("type") for it in operations] == workflows
