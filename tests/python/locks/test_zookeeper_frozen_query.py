"""A query that meets an expired ZooKeeper session continues in the next one."""

import signal
import subprocess
import sys
from contextlib import ExitStack

import pytest

import forked
from servers.lock_backends import fresh
from unanimity import sync
from waiting import eventually, is_readable

PROGRAM = """
import asyncio, os, signal, sys
from unanimity import ZooKeeperLockManager

async def main(hosts, root):
    async with ZooKeeperLockManager(hosts, root, 2000) as locks:
        await locks.acquire_lock("job", "shared", str(os.getpid()))
        print("holding", flush=True)
        queries = [asyncio.create_task(locks.check_lock_status("job")) for _ in range(300)]
        await asyncio.sleep(0)
        os.kill(os.getpid(), signal.SIGSTOP)
        await asyncio.gather(*queries, locks.list_locks(), return_exceptions=True)
        print("resumed", flush=True)

asyncio.run(main(*sys.argv[1:]))
"""


@pytest.mark.skipif(sys.platform == "win32", reason="platform: it needs SIGSTOP")
def test_the_engine_keeps_running_after_a_freeze_during_queries(zookeeper):
    place = [zookeeper.hosts, f"/{fresh()}"]
    with ExitStack() as stack, sync.ZooKeeperLockManager(*place) as locks:
        # The query must notice the end of the session first, so several processes try.
        processes = []
        for _ in range(6):
            process = forked.Popen([sys.executable, "-c", PROGRAM, *place], stdout=subprocess.PIPE)
            processes.append(stack.enter_context(process))
            stack.callback(process.kill)
            assert process.stdout.readline() == b"holding\n"
        eventually(lambda: not locks.list_locks(), "expired sessions")
        for process in processes:
            process.send_signal(signal.SIGCONT)
            assert is_readable(process.stdout, 30) and process.stdout.readline() == b"resumed\n"
