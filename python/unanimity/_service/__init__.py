"""`CoordinationService`: the core, assembled with workflows, audits and the control endpoint.

The lower layers are independent of each other. This package wires them together.
"""

from __future__ import annotations

import asyncio
import os
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from contextlib import AbstractContextManager
from functools import partial
from operator import is_
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, Literal, ParamSpec, TypeVar
from weakref import ref

from .._backends.consensus import IConsensusService
from .._backends.locks import IDistributedLockManager
from .._base.arguments import checked_text
from .._base.timeouts import with_timeout
from .._base.workflow_names import call_in
from .._config import CoordinationConfig, config_of
from .._coordination.adapters import checked_stores
from .._coordination.internals import Internals
from .._coordination.protocols import AlertSender, EventPublisher, MetricsRecorder
from .._coordination.service import DEFAULT_JOURNAL
from .._coordination.transactions.block import Transaction
from .._exceptions import InvalidUse
from .._governance.service import AuditedService
from .._operate.console.site import ConsoleSite
from .._operate.control.endpoint import Endpoint, endpoint_of, open_when_started
from .._runtime.blocking import ServiceLoop, async_of
from .._runtime.overrides import IMPLEMENTED, check_unused, reject_unused
from .._stores import IStorageStore
from .._stores.vectors import vector_stores
from .._types import (
    CoordinationRequest,
    CoordinationResult,
    TransactionState,
)
from .._workflows.client.start_signatures import checks_workflow_arguments
from .store_table import StoreTable, changed_names, reject_replaced
from .subclasses import (
    check_assignment,
    check_class,
    check_constructed,
    construct,
    is_for_service,
    mirror,
    publish,
    take_arguments,
)

if TYPE_CHECKING:
    from datetime import datetime, timedelta, tzinfo

    from .._governance.drafts.draft import ServiceDraft
    from .._governance.drafts.proposal import Proposal
    from .._observe.history.records import CoordinationRecord
    from .._operate.control.readiness import Readiness
    from .._operate.control.stuck_work import StuckWork
    from .._workflows.client.bulk_actions import BulkResult
    from .._workflows.client.dispatcher_listing import QueueList, ScheduleList
    from .._workflows.client.queue_handle import QueueHandle
    from .._workflows.client.run_handle import WorkflowRun
    from .._workflows.client.run_listing import WorkflowSummary
    from .._workflows.client.schedules import Schedule
    from .._workflows.declarations.decorators import WorkflowFunction
    from .._workflows.declarations.queues import Queue
    from .._workflows.worker.service_workflows import Workflows
    from .blocking import CoordinationService as BlockingService

_Answer = TypeVar("_Answer")
_Parameters = ParamSpec("_Parameters")
# The constructor arguments that are objects rather than settings.
_OBJECTS = (
    "consensus_service",
    "lock_manager",
    "event_bus",
    "metrics_collector",
    "alerting_service",
    "workflows",
)
_OF_REQUESTS = "override coordinate_transaction() instead"
# The private methods of the original interface, each with the hook that takes its place.
_HOOKS = {
    "_execute_2pc": _OF_REQUESTS,
    "_execute_saga_orchestration": _OF_REQUESTS,
    "_execute_saga_choreography": _OF_REQUESTS,
    "_execute_event_sourcing": _OF_REQUESTS,
    "_execute_eventual_consistency": _OF_REQUESTS,
    "_send_prepare_messages": "wrap the stores' prepare_transaction() instead",
    "_send_prepare_to_store": "wrap the store's prepare_transaction() instead",
    "_send_commit_messages": "wrap the stores' commit_transaction() instead",
    "_send_abort_messages": "wrap the stores' abort_transaction() instead",
    "_handle_commit_failure": "handle the event COORDINATION_FAILED, or pass alerting_service=",
}
# The attributes that the engine reads once, when it starts.
_READ_AT_START = ("consensus", "lock_manager", "event_bus", "metrics", "alerting")


_Method = TypeVar("_Method")


def _documented_like(original: object) -> Callable[[_Method], _Method]:
    def document(method: _Method) -> _Method:
        method.__doc__ = original.__doc__
        return method

    return document


