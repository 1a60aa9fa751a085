"""The command line in a terminal and in a pipe: colours, drawing, interrupts, closed pipes.

The tests use a real pseudo-terminal, and read its output as it arrives.
"""

from __future__ import annotations

import fcntl
import io
import json
import os
import pty
import signal
import struct
import subprocess
import termios
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

import forked
from operating.cli_journals import PROGRAM, environment, run, write_story
from unanimity.cli.output import print_json, say
from waiting import is_readable

_PATIENCE = 60.0
_COLOUR = "\x1b["


@pytest.fixture(scope="module")
def journal(tmp_path_factory: pytest.TempPathFactory) -> str:
    return str(write_story(tmp_path_factory.mktemp("story") / "journal.db"))


class Terminal:
    """A command whose input and output are a terminal."""

    def __init__(self, *arguments: str, columns: int = 0, **variables: str) -> None:
        self._own, other = pty.openpty()
        fcntl.ioctl(other, termios.TIOCSWINSZ, struct.pack("HHHH", 24, columns, 0, 0))
        self.text = ""
        self.process = forked.Popen(
            [*PROGRAM, *arguments],
            stdin=other,
            stdout=other,
            stderr=other,
            env=environment(**variables),
            start_new_session=True,
        )
        os.close(other)

    def read_until(self, words: str) -> None:
        """Read the output until it contains `words`."""
        deadline = time.monotonic() + _PATIENCE
        while words not in self.text:
            assert time.monotonic() < deadline, self.text
            assert self._read(), f"it ended without {words!r}: {self.text!r}"

    def read_all(self) -> tuple[int, str]:
        """Read to the end, and return the exit code and all output."""
        while self._read():
            pass
        return self.process.wait(_PATIENCE), self.text.replace("\r\n", "\n")

    def _read(self) -> bool:
        ready = is_readable(self._own, _PATIENCE)
        assert ready, f"it shows nothing more, and does not end: {self.text!r}"
        try:
            content = os.read(self._own, 65536)
        except OSError:
            # This is how a pseudo-terminal reports that it has no writer left.
            return False
        self.text += content.decode(errors="replace")
        return bool(content)

    def close(self) -> None:
        if self.process.poll() is None:
            self.process.kill()
            self.process.wait()
        os.close(self._own)


@contextmanager
def terminal(*arguments: str, columns: int = 0, **variables: str) -> Iterator[Terminal]:
    """Run a command in a terminal, and make sure that it ends with the block."""
    made = Terminal(*arguments, columns=columns, **variables)
    try:
        yield made
    finally:
        made.close()


@pytest.mark.sampled(every=3)
@pytest.mark.parametrize("verb", ["list", "stuck", "status"])
def test_a_terminal_has_colours_and_a_pipe_has_the_same_text_without(
    verb: str, journal: str
) -> None:
    with terminal(verb, "--journal", journal) as shown:
        _, text = shown.read_all()
    piped = run(verb, "--journal", journal).stdout
    assert _COLOUR not in piped
    assert _COLOUR in text or verb == "status"
    import re

    assert re.sub(r"\x1b\[\d+m", "", text) == piped


def test_a_table_fits_a_narrow_terminal_with_every_word(journal: str) -> None:
    with terminal("list", "--journal", journal, columns=50, NO_COLOR="1") as shown:
        _, text = shown.read_all()
    named = [line.split(maxsplit=1) for line in text.splitlines() if line]
    records = json.loads(run("list", "--journal", journal, "--json").stdout)
    ids = [record["coordination_id"] for record in records]
    assert [value for name, value in named if name == "id"] == ids


def test_the_picture_of_a_coordination_fits_a_narrow_terminal(journal: str) -> None:
    with terminal("show", "good", "--journal", journal, columns=60, NO_COLOR="1") as shown:
        _, text = shown.read_all()
    bars = [line for line in text.splitlines() if "│" in line]
    assert len(bars) == 3 and all(len(line) <= 60 for line in bars), text


@pytest.mark.long
def test_an_old_encoding_shows_what_it_can_and_json_stays_whole(journal: str) -> None:
    old = {"PYTHONIOENCODING": "ascii", "PYTHONUTF8": "0"}

    def ask(*arguments: str) -> str:
        # Use a separate process, because the encoding is chosen at startup.
        command = [*PROGRAM, *arguments, "--journal", journal]
        done = forked.run(command, capture_output=True, text=True, env=environment(**old))
        assert done.stderr == ""
        return done.stdout

    assert "-----" in ask("list")
    whole = run("stuck", "--journal", journal, "--json").stdout
    assert json.loads(ask("stuck", "--json")) == json.loads(whole)


