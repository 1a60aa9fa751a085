"""Every change that the package makes to asyncio, threading, thread pools and anyio.

They have no hooks for what we need, so their functions are wrapped. The architecture page lists
each patch. Invariants: a function is wrapped once, and only when a feature needs it; a wrapper
changes nothing else, and works above or below the wrapper of another library.
"""

from __future__ import annotations

import asyncio
import sys
import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from functools import cache, partial, wraps
from importlib import import_module
from importlib.util import find_spec
from types import MethodType, ModuleType
from typing import Any

from .._base.log import logger
from .._exceptions import ConfigError

GatheringFuture: Any = asyncio.tasks._GatheringFuture  # type: ignore[attr-defined]
# Receives the function's future, and one that is cancelled if its caller stops waiting.
_Note = Callable[[Future[Any], asyncio.Future[Any]], None]
# Receives a function, and its thread unless that is a pool's.
_Wrap = Callable[[Callable[..., Any], threading.Thread | None], Callable[..., Any]]

_of_threads: list[_Wrap] = []
_this_thread = threading.local()


# ---- functions that code starts in a thread ------------------------------------------------------


@cache
def watch_starts(wrap: _Wrap) -> None:
    """Let their caller wrap the function of each new thread, and each one for an executor."""
    _of_threads.append(wrap)
    _patch_threads()


def is_submitting() -> bool:
    """Whether a thread that starts now is an executor's, which also works for other callers."""
    return getattr(_this_thread, "is_submitting", False)


@cache
def _patch_threads() -> None:
    start: Callable[..., None] = threading.Thread.start

    @wraps(start)
    def wrap_and_start(thread: threading.Thread, /, *arguments: Any, **keywords: Any) -> None:
        if (run := _wrapped(own := thread.run, thread)) is not own:
            # A bound method, because Sentry unbinds `run` and calls it with the thread.
            thread.run = MethodType(lambda _: run(), thread)  # type: ignore[method-assign]
        return start(thread, *arguments, **keywords)

    threading.Thread.start = wrap_and_start  # type: ignore[assignment, method-assign]
    submit: Callable[..., Any] = ThreadPoolExecutor.submit

    @wraps(submit)
    def wrap_and_submit(pool: Any, /, *arguments: Any, **keywords: Any) -> Any:
        # A pool of interpreters pickles the function.
        if arguments and type(pool).__module__ != "concurrent.futures.interpreter":
            arguments = _wrapped(arguments[0], None), *arguments[1:]
        before, _this_thread.is_submitting = is_submitting(), True
        try:
            return submit(pool, *arguments, **keywords)
        finally:
            _this_thread.is_submitting = before

    ThreadPoolExecutor.submit = wrap_and_submit  # type: ignore[method-assign]


def _wrapped(function: Callable[..., Any], thread: threading.Thread | None) -> Callable[..., Any]:
    for wrap in _of_threads:
        function = wrap(function, thread)
    return function


# ---- gather --------------------------------------------------------------------------------------


@cache
def watch_gathers(note: Callable[[Any], None]) -> None:
    """Pass the future of each `gather` to `note`."""
    initialize = GatheringFuture.__init__

    @wraps(initialize)
    def initialize_and_note(gathering: Any, *args: Any, **kwargs: Any) -> None:
        initialize(gathering, *args, **kwargs)
        note(gathering)

    GatheringFuture.__init__ = initialize_and_note


def hash_gathers(function: Callable[[Any], int]) -> None:
    """Replace the hash of the futures of `gather`, which does not ask the loop for them."""
    GatheringFuture.__hash__ = function


# ---- executors -----------------------------------------------------------------------------------


