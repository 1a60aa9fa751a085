"""A consensus service keeps a decision after the journal has removed its coordination.

That decision must not apply to a later coordination with the same id.
"""

import asyncio
import json
import os
import sys
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

import forked
from ledger import Ledger, request
from servers.server_places import free_port
from suite import python_path
from unanimity import (
    CoordinationService,
    CoordinationType,
    OperationResult,
    Outcome,
    Permanent,
    PrepareResult,
    RaftConsensusService,
)
from unanimity._coordination.internals import Internals
from waiting import until

TRANSACTION, SAGA = CoordinationType.TWO_PHASE_COMMIT, CoordinationType.SAGA_ORCHESTRATION
KILLED = 9


class Decisions:
    """A user's consensus service, which keeps the first decision for each id in a file."""

    def __init__(self, *, keeps_evidence=True):
        self.keeps_evidence = keeps_evidence

    async def propose_coordination_decision(self, coordination_id, decision, evidence):
        if not (file := Path(f"{coordination_id}.json")).exists():
            kept = evidence if self.keeps_evidence else None
            file.write_text(json.dumps({"decision": decision, "evidence": kept}))
        return json.loads(file.read_text())["decision"] == decision

    async def get_consensus_status(self, coordination_id):
        file = Path(f"{coordination_id}.json")
        return json.loads(file.read_text()) if file.exists() else None


class Store(Ledger):
    """Rejects a change, or exits, if the change's value says so."""

    compensable_operations = ("put",)

    def rejects(self, operation):
        if operation["value"] == f"{self.store_name} exits":
            os._exit(KILLED)
        return operation["value"] == f"{self.store_name} rejects"

    async def prepare_transaction(self, request):
        if self.rejects(request.operations[0]):
            return PrepareResult(self.store_name, "ABORT")
        return await super().prepare_transaction(request)

    async def execute_operation(self, request):
        if self.rejects(request.operation):
            raise Permanent("rejected")
        self.values["k"] = request.operation["value"]
        return OperationResult(request.operation_id, "SUCCESS")

    async def compensate_operation(self, request):
        self.values.clear()
        return OperationResult(request.operation_id, "SUCCESS")


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@asynccontextmanager
async def consensus_of(kind):
    if kind == "custom":
        yield Decisions()
    else:
        node = f"127.0.0.1:{free_port()}"
        async with RaftConsensusService(node, [node], data_dir="raft") as raft:
            yield raft


def make_service(consensus, journal="journal.db"):
    stores = {name: Store(name) for name in ("left", "right")}
    return CoordinationService(stores, consensus, journal=journal)


async def put(service, kind, value):
    """Return the outcome, and the values that the request has left in the stores."""
    for store in service.stores.values():
        store.values.clear()
    operations = [{"store": it, "type": "put", "key": "k", "value": value} for it in service.stores]
    await service.coordinate_transaction(
        request("x", coordination_type=kind, operations=operations)
    )
    result = await service.wait_for("x", timeout=30)
    return result.outcome, [value for it in service.stores.values() for value in it.values.values()]


def expected(value):
    return (Outcome.ABORTED, []) if "rejects" in value else (Outcome.COMMITTED, [value, value])


async def remove(service):
    while await service.get_coordination_status("x") is not None:
        await Internals(service).remove_finished(0)


@pytest.mark.parametrize("first", ["old", "right rejects"])
@pytest.mark.parametrize("kind", [TRANSACTION, SAGA])
@pytest.mark.parametrize("consensus", ["raft", "custom"])
async def test_a_removed_id_is_decided_again(consensus, kind, first):
    async with consensus_of(consensus) as decider, make_service(decider) as service:
        for value in (first, "new", "right rejects", "newer"):
            assert await put(service, kind, value) == expected(value)
            await remove(service)


@pytest.mark.parametrize(("keeps_evidence", "journal"), [(False, "journal.db"), (True, "new.db")])
async def test_a_veto_stands_against_a_commit_of_unknown_origin(keeps_evidence, journal):
    async with make_service(Decisions(keeps_evidence=keeps_evidence)) as service:
        assert await put(service, TRANSACTION, "old") == expected("old")
        await remove(service)
    async with make_service(Decisions(), journal) as service:
        assert await put(service, TRANSACTION, "right rejects") == (Outcome.ABORTED, [])


async def test_recovery_does_not_commit_by_the_earlier_decision():
    async with make_service(Decisions()) as service:
        await put(service, TRANSACTION, "old")
        await remove(service)
    environment = os.environ | {"PYTHONPATH": python_path()}
    assert forked.run([sys.executable, __file__], env=environment).returncode == KILLED
    async with make_service(Decisions()) as service:
        assert (await service.wait_for("x", timeout=30)).outcome is Outcome.ABORTED
        assert [it.asked("commit") for it in service.stores.values()] == [0, 0]


async def test_another_service_can_abort_a_reused_id():
    async with make_service(Decisions()) as owner, make_service(Decisions()) as other:
        await put(owner, TRANSACTION, "old")
        await remove(owner)
        store = owner.stores["right"]
        store.gate, prepares = asyncio.Event(), store.asked("prepare")
        putting = asyncio.create_task(put(owner, TRANSACTION, "new"))
        await until(lambda: store.asked("prepare") > prepares)
        assert await other.abort_coordination("x", "not needed")
        store.gate.set()
        assert await putting == (Outcome.ABORTED, [])


if __name__ == "__main__":
    asyncio.run(put(make_service(Decisions()), TRANSACTION, "right exits"))
