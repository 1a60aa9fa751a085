"""A job that writes documents and batches of embeddings can be killed at any moment."""

import os
import random
import signal
import subprocess
import sys
import time

import pytest

import forked
import suite
from crash import ingestion


def job(root, count, **variables):
    words = [sys.executable, ingestion.__file__, str(root), str(count)]
    return forked.Popen(words, stdout=subprocess.PIPE, text=True, env=os.environ | variables)


LATER_POINTS = ["segment:full", "segment:written", "before_ask:commit:vectors"]


@pytest.mark.parametrize(
    "point", ["segment:marked", *(pytest.param(it, marks=pytest.mark.long) for it in LATER_POINTS)]
)
async def test_a_first_write_that_exceeds_a_segment_survives_a_kill(tmp_path, point):
    await ingestion.create(tmp_path)
    with job(tmp_path, 1, UNANIMITY_CRASH_AT=point) as process:
        assert process.wait(120) == -signal.SIGKILL
    await ingestion.ingest(tmp_path, 1)
    assert await ingestion.compare(tmp_path) == (2 if "commit" in point else 1)


@pytest.mark.long
async def test_the_stores_are_equal_after_each_of_100_random_kills(tmp_path):
    chance = random.Random(suite.seed())
    await ingestion.create(tmp_path)
    began = time.monotonic()
    await ingestion.ingest(tmp_path, 2)
    duration = time.monotonic() - began
    latest = 2
    unacknowledged = 0
    for _ in range(100):
        with job(tmp_path, 10_000) as process:
            assert process.stdout.readline() == "ready\n"
            time.sleep(chance.uniform(0, duration))
            process.kill()
            acknowledged = max(map(int, process.stdout), default=latest)
        assert process.returncode == -signal.SIGKILL
        latest = await ingestion.compare(tmp_path)
        assert latest - acknowledged in (0, 1)
        unacknowledged += latest - acknowledged
    print(f"{latest} revisions; {unacknowledged} kills were between a decision and its response")
    assert unacknowledged > 0
