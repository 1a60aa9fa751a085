"""The tables and triggers of the keyword index, in SQLite and in PostgreSQL.

The table `words` has one entry for each row. Its column `words` is the length of the text, or NULL
while the entry is *pending*, that is, not yet in the table `terms`. Invariants: whichever program
changes a text, triggers delete its terms and replace its entry; an entry's number is never reused,
so terms are stored only for the text from which they were computed.
"""

from __future__ import annotations

import json
from abc import ABC, abstractmethod
from collections.abc import Mapping

from ..._tables import Operation, Table

Entries = list[tuple[int, int, Mapping[int, int]]]
"""The number of each entry, the length of its text, and the count of each term."""


class WordTables(ABC):
    """The parts of the index that differ between the databases."""

    def __init__(self, table: Table, text: str, schema: str = "") -> None:
        """`text` is the quoted name of the column to index."""
        self.table, self.text = table, text
        self._name = table.companion("words")
        self.words = schema + table.quoted(self._name)
        self.terms = schema + table.quoted(table.companion("terms"))
        # Earlier releases used the database's own text search, under this name.
        self._old = f"{table.bare_name}_words"

    @abstractmethod
    def pairs(self, count: int) -> str:
        """Return a table of `key` and `value`, from a JSON parameter with this many members."""

    @abstractmethod
    def weighted_terms(self, count: int) -> str:
        """Return the table `wanted` of `pairs`, joined with the rows of `terms` for its keys."""

    @abstractmethod
    async def exist(self) -> bool:
        """Whether the triggers exist. A migration that rebuilds the table drops them."""

    @abstractmethod
    async def create(self) -> list[Operation]:
        """Return the operations that replace any earlier index. They fail if this one exists."""

    @abstractmethod
    def add(self, entries: Entries) -> list[Operation]:
        """Return the operations that store the terms of those entries that are still pending."""

    def _add_entry(self, row: str) -> str:
        id = f"{row}.{self.table.id}"
        return f"INSERT INTO {self.words} (id, row_id) SELECT CAST({id} AS TEXT), {id}"

    def _delete_entry(self, row: str) -> str:
        collation = ' COLLATE "C"' if self.table.is_postgres else ""
        return f"DELETE FROM {self.words} WHERE id = CAST({row}.{self.table.id} AS TEXT){collation}"

    def _create_terms(self) -> str:
        return (
            f"CREATE TABLE {self.terms} (term BIGINT, number BIGINT, count INTEGER NOT NULL, "
            f"words INTEGER NOT NULL, PRIMARY KEY (term, number)){self.table.without_rowid}"
        )

    def _indexes(self) -> dict[str, str]:
        return {
            "id": f"{self.words} (id)",
            "pending": f"{self.words} (number) WHERE words IS NULL",
            "terms": f"{self.terms} (number)",
        }


