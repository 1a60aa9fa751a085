"""The store interface, its request and response types, and the adapter for Python stores.

The native stores are in `unanimity.stores`. Invariants: a store needs only the methods that its
coordination types use, so no method is abstract; a missing method is reported by name before the
store is called.
"""

from __future__ import annotations

import inspect
from abc import ABC
from collections.abc import Callable, Collection
from collections.abc import Set as AbstractSet
from dataclasses import InitVar, dataclass, field
from enum import Enum
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar

from .._engine import EarlierResults, NativeStore
from .._types import Event as Event
from .answers import is_failure, is_plain_success
from .references import with_references_to

if TYPE_CHECKING:
    from .._runtime.attempt import AttemptGroup
    from .projection_check import PositionChecks

_MISSING = "__unanimity_missing__"
_RETURNS_COROUTINE = "__unanimity_returns_coroutine__"
_Method = TypeVar("_Method", bound=Callable[..., Any])


class FencingToken(int):
    """A lock's fencing token. `lock_type` is the lock's mode, as a `LockType` value."""

    lock_type: str

    def __new__(cls, token: int, lock_type: str = "exclusive") -> FencingToken:
        """Create a token with this number."""
        fencing_token = super().__new__(cls, token)
        fencing_token.lock_type = lock_type
        return fencing_token

    def __reduce__(self) -> tuple[type[FencingToken], tuple[int, str]]:
        """Preserve the lock type when copying or pickling."""
        return FencingToken, (int(self), self.lock_type)


@dataclass
class PrepareRequest:
    """The argument of a store's `prepare_transaction`: the operations to save for a later commit.

    `fencing_tokens` maps each resource that the coordination has locked to the lock's fencing
    token, a number that increases between conflicting grants. Each token is an `int` with an extra
    attribute, `lock_type`, whose value is the lock's mode, such as "exclusive" or
    "intent_exclusive". If you use only exclusive locks, you can ignore the attribute.

    A store can use the tokens to reject a coordination that has lost its lock without noticing.
    Before voting, durably record the highest token for each resource and lock type. Vote "ABORT" if
    you have already recorded a higher token for the same resource, with a lock type that conflicts
    with the request's. For example, if you have recorded the exclusive token 8, reject a request
    with token 7. An exclusive lock conflicts with every type, but two shared locks do not conflict.
    The stores in `unanimity.stores` already make this check.

    If the coordination is traced, `metadata` contains its W3C trace headers (`traceparent`,
    `tracestate`), for stores in other processes. A store in the service's own process can ignore
    the headers, because the coordination's trace is already active when the store is called.

    Attributes:
        transaction_id: The coordination's id. The service later passes the same id to
            `commit_transaction` or `abort_transaction`.
        operations: The transaction's operations for this store, in the order in which to apply
            them.
        timeout_seconds: How many seconds the store has left to return from `prepare_transaction`.
        fencing_tokens: The fencing token of each resource that the coordination has locked, by the
            resource's name.
        metadata: The W3C trace headers (`traceparent`, `tracestate`), if the coordination is
            traced. The `metadata` of your `CoordinationRequest` is not included.

    Examples:
        >>> request = PrepareRequest("lamp-1", [{"type": "put", "key": "lamp", "value": 2}], 30)
        >>> (await MemoryStore("stock").prepare_transaction(request)).vote
        'COMMIT'
    """

    transaction_id: str
    operations: list[dict[str, Any]]
    timeout_seconds: float
    fencing_tokens: dict[str, int] = field(default_factory=dict)
    metadata: dict[str, str] = field(default_factory=dict)


@dataclass
class PrepareResult:
    """The result of a store's `prepare_transaction`: its vote on whether the transaction commits.

    Attributes:
        store_name: The name of the store that votes.
        vote: "COMMIT" promises that the store can commit, even after a crash. "ABORT" aborts the
            transaction in all stores. "READ_ONLY" means that the store has nothing to commit.
        reason: Why the store votes "ABORT". This text appears in the transaction's error message.

    Examples:
        >>> PrepareResult("stock", "ABORT", "out of stock")
        PrepareResult(store_name='stock', vote='ABORT', reason='out of stock')
    """

    store_name: str
    vote: str
    reason: str | None = None

    def __bool__(self) -> bool:
        return self.vote in ("COMMIT", "READ_ONLY")


