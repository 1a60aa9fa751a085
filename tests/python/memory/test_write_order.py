"""Writes take effect in the order of their calls, however long the model takes."""

import asyncio
import random
from contextlib import nullcontext
from functools import partial

import pytest

from servers.journal_databases import journal_dsn
from suite import budgeted, seed, sized
from unanimity import SqliteStore, UnanimityError, sync
from unanimity.memory import Memory
from waiting import until

OWNERS = {"a": "ann", "b": "bob", "c": None}


def embedded(texts):
    return [[1.0, len(text)] for text in texts]


def memory_in(folder, name, embed=embedded, **options):
    rows = SqliteStore(folder / f"{name}.db")
    options.setdefault("journal", folder / f"{name}-journal.db")
    return Memory(rows, rows, embed=embed, **options)


def random_call(rng, number):
    """Return the name of a method, and its arguments."""
    id, text = rng.choice([*OWNERS]), f"text {number}"
    subject = {"subject": rng.choice([OWNERS[id], OWNERS[id], None, "bob"])}
    chunks = rng.sample(["one", "two", "three", text], rng.randint(0, 3))
    return rng.choice(
        [
            ("remember", (id, text), subject),
            ("remember", (id, text, [1.0, 2.0]), subject),
            ("put", (id, rng.choice([text, "same"])), subject),
            ("revise", (id, lambda old: f"{old}, {number}"), {}),
            ("revise", (id, None, None, {"number": number}), {}),
            ("forget", (id,), {}),
            ("put_document", (f"{id}.md", chunks), subject),
            ("put_document", (f"{id}.md", chunks), subject),
            ("erase", (rng.choice(["ann", "bob"]),), {}),
        ]
    )


async def outcome_of(memory, method, arguments, options):
    try:
        result = await getattr(memory, method)(*arguments, **options)
    except UnanimityError as error:
        return error.code
    return result.stores[0].deleted if method == "erase" else result


async def contents(memory):
    return sorted(await memory.recall([1.0, 1.0], limit=1000), key=lambda it: it.id)


@pytest.mark.parametrize(
    "kind", ["plain", "graph", pytest.param("postgres", marks=pytest.mark.long)]
)
async def test_concurrent_calls_equal_sequential_ones(kind, tmp_path, request):
    rng = random.Random(seed())
    options = {"graph": True, "history": True} if kind == "graph" else {}
    journal = {}
    if kind == "postgres":
        journal = {"journal": journal_dsn(request.getfixturevalue("postgres"))}

    async def slowly(texts):
        await asyncio.sleep(rng.choice([0, 0.005, 0.03]))
        return embedded(texts)

    async with (
        memory_in(tmp_path, "reference", **options) as reference,
        memory_in(tmp_path, "slow", slowly, **options, **journal) as memory,
    ):
        for round in budgeted(range(sized(gate=3, long=100))):
            calls = [random_call(rng, f"{round}.{it}") for it in range(12)]
            expected = [await outcome_of(reference, *it) for it in calls]
            found = await asyncio.gather(*(outcome_of(memory, *it) for it in calls))
            assert found == expected, calls
            assert await contents(memory) == await contents(reference), calls


class Model:
    """Holds up the calls that contain the word "slow"."""

    def __init__(self):
        self.is_waiting, self.may_respond, self.calls = asyncio.Event(), asyncio.Event(), []

    async def embed(self, texts):
        self.calls.append(texts)
        if any("slow" in it for it in texts):
            self.is_waiting.set()
            await self.may_respond.wait()
        return embedded(texts)


