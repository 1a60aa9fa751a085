"""The objects that `@durable.step` and `@durable.workflow` create.

Invariant: every process finds a function by its name, even after a restart, so a name identifies
exactly one function.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from contextlib import suppress
from copy import copy
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta
from enum import Enum
from functools import WRAPPER_ASSIGNMENTS, partial, update_wrapper
from importlib.machinery import PathFinder
from importlib.util import find_spec
from inspect import isasyncgenfunction, isgeneratorfunction
from itertools import accumulate
from numbers import Real
from pathlib import Path
from typing import (
    TYPE_CHECKING,
    Any,
    Concatenate,
    Generic,
    ParamSpec,
    TypeAlias,
    TypeVar,
    cast,
    overload,
)

from ..._base.arguments import brief
from ..._base.forks import cached_property
from ..._base.module_names import keep_module_name
from ..._base.workflow_names import store_name
from ..._engine import LABELS_KEY, OPTIONS_KEY, Policy
from ..._exceptions import ConfigError, InvalidRequest, InvalidUse
from ..._runtime.attempt import calling_attempt
from ..._runtime.bridge import in_step_thread
from ..._stores import is_async
from ..._values import module_of
from ..._values.masking.frame_secrets import HasOwnAttributes
from ..._values.type_hints.annotations import signature_of
from ..._values.type_hints.argument_binding import CallForm
from ..replay.asyncio_patches import number_gathers
from ..replay.code_fingerprints import fingerprint
from ..replay.context_variables import IS_DYNAMIC_TOOL, unrecorded
from ..replay.recorded_values import Shape
from ..replay.run_state import Run, run_here
from ..replay.thread_guard import check_thread, watch_threads
from . import retry_policy
from .queues import Queue, check_queue_use, digest_of_key
from .retry_policy import Backoff
from .run_options import NO_OPTIONS, RunOptions, check_step_queue, checked_labels
from .step_binding import BINDING_PATCH, bind, bind_step, class_of, is_called_on_object, location_of
from .transaction_operations import checked_id

if TYPE_CHECKING:
    from .transactions import TransactionFunction

_Parameters = ParamSpec("_Parameters")
_Rest = ParamSpec("_Rest")
_Result = TypeVar("_Result")
_Target = TypeVar("_Target", bound="Decorated")

UNNAMED_MODULES = ("", "__main__", "__mp_main__")
"""Recorded for a notebook, and by the first release."""
_NAME_MAX = 64
_RETRIES_MAX = 2**31


class CallKind(Enum):
    """The kinds of calls that a workflow can make."""

    STEP = "step"
    TRANSACTION = "transaction"
    CHILD = "child"


@dataclass(frozen=True)
class StepOptions:
    """How a step is run, retried and compensated."""

    compensation: Callable[..., Any] | None = None
    is_pivot: bool = False
    is_read_only: bool = False
    max_retries: int | None = None
    """None: three, not counting attempts that fail because of an outage."""
    timeout_seconds: float | None = None
    permanent: tuple[type[BaseException], ...] = ()
    in_doubt: tuple[type[BaseException], ...] = field(default=(), kw_only=True)
    kind: CallKind = field(default=CallKind.STEP, kw_only=True)
    backoff: Backoff | None = field(default=None, kw_only=True)
    """None: the default back-off, and the engine's shorter one during an outage."""
    queue: Queue | None = field(default=None, kw_only=True)
    key: str | None = field(default=None, kw_only=True)
    author: str | None = field(default=None, kw_only=True)
    """For the package's own steps: "handle" or "draft"."""

    @property
    def is_transaction(self) -> bool:
        """Whether the call is atomic, so that a failure leaves nothing to compensate."""
        return self.kind is CallKind.TRANSACTION


Registered: TypeAlias = "StepFunction[Any, Any] | TransactionFunction[Any, Any]"
# Keyed by name and then by module, because two modules may have steps with the same name.
_STEPS: dict[str, dict[str, Registered]] = {}


