"""Saga steps defined as functions with ordinary parameters.

Invariant: the arguments, including the current default values, are recorded as the operation's
fields, so that a step that is retried after a code change receives the same arguments. Only a
default that cannot be recorded is left out.
"""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable, Mapping
from contextvars import ContextVar
from dataclasses import dataclass
from difflib import get_close_matches
from functools import partial, update_wrapper
from typing import TYPE_CHECKING, Any, Generic, ParamSpec, TypeVar

from .._exceptions import ConfigError, InvalidRequest, InvalidUse
from .._values.calls import read_arguments, record_argument, record_step_result
from .._values.type_hints.annotations import signature_of
from .._values.type_hints.argument_binding import Binder, accepts_call, unmarked
from .._values.type_hints.declarations import computed_defaults, may_alter_arguments
from . import AbortResult, CommitResult, OperationRequest, OperationResult, PrepareResult, is_async
from .answers import states_failure
from .operations import COMMON_FIELDS

if TYPE_CHECKING:
    from .participant import Participant

_Parameters = ParamSpec("_Parameters")
_Result = TypeVar("_Result")
_Undo = TypeVar("_Undo", bound=Callable[..., Any])

_CURRENT_REQUEST: ContextVar[OperationRequest] = ContextVar("unanimity_step")

# Operation fields that are reserved, and cannot be used as parameter names.
_RESERVED_FIELDS = frozenset(
    {"compensation", "depends_on", "max_retries", "operation_id", "pivot", "store", "type"}
    | {"timeout_seconds"}
)
# The attribute of a registered handler that holds the signature of its step function.
_SIGNATURE = "_step_signature"
# The attribute that holds the parameters for which an operation must have fields.
_REQUIRED = "_step_required"
_NAMED = (inspect.Parameter.POSITIONAL_OR_KEYWORD, inspect.Parameter.KEYWORD_ONLY)


@dataclass(frozen=True)
class StepCall:
    """A step function with bound arguments, which a saga will call.

    Examples:
        >>> payments = Participant("payments")
        >>> @payments.step
        ... def charge(guest: str, amount: int) -> None: ...
        >>> charge.bind("ann", amount=90).arguments
        {'guest': 'ann', 'amount': 90}
    """

    participant: Participant
    type: str
    arguments: dict[str, Any]


class StepFunction(Generic[_Parameters, _Result]):
    """A function that is registered as a participant's operation.

    Examples:
        >>> payments = Participant("payments")
        >>> @payments.step
        ... def charge(guest: str, amount: int) -> str:
        ...     return f"{guest} paid {amount}"
        >>> charge("ann", 90)
        'ann paid 90'
        >>> saga = Saga("order-1")
        >>> step = saga.pivot(charge.bind("ann", amount=90))
    """

    __name__: str

    def __init__(self, participant: Participant, function: Callable[_Parameters, _Result]) -> None:
        """Register the function under its name. Use `Participant.step` to create an instance."""
        self.participant = participant
        self.function = function
        self._parameters = _checked_parameters(function)
        self._is_wrapped = may_alter_arguments(function)
        self._binder = Binder(self._parameters, is_partial=self._is_wrapped)
        self.type: str = function.__name__
        self._registered = participant.operation(self.type)(
            _handler(function, self._parameters, self)
        )
        update_wrapper(self, function)

    def __call__(self, *args: _Parameters.args, **kwargs: _Parameters.kwargs) -> _Result:
        """Call the underlying function directly, for example in a test."""
        return self.function(*args, **kwargs)

    def bind(self, *args: _Parameters.args, **kwargs: _Parameters.kwargs) -> StepCall:
        """Bind the arguments, and return the call to pass to `Saga.step` or `Saga.pivot`."""
        records = {}
        for name, value in self._binder.named(args, kwargs).items():
            try:
                records[name] = self._record(name, value)
            except InvalidRequest:
                if value is not self._binder.defaults.get(name, inspect.Parameter.empty):
                    raise
        if self._is_wrapped:
            self._binder.mark_passed(records, self._binder.form(args, kwargs), self._record)
        return StepCall(self.participant, self.type, records)

    def _record(self, name: str, value: Any) -> Any:
        return record_argument(self.function, name, value)

    def compensation(self, function: _Undo) -> _Undo:
        """A decorator that registers the function that undoes the step.

        The function must be idempotent. It receives those of the step's arguments that it has
        parameters for. A parameter named `result` receives the step's return value, or None if it
        is unknown whether the step took effect.
        """
        parameters = _checked_parameters(function)
        unknown = set(parameters.parameters) - set(self._parameters.parameters) - {"result"}
        if unknown:
            raise ConfigError(
                f"the compensation {function.__name__}() of the step '{self.type}' has the "
                f"parameter '{min(unknown)}', which the step does not have"
            )
        self._registered.compensation(_handler(function, parameters, self))
        return function

    def __repr__(self) -> str:
        return f"<step '{self.type}' of {self.participant!r}>"


