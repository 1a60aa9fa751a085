"""After a change of the embedding model, no embedding of the old model is stored or compared."""

from __future__ import annotations

import json
import sqlite3
from contextlib import closing
from datetime import datetime, timezone
from pathlib import Path

import numpy
import pytest

import waiting
from suite_rules import with_client
from unanimity import InvalidRequest, PostgresStore, SqliteStore
from unanimity.memory import Memory
from unanimity.stores import ChromaStore, LanceStore, QdrantStore

TEXTS = ["tea", "boat", "dog", "lamp", "sea"]


@pytest.fixture(autouse=True)
def in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


class Model:
    """Models of different numbers give the same embeddings to different texts."""

    def __init__(self, number):
        self.number, self.texts = number, []

    def __call__(self, texts):
        self.texts += texts
        return [
            [float((TEXTS.index(it) + self.number) % 5 == at) for at in range(5)] for it in texts
        ]


def qdrant(folder, collection):
    store = QdrantStore(folder, collection, staging="staging.db")
    if not store.client.collection_exists(collection):
        size = store._models.VectorParams(size=5, distance="Cosine")
        store.client.create_collection(collection, size)
    return store


def same_file(number):
    for file in Path().glob("vectors.db*"):
        file.unlink()
    return SqliteStore("vectors.db")


SWITCHES = [
    pytest.param(lambda it: SqliteStore(f"vectors-{it}.db"), id="file"),
    pytest.param(same_file, id="rebuilt"),
    pytest.param(lambda it: qdrant("qdrant", f"facts-{it}"), id="collection"),
    with_client(lambda it: LanceStore(f"lance-{it}", "facts", staging="staging.db"), "lancedb"),
    with_client(lambda it: ChromaStore(f"chroma-{it}", "facts", staging="staging.db"), "chromadb"),
]


def open_memory(vectors, embed, **options):
    return Memory(SqliteStore("facts.db"), vectors, embed=embed, history=True, **options)


async def propose(memory, id, text):
    async def put(tx):
        await memory.put(id, text, tx=tx)

    draft = memory.service.draft(text)
    await draft.add(put)
    await draft.propose("editors")
    return (await memory.service.drafts("editors"))[0].id


async def prepare(memory):
    """Leave a deletion, a revision, an applied draft and a pending one."""
    await memory.put("1", "tea")
    await memory.forget("1")
    await memory.put("2", "boat")
    await memory.put("2", "sea")
    revision, _, deletion, _ = await memory.changes()
    await memory.put("3", "dog")
    applied = await propose(memory, "3", "sea")
    await (await memory.service.get_draft(applied)).approve(by="bob")
    return [deletion.id, revision.id], applied, await propose(memory, "4", "lamp")


async def finish(memory, changes, applied, pending):
    for change in changes:
        await memory.revert(change)
    await (await memory.service.get_draft(pending)).approve(by="bob")
    inverse = await (await memory.service.get_draft(applied)).revert()
    await inverse.approve(by="bob")


async def assert_found_by_their_texts(memory):
    for text in TEXTS[:4]:
        [best] = await memory.recall(text, limit=1)
        assert (best.text, best.similarity) == (text, 1)


@pytest.mark.parametrize("vectors", SWITCHES)
async def test_reverts_and_approvals_embed_again_after_a_switch(vectors):
    async with open_memory(vectors(1), Model(1)) as memory:
        work = await prepare(memory)
    async with open_memory(vectors(2), Model(2)) as memory:
        await memory.compare(repair=True)
        await finish(memory, *work)
        await assert_found_by_their_texts(memory)


async def test_without_a_switch_nothing_is_embedded_again_even_in_a_moved_folder(monkeypatch):
    Path("old").mkdir()
    monkeypatch.chdir("old")
    async with open_memory(SqliteStore("vectors.db"), Model(1)) as memory:
        work = await prepare(memory)
    monkeypatch.chdir("..")
    monkeypatch.chdir(Path("old").rename("new"))
    model = Model(1)
    async with open_memory(SqliteStore("vectors.db"), model, embedding_model="one") as memory:
        await memory.compare(repair=True)
        await finish(memory, *work)
        assert model.texts == []
        await assert_found_by_their_texts(memory)
        await memory.put("5", "sea", subject="ann")
        assert (await memory.erase("ann")).left == []


async def test_without_an_embedding_function_old_embeddings_are_rejected():
    async with open_memory(SqliteStore("1.db"), Model(1), embedding_model="one") as memory:
        changes, _, pending = await prepare(memory)
    async with open_memory(SqliteStore("2.db"), None, embedding_model="two") as memory:
        draft = await memory.service.get_draft(pending)
        for call in (lambda: memory.revert(changes[0]), lambda: draft.approve(by="bob")):
            with pytest.raises(InvalidRequest, match="can be embedded again"):
                await call()
        assert [it.id for it in await memory.recall()] == ["2", "3"]
    # The name identifies the model in another store too.
    async with open_memory(SqliteStore("3.db"), None, embedding_model="one") as memory:
        await memory.revert(changes[0])
        assert [it.text for it in await memory.recall(*Model(1)(["tea"]))] == ["tea"]