def known_step(name: str, scope: str, workflow: str) -> Registered | None:
    """Find the step that the recorded scope defines or imports. `workflow` is the run's module."""
    found = _STEPS.get(name, {})
    if scope in found:
        return found[scope]
    module, _, class_name = scope.partition(":")
    if module in UNNAMED_MODULES or _is_same_file(module, workflow):
        scope, module = workflow + scope.removeprefix(module), workflow
    owner = _module(module)
    names = getattr(getattr(owner, class_name, None) if class_name else owner, "__dict__", {})
    imported = [it for it in found.values() if any(it is value for value in names.values())]
    is_kept = len(imported) == 1 and names.get(imported[0].__name__) is imported[0]
    return found.get(scope, imported[0] if is_kept else None)


def may_be_unimported(scope: str) -> bool:
    """Whether a scope's module may exist, although this process has not imported it."""
    names = accumulate(scope.partition(":")[0].split("."), "{}.{}".format)
    missing = next((it for it in names if _module(it) is None), None)
    try:
        return missing is not None and find_spec(missing) is not None
    except ImportError:
        return False


def _module(name: str) -> object:
    return sys.modules.get("__main__" if name == module_of("__main__") else name)


def _is_same_file(recorded: str, module: str) -> bool:
    """A file has different module names under `python app/shop.py` and `import app.shop`."""
    if (file := getattr(_module(module), "__file__", None)) is None:
        return False
    path, parts = Path(file).resolve(), tuple(recorded.split("."))
    other = getattr(_module(recorded), "__file__", None)
    if other is None and len(parts) == 1 and (spec := PathFinder.find_spec(recorded)):
        other = spec.origin
    if other is not None:
        return Path(other).resolve() == path
    return path.with_suffix("").parts[-len(parts) :] == parts


def may_have_compensation(name: str, scope: str, workflow: str) -> bool:
    """For a record that does not say so. A step that may have moved makes an abort wait for it."""
    step = known_step(name, scope, workflow)
    candidates = _STEPS.get(name, {}).values() if step is None else [step]
    return any(it.declared.compensation is not None for it in candidates)


def policy_of(step: Registered, location: str | None = None) -> Policy:
    """Describe a step or a transaction function for the state machine."""
    options, limit = step.declared, step.declared.max_retries
    backoff, compensation = options.backoff or retry_policy.DEFAULT_BACKOFF, options.compensation
    return Policy(
        step.name,
        step.module if location is None else f"{step.module}@{location}",
        options.kind.value,
        is_read_only=options.is_read_only,
        is_pivot=options.is_pivot,
        is_compensable=compensation is not None,
        max_retries=None if limit is None else min(limit, _RETRIES_MAX),
        delays=(backoff.first_seconds, backoff.factor, backoff.max_seconds),
        has_own_delays=options.backoff is not None,
        author=options.author or (None if step.module else "user"),
        code=fingerprint(step.function),
        compensation_code=fingerprint(compensation or step.function),
        queue=None if options.queue is None else options.queue._json(),
    )


def for_call(
    step: Registered, run: Run, arguments: dict[str, Any], form: CallForm | None = None
) -> Registered:
    """Return a step that has the key and the form of this call, and the location of its object."""
    options, policy = step.declared, step.policy
    if step.unbound is not None and (options.is_pivot or options.compensation is not None):
        policy = policy_of(step.unbound, location_of(step, run.workflow))
    if options.queue is not None:
        key = options.key and digest_of_key(step.name, options.key, arguments)
        check_step_queue(step.name, options.queue, key, run.options)
        policy = policy.with_key(key) if key else policy
    if policy is not step.policy:
        step = copy(step)
        step.policy = policy
    return step if form is None else _with_form(step, form)


def _with_form(target: _Target, form: CallForm) -> _Target:
    target = copy(target)
    target.shape = target.shape.with_form(form)
    return target


