"""Calls a running service from another thread of the same process.

`ServiceReader` has the same methods as the engine's `JournalReader`, so the console can treat a
service like a journal, plus methods for state that only a running service has. Every method blocks
the calling thread, never the event loop. Invariants: it holds only a weak reference to the service;
every call has a timeout.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import os
import time
import weakref
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any, TypeVar, cast

from ... import _engine
from ..._backends.locks.views import LockTable
from ..._base.formatting import count_of, plain
from ..._base.log import logger
from ..._base.workflow_names import workflows_in
from ..._coordination.internals import Internals
from ..._engine import Coordinator, Runs, Streams
from ..._exceptions import InvalidRequest, LockError, ServiceClosed, UnanimityError
from ..._observe.actions import Action, Fields, recorded
from ..._observe.health import PROBE_SECONDS, TITLES, alerts_of, describe, name_of
from ..._observe.history.operators import message_action
from ..._workflows.client.step_records import describe_or_step
from .long_operations import Work, follow, submit

if TYPE_CHECKING:
    from typing_extensions import Unpack

    from ..._backends.locks import LockInfo
    from ..._coordination.inspection import Arguments
    from ..._governance.service import AuditedService
    from ..._types import Event
    from .workflow_actions import Report

_Answer = TypeVar("_Answer")

_logger = logger("unanimity.control")

_TIMEOUT_SECONDS = 50.0
# How many rows to convert before yielding to other threads.
_ROW_BATCH = 8
_DELIVERY_SECONDS = 1.0
# How long one request waits for the result of a long operation.
_WORK_SECONDS = 20.0


class NoResponse(UnanimityError):
    """The event loop of a service did not respond in time."""

    default_code = "service.busy"


class ServiceReader:
    """Blocking calls to a service in this process."""

    def __init__(self, service: AuditedService, loop: asyncio.AbstractEventLoop) -> None:
        """Wrap a service and its event loop. Nothing is called yet."""
        self._service = weakref.ref(service)
        self._loop = loop
        self._paused_by: dict[str, tuple[str | None, int]] = {}
        """For each paused store, the user who paused it and the time in microseconds."""
        self._resumed: dict[str, int] = {}
        self._work = Work()

    def service(self) -> AuditedService:
        """Return the service. Raises ServiceClosed if it no longer exists."""
        service = self._service()
        if service is None or self._loop.is_closed():
            raise ServiceClosed("the service no longer exists, or its event loop is closed")
        return service

    def coordinator(self) -> Coordinator:
        """Return the engine. Raises ServiceClosed if the service has not started."""
        coordinator = Internals(self.service()).coordinator
        if coordinator is None:
            raise ServiceClosed("the service has not started yet")
        return coordinator

    def _run_on_loop(self, call: Callable[[AuditedService], Awaitable[_Answer]]) -> _Answer:
        """Run a coroutine on the service's event loop and wait for its result."""
        service = self.service()

        async def run() -> _Answer:
            return await call(service)

        result = submit(run(), self._loop)
        try:
            return result.result(_TIMEOUT_SECONDS)
        except concurrent.futures.CancelledError as error:
            raise ServiceClosed("the event loop of the service is shutting down") from error
        except concurrent.futures.TimeoutError as error:
            result.cancel()
            raise NoResponse(
                f"the event loop of the service did not respond within {_TIMEOUT_SECONDS:g} s; "
                "the request may still take effect"
            ) from error

    def _call_coordinator(
        self,
        call: Callable[[Any, Unpack[Arguments], asyncio.Future[_Answer]], None],
        *arguments: Unpack[Arguments],
    ) -> _Answer:
        return self._run_on_loop(lambda service: Internals(service).call_engine(call, *arguments))

    # ---- the JournalReader interface --------------------------------------------------------

    def status(self) -> dict[str, Any]:
        """Count coordinations by state, and list the processes."""
        return self._call_coordinator(Coordinator.journal_status)

    def history(self, filter: dict[str, Any]) -> list[dict[str, Any]]:
        """List coordinations, newest first."""
        rows: _engine.Rows = self._call_coordinator(Coordinator.history, filter)
        found: list[dict[str, Any]] = []
        # Convert the rows on this thread, to keep the event loop free.
        while some := rows.take(_ROW_BATCH):
            found += some
            # Release the GIL, so that the event loop can run if it has work.
            time.sleep(0)
        return found

    def describe(self, id: str) -> dict[str, Any] | None:
        """Return the details of one coordination."""
        return self._call_coordinator(Coordinator.describe, id)

    def list_runs(self, filter: dict[str, Any]) -> list[dict[str, Any]]:
        """List workflow runs, newest first."""
        rows: _engine.Rows = self._call_coordinator(Runs.list, filter)
        return rows.take(filter["limit"])

    def census(self, states: list[str], limit: int) -> dict[str, Any]:
        """Count the runs in these states, up to `limit` for each workflow and state."""
        return self._call_coordinator(Runs.census, states, limit)

    def states(self, ids: list[str], key: str) -> dict[str, Any]:
        """Read the states of many coordinations, each with one value of its metadata."""
        return self._call_coordinator(Runs.states, ids, key)

    def read_run(self, id: str) -> str | None:
        """Return the records of a workflow run."""
        return self._call_coordinator(Runs.read, id)

    def records_of(self, ids: list[str]) -> list[str | None]:
        """Return the records of several runs."""
        return list(self._call_coordinator(Runs.read_many, ids))

    def read_inbox(self, id: str) -> str | None:
        """Like `read_run`, with only the messages."""
        return self._call_coordinator(Runs.read_inbox, id)

    def send(self, run_id: str, topic: str, value: Any, id: str) -> bool:
        """Send a message to a workflow run. Returns False if the run has finished."""
        why = value if topic in (_engine.CANCEL_TOPIC, _engine.RETRY_TOPIC) else None
        _log(f"send the message '{topic}' to {run_id} with the id {id}", why)
        with recorded(self._record, Action(*message_action(run_id, topic, value, id))) as action:
            return action.returned(self._call_coordinator(Runs.send, run_id, id, topic, value))

    def change_schedule(self, id: str, command: str, reason: str, by: str) -> str | None:
        """Pause or resume a schedule, or run it now and return the id of the run."""
        from ..._workflows.client.schedules import Schedule, change
        from .workflow_actions import schedule_action

        schedule = Schedule(cast("Any", Internals(self.service()).required_workflows()), id)
        with recorded(self._record, Action(None, schedule_action(id, command), reason, by)):
            run_id = self._run_on_loop(lambda _: change(schedule, command))
        _log(f"{command} the schedule {id}", reason, by)
        return run_id

    def resolve_call(self, run_id: str, call: int, outcome: str, reason: str) -> bool:
        """End a step of a workflow run. Returns False if the run has finished."""
        _log(f"resolve {run_id}//{call} as {outcome}", reason)
        action = Action(f"{run_id}//{call}", f"resolved: {outcome}", reason)
        with recorded(self._record, action):
            is_sent = self._call_coordinator(Runs.resolve_call, (run_id, call), outcome, reason)
            return action.returned(is_sent)

    def dead_letters(
        self, most: int | None = None, coordination_id: str | None = None
    ) -> list[dict[str, Any]]:
        """List parked steps: all, those of the latest coordinations, or those of one."""
        return self._run_on_loop(
            lambda service: Internals(service).dead_letter_rows(most, coordination_id)
        )

    def locks(self) -> list[LockInfo]:
        """List the locks with their holders and waiters."""
        return list(self._read_locks(lambda service: service.locks()))

    def _read_locks(self, read: Callable[[AuditedService], Awaitable[_Answer]]) -> _Answer:
        """Query the lock manager. Raises LockError instead of waiting for an outage to end."""
        # A command imports this module too, and needs neither stores nor lock managers.
        from ..._coordination.adapters import is_built_in_manager

        service = self.service()
        error: str | None = None
        if is_built_in_manager(service.lock_manager):
            error = self._call_coordinator(Coordinator.probe_locks)
        if error is None:
            try:
                return self._run_on_loop(read)
            except UnanimityError:
                raise
            except Exception as raised:
                # A custom manager raises the errors of its client.
                error = f"{type(raised).__name__}: {raised}"
        name = name_of("lock_manager", service.lock_manager)
        raise LockError(describe({name: error}), code="lock.unavailable")

    def redrive(
        self, operation_id: str, coordination_id: str | None, reason: str | None = None
    ) -> bool:
        """Retry a parked step."""
        _log(f"retry the step {operation_id} of {coordination_id or 'its coordination'}", reason)
        steps = [(operation_id, coordination_id)]
        return bool(self._run_on_loop(lambda it: Internals(it).redrive_steps(steps, reason)))

    def redrive_steps(self, steps: list[tuple[str, str]], reason: str | None) -> int:
        """Retry several of this process's parked steps, and return how many were parked."""
        _log(f"retry {count_of(len(steps), 'parked step')}", reason)
        return self._run_on_loop(lambda service: Internals(service).redrive_steps(steps, reason))

    def resolve(self, id: str, outcome: str, reason: str) -> dict[str, Any]:
        """Record an operator's decision, and return the updated coordination."""
        _log(f"resolve {id} as {outcome}", reason)
        self._run_on_loop(lambda service: service.resolve(id, outcome, reason))
        row = describe_or_step(self, id)
        assert row is not None, "the coordination was just resolved"
        return row

    def mark(self, id: str, outcome: str, reason: str) -> None:
        """Like `resolve` after a manual repair: no store applies its change any more."""
        _log(f"mark {id} as {outcome}", reason)
        with recorded(self._record, Action(id, f"resolved: {outcome}", reason)):
            self._call_coordinator(Coordinator.mark, id, outcome, reason)

    def actions(self, limit: int) -> list[dict[str, Any]]:
        """List the latest actions of operators, newest first."""
        return self._call_coordinator(Coordinator.actions, limit)

    def preview(self, id: str, outcome: str) -> list[str]:
        """Return what `resolve` would record, without recording it."""
        effects = self.coordinator().preview(id, outcome)
        if effects is None:
            raise InvalidRequest(f"this service is not running the coordination {id}")
        return effects

    def retention(self) -> float | None:
        """Return the journal's retention in seconds, or None if it has no limit."""
        return self._call_coordinator(Coordinator.retention)

    def count_ended(self, age: float) -> int:
        """Count coordinations finished over `age` seconds ago."""
        return self._call_coordinator(Coordinator.count_ended, age)

    def losses(self, with_commits: bool) -> str:
        """Describe the journal's unacknowledged losses as JSON, always without their commits."""
        return self._call_coordinator(Coordinator.losses)

    def events(self, after: int, limit: int) -> list[Event]:
        """Read the events of all streams after a position."""
        return self._call_coordinator(Streams.next_events, after, limit, 0)

    def stream(self, stream: str, from_version: int, limit: int) -> list[Event]:
        """Read the events of one stream, starting at a version."""
        return self._call_coordinator(Streams.read, stream, from_version, limit)

    def stream_version(self, stream: str) -> int:
        """Return the version of a stream's last event; 0 if the stream does not exist."""
        return self._call_coordinator(Streams.version, stream)

    def projections(self) -> list[Any]:
        """Return the rows for `ProjectionRecord`."""
        return self._call_coordinator(Streams.projections)

    def last_event(self) -> int:
        """Return the position of the last event; 0 if there is none."""
        return self._call_coordinator(Streams.last_position)

    def instance(self) -> str:
        """Return an empty id, because this reader has not opened the journal."""
        return ""

    def cluster(self) -> str:
        """Return the id of the journal."""
        return self.coordinator().identity()[0]

    # ---- available only from a running service ----------------------------------------------

    def work(self, kind: str, report: Report | None = None, /, **arguments: Any) -> Any:
        """Run a long operation in the service and wait for its result."""
        key = self.begin_work(kind, arguments)
        return follow(lambda: self.result_of_work(key), lambda: self.cancel_work(key), report)

    def begin_work(self, kind: str, arguments: dict[str, Any]) -> str:
        """Start an operation that may outlast a request. Returns the key for its result."""
        # Most commands do not need to import the operations.
        from .workflow_actions import OPERATIONS, wording_of

        if kind not in OPERATIONS:
            _log(kind.replace("_", " "), None)
        elif not arguments.get("dry_run"):
            # Otherwise the caller asks the next service, which logs the action.
            Internals(self.service()).required_workflows()
            did = wording_of(kind, arguments)
            why, who = arguments.get("reason"), arguments.get("by")
            self._record(Action(None, f"asked to {did}", why, who).fields())
            _log(did, why, who)
        return self._work.begin(kind, arguments, self.service(), self._loop)

    def result_of_work(self, key: str) -> dict[str, Any]:
        """Wait a limited time for an operation. If `is_done` is true, `result` holds its result."""
        return self._work.result(key, _WORK_SECONDS)

    def cancel_work(self, key: str) -> None:
        """Cancel an operation whose result is no longer needed."""
        self._work.cancel(key)

    def describe_live(self, id: str) -> dict[str, Any] | None:
        """Return a coordination's live state in this process."""
        return self.describe(id)

    def abort(self, id: str, reason: str) -> bool:
        """Abort an undecided coordination. Returns whether it is aborted."""
        _log(f"abort {id}", reason)
        with recorded(self._record, Action(id, "aborted", reason)) as action:
            return action.returned(self._run_on_loop(lambda service: _abort(service, id, reason)))

    def stalls(self) -> list[Any]:
        """List the subject, cause, remedy and age of the work that cannot proceed here."""
        return [list(row) for row in self.coordinator().waits().rows()]

    def stores(self) -> list[dict[str, Any]]:
        """List this process's stores, each with its kind, any pause or outage, and call statistics.

        `paused` and `away_because` hold the reasons. Times are in microseconds since the Unix
        epoch.
        """
        coordinator = self.coordinator()
        paused, calls = dict(coordinator.paused()), health_of(coordinator.numbers())
        problems = Internals(self.service()).health.problems()
        down = {it.name for it in problems if it.part == "store"}
        # An outage stays listed for a while after its last error, even if a probe has seen it end.
        outages = {
            store: (since, error, waiting, replaced)
            for store, since, error, waiting, replaced in coordinator.outages()
            if waiting or replaced or store in down or store in paused or workflows_in([store])
        }
        rows = []
        for name, store in sorted(Internals(self.service()).participants().items()):
            paused_by, paused_at = self._paused_by.get(name, (None, None))
            away_since, away_because, waiting, replaced = outages.get(name, (None, None, 0, None))
            rows.append(
                {
                    "store": name,
                    "kind": type(store).__name__,
                    "paused": paused.get(name),
                    "paused_by": paused_by if name in paused else None,
                    "paused_at": paused_at if name in paused else None,
                    "away_since": away_since,
                    "away_because": away_because,
                    "replaced": replaced,
                    "waiting": waiting,
                    **calls.get(name, _NO_CALLS),
                }
            )
        return rows

    def pause(self, store: str, reason: str, by: str | None = None) -> None:
        """Pause a store until it is resumed or the process exits."""
        with recorded(self._record, Action(None, f"paused {store}", reason, by)):
            if not self.coordinator().pause(store, reason):
                raise _unknown_store(store, self.service())
            _log(f"pause the store {store}", reason, by)
            self._paused_by[store] = by, time.time_ns() // 1000

    def resume(self, store: str, by: str | None = None, reason: str | None = None) -> bool:
        """Resume a paused store. Returns False if it was not paused."""
        # A workflow can be paused too, under the name of its participant.
        if store not in self.service().stores and store not in dict(self.coordinator().paused()):
            raise _unknown_store(store, self.service())
        _log(f"resume the store {store}", reason, by)
        with recorded(self._record, Action(None, f"resumed {store}", reason, by)) as action:
            if was_paused := self.coordinator().resume(store):
                self._resumed[store] = time.time_ns() // 1000
            return action.returned(was_paused)

    def release(self, holder: str, reason: str) -> int:
        """Release all locks of a holder that is not an open coordination, and return the count."""
        row = self.describe(holder)
        if (row is not None and row["completed_at"] is None) or holder in self._run_on_loop(
            lambda service: service.list_active_coordinations()
        ):
            raise InvalidRequest(
                f"{holder} is an open coordination, which needs its locks until it finishes; "
                "abort or resolve the coordination instead"
            )
        action = Action(None, f"released the locks of {holder}", reason)
        with recorded(self._record, action):
            count = action.returned(self._run_on_loop(lambda it: _release_all(it, holder)))
            action.did = f"released {count_of(count, 'lock')} of {holder}"
        if count:
            _log(f"release {count_of(count, 'lock')} of {holder}", reason)
        return count

    def drafts(self, state: str | None, limit: int) -> list[dict[str, Any]] | None:
        """List the newest drafts without their content; None if no store can keep drafts."""
        from .drafts import list_drafts

        return self._run_on_loop(lambda service: list_drafts(service, state, limit))

    def draft(self, id: str) -> dict[str, Any] | None:
        """Return a draft without its content, or None if there is none."""
        from .drafts import read_row

        return self._run_on_loop(lambda service: read_row(service, id))

    def draft_diff(self, id: str, start: int, limit: int) -> dict[str, Any]:
        """Return one page of a draft's diff, and the digest of its content."""
        from .drafts import diff_page, read_parts

        parts = self._run_on_loop(lambda service: read_parts(service, id))
        return diff_page(self.service(), parts, start, limit)

    def decide_draft(self, id: str, decision: str, by: str, reason: str, digest: str) -> str | None:
        """Approve or reject a draft. Returns its new state, or None if it was already decided."""
        from .drafts import decide

        # The reason is kept only in the draft, where `erase` can remove it.
        _log(f"record the draft {id} as {decision}", None, by)
        with recorded(self._record, Action(None, f"{decision} the draft {id}", None, by)) as action:
            state = self._run_on_loop(lambda it: decide(it, id, decision, by, reason, digest))
            action.did += ", which was outdated" if state == "outdated" else ""
            return action.returned(state)

    def revert_draft(self, id: str, by: str, reason: str) -> str:
        """Propose the inverse of an applied draft, and return the new draft's id."""
        from .drafts import propose_revert

        _log(f"propose reverting the draft {id}", reason, by)
        action = Action(None, f"proposed reverting the draft {id}", reason, by)
        with recorded(self._record, action):
            return self._run_on_loop(lambda service: propose_revert(service, id))

    def _record(self, action: Fields | None, replaced: str | None = None) -> str | None:
        return self._run_on_loop(lambda service: Internals(service).record_action(action, replaced))

    def resumed(self) -> dict[str, int]:
        """Return when each store was last resumed, in microseconds since the Unix epoch."""
        return dict(self._resumed)

    def waits(self) -> dict[str, Any]:
        """Return the wait-for graph, what each waiter wants, and the holders' processes."""
        graph = self._read_locks(lambda service: service.locks_graph())
        table = self._read_locks(_lock_table)
        details = {"processes": dict(table.processes), "note": table.note}
        return {"waits": dict(graph), "wants": graph.wants, **details}

    def refusals(self) -> dict[str, list[dict[str, Any]]]:
        """Return the recent requests that were rejected or timed out waiting for a lock."""
        return Internals(self.service()).rejections()

    def alerts(self) -> dict[str, str]:
        """Return the message of each firing alert, by title, and any current outage."""
        internals = Internals(self.service())
        alerts = {k: v for k, v in internals.firing_alerts().items() if k not in TITLES}
        # The rules may be turned off, or not be due yet.
        return alerts_of(internals.health.problems()) | alerts

    def health(self) -> list[Any] | None:
        """Probe the service's dependencies, and return the fields of each `Problem`."""
        return [list(it) for it in self._run_on_loop(lambda it: Internals(it).health.check())]

    def services(self) -> list[Any]:
        """List the instance id and the record of each live service of the journal."""
        return [list(it) for it in self._call_coordinator(Coordinator.services)]

    def nodes(self) -> dict[str, Any] | None:
        """Return the status of the cluster, or None if there is no cluster."""
        consensus: Any = self.service().consensus
        if consensus is None or not hasattr(consensus, "status"):
            return None
        if hasattr(type(consensus), "_status_of_all"):
            return dict(self._run_on_loop(lambda _: consensus._status_of_all(PROBE_SECONDS)))
        return dict(self._run_on_loop(lambda _: consensus.status()))

    def process(self) -> dict[str, Any]:
        """Return the ids of the journal, the instance and the process."""
        journal, instance = self.coordinator().identity()
        return {"journal_id": journal, "instance": instance, "pid": os.getpid()}


