"""The copy of the links in a graph store agrees with the link table and with a model."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from pathlib import Path
from random import Random
from typing import Any

import pytest

from servers.graph_stores import ENGINES, expected_graph, graph_store, stored_graph
from suite import budgeted, seed, sized
from unanimity import CoordinationService, SqliteStore, TransactionAborted
from unanimity._governance.facts.graph import FactGraph
from unanimity._governance.facts.links import NO_LINKS, Links, LinkTable, Relation
from unanimity._tables import Table

pytestmark = pytest.mark.long("clients")

NAMES = [
    *("Ann", "ann", "Ann ", " Ann", " ", "a,b", "a\x01b", "a\nb", "\t", "*", "a*", "$id", "the"),
    *("'", '"', "`", "\\", "\\\\", "\\n", "a\\,b", "\\u00e9", "}) //", "null", "7", "007", "7.0"),
    *('{"a":  1}', "[1,  2]", "\u00e9", "e\u0301", "\uffff", "\U0001f41e", "\u65e5\u672c"),
    *("x" * 999 + "a", "x" * 999 + "b", "a long common prefix \u00e9", "a long common prefix z"),
]
SUBJECTS = [None, "ann", "[1]"]


@pytest.fixture(params=ENGINES)
def store(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Any]:
    with graph_store(request.param, tmp_path) as made:
        yield made


def random_links(random: Random, names: list[str]) -> Links:
    relations = [Relation(*random.choices(names, k=3)) for _ in range(random.randrange(4))]
    return Links(tuple(random.sample(names, random.randrange(3))), tuple(dict.fromkeys(relations)))


async def commit(service: CoordinationService, **operations: list[dict[str, Any]]) -> None:
    async with service.transaction(timeout_seconds=300) as tx:
        for name, some in operations.items():
            for operation in some:
                tx.add(name, **operation)


@pytest.mark.parametrize("names", [NAMES, NAMES[:4]], ids=["sparse", "dense"])
def test_concurrent_changes_leave_the_links_of_the_table(
    store: Any, tmp_path: Path, names: list[str]
) -> None:
    random, rows = Random(seed()), SqliteStore(tmp_path / "rows.db")
    facts = Table(rows, "facts.id", "rows")
    graph, table = FactGraph(store), LinkTable(facts)
    model: dict[str, tuple[str | None, Links]] = {}

    async def change(service: CoordinationService, ids: list[str]) -> None:
        in_graph, in_rows = [], []
        for id in random.choices(ids, k=random.randint(1, 6)):
            if random.random() < 0.4:
                model.pop(id, None)
                in_graph += graph.delete(id)
            else:
                model[id] = (random.choice(SUBJECTS), random_links(random, names))
                in_graph += graph.write(id, *model[id])
            in_rows += table.write(id, *model.get(id, (None, NO_LINKS)))
        await commit(service, graph=in_graph)
        await commit(service, rows=in_rows)

    async def work() -> None:
        await asyncio.gather(graph.create(), graph.create(), graph.create())
        async with CoordinationService(
            {"rows": rows, "graph": store}, journal="memory:"
        ) as service:
            await commit(service, rows=[facts.execute("CREATE TABLE facts (id)"), *table.create()])
            for _ in budgeted(range(40)):
                ids = random.sample(NAMES, 9)
                await asyncio.gather(*[change(service, ids[at::3]) for at in range(3)])
                write = graph.write(ids[0], None, random_links(random, names))
                undone = random.choice([write, graph.delete(ids[0])])
                with pytest.raises(TransactionAborted):
                    await commit(
                        service, graph=[*undone, {"type": "execute", "statement": "RETURN x"}]
                    )
                if random.random() < 0.2:
                    # Ladybug reads checkpointed data with different code.
                    await store.close()
                assert await stored_graph(store) == expected_graph(model)
                query = (NAMES, random.choice(SUBJECTS), random.choice([1, 2, 100]))
                assert await graph.facts_naming(*query) == await table.facts_naming(*query)
            await asyncio.gather(*[commit(service, graph=graph.delete(id)) for id in NAMES])
            assert await stored_graph(store) == expected_graph({})

    asyncio.run(work())


def test_one_transaction_changes_thousands_of_facts(store: Any) -> None:
    random, graph = Random(seed()), FactGraph(store)
    names = [f"entity {number}" for number in range(3000)]
    ids = [str(number) for number in range(sized(gate=1100, long=1100, release=2100))]
    config = {"timeouts": {f"{it}_phase_timeout_seconds": 300 for it in ("prepare", "commit")}}

    async def work() -> None:
        await graph.create()
        async with CoordinationService(
            {"graph": store}, journal="memory:", config=config
        ) as service:
            for _ in range(2):
                model = {
                    id: (None, Links(("hub",), random_links(random, names).relations)) for id in ids
                }
                await commit(
                    service, graph=[it for id in ids for it in graph.write(id, *model[id])]
                )
                assert await stored_graph(store) == expected_graph(model)
                assert await graph.facts_naming(["hub"], None, 9) == {"hub": sorted(ids)[:9]}
                await store.close()
            await commit(service, graph=[it for id in ids for it in graph.delete(id)])
            assert await stored_graph(store) == expected_graph({})

    asyncio.run(work())
