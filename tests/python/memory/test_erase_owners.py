"""An erasure follows recorded owners, searches tables, and lets no request run twice."""

from __future__ import annotations

import asyncio
import os
import signal
import sqlite3
import sys
from contextlib import closing, suppress
from datetime import datetime, timezone
from pathlib import Path
from uuid import UUID, uuid4

import pytest

import forked
from clusters.cluster_service import ClusterService
from servers.server_places import free_ports
from unanimity import (
    CoordinationRequest,
    CoordinationService,
    CoordinationType,
    InvalidRequest,
    MemoryStore,
    MySqlStore,
    Participant,
    PostgresStore,
    SqliteStore,
    durable,
)
from unanimity._coordination.internals import Internals
from unanimity._governance.erasure import journal_erasure, table_search
from unanimity.memory import Memory

USER = UUID("0f8fad5b-d9cb-469f-a165-70867728950e")


@durable.workflow
async def chat(text: str) -> str:
    return text


@pytest.mark.parametrize(
    "journal",
    ["file", *(pytest.param(it, marks=pytest.mark.long) for it in ("postgres", "cluster"))],
)
async def test_an_erased_request_is_rejected_and_another_takes_its_id(request, tmp_path, journal):
    stores = {"rows": (rows := SqliteStore(tmp_path / "rows.db"))}
    if journal == "cluster":
        service = ClusterService(stores, tmp_path, free_ports(1)[0], workflows=[chat])
    else:
        server = journal == "postgres" and request.getfixturevalue("postgres")
        address = server.database_with("SELECT 1") if server else tmp_path / "j.db"
        config = {"journal_values_max_bytes": 100}
        service = CoordinationService(stores, journal=address, workflows=[chat], config=config)

    async def insert(tx):
        tx.on(rows).execute("CREATE TABLE IF NOT EXISTS paid (note)", key="paid")
        tx.on(rows).execute("INSERT INTO paid VALUES (?)", ["long " * 50])

    async def pay(who):
        async with service.transaction(
            "pay-ann", metadata={"to": who}, consistency_level="strong"
        ) as tx:
            await insert(tx)

    async def talk(who):
        return await (await service.start_workflow(chat, who, id="talk-ann")).result()

    async def insert_and_count(tx):
        await insert(tx)
        tx.on(rows).execute("DELETE FROM paid WHERE note = ?", [uuid4().hex])
        return len(await rows.fetch("SELECT * FROM paid"))

    async def retry(who):
        await service.retry("retry", insert_and_count, metadata={"to": who})

    async with service:
        for call in (pay, talk, retry):
            await call("ann")
        erasure = asyncio.create_task(service.erase("ann", {}, checked=["store/rows"]))
        while not erasure.done():
            with suppress(InvalidRequest):
                await retry("ann")
        assert erasure.result().is_complete
        assert {it.coordination_id for it in await service.history()} <= {"(erased)"}
        assert not await service.describe("pay-ann")
        for call in (pay, talk, retry):
            for who in ("ann", "Ann"):
                with pytest.raises(InvalidRequest) as raised:
                    await call(who)
                assert raised.value.code == "request.erased"
        assert len(await rows.fetch("SELECT * FROM paid")) == 2
        await Internals(service).remove_finished(0)
        await retry("ann")
        assert len(await rows.fetch("SELECT * FROM paid")) == 3


@pytest.mark.parametrize("reopens", [False, True])
async def test_an_erased_repeat_that_gets_a_lock_timeout_leaves_nothing(tmp_path, reopens):
    def service():
        return CoordinationService({"rows": MemoryStore()}, journal=tmp_path / "j.db")

    def pay(id):
        put = {"store": "rows", "type": "put", "key": "paid", "value": 1}
        kind, metadata = CoordinationType.TWO_PHASE_COMMIT, {"to": id.partition("-")[2]}
        return first.coordinate_transaction(
            CoordinationRequest(id, kind, ["rows"], [put], 60 if is_new else 0.1, metadata=metadata)
        )

    async with service() as first:
        is_new = True
        assert await pay("pay-ann")
        await first.erase("ann", {}, checked=["store/rows"])
        is_new = False
        async with first._manager().lock("rows/paid", "shared", "reader"):
            for id in ("pay-bob", "pay-ann"):
                assert "lock" in (await pay(id)).code
        listed = [] if reopens else await first.history()
    async with service() as second:
        listed = listed or await second.history()
    refused = {it.coordination_id: it.metadata for it in listed if not it.has_begun}
    assert refused == {"pay-bob": {"to": "bob"}, "(erased)": {}}


