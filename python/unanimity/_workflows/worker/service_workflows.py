"""The workflows of one service: starts runs, sends messages, and waits for results.

The engine's state machine decides what each run does next, and `worker` executes that.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Coroutine, Iterable, Mapping
from contextvars import Context
from enum import Enum, auto
from functools import lru_cache
from time import monotonic
from typing import TYPE_CHECKING, Any, cast

from ..._backends.locks.block_locks import locks_to_confirm, problem_with
from ..._base.arguments import NAME_MAX, checked_text
from ..._base.forks import cached_property
from ..._base.ids import mint
from ..._base.log import logger
from ..._base.workflow_names import WORKFLOW_KEY, store_name, workflows_in
from ..._coordination.dropped_work import record_dropped
from ..._coordination.internals import Internals
from ..._engine import (
    CANCEL_TOPIC,
    LABELS_KEY,
    MESSAGES_KEY,
    OPTIONS_KEY,
    OTHER_WORKFLOWS,
    REMOTE_ARGUMENTS,
    RERUN_KEY,
    RETRY_TOPIC,
    RunHistory,
    Runs,
    is_small,
    request_of_runs,
    values_to_json,
)
from ..._exceptions import ConfigError, InvalidRequest, LockLost, UnanimityError
from ..._runtime.attempt import CURRENT, Attempt, ProjectionCall, is_in_projection
from ..._runtime.cleanup import run_to_completion
from ..._stores import PythonStore
from ..._types import CoordinationRequest, CoordinationResult, CoordinationType, Outcome
from ..client.run_handle import Bursts, Mistakes, WorkflowRun
from ..declarations.decorators import WorkflowFunction
from ..declarations.remote_workflows import RemoteWorkflow, is_remote, is_same_call
from ..declarations.step_queues import step_queues_of
from ..declarations.streams import has_host
from ..declarations.transaction_operations import (
    Inbox,
    operation_to_send,
    operation_to_start,
    options_of,
)
from ..replay.code_fingerprints import is_same_definition
from ..replay.error_policy import is_interruption
from ..replay.recorded_values import is_same, plain
from .other_services import place_of_caller, warn_of_other_code
from .run_driver import Driver, Scheduler
from .start_order import keep_place, wait_until_joined, will_join
from .task_dispatcher import WorkflowStore

if TYPE_CHECKING:
    from ..._coordination.service import ServiceCore
    from ..._engine import Coordinator
    from ..._observe.history.records import CoordinationRecord
    from ..._observe.tracing import Tracing
    from ..replay.context_variables import RunningTask

_logger = logger("unanimity.workflows")

# How often a process that starts a workflow checks that some process executes it, and how long the
# start waits for that.
_CHECK_SECONDS, _CHECK_WAIT_SECONDS = 5.0, 1.0
# A request with at most this many values, and bytes in a string, fits into every journal.
_SMALL = (4_096, 1_024)
SETTINGS: dict[str, float] = {}
"""Overrides the engine's delays for runs in new services. Only tests use this."""


def check_options(metadata: Mapping[str, Any]) -> None:
    """Raise `InvalidRequest` if the options in a run's metadata are invalid."""
    if (options := metadata.get(OPTIONS_KEY)) is not None:
        try:
            Runs.check_options(options)
        except ValueError as error:
            raise InvalidRequest(f"the options of the run are invalid: {error}") from error


@lru_cache(maxsize=1_024)
def _request_of_runs(name: str) -> tuple[CoordinationType, str, dict[str, Any], int, str]:
    kind, store, operation, timeout, consistency = request_of_runs(name)
    return CoordinationType(kind), store, operation, timeout, consistency


def _start_in(
    operation: dict[str, Any], at: int | None = None
) -> tuple[str, dict[str, Any], str, dict[str, Any]]:
    """Return the arguments of `Workflows.start` for the operation of a transaction."""
    fields = {
        LABELS_KEY: "labels",
        RERUN_KEY: "rerun",
        MESSAGES_KEY: "messages",
    }
    metadata = {key: operation[it] for key, it in fields.items() if it in operation}
    if "options" in operation:
        metadata[OPTIONS_KEY] = options_of(operation)
    if (at := operation.get("at", at)) is not None:
        metadata[WORKFLOW_KEY] = at
    return operation["workflow"], operation["arguments"], operation["run"], metadata


