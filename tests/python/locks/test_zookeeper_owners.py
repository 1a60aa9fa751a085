"""The ZooKeeper locks of a transaction whose process has exited, or is frozen."""

import asyncio
import json
import os
import signal
import sys
from contextlib import asynccontextmanager
from dataclasses import replace

import pytest

import forked
import suite
from crash import increment_program
from oracles.block_counter import Counter, service_of, write
from servers.journal_databases import journal_dsn
from servers.lock_backends import fresh, lock_ensemble
from waiting import until, wait_until_stopped

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="platform: it needs /proc")

LONG_SESSION_MS = 60_000
# It times out long before such a session expires.
NEXT = write("two_phase_commit/strong", "next", 2)


@pytest.fixture
def survivor(request, postgres, tmp_path):
    """A service, and a process that has sent itself a signal while it commits an increment."""

    @asynccontextmanager
    async def start(signal_name, session_ms, **more):
        place = [lock_ensemble(request), f"/test/{fresh()}", session_ms]
        options = {
            "journal": journal_dsn(postgres),
            "lock_manager": ["ZooKeeperLockManager", place, {}],
        }
        counter = Counter(tmp_path)
        (tmp_path / f"apply.{signal_name}").touch()
        words = [sys.executable, increment_program.__file__, tmp_path, json.dumps(options)]
        service = service_of({"counter": counter}, options | more)
        async with service.lock_manager, service:
            environment = os.environ | {"PYTHONPATH": suite.python_path()}
            with forked.Popen(words, env=environment) as process:
                try:
                    await until(lambda: not list(tmp_path.glob("apply.*")), "the commit")
                    yield service, process, counter
                finally:
                    process.kill()

    return start


async def test_the_locks_of_an_exited_process_end_with_its_transaction(survivor):
    async with survivor("SIGKILL", LONG_SESSION_MS) as (service, process, counter):
        assert await asyncio.to_thread(process.wait) == -signal.SIGKILL
        result = await service.coordinate_transaction(NEXT)
        assert result.success, result
        assert counter.writes() == {"frozen": 1, "next": 2}


@pytest.mark.long
async def test_the_locks_of_a_frozen_process_outlast_a_takeover(survivor):
    async with survivor("SIGSTOP", LONG_SESSION_MS) as (service, process, counter):
        await asyncio.to_thread(wait_until_stopped, process.pid)
        assert (await service.wait_for("frozen")).success
        late = await service.lock_manager.acquire_lock("counter/n", "exclusive", "ann", 3)
        assert not late.acquired
        process.kill()
        await asyncio.to_thread(process.wait)
        assert (await service.coordinate_transaction(NEXT)).success
        assert counter.writes() == {"frozen": 1, "next": 2}


@pytest.mark.long
@pytest.mark.parametrize("waiter", ["request", "block"])
async def test_a_waiter_outlasts_the_session_of_a_finished_transaction(waiter, survivor):
    config = {"timeouts": {"lock_acquisition_timeout_seconds": 20}}
    async with survivor("SIGSTOP", 24_000, config=config) as (service, _, counter):
        if waiter == "request":
            result = await service.coordinate_transaction(replace(NEXT, timeout_seconds=300))
            assert result.success, result
        else:
            async with service.transaction("next") as tx:
                await tx.lock(counter, "n", timeout_seconds=20)
                tx.add(counter, "set", key="n", data={"id": "next", "value": 2})
        assert counter.writes() == {"frozen": 1, "next": 2}
