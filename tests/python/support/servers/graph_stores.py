"""Factories for the graph stores, and independent readers of a memory's graph."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from servers.client_stores import FalkorServer, make_falkor
from unanimity._governance.facts.links import Links
from unanimity._stores.clients.ladybug import LadybugStore

ENGINES = ("ladybug", "falkordb")
TEXTS = "CREATE NODE TABLE IF NOT EXISTS Text (name STRING PRIMARY KEY, value STRING)"


def make_ladybug(folder: str, staging: str) -> LadybugStore:
    """Create a store with the table that `client_stores.CYPHER` uses."""
    store = LadybugStore(f"{folder}/graph.lbug", staging=staging)
    store._create_schema([TEXTS])
    return store


@contextmanager
def graph_store(engine: str, folder: Path) -> Iterator[Any]:
    """An empty graph store."""
    staging = str(folder / "graph-staging.db")
    if engine == "ladybug":
        yield LadybugStore(folder / "graph.lbug", staging=staging)
        return
    with FalkorServer() as server:
        yield make_falkor(server.url(), staging)


def run_directly(store: Any, statement: str) -> None:
    """Run a statement as another program would."""
    if isinstance(store, LadybugStore):
        with store._shared.connect(store) as run:
            run(statement)
    else:
        store.graph.query(statement)


async def stored_graph(store: Any) -> list[list[Any]]:
    """Read the facts, the entities and both kinds of edges."""
    statements = (
        "MATCH (f:MemoryFact) RETURN f.id, f.subject",
        "MATCH (e:MemoryEntity) RETURN e.name",
        "MATCH (f)-[n:MEMORY_NAMES]->(e) WHERE n IS NOT NULL RETURN f.id, e.name",
        "MATCH (a)-[r:MEMORY_RELATION]->(b) RETURN r.fact, a.name, r.name, b.name",
    )
    return [sorted(await store.fetch(statement)) for statement in statements]


def expected_graph(facts: Mapping[str, tuple[str | None, Links]]) -> list[list[Any]]:
    """Return what `stored_graph` should read for these subjects and links."""
    names = sorted([id, name] for id, (_, links) in facts.items() for name in links.entities)
    return [
        sorted([id, subject] for id, (subject, _) in facts.items()),
        [[name] for name in sorted({name for _, name in names})],
        names,
        sorted([id, *one] for id, (_, links) in facts.items() for one in links.relations),
    ]
