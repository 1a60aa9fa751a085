"""Makes a function of a callable object or a `functools.partial`, so that it can be a step."""

from __future__ import annotations

from functools import partial
from typing import Any

from .._stores import is_async
from .._values.annotations import signature_of

__all__ = ["as_function", "is_adapted"]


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
