"""The links of facts: their entities, relations and sources, in a table next to the rows.

Invariants: this table is the source of truth, even if a graph store has a copy; a trigger deletes a
fact's links together with its row, regardless of which program deletes the row.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from ..._base.batches import batches
from ..._base.module_names import keep_module_name
from ..._tables import Operation, Table

FACT, DOCUMENT = "fact", "document"
_ENTITY, _RELATION, _STALE = "entity", "relation", "stale"
# Marks an entity that the fact names only as an end of a relation.
_IMPLIED = "implied"
_COLUMNS = "position, kind, name, detail, target"
_PER_STATEMENT = 500


class Relation(NamedTuple):
    """A relationship that a fact states between two people or things, such as Ann works at Acme.

    Attributes:
        source: The entity at which the relationship starts, such as "Ann".
        name: The kind of relationship, such as "works at".
        target: The entity to which the relationship points, such as "Acme".

    Examples:
        >>> from unanimity.memory import Relation
        >>> Relation("Ann", "works at", "Acme").target
        'Acme'
    """

    source: str
    name: str
    target: str


class Source(NamedTuple):
    """A fact or a document from which a fact is derived, and its digest at that time."""

    kind: str
    name: str
    digest: str


@dataclass(frozen=True)
class Links:
    """Everything that one fact is linked to."""

    named: tuple[str, ...] = ()
    relations: tuple[Relation, ...] = ()
    sources: tuple[Source, ...] = ()
    is_stale: bool = False

    @property
    def entities(self) -> tuple[str, ...]:
        """The named entities, followed by the other ends of the relations."""
        ends = [end for source, _, target in self.relations for end in (source, target)]
        return tuple(dict.fromkeys([*self.named, *ends]))

    def to_rows(self) -> list[list[Any]]:
        """Return the table's rows, without the fact's id."""
        rows: list[tuple[str | None, ...]] = [
            *((_ENTITY, it, None if it in self.named else _IMPLIED, None) for it in self.entities),
            *((_RELATION, *relation) for relation in self.relations),
            *((*source, None) for source in self.sources),
            *[(_STALE, "", None, None)] * self.is_stale,
        ]
        return [[position, *row] for position, row in enumerate(rows)]

    @classmethod
    def from_rows(cls, rows: Iterable[list[Any]]) -> Links:
        """The inverse of `to_rows`. The rows may be in any order."""
        named, relations, sources, is_stale = [], [], [], False
        for _, kind, name, detail, target in sorted(rows):
            if kind == _ENTITY:
                named += [name] * (detail is None)
            elif kind == _RELATION:
                relations.append(Relation(name, detail, target))
            elif kind == _STALE:
                is_stale = True
            else:
                sources.append(Source(kind, name, detail))
        return cls(tuple(named), tuple(relations), tuple(sources), is_stale)

    @classmethod
    def from_column(cls, value: str | None) -> Links:
        """Parse the value of `LinkTable.column`."""
        return cls.from_rows(json.loads(value or "[]"))


NO_LINKS = Links()


class LinkTable:
    """The table with one row per link."""

    def __init__(self, table: Table) -> None:
        """Keep the links of the rows in `table`."""
        self._table = table
        self.name = table.companion("links")
        self._name = table.quoted(self.name)
        rows = (
            f"json_agg(json_build_array({_COLUMNS}))::text"
            if table.is_postgres
            else f"json_group_array(json_array({_COLUMNS}))"
        )
        self._aggregate = rows
        self.column = (
            f"(SELECT {rows} FROM {self._name} AS link "
            f"WHERE link.id = {table.id_as_text}) AS unanimity_links"
        )
        """An expression that reads a fact's links in the same query as its row."""

    async def exists(self) -> bool:
        """Whether the table has been created."""
        return await self._table.has_column(self.name, "kind")

    def create(self) -> list[Operation]:
        """Return the operations that create the table, its index and its trigger."""
        table, text = self._table, self._table.sorted_text
        statements = [
            f"CREATE TABLE {self._name} (id {text}, position INTEGER, kind {text} NOT NULL, "
            f"name {text} NOT NULL, detail TEXT, target TEXT, subject {text}, "
            f"PRIMARY KEY (id, position)){table.without_rowid}",
            f"CREATE INDEX {table.quoted(f'{self.name}_name')} ON {self._name} (kind, name, id)",
            f"CREATE INDEX {table.quoted(f'{self.name}_subject')} ON {self._name} "
            "(subject, kind, name, id) WHERE subject IS NOT NULL",
            *table.cascade_to(self.name),
        ]
        return [{"type": "execute", "statement": one} for one in statements]

    def write(self, id: str, subject: str | None, links: Links) -> list[Operation]:
        """Return the operations that replace a fact's links."""
        operations = [self._table.execute(f"DELETE FROM {self._name} WHERE id = ?", id)]
        insert = f"INSERT INTO {self._name} (id, subject, {_COLUMNS}) VALUES "
        for rows in batches(links.to_rows(), _PER_STATEMENT):
            marks = ", ".join(["(?, ?, ?, ?, ?, ?, ?)"] * len(rows))
            values = [value for row in rows for value in (id, subject, *row)]
            operations.append(self._table.execute(insert + marks, *values))
        return [{**operation, "listed_as": id} for operation in operations]

    async def read(self, ids: Sequence[str]) -> dict[str, tuple[str | None, Links]]:
        """Read the subjects and links of those facts that have links."""
        rows = await self._table.fetch_among(
            f"SELECT id, min(subject) AS subject, {self._aggregate} AS links FROM {self._name} "
            "WHERE id IN (...) GROUP BY id",
            ids,
        )
        return {row["id"]: (row["subject"], Links.from_column(row["links"])) for row in rows}

    async def derived_from(self, kind: str, names: Sequence[str]) -> set[str]:
        """Return the ids of the facts that are directly derived from these facts or documents."""
        select = f"SELECT id FROM {self._name} WHERE kind = '{kind}' AND name IN (...)"
        return {row["id"] for row in await self._table.fetch_among(select, names)}

    async def count_entities(self) -> int:
        """Return the number of pairs of a fact and an entity that it names."""
        select = f"SELECT count(*) AS pairs FROM {self._name} WHERE kind = '{_ENTITY}'"
        [row] = await self._table.fetch(select)
        return int(row["pairs"])

    async def stale(self, subject: str | None, limit: int | None) -> list[str]:
        """Return the first ids of stale facts."""
        return (await self._first(_STALE, [""], subject, limit)).get("", [])

    async def facts_naming(
        self, entities: Sequence[str], subject: str | None, limit: int | None
    ) -> dict[str, list[str]]:
        """Return the first `limit` facts of each entity that has any, in code point order."""
        return await self._first(_ENTITY, entities, subject, limit)

    async def _first(
        self, kind: str, names: Sequence[str], subject: str | None, limit: int | None
    ) -> dict[str, list[str]]:
        ids = (
            f"SELECT link.id FROM {self._name} AS link WHERE kind = '{kind}' "
            f"AND name = wanted.value{'' if subject is None else ' AND subject = ?'} "
            f"ORDER BY link.id{'' if limit is None else f' LIMIT {limit}'}"
        )
        select = (
            f"SELECT value, to_json(ARRAY({ids}))::text AS ids "
            "FROM json_array_elements_text(?::text::json) AS wanted"
            if self._table.is_postgres
            else f"SELECT value, (SELECT json_group_array(id) FROM ({ids})) AS ids "
            "FROM json_each(?) AS wanted"
        )
        parameters = [subject] * (subject is not None)
        rows = await self._table.fetch(select, *parameters, json.dumps(list(names)))
        return {row["value"]: sorted(found) for row in rows if (found := json.loads(row["ids"]))}


keep_module_name(__name__)