@dataclass
class CommitResult:
    """The result of a store's `commit_transaction`, which says whether the store has committed.

    Attributes:
        store_name: The name of the store that responds.
        status: "SUCCESS", or "FAILED" if the store can never commit the transaction. After
            "FAILED", an operator must resolve the transaction with `unanimity resolve`. To have the
            commit retried, raise an exception instead.
        error_message: Why the store cannot commit, if `status` is "FAILED".

    Examples:
        >>> CommitResult("stock", "SUCCESS")
        CommitResult(store_name='stock', status='SUCCESS', error_message=None)
    """

    store_name: str
    status: str
    error_message: str | None = None

    def __bool__(self) -> bool:
        return self.status == "SUCCESS"


class HeldMessage(str):
    """The `error_message` of a failed commit whose change the store keeps, and can still apply.

    The type of the message states that, so that it survives a wrapper that builds its own result.
    """

    __slots__ = ()


@dataclass
class PartialCommitResult(CommitResult):
    """A successful commit without some operations, which `error_message` describes."""

    dropped: int = 0


@dataclass
class AbortResult:
    """The result of a store's `abort_transaction`, which says whether the store has rolled back.

    Attributes:
        store_name: The name of the store that responds.
        status: "SUCCESS", or "FAILED" if the store can never roll back the transaction. After
            "FAILED", an operator must resolve the transaction with `unanimity resolve`. To have the
            abort retried, raise an exception instead.
        error_message: Why the store cannot roll back, if `status` is "FAILED".

    Examples:
        >>> AbortResult("stock", "SUCCESS")
        AbortResult(store_name='stock', status='SUCCESS', error_message=None)
    """

    store_name: str
    status: str
    error_message: str | None = None

    def __bool__(self) -> bool:
        return self.status == "SUCCESS"


@dataclass
class OperationRequest:
    """The argument of a store's `execute_operation` and `compensate_operation`.

    It describes one operation, such as a saga step, that the store must execute or undo.

    Attributes:
        transaction_id: The coordination's id.
        operation_id: The step's id. Neither this id nor `transaction_id` changes when the step is
            retried, so use the two together as an idempotency key.
        operation: The operation to execute or undo, as a dict with its "type" and its other fields.
        attempt: The number of this attempt, starting at 1.
        context: A dict that maps the id of each earlier step of the saga to that step's result.
        timeout_seconds: How long this attempt may take.
        metadata: The W3C trace headers (`traceparent`, `tracestate`), if the coordination is
            traced.

    Examples:
        >>> operation = {"type": "charge", "amount": 5}
        >>> request = OperationRequest("order-1", "charge", operation, 1, {}, 30)
        >>> payments = Participant("payments")
        >>> @payments.operation("charge")
        ... def charge(request):
        ...     return {"charged": request.operation["amount"]}
        >>> (await payments.execute_operation(request)).result
        {'charged': 5}
    """

    transaction_id: str
    operation_id: str
    operation: dict[str, Any]
    attempt: int
    context: dict[str, Any]
    timeout_seconds: float
    metadata: dict[str, str] = field(default_factory=dict)
    # The operation as it was written, if `operation` has results in place of its references. As an
    # InitVar, it is no field, but `dataclasses.replace` keeps it.
    _with_references: InitVar[dict[str, Any] | None] = None

    # The engine clears this for a compensation or an eventual operation, whose result nobody reads.
    _needs_result = True

    def __post_init__(self, _with_references: dict[str, Any] | None) -> None:
        if _with_references is not None:
            vars(self)["_with_references"] = _with_references
        given: object = self.context
        if isinstance(given, EarlierResults):
            # The engine passes a lazy object instead of a dict.
            self._earlier = given
            del self.context

    if not TYPE_CHECKING:

        def __getattr__(self, name: str) -> Any:
            """Build the dict of earlier results on first access."""
            if name != "context" or "_earlier" not in self.__dict__:
                raise AttributeError(f"{type(self).__name__!r} object has no attribute {name!r}")
            self.context = self.__dict__.pop("_earlier").as_dict()
            return self.context

    def _written(self) -> dict[str, Any] | None:
        """The operation with its references, if they have been resolved."""
        return vars(self).get("_with_references")

    def _for_built_in(self, *, undo: bool) -> tuple[dict[str, Any], dict[str, Any] | None]:
        """The operation for a built-in store, and the results, or None if all is resolved."""
        if (written := self._written()) is None:
            return self.operation, self.context
        if undo and self.operation_id not in self.context:
            # Such a store knows the step's result even if its response was lost.
            operation = with_references_to(self.operation_id, self.operation, written)
            if operation is not self.operation:
                return operation, {}
        return self.operation, None

    def __getstate__(self) -> dict[str, Any]:
        context = self.context
        return {**self.__dict__, "context": context}


