"""The transactions of a workflow: steps whose commit decision is also their record.

There are two forms: a block that collects operations in the workflow function, and a separate
function that can also read, lock and enlist a connection. The compensation of either is a
transaction too. `transaction_attempts` runs them.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import replace
from functools import lru_cache, partial
from inspect import Signature
from types import TracebackType
from typing import TYPE_CHECKING, Any, Concatenate, Generic, ParamSpec, TypeVar, overload
from uuid import UUID

from ..._base.forks import cached_property
from ..._base.module_names import keep_module_name
from ..._base.workflow_names import INBOX_STORE
from ..._engine import Policy
from ..._exceptions import InvalidRequest, InvalidUse
from ..._stores import is_async
from ..._stores.names import name_in, offered_by
from ..._stores.operations import add_to
from ..._stores.sql.statements import is_statement
from ..._types import CoordinationRequest, CoordinationType
from ..._values.operation_id import OperationId
from ..._values.recording import WORKFLOWS
from ..._values.tags import untagged
from ..._values.type_hints.annotations import signature_of
from ..._values.type_hints.argument_binding import CallForm
from ..._values.type_hints.hints import ANY
from ..._values.untyped import as_earlier_releases, for_stores
from ..replay.recorded_values import Shape, is_same
from ..replay.run_state import Run, current_run, run_here
from ..replay.sync_thread import awaited, is_plain
from .decorators import (
    Decorated,
    StepOptions,
    check_compensation,
    check_unshadowed,
    checked_name,
    compensation_arguments,
    for_call,
    look_like,
    policy_of,
    register,
    scope_of,
)
from .step_binding import (
    BINDING_PATCH,
    as_function,
    bind_step,
    class_of,
    is_adapted,
    is_called_on_object,
)
from .transaction_operations import UNCOMPARED, operation_to_send, operation_to_start

if TYPE_CHECKING:
    from ..._coordination.transactions.block import Transaction
    from .decorators import WorkflowFunction

_Parameters = ParamSpec("_Parameters")
_Result = TypeVar("_Result")


class Collected:
    """The operations that are collected for one transaction, across several stores."""

    def __init__(self) -> None:
        """Start with no operations."""
        self._request = CoordinationRequest("", CoordinationType.TWO_PHASE_COMMIT, [], [])
        self._has_ended = False

    def on(self, store: Any) -> Any:
        """Return an object whose methods add operations of this store."""
        stores = current_run("durable.transaction()").stores
        return offered_by(stores, store, self._add)

    def add(self, store: Any, type: str, **fields: Any) -> str:
        """Add an operation of a store. Nothing changes until the block ends."""
        stores = current_run("durable.transaction()").stores
        name = name_in(stores, store)
        if is_statement(fields.get("statement")):
            # The store compiles it. In a replay test, its stand-in does.
            id: str = offered_by(stores, name, self._add).add(type, **fields)
            return id
        return self._add(name, type, fields)

    def _add(self, store: str, type: str, fields: dict[str, Any]) -> OperationId:
        if self._has_ended:
            raise InvalidUse(
                "the transaction has already finished; add operations inside its block"
            )
        return add_to(self._request, store, type, fields)

    def start_workflow(
        self, workflow: WorkflowFunction[..., Any], /, *args: Any, id: str, **kwargs: Any
    ) -> OperationId:
        """Start an independent run when the transaction commits."""
        return self._add(*operation_to_start(workflow, args, kwargs, id))

    def send(
        self, run_id: str, topic: str, value: Any = None, *, id: str | None = None
    ) -> OperationId:
        """Send a message to another run when the transaction commits."""
        run = current_run("durable.transaction()")
        message_id = str(UUID(int=run.unique_bits(128))) if id is None else id
        return self._add(*operation_to_send(run_id, topic, value, message_id))


class TransactionBlock(Collected):
    """Collects operations in an `async with` block of a workflow, and applies them atomically.

    As a decorator, it creates a step from a function whose first parameter is the transaction.
    """

    def __init__(self, options: StepOptions, name: str | None) -> None:
        """Start with no operations. Instances are created by `durable.transaction`."""
        super().__init__()
        self._options, self._name = options, name
        self.compensation = Collected()
        """The operations that compensate this transaction, atomically, if the workflow fails."""

    @overload
    def __call__(
        self, function: Callable[Concatenate[Any, _Parameters], Awaitable[_Result]]
    ) -> TransactionFunction[_Parameters, _Result]: ...
    @overload
    def __call__(
        self, function: Callable[Concatenate[Any, _Parameters], _Result]
    ) -> TransactionFunction[_Parameters, _Result]: ...
    def __call__(self, function: Any) -> Any:
        """Decorate a function as a transaction step."""
        return TransactionFunction(as_function(function, self._name), self._options, self._name)

    async def lock(self, *_: Any, **__: Any) -> None:
        """Raise `InvalidUse`, because a replay could not take the lock at the same moment."""
        raise InvalidUse(_NEEDS_FUNCTION.format("lock()"))

    async def enlist(self, *_: Any, **__: Any) -> None:
        """Raise `InvalidUse`, because a workflow function has no connections."""
        raise InvalidUse(_NEEDS_FUNCTION.format("enlist()"))

    async def __aenter__(self) -> TransactionBlock:
        return self._enter()

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        if self._end(kind):
            await self._begin()

    def __enter__(self) -> TransactionBlock:
        self._enter()
        if not is_plain():
            raise InvalidUse("an `async` workflow must use `async with durable.transaction()`")
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        if self._end(kind):
            awaited(self._begin)

    def _enter(self) -> TransactionBlock:
        current_run("durable.transaction()")
        if self._options.compensation is not None:
            raise InvalidUse(
                "compensation= applies only when @durable.transaction() decorates a function; in "
                "a `with` block, add the compensating operations to `tx.compensation`"
            )
        return self

    def _end(self, kind: type[BaseException] | None) -> bool:
        """Stop accepting operations. Returns whether there is anything to commit."""
        self._has_ended = self.compensation._has_ended = True
        return kind is None and bool(self._request.operations)

    def _begin(self) -> Any:
        operations = for_stores(self._request.operations, "the transaction")
        undoing = for_stores(self.compensation._request.operations, "the compensation")
        name, run = self._name or "transaction", current_run("durable.transaction()")
        block = _Block(name, self._options, undoing)
        return run.call(name, operations, block.declared, block)


_NEEDS_FUNCTION = (
    "{0} is not available in a transaction block; to read, lock or enlist, decorate a function "
    "with @durable.transaction() instead"
)


class _Block:
    """The call target for a block. Its operations are the arguments of the call."""

    def __init__(self, name: str, options: StepOptions, undoing: list[dict[str, Any]]) -> None:
        self.undoing = undoing or None
        self.declared = replace(options, compensation=add_all) if undoing else options
        self.policy = _policy_of_block(name, options.is_pivot, bool(undoing))

    def to_do(self, arguments: Any) -> Callable[[Any], Any]:
        return partial(add_all, arguments)

    def accepts(self, recorded: Any, called: Any) -> bool:
        # The limits of a workflow that the block starts may have changed since.
        if is_same(_without_options(recorded), _without_options(called)):
            return True
        # Earlier releases recorded sets as lists, and messages without their types.
        if untagged(recorded) is not recorded:
            return False
        return is_same(recorded, as_earlier_releases(WORKFLOWS.read(called, ANY, "operations")))

    def record_result(self, value: Any) -> Any:
        return None

    def result(self, recorded: Any) -> Any:
        return recorded


def _without_options(operations: Any) -> Any:
    def is_start(it: dict[str, Any]) -> bool:
        return (it.get("store"), it.get("type")) == (INBOX_STORE, "start")

    def compared(operation: dict[str, Any]) -> dict[str, Any]:
        if is_start(operation):
            return {**operation, UNCOMPARED: None, "options": None}
        # A compiled statement has a digest of the parameters that are not computed defaults.
        is_compiled = "statement" in operation and UNCOMPARED in operation
        return {**operation, "parameters": None} if is_compiled else operation

    if not isinstance(operations, list):
        return operations
    return [*map(compared, operations)]


async def add_all(operations: list[dict[str, Any]], tx: Transaction) -> None:
    """Add the recorded operations of a block to a transaction."""
    for operation in operations:
        tx.add(**{name: it for name, it in operation.items() if name != "operation_id"})


@lru_cache(256)
def _policy_of_block(name: str, is_pivot: bool, is_compensable: bool) -> Policy:
    return Policy(name, "", "transaction", is_pivot=is_pivot, is_compensable=is_compensable)


class TransactionFunction(Decorated, Generic[_Parameters, _Result]):
    """A function that a workflow calls as a step, and whose changes commit together with its
    result.

    Its first parameter is the transaction. It is called again if the transaction is aborted, for
    example by a conflict, so it must read its inputs again each time.
    """

    def __init__(
        self,
        function: Callable[Concatenate[Any, _Parameters], Any],
        options: StepOptions,
        name: str | None,
    ) -> None:
        """Wrap the function. Instances are created by `@durable.transaction()`."""
        self.function = function
        self.declared = options
        self.name = checked_name(function, name)
        self.shape = Shape(function, skips_first=True, is_step=True)
        self.module, self.class_name = scope_of(function), class_of(function)
        if options.compensation is not None:
            check_compensation(options.compensation, function, skips_first=True)
            register(self)
        look_like(self, function)

    def __call__(
        self, *args: _Parameters.args, **kwargs: _Parameters.kwargs
    ) -> Coroutine[Any, Any, _Result]:
        """Call the function as a step of a workflow."""
        run = run_here()
        if run is None:
            raise InvalidUse(
                f"{self.name}() can be called only inside a workflow; elsewhere, use "
                f"service.retry(id, lambda tx: {self.name}.function(tx, ...))"
            )
        if self.class_name and is_called_on_object(self, args) and run.patched(BINDING_PATCH):
            return bind_step(self, args[0])(*args[1:], **kwargs)  # type: ignore[no-any-return]
        arguments = self.shape.bind(args, kwargs, self.name)
        return self.call_with(run, arguments, self.shape.form(args, kwargs))

    def call_with(
        self, run: Run, arguments: dict[str, Any], form: CallForm | None
    ) -> Coroutine[Any, Any, _Result]:
        """Call the function with arguments that are already serialized."""
        # Unlike a local function that is defined again, another partial or object has other state.
        if self.declared.compensation is not None and is_adapted(self.function):
            check_unshadowed(self)
        return run.later(self.name, arguments, self.declared, for_call(self, run, arguments, form))

    @property
    def __signature__(self) -> Signature:
        """The signature for callers, who do not pass the transaction."""
        found = signature_of(self.function)
        parameters, index = list(found.parameters.values()), int(self.class_name is not None)
        return found.replace(parameters=parameters[:index] + parameters[index + 1 :])

    def __get__(
        self, instance: object, owner: type | None = None
    ) -> TransactionFunction[..., _Result]:
        """Bind a method to its object."""
        return bind_step(self, instance)  # type: ignore[no-any-return]

    @cached_property
    def policy(self) -> Policy:
        """The declaration, for the state machine."""
        return policy_of(self)

    def to_do(self, arguments: dict[str, Any]) -> Callable[[Any], Any]:
        """Bind the recorded arguments, and return a function that takes the transaction."""
        try:
            return taking_transaction(self.function, *self.shape.arguments(arguments))
        except InvalidRequest as problem:
            raise InvalidUse(f"the arguments of {self.name}() cannot be read: {problem}") from None

    def to_undo(self, arguments: dict[str, Any], result: Any) -> Callable[[Any], Any]:
        """Like `to_do`, for the compensation."""
        compensation = self.declared.compensation
        assert compensation is not None, "only a transaction with a compensation is compensated"
        shape = Shape(compensation, skips_first=True)
        given = compensation_arguments(shape, self.shape, arguments, result)
        return taking_transaction(compensation, [], given)

    def record_result(self, value: Any) -> Any:
        """Serialize the function's result."""
        return self.shape.record_result(value, self.name)

    def __repr__(self) -> str:
        return f"<transaction {self.name}>"


def taking_transaction(
    function: Callable[..., Any], args: list[Any], kwargs: dict[str, Any]
) -> Callable[[Any], Any]:
    """Bind all arguments except the first, which is the transaction."""

    async def call(tx: Any) -> Any:
        return await function(tx, *args, **kwargs)

    return call if is_async(function) else lambda tx: function(tx, *args, **kwargs)


keep_module_name(__name__)