@pytest.mark.parametrize(
    ("variables", "is_ascii"),
    [
        ({"LANG": "C"}, True),
        ({"LANG": "C", "LC_CTYPE": "C.UTF-8"}, True),
        ({"LANG": "en_GB.ISO-8859-1"}, True),
        ({"LC_ALL": "POSIX", "LANG": "C.UTF-8"}, True),
        ({"LANG": "C", "LC_ALL": "C.UTF-8"}, False),
        ({"LANG": "de_DE.UTF-8"}, False),
        ({"LANG": "de_DE"}, False),
        ({}, False),
    ],
)
def test_lines_are_drawn_with_what_the_terminal_is_said_to_have(
    variables: dict[str, str],
    is_ascii: bool,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    """Python writes UTF-8 in the locale C too, and says so in LC_CTYPE."""
    for name in ("LANG", "LC_ALL", "LC_CTYPE"):
        monkeypatch.delenv(name, raising=False)
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    say("Zoë  ──")
    assert capsys.readouterr().out == f"Zoë  {'--' if is_ascii else '──'}\n"


def test_json_with_escapes_is_indented_like_any_other(monkeypatch: pytest.MonkeyPatch) -> None:
    stdout = io.TextIOWrapper(io.BytesIO(), "ascii")
    monkeypatch.setattr("sys.stdout", stdout)
    print_json({"name": "Zoë"})
    stdout.seek(0)
    assert stdout.read() == '{\n  "name": "Zo\\u00eb"\n}\n'


@pytest.mark.long
def test_no_color_and_dumb_terminals_are_plain_and_force_color_is_not(journal: str) -> None:
    for variables in ({"NO_COLOR": "1"}, {"TERM": "dumb"}, {"NO_COLOR": "1", "FORCE_COLOR": "1"}):
        with terminal("stuck", "--journal", journal, **variables) as shown:
            assert _COLOUR not in shown.read_all()[1], variables
    assert _COLOUR in run("stuck", "--journal", journal, FORCE_COLOR="1").stdout
    assert _COLOUR not in run("stuck", "--journal", journal, FORCE_COLOR="").stdout
    # JSON output never has colours.
    document = run("stuck", "--journal", journal, "--json", FORCE_COLOR="1").stdout
    assert json.loads(document) and _COLOUR not in document


def test_top_draws_again_and_again_until_it_is_interrupted(journal: str) -> None:
    with terminal("top", "--interval", "0.05", "--journal", journal) as shown:
        shown.read_until("orphaned:")
        drawn = shown.text.count("\x1b[H\x1b[J")
        while shown.text.count("\x1b[H\x1b[J") < drawn + 3:
            assert shown._read()
        shown.process.send_signal(signal.SIGINT)
        code, text = shown.read_all()
    assert code == 130
    assert "Traceback" not in text


def test_top_prints_once_in_a_pipe_or_with_once(journal: str) -> None:
    piped = run("top", "--journal", journal)
    assert (piped.returncode, piped.stderr) == (0, "")
    assert "\x1b" not in piped.stdout and "orphan" in piped.stdout
    with terminal("top", "--once", "--journal", journal, NO_COLOR="1") as shown:
        code, text = shown.read_all()
    assert code == 0 and "\x1b" not in text and "orphan" in text


@pytest.mark.parametrize("verb", [["events", "tail", "--follow"], ["top"]])
def test_ctrl_c_is_130_and_one_line(verb: list[str], journal: str) -> None:
    with terminal(*verb, "--journal", journal) as shown:
        shown.read_until("s0" if verb[0] == "events" else "orphan")
        # As a terminal sends it: to the whole group.
        os.killpg(shown.process.pid, signal.SIGINT)
        code, text = shown.read_all()
    assert code == 130
    assert text.rstrip().endswith("unanimity: interrupted") and "Traceback" not in text


@pytest.mark.sampled(every=4)
@pytest.mark.parametrize(
    "arguments", [["list"], ["export"], ["export", "--json"], ["events", "tail", "--follow"]]
)
def test_a_closed_pipe_causes_no_traceback(arguments: list[str], journal: str) -> None:
    reading, writing = os.pipe()
    # Close the reader before any output.
    os.close(reading)
    done = forked.Popen(
        [*PROGRAM, *arguments, "--journal", journal],
        stdout=writing,
        stderr=subprocess.PIPE,
        text=True,
        env=environment(),
    )
    os.close(writing)
    _, err = done.communicate(timeout=_PATIENCE)
    assert (done.returncode, err) == (1, "")


def test_gc_shows_its_progress_on_a_terminal_and_nothing_of_it_in_a_pipe(
    journal: str, tmp_path: Path
) -> None:
    import shutil

    shutil.copytree(Path(journal).parent, tmp_path / "copy")
    copy = str(tmp_path / "copy" / "journal.db")
    with terminal("gc", "--older-than", "0", "--journal", copy) as shown:
        code, text = shown.read_all()
    assert code == 0 and "removing" in text and "█" in text
    piped = run("gc", "--older-than", "0", "--journal", journal, "--dry-run")
    assert (piped.returncode, piped.stderr) == (0, "")


@pytest.mark.parametrize("columns", [80, 120])
def test_doctor_fits_the_terminal_and_loses_no_word(journal: str, columns: int) -> None:
    arguments = "doctor", "--journal", journal
    with terminal(*arguments, columns=columns, NO_COLOR="1") as shown:
        _, text = shown.read_all()
    # A command or a path is never split.
    too_long = [it for it in text.splitlines() if len(it) > columns]
    assert all("`" in it or journal in it for it in too_long), text
    # The warnings depend on a measurement of the disk, which differs between two runs.
    found = [it for it in json.loads(run(*arguments, "--json").stdout) if it["severity"] == "bad"]
    assert found and all(it["mend"] in " ".join(text.split()) for it in found)
