"""Cancels, retries or reruns all runs that match a filter.

The runs are counted first, and then read one page at a time. Invariants: each action is idempotent,
so an interrupted call can be repeated. A run that starts after the count is left alone.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from contextlib import aclosing
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta
from itertools import product
from time import monotonic
from typing import TYPE_CHECKING, Any
from weakref import WeakValueDictionary

from ..._base.arguments import checked_text
from ..._base.formatting import count_of
from ..._base.module_names import keep_module_name
from ..._base.timeouts import awaited
from ..._base.times import utc_time
from ..._base.workflow_names import WORKFLOW_KEY, store_name
from ..._coordination.transactions.retry_attempts import ANSWER_KEY
from ..._engine import RERUN_KEY, RETRY_TOPIC, RunHistory
from ..._exceptions import InvalidRequest
from ..._runtime.cleanup import run_to_completion
from ..errors import CANCELLED_TYPE
from ..outcomes import outcome_of
from .failure_groups import cause_of
from .reruns import Answers, find_link, finished_run, note_on_cleanup, plan_of, rerun
from .run_listing import OPEN_STATES, WorkflowSummary, list_runs, run_filter, summary_of

if TYPE_CHECKING:
    from ..._coordination.internals import Internals
    from ..._observe.history.records import CoordinationRecord
    from ..worker.service_workflows import Workflows

STATES = {
    "cancel": OPEN_STATES,
    "retry": ("parked",),
    "rerun": ("failed", "cancelled", "completed"),
}
"""The states of the runs that each action applies to. Lists show a cancelled run as failed."""
_PAGE = 200
# The runs that are changed concurrently, so that they share the journal's syncs.
_CONCURRENCY = 32
# How long an interrupted action waits for the changes that it has begun.
_FINISH_SECONDS = 5.0
# How long cancelled runs may take to leave their queues, and how often that is checked.
_LEAVE_SECONDS, _POLL_SECONDS = 10.0, 0.05
_ERRORS_MAX = 20
_MICROSECOND = timedelta(microseconds=1)


@dataclass(frozen=True)
class BulkResult:
    """The result of a service's `cancel_workflows`, `retry_workflows` or `rerun_workflows`.

    `action` is "cancel", "retry" or "rerun". If you passed `dry_run=True`, no run was changed, and
    the counts say what the call would have done.

    `matched` is the number of runs that match the filters that you passed. Of these runs, `changed`
    counts those that were cancelled, retried or rerun, `skipped` those that needed no action, and
    `failed` those that could not be changed. `errors` has the reasons for the first 20 failures, by
    run id. If you cancel a run whose pivot step (its point of no return) has already begun, the run
    may still complete, so it is counted in `skipped`.

    `note` explains a result that might mislead you. For example, if you misspell a workflow's name,
    the note says that the journal has no run of that workflow.

    After `rerun_workflows`, `cleanup` names the calls that the original runs made while they were
    handling their errors, as described for `RerunPlan`.

    Examples:
        >>> service = memory_service(workflows=[])
        >>> print(await service.cancel_workflows(state="queued", dry_run=True))
        0 runs matched: 0 would be cancelled
    """

    action: str
    is_dry_run: bool
    matched: int
    changed: int = 0
    skipped: int = 0
    failed: int = 0
    errors: dict[str, str] = field(default_factory=dict, hash=False)
    note: str | None = None
    cleanup: list[str] = field(default_factory=list, hash=False)

    def __str__(self) -> str:
        done = {"cancel": "cancelled", "retry": "retried", "rerun": "rerun"}[self.action]
        parts = [f"{self.changed:,} {'would be ' * self.is_dry_run}{done}"]
        parts += [f"{n:,} {it}" for it in ("skipped", "failed") if (n := getattr(self, it))]
        note = "" if self.note is None else f"; {self.note}"
        note += f"; {note_on_cleanup(self.cleanup)}" if self.cleanup else ""
        return f"{count_of(self.matched, 'run')} matched: {', '.join(parts)}{note}"


Progress = Callable[[BulkResult], object]
# Returns the number of runs that it has changed, or would.
_Action = Callable[[WorkflowSummary], Awaitable[int]]


@dataclass(frozen=True)
class Selection:
    """The filters of `list_workflows`, and a range of times."""

    workflow: object = None
    state: str | Iterable[str] | None = None
    labels: Mapping[str, str] | None = None
    since: datetime | None = None
    until: datetime | None = None
    cause: str | None = None
    """Only the runs with this result of `cause_of`."""
    ids: list[str] | None = None
    """Only these runs. The workflow and the labels are then ignored."""

    def __post_init__(self) -> None:
        if not (self.state is None or isinstance(self.state, str)):
            # An iterator could be read only once.
            object.__setattr__(self, "state", list(self.state))

    def states_for(self, action: str) -> list[str]:
        """Return the selected states, or else the action's default."""
        allowed, given = STATES[action], self.state
        if given is None:
            return ["failed"] if action == "rerun" else list(allowed)
        states = [given] if isinstance(given, str) else list(given)
        if not states or any(it not in allowed for it in states):
            raise InvalidRequest(
                f"to {action} runs, state must be one of {', '.join(allowed)}, got {given!r}"
            )
        return states

    def filter_for(self, action: str) -> dict[str, Any]:
        """Validate the selection for an action."""
        for name in ("since", "until"):
            time = getattr(self, name)
            if time is not None and not (
                isinstance(time, datetime) and time.utcoffset() is not None
            ):
                raise InvalidRequest(
                    f"{name} must be a datetime with a time zone, such as "
                    f"datetime.now(timezone.utc), got {time!r}"
                )
        if self.since and self.until and self.since > self.until:
            raise InvalidRequest(
                f"since ({self.since.isoformat()}) is later than until "
                f"({self.until.isoformat()}), so no run can match"
            )
        if self.state is None and not (self.workflow or self.labels or self.since or self.until):
            raise InvalidRequest(
                f"{action}_workflows() needs a workflow, a state, labels or a time, so that it "
                "does not apply to every run by mistake"
            )
        listed = ["failed" if it == "cancelled" else it for it in self.states_for(action)]
        return run_filter(self.workflow, listed, self.labels)

    def includes(self, run: WorkflowSummary) -> bool:
        """Whether a run has finished in the range, or else was started in it."""
        if self.ids is not None and run.id not in self.ids:
            return False
        at = run.started_at + (run.duration or timedelta())
        return (self.since is None or at >= self.since) and (self.until is None or at < self.until)


