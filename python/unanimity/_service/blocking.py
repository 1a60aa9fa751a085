"""The blocking wrappers for the service and its components. `unanimity.sync` exports them."""

from __future__ import annotations

import os
from collections.abc import Callable, Coroutine, Iterable, Iterator, Mapping
from functools import partial, wraps
from inspect import isawaitable
from threading import current_thread
from types import TracebackType
from typing import TYPE_CHECKING, Any, Concatenate, Literal, ParamSpec, TypeVar, cast, overload

from .. import stores as _stores
from .._backends.consensus import IConsensusService
from .._backends.consensus.raft import LogEntry
from .._backends.consensus.raft import RaftConsensusService as _RaftConsensusService
from .._backends.events import Subscription as _Subscription
from .._backends.events import buses as _buses
from .._backends.events.rabbitmq import bus as _rabbitmq
from .._backends.locks import ActiveLock, IDistributedLockManager
from .._backends.locks import managers as _managers
from .._backends.locks.block_locks import LentLock
from .._backends.locks.native import Holding as _Holding
from .._backends.locks.native import NativeLockManager as _NativeLockManager
from .._backends.locks.raft import RaftLockManager as _RaftLockManager
from .._config import CoordinationConfig
from .._coordination.consistent_reads import Keys, Reading
from .._coordination.internals import TransactionInternals
from .._coordination.saga import Saga as _Saga
from .._coordination.service import DEFAULT_JOURNAL
from .._coordination.service_locks import ServiceLock as _ServiceLock
from .._coordination.snapshots import Snapshots as _Snapshots
from .._coordination.transactions.block import Transaction as _Transaction
from .._coordination.transactions.pending_rows import flush
from .._coordination.transactions.retry_attempts import IdLock, Retry
from .._coordination.transactions.retry_requests import RequestRetry
from .._exceptions import InvalidUse, UnanimityError
from .._runtime.blocking import (
    Attribute,
    Blocking,
    BlockingContext,
    async_of,
    blocking,
    derived_init,
    forwarded,
    iterating,
    plain,
    same_signature,
)
from .._runtime.bridge import in_thread
from .._runtime.overrides import check_unused
from .._stores import IStorageStore
from .._stores.drivers.connections import connection_of_thread
from .._stores.operations import OffersOperations
from .._stores.sql.outbox_block import OutboxBlock as _OutboxBlock
from .._stores.sql.row_reads import RowSnapshot as _RowSnapshot
from .._stores.staged.duties import StagedDuties as _StagedDuties
from .._types import CoordinationContext, CoordinationRequest, CoordinationResult
from .._views.viewed import ViewedList
from .._workflows.client.queue_handle import QueueHandle as _QueueHandle
from .._workflows.client.reruns import RerunPlan
from .._workflows.client.run_handle import WorkflowRun as _WorkflowRun
from .._workflows.client.schedules import Schedule as _Schedule
from .._workflows.replay.run_state import run_here
from . import _HOOKS
from . import CoordinationService as _CoordinationService
from .blocking_drafts import Proposal, ServiceDraft
from .store_table import StoreTable

if TYPE_CHECKING:
    from typing_extensions import TypeVarTuple, Unpack

    from .._coordination.protocols import AlertSender, EventPublisher, MetricsRecorder
    from .._types import Event
    from .._workflows.client.start_signatures import BlockingStartWorkflow
    from .._workflows.declarations.decorators import WorkflowFunction
    from .django import DjangoBlock

    _Arguments = TypeVarTuple("_Arguments")
_Answer = TypeVar("_Answer")
_Parameters = ParamSpec("_Parameters")
_Offered = TypeVar("_Offered")
_Listen = TypeVar("_Listen", bound=Callable[..., None])


# ---- stores ---------------------------------------------------------------------------------


class NativeStore(Blocking, async_class=_stores.NativeStore):
    """The base class of the native stores."""

    store_name = Attribute[str]()
    close = blocking(_stores.NativeStore.close)


class OutboxBlock(BlockingContext, async_class=_OutboxBlock):
    """Collects operations in a `with` block, and writes them to the outbox when it exits."""

    coordination_id = Attribute[str]()
    add = plain(_OutboxBlock.add)  # type: ignore[arg-type]  # a field may be named "self"

    def on(self, store: OffersOperations[_Offered]) -> _Offered:
        """Return a store's operations as methods. Calling one adds it to the request."""
        offered: _Offered = self._async.on(async_of(store))
        return offered


class SqlStore(NativeStore, async_class=_stores.SqlStore):
    """The base class of the SQL stores."""

    last_resource = Attribute[bool | Literal["auto"] | None]()
    operations_for = plain(_stores.SqlStore.operations_for)
    fetch = blocking(_stores.SqlStore.fetch)
    fetch_typed = blocking(_stores.SqlStore.fetch_typed)

    def outbox(self, connection: Any, request: CoordinationRequest) -> None:
        """Write a request to the outbox, in the open transaction of your own connection.

        If your transaction commits, a service whose store has `serves_outbox=True` runs the request
        once. If it rolls back, nothing happens. `connection` is any connection that
        `Transaction.enlist` accepts, or a PyMySQL, mysqlclient or mysql.connector connection.
        """
        self._wait("outbox", (connection_for_outbox(connection, "outbox"), request))

    def after_commit(self, connection: Any, coordination_id: str | None = None) -> OutboxBlock:
        """Collect operations in a `with` block, to be run after your own transaction commits.

        When the block exits, the operations are written to the outbox, as with `outbox`.
        """
        block = self._async.after_commit(
            connection_for_outbox(connection, "after_commit"), coordination_id
        )
        return OutboxBlock.wrap(block, self._loop_source)


