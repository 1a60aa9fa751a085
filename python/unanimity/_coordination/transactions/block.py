"""`async with service.transaction() as tx`: collects operations and coordinates them on exit.

Nothing is sent until the block exits, and nothing at all if the block raises. `enlist` adds the
user's own database connection, whose changes then commit with everything else. Invariants: if the
block exits without an exception, the transaction has committed; an enlisted connection is never
left with an open transaction.
"""

from __future__ import annotations

import asyncio
import warnings
from dataclasses import replace
from inspect import CORO_CREATED, getcoroutinestate
from time import monotonic
from types import CoroutineType, TracebackType
from typing import TYPE_CHECKING, Any, TypeVar, overload

from ..._base.forks import cached_property
from ..._base.log import logger
from ..._base.module_names import keep_module_name
from ..._engine import READ_LOCKS_KEY, resource_of_key
from ..._exceptions import (
    InvalidUse,
    LockError,
    LockLost,
    LockTimeout,
    TransactionError,
    UnanimityError,
)
from ..._runtime.attempt import BlockTasks
from ..._runtime.cleanup import run_to_completion
from ..._runtime.noted_calls import noted_by
from ..._stores.names import checked_key, name_in, offered_by
from ..._stores.operations import OffersOperations, add_to
from ..._stores.sql.statements import dialect_of, with_sql_text
from ..._stores.vectors import with_packing
from ..._types import (
    CoordinationRequest,
    CoordinationResult,
    CoordinationType,
    Failure,
    LockType,
    TransactionState,
)
from ..._values.operation_id import OperationId
from ..lock_holders import name_blockers
from ..service_locks import KEY_TIMEOUT, KeyLocks, names_held_in

if TYPE_CHECKING:
    from ..protocols import Workflow
    from ..service import ServiceCore
    from .enlist import EnlistedTransaction
    from .repairs import UnseenRepairs

# For the code of a lock's error: the end of the abort's code, and the kind of failure.
_LOCK_FAILURES = {
    "lock.timeout": ("lock_timeout", "lock_timeout"),
    "lock.deadlock": ("deadlock", "deadlock"),
    "lock.lost": ("lock_lost", "interrupted"),
    "lock.closed": ("closed", "interrupted"),
}
_LOG = logger("unanimity")
_Offered = TypeVar("_Offered")
# How long a cancelled caller waits for the outcome.
_PATIENCE_SECONDS = 5.0