def _position(run: WorkflowSummary) -> tuple[int, str]:
    return (run.started_at - utc_time(0)) // _MICROSECOND, run.id


async def _is_cancelled(workflows: Workflows, run: WorkflowSummary) -> bool:
    record = await workflows.internals.describe(run.id) if run.state == "failed" else None
    return record is not None and await was_ended_on_purpose(workflows.internals, record)


async def _matches(
    workflows: Workflows, selection: Selection, action: str, run: WorkflowSummary
) -> bool:
    if not selection.includes(run) or (selection.cause and selection.cause != cause_of(run)):
        return False
    if selection.cause and run.parent is not None:
        # A cause counts a child's failure under its parent.
        return False
    return run.state in selection.states_for(action) or await _is_cancelled(workflows, run)


async def _note_on_name(workflows: Workflows, selection: Selection) -> str | None:
    """Point out a workflow name that no run in the journal has."""
    if not isinstance(name := selection.workflow, str):
        return None
    chosen = {**run_filter(name, None, None), "limit": 1}
    async with aclosing(list_runs(workflows.service, chosen)) as found:
        if await anext(found, None) is not None:
            return None
    return f"the journal has no run of the workflow {name!r}"


async def _apply(
    workflows: Workflows,
    selection: Selection,
    chosen: dict[str, Any],
    result: BulkResult,
    act: _Action,
    progress: Progress | None,
) -> BulkResult:
    """Count the runs, and then apply an action to each."""
    if selection.ids is not None:
        records = [await workflows.internals.describe(id) for id in selection.ids]
        named = sorted((summary_of(it._run) for it in records if it and it._run), key=_position)
        named = [it for it in named if await _matches(workflows, selection, result.action, it)]
        result = await _apply_to(named[:: -1 if result.action == "cancel" else 1], act, result)
        skipped = len(records) - result.changed - result.failed
        return replace(result, matched=len(records), skipped=skipped)
    # The positions of the newest and of the oldest run of each page.
    pages: list[list[tuple[int, str]]] = []
    matched = 0
    async for run in list_runs(workflows.service, chosen):
        if not await _matches(workflows, selection, result.action, run):
            continue
        if matched % _PAGE == 0:
            pages.append([_position(run)] * 2)
        pages[-1][1], matched = _position(run), matched + 1
    note = None if matched else await _note_on_name(workflows, selection)
    result = replace(result, matched=matched, note=note)
    if progress is not None:
        await awaited(progress(result))
    # Reruns keep their order. Cancellations begin with the runs that would leave a queue last.
    is_cancel, passes = result.action == "cancel", [chosen]
    step = 1 if is_cancel else -1
    if is_cancel and not result.is_dry_run and {"queued"} < set(chosen["wanted"]):
        # Otherwise queued runs would take the slots of the runs that were cancelled before them.
        passes.insert(0, {**chosen, "states": ["queued"], "wanted": ["queued"]})
    for part, (newest, oldest) in product(passes, pages[::step]):
        page, runs = {**part, "before_time": newest[0] + 1, "before_id": newest[1]}, []
        async with aclosing(list_runs(workflows.service, page)) as found:
            async for run in found:
                if _position(run) < oldest:
                    break
                is_counted = _position(run) <= newest
                if is_counted and await _matches(workflows, selection, result.action, run):
                    runs.append(run)
        if part is not chosen and not runs:
            continue
        result = await _apply_to(runs[::step], act, result)
        if is_cancel and not result.is_dry_run:
            # A run that this call has cancelled may be visited again, so the total must tell.
            result = replace(result, skipped=0)
        if progress is not None:
            await awaited(progress(result))
    # Some runs may have left the filter since the count, or have entered it.
    total = max(matched, result.changed + result.skipped + result.failed)
    return replace(result, matched=total, skipped=total - result.changed - result.failed)


