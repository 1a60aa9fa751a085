"""Commands work next to a service that has a node, and decisions go with their coordinations."""

from __future__ import annotations

import asyncio
import json
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

import forked
from ledger import request
from servers.journal_databases import journal_dsn
from servers.server_places import free_ports
from unanimity import CoordinationService, MemoryStore, RaftConsensusService, SqliteStore, durable
from unanimity.cli.services import call_service
from unanimity.stores import PostgresStore
from waiting import until

APP = """
from unanimity import CoordinationService, SqliteStore
def make():
    return CoordinationService.from_config("config.yaml", {"east": SqliteStore("east.db")})
"""
ONE_COMMIT = """
import asyncio, sys
from unanimity import CoordinationService, MemoryStore
async def main():
    async with CoordinationService({"left": MemoryStore()}, journal=sys.argv[1]) as service:
        async with service.transaction(coordination_id="t1") as tx:
            tx.on("left").put("ada", 1)
asyncio.run(main())
"""
STORES = "--config config.yaml --store east=sqlite:east.db --store west=sqlite:west.db"
SECOND = 1 / 86_400


@pytest.fixture(params=["file", "postgres"])
def config(request, tmp_path: Path, monkeypatch) -> dict:
    monkeypatch.chdir(tmp_path)
    is_file = request.param == "file"
    made = {
        "journal": "journal.db" if is_file else journal_dsn(request.getfixturevalue("postgres")),
        "data_dir": "raft",
        "consensus": {
            "cluster_nodes": [f"127.0.0.1:{free_ports(1)[0]}"],
            "election_timeout_ms": 1_000,
            "heartbeat_interval_ms": 100,
            "log_compaction_threshold": 10,
        },
    }
    Path("config.yaml").touch(0o600)
    Path("config.yaml").write_text(json.dumps({"coordination_service": made}))
    return made


def memory_service(config, **more):
    stores = {name: MemoryStore(name) for name in ("left", "right")}
    return CoordinationService.from_config({**config, **more}, stores)


def sqlite_service(config):
    stores = {name: SqliteStore(f"{name}.db") for name in ("east", "west")}
    return CoordinationService.from_config(config, stores)


async def run(line: str, codes=(0,)):
    command = [sys.executable, "-m", "unanimity", *line.split()]
    done = await asyncio.to_thread(forked.run, command, capture_output=True, text=True)
    assert done.returncode in codes, done.stderr + done.stdout
    return done


async def decided(service, *ids):
    return [it for it in ids if await service.consensus.get_consensus_status(it) is not None]


async def add_users(service, *names):
    for name in names:
        async with service.transaction(coordination_id=name) as tx:
            for store in ("east", "west"):
                tx.on(store).execute(
                    "CREATE TABLE IF NOT EXISTS users (id TEXT PRIMARY KEY, subject TEXT)"
                )
                tx.on(store).execute("INSERT INTO users VALUES (?, ?)", [name, name], key=name)


async def test_the_commands_are_clients_of_a_running_service(config) -> None:
    Path("app.py").write_text(APP)
    async with sqlite_service(config) as service:
        await add_users(service, "ann", "bob")
        await run("reset-tokens app:make")
        await run(f"compare east=users.id west=users.id {STORES}")
        await run(f"recover {STORES}")
        await run(f"erase ann east=users.id west=users.id {STORES}")
        assert await decided(service, "ann", "bob") == ["bob"]
        # It objects to a journal file in memory.
        doctor = await run("doctor --config config.yaml --json", (0, 1))
        assert f"listens on {config['consensus']['cluster_nodes'][0]}" in doctor.stdout


@pytest.mark.parametrize("is_running", [True, False])
async def test_gc_removes_the_decisions_too(config, is_running: bool) -> None:
    async with sqlite_service(config) as service:
        await add_users(service, "ann", "bob")
        assert await service.consensus.propose_coordination_decision("own", "COMMIT", {})
        if is_running:
            await until(lambda: _is_idle(service))
            await run("gc --older-than 0s --config config.yaml")
    if not is_running:
        await run("gc --older-than 0s --config config.yaml")
    async with sqlite_service(config) as service:
        assert await service.history() == []
        assert await decided(service, "ann", "bob", "own") == ["own"]


