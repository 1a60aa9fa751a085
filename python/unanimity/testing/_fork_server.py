"""Starts Python processes with the package already imported, faster than a new interpreter.

A server process forks for each request, like the fork server in `multiprocessing`. Each forked
process is used once, and is either killed or exits normally. Invariants: the server has no threads,
event loop or service, so forking is safe; each forked process has its own streams, working
directory and environment; the server exits with its parent. Where forking is unsafe,
`ForkServer.start` starts a new interpreter instead.
"""

from __future__ import annotations

import atexit
import contextlib
import functools
import gc
import json
import os
import runpy
import select
import signal
import socket
import struct
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from importlib import import_module
from pathlib import Path
from types import TracebackType
from typing import Any

_PRELOADED = ("unanimity._service", "unanimity.stores", "unanimity.testing._faults")
_REQUEST_BYTES_MAX = 1 << 20
_NUMBER = struct.Struct("i")


class ForkedProcess:
    """Like `subprocess.Popen`, for a process that the server has forked."""

    def __init__(self, arguments: Sequence[str], status: socket.socket) -> None:
        """Wait for the process id. The server sends it first, and the exit code later."""
        self.arguments = arguments
        self.returncode: int | None = None
        self._status = status
        self.pid = self._receive()

    def _receive(self) -> int:
        answer = self._status.recv(_NUMBER.size)
        if not answer:
            raise ChildProcessError(f"the fork server for {self.arguments} has exited")
        number: int = _NUMBER.unpack(answer)[0]
        return number

    def wait(self, timeout: float | None = None) -> int:
        """Wait for the process to exit, and return its exit code or negated signal number."""
        if self.returncode is None:
            self._status.settimeout(timeout)
            try:
                self.returncode = self._receive()
            except (TimeoutError, BlockingIOError):
                raise subprocess.TimeoutExpired(self.arguments, timeout or 0) from None
            self._status.close()
        return self.returncode

    def kill(self) -> None:
        """Kill the process if it is running."""
        try:
            self.wait(0)
        except subprocess.TimeoutExpired:
            # The process may have exited before the server has sent the exit code.
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.pid, signal.SIGKILL)


class ForkServer:
    """The fork server. Forked processes get the caller's environment, not the server's."""

    def __init__(self, *preloaded: str) -> None:
        """Start the server, which imports these modules in addition to the package."""
        self._requests: socket.socket | None = None
        if not _can_fork():
            return
        self._requests, child_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with child_end:
            number = child_end.fileno()
            begin = f"from {__name__} import main; main()"
            self._process = subprocess.Popen(
                [sys.executable, "-c", begin, str(number), *preloaded],
                env=_with_search_path(os.environ),
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                pass_fds=[number],
                # Ctrl-C should interrupt only the caller, which then kills its processes.
                start_new_session=True,
            )

    def __enter__(self) -> ForkServer:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.close()

    def close(self) -> None:
        """Stop the server. Its forked processes keep running."""
        if self._requests is not None:
            self._requests.close()
            self._process.wait()

    def start(
        self,
        arguments: Sequence[str],
        *,
        stdin: int = 0,
        stdout: int = 1,
        stderr: int = 2,
        environment: Mapping[str, str] | None = None,
        folder: str | Path = ".",
    ) -> ForkedProcess | subprocess.Popen[bytes]:
        """Run `python ARGUMENTS`. The arguments start with -m and a module, or with a file."""
        environment = os.environ if environment is None else environment
        if self._requests is None:
            command, environment = [sys.executable, *arguments], _with_search_path(environment)
            return subprocess.Popen(
                command, stdin=stdin, stdout=stdout, stderr=stderr, env=environment, cwd=folder
            )
        request = {
            "arguments": list(arguments),
            "environment": dict(environment),
            "folder": str(Path(folder).absolute()),
        }
        parent_end, child_end = socket.socketpair()
        with child_end:
            streams = [stdin, stdout, stderr, child_end.fileno()]
            socket.send_fds(self._requests, [json.dumps(request).encode()], streams)
        return ForkedProcess(arguments, parent_end)

    def run(
        self,
        arguments: Sequence[str],
        *,
        input: str = "",
        environment: Mapping[str, str] | None = None,
        folder: str | Path = ".",
        timeout: float | None = None,
    ) -> subprocess.CompletedProcess[str]:
        """Start a process, wait for it to exit, and return its output, like `subprocess.run`."""
        with (
            tempfile.TemporaryFile() as stdin_file,
            tempfile.TemporaryFile() as stdout_file,
            tempfile.TemporaryFile() as stderr_file,
        ):
            stdin_file.write(input.encode())
            stdin_file.seek(0)
            process = self.start(
                arguments,
                stdin=stdin_file.fileno(),
                stdout=stdout_file.fileno(),
                stderr=stderr_file.fileno(),
                environment=environment,
                folder=folder,
            )
            try:
                process.wait(timeout)
            except subprocess.TimeoutExpired as error:
                stderr_file.seek(0)
                error.stderr = stderr_file.read()
                raise
            finally:
                process.kill()
                code = process.wait()
            texts = []
            for file in (stdout_file, stderr_file):
                file.seek(0)
                texts.append(file.read().decode(errors="replace"))
        return subprocess.CompletedProcess(arguments, code, *texts)


