"""Runs a finished run again. The engine decides which of its results are reused.

One transaction starts the rerun, and its record is the link from the original. Its id is derived
from the original's. Invariant: a run is rerun at most once, so that two reruns cannot both do what
it had left undone.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from hashlib import sha256
from itertools import count
from typing import TYPE_CHECKING, Any

from ..._base.arguments import NAME_MAX, checked_text
from ..._base.module_names import keep_module_name
from ..._base.workflow_names import INBOX_STORE, ORIGINAL_KEY, RUN_KEY, WORKFLOW_KEY
from ..._coordination.internals import TransactionInternals
from ..._coordination.transactions.retry_attempts import ANSWER_KEY, Attempts, attempt_id
from ..._engine import (
    INCARNATION_KEY,
    LABELS_KEY,
    OPTIONS_KEY,
    RERUN_KEY,
    Policy,
    children_in,
    plan_rerun,
)
from ..._exceptions import InvalidRequest
from ..._views.model import Facts, Table, View
from ..._views.viewed import Printed
from ..declarations.transaction_operations import checked_new_id
from ..outcomes import Describe, outcome_of
from ..replay.run_identity import id_of_rerun

if TYPE_CHECKING:
    from ..._observe.history.records import CoordinationRecord
    from ..worker.service_workflows import Workflows

_ATTEMPTS = 5
_REASONS = {
    "reused": "its result still holds",
    "repeated": "it did not complete, and keeps its idempotency key",
    "rejected": "it was rejected",
    "compensated": "it was compensated",
    "chosen": "it is from_step",
    "dependent": "it followed a call that runs again",
}


class Answers:
    """What an operator has decided about a rerun."""

    def __init__(
        self, from_step: str | None = None, keep: Iterable[str] = (), allow: Iterable[str] = ()
    ) -> None:
        """Check the arguments of `WorkflowRun.rerun`."""
        if isinstance(keep, str) or isinstance(allow, str):
            raise TypeError("keep and allow must be lists of names, got a str")
        self.from_step = (
            None if from_step is None else checked_text(from_step, "from_step", NAME_MAX)
        )
        self.keep = sorted({checked_text(it, "a name in keep") for it in keep})
        self.allow = sorted({checked_text(it, "a name in allow") for it in allow})
        if both := [it for it in self.keep if it in (from_step, *self.allow)]:
            raise InvalidRequest(f"'{both[0]}' is in keep, so it cannot be in allow or from_step")

    def given(self) -> dict[str, Any]:
        """Return the keyword arguments. Earlier releases know only `from_step`."""
        return {name: it for name, it in vars(self).items() if it or name == "from_step"}


@dataclass(frozen=True)
class PlannedStep:
    """One entry of a `RerunPlan`: a call that a run made, and whether a rerun would repeat it.

    Attributes:
        name: The name of the step, transaction or child workflow that the original run called.
        kind: Whether the call was a step, a transaction or a child workflow.
        is_reused: True if the rerun would get the recorded outcome, and False if it would execute
            the call again.
        reason: Why the call would be reused or executed again, such as "it was compensated".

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
    """A preview of which calls a rerun would reuse, and which it would execute again.

    `run.rerun(dry_run=True)` returns it. The preview assumes that the workflow makes the same calls
    as in the original run.

    `run_id` is the id of the original run, and `id` is the id that the rerun would get. `steps`
    lists the calls of the original run, in order. The rerun also executes any calls that the
    original did not get to, but the plan cannot list those.

    A rerun normally receives the original run's messages again. However, if the rerun executes a
    call again, such as a payment, it does not receive the messages that may have been responses to
    the original call, such as the old payment's confirmation. `dropped_messages` has the topics of
    the messages that the rerun would not receive.

    `cleanup` names the calls that the original run made while it was handling its error, such as a
    refund in an `except` block. Read-only calls are not listed. The rerun does not undo these
    calls. If one of them may have undone a step, as a refund undoes a charge, `rerun` raises
    `InvalidRequest`. Pass the name of any undone step as `from_step` to execute it again, and name
    the cleanup calls in `allow` to confirm that they have undone nothing else.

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
    cleanup: tuple[str, ...] = ()

    @property
    def reused(self) -> tuple[str, ...]:
        """The names of the calls for which the rerun would reuse the original run's outcome."""
        return tuple(it.name for it in self.steps if it.is_reused)

    @property
    def to_run(self) -> tuple[str, ...]:
        """The names of the original run's calls that the rerun would execute again."""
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
        if self.cleanup:
            facts.append(("cleanup", note_on_cleanup(self.cleanup)))
        return View("", self, (Facts(facts), self._table()))


def note_on_cleanup(names: Iterable[str]) -> str:
    """Say that a rerun does not know what the cleanup of its original has undone."""
    shown = ", ".join(f"{it}()" for it in names)
    return (
        f"{shown} cleaned up after the error; name any step that it undid in from_step, and the "
        "cleanup in allow"
    )


def _link_id(run: CoordinationRecord) -> str:
    return link_id(run.coordination_id, run.metadata[WORKFLOW_KEY])


