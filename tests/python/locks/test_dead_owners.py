"""The locks of a transaction whose process has exited, or is frozen."""

import asyncio
import json
import os
import signal
import sys
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from dataclasses import replace

import pytest

import forked
import suite
from crash import borrower, frozen_holder, increment_program
from oracles.block_counter import Counter, service_of, write
from servers.journal_databases import journal_dsn
from servers.lock_backends import fresh, lock_ensemble
from servers.server_places import free_ports
from unanimity import LockTimeout, MemoryStore, RaftConsensusService, ZooKeeperLockManager
from waiting import until, wait_until_stopped

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="platform: it needs /proc")

LONG_SESSION_MS = 60_000
# It times out long before such a session expires.
NEXT = write("two_phase_commit/strong", "next", 2)
HOLDERS = pytest.mark.parametrize("program", [increment_program, borrower], ids=["own", "borrowed"])
MANAGERS = pytest.mark.parametrize("manager", ["postgres", "zookeeper"])


@pytest.fixture(autouse=True)
def manager():
    return "zookeeper"


def options_of(request, postgres, session_ms):
    if request.getfixturevalue("manager") == "postgres":
        dsn = journal_dsn(postgres)
        locks = ["PostgresLockManager", [dsn], {"session_timeout_ms": session_ms}]
        return {"journal": dsn, "lock_manager": locks}
    place = [lock_ensemble(request), f"/test/{fresh()}", session_ms]
    return {"journal": journal_dsn(postgres), "lock_manager": ["ZooKeeperLockManager", place, {}]}


@contextmanager
def running(program, folder, options):
    words = [sys.executable, program.__file__, folder, json.dumps(options)]
    with forked.Popen(words, env=os.environ | {"PYTHONPATH": suite.python_path()}) as process:
        try:
            yield process
        finally:
            process.kill()


@pytest.fixture
def survivor(request, postgres, tmp_path):
    """A service, and a process that has sent itself a signal while it commits an increment."""

    @asynccontextmanager
    async def start(signal_name, session_ms, own=None, other=None, program=increment_program):
        options = options_of(request, postgres, session_ms)
        counter = Counter(tmp_path)
        (tmp_path / f"apply.{signal_name}").touch()
        service = service_of({"counter": counter}, options | (own or {}))
        async with service.lock_manager, service:
            with running(program, tmp_path, options | (other or {})) as process:
                await until(lambda: not list(tmp_path.glob("apply.*")), "the commit")
                yield service, process, counter

    return start


@MANAGERS
@HOLDERS
async def test_the_locks_of_an_exited_process_end_with_its_transaction(survivor, program):
    async with survivor("SIGKILL", LONG_SESSION_MS, program=program) as (service, process, counter):
        assert await asyncio.to_thread(process.wait) == -signal.SIGKILL
        result = await service.coordinate_transaction(NEXT)
        assert result.success, result
        assert counter.writes() == {"frozen": 1, "next": 2}


@MANAGERS
async def test_a_borrowed_lock_stays_until_a_service_can_finish_its_transaction(
    request, postgres, tmp_path
):
    async def is_orphaned():
        held = {(it.resource_id, it.requester_id) for it in await locks.list_locks()}
        return held == {("counter", "frozen"), ("counter/n", "frozen")}

    options, counter = options_of(request, postgres, LONG_SESSION_MS), Counter(tmp_path)
    # A closed service stays among its manager's listeners, and must not take the other's place.
    closed = service_of({"other": MemoryStore()}, options)
    async with closed.lock_manager as locks:
        async with closed:
            pass
        (tmp_path / "apply.SIGKILL").touch()
        with running(borrower, tmp_path, options) as process:
            assert await asyncio.to_thread(process.wait) == -signal.SIGKILL
        async with service_of({"other": MemoryStore()}, options | {"lock_manager": locks}):
            await until(is_orphaned)
            assert not (await locks.acquire_lock("counter/n", "exclusive", "ann", 0)).acquired
    able = service_of({"counter": counter}, options)
    async with able.lock_manager, able:
        assert (await able.coordinate_transaction(NEXT)).success
    assert list(counter.writes().items()) == [("frozen", 1), ("next", 2)]


async def test_a_transaction_in_a_block_borrows_nothing(request, postgres):
    """It would wait behind the process's transactions that wait for its block."""

    class Watching(MemoryStore):
        async def prepare_transaction(self, request):
            holders[:] = [it.requester_id for it in await other.check_lock_status("notes/k")]
            return await super().prepare_transaction(request)

    options, holders = options_of(request, postgres, LONG_SESSION_MS), []
    service = service_of({"notes": Watching()}, options)
    other = ZooKeeperLockManager(*options["lock_manager"][1])
    async with other, service.lock_manager, service:
        async with service.transaction() as tx:
            tx.on("notes").put("first", 1)
        async with service.lock("job"), service.transaction("inner") as tx:
            tx.on("notes").put("k", 1)
    assert holders == ["inner"]