async def test_erase_cleans_the_journal_while_the_cluster_has_no_majority(config) -> None:
    # Without the cluster, as for a last resource.
    async with sqlite_service({"journal": config["journal"]}) as service:
        await add_users(service, "ann", "bob")
    config["consensus"]["cluster_nodes"] += [f"127.0.0.1:{it}" for it in free_ports(2)]
    config["node_id"] = config["consensus"]["cluster_nodes"][0]
    Path("config.yaml").write_text(json.dumps({"coordination_service": config}))
    # No row is left to delete, which would need a decision.
    for store in ("east", "west"):
        with closing(sqlite3.connect(f"{store}.db")) as database, database:
            database.execute("DELETE FROM users WHERE id = 'ann'")
    await run(f"erase ann east=users.id west=users.id {STORES}")
    assert "ann" not in (await run("list --config config.yaml")).stdout


@pytest.mark.parametrize("days", [None, 1e-6])
def test_a_command_neither_applies_nor_records_a_retention(tmp_path, days) -> None:
    journal = str(tmp_path / "j.db")
    config = {"retention": {"finished_days": days, "retention_interval_seconds": 0.001}}

    async def history(service):
        for id in map(str, range(20)):
            async with service.transaction(id) as tx:
                tx.on("notes").put("key", 1)
        return await service.history()

    assert len(call_service(journal, {"notes": MemoryStore()}, config, history)) == 20
    with closing(sqlite3.connect(journal)) as db:
        assert not db.execute("SELECT 1 FROM journal_meta WHERE key LIKE '%retention%'").fetchall()


async def _is_idle(service) -> bool:
    return all(it.completed_at is not None for it in await service.history())


async def test_retention_removes_only_the_decisions_of_its_own_begins(config) -> None:
    ids = [f"t{number}" for number in range(30)]
    others = {"own": {}, "earlier": {"begin": "another journal@1"}}
    async with memory_service(config) as service:
        for id, evidence in others.items():
            assert await service.consensus.propose_coordination_decision(id, "COMMIT", evidence)
        for id in (*ids, *others):
            assert (await service.coordinate_transaction(request(id))).success
        async with memory_service(config, journal="memory:") as stranger:
            assert (await stranger.coordinate_transaction(request("foreign"))).success
        retention = {"finished_days": SECOND / 10, "retention_interval_seconds": 0.1}
        async with memory_service(config, retention=retention) as client:
            assert client.consensus.state == "client"

            async def is_empty() -> bool:
                return await service.history() == []

            await until(is_empty)
        assert await decided(service, *ids, *others, "foreign") == [*others, "foreign"]
    async with memory_service(config) as service:
        assert await decided(service, *ids, *others) == list(others)


async def finish_a_transaction(config) -> str:
    async with memory_service(config) as service:
        assert (await service.coordinate_transaction(request("t1"))).success
    return "t1"


@durable.workflow
async def put_and_continue(is_first: bool) -> None:
    if is_first:
        async with durable.transaction() as tx:
            tx.on("left").put("ada", 1)
            tx.on("right").put("ada", 1)
        await durable.continue_as_new(put_and_continue, False)
    await durable.publish("continued", True)
    await durable.sleep(3_600)


async def finish_a_part_of_an_open_run(config) -> str:
    stores = {name: MemoryStore(name) for name in ("left", "right")}
    service = CoordinationService.from_config(config, stores, workflows=[put_and_continue])
    async with service:
        run = await service.start_workflow(put_and_continue, True, id="run")
        await until(lambda: run.latest("continued"))
        (part,) = [it for it in await service.history() if it.coordination_id != "run"]
        assert await decided(service, part.coordination_id)
    return part.coordination_id


@pytest.mark.parametrize("finish", [finish_a_transaction, finish_a_part_of_an_open_run])
async def test_retention_waits_for_a_cluster_that_is_unavailable(config, caplog, finish) -> None:
    id = await finish(config)
    retention = {"finished_days": SECOND / 10, "retention_interval_seconds": 0.1}
    async with memory_service(config, retention=retention, cluster_client=True) as client:
        await until(lambda: "could not remove the decisions" in caplog.text)
        assert await client.get_coordination_status(id) is not None
        (node,) = config["consensus"]["cluster_nodes"]
        async with RaftConsensusService(node, [node], data_dir="raft") as raft:

            async def is_removed() -> bool:
                return await client.get_coordination_status(id) is None

            await until(is_removed)
            assert await raft.get_consensus_status(id) is None