class MemoryStore(NativeStore, async_class=_stores.MemoryStore):
    """An in-memory key-value store. Synchronous version of `unanimity.stores.MemoryStore`.

    Examples:
        >>> from unanimity.sync import MemoryStore
        >>> print(MemoryStore("stock").get("lamp"))
        None
    """

    @derived_init(_stores.MemoryStore.__init__)
    def __init__(self) -> None: ...

    operations_for = plain(_stores.MemoryStore.operations_for)
    get = blocking(_stores.MemoryStore.get)
    list_keys = iterating(_stores.MemoryStore.list_keys)


class FileStore(NativeStore, async_class=_stores.FileStore):
    """A key-value store of files. Synchronous version of `unanimity.stores.FileStore`.

    Examples:
        >>> from unanimity.sync import CoordinationService, FileStore
        >>> invoices = FileStore("invoices")
        >>> service = CoordinationService({"invoices": invoices}, journal="memory:")
        >>> with service.transaction(coordination_id="order-1") as tx:
        ...     tx.on(invoices).put("1.txt", "one lamp")
        'order-1:0'
        >>> invoices.get_text("1.txt")
        'one lamp'
    """

    @derived_init(_stores.FileStore.__init__)
    def __init__(self) -> None: ...

    operations_for = plain(_stores.FileStore.operations_for)
    get = blocking(_stores.FileStore.get)
    get_text = blocking(_stores.FileStore.get_text)
    list_keys = iterating(_stores.FileStore.list_keys)


class SqliteStore(SqlStore, async_class=_stores.SqliteStore):
    """A SQLite database. Synchronous version of `unanimity.stores.SqliteStore`.

    Examples:
        >>> from unanimity.sync import CoordinationService, SqliteStore
        >>> orders = SqliteStore("orders.db")
        >>> service = CoordinationService({"orders": orders}, journal="memory:")
        >>> with service.transaction(coordination_id="order-1") as tx:
        ...     tx.on(orders).execute("CREATE TABLE orders (id INTEGER)")
        ...     tx.on(orders).execute("INSERT INTO orders VALUES (1)")
        'order-1:0'
        'order-1:1'
        >>> orders.fetch("SELECT * FROM orders")
        [{'id': 1}]
    """

    @derived_init(_stores.SqliteStore.__init__)
    def __init__(self) -> None: ...


class PostgresStore(SqlStore, async_class=_stores.PostgresStore):
    """A PostgreSQL database. Synchronous version of `unanimity.stores.PostgresStore`.

    Examples:
        >>> from unanimity.sync import CoordinationService, PostgresStore
        >>> orders = PostgresStore("postgresql://app@localhost/shop", "orders")
        >>> service = CoordinationService({"orders": orders}, journal="memory:")
    """

    @derived_init(_stores.PostgresStore.__init__)
    def __init__(self) -> None: ...

    nearest = blocking(_stores.PostgresStore.nearest)


class MySqlStore(SqlStore, async_class=_stores.MySqlStore):
    """A MySQL or MariaDB database. Synchronous version of `unanimity.stores.MySqlStore`.

    Examples:
        >>> from unanimity.sync import CoordinationService, MySqlStore
        >>> orders = MySqlStore("mysql://app@localhost/shop", "orders")
        >>> service = CoordinationService({"orders": orders}, journal="memory:")
    """

    @derived_init(_stores.MySqlStore.__init__)
    def __init__(self) -> None: ...


class RedisStore(NativeStore, async_class=_stores.RedisStore):
    """A Redis key-value store. Synchronous version of `unanimity.stores.RedisStore`.

    Examples:
        >>> from unanimity.sync import CoordinationService, RedisStore
        >>> cache = RedisStore("redis://localhost:6379/0", "cache")
        >>> service = CoordinationService({"cache": cache}, journal="memory:")
    """

    @derived_init(_stores.RedisStore.__init__)
    def __init__(self) -> None: ...

    operations_for = plain(_stores.RedisStore.operations_for)
    get = blocking(_stores.RedisStore.get)
    get_text = blocking(_stores.RedisStore.get_text)
    list_keys = iterating(_stores.RedisStore.list_keys)
    durability = blocking(_stores.RedisStore.durability)


class ClientStore(Blocking, async_class=_StagedDuties):
    """The base class of the stores that are built on a server's Python client library."""

    store_name = Attribute[str]()
    close = blocking(_StagedDuties.close)


class QdrantStore(ClientStore, async_class=_stores.QdrantStore):
    """A Qdrant collection. Synchronous version of `unanimity.stores.QdrantStore`.

    Examples:
        >>> from unanimity.sync import CoordinationService, QdrantStore
        >>> texts = QdrantStore("http://localhost:6333", "texts", staging="texts.db")
        >>> service = CoordinationService({"texts": texts}, journal="memory:")
    """

    client = Attribute[Any]()

    @derived_init(_stores.QdrantStore.__init__)
    def __init__(self) -> None: ...

    operations_for = plain(_stores.QdrantStore.operations_for)
    get = blocking(_stores.QdrantStore.get)
    list_keys = iterating(_stores.QdrantStore.list_keys)
    nearest = blocking(_stores.QdrantStore.nearest)


