"""No test may be skipped, hide a failure, escape its timeout, or use an unreserved port."""

from __future__ import annotations

import os
import re
import sys

import pytest
from _pytest.config import default_plugins

import forked
import suite
from server_matrix import ENTRIES
from suite import ROOT

HANGS = """
import contextlib, signal

def test_hangs():
    for _ in range(2):
        with contextlib.suppress(BaseException):
            signal.pause()
"""
KNOWN = "strict=True, reason='loses a row'"
PLUGINS = ("pytest_timeout", "suite_rules", "forked_workers")
PRELOADED = (*PLUGINS, *(f"_pytest.{it}" for it in default_plugins), "pdb", "unittest")
# For each plugin, `-p` and `pytest_plugins` search the entry points of all installed packages.
CONFTEST = f"""
def pytest_addoption(pluginmanager):
    for name in {PLUGINS}:
        pluginmanager.import_plugin(name)
"""


def run_pytest(folder, source, *options):
    (folder / "test_it.py").write_text(f"import pytest\n{source}")
    (folder / "conftest.py").write_text(CONFTEST)
    # Otherwise pytest searches the parent folders for its configuration.
    (folder / "pytest.ini").touch()
    return forked.run(
        [sys.executable, "-m", "pytest", "--assert=plain", *options],
        preload=PRELOADED,
        env={**os.environ, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        cwd=folder,
        capture_output=True,
        text=True,
        timeout=120,
    )


def test_a_nested_run_cannot_clean_up_after_other_runs(tmp_path, tmp_path_factory):
    ours = str(tmp_path_factory.getbasetemp())
    done = run_pytest(tmp_path, f"def test_it(tmp_path): assert tmp_path.is_relative_to({ours!r})")
    assert done.returncode == 0, done.stdout


def test_a_test_that_suppresses_its_timeout_fails(tmp_path):
    done = run_pytest(tmp_path, HANGS, "--timeout=1", "-o", "timeout_func_only=true")
    assert done.returncode == 1 and "suppressed its timeout" in done.stdout, done.stdout


@pytest.mark.long
def test_a_timeout_is_not_a_known_fault(tmp_path):
    # A timeout raises the same class as a `pytest.raises` block without an exception.
    mark = f"@pytest.mark.xfail({KNOWN}, raises=pytest.fail.Exception)"
    source = f"import signal\n{mark}\ndef test_hangs():\n    while True: signal.pause()"
    done = run_pytest(tmp_path, source, "--timeout=1", "-o", "timeout_func_only=true")
    assert done.returncode == 1 and "before its timeout" in done.stdout, done.stdout


@pytest.mark.parametrize(
    ("mark", "code", "output"),
    [
        ("skip('no server')", 1, "unexpected skip"),
        ("skip('platform: needs root')", 0, "1 skipped"),
        ("xfail(raises=AssertionError, reason='loses a row')", 1, "a known fault needs"),
        ("xfail(strict=True, raises=AssertionError)", 1, "a known fault needs"),
        ("xfail(strict=True, reason='loses a row')", 1, "a known fault needs"),
        (f"xfail({KNOWN}, raises=AssertionError, run=False)", 1, "a known fault needs"),
        pytest.param(f"xfail({KNOWN}, raises=KeyError)", 1, "1 failed", marks=pytest.mark.long),
        (f"xfail({KNOWN}, raises=AssertionError)", 0, "1 xfailed"),
        ("long", 5, "add --part=all"),
    ],
)
def test_only_the_platform_or_a_known_fault_excuses_a_test(tmp_path, mark, code, output):
    done = run_pytest(tmp_path, f"@pytest.mark.{mark}\ndef test_it(): assert False")
    assert done.returncode == code and output in done.stdout, done.stdout


@pytest.mark.parametrize(
    ("mark", "part", "output"),
    [
        ("long(part='faults')", "faults", "4 passed"),
        ("long(prat='faults')", "faults", "takes one argument, part"),
        ("sampled(2)", None, "2 passed, 2 deselected"),
    ],
)
def test_the_argument_of_a_mark_is_never_ignored(tmp_path, mark, part, output):
    source = f"@pytest.mark.{mark}\n@pytest.mark.parametrize('n', range(4))\ndef test_it(n): pass"
    done = run_pytest(tmp_path, source, *([f"--part={part}"] if part else []))
    assert output in done.stdout + done.stderr, done.stdout


SIZED_TESTS = """
import suite
from boundary.programs import PATIENCE as IMPORTED
SIZE = suite.sized(gate=1, long=2)
@pytest.fixture
def size(): return SIZE
def test_gate(): assert not suite.ROOT
def test_constant(): assert SIZE
def test_fixture(size): assert size
def test_import(): assert IMPORTED
def test_seed(): assert suite.seed() >= 0
@pytest.mark.long
def test_long(): pass
"""


def test_the_long_suite_repeats_only_tests_that_it_changes(tmp_path):
    done = run_pytest(tmp_path, SIZED_TESTS, "--part=python", "--without-gate")
    assert "5 passed, 1 deselected" in done.stdout, done.stdout


SHARED_FIXTURE = """
@pytest.fixture(scope="module")
def matrix(): open("made", "x").close()
@pytest.mark.parametrize("case", range(8))
def test_case(matrix, case): pass
"""


def test_only_one_process_creates_a_fixture_of_a_module(tmp_path):
    done = run_pytest(tmp_path, SHARED_FIXTURE, "-p", "xdist", "-n2", "--dist=loadgroup")
    assert "8 passed" in done.stdout, done.stdout


@pytest.mark.parametrize(
    ("body", "code", "output"),
    [
        ("pass", 0, "9 passed"),
        ("print(6 * 'ab'); assert False", 1, "abababababab.*1 failed, 8 passed"),
        ("import os; os._exit(0)", 1, "did not finish: test_last.py::test_it"),
        ("cycle = [open(__file__)]; cycle.append(cycle)", 1, "unclosed file"),
    ],
)
def test_forked_workers_report_every_result(tmp_path, body, code, output):
    (tmp_path / "test_last.py").write_text(f"def test_it(): {body}")
    done = run_pytest(tmp_path, SHARED_FIXTURE, "--jobs=2", "-Werror")
    assert done.returncode == code, done
    assert re.search(output, done.stdout + done.stderr, re.DOTALL), done


STOPS_EARLY = """
@pytest.fixture(scope="session")
def server():
    yield
    open("stopped", "w").close()

def test_first(server):
    raise {}

def test_second():
    open("continued", "w").close()
"""


@pytest.mark.parametrize("error", ["KeyboardInterrupt", "AssertionError"])
def test_a_forked_worker_that_stops_early_tears_down_its_fixtures(tmp_path, error):
    done = run_pytest(tmp_path, STOPS_EARLY.format(error), "--jobs=2", "-x")
    assert done.returncode == 1, done
    assert (tmp_path / "stopped").exists() and not (tmp_path / "continued").exists()


EXITS = """
import atexit

def test_exit(tmp_path_factory):
    (old := tmp_path_factory.getbasetemp().parents[1] / "garbage-old").mkdir()
    atexit._run_exitfuncs()
    assert old.exists()
"""


def test_a_forked_worker_leaves_the_temporary_folders_to_its_parent(tmp_path):
    done = run_pytest(tmp_path, EXITS, "--jobs=2")
    assert "1 passed" in done.stdout, done.stdout


def test_the_matrix_of_servers_names_existing_tests():
    for test in {test for entry in ENTRIES.values() for test in entry.tests}:
        file, _, name = test.partition("[")[0].partition("::")
        source = (ROOT / "tests/python" / file).read_text(encoding="utf-8")
        assert not name or f"def {name}(" in source, test


@pytest.mark.parametrize("count", [1, 3, 15])
def test_consecutive_rotations_cover_every_case(monkeypatch, count):
    covered = set()
    for rotation in range(70, 74):
        monkeypatch.setattr(suite, "ROTATION", rotation)
        covered.update(share := suite.rotated(range(count), every=4))
        assert share
    assert len(covered) == count


_HOST = r"(?:\b(?:\d{1,3}\.){3}\d{1,3}|\blocalhost(?=:)|\[[\da-f:]+\])"
_FIXED_PORT = re.compile(rf"""{_HOST}(?::| port=|"(?:\.to_owned\(\))?, (?:port=)?"?)[1-9]""")
_OTHER_NETWORK = re.compile(r"(?<![\d.])(?!127\.|0\.0\.0\.0)(?:\d{1,3}\.){3}\d{1,3}:\{")
# Much faster than the two above, and matches wherever they do.
_ANY_HOST = re.compile(r'\.\d+\.\d+\.\d|localhost:|\[[\da-f:]+\](?::\d| port=|")')
# These files only parse or print their addresses, or replace them in a page before it runs.
_NEVER_CONNECTED = {
    *("test_config.py", "test_config_cli.py", "test_config_sources.py", "test_metrics_server.py"),
    *("test_containers_page.py", "test_operations_page.py", "test_service_pages.py"),
    *("test_event_bus_rabbitmq.py", "test_masking_forms.py"),
    # It connects only within network namespaces of its own.
    "test_raft_addresses.py",
}


def test_no_test_names_a_fixed_port_or_another_network():
    files = [*ROOT.glob("tests/**/*.py"), *ROOT.glob("tests/**/*.rs")]
    files += [
        file
        for folder in (ROOT / "src", *ROOT.glob("crates/*/src"))
        for file in (*folder.rglob("*_test.rs"), *folder.rglob("tests.rs"))
    ]
    found = [
        f"{file.relative_to(ROOT)}: {match[0]}"
        for file in files
        if file.name not in _NEVER_CONNECTED and _ANY_HOST.search(file.read_text())
        for pattern in (_FIXED_PORT, _OTHER_NETWORK)
        for match in pattern.finditer(file.read_text())
    ]
    assert found == [], "take an address from server_places, or from port::reserve in Rust"