@pytest.mark.parametrize(
    "journal",
    ["file", *(pytest.param(it, marks=pytest.mark.long) for it in ("postgres", "cluster"))],
)
async def test_recovery_does_not_abort_the_records_of_an_erasure(request, tmp_path, journal):
    stores = {"rows": SqliteStore(tmp_path / "rows.db")}
    if journal == "cluster":
        service = ClusterService(stores, tmp_path, free_ports(1)[0])
    else:
        server = journal == "postgres" and request.getfixturevalue("postgres")
        address = server.database_with("SELECT 1") if server else tmp_path / "j.db"
        service = CoordinationService(stores, journal=address)
    async with service:
        for subject in ("ann", "bob", "eve"):
            for number in range(5):
                async with service.transaction(
                    subject + str(number), metadata={"subject": subject}
                ) as tx:
                    tx.on("rows").execute("CREATE TABLE IF NOT EXISTS paid (note)")
            erasure = asyncio.create_task(service.erase(subject, {}, checked=["store/rows"]))
            while not erasure.done():
                assert not (await service.recover()).aborted
            assert erasure.result().is_complete


async def test_an_erased_request_is_rejected_if_its_caller_saved_the_generated_id(tmp_path):
    async def write(id):
        async with service.transaction(id, metadata={"subject": "ann"}) as tx:
            tx.on("rows").execute("CREATE TABLE IF NOT EXISTS paid (note)")
        return tx.coordination_id

    stores = {"rows": SqliteStore(tmp_path / "rows.db")}
    async with CoordinationService(stores, journal="memory:") as service:
        id = await write(None)
        await service.erase("ann", {}, checked=["store/rows"])
        with pytest.raises(InvalidRequest, match="erased"):
            await write(id)


async def test_a_tombstone_has_only_a_digest_and_stops_other_services(tmp_path):
    def new():
        return CoordinationService({}, journal=tmp_path / "j.db", workflows=[chat])

    async def repeat(service):
        with pytest.raises(InvalidRequest, match="erased"):
            await service.start_workflow(chat, "ann", id="chat-ann")

    async with new() as service, new() as other:
        await (await service.start_workflow(chat, "ann", id="chat-ann")).result()
        assert (await service.erase("ann")).is_complete
        await repeat(other)
    async with new() as later:
        await repeat(later)
        # The digest is a stored format.
        digest = "93c4f0b41911a3a7f7678591ac2ef8e1efee2794bfdb0b57009280163879fbe8"
        assert await later.describe(f".unanimity/erased/id-{digest}")
    assert b"chat-ann" not in (tmp_path / "j.db").read_bytes()


async def test_a_tombstone_of_an_earlier_release_rejects_its_request(tmp_path):
    id = ".unanimity/erased/7f31faed1fb1b182c3ffae27654de0a7db122888c62996a9d3f4e70d0cbdb600"
    stores, kind = {"mail": MemoryStore()}, CoordinationType.TWO_PHASE_COMMIT
    async with CoordinationService(stores, journal=tmp_path / "j.db", workflows=[chat]) as service:
        await service.coordinate_transaction(CoordinationRequest(id, kind, ["mail"], [], 30))
        with pytest.raises(InvalidRequest, match="erased"):
            await service.start_workflow(chat, "ann", id="chat-ann")


# An erasure can write its begin and end records in one batch, which no failpoint splits. This
# request leaves an equivalent begin record.
KILLED = """
import asyncio, sys
from unanimity import CoordinationRequest, CoordinationService, CoordinationType, MemoryStore

async def main(journal, id, *keys):
    kind, metadata = CoordinationType.TWO_PHASE_COMMIT, {key: {"format": 1} for key in keys}
    request = CoordinationRequest(id, kind, ["mail"], [], 30, "session", metadata)
    async with CoordinationService({"mail": MemoryStore()}, journal=journal) as service:
        print(await service.coordinate_transaction(request))

asyncio.run(main(*sys.argv[1:]))
"""


