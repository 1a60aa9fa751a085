"""A pytest plugin that selects a suite's tests, and enforces its rules for skips and timeouts.

The gate runs the tests that are not marked `long`. `make test-long` runs in parts: the part
`python` has the gate's tests and those marked `long` without an argument, and a test marked
`long("torture")` belongs to the part `torture`. Of a parametrized test marked `sampled(every=5)`,
the gate runs every fifth case, and the part `python` runs all.

`make test` leaves the integration tests to `make test-integrations`. They need more than
`requirements/test.txt`, PostgreSQL and ZooKeeper. Each test belongs to exactly one of the two
commands, whatever is installed: a test of `make test` that needs more fails.
"""

from __future__ import annotations

import re
import signal
from collections import Counter
from collections.abc import Generator
from functools import cache
from pathlib import Path
from time import monotonic
from typing import Any, TypeVar

import pytest
from pytest_timeout import Settings

from long_dependence import dependent_names
from servers import server_places
from suite import LONG, SUPPORT

PARTS = ("python", "faults", "torture", "browsers", "clients", "upgrade")

# A test that uses one of these fixtures needs no mark.
_PART_OF_FIXTURE = {
    "page": "browsers",
    **dict.fromkeys(("chroma_server", "falkor", "pgvector", "pgvector_server"), "clients"),
    "rabbitmq": "clients",
}
_LARGE_CLIENTS = ("aiormq", "chromadb", "falkordb", "ladybug", "lancedb", "pgvector")

# `make test` does not import these files and folders.
_INTEGRATION_FILES = (
    *("frameworks", "console/test_jupyterlab_browser.py", "console/test_watch_notebook.py"),
    *("docs/test_tour.py", "api/test_type_checkers.py"),
)
_INTEGRATION_PATHS = frozenset(SUPPORT.parent / name for name in _INTEGRATION_FILES)
_OPTIONAL_SERVERS = frozenset({"mariadb", "nats", "pgbouncer", "redis"})
# An integration test needs no mark if its id or one of its fixtures names what it needs.
_INTEGRATION_NAME = re.compile(
    r"(?<![a-z])(mariadb|(py|aio)?mysql|nats|redis|pgbouncer|pooler|s3|S3Store|zsh|fish"
    r"|boto3|botocore|celery|django|gevent|langchain|langgraph|llama_index|openai|pydantic_ai)"
    r"(?![a-z])"
)

EXPECTED = "platform: "
"""The start of the reason of a skip that no installation can prevent, such as for lack of root."""

_DEADLINE = pytest.StashKey[float]()
_Report = TypeVar("_Report", pytest.TestReport, pytest.CollectReport)


def with_client(value: object, client: str, id: str | None = None) -> object:
    """A parameter of a test that needs the module `client`, in the part that installs it."""
    marks = [pytest.mark.long("clients")] if client in _LARGE_CLIENTS else []
    return pytest.param(value, marks=marks, id=id or client)


def integration_if(is_integration: bool, *values: object, id: str | None = None) -> object:
    """A case of a parametrized test, which `make test` runs unless it is an integration."""
    return pytest.param(*values, marks=[pytest.mark.integration] if is_integration else [], id=id)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--part",
        action="append",
        choices=[*PARTS, "all"],
        help="run this part of the long suite instead of the gate's tests",
    )
    parser.addoption(
        "--without-gate",
        action="store_true",
        help="leave out the gate's tests, unless the long suite changes their sizes or seeds",
    )
    parser.addoption(
        "--integrations",
        choices=["with", "without", "only"],
        default="with",
        help="whether to run the tests of optional servers and of frameworks",
    )


class _InstantFailures:
    """Prints each failure as it happens, since the summary may be many minutes away."""

    def __init__(self, config: pytest.Config) -> None:
        self._config = config

    @pytest.hookimpl(trylast=True)
    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        terminal = self._config.pluginmanager.get_plugin("terminalreporter")
        if report.failed and terminal is not None:
            errors = [line for line in report.longreprtext.splitlines() if line.startswith("E ")]
            seeds = [line for line in report.capstdout.splitlines() if line.startswith("SEED=")]
            terminal.write_line("\n".join([f"\nfailed: {report.nodeid}", *seeds, *errors[:10]]))


def pytest_configure(config: pytest.Config) -> None:
    if not hasattr(config, "workerinput"):
        config.pluginmanager.register(_InstantFailures(config))
    config.addinivalue_line("markers", "long(part='python'): runs only in `make test-long`")
    config.addinivalue_line("markers", "integration: runs in `make test-integrations`")
    config.addinivalue_line("markers", "sampled(every): the gate runs one of so many cases")


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    return (config.getoption("--integrations") == "without" and _is_listed(collection_path)) or None


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    parts, integrations = config.getoption("--part"), config.getoption("--integrations")
    selected: list[pytest.Item] = []
    deselected: list[pytest.Item] = []
    cases: Counter[str] = Counter()
    for item in items:
        part = _long_part(item)
        if part is None and (sampled := item.get_closest_marker("sampled")):
            test = item.nodeid.partition("[")[0]
            part = "python" if cases[test] % _argument(sampled, "every") else None
            cases[test] += 1
        is_selected = not {part or "python", "all"}.isdisjoint(parts) if parts else part is None
        if is_selected and part is None and config.getoption("--without-gate"):
            is_selected = _differs_when_long(item)
        if is_selected and integrations != "with":
            is_selected = _is_integration(item) == (integrations == "only")
        (selected if is_selected else deselected).append(item)
    config.hook.pytest_deselected(items=deselected)
    items[:] = selected


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_make_scheduler(config: pytest.Config, log: Any) -> object:
    """With `--dist loadgroup`, distribute by test, except in files that have a module's fixture.

    Such a fixture may run a whole crash matrix. The mark `xdist_group` cannot keep its tests
    together, because xdist 3.8 ignores it under pytest 9.2.
    """
    from xdist.scheduler import LoadScopeScheduling

    @cache
    def shares_fixtures(file: str) -> bool:
        return 'scope="module"' in (config.rootpath / file).read_text(encoding="utf-8")

    class ByTest(LoadScopeScheduling):
        def _split_scope(self, nodeid: str) -> str:
            file = nodeid.partition("::")[0]
            return file if shares_fixtures(file) else nodeid

    return ByTest(config, log) if config.getoption("dist") == "loadgroup" else None


