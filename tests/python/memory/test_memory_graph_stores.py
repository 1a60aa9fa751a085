"""A memory with FalkorDB or Ladybug: recall, comparison, adoption, erasure and kills."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from random import Random
from typing import Any

import pytest

from servers.graph_stores import ENGINES, graph_store, run_directly, stored_graph
from suite import budgeted, seed
from unanimity import CoordinationService, DraftOutdated, FileStore, SqliteStore
from unanimity._governance.facts.links import LinkTable
from unanimity._governance.keys import graph_keys
from unanimity._memory.adoption import adopt
from unanimity._stores.clients.ladybug import LadybugStore
from unanimity.memory import Memory

pytestmark = pytest.mark.long("clients")

JOB = "MATCH (f:MemoryFact {id: 'job'})"
WORKS = "MATCH (a:MemoryEntity)-[r:MEMORY_RELATION {fact: 'job'}]->(b:MemoryEntity)"
OSLO = "MATCH (e:MemoryEntity {name: 'Oslo'})"
DAMAGE = {
    "MATCH (f:MemoryFact {id: 'plain'}) DELETE f": {"plain": "missing"},
    "CREATE (:MemoryFact {id: 'ghost'})": {"ghost": "orphaned"},
    "CREATE (:MemoryEntity {name: 'Nobody'})": {"Nobody": "orphaned"},
    f"{JOB} DETACH DELETE f": {"job": "different"},
    f"{JOB} SET f.subject = 'ben'": {"job": "different"},
    f"{JOB}-[n:MEMORY_NAMES]->() DELETE n": {"job": "different"},
    f"{JOB}-[:MEMORY_NAMES]->(e:MemoryEntity) CREATE (f)-[:MEMORY_NAMES]->(e)": {
        "job": "different"
    },
    f"{WORKS} DELETE r": {"job": "different"},
    f"{WORKS} SET r.name = 'owns'": {"job": "different"},
    f"{WORKS} SET r.fact = 'ghost'": {"job": "different", "ghost": "orphaned"},
    f"{OSLO} CREATE (e)-[:MEMORY_RELATION {{name: 'is', fact: 'job'}}]->(e)": {"job": "different"},
    f"{OSLO} CREATE (e)-[:MEMORY_RELATION]->(e)": {"": "orphaned"},
    f"{OSLO} DETACH DELETE e": {"office": "different"},
    "MATCH (n) DETACH DELETE n": dict.fromkeys(["job", "office", "plain"], "missing"),
}
FALKOR_DAMAGE = {
    f"{OSLO} SET e.name = 'Rome'": {"office": "different"},
    f"{OSLO} SET e.key = NULL": {"office": "different"},
    f"{JOB} SET f.id = 7": {"job": "different", "7": "orphaned"},
    f"{JOB} CREATE (:MemoryFact {{id: f.id, key: f.key}})": {"job": "different"},
}


@pytest.fixture(params=ENGINES)
def store(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Any]:
    with graph_store(request.param, tmp_path) as made:
        yield made


def memory_in(folder: Path, graph: Any, **more: Any) -> Memory:
    rows = SqliteStore(folder / "rows.db")
    return Memory(rows, graph=graph, journal=folder / "journal.db", **more)


async def fill(memory: Memory) -> None:
    await memory.remember("job", "Ann works", subject="ann", relations=[("Annika", "at", "Acme")])
    await memory.remember("office", "Acme is in Oslo", relations=[("Acme", "is in", "Oslo")])
    await memory.remember("plain", "It rains")


def test_compare_finds_and_repairs_each_kind_of_damage(
    store: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(graph_keys, "_FACTS_PER_PAGE", 1)
    monkeypatch.setattr(graph_keys, "_NODES_PER_SCAN", 4)
    damage = DAMAGE | (FALKOR_DAMAGE if store.store_name == "falkor" else {})

    async def work() -> None:
        async with memory_in(tmp_path, store, files=FileStore(tmp_path / "files")) as memory:
            await fill(memory)
            intact = await stored_graph(store)
            for statement, expected in damage.items():
                run_directly(store, statement)
                for repair in (False, True):
                    found = await memory.compare(repair=repair)
                    assert {it.id: it.kind for it in found.differences} == expected, statement
                    assert found.is_same is repair, f"{statement}\n{found}"
                assert await stored_graph(store) == intact, statement
            assert (await memory.compare()).keys == {"rows": 3, "files": 3, "graph": 3}

    asyncio.run(work())


def test_concurrent_changes_are_not_differences(store: Any, tmp_path: Path) -> None:
    async def change(memory: Memory, id: str) -> None:
        for number in range(15):
            await memory.put(id, "text", relations=[("hub", "has", str(number))])

    async def work() -> None:
        async with memory_in(tmp_path, store) as memory:
            await fill(memory)
            changes = asyncio.gather(*[change(memory, id) for id in ("\t", "[1]", "\u00e9")])
            while not changes.done():
                assert (await memory.compare(repair=True)).differences == []
            await changes
            assert await memory.compare()

    asyncio.run(work())


def test_adopt_copies_the_links_of_existing_rows(store: Any, tmp_path: Path) -> None:
    async def work() -> None:
        async with memory_in(tmp_path, True) as memory:
            await fill(memory)
        async with memory_in(tmp_path, store) as memory:
            plan = await adopt(memory._core, None, {}, is_applied=False)
            assert (plan.to_link, plan.is_complete) == (3, False)
            done = await adopt(memory._core, None, {}, is_applied=True)
            assert (done.done, done.is_complete) == (3, True)
            assert [it.id for it in await memory.recall(words="Ann", hops=1)] == ["job", "office"]
        async with memory_in(tmp_path, True) as memory:
            await memory.revise("job", relations=[("Annika", "at", "Initech")])
        async with memory_in(tmp_path, store) as memory:
            assert (await adopt(memory._core, None, {}, is_applied=True)).done == 1
            assert [it.id for it in await memory.related("Acme")] == ["office"]
            assert await memory.compare()

    asyncio.run(work())


def test_a_service_repairs_and_erases_the_graph_without_a_memory(
    store: Any, tmp_path: Path
) -> None:
    async def work() -> None:
        async with memory_in(tmp_path, store) as memory:
            await fill(memory)
            await memory.remember("home", "Nearby", entities=["Elm Street"], derived_from=["job"])
        run_directly(store, f"{OSLO} CREATE (e)-[:MEMORY_RELATION {{fact: 'ghost'}}]->(e)")
        stores = {"rows": SqliteStore(tmp_path / "rows.db"), "graph": store}
        async with CoordinationService(stores, journal=tmp_path / "journal.db") as service:
            assert (await service.compare(memory.keys, truth="rows", repair=True)).repaired == 1
            receipt = await service.erase("ann", memory.keys)
            assert [it.deleted for it in receipt.stores] == [2, 2]
            assert len(receipt.left) == (store.store_name == "ladybug"), receipt.left
            _, entities, _, relations = await stored_graph(store)
            assert entities == [["Acme"], ["Oslo"]]
            assert relations == [["office", "Acme", "is in", "Oslo"]]
            if store.store_name == "falkor":
                stream = f"telemetry{{{store.graph.name}}}"
                assert store._wait_for_telemetry(stream)
                logs = store._client.get().connection.xrange(stream), store.graph.slowlog()
                assert "Annika" not in str(logs)
            again = await service.erase("ann", memory.keys)
            assert again.locations == ["store/graph/traces"] * (store.store_name == "ladybug")
            assert (await service.erase("ann", memory.keys, checked=again.locations)).is_complete
        for file in filter(Path.is_file, tmp_path.iterdir()):
            assert b"Annika" not in file.read_bytes() or file.name in str(receipt.left), file

    asyncio.run(work())


WRITER = """
import asyncio, itertools
from unanimity.memory import Memory
from unanimity.stores import LadybugStore, SqliteStore

