"""The arguments, results, messages and errors of workflows, as the journal records them.

A replay has only the record. To make the first execution the same, every value is recorded and
rebuilt before the function sees it. The conversion itself is in `unanimity._values`.
"""

from __future__ import annotations

from collections.abc import Callable
from copy import copy
from functools import partial
from inspect import Parameter
from types import MethodType, UnionType
from typing import Annotated, Any, get_origin

from ..._base.forks import cached_property
from ..._engine import REMOTE_ARGUMENTS, run_plan
from ..._exceptions import InvalidRequest
from ..._values import errors
from ..._values.compare import is_same
from ..._values.errors import record_of_error
from ..._values.kinds.sets import has_unstable_sets
from ..._values.limits import BYTES_MAX, check_limits
from ..._values.plans import Plan, plan_of
from ..._values.recording import WORKFLOWS, recording, with_stable_sets
from ..._values.tags import SCALARS, untagged
from ..._values.type_hints.annotations import signature_of
from ..._values.type_hints.argument_binding import Binder, CallForm, accepts_call, unmarked
from ..._values.type_hints.declarations import computed_defaults, may_alter_arguments
from ..._values.type_hints.hints import ANY, Hint, hint_of, hints_of
from ..._values.untyped import as_earlier_releases
from ..errors import TIMED_OUT_TYPE, StepFailed, WorkflowTimedOut
from .time_parameter import check_not_an_option

__all__ = [
    "REMOTE_TIME",
    "Shape",
    "error_from_record",
    "is_same",
    "plain",
    "record_of_error",
    "unchecked_message",
]


# The largest result that any journal can store.
_RESULT_BYTES_MAX = 100 << 20
_DEFAULTS_PATCH = "unanimity.default objects"
REMOTE_TIME = "*time"
"""The key of the scheduled time among the arguments of a remote start."""


def plain(value: Any, what: str) -> Any:
    """Return the record of a value that has no annotation. A record is returned unchanged."""
    return WORKFLOWS.record(value, ANY, what, "value")


def error_from_record(record: dict[str, Any], *, stable_sets: bool = False) -> BaseException:
    """Rebuild an error. If its class is not loaded, it is also a `StepFailed`."""
    if record.get("type") == TIMED_OUT_TYPE and "state" not in record:
        # The engine has written this record, without the attributes of its class.
        return WorkflowTimedOut(record["text"])
    return errors.error_from_record(record, StepFailed, stable_sets=stable_sets)


def unchecked_message(record: Any, kind: Any) -> Any:
    """Read a message as earlier releases did, which checked only its outermost class.

    Returns NotImplemented for a message that they skipped.
    """
    try:
        value = WORKFLOWS.read(record, hint_of(kind), "value", stable_sets=True)
        wanted = get_origin(kind) or kind
        is_class = isinstance(wanted, type) and wanted not in (Any, UnionType, Annotated)
        return NotImplemented if is_class and not isinstance(value, wanted) else value
    except (InvalidRequest, TypeError):
        return NotImplemented


