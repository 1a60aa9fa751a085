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
    tests, package = tmp_path / "tests/python", tmp_path / "python/unanimity"
    (tests / "support").mkdir(parents=True)
    package.mkdir(parents=True)
    (package / "__init__.py").write_text("LIMIT = 1")
    (tests / "test_it.py").write_text(RELEASED)
    (tmp_path / "pytest.ini").write_text(
        "[pytest]\npythonpath = python\naddopts = --disable-plugin-autoload"
    )
    git = ["git", "-C", tmp_path, "-c", "user.name=a", "-c", "user.email=a@example.com"]
    for command in (["init"], ["add", "."], ["commit", "-m", "Release"], ["tag", "v1"]):
        subprocess.run([*git, *command], check=True, capture_output=True)
    (package / "__init__.py").write_text(source)
    (tests / "test_it.py").write_text("def test_nothing(): pass")
    (tests / "released_differences.txt").write_text(f"release v1\n{listed}\n")
    script = shutil.copy(SUPPORT / "released_tests.py", tests / "support")
    assert subprocess.run([sys.executable, script], check=False).returncode == code
