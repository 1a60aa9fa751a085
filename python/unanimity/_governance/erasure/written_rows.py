"""Finds the rows that a person's statements wrote to a table that the erasure's keys do not cover.

A row is first found by its link: the subject, or one of the person's ids. Its other values are then
remembered as digests. Invariants: clearing the link does not hide a row that was once seen; a row
that was never seen is gone only if the table can be searched for all of its data.
"""

from __future__ import annotations

import json
import re
import sqlite3
from collections import Counter, defaultdict
from collections.abc import Collection, Iterator
from contextlib import closing, suppress
from dataclasses import dataclass, field
from hashlib import sha256
from typing import TYPE_CHECKING, Any

from ..._base.batches import batches
from ..._runtime.bridge import in_thread
from ..._tables import Table
from ...stores import SqliteStore, SqlStore
from ..keys.store_keys import as_text, encoding_of, is_number

if TYPE_CHECKING:
    from ..._engine import Change


# SQLite limits the depth of an expression to 1,000.
_TESTS_MAX = 500
# A table with more of the person's rows is listed until the caller has checked it.
_ROWS_MAX = 2000
_DIGEST_LENGTH = 16
_SQLITE_SECONDS = 30
_SQLITE_FUNCTION = "unanimity_digest"
_ESCAPABLE = re.compile(r"[^A-Za-z0-9 @.\x80-\U0010ffff-]+")
# A shorter number occurs in other people's rows by chance.
_DIGITS_MIN = 6
_UPSERTS = {"conflict", "duplicate", "ignore", "replace"}

Mark = tuple[str, str]
"""A column, and the digest of a value in it."""


@dataclass
class WrittenRows:
    """What is known about the rows that the person's statements wrote to one table."""

    links: set[str] | None = field(default_factory=set)
    """Forms of the subject, and ids of the person. Each row has one. None if that is not known."""
    values: set[str] | None = field(default_factory=set)
    """The strings that this erasure has seen written. None if a statement may have copied some."""
    is_verbatim: bool = True
    """Whether the table would show all data of these statements as it is in `values`."""
    inserted: dict[object, int] = field(default_factory=dict)
    """The number of rows that each statement has certainly added."""
    seen: int = 0
    """The number of rows that a read has found by these links."""
    shown: set[str] = field(default_factory=set)
    """The strings that these rows had."""
    marks: dict[Mark, int] = field(default_factory=dict)
    """Values of the rows that were seen, each with the number of other rows that had it."""

    def add(self, name: object, change: Change, links: set[str]) -> None:
        """Add a statement that has a unique name, and these links among its values."""
        if self.links is None or not links <= self.links:
            self.seen = 0
        self.links = self.links | links if links and self.links is not None else None
        is_plain = self.values is not None and "select" not in change.names
        self.values = {*change.values, *(self.values or ())} if is_plain else None
        computed = {it for column, it in change.columns if not column} - links
        self.is_verbatim &= is_plain and change.is_verbatim and not _searchable(computed)
        if "insert" in change.names and _UPSERTS.isdisjoint(change.names):
            columns = Counter(column for column, it in change.columns if it in links)
            self.inserted[name] = max(columns.values(), default=0)

    async def may_remain(self, scan: Scan) -> bool:
        """Whether the table may still have one of the rows."""
        if not await scan.read_columns():
            return False
        if self.links is None:
            return True
        texts = _searchable(self.values or ()) - self.links
        if rows := await scan.matching("*", "{} = ?", self.links, _ROWS_MAX + 1):
            shown = "\n".join(str(it) for row in rows for it in row.values()).lower()
            missing = {it for it in texts if it.lower() not in shown}
            if len(rows) > _ROWS_MAX or await scan.has_like(missing):
                self.links = None
            else:
                self.marks = await scan.marks_of(self.links) | self.marks
                self.seen, self.shown = max(self.seen, len(rows)), texts - missing
            if not self.is_verbatim and self.seen < sum(self.inserted.values()):
                self.links = None
            return True
        # A row may have lost its link, as by ON DELETE SET NULL, or have it inside a longer value.
        if self.seen:
            is_untraced = await scan.has_like(texts - self.shown)
            is_untraced |= not self.is_verbatim and self.seen < sum(self.inserted.values())
        else:
            is_searchable = scan.is_explained or (self.is_verbatim and texts)
            is_untraced = not is_searchable or await scan.has_like(texts | self.links)
        self.seen *= not is_untraced
        return is_untraced or await scan.has_more_than(self.marks)


def _searchable(values: Collection[str]) -> set[str]:
    """Return the strings by which a row with these values can be told from others."""
    texts = {it.strip() for value in values for it in _scalars_in(value)}
    return {
        it
        for it in texts
        if any(map(str.isalnum, it)) and (len(it) >= _DIGITS_MIN or not is_number(it))
    }


def _scalars_in(value: object) -> Iterator[str]:
    """Take JSON apart, because a column may store it with another order and spacing."""
    if isinstance(value, str) and value.lstrip().startswith(("{", "[")):
        with suppress(ValueError):
            value = json.loads(value, parse_float=str)
    if isinstance(value, (dict, list)):
        for inner in value.values() if isinstance(value, dict) else value:
            yield from _scalars_in(inner)
    elif value is not None and not isinstance(value, bool):
        yield str(value)


