"""Keyword search over the text of facts, using the database that stores their rows.

SQLite uses an FTS5 index, which triggers maintain; PostgreSQL uses a text search index. Neither
applies stemming, so both work for any language. Invariant: the index stays in sync with the rows,
whichever program changes them.
"""

from __future__ import annotations

import re
from abc import ABC, abstractmethod
from collections.abc import Collection, Iterable
from itertools import repeat

from .._tables import Table
from .rows import Operation

__all__ = ["MERGED_SCORE_MAX", "Words", "merged", "words_in"]

# The factor by which the limit grows when a search returns too few facts.
_LIMIT_GROWTH = 4
# The constant k of reciprocal rank fusion. With this value, the top few ranks score nearly the
# same.
_RRF_K = 60
MERGED_SCORE_MAX = 2 / (_RRF_K + 1)
"""The score of an id that ranks first in both of two rankings."""
_WORD = re.compile(r"\w+")


class Words(ABC):
    """The full-text index of a table."""

    def __init__(self, table: Table, text: str) -> None:
        """`text` is the quoted name of the column to index."""
        self._table, self._text = table, text
        self.name = f"{table.bare_name}_words"
        """The name of the index."""
        self._name = table.quoted(self.name)

    @abstractmethod
    def create(self) -> list[Operation]:
        """Return the operations that create the index and add the existing rows to it."""

    @abstractmethod
    async def _best(self, words: str, limit: int) -> list[str]:
        """Return the ids of the facts that contain any of the words, best first."""

    async def find(self, words: str, limit: int, among: Collection[str] | None) -> list[str]:
        """Return the ids of the best matches. `among` restricts the candidates."""
        wanted = limit
        while True:
            found = await self._best(words, wanted)
            matching = found if among is None else [id for id in found if id in among]
            if len(matching) >= limit or len(found) < wanted:
                return matching[:limit]
            wanted *= _LIMIT_GROWTH


class SqliteWords(Words):
    """An FTS5 table, with a second table that maps its rowids to fact ids."""

    def create(self) -> list[Operation]:
        """Create the tables and the triggers."""
        table, id = self._table, self._table.id
        ids = table.quoted(f"{self.name}_ids")
        number = f"(SELECT number FROM {ids} WHERE id = {{}}.{id})"
        forget = f"DELETE FROM {self._name} WHERE rowid = {number};"
        # "INSERT OR REPLACE" deletes without firing a trigger, and overrides the conflict handling
        # inside triggers.
        add = (
            f"INSERT INTO {ids} (id) SELECT NEW.{id} WHERE {number.format('NEW')} IS NULL; "
            f"{forget.format('NEW')} INSERT INTO {self._name} (rowid, text) "
            f"VALUES ({number.format('NEW')}, NEW.{self._text});"
        )
        gone = f"{forget.format('OLD')} DELETE FROM {ids} WHERE id = OLD.{id};"
        events = {
            "added": ("INSERT", add),
            "changed": (f"UPDATE OF {id}, {self._text}", f"{gone} {add}"),
            "deleted": ("DELETE", gone),
        }
        statements = [
            f"CREATE TABLE {ids} (number INTEGER PRIMARY KEY, id NOT NULL UNIQUE)",
            f"CREATE VIRTUAL TABLE {self._name} USING fts5(text)",
            f"INSERT INTO {ids} (id) SELECT {id} FROM {table.name}",
            f"INSERT INTO {self._name} (rowid, text) SELECT number, {self._text} "
            f"FROM {table.name} JOIN {ids} ON {ids}.id = {table.name}.{id}",
        ]
        for name, (event, body) in events.items():
            trigger = table.quoted(f"{self.name}_{name}")
            statements.append(
                f"CREATE TRIGGER {trigger} AFTER {event} ON {table.name} BEGIN {body} END"
            )
        return [{"type": "execute", "statement": one} for one in statements]

    async def _best(self, words: str, limit: int) -> list[str]:
        ids = self._table.quoted(f"{self.name}_ids")
        query = " OR ".join(f'"{word}"' for word in words_in(words))
        rows = await self._table.store.fetch(
            f"SELECT {ids}.id AS id FROM {self._name} JOIN {ids} ON number = {self._name}.rowid "
            f"WHERE {self._name} MATCH ? ORDER BY {self._name}.rank LIMIT {limit}",
            [query],
        )
        return [str(row["id"]) for row in rows]


class PostgresWords(Words):
    """A PostgreSQL text search index, without language-specific rules."""

    @property
    def _vector(self) -> str:
        return f"to_tsvector('simple', coalesce({self._text}, ''))"

    def create(self) -> list[Operation]:
        """Create the index."""
        statement = f"CREATE INDEX {self._name} ON {self._table.name} USING gin ({self._vector})"
        return [{"type": "execute", "statement": statement}]

    async def _best(self, words: str, limit: int) -> list[str]:
        # Match any of the words rather than all of them.
        query = "replace(plainto_tsquery('simple', $1)::text, ' & ', ' | ')::tsquery"
        rows = await self._table.store.fetch(
            f"SELECT {self._table.id} AS id FROM {self._table.name}, "
            f"(SELECT {query} AS wanted) AS query WHERE {self._vector} @@ wanted "
            f"ORDER BY ts_rank({self._vector}, wanted, 1) DESC, {self._table.id} LIMIT {limit}",
            [" ".join(words_in(words))],
        )
        return [str(row["id"]) for row in rows]


def words_in(text: str) -> list[str]:
    """Return the distinct words of a string."""
    return list(dict.fromkeys(_WORD.findall(text)))


def merged(
    rankings: Iterable[Collection[str]], weights: Iterable[float] | None = None
) -> dict[str, float]:
    """Merge rankings by reciprocal rank fusion: ids that rank high in several come first.

    Scores of different kinds are not comparable, but ranks are.
    """
    scores: dict[str, float] = {}
    for ranking, weight in zip(rankings, repeat(1.0) if weights is None else weights, strict=False):
        for rank, id in enumerate(ranking, 1):
            scores[id] = scores.get(id, 0.0) + weight / (_RRF_K + rank)
    return dict(sorted(scores.items(), key=lambda one: -one[1]))
