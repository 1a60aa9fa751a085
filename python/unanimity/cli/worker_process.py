"""One child process of `unanimity worker`: loads the service, and runs it until it must stop.

Invariant: once it has been told to stop, it exits soon after the drain time, whatever its steps do.
Its runs then go to other processes.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import os
import signal
import socket
import sys
import threading
import weakref
from collections.abc import Callable
from typing import Any, NoReturn

from .._base.log import logger
from .._coordination.internals import Internals
from .._coordination.protocols import WorkflowHost
from .._exceptions import UnanimityError
from .._operate.control.handler import Handler, handler_of_service, restart_reason
from .._runtime.blocking import Blocking, async_of
from .._runtime.http_server import HttpServer, Pending, Request, Response
from .._runtime.loop_thread import wait_for
from .._service import CoordinationService
from .._service.running import running
from .loading import load_service
from .output import UsageError
from .worker_probes import PATHS

__all__ = ["CANNOT_START", "configure_logging", "main"]

_logger = logger("unanimity.worker")

CANNOT_START = 3
"""The exit code of a process whose service cannot be loaded or started."""
_CHECK_SECONDS = 0.2
# How long closing the stores and exiting may take, after the drain time.
_EXIT_SECONDS = 10.0


class _JsonLines(logging.Formatter):
    def format(self, record: logging.LogRecord) -> str:
        line = {"time": self.formatTime(record), "level": record.levelname, "logger": record.name}
        return json.dumps({**line, "process": record.process, "message": super().format(record)})


def configure_logging(level: str, *, as_json: bool) -> None:
    """Log to stderr, unless the application has configured logging."""
    handler = logging.StreamHandler()
    text = logging.Formatter("%(asctime)s %(levelname)s [%(process)d] %(name)s: %(message)s")
    handler.setFormatter(_JsonLines() if as_json else text)
    logging.basicConfig(level=level.upper(), handlers=[handler])


class _Process:
    def __init__(self, settings: dict[str, Any]) -> None:
        self._settings = settings
        self._channel = socket.socket(fileno=settings["channel"])
        self._channel.set_inheritable(False)
        self._handler: Handler | None = None
        self._drain_seconds = 0.0
        self._workflows: WorkflowHost | None = None
        self._is_stopping = self.has_started = False

    def _report(self, word: object) -> None:
        # The supervisor may have been killed, which `_watch_supervisor` notices.
        with contextlib.suppress(OSError):
            self._channel.sendall(f"{word}\n".encode())

    def _probe(self, request: Request) -> Response | Pending:
        if request.path not in PATHS:
            return Response(404, "not found\n")
        if self._handler is None:
            return Response(200 if request.path == "/live" else 503, "it is loading the service\n")
        return self._handler(request)

    def _watch_supervisor(self) -> None:
        with contextlib.suppress(OSError):
            self._channel.recv(1)
        os.kill(os.getpid(), signal.SIGTERM)

    def _stop(self, *_: object) -> None:
        # A terminal or systemd signals every process, and the supervisor then does so again.
        if not self._is_stopping:
            self._is_stopping = True
            if self._workflows is not None:
                # The same signal may end a step's child process before the drain begins.
                self._workflows.is_closing = True
            timer = threading.Timer(self._drain_seconds + _EXIT_SECONDS, os._exit, [1])
            timer.daemon = True
            timer.start()

    def run(self) -> int:
        settings = self._settings
        signal.signal(signal.SIGINT, signal.SIG_IGN)
        threading.Thread(target=self._watch_supervisor, daemon=True).start()
        listener = socket.create_server(("127.0.0.1", 0))
        HttpServer(listener, self._probe, name="unanimity-probes")
        self._report(listener.getsockname()[1])
        try:
            loaded = load_service(settings["service"])
        finally:
            configure_logging(settings["log_level"], as_json=settings["json"])
        service, seconds = async_of(loaded), settings["drain_seconds"]
        _choose_workflows(service, settings["service"], settings["queue"])
        self._drain_seconds = (
            Internals(service).config.timeouts.drain_seconds if seconds is None else seconds
        )
        self._workflows = Internals(service).workflows
        _handle_stop_signals(self._stop)
        if isinstance(loaded, Blocking):
            return wait_for(loaded._loop_source.loop(), self._serve(service))
        return asyncio.run(self._serve(service))

    async def _serve(self, service: CoordinationService) -> int:
        loop, reason = asyncio.get_running_loop(), None
        self._handler = handler_of_service(
            weakref.ref(service), loop, lambda _: lambda _: Response(404, "not found\n")
        )
        async with running(service, self._drain_seconds):
            self.has_started = True
            self._report("running")
            names = ", ".join(sorted(Internals(service).required_workflows().known))
            _logger.info("executing the workflows %s", names)
            while not self._is_stopping and (reason := restart_reason(service)) is None:
                await asyncio.sleep(_CHECK_SECONDS)
            if reason is not None:
                _logger.error("this process must be replaced: %s", reason)
                self._stop()
            _logger.info("draining for up to %g s", self._drain_seconds)
        code = int(reason is not None)
        if Internals(service).was_cut_short:
            # Only the end of the process stops the threads that a step may have left.
            for stream in (sys.stdout, sys.stderr):
                stream.flush()
            os._exit(code)
        return code


def _handle_stop_signals(handler: Callable[..., None]) -> None:
    """Handle SIGTERM and SIGINT in this process, but not in those that its steps fork."""
    usual: dict[int, Any] = {
        signal.SIGTERM: signal.SIG_DFL,
        signal.SIGINT: signal.default_int_handler,
    }
    forking = threading.local()

    def block() -> None:
        # Python discards a signal that reaches a child before its hooks have run.
        forking.mask = signal.pthread_sigmask(signal.SIG_BLOCK, usual)

    def unblock() -> None:
        signal.pthread_sigmask(signal.SIG_SETMASK, forking.mask)

    def reset() -> None:
        for number, action in usual.items():
            if signal.getsignal(number) is handler:
                signal.signal(number, action)
        unblock()

    for number in usual:
        signal.signal(number, handler)
    os.register_at_fork(before=block, after_in_parent=unblock, after_in_child=reset)


def _choose_workflows(service: CoordinationService, name: str, queues: list[str] | None) -> None:
    internals = Internals(service)
    if internals.workflows is None or not internals.workflows.known:
        raise UsageError(
            f"{name} executes no workflows; name a service with CoordinationService(..., "
            "workflows=[...])"
        )
    if internals.started is not None:
        raise UsageError(f"{name} was started while it was loaded; leave that to the worker")
    if queues:
        internals.workflows.keep_only(queues)


def main(settings: dict[str, Any]) -> NoReturn:
    """Run the process with the supervisor's settings, and exit."""
    process = _Process(settings)
    try:
        sys.exit(process.run())
    except Exception as error:
        configure_logging(settings["log_level"], as_json=settings["json"])
        trace = None if isinstance(error, (UnanimityError, UsageError)) else error
        _logger.error("cannot run %s: %s", settings["service"], error, exc_info=trace)
        sys.exit(1 if process.has_started else CANNOT_START)
