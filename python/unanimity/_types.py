"""The enums and dataclasses for requests and results.

The engine validates requests, and reports an invalid request through its result. Invariant: names,
field order, defaults and enum values are part of the public API.
"""

from __future__ import annotations

import re
from dataclasses import MISSING, Field, asdict, dataclass, field, fields
from datetime import datetime, timedelta
from enum import Enum
from inspect import get_annotations
from typing import TYPE_CHECKING, Any, NoReturn

from ._exceptions import (
    InvalidRequest,
    LockLost,
    TransactionAborted,
    TransactionFailed,
    TransactionInDoubt,
)
from ._views.viewed import Viewed

if TYPE_CHECKING:
    from ._views.model import View


class CoordinationType(Enum):
    """The protocol that a coordination uses, such as two-phase commit or a saga.

    Attributes:
        TWO_PHASE_COMMIT: All stores prepare their changes, and then all commit or all roll back.
        SAGA_ORCHESTRATION: One service runs the operations as steps. If a step fails, the service
            compensates the earlier ones.
        SAGA_CHOREOGRAPHY: Each service runs its own step, and then publishes an event on an event
            bus, which triggers the next step.
        EVENT_SOURCING: The operations are appended to streams as events, which the stores then
            apply in order.
        EVENTUAL_CONSISTENCY: The request is recorded, and each operation is retried until its store
            has applied it. An operation that cannot be applied waits for an operator. Nothing is
            undone.

    Examples:
        >>> [kind.name for kind in CoordinationType]
        ['TWO_PHASE_COMMIT', 'SAGA_ORCHESTRATION', 'SAGA_CHOREOGRAPHY', 'EVENT_SOURCING',
        'EVENTUAL_CONSISTENCY']
    """

    TWO_PHASE_COMMIT = "two_phase_commit"
    SAGA_ORCHESTRATION = "saga_orchestration"
    SAGA_CHOREOGRAPHY = "saga_choreography"
    EVENT_SOURCING = "event_sourcing"
    EVENTUAL_CONSISTENCY = "eventual_consistency"


class TransactionState(Enum):
    """The state of a coordination.

    Attributes:
        INITIATED: The request has arrived, and no store has been called yet.
        PREPARING: The stores are preparing their changes.
        PREPARED: All stores have prepared their changes and voted to commit, but the decision to
            commit is not final yet.
        COMMITTING: The decision is to commit, and some stores have not acknowledged it yet.
        COMMITTED: All stores have applied their changes.
        ABORTING: The decision is to abort, and some changes are not rolled back or compensated yet.
        ABORTED: All changes were rolled back or compensated.
        FAILED: Either the request was rejected, or the coordination needs an operator. The result's
            `outcome` is `REFUSED` in the first case, and `HEURISTIC` in the second.

    Examples:
        >>> service = memory_service(["stock"])
        >>> async with service.transaction(coordination_id="lamp-1") as tx:
        ...     tx.on("stock").put("lamp", 2)
        'lamp-1:0'
        >>> len(await service.history(state=TransactionState.COMMITTED))
        1
    """

    INITIATED = "initiated"
    PREPARING = "preparing"
    PREPARED = "prepared"
    COMMITTING = "committing"
    COMMITTED = "committed"
    ABORTING = "aborting"
    ABORTED = "aborted"
    FAILED = "failed"


class LockType(Enum):
    """The mode of a lock, which determines which other locks it is compatible with.

    Attributes:
        EXCLUSIVE: For writing a resource. It excludes every other lock.
        SHARED: For reading a resource. It allows other `SHARED` and `INTENT_SHARED` locks.
        INTENT_EXCLUSIVE: Declares that you will write to a resource in a group, such as a key in a
            store. For example, lock the store "stock" in this mode, and then lock its key
            "stock/lamp" as `EXCLUSIVE`. Writers of different keys then do not block each other, but
            one `SHARED` lock on "stock" blocks all of them. This mode is compatible only with
            `INTENT_EXCLUSIVE` and `INTENT_SHARED` locks.
        INTENT_SHARED: Declares that you will read a resource in a group. For example, lock the
            store "stock" in this mode, and then lock its key "stock/lamp" as `SHARED`. This mode is
            compatible with every lock except `EXCLUSIVE`.

    Examples:
        >>> async with LocalLockManager() as locks:
        ...     async with locks.lock("invoices/7", LockType.SHARED, "reader-1"):
        ...         async with locks.lock("invoices/7", LockType.SHARED, "reader-2"):
        ...             len(await locks.check_lock_status("invoices/7"))
        2
    """

    EXCLUSIVE = "exclusive"
    SHARED = "shared"
    INTENT_EXCLUSIVE = "intent_exclusive"
    INTENT_SHARED = "intent_shared"


