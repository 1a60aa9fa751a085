"""`subprocess.run` and `Popen` for Python programs, without the cost of importing the package.

The command is `[sys.executable, ...]` as usual. The process is forked from a server that has
imported the whole package, and the modules in `preload`; each distinct `preload` costs a server.
A command, option or variable that a fork cannot honor gets a new interpreter.

Use `subprocess` to test imports, the interpreter's shutdown or different hash seeds, and with
`os.waitpid`, because a forked process is not the caller's child.
"""

from __future__ import annotations

import atexit
import inspect
import json
import os
import subprocess
import sys
import threading
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

from unanimity.testing._fork_server import ForkServer, _can_fork

_OPTIONS = {"stdin", "stdout", "stderr", "text", "encoding", "cwd", "env", "start_new_session"}
_servers: dict[tuple[object, ...], ForkServer] = {}
_starting = threading.Lock()


def _server(*preload: str) -> ForkServer:
    """Return this process's server for these modules, starting it on first use."""
    with _starting:
        if (key := (os.getpid(), *preload)) not in _servers:
            _servers[key] = ForkServer(*preload, "programs.forked_imports")
            atexit.register(_servers[key].close)
        return _servers[key]


def _read_at_startup(environment: Mapping[str, str]) -> dict[str, str]:
    names = {it for it in environment if it.startswith(("PYTHON", "LD_", "LC_", "LANG"))}
    return {it: environment[it] for it in names - {"LANGUAGE", "PYTHONPATH", "PYTHONWARNINGS"}}


_STARTUP = _read_at_startup(os.environ)


def Popen(  # noqa: N802
    command: Sequence[Any], *, preload: Sequence[str] = (), **options: Any
) -> subprocess.Popen[Any]:
    """Start a program, like `subprocess.Popen`."""
    python, *arguments = map(os.fspath, command)
    filters = []
    while arguments[:1] == ["-W"]:
        _, warning, *arguments = arguments
        filters.append(warning)
    if (
        python == sys.executable
        and (arguments[0] in ("-c", "-m") or not arguments[0].startswith("-"))
        and options.keys() <= _OPTIONS
        and _read_at_startup(options.get("env") or os.environ) == _STARTUP
        and _can_fork()
    ):
        settings = json.dumps([filters, options.get("start_new_session")])
        launch = ["-m", "programs.forked_main", settings, *arguments]
        return _Forked(_server(*preload), launch, command, options)
    return subprocess.Popen(command, **options)


def run(
    command: Sequence[Any],
    *,
    input: Any = None,
    capture_output: bool = False,
    timeout: float | None = None,
    check: bool = False,
    **options: Any,
) -> subprocess.CompletedProcess[Any]:
    """Run a program to its end, like `subprocess.run`."""
    if capture_output:
        options.update(stdout=subprocess.PIPE, stderr=subprocess.PIPE)
    if input is not None:
        options.update(stdin=subprocess.PIPE)
    with Popen(command, **options) as process:
        try:
            output = process.communicate(input, timeout)
        finally:
            process.kill()
    done = subprocess.CompletedProcess(command, process.returncode, *output)
    if check:
        done.check_returncode()
    return done


class _Forked(subprocess.Popen[Any]):
    """Inherits the handling of pipes, and replaces how the process is started and awaited."""

    def __init__(self, server: ForkServer, launch: list[str], command: Any, options: Any) -> None:
        self._server, self._launch, self._waiting = server, launch, threading.Lock()
        super().__init__(command, **options)

    def _execute_child(self, *arguments: Any) -> None:
        inherited: Any = super()
        given = inspect.signature(inherited._execute_child).bind(*arguments).arguments
        ends = {"stdin": "p2cread", "stdout": "c2pwrite", "stderr": "errwrite"}
        streams = {name: given[end] for name, end in ends.items() if given[end] != -1}
        environment = given["env"] and {name: os.fspath(it) for name, it in given["env"].items()}
        self._process = self._server.start(
            self._launch, environment=environment, folder=given["cwd"] or ".", **streams
        )
        self.pid = self._process.pid
        pipes = ("p2cread", "p2cwrite", "c2pread", "c2pwrite", "errread", "errwrite")
        inherited._close_pipe_fds(*(given[it] for it in pipes))

    def _wait(self, timeout: float | None) -> int:
        timeout = timeout and max(timeout, 0)
        # Only one thread can receive the exit code.
        if not self._waiting.acquire(timeout=-1 if timeout is None else timeout):
            raise subprocess.TimeoutExpired(self.args, timeout or 0)
        try:
            self.returncode = self._process.wait(timeout)
        finally:
            self._waiting.release()
        return self.returncode

    def poll(self) -> int | None:
        with suppress(subprocess.TimeoutExpired):
            self._wait(0)
        return self.returncode
