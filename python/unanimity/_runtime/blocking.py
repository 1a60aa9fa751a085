"""Derives blocking wrapper classes from classes with async methods.

A derived method has the same name, arguments and docstring as the async method, and calls it on the
wrapped async object. Invariants: a blocking method raises instead of blocking a thread that is
running an event loop; objects returned by a method are wrapped too.
"""

from __future__ import annotations

import sys
from asyncio import get_running_loop
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from functools import partial, wraps
from importlib import import_module
from inspect import iscoroutinefunction as is_async
from inspect import signature
from types import TracebackType
from typing import (
    TYPE_CHECKING,
    Any,
    ClassVar,
    Concatenate,
    Generic,
    ParamSpec,
    Protocol,
    TypeVar,
    cast,
    overload,
)

from .._exceptions import InvalidUse, ServiceElsewhere, UnanimityError
from .affinity import LoopBound
from .loop_thread import LoopThread, is_loop_running_here, wait_for
from .with_statements import GuardedExit, statement_entering

if TYPE_CHECKING:
    from asyncio import AbstractEventLoop

_Parameters = ParamSpec("_Parameters")
_Answer = TypeVar("_Answer")
_Function = TypeVar("_Function", bound=Callable[..., Any])
_Wrapper = TypeVar("_Wrapper", bound="Blocking")
_Own = TypeVar("_Own", bound="BlockingContext")


class LoopSource(Protocol):
    """Provides the event loop on which the async methods run."""

    def loop(self) -> AbstractEventLoop:
        """Return the event loop, which runs in another thread."""

    def close_at_exit(self, part: Any) -> None:
        """Register an object whose `close()` should be called at exit."""


_DEFAULT_LOOP_THREAD = LoopThread("unanimity-sync")
# How these methods are described in messages.
_WITH = {"__aenter__": "a `with` block", "__aexit__": "leaving a `with` block"}


class ServiceLoop:
    """The application's own event loop, on which it uses a service."""

    def __init__(self, service: LoopBound) -> None:
        """Wrap the service, which may not have been started yet."""
        self._service = service

    def loop(self) -> AbstractEventLoop:
        """Return the service's loop, or the application's running loop if it has none yet."""
        known = self._service._loop
        if known is not None:
            self._service._check_process()
        loop = _loop_of_worker_thread() if known is None else known
        if loop is None:
            raise InvalidUse(
                "the service has no event loop yet; start it first with `await service.start()` "
                "or `async with service`, or use the service from unanimity.sync, which runs "
                "its own loop"
            )
        if not loop.is_running():
            raise ServiceElsewhere(
                f"the event loop {loop!r} of this service is not running; use the service from "
                "unanimity.sync, which runs its own loop",
                code="service.other_loop",
            )
        return loop

    def close_at_exit(self, part: Any) -> None:
        """Do nothing, because the application closes the service."""


def _loop_of_worker_thread() -> AbstractEventLoop | None:
    """Return the loop that owns this anyio worker thread, as used by FastAPI endpoints."""
    if "anyio" not in sys.modules:
        return None
    from_thread = import_module("anyio.from_thread")
    try:
        return cast("AbstractEventLoop", from_thread.run_sync(get_running_loop))
    except RuntimeError:
        return None


