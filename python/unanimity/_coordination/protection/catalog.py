"""Asks SQLite or PostgreSQL what a restore must know about a table, in one query."""

from __future__ import annotations

import json
import re
from dataclasses import dataclass

from ...stores import SqliteStore, SqlStore

_SQLITE = """
SELECT json_object(
  'name', '"' || replace(t.name, '"', '""') || '"',
  'database', '',
  'obstacle', CASE
    WHEN t.rootpage = 0 THEN 'is not an ordinary table'
    WHEN EXISTS (SELECT 1 FROM sqlite_master
      WHERE type = 'trigger' AND tbl_name = t.name COLLATE NOCASE) THEN 'has a trigger' END,
  'columns', json((SELECT json_group_object(name, type) FROM pragma_table_info(t.name))),
  'reuses_keys', EXISTS (SELECT 1 FROM pragma_table_info(t.name) WHERE pk)
    AND NOT EXISTS (SELECT 1 FROM pragma_index_list(t.name) WHERE origin = 'pk'),
  'definition', t.sql,
  'fixed', json_array(),
  'primary_key', json((SELECT json_group_array(name)
    FROM (SELECT name FROM pragma_table_info(t.name) WHERE pk ORDER BY pk))),
  'unique', json((SELECT json_group_array(
      json((SELECT json_group_array(name) FROM pragma_index_info(i.name))))
    FROM pragma_index_list(t.name) i WHERE i."unique" AND NOT i.partial)),
  'references', json((SELECT json_group_array(json(one)) FROM (
    SELECT json_object(
      'table', '"' || replace(c.name, '"', '""') || '"',
      'columns', json_group_array(f."from"),
      'targets', json_group_array(
        coalesce(f."to", (SELECT name FROM pragma_table_info(t.name) WHERE pk = f.seq + 1))),
      'cascades', f.on_delete NOT IN ('NO ACTION', 'RESTRICT')
        OR f.on_update NOT IN ('NO ACTION', 'RESTRICT')) AS one
    FROM sqlite_master c, pragma_foreign_key_list(c.name) f
    WHERE c.type = 'table' AND f."table" = t.name COLLATE NOCASE GROUP BY c.name, f.id)))
) AS facts
FROM sqlite_master t WHERE t.type IN ('table', 'view') AND t.name = ? COLLATE NOCASE
"""
# SQLite's comments, strings, quoted names and words. No pragma reports AUTOINCREMENT, but the word
# is reserved, so as a token it has no other meaning.
_TOKENS = re.compile(r"""--[^\n]*|/\*.*?\*/|'[^']*'|"[^"]*"|`[^`]*`|\[[^]]*]|[\w$]+""", re.DOTALL)
_NAMES = """ARRAY(SELECT attname FROM unnest({1}) WITH ORDINALITY AS k(number, place)
  LEFT JOIN pg_attribute ON attrelid = {0} AND attnum = number ORDER BY place)"""
_INDEXED = _NAMES.format("t.oid", "(indkey::int2[])[0:indnkeyatts - 1]")
_POSTGRES = f"""
SELECT json_build_object(
  'name', t.oid::regclass::text,
  'database', current_database() || '.' || relnamespace::regnamespace::text,
  'obstacle', CASE
    WHEN relkind <> 'r' OR relhassubclass OR relispartition THEN 'is not an ordinary table'
    WHEN relhasrules THEN 'has a rule'
    WHEN row_security_active(t.oid) THEN 'has row-level security'
    WHEN EXISTS (SELECT 1 FROM pg_trigger WHERE tgrelid = t.oid AND NOT tgisinternal)
      THEN 'has a trigger'
    WHEN NOT (has_table_privilege(t.oid, 'INSERT') AND has_table_privilege(t.oid, 'UPDATE')
      AND has_table_privilege(t.oid, 'DELETE')) THEN 'cannot be changed by this role' END,
  'columns', (SELECT json_object_agg(attname, format_type(atttypid, atttypmod) ORDER BY attnum)
    FROM pg_attribute
    WHERE attrelid = t.oid AND attnum > 0 AND NOT attisdropped AND attgenerated = ''),
  'fixed', ARRAY(SELECT attname FROM pg_attribute WHERE attrelid = t.oid AND attidentity = 'a'),
  'primary_key', (SELECT {_INDEXED} FROM pg_index
    WHERE indrelid = t.oid AND indisprimary AND indimmediate),
  'unique', ARRAY(SELECT to_json({_INDEXED}) FROM pg_index
    WHERE indrelid = t.oid AND indisunique AND indimmediate AND indisvalid AND indpred IS NULL),
  'references', ARRAY(SELECT json_build_object(
      'table', conrelid::regclass::text,
      'columns', {_NAMES.format("conrelid", "conkey")},
      'targets', {_NAMES.format("confrelid", "confkey")},
      'cascades', confdeltype NOT IN ('a', 'r') OR confupdtype NOT IN ('a', 'r'))
    FROM pg_constraint WHERE confrelid = t.oid)
)::text AS facts
FROM pg_class t WHERE t.oid = coalesce(to_regclass(quote_ident($1::text)), to_regclass($1::text))
"""


@dataclass(frozen=True)
class Reference:
    """A foreign key from the `columns` of `table` to the `targets` in the described table."""

    table: str
    columns: list[str]
    targets: list[str]
    cascades: bool


@dataclass(frozen=True)
class TableFacts:
    """A table. The names of tables are quoted, and those of columns are not."""

    name: str
    database: str
    obstacle: str | None
    columns: dict[str, str]
    """The types of the columns that are not generated."""
    fixed: list[str]
    """The columns that can be inserted, but not updated."""
    primary_key: list[str] | None
    unique: list[list[str]]
    references: list[Reference]
    reuses_keys: bool = False
    """Whether the database gives the primary key of a deleted row to a new one."""


async def describe(store: SqlStore, table: str) -> TableFacts | None:
    """Describe a table, or return None if it does not exist."""
    rows = await store.fetch(_SQLITE if isinstance(store, SqliteStore) else _POSTGRES, [table])
    if not rows:
        return None
    facts = json.loads(rows[0]["facts"])
    if "AUTOINCREMENT" in _TOKENS.findall(facts.pop("definition", "").upper()):
        facts["reuses_keys"] = False
    return TableFacts(**facts | {"references": [Reference(**it) for it in facts["references"]]})
