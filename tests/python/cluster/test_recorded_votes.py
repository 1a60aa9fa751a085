"""With a journal in PostgreSQL, stores commit on the recorded votes and the cluster's decision."""

import asyncio
import signal
import subprocess
import sys
from contextlib import AsyncExitStack

import psycopg
import pytest

from crash import half_committed
from crash.half_committed import NOTHING_LAZY, Store, request
from servers.journal_databases import journal_dsn
from servers.server_places import free_ports
from unanimity import (
    CoordinationService,
    InvalidRequest,
    LockTimeout,
    RaftConsensusService,
    TransactionState,
)
from waiting import PATIENCE, until


def row_of(journal, id="t"):
    with psycopg.connect(journal) as connection:
        query = "SELECT state, decision FROM coordination_transactions WHERE coordination_id = %s"
        return connection.execute(query, [id]).fetchone()


def address(name="x"):
    return f"{name}=127.0.0.1:{free_ports(1)[0]}"


@pytest.fixture
async def node(tmp_path):
    async with RaftConsensusService("x", [address()], data_dir=tmp_path / "x") as it:
        yield it


@pytest.fixture
def killed(postgres, tmp_path):
    """A journal whose process has died between the commits of two stores."""
    journal, own = journal_dsn(postgres), address()
    command = [sys.executable, half_committed.__file__, journal, tmp_path, own]
    assert subprocess.run(command, timeout=PATIENCE, check=False).returncode == -signal.SIGKILL
    stores = {name: Store(name, tmp_path) for name in "ab"}
    assert [it.state("t") for it in stores.values()] == ["committed", "prepared"]
    assert row_of(journal) == ("prepared", None)
    return journal, stores, own


@pytest.mark.parametrize("data_dir", ["x", "emptied"])
async def test_the_next_service_commits_the_other_store(killed, tmp_path, data_dir):
    journal, stores, own = killed
    node = RaftConsensusService("x", [own], data_dir=tmp_path / data_dir)
    async with node, CoordinationService(stores, node, journal=journal) as service:
        assert (await service.wait_for("t")).final_state is TransactionState.COMMITTED
        assert (await node.get_consensus_status("t"))["decision"] == "COMMIT"
    assert [it.state("t") for it in stores.values()] == ["committed"] * 2


async def test_without_the_cluster_an_operator_can_only_commit(killed, tmp_path):
    journal, stores, _ = killed
    command = [sys.executable, "-m", "unanimity", "abort", "t", "--reason", "r"]
    refused = await asyncio.to_thread(
        subprocess.run, [*command, "--journal", journal], capture_output=True, text=True
    )
    assert "may have committed it" in refused.stderr
    # The other two nodes never start.
    peers = [address(name) for name in "xyz"]
    node = RaftConsensusService("x", peers, 200, 20, data_dir=tmp_path / "minority")
    async with node, CoordinationService(stores, node, journal=journal) as service:

        async def is_rejected():
            with pytest.raises(InvalidRequest) as raised:
                await service.resolve("t", "abort", "the cluster is lost")
            return "may have committed it" in str(raised.value)

        await until(is_rejected, "the new owner's response")
        assert not await service.abort_coordination("t", "too late")
        await service.resolve("t", "commit", "the cluster is lost")
        assert (await service.wait_for("t")).final_state is TransactionState.COMMITTED
    assert [it.state("t") for it in stores.values()] == ["committed"] * 2


@pytest.mark.parametrize("has_node", [True, False])
async def test_others_neither_abort_nor_read_half_of_it(postgres, node, tmp_path, has_node):
    async def states():
        return [it.state("t") for it in stores.values()]

    journal, gate = journal_dsn(postgres), asyncio.Event()
    stores = {"a": Store("a", tmp_path), "b": Store("b", tmp_path, gate.wait)}
    async with AsyncExitStack() as stack:
        owner = CoordinationService(stores, node, journal=journal, config=NOTHING_LAZY)
        other = CoordinationService(stores, node if has_node else None, journal=journal)
        for it in (owner, other):
            await stack.enter_async_context(it)
        stack.callback(gate.set)
        running = asyncio.ensure_future(owner.coordinate_transaction(request("t")))
        await until(lambda: stores["a"].state("t") == "committed")
        with pytest.raises(LockTimeout):
            await other.read(states, timeout_seconds=0.2)
        assert not await other.abort_coordination("t", "too late")
        gate.set()
        assert (await running).success
        assert await states() == ["committed"] * 2


async def test_another_service_reports_the_commit_that_the_caller_has_seen(
    postgres, node, tmp_path
):
    journal, stores = journal_dsn(postgres), {name: Store(name, tmp_path) for name in "ab"}
    # The decision record takes longer than the query.
    config = {"performance": {"batch_timeout_ms": 20}}
    async with (
        CoordinationService(stores, node, journal=journal, config=config) as owner,
        CoordinationService({}, node, journal=journal) as other,
    ):
        assert (await owner.coordinate_transaction(request("t"))).success
        assert (await other.get_coordination_status("t")).success
        assert (await owner.coordinate_transaction(request("u"))).success
        assert (await other.describe("u")).decision == "COMMIT"