class ICoordinationService(ABC):
    """The abstract interface that `CoordinationService` implements to run transactions.

    Examples:
        >>> async def is_stored(service: ICoordinationService, coordination_id: str) -> bool:
        ...     result = await service.get_coordination_status(coordination_id)
        ...     return result is not None and result.success
        >>> await is_stored(memory_service(["stock"]), "lamp-1")
        False
    """

    @abstractmethod
    async def coordinate_transaction(self, request: CoordinationRequest) -> CoordinationResult:
        """Run a request's operations on its stores as one transaction, and return the result.

        Args:
            request: The id, the type, the stores and the operations of the transaction.
        """

    @abstractmethod
    async def get_coordination_status(self, coordination_id: str) -> CoordinationResult | None:
        """Return a coordination's current state or final result, or None if the id is unknown.

        Args:
            coordination_id: The id of the coordination's request.
        """

    @abstractmethod
    async def abort_coordination(self, coordination_id: str, reason: str) -> bool:
        """Abort a coordination, unless the decision to commit it has already been made.

        Returns True if the coordination is aborted, and False otherwise.

        Args:
            coordination_id: The id of the coordination's request.
            reason: Why it is aborted.
        """

    @abstractmethod
    async def list_active_coordinations(self) -> list[str]:
        """List the ids of running coordinations."""


