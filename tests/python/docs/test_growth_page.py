"""The growth page shows the spread of every rate, and flags cliffs and failures."""

from __future__ import annotations

import json
import subprocess
import sys
from xml.etree import ElementTree

import pytest

from suite import ROOT

pytestmark = pytest.mark.long

PAGE = ROOT / "benches/results/growth.md"
PRINT = """
import json, sys
from growth_page import page, plots_of
first, *rows = map(json.loads, sys.stdin)
print(json.dumps([page(first["facts"], rows), plots_of(rows)]))
"""
FACTS = {
    "date": "2030-01-01",
    "cores": 2,
    "processor": "a",
    "memory GiB": 8,
    "kernel": "6",
    "journals on": "ext4",
    "python": "3.11",
    "rounds": 2,
}
AXIS = "concurrent coordinations"


def made_of(lines: str) -> tuple[str, dict[str, str]]:
    """Render the page and the plots from these rows."""
    done = subprocess.run(
        [sys.executable, "-c", PRINT],
        input=lines,
        capture_output=True,
        text=True,
        cwd=ROOT / "benches",
        timeout=60,
    )
    assert (done.returncode, done.stderr) == (0, "")
    page, plots = json.loads(done.stdout)
    return page, plots


def rows(axis: str, rates: dict[int, tuple[float, ...]]) -> str:
    """Results with these rates at these points."""
    others = {"p50_us": 10.0, "p99_us": 20.0, "cpu_us": 5.0, "memory_mib": 50.0}
    results = [
        {"axis": axis, "point": point, "rate": rate, **others}
        for point, runs in rates.items()
        for rate in runs
    ]
    return "".join(json.dumps(row) + "\n" for row in [{"facts": FACTS}, *results])


def test_a_fall_by_over_a_third_in_every_run_is_named_as_a_cliff() -> None:
    page, plots = made_of(rows(AXIS, {1: (900, 1_100), 4: (1_500, 1_700), 16: (750, 850)}))
    sentence = "**Cliff** from 4 to 16 concurrent coordinations: 50% fewer coordinations a second."
    assert page.count(sentence) == 2
    assert page.count("**Cliff**") == 2
    assert "| 4 | 1,600 | 1,500 | 1,700 |" in page
    root = ElementTree.fromstring(plots["concurrent-coordinations.svg"])
    tags = {element.tag.rpartition("}")[2] for element in root.iter()}
    assert tags <= {"svg", "style", "text", "line", "polyline", "circle"}


def test_the_dots_of_a_plot_are_on_its_line() -> None:
    _, plots = made_of(rows(AXIS, {1: (900, 1_100), 4: (1_500, 1_700), 16: (750, 850)}))
    root = ElementTree.fromstring(plots["concurrent-coordinations.svg"])
    dots = [f"{it.get('cx')},{it.get('cy')}" for it in root.findall("{*}circle")]
    assert dots == root.find("{*}polyline").get("points").split()


def test_runs_that_differ_by_more_than_the_fall_are_no_cliff() -> None:
    page, _ = made_of(rows(AXIS, {1: (400, 2_000), 4: (500, 600)}))
    assert "**Cliff**" not in page
    assert "None in these runs." in page


def test_a_cliff_is_measured_in_operations_per_second() -> None:
    page, _ = made_of(rows("operations", {10: (1_000, 1_000), 100: (90, 90), 1_000: (4, 4)}))
    assert "from 10 to 100" not in page
    assert "**Cliff** from 100 to 1,000 operations: 56% fewer operations a second." in page


def test_a_point_that_failed_is_named_with_its_reason() -> None:
    failed = {"axis": AXIS, "point": 10_000, "failed": "no more memory"}
    page, _ = made_of(rows(AXIS, {1: (1_000,)}) + json.dumps(failed) + "\n")
    assert "**Failed** at 10,000 concurrent coordinations: no more memory" in page


def test_the_page_is_that_of_the_kept_results() -> None:
    kept = PAGE.with_suffix(".jsonl")
    if not kept.exists():
        pytest.skip("`make bench-growth` has not been run to its end yet")
    page, plots = made_of(kept.read_text())
    assert PAGE.read_text() == page
    folder = PAGE.with_suffix("")
    assert {path.name: path.read_text() for path in folder.glob("*.svg")} == plots
