"""Next to a consensus service, the last resource's row decides, and consensus gets a copy."""

from __future__ import annotations

import asyncio
import re
import sqlite3
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from ledger import Ledger, request
from servers.journal_databases import journal_dsn
from servers.postgres_cluster import PostgresCluster
from servers.server_places import free_port
from suite import ROOT
from unanimity import (
    CoordinationRequest,
    CoordinationService,
    PostgresStore,
    PrepareResult,
    RaftConsensusService,
    SqliteStore,
    TransactionAborted,
)
from user_code.own_consensus import Agreement
from waiting import until

Make = Callable[..., CoordinationService]
SCRIPT = """
CREATE TABLE IF NOT EXISTS notes (text); -- one; two
CREATE TRIGGER IF NOT EXISTS shout AFTER INSERT ON notes
BEGIN UPDATE notes SET text = upper(text); END;
INSERT INTO notes VALUES ('a;b') -- no semicolon"""


def creating(id: str) -> CoordinationRequest:
    """Build a request that only succeeds once."""
    sent = request(id, "left", "rows")
    sent.operations[1] = {"store": "rows", "type": "execute", "statement": "CREATE TABLE t (n INT)"}
    return sent


async def test_raft_and_its_table_get_the_decisions_of_a_server_that_cannot_prepare(
    unprepared: PostgresCluster, tmp_path: Path
) -> None:
    journal = journal_dsn(unprepared)
    rows = PostgresStore(journal)
    stores = {"left": Ledger("left"), "rows": rows}
    raft = RaftConsensusService("a", [f"a=127.0.0.1:{free_port()}"], data_dir=tmp_path / "raft")

    async def is_logged() -> bool:
        return len(await rows.fetch("SELECT 1 FROM consensus_log")) == 2

    async with raft, CoordinationService(stores, raft, journal=journal) as service:
        assert await service.coordinate_transaction(creating("COMMIT"))
        assert not await service.coordinate_transaction(creating("ABORT"))
        await until(is_logged)
        for id in ("COMMIT", "ABORT"):
            assert (await raft.get_consensus_status(id))["decision"] == id


@pytest.mark.parametrize("trouble", ["is down", "hangs", "disagrees"])
async def test_consensus_cannot_change_the_outcome(
    trouble: str, make_service: Make, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    consensus = Agreement()
    consensus.keeps = trouble != "is down"
    consensus.hang = asyncio.Event()
    if trouble != "hangs":
        consensus.hang.set()
    if trouble == "disagrees":
        consensus.standing["t1"] = "ABORT"
    left = Ledger("left")
    stores = {"left": left, "rows": SqliteStore(tmp_path / "rows.db", last_resource=True)}
    async with make_service(stores, consensus_service=consensus) as service:
        assert await service.coordinate_transaction(creating("t1"))
        assert left.values == {"k": 1}
        consensus.keeps = True
        consensus.hang.set()
        if trouble == "disagrees":
            await until(lambda: "ignoring the opposite decision" in caplog.text)
        else:
            await until(lambda: consensus.standing == {"t1": "COMMIT"})


async def test_no_service_aborts_while_the_last_resource_is_committing(
    make_service: Make, tmp_path: Path
) -> None:
    consensus = Agreement()
    left = Ledger("left")
    stores = {"left": left, "rows": SqliteStore(tmp_path / "rows.db", last_resource=True)}

    async def is_deciding() -> bool:
        return bool(left.staged and (await owner.describe("t1")).stores[1].prepare_asked_at)

    async with (
        make_service(stores, consensus_service=consensus) as owner,
        make_service({}, consensus_service=consensus) as other,
    ):
        with closing(sqlite3.connect(tmp_path / "rows.db")) as blocker:
            blocker.execute("BEGIN IMMEDIATE")
            running = asyncio.ensure_future(owner.coordinate_transaction(creating("t1")))
            await until(is_deciding)
            for service in (owner, other):
                assert not await service.abort_coordination("t1", "too late")
            assert consensus.proposed == []
        assert await running
    assert left.values == {"k": 1}


async def test_a_store_that_can_prepare_still_does(make_service: Make, tmp_path: Path) -> None:
    stores = {"left": Ledger("left"), "rows": SqliteStore(tmp_path / "r.db", last_resource="auto")}
    async with make_service(stores, consensus_service=Agreement()) as service:
        assert (await service.explain(creating("t1"))).plan == "two_phase"


async def test_the_recipe_makes_scripts_atomic_and_durable(
    make_service: Make, tmp_path: Path
) -> None:
    page = (ROOT / "docs" / "how-to" / "last-resource.md").read_text("utf-8")
    recipe: dict[str, Any] = {"sqlite3": sqlite3}
    exec(re.findall(r"class Connection.*?\n\n", page, re.S)[0], recipe)
    left = Ledger("left")
    rows = SqliteStore(tmp_path / "rows.db", last_resource="auto")

    async def write(factory: type[sqlite3.Connection]) -> None:
        with closing(sqlite3.connect(tmp_path / "rows.db", factory=factory)) as connection:
            connection.executescript("PRAGMA synchronous = NORMAL")
            async with service.transaction() as tx:
                await tx.enlist(connection)
                connection.executescript(SCRIPT)
                assert connection.execute("PRAGMA synchronous").fetchone() == (2,)
                tx.add("left", "put", key="k", value=1)
            assert connection.execute("PRAGMA synchronous").fetchone() == (1,)

    async with make_service({"left": left, "rows": rows}, consensus_service=Agreement()) as service:
        left.answer = PrepareResult("left", "ABORT", "no room")
        with pytest.raises(TransactionAborted, match="no room"):
            await write(recipe["Connection"])
        left.answer = None
        await write(recipe["Connection"])
        assert await rows.fetch("SELECT text FROM notes") == [{"text": "A;B"}]
        with pytest.raises(TransactionAborted, match="executescript"):
            await write(sqlite3.Connection)
