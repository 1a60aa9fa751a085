"""The package's exceptions. Engine errors are converted to these classes.

    UnanimityError
    ├── ConfigError (ValueError)          invalid configuration or constructor argument
    ├── JournalError                      the journal cannot be opened, read or written
    ├── InvalidRequest (ValueError)       the request was rejected before it began
    │   └── InvalidUse (RuntimeError)     a method was called at the wrong time
    ├── ServiceClosed                     the service has been closed
    ├── ServiceElsewhere (RuntimeError)   used from a different event loop or process
    ├── StoreError                        a direct call to a store failed
    ├── Permanent                         raised by an operation that must not be retried
    ├── LockError ── LockTimeout, DeadlockDetected, LockLost
    ├── ConsensusError ── NotLeader, NoQuorum
    ├── EventBusError                     an event bus is unavailable or rejected the request
    ├── TransactionError (.result) ── TransactionAborted, TransactionFailed, TransactionInDoubt
    ├── DraftOutdated, RevertConflict     keys have changed in the meantime (.keys)
    └── InternalError                     a bug in this package; please report it

Invariant: every exception has code, coordination_id, store, retryable and hint, and can be pickled.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, ClassVar

if TYPE_CHECKING:
    from ._types import CoordinationResult, Failure


@dataclass(frozen=True)
class ConfigProblem:
    """One mistake in a configuration, from `ConfigError.problems`. `str()` formats it as a line.

    Attributes:
        where: Where the mistake is: the file name, "mapping", "argument", or the name of an
            environment variable.
        line: The line of the file that has the mistake, starting at 1, or None if the source has no
            lines.
        key: The name of the setting that has the mistake.
        message: What is wrong with the setting, such as "is unknown".
        hint: How to fix the mistake.
        text: The complete description, which combines the location, `message` and `hint`.

    Examples:
        >>> try:
        ...     CoordinationConfig.from_mapping({"timeouts": {"prepare": 5}}, environment={})
        ... except ConfigError as error:
        ...     print(error)
        config['timeouts']['prepare'] is unknown; did you mean prepare_phase_timeout_seconds?
    """

    where: str
    line: int | None
    key: str
    message: str
    hint: str
    text: str

    def __str__(self) -> str:
        return self.text


# Keep the module name from 0.1.0, which pickles refer to.
ConfigProblem.__module__ = "unanimity._config"


class UnanimityError(Exception):
    """The base class of all exceptions raised by this package.

    `code` is a stable string that identifies the cause, and `retryable` says whether trying again
    can help. `hint`, if it is not None, says what to do.

    Attributes:
        default_code: The `code` that an error of this class has unless it is raised with another
            one.
        default_retryable: Whether trying again can help after an error of this class, by default.
            For a particular error, read its `retryable` attribute.

    Examples:
        >>> try:
        ...     CoordinationService({"stock": MemoryStore()}, journal="")
        ... except UnanimityError as error:
        ...     print(error.code, error.retryable)
        config.invalid False
    """

    default_code: ClassVar[str] = "error"
    default_retryable: ClassVar[bool] = False
    failure: Failure | None = None
    """The cause of the failure, if the error was raised for a result or by a transaction's lock."""

    def __init__(
        self,
        message: str = "",
        *,
        code: str | None = None,
        coordination_id: str | None = None,
        store: str | None = None,
        retryable: bool | None = None,
        hint: str | None = None,
    ) -> None:
        """Set the message and the machine-readable attributes."""
        super().__init__(message)
        self.code: str = code or self.default_code
        self.coordination_id = coordination_id
        self.store = store
        self.retryable: bool = self.default_retryable if retryable is None else retryable
        self.hint = hint

    def __str__(self) -> str:
        message = str(self.args[0]) if self.args else ""
        return f"{message}; {self.hint}" if self.hint else message


class ConfigError(UnanimityError, ValueError):
    """A configuration setting or a constructor argument is invalid.

    Examples:
        >>> try:
        ...     RaftConsensusService("a", [])
        ... except ConfigError as error:
        ...     print(error)
        cluster_nodes is empty; it must list at least this node
    """

    default_code = "config.invalid"
    problems: tuple[ConfigProblem, ...] = ()
    """All problems that were found, if the error came from loading a configuration."""


