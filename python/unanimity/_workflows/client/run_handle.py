"""`WorkflowRun`: the handle of a run, regardless of the process that executes it."""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from functools import partial
from time import monotonic
from typing import TYPE_CHECKING, Any, Generic, Literal, TypeVar, cast, overload

from ..._base.module_names import keep_module_name
from ..._base.timeouts import with_timeout
from ..._engine import RETRY_TOPIC
from ..._exceptions import InvalidRequest, TransactionFailed, UnanimityError
from ..._types import CoordinationResult, Outcome
from ..._values.recording import WORKFLOWS
from ..._values.tracebacks import attach_traceback
from ..._values.type_hints.hints import ANY
from ..declarations import streams
from ..declarations.streams import StreamItem
from ..errors import WorkflowCancelled
from ..outcomes import outcome_of
from ..replay.error_policy import PAUSE_SECONDS, is_journal_outage
from ..replay.recorded_values import error_from_record
from .reruns import Answers, RerunPlan, finished_run, plan_of, rerun
from .run_description import WorkflowDescription, describe_in

if TYPE_CHECKING:
    from ..._observe.history.records import CoordinationRecord
    from ..declarations.decorators import WorkflowFunction
    from ..worker.service_workflows import Workflows

_Value = TypeVar("_Value")
_Result = TypeVar("_Result")


