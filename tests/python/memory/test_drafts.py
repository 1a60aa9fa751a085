"""Drafts of changes to a memory and to other stores, inside and outside workflows."""

from __future__ import annotations

import asyncio
import sqlite3
from contextlib import asynccontextmanager, closing
from datetime import datetime, timezone
from decimal import Decimal
from itertools import count
from pathlib import Path

import numpy
import pytest

from oracles.memory_parts import files_with, postgres_parts, sqlite_parts, word_counts
from suite import ROOT
from unanimity import (
    ConfigError,
    CoordinationService,
    DraftOutdated,
    FileStore,
    InvalidRequest,
    InvalidUse,
    MemoryStore,
    PostgresStore,
    QdrantStore,
    RevertConflict,
    SqliteStore,
    TransactionAborted,
    durable,
    sync,
)
from unanimity.memory import Fact, Memory
from unanimity.testing import skip_time
from waiting import eventually, until

current = {}
responses = count()


@durable.transaction()
async def merge(tx, ids: list[str]) -> Decimal:
    memory = current["memory"]
    texts = [(await memory.get(id, tx=tx)).text for id in ids]
    await memory.revise(ids[0], f"{' '.join(texts)} {next(responses)}", tx=tx)
    for id in ids[1:]:
        await memory.forget(id, tx=tx)
    return Decimal(len(ids))


@durable.workflow
async def consolidate() -> list:
    draft = durable.Draft("Merge")
    assert await draft.add(merge, ["1", "2"]) == Decimal(2)
    decision = await draft.ask("editors", timeout_seconds=3600)
    if decision.approved:
        await draft.apply()
    return [decision.state, decision.by]


@asynccontextmanager
async def opened(parts=None):
    parts = parts or sqlite_parts(Path(), None)
    stores = {"values": MemoryStore(), "texts": FileStore("texts"), **parts}
    config = {"journal_values_max_bytes": 256}
    async with CoordinationService(
        stores, journal="j.db", workflows=[consolidate], config=config
    ) as service:
        memory = Memory(**parts, service=service, embed=word_counts, graph=True, history=True)
        current["memory"] = memory
        if await memory.get("1") is None:
            await memory.remember("1", "tea", subject="bob")
            await memory.remember("2", "secret sea", subject="ann")
        yield memory


@pytest.fixture(autouse=True)
def in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
async def memory():
    async with opened() as memory:
        yield memory


async def proposed(service, *functions):
    draft = service.draft("A draft")
    for function in functions:
        await draft.add(function)
    return await draft.propose("editors")


async def asked(service, id="run"):
    run = await service.start_workflow(consolidate, id=id)
    await until(service.drafts)
    return run, (await service.drafts("editors"))[0]


@pytest.mark.parametrize("parts", [sqlite_parts, postgres_parts])
async def test_a_draft_is_applied_once_and_its_inverse_restores_all_stores(
    parts, tmp_path, postgres
):
    async with opened(parts(tmp_path, postgres)) as memory:
        service, since = memory.service, datetime(2020, 1, 1, tzinfo=timezone.utc)
        value = {"price": Decimal("1.10"), "raw": b"\xff", "$bytes": since}
        await memory.remember("both", "x", derived_from=["1", "2"])
        facts = await memory.recall("tea")

        async def first(tx):
            await memory.forget("1", tx=tx)
            await memory.put_document("d", ["tea tea"], tx=tx)
            tx.on("values").put("k", value)

        async def second(tx):
            await memory.forget("2", tx=tx)
            await memory.remember("3", "x", numpy.ones(3), since=since, derived_from=["d"], tx=tx)

        proposal = await proposed(service, first, second, lambda tx: tx.on("texts").put("a", "é"))
        assert {it.key for it in proposal.changes if it.after is None} == {"1", "2", "both"}
        assert await memory.recall("tea") == facts
        with pytest.raises(InvalidRequest, match="differs from the one that was reviewed"):
            await proposal.approve(by="eve", digest="other")
        assert sum(await asyncio.gather(*(proposal.approve(by=it) for it in "abc"))) == 1
        assert not await proposal.reject(by="late")
        assert await service.stores["values"].get("k") == value
        assert [it.since for it in await memory.history("3")] == [since]

        inverse = await proposal.revert()
        await inverse.approve(by="bob")
        assert await memory.recall("tea") == facts
        assert await service.stores["texts"].get("a") is None
        with pytest.raises(RevertConflict):
            await proposal.revert()
        await inverse.delete()
        assert [it.id for it in await service.drafts(state=None)] == [proposal.id]