class Blocking:
    """A synchronous wrapper around an async object."""

    async_class: ClassVar[type]
    """The async class that this class wraps."""
    _derived: ClassVar[dict[type, type[Blocking]]] = {}

    def __init_subclass__(cls, async_class: type | None = None) -> None:
        if async_class is not None:
            cls.async_class = async_class
            Blocking._derived[async_class] = cls

    def __init__(self, *arguments: Any, **keywords: Any) -> None:
        """Create the async object, which opens nothing until first use."""
        self._attach(
            type(self).async_class(*_async_arguments(arguments), **_async_keywords(keywords)),
            _DEFAULT_LOOP_THREAD,
        )

    def _attach(self, async_object: Any, loop_source: LoopSource) -> None:
        self._async = async_object
        self._loop_source = loop_source
        self._is_used = False

    @classmethod
    def wrap(
        cls: type[_Wrapper], async_object: Any, loop_source: LoopSource = _DEFAULT_LOOP_THREAD
    ) -> _Wrapper:
        """Wrap an existing async object."""
        wrapper = cls.__new__(cls)
        wrapper._attach(async_object, loop_source)
        return wrapper

    def _wrapped(self, answer: Any) -> Any:
        if answer is self._async:
            return self
        for kind in type(answer).__mro__:
            if kind in Blocking._derived:
                return Blocking._derived[kind].wrap(answer, self._loop_source)
        return answer

    def _wrapped_store(self, store: Any) -> Any:
        """Wrap a store, which may be of any class."""
        wrapper, kind = self._wrapped(store), type(store)
        if wrapper is store and any(is_async(getattr(kind, name, None)) for name in dir(kind)):
            return Blocking.wrap(store, self._loop_source)
        return wrapper

    def _wait(
        self,
        name: str,
        arguments: tuple[Any, ...] = (),
        keywords: dict[str, Any] | None = None,
    ) -> Any:
        """Call an async method and wait for its result."""
        method = getattr(self._async, name)
        return self._wrapped(
            self._wait_for(
                name,
                partial(method, *_async_arguments(arguments), **_async_keywords(keywords or {})),
            )
        )

    def _wait_for(
        self,
        name: str,
        begin: Callable[[], Coroutine[Any, Any, _Answer]],
        undo: Callable[[], Coroutine[Any, Any, object]] | None = None,
    ) -> _Answer:
        if is_loop_running_here():
            kind = type(self._async)
            module = "unanimity.stores" if kind.__module__ == "unanimity.stores" else "unanimity"
            call = _WITH.get(name, f"{name}()")
            raise InvalidUse(
                f"{call} would block the event loop that is running in this thread; in async "
                f"code, use `await` with {module}.{kind.__name__}, which has the same methods"
            )
        loop = self._loop_source.loop()
        if name in ("close", "__aexit__") and loop.is_closed():
            # The exit sequence has closed the object before the application's own handler.
            return cast(_Answer, None)
        if not self._is_used:
            self._is_used = True
            # Stores are skipped, because their service closes them.
            if hasattr(self._async, "__aenter__") and hasattr(self._async, "close"):
                self._loop_source.close_at_exit(self._async)
        return wait_for(loop, begin(), undo)

    if not TYPE_CHECKING:

        def __getattr__(self, name: str) -> Any:
            """Forward an attribute that only the user's own class defines."""
            if name.startswith("_"):
                raise AttributeError(f"{type(self).__name__!r} object has no attribute {name!r}")
            value = getattr(self._async, name)
            if not is_async(value):
                return self._wrapped(value)
            return lambda *arguments, **keywords: self._wait(name, arguments, keywords)

    def __repr__(self) -> str:
        return f"unanimity.sync.{self._async!r}"