def scope_of(function: Callable[..., Any]) -> str:
    """Return the module, or the class, in which the name of a step must be unique."""
    module, class_name = module_of(function.__module__), class_of(function)
    return module if class_name is None else f"{module}:{class_name}"


def register(step: Registered) -> None:
    """Register a step, so that it can be found by name without running its workflow."""
    function = step.function
    known = _STEPS.setdefault(step.name, {})
    before = known.get(step.module)
    # A notebook may define the same function again.
    names = {function.__qualname__} | ({before.function.__qualname__} if before else set())
    # Local functions can be redefined. A shadowed one is rejected when it is called.
    if len(names) > 1 and not any("<locals>" in name for name in names):
        assert before is not None
        raise ConfigError(
            f"{step.module} has two steps named '{step.name}': {before.function.__qualname__}() "
            f"and {function.__qualname__}(); rename one of them with @durable.step(name=...)"
        )
    known[step.module] = step


def check_unshadowed(step: Registered) -> None:
    """Reject a step whose name refers to another function, which a restart would call."""
    found = _STEPS[step.name][step.module]
    own, other = (getattr(one.function, "__code__", None) for one in (step, found))
    is_same = own is not None and own == other and not getattr(step.function, "__closure__", None)
    if found is not (step.original or step) and not is_same:
        raise ConfigError(
            f"{step.module} has several steps named '{step.name}'; give each a unique name by "
            "passing name=... to its decorator"
        )


class Decorated(HasOwnAttributes):
    """A step, a transaction function or a workflow, as the target of a call."""

    _own_attributes = frozenset(
        (
            *("class_name", "declared", "is_async", "module", "name", "policy", "shape"),
            *("__code__", "__wrapped__", "_is_called_plainly", *WRAPPER_ASSIGNMENTS),
        )
    )

    __name__: str
    shape: Shape
    undoing = None
    unbound: Any = None
    """For a method that is bound to its object: the definition in the class."""
    original: Any = None
    """For a step with the options of one call: the step that its decorator has created."""

    def accepts(self, recorded: Any, called: Any) -> bool:
        """Whether recorded arguments match those of a call by the current code."""
        return self.shape.accepts(recorded, called)

    def result(self, recorded: Any) -> Any:
        """Rebuild a recorded result for the workflow that made the call. It takes the record."""
        return self.shape.result(recorded, stable_sets=True, is_private=True)