async def change(memory, id):
    for number in itertools.count():
        await memory.put(id, "text", relations=[("hub", id, str(number + n)) for n in range(9)])
        print(flush=True)

async def main():
    graph = LadybugStore("graph.lbug", staging="graph-staging.db")
    async with Memory(SqliteStore("rows.db"), graph=graph, journal="journal.db") as memory:
        await asyncio.gather(*[change(memory, str(id)) for id in range(8)])

asyncio.run(main())
"""


def test_ladybug_agrees_with_the_rows_after_kills(tmp_path: Path) -> None:
    random, command = Random(seed()), [sys.executable, "-c", WRITER]

    async def check(store: Any) -> None:
        async with memory_in(tmp_path, store) as memory:
            found = await memory.compare()
            assert (found.differences, found.under_way) == ([], 0)

    for _ in budgeted(range(4), 60):
        # The second process recovers the log of the first.
        for _ in range(2):
            with subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.PIPE) as writer:
                try:
                    for _ in range(random.randint(1, 30)):
                        assert writer.stdout is not None and writer.stdout.readline()
                finally:
                    writer.kill()
        with graph_store("ladybug", tmp_path) as store:
            asyncio.run(check(store))


@pytest.mark.parametrize("engine", ENGINES)
async def test_a_draft_is_outdated_once_its_cypher_check_fails(engine, tmp_path):
    def rename(tx):
        tx.on("graph").check(f"{JOB} RETURN 1")
        tx.on("graph").execute(f"{JOB} SET f.subject = 'ben'")

    with graph_store(engine, tmp_path) as graph:
        rows = SqliteStore(tmp_path / "rows.db")
        async with Memory(rows, graph=graph, journal="memory:") as memory:
            await memory.remember("job", "Ann works at Acme")
            draft = memory.service.draft("Rename")
            await draft.add(rename)
            await memory.forget("job")
            with pytest.raises(DraftOutdated) as caught:
                await draft.apply()
            assert caught.value.keys == [("graph", f"{JOB} RETURN 1")]


async def test_a_change_keeps_the_edges_of_other_programs(store: Any, tmp_path: Path) -> None:
    async with memory_in(tmp_path, store) as memory:
        await memory.remember("job", "Ann works", relations=[("Ann", "works at", "Acme")])
        if isinstance(store, LadybugStore):
            run_directly(store, "CREATE REL TABLE CHECKED (FROM MemoryFact TO MemoryEntity)")
        run_directly(store, f"{JOB}, (e:MemoryEntity {{name: 'Ann'}}) CREATE (f)-[:CHECKED]->(e)")
        await memory.revise("job", relations=[("Ann", "works at", "Initech")])
        assert await store.fetch(f"{JOB}-[:CHECKED]->(e) RETURN e.name") == [["Ann"]]
        assert (await stored_graph(store))[1] == [["Ann"], ["Initech"]]


async def test_searches_find_facts_that_are_older_than_the_graph_store(
    store: Any, tmp_path: Path
) -> None:
    async with memory_in(tmp_path, True) as memory:
        await memory.remember("office", "It is in Oslo", entities=["Acme"])
    async with memory_in(tmp_path, store) as memory:
        await memory.remember("job", "Ann works", entities=["Acme"])
        assert [it.id for it in await memory.recall(words="Ann", hops=1)] == ["job", "office"]
        assert [it.id for it in await memory.related("Acme")] == ["job", "office"]


async def test_searches_do_not_count_an_unfilled_graph_each_time(
    store: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    counted, count = [], LinkTable.count_entities
    monkeypatch.setattr(LinkTable, "count_entities", lambda it: counted.append(it) or count(it))
    monkeypatch.setattr("unanimity._governance.facts.graph._RECOUNT_SECONDS", 3600)
    async with memory_in(tmp_path, True) as memory:
        await memory.remember("office", "It is in Oslo", entities=["Acme"])
    async with memory_in(tmp_path, store) as memory:
        for _ in range(3):
            assert [it.id for it in await memory.related("Acme")] == ["office"]
    assert len(counted) == 1
