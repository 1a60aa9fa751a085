"""The internal interface of a service, for the add-ons of this package.

Workflows, audits, the control endpoint, the console, `Memory`, the command line and the
integrations use only this interface and the service's public methods, never its private members.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Any, TypeVar
from weakref import ref

from .._base.formatting import command
from .._base.journal_address import shown_journal
from .._engine import Coordinator, Runs, Waits
from .._exceptions import ServiceClosed
from .._observe.actions import Fields
from .._observe.alerting import LogAlerting

if TYPE_CHECKING:
    from types import CoroutineType

    from typing_extensions import Unpack

    from .._backends.locks import IDistributedLockManager
    from .._config import CoordinationConfig
    from .._observe.health import Health
    from .._observe.history.records import CoordinationRecord
    from .._observe.tracing import Tracing
    from .._runtime.attempt import AttemptGroup, ProjectionCall
    from .._types import CoordinationRequest, CoordinationResult, LockType
    from .inspection import Arguments
    from .protocols import ControlEndpoint, WorkflowHost
    from .service import ServiceCore
    from .transactions.block import Transaction

_Result = TypeVar("_Result")


class Internals:
    """A stateless view of one service. Create one wherever it is needed."""

    __slots__ = ("_service",)

    def __init__(self, service: ServiceCore) -> None:
        """Wrap a service."""
        self._service = service

    # ---- settings ----

    @property
    def config(self) -> CoordinationConfig:
        """The configuration. A subclass may keep its own data in `service.config`."""
        return self._service._service_config

    @property
    def journal(self) -> str:
        """The journal's path or address, or "memory:"."""
        return self._service._journal

    def keep_in_memory(self) -> None:
        """Replace the journal and the configuration's servers, before the start."""
        from .._backends.events.buses import InProcessEventBus

        service = self._service
        vars(service)["_journal"] = "memory:"
        replacements = {"consensus": None, "lock_manager": None, "event_bus": InProcessEventBus()}
        if (alerting := service._service_alerting) in service._owned_parts:
            service._service_alerting = LogAlerting()
            if vars(service).get("alerting") is alerting:
                service.alerting = service._service_alerting
        for name, replacement in replacements.items():
            if (part := getattr(service, name)) is not None and part in service._owned_parts:
                service._owned_parts[service._owned_parts.index(part)] = replacement
                setattr(service, name, replacement)

    @property
    def was_cut_short(self) -> bool:
        """Whether steps were still running when the drain time ended."""
        return self._service._shutdown is not None and self._service._shutdown.was_cut_short

    @property
    def attempts(self) -> AttemptGroup:
        """The running calls of user code."""
        return self._service._attempts

    @property
    def is_journal_in_cluster(self) -> bool:
        """Whether a Raft cluster stores the journal."""
        return self._service._is_journal_in_cluster

    @property
    def default_timeout(self) -> float:
        """The default timeout of a transaction, in seconds."""
        return float(self._service._default_timeout)

    def journal_location(self) -> str | None:
        """Return the `--journal` value that lets the command line find the service."""
        return self._service._journal_location()

    def command(self, verb: str) -> str:
        """Return the shell command that runs `verb` on the service's journal."""
        location = self.journal_location()
        return command(verb) if location is None else command(verb, journal=shown_journal(location))

    def allow_late_stores(self) -> None:
        """Let the service start while stores are unavailable. They are attached later."""
        self._service._settings["starts_without_stores"] = True

    def run_as_command(self) -> None:
        """Remove nothing automatically, and leave the journal's notes to the application."""
        self._service._settings.update(finished_days=None, is_command=True)

    # ---- state and parts ----

    @property
    def started(self) -> asyncio.Future[None] | None:
        """A future that completes when the service has started, or None before first use."""
        return self._service._started

    @property
    def is_closed(self) -> bool:
        """Whether the service is closed or closing."""
        return self._service._closed

    @property
    def coordinator(self) -> Coordinator | None:
        """The engine, or None before first use."""
        return self._service._coordinator

    @property
    def endpoint(self) -> ControlEndpoint | None:
        """The control endpoint, if it is open."""
        return self._service._endpoint

    @property
    def workflows(self) -> WorkflowHost | None:
        """The workflow runtime, if the service has workflows."""
        return self._service._workflows

    @property
    def tracing(self) -> Tracing | None:
        """The tracer, if tracing is enabled and the service has started."""
        return self._service._tracing

    @property
    def draft_layers(self) -> dict[str, Any]:
        """The add-ons that record their own changes in drafts, by name."""
        return self._service._draft_layers

    def required_workflows(self) -> WorkflowHost:
        """Return the workflow runtime. Raises InvalidUse if the service has none."""
        return self._service._runs()

    def waits(self) -> Waits:
        """Return where work notes why it cannot proceed."""
        coordinator = self.coordinator
        try:
            return Waits() if coordinator is None else coordinator.waits()
        except ServiceClosed:
            return Waits()

    def participants(self) -> dict[str, Any]:
        """Return the stores, and the participants that run workflows."""
        host = self._service._workflows
        return {**self._service.stores, **(host.stores if host else {})}

    def rejections(self) -> dict[str, Any]:
        """Report the recent requests that were rejected before they began."""
        return self._service._refusals.report()

    async def lock_manager(self) -> IDistributedLockManager:
        """Start the service if necessary, and return its lock manager."""
        return await self._service._locks()

    async def lock_layers(self) -> list[IDistributedLockManager]:
        """Start the service if necessary, and return the managers that each lock is taken from."""
        await self.ready()
        return self._service._lock_layers()

    # ---- the engine ----

    async def call_engine(
        self,
        call: Callable[[Any, Unpack[Arguments], asyncio.Future[_Result]], None],
        *arguments: Unpack[Arguments],
    ) -> _Result:
        """Call a method of the engine that completes a future, and wait for the result."""
        return await self._service._call_coordinator(call, *arguments)

    async def ready(self) -> Coordinator:
        """Start the service if necessary, and return its engine."""
        return self._service._coordinator_if_ready() or await self._service._ready()

    def awaited_by_projections(self) -> Mapping[str, list[ProjectionCall]]:
        """Return the calls of `apply_event` that are waiting for each coordination."""
        return self._service._projection_waits.awaited

    def submit(self, request: CoordinationRequest) -> asyncio.Future[CoordinationResult]:
        """Submit a request to a started service, without listing it as active."""
        service = self._service
        assert service._coordinator is not None, "the service has started"
        future, active_id = service._submit(service._coordinator, request, None)
        service._forget(active_id)
        return future

    def note_rejection(self, result: CoordinationResult) -> None:
        """Add a request to those that `rejections` reports."""
        self._service._refusals.note(result)

    async def check_repeat(self, id: str, *, has_committed: bool) -> None:
        """Raise if a caller is about to get the success of a request that a store lacks."""
        from .outcome_lookup import check_repeat

        if (refusal := await check_repeat(self._service, id, has_committed)) is not None:
            refusal.raise_for_state()

    def describe(self, id: str) -> Awaitable[CoordinationRecord | None]:
        """Read a coordination's record, without what only its display needs."""
        return self._service._describe(id)

    def status_of(self, id: str) -> Awaitable[CoordinationResult | None]:
        """Read the status of exactly this coordination, ignoring later attempts."""
        return self._service._status_of(id)

    def end_of(self, id: str) -> Awaitable[CoordinationResult]:
        """Wait for exactly this coordination to finish, ignoring later attempts."""
        return self._service._end_of(id)

    async def journal_status(self) -> dict[str, Any]:
        """Read the journal's counts and live processes, as the engine returns them."""
        return await self.call_engine(Coordinator.journal_status)

    async def processes(self) -> dict[str, str]:
        """Read the names of the live processes, by instance id. This counts nothing."""
        row: Any = await self.call_engine(Runs.census, (), 0)
        return {
            it: row["status"]["processes"].get(it, it) for it in row["status"]["instances_alive"]
        }

    @property
    def health(self) -> Health:
        """The state of the service's dependencies."""
        return self._service._service_health

    def firing_alerts(self) -> dict[str, str]:
        """Return the message of each firing alert, by title."""
        return {} if self._service._watch is None else self._service._watch.firing()

    async def run_records(self, id: str) -> str | None:
        """Read the records of a run, a queue or a schedule, as JSON."""
        return await self.call_engine(Runs.read, id)

    async def notify(self, run_id: str, topic: str, message_id: str) -> None:
        """Send a message without a value, even if the service has no workflows."""
        await self.call_engine(Runs.send, run_id, message_id, topic, None)

    async def history_rows(self, filter: dict[str, Any]) -> list[dict[str, Any]]:
        """Read the coordinations that match a filter, as the engine returns them."""
        return await self._service._history_rows(filter, dict)

    async def dead_letter_rows(
        self, limit: int | None, coordination_id: str | None
    ) -> list[dict[str, Any]]:
        """Read parked steps, as the engine returns them."""
        return await self._service._dead_letter_rows(dict, limit, coordination_id)

    async def redrive_steps(
        self, steps: Iterable[tuple[str, str | None]], reason: str | None = None
    ) -> int:
        """Retry parked steps, each identified by its operation id and coordination id."""
        return await self._service._redrive_steps(steps, reason)

    async def record_action(self, action: Fields | None, replaced: str | None = None) -> str | None:
        """Record an operator's action in place of another record, and return its key."""
        return await self._service._record_action(action, replaced)

    async def remove_finished(self, age_seconds: float, batch: int = 500) -> int:
        """Remove coordinations that finished over `age_seconds` ago from stores and journal.

        Returns their number.
        """
        return await self.call_engine(Coordinator.remove_old, age_seconds, batch)