def writer_for(way, memory):
    """Return the functions that store a text of Ann's under one key, and that delete it."""
    if way == "document":
        put = partial(memory.put_document, "k", subject="ann")
        return lambda text: put([text]), lambda: put([])
    if way == "transaction":

        async def write(chunks):
            async with memory.service.transaction() as tx:
                await memory.put_document("k", chunks, subject="ann", tx=tx)

        return lambda text: write([text]), lambda: write([])
    if way == "langchain":
        from unanimity.contrib.langchain import LangChainStore

        store = LangChainStore(memory)
        add = partial(store.aadd_texts, ids=["k"], subject="ann")
        return lambda text: add([text]), lambda: store.adelete(["k"])
    if way == "langgraph":
        from unanimity.contrib.langgraph import LangGraphStore

        store = LangGraphStore(memory, fields=["text"], subject=lambda namespace: namespace[0])
        put = partial(store.aput, ("ann",), "k")
        return lambda text: put({"text": text}), lambda: store.adelete(("ann",), "k")
    if way == "session":
        from unanimity.contrib.openai_agents import MemorySession

        session = MemorySession("k", memory, subject="ann")
        return lambda text: session.add_items([{"content": text}]), session.clear_session
    method = memory.remember if way == "remember" else memory.put
    return lambda text: method("k", text, subject="ann"), lambda: memory.forget("k")


@pytest.mark.parametrize("ending", ["delete", "erase"])
@pytest.mark.parametrize(
    "way", ["remember", "put", "document", "transaction", "langchain", "langgraph", "session"]
)
async def test_another_service_waits_for_the_writes_that_were_called_earlier(way, ending, tmp_path):
    async def start(call):
        """Return once the call has finished, or is waiting for a lock."""
        task, count = asyncio.ensure_future(call), await waiters()

        async def has_arrived():
            return task.done() or await waiters() > count

        await until(has_arrived)
        return task

    async def waiters():
        return sum(it.lock_id is None for it in await memory.service.locks())

    model = Model()
    async with memory_in(tmp_path, "m", model.embed) as memory, memory_in(tmp_path, "m") as other:
        put, delete = writer_for(way, memory)
        calls = [asyncio.ensure_future(put("slow"))]
        await model.is_waiting.wait()
        await other.put("unrelated", "text", subject="bob")
        calls += [await start(delete()), await start(put("second"))]
        last = other.erase("ann") if ending == "erase" else writer_for(way, other)[1]()
        calls.append(await start(last))
        model.may_respond.set()
        await asyncio.gather(*calls)
        assert [it.id for it in await contents(other)] == ["unrelated"]


async def test_calls_in_one_transaction_keep_their_order(tmp_path):
    async def slowly(texts):
        await asyncio.sleep(0.05)
        return embedded(texts)

    async with memory_in(tmp_path, "m", slowly, graph=True) as memory:
        async with memory.service.transaction() as tx:
            await asyncio.gather(
                memory.remember("gone", "text", tx=tx),
                memory.forget("gone", tx=tx),
                memory.remember("source", "text", tx=tx),
                memory.remember("derived", "text", [1.0, 1.0], derived_from=["source"], tx=tx),
            )
        assert [it.id for it in await contents(memory)] == ["derived", "source"]


async def test_sources_and_reverts_are_ordered_too(tmp_path):
    async def slowly(texts):
        await asyncio.sleep(0.05)
        return embedded(texts)

    async with memory_in(tmp_path, "m", slowly, graph=True, history=True) as memory:
        await memory.remember("a", "first")
        [change] = await memory.changes("a")
        await asyncio.gather(
            memory.revert(change),
            memory.remember("a", "second"),
            memory.put_document("b.md", ["text"]),
            memory.remember("c", "derived", [1.0, 1.0], derived_from=["a", "b.md"]),
        )
        assert [it.text for it in await contents(memory)] == ["second", "text", "derived"]


async def test_other_keys_embed_concurrently_and_in_batches(tmp_path):
    model = Model()
    async with memory_in(tmp_path, "m", model.embed) as memory:
        await asyncio.gather(*(memory.remember(str(it), "text", subject="ann") for it in range(40)))
        assert len(model.calls) == 1
        uploads = asyncio.gather(*(memory.put_document(it, ["slow"], subject="ann") for it in "ab"))
        await until(lambda: len(model.calls) == 3)
        await memory.put("c", "text", subject="ann")
        assert (await memory.erase("bob")).is_complete
        model.may_respond.set()
        await uploads