class SqliteWordTables(WordTables):
    """The index in SQLite."""

    def pairs(self, count: int) -> str:
        """Use `json_each`."""
        return "json_each(?)"

    def weighted_terms(self, count: int) -> str:
        """CROSS JOIN fixes the order of the tables."""
        join = f"CROSS JOIN {self.terms} AS terms ON term = CAST(wanted.key AS BIGINT)"
        return f"{self.pairs(count)} AS wanted {join}"

    async def exist(self) -> bool:
        """Look for one of the triggers."""
        return await self._has(f"{self._name}_added")

    async def _has(self, name: str) -> bool:
        return bool(await self.table.fetch("SELECT 1 FROM sqlite_master WHERE name = ?", name))

    async def create(self) -> list[Operation]:
        """Create the tables and the triggers, and drop the FTS5 table."""
        table, id, quoted = self.table, self.table.id, self.table.quoted

        def delete(row: str) -> str:
            numbers = f"SELECT number FROM {self.words} WHERE id = CAST({row}.{id} AS TEXT)"
            return (
                f"DELETE FROM {self.terms} WHERE number IN ({numbers}); {self._delete_entry(row)};"
            )

        # "INSERT OR REPLACE" deletes a row without firing a trigger.
        add = f"{delete('NEW')} {self._add_entry('NEW')};"
        has_changed = " OR ".join(f"OLD.{it} IS NOT NEW.{it}" for it in (id, self.text))
        triggers = {
            "added": f"INSERT ON {table.name} BEGIN {add} END",
            "changed": f"UPDATE ON {table.name} WHEN {has_changed} BEGIN {delete('OLD')} {add} END",
            "deleted": f"DELETE ON {table.name} BEGIN {delete('OLD')} END",
        }
        statements = [
            f"DROP TABLE IF EXISTS {self.words}",
            f"DROP TABLE IF EXISTS {self.terms}",
            f"CREATE TABLE {self.words} "
            "(number INTEGER PRIMARY KEY AUTOINCREMENT, id TEXT, row_id, words INTEGER)",
            self._create_terms(),
            f"{self._add_entry(table.name)} FROM {table.name}",
        ]
        for name, definition in self._indexes().items():
            statements.append(f"CREATE INDEX {quoted(f'{self._name}_{name}')} ON {definition}")
        for name, definition in triggers.items():
            statements.append(f"CREATE TRIGGER {quoted(f'{self._name}_{name}')} AFTER {definition}")
        if await self._has(f"{self._old}_ids") and await self._has(f"{self._old}_docsize"):
            statements += [
                *(f"DROP TRIGGER IF EXISTS {quoted(f'{self._old}_{it}')}" for it in triggers),
                *(f"DROP TABLE {quoted(it)}" for it in (self._old, f"{self._old}_ids")),
            ]
        return [{"type": "execute", "statement": one} for one in statements]

    def add(self, entries: Entries) -> list[Operation]:
        """Insert the terms, and then mark the entries."""
        insert = (
            f"INSERT INTO {self.terms} (term, number, count, words) WITH given AS MATERIALIZED "
            "(SELECT value ->> 0 AS number, value ->> 1 AS words, value -> 2 AS counts "
            "FROM json_each(?)) SELECT CAST(term.key AS BIGINT), given.number, term.value, "
            f"given.words FROM given CROSS JOIN {self.words} AS entry "
            "ON entry.number = given.number AND entry.words IS NULL "
            "CROSS JOIN json_each(counts) AS term"
        )
        update = (
            f"UPDATE {self.words} SET words = given.value ->> 1 FROM json_each(?) AS given "
            "WHERE number = given.value ->> 0"
        )
        lengths = [entry[:2] for entry in entries]
        return [
            self.table.execute(insert, _compact(entries)),
            self.table.execute(update, _compact(lengths)),
        ]


