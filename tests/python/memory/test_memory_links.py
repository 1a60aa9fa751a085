"""Entities, relations and sources of facts. Generated operations are in the model-based test."""

from __future__ import annotations

import asyncio
from enum import Enum

import pytest

from operating.page_programs import programs_of, run_program
from oracles.memory_parts import all_parts, files_with, postgres_parts, sqlite_parts, word_counts
from suite import ROOT
from unanimity import CoordinationService, InvalidRequest, SqliteStore
from unanimity.memory import Memory


@pytest.fixture(autouse=True)
def in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture(params=[all_parts, postgres_parts])
async def memory(request, tmp_path, postgres):
    parts = request.param(tmp_path, postgres)
    async with Memory(
        **parts, graph=True, history=True, embed=word_counts, journal="memory:"
    ) as it:
        yield it


async def sources(memory):
    return {it.id: (it.derived_from, it.is_stale) for it in await memory.recall(limit=100)}


async def test_hops_share_the_limit_between_entities_and_obey_filters(memory):
    class Kind(str, Enum):
        LIKES = "likes 'a' \"b\" ?"

    await memory.remember("seed", "tea tea", relations=[("hub", Kind.LIKES, "é")], subject="ann")
    await asyncio.gather(
        *(
            memory.remember(f"h{n:02}", "sea", None, {"n": n}, entities=["hub"], subject="bob")
            for n in range(30)
        )
    )
    await memory.remember("rare", "tea sea", entities=["é", "far"], subject="ann")
    await memory.remember("z", "sea", entities=["far"], subject="ann")
    assert (await memory.get("seed")).relations == (("hub", Kind.LIKES.value, "é"),)

    found = await memory.recall("tea", limit=2, hops=1)
    assert [(it.id, it.hops) for it in found] == [("seed", 0), ("rare", 0), ("h00", 1), ("h01", 1)]
    found = await memory.recall("tea", limit=1, hops=9, subject="ann")
    assert [(it.id, it.hops) for it in found] == [("seed", 0), ("rare", 1), ("z", 2)]
    found = await memory.related("hub", limit=2, where={"n": {"$gt": 28}})
    assert [it.id for it in found] == ["h29"]
    await memory.revise("seed", relations=[])
    assert (await memory.get("seed")).entities == ()


async def test_calls_in_one_transaction_see_each_others_effects(memory):
    async with memory.service.transaction() as tx:
        await asyncio.gather(*(memory.remember(id, id, tx=tx) for id in "abc"))
        await memory.remember("ab", "x", derived_from=["a", "b"], tx=tx)
        await memory.remember("abc", "x", derived_from=["ab", "c"], tx=tx)
        await memory.remember("top", "x", derived_from=["abc"], tx=tx)
    before = await sources(memory)
    async with memory.service.transaction() as tx:
        await asyncio.gather(memory.forget("a", tx=tx), memory.forget("b", tx=tx))
        assert await memory.get("ab", tx=tx) is None
        await memory.revise("abc", "new", derived_from=["c"], tx=tx)
        with pytest.raises(InvalidRequest, match="derived from itself"):
            await memory.revise("c", "lost", derived_from=["top"], tx=tx)
    assert await sources(memory) == {
        "c": ((), False),
        "abc": (("c",), False),
        "top": (("abc",), True),
    }
    assert (await memory.get("top")).is_stale
    [change] = await memory.changes(transaction=tx.coordination_id)
    await memory.revert(change)
    assert await sources(memory) == before
    assert (await memory.compare()).is_same


async def test_a_document_can_be_replaced_twice_in_one_transaction():
    async with Memory(SqliteStore("rows.db"), journal="memory:") as memory:
        await memory.put_document("d", ["one", "two"])
        async with memory.service.transaction() as tx:
            await memory.put_document("d", ["three"], tx=tx)
            await memory.put_document("d", ["one"], tx=tx)
        assert [fact.text for fact in await memory.recall()] == ["one"]


async def test_erase_without_a_memory_removes_derived_and_forgotten_facts(tmp_path):
    options = {"graph": True, "history": True, "embed": word_counts, "journal": tmp_path / "j.db"}
    async with Memory(**sqlite_parts(tmp_path, None), **options) as memory:
        await memory.put_document("secret.md", ["secret 1"], subject="ann")
        await memory.remember("b", "Bob", subject="bob")
        entities = [f"secret {n}" for n in range(30)]
        await memory.remember("only", "secret 2", derived_from=["secret.md"], entities=entities)
        await memory.remember("gone", "secret 3", derived_from=["only"], subject="bob")
        await memory.remember("both", "a summary", derived_from=["only", "b"])
        await memory.forget("gone")
        changes = await memory.changes()
    async with CoordinationService(sqlite_parts(tmp_path, None), journal=tmp_path / "j.db") as bare:
        receipt = await bare.erase("ann", memory.keys)
    [left] = receipt.left
    assert left.startswith("1 stale fact")
    assert files_with(tmp_path, b"secret") == []
    del options["graph"]
    async with Memory(**sqlite_parts(tmp_path, None), **options) as memory:
        assert await sources(memory) == {"b": ((), False), "both": (("b",), True)}
        with pytest.raises(InvalidRequest, match="erased data"):
            await memory.revert(changes[0])
        await memory.forget("b")
        assert await memory.recall() == []


async def test_invalid_links_are_rejected_and_store_nothing():
    async with Memory(SqliteStore("plain.db"), journal="memory:") as memory:
        with pytest.raises(InvalidRequest, match="entities= requires a graph"):
            await memory.remember("1", "x", entities=["Ann"])
    async with Memory(SqliteStore("rows.db"), graph=True, journal="memory:") as memory:
        for links, message in [
            ({"entities": "Ann"}, "must be a list"),
            ({"entities": ["Ann", ""]}, r"entities\[1\] must not be empty"),
            ({"entities": ["é" * 501]}, "the limit is 1000"),
            ({"relations": ("Ann", "has", "tea")}, r"relations\[0\] must be a \(source"),
            ({"relations": [("Ann", "is", 7)]}, r"the target of relations\[0\] has type int"),
            ({"derived_from": ["nothing"]}, "neither a fact nor a document"),
            ({"derived_from": ["1"]}, "derived from itself"),
        ]:
            with pytest.raises(InvalidRequest, match=message):
                await memory.remember("1", "x", **links)
        assert await memory.recall() == []


def test_the_guide_prints_what_it_shows(tmp_path):
    program, output = programs_of((ROOT / "docs/extensions/memory/graph-of-facts.md").read_text())[
        0
    ]
    done = run_program(program, tmp_path)
    assert (done.stderr, done.stdout) == ("", output)
