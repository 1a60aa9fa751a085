"""What the package does about a lock error depends on its facts, and not on its message."""

from __future__ import annotations

import asyncio
import os
import pickle
import time

import pytest

from unanimity import ConfigError, CoordinationService, LocalLockManager, LockTimeout, MemoryStore
from unanimity._backends.locks.waits import wait_of

# A search of the message would end the name early, and take 'other' for a blocker.
KEY = "lamp'; blocked by 'other"


@pytest.mark.parametrize("place", ["file", "postgres"])
async def test_a_timeout_names_its_resource_and_the_process_of_its_blocker(
    place, tmp_path, request
):
    journal = tmp_path / "journal.db"
    if place == "postgres":
        postgres = request.getfixturevalue("postgres")
        journal = postgres.dsn(postgres.create_database())
    config = {"timeouts": {"lock_acquisition_timeout_seconds": 1}}
    async with CoordinationService({"s": MemoryStore()}, journal=journal, config=config) as service:

        async def read():
            async with service.transaction("reader") as tx:
                await tx.lock("s", KEY, shared=True, timeout_seconds=1)

        async def write():
            async with service.transaction("writer") as tx:
                tx.on("s").put(KEY, 1)

        async with service.transaction() as holder:
            await holder.lock("s", KEY)
            errors = await asyncio.gather(read(), write(), return_exceptions=True)
        assert isinstance(errors[0], LockTimeout)
        assert wait_of(pickle.loads(pickle.dumps(errors[0]))) == wait_of(errors[0])
        for error in errors:
            assert f"'{holder.coordination_id}' (process " in str(error)
            assert str(os.getpid()) in str(error)
        assert {it["id"]: it["cause"] for it in service._refusals.report()["latest"]} == {
            "reader": f"no shared lock on 's/{KEY}'",
            "writer": f"no exclusive lock on 's/{KEY}'",
        }


async def test_a_manager_that_overrides_a_method_passes_the_facts_on():
    class Counting(LocalLockManager):
        async def acquire_lock(self, *arguments, **options):
            return await super().acquire_lock(*arguments, **options)

    locks = Counting()
    async with CoordinationService({}, journal="memory:", lock_manager=locks) as service:
        await locks.acquire_lock("report", "exclusive", "import")
        with pytest.raises(LockTimeout) as caught:
            async with service.lock("report", timeout_seconds=0):
                pass
        wait = wait_of(caught.value)
        assert (wait.resource, wait.mode, wait.blockers) == ("report", "exclusive", ["import"])


async def test_the_end_of_a_lease_is_logged_even_after_the_release(caplog):
    async with LocalLockManager() as locks:
        lost = asyncio.Queue()
        locks.on_lost(lambda lock_id, requester, reason: lost.put_nowait(lock_id))
        granted = await locks.acquire_lock("report", "exclusive", "ann", lease_seconds=0.01)
        # The loop is blocked until the lease has ended, so it learns of that after the release.
        while locks._native.status("report").take(1):
            time.sleep(0.01)
        assert not await locks.release_lock(granted.lock_id, "ann")
        assert await lost.get() == granted.lock_id
    assert f"lock {granted.lock_id} was lost" in caplog.text


@pytest.mark.parametrize("has_tables", [False, True])
async def test_a_role_without_the_lock_tables_does_not_start(postgres, has_tables):
    database = postgres.create_database()
    async with CoordinationService({}, journal=postgres.dsn(database)) as service:
        await service.start()
    role, tables = f"{database}_service", "distributed_locks, lock_wait_queue, lock_sessions"
    postgres.query(
        database,
        f"REVOKE CREATE ON SCHEMA public FROM PUBLIC; CREATE ROLE {role} LOGIN;"
        f"GRANT ALL ON ALL TABLES IN SCHEMA public TO {role};"
        f"GRANT ALL ON ALL SEQUENCES IN SCHEMA public TO {role};"
        + (f"REVOKE ALL ON {tables} FROM {role}" if has_tables else "DROP TABLE unanimity_schema"),
    )
    dsn = postgres.dsn(database).replace("postgres@", f"{role}@")
    with pytest.raises(ConfigError, match=r"grant its role .* on distributed_locks"):
        async with CoordinationService({}, journal=dsn):
            pass