class PostgresWordTables(WordTables):
    """The index in PostgreSQL, in the schema of the rows."""

    _OLD_INDEX = (
        "SELECT indexrelid::regclass::text AS name FROM pg_index "
        "JOIN pg_class ON pg_class.oid = indexrelid WHERE indrelid = to_regclass(?) "
        "AND relname = ?::text::name "
        "AND pg_get_indexdef(indexrelid) LIKE '%to_tsvector(''simple''%'"
    )

    def __init__(self, table: Table, text: str) -> None:
        """`text` is the quoted name of the column to index."""
        schema = table.name.removesuffix(table.quoted(table.bare_name))
        super().__init__(table, text, schema)

    def pairs(self, count: int) -> str:
        """Without the limit, the planner expects 100 rows, and compiles the query with JIT."""
        return f"(SELECT * FROM json_each_text(?::text::json) LIMIT {count})"

    def weighted_terms(self, count: int) -> str:
        """OFFSET forces an index scan for each term."""
        return (
            f"{self.pairs(count)} AS wanted CROSS JOIN LATERAL (SELECT * FROM {self.terms} "
            "WHERE term = CAST(wanted.key AS BIGINT) OFFSET 0) AS terms"
        )

    async def exist(self) -> bool:
        """Look for one of the triggers."""
        select = "SELECT 1 FROM pg_trigger WHERE tgrelid = to_regclass(?) AND tgname::text = ?"
        return bool(await self.table.fetch(select, self.table.name, "unanimity_words"))

    async def create(self) -> list[Operation]:
        """Create the tables and the triggers, and drop the GIN index."""
        table, id, words, terms = self.table, self.table.id, self.words, self.terms
        is_same = " AND ".join(
            f"OLD.{it}::text IS NOT DISTINCT FROM NEW.{it}::text" for it in (id, self.text)
        )
        # The entry goes first. That waits for a concurrent `add`, whose terms are then visible.
        body = (
            "DECLARE gone BIGINT; BEGIN "
            f"IF TG_OP = 'TRUNCATE' THEN TRUNCATE {words}, {terms}; RETURN NULL; END IF; "
            f"IF TG_OP = 'UPDATE' AND {is_same} THEN RETURN NULL; END IF; "
            f"IF TG_OP <> 'INSERT' THEN FOR gone IN {self._delete_entry('OLD')} RETURNING number "
            f"LOOP DELETE FROM {terms} WHERE number = gone; END LOOP; END IF; "
            f"IF TG_OP <> 'DELETE' THEN {self._add_entry('NEW')}; END IF; RETURN NULL; END"
        )
        statements = [
            f"LOCK TABLE {table.name} IN SHARE ROW EXCLUSIVE MODE",
            # Other programs that write rows need no privileges on the index.
            f"CREATE OR REPLACE FUNCTION {words}() RETURNS trigger LANGUAGE plpgsql "
            f"SECURITY DEFINER SET search_path FROM CURRENT AS $$ {body} $$",
            f"CREATE TRIGGER unanimity_words AFTER INSERT OR UPDATE OR DELETE ON {table.name} "
            f"FOR EACH ROW EXECUTE FUNCTION {words}()",
            f"CREATE TRIGGER unanimity_words_truncated AFTER TRUNCATE ON {table.name} "
            f"EXECUTE FUNCTION {words}()",
            f"DROP TABLE IF EXISTS {words}, {terms}",
            # This copies the type and the collation of the ids, so that a join can use their index.
            f"CREATE TABLE {words} AS SELECT {id} AS row_id FROM {table.name} WITH NO DATA",
            f"ALTER TABLE {words} ADD number BIGINT GENERATED ALWAYS AS IDENTITY PRIMARY KEY, "
            f"ADD id {table.sorted_text}, ADD words INTEGER",
            self._create_terms(),
            f"{self._add_entry(table.name)} FROM {table.name}",
            *(f"CREATE INDEX ON {definition}" for definition in self._indexes().values()),
        ]
        old = await table.fetch(self._OLD_INDEX, table.name, self._old)
        statements += [f"DROP INDEX {row['name']}" for row in old]
        return [{"type": "execute", "statement": one} for one in statements]

    def add(self, entries: Entries) -> list[Operation]:
        """Skip the entries that another transaction is changing, so that this never waits."""
        statement = (
            "WITH given AS MATERIALIZED (SELECT (value ->> 0)::bigint AS number, "
            "(value ->> 1)::int AS words, value -> 2 AS counts "
            "FROM json_array_elements(?::text::json)), "
            f"free AS MATERIALIZED (SELECT number FROM {self.words} WHERE words IS NULL "
            "AND number = ANY (ARRAY(SELECT number FROM given)) FOR UPDATE SKIP LOCKED), "
            f"marked AS (UPDATE {self.words} AS entry SET words = given.words "
            "FROM given JOIN free USING (number) WHERE entry.number = given.number "
            f"RETURNING given.*) INSERT INTO {self.terms} (term, number, count, words) "
            "SELECT key::bigint, number, value::int, words FROM marked, json_each_text(counts)"
        )
        return [self.table.execute(statement, _compact(entries))]


def _compact(value: object) -> str:
    return json.dumps(value, separators=(",", ":"))
