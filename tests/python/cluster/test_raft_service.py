"""A coordination service that uses a cluster for its decisions."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

from ledger import Ledger, request
from servers.server_places import free_ports
from unanimity import CoordinationService, RaftConsensusService

Make = Callable[..., CoordinationService]
Ledgers = dict[str, Ledger]


def _node(kind: type[RaftConsensusService] = RaftConsensusService) -> RaftConsensusService:
    [port] = free_ports(1)
    return kind("a", [f"a=127.0.0.1:{port}"], 5_000, 100, data_dir="memory:")


def test_decisions_are_agreed_there_first_and_the_service_starts_the_node(
    make_service: Make, ledgers: Ledgers
) -> None:
    async def scenario() -> None:
        raft = _node()
        async with make_service(ledgers, consensus_service=raft) as service:
            assert raft.state != "shutdown"
            result = await service.coordinate_transaction(request("t1"))
            assert result.success, result
            found = await raft.get_consensus_status("t1")
            assert found is not None and found["decision"] == "COMMIT"
            assert not await raft.propose_coordination_decision("t1", "ABORT", {})
        await raft.close()

    asyncio.run(scenario())


def test_an_existing_decision_is_followed(make_service: Make, ledgers: Ledgers) -> None:
    async def scenario() -> None:
        async with _node() as raft:
            assert await raft.propose_coordination_decision("t1", "ABORT", {"by": "somebody"})
            async with make_service(ledgers, consensus_service=raft) as service:
                result = await service.coordinate_transaction(request("t1"))
                assert not result.success
            assert all(ledger.asked("commit") == 0 for ledger in ledgers.values())

    asyncio.run(scenario())


class Renamed(RaftConsensusService):
    pass


class Audited(RaftConsensusService):
    async def get_consensus_status(self, coordination_id):
        return await super().get_consensus_status(coordination_id)


@pytest.mark.parametrize(
    ("kind", "options", "is_local"),
    [
        (Audited, {}, True),
        (Audited, {"journal": "own.db"}, False),
        (Renamed, {}, False),
        (RaftConsensusService, {}, False),
    ],
)
async def test_a_journal_that_an_override_moves_out_of_the_cluster_is_reported(
    kind, options, is_local, ledgers, tmp_path, monkeypatch, caplog
):
    monkeypatch.chdir(tmp_path)
    async with _node(kind) as raft, CoordinationService(ledgers, raft, **options) as service:
        assert (await service.coordinate_transaction(request("t1"))).success
    assert (tmp_path / "unanimity.db").exists() is is_local
    assert ("the cluster does not store the journal" in caplog.text) is is_local


def test_the_engine_bypasses_the_python_wrapper_but_not_a_subclass(
    make_service: Make, ledgers: Ledgers, tmp_path: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    proposed: list[str] = []

    class Counting(RaftConsensusService):
        async def propose_coordination_decision(
            self, coordination_id: str, decision: str, evidence: dict[str, Any]
        ) -> bool:
            proposed.append(coordination_id)
            return await super().propose_coordination_decision(coordination_id, decision, evidence)

    async def scenario() -> None:
        async with _node() as raft, _node(Counting) as counting:
            # The engine would call this if it went through Python.
            async def never(*arguments: Any) -> bool:
                raise AssertionError("the engine went through Python")

            async with make_service(ledgers, consensus_service=raft) as service:
                monkeypatch.setattr(RaftConsensusService, "propose_coordination_decision", never)
                assert (await service.coordinate_transaction(request("t1"))).success
            monkeypatch.undo()
            assert proposed == []
            more = {"journal": tmp_path / "other.db", "consensus_service": counting}
            async with make_service(ledgers, **more) as service:
                assert (await service.coordinate_transaction(request("t2"))).success
            assert proposed == ["t2"]

    asyncio.run(scenario())
