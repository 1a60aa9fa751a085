"""Reports each function that a coroutine awaits in another thread or process, or that code starts.

Neither the standard library nor anyio has hooks for this, so their functions are wrapped.
Invariant: the wrappers change nothing else.
"""

from __future__ import annotations

import asyncio
import sys
import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from functools import cache, partial, wraps
from importlib import import_module
from importlib.util import find_spec
from types import MethodType, ModuleType
from typing import Any

from .._base.log import logger
from .._exceptions import ConfigError

_ANYIO = "anyio._backends._asyncio"
# Receives the function's future, and one that is cancelled if its caller stops waiting.
_Note = Callable[[Future[Any], asyncio.Future[Any]], None]
_POOL = "multiprocessing.pool"
# Receives a function, and its thread unless that is a pool's.
_Wrap = Callable[[Callable[..., Any], threading.Thread | None], Callable[..., Any]]


@cache
def watch_threads(note: _Note) -> None:
    """Install the wrappers, once."""
    _watch_asyncio(note)
    if _ANYIO in sys.modules:
        _watch_anyio(note, import_module(_ANYIO))
    else:
        sys.meta_path.insert(0, _AfterImport(_ANYIO, partial(_watch_anyio, note)))


@cache
def watch_starts(wrap: _Wrap) -> None:
    """Let their caller wrap the function of each new thread, and each one for a pool of threads."""
    start = threading.Thread.start

    @wraps(start)
    def wrap_and_start(self: threading.Thread) -> None:
        if (run := wrap(own := self.run, self)) is not own:
            replace_run(self, run)
        start(self)

    threading.Thread.start = wrap_and_start  # type: ignore[method-assign]
    _watch_pool(wrap, ThreadPoolExecutor, "submit")
    if _POOL in sys.modules:
        _watch_thread_pool(wrap, import_module(_POOL))
    else:
        sys.meta_path.insert(0, _AfterImport(_POOL, partial(_watch_thread_pool, wrap)))


def replace_run(thread: threading.Thread, run: Callable[[], object]) -> None:
    """Assign a bound method, because Sentry unbinds `run` and calls it with the thread."""
    thread.run = MethodType(lambda _: run(), thread)  # type: ignore[method-assign]


def _watch_thread_pool(wrap: _Wrap, module: ModuleType) -> None:
    # The other methods call these.
    for name in ("apply_async", "_map_async", "imap", "imap_unordered"):
        _watch_pool(wrap, module.ThreadPool, name)


def _watch_pool(wrap: _Wrap, kind: type, name: str) -> None:
    submit = getattr(kind, name)

    @wraps(submit)
    def wrap_and_submit(pool: Any, /, *arguments: Any, **keywords: Any) -> Any:
        if not arguments and "func" in keywords:
            keywords["func"] = wrap(keywords["func"], None)
        # A pool of interpreters pickles the function.
        elif arguments and type(pool).__module__ != "concurrent.futures.interpreter":
            arguments = wrap(arguments[0], None), *arguments[1:]
        return submit(pool, *arguments, **keywords)

    setattr(kind, name, wrap_and_submit)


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
