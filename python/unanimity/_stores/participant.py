"""A store made of functions: the operations of a saga, and their compensations.

Invariants: a function's exception propagates unchanged; a synchronous function runs in a thread, in
a copy of the caller's context; an unknown operation has no effect, and its error lists the known
operations.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from copy import copy
from functools import update_wrapper
from typing import TYPE_CHECKING, Any, ParamSpec, TypeVar, cast

from .._base.module_names import keep_module_name
from .._exceptions import ConfigError
from . import (
    AbortResult,
    CommitResult,
    IStorageStore,
    OperationRequest,
    OperationResult,
    PrepareResult,
    UnknownOperationResult,
    is_async,
)

if TYPE_CHECKING:
    from .step_functions import StepFunction

_Parameters = ParamSpec("_Parameters")
_Result = TypeVar("_Result")
Handler = Callable[[OperationRequest], Any]
"""A sync or async function that takes the request and returns a JSON-compatible value."""


class ParticipantOperation:
    """A function that you have registered with the decorator `Participant.operation`.

    You can still call it like the original function. To register the function that undoes it, use
    its `compensation` decorator.

    Examples:
        >>> mails = Participant("mails")
        >>> @mails.operation("send")
        ... def send(request):
        ...     print("to", request.operation["to"])
        >>> send
        <operation 'send' of Participant('mails', operations=['send'])>
    """

    __name__: str

    def __init__(self, participant: Participant, type: str, handler: Handler) -> None:
        """Wrap the function. Use `Participant.operation` to create an instance."""
        self.participant = participant
        self.type = type
        self.handler = handler
        self.run = _awaitable(handler)
        self.undo: Handler | None = None
        """The async function that undoes the operation, or None if none is registered."""
        update_wrapper(self, handler)

    def __call__(self, request: OperationRequest) -> Any:
        """Call the underlying function directly, for example in a test."""
        return self.handler(request)

    def compensation(self, handler: Handler) -> Handler:
        """A decorator that registers the function that undoes this operation.

        The function must be idempotent. The service can call it without knowing whether the
        operation took effect, so there may be nothing to undo. The function receives the
        operation's request. If the operation's result is known, `request.context` contains it under
        the operation id.
        """
        _check_handler(handler, f"the compensation of '{self.type}'")
        if self.undo is not None:
            raise ConfigError(
                f"participant '{self.participant.store_name}': the operation '{self.type}' "
                f"already has a compensation: {_name_of(self.undo)}()"
            )
        self.undo = _awaitable(handler)
        return handler

    def __repr__(self) -> str:
        return f"<operation '{self.type}' of {self.participant!r}>"


class Participant(IStorageStore):
    """A store whose operations are Python functions, sync or async.

    A function's return value becomes the operation's result. It can be a JSON value, or have one of
    the other types in `docs/reference/values.md`, such as `bytes` or `datetime`. Later operations
    find the result in `request.context`, under the operation's id. If the function returns an
    `OperationResult`, that object's status determines whether the operation has succeeded.

    If the function raises, the service cannot tell whether it had an effect, and calls it again.
    Write the function so that a second call with the same `request.operation_id` has no effect.
    Raise `Permanent` to signal that the operation had no effect and that a retry would not help.

    A request can give an operation its own `compensation`: a dict whose "type" names another
    registered operation. To undo the step, the service calls the function of that other operation,
    with the dict as `request.operation`.

    A `Participant` cannot take part in two-phase commit or event sourcing. It inherits methods such
    as `prepare_transaction` and `apply_event` from `IStorageStore`, but does not implement them.

    Examples:
        >>> payments = Participant("payments")
        >>> @payments.operation("charge")
        ... async def charge(request):
        ...     return {"charged": request.operation["amount"]}
        >>> @charge.compensation
        ... async def refund(request):
        ...     print("refund", request.operation["amount"])
        >>> saga = Saga("order-1")
        >>> step = saga.step("payments", "charge", {"amount": 5})
        >>> result = await saga.run(CoordinationService({"payments": payments}, journal="memory:"))
        >>> result.outcome
        <Outcome.COMMITTED: 'committed'>
    """

    _needs_type = True

    def __init__(self, name: str) -> None:
        """Create a participant with no operations. `name` is used in messages."""
        self.store_name = _checked_name(name, "name")
        self._operations: dict[str, ParticipantOperation] = {}

    @property
    def operations(self) -> dict[str, ParticipantOperation]:
        """The functions that are registered with this store, by the name of their operation."""
        return dict(self._operations)

    @property
    def compensable_operations(self) -> Collection[str]:  # type: ignore[override]
        """The names of this store's operations for which a compensation is registered."""
        return [type for type, found in self._operations.items() if found.undo is not None]

    @property
    def compensation_types(self) -> Collection[str] | None:  # type: ignore[override]
        """The names of the operations that a saga may use to undo a step on this store.

        You can give any registered operation as the "type" in a step's `compensation` dict.
        """
        return list(self._operations)

    def operation(self, type: str) -> Callable[[Handler], ParticipantOperation]:
        """Return a decorator that registers a function as this store's operation named `type`.

        For example, a function decorated with `@store.operation("charge")` is called for each
        operation whose "type" is "charge". It receives an `OperationRequest`.
        """
        _checked_name(type, "the operation type")

        def register(handler: Handler) -> ParticipantOperation:
            _check_handler(handler, f"the operation '{type}'")
            if type in self._operations:
                raise ConfigError(
                    f"participant '{self.store_name}' already has an operation '{type}', "
                    f"handled by {_name_of(self._operations[type].handler)}()"
                )
            made = self._operations[type] = ParticipantOperation(self, type, handler)
            return made

        return register

    def step(self, function: Callable[_Parameters, _Result]) -> StepFunction[_Parameters, _Result]:
        """A decorator that registers a function as an operation of this store, under its own name.

        The function takes ordinary parameters instead of an `OperationRequest`.

        Add it to a saga with `Saga.step(function.bind(...))`. Editors and type checkers can then
        check the arguments.

        Examples:
            >>> payments = Participant("payments")
            >>> @payments.step
            ... def charge(guest: str, amount: int) -> None:
            ...     print(guest, "pays", amount, "by", payments.request.operation_id)
            >>> @charge.compensation
            ... def refund(guest: str, amount: int) -> None: ...
            >>> saga = Saga("trip-1")
            >>> step = saga.step(charge.bind("ann", amount=90))
            >>> service = CoordinationService({"payments": payments}, journal="memory:")
            >>> result = await saga.run(service, check=True)
            ann pays 90 by trip-1:0
        """
        from .step_functions import StepFunction

        return StepFunction(self, function)

    @property
    def request(self) -> OperationRequest:
        """Inside a function decorated with `step`, the `OperationRequest` of the current call.

        Its `transaction_id` and `operation_id` are the same in every attempt, so you can combine
        them into an idempotency key for an external service.
        """
        from .step_functions import current_request

        return current_request()

    async def execute_operation(self, request: OperationRequest) -> OperationResult:
        """Execute an operation, by calling the function that is registered for its "type".

        The service calls this method, for example for each step of a saga that uses this store.
        """
        type = request.operation["type"]
        found = self._operations.get(type)
        if found is None:
            return self._unknown(f"operation '{type}'")
        return self._result_of(await found.run(request))

    async def compensate_operation(self, request: OperationRequest) -> OperationResult:
        """Undo an operation that a saga has executed, or may have executed.

        If the operation has a `compensation` dict, this calls the function that is registered for
        that dict's "type". If the operation has no `compensation` field, this calls the function
        that you have registered with `ParticipantOperation.compensation`.
        """
        request = copy(request)
        undoing, request._needs_result = request.operation.get("compensation"), False
        if undoing is None and "compensation" in request.operation:
            return OperationResult(self.store_name, "SUCCESS")
        if undoing is not None:
            found = self._operations.get(undoing.get("type"))
            if found is None:
                return self._unknown(f"operation {undoing.get('type')!r} to compensate with")
            request.operation = undoing
            return self._result_of(await found.run(request))
        type = request.operation["type"]
        found = self._operations.get(type)
        if found is None or found.undo is None:
            unknown = self._unknown(f"compensation for the operation '{type}'")
            # This version knows the operation, so another version is unlikely to have a
            # compensation.
            return unknown if found is None else OperationResult(**vars(unknown))
        return self._result_of(await found.undo(request))

    def _result_of(self, result: Any) -> OperationResult:
        # The other result types also have a status, which must not be ignored.
        if isinstance(result, (OperationResult, PrepareResult, CommitResult, AbortResult)):
            return cast(OperationResult, result)
        return OperationResult(self.store_name, "SUCCESS", result)

    def _unknown(self, what: str) -> OperationResult:
        known = ", ".join(repr(type) for type in sorted(self._operations)) or "none"
        message = f"participant '{self.store_name}' has no {what}; its operations are: {known}"
        return UnknownOperationResult(self.store_name, "FAILED", None, message, retryable=False)

    def __repr__(self) -> str:
        return f"Participant({self.store_name!r}, operations={sorted(self._operations)})"


def _awaitable(handler: Handler) -> Handler:
    """Make a handler async. A synchronous one runs in a thread."""
    if is_async(handler):
        return handler

    async def run(request: OperationRequest) -> Any:
        # Imported lazily, because declaring operations does not require asyncio.
        from .._runtime.bridge import in_step_thread

        return await in_step_thread(handler, request)

    return update_wrapper(run, handler)


def _checked_name(name: object, what: str) -> str:
    if not isinstance(name, str) or not 1 <= len(name) <= 128:
        raise ConfigError(f"{what} must be a str of 1 to 128 characters, got {name!r}")
    return name


def _check_handler(handler: object, what: str) -> None:
    if not callable(handler):
        raise ConfigError(f"{what} must be a sync or async function, got {handler!r}")


def _name_of(handler: Handler) -> str:
    return str(getattr(handler, "__qualname__", None) or repr(handler))


keep_module_name(__name__)