async def test_a_model_with_another_name_cannot_use_the_stored_embeddings():
    async with open_memory(SqliteStore("vectors.db"), Model(1), embedding_model="one") as memory:
        await memory.put("1", "tea")
    other = Model(2)
    other.model = "two"
    async with open_memory(SqliteStore("vectors.db"), other) as memory:
        for call in (lambda: memory.recall("tea"), lambda: memory.put("2", "dog")):
            with pytest.raises(InvalidRequest, match="model 'one', but this memory uses 'two'"):
                await call()
        await memory.forget("1")
        await memory.revert((await memory.changes())[0])
        assert [(it.text, it.similarity) for it in await memory.recall("tea")] == [("tea", 1)]


def remove_stamp():
    """Make the change that has saved an embedding look like one of an earlier release."""
    with closing(sqlite3.connect("facts.db")) as connection, connection:
        select = "SELECT saved FROM unanimity_memory_changes WHERE has_embedding"
        saved = json.loads(*connection.execute(select).fetchone())
        del saved["model"]
        update = "UPDATE unanimity_memory_changes SET saved = ? WHERE has_embedding"
        connection.execute(update, [json.dumps(saved)])


async def test_a_change_without_a_stamp_is_not_trusted_with_a_vector_database():
    async with open_memory(qdrant("qdrant", "one"), Model(1)) as memory:
        await memory.put("1", "tea")
        await memory.forget("1")
    remove_stamp()
    async with open_memory(qdrant("qdrant", "two"), Model(2)) as memory:
        await memory.revert((await memory.changes())[0])
        assert [it.similarity for it in await memory.recall("tea")] == [1]


async def test_a_role_that_can_only_read_can_search(postgres, caplog):
    database = postgres.create_database()
    dsn, role = postgres.dsn(database), f"reader_{database}"
    options = {"embed": Model(1), "journal": "memory:"}
    async with Memory(PostgresStore(dsn), SqliteStore("vectors.db"), **options) as memory:
        await memory.put("1", "tea")
        await memory.recall(words="tea")
        await memory.put_document("many", ["dog"] * 40)
    grant = f"GRANT SELECT ON ALL TABLES IN SCHEMA public TO {role}"
    postgres.query(database, f"CREATE ROLE {role} LOGIN; {grant}")
    # Every store needs these tables.
    postgres.query(database, f"GRANT ALL ON unanimity_prepared, unanimity_barrier TO {role}")
    rows = PostgresStore(f"postgresql://{role}@127.0.0.1:{postgres.port}/{database}")
    async with Memory(rows, SqliteStore("vectors.db"), embedding_model="one", **options) as memory:
        assert (await memory.recall("tea", words=True))[0].id == "1"
        assert len(await memory.recall(words="dog", limit=99)) == 40
        await waiting.until(lambda: "cannot update the keyword index" in caplog.text)
    assert "unanimity_memory_models" in caplog.text


async def test_two_running_memories_cannot_mix_their_models():
    async with (
        open_memory(SqliteStore("vectors.db"), Model(1), embedding_model="one") as one,
        open_memory(SqliteStore("vectors.db"), Model(2), embedding_model="two") as two,
    ):
        await two.put("2", "dog")
        with pytest.raises(InvalidRequest, match="model 'two', but this memory uses 'one'"):
            await one.put("1", "tea")


async def test_drafts_survive_a_switch_to_another_table_and_a_model_that_reports_the_same_name():
    old, new = Model(1), Model(2)
    old.model = new.model = "the default of every deployment"
    async with open_memory(SqliteStore("vectors.db"), old) as memory:
        work = await prepare(memory)
    keys = {"vectors": "memory_vectors_2.id"}
    async with open_memory(SqliteStore("vectors.db"), new, keys=keys) as memory:
        await memory.compare(repair=True)
        await finish(memory, *work)
        await assert_found_by_their_texts(memory)


async def test_the_revert_of_an_embedding_without_a_stamp_restores_it():
    async with open_memory(qdrant("qdrant", "one"), Model(1)) as memory:
        await memory.put("1", "tea", *Model(1)(["dog"]))
        await memory.revise("1", embedding=Model(1)(["sea"])[0])
    remove_stamp()
    async with open_memory(qdrant("qdrant", "one"), Model(1)) as memory:
        await memory.revert((await memory.changes())[0])
        assert [it.similarity for it in await memory.recall("dog")] == [1]


async def test_indexing_keywords_is_not_a_change_that_needs_a_new_embedding():
    async with open_memory(SqliteStore("vectors.db"), Model(1), journal="memory:") as memory:
        await memory.put_document("many", ["dog"] * 40)
    model = Model(1)
    async with open_memory(SqliteStore("vectors.db"), model, journal="memory:") as memory:
        await memory.recall(words="dog")
        await memory.compare(repair=True, changed_since=datetime.now(timezone.utc))
    assert model.texts == []


@pytest.mark.parametrize("make", SWITCHES)
async def test_a_fact_with_a_numpy_embedding_can_be_replaced(make):
    async with open_memory(make(0), lambda texts: numpy.array(Model(0)(texts), "f4")) as memory:
        for text in ("tea", "tea", "boat"):
            await memory.put("1", text)
        (found,) = await memory.recall("boat")
        assert (found.text, round(found.similarity)) == ("boat", 1)
