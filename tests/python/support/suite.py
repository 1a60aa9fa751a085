"""Paths of the repository, and what differs between `make test` and `make test-long`."""

from __future__ import annotations

import os
import random
from pathlib import Path
from typing import Any, TypeVar

SUPPORT = Path(__file__).resolve().parent
ROOT = SUPPORT.parents[2]

LONG = bool(os.environ.get("UNANIMITY_TEST_LONG"))
"""Whether this is the long suite, which has larger sizes and fresh seeds."""

# One for the process, so that `SEED` also repeats a test that asks twice.
_DEFAULT_SEED = random.SystemRandom().randrange(1_000_000) if LONG else 1
_Size = TypeVar("_Size")


def seed() -> int:
    """Print and return a seed: `SEED` if set, else fixed in the gate and fresh in a long run."""
    chosen = int(os.environ.get("SEED") or _DEFAULT_SEED)
    print(f"SEED={chosen}")
    return chosen


def sized(*, gate: _Size, long: _Size) -> _Size:
    """Choose a count, a duration or a list of cases for the suite that is running."""
    return long if LONG else gate


def python_path(*folders: Path) -> str:
    """Return a `PYTHONPATH` with which a child process can import support code and `folders`."""
    paths = [*map(str, folders), str(SUPPORT), os.environ.get("PYTHONPATH")]
    return os.pathsep.join(filter(None, paths))


def kill_sample(cases: list[Any]) -> list[Any]:
    """Choose cases of a kill matrix: all in the long suite, and a sample in the gate.

    The sample has every stage (a crash point without its store or record), every path, and every
    point around the decision record.
    """
    by_stage: dict[str, list[Any]] = {}
    for case in cases:
        stage, _, subject = case.point.partition(":")
        by_stage.setdefault(case.point if subject == "decision" else stage, []).append(case)
    # Rotate, so that the stages are tested with different stores.
    chosen = [same[number % len(same)] for number, same in enumerate(by_stage.values())]
    for case in cases:
        if all(case.path != other.path for other in chosen):
            chosen.append(case)
    return sized(gate=chosen, long=cases)
