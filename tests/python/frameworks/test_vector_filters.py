"""Random filters find the same as LangChain's and LlamaIndex's own stores; others raise."""

from __future__ import annotations

import operator
import random
import sqlite3
from collections.abc import Iterator
from contextlib import closing
from decimal import Decimal
from typing import Any

import pytest

pytest.importorskip("langchain_core")
pytest.importorskip("llama_index.core")
from langchain_core.documents import Document
from langchain_core.embeddings import Embeddings
from langchain_core.vectorstores import InMemoryVectorStore
from llama_index.core.schema import TextNode
from llama_index.core.vector_stores import MetadataFilter, MetadataFilters, VectorStoreQuery
from llama_index.core.vector_stores.simple import SimpleVectorStore
from llama_index.core.vector_stores.types import VectorStoreQueryMode

from suite import budgeted, seed, sized
from unanimity import InvalidRequest, PostgresStore, SqliteStore, sync
from unanimity.contrib.langchain import LangChainStore
from unanimity.contrib.llama_index import LlamaIndexStore

VALUES: dict[str, list[Any]] = {
    "year": [1, 2, 2.5, 3],
    "kind": ["tea", "Tea", "sea", "team", "t.a"],
}
ORDERS = {"$gt": operator.gt, "$gte": operator.ge, "$lt": operator.lt, "$lte": operator.le}
COUNT = 24


class Model(Embeddings):
    """Ranks texts by the number that they start with, and rejects long ones."""

    def embed_documents(self, texts: list[str]) -> list[list[float]]:
        if max(map(len, texts)) > 9000:
            raise ValueError("400")
        return [[10.0, float(text.split()[0])] for text in texts]

    def embed_query(self, text: str) -> list[float]:
        return [1.0, 0.0]


@pytest.fixture(params=["sqlite", "postgres"])
def memory(request: pytest.FixtureRequest, tmp_path: Any) -> Iterator[sync.Memory]:
    stores: Any = SqliteStore(tmp_path / "r.db"), SqliteStore(tmp_path / "v.db")
    if request.param == "postgres":
        postgres = request.getfixturevalue("postgres")
        address = postgres.dsn(postgres.create_database())
        # A batch of documents fills the pool, and each connection costs a server process.
        stores = [PostgresStore(address, it, max_connections=3) for it in ("rows", "vectors")]
    with sync.Memory(*stores, journal="memory:", embed=Model()) as opened:
        yield opened


def random_metadata(chance: random.Random) -> dict[str, Any]:
    return {name: chance.choice(some) for name, some in VALUES.items() if chance.random() < 0.85}


def is_like(text: str, pattern: str, ignores_case: bool) -> bool:
    with closing(sqlite3.connect(":memory:")) as database:
        database.execute(f"PRAGMA case_sensitive_like = {not ignores_case}")
        return bool(database.execute("SELECT ? LIKE ?", (text, pattern)).fetchone()[0])


def langchain_filter(chance: random.Random, depth: int = 0) -> tuple[dict[str, Any], Any]:
    """Draw a filter, as a dict and as a function of the metadata."""
    if depth < 2 and chance.random() < 0.5:
        name = chance.choice(["$and", "$or", "$not"])
        parts = [langchain_filter(chance, depth + 1) for _ in range(chance.randint(1, 3))]
        combine: Any = {"$and": all, "$or": any, "$not": lambda some: not any(some)}[name]
        return {name: [one for one, _ in parts]}, lambda m: combine(test(m) for _, test in parts)
    key = chance.choice(list(VALUES))
    one, other = chance.choices(VALUES[key], k=2)
    order, pattern = chance.choice(list(ORDERS)), "".join(chance.choices("%%_tea.", k=3))
    choices = [
        (one, lambda v: v == one),
        ({"$ne": one}, lambda v: v != one),
        ({"$in": [one, other]}, lambda v: v in (one, other)),
        ({"$nin": [one, other]}, lambda v: v not in (one, other)),
        ({order: one}, lambda v: v is not None and ORDERS[order](v, one)),
        ({"$between": [one, other]}, lambda v: v is not None and one <= v <= other),
        ({"$exists": False}, lambda v: v is None),
        ({"$like": pattern}, lambda v: isinstance(v, str) and is_like(v, pattern, False)),
        ({"$ilike": pattern}, lambda v: isinstance(v, str) and is_like(v, pattern, True)),
    ]
    condition, holds = chance.choice(choices)
    return {key: condition}, lambda metadata: holds(metadata.get(key))