def replace_thread(thread: Future[Any], loop: asyncio.AbstractEventLoop) -> None:
    """Let asyncio's own executor have one more thread, until an abandoned one has exited.

    It may have as few as five, and the whole program needs them, even to look up a host.
    """
    executor: Any = getattr(loop, "_default_executor", None)
    # An executor that the program has created keeps its limit.
    if getattr(executor, "_thread_name_prefix", None) != "asyncio":
        return

    def resize(change: int) -> None:
        executor._max_workers += change

    def ended(_: object) -> None:
        # A closed loop has no executor.
        with suppress(RuntimeError):
            loop.call_soon_threadsafe(resize, -1)

    resize(1)
    thread.add_done_callback(ended)


@cache
def before_executors_stop(function: Callable[[], None]) -> None:
    """Call a function at exit, before executors reject work. `atexit` is too late for that."""

    def register(_: object = None) -> None:
        # This fails if the exit has begun.
        with suppress(RuntimeError):
            threading._register_atexit(function)  # type: ignore[attr-defined]

    # Each kind of executor registers its end when it is imported, and the last one runs first.
    register()
    _after_import("concurrent.futures.process", register)


# ---- modules that may be imported later ----------------------------------------------------------


def _after_import(name: str, then: Callable[[ModuleType], None]) -> None:
    if name in sys.modules:
        then(import_module(name))
    else:
        sys.meta_path.insert(0, _AfterImport(name, then))


class _AfterImport:
    """An import hook that calls a function with one module, as soon as that has been loaded."""

    def __init__(self, name: str, then: Callable[[ModuleType], None]) -> None:
        self._name, self._then, self._is_finding = name, then, False

    def find_spec(self, name: str, path: object = None, target: object = None) -> Any:
        if name != self._name or self._is_finding:
            return None
        self._is_finding = True
        try:
            spec: Any = find_spec(name)
        finally:
            self._is_finding = False
        if spec is not None:
            self._loader, spec.loader = spec.loader, self
        return spec

    def create_module(self, spec: Any) -> Any:
        return self._loader.create_module(spec)

    def exec_module(self, module: Any) -> None:
        module.__loader__ = module.__spec__.loader = self._loader
        self._loader.exec_module(module)
        self._then(module)


# ---- functions that a coroutine awaits in a thread -----------------------------------------------


@cache
def watch_threads(note: _Note) -> None:
    """Report each function that a coroutine awaits in another thread or process."""
    _watch_asyncio(note)
    _after_import("anyio._backends._asyncio", partial(_watch_anyio, note))


def _watch_asyncio(note: _Note) -> None:
    # `to_thread`, `run_in_executor` and `wrap_future` all call this function, also with uvloop.
    futures: Any = asyncio.futures
    if (chain := getattr(futures, "_chain_future", None)) is None:
        raise ConfigError("this version of asyncio is not supported; upgrade unanimity")

    def chain_and_note(source: Any, destination: Any) -> None:
        chain(source, destination)
        if isinstance(source, Future) and asyncio.isfuture(destination):
            note(source, destination)

    futures._chain_future = chain_and_note


def _watch_anyio(note: _Note, module: ModuleType) -> None:
    try:
        # In anyio 3, the module is the backend.
        backend: Any = getattr(module, "AsyncIOBackend", module)
        run = backend.run_sync_in_worker_thread
    except AttributeError:
        # Most programs import anyio only through an HTTP client, and must still start.
        logger("unanimity").warning(
            "the threads of this version of anyio cannot be detected, so a step may be retried or "
            "compensated while one is running; use asyncio.to_thread, or upgrade unanimity"
        )
        return

    async def run_and_note(function: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        thread: Future[None] = Future()

        def call(*arguments: Any) -> Any:
            if not thread.set_running_or_notify_cancel():
                raise InterruptedError("the call was cancelled before it got a thread")
            try:
                return function(*arguments)
            finally:
                thread.set_result(None)

        note(thread, waiter := asyncio.get_running_loop().create_future())
        try:
            return await run(call, *args, **kwargs)
        finally:
            thread.cancel()
            waiter.cancel()

    backend.run_sync_in_worker_thread = staticmethod(run_and_note)