class TransactionInternals:
    """A view of one transaction, for an add-on that contributes operations to it."""

    __slots__ = ("_tx",)

    def __init__(self, tx: Transaction) -> None:
        """Wrap a transaction."""
        self._tx = tx

    @property
    def has_generated_id(self) -> bool:
        """Whether the id was generated, in which case it cannot repeat an earlier transaction."""
        return self._tx._is_new

    @property
    def parts(self) -> dict[object, Any]:
        """The state that add-ons keep for this transaction, each under its own key."""
        return self._tx._parts

    @property
    def request(self) -> CoordinationRequest:
        """The request that the transaction is building."""
        return self._tx._request

    @property
    def enlisted_store(self) -> str | None:
        """The store whose connection has been enlisted, if any."""
        return None if self._tx._enlisted is None else self._tx._enlisted.store

    def abort_soon(self, reason: str) -> None:
        """Request an abort without waiting, even if the transaction has no record yet."""
        self._tx._service._abort_soon(self._tx.coordination_id, reason)

    def blocking(self) -> Any:
        """Return the transaction's synchronous wrapper, for use in another thread."""
        return self._tx._service._blocking_transaction(self._tx)

    def belongs_to(self, service: ServiceCore) -> bool:
        """Whether this service created the transaction."""
        return self._tx._service is service

    def add(self, store: str, type: str, fields: dict[str, Any]) -> None:
        """Add an operation. Its fields may have any names."""
        self._tx._add(store, type, fields)

    async def lock_if_free(self, store: str, keys: list[str], mode: LockType) -> bool:
        """After `tx.lock` in this store and mode, try to lock further keys in one request."""
        return await self._tx._lock_if_free(store, keys, mode)

    def extend_metadata(self, key: str, values: Iterable[Any]) -> None:
        """Append values to a list in the metadata, without changing the caller's dict."""
        request = self._tx._request
        request.metadata = {**request.metadata, key: [*request.metadata.get(key, ()), *values]}

    def expect_await(self, call: CoroutineType[Any, Any, None]) -> None:
        """Fail the transaction if this call has not been awaited by the end of its block."""
        self._tx._note_call(call)


def waits_of(service: ServiceCore) -> Callable[[], Waits]:
    """Return `Internals.waits` as a function that does not keep the service alive."""
    reference = ref(service)
    return lambda: Waits() if (alive := reference()) is None else Internals(alive).waits()
