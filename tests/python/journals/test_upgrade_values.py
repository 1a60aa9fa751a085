"""The runs of an earlier release continue, and their repeats match although values are packed."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from released import LAST, VERSION_0_2, released_python
from suite import SUPPORT
from waiting import eventually

pytestmark = pytest.mark.long("upgrade")

NEW = Path(sys.executable)


def new_database(request: pytest.FixtureRequest) -> str:
    postgres = request.getfixturevalue("postgres")
    return postgres.dsn(postgres.create_database())


@pytest.fixture(params=["file", "postgres"])
def journal(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    if request.param == "file":
        return str(tmp_path / "journal.db")
    return new_database(request)


@contextmanager
def process(python: Path, journal: str, role: str) -> Iterator[Callable[[str], str]]:
    command = [python, "-I", SUPPORT / "upgrade" / "upgrade_values.py", journal, role]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as it:

        def ask(line: str) -> str:
            print(line, file=it.stdin, flush=True)
            return it.stdout.readline().strip()

        assert it.stdout.readline() == "ready\n"
        yield ask


def start(ask: Callable[[str], str], *run_ids: str) -> None:
    for run_id in run_ids:
        assert ask(f"start {run_id}") == run_id
    eventually(lambda: all("more" in ask(f"state {it}") for it in run_ids), "the runs wait")


@pytest.mark.parametrize("release", [VERSION_0_2, LAST])
def test_runs_continue_and_their_repeats_match(journal: str, release: str) -> None:
    with process(released_python(release), journal, "worker") as old:
        start(old, "finished", "open")
        assert old("send finished") == old("result finished") == "True"
    with process(NEW, journal, "worker") as new:
        start(new, "open")
        assert new("start finished") == "finished"
        assert new("send open") == new("result open") == new("result finished") == "True"


def test_backups_of_both_generations_keep_their_runs(
    journal: str, request: pytest.FixtureRequest, tmp_path: Path
) -> None:
    def command(python: Path, *words: object) -> None:
        subprocess.run([python, "-I", "-m", "unanimity", *words], check=True)

    def restored(python: Path, name: str) -> str:
        copy = str(tmp_path / f"{name}-{python == NEW}.db")
        if journal.startswith("postgres"):
            copy = new_database(request)
        command(python, "restore", tmp_path / name, "--journal", copy)
        return copy

    older = released_python(LAST)
    with process(older, journal, "worker") as old:
        start(old, "open")
    # A backup does not migrate, so the older release can restore it.
    command(NEW, "backup", tmp_path / "before", "--journal", journal)
    command(NEW, "migrate", "--journal", journal)
    command(NEW, "backup", tmp_path / "after", "--journal", journal)
    for python, name in ((older, "before"), (NEW, "before"), (NEW, "after")):
        copy = restored(python, name)
        listed = [python, "-I", "-m", "unanimity", "list", "--runs", "--journal", copy]
        assert "open" in subprocess.check_output(listed, text=True)
        with process(python, copy, "worker") as ask:
            assert ask("send open") == ask("result open") == "True"