async def test_each_kind_of_change_in_the_meantime_is_named(memory):
    service, select = memory.service, "SELECT 1 FROM memory WHERE id = 'sql'"

    async def put(store, key):
        async with service.transaction() as tx:
            tx.on(store).put(key, "other")

    async def collect(tx):
        await tx.lock("values", "read")
        await memory.get("read", tx=tx)
        await memory.put_document("d", ["new"], tx=tx)
        await memory.forget("1", tx=tx)
        tx.on("texts").put("written", "x")
        tx.on("texts").put("never", "x")
        tx.on("rows").execute(select, expect_rows=0)

    for key, change in (
        (("values", "read"), lambda: put("values", "read")),
        (("texts", "written"), lambda: put("texts", "written")),
        (("rows", "read"), lambda: memory.remember("read", "x")),
        (("rows", "d"), lambda: memory.put_document("d", ["other"])),
        (("rows", "1"), lambda: memory.revise("1", embedding=[4, 5, 6])),
        (("rows", "derived"), lambda: memory.remember("derived", "x", derived_from=["1"])),
        (("rows", select), lambda: memory.remember("sql", "x")),
    ):
        proposal = await proposed(service, collect)
        await change()
        with pytest.raises(DraftOutdated) as caught:
            await proposal.approve(by="bob")
        assert caught.value.keys == (await service.get_draft(proposal.id)).outdated_keys == [key]
    for store in ("values", "texts"):
        proposal = await proposed(service, lambda tx, it=store: tx.on(it).check("c", exists=True))
        with pytest.raises(DraftOutdated, match=f"'c' in '{store}'"):
            await proposal.approve(by="bob")
    assert await service.stores["texts"].get("never") is None


@pytest.mark.long
async def test_invalid_additions_are_rejected_and_leave_the_draft_usable(memory):
    async def enlist(tx):
        await tx.enlist(None)

    async def unawaited(tx):
        memory.forget("3", tx=tx)

    draft = memory.service.draft("A draft")
    await draft.add(merge, ["1"])
    await draft.add(lambda tx: tx.on("values").put("k", 1))
    await draft.add(lambda tx: tx.on("rows").execute("CREATE TABLE other (n)"))
    for arguments, message in (
        ((merge, ["2", "1"]), "already changes '1'"),
        ((lambda tx: tx.on("values").delete("k"),), "already changes 'k'"),
        ((lambda tx: tx.on("values").put("large", "x" * (33 << 20)),), "32 MiB"),
        ((lambda tx: tx.add("unknown", "put", key="k"),), "unknown"),
        ((enlist,), "not available in a draft"),
        ((unawaited,), "`await` is missing"),
    ):
        with pytest.raises(InvalidRequest, match=message):
            await draft.add(*arguments)
    proposal = await draft.propose("editors")
    assert [(it.key, it.is_checked) for it in proposal.changes] == [
        ("1", True),
        ("k", True),
        (None, False),
    ]
    with pytest.raises(InvalidRequest, match="its state is 'pending'"):
        await draft.apply()
    await proposal.approve(by="bob")
    with pytest.raises(InvalidRequest, match="has no old value"):
        await proposal.revert()
    with pytest.raises(InvalidUse, match="only in a workflow"):
        durable.Draft("Outside")
    async with CoordinationService({"a": MemoryStore()}, journal="memory:") as service:
        with pytest.raises(ConfigError, match="add a store"):
            await proposed(service)


async def test_a_restart_does_not_change_what_was_approved():
    async with opened() as memory:
        _, shown = await asked(memory.service)
    async with opened() as memory:
        proposal = await memory.service.get_draft(shown.id)
        assert await proposal.approve(by="bob", digest=shown.digest)
        assert await memory.service.get_workflow("run").result() == ["approved", "bob"]
        assert [it.text for it in await memory.recall()] == [shown.changes[0].after["text"]]