async def _apply_to(runs: list[WorkflowSummary], act: _Action, before: BulkResult) -> BulkResult:
    remaining, changed, errors = deque(runs), list[int](), dict[str, str]()

    async def work() -> None:
        while remaining:
            run = remaining.popleft()
            try:
                changed.append(await act(run))
            except InvalidRequest as error:
                errors[run.id] = str(error)

    workers = [asyncio.ensure_future(work()) for _ in runs[:_CONCURRENCY]]

    async def finish() -> None:
        # The caller may close the service next, and a repeat would then wait for recovery.
        remaining.clear()
        await asyncio.wait(workers, timeout=_FINISH_SECONDS)
        for worker in workers:
            worker.cancel()
        await asyncio.gather(*workers, return_exceptions=True)

    try:
        for worker in asyncio.as_completed(workers):
            await worker
    except BaseException:
        await run_to_completion(finish())
        raise
    return replace(
        before,
        changed=before.changed + sum(changed),
        skipped=before.skipped + changed.count(0),
        failed=before.failed + len(errors),
        errors=dict([*before.errors.items(), *errors.items()][:_ERRORS_MAX]),
    )


async def _ancestors(
    workflows: Workflows, run: WorkflowSummary, alive: Collection[str] | None
) -> list[WorkflowSummary]:
    """Return the open runs above a run, outermost first."""
    found: list[WorkflowSummary] = []
    while run.parent is not None:
        record = await workflows.internals.describe(run.parent)
        if record is None or record._run is None or record.completed_at is not None:
            break
        run = summary_of(record._run, alive)
        found.append(run)
    return found[::-1]