async def _abort(service: AuditedService, id: str, reason: str) -> bool:
    """Abort a coordination. Returns once the abort is decided, without waiting for a hung store."""
    aborting = asyncio.ensure_future(service.abort_coordination(id, reason))
    while not aborting.done():
        await asyncio.wait({aborting}, timeout=_DELIVERY_SECONDS)
        record = None if aborting.done() else await Internals(service).describe(id)
        if record is not None and record.decision == "ABORT":
            # The task's error can be discarded, because the journal records the outcome.
            aborting.add_done_callback(lambda done: done.cancelled() or done.exception())
            return True
    return aborting.result()


async def _lock_table(service: AuditedService) -> LockTable:
    can_list = hasattr(await Internals(service).lock_manager(), "list_locks")
    return await service.locks() if can_list else LockTable()


async def _release_all(service: AuditedService, holder: str) -> int:
    manager = await Internals(service).lock_manager()
    if hasattr(manager, "release_all"):
        return int(await manager.release_all(holder))
    held = [one.lock_id for one in await service.locks() if one.requester_id == holder]
    return sum([bool(await manager.release_lock(lock, holder)) for lock in held if lock])


def _log(did: str, why: str | None, who: str | None = None) -> None:
    """Log an operator action. The reason is signed unless it came from a program."""
    _logger.warning(
        "an operator%s asked to %s%s",
        f", {plain(who)}," if who else "",
        plain(did),
        f": {plain(why)}" if why else "",
    )


