"""The ids in a graph store: one property of the nodes that have a given label."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator, Sequence
from typing import Any

from .._client_stores.falkor import FalkorStore
from .._engine import Change
from .._exceptions import InvalidRequest
from .._facts.graph import GraphStore
from .keys import Operation, StoredContent, StoreKeys, is_number

__all__ = ["GraphKeys", "LadybugKeys"]

_NODES_PER_PAGE = 10_000


class GraphKeys(StoreKeys):
    """The ids in a node property, specified as `Label.property`."""

    _POSITION = "id(n)"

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

    async def pages(self) -> AsyncIterator[list[tuple[str, bytes | None]]]:
        """Yield all ids, in node order."""
        statement = (
            f"{self._nodes} WHERE {self._POSITION} > $after AND {self._id} IS NOT NULL "
            f"RETURN {self._id}, {self._content}, {self._POSITION} AS position "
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

    @property
    def _matching(self) -> str:
        return f"{self._nodes} WHERE {self._id} IN $ids"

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

    def delete(self, id: str, found: StoredContent) -> list[Operation]:
        """Delete the node and its edges, unless its content has changed."""
        return [self.check(id, found), *self.delete_all([id])]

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
        """Return the ids as strings, and also as integers if they are numeric."""
        return [*ids, *(int(id) for id in ids if is_number(id))]


class LadybugKeys(GraphKeys):
    """Compares ids as strings, because the items of a list in Ladybug have one type."""

    _POSITION = "offset(id(n))"

    @property
    def _matching(self) -> str:
        return f"{self._nodes} WHERE CAST({self._id} AS STRING) IN $ids"

    def _values(self, ids: list[str]) -> list[Any]:
        return ids


def _quoted(name: str) -> str:
    return f"`{name.replace('`', '')}`"