async def test_the_first_decision_about_a_workflows_draft_counts(memory):
    service = memory.service
    run, proposal = await asked(service, "rejected")
    assert await proposal.reject(by="bob", reason="no")
    assert await run.result() == ["rejected", "bob"]
    assert not await proposal.approve(by="eve")

    run, proposal = await asked(service, "cancelled")
    await run.cancel()
    with pytest.raises(durable.WorkflowCancelled):
        await run.result()
    assert (await proposal.approve(by="eve"), proposal.state) == (False, "cancelled")

    run, proposal = await asked(service, "outdated")
    await memory.revise("2", "edited")
    assert await proposal.approve(by="bob")
    with pytest.raises(DraftOutdated) as caught:
        await run.result()
    assert caught.value.keys == [("rows", "2")]

    run, proposal = await asked(service, "expired")
    await skip_time(service, 3600)
    assert await run.result() == ["expired", None]
    assert not await proposal.approve(by="eve")
    assert [it.text for it in await memory.recall()] == ["tea", "edited"]


async def test_erase_voids_waiting_finished_and_unfinished_drafts(tmp_path):
    async with opened() as memory:
        service, receipts = memory.service, []
        run, waiting = await asked(service)

        def new_fact(tx):
            return memory.remember("3", "secret", subject="ann", tx=tx)

        async def erased_meanwhile(tx):
            fact = await memory.get("2", tx=tx)
            receipts.append(await memory.erase("ann"))
            tx.on("texts").put("copy", fact.text)

        pending, applied = await proposed(service, new_fact), await proposed(service, new_fact)
        await applied.approve(by="bob", reason="secret")
        other = await proposed(service, lambda tx: tx.on("values").put("k", 1))
        with pytest.raises(InvalidRequest, match="its state is 'erased'"):
            await proposed(service, erased_meanwhile)
        assert receipts[0].left == []
        assert await run.result() == ["erased", None]
        assert [await it.approve(by="bob") for it in (waiting, pending, other)] == [0, 0, 1]
        with pytest.raises(InvalidRequest, match="its state is 'erased'"):
            await applied.revert()
    assert files_with(tmp_path, b"secret") == []


def test_drafts_work_without_asyncio():
    def remember(tx, text: str) -> None:
        memory.put("1", text, tx=tx)

    @sync.durable.workflow
    def review() -> None:
        draft = sync.durable.Draft("Tea")
        draft.add(remember, "tea")
        if draft.ask("editors").approved:
            draft.apply()

    rows = sync.SqliteStore("rows.db")
    with sync.CoordinationService({"rows": rows}, journal="memory:", workflows=[review]) as service:
        memory = sync.Memory(rows, service=service)
        run = service.start_workflow(review)
        eventually(service.drafts)
        [proposal] = service.drafts()
        assert "tea" in str(proposal)
        proposal.approve(by="ann")
        run.result()
        assert proposal.revert().approve(by="ann") and memory.get("1") is None
        draft = service.draft("Sea")
        draft.add(remember, "sea")
        draft.apply()
        assert memory.get("1").text == "sea"


async def test_links_changes_and_drafts_of_format_1_stay_usable():
    with closing(sqlite3.connect("rows.db")) as connection:
        connection.executescript((ROOT / "tests/python/support/samples/memory-1.sql").read_text())
    files = FileStore("texts")
    parts = sqlite_parts(Path(), None)
    async with CoordinationService({**parts, "texts": files}, journal="memory:") as service:
        memory = Memory(**parts, service=service, history=True)
        await memory.revert((await memory.changes("forgotten"))[0])
        [proposal] = await service.drafts("editors")
        await proposal.approve(by="ann")
        assert await files.get("note") == b"drafted"
        [found, related] = await memory.recall([0, 1], limit=1, hops=1)
        assert (found.id, found.score, found.derived_from) == ("forgotten", 1, ("kept",))
        assert related.relations == (("Ann", "drinks", "tea"),)
        assert (await memory.recall([1, 1]))[0].id == "drafted"


async def test_a_draft_stays_pending_while_a_store_is_unavailable():
    class Flaky(MemoryStore):
        is_down = True

        async def prepare_transaction(self, request):
            if self.is_down:
                raise ConnectionRefusedError
            return await super().prepare_transaction(request)

    stores = {"values": Flaky(), "drafts": SqliteStore("drafts.db")}
    async with CoordinationService(stores, journal="memory:") as service:
        proposal = await proposed(service, lambda tx: tx.on("values").put("k", 1))
        with pytest.raises(TransactionAborted):
            await proposal.approve(by="ann")
        stores["values"].is_down = False
        assert await proposal.approve(by="ann")
        assert await stores["values"].get("k") == 1