class IdUse(Enum):
    """What the journal has under the id of a start."""

    FREE = auto()
    SAME_CALL = auto()
    OTHER_WORK = auto()
    ERASED = auto()


def _obstacle(use: IdUse, run_id: str) -> str:
    """Say why a run cannot be started with an id that is taken or erased."""
    if use is IdUse.ERASED:
        return (
            f"the run '{run_id}' has already finished, and was erased with a person's data; to "
            "start it again, for example for a person who has returned, give the run a new id"
        )
    return (
        f"the id '{run_id}' was used before with another workflow or other arguments; repeat "
        "the original call exactly, or use a new id"
    )


# Marks requests as coming from an attempt, so that they need no concurrency slot.
_OF_RUNS = Context()
_OF_RUNS.run(CURRENT.set, Attempt())


class Workflows:
    """The runs of one service."""

    runs: Runs
    """The engine's methods for runs, once the service has started."""
    tracing: Tracing | None = None

    def __init__(
        self, service: ServiceCore, workflows: Iterable[WorkflowFunction[..., Any]]
    ) -> None:
        """Validate the workflows. Nothing runs before the service starts."""
        self.service = service
        self.created_at = place_of_caller()
        self.known = workflows_by_name(workflows)
        """The workflows that this service executes."""
        # The definitions of other workflows that it has been given.
        self._others: dict[str, WorkflowFunction[..., Any]] = {}
        self._checked_at: dict[str, float] = {}
        self._stand_in: WorkflowStore | None = None
        for name in (Inbox.store_name, OTHER_WORKFLOWS, *map(store_name, self.known)):
            if name in service.stores:
                raise ConfigError(
                    f"the store name '{name}' is reserved for workflows; rename the store"
                )
        self.drivers: dict[str, Driver] = {}
        """The runs that the engine drives in this process."""
        # The runs that were awaited before they had a driver, each with its latest one.
        self._awaited: dict[str, list[Driver]] = {}
        self.internals = internals = Internals(service)
        self.mistakes = Mistakes(lambda: internals.journal_location() is None, self._parent_of)
        self.bursts = Bursts(self)
        self.settings = dict(SETTINGS)
        self.is_closing = self.has_skipped_time = False
        self._check_schedules_at = 0.0
        self._background: set[asyncio.Task[None]] = set()
        self._loop_watch: asyncio.Task[None] | None = None

    @cached_property
    def stores(self) -> Mapping[str, WorkflowStore | Inbox]:
        """The participants that run the workflows."""
        workers = (WorkflowStore(workflow, self) for workflow in self.known.values())
        return {**{it.store_name: it for it in workers}, Inbox.store_name: Inbox(self)}

    def keep_only(self, queues: Iterable[str]) -> None:
        """Execute only the workflows that use one of these queues, or whose steps do."""
        users: dict[str, set[str]] = {}
        for name, workflow in self.known.items():
            for queue in filter(None, (workflow.run_options.queue, *step_queues_of(workflow))):
                users.setdefault(queue.name, set()).add(name)
        kept: set[str] = set()
        for wanted in queues:
            if wanted not in users:
                raise ConfigError(
                    f"no workflow of the service uses the queue '{wanted}' (its queues: "
                    f"{', '.join(sorted(users)) or 'none'})"
                )
            kept |= users[wanted]
        self._others |= self.known
        self.known = {name: it for name, it in self.known.items() if name in kept}
        self.__dict__.pop("stores", None)

    def for_engine(self) -> dict[str, PythonStore]:
        """Bind to the running event loop, and return the adapters of the participants."""
        self.loop = asyncio.get_running_loop()
        self.scheduler = Scheduler(self.loop)
        self.isolation = asyncio.Lock()
        """Held by a call that is suspected of crashing its process."""
        # Through this participant, the engine manages the runs of all other workflows.
        self._stand_in = WorkflowStore(RemoteWorkflow(workflows_in([OTHER_WORKFLOWS])[0]), self)
        return {
            name: it.for_engine()
            if isinstance(it, WorkflowStore)
            else PythonStore.adapt(name, it, self.internals.attempts)
            for name, it in {**self.stores, OTHER_WORKFLOWS: self._stand_in}.items()
        }

    async def count_repaired(self, seconds: float) -> int:
        """Count this process's recent failed runs whose reruns have completed."""
        from ..client.failure_groups import count_repaired

        return await count_repaired(self.internals, seconds)

    def check_schedules(self) -> None:
        """Note the schedules that wait for the clock, in the background, if a check is due."""
        from ..client.dispatcher_listing import STALL_CHECK_SECONDS, list_schedules, note_stall

        async def check() -> None:
            for schedule in await list_schedules(self.service):
                note_stall(self.service, schedule)

        if self.known and monotonic() >= self._check_schedules_at:
            self._check_schedules_at = monotonic() + STALL_CHECK_SECONDS
            self.in_background(check())

    def attach(self, coordinator: Coordinator) -> None:
        """Use the service's coordinator, which is about to start."""
        self.runs, self.tracing = coordinator.runs(), self.internals.tracing
        self._is_in_memory = self.internals.journal_location() is None
        warn_of_other_code(self)

    @cached_property
    def limits(self) -> tuple[int, int]:
        """The maximum sizes of a call's arguments and of its result, in bytes."""
        return self.runs.limits()

    def call(self, method: Callable[..., None], *arguments: Any) -> asyncio.Future[Any]:
        """Call a method of `runs` that completes a future."""
        future = self.loop.create_future()
        method(*arguments, future)
        return future

    def add(self, driver: Driver) -> None:
        """Register the driver of a run that has started or resumed here."""
        self.drivers[driver.run_id] = driver
        if driver.run_id in self._awaited:
            self._awaited[driver.run_id][:] = [driver]
        if self._loop_watch is None:
            self._watch_loop()

    def remove(self, driver: Driver) -> None:
        """Forget the driver of a run that has finished or has left this process."""
        if self.drivers.get(driver.run_id) is driver:
            del self.drivers[driver.run_id]

    def holds_up_projection(self, run_id: str | None) -> list[ProjectionCall]:
        """Return this service's calls of `apply_event` that wait for a run or its ancestors."""
        awaited, calls = self.internals.awaited_by_projections(), []
        while awaited and run_id is not None:
            calls += awaited.get(run_id, [])
            run_id = self._parent_of(run_id)
        return calls

    def _parent_of(self, run_id: str) -> str | None:
        driver = self.drivers.get(run_id)
        return None if driver is None else driver.parent_id

    # ---- runs --------------------------------------------------------------------------------

    async def start_run(
        self,
        workflow: Any,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        run_id: str | None,
    ) -> WorkflowRun[Any]:
        """Start a run, or find the existing one with this id. Returns once it is recorded."""
        known = self.checked(workflow)
        run_id, arguments = known.bind_start(args, kwargs, run_id)
        run_id = run_id or mint()
        await self.internals.ready()
        if problem := await problem_with(locks_to_confirm()):
            raise LockLost(f"not started: {problem}", coordination_id=run_id)
        metadata = known.metadata(arguments)
        check_options(metadata)
        try:
            is_repeated = (await self.start(known.name, arguments, run_id, metadata))._is_repeated
        except InvalidRequest as error:
            if error.code != "request.conflict":
                raise
            request = self._request(known.name, arguments, run_id, metadata)
            if not (is_repeated := await self._use_of(request) is IdUse.SAME_CALL):
                raise
        if is_repeated:
            await self.internals.check_repeat(run_id, has_committed=False)
        return WorkflowRun(self, run_id)

    async def _use_of(self, request: CoordinationRequest) -> IdUse:
        """Look up the id of a start, as the journal does when it records one."""
        if (record := await self.internals.describe(request.coordination_id)) is not None:
            call = request.operations[0]
            workflow = self.definition_of(call["type"]) or RemoteWorkflow(call["type"])
            is_same_run = self._is_call(record, workflow, call["arguments"])
            return IdUse.SAME_CALL if is_same_run else IdUse.OTHER_WORK
        # An erasure writes the tombstone before it removes the run, so one read finds it.
        for tombstone in self.runs.tombstone_ids(request):
            if await self.internals.describe(tombstone) is not None:
                return IdUse.ERASED
        return IdUse.FREE

    def _is_call(
        self,
        record: CoordinationRecord,
        workflow: WorkflowFunction[..., Any],
        arguments: dict[str, Any],
    ) -> bool:
        """Whether a record is the same call, even if other code has recorded it."""
        first = record.operations[0] if WORKFLOW_KEY in record.metadata else {}
        if first.get("type") != workflow.name:
            return False
        recorded = first["arguments"]
        if is_same(recorded, arguments):
            return True
        if REMOTE_ARGUMENTS[0] in arguments:
            return is_same_call(self.definition_of(workflow.name), recorded, arguments)
        return workflow.shape.accepts(recorded, arguments)

    async def start(
        self,
        name: str,
        arguments: dict[str, Any],
        run_id: str,
        metadata: dict[str, Any],
    ) -> CoordinationResult:
        """Record a run with serialized arguments. The outcome is UNKNOWN unless it has finished."""
        await self.ready()
        request = self._request(name, arguments, run_id, metadata)
        result = await self.submit(request)
        if result.outcome is Outcome.REFUSED or result.code == "journal.unconfirmed":
            self.internals.note_rejection(result)
            result.raise_for_state()
        if name not in self.known and result.outcome is Outcome.UNKNOWN:
            await self.warn_unless_served(name)
        if OPTIONS_KEY in metadata and result.outcome is Outcome.UNKNOWN:
            await self._keep_place(request)
        return result

    async def _keep_place(self, request: CoordinationRequest) -> None:
        try:
            await keep_place(self, request)
        except UnanimityError as error:
            # The start is recorded, so it must not fail.
            _logger.warning("the run %s may begin out of order: %s", request.coordination_id, error)

    def _request(
        self, name: str, arguments: dict[str, Any], run_id: str, metadata: dict[str, Any]
    ) -> CoordinationRequest:
        kind, store, operation, timeout, consistency = _request_of_runs(name)
        body = [{**operation, "arguments": arguments}]
        metadata = {WORKFLOW_KEY: self.runs.time(), **metadata}
        return CoordinationRequest(run_id, kind, [store], body, timeout, consistency, metadata)

    async def _check(self, request: CoordinationRequest) -> None:
        """Raise `InvalidRequest` if the engine would never accept the request of a run."""
        check_options(request.metadata)
        await self.ready()
        (await self.internals.ready()).explain(request)
        parts = [*request.operations, request.metadata]
        if not is_small(parts, *_SMALL):
            size = sum(len(values_to_json(it, "the request").encode()) for it in parts)
            if size > self.limits[0]:
                raise InvalidRequest(
                    f"its request exceeds the journal's limit of {self.limits[0] >> 20} MiB as "
                    "JSON; store large content elsewhere and pass a reference to it"
                )

    async def warn_unless_served(self, name: str) -> None:
        """Log a warning if no live process executes a workflow."""
        is_recent = monotonic() < self._checked_at.get(name, -_CHECK_SECONDS) + _CHECK_SECONDS
        if name in self.known or is_recent or self.is_closing:
            return
        self._checked_at[name] = monotonic()
        checked = self.call(self.runs.has_worker, name, True)
        # An error must not fail a start that is already recorded.
        checked.add_done_callback(lambda it: it.cancelled() or it.exception())
        await asyncio.wait([checked], timeout=_CHECK_WAIT_SECONDS)

    will_join = will_join
    check_options = staticmethod(check_options)

    async def ready(self) -> None:
        """Start the service, and prepare its journal for runs even if it has no workflows."""
        await self.internals.ready()
        if not self.runs.is_enabled():
            await self.call(self.runs.enable)

    def submit(self, request: CoordinationRequest) -> asyncio.Future[CoordinationResult]:
        """Submit a request that needs no concurrency slot, to a service that has started."""
        return self._context().run(self.internals.submit, request)

    def run_of(self, run_id: str) -> WorkflowRun[Any]:
        """Return the handle of a run."""
        return WorkflowRun(self, checked_text(run_id, "id"))

    def definition_of(self, name: str) -> WorkflowFunction[..., Any] | None:
        """Return a workflow that this service executes or has started."""
        return self.known.get(name) or self._others.get(name)

    def _can_start(self, name: str) -> bool:
        """Whether any process could execute a workflow. Only one can use a journal in memory."""
        return name in self.known or self.internals.journal != "memory:"

    def checked(self, workflow: Any) -> WorkflowFunction[..., Any]:
        """Return a workflow that can be started, with its options, or raise `InvalidRequest`."""
        name = workflow.name if isinstance(workflow, WorkflowFunction) else workflow
        if isinstance(workflow, WorkflowFunction) and self._can_start(name):
            if workflow.run_options.is_remote:
                return workflow
            if name not in self.known:
                if not workflow.has_options or name not in self._others:
                    self._others[name] = workflow
                return workflow
        known = self.known.get(name) if isinstance(name, str) else None
        if known is None:
            names = ", ".join(sorted(self.known)) or "none"
            remote = f", or pass durable.remote({name!r})" if isinstance(name, str) else ""
            if remote and not self._can_start(name):
                remote = (
                    ", or use a journal in a file: no other process can execute the runs of "
                    'journal="memory:"'
                )
            raise InvalidRequest(
                f"the workflow {workflow!r} is not registered with the service (registered: "
                f"{names}); add it to CoordinationService(..., workflows=[...]){remote}"
            )
        if not isinstance(workflow, WorkflowFunction):
            return known
        if workflow.function == known.function:
            return workflow
        if workflow.unbound is not None:
            raise InvalidRequest(
                f"the workflow '{name}' is registered as a method of another object; register "
                "this one too, and give each object a different attribute `durable_name`"
            )
        if not is_same_definition(workflow.function, known.function):
            raise InvalidRequest(
                f"the workflow '{name}' was redefined after the service was created, and the "
                "service would run the old code; close it, and create one with the new function"
            )
        return workflow

    def _context(self) -> Context:
        """Return the context for the requests of a run, which need no concurrency slot.

        Only the trace is inherited from the caller. A replay would lack everything else, and the
        run must not borrow the caller's locks.
        """
        context = _OF_RUNS.copy()
        if self.tracing is not None:
            self.tracing.carry_into(context)
        return context

    def in_background(self, coroutine: Coroutine[Any, Any, None]) -> None:
        """Run a coroutine that the engine repeats if it fails, and log that failure."""

        def ended(task: asyncio.Task[None]) -> None:
            self._background.discard(task)
            error = None if task.cancelled() else task.exception()
            if error is not None and not is_interruption(error):
                trace = None if isinstance(error, UnanimityError) else error
                _logger.warning("could not read the records of a run: %s", error, exc_info=trace)

        task = self._context().run(self.loop.create_task, coroutine)
        self._background.add(task)
        task.add_done_callback(ended)

    async def returned_by(
        self, run_id: str, timeout: float | None
    ) -> tuple[CoordinationResult, list[Any]]:
        """Wait for a run to finish, and return its outcome and its function's result.

        The list is empty if the run finished in another process, or another caller took the result.
        """
        service = self.service
        coordinator = await self.internals.ready()
        driver = self.drivers.get(run_id)
        later = self._awaited.setdefault(run_id, []) if driver is None else []
        try:
            if self._is_in_memory:
                ended = await self.mistakes.unless_found(run_id, service.wait_for(run_id, timeout))
            elif timeout is None and driver is not None and not is_in_projection():
                ended = await self.call(coordinator.wait_for, run_id)
            else:
                ended = await service.wait_for(run_id, timeout)
        finally:
            if driver is None:
                self._awaited.pop(run_id, None)
        driver = later[0] if later else driver
        if driver is None or not (driver.returned and ended.success):
            return ended, []
        return ended, [driver.workflow.shape.result(driver.returned.pop())]

    # ---- messages --------------------------------------------------------------------------------

    async def send(self, run_id: str, topic: str, value: Any, message_id: str | None) -> bool:
        """Send a message to a run. Returns False if the run has finished."""
        run_id, topic = checked_text(run_id, "run_id"), checked_text(topic, "topic", NAME_MAX)
        message_id = mint() if message_id is None else checked_text(message_id, "id", NAME_MAX)
        if topic in (CANCEL_TOPIC, RETRY_TOPIC) and isinstance(value, str):
            checked_text(value, "reason")
        return await self.deliver(run_id, topic, value, message_id)

    async def deliver(self, run_id: str, topic: str, value: Any, message_id: str) -> bool:
        """Like `send`, for a message that was accepted before, possibly without today's limits."""
        value = plain(value, "the message")
        await self.internals.ready()
        if topic in (CANCEL_TOPIC, RETRY_TOPIC):
            self.mistakes.forget(run_id)
        joined_sends = self.runs.sends_to_joined_starts()
        try:
            is_sent = bool(await self.call(self.runs.send, run_id, message_id, topic, value))
        except InvalidRequest as error:
            if error.code != "request.not_found":
                raise
            message = f"there is no run '{run_id}'; start it before you send it messages"
            raise InvalidRequest(message, code=error.code) from None
        may_have_host = joined_sends is None or joined_sends != self.runs.sends_to_joined_starts()
        if is_sent and may_have_host and topic not in (CANCEL_TOPIC, RETRY_TOPIC):
            try:
                if await self._is_joined_start(run_id):
                    await self.call(self.runs.copy_to_host, run_id, message_id)
            except UnanimityError as error:
                # The message is recorded, and its start forwards it.
                _logger.warning("a message for the run %s may be read late: %s", run_id, error)
        return is_sent

    async def _is_joined_start(self, run_id: str) -> bool:
        driver = self.drivers.get(run_id)
        return (driver is None or driver.run is None) and await has_host(self, run_id)

    def note_skipped(self, run_id: str, topic: str, problem: str) -> None:
        """Record that a run has skipped a message. Any thread and event loop may call this."""
        why = f"the run {run_id} skips a message on the topic '{topic}' because it cannot be read"
        _logger.warning("%s: %s", why, problem)

        def record() -> None:
            # The problem may quote the message, which the run's history has anyway.
            self.in_background(record_dropped(self.internals, f"{run_id}//skipped", why, [run_id]))

        self.loop.call_soon_threadsafe(record, context=Context())

    async def cancel(self, run_id: str, reason: str) -> bool:
        """Cancel a run. Returns False if it has finished, or is parked after its pivot."""
        checked_text(reason, "reason")
        record = await self.internals.describe(checked_text(run_id, "run_id"))
        if record is not None and record._run is not None and record._run["is_stuck"]:
            return False
        if record is not None and is_remote(record.metadata.get(OPTIONS_KEY)):
            await wait_until_joined(self, run_id)
        return await self.send(run_id, CANCEL_TOPIC, reason, CANCEL_TOPIC)

    operation_to_send = staticmethod(operation_to_send)

    def operation_to_start(
        self, workflow: Any, args: tuple[Any, ...], kwargs: dict[str, Any], run_id: str
    ) -> tuple[str, str, dict[str, Any]]:
        """Return the operation with which a transaction starts a run."""
        return operation_to_start(self.checked(workflow), args, kwargs, run_id)

    async def problem_of(self, operation: dict[str, Any]) -> str | None:
        """Return why a transaction cannot send this message or start this run; None if it can."""
        if operation["type"] == "start":
            return await self._problem_of_start(operation)
        record = await self.internals.describe(operation["run"])
        is_run = record is not None and WORKFLOW_KEY in record.metadata
        return None if is_run else f"there is no run '{operation['run']}'"

    async def _problem_of_start(self, operation: dict[str, Any]) -> str | None:
        name, run_id = operation["workflow"], operation["run"]
        if not self._can_start(name):
            return f"the workflow '{name}' is not registered with this service"
        request = self._request(*_start_in(operation))
        try:
            await self._check(request)
        except InvalidRequest as error:
            return f"the run {run_id!r} cannot be started: {error}"
        use = await self._use_of(request)
        if use is not IdUse.FREE and "rerun" in operation:
            return f"the id '{run_id}' is already in use; give the rerun another"
        return None if use in (IdUse.FREE, IdUse.SAME_CALL) else _obstacle(use, run_id)

    async def check_eventual(self, operations: list[dict[str, Any]]) -> None:
        """Reject the starts of a request without a vote, if their runs are erased or finished."""
        own = [it for it in operations if it["store"] == Inbox.store_name]
        for start in (it for it in own if it["type"] == "start"):
            request = self._request(*_start_in(start))
            check_options(request.metadata)
            if await self._use_of(request) is IdUse.ERASED:
                raise InvalidRequest(_obstacle(IdUse.ERASED, start["run"]), code="request.erased")
        if problem := await cast("Inbox", self.stores[Inbox.store_name]).late_message_in(own):
            raise InvalidRequest(problem, code="request.conflict")

    async def is_too_late(self, run_id: str, message_id: str, *, if_missing: bool) -> bool:
        """Whether a run has finished without this message. A joined run forwards its messages."""
        seen: set[str] = set()
        while run_id not in seen:
            record = await self.internals.describe(run_id)
            if record is None:
                return if_missing or bool(seen)
            seen.add(run_id)
            run = record._run or {}
            if record.completed_at is None and not run.get("is_sealed"):
                return False
            records = await self.internals.run_records(run_id)
            if records is not None and RunHistory(records).has_message(message_id):
                return False
            run_id = run.get("joined") or run_id
        return True

    async def start_with_commit(self, operation: dict[str, Any], at: int | None) -> str | None:
        """Start the run of a committed transaction. Returns why that can never succeed, if so."""
        start = _start_in(operation, at)
        try:
            if (await self.start(*start)).outcome is Outcome.UNKNOWN:
                return None
        except InvalidRequest as refusal:
            if refusal.code not in ("request.conflict", "request.erased"):
                raise
        # Since the vote, a caller without a transaction may have used the id.
        use = await self._use_of(self._request(*start))
        return None if use is IdUse.SAME_CALL else _obstacle(use, operation["run"])

    async def send_with_commit(self, operation: dict[str, Any]) -> str | None:
        """Like `start_with_commit`, for a message."""
        run_id = operation["run"]
        message_id = operation["message_id"]
        try:
            if await self.deliver(run_id, operation["topic"], operation["value"], message_id):
                return None
        except InvalidRequest as refusal:
            if refusal.code != "request.not_found":
                raise
            return f"the run {run_id} had been removed, or was never started"
        is_lost = await self.is_too_late(run_id, message_id, if_missing=True)
        return f"the run '{run_id}' had already finished" if is_lost else None

    # ---- the end ---------------------------------------------------------------------------------

    def _watch_loop(self) -> None:
        """Evict all runs when the event loop cancels its tasks, none of which are theirs."""

        async def wait_for_cancel() -> None:
            await self.loop.create_future()

        def cancelled(watch: asyncio.Task[None]) -> None:
            self._loop_watch = None
            for driver in list(self.drivers.values()):
                driver.evict()

        watch = self._loop_watch = Context().run(self.loop.create_task, wait_for_cancel())
        watch.add_done_callback(cancelled, context=Context())
        # The task is still pending if the loop is discarded, which is not an error.
        with contextlib.suppress(AttributeError):
            watch._log_destroy_pending = False  # type: ignore[attr-defined]

    def stop(self) -> None:
        """Stop starting work. The next process resumes the runs."""
        self.is_closing = True
        for task in self._background:
            task.cancel()
        for worker in self._workers():
            worker.stop()

    def running_tasks(self) -> list[RunningTask]:
        """Return the tasks whose functions have not ended."""
        return [it for worker in self._workers() for it in worker.running_tasks()]

    def _workers(self) -> list[WorkflowStore]:
        stores = (*self.stores.values(), self._stand_in)
        return [it for it in stores if isinstance(it, WorkflowStore)]

    async def close(self) -> None:
        """Release all resources after the engine has closed."""
        self.stop()
        if self._loop_watch is not None:
            self._loop_watch.cancel()
            await run_to_completion(asyncio.wait([self._loop_watch]))
        for worker in self._workers():
            worker.detach()
        cast("Inbox", self.stores[Inbox.store_name]).detach()


def workflows_by_name(workflows: Iterable[Any]) -> dict[str, WorkflowFunction[..., Any]]:
    """Validate a list of definitions."""
    known: dict[str, WorkflowFunction[..., Any]] = {}
    for workflow in workflows:
        if not isinstance(workflow, WorkflowFunction) or isinstance(workflow, RemoteWorkflow):
            raise ConfigError(
                "workflows must contain functions decorated with @durable.workflow, got "
                f"{workflow!r}"
            )
        if known.setdefault(workflow.name, workflow) is not workflow:
            raise ConfigError(
                f"two workflows have the name '{workflow.name}'; rename one of them with "
                "@durable.workflow(name=...), or give their objects an attribute `durable_name`"
            )
    return known
