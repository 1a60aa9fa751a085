"""Writes requests to a database's outbox table in the user's transaction, and reads the table.

The engine polls the table and delivers the requests. Invariants: a row holds the request in the
same JSON encoding as the journal; a request that every service would reject is rejected here,
because after the user's commit only an operator could fix it.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any, Protocol

from ..._base.formatting import normalized_level
from ..._engine import REFERENCES_KEY, values_to_json
from ..._exceptions import ConfigError
from ..._runtime.trace_context import traced_metadata
from ..._types import CoordinationRequest, CoordinationType
from ..drivers.connections import (
    OpenConnection,
    connection_of,
    error_number_of,
    sqlstate_of,
)
from .outbox_check import check_for_outbox, stores_here
from .statements import compiled_request

_TABLE = "unanimity_outbox"
_COLUMNS = (
    "INSERT INTO unanimity_outbox (id, coordination_type, participating_stores, operations, "
    "timeout_seconds, consistency_level, metadata) VALUES "
)
_INSERT = _COLUMNS + "(?, ?, ?, ?, ?, ?, ?)"
_POSTGRES_INSERT = _COLUMNS + (
    "(CAST(? AS text), CAST(? AS text), "
    "CAST(CAST(? AS text) AS jsonb), CAST(CAST(? AS text) AS jsonb), CAST(? AS float8), "
    "CAST(? AS text), CAST(CAST(? AS text) AS jsonb)) "
    # Otherwise the request could run before its commit is on disk.
    "RETURNING CASE WHEN current_setting('synchronous_commit') = 'off' "
    "THEN set_config('synchronous_commit', 'on', true) END"
)
# The store class that serves a database's outbox, by SQLAlchemy dialect name.
_STORES = {
    "postgresql": "PostgresStore",
    "sqlite": "SqliteStore",
    "mysql": "MySqlStore",
    "mariadb": "MySqlStore",
}
_TABLE_EXISTS = {
    "postgresql": "SELECT to_regclass('unanimity_outbox') IS NOT NULL AS found",
    "sqlite": "SELECT count(*) AS found FROM sqlite_schema WHERE name = 'unanimity_outbox'",
    "mysql": (
        "SELECT count(*) AS found FROM information_schema.TABLES "
        "WHERE TABLE_SCHEMA = DATABASE() AND TABLE_NAME = 'unanimity_outbox'"
    ),
}
_SELECT_TABLE = (
    "SELECT 1 FROM pg_tables WHERE tablename = 'unanimity_outbox' AND schemaname = CAST(? AS text)"
)
# The error codes for a missing table in PostgreSQL and in MySQL.
_UNDEFINED_TABLE = "42P01"
_NO_SUCH_TABLE = 1146


class SqlStore(Protocol):
    """A store whose database can have an outbox."""

    _dialects: tuple[str, ...]

    async def fetch(self, statement: str, parameters: Any = ..., /) -> list[dict[str, Any]]:
        """Run a query."""


async def write_intent(
    connection: Any,
    request: CoordinationRequest,
    dialects: tuple[str, ...] = tuple(_STORES),
    schemas: Sequence[str] = (),
) -> None:
    """Write one request in the connection's open transaction.

    `dialects` lists the allowed databases, by SQLAlchemy dialect name. The outbox is in the first
    of the `schemas` that has one. Without any, the connection's search path decides.
    """
    if not isinstance(request, CoordinationRequest):
        raise TypeError(f"request must be a CoordinationRequest, got {type(request).__name__}")
    request = compiled_request(request, stores_here())
    notes = {REFERENCES_KEY: True} if check_for_outbox(request) else {}
    driver = connection_of(connection, "outbox")
    if driver.dialect not in dialects:
        raise TypeError(
            f"the outbox is in a {' or '.join(dialects)} database, but this connection is to a "
            f"{driver.dialect} database"
        )
    await driver.check_in_transaction()
    # SQLite's write lock already orders the requests like the commits.
    if driver.dialect != "sqlite":
        await driver.lock_changed_rows()
    is_postgres = driver.dialect == "postgresql"
    values = (
        request.coordination_id,
        CoordinationType(request.coordination_type).value,
        values_to_json(list(request.participating_stores), "participating_stores"),
        values_to_json(list(request.operations), "operations", for_jsonb=is_postgres),
        float(request.timeout_seconds),
        normalized_level(request.consistency_level),
        values_to_json(
            traced_metadata(dict(request.metadata or {}) | notes), "metadata", for_jsonb=is_postgres
        ),
    )
    insert = _POSTGRES_INSERT if is_postgres else _INSERT
    if schemas:
        insert = insert.replace(_TABLE, await _table_in(driver, schemas), 1)
    try:
        await driver.row(insert, *values)
    except Exception as error:
        if not _lacks_table(driver, error):
            raise
        where = f" in the schema {', '.join(schemas)} of the store's address" if schemas else ""
        raise ConfigError(
            f"this database has no table unanimity_outbox{where}; start a service whose "
            f"{_STORES[driver.dialect]} has serves_outbox=True, which creates the table and "
            "processes the outbox"
        ) from error


async def _table_in(driver: OpenConnection, schemas: Sequence[str]) -> str:
    """Return the qualified name of the outbox. The last schema needs no query."""
    for schema in schemas[:-1]:
        if await driver.row(_SELECT_TABLE, schema) is not None:
            return _qualified(schema)
    return _qualified(schemas[-1])


def _qualified(schema: str) -> str:
    # The escapes keep a driver from taking a character of the name for a placeholder.
    name = re.sub(r"[^\w ]", lambda it: f"\\+{ord(it[0]):06x}", schema)
    return f'{"" if name == schema else "U&"}"{name}".{_TABLE}'


def _lacks_table(driver: OpenConnection, error: Exception) -> bool:
    if driver.dialect == "postgresql":
        return sqlstate_of(error) == _UNDEFINED_TABLE
    if driver.dialect == "sqlite":
        return "no such table: unanimity_outbox" in str(error)
    return error_number_of(error) == _NO_SUCH_TABLE


def _with_placeholders(store: SqlStore, statement: str) -> str:
    return statement.replace("?", "$1") if "postgresql" in store._dialects else statement


async def has_outbox(store: SqlStore) -> bool:
    """Return whether the database of a store has the outbox table."""
    (row,) = await store.fetch(_TABLE_EXISTS[store._dialects[0]])
    return bool(row["found"])


async def refusal_of(store: SqlStore, coordination_id: str) -> tuple[bool, str | None]:
    """Return whether a store's outbox contains this id, and the reason if it was rejected."""
    statement = _with_placeholders(store, "SELECT refused FROM unanimity_outbox WHERE id = ?")
    for row in await store.fetch(statement, [coordination_id]):
        reason = row["refused"]
        return True, None if reason is None or reason.startswith("waits: ") else reason
    return False, None


async def read_intents(store: SqlStore) -> list[dict[str, Any]]:
    """Return the position, id, rejection and JSON of each row in a store's outbox, if any."""
    if not await has_outbox(store):
        return []
    text = "::text" if "postgresql" in store._dialects else ""
    return await store.fetch(
        f"SELECT position, id, refused, operations{text} AS operations, "
        f"metadata{text} AS metadata FROM unanimity_outbox"
    )


def delete_intent(store: SqlStore, position: int) -> dict[str, Any]:
    """Return the fields of an operation that deletes a row."""
    statement = _with_placeholders(store, "DELETE FROM unanimity_outbox WHERE position = ?")
    return {"statement": statement, "parameters": [position]}