class StepFunction(Decorated, Generic[_Parameters, _Result]):
    """A function that a workflow calls as a step.

    Inside a workflow, its result is recorded. Elsewhere nothing is recorded. A call always returns
    a coroutine, even if the function is synchronous; `function` is the undecorated function.

    Examples:
        >>> from unanimity import durable
        >>> @durable.step
        ... async def double(number: int) -> int:
        ...     return 2 * number
        >>> await double(4)
        8
    """

    def __init__(
        self,
        function: Callable[_Parameters, Awaitable[_Result]] | Callable[_Parameters, _Result],
        options: StepOptions,
        name: str | None,
    ) -> None:
        """Register the function under its name."""
        self.function = function
        self.declared = options
        self.name = checked_name(function, name)
        self.module, self.class_name = scope_of(function), class_of(function)
        self.shape = Shape(function, is_step=True)
        check_queue_use(self.name, self.shape.names - {"self"}, options.queue, options.key)
        if options.key is not None and options.queue is None:
            raise ConfigError(f"the key of {self.name}() has no effect without a queue; add queue=")
        self.is_async = is_async(function)
        self._is_called_plainly = False
        register(self)
        look_like(self, function)
        if not self.is_async:
            watch_threads()

    @cached_property
    def policy(self) -> Policy:
        """The declaration, for the state machine."""
        return policy_of(self)

    def options(
        self,
        *,
        timeout_seconds: float | timedelta | None = None,
        max_retries: int | None = None,
        backoff: Backoff | None = None,
    ) -> StepFunction[_Parameters, _Result]:
        """Return the same step with other limits. None keeps the value of the decorator.

        They are not recorded, so a replay may compute others. The compensation ignores them.
        """
        step_options(max_retries, (), backoff)
        given: dict[str, Any] = {
            "timeout_seconds": checked_timeout(timeout_seconds),
            "max_retries": max_retries,
            "backoff": backoff,
        }
        changes = {name: value for name, value in given.items() if value is not None}
        configured = copy(self)
        configured.original = self.original or self
        configured.declared = replace(self.declared, **changes)
        if self.unbound is not None:
            configured.unbound = self.unbound.options(**changes)
        configured.policy = policy_of(configured.unbound or configured)
        return configured

    def call_plainly(self) -> None:
        """Make calls outside a workflow go directly to the function, without a coroutine."""
        self._is_called_plainly = True
        if not self.is_async:
            del self.__dict__["__code__"]

    def __call__(
        self, /, *args: _Parameters.args, **kwargs: _Parameters.kwargs
    ) -> Coroutine[Any, Any, _Result]:
        """Call the function, as a step if the caller is a workflow."""
        run = run_here()
        if run is None:
            if sys.is_finalizing():
                # The interpreter is closing the coroutines of runs that were never evicted.
                return _never()
            self._check_unrecorded()
            if self._is_called_plainly and not self.is_async:
                with unrecorded():
                    return self.function(*args, **kwargs)  # type: ignore[return-value]
            attempt = None if self.is_async else calling_attempt()
            unstarted, key = {} if attempt is None else attempt.unstarted_steps(), object()
            call: Any = self._run_unrecorded(args, kwargs, partial(unstarted.pop, key, None))
            if attempt is not None:
                unstarted[key] = call
            # Python shows this name in its warning about a coroutine that was never awaited.
            advice = "" if self.is_async else f" (await it, or call {self.__name__}.function())"
            call.__name__, call.__qualname__ = self.__name__, f"{self.__name__}{advice}"
            return call  # type: ignore[no-any-return]
        if self.class_name and is_called_on_object(self, args) and run.patched(BINDING_PATCH):
            return bind_step(self, args[0])(*args[1:], **kwargs)  # type: ignore[no-any-return]
        unplanned: list[str] = []
        arguments = self.shape.bind(args, kwargs, self.name, None, unplanned)
        run.planned = None if unplanned else arguments
        is_registered = _STEPS[self.name][self.module] is self
        if is_registered and self.declared.queue is None and not self.shape.has_forms:
            # Nothing depends on the call, so it needs no copy of the step.
            return run.later(self.name, arguments, self.declared, self)
        return self.call_with(run, arguments, self.shape.form(args, kwargs))

    def call_with(
        self, run: Run, arguments: dict[str, Any], form: CallForm | None
    ) -> Coroutine[Any, Any, _Result]:
        """Call the step with arguments that are already serialized."""
        if _STEPS[self.name][self.module] is not self and self.unbound is None:
            check_unshadowed(self)
        return run.later(self.name, arguments, self.declared, for_call(self, run, arguments, form))

    def _check_unrecorded(self) -> None:
        check_thread(self.name)
        options = self.declared
        if (options.compensation or options.is_pivot or options.queue) and IS_DYNAMIC_TOOL.get():
            raise InvalidUse(
                f"{self.name}() is a pivot or has a compensation or a queue, which has no effect "
                "in a dynamic toolset; pass it to the agent with tools=[...], or in a "
                "FunctionToolset"
            )

    async def _run_unrecorded(
        self, args: tuple[Any, ...], kwargs: dict[str, Any], on_start: Callable[[], object]
    ) -> _Result:
        on_start()
        with unrecorded():
            return await self.run(*args, **kwargs)

    @overload
    def __get__(self, instance: None, owner: type) -> StepFunction[_Parameters, _Result]: ...
    @overload
    def __get__(
        self: StepFunction[Concatenate[Any, _Rest], _Result], instance: object, owner: type
    ) -> StepFunction[_Rest, _Result]: ...
    def __get__(self, instance: object, owner: type | None = None) -> Any:
        """Bind a method to its object."""
        return bind_step(self, instance)

    async def run(self, /, *args: Any, **kwargs: Any) -> _Result:
        """Call the underlying function. A synchronous function runs in a thread."""
        if self.is_async:
            return await self.function(*args, **kwargs)  # type: ignore[misc, no-any-return]
        return cast(_Result, await in_step_thread(partial(self.function, *args, **kwargs)))

    async def undo(self, arguments: dict[str, Any], result: Any) -> None:
        """Call the compensation with recorded arguments."""
        compensation = self.declared.compensation
        assert compensation is not None, "only a step with a compensation is compensated"
        given = compensation_arguments(Shape(compensation), self.shape, arguments, result)
        if is_async(compensation):
            await compensation(**given)
        else:
            await in_step_thread(partial(compensation, **given))

    def __repr__(self) -> str:
        return f"<step {self.name}>"


