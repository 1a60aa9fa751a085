"""search-reference.md, on combinations of all stores and through every adapter."""

from __future__ import annotations

import asyncio
from functools import partial
from itertools import count
from math import cos, sin
from random import Random

import pytest

import suite
from oracles.memory_parts import Database
from oracles.search_model import (
    FILTERS,
    SUBJECTS,
    Item,
    SearchModel,
    embed,
    random_item,
    random_text,
)
from servers.client_stores import make_chroma, pgvector_cluster
from unanimity import CoordinationService, InvalidRequest, MemoryStore, PostgresStore, SqliteStore
from unanimity._memory.storage.vectors import RESULTS_MAX
from unanimity.contrib.openai_agents import MemorySession
from unanimity.memory import Memory
from unanimity.stores import LanceStore, QdrantStore

VECTORS = [
    *("sqlite", "postgres", "pgvector", "keys", "custom", "chroma"),
    *("qdrant-Cosine", "qdrant-Dot", "qdrant-Euclid", "lance-l2", "lance-cosine", "lance-dot"),
]
IN_GATE = {("sqlite", "qdrant-Euclid"), ("postgres", "sqlite")}
COMBINATIONS = [
    pytest.param(
        (rows, vectors),
        id=f"{rows}-{vectors}",
        marks=() if (rows, vectors) in IN_GATE else pytest.mark.long("clients"),
    )
    for rows in ("sqlite", "postgres")
    for vectors in VECTORS
    if (rows, vectors) in IN_GATE or rows in suite.rotated(("sqlite", "postgres"), every=2)
]
# More than the ranks that a hybrid search adds up.
FACTS = 70


def without(*stores):
    """Omit a combination that other tests search. An adapter sees only the `Memory`."""
    others = [it for it in COMBINATIONS if it.values != (stores,)]
    return pytest.mark.parametrize("memory", others, indirect=True)


@pytest.fixture(scope="module")
def pgvector():
    with pgvector_cluster() as cluster:
        yield cluster


def make_store(kind, name, folder, request):
    kind, _, metric = kind.partition("-")
    staging = str(folder / "staging.db")
    match kind:
        case "sqlite":
            return SqliteStore(folder / f"{name}.db")
        case "postgres" | "pgvector":
            cluster = request.getfixturevalue(kind)
            return PostgresStore(cluster.dsn(cluster.create_database()), name)
        case "qdrant":
            store = QdrantStore(folder / "qdrant", "facts", staging=staging)
            store.client.create_collection(
                "facts", store._models.VectorParams(size=2, distance=metric)
            )
            return store
        case "lance":
            return LanceStore(folder / "lance", "facts", staging=staging, distance=metric)
        case "chroma":
            return make_chroma(str(folder), staging)
    return MemoryStore() if kind == "keys" else Database()


@pytest.fixture(params=COMBINATIONS)
async def memory(request, tmp_path):
    parts = zip(request.param, ("rows", "vectors"), strict=True)
    stores = [make_store(kind, name, tmp_path, request) for kind, name in parts]
    async with Memory(*stores, journal="memory:", embed=embed, graph=True) as memory:
        yield memory


@pytest.fixture
def random():
    return Random(suite.seed())


def new_model(random, subjects=SUBJECTS):
    model = SearchModel()
    for number in random.sample(range(1000), FACTS):
        model.items[f"{random.choice('aBé')}{number}"] = random_item(
            random, random.choice(subjects)
        )
    return model


async def pages(search, size):
    found = []
    for offset in count(0, size):
        page = await search(limit=size, offset=offset)
        found += page
        if len(page) < size:
            return found


def ids(facts):
    return [fact.id for fact in facts]


def close_to(similarities, ids):
    return pytest.approx([similarities[id] for id in ids], abs=2e-6)


async def check_recall(memory, model, query, where, accepts, subject=None):
    among, similarities = model.matching(accepts, subject), model.similarities(query)
    for how, rank in (
        ({}, lambda _, among: sorted(among)),
        ({"embedding": query}, model.by_meaning),
        ({"words": query}, model.by_words),
        ({"embedding": query, "words": True}, model.hybrid),
    ):
        how |= {"where": where, "subject": subject}
        expected = rank(query, among)
        found = await pages(lambda how=how, **page: memory.recall(**how, **page), 19)
        assert ids(found) == expected, how
        if "embedding" in how:
            assert [it.similarity for it in found] == close_to(similarities, expected)
        if len(how) > 2:
            first, further = expected[:3], model.neighbours(expected[:3], among)
            best = [id for id in expected if id in further][:3]
            found = await memory.recall(**how, limit=3, hops=1)
            assert ids(found)[: len(first + best)] == first + best, how
            assert len(found) == len(first) + min(3, len(further))


