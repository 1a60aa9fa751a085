"""A timeout never hides the cancellation of its caller."""

from __future__ import annotations

import asyncio

import pytest

from suite import ROOT
from unanimity._base.timeouts import with_timeout
from unanimity.testing._recorded_store import RecordedStore


@pytest.mark.parametrize("turns", range(1, 9))
async def test_a_reader_of_the_testing_kit_stops_whenever_it_is_cancelled(turns):
    async def read_repeatedly():
        for _ in range(20):
            await RecordedStore(None, 30).look(lambda store, key: asyncio.sleep(0), "key")

    reader = asyncio.ensure_future(read_repeatedly())
    for _ in range(turns):
        await asyncio.sleep(0)
    reader.cancel()
    with pytest.raises(asyncio.CancelledError):
        await reader


@pytest.mark.parametrize("seconds", [0, 0.01])
async def test_late_work_is_cancelled(seconds):
    work = asyncio.ensure_future(asyncio.Event().wait())
    with pytest.raises(asyncio.TimeoutError):
        await with_timeout(work, seconds)
    assert work.cancelled()


async def test_an_error_during_a_cancellation_is_raised_or_logged(caplog):
    started = asyncio.Event()

    async def work():
        started.set()
        try:
            await asyncio.Event().wait()
        finally:
            raise OSError("the disk is full")

    caller = asyncio.ensure_future(with_timeout(work(), 30))
    await started.wait()
    caller.cancel()
    # Python 3.12 and later raise the error.
    with pytest.raises((asyncio.CancelledError, OSError)) as raised:
        await caller
    assert "the disk is full" in f"{raised.value} {caplog.text}"


def test_only_workflows_use_the_timeout_of_asyncio():
    sources = (ROOT / "python" / "unanimity").rglob("*.py")
    users = {path.name for path in sources if "asyncio.wait_for(" in path.read_text()}
    assert users == {"timeouts.py", "mailbox.py"}