class WorkflowFunction(Decorated, Generic[_Parameters, _Result]):
    """A function that either completes or is compensated, even across crashes."""

    def __init__(
        self,
        function: Callable[_Parameters, Awaitable[_Result]],
        name: str | None,
        run_options: RunOptions = NO_OPTIONS,
    ):
        """Wrap the function. Instances are created by `@durable.workflow`."""
        self.function = function
        self.is_async = is_async(function)
        self._has_own_name, name = name is not None, checked_name(function, name)
        self.module = module_of(function.__module__)
        self.class_name = class_of(function)
        self.shape = Shape(function)
        self.labels: dict[str, str] = {}
        self.run_id: str | None = None
        self.has_options = False
        run_options.check(name, self.shape.names - {"self"})
        self.run_options = NO_OPTIONS if run_options == NO_OPTIONS else run_options
        look_like(self, function)
        self._set_name(name)
        watch_threads()
        number_gathers()

    def _set_name(self, name: str) -> None:
        self.name, self.store_name = name, store_name(name)
        self.policy = Policy(name, self.module, CallKind.CHILD.value)

    @overload
    def __get__(self, instance: None, owner: type) -> WorkflowFunction[_Parameters, _Result]: ...
    @overload
    def __get__(
        self: WorkflowFunction[Concatenate[Any, _Rest], _Result], instance: object, owner: type
    ) -> WorkflowFunction[_Rest, _Result]: ...
    def __get__(self, instance: object, owner: type | None = None) -> Any:
        """Bind a method to its object, whose `durable_name` or class qualifies the name."""
        if instance is None or self.class_name is None:
            return self
        bound = bind(self, instance)
        default = None if self._has_own_name else type(instance).__name__
        if (prefix := getattr(instance, "durable_name", default)) is not None:
            bound._set_name(checked_name(self.function, f"{prefix}.{self.name}"))
        return bound

    def options(
        self,
        *,
        labels: Mapping[str, str] | None = None,
        priority: int | None = None,
        start_at: datetime | None = None,
        id: str | None = None,
        timeout_seconds: float | timedelta | None = None,
    ) -> WorkflowFunction[_Parameters, _Result]:
        """Return the same workflow with options for the runs that are started from it.

        `labels` are names and values by which `list_workflows` finds a run. Among the queued runs
        of one key, the highest `priority` goes first. A run does not begin before `start_at`. `id`
        is the id of the run, also for a child. `timeout_seconds` replaces that of the decorator.
        """
        configured = copy(self)
        configured.has_options = True
        if labels is not None:
            configured.labels = checked_labels({**self.labels, **checked_labels(labels)})
        configured.run_options = self.run_options.with_start(priority, start_at)
        if timeout_seconds is not None:
            configured.run_options = replace(
                configured.run_options, timeout_seconds=timeout_seconds, is_timeout_chosen=True
            )
            configured.run_options.timeout(self.name, InvalidRequest)
        if id is not None:
            configured.run_id = checked_id(id)
            configured.policy = self.policy.with_id(id)
        return configured

    def bind_start(
        self, args: tuple[Any, ...], kwargs: dict[str, Any], id: str | None
    ) -> tuple[str | None, dict[str, Any]]:
        """Return the run id and the recorded arguments for a start with the keyword `id`."""
        if id is not None and self.shape.lacks("id", len(args)):
            if self.run_id is None:
                raise InvalidRequest(
                    f"id={id!r} is ambiguous, because {self.name}() has a parameter with that "
                    f"name; pass the parameter by position, or start {self.name}.options(id=...), "
                    "which names the run and leaves id= to the parameter"
                )
            id, kwargs = None, {**kwargs, "id": id}
        run_id = self.run_id if id is None else checked_id(id)
        return run_id, self.shape.bind(args, kwargs, self.name)

    def metadata(self, arguments: dict[str, Any]) -> dict[str, Any]:
        """Return the labels and options for the request of a run with these arguments."""
        metadata: dict[str, Any] = {LABELS_KEY: self.labels} if self.labels else {}
        if (options := self.run_options.recorded(self.name, arguments)) is not None:
            metadata[OPTIONS_KEY] = options
        return metadata

    def as_child(self, run: Run, arguments: dict[str, Any]) -> WorkflowFunction[..., _Result]:
        """Return the workflow as a child of this run. Raises `InvalidUse` if it cannot be one."""
        if self.run_id is not None and (id := run.child_id(self.run_id)) != self.run_id:
            return self.options(id=id).as_child(run, arguments)
        if run.options is None and self.run_options is NO_OPTIONS:
            return self
        child = copy(self)
        child.run_options = self.run_options.for_child(self.name, arguments, run.options)
        return child

    def __call__(
        self, /, *args: _Parameters.args, **kwargs: _Parameters.kwargs
    ) -> Coroutine[Any, Any, _Result]:
        """Run the workflow as a child of the calling workflow, and return its result."""
        run = run_here()
        if run is not None:
            arguments = self.shape.bind(args, kwargs, self.name)
            return self.call_with(run, arguments, self.shape.form(args, kwargs))
        # A direct call would not survive a restart.
        raise InvalidUse(
            f"{self.name}() is a workflow and cannot be called directly; use await "
            f"service.start_workflow({self.name}, ..., id=...), or {self.name}.function(...) in "
            "a test"
        )

    def call_with(
        self, run: Run, arguments: dict[str, Any], form: CallForm | None
    ) -> Coroutine[Any, Any, _Result]:
        """Run the workflow as a child, with arguments that are already serialized."""
        child = self.as_child(run, arguments)
        child = child if form is None else _with_form(child, form)
        return run.later(self.name, arguments, _CHILD, child)

    def __repr__(self) -> str:
        return f"<workflow {self.name}>"


