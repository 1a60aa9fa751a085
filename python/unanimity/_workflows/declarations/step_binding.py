"""Makes steps and workflows of methods, callable objects and partials.

The object of a method is not recorded: a replay supplies it again. An aborted run is compensated
without a replay, so a call that may be needed then records a *location*: the name under which the
workflow function reaches the object, such as "payments" or "self.payments".
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from copy import copy
from dataclasses import replace
from functools import partial
from inspect import getattr_static, isfunction, unwrap
from types import MethodType
from typing import TYPE_CHECKING, Any, TypeVar

from ..._exceptions import InvalidUse
from ..._stores import is_async
from ..._values.type_hints.annotations import signature_of
from ..._values.type_hints.declarations import free_variables

if TYPE_CHECKING:
    from .decorators import WorkflowFunction

_Wrapper = TypeVar("_Wrapper")

BINDING_PATCH = "unanimity.binds methods"
"""Without it, a run records an explicit `self` as an argument, as earlier releases did."""


def class_of(function: Callable[..., Any]) -> str | None:
    """Return the name of the class whose method this is, or None for another callable."""
    scopes = function.__qualname__.split(".") if isfunction(function) else []
    if len(scopes) < 2 or scopes[-2] == "<locals>":
        return None
    return scopes[-2] if list(signature_of(function).parameters)[:1] == ["self"] else None


def bind(wrapper: _Wrapper, instance: object) -> _Wrapper:
    """Return a copy of a step or a workflow that calls its function on an object."""
    bound: Any = copy(wrapper)
    bound.function = bound.__wrapped__ = MethodType(bound.function, instance)
    bound.shape, bound.class_name, bound.unbound = bound.shape.of_method, None, wrapper
    return bound  # type: ignore[no-any-return]


def bind_step(step: Any, instance: object) -> Any:
    """Like `bind`, and also bind a compensation that is a method."""
    if instance is None or step.class_name is None:
        return step
    bound, compensation = bind(step, instance), step.declared.compensation
    bound.policy = step.policy
    if compensation is not None and "self" in signature_of(compensation).parameters:
        bound.declared = replace(step.declared, compensation=MethodType(compensation, instance))
    return bound


def is_called_on_object(step: Any, args: tuple[Any, ...]) -> bool:
    """Whether a decorator or an overriding method passes `self` to a step that is not bound."""
    instance = args[0] if args else None
    return instance is not None and getattr_static(instance, step.__name__, None) is not step


def _locations(workflow: WorkflowFunction[..., Any]) -> Iterator[tuple[str, object]]:
    """Yield each location with its object, from the innermost scope outward."""
    function = workflow.function
    if isinstance(function, MethodType):
        owner = function.__self__
        yield "self", owner
        slots = [name for kind in type(owner).__mro__ for name in getattr(kind, "__slots__", ())]
        for name in [*getattr(owner, "__dict__", ()), *slots]:
            yield f"self.{name}", getattr(owner, name, None)
    plain = unwrap(function)
    yield from free_variables(plain).items()
    yield from list(plain.__globals__.items())


def location_of(step: Any, workflow: WorkflowFunction[..., Any]) -> str:
    """Return the name under which a workflow reaches the object of a bound step."""
    for name, found in _locations(workflow):
        if found is step.function.__self__:
            return name
    raise InvalidUse(
        f"{step.name}() is a pivot or has a compensation, so its object must be found after a "
        "restart; keep the object in a global variable of the workflow's module, or in an "
        "attribute of the workflow's own object"
    )


def object_at(location: str, workflow: WorkflowFunction[..., Any]) -> object:
    """Return the object for a result of `location_of`, or None."""
    return next((found for name, found in _locations(workflow) if name == location), None)


def as_function(given: Any, name: str | None) -> Any:
    """Return a function that calls `given`, or `given` itself if it has a name or is not callable.

    The state of the object, and the arguments of a partial, are not recorded.
    """
    if not callable(given) or hasattr(given, "__name__"):
        return given
    inner, bound = given, set()
    while isinstance(inner, partial):
        bound |= set(inner.keywords)
        inner = inner.func
    named = inner if hasattr(inner, "__name__") else type(inner)

    async def awaits(*args: Any, **kwargs: Any) -> Any:
        return await given(*args, **kwargs)

    def calls(*args: Any, **kwargs: Any) -> Any:
        return given(*args, **kwargs)

    function: Any = awaits if is_async(inner) else calls
    function.__name__ = name if isinstance(name, str) else named.__name__
    # Like local functions, several objects can be defined under one name.
    function.__qualname__ = f"{named.__name__}.<locals>.{function.__name__}"
    if name is None and hasattr(inner, "shape") and hasattr(inner, "function"):
        # It would replace the step that it calls, so let the registry reject it.
        function.__qualname__ = f"partial({named.__name__})"
    function.__module__, function.__doc__ = named.__module__, named.__doc__
    function._is_adapted = True
    signature = signature_of(given)
    free = [it for it in signature.parameters.values() if it.name not in bound]
    function.__signature__, function.__wrapped__ = signature.replace(parameters=free), given
    function.__annotations__ = {
        it.name: it.annotation for it in free if it.annotation is not it.empty
    }
    return function


def is_adapted(function: Any) -> bool:
    """Whether `as_function` has made this function."""
    return getattr(function, "_is_adapted", False) is True
