"""The copy of the facts' entities and relations in a graph store.

    (:MemoryFact {id, subject})-[:MEMORY_NAMES]->(:MemoryEntity {name})
    (:MemoryEntity)-[:MEMORY_RELATION {name, fact}]->(:MemoryEntity)

Invariants: every fact has a node; a fact names both ends of its relations; the store decides at
commit time whether an entity is still named, so transactions on different facts share no lock.
"""

from __future__ import annotations

from collections.abc import Sequence
from hashlib import sha256
from time import monotonic
from typing import Any

from ..._stores.clients.falkor import FalkorStore
from ..._stores.clients.ladybug import LadybugStore
from ..._stores.staged.duties import in_thread
from ..._tables import Operation
from .links import Links, LinkTable

LOCATION = "MemoryFact.id"
GraphStore = FalkorStore | LadybugStore
"""A store that can hold the graph of a memory."""

_Statement = tuple[str, dict[str, Any]]
_INTEGER_MAX = 2**31 - 1
# Counting scans both stores, and in doubt, the table gives the same results.
_RECOUNT_SECONDS = 60
_FACT = "(f:MemoryFact {id: $id})"


def index_key(text: str) -> str:
    """Return the property `key` of a node in FalkorDB, whose indexes miss strings such as a tab."""
    return sha256(text.encode()).hexdigest()[:32]


class FactGraph:
    """The nodes and edges of facts."""

    def __init__(self, store: GraphStore) -> None:
        """Keep the graph in `store`."""
        self.store = store
        self._dialect = _Ladybug(store) if isinstance(store, LadybugStore) else _Falkor(store)
        self._is_filled, self._count_at = False, monotonic()

    async def create(self) -> None:
        """Create the tables or indexes that do not exist yet."""
        await in_thread(self.store._create_schema, self._dialect.schema)

    def write(self, id: str, subject: str | None, links: Links) -> list[Operation]:
        """Return the operations that replace a fact's node and edges."""
        return _operations(id, self._dialect.write(id, subject, links))

    def delete(self, id: str) -> list[Operation]:
        """Return the operations that delete a fact, and the entities that only it names."""
        return _operations(id, self._dialect.delete(id))

    async def is_filled_from(self, table: LinkTable) -> bool:
        """Whether the graph has the table's links. It lacks some if it is new or lost data."""
        if monotonic() >= self._count_at:
            self._is_filled, self._count_at = False, monotonic() + _RECOUNT_SECONDS
            before = await table.count_entities()
            [[edges]] = await self.store.fetch("MATCH ()-[n:MEMORY_NAMES]->() RETURN count(n)")
            # Facts may be added or deleted in the meantime.
            self._is_filled = edges >= before and edges >= await table.count_entities()
        return self._is_filled

    async def facts_naming(
        self, entities: Sequence[str], subject: str | None, limit: int | None
    ) -> dict[str, list[str]]:
        """Return the first `limit` facts of each entity that has any, in code point order."""
        names = list(dict.fromkeys(entities))
        if not names or limit == 0:
            return {}
        return await self._dialect.facts_naming(names, subject, limit)


def _operations(id: str, statements: list[_Statement]) -> list[Operation]:
    return [
        {"type": "execute", "key": id, "statement": text, "parameters": {"id": id, **parameters}}
        for text, parameters in statements
    ]


def _of_subject(subject: str | None) -> _Statement:
    return ("", {}) if subject is None else ("WHERE f.subject = $subject", {"subject": subject})


