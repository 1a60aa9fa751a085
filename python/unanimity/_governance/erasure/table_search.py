"""Searches the service's SQL tables for a person, whether or not the journal still leads there.

The database selects the candidates, and the engine's rules judge them. Invariants: at most one page
of rows is in memory; a table that cannot be read is reported.
"""

from __future__ import annotations

import json
import re
import sqlite3
from collections.abc import Callable, Collection, Mapping
from contextlib import closing, suppress
from contextvars import ContextVar
from functools import partial
from itertools import count
from typing import Any
from uuid import UUID

from ..._exceptions import UnanimityError
from ..._runtime.bridge import in_thread
from ..._tables import Table
from ...stores import SqliteStore, SqlStore
from ..facts.marks import LANGGRAPH_ITEM
from ..keys.embedding_tables import EmbeddingTables
from ..keys.store_keys import TableKeys, as_text, encoding_of
from .leftovers import Location
from .own_tables import to_search
from .person import CERTAIN, POSSIBLE, IdMentions, Scope

progress: ContextVar[Callable[[str], None] | None] = ContextVar("unanimity_search", default=None)
"""Receives a line before each table is searched."""

_Row = Mapping[str, Any]
_ROWS_PER_PAGE = 1000
# The schema (unless it is the default), the table and the name of each column.
_COLUMNS = {
    "sqlite": "SELECT '' AS s, own.name AS t, it.name AS c FROM sqlite_master AS own, "
    "pragma_table_info(own.name) AS it WHERE own.type = 'table' AND own.rootpage > 0 "
    # SQLite reserves this prefix.
    "AND substr(own.name, 1, 7) <> 'sqlite_'",
    "postgresql": "SELECT CASE WHEN pg_table_is_visible(own.oid) THEN '' ELSE nspname::text END "
    "AS s, relname::text AS t, attname::text AS c FROM pg_class own JOIN pg_namespace space ON "
    "space.oid = relnamespace JOIN pg_attribute ON attrelid = own.oid WHERE attnum > 0 AND NOT "
    "attisdropped AND relkind IN ('r', 'p', 'm') AND relispopulated AND NOT relispartition AND "
    "nspname !~ '^(pg_|information_schema$)' AND has_schema_privilege(space.oid, 'USAGE')",
    "mysql": "SELECT '' AS s, table_name AS t, column_name AS c FROM information_schema.columns "
    "JOIN information_schema.tables USING (table_schema, table_name) "
    "WHERE table_schema = database() AND table_type <> 'VIEW'",
}
_HIDES_ROWS = "SELECT 1 WHERE row_security_active(to_regclass(?))"
_IDENTITY = {
    "sqlite": "SELECT file FROM pragma_database_list WHERE name = 'main'",
    "postgresql": "SELECT concat(pg_postmaster_start_time(), current_database(), current_schema)",
    "mysql": "SELECT concat(@@hostname, @@port, database()) AS name",
}


