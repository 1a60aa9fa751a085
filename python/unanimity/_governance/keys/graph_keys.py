"""The ids in a graph store: one property of the nodes that have a given label.

It also covers the ids of facts in a graph store, for comparison and erasure. Another program may
have broken the invariants on which `FactGraph` relies, so these statements scan the graph.
Invariant: an id is present for as long as a node or a relation carries it.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import AsyncIterator, Iterable, Iterator, Sequence
from typing import Any

from ..._engine import Change
from ..._exceptions import InvalidRequest
from ..._stores.clients.falkor import FalkorStore
from ..facts.graph import GraphStore, index_key
from ..facts.links import Links
from .store_keys import Operation, StoredContent, StoreKeys, is_number

_NODES_PER_PAGE = 10_000
LINKS = "links"
"""The `content` that compares the subject, the entities and the relations of each fact."""

_FACTS_PER_PAGE = 10_000
_NODES_PER_SCAN = 5000
_FACTS = "MATCH (f:MemoryFact)"
_NAMES = "MATCH (f:MemoryFact)-[n:MEMORY_NAMES]->(e:MemoryEntity)"
_RELATIONS = "MATCH (a:MemoryEntity)-[r:MEMORY_RELATION]->(b:MemoryEntity)"
_UNUSED = (
    "MATCH (e:MemoryEntity) WHERE NOT (e)<-[:MEMORY_NAMES]-() "
    "AND NOT (e)-[:MEMORY_RELATION]->() AND NOT (e)<-[:MEMORY_RELATION]-()"
)
# In FalkorDB, degrees are much faster than patterns.
_UNUSED_BY_DEGREE = (
    "MATCH (e:MemoryEntity) WHERE indegree(e, 'MEMORY_NAMES', 'MEMORY_RELATION') = 0 "
    "AND outdegree(e, 'MEMORY_RELATION') = 0"
)


class GraphKeys(StoreKeys):
    """The ids in a node property, specified as `Label.property`."""

    def __init__(self, name: str, store: GraphStore, location: str, content: str | None) -> None:
        """Validate the location. `content` names another property."""
        super().__init__(name, content)
        label, _, key = location.partition(".")
        if not (label and key) or "{}" in location:
            raise InvalidRequest(
                f"the keys of '{name}' must have the form LABEL.PROPERTY, such as Fact.id, got "
                f"{location!r}"
            )
        self._store, self._label = store, label
        self._nodes, self._id = f"MATCH (n:{_quoted(label)})", f"n.{_quoted(key)}"
        self._content = "null" if content is None else f"n.{_quoted(content)}"
        self._is_falkor = isinstance(store, FalkorStore)
        # The items of a list in Ladybug have one type, so it compares ids as strings.
        compared = self._id if self._is_falkor else f"CAST({self._id} AS STRING)"
        self._matching = f"{self._nodes} WHERE {compared} IN $ids"

    async def pages(self) -> AsyncIterator[list[tuple[str, bytes | None]]]:
        """Yield all ids, in node order."""
        position = "id(n)" if self._is_falkor else "offset(id(n))"
        statement = (
            f"{self._nodes} WHERE {position} > $after AND {self._id} IS NOT NULL "
            f"RETURN {self._id}, {self._content}, {position} AS position "
            f"ORDER BY position LIMIT {_NODES_PER_PAGE}"
        )
        after = -1
        while rows := await self._fetch(statement, {"after": after}):
            yield [(str(id), StoredContent(content).digest()) for id, content, _ in rows]
            after = rows[-1][2]

    async def read(self, ids: list[str]) -> dict[str, StoredContent]:
        """Read the nodes with these ids."""
        if not ids:
            return {}
        statement = f"{self._matching} RETURN {self._id}, {self._content}"
        rows = await self._fetch(statement, {"ids": self._values(ids)})
        return {str(id): StoredContent(content) for id, content in rows}

    async def _fetch(self, statement: str, parameters: dict[str, Any]) -> list[list[Any]]:
        if not isinstance(self._store, FalkorStore):
            return await self._store.fetch(statement, parameters)
        try:
            return await self._store.fetch(statement, parameters)
        except self._store._response_error as error:
            # The graph does not exist until the first write.
            if "empty key" not in str(error):
                raise
            return []

    async def is_own(self, table: Sequence[str]) -> bool:
        """Whether this is the label."""
        return table[0] == self._label

    def ids_in(self, change: Change) -> Iterator[str]:
        """Yield all values of a statement that names the label, since any of them may be an id."""
        if self._label.lower() in change.names:
            yield from change.values

    def check(self, id: str, found: StoredContent | None) -> Operation:
        """Check that the node is still as it was read, or still absent."""
        statement, parameters = self._matching, {"ids": self._values([id])}
        if found is not None and self.content is not None and found.value is None:
            statement += f" AND {self._content} IS NULL"
        elif found is not None and self.content is not None:
            statement += f" AND {self._content} = $content"
            parameters["content"] = found.value
        return {
            "type": "check",
            "key": id,
            "statement": f"{statement} RETURN 1 LIMIT 1",
            "parameters": parameters,
            "exists": found is not None,
        }

    def delete_all(self, ids: list[str]) -> list[Operation]:
        """Delete the nodes and their edges."""
        statement = f"{self._matching} DETACH DELETE n"
        return [
            {"type": "execute", "statement": statement, "parameters": {"ids": self._values(ids)}}
        ]

    def write(self, id: str, found: StoredContent | None, value: Any) -> list[Operation] | None:
        """Update a node's content. A missing node cannot be recreated from its content alone."""
        if self.content is None or found is None:
            return None
        change = {
            "type": "execute",
            "key": id,
            "statement": f"{self._matching} SET {self._content} = $content",
            "parameters": {"ids": self._values([id]), "content": value},
        }
        return [self.check(id, found), change]

    def _values(self, ids: list[str]) -> list[Any]:
        """Return the ids as strings, and in FalkorDB also as integers if they are numeric."""
        return [*ids, *(int(id) for id in ids if self._is_falkor and is_number(id))]


