"""Version 0.2.0 reads what is written while it is alive, and never misreads what was not."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from released import VERSION_0_2, needs, released_python
from servers.journal_databases import journal_dsn
from suite import SUPPORT
from waiting import eventually

pytestmark = pytest.mark.long("upgrade")

NEW = Path(sys.executable)


@pytest.fixture(params=["file", "postgres"])
def journal(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    if request.param == "file":
        return str(tmp_path / "journal.db")
    return journal_dsn(request.getfixturevalue("postgres"))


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


@needs(VERSION_0_2)
def test_a_live_older_process_finishes_the_runs_and_their_repeats_match_later(journal: str) -> None:
    older = released_python(VERSION_0_2)
    with process(older, journal, "client") as client:
        with process(NEW, journal, "worker") as new:
            start(new, "finished", "open")
            assert new("send finished") == client("result finished") == "True"
        with process(older, journal, "worker") as old:
            start(old, "open", "older")
            assert old("send open") == old("result open") == "True"
    with process(NEW, journal, "worker") as new:
        start(new, "older")
        assert new("start finished") == "finished"
        assert new("send older") == new("result older") == new("result open") == "True"


@needs(VERSION_0_2)
def test_after_a_downgrade_compact_runs_wait_for_the_newer_release(journal: str) -> None:
    with process(NEW, journal, "worker") as new:
        start(new, "finished", "open")
        assert new("send finished") == new("result finished") == "True"
    with process(NEW, journal, "client") as new:
        assert new("start unbegun") == "unbegun"
    with process(released_python(VERSION_0_2), journal, "worker") as old:
        assert "upgrade unanimity to read it" in old("result finished")
        assert old("send open") == old("send unbegun") == "True"
        with process(NEW, journal, "client") as new:
            eventually(lambda: "newer release" in new("state open"), "the run is parked")
            eventually(lambda: "newer release" in new("state unbegun"), "the run is parked")
            # This request is not packed, unlike the recorded one.
            assert new("start finished") == "finished"
    with process(NEW, journal, "worker") as new:
        assert new("result open") == new("result unbegun") == "True"


@needs(VERSION_0_2)
def test_an_older_erasure_finds_a_run_whose_arguments_have_their_own_row(tmp_path: Path) -> None:
    journal = str(tmp_path / "journal.db")
    with process(NEW, journal, "worker") as new:
        start(new, "open")
    with process(released_python(VERSION_0_2), journal, "eraser") as old:
        assert "still open" in old("erase annabelle")
