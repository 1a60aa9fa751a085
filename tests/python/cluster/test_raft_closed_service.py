"""The work of a closed service is taken over although its node keeps running."""

import asyncio
from functools import partial

import pytest

from ledger import Ledger, request
from servers.server_places import free_ports
from unanimity import CoordinationService, CoordinationType, LockLost, RaftConsensusService, durable
from waiting import PATIENCE, until
from workflow_journals import shows


@pytest.fixture
async def nodes(tmp_path):
    peers = [f"{name}=127.0.0.1:{port}" for name, port in zip("abc", free_ports(3), strict=True)]
    nodes = [RaftConsensusService(it, peers, 1_500, 60, data_dir=tmp_path / it) for it in "abc"]
    await asyncio.gather(*(node.start() for node in nodes))
    yield nodes
    await asyncio.gather(*(node.close() for node in nodes))


class Projection:
    def __init__(self):
        self.events = []

    async def apply_event(self, event):
        self.events.append(event.global_position)


@durable.workflow
async def waits():
    return await durable.receive("go")


async def _append(service):
    kind = CoordinationType.EVENT_SOURCING
    async with service.transaction(coordination_type=kind) as tx:
        tx.add("view", "noted", stream="notes")


@pytest.mark.parametrize("successor", [0, 1], ids=["same node", "other node"])
async def test_all_work_of_a_closed_service_is_taken_over(nodes, successor):
    ledgers = {name: Ledger(name) for name in "ab"}
    ledgers["b"].commit_answer = ConnectionError("down")
    first = CoordinationService({**ledgers, "view": Projection()}, nodes[0], workflows=[waits])
    await _append(first)
    await shows(await first.start_workflow(waits, id="run"), "go")
    committing = asyncio.ensure_future(first.coordinate_transaction(request("open", "a", "b")))
    await until(lambda: ledgers["b"].asked("commit"))
    await first.close(timeout=0)
    await asyncio.gather(committing, return_exceptions=True)

    ledgers["b"].commit_answer, view = None, Projection()
    stores = {**ledgers, "view": view}
    async with CoordinationService(stores, nodes[successor], workflows=[]) as second:
        assert (await second.wait_for("open", PATIENCE)).success
        assert (await second.coordinate_transaction(request("same keys", "a", "b"))).success
        await _append(second)
        await until(lambda: 2 in view.events, "the projection continues")
        await second.send("run", "go", 7)

        async def is_unserved():
            return any("no live process" in it.why for it in await second.stuck())

        await until(is_unserved)
        async with CoordinationService({}, nodes[2], workflows=[waits]) as worker:
            assert await worker.get_workflow("run").result() == 7


@pytest.mark.long
async def test_a_service_that_closes_without_a_majority_gives_up_its_work_later(nodes, tmp_path):
    ledgers = {name: Ledger(name) for name in "ab"}
    ledgers["b"].commit_answer = ConnectionError("down")
    first = CoordinationService(ledgers, nodes[0])
    with pytest.raises(LockLost):
        async with first.lock("job"):
            committing = asyncio.ensure_future(first.coordinate_transaction(request("t", "a", "b")))
            await until(lambda: ledgers["b"].asked("commit"))
            await asyncio.gather(nodes[1].close(), nodes[2].close())
            await until(partial(_has_trouble, nodes[0]), "the majority is lost")
            await first.close(timeout=0)
    await asyncio.gather(committing, return_exceptions=True)
    ledgers["b"].commit_answer = None
    nodes[1] = RaftConsensusService("b", nodes[0].cluster_nodes, 1_500, 60, data_dir=tmp_path / "b")
    await nodes[1].start()
    await until(partial(_has_trouble, nodes[1], False), "the majority is back")
    async with CoordinationService(ledgers, nodes[1]) as second:
        assert (await second.wait_for("t", PATIENCE)).success
        async with second.lock("job", timeout_seconds=PATIENCE):
            pass


async def _has_trouble(node, expected=True):
    return ((await node.status())["trouble"] is not None) == expected