@pytest.mark.sampled(every=3)
async def test_recall_agrees_with_the_model(memory, random):
    model = new_model(random)

    def put(id):
        text, metadata, subject, entities = model.items[id]
        return memory.put(id, text, None, metadata, subject=subject, entities=entities)

    await asyncio.gather(*map(put, model.items))
    for where, accepts in FILTERS:
        query, subject = random_text(random, 3), random.choice(SUBJECTS) if where else None
        await check_recall(memory, model, query, where, accepts, subject)
        # The next searches find some texts in the keyword index, and others still pending.
        gone, *changed = random.sample(sorted(model.items), 6)
        del model.items[gone]
        model.items |= {id: random_item(random, model.items[id].subject) for id in changed}
        await asyncio.gather(memory.forget(gone), *map(put, changed))


@pytest.mark.long
@pytest.mark.parametrize("memory", [("sqlite", "keys")], indirect=True)
async def test_the_checker_detects_a_planted_text_or_embedding(memory):
    model = SearchModel()
    for text in ("tea", "boat"):
        model.items[text] = Item(text, {}, None, ())
        await memory.put(text, text)
    await check_recall(memory, model, "tea", *FILTERS[0])
    for text, embedded, search in (("tea", "boat", "words"), ("boat", "tea", "embedding")):
        await memory.put("boat", text, *embed([embedded]))
        with pytest.raises(AssertionError, match=f"'{search}': 'tea'"):
            await check_recall(memory, model, "tea", *FILTERS[0])


async def test_one_long_or_zero_vector_among_normalized_ones_keeps_its_rank(memory):
    vectors = {"a": [0.8, 0.6], "b": [0.6, 0.8], "c": [0.28, 0.96]}
    for id, vector in vectors.items():
        await memory.put(id, id, vector, {"big": 2**64 - 1, "huge": 1e23})
    assert ids(await pages(partial(memory.recall, [1, 0], where={"huge": 1e23}), 1)) == [*"abc"]
    await memory.put("z", "z", [10, 0])
    assert ids(await pages(partial(memory.recall, [1, 0]), 1)) == [*"zabc"]
    await memory.put("0", "0", [0, 0])
    assert ids(await pages(partial(memory.recall, [1, 0]), 2)) == [*"zabc0"]