def shared(second: bool = False) -> ForkServer:
    """Return this process's server, or its second one, starting it on first use."""
    return _server_of(os.getpid(), second)


@functools.cache
def _server_of(_pid: int, _second: bool) -> ForkServer:
    server = ForkServer("unanimity.durable", "unanimity._workflows.worker.service_workflows")
    atexit.register(server.close)
    return server


def _with_search_path(environment: Mapping[str, str]) -> dict[str, str]:
    """Let a new interpreter import the same modules as this process."""
    paths = [*sys.path, environment.get("PYTHONPATH")]
    return {**environment, "PYTHONPATH": os.pathsep.join(filter(None, paths))}


def _can_fork() -> bool:
    """Whether forking is safe here, and a child's exit can be polled for."""
    # Builds of Python for old kernels, such as those of conda, lack `pidfd_open`.
    if sys.platform != "linux" or not hasattr(os, "pidfd_open"):
        return False
    try:
        os.close(os.pidfd_open(os.getpid()))
    except OSError:
        return False
    return True


def _serve(requests: socket.socket) -> tuple[dict[str, Any], list[int]] | None:
    """Fork for each request. In the child, return the request and its streams."""
    poll = select.poll()
    poll.register(requests, select.POLLIN)
    children: dict[int, tuple[int, int]] = {}
    while True:
        for descriptor, _ in poll.poll():
            if descriptor in children:
                poll.unregister(descriptor)
                pid, status = children.pop(descriptor)
                _send(status, os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
                os.close(descriptor)
                os.close(status)
                continue
            request, descriptors, _, _ = socket.recv_fds(requests, _REQUEST_BYTES_MAX, 4)
            if not request:
                return None
            *streams, status = descriptors
            if (pid := os.fork()) == 0:
                requests.close()
                for number in (status, *children, *(status for _, status in children.values())):
                    os.close(number)
                return json.loads(request), streams
            for stream in streams:
                os.close(stream)
            _send(status, pid)
            ended = os.pidfd_open(pid)
            children[ended] = (pid, status)
            poll.register(ended, select.POLLIN)


def _send(descriptor: int, number: int) -> None:
    with contextlib.suppress(BrokenPipeError):  # The caller has exited.
        os.write(descriptor, _NUMBER.pack(number))


def _run_request(request: dict[str, Any], streams: list[int]) -> None:
    """Run a request in the forked process."""
    for number, stream in enumerate(streams):
        os.dup2(stream, number)
        os.close(stream)
    os.environ.clear()
    os.environ.update(request["environment"])
    # The C library has cached the previous TZ.
    time.tzset()
    os.chdir(request["folder"])
    signal.signal(signal.SIGINT, signal.default_int_handler)
    first, *arguments = request["arguments"]
    if first == "-m":
        sys.path[0] = request["folder"]
        module = arguments.pop(0)
        sys.argv = [module, *arguments]
        runpy.run_module(module, run_name="__main__")
    else:
        sys.path[0] = str(Path(first).parent)
        sys.argv = [first, *arguments]
        runpy.run_path(first, run_name="__main__")


def main() -> None:
    """Run the server, or, in a forked process, that process's request."""
    _, number, *preloaded = sys.argv
    for name in (*_PRELOADED, *preloaded):
        import_module(name)
    # Freeze the existing objects, so that the garbage collector in forked processes ignores them.
    gc.collect()
    gc.freeze()
    request = _serve(socket.socket(fileno=int(number)))
    if request is not None:
        _run_request(*request)