@dataclass
class OperationResult:
    """The result of a store's `execute_operation` or `compensate_operation`.

    Attributes:
        store_name: The name of the store that responds.
        status: "SUCCESS", or "FAILED" if the step had no effect. If you cannot tell whether the
            step had an effect, raise an exception instead.
        result: The step's result. Later steps and compensations find it in `request.context`, under
            this step's `operation_id`.
        error_message: Why the step failed.
        retryable: Whether the service may retry the step if `status` is "FAILED".

    Examples:
        >>> OperationResult("payments", "FAILED", error_message="timed out", retryable=True)
        OperationResult(store_name='payments', status='FAILED', result=None, error_message='timed
        out', retryable=True)
    """

    store_name: str
    status: str
    result: Any = None
    error_message: str | None = None
    retryable: bool = True

    def __bool__(self) -> bool:
        return self.status == "SUCCESS"


class UnknownOperationResult(OperationResult):
    """The response to an operation that this version of the application does not support."""


def _missing(method: _Method) -> _Method:
    """Mark a method as a default, which counts as not being implemented by the store."""
    setattr(method, _MISSING, True)
    return method


class IStorageStore(ABC):
    """The methods that a service calls on a store.

    A custom store implements them, but need not inherit from this class.

    A store needs only the methods for the coordination types that you use it with. For example,
    event sourcing needs only `apply_event`.

    For two-phase commit, a store has these responsibilities:

    - `prepare_transaction` durably saves all changes without making them visible, so that the
      commit cannot fail for any foreseeable reason. It then votes, by returning a `PrepareResult`.
    - `commit_transaction` makes the changes visible, and `abort_transaction` discards them. Both
      must be idempotent, and both can be called with an id that the store does not know.
    - `list_prepared_transactions` lists the prepared transactions, so that the service can commit
      or abort them after a crash.

    The methods may be sync or async. Synchronous methods run in threads.

    Examples:
        >>> class Inbox(IStorageStore):
        ...     store_name = "inbox"
        ...     staged, messages = {}, []
        ...     async def prepare_transaction(self, request):
        ...         self.staged[request.transaction_id] = request.operations
        ...         return PrepareResult("inbox", "COMMIT")
        ...     async def commit_transaction(self, transaction_id):
        ...         self.messages += self.staged.pop(transaction_id, [])
        ...         return CommitResult("inbox", "SUCCESS")
        ...     async def abort_transaction(self, transaction_id):
        ...         self.staged.pop(transaction_id, None)
        ...         return AbortResult("inbox", "SUCCESS")
        >>> service = CoordinationService({"inbox": Inbox()}, journal="memory:")
        >>> async with service.transaction(coordination_id="hello-1") as tx:
        ...     tx.add("inbox", "send", text="hello")
        'hello-1:0'
        >>> len(Inbox.messages)
        1
    """

    store_name: str
    """The name that identifies the store in error and log messages.

    Operations refer to the store by its key in the service's `stores`, which can be another name.
    """

    prepared_list_is_exclusive: bool = False
    """Whether the service may roll back prepared transactions that are not in its journal.

    Set this to True to save one disk sync per transaction, provided that all services that use the
    store share one journal. If services with different journals use the store, leave it False, or
    they will roll back each other's transactions. True is safe with different journals only if the
    store's `list_prepared_transactions` never shows a service the transactions of another journal.

    With True, the service calls `prepare_transaction` without waiting until the journal has the
    transaction on disk. After a crash, the store can therefore hold a prepared transaction that is
    not in the journal. The next service that starts finds that transaction with
    `list_prepared_transactions`, and rolls it back.
    """

    is_volatile: bool = False
    """Whether the store loses its data, even prepared changes, when the process exits.

    Set this to True in a custom store that keeps its data only in memory.
    `unanimity.testing.check_store` then skips the checks that require a restart, and says so in its
    report.
    """

    compensable_operations: Collection[str] = ()
    """The operation types that the store's `compensate_operation` knows how to undo.

    Set this to a list, tuple or set before the service starts. A saga step of one of these types
    does not need a `compensation` field that says how to undo it.
    """

    compensation_types: Collection[str] | None = None
    """The types allowed in an operation's `compensation`, or None to allow any type.

    Set this to a list, tuple or set before the service starts. A `Saga` that has a compensation of
    any other type is rejected before it runs.
    """

    @_missing
    async def prepare_transaction(self, request: PrepareRequest) -> PrepareResult:
        """Validate a transaction's operations, save them without making them visible, and vote.

        The service calls this in the first phase of a two-phase commit. Return a `PrepareResult`
        with the vote "COMMIT" once the operations are saved durably, or "ABORT" to reject the
        transaction.

        Args:
            request: The transaction's id, and its operations for this store.
        """
        raise self._not_implemented("prepare_transaction")

    @_missing
    async def commit_transaction(self, transaction_id: str) -> CommitResult:
        """Make the changes that `prepare_transaction` has saved for this transaction visible.

        The service calls this in the second phase of a two-phase commit, once it has decided to
        commit. It may repeat the call, so the method must be idempotent.

        Args:
            transaction_id: The id from the `PrepareRequest`.
        """
        raise self._not_implemented("commit_transaction")

    @_missing
    async def abort_transaction(self, transaction_id: str) -> AbortResult | Any:
        """Discard the changes that `prepare_transaction` has saved for this transaction.

        The service calls this to roll back a two-phase commit. The method must be idempotent, and
        must succeed even if the store does not know the id.

        Args:
            transaction_id: The transaction's id, as in its `PrepareRequest`. The store may never
                have received that request.
        """
        raise self._not_implemented("abort_transaction")

    @_missing
    async def execute_operation(self, request: OperationRequest) -> OperationResult:
        """Durably execute one saga step, and return its result.

        A repeated call with the same transaction id and operation id should have no effect, and
        should return the first result.

        If the step has failed and had no effect, return an `OperationResult` with the status
        "FAILED", or raise `Permanent`. Any other exception means that the outcome is unknown, and
        the operation is retried.

        Args:
            request: The operation, its id, and the results of the earlier steps.
        """
        raise self._not_implemented("execute_operation")

    @_missing
    async def compensate_operation(self, request: OperationRequest) -> OperationResult:
        """Undo a saga step that `execute_operation` has executed, or may have executed.

        The service calls this when it rolls back a saga. It may repeat the call, so the method must
        be idempotent.

        If the service has received the step's result, you find it in
        `request.context[request.operation_id]`. If that key is missing, the step may never have
        run, so check whether there is anything to undo.

        The compensation has failed if the method raises, returns False, or returns a result that
        states a failure. Any other return value, such as None or a cursor, is a success.
        """
        raise self._not_implemented("compensate_operation")

    @_missing
    async def apply_event(self, event: Event) -> None:
        """Update a custom store's data from one event, if you use that store for event sourcing.

        The built-in stores do not implement this method, and raise `NotImplementedError`. The rules
        below apply if you implement it in your own class.

        Events arrive one at a time, in the order of `event.global_position`, which numbers all
        events in the journal.

        If this method raises, the event is retried. After eight failed attempts, the store is
        parked: it receives no further events until you call
        `service.redrive("projection:<store_name>")`. If the method raises `Permanent`, or returns
        False or an exception, the store is parked immediately. If it raises `ConnectionError`, the
        event is retried indefinitely.

        An event can arrive again after a crash, and all events arrive again if you call
        `service.rebuild_projection`. To avoid applying an event twice, save `event.global_position`
        atomically with each change, and skip any event whose position is not higher than the saved
        one. Alternatively, write the method so that applying an event twice has the same effect as
        applying it once.
        """
        raise self._not_implemented("apply_event")

    @_missing
    async def list_prepared_transactions(self) -> list[str]:
        """List the ids of the transactions that this store has prepared but not yet finished.

        A transaction is listed from `prepare_transaction` until it is committed or aborted. After a
        crash, the service uses the list to find the transactions that it must still commit or
        abort.
        """
        return []

    @_missing
    async def forget_transactions(self, transaction_ids: list[str]) -> None:
        """Let a custom store delete its bookkeeping about finished transactions.

        If your class implements this method, the service calls it just before it removes finished
        transactions from the journal. By default, transactions are removed 30 days after they have
        finished; see the setting `retention.finished_days`. Their ids can then be used for new
        transactions.

        The inherited method does nothing. `MemoryStore`, `FileStore`, `RedisStore` and the SQL
        stores delete their records without it. `HttpStore` tells the remote store to delete
        its records.
        """
        return None

    @_missing
    async def close(self) -> None:
        """Close the store's files and connections, without aborting its prepared transactions."""
        return None

    def _not_implemented(self, method: str) -> NotImplementedError:
        name = getattr(self, "store_name", type(self).__name__)
        return NotImplementedError(
            f"the store '{name}' does not implement {method}(), which this request requires"
        )


