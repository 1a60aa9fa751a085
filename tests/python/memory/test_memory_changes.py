"""Changing facts inside a caller's transaction, and computing embeddings."""

from __future__ import annotations

import asyncio
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from oracles.memory_parts import all_parts, postgres_parts, sqlite_parts
from servers.postgres_cluster import PostgresCluster
from unanimity import (
    CoordinationService,
    InvalidRequest,
    InvalidUse,
    MemoryStore,
    SqliteStore,
    Transaction,
    TransactionAborted,
    durable,
)
from unanimity._memory.storage import embedder
from unanimity.memory import Fact, Memory

pytest.importorskip("numpy")
every_store = pytest.mark.parametrize("parts", [sqlite_parts, all_parts, postgres_parts])


class Model:
    """Counts words, and records its calls."""

    def __init__(self) -> None:
        self.calls: list[list[str]] = []

    def embed(self, texts: list[str]) -> list[list[float]]:
        self.calls.append(texts)
        if any("poison" in text for text in texts):
            raise ValueError("a text is refused")
        return [[float(text.count("tea")), float(text.count("sea")), 0.1] for text in texts]


@every_store
def test_facts_change_with_the_transaction_around_them(
    parts: Any, tmp_path: Path, postgres: PostgresCluster
) -> None:
    async def main() -> None:
        graph = SqliteStore(tmp_path / "graph.db")
        stores = {**parts(tmp_path, postgres), "graph": graph}
        async with CoordinationService(stores, journal="memory:") as service:
            del stores["graph"]
            memory = Memory(**stores, service=service)
            await memory.remember("tea", "old tea", [1, 0], subject="ann")
            await memory.remember("sea", "old sea", [0, 1])

            async def change(tx: Any) -> None:
                tx.on(graph).execute("CREATE TABLE edges (n)")
                await memory.remember("new", "a boat", [1, 1], subject="bob", tx=tx)
                await memory.revise("tea", "new tea", [1, 0.5], tx=tx)
                await memory.forget("sea", tx=tx)
                await memory.remember("sea", "new sea", [0.5, 1], tx=tx)

            with pytest.raises(ZeroDivisionError):
                async with service.transaction() as tx:
                    await change(tx)
                    raise ZeroDivisionError
            with pytest.raises(TransactionAborted, match="expect_rows is 2"):
                async with service.transaction() as tx:
                    await change(tx)
                    tx.on(graph).execute("INSERT INTO edges VALUES (1)", expect_rows=2)
            assert [fact.text for fact in await memory.recall()] == ["old sea", "old tea"]
            async with service.transaction("once") as tx:
                await change(tx)
                # No other caller can change them until the transaction finishes.
                late = asyncio.create_task(memory.revise("tea", lambda old: f"{old}!", [0, 1]))
                assert (await memory.get("tea")) == Fact("tea", "old tea", {}, "ann")
            await late
            texts = {fact.id: fact.text for fact in await memory.recall([1, 1])}
            assert texts == {"new": "a boat", "sea": "new sea", "tea": "new tea!"}
            assert (await memory.compare()).is_same
            await memory.erase("bob")
            assert await memory.get("new") is None

    asyncio.run(main())


