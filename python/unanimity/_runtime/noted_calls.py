"""Async methods that can react to being called, even if the call is never awaited.

The body of an async function does not run until it is awaited, so it cannot report a missing
`await` itself.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import update_wrapper
from types import MethodType
from typing import Any, TypeVar, cast

_Method = TypeVar("_Method", bound=Callable[..., Any])
# `inspect` uses these attributes to recognize function-like objects, such as Cython functions.
_FUNCTION_ATTRIBUTES = ("__code__", "__defaults__", "__kwdefaults__")


class _NotedMethod:
    """Wraps an async method, and is still a coroutine function according to `inspect`."""

    def __init__(self, method: Callable[..., Any], note: Callable[..., None]) -> None:
        self._method, self._note = method, note
        update_wrapper(cast("Callable[..., Any]", self), method)
        for name in _FUNCTION_ATTRIBUTES:
            setattr(self, name, getattr(method, name))

    def __get__(self, owner: Any, kind: type | None = None) -> Any:
        return self if owner is None else MethodType(self, owner)

    def __call__(self, owner: Any, *arguments: Any, **keywords: Any) -> Any:
        call = self._method(owner, *arguments, **keywords)
        try:
            self._note(owner, call, *arguments, **keywords)
        except BaseException:
            call.close()
            raise
        return call


def noted_by(note: Callable[..., None]) -> Callable[[_Method], _Method]:
    """Decorate an async method so that each call invokes `note(self, coroutine, *arguments)`."""

    def decorate(method: _Method) -> _Method:
        return cast(_Method, _NotedMethod(method, note))

    return decorate