_METHODS = tuple(name for name, own in vars(IStorageStore).items() if hasattr(own, _MISSING))
_STEP_METHODS = frozenset(("execute_operation", "compensate_operation", "apply_event"))
_RECOVERY_METHODS = ("commit_transaction", "abort_transaction", "list_prepared_transactions")


def _has_succeeded(result: object) -> bool:
    return getattr(result, "status", None) == "SUCCESS"


def _has_applied(result: object) -> bool:
    if isinstance(result, (CommitResult, OperationResult)):
        return _has_succeeded(result)
    return not (isinstance(result, AbortResult) or is_failure(result))


# The results that the engine accepts as a success, as in `callbacks/answers.rs`.
_IS_SUCCESS: dict[str, Callable[[Any], bool]] = {
    "prepare_transaction": lambda it: getattr(it, "vote", None) in ("COMMIT", "READ_ONLY"),
    "commit_transaction": _has_succeeded,
    "abort_transaction": lambda it: it is None or it is True or _has_succeeded(it),
    "execute_operation": _has_succeeded,
    "compensate_operation": lambda it: _has_succeeded(it) or is_plain_success(it),
    "apply_event": _has_applied,
}


@dataclass(frozen=True)
class PythonStore:
    """Adapts any Python object to the engine's store interface."""

    name: str
    methods: dict[str, tuple[object, bool]]
    """The `IStorageStore` methods that the object implements, each with whether it is async."""
    cancel: Callable[[str, str], None]
    compensable: set[str]
    compensation_types: set[str] | None
    list_is_exclusive: bool
    numbers_operations: bool
    """Whether the store's messages number the operations that it receives from 0."""
    is_native_subclass: bool = False
    """Whether it overrides methods of a durable native store, and so has other transaction ids."""
    needs_type: bool = False
    is_built_in: bool = False
    """Whether the package's code interprets its operations."""
    place: str | None = None
    """Where it keeps its data, such as a collection. Only compared for equality."""
    wrapped: tuple[NativeStore, ...] = ()
    """The Redis stores that it is built on, which may object to new changes."""
    worker: object | None = None
    """If the store stands for a workflow: the object that runs its code."""

    @classmethod
    def adapt(
        cls,
        name: str,
        store: object,
        group: AttemptGroup | None = None,
        abort: Callable[[str, str], None] | None = None,
        positions: PositionChecks | None = None,
        place: str | None = None,
    ) -> PythonStore:
        """Discover the methods that the object implements. Their calls are attempts of `group`."""
        from .._base.barriers import tracking_barriers
        from .._runtime.attempt import (
            AttemptGroup,
            PrepareCode,
            RecoveryCode,
            UserCode,
            as_projection,
        )
        from .._runtime.bridge import in_step_thread
        from .fields import fields_of
        from .running_steps import RunningSteps
        from .upcasting import with_latest_events

        given = {own: _looked_up(store, own) for own in _METHODS}
        given["apply_event"] = with_latest_events(given["apply_event"])
        found = {own: method for own, method in given.items() if method is not None}
        for own in found.keys() & _STEP_METHODS:
            if not is_async(found[own]):
                found[own] = partial(in_step_thread, found[own])
            if own != "apply_event":
                found[own] = tracking_barriers(found[own])
        read = own_method(store, "projected_position")
        if "apply_event" in found and read and positions is not None:
            found["apply_event"] = positions.wrap(name, found["apply_event"], read)
        if "apply_event" in found:
            found["apply_event"] = as_projection(name, found["apply_event"])
        for own in ("_raise_token_floor", "_clear_native", "_rewind_projection"):
            if (private := getattr(type(store), own, None)) is not None:
                found[own] = partial(private, store)
        group = group or AttemptGroup()
        steps = RunningSteps(name, group, abort)
        if "execute_operation" in found:
            found["execute_operation"] = partial(steps.execute, found["execute_operation"])
        if "compensate_operation" in found:
            found["compensate_operation"] = partial(steps.compensate, found["compensate_operation"])
        methods: dict[str, tuple[object, bool]] = {}
        for own, call in found.items():
            code = RecoveryCode if own in _RECOVERY_METHODS else UserCode
            code = PrepareCode if own == "prepare_transaction" else code
            marked = code(call, group, f"store '{name}': {own}()", _IS_SUCCESS.get(own), name)
            methods[own] = (marked, is_async(call))
        return cls(
            name,
            methods,
            steps.cancel,
            compensable=types_in(store, "compensable_operations") or set(),
            compensation_types=types_in(store, "compensation_types"),
            list_is_exclusive=getattr(store, "prepared_list_is_exclusive", False) is True,
            numbers_operations=getattr(store, "_numbers_operations", False) is True,
            needs_type=needs_type(store),
            is_built_in=fields_of(store).is_built_in,
            place=place,
            wrapped=_redis_stores_in(store),
            is_native_subclass=(
                isinstance(store, IStorageStore)
                and isinstance(getattr(store, "_native", None), NativeStore)
                and not store.is_volatile
            ),
        )