class BlockingContext(Blocking):
    """A context manager that wraps an async context manager."""

    # What has entered the async object, until its exit has begun.
    _entered_by: object = None

    def __enter__(self: _Own) -> _Own:
        return cast(_Own, self._enter())

    def _enter(self) -> Any:
        statement = statement_entering(self)

        async def enter() -> Any:
            answer = await self._async.__aenter__()
            self._entered_by = statement or True
            return answer

        undo = partial(self._leave, None, None, None)
        return self._wrapped(self._wait_for("__aenter__", enter, undo))

    async def _leave(self, *error: object) -> None:
        self._entered_by = None
        await self._async.__aexit__(*error)

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._exit(kind, error, trace)

    if not TYPE_CHECKING:
        __exit__ = GuardedExit(__exit__)

    def _exit(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        """Subclasses extend this. It is called again if an interrupt has prevented the exit."""
        leave = partial(self._leave, kind, error, trace)
        if kind is not None and is_loop_running_here():
            # The garbage collector can close an unfinished generator from any thread.
            loop, self._entered_by = self._loop_source.loop(), None
            loop.call_soon_threadsafe(lambda: loop.create_task(leave()))
            return
        try:
            self._wait_for("__aexit__", leave)
        except BaseException as interrupt:
            # A time limit of a worker raises an ordinary exception.
            if self._entered_by is not None and not isinstance(interrupt, UnanimityError):
                self._wait_for("__aexit__", partial(self._leave, type(interrupt), interrupt, None))
            raise


class Attribute(Generic[_Answer]):
    """A descriptor that forwards reads and writes to an attribute of the async object."""

    def __set_name__(self, owner: type, name: str) -> None:
        self._name = name

    def __get__(self, wrapper: Any, owner: type | None = None) -> _Answer:
        return cast(
            _Answer,
            self if wrapper is None else wrapper._wrapped(getattr(wrapper._async, self._name)),
        )

    def __set__(self, wrapper: Any, value: _Answer) -> None:
        setattr(wrapper._async, self._name, async_of(value))


def async_of(value: Any) -> Any:
    """Unwrap a blocking object. Any other value is returned unchanged."""
    if isinstance(value, Blocking):
        return value._async
    return _async_keywords(value) if type(value) is dict else value


def _async_arguments(values: tuple[Any, ...]) -> list[Any]:
    return [async_of(value) for value in values]


def _async_keywords(values: dict[str, Any]) -> dict[str, Any]:
    return {
        name: value._async if isinstance(value, Blocking) else value
        for name, value in values.items()
    }


def same_signature(model: _Function) -> Callable[[Any], _Function]:
    """Give a function that passes its arguments on to `model` the signature of `model`."""

    def decorate(function: Any) -> _Function:
        function.__signature__, function.__annotations__ = signature(model), model.__annotations__
        return cast(_Function, function)

    return decorate


def forwarded(declared: _Function) -> _Function:
    """Implement a constructor or a method whose types differ from those of the async one."""
    derived = derived_init(declared)(declared) if declared.__name__ == "__init__" else None
    return cast(_Function, derived or blocking(declared))


def derived_init(
    init: Callable[Concatenate[Any, _Parameters], None],
) -> Callable[[Callable[..., None]], Callable[Concatenate[Any, _Parameters], None]]:
    """Derive a constructor from the constructor of the async class."""

    @wraps(init)
    def make(self: Blocking, *arguments: Any, **keywords: Any) -> None:
        Blocking.__init__(self, *arguments, **keywords)

    # This is a decorator because type checkers only accept a constructor defined with `def`.
    made = cast("Callable[Concatenate[Any, _Parameters], None]", make)
    return lambda _: made


@overload
def blocking(
    method: Callable[Concatenate[Any, _Parameters], Coroutine[Any, Any, _Answer]],
) -> Callable[Concatenate[Any, _Parameters], _Answer]: ...
@overload
def blocking(
    method: Callable[Concatenate[Any, _Parameters], Coroutine[Any, Any, object]],
    wrapper: type[_Wrapper],
) -> Callable[Concatenate[Any, _Parameters], _Wrapper]: ...
def blocking(method: Callable[..., Any], wrapper: type | None = None) -> Callable[..., Any]:
    """Derive a method that calls an async method and waits for its result.

    `wrapper` is the blocking class for the result, if the result has async methods too.
    """

    @wraps(method)
    def wait(self: Blocking, *arguments: Any, **keywords: Any) -> Any:
        return self._wait(method.__name__, arguments, keywords)

    return wait


@overload
def plain(
    method: Callable[Concatenate[Any, _Parameters], _Answer],
) -> Callable[Concatenate[Any, _Parameters], _Answer]: ...
@overload
def plain(
    method: Callable[Concatenate[Any, _Parameters], object], wrapper: type[_Wrapper]
) -> Callable[Concatenate[Any, _Parameters], _Wrapper]: ...
def plain(method: Callable[..., Any], wrapper: type | None = None) -> Callable[..., Any]:
    """Derive a method that forwards to a synchronous one. See `blocking` for `wrapper`."""

    @wraps(method)
    def call(self: Blocking, *arguments: Any, **keywords: Any) -> Any:
        answer = getattr(self._async, method.__name__)(
            *_async_arguments(arguments), **_async_keywords(keywords)
        )
        return self._wrapped(answer)

    return call


def iterating(
    method: Callable[Concatenate[Any, _Parameters], AsyncIterator[_Answer]],
) -> Callable[Concatenate[Any, _Parameters], Iterator[_Answer]]:
    """Derive a method that returns a synchronous iterator from one that returns an async one."""

    @wraps(method)
    def iterate(self: Blocking, *arguments: Any, **keywords: Any) -> Iterator[Any]:
        # If the iterator is dropped, the event loop's async generator hook closes it.
        iterator = getattr(self._async, method.__name__)(*arguments, **keywords)

        async def following() -> Any:
            return await anext(iterator, _END)

        while (answer := self._wait_for(method.__name__, following)) is not _END:
            yield answer

    return cast("Callable[Concatenate[Any, _Parameters], Iterator[_Answer]]", iterate)


_END = object()