class Scan:
    """Queries on all columns of a table."""

    def __init__(self, store: SqlStore, name: tuple[str, ...], salt: str) -> None:
        """`salt` consists of hexadecimal digits."""
        self._table, self._salt = Table(store, "table.id"), salt
        self._name = ".".join(map(self._table.quoted, name))
        self._texts: dict[str, str] = {}
        self._condition = ""
        self.is_explained = False
        """Whether the erasure itself has deleted the person's rows in this table."""

    def only_without(self, column: str, is_explained: bool) -> None:
        """Ignore the rows that have a value in this column, because they are someone else's."""
        self._condition = f"{self._table.quoted(column)} IS NULL AND "
        self.is_explained = is_explained

    def _select(self, what: str, condition: str) -> str:
        return f"SELECT {what} FROM {self._name} WHERE {self._condition}({condition})"

    async def read_columns(self) -> bool:
        """Read the names of the columns. Returns whether the table has a row."""
        table = self._table
        rows = await table.fetch(f"{self._select('*', '1 = 1')} LIMIT 1")
        self._texts = {it: as_text(table, table.quoted(it)) for row in rows for it in row}
        return bool(rows)

    async def matching(
        self, what: str, test: str, values: Collection[str], limit: int
    ) -> list[dict[str, Any]]:
        """Select from the rows in which some column passes a test with some value."""
        rows: list[dict[str, Any]] = []
        for some in batches(sorted(values), max(1, _TESTS_MAX // len(self._texts))):
            condition = " OR ".join(test.format(it) for it in self._texts.values() for _ in some)
            query = f"{self._select(what, condition)} LIMIT {limit}"
            rows += await self._fetch(query, some * len(self._texts))
            if len(rows) >= limit:
                break
        return rows

    async def has_like(self, texts: Collection[str]) -> bool:
        """Whether a value contains one of these strings, in any case and with any escapes."""
        # SQLite changes only the case of ASCII letters.
        forms = ((it.lower(), it.encode().lower().decode(), json.dumps(it).lower()) for it in texts)
        patterns = {f"%{_ESCAPABLE.sub('%', it)}%" for some in forms for it in some}
        patterns = {re.sub("%+", "%", it) for it in patterns}
        return bool(await self.matching("1 AS found", "lower({}) LIKE ?", patterns, 1))

    async def marks_of(self, links: Collection[str]) -> dict[Mark, int]:
        """Return the values that best tell the linked rows from all others."""
        digests = ", ".join(f"{self._digest(it)} AS {self._table.quoted(it)}" for it in self._texts)
        encoding = await encoding_of(self._table)
        of_links = {_digest(self._salt, it.encode(encoding)) for it in links}
        rows = [
            [(column, it) for column, it in row.items() if it is not None and it not in of_links]
            for row in await self.matching(digests, "{} = ?", links, 2 * _ROWS_MAX)
        ]
        own = Counter(mark for row in rows for mark in row)
        counts, marks = await self._count(own), dict[Mark, int]()
        for row in filter(None, rows):
            others = {mark: max(0, counts[mark] - own[mark]) for mark in row}
            rarest = [it for it in row if not others[it]] or [min(row, key=others.__getitem__)]
            marks |= {mark: others[mark] for mark in rarest}
        return marks

    async def has_more_than(self, marks: dict[Mark, int]) -> bool:
        """Whether more rows have one of these values than can be someone else's."""
        if any(column not in self._texts for column, _ in marks):
            # The column may have been renamed.
            return True
        counts = await self._count(marks)
        return any(counts[mark] > others for mark, others in marks.items())

    async def _count(self, marks: Collection[Mark]) -> Counter[Mark]:
        by_column, counts = defaultdict(list), Counter[Mark]()
        for column, digest in marks:
            by_column[column].append(digest)
        for column, digests in by_column.items():
            digest = self._digest(column)
            for some in batches(digests, _ROWS_MAX):
                condition = f"{digest} IN ({', '.join('?' * len(some))})"
                query = self._select(f"{digest} AS digest, count(*) AS n", condition)
                for row in await self._fetch(f"{query} GROUP BY 1", some):
                    counts[column, row["digest"]] = row["n"]
        return counts

    def _digest(self, column: str) -> str:
        """Return an expression for the digest of a column, so that no table leaves its server."""
        table, salt, text = self._table, f"'{self._salt}'", self._texts[column]
        if isinstance(table.store, SqliteStore):
            return f"{_SQLITE_FUNCTION}({salt}, CAST({text} AS BLOB))"
        if table.is_postgres:
            digest = f"encode(sha256(convert_to({salt} || {text}, 'UTF8')), 'hex')"
        else:
            digest = f"sha2(concat({salt}, {table.quoted(column)}), 256)"
        return f"left({digest}, {_DIGEST_LENGTH})"

    async def _fetch(self, query: str, parameters: list[str]) -> list[dict[str, Any]]:
        store = self._table.store
        if isinstance(store, SqliteStore) and _SQLITE_FUNCTION in query:
            return list(await in_thread(_fetch_with_digests, store._path, query, parameters))
        return await self._table.fetch(query, *parameters)


def _digest(salt: str, value: bytes | None) -> str | None:
    return None if value is None else sha256(salt.encode() + value).hexdigest()[:_DIGEST_LENGTH]


def _fetch_with_digests(path: str, query: str, parameters: list[str]) -> list[dict[str, Any]]:
    """SQLite has no hash function, so this query needs a connection that defines one."""
    with closing(sqlite3.connect(path, timeout=_SQLITE_SECONDS)) as connection:
        connection.create_function(_SQLITE_FUNCTION, 2, _digest, deterministic=True)
        connection.row_factory = sqlite3.Row
        return [dict(row) for row in connection.execute(query, parameters)]
