"""A pytest plugin whose option `--jobs` collects the tests once, and then forks its workers.

With xdist, each worker repeats the collection, most of which imports other frameworks. Here an idle
worker takes the next file. Invariant: the run fails unless every test has reported its result.
"""

from __future__ import annotations

import atexit
import gc
import os
import sys
import tempfile
import traceback
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from itertools import chain, groupby, pairwise
from multiprocessing.connection import Connection, Pipe, wait
from pathlib import Path

import pytest
from _pytest.unraisableexception import collect_unraisable


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--jobs", type=int, default=1, help="run files in this many forked processes")


@pytest.hookimpl(tryfirst=True)
def pytest_runtestloop(session: pytest.Session) -> bool | None:
    config = session.config
    if config.option.jobs < 2 or config.option.collectonly or session.testsfailed:
        return None
    files = [list(items) for _, items in groupby(session.items, lambda it: it.path)]
    workers: dict[Connection, int] = {}
    config._tmp_path_factory.getbasetemp()
    config.get_terminal_writer().flush()
    for _ in range(config.option.jobs):
        ours, theirs = Pipe()
        if (pid := os.fork()) == 0:
            for connection in (ours, *workers):
                connection.close()
            _Worker(config, theirs, files).run_and_exit(session)
        theirs.close()
        workers[ours] = pid
    try:
        _supervise(session, workers, iter(range(len(files))))
    finally:
        # After an interruption, a worker stops at its next report, and then stops its servers.
        for connection in workers:
            connection.close()
        for pid in workers.values():
            with suppress(ChildProcessError):
                os.waitpid(pid, 0)
    return True


def _supervise(
    session: pytest.Session, workers: dict[Connection, int], files: Iterator[int]
) -> None:
    """Hand out the numbers of files and log the reports, until all workers have exited."""
    hook, codes = session.config.hook, []
    unfinished = dict.fromkeys(item.nodeid for item in session.items)
    while workers:
        for connection in wait(workers, timeout=1) or list(workers):
            # The children of a dead worker may keep its connection open.
            has_exited, status = os.waitpid(workers[connection], os.WNOHANG)
            with suppress(EOFError, ConnectionError):
                while connection.poll():
                    if (data := connection.recv()) is None:
                        connection.send(None if session.shouldfail else next(files, None))
                        continue
                    report = hook.pytest_report_from_serializable(config=session.config, data=data)
                    hook.pytest_runtest_logreport(report=report)
                    if report.when == "teardown":
                        unfinished.pop(report.nodeid, None)
            if has_exited:
                codes.append(os.waitstatus_to_exitcode(status))
                del workers[connection]
    if unfinished or any(codes):
        session.shouldfail = session.shouldfail or (
            f"the workers exited with {codes}, and {len(unfinished)} tests did not finish: "
            + ", ".join(list(unfinished)[:3])
        )
        raise session.Failed(session.shouldfail)


class _Worker:
    def __init__(
        self, config: pytest.Config, parent: Connection, files: list[list[pytest.Item]]
    ) -> None:
        self._config, self._parent, self._files = config, parent, files

    def run_and_exit(self, session: pytest.Session) -> None:
        try:
            self._unshare_files()
            self._config.pluginmanager.register(self)
            items = (item for file in iter(self._next_file, None) for item in self._files[file])
            with ExitStack() as cleanup:
                cleanup.callback(atexit._run_exitfuncs)
                cleanup.callback(session._setupstate.teardown_exact, None)
                for item, following in pairwise(chain(items, [None])):
                    self._config.hook.pytest_runtest_protocol(item=item, nextitem=following)
                    if session.shouldfail:
                        break
            # Like pytest at its exit, report the warnings of objects that are still in cycles.
            gc.collect()
            collect_unraisable(self._config)
            os._exit(0)
        except Exception:
            traceback.print_exc(file=sys.__stderr__)
        finally:
            os._exit(1)

    def _unshare_files(self) -> None:
        """Leave the terminal to the parent, and use separate temporary and capture files."""
        folders = self._config._tmp_path_factory
        folders._basetemp = folders.mktemp(f"job-{os.getpid()}", numbered=False)
        # Workers that delete the folders of earlier runs at the same time would fail.
        folders._exit_stack.pop_all()
        captures = self._config.pluginmanager.get_plugin("capturemanager")._global_capturing
        for capture in filter(None, (captures.out, captures.err)):
            with tempfile.TemporaryFile() as file:
                os.dup2(file.fileno(), capture.tmpfile.fileno(), inheritable=False)
        # What is written during a test, such as the stacks after a timeout, is still captured.
        self._config.get_terminal_writer()._file = os.fdopen(1, "w", buffering=1, closefd=False)
        with Path(os.devnull).open("w") as null:
            os.dup2(null.fileno(), 1)
            os.dup2(null.fileno(), getattr(captures.out, "targetfd_save", 1))

    def _next_file(self) -> int | None:
        self._parent.send(None)
        return self._parent.recv()

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        hook = self._config.hook
        self._parent.send(hook.pytest_report_to_serializable(config=self._config, report=report))
