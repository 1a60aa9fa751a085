"""A request that uses its block's lock keeps that key, even if its process is killed."""

import asyncio
import json
import os
import signal
import sys
from contextlib import AsyncExitStack
from dataclasses import replace
from pathlib import Path

import pytest

import forked
import suite
from oracles.block_counter import Counter, service_of, write
from servers.journal_databases import journal_dsn
from servers.lock_backends import fresh, lock_ensemble
from servers.server_places import free_ports
from unanimity import CoordinationService, Permanent, PostgresLockManager
from waiting import until

KINDS = ["two_phase_commit", "saga_orchestration", "saga_choreography", "eventual_consistency"]
MANAGERS = ["host", "restored host", "postgres", "zookeeper", "cluster"]
PLAIN = write("two_phase_commit/strong", "plain", 2)


def stores_in(folder):
    (folder / "other").mkdir(exist_ok=True)
    return {"counter": Counter(folder), "other": Counter(folder / "other")}


def of_block(kind):
    """Only a service with both stores can take it over."""
    request = write(f"{kind}/strong", "of-block", 1)
    operations = [request.operations[0] | {"store": "other"}, *request.operations]
    return replace(request, participating_stores=["counter", "other"], operations=operations)


async def die_in_block(folder, options, kind):
    service = service_of(stores_in(Path(folder)), json.loads(options))
    async with service, service.lock("counter/n"):
        await service.coordinate_transaction(of_block(kind))


async def die_as_adopter(folder, options, _):
    stores = stores_in(Path(folder))
    stores["counter"].is_open.clear()
    async with service_of(stores, json.loads(options)) as service:
        await stores["counter"].is_called.wait()
        # It has then replaced its orphaned locks.
        await until(lambda: is_held_once(service, "counter"))
        os.kill(os.getpid(), signal.SIGKILL)


async def is_held_once(service, resource):
    return len(await service.locks(resource)) == 1


async def run_until_killed(function, folder, options, kind):
    words = [sys.executable, __file__, function.__name__, folder, json.dumps(options), kind]
    environment = os.environ | {"PYTHONPATH": suite.python_path()}
    ended = await asyncio.to_thread(forked.run, words, env=environment)
    assert ended.returncode == -signal.SIGKILL


def options_of(manager, request, folder):
    """The options of five services."""
    journal = str(folder / "journal.db")
    if manager == "postgres":
        return [{"journal": journal_dsn(request.getfixturevalue("postgres"))}] * 5
    if manager == "zookeeper":
        locks = ["ZooKeeperLockManager", [lock_ensemble(request), f"/{fresh()}"], {}]
        return [{"journal": journal, "lock_manager": locks}] * 5
    if manager != "cluster":
        return [{"journal": journal}] * 5
    nodes = [f"{id}=127.0.0.1:{port}" for id, port in zip("abcde", free_ports(5), strict=True)]
    return [
        {
            "consensus_service": [
                "RaftConsensusService",
                [id, nodes, 1000, 100],
                {"data_dir": str(folder / id)},
            ],
            "event_bus": ["JournalEventBus", [journal], {}],
        }
        for id in "abcde"
    ]


def _cases():
    for number, kind in enumerate(KINDS):
        for manager in MANAGERS:
            marks = [] if manager == MANAGERS[number % 2] else [pytest.mark.long]
            yield pytest.param(kind, manager, marks=marks)


@pytest.mark.skipif(sys.platform == "win32", reason="platform: it needs SIGKILL")
@pytest.mark.parametrize(("kind", "manager"), list(_cases()))
async def test_a_transaction_waits_for_the_request_of_a_dead_block(
    kind, manager, request, tmp_path
):
    stores, options = stores_in(tmp_path), options_of(manager, request, tmp_path)
    # Any service can run a choreographed step, so that saga dies in the step of the other store.
    is_routed = kind == "saga_choreography"
    (tmp_path / ("other" if is_routed else "") / "apply.SIGKILL").touch()
    async with AsyncExitStack() as stack:

        async def start(stores, options):
            service = service_of(stores, options)
            for part in filter(None, (service.consensus, service.lock_manager, service.event_bus)):
                stack.push_async_callback(part.close)
            stack.push_async_callback(service.close)
            await service.start()
            return service

        async def start_survivor():
            others = [start({}, it) for it in options[:2] if manager == "cluster"]
            own = start({"counter": stores["counter"]}, options[2])
            service = (await asyncio.gather(own, *others))[0]
            # With a file, the first service to ask has the lock table.
            await service.locks()
            return service

        survivor = None if manager == "restored host" else await start_survivor()
        await run_until_killed(die_in_block, tmp_path, options[3], kind)
        survivor = survivor or await start_survivor()
        impatient = replace(PLAIN, timeout_seconds=1 if "host" in manager else 8)
        result = await survivor.coordinate_transaction(impatient)
        assert result.code == "transaction.aborted.lock_timeout"
        waiting = asyncio.create_task(
            survivor.coordinate_transaction(replace(PLAIN, timeout_seconds=100))
        )
        await start(stores, options[4])
        assert (await waiting).success
        assert list(stores["counter"].writes()) == ["of-block", "plain"]
        await until(lambda: has_no_locks(survivor))