@pytest.mark.parametrize(
    ("id", "keys"),
    [(".unanimity/erased/0", []), ("note", ["unanimity_erasure"])],
    ids=["tombstone", "note"],
)
async def test_an_interrupted_erasure_record_is_recovered_without_its_store(tmp_path, id, keys):
    journal = tmp_path / "j.db"
    program = [sys.executable, "-c", KILLED, journal, id, *keys]
    killed = forked.run(program, env={**os.environ, "UNANIMITY_CRASH_AT": "before_ask"})
    assert killed.returncode == -signal.SIGKILL
    # A saga participant cannot abort a transaction.
    async with CoordinationService({"mail": Participant("mail")}, journal=journal) as service:
        assert (await service.recover()).aborted == [id]


@pytest.mark.parametrize("is_resumed", [True, False])
async def test_an_interrupted_erasure_of_labelled_runs_keeps_their_ids(monkeypatch, is_resumed):
    call_engine = Internals.call_engine

    async def interrupt(self, call, *arguments):
        result = await call_engine(self, call, *arguments)
        if call is journal_erasure.Coordinator.remove:
            raise InterruptedError
        return result

    async with CoordinationService({}, journal="memory:", workflows=[chat]) as service:
        for number, who in enumerate(("ann", "bob")):
            labelled = chat.options(labels={"subject": who})
            await (await service.start_workflow(labelled, "Hi", id=f"chat-{number}")).result()
        with monkeypatch.context() as patch, pytest.raises(InterruptedError):
            patch.setattr(Internals, "call_engine", interrupt)
            await service.erase("ann")
        assert not is_resumed or (await service.erase("ann")).is_complete
        assert [it.id async for it in service.list_workflows()] == ["chat-1"]
        with pytest.raises(InvalidRequest, match="erased"):
            await service.start_workflow(chat, "Hi", id="chat-0")


@pytest.mark.parametrize(
    "kind", ["sqlite", "postgres", pytest.param("mariadb", marks=pytest.mark.long)]
)
async def test_tables_are_searched_without_the_journal(request, tmp_path, kind, monkeypatch):
    monkeypatch.setattr(table_search, "_ROWS_PER_PAGE", 1)
    binary = f"bytea '\\x{USER.hex}'" if kind == "postgres" else f"x'{USER.hex}'"
    script = f"""
        CREATE TABLE users (id int PRIMARY KEY, subject text); INSERT INTO users VALUES (7, 'ann');
        CREATE TABLE address AS SELECT 7 AS user_id;
        CREATE TABLE letter AS SELECT '%zzann' AS body UNION SELECT 'dear ann.';
        CREATE TABLE plan AS SELECT 'planning for joann' AS ann, 7 AS days;
        CREATE TABLE photo AS SELECT {binary} AS owner;
        CREATE TABLE visit AS SELECT 7 AS subject"""
    if kind == "sqlite":
        with closing(sqlite3.connect(tmp_path / "rows.db")) as connection:
            connection.executescript(script)
        rows = SqliteStore(tmp_path / "rows.db")
    else:
        address = request.getfixturevalue(kind).database_with(script)
        rows = (PostgresStore if kind == "postgres" else MySqlStore)(address)
    table_search.progress.set((lines := []).append)
    async with CoordinationService({"rows": rows}, journal="memory:") as service:
        for subject, checked, tables in [
            ("ann", [], ["address", "letter"]),
            ("ann", ["store/rows/letter"], ["address"]),
            (USER, [], ["photo"]),
            (7, [], ["visit"]),
        ]:
            receipt = await service.erase(subject, {"rows": "users.id"}, checked=checked)
            assert receipt.locations == [f"store/rows/{it}" for it in tables], receipt.left
    assert lines[0] == "searching store/rows/address (1 of 6)"


@pytest.mark.parametrize("prunes", [False, True])
@pytest.mark.parametrize("sample", ["owners-0.sql", "owners-1.sql"])
async def test_stored_facts_are_erased_with_or_without_owners(tmp_path, sample, prunes):
    with closing(sqlite3.connect(tmp_path / "m.db")) as connection:
        connection.executescript(
            (Path(__file__).parents[1] / "support/samples" / sample).read_text()
        )
    async with Memory(SqliteStore(tmp_path / "m.db"), journal="memory:", history=True) as memory:
        if prunes:
            await memory.prune_changes(before=datetime.max.replace(tzinfo=timezone.utc))
        locations = (await memory.erase("ann")).locations
        assert sorted(locations) == ["store/rows/menu", "store/rows/unlabelled"]
        await memory.revise("menu", "Soup", derived_from=["b"])
        await memory.forget("unlabelled")
        assert (await memory.erase("ann")).is_complete
        assert [it.text for it in await memory.history("a")] == ["Oslo", "Bergen"]
        assert [it.text for it in await memory.history("renewed")] == ["Rice", "Beans"]
    assert b"secret" not in (tmp_path / "m.db").read_bytes()


