"""The check of a release's own tests fails for every difference that is not listed."""

import shutil
import subprocess
import sys

import pytest

from suite import SUPPORT

RELEASED = """
from unanimity import LIMIT

def test_limit():
    assert LIMIT == 1

def test_limit_is_positive():
    assert LIMIT > 0
"""


@pytest.mark.long
@pytest.mark.parametrize(
    ("source", "listed", "code"),
    [
        ("LIMIT = 1", "", 0),
        ("LIMIT = 2", "", 1),
        ("LIMIT = 2", "test_it.py::test_limit  ordered: the limit was raised", 0),
        ("LIMIT = 0", "test_it.py::test_limit  ordered: the limit was lowered", 1),
        ("LIMIT = 2", "test_it.py::test_limit", 1),
        ("", "", 1),
        ("", "test_it.py  private: it imports a private name", 0),
    ],
)
def test_only_listed_differences_pass(source, listed, code, tmp_path):
    assert check(tmp_path, {"test_it.py": RELEASED}, source, listed) == code


@pytest.mark.long
@pytest.mark.parametrize(("body", "code"), [("assert os.getpid() != MAIN", 0), ("os._exit(0)", 1)])
def test_workers_run_the_tests_although_a_file_cannot_be_imported(body, code, tmp_path):
    files = {
        "test_it.py": RELEASED,
        "test_jobs.py": f"import os\nMAIN = os.getpid()\ndef test_it(): {body}",
        "conftest.py": (SUPPORT / "forked_workers.py").read_text(),
    }
    listed = "test_it.py  private: it imports a private name"
    assert check(tmp_path, files, "", listed, "--jobs=2", "tests/python") == code


def check(folder, files, source, listed, *arguments):
    """Release these test files, replace the package's source, and return the check's exit code."""
    tests, package = folder / "tests/python", folder / "python/unanimity"
    (tests / "support/operating").mkdir(parents=True)
    (tests / "support/operating/console_client.py").touch()
    package.mkdir(parents=True)
    (package / "__init__.py").write_text("LIMIT = 1")
    for name, content in files.items():
        (tests / name).write_text(content)
    (folder / "pytest.ini").write_text(
        "[pytest]\npythonpath = python\naddopts = --disable-plugin-autoload"
    )
    git = ["git", "-C", folder, "-c", "user.name=a", "-c", "user.email=a@example.com"]
    for command in (["init"], ["add", "."], ["commit", "-m", "Release"], ["tag", "v1"]):
        subprocess.run([*git, *command], check=True, capture_output=True)
    (package / "__init__.py").write_text(source)
    (tests / "test_it.py").write_text("def test_nothing(): pass")
    (tests / "released_differences.txt").write_text(f"release v1\n{listed}\n")
    script = shutil.copy(SUPPORT / "released_tests.py", tests / "support")
    return subprocess.run([sys.executable, script, *arguments], check=False).returncode
