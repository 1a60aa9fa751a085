"""Turns generators into context managers that never modify the exception passing through them.

Since Python 3.11, the `contextlib` decorators assign to the exception's `__traceback__`. A frozen
dataclass rejects the assignment, so the caller would get a `FrozenInstanceError` instead of the
original error.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AbstractAsyncContextManager
from functools import wraps
from types import TracebackType
from typing import Any, Generic, ParamSpec, TypeVar, cast

_Arguments = ParamSpec("_Arguments")
_Value = TypeVar("_Value")
_Function = TypeVar("_Function", bound=Callable[..., Any])


def contextmanager(
    function: Callable[_Arguments, Iterator[_Value]],
) -> Callable[_Arguments, _Context[_Value]]:
    """Like `contextlib.contextmanager`."""

    @wraps(function)
    def create(*args: _Arguments.args, **kwargs: _Arguments.kwargs) -> _Context[_Value]:
        return _Context(lambda: function(*args, **kwargs))

    return create


def asynccontextmanager(
    function: Callable[_Arguments, AsyncIterator[_Value]],
) -> Callable[_Arguments, AbstractAsyncContextManager[_Value]]:
    """Like `contextlib.asynccontextmanager`, except that the result is not a decorator."""

    @wraps(function)
    def create(*args: _Arguments.args, **kwargs: _Arguments.kwargs) -> _AsyncContext[_Value]:
        return _AsyncContext(function(*args, **kwargs))

    return create


def _has_passed_through(raised: BaseException, error: BaseException | None) -> bool:
    """Whether a generator re-raised `error`. Python wraps a StopIteration in a RuntimeError."""
    is_stop = isinstance(error, (StopIteration, StopAsyncIteration))
    is_wrapped = is_stop and isinstance(raised, RuntimeError) and raised.__cause__ is error
    return raised is error or is_wrapped


def _outcome(
    raised: BaseException,
    stop: type[Exception],
    error: BaseException | None,
    trace: TracebackType | None,
) -> bool | None:
    """Return whether a generator that raised `raised` handled `error`, or None if it failed."""
    if isinstance(raised, stop):
        return error is not None and raised is not error
    if error is None or not _has_passed_through(raised, error):
        return None
    BaseException.with_traceback(error, trace)
    return False


class _Context(Generic[_Value]):
    def __init__(self, start: Callable[[], Any]) -> None:
        self._start = start
        self._generator = start()

    def __call__(self, function: _Function) -> _Function:
        @wraps(function)
        def call(*args: Any, **kwargs: Any) -> Any:
            with _Context(self._start):
                return function(*args, **kwargs)

        return cast(_Function, call)

    def __enter__(self) -> _Value:
        try:
            value: _Value = next(self._generator)
        except StopIteration:
            raise RuntimeError(f"{self._generator!r} did not yield") from None
        return value

    def __exit__(
        self, _: object, error: BaseException | None, trace: TracebackType | None
    ) -> bool | None:
        try:
            if error is None:
                next(self._generator)
            else:
                self._generator.throw(error)
        except BaseException as raised:
            if (is_handled := _outcome(raised, StopIteration, error, trace)) is None:
                raise
            return is_handled
        raise RuntimeError(f"{self._generator!r} yielded twice")


class _AsyncContext(Generic[_Value]):
    def __init__(self, generator: Any) -> None:
        self._generator = generator

    async def __aenter__(self) -> _Value:
        try:
            value: _Value = await anext(self._generator)
        except StopAsyncIteration:
            raise RuntimeError(f"{self._generator!r} did not yield") from None
        return value

    async def __aexit__(
        self, _: object, error: BaseException | None, trace: TracebackType | None
    ) -> bool | None:
        try:
            if error is None:
                await anext(self._generator)
            else:
                await self._generator.athrow(error)
        except BaseException as raised:
            if (is_handled := _outcome(raised, StopAsyncIteration, error, trace)) is None:
                raise
            return is_handled
        raise RuntimeError(f"{self._generator!r} yielded twice")