class Outcome(Enum):
    """How a coordination ended, such as `COMMITTED` or `ABORTED`, or `UNKNOWN` if not known yet.

    Attributes:
        COMMITTED: The coordination has committed.
        ABORTED: The coordination was aborted. Its changes are undone, or are being undone.
        UNKNOWN: The coordination is still running, or its decision is not known yet.
        HEURISTIC: A store did not follow the decision to commit or abort, so an operator must
            resolve the coordination.
        REFUSED: The request was rejected, for example because it was invalid.

    Examples:
        >>> service = memory_service(["stock"])
        >>> async with service.transaction(coordination_id="lamp-1") as tx:
        ...     tx.on("stock").put("lamp", 2)
        'lamp-1:0'
        >>> tx.result.outcome is Outcome.COMMITTED
        True
    """

    COMMITTED = "committed"
    ABORTED = "aborted"
    UNKNOWN = "unknown"
    HEURISTIC = "heuristic"
    REFUSED = "refused"


class _RequiredField(Field):  # type: ignore[type-arg]
    """Declares a field to `dataclass`, and is no attribute if the class is not a dataclass."""

    __slots__ = ()

    def __get__(self, instance: object, owner: type) -> _RequiredField:
        if instance is None:
            return self
        raise AttributeError(f"{owner.__name__!r} object has no attribute {self.name!r}")

    def __setattr__(self, name: str, value: object) -> None:
        super().__setattr__(name, value)
        # `dataclass` sets this from its own argument. Such a field may follow defaults.
        if name == "kw_only" and value is True:
            self.default_factory = MISSING

    def __set_name__(self, owner: type, name: str) -> None:
        def missing() -> NoReturn:
            raise TypeError(f"{owner.__name__}() requires the argument {name!r}; pass it by name")

        self.name, self.default_factory = name, missing


def _allow_required_fields(kind: type) -> None:
    """Let a dataclass add required fields, although `dataclass` rejects them after defaults."""
    inherited = getattr(kind, "__dataclass_fields__", {})
    if "__dataclass_fields__" in vars(kind):
        # `slots=True` creates the finished class again.
        return
    try:
        annotations = get_annotations(kind)
    except NameError:
        return
    for name, annotation in annotations.items():
        if "KW_ONLY" in str(annotation):
            return
        if name in inherited or re.search("ClassVar|InitVar", str(annotation)):
            continue
        declared = getattr(kind, name, MISSING)
        declared = field() if declared is MISSING else declared
        if not isinstance(declared, Field) or not declared.init or declared.kw_only is True:
            continue
        if declared.default is MISSING and declared.default_factory is MISSING:
            declared.__class__ = _RequiredField
            declared.__set_name__(kind, name)
            setattr(kind, name, declared)


@dataclass
class CoordinationRequest:
    """A request to run operations on several stores as a single unit.

    Attributes:
        coordination_id: Identifies the request, in at most 128 characters. Repeating a request
            returns its first result. A different request with the same id is rejected.
        coordination_type: The protocol that applies the operations, such as two-phase commit or a
            saga.
        participating_stores: The names of the stores that take part, as in the service's `stores`.
        operations: The changes to make. Each is a dict whose "store" names a participating store.
            The other keys depend on that store, such as "type", "key" and "value".
        timeout_seconds: How long the coordination may take. A two-phase commit that is still
            undecided after this time is aborted.
        consistency_level: Controls locking, and when the call returns. With "strong", the request
            locks the keys of its operations, and the call returns when all changes are visible.
            With "session", the call returns at the same point, but takes no locks. With "eventual",
            the call takes no locks, and returns as soon as the outcome is on disk, possibly before
            the changes are visible.
        metadata: Your own data, which the journal stores with the request.

    Examples:
        >>> request = CoordinationRequest(
        ...     coordination_id="lamp-1",
        ...     coordination_type=CoordinationType.TWO_PHASE_COMMIT,
        ...     participating_stores=["stock"],
        ...     operations=[{"store": "stock", "type": "put", "key": "lamp", "value": 2}],
        ... )
        >>> result = await memory_service(["stock"]).coordinate_transaction(request)
        >>> result.success
        True
    """

    coordination_id: str
    coordination_type: CoordinationType
    participating_stores: list[str]
    operations: list[dict[str, Any]]
    timeout_seconds: int = 300
    consistency_level: str = "strong"
    metadata: dict[str, Any] = field(default_factory=dict)

    def __init_subclass__(cls, **options: Any) -> None:
        super().__init_subclass__(**options)
        _allow_required_fields(cls)