def _is_chosen(chosen: dict[str, Any], run: WorkflowSummary) -> bool:
    return (
        chosen["store"] in (None, store_name(run.workflow))
        and run.state in chosen["wanted"]
        and chosen["labels"].items() <= run.labels.items()
    )


async def cancel_all(
    workflows: Workflows,
    selection: Selection,
    reason: str,
    dry_run: bool,
    progress: Progress | None,
) -> BulkResult:
    """Cancel the open runs of a selection that have no cancellation yet."""
    chosen, reason = selection.filter_for("cancel"), checked_text(reason, "reason")

    alive = None
    if selection.state is not None and "orphaned" in chosen["wanted"]:
        alive = await workflows.internals.processes()
    # Siblings get to their parent concurrently.
    locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()

    uncertain = set[str]()

    async def cancel_one(id: str) -> bool:
        async with locks.setdefault(id, asyncio.Lock()):
            if await has_cancellation(workflows.internals, id):
                return False
            is_sent = dry_run or await workflows.cancel(id, reason)
            # A pivot may begin until the run has the request, so look afterwards.
            if await may_complete(workflows.internals, id):
                uncertain.add(id)
            return is_sent and id not in uncertain

    async def cancel(run: WorkflowSummary) -> int:
        # A parent that got the error of its child first could handle it, and continue.
        ancestors = [] if dry_run else await _ancestors(workflows, run, alive)
        ids = [it.id for it in ancestors if _is_chosen(chosen, it) and selection.includes(it)]
        return sum([await cancel_one(id) for id in (*ids, run.id)])

    result = await _apply(
        workflows, selection, chosen, BulkResult("cancel", dry_run, 0), cancel, progress
    )
    note = (
        f"{count_of(len(uncertain), 'skipped run')} may still complete, because a pivot has begun"
    )
    return replace(result, note=note) if uncertain else result


async def wait_for_queued(
    workflows: Workflows, selection: Selection, begun_at: datetime
) -> str | None:
    """Wait for the queued runs of a cancellation to end. Returns a note if some remain.

    Any open service ends such runs, but there may be no other one.
    """
    if "queued" not in selection.states_for("cancel"):
        return None
    chosen = run_filter(selection.workflow, "queued", selection.labels)
    end = monotonic() + _LEAVE_SECONDS
    while True:
        remaining, is_late = 0, monotonic() >= end
        async with aclosing(list_runs(workflows.service, chosen)) as found:
            async for run in found:
                remaining += run.started_at <= begun_at and selection.includes(run)
                if remaining and not is_late:
                    break
        if not remaining:
            return None
        if is_late:
            runs = count_of(remaining, "run is", "runs are")
            return f"{runs} still queued, and will end when a service is running"
        await asyncio.sleep(_POLL_SECONDS)


async def retry_all(
    workflows: Workflows,
    selection: Selection,
    reason: str,
    dry_run: bool,
    progress: Progress | None,
) -> BulkResult:
    """Retry the parked runs of a selection."""
    chosen, reason = selection.filter_for("retry"), checked_text(reason, "reason")

    async def retry(run: WorkflowSummary) -> bool:
        return dry_run or await workflows.send(run.id, RETRY_TOPIC, reason, None)

    return await _apply(
        workflows, selection, chosen, BulkResult("retry", dry_run, 0), retry, progress
    )


async def _descends_from_same_call(
    workflows: Workflows, selection: Selection, run: CoordinationRecord, from_step: str | None
) -> bool:
    """Whether an original of this rerun is selected, and was rerun from the same step."""
    describe = workflows.internals.describe
    while (inherited := run.metadata.get(RERUN_KEY)) is not None:
        original = await describe(inherited["of"])
        link = await find_link(describe, original) if original and original._run else None
        answer = {} if link is None else link.metadata[ANSWER_KEY]
        if answer.get("incarnation") != run.metadata[WORKFLOW_KEY]:
            # Retention has removed the original.
            chosen = (it for it in inherited["calls"] if it["fate"] == "chosen")
            return any(it["target"]["name"] == from_step for it in chosen)
        assert original is not None and original._run is not None, "it has a link"
        run, summary = original, summary_of(original._run)
        if answer["from_step"] == from_step and await _matches(
            workflows, selection, "rerun", summary
        ):
            return True
    return False


