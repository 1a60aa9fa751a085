"""What happens to a transaction's locks if its journal is lost, or its lock server is unfit."""

import asyncio
import json
import os
import shutil
import signal
import subprocess
import sys
from contextlib import AsyncExitStack, asynccontextmanager, suppress

import psycopg
import pytest
from psycopg.errors import ProgramLimitExceeded

import forked
import suite
from crash import increment_program
from oracles.block_counter import Counter, service_of, write
from servers.journal_databases import journal_dsn
from servers.lock_backends import fresh, lock_ensemble, try_lock
from servers.postgres_cluster import PostgresCluster, find_postgres
from servers.zookeeper_server import ZooKeeperServer, find_zookeeper
from unanimity import (
    CoordinationService,
    LockError,
    MemoryStore,
    PostgresLockManager,
    TransactionAborted,
    ZooKeeperLockManager,
)
from waiting import until

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="platform: it needs signals")

SESSION = {"session_timeout_ms": 2000}


@pytest.fixture
def abandoned(request, postgres, tmp_path):
    """Kills a process while it commits the transaction `frozen`, and returns the lock manager."""

    async def abandon(kind):
        if kind == "postgres":
            locks = ["PostgresLockManager", [journal_dsn(postgres)], SESSION]
        else:
            locks = ["ZooKeeperLockManager", [lock_ensemble(request), f"/test/{fresh()}"], SESSION]
        options = json.dumps({"journal": journal_dsn(postgres), "lock_manager": locks})
        (tmp_path / "apply.SIGKILL").touch()
        words = [sys.executable, increment_program.__file__, tmp_path, options]
        with forked.Popen(words, env=os.environ | {"PYTHONPATH": suite.python_path()}) as process:
            assert await asyncio.to_thread(process.wait) == -signal.SIGKILL
        return locks

    return abandon


@pytest.mark.long
@pytest.mark.parametrize("kind", ["postgres", "zookeeper"])
async def test_a_service_releases_the_locks_of_a_lost_journal_when_told_to(
    kind, abandoned, postgres, tmp_path
):
    options = {"journal": journal_dsn(postgres), "lock_manager": await abandoned(kind)}
    service = service_of({"counter": Counter(tmp_path)}, options)
    async with service.lock_manager as locks, service:

        async def is_released():
            await locks.release_all("frozen")
            return not await service.locks()

        blocked = await try_lock(locks, "counter/n", "exclusive", "ann")
        assert "blocked by 'frozen'" in blocked.error_message
        assert {it.requester_id for it in await service.locks()} == {"frozen"}
        await until(is_released, "the release")
        result = await service.coordinate_transaction(write("two_phase_commit/strong", "next", 2))
        assert result.success, result


class SlowStore(MemoryStore):
    """Holds back the commit of the transaction `first`."""

    def __init__(self):
        super().__init__()
        self.is_called, self.is_open = asyncio.Event(), asyncio.Event()

    async def commit_transaction(self, transaction_id):
        if transaction_id == "first":
            self.is_called.set()
            await self.is_open.wait()
        return await super().commit_transaction(transaction_id)


@pytest.fixture
def emptied(tmp_path):
    """A service whose ZooKeeper was emptied while the transaction `first` sets `n` to 1."""
    if find_zookeeper() is None:
        pytest.skip("ZooKeeper is not installed")

    @asynccontextmanager
    async def start(is_new=False):
        async def token():
            with suppress(LockError):
                async with locks.lock("other", "exclusive", "ann") as lock:
                    return lock.fencing_token

        async def has_caught_up():
            return (await token() or 0) > highest

        async def first():
            async with service.transaction("first") as tx:
                tx.on(store).put("n", 1)

        store = SlowStore()
        with ZooKeeperServer() as server:
            locks = ZooKeeperLockManager(server.hosts, **SESSION)
            service = CoordinationService({"s": store}, journal=tmp_path / "j", lock_manager=locks)
            async with locks, service:
                committing = asyncio.ensure_future(first())
                await until(store.is_called.is_set, "the commit")
                highest = await token()
                server.kill()
                shutil.rmtree(server.folder / "data" / "version-2")
                await asyncio.to_thread(server.start)
                try:
                    if is_new:
                        manager = ZooKeeperLockManager(server.hosts, **SESSION)
                        settings = {"journal": tmp_path / "j", "lock_manager": manager}
                        async with manager, CoordinationService({"s": store}, **settings) as new:
                            yield new, store
                    else:
                        # The store would reject a token that is lower than that of `first`.
                        await until(has_caught_up, "a higher token")
                        yield service, store
                finally:
                    store.is_open.set()
                    await committing

    return start