@pytest.mark.long
async def test_a_change_keeps_the_key_if_its_adopter_is_killed_too(request, tmp_path):
    options, kind = options_of("postgres", request, tmp_path)[0], "eventual_consistency"
    (tmp_path / "apply.SIGKILL").touch()
    for function in (die_in_block, die_as_adopter):
        await run_until_killed(function, tmp_path, options, kind)
    async with service_of({"counter": Counter(tmp_path)}, options) as service:
        result = await service.coordinate_transaction(replace(PLAIN, timeout_seconds=8))
        assert result.code == "transaction.aborted.lock_timeout"


@pytest.mark.long
@pytest.mark.parametrize("kind", [KINDS[0], KINDS[1], KINDS[3]])
async def test_a_request_keeps_the_key_if_its_service_is_closed(kind, postgres, tmp_path):
    stores, journal = stores_in(tmp_path), journal_dsn(postgres)
    stores["counter"].is_open.clear()
    async with PostgresLockManager(journal) as locks:
        service = CoordinationService(stores, journal=journal, lock_manager=locks)
        async with service.lock("counter/n"):
            caller = asyncio.create_task(service.coordinate_transaction(of_block(kind)))
            await stores["counter"].is_called.wait()
            await service.close(0)
            await caller
    async with service_of({"counter": Counter(tmp_path)}, {"journal": journal}) as service:
        result = await service.coordinate_transaction(replace(PLAIN, timeout_seconds=3))
        assert result.code == "transaction.aborted.lock_timeout"
        async with service_of(stores_in(tmp_path), {"journal": journal}):
            assert (await service.coordinate_transaction(PLAIN)).success


async def test_a_restart_does_not_lock_the_key_of_a_parked_choreography(tmp_path):
    async def reject(_):
        raise Permanent("no")

    stores, options = stores_in(tmp_path), {"journal": tmp_path / "journal.db"}
    stores["counter"].execute_operation = stores["other"].compensate_operation = reject
    async with service_of(stores, options) as service:
        async with service.lock("counter/n"):
            caller = asyncio.create_task(service.coordinate_transaction(of_block(KINDS[2])))
            await until(service.dead_letters)
        await service.close(0)
        await caller
    async with service_of(stores_in(tmp_path), options) as service:
        assert (await service.coordinate_transaction(PLAIN)).success
        await service.close(0)


@pytest.mark.long
async def test_a_step_of_an_adopted_saga_can_submit_a_change_of_the_key(tmp_path):
    options, stores = {"journal": str(tmp_path / "journal.db")}, stores_in(tmp_path)
    (tmp_path / "apply.SIGKILL").touch()
    await run_until_killed(die_in_block, tmp_path, options, KINDS[1])
    execute, results = stores["counter"].execute_operation, []

    async def submit_change(call):
        if call.transaction_id == "of-block":
            results.append(
                await service.coordinate_transaction(write(f"{KINDS[3]}/strong", "c", 3))
            )
        return await execute(call)

    stores["counter"].execute_operation = submit_change
    async with (service := service_of(stores, options)):
        assert (await service.wait_for("of-block")).success
    assert [it.success for it in results] == [True]


async def has_no_locks(service):
    return not await service.locks()


@pytest.mark.parametrize("kind", KINDS[1::2])
async def test_a_parked_request_does_not_keep_the_key_of_its_block(kind, tmp_path):
    counter = Counter(tmp_path)
    counter.error = Permanent("no")
    request = write(f"{kind}/strong", "of-block", 1)
    if "saga" in kind:
        request.operations.insert(0, request.operations[0] | {"store": "other", "pivot": True})
        request.participating_stores.append("other")
    stores = stores_in(tmp_path) | {"counter": counter}
    async with service_of(stores, {"journal": tmp_path / "journal.db"}) as service:
        async with service.lock("counter/n"):
            await service.coordinate_transaction(request)
        async with service.lock("counter/n", timeout_seconds=60):
            assert await service.dead_letters()


if __name__ == "__main__":
    asyncio.run(globals()[sys.argv[1]](*sys.argv[2:]))