class JournalError(UnanimityError):
    """The journal cannot be opened, read or written.

    If a write to the journal fails, the service does not report the change as successful.

    Examples:
        >>> service = CoordinationService({"stock": MemoryStore()}, journal="missing/journal.db")
        >>> try:
        ...     await service.start()
        ... except JournalError as error:
        ...     print(error.code)
        journal.open
    """

    default_code = "journal.unavailable"


class InvalidRequest(UnanimityError, ValueError):
    """A request, or another call to this package, was rejected as invalid and was not run.

    Examples:
        >>> service = memory_service(["stock"])
        >>> try:
        ...     async with service.transaction(coordination_id="lamp-1") as tx:
        ...         tx.on("stocks").put("lamp", 2)
        ... except InvalidRequest as error:
        ...     print(error)
        unknown store 'stocks'; this service has 'stock'
    """

    default_code = "request.invalid"


class InvalidUse(InvalidRequest, RuntimeError):
    """A method was called at the wrong time, such as `add` on a finished transaction.

    Examples:
        >>> service = memory_service(["stock"])
        >>> async with service.transaction(coordination_id="lamp-1") as tx:
        ...     tx.on("stock").put("lamp", 2)
        'lamp-1:0'
        >>> try:
        ...     tx.on("stock").delete("lamp")
        ... except InvalidUse as error:
        ...     print(error)
        the transaction lamp-1 has already finished; add operations inside its `with` block
    """

    default_code = "usage.invalid"


class ServiceClosed(UnanimityError):
    """A `CoordinationService` was used after it had been closed. Create a new service.

    Examples:
        >>> service = memory_service(["stock"])
        >>> await service.close()
        >>> try:
        ...     await service.history()
        ... except ServiceClosed as error:
        ...     print(error)
        the service is closed; create a new CoordinationService
    """

    default_code = "service.closed"


class ServiceElsewhere(UnanimityError, RuntimeError):
    """The service was used from a different event loop, or from a forked process.

    A service works only in the process and the event loop that first used it. Create a separate
    service for each process and each loop.

    Examples:
        >>> import asyncio
        >>> service = memory_service(["stock"])
        >>> await service.start()
        >>> def use_it():
        ...     try:
        ...         asyncio.run(service.history())
        ...     except ServiceElsewhere as error:
        ...         print(error.code)
        >>> await asyncio.to_thread(use_it)
        service.other_loop
    """

    default_code = "service.elsewhere"


class StoreError(UnanimityError):
    """A call to a store outside a transaction, such as `fetch`, failed.

    Examples:
        >>> orders = SqliteStore("orders.db")
        >>> try:
        ...     await orders.fetch("SELECT * FROM no_such_table")
        ... except StoreError as error:
        ...     print(error.code, error.retryable)
        store.failed False
    """

    default_code = "store.failed"


class Permanent(UnanimityError):
    """Raise this from an operation that had no effect and would fail again if retried.

    After any other exception, the outcome is unknown: the operation is retried, and it is
    compensated if the saga aborts. After this exception, it is neither retried nor compensated.

    Examples:
        >>> payments = Participant("payments")
        >>> @payments.operation("charge")
        ... async def charge(request):
        ...     raise Permanent("the card has expired")
        >>> saga = Saga("order-1")
        >>> step = saga.step("payments", "charge", compensation=None)
        >>> result = await saga.run(CoordinationService({"payments": payments}, journal="memory:"))
        >>> result.outcome
        <Outcome.ABORTED: 'aborted'>
    """

    default_code = "operation.permanent"


class LockError(UnanimityError):
    """The base class of the errors for a lock that was not granted, or was lost while held.

    Examples:
        >>> async with LocalLockManager() as locks:
        ...     async with locks.lock("invoices/7", LockType.EXCLUSIVE, "worker-1"):
        ...         try:
        ...             async with locks.lock("invoices/7", LockType.EXCLUSIVE, "worker-2", 0):
        ...                 print("never")
        ...         except LockError as error:
        ...             print(type(error).__name__)
        LockTimeout
    """

    default_code = "lock.failed"