class CoordinationService(AuditedService, ICoordinationService):
    """Coordinates atomic transactions, sagas and workflows across several stores.

    The service starts on first use. When you have finished with it, call `close()`. If you use it
    in an `async with` block, it is closed when the block exits.

    If you pass a `RaftConsensusService` as `consensus_service`, and pass no `journal`, the Raft
    cluster stores the journal. If this process then dies, a service on another node finishes its
    transactions, provided that it has the same stores. If you pass a `journal` as well, the cluster
    stores only the decisions to commit or abort.

    Args:
        stores: Maps the names that requests use to store objects. A store is one of the classes in
            `unanimity.stores`, or any object with the methods of `IStorageStore`, sync or async.
        consensus_service: Records each decision to commit or abort, usually in a cluster, before
            the decision is sent to any store. Without a consensus service, a decision is final once
            it is in the journal.
        lock_manager: Grants the locks that the `lock` method takes, and those that transactions
            with "strong" consistency take on their keys. If you pass none, the service uses a
            built-in lock manager, whose locks apply to all services that use the same journal.
        event_bus: Receives the service's events, such as `COORDINATION_COMPLETED`. You can pass any
            object that has a `publish_event` method.
        metrics_collector: Receives the service's metrics, through `increment_counter` and
            `record_histogram`. Defaults to a `PrometheusMetrics`.
        journal: The location of the journal, which is the log of requests and decisions. Pass a
            file path, the address of a PostgreSQL database, or "memory:" if the log need not
            survive the process. The journal remembers each id, so a repeated request gets its first
            result.
        alerting_service: Receives alerts through `send_alert`. By default, they are logged.
        config: Settings such as timeouts and retention, as a `CoordinationConfig` or a dict. To
            load a YAML file, use `from_config`.
        node_id: If the configuration describes a cluster, the name of the cluster node that this
            process runs. The name also appears in alerts.
        workflows: The workflows that this service executes. If this service only starts workflows,
            and other services execute them, pass an empty list. If you omit this argument, methods
            such as `start_workflow` and `send` raise `InvalidUse`.

    Examples:
        >>> stock, search = MemoryStore("stock"), MemoryStore("search")
        >>> service = CoordinationService({"stock": stock, "search": search}, journal="memory:")
        >>> async with service.transaction(coordination_id="lamp-1") as tx:
        ...     tx.on(stock).put("lamp", 2)
        ...     tx.on(search).put("lamp", "a lamp")
        'lamp-1:0'
        'lamp-1:1'
        >>> await stock.get("lamp"), await search.get("lamp")
        (2, 'a lamp')
        >>> await service.close()
    """

    _readiness: Readiness | None = None
    # The dict of stores that the program has passed, and a copy of it.
    _given_stores: tuple[dict[str, Any], dict[str, Any]] | None = None
    # The stores that the engine calls, and those of them that are no longer in `stores`.
    _bound_stores: Mapping[str, Any] = MappingProxyType({})
    _replaced_stores: Mapping[str, Any] = MappingProxyType({})

    def __init_subclass__(cls, **options: Any) -> None:
        super().__init_subclass__(**options)
        check_unused(cls, CoordinationService, _HOOKS)
        check_class(cls)

    def __init__(
        self,
        stores: Mapping[str, IStorageStore | Any],
        consensus_service: IConsensusService | None = None,
        lock_manager: IDistributedLockManager | None = None,
        event_bus: EventPublisher | None = None,
        metrics_collector: MetricsRecorder | None = None,
        *,
        journal: str | os.PathLike[str] = DEFAULT_JOURNAL,
        alerting_service: AlertSender | None = None,
        config: CoordinationConfig | Mapping[str, Any] | None = None,
        node_id: str | None = None,
        workflows: Iterable[WorkflowFunction[..., Any]] | None = None,
    ) -> None:
        """Validate the arguments. Nothing is opened until first use."""
        arguments: dict[str, Any] = {
            "consensus_service": consensus_service,
            "lock_manager": lock_manager,
            "event_bus": event_bus,
            "metrics_collector": metrics_collector,
            "alerting_service": alerting_service,
            "config": config,
            "workflows": workflows,
        }
        for name, value in take_arguments(self).items():
            if arguments[name] is None:
                arguments[name] = value
        for name in _HOOKS.keys() & IMPLEMENTED:
            # It may have been assigned to the class after its definition.
            if hasattr(type(self), name):
                reject_unused(type(self), CoordinationService, name, _HOOKS[name])
        workflows = arguments.pop("workflows")
        own = dict(vars(self))
        vars(self).pop("_private_state_names", None)
        super().__init__(stores, journal=journal, node_id=node_id, **arguments)
        vars(self)["stores"] = StoreTable(self.stores, partial(_accept_stores, ref(self)))
        publish(self)
        if type(stores) is dict:
            self._given_stores = stores, dict(stores)
        if workflows is not None:
            from .._workflows.worker.service_workflows import Workflows

            self._workflows = Workflows(self, workflows)
        if type(self) is not CoordinationService:
            check_constructed(self, own)

    if not TYPE_CHECKING:

        def __setattr__(self, name: str, value: Any) -> None:
            """Object to names that the service needs, and to changes that have no effect."""
            known = vars(self).get(name)
            if name == "stores" and isinstance(known, StoreTable):
                # The previous table keeps its entries, so that the program can put it back.
                if not (isinstance(value, StoreTable) and value.accept is known.accept):
                    value = StoreTable(checked_stores(value), known.accept)
                self._follow_stores(value)
            if name == "active_coordinations":
                raise AttributeError(
                    "active_coordinations is a read-only view; in a constructor, call "
                    "super().__init__() instead of setting the service's attributes"
                )
            if name in IMPLEMENTED and name in _HOOKS:
                reject_unused(type(self), CoordinationService, name, _HOOKS[name])
            check_assignment(self, name, value)
            if (
                name in _READ_AT_START
                and value is not known
                and is_for_service(name, value)
                and self._has_bound_its_parts()
            ):
                raise InvalidUse(
                    f"service.{name} cannot be replaced after the service has started, because "
                    "the engine would keep using the previous one",
                    hint="set it before the first call, or create another service",
                )
            mirror(self, name, value)
            super().__setattr__(name, value)

    def _has_bound_its_parts(self) -> bool:
        return vars(self).get("_started") is not None and self._is_live()

    def _follow_stores(self, stores: dict[str, Any]) -> None:
        """Adapt to the new entries of `self.stores`."""
        if self._has_bound_its_parts():
            bound = self._bound_stores
            vars(self)["_replaced_stores"] = {it: bound[it] for it in changed_names(bound, stores)}
        else:
            vars(self)["_vector_stores"] = vector_stores(stores)

    def _check_bound_stores(self, request: CoordinationRequest) -> None:
        if self._replaced_stores:
            reject_replaced(self._replaced_stores, request)
        if self._given_stores is not None:
            given, copy = self._given_stores
            if not all(map(is_, map(given.get, copy), copy.values())):
                names = [it for it in changed_names(copy, given) if it in given]
                names = [it for it in names if async_of(given[it]) is not self.stores.get(it)]
                reject_replaced({it: copy[it] for it in names}, request, is_in_given=True)

    @classmethod
    def from_config(
        cls,
        config: str | os.PathLike[str] | Mapping[str, Any] | CoordinationConfig,
        stores: Mapping[str, IStorageStore | Any],
        **overrides: Any,
    ) -> CoordinationService:
        """Create a service from a YAML file, a mapping, or a `CoordinationConfig`.

        If a setting is given more than once, `overrides` take precedence over environment
        variables, and environment variables take precedence over the file. A setting that is not
        given keeps its default. An override is either a configuration key, such as
        `timeouts={"prepare_phase_timeout_seconds": 5}`, or a constructor argument, such as
        `lock_manager=` or `workflows=`.

        If the configuration has settings for a component, such as a lock manager or an event bus,
        you need not create that component yourself. The service creates it, starts it and closes
        it.

        Args:
            config: The path of the YAML file, or the configuration itself.
            stores: Maps the names that requests use to store objects, as in the constructor.
            **overrides: Configuration keys and constructor arguments.
        """
        objects = {
            name: overrides.pop(name)
            for name in _OBJECTS
            if name in overrides and not isinstance(overrides[name], Mapping)
        }
        arguments = {"config": config_of(config, overrides), **objects}
        service: CoordinationService = construct(cls, stores, arguments)
        return service

    @property
    def blocking(self) -> BlockingService:
        """A synchronous view of this service, for example for plain `def` endpoints.

        It has the same methods as `unanimity.sync.CoordinationService`, and runs them on this
        service's event loop.
        """
        from .blocking import CoordinationService as BlockingService

        return BlockingService.wrap(self, ServiceLoop(self))

    @checks_workflow_arguments
    async def start_workflow(
        self,
        workflow: WorkflowFunction[_Parameters, _Answer],
        /,
        *args: Any,
        id: str | None = None,
        **kwargs: Any,
    ) -> WorkflowRun[_Answer]:
        """Start a workflow run, and return as soon as it is recorded in the journal.

        A run is one execution of a workflow. Calling this again with the same `id` returns the same
        run, even after a crash or from another process. The run is executed by a service that has
        the workflow in its `workflows=[...]`, which need not be this one.

        Args:
            workflow: A function that is decorated with `@durable.workflow`, or the result of
                calling `options(...)` on such a function. To start a workflow by its name, pass
                `durable.remote(name)`.
            *args: The workflow's positional arguments, which are recorded in the journal.
            id: Identifies the run. Defaults to a new id.
            **kwargs: The workflow's keyword arguments.
        """
        return await self._runs().start_run(workflow, args, kwargs, id)

    def get_workflow(self, id: str) -> WorkflowRun[Any]:
        """Return a `WorkflowRun` object for the workflow run with this id.

        Use the object to wait for the run's result, to send it a message, or to cancel it. This
        works even if another process is executing the run.
        """
        return self._runs().run_of(id)

    def list_workflows(
        self,
        workflow: WorkflowFunction[..., Any] | str | None = None,
        *,
        state: str | Iterable[str] | None = None,
        labels: Mapping[str, str] | None = None,
    ) -> AsyncIterator[WorkflowSummary]:
        """Iterate over the workflow runs in the journal, newest first.

        Args:
            workflow: List only the runs of this workflow.
            state: List only runs in this state, such as "parked" or "failed". To select several
                states, pass a list.
            labels: List only runs that have all of these labels.
        """
        from .._workflows.client.run_listing import list_runs, run_filter

        return list_runs(self, run_filter(workflow, state, labels))

    async def cancel_workflows(
        self,
        workflow: WorkflowFunction[..., Any] | str | None = None,
        *,
        state: str | Iterable[str] | None = None,
        labels: Mapping[str, str] | None = None,
        since: datetime | None = None,
        until: datetime | None = None,
        reason: str = "it was cancelled",
        dry_run: bool = False,
        progress: Callable[[BulkResult], object] | None = None,
    ) -> BulkResult:
        """Cancel the unfinished workflow runs that match the filters.

        You must pass at least one of the filters `workflow`, `state`, `labels`, `since` and
        `until`. If the call is interrupted, repeat it. The repeated call skips the runs that are
        already cancelled.

        Args:
            workflow: Only the runs of this workflow.
            state: Only runs in this state, such as "queued" or "parked". To select several states,
                pass a list.
            labels: Only runs that have all of these labels.
            since: Only runs that were started at this time or later.
            until: Only runs that were started before this time.
            reason: Why you are cancelling the runs. This text appears in the `WorkflowCancelled`
                error that a cancelled run's `result()` raises.
            dry_run: If True, the call counts the runs that it would cancel, and changes nothing.
            progress: A function that receives the `BulkResult` so far. It is called once the
                matching runs have been counted, before any is changed, and again after every 200
                runs.
        """
        from .._workflows.client.bulk_actions import Selection, cancel_all

        selection = Selection(workflow, state, labels, since, until)
        return await cancel_all(self._runs(), selection, reason, dry_run, progress)

    async def retry_workflows(
        self,
        workflow: WorkflowFunction[..., Any] | str | None = None,
        *,
        state: str | Iterable[str] | None = None,
        labels: Mapping[str, str] | None = None,
        since: datetime | None = None,
        until: datetime | None = None,
        reason: str = "it was retried",
        dry_run: bool = False,
        progress: Callable[[BulkResult], object] | None = None,
    ) -> BulkResult:
        """Retry the parked workflow runs that match the filters.

        A run is parked if it is waiting for an operator or for corrected code. The arguments are
        those of `cancel_workflows`, and you must pass at least one filter.
        """
        from .._workflows.client.bulk_actions import Selection, retry_all

        selection = Selection(workflow, state, labels, since, until)
        return await retry_all(self._runs(), selection, reason, dry_run, progress)

    async def rerun_workflows(
        self,
        workflow: WorkflowFunction[..., Any] | str | None = None,
        *,
        state: str | Iterable[str] | None = None,
        labels: Mapping[str, str] | None = None,
        since: datetime | None = None,
        until: datetime | None = None,
        from_step: str | None = None,
        keep: Iterable[str] = (),
        allow: Iterable[str] = (),
        dry_run: bool = False,
        progress: Callable[[BulkResult], object] | None = None,
    ) -> BulkResult:
        """Repeat the finished workflow runs that match the filters, oldest first.

        This calls `WorkflowRun.rerun` for each of these runs.

        The filters, `dry_run` and `progress` work as in `cancel_workflows`, except that `since` and
        `until` apply to the time at which a run finished. For `from_step`, `keep` and `allow`, see
        `WorkflowRun.rerun`.

        A rerun is a new run that repeats a finished one. A run that has already been rerun is
        skipped.

        By default, only failed runs are selected. To rerun cancelled runs, pass
        `state="cancelled"`. This also selects runs that were aborted, for example with
        `abort_coordination`, and runs that a newer run has replaced because their workflow has
        `replace=True`.
        """
        from .._workflows.client.bulk_actions import Selection, rerun_all
        from .._workflows.client.reruns import Answers

        selection = Selection(workflow, state, labels, since, until)
        answers = Answers(from_step, keep, allow)
        return await rerun_all(self._runs(), selection, answers, dry_run, progress)

    async def schedule(
        self,
        workflow: WorkflowFunction[..., Any],
        /,
        *args: Any,
        id: str,
        cron: str | None = None,
        every_seconds: float | timedelta | None = None,
        zone: str | tzinfo | None = None,
        missed: Literal["last", "all", "none"] = "last",
        **kwargs: Any,
    ) -> Schedule:
        """Create a schedule, which starts a workflow at intervals or by a cron expression.

        Pass either `every_seconds` or `cron`. A cron expression uses the time zone `zone`, which is
        UTC by default. The workflow receives the scheduled time, followed by `args` and `kwargs`.
        If a schedule with this `id` exists, the call changes its definition.

        If no process is running at a scheduled time, or if the previous run has not finished by
        then, that time is missed. `missed` controls how the schedule catches up. With "last", it
        starts one run, for the latest missed time. With "all", it starts a run for each missed
        time. With "none", it skips the missed times.
        """
        from .._workflows.client.schedules import check_unambiguous, define, times_of

        schedule, times = self.get_schedule(id), times_of(cron, every_seconds, zone)
        known = self._runs().checked(workflow)
        given = {"id": id, "cron": cron, "every_seconds": every_seconds, "zone": zone}
        check_unambiguous(
            known, len(args), given | {"missed": None if missed == "last" else missed}
        )
        await define(schedule, known, (args, kwargs), times, missed)
        return schedule

    def get_schedule(self, id: str) -> Schedule:
        """Return a `Schedule` object, with which you can pause, resume or delete a schedule.

        A schedule starts a workflow at regular times. `id` is the id that you passed to the
        `schedule` method when you created it.
        """
        from .._workflows.client.schedules import Schedule

        return Schedule(self._runs(), id)

    async def schedules(self) -> ScheduleList:
        """List the workflow schedules, each with its id and the time of its next run."""
        from .._workflows.client.dispatcher_listing import list_schedules

        return await list_schedules(self)

    def get_queue(self, name: str | Queue) -> QueueHandle:
        """Return a `QueueHandle`, with which you can pause a queue or override its limits.

        A queue limits how many workflow runs or steps execute at a time. Pass the `Queue` object or
        its name.
        """
        from .._workflows.client.queue_handle import QueueHandle

        return QueueHandle(self._runs(), name)

    async def queues(self) -> QueueList:
        """List the workflow queues, each with its name, limits, and waiting and running work.

        A queue limits how many workflow runs or steps execute at a time.
        """
        from .._workflows.client.dispatcher_listing import list_queues

        return await list_queues(self)

    def draft(self, title: str) -> ServiceDraft:
        """Begin a draft, which collects changes so that a person can review them first.

        Call the returned draft's `add` method to record changes, and then its `propose` method to
        submit them for review. The changes are applied only if a reviewer approves them. Inside a
        workflow, use `durable.Draft` instead of this method.
        """
        from .._governance.drafts.draft import ServiceDraft

        return ServiceDraft(self, title)

    async def drafts(
        self,
        reviewers: str | None = None,
        *,
        state: str | None = "pending",
        limit: int | None = None,
    ) -> list[Proposal]:
        """List drafts, newest first. By default, only those that await a review are listed.

        A draft is a set of changes that you submit to a named group of reviewers, as in
        `draft.propose("editors")`. To list only the drafts for one group, pass its name as
        `reviewers`. To list drafts in any state, pass `state=None`.
        """
        from .._governance.drafts.proposal import Proposal, find_drafts
        from .._views.viewed import ViewedList

        found = await find_drafts(self, reviewers, state, limit)
        return ViewedList([await Proposal._read(stored, row) for stored, row in found])

    async def get_draft(self, id: str) -> Proposal | None:
        """Return the draft with this id, or None if there is none.

        A draft is a set of changes that is applied only if a reviewer approves it. The `drafts`
        method lists the drafts that await a review.
        """
        from .._governance.drafts.proposal import Proposal
        from .._governance.drafts.stored import StoredDraft

        stored = await StoredDraft.find(self, checked_text(id, "id"))
        return None if stored is None else await Proposal._read(stored)

    async def ready(self) -> bool:
        """Return whether the service can do its work, for the application's readiness probe.

        The result is False while the service is starting or closing, cannot write to its journal,
        or cannot reach a majority of its cluster. It is also False until the service has reached
        each of its stores once. If a store becomes unavailable after that, the result stays True.
        The reason for a False result is logged.

        If the service has not been started yet, this call starts it. If you set `control.listen` in
        the configuration, the service also offers this check over HTTP, at the path `/ready`.
        """
        from .._operate.control.readiness import Readiness

        if self._readiness is None:
            self._readiness = Readiness()
        return await self._readiness.check(self)

    async def stuck(self, *, after_seconds: float = 30) -> StuckWork:
        """List the coordinations and steps that are stuck, each with its cause and what to do.

        The command `unanimity stuck` prints the same kind of list.

        A coordination counts as stuck if it has made no progress for `after_seconds`. A parked
        step, which is a step that is waiting for an operator, is always listed, regardless of
        `after_seconds`.
        """
        from .._operate.control.stuck_work import find_stuck

        await self._locks()  # starts the service if necessary
        return await find_stuck(self, after_seconds)

    async def describe(self, coordination_id: str) -> CoordinationRecord | None:
        """Return all that the journal records about a coordination, or None for an unknown id.

        If no coordination has this id, but a request with it was recently refused or is waiting for
        a lock, the call returns that request's record, in which `has_begun` is false.

        If you display the record of a workflow run, the output also shows the run's steps, up to
        the first 100. To get the steps as objects, call `get_workflow(id).describe()`.
        """
        record = await self._describe(coordination_id)
        if record is None:
            return await self._step(coordination_id) or await self._unstarted(coordination_id)
        if record._run is not None:
            from .._workflows.client.run_description import display_as_run

            await display_as_run(self, record)
        return record

    # A step of a workflow is not a coordination, but these methods accept its id.

    async def _step(self, id: object) -> CoordinationRecord | None:
        if not isinstance(id, str) or call_in(id) is None:
            return None
        from .._workflows.client.step_records import step_in

        return await step_in(self, id)

    @_documented_like(AuditedService.get_coordination_status)
    async def get_coordination_status(self, coordination_id: str) -> CoordinationResult | None:
        if (step := await self._step(coordination_id)) is None:
            return await super().get_coordination_status(coordination_id)
        from .._workflows.client.step_records import result_of_step

        return result_of_step(step)

    @_documented_like(AuditedService.wait_for)
    async def wait_for(
        self, coordination_id: str, timeout: float | None = None
    ) -> CoordinationResult:
        if (step := await self._step(coordination_id)) is None:
            return await super().wait_for(coordination_id, timeout)
        from .._workflows.client.step_records import wait_for_step

        return await with_timeout(wait_for_step(self, step), timeout)

    @_documented_like(AuditedService.resolve)
    async def resolve(self, coordination_id: str, outcome: str, reason: str) -> CoordinationResult:
        checked_text(coordination_id, "coordination_id")
        if outcome == "commit" and await self._dismiss(coordination_id, reason):
            # Retention may have removed the transaction.
            return await self._status_of(coordination_id) or CoordinationResult(
                coordination_id, True, TransactionState.COMMITTED, None, 0, [], 0, 0
            )
        step = await self._step(coordination_id) if outcome in ("commit", "abort") else None
        if step is None:
            return await super().resolve(coordination_id, outcome, reason)
        from .._workflows.client.step_records import resolve_step

        return await resolve_step(self, step, outcome, checked_text(reason, "reason"))

    async def _dismiss(self, id: str, reason: str) -> bool:
        """Dismiss the dropped work with this id, unless its transaction is still open."""
        from .._coordination.dropped_work import dismiss, read_dropped

        record = await self._describe(checked_text(id, "coordination_id"))
        if record is not None and record.state is not TransactionState.COMMITTED:
            return False
        if all(it.id != id for it in await read_dropped(Internals(self))):
            return False
        await dismiss(Internals(self), id, checked_text(reason, "reason"))
        return True

    @_documented_like(AuditedService.abort_coordination)
    async def abort_coordination(self, coordination_id: str, reason: str) -> bool:
        if (step := await self._step(coordination_id)) is None:
            return await super().abort_coordination(coordination_id, reason)
        if step.completed_at is not None:
            return step.decision == "ABORT"
        return not (await self.resolve(coordination_id, "abort", reason)).success

    if TYPE_CHECKING:

        def _runs(self) -> Workflows: ...

    def _blocking_transaction(self, tx: Transaction) -> AbstractContextManager[Any]:
        from .blocking import Transaction as BlockingTransaction

        return BlockingTransaction.wrap(tx, ServiceLoop(self))

    def _open_endpoint(self) -> Endpoint | None:
        return endpoint_of(self, ConsoleSite())

    def _start_has_begun(self, started: asyncio.Future[None]) -> None:
        vars(self).update(_bound_stores=dict(self.stores), _replaced_stores={})
        open_when_started(self, started)


def _accept_stores(
    this: ref[CoordinationService], table: StoreTable, stores: dict[str, Any]
) -> dict[str, Any]:
    """Validate a change of a table that is or was `service.stores`, and return its entries."""
    stores = checked_stores(stores)
    if (service := this()) is not None and service.stores is table:
        service._follow_stores(stores)
    return stores