@dataclass(frozen=True)
class Failure:
    """Why a coordination has not succeeded, from `result.failure` or `error.failure`.

    It is recorded with the outcome, so a repeated request and `get_coordination_status` return an
    equal one, in any process.

    Attributes:
        kind: The class of the failure, such as "condition", "constraint", "veto", "lock_timeout" or
            "outage". These names are stable, and the reference of errors lists all of them.
        is_temporary: Whether a new attempt can succeed without a change to the request or the data.
        store: The store in which the failure arose, or None.
        operation_id: The id of the operation that has failed, or None if that is not known.
        sqlstate: The SQLSTATE that PostgreSQL or MySQL has reported, or None.
        server_code: MySQL's error number or SQLite's extended result code, or None.
        reason: For the kind "veto", the reason that the store has given. Otherwise None.

    Examples:
        >>> request = CoordinationRequest(
        ...     "lamp-1", CoordinationType.TWO_PHASE_COMMIT, ["stock"],
        ...     [{"store": "stock", "type": "check", "key": "lamp", "exists": True}],
        ... )
        >>> failure = (await memory_service(["stock"]).coordinate_transaction(request)).failure
        >>> failure.kind, failure.store, failure.operation_id, failure.is_temporary
        ('condition', 'stock', 'lamp-1:0', False)
    """

    kind: str
    is_temporary: bool
    store: str | None = None
    operation_id: str | None = None
    sqlstate: str | None = None
    server_code: int | None = None
    reason: str | None = None


