"""sagas.md names every method, and its example books what it should."""

from __future__ import annotations

import sys
from pathlib import Path
from xml.etree import ElementTree

import forked
from suite import ROOT
from unanimity import Saga

TEXT = (ROOT / "docs" / "how-to" / "sagas.md").read_text()


def test_every_method_of_a_saga_is_on_it() -> None:
    public = {name for name in dir(Saga) if not name.startswith("_")}
    # The page describes these in prose.
    hidden = {"check", "request", "operations"}
    assert [name for name in sorted(public - hidden) if f"saga.{name}(" not in TEXT.lower()] == []


def test_the_trip_booking_example_keeps_all_of_a_trip_or_nothing_of_it(tmp_path: Path) -> None:
    for letters in ("['bob: seat 1, room 101']", "[]"):
        done = forked.run(
            [
                *(sys.executable, "-W", "error"),
                str(ROOT / "examples" / "trip_booking.py"),
                str(tmp_path / "w"),
            ],
            capture_output=True,
            text=True,
            timeout=120,
        )
        assert done.returncode == 0, done.stderr
        # The first run provokes a timeout, whose warning is printed with its traceback.
        warnings = [line for line in done.stderr.splitlines() if line.startswith("store ")]
        timeout = "store 'payments': execute_operation() raised TimeoutError"
        timeout += " in the step 'payment' (charge) of 'trip-2'"
        assert warnings == ([] if letters == "[]" else [timeout]), done.stderr
        assert "trip-1: 4 steps, aborted" in done.stdout
        assert "the card is declined" in done.stdout
        assert "all 1 places are taken" in done.stdout
        assert "completed, 2 attempts" in done.stdout
        # The second run finds everything booked, and writes no second letter.
        assert done.stdout.endswith(f"letters: {letters}\n")
        assert "flights: ['bob'], rooms: ['bob']" in done.stdout
    for number in (1, 2, 3):
        drawing = ElementTree.parse(tmp_path / "w" / f"trip-{number}.svg").getroot()
        assert drawing.tag.endswith("svg")
