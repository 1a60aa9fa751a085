"""Paths of the repository, and what differs between `make test` and `make test-long`."""

from __future__ import annotations

import os
import random
import time
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, TypeVar

SUPPORT = Path(__file__).resolve().parent
ROOT = SUPPORT.parents[2]

LONG = bool(os.environ.get("UNANIMITY_TEST_LONG"))
"""Whether this is the long suite, which has larger sizes and fresh seeds."""

EXHAUSTIVE = bool(os.environ.get("UNANIMITY_TEST_ALL"))
"""Whether the long suite runs without rotation and time budgets, as before a release."""

ROTATION = int(os.environ.get("ROTATION") or 0)
"""Chooses a share of the long suite's cases. `make test-long` sets and prints it."""

# One for the process, so that `SEED` also repeats a test that asks twice.
_DEFAULT_SEED = random.SystemRandom().randrange(1_000_000) if LONG else 1
_Size = TypeVar("_Size")


def seed() -> int:
    """Print and return a seed: `SEED` if set, else fixed in the gate and fresh in a long run."""
    chosen = int(os.environ.get("SEED") or _DEFAULT_SEED)
    print(f"SEED={chosen}")
    return chosen


def sized(*, gate: _Size, long: _Size, release: _Size | None = None) -> _Size:
    """Choose a count, a duration or a list of cases for the suite that is running."""
    if EXHAUSTIVE and release is not None:
        return release
    return long if LONG else gate


def rotated(cases: Sequence[_Size], *, every: int) -> Sequence[_Size]:
    """Return one of `every` cases. Consecutive values of `ROTATION` cover all of them."""
    return cases if EXHAUSTIVE else cases[ROTATION % min(every, len(cases) or 1) :: every]


def budgeted(rounds: Iterable[_Size], seconds: float = 20, *, at_least: int = 1) -> Iterator[_Size]:
    """Yield the rounds of a random test. In the long suite, none starts after `seconds`.

    The first `at_least` rounds always run, for a test that asserts what its rounds have covered.
    """
    deadline = time.monotonic() + seconds
    for count, round in enumerate(rounds, 1):
        yield round
        if LONG and not EXHAUSTIVE and count >= at_least and time.monotonic() > deadline:
            print(f"the time budget has allowed {count} rounds")
            return


def python_path(*folders: Path) -> str:
    """Return a `PYTHONPATH` with which a child process can import support code and `folders`."""
    paths = [*map(str, folders), str(SUPPORT), os.environ.get("PYTHONPATH")]
    return os.pathsep.join(filter(None, paths))


def kill_sample(cases: list[Any]) -> list[Any]:
    """Choose cases of a kill matrix: all for a release, one of each point nightly, or a sample.

    The gate's sample has every stage (a crash point without its store or record), every path, and
    every point around the decision record.
    """
    by_stage: dict[str, list[Any]] = {}
    by_point: dict[str, list[Any]] = {}
    for case in cases:
        by_point.setdefault(case.point, []).append(case)
        stage, _, subject = case.point.partition(":")
        by_stage.setdefault(case.point if subject == "decision" else stage, []).append(case)
    # Rotate, so that the stages are tested with different stores.
    chosen = [same[number % len(same)] for number, same in enumerate(by_stage.values())]
    for case in cases:
        if all(case.path != other.path for other in chosen):
            chosen.append(case)
    nightly = [same[number % len(same)] for number, same in enumerate(by_point.values(), ROTATION)]
    return sized(gate=chosen, long=nightly, release=cases)