def link_id(run_id: str, incarnation: object) -> str:
    """Return the id of the transaction that starts the rerun of a run."""
    identity = f"{run_id} {incarnation}"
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
    workflows: Workflows,
    run: CoordinationRecord,
    answers: Answers | None = None,
    *,
    needs_answers: bool = True,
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
    given = (
        None if answers is None else (answers.from_step, answers.keep, answers.allow, needs_answers)
    )
    original = (run_id, started, run.metadata.get(RERUN_KEY))
    arguments = run.operations[0]["arguments"]
    return plan_rerun(original, records, error, children, given, arguments)


def _new_id(run: CoordinationRecord, id: str | None) -> str:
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


def _is_reused(call: dict[str, Any]) -> bool:
    return call["fate"] == "reused" or "is_handled" in call


def _is_internal(call: dict[str, Any]) -> bool:
    return Policy.is_internal(json.dumps(call["target"]))


def _plans_in(plan: dict[str, Any]) -> Iterator[dict[str, Any]]:
    """Yield a plan, and those of the children that run again."""
    yield plan
    for call in plan["calls"]:
        if call["child"] and not _is_reused(call):
            yield from _plans_in(call["child"])


def _cleanup_in(plan: dict[str, Any]) -> set[str]:
    calls = (it for one in _plans_in(plan) for it in one["calls"] if "is_cleanup" in it)
    lasting = (it for it in calls if it["fate"] in ("reused", "repeated") and not _is_internal(it))
    return {it["target"]["name"] for it in lasting if "is_read_only" not in it["target"]}


def _planned(call: dict[str, Any]) -> PlannedStep:
    target, fate, reason = call["target"], call["fate"], _REASONS[call["fate"]]
    if "is_handled" in call:
        reason = "the workflow has handled its error, so it fails again"
    elif call["child"] and fate != "reused":
        reused = sum(map(_is_reused, call["child"]["calls"]))
        reason = f"{reason.partition(', and keeps')[0]}; it reuses {reused} of its own results"
    elif fate in ("dependent", "chosen") and "is_read_only" not in target:
        reason += "; it was not undone, and gets a new idempotency key"
    elif fate == "reused" and "is_cleanup" in call:
        reason = "it has cleaned up after the error, and need not be reached"
    elif "is_lasting" in call:
        reason = "it is still in effect"
    return PlannedStep(target["name"], target["kind"], _is_reused(call), reason)


def _plan(id: str, plan: dict[str, Any]) -> RerunPlan:
    steps = tuple(_planned(it) for it in plan["calls"] if not _is_internal(it))
    cleanup = sorted(_cleanup_in(plan))
    return RerunPlan(plan["of"], id, steps, tuple(plan["dropped_topics"]), tuple(cleanup))


async def plan_of(
    workflows: Workflows,
    run: CoordinationRecord,
    id: str | None,
    answers: Answers,
    *,
    needs_answers: bool = False,
) -> RerunPlan:
    """Return what `rerun` would do, and change nothing. A plan helps to choose the answers."""
    new_id = _new_id(run, id)
    if (link := await find_link(workflows.internals.describe, run)) is not None:
        raise _was_rerun(run, link.metadata[ANSWER_KEY])
    await _check_unused(workflows, new_id)
    return _plan(new_id, await _inheritance(workflows, run, answers, needs_answers=needs_answers))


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
    if may_supersede:
        options["rerun_at"] = at
    fields["options"] = json.dumps(options)
    return {**fields, "at": metadata[WORKFLOW_KEY] + 1 if may_supersede else at}


async def rerun(
    workflows: Workflows, run: CoordinationRecord, id: str | None, answers: Answers, at: int
) -> tuple[dict[str, Any], bool]:
    """Start a rerun at this time. Returns its "id" and "cleanup", and whether this call did so."""
    new_id = _new_id(run, id)
    marks = {ORIGINAL_KEY: run.coordination_id, INCARNATION_KEY: run.metadata[WORKFLOW_KEY]}
    tries = Attempts(workflows.service, _link_id(run), _ATTEMPTS, {"metadata": marks})

    async def attempt() -> None:
        inheritance = await _inheritance(workflows, run, answers)
        if await workflows.internals.describe(new_id) is not None:
            # Another caller may just have started it.
            await tries.read_earlier()
            if tries.is_committed:
                return
            await _check_unused(workflows, new_id)
        cleanup = sorted(_cleanup_in(inheritance))
        async with tries.transaction() as tx:
            start = {**_start_of(run, new_id, at), "rerun": inheritance}
            TransactionInternals(tx).add(INBOX_STORE, "start", start)
            link = {"id": new_id, "incarnation": start["at"], "cleanup": cleanup}
            tries.record(tx, link | answers.given())

    await tries.read_earlier()
    await tries.run(attempt)
    answer = tries.answer
    if any(it and it != answer.get(name) for name, it in {"id": id, **answers.given()}.items()):
        raise _was_rerun(run, answer)
    if tries.is_committed and (link := await find_link(workflows.internals.describe, run)):
        # Another caller may still be recording the run.
        await workflows.internals.end_of(link.coordination_id)
    return {"id": answer["id"], "cleanup": answer.get("cleanup", [])}, not tries.is_committed


keep_module_name(__name__)