class LockTimeout(LockError):
    """A lock was not granted before the timeout expired.

    Examples:
        >>> async with LocalLockManager() as locks:
        ...     async with locks.lock("invoices/7", LockType.EXCLUSIVE, "worker-1"):
        ...         try:
        ...             async with locks.lock("invoices/7", LockType.EXCLUSIVE, "worker-2", 0):
        ...                 print("never")
        ...         except LockTimeout as error:
        ...             print(error)
        timed out after 0 ms waiting for the exclusive lock on 'invoices/7'; blocked by 'worker-1'
    """

    default_code = "lock.timeout"
    default_retryable = True


class DeadlockDetected(LockError):
    """Your request for a lock was rejected to break a deadlock with other lock holders.

    Release the locks that you hold, and try again.

    Examples:
        >>> import asyncio
        >>> async with LocalLockManager() as locks:
        ...     async with locks.lock("a", LockType.EXCLUSIVE, "ann"):
        ...         async with locks.lock("b", LockType.EXCLUSIVE, "bob"):
        ...             request = locks.acquire_lock("b", LockType.EXCLUSIVE, "ann")
        ...             waiting = asyncio.create_task(request)
        ...             await asyncio.sleep(0)            # Ann waits for Bob
        ...             try:
        ...                 async with locks.lock("a", LockType.EXCLUSIVE, "bob"):
        ...                     print("never")
        ...             except DeadlockDetected as error:
        ...                 print(error.code)
        ...         (await waiting).acquired              # Bob was the victim
        lock.deadlock
        True
    """

    default_code = "lock.deadlock"
    default_retryable = True
    deadlock_cycle: list[str] | None = None
    """The ids of the lock requesters that were deadlocked.

    Each was waiting for the next one in the list, and the last for the first.
    """


class LockLost(LockError):
    """A lock was lost while it was in use.

    This happens, for example, if the lock's lease expires, or if the process cannot reach the lock
    server. Someone else may have acquired the lock since then.

    Attributes:
        lock_id: The `lock_id` of the `ActiveLock` that was lost, or None if the error does not
            identify it.

    Examples:
        >>> import asyncio
        >>> async with LocalLockManager(lease_seconds=0.01) as locks:
        ...     try:
        ...         async with locks.lock("invoices/7", LockType.EXCLUSIVE, "worker-1"):
        ...             await asyncio.sleep(0.1)          # outlasts the lease
        ...     except LockLost as error:
        ...         print(error.code)
        lock.lost
    """

    default_code = "lock.lost"
    lock_id: str | None = None


class ConsensusError(UnanimityError):
    """The base class of the errors of a Raft cluster or another consensus service.

    It means that the nodes could not agree on a decision or a change, for example because they have
    no leader (`NotLeader`) or too few of them are reachable (`NoQuorum`).

    Examples:
        >>> issubclass(NotLeader, ConsensusError), issubclass(NoQuorum, ConsensusError)
        (True, True)
    """

    default_code = "consensus.failed"


class NotLeader(ConsensusError):
    """The cluster node that you called is not the leader, and does not know which node is.

    This happens while the nodes are electing a leader. Try again in a few seconds.

    Examples:
        >>> async def retire(node, node_id):
        ...     try:
        ...         await node.remove_node(node_id)
        ...     except NotLeader:
        ...         print("an election is running; try again in a few seconds")
    """

    default_code = "consensus.not_leader"
    default_retryable = True


class NoQuorum(ConsensusError):
    """A cluster node cannot record decisions, because it cannot reach a majority of the nodes.

    Start the nodes that are down, or restore the network between them, and try again. A node that
    is still catching up with the cluster also raises this error.

    Examples:
        >>> async def retire(node, node_id):
        ...     try:
        ...         await node.remove_node(node_id)
        ...     except NoQuorum:
        ...         print("start the other nodes first")
    """

    default_code = "consensus.no_quorum"
    default_retryable = True


class EventBusError(UnanimityError):
    """An event bus is unavailable or closed, or rejected the request. See `code` for the cause.

    Examples:
        >>> bus = InProcessEventBus()
        >>> await bus.close()
        >>> try:
        ...     await bus.publish_event({"type": "ORDER_PAID"})
        ... except EventBusError as error:
        ...     print(error.code)
        events.closed
    """

    default_code = "events.unavailable"