class ChromaStore(ClientStore, async_class=_stores.ChromaStore):
    """A Chroma collection. Synchronous version of `unanimity.stores.ChromaStore`.

    Examples:
        >>> from unanimity.sync import ChromaStore, CoordinationService
        >>> texts = ChromaStore("http://localhost:8000", "texts", staging="texts.db")
        >>> service = CoordinationService({"texts": texts}, journal="memory:")
    """

    collection = Attribute[Any]()

    @derived_init(_stores.ChromaStore.__init__)
    def __init__(self) -> None: ...

    operations_for = plain(_stores.ChromaStore.operations_for)
    get = blocking(_stores.ChromaStore.get)
    list_keys = iterating(_stores.ChromaStore.list_keys)
    nearest = blocking(_stores.ChromaStore.nearest)


class S3Store(ClientStore, async_class=_stores.S3Store):
    """An S3-compatible bucket. Synchronous version of `unanimity.stores.S3Store`.

    Examples:
        >>> from unanimity.sync import CoordinationService, S3Store
        >>> invoices = S3Store("invoices", staging="invoices.db")
        >>> service = CoordinationService({"invoices": invoices}, journal="memory:")
    """

    client = Attribute[Any]()

    @derived_init(_stores.S3Store.__init__)
    def __init__(self) -> None: ...

    operations_for = plain(_stores.S3Store.operations_for)
    get = blocking(_stores.S3Store.get)
    list_keys = iterating(_stores.S3Store.list_keys)
    get_text = blocking(_stores.S3Store.get_text)


class FalkorStore(ClientStore, async_class=_stores.FalkorStore):
    """A FalkorDB graph. Synchronous version of `unanimity.stores.FalkorStore`.

    Examples:
        >>> from unanimity.sync import CoordinationService, FalkorStore
        >>> people = FalkorStore("falkor://localhost:6379", "people", staging="people.db")
        >>> service = CoordinationService({"people": people}, journal="memory:")
    """

    graph = Attribute[Any]()

    @derived_init(_stores.FalkorStore.__init__)
    def __init__(self) -> None: ...

    operations_for = plain(_stores.FalkorStore.operations_for)
    fetch = blocking(_stores.FalkorStore.fetch)


class LanceStore(ClientStore, async_class=_stores.LanceStore):
    """A LanceDB table. Synchronous version of `unanimity.stores.LanceStore`.

    Examples:
        >>> from unanimity.sync import CoordinationService, LanceStore
        >>> texts = LanceStore("lance", "texts", staging="texts.db")
        >>> service = CoordinationService({"texts": texts}, journal="memory:")
    """

    table = Attribute[Any]()

    @derived_init(_stores.LanceStore.__init__)
    def __init__(self) -> None: ...

    operations_for = plain(_stores.LanceStore.operations_for)
    get = blocking(_stores.LanceStore.get)
    list_keys = iterating(_stores.LanceStore.list_keys)
    nearest = blocking(_stores.LanceStore.nearest)


class LadybugStore(ClientStore, async_class=_stores.LadybugStore):
    """A Ladybug database. Synchronous version of `unanimity.stores.LadybugStore`.

    Examples:
        >>> from unanimity.sync import CoordinationService, LadybugStore
        >>> people = LadybugStore("people.lbug", staging="people.db")
        >>> service = CoordinationService({"people": people}, journal="memory:")
    """

    database = Attribute[Any]()

    @derived_init(_stores.LadybugStore.__init__)
    def __init__(self) -> None: ...

    operations_for = plain(_stores.LadybugStore.operations_for)
    fetch = blocking(_stores.LadybugStore.fetch)


# ---- the service ----------------------------------------------------------------------------


def _reject_in_workflow(what: str, advice: str) -> None:
    """Reject a change without an id in a synchronous workflow. Earlier releases allowed it."""
    if (run := run_here()) is not None and run.patched("unanimity.no changes without an id"):
        raise InvalidUse(
            f"{what} without an id cannot be used in a workflow, because it would run again after "
            f"a restart; {advice} instead"
        )