def _quoted(name: str) -> str:
    return f"`{name.replace('`', '')}`"


def content_of(subject: str | None, links: Links) -> StoredContent:
    """Return what `FactKeys` reads for a fact whose copy is correct."""
    names = [["entity", name] for name in links.entities]
    return _content([["fact", subject], *names, *(["relation", *it] for it in links.relations)])


def _content(parts: Iterable[list[Any]]) -> StoredContent:
    return StoredContent("\n".join(sorted(json.dumps(part, default=repr) for part in parts)))


class FactKeys(GraphKeys):
    """The facts of a memory. Deleting one also deletes its relations and its unused entities."""

    def __init__(self, name: str, store: GraphStore, location: str, content: str | None) -> None:
        """`content` is `LINKS` or None."""
        if content not in (None, LINKS):
            raise InvalidRequest(
                f"cannot compare the contents {content!r} of '{name}', which holds the graph of a "
                "memory; use Memory.compare()"
            )
        super().__init__(name, store, location, content)
        self._unused = _UNUSED_BY_DEGREE if self._is_falkor else _UNUSED
        # A node or an edge that has lost its id is listed under the empty id.
        self._id, self._fact, self._entity = (
            f"coalesce({f'toStringOrNull({it})' if self._is_falkor else it}, '')"
            for it in ("f.id", "r.fact", "e.name")
        )

    async def pages(self) -> AsyncIterator[list[tuple[str, bytes | None]]]:
        """Yield all ids, in ranges."""
        start, first = "{0} >= $first", ""
        while True:
            ends = await self._fetch(
                f"{_FACTS} WHERE {self._id} > $first RETURN {self._id} AS id ORDER BY id "
                f"SKIP {_FACTS_PER_PAGE} LIMIT 1",
                {"first": first},
            )
            if ends:
                found = await self._where(start + " AND {0} < $next", first=first, next=ends[0][0])
            else:
                found = await self._where(start, first=first)
            yield [(id, content.digest()) for id, content in found.items()]
            if not ends:
                return
            [[first]] = ends

    async def read(self, ids: list[str]) -> dict[str, StoredContent]:
        """Read the nodes and edges of these facts."""
        return await self._where("{0} IN $ids", ids=ids) if ids else {}

    async def _where(self, condition: str, **parameters: Any) -> dict[str, StoredContent]:
        """Read the facts that meet a condition, in which `{0}` stands for the id."""
        parts: dict[str, list[list[Any]]] = defaultdict(list)
        for kind, node, match, id, columns, key in (
            ("fact", "f", _FACTS, self._id, "f.subject", "f.key, f.id"),
            # FalkorDB merges parallel edges unless the statement refers to them.
            ("entity", "f", _NAMES, self._id, "e.name", "e.key, e.name, id(n)"),
            ("relation", "a", _RELATIONS, self._fact, "a.name, r.name, b.name", ""),
        ):
            if self.content is None and kind == "entity":
                continue
            rows = await self._rows(
                node,
                f"{match} WHERE {condition.format(id)}",
                f"{id}, {columns}, {f'[{key}]' if self._is_falkor else 'false'}",
                parameters,
            )
            for fact, *values, indexed in rows:
                is_findable = not indexed or indexed[0] == index_key(str(indexed[1]))
                parts[fact].append([kind if is_findable else "wrong key", *values])
        if self.content is None:
            return dict.fromkeys(parts, StoredContent(None))
        return {id: _content(found) for id, found in parts.items()}

    async def _rows(
        self, node: str, match: str, columns: str, parameters: dict[str, Any]
    ) -> list[list[Any]]:
        """Scan a pattern that starts at the variable `node` and ends with a condition."""
        if not self._is_falkor:
            return await self._fetch(f"{match} RETURN {columns}", parameters)
        # Short queries with one row each, because the server may limit both time and rows.
        part = f"{match} AND id({node}) >= $low AND id({node}) < $high RETURN collect([{columns}])"
        last = await self._fetch("MATCH (n) RETURN coalesce(max(id(n)), -1)", {})
        rows: list[list[Any]] = []
        for low in range(0, last[0][0] + 1 if last else 0, _NODES_PER_SCAN):
            bounds = {"low": low, "high": low + _NODES_PER_SCAN}
            [[found]] = await self._fetch(part, parameters | bounds)
            rows += found
        return rows

    async def unused_entities(self) -> list[str]:
        """Return the entities that belong to no fact."""
        return sorted(name for [name] in await self._rows("e", self._unused, self._entity, {}))

    async def is_own(self, table: Sequence[str]) -> bool:
        """Whether this is a label of the memory's nodes."""
        return table[0] in ("MemoryFact", "MemoryEntity")

    def ids_in(self, change: Change) -> Iterator[str]:
        """Yield the fact's id, but not its entities, whose names may be the ids of other facts."""
        if not {"memoryfact", "memoryentity"}.isdisjoint(change.names):
            yield from [change.key] if change.key in change.values else change.values

    def check(self, id: str, found: StoredContent | None) -> Operation:
        """Check that the id is still present, or still absent."""
        return {
            "type": "check",
            "key": id,
            "statement": f"{_FACTS} WHERE {self._id} = $id RETURN 1 AS found "
            f"UNION {_RELATIONS} WHERE {self._fact} = $id RETURN 1 AS found",
            "parameters": {"id": id},
            "exists": found is not None,
        }

    def delete_all(self, ids: list[str]) -> list[Operation]:
        """Delete the nodes and relations of these facts, and all unused entities."""
        if not ids:
            return []
        statements = (
            f"{_RELATIONS} WHERE {self._fact} IN $ids DELETE r",
            f"{_FACTS} WHERE {self._id} IN $ids DETACH DELETE f",
        )
        # An operation has only one key, and consistent reads wait only for the keys they see.
        lock = {"type": "check", "statement": "RETURN $id AS MemoryFact"}
        return [
            *({**lock, "key": id, "parameters": {"id": id}} for id in ids),
            *(
                {"type": "execute", "key": ids[0], "statement": text, "parameters": {"ids": ids}}
                for text in statements
            ),
            {**self.delete_unused_entities(), "key": ids[0]},
        ]

    def delete_unused_entities(self) -> Operation:
        """Delete the entities that belong to no fact at commit time."""
        return {"type": "execute", "statement": f"{self._unused} DETACH DELETE e"}

    def write(self, id: str, found: StoredContent | None, value: Any) -> None:
        """Only a memory can rewrite a fact, because that requires the fact's lock."""