def test_a_transaction_that_cannot_take_a_fact_says_why(tmp_path: Path) -> None:
    async def main() -> None:
        rows = SqliteStore(tmp_path / "rows.db")
        async with Memory(rows, journal="memory:") as memory:
            await memory.remember("tea", "Ann drinks tea")
            other = CoordinationService({"rows": rows}, journal="memory:")
            with pytest.raises(InvalidRequest, match="a different service than the memory"):
                await memory.forget("tea", tx=other.transaction())
            with pytest.raises(InvalidRequest, match="tx must be a transaction, got str"):
                await memory.forget("tea", tx="order-1")  # type: ignore[arg-type]
            with pytest.raises(TransactionAborted, match="the fact 'tea' already exists"):
                async with memory.service.transaction() as tx:
                    await memory.remember("tea", "again", tx=tx)
            with pytest.raises(InvalidRequest, match="already changes the fact 'tea'"):
                async with memory.service.transaction() as tx:
                    await memory.revise("tea", "once", tx=tx)
                    await memory.revise("tea", "twice", tx=tx)
            with pytest.raises(InvalidUse, match=r"forget\(\) had no effect"):
                async with memory.service.transaction() as tx:
                    memory.forget("tea", tx=tx)  # type: ignore[unused-coroutine]
            for _ in range(2):
                # The second one gets the result of the first.
                async with memory.service.transaction("sea") as tx:
                    await memory.remember("sea", "Bob likes the sea", tx=tx)
            assert len(await memory.recall()) == 2

    asyncio.run(main())


@pytest.mark.sampled(every=2)
@every_store
def test_a_fact_is_put_in_place_of_another(
    parts: Any, tmp_path: Path, postgres: PostgresCluster
) -> None:
    async def main() -> None:
        model = Model()
        stores = parts(tmp_path, postgres)
        async with Memory(**stores, journal="memory:", embed=model.embed) as memory:
            await memory.put("1", "tea", metadata={"n": 1})
            await memory.put("1", "tea", metadata={"n": 2}, subject="bob")
            assert await memory.get("1") == Fact("1", "tea", {"n": 2}, "bob")
            await memory.put("1", "sea")
            assert model.calls == [["tea"], ["sea"]]
            assert [fact.id for fact in await memory.recall("sea")] == ["1"]
            assert await memory.get("1") == Fact("1", "sea")
            async with memory.service.transaction() as tx:
                await memory.forget("1", tx=tx)
                await memory.put("1", "tea sea", tx=tx)
            assert await memory.get("1") == Fact("1", "tea sea")
            assert (await memory.compare()).is_same
            await asyncio.gather(*[memory.put("2", f"tea {n}") for n in range(9)])
            assert (await memory.compare()).is_same

    asyncio.run(main())