_CHILD = StepOptions(kind=CallKind.CHILD)


async def _never() -> Any:
    while True:
        await asyncio.sleep(0)


async def _coroutine_function(*args: Any, **kwargs: Any) -> None:
    """Provide a coroutine code object for `look_like`."""


def look_like(wrapper: Any, function: Callable[..., Any]) -> None:
    """Make the wrapper appear to frameworks as an `async` function with this name and signature."""
    update_wrapper(wrapper, function)
    # Python 3.14 evaluates annotations on access, and they may name a class that is defined later.
    with suppress(NameError):
        wrapper.__annotations__ = getattr(function, "__annotations__", {})
    # `inspect.iscoroutinefunction` reads these; `inspect.signature` follows `__wrapped__`.
    wrapper.__code__ = _coroutine_function.__code__
    wrapper.__defaults__ = wrapper.__kwdefaults__ = None


def compensation_arguments(
    compensation: Shape, step: Shape, arguments: dict[str, Any], result: Any
) -> dict[str, Any]:
    """Return the step's recorded arguments and result, as far as the compensation accepts them."""
    try:
        given = step.for_compensation(arguments, compensation)
        if "result" in compensation.open_names:
            given["result"] = None if result is None else step.result(result)
    except InvalidRequest as problem:
        # Retrying does not help; a process with other code may be able to read the record.
        raise InvalidUse(
            f"the recorded arguments of the step cannot be read: {problem}"
        ) from problem
    return given