class Transaction(BlockingContext, async_class=_Transaction):
    """Collects operations in a `with` block, and sets `result` when the block exits.

    Examples:
        >>> from unanimity.sync import CoordinationService, MemoryStore
        >>> service = CoordinationService({"stock": MemoryStore("stock")}, journal="memory:")
        >>> with service.transaction(coordination_id="lamp-1") as tx:
        ...     tx.on("stock").put("lamp", 2)
        'lamp-1:0'
        >>> tx.result.outcome
        <Outcome.COMMITTED: 'committed'>
    """

    coordination_id = Attribute[str]()
    result = Attribute[CoordinationResult | Any]()
    add = plain(_Transaction.add)  # type: ignore[arg-type]  # a field may be named "self"

    @overload
    def on(self, store: str) -> Any: ...
    @overload
    def on(self, store: OffersOperations[_Offered]) -> _Offered: ...
    def on(self, store: Any) -> Any:
        """Return a store's operations as methods. Calling one adds it to the transaction.

        `store` is one of the service's store objects, or its name. Nothing changes until the block
        exits.
        """
        return self._async.on(store)

    start_workflow = plain(_Transaction.start_workflow)
    send = plain(_Transaction.send)
    lock = blocking(_Transaction.lock)
    _around: DjangoBlock | None = None

    def enlist(self, connection: Any, store: str | None = None) -> None:
        """Make all subsequent statements on your own connection part of the transaction.

        `connection` is a synchronous psycopg, psycopg2 or sqlite3 connection, a synchronous
        SQLAlchemy Connection or Session, or the alias of a Django database. See
        `unanimity.Transaction.enlist` for details.
        """
        if isinstance(connection, str) or hasattr(connection, "in_atomic_block"):
            from .django import DjangoBlock

            self._around = DjangoBlock(self, connection, store)
        else:
            self._wait("enlist", (connection_of_thread(connection), store))

    def __enter__(self) -> Transaction:
        if TransactionInternals(self._async).has_generated_id:
            _reject_in_workflow("a transaction", "use `with durable.transaction() as tx:`")
        return super().__enter__()

    def _exit(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        around, self._around = self._around, None
        if around is None:
            super()._exit(kind, error, trace)
        else:
            around.leave(super()._exit, kind, error, trace)


class _IdLock(BlockingContext, async_class=IdLock):
    def __enter__(self) -> _IdLock:
        """Acquire the lock, unless this thread holds it already and would wait for itself."""
        self._marker = self._async.new_lock()
        self._marker.check_not_held_by(current_thread())
        super().__enter__()
        self._marker.note_held_by(current_thread())
        return self

    def _exit(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._marker.note_held_by(None)
        super()._exit(kind, error, trace)


class _Retry(Blocking, async_class=Retry):
    read_earlier = blocking(Retry.read_earlier)
    recover_unless_aborted = blocking(Retry.recover_unless_aborted)
    transaction = plain(Retry.transaction, Transaction)


class _RequestRetry(Blocking, async_class=RequestRetry):
    continues_after = blocking(RequestRetry.continues_after)


class _Reading(Blocking, async_class=Reading):
    begin = blocking(Reading.begin)
    is_whole = blocking(Reading.is_whole)
    end = plain(Reading.end)


class RowSnapshot(Blocking, async_class=_RowSnapshot):
    """A snapshot of a store's committed rows. Opened by `CoordinationService.snapshots`."""

    fetch = blocking(_RowSnapshot.fetch)
    fetch_typed = blocking(_RowSnapshot.fetch_typed)


class Snapshots(BlockingContext, async_class=_Snapshots):
    """A consistent snapshot of several stores. Created by `CoordinationService.snapshots`."""

    def __getitem__(self, store: Any) -> RowSnapshot:
        return RowSnapshot.wrap(self._async[async_of(store)], self._loop_source)


class _LendingLock(BlockingContext):
    """A lock for a `with` block. Transactions in the same thread do not wait for it."""

    def _lent(self) -> list[LentLock]:
        return [self._async.lent] if self._async.lent is not None else []

    def __enter__(self) -> ActiveLock:  # type: ignore[override]
        held: ActiveLock = self._enter()
        for lent in self._lent():
            lent.offer()
        return held

    def _exit(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        for lent in self._lent():
            lent.withdraw()
        super()._exit(kind, error, trace)


class ServiceLock(_LendingLock, async_class=_ServiceLock):
    """A named lock for a `with` block. Created by `CoordinationService.lock`."""

    def _lent(self) -> list[LentLock]:
        lent: list[LentLock] = self._async.lent
        return lent

    def __enter__(self) -> ActiveLock:  # type: ignore[override]
        # Each call has its own task, so only the thread shows that blocks are nested.
        self._async.check_not_held_by(current_thread())
        held = super().__enter__()
        self._async.note_held_by(current_thread())
        return held

    def _exit(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._async.note_held_by(None)
        super()._exit(kind, error, trace)


class WorkflowRun(Blocking, async_class=_WorkflowRun):
    """A handle to a workflow run. Synchronous version of `unanimity.durable.WorkflowRun`."""

    id = Attribute[str]()
    result = blocking(_WorkflowRun.result)
    status = blocking(_WorkflowRun.status)
    describe = blocking(_WorkflowRun.describe)
    send = blocking(_WorkflowRun.send)
    cancel = blocking(_WorkflowRun.cancel)
    retry = blocking(_WorkflowRun.retry)
    latest = blocking(cast("Any", _WorkflowRun.latest))
    follow = iterating(cast("Any", _WorkflowRun.follow))

    @overload
    def rerun(
        self,
        *,
        id: str | None = None,
        from_step: str | None = None,
        keep: Iterable[str] = (),
        allow: Iterable[str] = (),
        dry_run: Literal[False] = False,
    ) -> WorkflowRun: ...
    @overload
    def rerun(
        self,
        *,
        id: str | None = None,
        from_step: str | None = None,
        keep: Iterable[str] = (),
        allow: Iterable[str] = (),
        dry_run: Literal[True],
    ) -> RerunPlan: ...
    @same_signature(cast("Any", _WorkflowRun.rerun))
    def rerun(self, **options: Any) -> Any:
        """Run this finished run again, like `unanimity.durable.WorkflowRun.rerun`."""
        return self._wait("rerun", (), options)


class QueueHandle(Blocking, async_class=_QueueHandle):
    """A handle to a queue. Synchronous version of `unanimity.durable.QueueHandle`."""

    name = Attribute[str]()
    describe = blocking(_QueueHandle.describe)
    pause = blocking(_QueueHandle.pause)
    resume = blocking(_QueueHandle.resume)
    override = blocking(_QueueHandle.override)
    clear_override = blocking(_QueueHandle.clear_override)


class Schedule(Blocking, async_class=_Schedule):
    """A handle to a schedule. Synchronous version of `unanimity.durable.Schedule`."""

    id = Attribute[str]()
    describe = blocking(_Schedule.describe)
    pause = blocking(_Schedule.pause)
    resume = blocking(_Schedule.resume)
    run_now = blocking(_Schedule.run_now, WorkflowRun)
    delete = blocking(_Schedule.delete)


class CoordinationService(BlockingContext, async_class=_CoordinationService):
    """Synchronous version of `unanimity.CoordinationService`. It starts on first use.

    Examples:
        >>> from unanimity.sync import CoordinationService, MemoryStore
        >>> stock = MemoryStore("stock")
        >>> service = CoordinationService({"stock": stock}, journal="memory:")
        >>> with service.transaction(coordination_id="lamp-1") as tx:
        ...     tx.on(stock).put("lamp", 2)
        'lamp-1:0'
        >>> stock.get("lamp")
        2
    """

    def __init_subclass__(cls, **options: Any) -> None:
        super().__init_subclass__(**options)
        check_unused(cls, CoordinationService, _HOOKS)

    @forwarded
    def __init__(
        self,
        stores: Mapping[str, IStorageStore | Any],
        consensus_service: IConsensusService | RaftConsensusService | None = None,
        lock_manager: IDistributedLockManager | NativeLockManager | None = None,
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

    @classmethod
    def from_config(
        cls,
        config: str | os.PathLike[str] | Mapping[str, Any] | CoordinationConfig,
        stores: Mapping[str, IStorageStore | Any],
        **overrides: Any,
    ) -> CoordinationService:
        """Create a service from a YAML file, a mapping, or a `CoordinationConfig`."""
        made = _CoordinationService.from_config(config, async_of(stores), **async_of(overrides))
        return cls.wrap(made)

    @property
    def stores(self) -> dict[str, Any]:
        """The stores by name. Stores with async methods are wrapped so that the methods block."""
        stores = self._async.stores

        def wrapped() -> dict[str, Any]:
            return {name: self._wrapped_store(store) for name, store in stores.items()}

        def accept(_: StoreTable, changed: dict[str, Any]) -> dict[str, Any]:
            cast("StoreTable", stores).replace(changed)
            return wrapped()

        return StoreTable(wrapped(), accept)

    consensus = Attribute[Any]()
    lock_manager = Attribute[Any]()
    event_bus = Attribute[Any]()
    alerting = Attribute[Any]()
    metrics = Attribute[Any]()
    config = Attribute[CoordinationConfig]()
    active_coordinations = Attribute[dict[str, CoordinationContext]]()

    start = blocking(_CoordinationService.start)
    close = blocking(_CoordinationService.close)
    transaction = plain(_CoordinationService.transaction, Transaction)
    coordinate_transaction = blocking(_CoordinationService.coordinate_transaction)
    lock = plain(_CoordinationService.lock, ServiceLock)
    reset_fencing_tokens = blocking(_CoordinationService.reset_fencing_tokens)

    @overload
    def retry(
        self, coordination_id: CoordinationRequest, *, attempts: int = 5
    ) -> CoordinationResult: ...
    @overload
    def retry(
        self,
        coordination_id: str,
        work: Callable[[Transaction], _Answer],
        *,
        attempts: int = 5,
        timeout_seconds: int | None = None,
        metadata: dict[str, Any] | None = None,
    ) -> _Answer: ...
    def retry(
        self,
        coordination_id: str | CoordinationRequest,
        work: Callable[[Transaction], _Answer] | None = None,
        *,
        attempts: int = 5,
        timeout_seconds: int | None = None,
        metadata: dict[str, Any] | None = None,
    ) -> _Answer | CoordinationResult:
        """Call `work(tx)` in a transaction until an attempt commits, and return its result.

        `work` runs in the calling thread. You can also pass only a two-phase commit request. See
        `unanimity.CoordinationService.retry` for details.
        """
        if work is None or isinstance(coordination_id, CoordinationRequest):
            given = (coordination_id, attempts, work, timeout_seconds, metadata)
            repeats = _RequestRetry.wrap(RequestRetry(self._async, *given), self._loop_source)
            while True:
                last = self.coordinate_transaction(repeats._async.request())
                if not repeats.continues_after(last):
                    return last
        options = {"timeout_seconds": timeout_seconds, "metadata": metadata}
        tries = _Retry.wrap(
            Retry(work, self._async, coordination_id, attempts, options), self._loop_source
        )
        with _IdLock.wrap(IdLock(self._async, coordination_id), self._loop_source):
            tries.read_earlier()
            # `Attempts.run` would call `work` in the thread of the service's event loop.
            while not tries._async.is_committed:
                try:
                    with tries.transaction() as tx:
                        answer = work(tx)
                        if isawaitable(answer) and not isinstance(answer, str):
                            raise TypeError(
                                f"retry() requires a synchronous function, got {work!r}; define "
                                "it with `def`"
                            )
                        if flush(tx._async, answer):
                            tries._async.record_answer(tx._async, work, answer)
                    break
                except UnanimityError as error:
                    tries.recover_unless_aborted(error)
        found: _Answer = tries._async.answer_of(work)
        return found

    @wraps(_CoordinationService.start_workflow)
    def _start_workflow(self, workflow: Any, /, *args: Any, **kwargs: Any) -> Any:
        if kwargs.get("id") is None and getattr(workflow, "run_id", None) is None:
            _reject_in_workflow("start_workflow()", "use durable.start_child()")
        return self._wait("start_workflow", (workflow, *args), kwargs)

    start_workflow = cast("BlockingStartWorkflow[WorkflowRun]", _start_workflow)
    get_workflow = plain(_CoordinationService.get_workflow, WorkflowRun)
    schedule = blocking(_CoordinationService.schedule, Schedule)
    get_queue = plain(_CoordinationService.get_queue, QueueHandle)
    cancel_workflows = blocking(_CoordinationService.cancel_workflows)
    retry_workflows = blocking(_CoordinationService.retry_workflows)
    rerun_workflows = blocking(_CoordinationService.rerun_workflows)
    get_schedule = plain(_CoordinationService.get_schedule, Schedule)
    schedules = blocking(_CoordinationService.schedules)
    queues = blocking(_CoordinationService.queues)
    list_workflows = iterating(_CoordinationService.list_workflows)
    send = blocking(_CoordinationService.send)
    draft = plain(_CoordinationService.draft, ServiceDraft)

    def drafts(
        self,
        reviewers: str | None = None,
        *,
        state: str | None = "pending",
        limit: int | None = None,
    ) -> list[Proposal]:
        """List drafts, newest first. By default, only those that await a decision are listed.

        To list the drafts that were proposed to one group, pass its name as `reviewers`. To list
        drafts in any state, pass `state=None`.
        """
        found = self._wait("drafts", (reviewers,), {"state": state, "limit": limit})
        return ViewedList(self._wrapped(proposal) for proposal in found)

    def get_draft(self, id: str) -> Proposal | None:
        """Return the draft with this id, or None if there is none."""
        proposal: Proposal | None = self._wait("get_draft", (id,))
        return proposal

    def read(
        self,
        function: Callable[[Unpack[_Arguments]], _Answer],
        *arguments: Unpack[_Arguments],
        keys: Keys | None = None,
        timeout_seconds: float = 30,
    ) -> _Answer:
        """Call a function that reads several stores, retrying until its view is consistent.

        `function` runs in the calling thread. See `unanimity.CoordinationService.read` for details.
        """
        reading = _Reading.wrap(Reading(self._async, timeout_seconds), self._loop_source)
        try:
            while True:
                reading.begin()
                try:
                    answer = function(*arguments)
                except Exception:
                    # A partial commit may have caused the error.
                    if reading.is_whole(keys):
                        raise
                    continue
                if isawaitable(answer):
                    raise TypeError(
                        f"read() requires a synchronous function, got {function!r}; define it "
                        "with `def`"
                    )
                if reading.is_whole(keys):
                    return answer
        finally:
            reading.end()

    snapshots = plain(_CoordinationService.snapshots, Snapshots)
    explain = blocking(_CoordinationService.explain)
    wait_for = blocking(_CoordinationService.wait_for)
    abort_coordination = blocking(_CoordinationService.abort_coordination)
    recover = blocking(_CoordinationService.recover)
    resolve = blocking(_CoordinationService.resolve)
    dead_letters = blocking(_CoordinationService.dead_letters)
    redrive = blocking(_CoordinationService.redrive)
    redrive_all = blocking(_CoordinationService.redrive_all)
    ready = blocking(_CoordinationService.ready)
    stuck = blocking(_CoordinationService.stuck)

    get_coordination_status = blocking(_CoordinationService.get_coordination_status)
    list_active_coordinations = blocking(_CoordinationService.list_active_coordinations)
    history = blocking(_CoordinationService.history)
    describe = blocking(_CoordinationService.describe)
    locks = blocking(_CoordinationService.locks)
    locks_graph = blocking(_CoordinationService.locks_graph)
    latency = blocking(_CoordinationService.latency)
    overview = blocking(_CoordinationService.overview)
    watch = blocking(_CoordinationService.watch)

    read_stream = blocking(_CoordinationService.read_stream)
    stream_version = blocking(_CoordinationService.stream_version)
    _each_event = iterating(_CoordinationService.subscribe_events)

    @wraps(_CoordinationService.subscribe_events)
    def subscribe_events(
        self, from_position: int = 0, stream_id: str | None = None
    ) -> Iterator[Event]:
        # A call to the event loop costs ten times as much as an event, so take a page per call.
        method = getattr(self._async.subscribe_events, "__func__", None)
        if method is not _CoordinationService.subscribe_events:
            # The application has overridden it.
            yield from self._each_event(from_position, stream_id)
            return
        # If this iterator is dropped, the event loop's async generator hook closes that one.
        pages = self._async._event_pages(from_position, stream_id)

        async def next_page() -> Any:
            return await anext(pages)

        while True:
            yield from self._wait_for("subscribe_events", next_page)

    save_snapshot = blocking(_CoordinationService.save_snapshot)
    load_snapshot = blocking(_CoordinationService.load_snapshot)
    projections = blocking(_CoordinationService.projections)
    rebuild_projection = blocking(_CoordinationService.rebuild_projection)
    mark_event_applied = blocking(_CoordinationService.mark_event_applied)

    name_keys = plain(_CoordinationService.name_keys)
    compare = blocking(_CoordinationService.compare)
    erase = blocking(_CoordinationService.erase)


def _blocking_run(
    run: Callable[Concatenate[Any, Any, _Parameters], Coroutine[Any, Any, CoordinationResult]],
) -> Callable[Concatenate[Any, CoordinationService, _Parameters], CoordinationResult]:
    """Derive `Saga.run`. Unlike the other classes, a saga does not wrap an async object."""

    @wraps(run)
    def wait(self: Saga, service: Any, *arguments: Any, **options: Any) -> CoordinationResult:
        if not isinstance(service, Blocking):
            raise InvalidUse(
                "unanimity.sync.Saga requires a synchronous service; use one from "
                "unanimity.sync or `service.blocking`, or import Saga from unanimity and await "
                "its run()"
            )
        begin = partial(run, self, service._async, *arguments, **options)
        return service._wait_for("coordinate_transaction", begin)

    return wait  # type: ignore[return-value]


class Saga(_Saga):
    """Runs steps, and undoes the completed ones if a step fails.

    This is the synchronous version of `unanimity.Saga`: call `run` without `await`.

    Examples:
        >>> from unanimity.sync import CoordinationService, MemoryStore, Saga
        >>> saga = Saga("trip-1")
        >>> flight = saga.step("flights", "put", {"key": "12A", "value": "Ann"},
        ...                    compensation={"type": "delete", "key": "12A"})
        >>> service = CoordinationService({"flights": MemoryStore("flights")}, journal="memory:")
        >>> saga.run(service).outcome
        <Outcome.COMMITTED: 'committed'>
    """

    run = _blocking_run(_Saga.run)  # type: ignore[assignment]


# ---- locks ----------------------------------------------------------------------------------


def _in_a_thread(listen: _Listen) -> _Listen:
    """Derive a method that registers a callback. The callback runs in a thread, so it may block."""

    @wraps(listen)
    def take(self: Blocking, callback: Callable[..., Any]) -> None:
        async def call(*arguments: object) -> None:
            await in_thread(callback, *arguments)

        getattr(self._async, listen.__name__)(call if callable(callback) else callback)

    return take  # type: ignore[return-value]


class Lock(_LendingLock, async_class=_Holding):
    """A context manager that holds a lock during a `with` block.

    A lock manager's `lock` method returns it. In `with locks.lock(...) as held`, `held` is the
    `ActiveLock` that describes the granted lock.

    Examples:
        >>> from unanimity.sync import LocalLockManager
        >>> with LocalLockManager() as locks:
        ...     with locks.lock("invoices/7", LockType.EXCLUSIVE, "worker-1") as held:
        ...         held.requester_id
        'worker-1'
    """


class NativeLockManager(BlockingContext, async_class=_NativeLockManager):
    """The base class of the lock managers."""

    detects_deadlocks = Attribute[bool]()
    start = blocking(_NativeLockManager.start)
    close = blocking(_NativeLockManager.close)
    acquire_lock = blocking(_NativeLockManager.acquire_lock)
    release_lock = blocking(_NativeLockManager.release_lock)
    lock = plain(_NativeLockManager.lock, Lock)
    acquire_many = blocking(_NativeLockManager.acquire_many)
    renew = blocking(_NativeLockManager.renew)
    downgrade = blocking(_NativeLockManager.downgrade)
    release_all = blocking(_NativeLockManager.release_all)
    check_lock_status = blocking(_NativeLockManager.check_lock_status)
    list_locks = blocking(_NativeLockManager.list_locks)
    wait_for_graph = blocking(_NativeLockManager.wait_for_graph)
    deadlocks = blocking(_NativeLockManager.deadlocks)
    on_lost = _in_a_thread(_NativeLockManager.on_lost)
    on_suspended = _in_a_thread(_NativeLockManager.on_suspended)
    on_resumed = _in_a_thread(_NativeLockManager.on_resumed)


class LocalLockManager(NativeLockManager, async_class=_managers.LocalLockManager):
    """Locks within one process. Synchronous version of `unanimity.LocalLockManager`.

    Examples:
        >>> from unanimity.sync import LocalLockManager
        >>> with LocalLockManager() as locks:
        ...     with locks.lock("invoices/7", LockType.EXCLUSIVE, "worker-1"):
        ...         refused = locks.acquire_lock("invoices/7", LockType.SHARED, "worker-2", 0)
        >>> refused.acquired
        False
    """

    @derived_init(_managers.LocalLockManager.__init__)
    def __init__(self) -> None: ...


class PostgresLockManager(NativeLockManager, async_class=_managers.PostgresLockManager):
    """Locks in PostgreSQL. Synchronous version of `unanimity.PostgresLockManager`.

    Examples:
        >>> from unanimity.sync import PostgresLockManager
        >>> locks = PostgresLockManager("postgresql://app@localhost/shop")
    """

    @derived_init(_managers.PostgresLockManager.__init__)
    def __init__(self) -> None: ...


class ZooKeeperLockManager(NativeLockManager, async_class=_managers.ZooKeeperLockManager):
    """Locks in ZooKeeper. Synchronous version of `unanimity.ZooKeeperLockManager`.

    Examples:
        >>> from unanimity.sync import ZooKeeperLockManager
        >>> locks = ZooKeeperLockManager("localhost:2181", "/shop/locks")
    """

    @derived_init(_managers.ZooKeeperLockManager.__init__)
    def __init__(self) -> None: ...

    session_timeout_ms = Attribute[int]()
    active_locks = Attribute[dict[str, ActiveLock]]()


# ---- clusters -------------------------------------------------------------------------------


class RaftConsensusService(BlockingContext, async_class=_RaftConsensusService):
    """This process's cluster node. Synchronous version of `unanimity.RaftConsensusService`.

    Examples:
        >>> from unanimity.sync import RaftConsensusService
        >>> nodes = ["localhost:7801", "localhost:7802", "localhost:7803"]
        >>> node = RaftConsensusService("localhost:7801", nodes, data_dir="node-1")
    """

    @derived_init(_RaftConsensusService.__init__)
    def __init__(self) -> None: ...

    start = blocking(_RaftConsensusService.start)
    close = blocking(_RaftConsensusService.close)
    propose_coordination_decision = blocking(_RaftConsensusService.propose_coordination_decision)
    get_consensus_status = blocking(_RaftConsensusService.get_consensus_status)
    add_node = blocking(_RaftConsensusService.add_node)
    remove_node = blocking(_RaftConsensusService.remove_node)
    transfer_leadership = blocking(_RaftConsensusService.transfer_leadership)
    status = blocking(_RaftConsensusService.status)
    current_term = Attribute[int]()
    voted_for = Attribute[str | None]()
    commit_index = Attribute[int]()
    last_applied = Attribute[int]()
    state = Attribute[str]()
    leader_id = Attribute[str | None]()
    log_entries = Attribute[list[LogEntry]]()


class RaftLockManager(NativeLockManager, async_class=_RaftLockManager):
    """Locks in a Raft cluster. Synchronous version of `unanimity.RaftLockManager`.

    Examples:
        >>> from unanimity.sync import RaftConsensusService, RaftLockManager
        >>> nodes = ["localhost:7801", "localhost:7802", "localhost:7803"]
        >>> locks = RaftLockManager(RaftConsensusService("localhost:7801", nodes))
    """

    @forwarded
    def __init__(
        self,
        raft: RaftConsensusService | _RaftConsensusService,
        *,
        max_wait_time_seconds: float | None = None,
        lease_seconds: float | None = None,
    ) -> None:
        """Validate the arguments. Nothing is opened until first use."""

    raft = Attribute[RaftConsensusService]()


# ---- events ---------------------------------------------------------------------------------


class Subscription(BlockingContext, async_class=_Subscription):
    """A handler's subscription to events, which an event bus's `subscribe` method returns.

    The handler receives events until you call `unsubscribe()`, or until the subscription's `with`
    block exits.

    Examples:
        >>> from unanimity.sync import InProcessEventBus
        >>> with InProcessEventBus() as bus:
        ...     subscription = bus.subscribe("ORDER_PAID", print)
        ...     subscription.unsubscribe()
        True
    """

    event_type = Attribute[str]()
    group = Attribute[str | None]()
    unsubscribe = blocking(_Subscription.unsubscribe)


class NativeEventBus(BlockingContext, async_class=_buses.NativeEventBus):
    """The base class of the event buses. Handlers run in threads, and may block."""

    start = blocking(_buses.NativeEventBus.start)
    close = blocking(_buses.NativeEventBus.close)
    publish_event = blocking(_buses.NativeEventBus.publish_event)
    subscribe = blocking(_buses.NativeEventBus.subscribe, Subscription)
    parked = blocking(_buses.NativeEventBus.parked)
    redrive = blocking(_buses.NativeEventBus.redrive)


class InProcessEventBus(NativeEventBus, async_class=_buses.InProcessEventBus):
    """An event bus within one process. Synchronous version of `unanimity.InProcessEventBus`.

    Examples:
        >>> import queue
        >>> from unanimity.sync import InProcessEventBus
        >>> paid = queue.Queue()
        >>> with InProcessEventBus() as bus:
        ...     with bus.subscribe("ORDER_PAID", paid.put):
        ...         bus.publish_event({"type": "ORDER_PAID", "order": 7})
        ...         paid.get()["order"]
        7
    """

    @derived_init(_buses.InProcessEventBus.__init__)
    def __init__(self) -> None: ...


class JournalEventBus(NativeEventBus, async_class=_buses.JournalEventBus):
    """An event bus that keeps its events in a file next to the journal file.

    This is the synchronous version of `unanimity.JournalEventBus`.

    Examples:
        >>> from unanimity.sync import JournalEventBus
        >>> with JournalEventBus("shop.db") as bus:
        ...     bus.publish_event({"type": "ORDER_PAID", "order": 7})
    """

    @derived_init(_buses.JournalEventBus.__init__)
    def __init__(self) -> None: ...


class PostgresEventBus(NativeEventBus, async_class=_buses.PostgresEventBus):
    """An event bus in PostgreSQL. Synchronous version of `unanimity.PostgresEventBus`.

    Examples:
        >>> from unanimity.sync import PostgresEventBus
        >>> bus = PostgresEventBus("postgresql://app@localhost/shop")
    """

    @derived_init(_buses.PostgresEventBus.__init__)
    def __init__(self) -> None: ...


class NatsEventBus(NativeEventBus, async_class=_buses.NatsEventBus):
    """An event bus on NATS JetStream. Synchronous version of `unanimity.NatsEventBus`.

    Examples:
        >>> from unanimity.sync import NatsEventBus
        >>> bus = NatsEventBus("nats://localhost:4222")
    """

    @derived_init(_buses.NatsEventBus.__init__)
    def __init__(self) -> None: ...


class RabbitMqEventBus(NativeEventBus, async_class=_rabbitmq.RabbitMqEventBus):
    """An event bus on RabbitMQ. Synchronous version of `unanimity.RabbitMqEventBus`.

    Examples:
        >>> from unanimity.sync import RabbitMqEventBus
        >>> bus = RabbitMqEventBus("amqp://app:secret@localhost/shop")
    """

    @derived_init(_rabbitmq.RabbitMqEventBus.__init__)
    def __init__(self) -> None: ...


def connection_for_outbox(connection: Any, method: str) -> Any:
    """Return this thread's connection, for use from another thread.

    Also accepts a Django connection, or the alias of a Django database.
    """
    if isinstance(connection, str) or hasattr(connection, "in_atomic_block"):
        from .django import driver_connection

        connection = driver_connection(connection)
    return connection_of_thread(connection, method)


# Users and pickles refer to these classes by the module that exports them.
for _class in list(globals().values()):
    if isinstance(_class, type) and _class.__module__ == __name__ and _class.__name__[0] != "_":
        _class.__module__ = "unanimity.sync"