async def test_a_workflows_draft_in_one_postgres_database(postgres):
    async def copy(tx, fact: Fact) -> Fact:
        await memory.put("copy", fact.text, relations=fact.relations, subject="ann", tx=tx)
        return await memory.get("copy", tx=tx)

    @durable.workflow
    async def review(fact: Fact) -> None:
        draft = durable.Draft("Copy")
        assert (await draft.add(copy, fact)).relations[0].target == "tea"
        states.append((await draft.ask("editors")).state)

    states = []
    address = postgres.dsn(postgres.create_database())
    parts = {name: PostgresStore(address, name) for name in ("vectors", "rows")}
    async with CoordinationService(parts, journal=address, workflows=[review]) as service:
        memory = Memory(**parts, service=service, graph=True, embed=word_counts)
        await memory.remember("1", "tea", relations=[("Ann", "drinks", "tea")])
        run = await service.start_workflow(review, await memory.get("1"))
        await until(service.drafts)
        assert len(await service.drafts()) == 1
        await memory.erase("ann")
        await until(lambda: states)
        assert set(states) == {"erased"}

        # The run's argument is Ann's fact, so the first erasure after its end removes it.
        async def has_ended():
            record = await service.describe(run.id)
            return record is None or record.completed_at is not None

        await until(has_ended)
        assert (await memory.erase("ann")).left == []
        assert await service.describe(run.id) is None


@pytest.mark.long
async def test_a_point_that_the_store_has_normalized_can_be_reverted():
    from qdrant_client import QdrantClient, models

    def service_with_points():
        points = QdrantStore("qdrant", "points", staging="staging.db")
        return CoordinationService({"points": points, "drafts": SqliteStore("drafts.db")})

    with closing(QdrantClient(path="qdrant")) as client:
        client.create_collection("points", models.VectorParams(size=2, distance="Cosine"))
    async with service_with_points() as service:
        proposal = await proposed(service, lambda tx: tx.on("points").put("k", [3, 4]))
        await proposal.approve(by="ann")
        await proposal.revert()
    async with service_with_points() as service:
        await (await service.drafts())[0].approve(by="ann")
        assert await service.stores["points"].get("k") is None


async def test_erase_does_not_confuse_ids_with_subjects(memory):
    async def unrelated(tx):
        await memory.revise("1", metadata={"page": "7"}, tx=tx)
        await memory.put("9", "x", subject="7", tx=tx)
        tx.on("values").put("7", "7")

    await memory.put("7", "x", subject="1")
    kept = await proposed(memory.service, unrelated)
    await proposed(memory.service, lambda tx: memory.put("8", "x", derived_from=["7"], tx=tx))
    match = await proposed(memory.service, lambda tx: tx.on("values").put("k", {"subject": "1"}))
    await memory.erase("1", confirmed=[f"drafts/{match.id}"])
    assert [it.id for it in await memory.service.drafts()] == [kept.id]


async def test_a_drafts_function_cannot_change_a_fact_in_another_transaction(memory):
    async def forget(_):
        async with memory.service.transaction() as own:
            await memory.forget("1", tx=own)

    with pytest.raises(InvalidUse, match="without a review"):
        await memory.service.draft("A draft").add(forget)
    assert await memory.get("1") is not None


async def test_mistakes_in_a_drafts_function_are_reported_as_such(memory):
    draft = memory.service.draft("A draft")
    with pytest.raises(InvalidUse, match="is being added to it"):
        await draft.add(lambda tx: draft.add(merge, ["1"]))
    await draft.add(lambda tx: memory.forget("2", tx=tx))
    with pytest.raises(InvalidUse, match=r"forget\(\) was called without tx="):
        await draft.add(lambda tx: memory.forget("1"))
    assert await memory.get("1") is not None
    await draft.add(lambda tx: tx.on("rows").execute("DELETE FROM nothing_here", expect_rows=1))
    with pytest.raises(TransactionAborted, match="no such table"):
        await (await draft.propose("editors")).approve(by="bob")
    assert len(await memory.service.drafts()) == 1
