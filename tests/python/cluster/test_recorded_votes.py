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
from faulty.wire_counts import PostgresReader, counted
from operating.cli_process import run
from operating.console_client import Outline, console
from servers.journal_databases import journal_dsn
from servers.server_places import free_ports
from unanimity import (
    CoordinationService,
    InvalidRequest,
    LockTimeout,
    RaftConsensusService,
    SqliteStore,
    TransactionState,
    sync,
)
from unanimity._operate.console.pages.locks import _why_held
from waiting import PATIENCE, eventually, until

REJECT_DECISIONS = """
CREATE FUNCTION reject() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RAISE disk_full; END $$;
CREATE TRIGGER reject BEFORE UPDATE ON coordination_transactions
    FOR EACH ROW WHEN (NEW.decision IS NOT NULL) EXECUTE FUNCTION reject()"""
OTHER_SESSIONS = """SELECT FROM pg_stat_activity WHERE datname = current_database()
    AND pid <> pg_backend_pid() AND backend_type = 'client backend'"""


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


def die_between_commits(journal, *arguments):
    command = [sys.executable, half_committed.__file__, journal, *arguments]
    # The trigger needs the tables.
    with sync.CoordinationService({}, journal=journal):
        pass
    with psycopg.connect(journal, autocommit=True) as connection:
        connection.execute(REJECT_DECISIONS)
        assert subprocess.run(command, timeout=PATIENCE, check=False).returncode == -signal.SIGKILL
        eventually(lambda: not connection.execute(OTHER_SESSIONS).fetchall())
        connection.execute("DROP FUNCTION reject CASCADE")


@pytest.fixture
def killed(postgres, tmp_path):
    """A journal whose process has died between the commits of two stores."""
    journal, own = journal_dsn(postgres), address()
    die_between_commits(journal, tmp_path, own)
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


async def test_a_cluster_without_a_majority_blocks_no_reader(postgres, tmp_path):
    async def states():
        return [it.state("t") for it in stores.values()]

    journal, peers = journal_dsn(postgres), [address(name) for name in "xyz"]
    stores = {name: Store(name, tmp_path) for name in "ab"}
    node = RaftConsensusService("x", peers, 200, 20, data_dir=tmp_path / "minority")
    owner = CoordinationService(stores, node, journal=journal)
    async with node, owner, CoordinationService(stores, journal=journal) as other:
        running = asyncio.ensure_future(owner.coordinate_transaction(request("t")))
        with psycopg.connect(journal, autocommit=True) as connection:
            votes = "SELECT FROM coordination_records WHERE kind = 'prepared'"
            await until(lambda: connection.execute(votes).fetchall(), "the votes")
        assert await other.read(states, timeout_seconds=PATIENCE) == ["prepared"] * 2
        await owner.resolve("t", "abort", "the cluster is lost")
        assert (await running).final_state is TransactionState.ABORTED


@pytest.mark.parametrize("query", ["get_coordination_status", "describe"])
async def test_a_query_waits_for_the_decision_that_follows_the_votes(killed, postgres, query):
    """The caller of the transaction may already know that decision."""

    def update(columns):
        with psycopg.connect(journal) as connection:
            connection.execute(f"UPDATE coordination_transactions SET {columns}")

    journal, _, _ = killed
    # The votes stay recent, however slow this test is.
    update("updated_at = now() + interval '1 hour'")
    with counted(postgres.port, PostgresReader) as (port, proxy):
        dsn = journal.replace(f":{postgres.port}/", f":{port}/") + "?sslmode=disable"
        async with CoordinationService({}, journal=dsn) as other:
            assert await getattr(other, query)("unknown") is None
            proxy.responds.clear()
            try:
                before = proxy.counts
                found = asyncio.ensure_future(getattr(other, query)("t"))
                await until(lambda: proxy.counts != before, "the query")
                update("state = 'committing', decision = 'COMMIT'")
            finally:
                proxy.responds.set()
            state = (await found).state if query == "describe" else (await found).final_state
    assert state is TransactionState.COMMITTING


def test_the_commands_do_not_predict_a_rollback(killed, tmp_path):
    journal, _, _ = killed
    module = "from crash.half_committed import Store\nall = {it: Store(it, '.') for it in 'ab'}"
    (tmp_path / "own.py").write_text(module)
    recover = ("recover", "--stores", "own:all")
    for command in (("stuck",), (*recover, "--dry-run"), recover):
        said = " ".join(run(*command, "--journal", journal, cwd=tmp_path).stdout.split())
        assert "only a service that reaches the cluster can finish it" in said, command
        assert "rolled back" not in said and "unanimity recover" not in said, command


def test_the_console_offers_no_abort(killed):
    with console(killed[0]) as ask:
        page = Outline(ask("/coordination", id="t")).text
    assert "prepared" in page and "Undoes the changes" not in page


async def test_stuck_reports_no_timeout_that_has_not_expired(killed, tmp_path):
    async def is_adopted():
        return (await service.describe("t")).epoch > 1

    journal, stores, _ = killed
    with psycopg.connect(journal) as connection:
        connection.execute("UPDATE coordination_transactions SET timeout_us = 86400 * 1e6")
    peers = [address(name) for name in "xyz"]
    node = RaftConsensusService("x", peers, 200, 20, data_dir=tmp_path / "minority")
    async with node, CoordinationService(stores, node, journal=journal) as service:
        await until(is_adopted)
        assert "voted to commit" in _why_held(await service.describe("t"))
        stuck = await asyncio.to_thread(run, "stuck", "--after", "0", "--journal", journal)
        await service.resolve("t", "commit", "the cluster is lost")
    assert "in doubt" in stuck.stdout and "expired" not in stuck.stdout


async def test_a_service_without_a_node_warns_that_its_store_is_behind(killed, caplog):
    journal, stores, _ = killed
    async with CoordinationService({"b": stores["b"]}, journal=journal):
        await until(lambda: "store 'b' is behind" in caplog.text, "the warning")


async def test_an_abort_is_too_late_even_if_no_process_owns_it(killed):
    async with CoordinationService({}, journal=killed[0]) as other:
        assert not await other.abort_coordination("t", "too late")


async def test_a_marker_without_a_decision_is_no_loss_of_the_journal(postgres, tmp_path):
    journal, file = journal_dsn(postgres), tmp_path / "a.db"
    await asyncio.to_thread(die_between_commits, journal, tmp_path, address(), file)
    stores = {"a": SqliteStore(file), "b": Store("b", tmp_path)}
    node = RaftConsensusService("x", [address()], data_dir=tmp_path / "emptied")
    async with node, CoordinationService(stores, node, journal=journal) as service:
        assert (await service.wait_for("t")).final_state is TransactionState.COMMITTED
        assert (await node.get_consensus_status("t"))["decision"] == "COMMIT"
        reconciled = await asyncio.to_thread(run, "reconcile", "--journal", journal)
    assert reconciled.returncode == 0, reconciled.stdout
