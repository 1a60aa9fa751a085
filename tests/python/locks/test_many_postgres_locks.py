"""A requester may have more locks than fit in the PostgreSQL server's own lock table."""

import asyncio
import os
import signal
import sys

import pytest

import forked
import suite
from servers.postgres_cluster import PostgresCluster
from unanimity import CommitResult, CoordinationService, LockType, PostgresLockManager
from waiting import until

COUNT = 5000
KILLED = """
import asyncio, os, signal, sys
from unanimity import *

class Store:
    store_name = "s"
    async def prepare_transaction(self, request): return PrepareResult("s", "COMMIT")
    async def abort_transaction(self, id): pass
    async def commit_transaction(self, id): os.kill(os.getpid(), signal.SIGKILL)

async def main(dsn, count):
    operations = [{"store": "s", "type": "put", "key": f"k{n}"} for n in range(int(count))]
    kind = CoordinationType.TWO_PHASE_COMMIT
    async with CoordinationService({"s": Store()}, journal=dsn) as service:
        request = CoordinationRequest("import", kind, ["s"], operations, 120)
        await service.coordinate_transaction(request)

asyncio.run(main(*sys.argv[1:]))
"""


class Committer:
    store_name = "s"

    async def prepare_transaction(self, request):
        raise AssertionError("the transaction is already prepared")

    async def abort_transaction(self, id):
        raise AssertionError("the transaction is already decided")

    async def commit_transaction(self, id):
        return CommitResult("s", "SUCCESS")


@pytest.fixture
def small():
    with PostgresCluster(0, max_locks_per_transaction="10", max_connections="20") as server:
        yield server


def locks_in(server, database):
    return int(server.query(database, "SELECT count(*) FROM distributed_locks")[0][0])


async def test_release_all_releases_them_and_grants_the_waiters(small):
    database = small.create_database()
    wanted = [(f"r{number:04}", LockType.EXCLUSIVE) for number in range(COUNT)]
    async with PostgresLockManager(small.dsn(database)) as locks:
        (kept,) = await locks.acquire_many([("kept", LockType.EXCLUSIVE)], "other")
        await locks.acquire_many(wanted, "owner", 60)
        waits = [
            asyncio.ensure_future(locks.acquire_many([it], f"waiter {it[0]}", 60))
            for it in wanted[::1000]
        ]
        waiting = "SELECT count(*) FROM lock_wait_queue"
        await until(lambda: small.query(database, waiting) == [[str(len(waits))]])
        assert await asyncio.wait_for(locks.release_all("owner"), 30) == COUNT
        await asyncio.gather(*waits)
        assert kept.is_held
        assert locks_in(small, database) == 1 + len(waits)
    assert "out of shared memory" not in small.log()


@pytest.mark.skipif(sys.platform != "linux", reason="platform: it needs signals")
async def test_the_next_service_releases_those_of_a_killed_transaction(small, tmp_path):
    database = small.create_database()
    (program := tmp_path / "killed.py").write_text(KILLED)
    words = [sys.executable, program, small.dsn(database), str(COUNT)]
    with forked.Popen(words, env=os.environ | {"PYTHONPATH": suite.python_path()}) as process:
        assert await asyncio.to_thread(process.wait) == -signal.SIGKILL
    assert locks_in(small, database) >= COUNT
    async with CoordinationService({"s": Committer()}, journal=small.dsn(database)) as service:
        assert (await service.wait_for("import", 60)).success
        await until(lambda: locks_in(small, database) == 0)
    assert "out of shared memory" not in small.log()