def _redis_stores_in(store: object) -> tuple[NativeStore, ...]:
    """Find the native object of a subclass or a proxy, and those in a wrapper's attributes."""
    from .._values.masking.frame_secrets import attributes_of

    inner = (it for it in attributes_of(store).values() if issubclass(type(it), IStorageStore))
    found = [it for it in (store, *inner) if isinstance(it, IStorageStore)]
    kinds = ((it, getattr(getattr(it, "_kind", None), "name", None)) for it in found)
    return tuple(it._native for it, kind in kinds if kind == "redis")  # type: ignore[attr-defined]


def needs_type(store: object) -> bool:
    """Whether the store is one of the package's that choose their action by "type"."""
    return getattr(store, "_needs_type", False) is True


def types_in(store: object, attribute: str) -> set[str] | None:
    """Return the operation types listed in an attribute, or None if it is not set."""
    named = getattr(store, attribute, None)
    # Ignore any other value. A mock, for example, has every attribute.
    if isinstance(named, str):
        return {named} if named else None
    if not isinstance(named, (list, tuple, AbstractSet, dict)):
        return None
    return {str(it.value if isinstance(it, Enum) else it) for it in named}


def own_method(store: object, name: str) -> Callable[..., Any] | None:
    """Return the bound method, or None if the object only has the interface's default."""
    method = getattr(store, name, None)
    if not callable(method) or getattr(method, _MISSING, False) is True:
        return None
    found: Callable[..., Any] = method
    return found


