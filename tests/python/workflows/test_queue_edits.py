"""An edit of a queue is not ignored silently while an earlier service of the process runs."""

from __future__ import annotations

import warnings

import pytest

from unanimity import CoordinationService, durable


def workflow_with(limits, is_of_step):
    queue = durable.Queue("imports", **limits)

    @durable.step(name="fetch", queue=queue if is_of_step else None)
    async def fetch() -> None: ...

    @durable.workflow(name="ingest", queue=None if is_of_step else queue)
    async def ingest() -> None:
        await fetch()

    return ingest


@pytest.mark.parametrize("is_of_step", [False, True])
@pytest.mark.parametrize(
    ("before", "after", "warns"),
    [
        ({"max_running": 1}, {"max_running": 8}, True),
        ({"max_running": 1}, {}, True),
        ({"max_starts": 5, "per_seconds": 60}, {"max_starts": 5, "per_seconds": 1}, True),
        ({"max_running": 8}, {"max_running": 1}, False),
        ({"max_running": 8}, {"max_running": 8}, False),
        ({"max_per_process": 1}, {"max_per_process": 8}, False),
    ],
)
async def test_a_lower_limit_of_an_earlier_service(tmp_path, is_of_step, before, after, warns):
    def service(limits):
        workflows = [workflow_with(limits, is_of_step)]
        return CoordinationService({}, journal=tmp_path / "journal.db", workflows=workflows)

    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        async with service(before), service(after):
            pass
    assert any("lower limits for the queue 'imports'" in str(it.message) for it in caught) == warns