class TableSearch:
    """The matches in tables, during one erasure."""

    def __init__(self, scope: Scope, ids: IdMentions) -> None:
        """Start without matches."""
        person, first = scope.person, scope.table
        self._person, self._first, self._column, self._ids = person, first, scope.column, ids
        self._keys = scope.stores
        self._forms = {form for it in person.spellings for form in (it, json.dumps(it)[1:-1])}
        self._bytes = [it.encode() for it in self._forms]
        self._bytes += [UUID(person.text).bytes] if len(person.spellings) > 1 else []
        self._log = first._table.companion("changes")
        self.found: set[Location] = set()
        self.has_ids = False
        """Whether a table refers to one of the person's rows."""

    async def in_log(self) -> dict[str, int]:
        """Return the facts without a subject whose logged states mention the person."""
        table, found = self._first._table, dict[str, int]()

        def judge(row: _Row) -> bool:
            for it in filter(None, map(json.loads, (row["old_fact"], row["new_fact"]))):
                if it["subject"] is None and (mention := self._in(it, ("text", "metadata"))):
                    found[row["id"]] = max(mention, found.get(row["id"], 0))
            return False

        if await table.has_column(self._log, "old_fact"):
            await self._scan(table, (self._log,), ["id", "old_fact", "new_fact"], judge)
        return found

    async def run(self, name: str, store: SqlStore, ids: Collection[str]) -> None:
        """Search a store for the subject, and for references to the rows with these ids."""
        sql, tables = Table(store, "table.id"), dict[tuple[str, ...], list[str]]()
        try:
            # Two stores may be the same database.
            first = self._first._table.store
            is_first = store is first or await _identity(store) == await _identity(first)
            for row in await sql.fetch(_COLUMNS[store._dialects[0]]):
                tables.setdefault((*filter(None, [row["s"]]), row["t"]), []).append(row["c"])
            tables = to_search(tables, await self._cleaned_tables(), is_first=is_first)
        except UnanimityError:
            self.found.add(Location("unread", name, "tables"))
            return
        for number, (table, columns) in enumerate(sorted(tables.items()), 1):
            location = Location("match", name, ".".join(table), table)
            if self._person.is_checked("store", name, location.name):
                continue
            if (report := progress.get()) is not None:
                shown = self._person.location("store", name, location.name)
                report(f"searching {shown} ({number} of {len(tables)})")
            try:
                if await self._has_match(sql, location, columns, ids, is_first):
                    self.found.add(location)
                elif sql.is_postgres and await sql.fetch(_HIDES_ROWS, _quoted(sql, table)):
                    self.found.add(location._replace(kind="unread"))
            except (UnanimityError, sqlite3.Error):
                self.found.add(location._replace(kind="unread"))

    async def _cleaned_tables(self) -> set[str]:
        """Return the tables from which the erasure deletes the person's ids."""
        keys = [it for it in self._keys if isinstance(it, TableKeys)]
        if keys:
            keys += await EmbeddingTables(self._first._table).keys(self._first.name)
        return {it._table.bare_name for it in keys}

    async def _has_match(
        self,
        sql: Table,
        location: Location,
        columns: list[str],
        ids: Collection[str],
        is_first: bool,
    ) -> bool:
        first, name = self._first._table, location.table[-1]
        scan = partial(self._scan, sql, location.table, columns)
        if is_first and location.table == (self._log,) and "old_fact" in columns:
            return bool(await self._list_rows(await self.in_log()))
        is_history = name == f"{first.bare_name}_history" and await first.has_column(
            self._log, "id"
        )
        if is_first and (is_history or await self._first.is_own(location.table)):
            key, found = "id" if is_history else first.bare_id.lower(), dict[str, int]()

            def collect(row: _Row) -> bool:
                if row.get(key, "") is None:
                    return bool(self._in(row, row))
                if mention := self._in(row, row.keys() - {key, self._column.lower()}):
                    found[str(row[key])] = mention
                return len(found) > _ROWS_PER_PAGE

            is_cut_off = await scan(collect)
            await self._list_rows(found)
            # The text in a row of someone else is theirs, but a value may refer to the person.
            exact = [id for id, it in found.items() if it == CERTAIN and not is_history]
            return is_cut_off or any(self._row(id) not in self.found for id in exact)
        references = await self._ids.references() if is_first and ids else ()
        for column in columns:
            if column.lower() in self._ids.fields or (name.lower(), column.lower()) in references:
                source, value = _quoted(sql, location.table), sql.quoted(column)
                select = f"SELECT 1 FROM {source} WHERE {as_text(sql, value)} IN (...) LIMIT 1"
                if await sql.fetch_among(select, sorted(ids)):
                    self.has_ids = True
                    return True
        return await scan(lambda row: bool(self._in(row, row)))

    def _row(self, id: str) -> Location:
        return Location("row", self._first.name, id)

    async def _list_rows(self, ids: Collection[str]) -> set[str]:
        """Report the rows that have no subject. Returns the ids that have no row."""
        if not ids:
            return set()
        self.found.update(map(self._row, await self._first.present([*ids], self._column)))
        return set(ids).difference(await self._first.present([*ids]))

    def _in(self, row: _Row, columns: Collection[str]) -> int:
        if not self._person.is_short_number:
            return self._person.mention_in([row[it] for it in columns])
        # Nearly every table has a small number somewhere.
        if self._person.mention_in({it: row[it] for it in columns}) > POSSIBLE:
            return CERTAIN
        return POSSIBLE * any(self._person.masked(it) != it for it in _unowned_namespace(row))

    async def _scan(
        self, sql: Table, table: tuple[str, ...], columns: list[str], stops: Callable[[_Row], bool]
    ) -> bool:
        """Pass the rows that may have the subject to `stops`, until it returns true."""
        source, names = _quoted(sql, table), [it.lower() for it in columns]
        quoted = [sql.quoted(it) for it in columns]
        if isinstance(sql.store, SqliteStore):
            encoding = await encoding_of(sql)
            forms = {*self._bytes, *(it.encode(encoding) for it in self._forms)}
            tests = (
                " OR ".join(f"instr(CAST({it} AS BLOB), x'{form.hex()}')" for form in forms)
                for it in quoted
            )
            select = f"SELECT {', '.join(quoted)} FROM {source} WHERE ({') OR ('.join(tests)})"
            return bool(await in_thread(_stream, sql.store._path, select, encoding, names, stops))
        texts, words = [as_text(sql, it) for it in quoted], "|".join(map(re.escape, self._forms))
        if len(self._person.spellings) == 1:
            words = rf"(^|[^A-Za-z0-9]|%..|\\.)({words})([^A-Za-z0-9]|$)"
        if not sql.is_postgres:
            # Show binary values as PostgreSQL does.
            shown = "CAST(IF(charset({0}) = 'binary' AND coercibility({0}) < 5, "
            shown += "concat(char(92), 'x', lower(hex({0}))), {0}) AS CHAR)"
            texts = list(map(shown.format, quoted))
        pattern = rf"{words}|^\\x(..)*({'|'.join(it.hex() for it in self._bytes)})"
        select = (
            f"SELECT {', '.join(f'{it} AS c{n}' for n, it in enumerate(texts))} FROM {source} "
            f"WHERE {' OR '.join(it + (' ~ ?' if sql.is_postgres else ' RLIKE ?') for it in texts)}"
            f" ORDER BY {', '.join(str(n + 1) for n in range(len(texts)))} LIMIT {_ROWS_PER_PAGE}"
        )
        for offset in count(0, _ROWS_PER_PAGE):
            rows = await sql.fetch(f"{select} OFFSET {offset}", *[pattern] * len(texts))
            if any(stops(dict(zip(names, map(_decoded, it.values()), strict=True))) for it in rows):
                return True
            if len(rows) < _ROWS_PER_PAGE:
                break
        return False


