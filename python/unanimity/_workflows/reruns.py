"""Runs a finished run again. The engine decides which of its results are reused.

One transaction starts the rerun, and its record is the link from the original. Its id is derived
from the original's. Invariant: a run is rerun at most once, so that two reruns cannot both do what
it had left undone.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import dataclass
from hashlib import sha256
from itertools import count
from typing import TYPE_CHECKING, Any

from .._base.arguments import NAME_MAX, checked_text
from .._base.log import logger
from .._base.workflow_names import INBOX_STORE, ORIGINAL_KEY, RUN_KEY, WORKFLOW_KEY
from .._coordination.attempts import ANSWER_KEY, Attempts, attempt_id
from .._coordination.internals import TransactionInternals
from .._engine import (
    INCARNATION_KEY,
    LABELS_KEY,
    OPTIONS_KEY,
    RERUN_KEY,
    RESUMPTION_TOPIC,
    children_in,
    plan_rerun,
)
from .._exceptions import InvalidRequest
from .._views.model import Facts, Table, View
from .._views.viewed import Printed
from .identity import id_of_rerun
from .inbox import checked_new_id
from .legacy import Describe, outcome_of

if TYPE_CHECKING:
    from .._history.records import CoordinationRecord
    from .runtime import Workflows

__all__ = ["PlannedStep", "RerunPlan", "find_link", "finished_run", "plan_of", "rerun"]

_logger = logger("unanimity.workflows")

_ATTEMPTS = 5
_REASONS = {
    "repeated": "it did not complete, and keeps its idempotency key if it has the same arguments",
    "rejected": "it was rejected",
    "compensated": "it was compensated",
    "chosen": "it is from_step",
    "dependent": "it followed a call that runs again",
}


@dataclass(frozen=True)
class PlannedStep:
    """A step, transaction or child of a finished run, and what a rerun would do with it.

    Examples:
        >>> from unanimity.durable import PlannedStep
        >>> PlannedStep("reserve", "step", False, "it was compensated").is_reused
        False
    """

    name: str
    kind: str
    is_reused: bool
    reason: str


@dataclass(frozen=True)
class RerunPlan(Printed):
    """What `run.rerun()` would do, if the workflow makes the same calls as before.

    `id` is the id that the rerun would get. `steps` has the calls of the original, in order; calls
    that it never made run too. `dropped_messages` has the topics of the messages that would not be
    delivered again, because they may be responses to calls that run again.

    Examples:
        >>> from unanimity import durable
        >>> @durable.step
        ... async def fetch() -> None: ...
        >>> @durable.workflow
        ... async def ingest() -> None:
        ...     await fetch()
        >>> run = await memory_service(workflows=[ingest]).start_workflow(ingest)
        >>> await run.result()
        >>> plan = await run.rerun(dry_run=True)
        >>> plan.reused, plan.to_run
        (('fetch',), ())
    """

    run_id: str
    id: str
    steps: tuple[PlannedStep, ...]
    dropped_messages: tuple[str, ...] = ()

    @property
    def reused(self) -> tuple[str, ...]:
        """The names of the calls whose outcomes would be reused."""
        return tuple(it.name for it in self.steps if it.is_reused)

    @property
    def to_run(self) -> tuple[str, ...]:
        """The names of the calls that would run again."""
        return tuple(it.name for it in self.steps if not it.is_reused)

    def _table(self) -> Table:
        rows = [
            (it.name, it.kind, "reused" if it.is_reused else "runs again", it.reason)
            for it in self.steps
        ]
        return Table("", ("step", "kind", "in the rerun", "why"), rows, "The run had no steps.")

    def _view(self) -> View:
        facts: list[tuple[str, object]] = [("run", self.run_id), ("rerun", self.id)]
        if self.dropped_messages:
            facts.append(("dropped messages", ", ".join(self.dropped_messages)))
        return View("", self, (Facts(facts), self._table()))


def _link_id(run: CoordinationRecord) -> str:
    identity = f"{run.coordination_id} {run.metadata[WORKFLOW_KEY]}"
    return f"{RERUN_KEY}/{sha256(identity.encode()).hexdigest()[:32]}"


async def find_link(describe: Describe, run: CoordinationRecord) -> CoordinationRecord | None:
    """Return the transaction that has started the rerun of a run, if there is one."""
    for number in count(1):
        record = await describe(attempt_id(_link_id(run), number))
        if record is None or record._known_decision == "COMMIT":
            return record
    raise AssertionError("the loop does not end")


async def finished_run(workflows: Workflows, run_id: str) -> CoordinationRecord:
    """Return the record of a run, or raise `InvalidRequest` if it cannot be rerun."""
    run = await workflows.internals.describe(run_id)
    if run is None or run._run is None:
        message = f"there is no run '{run_id}'; check the id, and whether retention has removed it"
        raise InvalidRequest(message, code="request.not_found")
    if run.completed_at is None:
        problem = "it has not finished; retry it if it is parked, or cancel it first"
    elif run._run["parent"] is not None:
        parent = run._run["parent"]
        problem = f"it is a child; rerun its parent '{parent}', or the outermost run above that"
    elif run._run["joined"] is not None:
        problem = f"it has joined the run '{run._run['joined']}'; rerun that one"
    else:
        return run
    raise InvalidRequest(f"the run '{run_id}' cannot be run again: {problem}")


async def _inheritance(
    workflows: Workflows, run: CoordinationRecord, from_step: str | None = None
) -> dict[str, Any]:
    internals, run_id, started = (
        workflows.internals,
        run.coordination_id,
        run.metadata[WORKFLOW_KEY],
    )
    records, children = await internals.run_records(run_id) or "[[], []]", {}
    for child_id in children_in(run_id, records):
        child = await internals.describe(child_id)
        marks = {} if child is None else child.metadata
        is_own = marks.get(RUN_KEY) == run_id and marks.get(INCARNATION_KEY, started) == started
        if child is not None and is_own:
            if child.completed_at is None:
                # It has reported its outcome, and its end record is about to follow.
                await workflows.service.wait_for(child_id)
                child = await internals.describe(child_id) or child
            children[child_id] = await _inheritance(workflows, child)
    error = (await outcome_of(internals.describe, run)).get("error")
    # An error that was being handled when another was raised has not caused that one.
    causes = str((error or {}).get("traceback")).rpartition("During handling of the above")[2]
    quoted = "" if error is None else f"{run.error_message}\n{causes}"
    original = (run_id, started, run.metadata.get(RERUN_KEY))
    return plan_rerun(original, records, quoted, children, from_step)


def _new_id(run: CoordinationRecord, id: str | None, from_step: str | None) -> str:
    if from_step is not None:
        checked_text(from_step, "from_step", NAME_MAX)
    return id_of_rerun(run.coordination_id, _link_id(run)) if id is None else checked_new_id(id)


def _was_rerun(run: CoordinationRecord, answer: dict[str, Any]) -> InvalidRequest:
    return InvalidRequest(
        f"the run '{run.coordination_id}' has already been run again as '{answer['id']}'; to try "
        "once more, rerun that run",
        code="request.conflict",
    )


async def _check_unused(workflows: Workflows, id: str) -> None:
    if await workflows.internals.describe(id) is not None:
        raise InvalidRequest(f"the id '{id}' is already in use; give the rerun another")


def _repeats_effect(call: dict[str, Any]) -> bool:
    is_change = not call["target"].get("is_read_only") and "child" not in call
    return call["fate"] in ("dependent", "chosen") and is_change


def _all_calls(plan: dict[str, Any]) -> Iterator[dict[str, Any]]:
    for call in plan["calls"]:
        yield call
        if "child" in call and call["fate"] != "reused":
            yield from _all_calls(call["child"])


def _warn_of_consequences(id: str, plan: dict[str, Any]) -> None:
    """Log what an operator who has not seen the plan would not expect."""
    names = {it["target"]["name"] for it in _all_calls(plan) if _repeats_effect(it)}
    if shown := ", ".join(f"{it}()" for it in sorted(names) if not it.startswith("unanimity.")):
        _logger.warning("the run %s may repeat these completed calls with new keys: %s", id, shown)
    if topics := sorted({*plan["dropped_topics"]} - {RESUMPTION_TOPIC}):
        _logger.warning(
            "the run %s does not get the messages of its original on the topics %s; send them "
            "again if they still apply",
            *(id, ", ".join(map(repr, topics))),
        )


def _planned(call: dict[str, Any]) -> PlannedStep:
    target, is_reused = call["target"], call["fate"] == "reused"
    if _repeats_effect(call):
        reason = f"{_REASONS[call['fate']]}; it was not undone, and gets a new idempotency key"
    elif not is_reused:
        reason = _REASONS[call["fate"]]
    elif "returned" not in call["completion"]:
        reason = "the workflow has handled its error, so it fails again"
    elif call.get("is_cleanup") and not target.get("is_read_only"):
        reason = "it has cleaned up after the error; if it undid a step, name that as from_step"
    elif call.get("may_differ"):
        reason = "it is still in effect; the rerun may fail here if it passes a new time or id"
    else:
        reason = "it is still in effect" if call.get("is_lasting") else "its result still holds"
    if not is_reused and "child" in call:
        reused = sum(it["fate"] == "reused" for it in call["child"]["calls"])
        reason = f"{reason.partition(', and keeps')[0]}; it reuses {reused} of its own results"
    return PlannedStep(target["name"], target["kind"], is_reused, reason)


async def plan_of(
    workflows: Workflows, run: CoordinationRecord, id: str | None, from_step: str | None
) -> RerunPlan:
    """Return what `rerun` would do, and change nothing."""
    new_id = _new_id(run, id, from_step)
    if (link := await find_link(workflows.internals.describe, run)) is not None:
        raise _was_rerun(run, link.metadata[ANSWER_KEY])
    await _check_unused(workflows, new_id)
    plan = await _inheritance(workflows, run, from_step)
    steps = [
        _planned(it) for it in plan["calls"] if not it["target"]["name"].startswith("unanimity.")
    ]
    dropped = tuple(it for it in plan["dropped_topics"] if it != RESUMPTION_TOPIC)
    return RerunPlan(run.coordination_id, new_id, tuple(steps), dropped)


def _start_of(run: CoordinationRecord, id: str, at: int) -> dict[str, Any]:
    """Return the operation that starts a run with the arguments and options of this one."""
    first, metadata = run.operations[0], run.metadata
    fields = {"workflow": first["type"], "run": id, "key": id, "arguments": first["arguments"]}
    if LABELS_KEY in metadata:
        fields["labels"] = metadata[LABELS_KEY]
    options = json.loads(metadata.get(OPTIONS_KEY, "{}"))
    if options.get("start_at", 0) <= at:
        options.pop("start_at", None)
    # With debounce or replace, it must not supersede a run that was started after the original.
    # A remote start gets them from the code, unless its options exclude them.
    may_supersede = options.get("succession", options.get("is_remote"))
    if "queue" not in options and not may_supersede:
        # The fix may have added a queue, which the first process with the code fills in.
        options |= {"is_remote": True, "succession": None}
    fields["options"] = json.dumps(options)
    return {**fields, "at": metadata[WORKFLOW_KEY] + 1 if may_supersede else at}


async def rerun(
    workflows: Workflows, run: CoordinationRecord, id: str | None, from_step: str | None, at: int
) -> tuple[str, bool]:
    """Start the rerun of a run at this time. Returns its id, and whether this call started it."""
    new_id = _new_id(run, id, from_step)
    marks = {ORIGINAL_KEY: run.coordination_id, INCARNATION_KEY: run.metadata[WORKFLOW_KEY]}
    tries = Attempts(workflows.service, _link_id(run), _ATTEMPTS, {"metadata": marks})

    async def attempt() -> None:
        inheritance = await _inheritance(workflows, run, from_step)
        if await workflows.internals.describe(new_id) is not None:
            # Another caller may just have started it.
            await tries.read_earlier()
            if tries.is_committed:
                return
            await _check_unused(workflows, new_id)
        async with tries.transaction() as tx:
            start = {**_start_of(run, new_id, at), "rerun": inheritance}
            TransactionInternals(tx).add(INBOX_STORE, "start", start)
            tries.record(tx, {"id": new_id, "incarnation": start["at"], "from_step": from_step})
        _warn_of_consequences(new_id, inheritance)

    await tries.read_earlier()
    await tries.run(attempt)
    answer = tries.answer
    if id not in (None, answer["id"]) or from_step not in (None, answer["from_step"]):
        raise _was_rerun(run, answer)
    if tries.is_committed and (link := await find_link(workflows.internals.describe, run)):
        # Another caller may still be recording the run.
        await workflows.internals.end_of(link.coordination_id)
    return answer["id"], not tries.is_committed