@pytest.mark.long
async def test_a_store_keeps_a_prepared_key_after_zookeeper_is_emptied(emptied):
    async with emptied() as (service, store):
        with pytest.raises(TransactionAborted, match="the prepared transaction 'first'"):
            async with service.transaction(consistency_level="session") as tx:
                tx.on(store).put("n", 2)


@pytest.mark.long
async def test_a_service_that_starts_after_zookeeper_is_emptied_respects_open_work(emptied):
    async with emptied(is_new=True) as (service, store):
        with pytest.raises(LockError, match="'first'"):
            async with service.transaction() as tx:
                await tx.lock(store, "n", timeout_seconds=1)


@pytest.mark.long
async def test_no_update_is_lost_after_zookeeper_is_emptied(emptied):
    async with emptied() as (service, store):
        with pytest.raises(LockError, match="'first'"):
            async with service.transaction() as tx:
                await tx.lock(store, "n", timeout_seconds=1)
        store.is_open.set()
        async with service.transaction() as tx:
            await tx.lock(store, "n")
            tx.on(store).put("n", await store.get("n") + 1)
        assert await store.get("n") == 2


@pytest.mark.long
@pytest.mark.parametrize(
    ("setting", "cause"),
    [
        ("maxClientCnxns=1", "closes each new connection"),
        ("enforce.auth.enabled=true\nenforce.auth.schemes=digest", "SASL"),
    ],
)
async def test_an_error_says_why_zookeeper_turns_a_client_away(setting, cause):
    if find_zookeeper() is None:
        pytest.skip("ZooKeeper is not installed")
    server = ZooKeeperServer()
    with (server.folder / "zoo.cfg").open("a") as config:
        print(setting, file=config)
    with server:
        managers = [ZooKeeperLockManager(server.hosts) for _ in range(2)]
        async with AsyncExitStack() as stack:
            with pytest.raises(LockError, match=cause):
                for locks in managers:
                    stack.push_async_callback(locks.close)
                    async with locks.lock("lamp", "exclusive", "ann", timeout_seconds=5):
                        pass


@pytest.mark.long
async def test_a_full_notification_queue_keeps_no_key_locked(caplog):
    version = subprocess.check_output([find_postgres(), "--version"], text=True).split()[2]
    if int(version.partition(".")[0]) < 17:
        pytest.skip("platform: before PostgreSQL 17, the queue always takes 8 GB")
    with PostgresCluster(max_notify_queue_pages="64") as server:
        dsn = server.dsn(server.create_database())
        async with (
            PostgresLockManager(dsn, **SESSION) as one,
            PostgresLockManager(dsn, **SESSION) as two,
            AsyncExitStack() as stack,
        ):
            await stack.enter_async_context(one.lock("lamp", "exclusive", "ann"))
            with psycopg.connect(dsn, autocommit=True) as stuck:
                stuck.execute("LISTEN other")
                stuck.execute("BEGIN; SELECT 1")
                with (
                    psycopg.connect(dsn, autocommit=True) as sender,
                    suppress(ProgramLimitExceeded),
                ):
                    while True:
                        sender.execute("SELECT pg_notify('other', repeat('x', 7000))")
                waiting = asyncio.ensure_future(try_lock(two, "lamp", "exclusive", "bob", 30))
                await until(lambda: "notification queue is full" in caplog.text)
                await stack.aclose()
                assert (await waiting).success