class WorkflowRun(Generic[_Result]):
    """A handle with which to wait for a workflow run, inspect it, or control it.

    `service.start_workflow` returns it. In any process, you can get a handle for an existing run
    with `service.get_workflow(id)`.

    Examples:
        >>> from unanimity import durable
        >>> @durable.workflow
        ... async def answer() -> int:
        ...     return 42
        >>> service = memory_service(workflows=[answer])
        >>> run = await service.start_workflow(answer, id="answer-1")
        >>> await service.get_workflow("answer-1").result()
        42
    """

    def __init__(self, workflows: Workflows, id: str) -> None:
        """Keep the id. Handles are created by a service's `start_workflow` and `get_workflow`."""
        self._workflows = workflows
        self.id = id

    async def result(self, timeout: float | None = None) -> _Result:
        """Wait for the run to finish, and return the workflow's result or raise its error.

        If the run has failed, the traceback of the original error is attached to the raised
        exception, as the last exception in its `__cause__` chain. If the run has not finished after
        `timeout` seconds, this raises `asyncio.TimeoutError`, and the run continues. If the journal
        is temporarily unavailable, the call keeps waiting.
        """
        describe = self._workflows.internals.describe
        until = None if timeout is None else monotonic() + timeout
        left, run_id = timeout, self.id
        while True:
            try:
                ended, returned = await self._workflows.returned_by(run_id, left)
                if returned:
                    return cast(_Result, returned[0])
                record = await describe(run_id)
                if record is not None and record._run is not None and record._run["joined"]:
                    left = None if until is None else max(0.0, until - monotonic())
                    last = self._workflows.bursts.last_run(record._run)
                    run_id = await with_timeout(last, left)
                    continue
                is_over = record is not None and record.completed_at is not None
                outcome = await outcome_of(describe, record) if record and is_over else {}
            except asyncio.TimeoutError as error:
                if timeout is None or error.args:
                    raise
                raise asyncio.TimeoutError(
                    f"the run '{self.id}' did not end within {timeout:g} s and is still in "
                    "progress; `unanimity list --runs` shows what it is waiting for"
                ) from None
            except UnanimityError as error:
                if not is_journal_outage(error):
                    raise
                await asyncio.sleep(PAUSE_SECONDS)
                left = None if until is None else max(0.0, until - monotonic())
            else:
                return self._from_records(ended, record, outcome)

    def _from_records(
        self, ended: CoordinationResult, record: CoordinationRecord | None, outcome: dict[str, Any]
    ) -> _Result:
        """Return the recorded result, or raise the recorded error."""
        if ended.outcome is Outcome.COMMITTED and record is not None:
            workflow = self._workflows.definition_of(record.operations[0]["type"])
            return cast(_Result, _result_of(workflow, outcome.get("value")))
        if "error" in outcome:
            recorded = outcome["error"]
            raise attach_traceback(error_from_record(recorded), recorded.get("traceback"))
        message = ended.error_message or f"{self.id} was aborted"
        if ended.outcome is Outcome.ABORTED:
            # The run was aborted by an operator, or cancelled while it was parked.
            raise WorkflowCancelled(message, coordination_id=self.id)
        if ended.outcome is Outcome.UNKNOWN:
            ended.raise_for_state()
        raise TransactionFailed(message, result=ended)

    async def status(self) -> CoordinationResult:
        """Return the run's current state, without waiting for the run to finish.

        The `outcome` of the returned object is `Outcome.UNKNOWN` until the run has finished.
        """
        found = await self._workflows.service.get_coordination_status(self.id)
        if found is None:
            raise self._not_found()
        return found

    def _not_found(self) -> InvalidRequest:
        message = f"there is no run '{self.id}'; check the id, and whether retention has removed it"
        return InvalidRequest(message, code="request.not_found")

    async def describe(self) -> WorkflowDescription:
        """Return the state of the run, what it is waiting for, its steps and its messages."""
        service = self._workflows.service
        record = await self._workflows.internals.describe(self.id)
        if record is None or record._run is None:
            raise self._not_found()
        return await describe_in(service, record)

    @overload
    async def latest(self, stream: str, kind: type[_Value]) -> _Value | None: ...
    @overload
    async def latest(self, stream: str, kind: Any = Any) -> Any: ...
    async def latest(self, stream: str, kind: Any = Any) -> Any:
        """Return the last value that the run has published with `durable.publish(stream, ...)`.

        Returns None if the run has published nothing to that stream. If you pass a type as `kind`,
        such as a dataclass, the value is converted to that type.
        """
        return await streams.latest(self._workflows, self.id, stream, kind)

    @overload
    def follow(
        self, stream: str, kind: type[_Value], *, after: int | None = None
    ) -> AsyncIterator[StreamItem[_Value]]: ...
    @overload
    def follow(
        self, stream: str, kind: Any = Any, *, after: int | None = None
    ) -> AsyncIterator[StreamItem[Any]]: ...
    def follow(
        self, stream: str, kind: Any = Any, *, after: int | None = None
    ) -> AsyncIterator[StreamItem[Any]]:
        """Iterate over the values that the run publishes with `durable.publish(stream, ...)`.

        Use this with `async for`. Each value arrives as a `StreamItem`. The loop waits for further
        values until the run has finished.

        To continue an earlier iteration, pass the `position` of the last item that you have
        received as `after`.
        """
        return streams.follow(self._workflows, self.id, stream, kind, after)

    async def send(self, topic: str, value: Any = None, *, id: str | None = None) -> bool:
        """Send a message to the run, which receives `value` from `durable.receive(topic)`.

        Messages with the same `id` are delivered only once, so pass an `id` if you might repeat the
        call. Returns False if the run has already finished.
        """
        return await self._workflows.send(self.id, topic, value, id)

    async def cancel(self, reason: str = "it was cancelled") -> bool:
        """Cancel the run, and undo its steps by running their compensations.

        The workflow function receives `CancelledError` at the point where it is waiting. The steps
        are compensated after that.

        A run is cancelled only once, so further calls do not interrupt its cleanup. Returns False
        if the run has finished. It also returns False if the run has passed its point of no return,
        the pivot step, and is now parked, which means that it waits for an operator or for
        corrected code.

        A run whose pivot (its point of no return) has succeeded cannot be cancelled, and continues.
        If the pivot is running, the run is cancelled only if the pivot then fails. A return value
        of True therefore does not guarantee a cancellation. To find out, await `result()`, which
        raises `WorkflowCancelled` if the run was cancelled.

        You can also cancel a run that is parked because of its code, for example because the
        deployed workflow no longer matches the run's recorded steps. If the workflow function still
        has cleanup code to run, such as a `finally` block, the cancellation waits until you deploy
        corrected code. Otherwise the service compensates the run's steps without calling the
        function.
        """
        return await self._workflows.cancel(self.id, reason)

    async def retry(self, reason: str = "it was retried") -> bool:
        """Try again to continue a run that is parked, or that has parked steps.

        A run or a step is parked if it is waiting for an operator or for corrected code. Call this
        after you have fixed the cause, which `describe()` reports in `message`. Returns False if
        the run has already finished.
        """
        return await self._workflows.send(self.id, RETRY_TOPIC, reason, None)

    @overload
    async def rerun(
        self,
        *,
        id: str | None = None,
        from_step: str | None = None,
        keep: Iterable[str] = (),
        allow: Iterable[str] = (),
        dry_run: Literal[False] = False,
    ) -> WorkflowRun[_Result]: ...
    @overload
    async def rerun(
        self,
        *,
        id: str | None = None,
        from_step: str | None = None,
        keep: Iterable[str] = (),
        allow: Iterable[str] = (),
        dry_run: Literal[True],
    ) -> RerunPlan: ...
    async def rerun(
        self,
        *,
        id: str | None = None,
        from_step: str | None = None,
        keep: Iterable[str] = (),
        allow: Iterable[str] = (),
        dry_run: bool = False,
    ) -> WorkflowRun[_Result] | RerunPlan:
        """Start a new run that repeats this finished one, without repeating its completed steps.

        The new run, the rerun, executes the current code from the start. If it makes a call that
        this run has completed and not compensated, it gets the recorded result.

        The current code must still make every call with which this run changed something, such as a
        payment. When the rerun makes such a call, it gets the recorded result, and nothing is
        changed again. The rerun starts to retry failed calls and to execute new ones only after it
        has received all of those recorded results. If the code omits one of those calls, the rerun
        fails with a `StepFailed` that says how to continue.

        A run has at most one rerun, so if you repeat this call, you get the rerun that the first
        call started.

        Args:
            id: The id of the new run. By default, it is derived from this run's.
            from_step: The name of a step to execute again even though it has completed. The steps
                that followed it are executed again too, except for transactions, pivots and steps
                with a compensation that are still in effect.
                `docs/extensions/workflows/rerun-reference.md` has the exact rules.
            keep: The names of steps whose recorded results are reused even if the code now passes
                other arguments. You can also name a message topic, to have the rerun receive this
                run's messages on that topic again.
            allow: The names of steps that can safely run again, or not at all. The rerun does not
                fail if the code now omits such a step, calls it earlier than this run did, or
                passes it different arguments. A call with different arguments gets a new
                `idempotency_key()`.
            dry_run: If True, nothing is started, and the call returns a `RerunPlan`, which says
                what would be reused and what would run.
        """
        workflows, answers = self._workflows, Answers(from_step, keep, allow)
        run = await finished_run(workflows, self.id)
        if dry_run:
            return await plan_of(workflows, run, id, answers)
        await workflows.ready()
        started, _ = await rerun(workflows, run, id, answers, workflows.runs.time())
        return WorkflowRun(workflows, started["id"])

    def __repr__(self) -> str:
        return f"WorkflowRun({self.id!r})"