class _Falkor:
    """One statement per fact, because FalkorDB commits each statement separately."""

    schema = (
        "CREATE INDEX FOR (f:MemoryFact) ON (f.key)",
        "CREATE INDEX FOR (e:MemoryEntity) ON (e.key)",
    )
    _DELETE_RELATIONS = (
        "OPTIONAL MATCH (f)-[:MEMORY_NAMES]->()-[r:MEMORY_RELATION]->() WHERE r.fact = $id "
        "DELETE r WITH DISTINCT f "
    )
    _DELETE_NAMES = (
        "OPTIONAL MATCH (f)-[n:MEMORY_NAMES]->(old) DELETE n WITH f, collect(DISTINCT old) AS olds "
    )
    _DELETE_UNNAMED = (
        "WITH olds UNWIND olds AS old WITH old WHERE indegree(old, 'MEMORY_NAMES') = 0 DELETE old"
    )

    def __init__(self, store: FalkorStore) -> None:
        self._store = store

    def write(self, id: str, subject: str | None, links: Links) -> list[_Statement]:
        statement = (
            "MERGE (f:MemoryFact {key: $key}) SET f.id = $id, f.subject = $subject WITH f "
            f"{self._DELETE_RELATIONS}{self._DELETE_NAMES}"
            "CALL { WITH f UNWIND $entities AS it MERGE (e:MemoryEntity {key: it[0]}) "
            "SET e.name = it[1] CREATE (f)-[:MEMORY_NAMES]->(e) } "
            "CALL { WITH f UNWIND $relations AS it "
            "MATCH (a:MemoryEntity {key: it[0]}) WITH it, a MATCH (b:MemoryEntity {key: it[2]}) "
            "CREATE (a)-[:MEMORY_RELATION {name: it[1], fact: $id}]->(b) } "
            f"{self._DELETE_UNNAMED}"
        )
        parameters = {
            "key": index_key(id),
            "subject": subject,
            "entities": [[index_key(name), name] for name in links.entities],
            "relations": [[index_key(a), name, index_key(b)] for a, name, b in links.relations],
        }
        return [(statement, parameters)]

    def delete(self, id: str) -> list[_Statement]:
        edges = self._DELETE_RELATIONS + self._DELETE_NAMES
        statement = f"MATCH (f:MemoryFact {{key: $key}}) {edges}DELETE f {self._DELETE_UNNAMED}"
        return [(statement, {"key": index_key(id)})]

    async def facts_naming(
        self, names: list[str], subject: str | None, limit: int | None
    ) -> dict[str, list[str]]:
        condition, parameters = _of_subject(subject)
        count = min(limit or _INTEGER_MAX, _INTEGER_MAX)
        # One row, because the server may be configured to truncate long results.
        [[found]] = await self._store.fetch(
            "UNWIND $keys AS key MATCH (e:MemoryEntity {key: key}) WITH e "
            f"MATCH (e)<-[:MEMORY_NAMES]-(f) {condition} "
            "WITH e.name AS name, list.sort(collect(f.id))[..$limit] AS ids "
            "RETURN collect([name, ids])",
            {"keys": list(map(index_key, names)), "limit": count, **parameters},
        )
        return dict(found)


class _Ladybug:
    """One statement per edge, because Ladybug scans a table for keys that come from a list."""

    schema = (
        "CREATE NODE TABLE IF NOT EXISTS MemoryFact (id STRING PRIMARY KEY, subject STRING)",
        "CREATE NODE TABLE IF NOT EXISTS MemoryEntity (name STRING PRIMARY KEY)",
        "CREATE REL TABLE IF NOT EXISTS MEMORY_NAMES (FROM MemoryFact TO MemoryEntity)",
        "CREATE REL TABLE IF NOT EXISTS MEMORY_RELATION "
        "(FROM MemoryEntity TO MemoryEntity, name STRING, fact STRING)",
    )

    def __init__(self, store: LadybugStore) -> None:
        self._store = store

    def write(self, id: str, subject: str | None, links: Links) -> list[_Statement]:
        name = (
            f"MATCH {_FACT} MERGE (e:MemoryEntity {{name: $name}}) CREATE (f)-[:MEMORY_NAMES]->(e)"
        )
        relate = (
            "MATCH (a:MemoryEntity {name: $source}), (b:MemoryEntity {name: $target}) "
            "CREATE (a)-[:MEMORY_RELATION {name: $name, fact: $id}]->(b)"
        )
        return [
            # The nodes that stay are not recreated, because other programs may have added to them.
            *self._delete_dependents(links.entities),
            (f"MATCH {_FACT}-[n:MEMORY_NAMES]->(:MemoryEntity) DELETE n", {}),
            (f"MERGE {_FACT} SET f.subject = $subject", {"subject": subject}),
            *((name, {"name": entity}) for entity in links.entities),
            *((relate, relation._asdict()) for relation in links.relations),
        ]

    def delete(self, id: str) -> list[_Statement]:
        return [*self._delete_dependents(()), (f"MATCH {_FACT} DETACH DELETE f", {})]

    def _delete_dependents(self, kept: Sequence[str]) -> list[_Statement]:
        """Delete a fact's relations, and the entities that only it names, except `kept`."""
        named = f"MATCH {_FACT}-[:MEMORY_NAMES]->(e:MemoryEntity)"
        unless = " AND NOT list_contains($kept, e.name)" if kept else ""
        return [
            (f"{named}-[r:MEMORY_RELATION]->(:MemoryEntity) WHERE r.fact = $id DELETE r", {}),
            (
                f"{named}<-[:MEMORY_NAMES]-(:MemoryFact) "
                f"WITH e, count(*) AS facts WHERE facts = 1{unless} DETACH DELETE e",
                {"kept": list(kept)} if kept else {},
            ),
        ]

    async def facts_naming(
        self, names: list[str], subject: str | None, limit: int | None
    ) -> dict[str, list[str]]:
        condition, parameters = _of_subject(subject)
        statement = (
            f"MATCH (:MemoryEntity {{name: $name}})<-[:MEMORY_NAMES]-(f:MemoryFact) {condition} "
            f"RETURN f.id ORDER BY f.id{'' if limit is None else f' LIMIT {limit}'}"
        )
        found = await self._store._fetch_each(
            [(statement, {"name": name, **parameters}) for name in names]
        )
        return {
            name: [id for [id] in rows] for name, rows in zip(names, found, strict=True) if rows
        }