async def rerun_all(
    workflows: Workflows,
    selection: Selection,
    answers: Answers,
    dry_run: bool,
    progress: Progress | None,
) -> BulkResult:
    """Rerun the finished runs of a selection that have no rerun yet."""
    chosen = selection.filter_for("rerun")
    from_step, cleanup = answers.from_step, set[str]()
    if not dry_run:
        await workflows.ready()
    latest, repeats, has_cancelled = 0, 0, "cancelled" in selection.states_for("rerun")

    async def rerun_one(summary: WorkflowSummary) -> bool:
        nonlocal latest, repeats
        if summary.parent is not None and selection.workflow is None:
            # The rerun of its parent includes it.
            return False
        at = latest = max(latest + 1, workflows.runs.time())
        if not has_cancelled and await _is_cancelled(workflows, summary):
            return False
        run = await finished_run(workflows, summary.id)
        if await find_link(workflows.internals.describe, run) is not None:
            return False
        # Only the plain rerun of a failed run repeats nothing that has completed.
        is_harmless = summary.state == "failed" and from_step is None
        if not is_harmless and await _descends_from_same_call(workflows, selection, run, from_step):
            repeats += 1
            return False
        if dry_run:
            plan = await plan_of(workflows, run, None, answers, needs_answers=True)
            cleanup.update(plan.cleanup)
            return True
        started, is_new = await rerun(workflows, run, None, answers, at)
        cleanup.update(started["cleanup"])
        return is_new

    result = await _apply(
        workflows, selection, chosen, BulkResult("rerun", dry_run, 0), rerun_one, progress
    )
    note = (
        f"{count_of(repeats, 'skipped run is a rerun', 'skipped runs are reruns')} of another "
        "match; to include such runs, choose a `since` after their originals have finished"
    )
    return replace(result, note=note if repeats else result.note, cleanup=sorted(cleanup))


# ---- cancellations -------------------------------------------------------------------------------

# Reads whether a run was cancelled, replaced or aborted. Invariant: this depends on recorded
# messages, causes and classes, never on the text of an error.


async def _history(internals: Internals, run_id: str) -> RunHistory:
    return RunHistory(await internals.run_records(run_id) or "[[], []]")


async def has_cancellation(internals: Internals, run_id: str) -> bool:
    """Whether an open run has been asked to end, even if it has not read the request yet."""
    record = await internals.describe(run_id)
    if record is not None and record.decision == "ABORT":
        return True
    history = await _history(internals, run_id)
    return history.is_aborted or history.has_cancel_request


async def may_complete(internals: Internals, run_id: str) -> bool:
    """Whether a run, or a child that it waits for, has a pivot that succeeded or is in progress."""
    history = await _history(internals, run_id)
    if history.may_be_past_pivot:
        return True
    for call in history.calls():
        is_open_child = call.kind == "child" and call.completed_at is None
        if is_open_child and await may_complete(internals, call.id_in(run_id)):
            return True
    return False


async def was_ended_on_purpose(internals: Internals, run: CoordinationRecord) -> bool:
    """Whether a failed run was cancelled, replaced or aborted, or a child of it was."""
    history = await _history(internals, run.coordination_id)
    if history.has_cancel_request:
        # Its cleanup may have raised another error.
        return True
    if (aborted := history.aborted()) is not None:
        # A rerun that has stopped itself has an error, and so has a run that has timed out.
        return "stopped" in aborted and aborted.get("cause") != "deadlock"
    # The runs of earlier releases may have no history.
    error = (await outcome_of(internals.describe, run)).get("error", {})
    return run.code == "transaction.aborted.requested" or error.get("type") == CANCELLED_TYPE


keep_module_name(__name__)