@pytest.mark.long
@pytest.mark.parametrize(
    ("manager", "program"),
    [("zookeeper", increment_program), ("zookeeper", borrower), ("postgres", borrower)],
    ids=["zookeeper-own", "zookeeper-borrowed", "postgres-borrowed"],
)
async def test_the_locks_of_a_frozen_process_outlast_a_takeover(survivor, program):
    async with survivor("SIGSTOP", LONG_SESSION_MS, program=program) as (service, process, counter):
        await asyncio.to_thread(wait_until_stopped, process.pid)
        assert (await service.wait_for("frozen")).success
        late = await service.lock_manager.acquire_lock("counter/n", "exclusive", "ann", 3)
        assert not late.acquired
        process.kill()
        await asyncio.to_thread(process.wait)
        assert (await service.coordinate_transaction(NEXT)).success
        assert counter.writes() == {"frozen": 1, "next": 2}


@pytest.mark.long
async def test_a_waiter_commits_after_a_follower_is_killed(survivor, tmp_path):
    async def is_waiting():
        infos = await service.lock_manager.check_lock_status("counter/n")
        return any(it.requester_id == "next" for it in infos)

    peers = [f"{name}=127.0.0.1:{port}" for name, port in zip("abc", free_ports(3), strict=True)]
    nodes = [RaftConsensusService(it, peers, data_dir=tmp_path / it) for it in "ab"]
    follower = ["RaftConsensusService", ["c", peers], {"data_dir": str(tmp_path / "c")}]
    own, other = {"consensus_service": nodes[0]}, {"consensus_service": follower}
    try:
        await asyncio.gather(*(node.start() for node in nodes))
        await until(lambda: nodes[0].leader_id, "a leader")
        async with survivor("SIGSTOP", LONG_SESSION_MS, own, other) as (service, process, counter):
            waiting = asyncio.ensure_future(service.coordinate_transaction(NEXT))
            await until(is_waiting)
            process.kill()
            await asyncio.to_thread(process.wait)
            assert (await waiting).success
            assert counter.writes() == {"frozen": 1, "next": 2}
    finally:
        await asyncio.gather(*(node.close() for node in nodes))


@pytest.mark.long
async def test_waiters_outlast_only_a_silent_session_and_no_chosen_timeout(
    request, postgres, tmp_path
):
    """The session ends after the default timeouts of 30 seconds, and before their extensions do."""

    async def submit(service, key, seconds=300):
        change = write(frozen_holder.KIND, fresh(), 2, key=key)
        result = await service.coordinate_transaction(replace(change, timeout_seconds=seconds))
        return result.code or "granted"

    async def lock(key, **timeout):
        try:
            async with service.transaction() as tx:
                await tx.lock("counter", key, **timeout)
        except LockTimeout:
            return "timeout"
        return "granted"

    async def behind_live_holder():
        waiters = asyncio.gather(submit(service, "live"), lock("live"))
        assert await lock("live", timeout_seconds=38) == "timeout"
        await live.release_all("live")
        return await waiters

    options = options_of(request, postgres, 34_000)
    bound = {"lock_manager": {"deadlock_detection": {"max_wait_time_seconds": 26}}}
    service, bounded = (
        service_of({"counter": Counter(tmp_path)}, options | more)
        for more in ({}, {"config": bound})
    )
    live = ZooKeeperLockManager(*options["lock_manager"][1])
    async with AsyncExitStack() as stack:
        for it in (live, service.lock_manager, service, bounded.lock_manager, bounded):
            await stack.enter_async_context(it)
        for key in ("live", "wanted"):
            assert (await live.acquire_lock(f"counter/{key}", "exclusive", key)).acquired
        process = stack.enter_context(running(frozen_holder, tmp_path, options))
        await asyncio.to_thread(wait_until_stopped, process.pid)
        await live.release_all("wanted")
        requests, blocks, chosen, behind_live = await asyncio.gather(
            asyncio.gather(*(submit(service, key) for key in frozen_holder.KEYS)),
            asyncio.gather(*map(lock, frozen_holder.KEYS)),
            asyncio.gather(
                submit(service, "named", seconds=26),
                submit(bounded, "named"),
                lock("named", timeout_seconds=26),
            ),
            behind_live_holder(),
        )
    aborted = "transaction.aborted.lock_timeout"
    assert requests == blocks == ["granted"] * len(frozen_holder.KEYS)
    assert chosen == [aborted, aborted, "timeout"]
    assert behind_live == [aborted, "timeout"]
