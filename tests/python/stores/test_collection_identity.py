"""Only a write creates a collection, and only unfinished work is bound to one."""

import pytest

from unanimity import PrepareRequest
from unanimity.stores import ChromaStore, QdrantStore

pytestmark = pytest.mark.long("clients")


async def prepare(store, id):
    put = {"operation_id": id, "type": "put", "key": id, "value": {"vector": [1, 0], "payload": {}}}
    assert (await store.prepare_transaction(PrepareRequest(id, [put], 30))).vote == "COMMIT"


async def test_reading_chroma_creates_no_collection(tmp_path):
    store = ChromaStore(tmp_path / "chroma", "texts", staging=tmp_path / "staging.db")
    assert await store.nearest([1, 0]) == await store.nearest([1, 0], among=["a"]) == []
    assert await store.get("a") is None and not [it async for it in store.list_keys() if it]
    assert not store._client.get().list_collections()
    await prepare(store, "a")
    await store.commit_transaction("a")
    assert [it.key for it in await store.nearest([1, 0])] == ["a"]
    await store.close()


@pytest.mark.parametrize("staging", ["file", "postgres"])
@pytest.mark.parametrize("kind", [ChromaStore, QdrantStore])
async def test_only_new_work_adopts_a_recreated_collection(kind, staging, tmp_path, request):
    from qdrant_client.models import VectorParams

    area = tmp_path / "staging.db"
    if staging == "postgres":
        area = request.getfixturevalue("postgres").database_with("SELECT 1")
    store = kind(tmp_path / "vectors", "texts", staging=area)
    client = store._client.get()
    options = [VectorParams(size=2, distance="Dot")] if kind is QdrantStore else []
    client.create_collection("texts", *options)
    await prepare(store, "early")
    await prepare(store, "late")
    client.delete_collection("texts")
    client.create_collection("texts", *options)
    assert (await store.commit_transaction("early")).status == "FAILED"
    for id in ("new", "newer"):
        await prepare(store, id)
        assert (await store.commit_transaction(id)).status == "SUCCESS"
    assert (await store.commit_transaction("late")).status == "FAILED"
    assert await store.get("early") is await store.get("late") is None
    await store.settle_held("late", "commit")
    assert await store.get("late") is not None
    await store.close()


async def test_qdrant_prepares_with_one_read_of_its_collection(tmp_path, monkeypatch):
    from qdrant_client.models import VectorParams

    store = QdrantStore(tmp_path / "vectors", "texts", staging=tmp_path / "staging.db")
    store.client.create_collection("texts", VectorParams(size=2, distance="Dot"))
    await prepare(store, "first")
    reads, read = [], store.client.get_collection
    monkeypatch.setattr(store.client, "get_collection", lambda it: reads.append(it) or read(it))
    await prepare(store, "second")
    assert reads == ["texts"]
    await store.close()
