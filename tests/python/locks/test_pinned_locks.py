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
from unanimity import Permanent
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
        words = [sys.executable, __file__, tmp_path, json.dumps(options[3]), kind]
        environment = os.environ | {"PYTHONPATH": suite.python_path()}
        ended = await asyncio.to_thread(forked.run, words, env=environment)
        assert ended.returncode == -signal.SIGKILL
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
    asyncio.run(die_in_block(*sys.argv[1:]))