def _result_of(workflow: WorkflowFunction[..., Any] | None, recorded: Any) -> Any:
    """Deserialize a result. A service that only sends messages lacks the return annotation."""
    if workflow is None:
        return WORKFLOWS.read(recorded, ANY, "result")
    return workflow.shape.result(recorded)


# ---- results of debounced runs -------------------------------------------------------------------

# Finds the run that does the work of a debounced run. Each run of a burst joins the next one.
# Invariant: the callers in a process share their walk along that chain, so each link is read once,
# however many of them wait.

_REMEMBERED_MAX = 10_000
# The id of a joined run and its start time, because retention frees an id for another run.
_Link = tuple[str, int]


class Bursts:
    """The last run of the burst of each joined run that was recently awaited or read."""

    def __init__(self, workflows: Workflows) -> None:
        """Start without any."""
        self._workflows = workflows
        self._walks: dict[_Link, asyncio.Task[str]] = {}
        self._ends: OrderedDict[_Link, str] = OrderedDict()
        self._newest: OrderedDict[_Link, str] = OrderedDict()
        self._reading = asyncio.Lock()

    async def newest_run(self, run_id: str) -> str:
        """Return the run at which the chain from this one currently ends."""
        passed: dict[_Link, None] = {}
        async with self._reading:
            while record := await self._workflows.internals.describe(run_id):
                row = record._run
                if not row or not row["joined"] or (link := (run_id, row["started_at"])) in passed:
                    break
                passed[link] = None
                run_id = self._newest.pop(link, row["joined"])
            self._newest.update(dict.fromkeys(reversed(passed), run_id))
            while len(self._newest) > _REMEMBERED_MAX:
                self._newest.popitem(last=False)
        return run_id

    async def last_run(self, joined: Mapping[str, Any]) -> str:
        """Wait for the last run to finish, and return its id. Takes the row of a joined run."""
        link = joined["id"], joined["started_at"]
        if link in self._ends:
            return self._ends[link]
        if link not in self._walks:
            self._walks[link] = asyncio.create_task(self._walk(joined["joined"]))
            self._walks[link].add_done_callback(partial(self._walked, link))
        return await asyncio.shield(self._walks[link])

    async def _walk(self, run_id: str) -> str:
        await self._workflows.returned_by(run_id, None)
        record = await self._workflows.internals.describe(run_id)
        row = None if record is None else record._run
        return await self.last_run(row) if row and row["joined"] else run_id

    def _walked(self, link: _Link, walk: asyncio.Task[str]) -> None:
        del self._walks[link]
        # The callers that are still waiting get the error, and later ones try again.
        if not walk.cancelled() and walk.exception() is None:
            self._ends[link] = walk.result()
            if len(self._ends) > _REMEMBERED_MAX:
                self._ends.popitem(last=False)