@dataclass
class CoordinationResult(Viewed):
    """The result of a coordination, or its current state if it is still running.

    A result is truthy if its `success` is true, so you can write `if result:`. The exception is a
    result from `get_coordination_status`, which is always truthy. That method returns None for an
    unknown id, so testing its return value with `if` tells you only whether the id is known.

    Attributes:
        coordination_id: The id of the request.
        success: Whether the coordination has committed. It can be true while a store has yet to
            apply its change; `final_state` is then `COMMITTING`.
        final_state: The coordination's state when this result was created. Despite the name, the
            state can still change, for example from `COMMITTING` to `COMMITTED`. A rejected request
            has the state `FAILED`.
        error_message: What went wrong and what to do, or None. Its wording can change, so test
            `code` instead.
        execution_duration_ms: How long the coordination took, in milliseconds.
        participating_stores: The names of the request's stores.
        operations_completed: The number of operations that are certain to take effect.
        operations_failed: The number of operations that had no effect. It also counts the
            operations of a store that contradicted the decision, for example by rolling back after
            the decision to commit.

    Examples:
        >>> service = memory_service(["stock"])
        >>> async with service.transaction(coordination_id="lamp-1") as tx:
        ...     tx.on("stock").put("lamp", 2)
        'lamp-1:0'
        >>> result = await service.get_coordination_status("lamp-1")
        >>> result.success, result.final_state.value, result.participating_stores
        (True, 'committed', ['stock'])
    """

    coordination_id: str
    success: bool
    final_state: TransactionState
    error_message: str | None
    execution_duration_ms: int
    participating_stores: list[str]
    operations_completed: int
    operations_failed: int
    code: str | None = None
    """A stable error code, or None if the coordination succeeded without a problem.

    If the code starts with "request.", the request was rejected before it began.
    """
    results: dict[str, Any] = field(default_factory=dict, repr=False, compare=False)
    """The results of a saga's steps, or the output of statements with RETURNING, by operation id.

    The result of a statement is a dict with "rows_affected" and "rows". A saga has its results once
    its state is `COMMITTED`, also for a repeated request. In a two-phase commit, only the call that
    ran the statements receives their output.
    """
    failure: Failure | None = field(default=None, repr=False, compare=False, kw_only=True)
    """The cause of the failure. It is None after a commit, and while the outcome is unknown."""

    # The engine sets this flag if the result is from an earlier request with the same id.
    _is_repeated = False

    def __init_subclass__(cls, **options: Any) -> None:
        super().__init_subclass__(**options)
        _allow_required_fields(cls)

    def __bool__(self) -> bool:
        return bool(self.success) or "_is_status" in self.__dict__

    @property
    def outcome(self) -> Outcome:
        """How the coordination ended, such as `Outcome.COMMITTED`, or `UNKNOWN` if not known."""
        if self.success:
            return Outcome.COMMITTED
        if self.final_state is TransactionState.FAILED:
            refused = (self.code or "").startswith(("request.", "store."))
            return Outcome.REFUSED if refused else Outcome.HEURISTIC
        if self.final_state in (TransactionState.ABORTED, TransactionState.ABORTING):
            return Outcome.ABORTED
        # Otherwise the decision is unknown: the coordination is still running, or is in doubt.
        return Outcome.UNKNOWN

    def raise_for_state(self) -> CoordinationResult:
        """Return self if the transaction committed. Otherwise, raise the matching exception.

        The exception depends on `outcome`: `TransactionAborted` for `ABORTED`, `TransactionFailed`
        for `HEURISTIC`, and `TransactionInDoubt` for `UNKNOWN`. For `REFUSED`, it is
        `InvalidRequest`, or `LockLost` if the request was rejected because its lock was lost.
        """
        outcome = self.outcome
        if outcome is Outcome.COMMITTED:
            return self
        code, failure = self.code or "", self.failure
        retryable = _RETRYABLE.get(code, None if failure is None else failure.is_temporary)
        if outcome is Outcome.REFUSED:
            rejection = (LockLost if code == "request.lock_lost" else InvalidRequest)(
                self.error_message or "the request was rejected",
                code=None if code == "request.lock_lost" else self.code,
                coordination_id=self.coordination_id,
                store=None if failure is None else failure.store,
                retryable=retryable,
                hint=_HINTS.get(code),
            )
            rejection.failure = failure
            raise rejection
        error = _ERRORS[outcome]
        message = self.error_message or f"{self.coordination_id} is {self.final_state.value}"
        hint = None
        if outcome is Outcome.ABORTED and code not in _RETRYABLE:
            if self._is_repeated:
                retryable, hint = False, _STAYS_ABORTED
            elif failure is None or failure.kind not in ("version", "rejected"):
                # In the excluded cases, the message already says what to do.
                is_free = code in LEAVES_ID_FREE or self.__dict__.get("_is_id_free")
                hint = _SAME_ID if is_free else _ANOTHER_ID
        # Chain the exception from an in-process store, if any, to preserve its traceback.
        raise error(message, result=self, retryable=retryable, hint=hint) from self.__dict__.get(
            "_cause"
        )

    def __getstate__(self) -> dict[str, Any]:
        # A store's exception may not be picklable. Its text is already in the message.
        return {name: value for name, value in self.__dict__.items() if name != "_cause"}

    def _view(self) -> View:
        from ._base.formatting import duration
        from ._views.model import Facts, State, View

        is_open = self.final_state.value not in ("committed", "aborted", "failed")
        is_open = is_open or self.outcome is Outcome.HEURISTIC
        counts = f"{self.operations_completed} completed, {self.operations_failed} failed"
        if not (self.operations_completed or self.operations_failed) and is_open:
            # Only the process that drives a coordination knows which stores have responded.
            counts = "not known yet"
        elapsed = duration(timedelta(milliseconds=self.execution_duration_ms))
        rows: list[tuple[str, object]] = [
            ("coordination", self.coordination_id),
            ("outcome", self.outcome.value),
            ("state", State(self.final_state.value)),
            ("stores", ", ".join(map(str, self.participating_stores))),
            ("operations", counts),
            ("open for", elapsed) if is_open else ("took", f"{self.execution_duration_ms} ms"),
        ]
        if self.code:
            rows.append(("code", self.code))
        if self.failure is not None:
            rows.append(("failure", self.failure.kind))
        if self.error_message:
            rows.append(("message", self.error_message))
        values = {one.name: getattr(self, one.name) for one in fields(self)}
        values["failure"] = None if self.failure is None else asdict(self.failure)
        return View("", {**values, "outcome": self.outcome}, (Facts(rows),))


