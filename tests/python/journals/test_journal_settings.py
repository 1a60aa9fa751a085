"""Commands and unconfigured services follow what the journal knows about its application."""

import asyncio
import json
import sqlite3
from contextlib import closing

import psycopg
import pytest

from operating.cli_journals import run_forked
from servers.journal_databases import journal_dsn
from unanimity import CoordinationConfig, CoordinationRequest, CoordinationService, CoordinationType
from unanimity.stores import FileStore, MemoryStore
from waiting import PATIENCE, until

DAY = 86_400
OFTEN = {"retention_interval_seconds": 0.02}


@pytest.fixture(params=["file", "postgres"])
def journal(request, tmp_path):
    if request.param == "file":
        return str(tmp_path / "journal.db")
    return journal_dsn(request.getfixturevalue("postgres"))


def execute(journal, sql):
    is_file = "://" not in journal
    with closing((sqlite3 if is_file else psycopg).connect(journal)) as connection:
        connection.execute(sql)
        connection.commit()


async def command(*words):
    return await asyncio.to_thread(run_forked, *words)


async def start_with(journal, **retention):
    config = CoordinationConfig.from_mapping({"retention": retention}, environment={})
    async with CoordinationService({}, journal=journal, config=config):
        pass


async def days_of_gc(journal, *options):
    done = await command("gc", "--dry-run", "--json", "--journal", journal, *options)
    if done.returncode:
        assert "--older-than" in done.stdout + done.stderr
        return None
    return json.loads(done.stdout)["older_than_seconds"] / DAY


async def test_gc_uses_the_last_configured_age_and_at_least_the_default(journal, tmp_path):
    (config := tmp_path / "c.yaml").write_text("coordination_service: {node_id: a}")
    await start_with(journal)
    assert await days_of_gc(journal) == 30
    for configured, used in ((365, 365), (None, None), (7, 30), (90, 90)):
        await start_with(journal, finished_days=configured)
        await start_with(journal)
        assert await days_of_gc(journal) == used
    assert await days_of_gc(journal, "--config", str(config)) == 90
    assert await days_of_gc(journal, "--older-than", "1d") == 1


async def test_a_longer_age_of_an_earlier_release_holds_until_one_is_configured(journal):
    await start_with(journal)
    execute(journal, "INSERT INTO journal_meta VALUES ('retention longer', '1700000000000000')")
    await start_with(journal)
    assert await days_of_gc(journal) is None
    await start_with(journal, finished_days=60)
    assert await days_of_gc(journal) == 60


async def test_a_restore_keeps_the_age(tmp_path):
    journal, backup, restored = (str(tmp_path / it) for it in ("a.db", "backup", "b.db"))
    await start_with(journal, finished_days=365)
    assert not (await command("backup", backup, "--journal", journal)).returncode
    assert not (await command("restore", backup, "--journal", restored)).returncode
    assert await days_of_gc(restored) == 365


async def test_a_service_without_an_age_removes_only_what_the_journal_allows(postgres):
    journal = journal_dsn(postgres)
    config = {"retention": {"finished_days": 365}}
    async with CoordinationService({"m": MemoryStore()}, journal=journal, config=config) as service:
        for days in (40, 400):
            async with service.transaction(str(days)) as tx:
                tx.on("m").put("k", 1)
    execute(
        journal,
        "UPDATE coordination_transactions SET "
        "completed_at = now() - coordination_id::int * interval '1 day', "
        "created_at = now() - coordination_id::int * interval '1 day'",
    )
    config = {"retention": OFTEN}
    async with CoordinationService({"m": MemoryStore()}, journal=journal, config=config) as script:

        async def is_removed():
            return await script.describe("400") is None

        await until(is_removed)
        assert await script.describe("40") is not None


class Consensus:
    """Records the first decision. If `hangs`, its response never arrives."""

    def __init__(self):
        self.decisions, self.hangs = {}, True

    async def propose_coordination_decision(self, coordination_id, decision, evidence):
        standing = self.decisions.setdefault(coordination_id, {"decision": decision})
        if self.hangs:
            await asyncio.Event().wait()
        return standing["decision"] == decision

    async def get_consensus_status(self, coordination_id):
        return self.decisions.get(coordination_id)


@pytest.mark.parametrize(
    ("kind", "is_noted"),
    [("two_phase_commit", True), ("saga_orchestration", True), ("two_phase_commit", False)],
)
async def test_no_command_overrules_the_consensus_service(journal, tmp_path, kind, is_noted):
    def service():
        stores = {name: FileStore(tmp_path / name) for name in "ab"}
        return CoordinationService(stores, consensus, journal=journal)

    consensus, undoing = Consensus(), {"type": "delete", "key": "k"}
    put = {"type": "put", "key": "k", "value": "1", "compensation": undoing}
    operations = [{"store": name, **put} for name in "ab"]
    request = CoordinationRequest("order", CoordinationType(kind), ["a", "b"], operations)
    first = service()
    caller = asyncio.create_task(first.coordinate_transaction(request))
    await until(lambda: consensus.decisions)
    await first.close(0)
    await asyncio.gather(caller, return_exceptions=True)
    if not is_noted:
        # As in a journal that only version 0.5.0 has used.
        execute(journal, "DELETE FROM journal_meta WHERE key LIKE '%known consensus'")
    for words in (["abort", "order"], ["resolve", "order", "abort"]):
        done = await command(*words, "--reason", "stuck", "--journal", journal)
        assert done.returncode, done.stdout
    stores = [f"--store={name}=files:{tmp_path / name}" for name in "ab"]
    done = await command("recover", *stores, "--journal", journal)
    assert "consensus service" in done.stdout + done.stderr
    consensus.hangs = False
    async with service() as second:
        assert await second.wait_for("order", PATIENCE)
    assert (tmp_path / "a" / "k").exists() and (tmp_path / "b" / "k").exists()
