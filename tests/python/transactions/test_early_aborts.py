"""A request that is aborted before it has begun cannot commit in any process."""

import asyncio
from contextlib import AsyncExitStack

import pytest

from servers.journal_databases import journal_dsn
from servers.server_places import free_port
from unanimity import (
    CoordinationRequest,
    CoordinationService,
    CoordinationType,
    MemoryStore,
    Outcome,
    RaftConsensusService,
)
from waiting import until


@pytest.mark.parametrize("journal", ["file", "postgres", "cluster"])
async def test_an_abort_during_the_wait_for_locks_is_recorded(journal, request, tmp_path):
    async def submit(service, asked, is_due):
        await is_due.wait()
        return await service.coordinate_transaction(asked)

    async def all_wait():
        return len(await services[0].locks("rows/k")) == 1 + len(services)

    async with AsyncExitStack() as stack:
        places = [{"journal": tmp_path / "journal.db"}] * 2
        if journal == "postgres":
            server = request.getfixturevalue("postgres")
            places = [{"journal": journal_dsn(server)}] * 2
        elif journal == "cluster":
            node = RaftConsensusService("a", [f"a=127.0.0.1:{free_port()}"], data_dir="memory:")
            places = [{"consensus_service": await stack.enter_async_context(node)}]
        services = [CoordinationService({"rows": MemoryStore()}, **it) for it in places]
        for service in services:
            await stack.enter_async_context(service)
        put = {"store": "rows", "type": "put", "key": "k", "value": 1}
        for kind, operation in [
            (CoordinationType.TWO_PHASE_COMMIT, put),
            (CoordinationType.SAGA_ORCHESTRATION, {**put, "compensation": None}),
        ]:
            asked = CoordinationRequest(kind.value, kind, ["rows"], [operation], 60, "strong", {})
            is_due = asyncio.Event()
            calls = asyncio.gather(*(submit(it, asked, is_due) for it in services))
            async with services[0].lock("rows/k"):
                is_due.set()
                await until(all_wait)
                assert await services[0].abort_coordination(kind.value, "withdrawn")
            results = [*await calls, await submit(services[0], asked, is_due)]
            assert {it.outcome for it in results} == {Outcome.ABORTED}
            assert not any([await it.stores["rows"].get("k") for it in services])
            assert (await services[0].describe(kind.value)).metadata["unanimity.withdrawn"] is True
