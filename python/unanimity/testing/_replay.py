"""`replay`: crashes a scenario at each crash point in turn, then recovers and runs a check.

    replay("shop:make_service", "shop:order", "shop:check")

This is not a simulation. The scenario runs in a real child process, which is killed at one of the
engine's named crash points (`UNANIMITY_CRASH_AT`). A second child opens the same directory,
recovers and runs the check. Invariants: every run has a separate directory; a point that the
scenario never reaches is reported as not reached, and proves nothing.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from itertools import count
from pathlib import Path
from typing import Any

from .._exceptions import ConfigError
from .._runtime.system import was_killed
from ._check import importable_name
from ._fork_server import shared

HOLDS, BROKEN, NOT_REACHED = "holds", "broken", "not reached"
_NO_CRASH = "no crash"

Named = Callable[..., Any] | str


@dataclass(frozen=True)
class ReplayResult:
    """The result of one crash test of `replay`, which kills the process at `point`.

    Examples:
        >>> from unanimity.testing import ReplayResult
        >>> ReplayResult("before_ask:commit:stock", "holds").state
        'holds'
    """

    point: str
    state: str
    """The result of the crash test: "holds", "broken" or "not reached".

    "holds" means that your `check` function passed after the crash, and "broken" that `check` or
    `scenario` failed. "not reached" means that the scenario finished without passing this point, so
    no crash was tested.
    """
    note: str = ""
    """If the state is "broken", the last part of the process's error output."""

    def __bool__(self) -> bool:
        return self.state != BROKEN


@dataclass(frozen=True)
class ReplayReport:
    """The report of `replay`, with a `ReplayResult` for each point at which it tested a crash.

    If you print the report, it is formatted as a table.

    Examples:
        >>> from unanimity.testing import ReplayReport, ReplayResult
        >>> print(ReplayReport((ReplayResult("before_ask:commit:stock", "holds"),)))
        result after a crash at each point
          before_ask:commit:stock  holds
    """

    results: tuple[ReplayResult, ...]

    def __bool__(self) -> bool:
        return not self.broken

    @property
    def broken(self) -> list[ReplayResult]:
        """The results of the crash tests in which your `check` or `scenario` function failed."""
        return [result for result in self.results if result.state == BROKEN]

    @property
    def reached(self) -> list[str]:
        """The names of the crash points that the scenario reached, and at which it was killed."""
        names = [result.point for result in self.results if result.state != NOT_REACHED]
        return [name for name in names if name != _NO_CRASH]

    def table(self) -> str:
        """Return the report as text, with one line for each crash point and its result."""
        width = max(len(result.point) for result in self.results)
        lines = [f"  {result.point:<{width}}  {result.state}" for result in self.results]
        return "\n".join(["result after a crash at each point", *lines])

    def __str__(self) -> str:
        return self.table()


class ReplayBroken(AssertionError):
    """Raised by `replay` if your `check` function fails after a crash, or your `scenario` fails.

    The attribute `report` has the results for all crash points.

    Examples:
        >>> from unanimity.testing import ReplayBroken, replay
        >>> def test_my_program():                        # run it with pytest
        ...     try:
        ...         replay("shop:make_service", "shop:sell_a_lamp", "shop:check_the_stock")
        ...     except ReplayBroken as error:
        ...         print(error.report)
        ...         raise
    """

    def __init__(self, report: ReplayReport) -> None:
        """Build a message with the failing points and their error output."""
        self.report = report
        notes = [f"{result.point}: {result.note}" for result in report.broken]
        super().__init__("\n".join([*notes, report.table()]))


