"""`unanimity worker`: run a service's workflows in child processes, and supervise them.

This process never imports the application, so a new child always loads the current code.
Invariants: a child that exits is replaced, unless none has ever started; the first SIGTERM or
Ctrl-C drains the children, and a second one kills them; no child outlives this process for longer
than it needs to drain.
"""

from __future__ import annotations

import contextlib
import json
import os
import selectors
import signal
import socket
import subprocess
import sys
from argparse import Namespace
from pathlib import Path
from time import monotonic

from .._base.log import logger
from .._base.timeouts import delays
from .loading import split_name
from .output import UsageError
from .worker_probes import serve_probes
from .worker_process import CANNOT_START, configure_logging

_logger = logger("unanimity.worker")

_POLL_SECONDS = 0.1
_RELOAD_SECONDS = 0.5
# The first and the longest delay before a child is replaced. One that has lived longer than the
# longest delay is replaced immediately.
_RESTART_SECONDS = (0.5, 30.0)


class _Child:
    """One of the worker's processes, and its successors."""

    def __init__(self, number: int, arguments: Namespace) -> None:
        self.number, self._arguments = number, arguments
        self.process: subprocess.Popen[bytes] | None = None
        self.port: int | None = None
        """Where the process serves its probes, once it does."""
        self.start_at = self._started_at = 0.0
        self._delays = delays(*_RESTART_SECONDS)
        self._channel: socket.socket | None = None

    def start(self, selector: selectors.BaseSelector) -> None:
        """Start a process. It reports on a socket, and drains when that socket is closed."""
        self._channel, theirs = socket.socketpair()
        names = ("service", "queue", "drain_seconds", "log_level", "json")
        settings = {name: getattr(self._arguments, name) for name in names}
        settings |= {"channel": theirs.fileno(), "path": sys.path}
        program = (
            "import json, sys; settings = json.loads(sys.argv[1]); sys.path[:] = settings['path']; "
            "from unanimity.cli.worker_process import main; main(settings)"
        )
        with theirs:
            self.process = subprocess.Popen(
                [sys.executable, "-c", program, json.dumps(settings)], pass_fds=[theirs.fileno()]
            )
        self._started_at = monotonic()
        selector.register(self._channel, selectors.EVENT_READ, self)

    def read(self, selector: selectors.BaseSelector) -> bool:
        """Read what the process has reported. Returns whether its service is running."""
        assert self._channel is not None, "only an open channel is registered"
        words = self._channel.recv(1024).split()
        self.port = next((int(word) for word in words if word.isdigit()), self.port)
        if not words:
            self._close_channel(selector)
        return b"running" in words

    def _close_channel(self, selector: selectors.BaseSelector) -> None:
        if self._channel is not None:
            selector.unregister(self._channel)
            self._channel.close()
            self._channel = None

    def reap(self, selector: selectors.BaseSelector) -> int | None:
        """Return the exit code of a process that has just exited, and plan its successor."""
        code = None if self.process is None else self.process.poll()
        if code is not None:
            if monotonic() - self._started_at < _RESTART_SECONDS[1]:
                delay = next(self._delays)
            else:
                delay, self._delays = 0.0, delays(*_RESTART_SECONDS)
            self.process, self.port, self.start_at = None, None, monotonic() + delay
            self._close_channel(selector)
        return code

    def signal(self, number: int) -> None:
        if self.process is not None:
            self.process.send_signal(number)

    def reload(self) -> None:
        """Replace the process as soon as it has drained."""
        self.signal(signal.SIGTERM)
        self.start_at, self._delays = 0.0, delays(*_RESTART_SECONDS)


class _Supervisor:
    def __init__(self, arguments: Namespace) -> None:
        self.children = [_Child(it + 1, arguments) for it in range(arguments.processes)]
        self.is_stopping = self._has_run = self._has_failed = False
        self._selector = selectors.DefaultSelector()
        self._sources = _source_times() if arguments.reload else None
        self._checked_at = monotonic()

    def stop(self, *_: object) -> None:
        """Drain the children, or kill them if they are already draining."""
        for child in self.children:
            child.signal(signal.SIGKILL if self.is_stopping else signal.SIGTERM)
        self._has_failed |= self.is_stopping
        self.is_stopping = True

    def run(self) -> int:
        with self._selector:
            while not self.is_stopping or any(child.process for child in self.children):
                for child in self.children:
                    self._supervise(child)
                for key, _ in self._selector.select(_POLL_SECONDS):
                    self._has_run |= key.data.read(self._selector)
                self._reload_if_changed()
        return int(self._has_failed)

    def _supervise(self, child: _Child) -> None:
        code = child.reap(self._selector)
        if self.is_stopping:
            # A child that was still loading has no handler for SIGTERM.
            self._has_failed |= code not in (None, 0, -signal.SIGTERM)
        elif code is not None and not self._has_run and self._sources is None:
            if code != CANNOT_START:
                _logger.error(
                    "worker process %d ended with status %d before it started", child.number, code
                )
            self.stop()
            self._has_failed = True
        elif code:
            how = f"exited with code {code}" if code > 0 else f"was killed by signal {-code}"
            _logger.error("worker process %d %s, and is being replaced", child.number, how)
        elif child.process is None and child.start_at <= monotonic():
            child.start(self._selector)
            # The signal handler may have run before the child existed.
            if self.is_stopping:
                child.signal(signal.SIGTERM)  # type: ignore[unreachable]

    def _reload_if_changed(self) -> None:
        if self._sources is None or monotonic() < self._checked_at + _RELOAD_SECONDS:
            return
        before, self._sources, self._checked_at = self._sources, _source_times(), monotonic()
        if changed := before.items() ^ self._sources.items():
            _logger.info("%s has changed; reloading", min(changed)[0])
            for child in self.children:
                child.reload()


def _source_times() -> dict[str, int]:
    """Return the modification times of the Python files under the current directory."""
    times = {}
    for folder, folders, files in os.walk("."):
        is_environment = "pyvenv.cfg" in files
        folders[:] = [it for it in folders if it.isidentifier() and it != "node_modules"]
        if is_environment and folder != ".":
            folders.clear()
        for path in (Path(folder, it) for it in files if it.endswith(".py")):
            # An editor may be replacing the file.
            with contextlib.suppress(OSError):
                times[str(path)] = path.stat().st_mtime_ns
    return times


def worker_verb(arguments: Namespace) -> int:
    """Run the worker until a signal arrives. Returns 1 if it could not start, or was killed."""
    split_name(arguments.service)
    if os.name != "posix":
        raise UsageError("this command needs Linux or macOS; start the service in your own program")
    configure_logging(arguments.log_level, as_json=arguments.json)
    supervisor = _Supervisor(arguments)
    with contextlib.ExitStack() as stack:
        for number in (signal.SIGTERM, signal.SIGINT):
            stack.callback(signal.signal, number, signal.signal(number, supervisor.stop))
        if arguments.listen is not None:

            def ports() -> list[int | None]:
                return [child.port for child in supervisor.children]

            url = stack.enter_context(serve_probes(arguments.listen, ports))
            _logger.info("/live, /ready and /metrics are at %s", url)
        return supervisor.run()
