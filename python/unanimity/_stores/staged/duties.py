"""The methods of a store that stages its changes first, and applies them after the decision.

Subclasses of `StagedDuties` define the operations and apply the changes. Invariants: votes,
outcomes and intents are recorded in the staging area before the store responds; a key stays locked
from the intent to change it until the change is marked as done; `_apply` is repeated after a crash,
and must be idempotent. A change that the store permanently rejects after the decision is held for
an operator, and does not block other changes.
"""

from __future__ import annotations

import asyncio
import os
from abc import abstractmethod
from collections.abc import Callable
from contextvars import copy_context
from time import time_ns
from typing import Any, TypeVar

from ..._base.journal_address import refuse_address
from ..._base.log import logger
from ..._base.module_names import keep_module_name
from ..._base.paths import absolute_path
from ..._base.timeouts import with_timeout
from ..._engine import is_postgres_address, libpq_address
from ..._exceptions import InvalidRequest
from ..._runtime import bridge
from ..._runtime.cleanup import run_to_completion
from ..._runtime.native_threads import is_replaced
from ..._runtime.threads import Threads
from .. import (
    AbortResult,
    CommitResult,
    HeldMessage,
    IStorageStore,
    OperationRequest,
    OperationResult,
    PrepareRequest,
    PrepareResult,
)
from ..answers import with_failure
from ..references import Resolved
from ..refusals import denial_of, refusal_of
from .area import (
    Change,
    CheckFailed,
    Refused,
    RefusedForNow,
    StagedDataLost,
    Staging,
    StepRecord,
    holder_of_step,
)
from .async_methods import CALLING_LOOP
from .postgres_area import PostgresStaging
from .sqlite_area import FileStaging

_Answer = TypeVar("_Answer")
_LOG = logger("unanimity.stores")
_PLACE_SECONDS = 10
# The states in which an abort removes whatever the prepare has written to the store.
_NOT_APPLIED = (None, "prepared", "held")


def staging_at(location: str | os.PathLike[str], name: str) -> Staging:
    """Return a store's staging area: a file, or a schema if `location` is a database address."""
    if isinstance(location, str):
        if is_postgres_address(location):
            return PostgresStaging(libpq_address(location, "the staging area"), name)
        refuse_address(location, "staging")
    return FileStaging(absolute_path(os.fspath(location), "staging"))


# One thread per process in which gevent has patched threading. Client libraries then use gevent's
# locks and sockets, which work in only one thread at a time.
_thread_by_pid: dict[int, Threads] = {}


async def in_thread(function: Callable[..., _Answer], *arguments: Any) -> _Answer:
    """Run a synchronous function in one of the package's threads."""
    loop = asyncio.get_running_loop()

    def call() -> _Answer:
        # The thread has its own copy of the context.
        CALLING_LOOP.set(loop)
        return function(*arguments)

    if is_replaced():
        thread = _thread_by_pid.setdefault(os.getpid(), Threads(1, "unanimity-client"))
        return await loop.run_in_executor(thread, copy_context().run, call)
    store = getattr(getattr(function, "__self__", None), "store_name", None)
    answer: _Answer = await bridge.in_thread_of(store, call)
    return answer


def note_nothing(changes: list[Change]) -> None:
    """The `note` callback for a step, which has no vote to honor and no abort to clean it up."""