class TransactionError(UnanimityError):
    """The base class of the errors for a transaction that is not known to have committed.

    The subclass tells you whether the transaction was aborted, needs an operator, or has no known
    outcome yet. `result` contains the transaction's state.

    Examples:
        >>> service = memory_service(["stock"])
        >>> try:
        ...     async with service.transaction(coordination_id="lamp-1") as tx:
        ...         tx.on("stock").check("lamp", exists=True)
        ... except TransactionError as error:
        ...     print(error.result.final_state.value)
        'lamp-1:0'
        aborted
    """

    default_code = "transaction.failed"

    def __init__(
        self,
        message: str = "",
        *,
        result: CoordinationResult | None = None,
        code: str | None = None,
        coordination_id: str | None = None,
        store: str | None = None,
        retryable: bool | None = None,
        hint: str | None = None,
    ) -> None:
        """Fill in omitted attributes from the result."""
        super().__init__(
            message or (result.error_message if result is not None else None) or "",
            code=code or (result.code if result is not None else None),
            coordination_id=coordination_id or (None if result is None else result.coordination_id),
            store=store,
            retryable=retryable,
            hint=hint,
        )
        self.result = result
        if result is not None and result.failure is not None:
            self.failure, self.store = result.failure, store or result.failure.store


class TransactionAborted(TransactionError):
    """The transaction was aborted, and no store has changed. `hint`, if set, says how to retry.

    For a saga, the code "transaction.aborting" means that some steps have not been undone yet.

    Examples:
        >>> service = memory_service(["stock"])
        >>> try:
        ...     async with service.transaction(coordination_id="lamp-1") as tx:
        ...         tx.on("stock").check("lamp", exists=True)
        ... except TransactionAborted as error:
        ...     print(error)
        'lamp-1:0'
        store 'stock' voted ABORT: operation 'lamp-1:0' on the key 'lamp': the check failed: the
        key does not exist; to try again, use a new id or service.retry()
    """

    default_code = "transaction.aborted"
    default_retryable = True


class TransactionFailed(TransactionError):
    """A store did not follow the decision to commit or abort, so an operator must intervene.

    The other stores may have applied the decision, so the stores can be inconsistent. Run
    `unanimity stuck` to see the cause and the command that resolves the transaction.

    Examples:
        >>> from unanimity.testing import faults
        >>> service = memory_service(["stock", "search"])
        >>> with faults(service) as inject:
        ...     inject.fail("commit:search", "an administrator rolled it back")
        ...     try:
        ...         async with service.transaction(coordination_id="lamp-1") as tx:
        ...             tx.on("stock").put("lamp", 2)
        ...             tx.on("search").put("lamp", "a lamp")
        ...     except TransactionFailed as error:
        ...         print(error.result.final_state.value)
        'lamp-1:0'
        'lamp-1:1'
        failed
    """

    default_code = "transaction.heuristic"


class TransactionInDoubt(TransactionError):
    """It is not known yet whether the transaction has committed or aborted.

    To learn the outcome, call the service's `wait_for` method with the transaction's id, instead of
    repeating the request.

    Examples:
        >>> async def store(service):
        ...     try:
        ...         async with service.transaction(coordination_id="lamp-1") as tx:
        ...             tx.on("stock").put("lamp", 2)
        ...     except TransactionInDoubt:
        ...         return await service.wait_for("lamp-1")     # it commits or aborts
        >>> await store(memory_service(["stock"]))
    """

    default_code = "transaction.in_doubt"


class DraftOutdated(UnanimityError):
    """A draft was not applied, because data that it relies on has changed.

    A draft is a set of changes that is applied only after a person has approved it. No store was
    changed. Create a new draft from the current data.

    Attributes:
        keys: The data that has changed since the draft was created, as (store, key) pairs.

    Examples:
        >>> DraftOutdated().code
        'draft.outdated'
    """

    default_code = "draft.outdated"
    keys: Sequence[tuple[str, str]] = ()


class RevertConflict(UnanimityError):
    """A change could not be reverted, because some of its data was changed again later.

    No part of the change was reverted. Revert the later changes first, and then try again.

    Attributes:
        keys: The data that was changed again after the change that you tried to revert, as (store,
            key) pairs.

    Examples:
        >>> RevertConflict().code
        'revert.conflict'
    """

    default_code = "revert.conflict"
    keys: Sequence[tuple[str, str]] = ()


class InternalError(UnanimityError):
    """The call failed because of a bug in unanimity. Please report the bug.

    Your data on disk is safe.

    Examples:
        >>> issubclass(InternalError, UnanimityError)
        True
    """

    default_code = "internal"
