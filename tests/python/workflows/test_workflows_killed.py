"""Typical workflows are killed at a journal record, and another process finishes them.

The gate runs some of the programs at a few records chosen by its seed; the long suite tries all.
"""

from __future__ import annotations

import random

import pytest

import suite
from unanimity.testing import replay
from user_code.workflow_programs import PROGRAMS, make_service

# Even the shortest program has more points before and after its records than this.
RECORDS = 12
CHOSEN = suite.sized(gate=PROGRAMS, long=suite.rotated(PROGRAMS, every=2))


@pytest.mark.sampled(every=3)
@pytest.mark.parametrize("program", CHOSEN, ids=lambda program: program.__name__)
def test_a_program_that_is_killed_at_any_record_ends_as_its_code_says(program) -> None:
    seed = suite.seed()
    chance = random.Random(seed)
    required = points = ["before_record", "after_record"]
    if not suite.LONG:
        early, late = chance.randrange(1, RECORDS // 2), chance.randrange(RECORDS // 2, 3 * RECORDS)
        required = [f"{point}#{early}" for point in points]
        # A short program finishes before the late point.
        points = [*required, f"{chance.choice(points)}#{late}"]
    report = replay(make_service, program, program, points=points, occurrences=None, seconds=60)
    print(len(report.reached), "kills")
    assert len(report.reached) >= (RECORDS if suite.LONG else 1)
    assert {it.removesuffix("#1") for it in required} <= set(report.reached), report