def replay(
    make_service: Named,
    scenario: Named,
    check: Named,
    *,
    points: Iterable[str] | None = None,
    occurrences: int | None = 1,
    seconds: float = 120.0,
) -> ReplayReport:
    """Test that a program's data is correct after a crash, wherever the crash happens.

    For each crash point, such as just before a store commits, this function runs `scenario` in a
    new process, and kills the process at that point. It then starts the service again, lets it
    recover, and calls `check`. If a check fails, it raises ReplayBroken.

    The three functions must be defined at module level. You can also pass their names, as
    "module:function".

    Args:
        make_service: Takes a directory, and returns a `CoordinationService` that keeps its journal
            and stores there.
        scenario: An async function that takes the service and does the work to be interrupted.
        check: An async function that takes the recovered service, and raises if the data is wrong.
        points: The names of the crash points to test, such as "before_ask:commit:stock". That point
            is just before the store "stock" is asked to commit. By default, the scenario is run
            once without a crash, and every point that it passes is tested. The name of a point at a
            step contains the id of the step's saga or other coordination. Give your coordinations
            fixed ids, so that the names are the same each time the scenario runs.
        occurrences: A scenario can pass the same point several times, for example at each record
            that a workflow writes. By default, a crash is tested only the first time that the
            scenario reaches each point. With 2, another test crashes the second time, and so on.
            With None, a crash is tested every time.
        seconds: How long each child process may take to run `scenario` or `check`.

    Examples:
        >>> from unanimity.testing import replay
        >>> def test_my_program():                        # run it with pytest
        ...     replay("shop:make_service", "shop:sell_a_lamp", "shop:check_the_stock")
    """
    names = {
        "make": _name_of(make_service),
        "scenario": _name_of(scenario),
        "check": _name_of(check),
    }
    with tempfile.TemporaryDirectory(prefix="unanimity-replay-") as parent:
        first, found = _run_point(names, Path(parent) / "0", "", seconds)
        results = [first]
        if first.state == HOLDS:
            folders = (Path(parent) / str(number) for number in count(1))
            for point in found if points is None else points:
                results += _crashes_at(names, folders, point, occurrences, seconds)
    report = ReplayReport(tuple(results))
    if report.broken:
        raise ReplayBroken(report)
    if points is not None and not report.reached:
        raise ConfigError(f"the scenario does not reach any of the points {list(points)}")
    return report


def _crashes_at(
    names: dict[str, str],
    folders: Iterator[Path],
    point: str,
    occurrences: int | None,
    seconds: float,
) -> Iterator[ReplayResult]:
    """Crash at each of a point's first occurrences, or at the one that a `#n` suffix selects."""
    if "#" in point:
        yield _run_point(names, next(folders), point, seconds)[0]
        return
    for number in count(1) if occurrences is None else range(1, occurrences + 1):
        result, _ = _run_point(names, next(folders), f"{point}#{number}", seconds)
        if occurrences is None and result.state != HOLDS:
            if number == 1 or result.state == BROKEN:
                yield result
            return
        yield result


def _run_point(
    names: dict[str, str], folder: Path, point: str, seconds: float
) -> tuple[ReplayResult, list[str]]:
    """Crash at one point, recover and check. Without a point, also return all crash points."""
    folder.mkdir()
    shown = point.removesuffix("#1") or _NO_CRASH
    scenario_run = _child(names, "scenario", folder, point, seconds)
    if scenario_run.returncode == 0 and point:
        return ReplayResult(shown, NOT_REACHED), []
    if not (was_killed(scenario_run.returncode) if point else scenario_run.returncode == 0):
        note = f"the scenario itself failed: {scenario_run.stderr[-2000:]}"
        return ReplayResult(shown, BROKEN, note), []
    checked = _child(names, "check", folder, "", seconds)
    found: list[str] = [] if point else json.loads(scenario_run.stdout.splitlines()[-1])
    if checked.returncode != 0:
        return ReplayResult(shown, BROKEN, checked.stderr[-2000:]), found
    return ReplayResult(shown, HOLDS), found


def _child(
    names: dict[str, str], act: str, folder: Path, point: str, seconds: float
) -> subprocess.CompletedProcess[str]:
    environment = {
        name: value for name, value in os.environ.items() if name != "UNANIMITY_CRASH_AT"
    }
    if point:
        environment["UNANIMITY_CRASH_AT"] = point
    order = {"path": sys.path, "make": names["make"], "act": names[act], "folder": str(folder)}
    # Run the check from a second server, whose different hash seed changes the order of sets of
    # strings.
    return shared(act == "check").run(
        ["-m", "unanimity.testing._replay_child", act],
        input=json.dumps(order),
        environment=environment,
        timeout=seconds,
    )


def _name_of(function: Named) -> str:
    name = function if isinstance(function, str) else importable_name(function)
    if name is None:
        raise ConfigError(
            f"a child process cannot import {function!r}; pass a module-level function, or its name"
        )
    return name