async def test_a_decision_that_is_copied_after_its_removal_does_not_stay(config, caplog) -> None:
    caplog.set_level("INFO", "unanimity.engine")
    stores = {"east": SqliteStore("east.db", last_resource=True), "west": SqliteStore("west.db")}
    client = CoordinationService.from_config({**config, "cluster_client": True}, stores)
    async with client:
        await add_users(client, "ann", "bob")
        await until(lambda: _is_idle(client))
        stores = "--store east=sqlite:east.db --store west=sqlite:west.db"
        await run(f"erase ann east=users.id west=users.id --journal {config['journal']} {stores}")
        (node,) = config["consensus"]["cluster_nodes"]
        async with RaftConsensusService(node, [node], data_dir="raft") as raft:
            await until(lambda: "removed the late copy" in caplog.text)
            await until(lambda: raft.get_consensus_status("bob"))
            assert await raft.get_consensus_status("ann") is None


async def test_retention_runs_although_no_service_lives_for_an_interval(config) -> None:
    await _replace_services_until_removed(config)


async def test_retention_runs_in_a_cluster_journal_whose_service_is_replaced(tmp_path) -> None:
    nodes = [f"127.0.0.1:{free_ports(1)[0]}"]
    await _replace_services_until_removed(
        {"data_dir": str(tmp_path / "raft"), "consensus": {"cluster_nodes": nodes}}
    )


async def _replace_services_until_removed(config) -> None:
    retention = {"finished_days": SECOND / 10, "retention_interval_seconds": 2}
    async with memory_service(config) as service:
        assert (await service.coordinate_transaction(request("t1"))).success

    async def is_removed() -> bool:
        async with memory_service(config, retention=retention) as service:
            # The length of a service's life is the subject of this test.
            await asyncio.sleep(0.5)
            return await service.get_coordination_status("t1") is None

    await until(is_removed)


@pytest.mark.parametrize("days", [30, 365, None])
async def test_short_scripts_do_not_shorten_the_retention_of_an_application(days, tmp_path) -> None:
    config, retention = {"journal": str(tmp_path / "j.db")}, {"retention_interval_seconds": 20}
    notes = "key LIKE 'retention %' AND key NOT LIKE 'retention claim %'"

    def sql(statement):
        with closing(sqlite3.connect(config["journal"], timeout=60)) as db, db:
            return db.execute(statement).fetchall()

    def totals():
        found = sql(f"SELECT value ->> '$.total.secs' FROM journal_meta WHERE {notes}")
        return [total for (total,) in found]

    past = ["faketime", "--exclude-monotonic", "-f", "-40d", sys.executable, "-c", ONE_COMMIT]
    await asyncio.to_thread(subprocess.run, [*past, config["journal"]], check=True)
    async with memory_service(config, retention={**retention, "finished_days": days}):
        pass
    sql(f"DELETE FROM journal_meta WHERE {notes}")
    async with memory_service(config, retention=retention):
        await until(totals)
    sql(f"UPDATE journal_meta SET value = json_set(value, '$.total.secs', 20) WHERE {notes}")
    async with memory_service(config, retention=retention) as script:
        await until(lambda: totals()[0] < 15, "the start of the next interval")
        assert (await script.get_coordination_status("t1") is None) == (days == 30)


async def test_a_restore_begins_a_new_interval(config, request) -> None:
    async def notes() -> list:
        is_file = config["journal"].endswith(".db")
        store = (SqliteStore if is_file else PostgresStore)(config["journal"], name="journal")
        try:
            return await store.fetch("SELECT key FROM journal_meta WHERE key LIKE 'retention %'")
        finally:
            await store.close()

    async with memory_service(config, retention={"retention_interval_seconds": 1}):
        await until(notes)
    await run(f"backup copy --journal {config['journal']}")
    if config["journal"].endswith(".db"):
        config["journal"] = "restored.db"
    else:
        server = request.getfixturevalue("postgres")
        config["journal"] = server.dsn(server.create_database())
    await run(f"restore copy --journal {config['journal']}")
    assert await notes() == []
