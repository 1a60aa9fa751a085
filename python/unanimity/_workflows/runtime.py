"""The workflows of one service: starts runs, continues those of dead processes, sends messages.

A run is a saga with a single step, which calls the function. So the engine knows it, gives it to
another process when this one dies, and tells everybody its end.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from contextvars import Context
from dataclasses import dataclass
from functools import cached_property, partial
from math import inf
from time import time
from typing import TYPE_CHECKING, Any, TypeAlias

from .._arguments import checked_text
from .._coordination.ids import mint
from .._exceptions import ConfigError, InvalidRequest, TransactionFailed, UnanimityError
from .._observe.log import logger
from .._runtime.steps import CURRENT
from .._stores import OperationRequest, OperationResult, UnknownOperationResult
from .._types import CoordinationRequest, CoordinationResult, CoordinationType, Outcome
from .causes import is_journal_outage
from .definitions import WorkflowFunction
from .driver import LOOK_SECONDS, Asleep, Driver, Ended, Interrupted
from .errors import StepFailed
from .handle import WorkflowRun
from .inbox import Inbox, checked_id, operation_to_start, send
from .names import store_name
from .records import (
    LAST,
    NOTE_KEY,
    RUN_KEY,
    WORKFLOW_KEY,
    child_id,
    inbox_id,
    result_in,
    run_of,
)
from .replay import Misfit, Overtaken
from .run import CANCEL_TOPIC, Call
from .store import WorkflowStore, key_of
from .transactions import run_transaction
from .values import is_same, record_of_error

if TYPE_CHECKING:
    from .._coordination.service import CoordinationService
    from .definitions import StepFunction

__all__ = ["Workflows"]

_logger = logger("unanimity.workflows")

# A run may last as long as the engine allows.
_FOR_EVER = 10**10
_SAGA = CoordinationType.SAGA_ORCHESTRATION
# A compensation is tried for some minutes, then an operator is asked.
_UNDO_RETRIES = 12
# How often a parked step is looked at, or a journal that is away.
_PAUSE_SECONDS = (0.1, 2.0)
# A run that waits for less does not leave its process.
_REST_MIN = 60.0


class _AlwaysRunning:
    """Marks requests that a step has made, which need no place of their own."""

    is_over = False

    def waiting_for_thread(self) -> contextlib.AbstractContextManager[None]:
        """Allow plain functions, which nothing here has to wait for."""
        return contextlib.nullcontext()

    def may_time_out(self, task: object) -> bool:
        """Let each call have its timeout."""
        return True


_OF_RUNS = Context()
_OF_RUNS.run(CURRENT.set, _AlwaysRunning())  # type: ignore[arg-type]
_Result: TypeAlias = "asyncio.Future[CoordinationResult]"


@dataclass(slots=True)
class _Start:
    """A run that was submitted here, and whose function was not called yet."""

    request: CoordinationRequest
    result: _Result
    on_result: Callable[[_Result], None]
    waiters: list[asyncio.Future[None]]
    """Those who wait until it is recorded, or refused."""


@dataclass(slots=True)
class _OpenCall:
    """A step or a part that a driver here waits for."""

    driver: Driver
    call: Call
    number: int
    note: dict[str, Any]
    result: _Result
    on_result: Callable[[_Result], None]


class Workflows:
    """The runs of one service."""

    def __init__(
        self, service: CoordinationService, workflows: Iterable[WorkflowFunction[..., Any]]
    ) -> None:
        """Check the workflows; nothing runs before the service does."""
        self.service = service
        self.known = _by_name(workflows)
        for name in (Inbox.store_name, *map(store_name, self.known)):
            if name in service.stores:
                raise ConfigError(
                    f"workflows need the name of the store '{name}'; give the store another one"
                )
        self.drivers: dict[str, Driver] = {}
        self.skipped_seconds = 0.0
        """By how much tests have moved the clock."""
        self._starts: dict[str, _Start] = {}
        # New runs that have not looked for messages of other processes yet. They share a timer.
        self._young: set[Driver] = set()
        self._young_timer: asyncio.TimerHandle | None = None
        # What functions have returned here for whose end somebody waits.
        self._awaited: dict[str, list[Any]] = {}
        self._sleeping: dict[str, tuple[Asleep, asyncio.Event]] = {}
        self._waking: set[str] = set()
        self._mistakes: dict[str, asyncio.Future[BaseException]] = {}
        self._steps: dict[str, _OpenCall] = {}

    @cached_property
    def stores(self) -> Mapping[str, Any]:
        """The participants that run the workflows, for the engine."""
        return {
            store_name(name): WorkflowStore(workflow, self) for name, workflow in self.known.items()
        } | {Inbox.store_name: Inbox(self)}

    def time(self) -> float:
        """The time of all runs, in seconds since 1970."""
        return time() + self.skipped_seconds

    def is_waiting(self) -> bool:
        """Whether every run here waits for a timer or a message."""
        if self._starts or self._waking:
            return False
        # A run may also wait for workflows that are parts of it, and wait themselves.
        parts = Counter(run_of(part) for part in (*self.drivers, *self._sleeping))
        return all(driver.is_waiting(parts[run_id]) for run_id, driver in self.drivers.items())

    def next_timer(self) -> float | None:
        """When the next timer of a run here is due, in seconds since 1970."""
        due = [driver.run.next_timer() for driver in self.drivers.values() if driver.run]
        due += [asleep.due for asleep, _ in self._sleeping.values()]
        return min((at for at in due if at is not None), default=None)

    def skip_to(self, at: float) -> None:
        """Move the clock of all runs, for tests."""
        self.skipped_seconds += max(0.0, at - self.time())
        for driver in list(self.drivers.values()):
            driver.time_came()
        for run_id, (asleep, woken) in self._sleeping.items():
            if asleep.due is not None and asleep.due <= self.time():
                self._waking.add(run_id)
                woken.set()

    def activity_of(self, run_id: str) -> str | None:
        """What a run does now, in words; None if it is not here."""
        if run_id in self._sleeping:
            return self._sleeping[run_id][0].activity
        driver = self.drivers.get(run_id)
        return None if driver is None or driver.run is None else driver.run.activity()

    # ---- runs --------------------------------------------------------------------------------

    async def start_run(
        self,
        workflow: Any,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        run_id: str | None,
    ) -> WorkflowRun[Any]:
        """Start a run, or find the one with this id; returns when it is recorded."""
        known = self._checked(workflow)
        run_id = mint() if run_id is None else checked_id(run_id)
        arguments = known.shape.bind(args, kwargs, f"the call of {known.name}()")
        await self._start(known.name, arguments, run_id)
        return WorkflowRun(self, run_id)

    async def _start(self, name: str, arguments: dict[str, Any], run_id: str) -> None:
        if self.service._coordinator_if_ready() is None:
            await self.service._ready()
        loop = asyncio.get_running_loop()
        while (earlier := self._starts.get(run_id)) is not None:
            # The engine answers the next start at once if this one is recorded.
            earlier.waiters.append(loop.create_future())
            await earlier.waiters[-1]
        request = self._run_request(run_id, name, arguments, {})
        result = self._context().run(self._submit, request)
        begun = loop.create_future()
        self._await_start(request, result, [begun])
        await begun
        if result.done() and not result.cancelled():
            _raise_unless_recorded(result.result())

    def run_of(self, run_id: str) -> WorkflowRun[Any]:
        """The handle of a run."""
        return WorkflowRun(self, checked_id(run_id))

    def _run_request(
        self, run_id: str, name: str, arguments: dict[str, Any], metadata: dict[str, Any]
    ) -> CoordinationRequest:
        """The saga that is a run."""
        metadata[WORKFLOW_KEY] = int(self.time() * 1e6)
        operation = {"store": store_name(name), "type": name, "work": "run", "arguments": arguments}
        return _request(run_id, operation, metadata)

    def _await_start(
        self, request: CoordinationRequest, result: _Result, waiters: list[asyncio.Future[None]]
    ) -> None:
        on_result = partial(self._start_over, request.coordination_id)
        result.add_done_callback(on_result)
        self._starts[request.coordination_id] = _Start(request, result, on_result, waiters)

    def _start_over(self, run_id: str, result: _Result) -> None:
        """The engine has answered a start: it knew the run before, or has refused it."""
        if not result.cancelled() and result.exception() is None:
            self.service._refusals.note(result.result())
        start = self._starts.get(run_id)
        if start is not None and start.result is result:
            self._end_start(run_id)

    def _end_start(self, run_id: str) -> None:
        for waiter in self._starts.pop(run_id).waiters:
            if not waiter.done():
                waiter.set_result(None)

    def _take_start(self, request: OperationRequest) -> int | None:
        """When a run has begun that has recorded nothing yet; None if it may have."""
        run_id = request.transaction_id
        start = self._starts.get(run_id)
        # A run that is continued has an operation from the journal, whoever starts it again.
        if start is None or start.request.operations[0] is not request.operation:
            return None
        self._end_start(run_id)
        start.result.remove_done_callback(start.on_result)
        if self.step_began(run_id) is None:
            self._drop(start.result)
        began_at: int = start.request.metadata[WORKFLOW_KEY]
        return began_at

    def _submit(self, request: CoordinationRequest) -> _Result:
        """Submit a request in the current context, which is one of `_context`."""
        service = self.service
        assert service._coordinator is not None, "a run needs a started service"
        future, active_id = service._submit(service._coordinator, request, None)
        service._forget(active_id)
        return future

    def _drop(self, result: _Result) -> None:
        """Spare the engine a result that nobody reads, unless it ends a span."""
        if self.service._tracing is None:
            result.cancel()
        else:
            result.add_done_callback(lambda ended: ended.cancelled() or ended.exception())

    def _checked(self, workflow: Any) -> WorkflowFunction[..., Any]:
        name = workflow.name if isinstance(workflow, WorkflowFunction) else workflow
        known = self.known.get(name) if isinstance(name, str) else None
        if known is None:
            names = ", ".join(sorted(self.known)) or "none"
            raise InvalidRequest(
                f"the service does not have the workflow {workflow!r}; it has: {names}; "
                "give it to the service, CoordinationService(..., workflows=[...])"
            )
        return known

    def _context(self) -> Context:
        """The context of what a run requests: it needs no place, as a step needs none.

        It has nothing of the caller but the trace. A replay would lack the rest, and the run must
        not borrow the caller's locks.
        """
        context = _OF_RUNS.copy()
        if self.service._tracing is not None:
            self.service._tracing.carry_into(context)
        return context

    async def run(
        self, workflow: WorkflowFunction[..., Any], request: OperationRequest
    ) -> OperationResult:
        """Call the function of a run, which may have begun in another process."""
        run_id, store = request.transaction_id, store_name(workflow.name)
        arguments, began_at = request.operation["arguments"], self._take_start(request)
        pause = _PAUSE_SECONDS[0]
        while True:
            try:
                ended = await self._drive(workflow, run_id, arguments, began_at)
                if ended is not None:
                    return ended
            except (Interrupted, UnanimityError) as error:
                # The engine would count it against the run, and undo it after a few.
                if not (isinstance(error, Interrupted) or is_journal_outage(error)):
                    raise
                await asyncio.sleep(pause)
                pause = min(2 * pause, _PAUSE_SECONDS[1])
            except Misfit as misfit:
                self.found_mistake(run_id, misfit.__cause__ or TransactionFailed(str(misfit)))
                return UnknownOperationResult(store, "FAILED", None, str(misfit), retryable=False)
            began_at = None

    async def _drive(
        self,
        workflow: WorkflowFunction[..., Any],
        run_id: str,
        arguments: dict[str, Any],
        began_at: int | None,
    ) -> OperationResult | None:
        """Call the function once; a new run has `began_at`. None if it has to be replayed."""
        store = store_name(workflow.name)
        driver = self.drivers[run_id] = Driver(self, workflow, run_id, self._context())
        self._waking.discard(run_id)
        try:
            try:
                if began_at is None:
                    record = await self.service.describe(run_id)
                    began_at = 0 if record is None else int(record.metadata[WORKFLOW_KEY])
                    await driver.resume(arguments, began_at)
                else:
                    driver.start(arguments, began_at)
                    self._look_soon(driver)
                result = await driver.finished
            finally:
                self._let_go(driver)
        except Overtaken:
            # What is recorded counts.
            await driver.stopped()
            return None
        except (Interrupted, Misfit):
            await driver.stopped()
            raise
        except Ended as ended:
            await self._note_error(store, run_id, ended.record)
            return OperationResult(store, "FAILED", None, str(ended), retryable=False)
        except Asleep as asleep:
            if asleep.epoch is None:
                await self._sleep(run_id, asleep)
                return None
            await self._let_sleep(store, run_id, asleep, asleep.epoch)
            # Nobody hears this: whoever wakes the run calls its function again.
            return OperationResult(store, "SUCCESS")
        if (returned := self._awaited.get(run_id)) is not None:
            returned[:] = [result]
        return OperationResult(store, "SUCCESS", {"value": result})

    def _let_go(self, driver: Driver) -> None:
        driver.stop()
        self._young.discard(driver)
        if self.drivers.get(driver.run_id) is driver:
            del self.drivers[driver.run_id]

    def _look_soon(self, driver: Driver) -> None:
        """Have a new run look for messages in a moment. Most have ended by then."""
        self._young.add(driver)
        if self._young_timer is None:
            loop = asyncio.get_running_loop()
            self._young_timer = loop.call_later(LOOK_SECONDS[0], self._look_now, context=Context())

    def _look_now(self) -> None:
        self._young_timer = None
        young, self._young = self._young, set()
        for driver in young:
            driver.look_later()

    async def _sleep(self, run_id: str, asleep: Asleep) -> None:
        """Wait until a run that has left the memory has something to do."""
        woken = asyncio.Event()
        self._sleeping[run_id] = asleep, woken
        message, pause = inbox_id(run_id, asleep.next_message), LOOK_SECONDS[0]
        try:
            while not woken.is_set():
                left = inf if asleep.due is None else asleep.due - self.time()
                if left <= 0 or await self.service.describe(message) is not None:
                    return
                with suppress(asyncio.TimeoutError):
                    await asyncio.wait_for(woken.wait(), min(left, pause))
                pause = min(2 * pause, LOOK_SECONDS[1])
        finally:
            # Until the function is called again, the run counts as busy.
            self._waking.add(run_id)
            del self._sleeping[run_id]

    async def _note_error(self, store: str, run_id: str, record: dict[str, Any]) -> None:
        """Record the error, so that every process can raise it."""
        operation = {
            "store": store,
            "type": "error",
            "work": "note",
            "error": record,
            "compensation": None,
        }
        request = _request(child_id(run_id, LAST), operation, {RUN_KEY: run_id})
        result = await self.submitted(request)
        if result.code != "request.conflict":
            _raise_unless_recorded(result)

    async def undo_run(self, workflow: WorkflowFunction[..., Any], run_id: str) -> None:
        """Undo what a run has done that an operator has ended."""
        record = await self.service.describe(run_id)
        if record is None:
            return
        driver = Driver(self, workflow, run_id, self._context())
        await driver.undo_recorded()

    # ---- steps -----------------------------------------------------------------------------------

    def start_step(self, driver: Driver, call: Call, number: int) -> None:
        """Start a step, in the driver's context; `step_ended` tells how it has ended."""
        operation = _operation(driver, call, "step")
        retries = call.options.max_retries
        if driver.is_past_pivot():
            # Nothing can be undone, so it has to succeed: when the retries are used up, the engine
            # asks an operator.
            operation["pivot"] = True
        else:
            operation["compensation"] = None
            # The participant counts the retries: after the last one, the function gets the error.
            retries = None if retries is None else retries + 2
        if retries is not None:
            operation["max_retries"] = retries
        request = _request(child_id(driver.run_id, number), operation, driver.note_for(call))
        self._submit_call(driver, call, number, request)

    def start_part(self, driver: Driver, call: Call, number: int) -> None:
        """Start another workflow as a part of a run."""
        part = child_id(driver.run_id, number)
        request = self._run_request(part, call.name, call.arguments, driver.note_for(call))
        self._await_start(request, self._submit_call(driver, call, number, request), [])

    def _submit_call(
        self, driver: Driver, call: Call, number: int, request: CoordinationRequest
    ) -> _Result:
        child, result = request.coordination_id, self._submit(request)
        on_result = partial(self._call_over, child)
        result.add_done_callback(on_result)
        note = request.metadata[NOTE_KEY]
        self._steps[child] = _OpenCall(driver, call, number, note, result, on_result)
        return result

    def _call_over(self, child: str, result: _Result) -> None:
        """The engine has answered a call whose result its driver has not got from `step_ended`."""
        known = self._steps.get(child)
        has_failed = result.cancelled() or result.exception() is not None
        if known is None or known.result is not result:
            return
        del self._steps[child]
        if not has_failed:
            self.service._refusals.note(result.result())
            known.driver.step_over(known.call, known.number, result.result())

    def step_began(self, child: str) -> Any:
        """Note that the start of a call is on disk, because it runs; returns its work, if known."""
        known = self._steps.get(child)
        if known is None:
            return None
        known.driver.noted(known.number, known.note)
        return known.call.work

    def step_ended(self, child: str, ended: dict[str, Any]) -> None:
        """Tell a run how one of its steps has ended, if it is here."""
        known = self._steps.pop(child, None)
        if known is not None:
            known.result.remove_done_callback(known.on_result)
            self._drop(known.result)
            # Behind the answer to the engine, so that its record is written first.
            driver, loop = known.driver, known.result.get_loop()
            loop.call_soon(driver.step_answered, known.call, ended, context=driver.context)

    async def note(self, driver: Driver, number: int) -> None:
        """Record what a function was told, before anything follows from it."""
        store = store_name(driver.workflow.name)
        operation = {"store": store, "type": "note", "work": "note", "compensation": None}
        metadata = driver.note_for(None)
        request = _request(child_id(driver.run_id, number), operation, metadata)
        result = await self.submitted(request)
        if result.code == "request.conflict":
            raise Overtaken(request.coordination_id)
        result.raise_for_state()
        driver.noted(number, metadata[NOTE_KEY])

    async def undo_step(self, driver: Driver, call: Call, number: int) -> None:
        """Call the compensation of a step, until it has succeeded."""
        # Without a compensation, the engine asks an operator when the retries are used up.
        more = {"result": call.recorded, "pivot": True, "max_retries": _UNDO_RETRIES}
        child, metadata = child_id(driver.run_id, number), driver.note_for(call, undoes=True)
        request = _request(child, _operation(driver, call, "undo") | more, metadata)
        result = await self.submitted(request)
        if result.code == "request.conflict":
            raise Overtaken(child)
        _raise_unless_recorded(result)
        driver.noted(number, metadata[NOTE_KEY])
        if result.outcome is not Outcome.COMMITTED:
            await self.end_of(child)

    # ---- transactions ----------------------------------------------------------------------------

    async def transact(
        self, driver: Driver, call: Call, number: int, *, is_new: bool, undoes: bool = False
    ) -> dict[str, Any]:
        """Run a transaction of a workflow, or its compensation, exactly once."""
        service = self.service
        return await run_transaction(service, driver, call, number, is_new=is_new, undoes=undoes)

    def found_mistake(self, run_id: str, error: BaseException) -> None:
        """Tell those who wait for a run that its code has a mistake, if no other process has it."""
        if self.service._journal_location() is None:
            found = self._mistakes.setdefault(run_id, asyncio.get_running_loop().create_future())
            if not found.done():
                found.set_result(error)

    async def returned_by(
        self, run_id: str, timeout: float | None
    ) -> tuple[CoordinationResult, list[Any]]:
        """Wait for the end of a run, and return what its function has returned, plain.

        The list is empty if that was not in this process, or another caller has it.
        """
        service = self.service
        returned = self._awaited.setdefault(run_id, [])
        try:
            if service._coordinator_if_ready() is None:
                await service._ready()
            if service._journal_location() is None:
                ended = await self._end_or_mistake(run_id, timeout)
            elif timeout is None and run_id in self.drivers:
                ended = await service._end_of(run_id)
            else:
                ended = await service.wait_for(run_id, timeout)
        finally:
            if self._awaited.get(run_id) is returned:
                del self._awaited[run_id]
        taken = returned[:]
        returned.clear()
        return ended, taken

    async def _end_or_mistake(self, run_id: str, timeout: float | None) -> CoordinationResult:
        """Wait for the end of a run. A mistake in the code is raised, as nobody can mend it."""
        mistake = self._mistakes.setdefault(run_id, asyncio.get_running_loop().create_future())
        ended = asyncio.ensure_future(self.service.wait_for(run_id, timeout))
        try:
            either: set[asyncio.Future[Any]] = {ended, mistake}
            await asyncio.wait(either, return_when=asyncio.FIRST_COMPLETED)
            if not ended.done():
                raise mistake.result()
            return ended.result()
        finally:
            ended.cancel()

    async def end_of(self, child: str) -> dict[str, Any]:
        """Wait until a call is over, also for an operator, and return its recorded result."""
        pause = _PAUSE_SECONDS[0]
        while True:
            await self.service.wait_for(child)
            record = await self.service.describe(child)
            if record is None or record.completed_at is not None:
                break
            # It is parked. Nobody tells when an operator has mended it.
            await asyncio.sleep(pause)
            pause = min(2 * pause, _PAUSE_SECONDS[1])
        found = None if record is None else await result_in(self.service.describe, record)
        return found or {"error": record_of_error(StepFailed(f"{child} has left no result"))}

    # ---- messages --------------------------------------------------------------------------------

    async def send(self, run_id: str, topic: str, value: Any, message_id: str | None) -> bool:
        """Send a message to a run; returns whether the run can still get it."""
        return await send(self, checked_text(run_id, "run_id"), topic, value, message_id)

    async def cancel(self, run_id: str, reason: str) -> bool:
        """Cancel a run where it waits."""
        return await self.send(run_id, CANCEL_TOPIC, checked_text(reason, "reason"), None)

    def next_message_of(self, run_id: str) -> int:
        """The lowest number that the next message of a run may have."""
        driver = self.drivers.get(run_id)
        return 0 if driver is None else driver.next_message

    async def submitted(self, request: CoordinationRequest) -> CoordinationResult:
        """Submit a request that needs no place, and wait for its result."""
        await self.service._ready()
        return await self._context().run(self.service._submitted, request, None)

    def operation_to_start(
        self, workflow: Any, args: tuple[Any, ...], kwargs: dict[str, Any], run_id: str
    ) -> tuple[str, str, dict[str, Any]]:
        """The operation by which a transaction starts a run of one of the workflows here."""
        return operation_to_start(self._checked(workflow), args, kwargs, run_id)

    async def problem_of(self, operation: dict[str, Any]) -> str | None:
        """Why a transaction cannot send this message or start this run; None if it can."""
        if operation["type"] == "start":
            return await self._problem_of_start(operation)
        state = await self.service.get_coordination_status(operation["run"])
        return f"there is no run '{operation['run']}'" if state is None else None

    async def _problem_of_start(self, operation: dict[str, Any]) -> str | None:
        name, run_id = operation["workflow"], operation["run"]
        if name not in self.known:
            return f"the workflow '{name}' is unknown here"
        record = await self.service.describe(run_id)
        if record is None:
            return None
        first = record.operations[0] if WORKFLOW_KEY in record.metadata else {}
        if first.get("type") == name and is_same(first["arguments"], operation["arguments"]):
            return None
        return (
            f"the id '{run_id}' was used before, with another workflow or other arguments; "
            "repeat these exactly, or give the new run another id"
        )

    async def do_with_commit(self, operation: dict[str, Any]) -> None:
        """Start a run, or send a message, because a transaction with it has committed."""
        if operation["type"] == "start":
            try:
                await self._start(operation["workflow"], operation["arguments"], operation["run"])
            except InvalidRequest as refusal:
                if refusal.code != "request.conflict":
                    raise
                # Somebody has started it since the vote, without a transaction. That never changes.
                _logger.warning("a transaction has not started its run: %s", refusal)
        else:
            run, topic, value = (operation[name] for name in ("run", "topic", "value"))
            await self.send(run, topic, value, operation["message_id"])

    def look(self, run_id: str) -> bool:
        """Tell a run that there is a message; returns whether it is here."""
        driver = self.drivers.get(run_id)
        if driver is not None:
            driver.look()
        elif run_id in self._sleeping:
            self._sleeping[run_id][1].set()
        else:
            return False
        return True

    # ---- runs that sleep without a process -----------------------------------------------------

    async def rest(self, run_id: str, due: float | None) -> int | None:
        """Let a run sleep for a moment, without a process; returns its epoch, or None if it stays.

        It stays if it goes on soon, if somebody here waits for its end, if it is a part of another
        run, and with a journal in memory or in a cluster.
        """
        is_soon = due is not None and due - self.time() < _REST_MIN
        if is_soon or self.skipped_seconds or run_of(run_id):
            return None
        return await self.service._call_coordinator(
            lambda coordinator, future: coordinator.rest(run_id, _micros(due), future)
        )

    async def _let_sleep(self, store: str, run_id: str, asleep: Asleep, epoch: int) -> None:
        """Let it sleep on, unless something has come meanwhile."""
        message = inbox_id(run_id, asleep.next_message)
        try:
            if asleep.has_news or await self.service.describe(message) is not None:
                return await self.wake(run_id)
        except UnanimityError as error:
            if not is_journal_outage(error):
                raise
            # It is no longer this process's, and wakes by itself in a moment.
            return
        coordinator = await self.service._ready()
        coordinator.sleep_until(run_id, store, epoch, _micros(asleep.due))

    async def wake(self, run_id: str) -> None:
        """Have a run continued that sleeps without a process."""
        # Also while the service closes, which waits for the delivery of its messages.
        coordinator = self.service._coordinator
        assert coordinator is not None, "the engine has asked for it"
        woken: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        coordinator.wake(run_id, woken)
        await woken

    # ---- the end ---------------------------------------------------------------------------------

    def stop(self) -> None:
        """Start nothing more. The next process continues the runs."""
        if self._young_timer is not None:
            self._young_timer.cancel()
        for driver in list(self.drivers.values()):
            driver.stop()

    async def close(self) -> None:
        """Let go of everything, when the engine has ended."""
        self.stop()
        for driver in list(self.drivers.values()):
            driver.finished.cancel()