async def test_a_repeated_transaction_does_not_restore_erased_facts(tmp_path):
    async def upload():
        async with memory.service.transaction("upload") as tx:
            await memory.put_document("cv", ["new"], subject="ann", tx=tx)

    async with Memory(SqliteStore(tmp_path / "m.db"), journal="memory:", history=True) as memory:
        await memory.put_document("cv", ["old"], subject="ann")
        await upload()
        assert (await memory.erase("ann")).is_complete
        with pytest.raises(InvalidRequest, match="erased"):
            await upload()
        # The journal has this word in each placeholder of an omitted value.
        await memory.put("tea", "Green")
        assert (await memory.erase("bytes")).is_complete and await memory.changes("tea")


@pytest.mark.parametrize(("history", "is_created"), [(True, False), (True, True), (False, False)])
async def test_a_role_that_cannot_create_tables_gets_true_receipts(postgres, history, is_created):
    role = database = postgres.create_database()
    restricted = f"host=127.0.0.1 port={postgres.port} dbname={database} user={role}"

    def memory_of(address):
        return Memory(PostgresStore(address), journal="memory:", history=history, graph=True)

    async with memory_of(postgres.dsn(database)) as memory:
        for who in ("ann", "bob", "carl"):
            await memory.put(who[0], f"secret of {who[0]}", subject=who)
    postgres.query(
        database,
        "DROP TABLE unanimity_memory_owners; DROP FUNCTION unanimity_memory_owners_deleted CASCADE;"
        f"REVOKE CREATE ON SCHEMA public FROM PUBLIC; CREATE ROLE {role} LOGIN; "
        f"GRANT ALL ON ALL TABLES IN SCHEMA public TO {role}",
    )
    async with memory_of(restricted) as memory:
        await memory.put("menu", "secret of a and b", derived_from=["a", "b"])
        assert (await memory.erase("carl")).is_complete
        await memory.forget("a")
        if history:
            assert await memory.prune_changes(before=datetime.now(timezone.utc)) == 4
            assert not await memory.changes()
    async with memory_of(postgres.dsn(database) if is_created else restricted) as memory:
        for _ in range(2):
            assert (await memory.erase("ann")).locations == ["store/rows/menu"]
        await memory.revise("menu", "Soup", derived_from=["b"])
        assert (await memory.erase("ann")).is_complete
        assert not history or [it.text for it in await memory.history("menu")] == ["Soup"]
        assert (await memory.get("b")).text == "secret of b"


async def test_a_fact_that_is_derived_again_without_a_subject_keeps_its_earlier_one(tmp_path):
    async with Memory(SqliteStore(tmp_path / "m.db"), journal="memory:", graph=True) as memory:
        await memory.put("source", "Tea is served at five")
        await memory.put("habit", "Drinks tea", subject="ann")
        await memory.put("habit", "Drinks tea at five", derived_from=["source"])
        assert (await memory.erase("ann")).locations == ["store/rows/habit"]


@pytest.mark.parametrize("ways", [("child", "child"), ("child", "plain"), ("plain", "child")])
async def test_an_erased_child_with_a_chosen_id_does_not_return(tmp_path, ways):
    mails = []

    @durable.step
    async def welcome() -> None:
        mails.append("sent")

    @durable.workflow
    async def sign_up() -> None:
        await welcome()

    named = sign_up.options(id="s7", labels={"subject": "ann"})

    @durable.workflow
    async def parent() -> None:
        await (await durable.start_child(named)).result()

    async def start(way):
        await (await service.start_workflow(parent if way == "child" else named)).result(30)

    workflows = [sign_up, parent]
    async with CoordinationService({}, journal=tmp_path / "j.db", workflows=workflows) as service:
        await start(ways[0])
        await service.erase("ann")
        with pytest.raises(InvalidRequest, match="erased"):
            await start(ways[1])
    assert mails == ["sent"]
