"""The locks of a file journal, when their server dies while others hold or await locks."""

import asyncio
import signal
from contextlib import asynccontextmanager

import pytest

from boundary.programs import line_of, start_forked
from unanimity import CoordinationService, LockError
from waiting import until, wait_until_stopped

HOLDER = """
from pathlib import Path
from unanimity import CoordinationService, LockLost

async def main():
    async with CoordinationService({}, journal="../journal.db") as service:
        try:
            async with service.lock(Path.cwd().name):
                print("held", flush=True)
                while not Path("end").exists():
                    await asyncio.sleep(0.01)
        except LockLost:
            print("result: lost")
        else:
            print("result: kept")

asyncio.run(main())
"""


@pytest.mark.long
async def test_a_frozen_process_keeps_its_lock_when_the_server_is_killed(tmp_path):
    with start_forked(HOLDER, tmp_path / "server") as server:
        line_of(server, "held")
        with start_forked(HOLDER, tmp_path / "frozen") as frozen:
            line_of(frozen, "held")
            frozen.send_signal(signal.SIGSTOP)
            server.kill()
            server.wait()
            async with CoordinationService({}, journal=tmp_path / "journal.db") as service:
                with pytest.raises(LockError, match=f"process {frozen.pid} is stopped"):
                    async with service.lock("frozen", timeout_seconds=3):
                        pass
                frozen.send_signal(signal.SIGCONT)
                async with service.lock("server", timeout_seconds=30):
                    (tmp_path / "frozen" / "end").touch()
                assert await asyncio.to_thread(line_of, frozen, "result") == "result: kept"


async def test_a_cancelled_request_does_not_reach_the_next_server(tmp_path):
    with start_forked(HOLDER, tmp_path / "server") as server:
        line_of(server, "held")
        async with (
            CoordinationService({}, journal=tmp_path / "journal.db") as service,
            service.lock("job"),
        ):
            locks = service._manager()

            async def is_queued():
                return len(await locks.check_lock_status("job")) == 2

            waiting = asyncio.create_task(locks.acquire_lock("job", "exclusive", "other", 300))
            await until(is_queued)
            server.send_signal(signal.SIGSTOP)
            wait_until_stopped(server.pid)
            waiting.cancel()
            await asyncio.wait([waiting])
            server.kill()
            server.wait()
            async with service.lock("server"):
                assert not await is_queued()


@asynccontextmanager
async def client_and_server(folder):
    with start_forked(HOLDER, folder / "server") as server:
        line_of(server, "held")
        async with (
            CoordinationService({}, journal=folder / "journal.db") as service,
            service.lock("job"),
        ):
            yield service._manager(), server


async def sent(call):
    task = asyncio.create_task(call)
    await asyncio.sleep(0)
    return task


@pytest.mark.long
@pytest.mark.parametrize("ending", ["cancellation", "timeout"])
async def test_a_late_grant_forms_no_deadlock_with_the_next_request(ending, tmp_path):
    async with client_and_server(tmp_path) as (locks, server):
        await locks.acquire_lock("a", "exclusive", "bob")
        server.send_signal(signal.SIGSTOP)
        wait_until_stopped(server.pid)
        timeout = 0 if ending == "timeout" else 300
        abandoned = await sent(locks.acquire_lock("z", "exclusive", "ann", timeout))
        bob = await sent(locks.acquire_lock("z", "exclusive", "bob"))
        if ending == "cancellation":
            abandoned.cancel()
        await asyncio.gather(abandoned, return_exceptions=True)
        await asyncio.gather(*locks._withdrawals)
        ann = await sent(locks.acquire_lock("a", "exclusive", "ann"))
        server.send_signal(signal.SIGCONT)
        assert (await bob).acquired
        await locks.release_all("bob")
        assert (await ann).acquired


@pytest.mark.long
@pytest.mark.parametrize("call", ["release", "downgrade"])
async def test_an_overdue_call_leaves_no_lock_on_this_server_or_the_next(call, tmp_path, caplog):
    async with client_and_server(tmp_path) as (locks, server):
        async with locks.lock("a", "exclusive", "ann") as lock:
            server.send_signal(signal.SIGSTOP)
            wait_until_stopped(server.pid)
            if call == "downgrade":
                with pytest.raises(LockError, match="is not responding"):
                    await locks.downgrade(lock, "shared")
        # A failed release does not change the block's outcome.
        assert "failed to release lock a:" in caplog.text
        server.send_signal(signal.SIGCONT)
        assert await locks.check_lock_status("a") == []
        server.kill()
        server.wait()
        assert await locks.check_lock_status("a") == []