# Codes whose `retryable` differs from the exception's default. While a saga is being compensated,
# or if an earlier request with the id has committed, a retry would do the work twice.
_RETRYABLE = {
    "transaction.aborting": False,
    "transaction.aborted.committed_before": False,
    "request.overloaded": True,
    "request.journal_unavailable": True,
    "store.paused": True,
}
# These coordinations were aborted before anything was recorded, so their id can be reused.
LEAVES_ID_FREE = frozenset(
    f"transaction.aborted.{reason}"
    for reason in (
        *("lock_timeout", "deadlock", "locks_unavailable"),
        *("queue", "closed", "unseen_repair"),
    )
)
_SAME_ID = "to try again, repeat the request with the same id"
_HINTS = {
    # An earlier request with this id may have run.
    "request.journal_unavailable": _SAME_ID,
    "request.store_recreated": "the work has committed, so do not simply use a new id",
}
_ANOTHER_ID = "to try again, use a new id or service.retry()"
_STAYS_ABORTED = "this id stays aborted; use a new id or service.retry()"
_ERRORS = {
    Outcome.ABORTED: TransactionAborted,
    Outcome.HEURISTIC: TransactionFailed,
    Outcome.UNKNOWN: TransactionInDoubt,
}


@dataclass
class CoordinationContext:
    """The request and state of a running coordination, from `service.active_coordinations`.

    Attributes:
        coordination_id: The id of the request.
        coordination_type: The request's protocol.
        participating_stores: The names of the request's stores.
        operations: The request's operations.
        timeout_seconds: The request's timeout.
        started_at: When the coordination started, in UTC.
        state: The state of the coordination when this object was made.

    Examples:
        >>> from unanimity.testing import faults
        >>> service = memory_service(["stock"])
        >>> with faults(service) as inject:
        ...     inject.delay("prepare:stock", 0.01)
        ...     async with service.transaction(coordination_id="lamp-1") as tx:
        ...         tx.on("stock").put("lamp", 2)
        'lamp-1:0'
        >>> service.active_coordinations                   # it has already finished
        {}
    """

    coordination_id: str
    coordination_type: CoordinationType
    participating_stores: list[str]
    operations: list[dict[str, Any]]
    timeout_seconds: int
    started_at: datetime
    state: TransactionState = TransactionState.INITIATED


@dataclass
class Event:
    """An event that an event-sourced transaction has appended to the journal.

    Each event belongs to a stream, which is the sequence of events about one thing, such as an
    account. A store's `apply_event` receives these objects, and `service.read_stream` returns them.

    Attributes:
        stream_id: The id of the stream that the event belongs to, such as an account's id.
        version: The event's number within its stream, starting at 1.
        event_type: The kind of event, such as "deposited". It is the "type" of the operation that
            appended the event.
        data: The event's content, from the "data" field of the operation that appended the event.
        metadata: Additional information, from the "metadata" field of the operation that appended
            the event.
        global_position: The event's number across all streams. It is never reused, so a store's
            `apply_event` can save it to recognize an event that is delivered again.
        recorded_at: When the event was appended, in UTC.

    Examples:
        >>> class Balances:
        ...     total = 0
        ...     def apply_event(self, event):
        ...         self.total += event.data["amount"]
        >>> service = CoordinationService({"balances": Balances()}, journal="memory:")
        >>> async with service.transaction(coordination_id="pay-1",
        ...                                coordination_type=CoordinationType.EVENT_SOURCING) as tx:
        ...     tx.add("balances", "deposited", stream="ada", data={"amount": 5})
        'pay-1:0'
        >>> events = await service.read_stream("ada")
        >>> [(event.stream_id, event.version, event.data) for event in events]
        [('ada', 1, {'amount': 5})]
    """

    stream_id: str
    version: int
    event_type: str
    data: dict[str, Any]
    metadata: dict[str, Any]
    global_position: int
    recorded_at: datetime


# Keep the module name from 0.1.0, which pickles and stored values refer to.
Event.__module__ = "unanimity._stores"