def _unowned_namespace(fact: _Row) -> list[str]:
    """Return the namespace of a LangGraph item without a subject. Empty for any other row."""
    metadata = fact.get("metadata") if fact.get("subject") is None else None
    # Other tables may have anything in a column of this name.
    with suppress(ValueError, TypeError, KeyError):
        fields: Any = json.loads(metadata) if isinstance(metadata, str) else metadata
        return list(map(str, fields[LANGGRAPH_ITEM]["namespace"]))
    return []


async def _identity(store: SqlStore | None) -> object:
    return store and [*await store.fetch(_IDENTITY[store._dialects[0]])]


def _quoted(sql: Table, table: tuple[str, ...]) -> str:
    return ".".join(map(sql.quoted, table))


def _decoded(text: str | None) -> str | bytes | None:
    return bytes.fromhex(text[2:]) if text and re.fullmatch(r"\\x([0-9a-f]{2})*", text) else text


def _stream(
    path: str, select: str, encoding: str, names: list[str], stops: Callable[[_Row], bool]
) -> bool:
    def read(value: object) -> object:
        # A blob has the application's bytes, or text that the database has cast in its encoding.
        if encoding != "UTF-8" and isinstance(value, bytes):
            return [value, value.decode(encoding, "replace")]
        return value

    with closing(sqlite3.connect(path, timeout=30)) as connection:
        return any(
            stops(dict(zip(names, map(read, it), strict=True))) for it in connection.execute(select)
        )