class Transaction:
    """Collects operations in an `async with` block, and sets `result` when the block exits.

    Examples:
        >>> service = memory_service(["stock"])
        >>> async with service.transaction(coordination_id="lamp-1") as tx:
        ...     tx.on("stock").put("lamp", 2)
        'lamp-1:0'
        >>> tx.result.outcome
        <Outcome.COMMITTED: 'committed'>
    """

    def __init__(
        self, service: ServiceCore, request: CoordinationRequest, *, is_new: bool = False
    ) -> None:
        """Wrap a request. `is_new` means that its id has never been used.

        Use `CoordinationService.transaction` to create a transaction.
        """
        self._service = service
        self._request = request
        self._is_new = is_new
        self._has_begun = False
        self._has_ended = False
        self._has_starts = False
        self._start_error: UnanimityError | None = None
        self._unseen: UnseenRepairs | None = None
        self._enlisted: EnlistedTransaction | None = None
        self._locks: KeyLocks | None = None
        self._tasks: BlockTasks | None = None
        # Calls to methods that must be awaited.
        self._calls: list[CoroutineType[Any, Any, None]] = []
        # The task that is coordinating with an enlisted connection, until it has the result.
        self._coordinating_task: asyncio.Task[object] | None = None
        # The type includes Any because applications read it only after the block, once it is set.
        self.result: CoordinationResult | Any = None

    @property
    def coordination_id(self) -> str:
        """The id of the transaction."""
        return self._request.coordination_id

    @cached_property
    def _parts(self) -> dict[object, Any]:
        """State that a participating `Memory` keeps until the block exits."""
        return {}

    def _note_call(self, call: CoroutineType[Any, Any, None], *_: object, **__: object) -> None:
        """Track a call that must be awaited, so that a missing `await` is detected on exit."""
        self._calls.append(call)

    @overload
    def on(self, store: str) -> Any: ...
    @overload
    def on(self, store: OffersOperations[_Offered]) -> _Offered: ...
    def on(self, store: Any) -> Any:
        """Return an object whose methods, such as `put`, add operations for one store.

        `store` is one of the service's store objects, or its name. Nothing changes until the block
        exits. Each store's methods are listed in `docs/reference/stores.md`.
        """
        return offered_by(self._service.stores, store, self._add)

    def add(self, store: Any, type: str, **fields: Any) -> str:
        """Add an operation for a store, and return its operation id. Nothing changes yet.

        `on` provides the same operations as typed methods, which editors can complete and check.

        Args:
            store: One of the service's store objects, or its name.
            type: The kind of operation, such as "put" or "execute". Each store defines its own.
            **fields: The operation's other fields, such as `key` and `value`.
        """
        name = store if isinstance(store, str) else name_in(self._service.stores, store)
        if "statement" in fields:
            fields = with_sql_text(fields, dialect_of(self._service.stores.get(name)))
        return self._add(name, type, fields)

    def _add(self, store: str, type: str, fields: dict[str, Any]) -> OperationId:
        if self._has_ended:
            self._check_not_finished()
        return add_to(self._request, store, type, fields)

    def start_workflow(
        self, workflow: Workflow, /, *args: Any, id: str, **kwargs: Any
    ) -> OperationId:
        """Start a workflow run if and only if the transaction commits.

        Args:
            workflow: The workflow to start.
            *args: The workflow's positional arguments.
            id: The id of the run.
            **kwargs: The workflow's keyword arguments.
        """
        start = self._service._runs().operation_to_start(workflow, args, kwargs, id)
        self._has_starts = True
        return self._add(*start)

    def send(
        self, run_id: str, topic: str, value: Any = None, *, id: str | None = None
    ) -> OperationId:
        """Send a message to a workflow run if and only if the transaction commits.

        Args:
            run_id: The id of the run, which this transaction may also start.
            topic: The name that the run passes to `durable.receive`.
            value: The value that `durable.receive` returns.
            id: Messages with the same id are delivered only once. By default, the id is derived
                from the transaction's id.
        """
        self._check_not_finished()
        number = len(self._request.operations)
        message_id = f"{self.coordination_id}:{number}" if id is None else id
        return self._add(*self._service._runs().operation_to_send(run_id, topic, value, message_id))

    @noted_by(_note_call)
    async def lock(
        self,
        store: object,
        key: object,
        *,
        shared: bool = False,
        timeout_seconds: float | None = KEY_TIMEOUT,
    ) -> None:
        """Lock a key until the transaction finishes, like SELECT ... FOR UPDATE.

        Other transactions with "strong" consistency, the default, wait for the lock before they use
        the key. They therefore cannot change a value that you read after taking the lock. `store`
        is one of the service's store objects, or its name.

        Raises `LockTimeout` or `DeadlockDetected` if the lock is not granted. The transaction can
        then be retried with the same id.

        Args:
            store: The store that has the key.
            key: The key to lock. For a SQL store, choose any name for the row, such as "order-7" or
                its primary key, and pass that name as `key=` to each statement that changes the
                row.
            shared: Whether other transactions may hold a shared lock on the key at the same time.
            timeout_seconds: How long to wait for the lock.

        Examples:
            >>> stock = MemoryStore("stock")
            >>> service = CoordinationService({"stock": stock}, journal="memory:")
            >>> async with service.transaction("lamp-1") as tx:
            ...     await tx.lock(stock, "lamp")
            ...     pieces = await stock.get("lamp") or 0
            ...     tx.on(stock).put("lamp", pieces + 1)
            'lamp-1:0'
        """
        self._check_not_finished()
        if not self._has_begun:
            raise InvalidUse("lock() must be called inside the transaction's `with` block")
        name = name_in(self._service.stores, store)
        if self._locks is None:
            await self._service._ready()
            self._locks = self._locks or KeyLocks(self._service, self.coordination_id)
        mode = LockType.SHARED if shared else LockType.EXCLUSIVE
        key = checked_key(key, "key")
        began = monotonic()
        try:
            await self._locks.take(name, key, mode, timeout_seconds)
        except LockError as error:
            if isinstance(error, LockTimeout):
                self._service._refusals.note_lock(
                    self.coordination_id, error, timeout_seconds, is_request=True
                )
                await name_blockers(self._service, error)
            is_probe = isinstance(error, LockTimeout) and timeout_seconds == 0
            request = None if is_probe else replace(self._request, participating_stores=[name])
            self._note_lock_error(error, began, request)
            await self._check_enlisted()
            raise
        self._note_locked(name, [key], shared)

    async def _lock_if_free(self, store: str, keys: list[str], mode: LockType) -> bool:
        """See `KeyLocks.take_if_free`."""
        self._check_not_finished()
        if self._locks is None or not await self._locks.take_if_free(store, keys, mode):
            return False
        self._note_locked(store, keys, mode is LockType.SHARED)
        return True

    def _note_locked(self, store: str, keys: list[str], shared: bool) -> None:
        if self._unseen is not None:
            self._unseen.locked.update(resource_of_key(store, key) for key in keys)
        # The engine acquires the lock too, so that it outlives this process if the transaction
        # does.
        metadata = self._request.metadata
        locks = [*metadata.get(READ_LOCKS_KEY, ()), *([store, key, shared] for key in keys)]
        self._request.metadata = {**metadata, READ_LOCKS_KEY: locks}

    @noted_by(_note_call)
    async def enlist(self, connection: Any, store: str | None = None) -> None:
        """Make all subsequent statements on your own connection part of the transaction.

        `connection` is an asyncpg, psycopg, psycopg2, sqlite3 or aiosqlite connection, or a
        SQLAlchemy connection or session (sync or async). The service must have a store for the same
        database: either a `PostgresStore`, or a `SqliteStore` whose `last_resource` is "auto" or
        True. If it has several such stores, pass the name of the right one as `store`.

        If the connection already has an open transaction, for example after a read, everything in
        it becomes part of this transaction.

        When the block exits, the other stores prepare their changes. The service then uses your
        connection to write a row that records the decision to commit, and commits the connection.
        If the block raises or a store cannot prepare, the service rolls the connection back. Do not
        commit or roll back the connection yourself.
        """
        from .enlist import EnlistedTransaction, store_to_enlist

        self._check_not_finished()
        if not self._has_begun:
            raise InvalidUse(
                "enlist() must be called inside the transaction's `with` block, which commits "
                "or rolls back the connection; enter the block first"
            )
        if self._enlisted is not None:
            raise InvalidUse(
                f"a connection is already enlisted for the store '{self._enlisted.store}', and a "
                "transaction can have only one; use that connection, or pass the other "
                "connection's statements to its store with add()"
            )
        await self._service._ready()
        enlisted = EnlistedTransaction(connection)
        name = store_to_enlist(self._service.stores, store, enlisted.database)
        await enlisted.begin(name, self._service.stores[name], may_repeat=not self._is_new)
        self._enlisted = enlisted

    async def _check_before_end(self) -> None:
        """Raise if a call was never awaited, or if the data that was read may be stale."""
        for call in self._calls:
            if getcoroutinestate(call) == CORO_CREATED:
                call.close()
                raise InvalidUse(
                    f"{call.__name__}() had no effect on the transaction {self.coordination_id}, "
                    "because its `await` is missing; no changes were made"
                )
        if self._start_error is not None:
            request = self._request
            if not (self._enlisted or request.operations or request.participating_stores):
                _LOG.warning("an empty block ran without recovery: %s", self._start_error)
            elif (await self._service._ready()).has_recovered_commits():
                # The block may have read half of a transaction, and would overwrite its repair.
                raise self._start_error
        if self._locks is not None:
            began = monotonic()
            try:
                await self._locks.await_changes(self._request)
                await self._locks.check()
            except LockError as error:
                self._note_lock_error(error, began, self._request)
                await self._check_enlisted()
                raise
        abort = None if self._unseen is None else self._unseen.abort_of(self._request)
        # A repeated request changes nothing, and gets its earlier result.
        if abort is not None and (self._is_new or await self._is_unrecorded()):
            await self._check_enlisted()
            self.result = self._service._note_refusal(self._request, abort)
            abort.raise_for_state()

    def _note_lock_error(
        self, error: LockError, began: float, request: CoordinationRequest | None
    ) -> None:
        """Give the error its failure, and list the request in the history if there is one."""
        reason, kind = _LOCK_FAILURES.get(error.code, ("locks_unavailable", "outage"))
        error.failure = Failure(kind, is_temporary=True)
        if request is not None:
            waited_ms = int((monotonic() - began) * 1000)
            result = True, f"transaction.aborted.{reason}", str(error), waited_ms
            self._service._note_unsubmitted(request, result)

    async def _is_unrecorded(self) -> bool:
        return await self._service._status_of(self.coordination_id) is None

    async def _check_enlisted(self) -> None:
        """Raise in place of a retryable error, if a retry would repeat committed writes."""
        if self._enlisted is not None and await self._enlisted.was_ended():
            raise InvalidUse(str(self._enlisted.error))

    def _check_not_finished(self) -> None:
        if self._has_ended:
            raise InvalidUse(
                f"the transaction {self.coordination_id} has already finished; add operations "
                "inside its `with` block"
            )

    if not TYPE_CHECKING:
        # Type checkers reject a plain `with`. At run time, the error says what to use instead.

        def __enter__(self) -> None:
            raise InvalidUse(
                "this transaction requires `async with`; to use a plain `with`, get the "
                "transaction from `service.blocking` or from a unanimity.sync service"
            )

        def __exit__(self, *error: object) -> None:
            """Never called, because `__enter__` always raises."""

    async def __aenter__(self) -> Transaction:
        if self._has_ended:
            raise InvalidUse(
                "a transaction can be used only once; call service.transaction() again"
            )
        if hasattr(asyncio.get_running_loop(), "run_of_workflow"):
            raise InvalidUse(
                "this transaction cannot be used in a workflow, because it would run again after "
                "a restart; use `async with durable.transaction() as tx:` instead"
            )
        self._has_begun = True
        if self._service._coordinator_if_ready() is None:
            await self._start_service()
        if (repairs := self._service._repairs) is not None and repairs.open:
            self._unseen = await repairs.unseen(self._service, names_held_in(self._service))
        self._tasks = BlockTasks.begin()
        return self

    async def _start_service(self) -> None:
        """Run recovery before the block reads. After a failure, the exit tries again."""
        try:
            await self._service._ready()
        except UnanimityError as error:
            self._start_error = error

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._has_ended = True
        try:
            if kind is not None:
                return await self._roll_back()
            if self._calls or self._start_error is not None or self._unseen is not None:
                try:
                    await self._check_before_end()
                except BaseException:
                    await self._roll_back()
                    raise
            if self._enlisted is not None:
                await self._coordinate(self._enlisted)
            elif self._request.operations or self._request.participating_stores:
                if self._has_starts:
                    await self._check_starts()
                self.result = await self._coordinate_alone()
                if not self.result.success:
                    self.result.raise_for_state()
            else:
                # An empty transaction, such as a loop over no rows, succeeds without a record.
                self.result = CoordinationResult(
                    self.coordination_id, True, TransactionState.COMMITTED, None, 0, [], 0, 0
                )
        except LockLost:
            if self._locks is not None and self.result is not None:
                # If it was one of these locks, the error says that a retry is safe.
                await self._locks.check()
            raise
        finally:
            try:
                if self._tasks is not None:
                    await self._tasks.close(waits=kind is not None and self._locks is not None)
            finally:
                if self._locks is not None:
                    await self._locks.release()

    def _submission(self) -> CoordinationRequest:
        request = with_packing(self._request, self._service._vector_stores)
        return request if self._locks is None else self._locks.named_in(request)

    async def _coordinate_alone(self) -> CoordinationResult:
        """Run the transaction without an enlisted connection. A cancellation does not stop it."""
        try:
            return await self._service.coordinate_transaction(self._submission())
        except asyncio.CancelledError:
            if self._locks is not None:
                self._locks.outlast_request(self._request.timeout_seconds)
            raise

    async def _check_starts(self) -> None:
        """Check the starts of an eventual request, which has no vote. A repeat keeps its result."""
        is_eventual = self._request.coordination_type is CoordinationType.EVENTUAL_CONSISTENCY
        if is_eventual and (self._is_new or not await self._has_run_before()):
            await self._service._runs().check_eventual(self._request.operations)

    async def _roll_back(self) -> None:
        if self._enlisted is not None:
            try:
                # After the rollback, a write of a leftover task would be autocommitted.
                if (tasks := self._tasks) is not None:
                    self._tasks = None
                    await tasks.close(waits=True)
            finally:
                await self._enlisted.leave()

    async def _coordinate(self, enlisted: EnlistedTransaction) -> None:
        """Run the transaction. Returns only once the connection is released, even if cancelled."""
        stores = self._request.participating_stores
        if enlisted.store not in stores:
            stores.append(enlisted.store)

        def give_up() -> None:
            enlisted.set_deadline()
            self._service._abort_soon(self.coordination_id, "its caller was cancelled")
            asyncio.get_running_loop().call_later(_PATIENCE_SECONDS, self._stop_waiting)

        result = await run_to_completion(self._run_and_leave(enlisted), give_up)
        try:
            result.raise_for_state()
        except TransactionError as failure:
            if isinstance(enlisted.error, InvalidUse):
                failure.retryable = False
                failure.hint = "a retry would repeat any writes that were committed in the block"
            # The cause may be, for example, an IntegrityError from the session's final flush.
            raise failure from enlisted.error
        if enlisted.had_written and not enlisted.commit_requested:
            raise TransactionError(
                f"the transaction {self.coordination_id} was already committed by an earlier "
                "attempt with the same id, so this attempt's writes were rolled back, including "
                "those made before enlist()",
                result=result,
                code="transaction.repeated",
                hint=(
                    "enlist the connection before the first write, so that the block can safely "
                    "be run again"
                ),
            )

    async def _run(self, enlisted: EnlistedTransaction) -> CoordinationResult:
        if not self._is_new and await self._has_run_before():
            # This run waits for the first one, which may need the locks that this connection holds.
            await enlisted.leave()
        request = self._submission()
        return await self._service._coordinate(request, (enlisted.store, enlisted.decide))

    async def _has_run_before(self) -> bool:
        try:
            known = await self._service.get_coordination_status(self.coordination_id)
        except UnanimityError:
            # Safe to ignore: the request itself will fail with the same error.
            return False
        return known is not None

    def _stop_waiting(self) -> None:
        if self._coordinating_task is not None:
            self._coordinating_task.cancel()

    async def _run_and_leave(self, enlisted: EnlistedTransaction) -> CoordinationResult:
        self._coordinating_task = asyncio.current_task()
        try:
            self.result = await self._run(enlisted)
            return self.result
        finally:
            self._coordinating_task = None
            # If the outcome is in doubt, the row in the database decides it. This task runs under
            # `run_to_completion`, so it cannot be cancelled here.
            await enlisted.release(checks=True)

    def __del__(self) -> None:
        if not getattr(self, "_has_begun", True) and self._request.operations:
            warnings.warn(
                f"the transaction {self.coordination_id} had no effect, because its block was "
                "never entered; use `async with service.transaction() as tx:`",
                RuntimeWarning,
                stacklevel=2,
            )

    def __repr__(self) -> str:
        state = "not sent" if self.result is None else self.result.final_state.value
        return f"Transaction({self.coordination_id!r}, {state})"


keep_module_name(__name__)