def test_the_texts_of_callers_share_a_call_of_the_model(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("unanimity._memory.storage.embedder._BATCH_MAX", 8)

    async def main(embed: Any, model: Model) -> None:
        rows, vectors = SqliteStore(tmp_path / "r.db"), SqliteStore(tmp_path / "v.db")
        async with Memory(rows, vectors, journal="memory:", embed=embed) as memory:
            texts = {str(n): "tea" if n % 2 else "sea" for n in range(12)}
            await asyncio.gather(*[memory.remember(*fact) for fact in texts.items()])
            assert [len(call) for call in model.calls] == [8, 4]
            found = await memory.recall("tea", limit=6)
            assert {fact.text for fact in found} == {"tea"}
            model.calls.clear()
            # A text that the model rejects does not fail the others.
            given = {"a": "tea", "b": "poison", "c": "sea"}
            done = await asyncio.gather(
                *[memory.remember(*fact) for fact in given.items()], return_exceptions=True
            )
            assert [str(one) for one in done] == ["None", "a text is refused", "None"]
            await memory.revise("a", lambda old: f"{old} sea")
            assert (await memory.recall("tea sea", limit=1))[0].id == "a"
            # A missing embedding is recomputed.
            async with memory.service.transaction() as tx:
                tx.on(vectors).execute("DELETE FROM memory_vectors WHERE id = 'a'")
            assert (await memory.compare(repair=True)).repaired == 1
            assert (await memory.recall("tea sea", limit=1))[0].id == "a"
            facts = await memory.recall(limit=1000)
            await asyncio.gather(*[memory.forget(fact.id) for fact in facts])

    first, second = Model(), Model()

    async def embed(texts: list[str]) -> Any:
        # Some models return embeddings lazily.
        return (embedding for embedding in second.embed(texts))

    asyncio.run(main(first.embed, first))
    asyncio.run(main(embed, second))


def test_a_rate_limited_model_is_retried_after_a_pause(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(embedder, "_PAUSES_SECONDS", (0.001, 0.002))

    class RateLimitError(Exception):
        """Mimics the error of OpenAI's client."""

        status_code = 429

        def __init__(self, pause: str) -> None:
            self.response = SimpleNamespace(status_code=429, headers={"retry-after": pause})

    pauses = ["0.01", "Wed, 21 Oct 2015 07:28:00 GMT"]

    def embed(texts: list[str]) -> list[list[float]]:
        if pauses:
            raise RateLimitError(pauses.pop())
        return [[1.0]] * len(texts)

    async def main() -> None:
        rows, vectors = SqliteStore(tmp_path / "r.db"), SqliteStore(tmp_path / "v.db")
        async with Memory(rows, vectors, journal="memory:", embed=embed) as memory:
            await memory.remember("tea", "Ann drinks tea")
            pauses.extend(["0"] * 4)
            with pytest.raises(RateLimitError):
                await memory.recall("tea")
            pauses.append("3600")
            with pytest.raises(RateLimitError):
                await memory.recall("tea")

    asyncio.run(main())


def test_a_function_that_makes_no_embeddings_is_refused(tmp_path: Path) -> None:
    async def main() -> None:
        rows, vectors = SqliteStore(tmp_path / "r.db"), SqliteStore(tmp_path / "v.db")
        with pytest.raises(InvalidRequest, match="embed= requires a store"):
            Memory(rows, journal="memory:", embed=lambda texts: [])
        with pytest.raises(InvalidRequest, match=r"embed must be a function .* got list"):
            Memory(rows, vectors, journal="memory:", embed=[1.0])  # type: ignore[arg-type]
        async with Memory(rows, vectors, journal="memory:", embed=lambda text: [1, 2, 3]) as memory:
            with pytest.raises(
                InvalidRequest, match="3 values for a list of 1 strings; it must return a"
            ):
                await memory.remember("tea", "Ann drinks tea")
        async with Memory(rows, vectors, journal="memory:") as memory:
            with pytest.raises(InvalidRequest, match=r"Memory\(embed=\.\.\.\)"):
                await memory.remember("tea", "Ann drinks tea")
            with pytest.raises(InvalidRequest, match=r"Memory\(embed=\.\.\.\)"):
                await memory.recall("tea")

    asyncio.run(main())


MEMORIES: list[Memory] = []


@durable.transaction()
async def take_order(tx: Transaction, number: int) -> None:
    await MEMORIES[-1].remember(str(number), f"Ann orders {number} lamps", tx=tx)
    tx.on("orders").put(str(number), "lamps")


@durable.step
async def note(text: str) -> None:
    await MEMORIES[-1].put("note", text)


@durable.workflow
async def order(number: int) -> None:
    await take_order(number)
    await note("it is taken")
    async with durable.transaction() as tx:
        await MEMORIES[-1].forget("note", tx=tx)


def test_facts_change_in_the_steps_of_a_workflow(tmp_path: Path) -> None:
    async def main() -> None:
        rows, vectors = SqliteStore(tmp_path / "r.db"), SqliteStore(tmp_path / "v.db")
        stores = {"rows": rows, "vectors": vectors, "orders": MemoryStore()}
        async with CoordinationService(stores, journal="memory:", workflows=[order]) as service:
            MEMORIES.append(Memory(rows, vectors, service=service, embed=Model().embed))
            run = await service.start_workflow(order, 7, id="order-7")
            # A transaction block in a workflow cannot read.
            with pytest.raises(InvalidRequest, match=r"a @durable\.transaction\(\) function"):
                await run.result()
            texts = [fact.text for fact in await MEMORIES[-1].recall()]
            assert texts == ["Ann orders 7 lamps", "it is taken"]
            assert await stores["orders"].get("7") == "lamps"

    asyncio.run(main())