def checked_name(function: Any, name: str | None) -> str:
    if not callable(function) or not hasattr(function, "__name__"):
        advice = f"; pass a name as name={function!r}" if isinstance(function, str) else ""
        raise ConfigError(f"a step or a workflow must be a function, got {function!r}{advice}")
    chosen = function.__name__ if name is None else name
    if not isinstance(chosen, str) or not 1 <= len(chosen) <= _NAME_MAX:
        raise ConfigError(
            f"name must be a string of 1 to {_NAME_MAX} characters, got {brief(chosen)}"
        )
    return chosen


def check_compensation(
    function: Callable[..., Any], step: Callable[..., Any], *, skips_first: bool = False
) -> None:
    """Reject a compensation with required parameters that the step cannot supply.

    With `skips_first`, the first parameter of both functions is a transaction.
    """
    if isgeneratorfunction(function) or isasyncgenfunction(function):
        raise ConfigError(
            f"the compensation {getattr(function, '__name__', function)}() is a generator, so a "
            "call would not run it; remove its `yield`"
        )
    known = {*list(signature_of(step).parameters)[skips_first:], "result"}
    skipped = skips_first and 1 + (class_of(function) is not None)
    for name, parameter in list(signature_of(function).parameters.items())[skipped:]:
        is_free = parameter.kind in (parameter.VAR_KEYWORD, parameter.VAR_POSITIONAL)
        if name not in known and not is_free and parameter.default is parameter.empty:
            raise ConfigError(
                f"the compensation {getattr(function, '__name__', function)}() needs '{name}', "
                "which is not a parameter of the step; it can take only the step's parameters "
                "and `result`"
            )


def step_options(
    max_retries: int | None,
    permanent: Any,
    backoff: Backoff | None,
    in_doubt: Any = (),
    **others: Any,
) -> StepOptions:
    """Validate the options of a step."""
    if max_retries is not None and (type(max_retries) is not int or max_retries < 0):
        raise ConfigError(f"max_retries must be a non-negative integer, got {max_retries!r}")
    if backoff is not None and not isinstance(backoff, Backoff):
        raise ConfigError(f"backoff must be a durable.Backoff, got {backoff!r}")
    return StepOptions(
        max_retries=max_retries,
        permanent=_error_classes(permanent, "permanent"),
        in_doubt=_error_classes(in_doubt, "in_doubt"),
        backoff=backoff,
        **others,
    )


def checked_timeout(given: object) -> float | None:
    """Validate the timeout of a step, and return it in seconds."""
    seconds = given.total_seconds() if isinstance(given, timedelta) else given
    if seconds is None:
        return None
    if isinstance(seconds, bool) or not isinstance(seconds, Real) or not float(seconds) > 0:
        raise ConfigError(
            f"timeout_seconds must be a positive number or timedelta, or None, got {brief(given)}"
        )
    return cast(float, seconds)


def _error_classes(given: Any, option: str) -> tuple[type[BaseException], ...]:
    kinds = given if isinstance(given, tuple) else (given,)
    if not all(isinstance(kind, type) and issubclass(kind, BaseException) for kind in kinds):
        raise ConfigError(f"{option} must be a tuple of exception classes, got {given!r}")
    return kinds


keep_module_name(__name__)