def test_langchain_filters(memory: sync.Memory) -> None:
    chance = random.Random(seed())
    ours, theirs = LangChainStore(memory), InMemoryVectorStore(Model())
    documents = [
        Document(f"{n} lamps", id=str(n), metadata=random_metadata(chance)) for n in range(COUNT)
    ]
    for store in (ours, theirs):
        store.add_documents(documents)
    for _ in budgeted(range(sized(gate=20, long=1500))):
        (wanted, holds), k = langchain_filter(chance), chance.choice([2, COUNT])

        def function(document: Document, holds: Any = holds) -> bool:
            return bool(holds(document.metadata))

        expected = theirs.similarity_search("?", k, filter=function)
        given = function if chance.random() < 0.1 else wanted
        # A query without words falls back to its embedding.
        assert ours.similarity_search("?", k, filter=given, words=k == 2) == expected, wanted
    named = ours.similarity_search("7", 1, filter={"$not": {"year": 99}}, words=True)
    assert named == [documents[7]]

    unsupported = [{"$nor": [{"year": 1}]}, {"year": {"$regex": "1"}}, {"$and": []}, {"$or": [{}]}]
    unsupported += [{"year": {"$between": [1]}}, {"year": {"$gt": None}}, "year = 1"]
    for wanted in [*unsupported, {"year": {"$gt": 1, "lt": 2}}]:
        with pytest.raises(InvalidRequest):
            ours.similarity_search("?", filter=wanted)
    with pytest.raises(InvalidRequest, match="score_threshold"):
        ours.similarity_search_with_relevance_scores("lamps", score_threshold=0.5, words=True)
    with pytest.raises(InvalidRequest, match="only ids"):
        ours.delete(["1"], filter={"year": 99})
    ours.add_texts(["1 " * 40_000], ids=["long"])
    assert ours.get_by_ids(["long"])[0].page_content == "1 " * 40_000


def llama_filters(chance: random.Random, depth: int = 0) -> MetadataFilters:
    parts: list[Any] = []
    for _ in range(chance.randint(1, 3)):
        key = chance.choice(list(VALUES))
        sign = chance.choice(["==", "!=", ">", "<=", "in", "nin", "is_empty"])
        value = chance.choice(VALUES[key])
        one = MetadataFilter(key=key, operator=sign, value=[value] if "in" in sign else value)
        parts.append(llama_filters(chance, depth + 1) if chance.random() < 0.4 - depth / 5 else one)
    return MetadataFilters(filters=parts, condition=chance.choice(["and", "or", "not"]))


def test_llama_index_filters(memory: sync.Memory) -> None:
    chance = random.Random(seed())
    ours, theirs = LlamaIndexStore(memory), SimpleVectorStore()
    nodes = [
        TextNode(id_=str(n), text=f"n{n}", embedding=[10, n], metadata=random_metadata(chance))
        for n in range(COUNT)
    ]
    everything = set(ours.add(nodes))
    theirs.add(nodes)

    def matching(filters: Any) -> set[str]:
        """Ask LlamaIndex's store, which takes no nested groups, and combine its results."""
        if isinstance(filters, MetadataFilter):
            filters = MetadataFilters(filters=[filters])
        if not any(isinstance(one, MetadataFilters) for one in filters.filters):
            return set(theirs.query(VectorStoreQuery([1, 0], COUNT, filters=filters)).ids)
        parts = [matching(one) for one in filters.filters]
        either = set.union(*parts)
        combined = {"and": set.intersection(*parts), "or": either, "not": everything - either}
        return combined[filters.condition.value]

    for _ in budgeted(range(sized(gate=20, long=1500))):
        filters, k = llama_filters(chance), chance.choice([1, COUNT])
        expected = sorted(matching(filters), key=int)
        assert ours.query(VectorStoreQuery([1, 0], k, filters=filters)).ids == expected[:k], filters

    def hybrid(text: str, **options: Any) -> Any:
        mode = VectorStoreQueryMode.HYBRID
        return ours.query(VectorStoreQuery([1, 0], 1, query_str=text, mode=mode, **options)).ids

    assert [hybrid("?"), hybrid("n9"), hybrid("n9", alpha=1)] == [["0"], ["9"], ["0"]]
    empty = MetadataFilters(filters=[])
    for given in (None, empty, MetadataFilters(filters=[filters, empty], condition="or")):
        with pytest.raises(InvalidRequest, match="clear"):
            ours.delete_nodes(filters=given)
    with pytest.raises(InvalidRequest, match="does not support where"):
        ours.query(VectorStoreQuery([1, 0]), where={"year": 1})
    ours.delete_nodes(filters=filters)
    assert {node.node_id for node in ours.get_nodes()} == everything - set(expected)


def test_a_decimal_is_not_ordered_as_text(memory: sync.Memory) -> None:
    store = LangChainStore(memory)
    for wanted in ({"$lt": Decimal(10)}, {"$between": [Decimal(9), Decimal(10)]}):
        with pytest.raises(InvalidRequest, match="Decimal is stored as text"):
            store.similarity_search("tea", filter={"$or": [{"price": wanted}]})
