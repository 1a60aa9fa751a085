"""Processes from a fork server behave and exit like new interpreters."""

import os
import signal
import subprocess
import sys

import pytest

import forked
from unanimity.testing import _fork_server
from unanimity.testing._fork_server import ForkServer

SAYS = """
import os, sys
print(sys.argv[1:], os.getcwd(), os.environ.get("WHO"), sys.stdin.read(), __name__)
print("a complaint", file=sys.stderr)
{}
"""


@pytest.fixture(params=[True, False], ids=["forked", "a new interpreter"])
def server(request, monkeypatch):
    if request.param:
        yield _fork_server.shared()
        return
    monkeypatch.setattr(_fork_server, "_can_fork", lambda: False)
    with ForkServer() as server:
        yield server


@pytest.mark.parametrize(
    ("end", "code"),
    [("", 0), ("sys.exit(3)", 3), ("1 / 0", 1), ("os.kill(os.getpid(), 9)", -signal.SIGKILL)],
)
def test_a_process_gets_its_inputs_and_keeps_its_exit_code(server, tmp_path, end, code):
    program = tmp_path / "program.py"
    program.write_text(SAYS.format("sys.stdout.flush()\n" + end))
    done = server.run(
        [str(program), "one"], input="asked", environment={"WHO": "me"}, folder=tmp_path
    )
    assert done.returncode == code
    assert done.stdout == f"['one'] {tmp_path} me asked __main__\n"
    assert done.stderr.startswith("a complaint\n") and ("Zero" in done.stderr) == (code == 1)


def test_a_process_is_killed_at_its_timeout(server, tmp_path):
    program = tmp_path / "program.py"
    program.write_text("import os, time; print(os.getpid(), flush=True); time.sleep(600)")
    with pytest.raises(subprocess.TimeoutExpired):
        server.run([str(program)], timeout=0.5)


def test_a_killed_process_keeps_its_exit_code(server, tmp_path):
    program = tmp_path / "program.py"
    program.write_text("import sys; sys.stdin.read()")
    hears, tells = os.pipe()
    try:
        process = server.start([str(program)], stdin=hears)
        with pytest.raises(subprocess.TimeoutExpired):
            process.wait(0.01)
        process.kill()
        assert process.wait() == process.wait() == -signal.SIGKILL
        process.kill()
    finally:
        os.close(hears)
        os.close(tells)


def test_programs_run_on_a_python_without_pidfd_open(monkeypatch, tmp_path):
    monkeypatch.delattr("os.pidfd_open", raising=False)
    (tmp_path / "program.py").write_text("raise SystemExit(7)")
    monkeypatch.syspath_prepend(tmp_path)
    with ForkServer() as server:
        for arguments in ([str(tmp_path / "program.py")], ["-m", "program"]):
            assert server.run(arguments, timeout=60).returncode == 7


SHOWS = """
import atexit, os, sys, warnings, __main__, beside
class Last:
    def __del__(self, write=os.write):
        write(1, b"finalized")
last = Last()
atexit.register(print, "exit handler", flush=True)
print(sys.argv, sys.path[0], input(), __main__.last is last, os.getsid(0) == os.getpid())
try:
    warnings.warn("an error")
except UserWarning:
    sys.exit(3)
"""


@pytest.mark.parametrize("words", [["-c", SHOWS], ["-m", "shows"], ["shows.py"]], ids=range(3))
def test_the_suite_forks_programs_with_the_results_of_subprocess(tmp_path, words):
    (tmp_path / "shows.py").write_text(SHOWS)
    (tmp_path / "path").mkdir()
    (tmp_path / "path" / "beside.py").touch()
    options = {"cwd": tmp_path, "env": {**os.environ, "PYTHONPATH": str(tmp_path / "path")}}
    options.update(input="asked", text=True, capture_output=True, start_new_session=True)
    command = [sys.executable, "-W", "error", *words, "one"]
    expected = subprocess.run(command, **options)
    assert expected.returncode == 3
    assert vars(forked.run(command, **options)) == vars(expected)
