"""Finds the SQLAlchemy statements in operations, and converts the rows that they return.

Invariants: SQLAlchemy is imported only if the application has imported it. A request is copied
before it is changed.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from ..._base.log import logger
from ..._exceptions import InvalidRequest
from ..._runtime.blocking import async_of
from ..._types import CoordinationRequest, CoordinationResult
from ..._values.compiled_sql import CompiledSql
from ..operations import AddOperation, SqlOperations


def sql_operations(add: AddOperation, dialect: str) -> SqlOperations:
    """Return the operations of a SQL store, which compile a statement when it is added."""
    return SqlOperations(lambda type, fields: add(type, with_sql_text(fields, dialect)))


def with_sql_text(fields: Any, dialect: str | None) -> Any:
    """Return an operation's fields with its statement, and its compensation's, as SQL text."""
    if not _has_statement(fields):
        return fields
    if dialect is None:
        raise InvalidRequest(
            "a SQLAlchemy statement can be compiled only for a SQL store that this process has; "
            "for any other store, pass the SQL as text"
        )
    from .alchemy import compiled_fields

    if is_statement(fields.get("statement")):
        fields = {**fields, **compiled_fields(fields, dialect)}
    if "compensation" in fields:
        fields = {**fields, "compensation": with_sql_text(fields["compensation"], dialect)}
    return fields


def dialect_of(store: object) -> str | None:
    """Return SQLAlchemy's name for the database of a SQL store, or None for another store."""
    dialects = getattr(async_of(store), "_dialects", None)
    return dialects[0] if isinstance(dialects, tuple) else None


def compiled_request(
    request: CoordinationRequest, stores: Mapping[str, Any]
) -> CoordinationRequest:
    """Return a request whose statements for these stores are text. Raises InvalidRequest."""
    operations: object = request.operations
    if (
        "sqlalchemy" not in sys.modules
        or not isinstance(operations, (list, tuple))
        or not any(map(_has_statement, operations))
    ):
        return request

    def compiled(operation: Any) -> Any:
        store = operation.get("store") if isinstance(operation, dict) else None
        dialect = dialect_of(stores.get(store)) if isinstance(store, str) else None
        return with_sql_text(operation, dialect)

    return replace(request, operations=[*map(compiled, operations)])


def convert_rows(request: CoordinationRequest, result: CoordinationResult) -> None:
    """Give the values that a request's statements have returned their columns' Python types."""
    for index, operation in enumerate(request.operations):
        statement = operation.get("statement") if isinstance(operation, dict) else None
        if type(statement) is not CompiledSql:
            continue
        id = operation.get("operation_id") or f"{request.coordination_id}:{index}"
        found = result.results.get(id)
        for row in found.get("rows", ()) if isinstance(found, dict) else ():
            for column in statement.converters.keys() & row.keys():
                try:
                    row[column] = statement.converters[column](row[column])
                except Exception as error:
                    # An exception would be taken for a failure of the request, which has committed.
                    logger("unanimity").error(
                        "the column '%s' of operation '%s' keeps its stored value, because its "
                        "type raised %s",
                        column,
                        id,
                        type(error).__name__,
                    )


def _has_statement(fields: object) -> bool:
    return isinstance(fields, dict) and (
        is_statement(fields.get("statement")) or _has_statement(fields.get("compensation"))
    )


def is_statement(value: object) -> bool:
    """Whether a value is a statement of SQLAlchemy."""
    if value is None or isinstance(value, str):
        return False
    sql = sys.modules.get("sqlalchemy.sql")
    return sql is not None and isinstance(value, sql.ClauseElement)