def _differs_when_long(item: pytest.Item) -> bool:
    """Whether the test, its class or one of its fixtures takes sizes or seeds from the suite."""
    name = item.nodeid.partition("[")[0].split("::")[1]
    return not dependent_names(item.path).isdisjoint([name, "pytestmark", *item.fixturenames])


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, exitstatus: int) -> None:
    if exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED and "deselected" in terminalreporter.stats:
        terminalreporter.write_line("To include the tests of the long suite, add --part=all.")
    if terminalreporter.config.getoption("--integrations") == "without":
        terminalreporter.write_line(
            "For optional servers and frameworks: `make test-integrations`, or INTEGRATIONS=1."
        )


def _argument(mark: pytest.Mark, name: str) -> Any:
    """The only argument of a mark, given by position or by name."""
    given = [*mark.args, *mark.kwargs.values()]
    if len(given) != 1 or set(mark.kwargs) - {name}:
        raise pytest.UsageError(f"the mark {mark.name} takes one argument, {name}")
    return given[0]


def _is_parameter(item: pytest.Item, name: str) -> bool:
    """Whether this is a parameter of the test, which pytest lists among its fixtures."""
    direct = (it.args[0] for it in item.iter_markers("parametrize") if "indirect" not in it.kwargs)
    return any(name in re.findall(r"\w+", str(names)) for names in direct)


def _long_part(item: pytest.Item) -> str | None:
    """The part of the long suite that has this test; None for a test of the gate."""
    marks = list(item.iter_markers("long"))
    named = [_argument(mark, "part") for mark in marks if mark.args or mark.kwargs]
    fixtures = [name for name in getattr(item, "fixturenames", ()) if name in _PART_OF_FIXTURE]
    named += [_PART_OF_FIXTURE[name] for name in fixtures if not _is_parameter(item, name)]
    if not named:
        return "python" if marks else None
    if named[0] not in PARTS:
        raise pytest.UsageError(f"{item.nodeid}: the part {named[0]!r} is not one of {PARTS}")
    return named[0]


def _is_listed(path: Path) -> bool:
    return not _INTEGRATION_PATHS.isdisjoint([path, *path.parents])


def _is_integration(item: pytest.Item) -> bool:
    names = " ".join([item.nodeid, *getattr(item, "fixturenames", ())])
    is_marked = item.get_closest_marker("integration") is not None
    return is_marked or _is_listed(item.path) or _INTEGRATION_NAME.search(names) is not None


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    """Detect a missing mark even on a machine that has the optional servers."""
    is_gate = not LONG and not item.config.getoption("--part")
    server_places.forbidden = (
        _OPTIONAL_SERVERS if is_gate and not _is_integration(item) else frozenset()
    )
    return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_timeout_set_timer(item: pytest.Item, settings: Settings) -> Generator[None, bool, bool]:
    """Repeat the timeout's signal, because its exception may stop only one task of a hung test."""
    item.stash[_DEADLINE] = monotonic() + settings.timeout
    is_set = yield
    if settings.method == "signal" and signal.getitimer(signal.ITIMER_REAL)[0]:
        signal.setitimer(signal.ITIMER_REAL, settings.timeout, min(settings.timeout, 30))
    return is_set


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport(
    item: pytest.Item,
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    is_late = monotonic() > item.stash.get(_DEADLINE, float("inf"))
    if is_late and report.passed and report.when == "call":
        report.outcome, report.longrepr = "failed", "the test suppressed its timeout"
    if hasattr(report, "wasxfail") and (is_late or not _is_known_fault(item, report)):
        # pytest's exit code ignores a failed report that has this attribute.
        del report.wasxfail
        report.outcome = "failed"
        report.longrepr = (
            "a known fault needs xfail(strict=True, raises=..., reason=...), and must fail in the "
            f"test's body before its timeout\n{report.longreprtext}"
        )
    return _without_unexpected_skip(report)


def _is_known_fault(item: pytest.Item, report: pytest.TestReport) -> bool:
    """Whether the test ran, and will fail the suite if it passes or raises another exception."""
    marks = [mark.kwargs for mark in item.iter_markers("xfail")]
    required = ("strict", "raises", "reason")
    is_declared = bool(marks) and all(it.get(name) for it in marks for name in required)
    return is_declared and report.when == "call"


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_make_collect_report() -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    return _without_unexpected_skip((yield))


def _without_unexpected_skip(report: _Report) -> _Report:
    if report.skipped and isinstance(report.longrepr, tuple):
        path, line, reason = report.longrepr
        if not reason.removeprefix("Skipped: ").startswith(EXPECTED):
            report.outcome = "failed"
            report.longrepr = f"{path}:{line}: unexpected skip ({reason}) without {EXPECTED!r}"
    return report
