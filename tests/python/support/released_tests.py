"""Runs the last release's own Python tests, unchanged, against the installed build.

    python released_tests.py [ARGUMENTS OF PYTEST, such as --jobs=4 tests/python/locks -k block]

The tests run in a temporary checkout of the release, with its examples and its manual. Exits with 1
if a test fails that `released_differences.txt` does not list.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path
from shutil import copy, copytree, ignore_patterns, rmtree

import pytest

SUPPORT = Path(__file__).resolve().parent
ROOT = SUPPORT.parents[2]
DIFFERENCES = SUPPORT.parent / "released_differences.txt"
_ENTRY = re.compile(r"(\S+\.py(?:::.+?)?) +(?:private|wording|wrong|ordered): +\S.*")


def read_differences() -> tuple[str, list[str]]:
    """Return the release's commit, and the node ids of the tests that may fail."""
    commits, tests = [], []
    for number, line in enumerate(DIFFERENCES.read_text(encoding="utf-8").splitlines(), 1):
        if line.startswith("release "):
            commits.append(line.split()[1])
        elif entry := _ENTRY.fullmatch(line):
            tests.append(f"tests/python/{entry[1]}")
        elif line and not line.startswith("#"):
            sys.exit(f"{DIFFERENCES}:{number}: expected TEST KIND: REASON, as the header says")
    if len(commits) != 1:
        sys.exit(f"{DIFFERENCES} must have one line `release COMMIT`")
    return commits[0], tests


def check_out(commit: str, folder: Path) -> None:
    """Create the release's tree, in which the package and `target` are the current ones."""
    subprocess.run(["git", "clone", "-q", "--shared", "--no-checkout", ROOT, folder], check=True)
    if subprocess.run(["git", "checkout", "-q", "--detach", commit], cwd=folder).returncode:
        sys.exit(f"the history lacks release {commit}; run git fetch --unshallow")
    package = Path("python", "unanimity")
    rmtree(folder / package)
    # Tests that walk the sources would not follow a link to a folder.
    copytree(
        ROOT / package,
        folder / package,
        copy_function=os.symlink,
        ignore=ignore_patterns("__pycache__"),
    )
    # The console has no public constructor, and many tests request its pages through this file.
    client = Path("tests", "python", "support", "operating", "console_client.py")
    copy(ROOT / client, folder / client)
    (folder / "target").symlink_to(ROOT / "target")


class Outcomes:
    """A plugin that collects the node ids of the tests and files that have passed or failed."""

    def __init__(self) -> None:
        self.passed: set[str] = set()
        self.failed: set[str] = set()
        self.is_complete = True

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.failed:
            self.failed.add(report.nodeid)
        elif report.when == "call":
            self.passed.add(report.nodeid)

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        if report.failed:
            self.failed.add(report.nodeid)

    def pytest_collection_finish(self, session: pytest.Session) -> None:
        # Otherwise the release ignores --jobs if one of its files cannot be imported.
        session.testsfailed = 0

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        # Set if a worker has died, so that some tests have not run.
        self.is_complete = not session.shouldfail


def covers(entry: str, test: str) -> bool:
    return test == entry or test.startswith((f"{entry}::", f"{entry}["))


def main(arguments: list[str]) -> int:
    commit, listed = read_differences()
    # The release has its own support code, and its gate has fixed sizes and seeds.
    sys.path[:] = [it for it in sys.path if Path(it).resolve() != SUPPORT]
    for name in ("UNANIMITY_TEST_LONG", "UNANIMITY_TEST_ALL", "PYTEST_TIMEOUT", "ROTATION", "SEED"):
        os.environ.pop(name, None)
    outcomes, folder = Outcomes(), Path(tempfile.mkdtemp(prefix="released-")).resolve()
    process = os.getpid()
    try:
        check_out(commit, folder)
        os.chdir(folder)
        code = pytest.main(["-q", "--continue-on-collection-errors", *arguments], [outcomes])
    finally:
        # The release's test processes are forks of this one.
        if os.getpid() == process:
            os.chdir(ROOT)
            rmtree(folder)
    broken = sorted(it for it in outcomes.failed if not any(covers(one, it) for one in listed))
    for entry in listed:
        has_run = any(covers(entry, it) for it in outcomes.passed)
        if has_run and not any(covers(entry, it) for it in outcomes.failed):
            print(f"listed, but passed: {entry}")
    for test in broken:
        print(f"broken promise: {test}")
    print(
        f"release {commit}: {len(outcomes.passed - outcomes.failed)} passed, "
        f"{len(outcomes.failed) - len(broken)} differ as listed, {len(broken)} broken"
    )
    if broken or not outcomes.is_complete:
        return 1
    # A file that cannot be imported has no tests.
    explained = pytest.ExitCode.TESTS_FAILED, pytest.ExitCode.NO_TESTS_COLLECTED
    return 0 if outcomes.failed and code in explained else int(code)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