class Shape:
    """The parameters and the result of a function, with their annotations."""

    def __init__(
        self, function: Callable[..., Any], *, skips_first: int = 0, is_step: bool = False
    ) -> None:
        """Read the signature now, and the annotations when they are needed.

        The workflow that calls a step supplies the form of the call, so that is not recorded.
        """
        self._function, self._skipped, self._is_step = function, skips_first, is_step
        found = signature_of(function)
        if skips_first:
            found = found.replace(parameters=list(found.parameters.values())[skips_first:])
        self._signature = found
        self._is_wrapped = may_alter_arguments(function)
        binder = self._binder = Binder(found, is_partial=is_step and self._is_wrapped)
        self._named, self._simple = binder.named, binder.simple
        self._form: CallForm | None = None

    @cached_property
    def _computed(self) -> frozenset[str]:
        defaults = self._binder.defaults
        return computed_defaults(self._function).intersection(defaults) if defaults else frozenset()

    @cached_property
    def has_forms(self) -> bool:
        """Whether it makes a difference how a call passes its arguments."""
        return self._is_wrapped or bool(self._computed)

    def form(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> CallForm | None:
        """Return how a call passes its arguments, or None if that makes no difference."""
        return self._binder.form(args, kwargs) if self.has_forms else None

    def with_form(self, form: CallForm) -> Shape:
        """Return the shape for one call."""
        shape = copy(self)
        shape._hints, shape._form = self._hints, form
        shape._writing, shape._reading = self._writing, self._reading
        return shape

    def _record(self, name: str, value: Any) -> Any:
        return WORKFLOWS.record(value, self._hints[name], name, name)

    @cached_property
    def _hints(self) -> dict[str, Hint]:
        hints = hints_of(self._function)
        return {name: hints.get(name, ANY) for name in (*self._signature.parameters, "return")}

    @cached_property
    def _writing(self) -> dict[str, Plan]:
        return {name: plan_of(hint, "write") for name, hint in self._hints.items()}

    @cached_property
    def _reading(self) -> dict[str, Plan]:
        return {name: plan_of(hint, "read") for name, hint in self._hints.items()}

    @cached_property
    def of_method(self) -> Shape:
        """The shape of the same function once it is bound to an object."""
        return Shape(self._function, skips_first=self._skipped + 1, is_step=self._is_step)

    @property
    def names(self) -> frozenset[str]:
        """The names of its parameters."""
        return frozenset(self._signature.parameters)

    @property
    def open_names(self) -> frozenset[str]:
        """The names of the parameters that no `partial` has bound by keyword."""
        names, function = self.names, self._function
        while isinstance(function, (partial, MethodType)):
            if isinstance(function, partial):
                names, function = names.difference(function.keywords), function.func
            else:
                function = function.__func__
        return names

    def lacks(self, name: str, positional: int) -> bool:
        """Whether the function has this parameter, and the positional arguments do not reach it."""
        parameter = self._signature.parameters.get(name)
        if parameter is None or parameter.kind is not Parameter.POSITIONAL_OR_KEYWORD:
            return parameter is not None and parameter.kind is Parameter.KEYWORD_ONLY
        return list(self._signature.parameters).index(name) >= positional

    @property
    def required(self) -> list[str]:
        """The names of the parameters that every call must supply, in order."""
        free = (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD)
        parameters = self._signature.parameters.values()
        return [it.name for it in parameters if it.default is it.empty and it.kind not in free]

    def bind(
        self,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        name: str,
        shared: dict[int, dict[str, Any]] | None = None,
        unplanned: list[str] | None = None,
    ) -> dict[str, Any]:
        """Record the arguments of a call of `name`, including the defaults that can be recorded.

        `shared` has the ids of objects that several calls pass, and keeps their records.
        `unplanned` receives the names of the arguments that need more than their plan.
        """
        named = self._named(args, kwargs)
        record, hints = WORKFLOWS.record, self._hints
        unrecorded: tuple[str, ...] = ()
        for key, value in named.items():
            if self._simple and not shared:
                named[key] = run_plan(value, self._writing[key], BYTES_MAX)
                if named[key] is not NotImplemented:
                    continue
            if unplanned is not None:
                unplanned.append(key)
            what = f"the argument {key} of {name}()"
            kind = None if self._simple else self._signature.parameters[key].kind
            if kind is Parameter.VAR_POSITIONAL or kind is Parameter.VAR_KEYWORD:
                with recording(what, key):
                    check_limits(value)
            if kind is Parameter.VAR_POSITIONAL:
                items = enumerate(value)
                named[key] = [record(it, hints[key], what, f"{key}[{n}]") for n, it in items]
            elif kind is Parameter.VAR_KEYWORD:
                named[key] = {n: record(it, hints[key], what, n) for n, it in value.items()}
            elif shared and (known := shared.get(id(value))) is not None:
                if key not in known:
                    known[key] = record(value, hints[key], what, key)
                named[key] = known[key]
            else:
                try:
                    named[key] = record(value, hints[key], what, key)
                except InvalidRequest:
                    # The function gets its default again, unless `*args` has to follow it.
                    is_default = value is self._binder.defaults.get(key, Parameter.empty)
                    if not is_default or len(args) > len(self._binder.form(args, {}).positional):
                        raise
                    unrecorded += (key,)
        for key in unrecorded:
            del named[key]
        if self._is_wrapped and not self._is_step:
            self._binder.mark_passed(named, self._binder.form(args, kwargs), self._record)
        return named

    def arguments(
        self,
        recorded: dict[str, Any],
        patched: Callable[[str], bool] | None = None,
        *,
        is_private: bool = False,
    ) -> tuple[list[Any], dict[str, Any]]:
        """Rebuild recorded arguments for a call. New parameters get their defaults.

        A run passes `patched` for the arguments of its own function, whose sets are sorted. With
        `is_private`, the record is not used again, so the arguments may contain its lists.
        """
        if tuple(recorded) == self._simple and not self.has_forms:
            args, is_run = [], patched is not None
            for name, record in recorded.items():
                value = run_plan(record, self._reading[name], is_private=is_private)
                if value is NotImplemented:
                    value = WORKFLOWS.read(record, self._hints[name], name, stable_sets=is_run)
                args.append(value)
            return args, {}
        if not self._is_wrapped or REMOTE_ARGUMENTS[0] in recorded:
            return self._rebuilt(recorded, patched)
        omitted, form = self._binder.defaulted(recorded, self._record), self._form
        if form is not None:
            omitted = {name for name in omitted if not form.has(name)}
        if patched is not None:
            omitted = {n for n in omitted if not has_unstable_sets(self._binder.defaults[n])}
        passed = {name: it for name, it in recorded.items() if name not in omitted}
        args, kwargs = self._rebuilt(passed, patched)
        if form is not None:
            parameters = list(self._signature.parameters.values())
            while len(form.positional) < len(args) <= len(parameters):
                last = parameters[len(args) - 1]
                if last.kind is not Parameter.POSITIONAL_OR_KEYWORD:
                    break
                kwargs[last.name] = args.pop()
        if accepts_call(self._function, [None] * self._skipped + args, kwargs):
            return args, kwargs
        return self._rebuilt(recorded, patched)

    def _gets_default(self, name: str, value: Any, patched: Callable[[str], bool] | None) -> bool:
        """Whether the function receives its default, such as a sentinel, instead of this copy."""
        if self._form is not None and name in self._form.overridden:
            return False
        if not self._binder.is_copy_of_default(name, value):
            return False
        if patched is None or type(value) in SCALARS:
            return True
        # A run of an earlier release has received the copy.
        return not has_unstable_sets(self._binder.defaults[name]) and patched(_DEFAULTS_PATCH)

    def _rebuilt(
        self, recorded: dict[str, Any], patched: Callable[[str], bool] | None = None
    ) -> tuple[list[Any], dict[str, Any]]:
        hints, is_remote = self._hints, REMOTE_ARGUMENTS[0] in recorded
        if self._is_wrapped:
            recorded = unmarked(recorded)

        def read(record: Any, name: str) -> Any:
            value = WORKFLOWS.read(record, hints[name], name, stable_sets=patched is not None)
            if is_remote:
                return value if patched is None else with_stable_sets(value, patched)
            # A literal stays a copy: if the function changed it, the next record would differ.
            if name in self._computed and self._gets_default(name, value, patched):
                return self._binder.defaults[name]
            return value

        args: list[Any] = []
        if is_remote:
            recorded = self._named_remotely(recorded)
        kwargs: dict[str, Any] = {}
        for place, (name, parameter) in enumerate(self._signature.parameters.items()):
            if name not in recorded:
                if parameter.kind is Parameter.POSITIONAL_ONLY and name in self._binder.defaults:
                    args.append(parameter.default)
                continue
            value = recorded[name]
            if parameter.kind is Parameter.VAR_POSITIONAL:
                args.extend(read(item, name) for item in value)
            elif parameter.kind is Parameter.VAR_KEYWORD:
                kwargs.update({key: read(item, name) for key, item in value.items()})
            elif parameter.kind is Parameter.KEYWORD_ONLY or len(args) < place:
                kwargs[name] = read(value, name)
            else:
                args.append(read(value, name))
        return args, kwargs

    def _remote_call(self, recorded: dict[str, Any]) -> tuple[list[Any], dict[str, Any]]:
        args, kwargs = (recorded[key] for key in REMOTE_ARGUMENTS)
        has_time = REMOTE_TIME in recorded and self._signature.parameters
        return ([recorded[REMOTE_TIME], *args] if has_time else args), kwargs

    def loosely_named(self, recorded: dict[str, Any]) -> dict[str, Any]:
        """Name the records of a start's arguments, even if some are missing or unknown."""
        if REMOTE_ARGUMENTS[0] not in recorded:
            return recorded
        args, kwargs = self._remote_call(recorded)
        return {**dict(zip(self._signature.parameters, args, strict=False)), **kwargs}

    def position_of(self, name: str) -> int | None:
        """Return the position at which a call can pass a parameter, if there is one."""
        parameters = self._signature.parameters.values()
        names = [it.name for it in parameters if it.kind < it.VAR_POSITIONAL]
        return names.index(name) if name in names else None

    def positional_names(self, recorded: dict[str, Any]) -> list[str]:
        """Return the parameters that receive the positional arguments of a remote start."""
        count = len(self._remote_call(recorded)[0]) if REMOTE_ARGUMENTS[0] in recorded else 0
        parameters = self._signature.parameters.values()
        return [it.name for it in parameters if it.kind < it.VAR_POSITIONAL][:count]

    def _named_remotely(self, recorded: dict[str, Any]) -> dict[str, Any]:
        """Assign the arguments of a remote start to the parameters."""
        args, kwargs = self._remote_call(recorded)
        if REMOTE_TIME in recorded:
            check_not_an_option(self._signature, self._function.__name__)
        try:
            return dict(self._signature.bind(*args, **kwargs).arguments)
        except TypeError as problem:
            raise InvalidRequest(
                f"the arguments of the remote start do not fit the workflow: {problem}"
            ) from None

    def by_name(self, recorded: dict[str, Any]) -> dict[str, Any]:
        """Rebuild recorded arguments, each under the name of its parameter."""
        args, kwargs = self._rebuilt(recorded)
        return dict(self._binder.bind(*args, **kwargs).arguments)

    def for_compensation(self, recorded: dict[str, Any], compensation: Shape) -> dict[str, Any]:
        """Rebuild the arguments for which a compensation has parameters."""
        defaults, wanted = self._binder.defaults, compensation.open_names
        given = {name: defaults[name] for name in compensation.required if name in defaults}
        given |= {name: it for name, it in self.by_name(recorded).items() if name in wanted}
        if compensation._is_wrapped:
            omitted = self._binder.defaulted(recorded, self._record)
            for name in omitted & compensation._binder.defaulted(recorded, compensation._record):
                given.pop(name, None)
        return given

    def without_types(self, recorded: dict[str, Any]) -> Any:
        """Return what earlier releases recorded for the same call, or NotImplemented."""
        args, kwargs = self._rebuilt(recorded)
        return as_earlier_releases(self._named(tuple(args), kwargs))

    def accepts(self, recorded: Any, called: Any) -> bool:
        """Whether a recorded call is the same as a call by the current code.

        A field or a parameter that is newer than the record has its default in both. A computed
        default that the call has not passed keeps its recorded value.
        """
        try:
            called = unmarked(called)
            if self._form is not None:
                kept = self._computed.intersection(recorded, called)
                called |= {name: recorded[name] for name in kept if not self._form.has(name)}
            # A record without tags may come from an earlier release.
            untyped = self.without_types(called) if untagged(recorded) is recorded else None
            if isinstance(untyped, dict) and is_same(recorded, untyped):
                return True
            args, kwargs = self._rebuilt(recorded)
            again = unmarked(self.bind(tuple(args), kwargs, ""))
            if isinstance(untyped, dict):
                return is_same(self.without_types(again), untyped)
            return is_same(again, called)
        except Exception:
            return False

    def record_result(self, value: Any, name: str) -> Any:
        """Record what the function `name` has returned."""
        record = run_plan(value, self._writing["return"], _RESULT_BYTES_MAX)
        if record is not NotImplemented:
            return record
        hint = self._hints["return"]
        return WORKFLOWS.record(value, hint, f"the result of {name}()", "result", _RESULT_BYTES_MAX)

    def result(self, recorded: Any, *, stable_sets: bool = False, is_private: bool = False) -> Any:
        """Rebuild a recorded result. For `is_private`, see `arguments`."""
        value = run_plan(recorded, self._reading["return"], is_private=is_private)
        if value is not NotImplemented:
            return value
        return WORKFLOWS.read(recorded, self._hints["return"], "result", stable_sets=stable_sets)