# ---- results of runs with a bug ------------------------------------------------------------------

# Passes the programming errors of runs to the callers of `result()`, if the journal is in memory.
# With such a journal, no other process can continue a parked run, so waiting would be pointless.


class Mistakes:
    """The programming error of each parked run."""

    def __init__(
        self, is_wanted: Callable[[], bool], parent_of: Callable[[str], str | None]
    ) -> None:
        """`is_wanted` tells whether the journal is in memory."""
        self._is_wanted, self._parent_of = is_wanted, parent_of
        self._errors: dict[str, asyncio.Future[BaseException]] = {}
        self._final: set[str] = set()

    def _future(self, run_id: str) -> asyncio.Future[BaseException]:
        if run_id not in self._errors:
            self._errors[run_id] = asyncio.get_running_loop().create_future()
        return self._errors[run_id]

    def found(self, run_id: str, error: BaseException, *, is_final: bool) -> None:
        """Report an error. `is_final`: the run is past its pivot, so cancelling cannot end it."""
        if not self._is_wanted():
            return
        if is_final:
            self._final.add(run_id)
        affected: str | None = run_id
        # The parents of the run cannot finish either.
        while affected is not None:
            if not self._future(affected).done():
                self._future(affected).set_result(error)
            affected = self._parent_of(affected)

    def forget(self, run_id: str) -> None:
        """Drop the error of a run that was cancelled or retried, so that `result()` waits again."""
        future = self._errors.get(run_id)
        if future is not None and future.done() and run_id not in self._final:
            del self._errors[run_id]

    async def unless_found(self, run_id: str, ending: Awaitable[_Result]) -> _Result:
        """Wait for `ending`, or raise the run's programming error."""
        mistake, ended = self._future(run_id), asyncio.ensure_future(ending)
        try:
            either: set[asyncio.Future[Any]] = {ended, mistake}
            await asyncio.wait(either, return_when=asyncio.FIRST_COMPLETED)
            if not ended.done():
                raise mistake.result()
            result = ended.result()
            self._errors.pop(run_id, None)
            return result
        finally:
            ended.cancel()


keep_module_name(__name__)