def _looked_up(store: object, name: str) -> Callable[..., Any] | None:
    """Return a function that calls the method that the store has at the time of the call."""
    from .._runtime.bridge import in_step_thread, in_thread

    first = own_method(store, name)
    if first is None:
        return None
    if not is_async(first):
        # Its thread's caller awaits the result if the method has become async.
        return lambda *arguments: getattr(store, name)(*arguments)
    run = in_step_thread if name in _STEP_METHODS else in_thread
    known = getattr(first, "__func__", first)

    # Returns the method's own coroutine: a second one would slow down every transaction.
    def call(*arguments: Any) -> Any:
        method = getattr(store, name)
        if getattr(method, "__func__", method) is known or is_async(method):
            return method(*arguments)
        return run(method, *arguments)

    setattr(call, _RETURNS_COROUTINE, True)
    return call


def is_async(method: Callable[..., Any] | None) -> bool:
    """Whether a call returns a coroutine, which must run on the event loop."""
    if method is None:
        return False
    if inspect.iscoroutinefunction(method) or getattr(method, _RETURNS_COROUTINE, None) is True:
        return True
    if inspect.isfunction(method) or inspect.ismethod(method):
        return False
    # The object may have an async `__call__`, as class-based decorators do.
    return inspect.iscoroutinefunction(getattr(type(method), "__call__", None))  # noqa: B004