_NO_CALLS = {"calls": 0, "failures": 0, "mean_ms": None, "p99_ms": None}


def health_of(samples: list[_engine._Sample]) -> dict[str, dict[str, Any]]:
    """Compute each store's call count, failure count and call latency."""
    counts: dict[str, list[int]] = {}
    totals: dict[str, float] = {}
    failures: dict[str, int] = {}
    for name, labels, value in samples:
        if name == "coordination_phase_duration_seconds" and isinstance(value, tuple):
            known = counts.setdefault(labels[1], [0] * len(value[0]))
            counts[labels[1]] = [one + other for one, other in zip(known, value[0], strict=True)]
            totals[labels[1]] = totals.get(labels[1], 0.0) + value[1]
        elif name == "coordination_store_failures_total" and not isinstance(value, tuple):
            failures[labels[1]] = failures.get(labels[1], 0) + int(value)
    found = {}
    for store, buckets in counts.items():
        calls = sum(buckets)
        found[store] = {
            "calls": calls,
            "failures": failures.get(store, 0),
            "mean_ms": totals[store] / calls * 1000 if calls else None,
            "p99_ms": _percentile(buckets, 99),
        }
    return found


def _percentile(buckets: list[int], percent: int) -> float | None:
    """Return a percentile in milliseconds, as the upper bound of its bucket."""
    bounds = next(
        bounds
        for name, *_, bounds in _engine.metric_table()
        if name == "coordination_phase_duration_seconds"
    )
    rank, seen = sum(buckets) * percent / 100, 0
    for bound, count in zip(bounds or (), buckets, strict=False):
        seen += count
        if seen >= rank > 0:
            return bound * 1000
    return None


def _unknown_store(store: str, service: AuditedService) -> InvalidRequest:
    known = ", ".join(f"'{name}'" for name in sorted(service.stores)) or "none"
    return InvalidRequest(f"unknown store '{store}'; this service has {known}")
