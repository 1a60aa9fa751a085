"""The vector stores find and change the points that LangChain and LlamaIndex have written."""

from __future__ import annotations

import uuid
from pathlib import Path
from typing import Any

import pytest

from servers.client_stores import VECTOR_STORES, make_qdrant, pgvector_cluster
from unanimity import CoordinationService, LanceStore, PostgresStore, SqliteStore

TEXTS = ["a withdrawn offer", "the old price", "the address"]
# The frameworks use deprecated parts of the clients.
with_frameworks = pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore::UserWarning")


def embeddings() -> Any:
    from langchain_core.embeddings import DeterministicFakeEmbedding

    return DeterministicFakeEmbedding(size=2)


def fill_with_langchain(client: str, store: Any, folder: Path) -> list[str]:
    if client == "qdrant_client":
        from langchain_qdrant import QdrantVectorStore

        theirs = QdrantVectorStore(
            store.client, "texts", embeddings(), distance=store._models.Distance.DOT
        )
    elif client == "chromadb":
        from langchain_chroma import Chroma

        theirs = Chroma("texts", embeddings(), client=store._client.get())
    else:
        from langchain_community.vectorstores import LanceDB

        theirs = LanceDB(uri=f"{folder}/lance", table_name="texts", embedding=embeddings())
    return theirs.add_texts(TEXTS, [{"page": 1} for _ in TEXTS])


def fill_with_llama_index(client: str, store: Any, folder: Path) -> list[str]:
    from llama_index.core.schema import TextNode

    if client == "qdrant_client":
        from llama_index.vector_stores.qdrant import QdrantVectorStore

        store.client.delete_collection("texts")
        theirs = QdrantVectorStore("texts", store.client)
    elif client == "chromadb":
        from llama_index.vector_stores.chroma import ChromaVectorStore

        theirs = ChromaVectorStore(store.collection)
    else:
        from llama_index.vector_stores.lancedb import LanceDBVectorStore

        theirs = LanceDBVectorStore(f"{folder}/lance", table_name="texts")
    return theirs.add([TextNode(text=it, embedding=[1, 0], metadata={"page": 1}) for it in TEXTS])


async def check_changes(store: Any, ids: list[str], folder: Path) -> None:
    """Delete the first point and edit the second, together with their rows."""
    deleted, edited, kept = ids
    stores = {"rows": SqliteStore(folder / "rows.db"), "vectors": store}
    async with CoordinationService(stores, journal="memory:") as service:
        old = await store.get(edited)
        using = next(iter(old["vector"])) if isinstance(old["vector"], dict) else None
        new = {**old, "vector": {using: [0, 1]} if using else [0, 1]}
        async with service.transaction() as tx:
            tx.on("rows").execute("CREATE TABLE chunks (id TEXT PRIMARY KEY)")
            tx.on("rows").execute("INSERT INTO chunks VALUES (?), (?)", [edited, kept])
            tx.add("vectors", "check", key=deleted, exists=True)
            tx.add("vectors", "delete", key=deleted)
            tx.add("vectors", "put", key=edited, value=new)
        keys = {"rows": "chunks.id", "vectors": "{}"}
        assert not (await service.compare(keys, truth="rows", repair=True)).differences
        assert [await store.get(it) for it in (deleted, edited)] == [None, new]
        assert len([key async for page in store.list_keys() for key in page]) == 2
        found = await store.nearest([0, 1], among=ids, **({"using": using} if using else {}))
        assert sorted(it.key for it in found) == sorted([edited, kept])


@with_frameworks
@pytest.mark.long("clients")
@pytest.mark.parametrize("client", VECTOR_STORES)
@pytest.mark.parametrize("fill", [fill_with_langchain, fill_with_llama_index])
async def test_the_ids_of_a_framework_are_keys(client: str, fill: Any, tmp_path: Path) -> None:
    store = VECTOR_STORES[client](str(tmp_path), str(tmp_path / "staging.db"))
    if client == "lancedb":
        store = LanceStore(
            tmp_path / "lance",
            "texts",
            staging=tmp_path / "staging.db",
            columns={"payload": "metadata"},
        )
    await check_changes(store, fill(client, store, tmp_path), tmp_path)


@with_frameworks
@pytest.mark.long("clients")
async def test_the_rows_of_langchain_in_pgvector_are_found() -> None:
    from langchain_postgres import PGVector

    with pgvector_cluster() as cluster:
        dsn = cluster.database_with("CREATE EXTENSION vector")
        theirs = PGVector(
            embeddings(), connection=dsn.replace("postgresql:", "postgresql+psycopg:")
        )
        deleted, *kept = theirs.add_texts(TEXTS)
        theirs._engine.dispose()
        store = PostgresStore(dsn)
        async with CoordinationService({"vectors": store}, journal="memory:") as service:
            async with service.transaction() as tx:
                tx.on(store).execute("DELETE FROM langchain_pg_embedding WHERE id = $1", [deleted])
            found = await store.nearest("langchain_pg_embedding", [0, 1])
        assert sorted(it.key for it in found) == sorted(kept)


@pytest.mark.parametrize("forms", ["given", "normalized", "hashed", "normalized hashed"])
@pytest.mark.parametrize("spell", [lambda it: it.hex, lambda it: str(it).upper()])
async def test_qdrant_finds_a_uuid_in_every_stored_form(
    forms: str, spell: Any, tmp_path: Path
) -> None:
    store = make_qdrant(str(tmp_path), str(tmp_path / "staging.db"))
    keys = [spell(uuid.uuid4()) for _ in TEXTS]
    for key in keys:
        # A server normalizes ids. Earlier releases have hashed them, even if the point existed.
        ids = {
            "given": key,
            "normalized": str(uuid.UUID(key)),
            "hashed": str(uuid.uuid5(uuid.NAMESPACE_URL, key)),
        }
        for form in forms.split()[: 1 if key == keys[-1] else 2]:
            payload = {"unanimity_key": key} if form == "hashed" else {}
            store.client.upsert(
                "texts", [store._models.PointStruct(id=ids[form], vector=[1, 0], payload=payload)]
            )
    await check_changes(store, keys, tmp_path)