async def test_a_cancelled_write_gives_up_its_place(tmp_path):
    model = Model()
    async with memory_in(tmp_path, "m", model.embed) as memory:
        calls = [
            asyncio.ensure_future(memory.put_document("k", [it])) for it in ("slow", "b", "last")
        ]
        await model.is_waiting.wait()
        calls[1].cancel()
        calls[0].cancel()
        await calls[2]
        assert [it.text for it in await contents(memory)] == ["last"]

        async def has_no_locks():
            return not await memory.service.locks()

        await until(has_no_locks)


@pytest.mark.integration
async def test_an_adapter_of_a_blocking_memory_keeps_the_order(tmp_path):
    from unanimity.contrib.langgraph import LangGraphStore

    memory = sync.Memory(sync.SqliteStore(tmp_path / "m.db"), journal="memory:")
    store = LangGraphStore(memory)
    try:
        await asyncio.gather(*(store.aput(("ann",), "k", {"n": it}) for it in range(20)))
        assert (await store.aget(("ann",), "k")).value == {"n": 19}
    finally:
        await asyncio.to_thread(memory.close)


@pytest.mark.integration
async def test_a_deletion_by_metadata_follows_an_earlier_addition(tmp_path):
    from llama_index.core.schema import TextNode

    from unanimity.contrib.llama_index import LlamaIndexStore

    async with memory_in(tmp_path, "m") as memory:
        store = LlamaIndexStore(memory)
        old, new = (TextNode(id_=it, text=it, embedding=[1.0, 1.0]) for it in ("old", "new"))
        await asyncio.gather(store.async_add([old]), store.aclear(), store.async_add([new]))
        assert [it.id for it in await contents(memory)] == ["new"]


async def lock_waiters(memory):
    return sum(it.lock_id is None for it in await memory.service.locks())


async def slow_write(memory, way, is_joined):
    """Write a text of Bob's. The source `b` is his too."""
    async with memory.service.transaction() if is_joined else nullcontext() as tx:
        if way == "document":
            await memory.put_document("k", ["slow"], subject="bobby", tx=tx)
        elif way == "remember":
            await memory.remember("k", "slow", subject="bobby", tx=tx)
        else:
            await memory.remember("k", "slow", derived_from=["b"], tx=tx)


@pytest.mark.parametrize("is_joined", [False, True])
@pytest.mark.parametrize("way", ["document", "remember", "derived"])
async def test_with_a_graph_only_the_erasure_of_an_owner_waits_for_the_model(
    way, is_joined, tmp_path
):
    model = Model()
    async with memory_in(tmp_path, "m", model.embed, graph=True) as memory:
        await memory.remember("a", "text", subject="annie")
        await memory.remember("b", "text", subject="bobby")
        write = asyncio.ensure_future(slow_write(memory, way, is_joined))
        try:
            await model.is_waiting.wait()
            assert (await memory.erase("annie")).is_complete
            erasure = asyncio.ensure_future(memory.erase("bobby"))
            await until(partial(lock_waiters, memory))
            await memory.remember("c", "text", [1.0, 1.0], subject="cindy")
            assert not erasure.done()
        finally:
            model.may_respond.set()
            await write
        assert (await erasure).is_complete
        assert [it.id for it in await contents(memory)] == ["c"]


@pytest.mark.parametrize("is_joined", [False, True])
async def test_a_source_is_revised_after_the_fact_that_is_being_derived(is_joined, tmp_path):
    model = Model()
    async with memory_in(tmp_path, "m", model.embed, graph=True) as memory:
        await memory.remember("b", "text")
        write = asyncio.ensure_future(slow_write(memory, "derived", is_joined))
        await model.is_waiting.wait()
        revision = asyncio.ensure_future(memory.revise("b", "revised", [1.0, 1.0]))

        async def has_arrived():
            return revision.done() or await lock_waiters(memory)

        await until(has_arrived)
        model.may_respond.set()
        await asyncio.gather(write, revision)
        assert [it.id for it in await memory.stale()] == ["k"]