@pytest.mark.parametrize(
    "kind",
    [
        "custom",
        *(
            pytest.param(it, marks=pytest.mark.long("clients"))
            for it in ("lance-l2", "lance-dot", "qdrant-Euclid")
        ),
    ],
)
async def test_many_unnormalized_embeddings_are_ranked_by_similarity(
    kind, tmp_path, random, monkeypatch
):
    most = suite.sized(gate=30, long=RESULTS_MAX)
    for module in ("search.ranking", "storage.vectors"):
        monkeypatch.setattr(f"unanimity._memory.{module}.RESULTS_MAX", most)
    rows, vectors = SqliteStore(tmp_path / "rows.db"), make_store(kind, "vectors", tmp_path, None)
    angles = {f"{number}": 0.1 + number * 0.005 for number in range(most * 4 // 3)}
    async with Memory(rows, vectors, journal="memory:") as memory:
        async with memory.service.transaction() as tx:
            for id, angle in angles.items():
                length = random.uniform(0.1, 9)
                vector = [length * cos(angle), length * sin(angle)]
                await memory.remember(id, id, vector, {"kind": "a"}, tx=tx)
        for where in ({}, {"kind": "a"}):
            found = await pages(partial(memory.recall, [1, 0], where=where), most * 7 // 10)
            assert ids(found) == list(angles)
            assert None not in [it.score for it in found]
            assert ids(await memory.recall([1, 0], where=where, limit=5)) == ids(found[:5])


@pytest.mark.long("clients")
async def test_a_sparse_search_is_unaffected_by_unnormalized_dense_embeddings(tmp_path):
    store = QdrantStore(tmp_path / "qdrant", "facts", staging=str(tmp_path / "staging.db"))
    models = store._models
    store.client.create_collection(
        "facts",
        {"dense": models.VectorParams(size=2, distance="Euclid")},
        sparse_vectors_config={"words": models.SparseVectorParams()},
    )
    query = {"words": {"indices": [1], "values": [1.0]}}
    async with Memory(SqliteStore(tmp_path / "rows.db"), store, journal="memory:") as memory:
        async with memory.service.transaction() as tx:
            for number in range(1, RESULTS_MAX + 1):
                words = {"indices": [1], "values": [float(number)]}
                vector = {"dense": [number, 1.0], "words": words}
                await memory.remember(f"{number}", "text", vector, tx=tx)
        before = ids(await memory.recall(query, limit=2))
        await memory.recall({"dense": [1.0, 0.0]}, limit=2)
        assert len(before) == 2 and ids(await memory.recall(query, limit=2)) == before


@pytest.mark.long("clients")
async def test_qdrant_accepts_the_sparse_vectors_of_its_client(tmp_path):
    store = QdrantStore(":memory:", "facts", staging=str(tmp_path / "staging.db"))
    models = store._models
    sparse = {"words": models.SparseVectorParams()}
    store.client.create_collection("facts", {}, sparse_vectors_config=sparse)
    vector = models.SparseVector(indices=[1], values=[2.0])
    async with CoordinationService({"facts": store}, journal="memory:") as service:
        async with service.transaction() as tx:
            tx.on(store).put("a", {"words": vector})
        for among in (None, ["a"]):
            [found] = await store.nearest(vector, using="words", among=among)
            assert (found.key, found.score) == ("a", 4.0)
        with pytest.raises(ValueError, match=r"client\.query_points"):
            await store.nearest(models.FusionQuery(fusion="rrf"))


@pytest.mark.integration
@without("sqlite", "qdrant-Euclid")
async def test_langchain_agrees_with_the_model(memory, random):
    from langchain_core.documents import Document

    from unanimity.contrib.langchain import LangChainStore

    model, store = new_model(random, [None]), LangChainStore(memory)
    await store.aadd_documents(
        [Document(it.text, id=id, metadata=it.metadata) for id, it in model.items.items()]
    )
    for where, accepts in FILTERS:
        query, among = random_text(random, 3), model.matching(accepts)
        similarities, expected = model.similarities(query), model.by_meaning(query, among)
        for filter in (where, lambda document, accepts=accepts: accepts(document.metadata)):
            found = await store.asimilarity_search_with_score(query, 5, filter=filter)
            assert [it.id for it, _ in found] == expected[:5]
            assert [score for _, score in found] == close_to(similarities, expected[:5])
            found = await store.asimilarity_search(query, 5, filter=filter, words=True)
            assert ids(found) == model.hybrid(query, among)[:5]
    options = {"score_threshold": 0.99, "k": 15}
    retriever = store.as_retriever(search_type="similarity_score_threshold", search_kwargs=options)
    best = model.by_meaning(query, model.items)[:15]
    assert ids(await retriever.ainvoke(query)) == [id for id in best if similarities[id] >= 0.99]


@pytest.mark.integration
@without("sqlite", "qdrant-Euclid")
async def test_langgraph_agrees_with_the_model(memory, random):
    from langgraph.store.base import PutOp

    from unanimity.contrib.langgraph import LangGraphStore

    model = new_model(random, ["ann", "bob"])
    store = LangGraphStore(memory, fields=["text"], subject=lambda namespace: namespace[0])
    await store.abatch(
        PutOp((it.subject,), id, {"text": it.text, **it.metadata}) for id, it in model.items.items()
    )
    for where, accepts in FILTERS:
        query, subject = random_text(random, 3), random.choice(["ann", "bob"])
        expected = model.by_meaning(query, model.matching(accepts, subject))
        how = {"query": query, "filter": where}
        found = await pages(
            lambda s=subject, how=how, **page: store.asearch((s,), **how, **page), 9
        )
        assert [it.key for it in found] == expected
        assert [it.score for it in found] == close_to(model.similarities(query), expected)


@pytest.mark.integration
@without("postgres", "sqlite")
async def test_llama_index_agrees_with_the_model(memory, random):
    from llama_index.core.schema import TextNode
    from llama_index.core.vector_stores import MetadataFilter, MetadataFilters, VectorStoreQuery

    from unanimity.contrib.llama_index import LlamaIndexStore

    model, store = new_model(random, [None]), LlamaIndexStore(memory)
    await store.async_add(
        [
            TextNode(id_=id, text=it.text, metadata=it.metadata, embedding=embed([it.text])[0])
            for id, it in model.items.items()
        ]
    )
    of_kind = MetadataFilters(filters=[MetadataFilter(key="kind", value="a")])
    for filters, (_, accepts) in zip((None, of_kind), FILTERS, strict=False):
        query, among = random_text(random, 3), model.matching(accepts)
        modes = {"text_search": model.by_words, "hybrid": model.hybrid, "default": model.by_meaning}
        for mode, rank in modes.items():
            found = await store.aquery(
                VectorStoreQuery(*embed([query]), 7, query_str=query, mode=mode, filters=filters)
            )
            assert found.ids == rank(query, among)[:7], mode
            assert found.similarities == sorted(found.similarities, reverse=True)
        assert found.similarities == close_to(model.similarities(query), found.ids)


@pytest.mark.integration
@without("postgres", "sqlite")
async def test_subjects_with_equal_names_keep_their_data(memory):
    from unanimity.contrib.langchain import LangChainStore
    from unanimity.contrib.langgraph import LangGraphStore

    def item_store(subject):
        return LangGraphStore(memory, subject=lambda _: subject)

    async def in_transaction(subject):
        async with memory.service.transaction() as tx:
            await memory.put("in a transaction", subject, subject=subject, tx=tx)

    message = {"role": "user", "content": "tea"}
    writes = [
        in_transaction,
        lambda it: memory.put("home", it, subject=it),
        lambda it: memory.put_document("cv.pdf", [it], subject=it),
        lambda it: memory.put_document("same.pdf", ["the same text"], subject=it),
        lambda it: LangChainStore(memory).aadd_texts([it], ids=["note"], subject=it),
        lambda it: item_store(it).aput(("shared",), "key", {"text": it}),
        lambda it: MemorySession("chat", memory, subject=it).add_items([message]),
    ]
    for write in writes:
        await write("ann")
    before = await memory.recall(limit=99)
    for write in (
        *writes,
        lambda it: memory.put_document("cv.pdf", [], subject=it),
        lambda it: MemorySession("chat", memory, subject=it).get_items(),
        lambda it: MemorySession("chat", memory, subject=it).clear_session(),
    ):
        with pytest.raises(InvalidRequest, match="belongs to another subject") as raised:
            await write("bob")
        assert raised.value.code == "memory.other_subject" and "ann" not in str(raised.value)
    assert await memory.recall(limit=99) == before and len(before) == len(writes)
    assert set(ids(await memory.recall("tea", subject="ann"))) == set(ids(before))
    assert await memory.recall("tea", subject="bob") == []

    uploads = [memory.put_document("new.pdf", [it], subject=it) for it in ("ann", "bob")]
    outcomes = await asyncio.gather(*uploads, return_exceptions=True)
    assert sum(isinstance(it, InvalidRequest) for it in outcomes) == 1


@pytest.mark.integration
async def test_searches_see_one_version_of_a_document_while_writers_replace_it(memory, caplog):
    from unanimity.contrib.langchain import LangChainStore

    def chunks(source, version):
        return [f"{source} version{version} part{number}" for number in range(3)]

    def put(source, version):
        return memory.put_document(source, chunks(source, version), subject=source)

    versions, store = range(suite.sized(gate=3, long=8)), LangChainStore(memory)
    await asyncio.gather(put("ann", 0), put("bob", 0))

    async def write(source):
        for version in versions[1:]:
            await put(source, version)

    async def check(search, sources):
        while True:
            is_last = writing.done()
            texts = [getattr(it, "page_content", None) or it.text for it in await search()]
            assert len(texts) == 3 * len(sources)
            for source in sources:
                own = sorted(text for text in texts if text.startswith(source))
                assert own in [chunks(source, version) for version in versions]
            if is_last:
                return

    writing = asyncio.gather(write("ann"), write("bob"))
    await asyncio.gather(
        writing,
        check(lambda: memory.recall("tea"), ["ann", "bob"]),
        check(lambda: memory.recall("tea", subject="ann"), ["ann"]),
        check(lambda: memory.recall("tea", where={"source": "bob"}), ["bob"]),
        check(lambda: memory.recall(words="part0 part1 part2", subject="bob"), ["bob"]),
        check(lambda: store.asimilarity_search("ann", 9, words=True), ["ann", "bob"]),
    )
    assert "have no embedding" not in caplog.text


@pytest.mark.long("clients")
async def test_similarities_follow_a_collection_that_is_created_again(tmp_path, request):
    vectors = make_store("qdrant-Cosine", "vectors", tmp_path, request)
    async with Memory(SqliteStore(tmp_path / "rows.db"), vectors, journal="memory:") as memory:
        for metric in ("Cosine", "Euclid", "Dot", "Cosine"):
            vectors.client.delete_collection("facts")
            vectors.client.create_collection(
                "facts", vectors._models.VectorParams(size=2, distance=metric)
            )
            await memory.put("a", metric, [3.0, 4.0])
            [found] = await memory.recall([2.0, 0.0])
            assert found.similarity == pytest.approx(0.6), metric


@pytest.mark.parametrize("kind", ["sqlite", "postgres"])
async def test_a_large_float_in_metadata_stays_a_float(kind, tmp_path, request):
    metadata = {"big": [1e16, -1.5e300], "int": 10**17, "small": 1e-7, "text": '\\"1e+16'}
    async with Memory(make_store(kind, "rows", tmp_path, request), journal="memory:") as memory:
        await memory.put("a", "text", None, metadata)
        [found] = await memory.recall(where={"int": 10**17})
        assert repr(sorted(found.metadata.items())) == repr(sorted(metadata.items()))
