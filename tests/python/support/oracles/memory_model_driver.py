"""Runs the model's operations on a real memory, and reads the memory's state."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from oracles.memory_model_operations import (
    QUERY,
    Call,
    Diff,
    Erase,
    Facts,
    Failure,
    Item,
    Observation,
    Operation,
    Propose,
    Review,
    Search,
    Together,
    embed,
    visible,
)
from unanimity import CoordinationService, UnanimityError
from unanimity.memory import Memory
from unanimity.stores import FileStore, LadybugStore, PostgresStore, SqliteStore
from unanimity.testing._replay_child import wait_for_open

ALL = 1000
_TABLES = {
    SqliteStore: "SELECT name FROM sqlite_master WHERE type = 'table'",
    PostgresStore: "SELECT CAST(relid::regclass AS text) AS name FROM pg_stat_user_tables",
}


@dataclass(frozen=True)
class Stores:
    """The kind or the address of each store, from which any process can open the memory."""

    folder: Path
    rows: str = "sqlite"
    vectors: str = "sqlite"
    graph: str = "table"
    has_files: bool = False

    def open(self) -> dict[str, Any]:
        parts = {name: self._open(name) for name in ("rows", "vectors", "graph")}
        if self.has_files:
            parts |= {name: FileStore(self.folder / name) for name in ("files", "cache")}
        return parts

    def _open(self, name: str) -> Any:
        kind, file = getattr(self, name), str(self.folder / f"{name}.db")
        if kind == "table":
            return True
        if kind == "sqlite":
            return SqliteStore(file)
        if kind == "ladybug":
            return LadybugStore(self.folder / "graph.lbug", staging=file)
        # This imports pytest, which would double the cost of most killed processes.
        from servers.client_stores import VECTOR_STORES, make_falkor

        if kind in VECTOR_STORES:
            return VECTOR_STORES[kind](str(self.folder), file)
        return make_falkor(kind, file) if name == "graph" else PostgresStore(kind, name)


def _item(fields: dict[str, Any] | None) -> Item | None:
    if fields is None:
        return None
    item = Item(**{name: fields[name] for name in Item._fields if name in fields})
    return item._replace(
        entities=tuple(item.entities),
        relations=tuple(map(tuple, item.relations)),
        derived_from=tuple(item.derived_from),
    )


def _diff(changes: list[Any]) -> Diff:
    diff = {change.key: (_item(change.before), _item(change.after)) for change in changes}
    assert len(diff) == len(changes), f"a fact is listed twice: {changes}"
    return diff


async def _outcome(call: Awaitable[Any]) -> Any:
    try:
        return await call
    except UnanimityError as error:
        keys = [key for _, key in getattr(error, "keys", ())]
        return Failure({type(error).__name__}, keys, str(error))


class Driver:
    def __init__(self, stores: Stores, **options: Any) -> None:
        self._stores, self._parts = stores, stores.open()
        journal = stores.folder / "journal.db"
        owner: dict[str, Any] = {"journal": journal}
        if options:
            named = {name: store for name, store in self._parts.items() if store is not True}
            owner = {"service": CoordinationService(named, journal=journal, **options)}
        self.memory = Memory(**self._parts, **owner, embed=embed, history=True)

    async def run(self, operation: Operation) -> Any:
        """Return the operation's result, or a `Failure`."""
        return await _outcome(self._run(operation))

    async def run_concurrently(self, operations: list[Operation]) -> list[Any]:
        return await asyncio.gather(*map(self.run, operations))

    async def _run(self, operation: Operation) -> Any:
        service = self.memory.service
        match operation:
            case Call():
                return (await self.calls(None, [operation]))[0]
            case Together(calls):
                async with service.transaction() as tx:
                    return await self.calls(tx, calls)
            case Propose(additions):
                draft = service.draft("Changes")
                results = [await _outcome(draft.add(self.calls, calls)) for calls in additions]
                await draft.propose("editors")
                return results
            case Review("revert", id):
                await (await service.get_draft(id)).revert()
            case Review(method, id):
                return await getattr(await service.get_draft(id), method)(by="editor")
            case Erase(subject):
                # The receipt would list the drafts that name an id which others have had too.
                await self.memory.erase(subject, confirmed=["drafts"])
        return None

    async def calls(self, tx: Any, calls: list[Call]) -> list[Any]:
        results = []
        for call in calls:
            result = await getattr(self.memory, call.method)(call.key, **call.arguments, tx=tx)
            results.append(_item(vars(result)) if result and call.method == "get" else None)
        return results

    async def recover(self) -> None:
        await wait_for_open(self.memory.service)

    async def facts(self) -> Facts:
        return {fact.id: _item(vars(fact)) for fact in await self.memory.recall(limit=ALL)}

    async def observe(self) -> Observation:
        changes = await self.memory.changes(limit=ALL)
        drafts = await self.memory.service.drafts("editors", state=None, limit=ALL)
        return Observation(
            await self.facts(),
            {change.id: _diff(change.changes) for change in reversed(changes)},
            {it.id: (it.state, visible(_diff(it.changes))) for it in reversed(drafts)},
        )

    async def scores(self) -> dict[str, float]:
        """Return the cosines. Two stores score by the squared distance of the unit vectors."""
        is_distance = self._stores.vectors in ("lancedb", "chromadb")
        facts = await self.memory.recall(QUERY, limit=20)
        return {fact.id: 1 - fact.score / 2 if is_distance else fact.score for fact in facts}

    async def reads(self, search: Search) -> dict[str, Any]:
        memory, options = self.memory, {"limit": search.limit, **search.filters}
        recalled = await memory.recall(QUERY, hops=search.hops, **options)
        return {
            "get": await self.calls(None, [Call("get", id) for id in search.ids]),
            "stale": [fact.id for fact in await memory.stale()],
            "related": [fact.id for fact in await memory.related(search.entity, **options)],
            "recall": [(fact.id, fact.hops) for fact in recalled],
        }

    async def differences(self) -> str:
        comparison = await self.memory.compare()
        return "" if comparison.is_same else str(comparison)

    async def check_graph(self, facts: Facts) -> None:
        if (store := self._parts["graph"]) is not True:
            from servers.graph_stores import expected_graph, stored_graph

            expected = expected_graph({id: (item.subject, item) for id, item in facts.items()})
            stored = await stored_graph(store)
            assert stored == expected, f"{stored} != {expected}"

    async def find(self, texts: set[str]) -> list[tuple[str, str]]:
        """Return the tables and files that contain each of these texts."""
        contents = {}
        for name, store in self._parts.items():
            if isinstance(store, FileStore):
                files = (self._stores.folder / name / "memory").rglob("*")
                contents |= {str(it): repr(it.read_bytes()) for it in files if it.is_file()}
            elif type(store) in _TABLES:
                for table in await store.fetch(_TABLES[type(store)]):
                    rows = await store.fetch(f"SELECT * FROM {table['name']}")
                    contents[f"{name}: {table['name']}"] = repr([dict(row) for row in rows])
        return [(place, text) for place in contents for text in texts if text in contents[place]]