def parameters_of(handler: object) -> list[str] | None:
    """Return the parameters of a registered step function, or None for any other handler."""
    signature = getattr(handler, _SIGNATURE, None)
    return None if signature is None else list(signature.parameters)


def mistake_in_arguments(handler: object, operation: Mapping[str, Any]) -> str | None:
    """Return why a step function would reject the fields of an operation, or None.

    `handler` is the function that the participant has registered. If it is not a step function, it
    accepts any fields.
    """
    signature = getattr(handler, _SIGNATURE, None)
    if signature is None:
        return None
    parameters = signature.parameters
    shown = f"{handler.__name__}({', '.join(parameters)})"  # type: ignore[attr-defined]
    for name in operation:
        if name not in parameters and name not in COMMON_FIELDS:
            meant = get_close_matches(name, parameters, 1)
            advice = f"; did you mean '{meant[0]}'?" if meant else ""
            return f"has the field '{name}', which {shown} does not accept{advice}"
    for name in getattr(handler, _REQUIRED):
        if name not in operation and name != "result":
            return f"is missing '{name}', which {shown} requires"
    return None


def _checked_parameters(function: Callable[..., Any]) -> inspect.Signature:
    if not callable(function) or not hasattr(function, "__name__"):
        raise ConfigError(f"a step must be a sync or async function, got {function!r}")
    signature = signature_of(function)
    for name, parameter in signature.parameters.items():
        if parameter.kind not in _NAMED:
            raise ConfigError(
                f"the step {function.__name__}() cannot take {parameter}, because arguments are "
                "recorded by name; declare a named parameter for each argument"
            )
        if name in _RESERVED_FIELDS:
            raise ConfigError(
                f"the step {function.__name__}() has a parameter '{name}', which is a reserved "
                "operation field; rename the parameter"
            )
    return signature


def _handler(
    function: Callable[..., Any], signature: inspect.Signature, step: StepFunction[..., Any]
) -> Callable[[OperationRequest], Any]:
    """Wrap the function of a step, or its compensation, in a handler that takes a request."""
    names, binder = tuple(signature.parameters), Binder(signature)
    is_wrapped, step_defaults = may_alter_arguments(function), step._binder.defaults
    required = [name for name in names if name not in binder.defaults]
    inherited = {name: step_defaults[name] for name in required if name in step_defaults}
    required = [] if is_wrapped else [name for name in required if name not in inherited]
    computed = computed_defaults(step.function).intersection(names, step_defaults)

    def arguments(request: OperationRequest) -> dict[str, Any]:
        given = {name: request.operation[name] for name in names if name in request.operation}
        if "result" in names and "result" not in given:
            given["result"] = request.context.get(request.operation_id)
        values = inherited | read_arguments(function, unmarked(given))
        for name in computed.intersection(given):
            if step._binder.is_copy_of_default(name, values[name]):
                values[name] = step_defaults[name]
        if not is_wrapped:
            return values
        omitted = binder.defaulted(given, partial(record_argument, function))
        omitted &= step._binder.defaulted(given, step._record)
        passed = {name: it for name, it in values.items() if name not in omitted}
        return passed if accepts_call(function, (), passed) else values

    def recorded(request: OperationRequest, result: Any) -> Any:
        if isinstance(result, (OperationResult, PrepareResult, CommitResult, AbortResult)):
            return result
        try:
            return record_step_result(function, result)
        except Exception:
            if request._needs_result or states_failure(result):
                raise
            return None

    async def awaited(request: OperationRequest, begin: Callable[[], Awaitable[Any]]) -> Any:
        token = _CURRENT_REQUEST.set(request)
        try:
            return recorded(request, await begin())
        finally:
            _CURRENT_REQUEST.reset(token)

    if is_async(function):

        async def run_async(request: OperationRequest) -> Any:
            return await awaited(request, lambda: function(**arguments(request)))

        return _with_signature(update_wrapper(run_async, function), signature, required)

    def run(request: OperationRequest) -> Any:
        # No reset is needed: this runs in a copy of the caller's context.
        _CURRENT_REQUEST.set(request)
        result = function(**arguments(request))
        # A synchronous wrapper of an async function returns a coroutine, which the caller awaits.
        if inspect.isawaitable(result):
            return awaited(request, lambda: result)
        return recorded(request, result)

    return _with_signature(update_wrapper(run, function), signature, required)


def _with_signature(handler: _Undo, signature: inspect.Signature, required: list[str]) -> _Undo:
    setattr(handler, _SIGNATURE, signature)
    setattr(handler, _REQUIRED, required)
    return handler


def current_request() -> OperationRequest:
    """Return the request of the running step. Raises InvalidUse outside a step."""
    request = _CURRENT_REQUEST.get(None)
    if request is None:
        raise InvalidUse("no step is running; the request is only available inside a step function")
    return request