def _micros(seconds: float | None) -> int | None:
    return None if seconds is None else int(seconds * 1e6)


def _request(id: str, operation: dict[str, Any], metadata: dict[str, Any]) -> CoordinationRequest:
    """The saga of one step that is a run, or a step of one."""
    stores = [operation["store"]]
    return CoordinationRequest(id, _SAGA, stores, [operation], _FOR_EVER, "session", metadata)


def _operation(driver: Driver, call: Call, work: str) -> dict[str, Any]:
    """The operation that does a step, or undoes it."""
    step: StepFunction[..., Any] = call.work  # type: ignore[assignment]
    return {
        "store": store_name(driver.workflow.name),
        "type": call.name,
        "work": work,
        "module": step.module,
        "arguments": call.arguments,
        "key": key_of(driver.run_id, call.place),
    }


def _raise_unless_recorded(result: CoordinationResult) -> None:
    if result.outcome is Outcome.REFUSED or result.code == "journal.unconfirmed":
        result.raise_for_state()


def _by_name(workflows: Iterable[Any]) -> dict[str, WorkflowFunction[..., Any]]:
    known: dict[str, WorkflowFunction[..., Any]] = {}
    for workflow in workflows:
        if not isinstance(workflow, WorkflowFunction):
            raise ConfigError(f"workflows has {workflow!r}; give functions with @durable.workflow")
        if known.setdefault(workflow.name, workflow) is not workflow:
            raise ConfigError(
                f"two workflows have the name '{workflow.name}'; give one of them another, by "
                "@durable.workflow(name=...)"
            )
    return known