class StagedDuties(IStorageStore):
    """Implements two-phase commit and saga steps on top of a staging area."""

    _needs_type = True
    _prepares_once = False
    """Whether `_changes` writes to the store, or returns different changes each time.

    If so, it is not called again for a prepared transaction, and an abort calls `_discard_begun`.
    """

    _changes_are_separate = False
    """Whether each change can be applied independently, and needs only its own key's lock."""

    # The number that the staging area had when a service started, and when it was missed.
    _area_number: int | None = None
    _area_lost_at: int | None = None

    def __init__(self, staging: Staging, name: str) -> None:
        self.store_name = name
        self._staging = staging

    @abstractmethod
    def _keys_to_hold(self, operations: list[dict[str, Any]]) -> set[str]:
        """Return the keys to lock until the operations have finished."""

    @abstractmethod
    def _changes(
        self, operations: list[dict[str, Any]], note: Callable[[list[Change]], None]
    ) -> tuple[list[Change], Any]:
        """Validate operations whose keys are locked. Returns the changes and a step's result.

        Raises Refused for invalid operations. Changes that write outside the staging area must be
        passed to `note` first.
        """

    @abstractmethod
    def _apply(self, changes: list[Change]) -> None:
        """Make changes visible and durable. Raises StagedDataLost if that can never succeed."""

    def _refusal_of(self, error: Exception) -> str | None:
        """Return the store's message if the error is a permanent rejection, otherwise None."""
        return refusal_of(error)

    def _other_identity(self, transaction_id: str) -> str | None:
        """Say if the store's data is no longer that for which a transaction was prepared."""
        return None

    def _location(self) -> str:
        """Name the collection, table, graph or prefix that has the store's data."""
        return ""

    async def _place_of_data(self) -> str | None:
        """Identify the staging area and the location, unless the area is unavailable."""
        try:
            number = await with_timeout(in_thread(self._staging.number), _PLACE_SECONDS)
        except Exception as error:
            # The service starts all the same, and the calls of the store report the error.
            _LOG.debug("store '%s' could not read its staging area: %r", self.store_name, error)
            return None
        self._area_number, self._area_lost_at = number, None
        return f"{number} {self._location()}"

    async def _read_creation(self) -> float:
        number = self._area_number
        if number is None or not await in_thread(self._staging.is_other_than, number):
            return 0
        # An area has no time of creation. Whatever ends from now on is taken to use the new one.
        self._area_lost_at = self._area_lost_at or time_ns() // 1000
        return self._area_lost_at

    def _discard_begun(self, changes: list[Change]) -> None:
        """Remove what `_changes` has written to the store."""

    def _markers_of(self, changes: list[Change]) -> list[str]:
        """Return the ids of the markers that `_apply` writes to the store to be idempotent."""
        return []

    def _delete_markers(self, ids: list[str]) -> None:
        """Delete these markers, if they exist."""

    def _delete_markers_if_any(self, ids: list[str]) -> None:
        if ids:
            self._delete_markers(ids)

    async def prepare_transaction(self, request: PrepareRequest) -> PrepareResult:
        """Save a transaction's operations without applying them, lock their keys, and vote.

        The service calls this in the first phase of a two-phase commit. The returned vote is
        "COMMIT" if the store promises that it can commit, or "ABORT" if it rejects the transaction.
        """
        return await in_thread(self._prepare, request)

    async def commit_transaction(self, transaction_id: str) -> CommitResult:
        """Apply the changes that `prepare_transaction` has saved for this transaction id.

        The service calls this in the second phase of a two-phase commit, once it has decided to
        commit.
        """
        return await in_thread(self._commit, transaction_id)

    async def abort_transaction(self, transaction_id: str) -> AbortResult:
        """Discard the changes that `prepare_transaction` has saved for this transaction id.

        The service calls this to roll back a two-phase commit.
        """
        return await in_thread(self._abort, transaction_id)

    async def list_prepared_transactions(self) -> list[str]:
        """List the ids of the transactions that this store has prepared but not yet finished.

        A transaction is listed from `prepare_transaction` until it is committed or aborted. After a
        crash, the service uses the list to find the transactions that it must still commit or
        abort.
        """
        return await in_thread(self._staging.prepared)

    async def forget_transactions(self, transaction_ids: list[str]) -> None:
        """Delete the store's bookkeeping about the finished transactions with these ids.

        The service calls this just before it removes the transactions from its journal. The ids can
        then be used for new transactions. The data that the transactions have written is not
        affected.
        """
        await in_thread(self._staging.forget, transaction_ids)

    async def _raise_token_floor(self, resource: str, token: int, keys: str) -> None:
        await in_thread(self._staging.raise_token_floor, resource, token, keys)

    async def _lower_tokens(self, resource: str, token: int, keys: str) -> None:
        await in_thread(self._staging.lower_tokens, resource, token, keys)

    async def execute_operation(self, request: OperationRequest) -> OperationResult:
        """Execute one operation, such as a saga step, and apply it immediately.

        If you repeat the call with the same transaction id and operation id, the store returns the
        first result, and changes nothing.
        """
        return await in_thread(self._execute, request)

    async def compensate_operation(self, request: OperationRequest) -> OperationResult:
        """Undo a saga step by executing the operation in `request.operation["compensation"]`.

        If the step was never executed, there is nothing to undo, and the call succeeds.
        """
        return await in_thread(self._compensate, request)

    async def settle_held(self, transaction_id: str, outcome: str) -> None:
        """Retry or discard a transaction's changes that the store rejected during the commit.

        A server can reject a write even though the store has voted to commit it, for example
        because a limit was lowered in the meantime. The store keeps such a change until an operator
        calls `CoordinationService.resolve`, which calls this method. Pass "commit" as `outcome` to
        try the write again, or "abort" to discard the changes. Raises `InvalidRequest` if the store
        rejects a change again.
        """
        if await in_thread(self._staging.state, transaction_id) != "held":
            return
        if outcome == "abort":
            await self.abort_transaction(transaction_id)
            return
        done = await self.commit_transaction(transaction_id)
        if done.status != "SUCCESS":
            raise InvalidRequest(
                f"store '{self.store_name}' still rejects the change: {done.error_message}",
                coordination_id=transaction_id,
                store=self.store_name,
            )

    async def close(self) -> None:
        """Close the store's files and connections, without aborting its prepared transactions.

        If you use the store again, it reopens its files and connections.
        """
        await run_to_completion(in_thread(self._close_all))

    def _close_all(self) -> None:
        self._staging.close()

    _numbers_operations = True

    # ---- two-phase commit ---------------------------------------------------------------------

    def _prepare(self, request: PrepareRequest) -> PrepareResult:
        if not request.operations:
            return PrepareResult(self.store_name, "READ_ONLY")
        transaction_id, operations = request.transaction_id, request.operations

        def note(changes: list[Change]) -> None:
            self._staging.record_begun(transaction_id, changes)

        with self._staging.locked(transaction_id):
            try:
                keys = self._keys_to_hold(operations)
                # The keys are locked before they are read, so that a check stays valid.
                self._staging.begin_prepare(transaction_id, keys, request.fencing_tokens)
                if self._prepares_once and self._staging.state(transaction_id) == "prepared":
                    return PrepareResult(self.store_name, "COMMIT")
                try:
                    changes, _ = self._checked_changes(operations, note)
                except BaseException:
                    # If this fails too, the transaction stays listed, and its abort retries the
                    # cleanup.
                    if self._prepares_once:
                        self._discard_begun(self._staging.changes(transaction_id))
                    self._staging.give_up_prepare(transaction_id)
                    raise
                try:
                    self._staging.stage(transaction_id, changes)
                except BaseException:
                    self._discard_begun(changes)
                    raise
            except Refused as refused:
                result = PrepareResult(self.store_name, "ABORT", str(refused))
                id = _id_of_check(refused, request)
                return with_failure(
                    result, (refused.kind, id, None, None, _veto(refused.kind, result.reason))
                )
        return PrepareResult(self.store_name, "COMMIT")

    def _checked_changes(
        self, operations: list[dict[str, Any]], note: Callable[[list[Change]], None]
    ) -> tuple[list[Change], Any]:
        """Call `_changes`, converting a rejection by the underlying store to Refused."""
        try:
            return self._changes(operations, note)
        except Refused:
            raise
        except Exception as error:
            if (reason := self._refusal_of(error)) is not None:
                raise Refused(f"the store rejected the change: {reason}") from error
            if (reason := denial_of(error)) is not None:
                raise RefusedForNow(f"the store rejected the change: {reason}") from error
            raise

    def _commit(self, transaction_id: str) -> CommitResult:
        with self._staging.locked(transaction_id):
            state = self._staging.state(transaction_id)
            if state == "prepared":
                state = self._staging.begin_commit(transaction_id)
            if state in ("committing", "held"):
                changes = self._staging.changes(transaction_id)
                try:
                    # An operator who retries a held change has chosen the present store.
                    other = self._other_identity(transaction_id) if state == "committing" else None
                    refused, reason = (changes, other) if other else self._apply_accepted(changes)
                except StagedDataLost as lost:
                    self._staging.end_commit(transaction_id, "lost")
                    return CommitResult(self.store_name, "FAILED", str(lost))
                if refused:
                    message = self._hold_back(transaction_id, refused, len(changes), reason)
                    return CommitResult(self.store_name, "FAILED", HeldMessage(message))
                markers = self._markers_of(changes)
                self._staging.end_commit(transaction_id, markers=markers)
                self._delete_markers_if_any(markers)
                state = "committed"
            elif state == "committed":
                # The first commit may have crashed before it deleted them.
                self._delete_markers_if_any(self._staging.markers(transaction_id))
        if state == "committed":
            return CommitResult(self.store_name, "SUCCESS")
        message = (
            f"the transaction was {state} in this store"
            if state
            else "this transaction was never prepared here"
        )
        return CommitResult(self.store_name, "FAILED", message)

    def _apply_accepted(self, changes: list[Change]) -> tuple[list[Change], str]:
        """Apply changes. Returns those that the store rejects permanently, and its message."""
        try:
            self._apply(changes)
        except StagedDataLost:
            raise
        except Exception as error:
            if (reason := self._refusal_of(error)) is None:
                raise
            if len(changes) == 1 or not self._changes_are_separate:
                return changes, reason
        else:
            return [], ""
        # Either one change was rejected, or the batch is too large for one request. Bisect.
        half = len(changes) // 2
        refused, reason = self._apply_accepted(changes[:half])
        others, others_reason = self._apply_accepted(changes[half:])
        return refused + others, reason or others_reason

    def _hold_back(
        self, transaction_id: str, refused: list[Change], count: int, reason: str
    ) -> str:
        """Hold rejected changes for an operator, and return the message for that operator."""
        what = "the change"
        keys = None
        if self._changes_are_separate:
            keys = [change.key for change in refused]
            more = f" and {len(keys) - 1} more" if len(keys) > 1 else ""
            others = " (the other changes were applied)" if len(keys) < count else ""
            what = f"the change to {keys[0]}{more}{others}"
        self._staging.hold_back(transaction_id, refused, keys)
        _LOG.error(
            "store '%s' rejected a change of %s after the decision to commit; the change is kept "
            "until an operator resolves it: %s",
            self.store_name,
            transaction_id,
            reason,
            extra={"coordination_id": transaction_id, "store": self.store_name, "code": None},
        )
        from ..._base.formatting import command

        return (
            f"it rejected {what}: {reason}. The change is held: after fixing the cause, run "
            f"`{command('resolve', transaction_id, 'commit')}` to retry it, or use `abort` "
            "instead of `commit` to discard it"
        )

    def _abort(self, transaction_id: str) -> AbortResult:
        with self._staging.locked(transaction_id):
            state = self._staging.state(transaction_id)
            if self._prepares_once and state in _NOT_APPLIED:
                changes = self._staging.changes(transaction_id)
                self._discard_begun(changes)
                if state == "held":
                    self._delete_markers_if_any(self._markers_of(changes))
            if self._staging.abort(transaction_id):
                return AbortResult(self.store_name, "SUCCESS")
        return AbortResult(
            self.store_name, "FAILED", "this store has already started to commit the transaction"
        )

    # ---- steps --------------------------------------------------------------------------------

    def _execute(self, request: OperationRequest) -> OperationResult:
        with self._staging.locked(request.transaction_id):
            step = (request.transaction_id, request.operation_id)
            undone = self._staging.step(step, "compensate")
            if undone is not None and undone.is_done:
                return self._failed(
                    "the step was not run, because its compensation reached the store first",
                    is_final=True,
                )
            return self._do(step, "execute", request.operation, request)

    def _compensate(self, request: OperationRequest) -> OperationResult:
        with self._staging.locked(request.transaction_id):
            step = (request.transaction_id, request.operation_id)
            if self._settle_if_done(step, "compensate"):
                return OperationResult(self.store_name, "SUCCESS")
            # A step that was interrupted by a crash is completed first, and then undone.
            executed = self._staging.step(step, "execute")
            if executed is not None and not executed.is_done:
                self._finish(step, "execute", executed.changes)
            undoing = request.operation.get("compensation")
            if not self._settle_if_done(step, "execute") or undoing is None:
                self._staging.release(holder_of_step(step, "execute"))
                self._staging.record_step(step, "compensate", StepRecord(True, []))
                return OperationResult(self.store_name, "SUCCESS")
            return self._do(step, "compensate", undoing, request)

    def _settle_if_done(self, step: tuple[str, str], work: str) -> StepRecord | None:
        """Return a step's record if it is done, and delete any markers that a crash has left."""
        record = self._staging.step(step, work)
        if record is None or not record.is_done:
            return None
        if record.changes:
            self._delete_markers_if_any(self._markers_of(record.changes))
        return record

    def _do(
        self, step: tuple[str, str], work: str, operation: dict[str, Any], request: OperationRequest
    ) -> OperationResult:
        if request._written() is not None and isinstance(operation, dict):
            operation = Resolved(operation)
        record = self._settle_if_done(step, work)
        try:
            # The intent is read back, because another process may have recorded its own.
            while (record := record or self._staging.step(step, work)) is None:
                self._record_intent(step, work, operation)
        except Refused as refused:
            return self._failed(str(refused), not isinstance(refused, RefusedForNow), refused.kind)
        if not record.is_done and (failure := self._finish(step, work, record.changes)) is not None:
            return failure
        return OperationResult(self.store_name, "SUCCESS", record.result)

    def _record_intent(self, step: tuple[str, str], work: str, operation: dict[str, Any]) -> None:
        """Lock the key, and record a step's changes and result before they are applied."""
        holder = holder_of_step(step, work)
        self._staging.hold(holder, self._keys_to_hold([operation]))
        try:
            changes, result = self._checked_changes([operation], note_nothing)
        except BaseException:
            self._staging.release(holder)
            raise
        self._staging.record_step(step, work, StepRecord(False, changes, result))

    def _finish(
        self, step: tuple[str, str], work: str, changes: list[Change]
    ) -> OperationResult | None:
        """Apply an intent. If it fails without any effect, drop it and return the failure."""
        try:
            refused, reason = self._apply_accepted(changes)
        except StagedDataLost:
            self._staging.drop_intent(step, work)
            return self._failed("the staged data of the step was lost; try again", is_final=False)
        if refused:
            self._staging.drop_intent(step, work)
            return self._failed(f"the store rejected the change: {reason}", is_final=True)
        self._staging.done(step, work)
        self._delete_markers_if_any(self._markers_of(changes))
        return None

    def _failed(self, message: str, is_final: bool, kind: str = "") -> OperationResult:
        result = OperationResult(self.store_name, "FAILED", None, message, retryable=not is_final)
        kind = kind or ("rejected" if is_final else "outage")
        return with_failure(result, (kind, None, None, None, _veto(kind, message)))

    def __repr__(self) -> str:
        return f"{type(self).__name__}(name={self.store_name!r})"


keep_module_name(__name__)


def _id_of_check(refused: Refused, request: PrepareRequest) -> str | None:
    """Return the id of a failed check. The engine corrects a default id, which counts from 0."""
    if not isinstance(refused, CheckFailed):
        return None
    check, prefix = refused.operation, request.transaction_id
    ids = (f"{prefix}:{n}" for n, it in enumerate(request.operations) if it is check)
    return check.get("operation_id") or next(ids, None)


def _veto(kind: str, reason: str | None) -> str | None:
    return reason if kind == "veto" else None
