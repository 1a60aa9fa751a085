"""Compiles a SQLAlchemy statement into the fields of an `execute` operation, without a connection.

Invariant: the operation changes the database as `Connection.execute` would, or the statement is
rejected. No event listener of the application's engines runs.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext, suppress
from datetime import datetime
from functools import cache, partial
from types import SimpleNamespace
from typing import Any, NoReturn

import sqlalchemy
from sqlalchemy import types
from sqlalchemy.engine.default import DefaultExecutionContext

from ..._engine import values_to_json
from ..._exceptions import InvalidRequest
from ..._values.compiled_sql import CompiledSql
from ..references import has_reference
from .values import typed_value

_Row = dict[str, Any]
_Convert = Callable[[Any], Any]

# The types whose values a store returns as text, with their names in `values`.
_TEXT_TYPES = {
    types.DateTime: "timestamp",
    types.Date: "date",
    types.Time: "time",
    types.Uuid: "uuid",
    types.Float: "float8",
    types.Numeric: "numeric",
}
_PLAIN_TYPES = (
    types.Boolean,
    types.Integer,
    types.JSON,
    types.LargeBinary,
    types.NullType,
    types.String,
    types.BINARY,
    types.VARBINARY,
    # Like a driver, a store returns the text of a type that it does not know.
    types.UserDefinedType,
)
# PostgreSQL's ids of the types, by which SQLAlchemy chooses a number's conversion.
_TYPE_IDS = {"float8": 701, "numeric": 1700}


def compiled_fields(fields: Mapping[str, Any], dialect_name: str) -> dict[str, Any]:
    """Return the fields that replace an operation's own. Raises InvalidRequest."""
    try:
        return _compile(fields["statement"], fields.get("parameters"), _dialect(dialect_name))
    except InvalidRequest:
        raise
    except Exception as error:
        # A column's type or default is the application's code, and may raise anything.
        raise InvalidRequest(
            f"SQLAlchemy cannot compile the statement for {dialect_name}: "
            f"{type(error).__name__}: {error}"
        ) from error


def _reject(problem: str) -> NoReturn:
    raise InvalidRequest(f"the SQLAlchemy statement {problem}")


@cache
def _dialect(name: str) -> Any:
    """Return a dialect with the settings that a connection to a default server would give it."""
    dialect: Any
    if name == "postgresql":
        from sqlalchemy.dialects.postgresql import Range, asyncpg

        def range_of(
            lower: Any, upper: Any, *, lower_inc: bool, upper_inc: bool, empty: bool
        ) -> Any:
            bounds: Any = "(["[lower_inc] + ")]"[upper_inc]
            return Range(lower, upper, bounds=bounds, empty=empty)

        # Like the store, this driver numbers its placeholders, and takes JSON as text.
        dialect = asyncpg.dialect(paramstyle="numeric_dollar")  # type: ignore[no-untyped-call]
        dialect.dbapi = SimpleNamespace(Binary=bytes, asyncpg=SimpleNamespace(Range=range_of))
        dialect._backslash_escapes = False
    elif name == "mysql":
        from sqlalchemy.dialects.mysql import pymysql

        dialect = pymysql.dialect(paramstyle="qmark")
        dialect.server_version_info, dialect._backslash_escapes = (8, 0, 29), True
        # SQLAlchemy 2.0 derives these from the version, in read-only properties.
        vars(dialect).update(_support_float_cast=True, _support_default_function=True)
    else:
        from sqlalchemy.dialects.sqlite import pysqlite

        dialect = pysqlite.dialect(paramstyle="qmark")
    dialect.use_insertmanyvalues = False
    return dialect


def _compile(statement: Any, parameters: object, dialect: Any) -> dict[str, Any]:
    if not isinstance(statement, sqlalchemy.sql.Executable):
        _reject(f"is a {type(statement).__name__}, which cannot be executed")
    is_many = not (parameters is None or isinstance(parameters, Mapping))
    rows = _rows(statement, parameters)
    compiled = _compiled(statement, rows, dialect)
    if isinstance(statement, sqlalchemy.schema.ExecutableDDLElement):
        return {"statement": str(compiled)}
    columns = _returned_columns(compiled)
    if len(rows) > 1 and columns:
        _reject("is a query or has RETURNING, with several rows of parameters; use its values()")
    if len(rows) > 1 and (compiled.post_compile_params or compiled.literal_execute_params):
        _reject("has in_() and several rows of parameters; add one statement for each row")
    values = [compiled.construct_params(row, escape_names=False) for row in rows]
    computed = _add_defaults(compiled, values)
    text, names, converters = compiled.string, compiled.positiontup, compiled._bind_processors
    if len(rows) == 1 and (compiled.post_compile_params or compiled.literal_execute_params):
        expanded = compiled._process_parameters_for_postcompile(values[0])
        text, names = expanded.statement, expanded.positiontup
        converters = {**converters, **expanded.processors}
    bound = [[_bound(row[it], converters.get(it), dialect) for it in names] for row in values]
    sql = CompiledSql(text)
    sql.converters = {}
    for name, kind in columns.items():
        # A query is mostly run for its locks, so its columns may have any type.
        with suppress(InvalidRequest) if statement.is_select else nullcontext():
            sql.converters[name] = _converter(name, kind, dialect)
    is_many = is_many and len(rows) != 1
    fields: dict[str, Any] = {"statement": sql, "parameters": bound if is_many else bound[0]}
    fields["many"] = is_many
    if computed:
        given = [
            [it for it, name in zip(row, names, strict=True) if name not in computed]
            for row in bound
        ]
        digest = hashlib.sha256(values_to_json(given, "parameters").encode()).hexdigest()
        # A repeat has other defaults, so the engine compares this instead of the parameters.
        fields["unanimity.rendered"] = {"parameters": digest}
    return fields


def _compiled(statement: Any, rows: Sequence[_Row], dialect: Any) -> Any:
    options: dict[str, Any] = {}
    if schemas := statement.get_execution_options().get("schema_translate_map"):
        options |= {"schema_translate_map": schemas, "render_schema_translate": True}
    if isinstance(statement, sqlalchemy.schema.ExecutableDDLElement):
        return statement.compile(dialect=dialect, **options)
    if isinstance(statement, sqlalchemy.Insert):
        # Otherwise SQLAlchemy would fetch a generated key with a separate query, or add RETURNING.
        statement = statement.inline()
        for column in statement.table.columns if dialect.name == "mysql" else ():
            if isinstance(column.default, sqlalchemy.Sequence) and not column.default.optional:
                _reject(f"inserts into '{column}', whose Sequence only some servers use; pass text")
    keys = sorted(rows[0]) if rows else None
    return statement.compile(dialect=dialect, column_keys=keys, **options)


def _rows(statement: Any, parameters: object) -> list[_Row]:
    """Return the parameters of each execution, under the keys of their columns."""
    if parameters is None:
        return [{}]
    rows = [parameters] if isinstance(parameters, Mapping) else parameters
    if not isinstance(rows, (list, tuple)) or not all(isinstance(it, Mapping) for it in rows):
        _reject("takes its parameters as a dict, or as a list of dicts")
    entity = statement.entity_description.get("entity") if statement.is_dml else None
    if entity is not None and statement.is_insert:
        mapper = sqlalchemy.inspect(entity)
        if mapper.polymorphic_on is not None or mapper.version_id_col is not None:
            _reject(
                "has parameters for a class with inheritance or a version; pass them to values(), "
                "together with the discriminator and the version, or enlist the session"
            )
        keeps_none = bool(statement.get_execution_options().get("render_nulls"))
        rows = _columns_of_attributes(mapper, rows, keeps_none)
    elif entity is not None and rows is parameters:
        _reject("would change objects by their primary keys; use the table, with bindparam()")
    if any(row.keys() != rows[0].keys() for row in rows):
        _reject("has rows that set different columns; add one statement for each kind of row")
    return [*map(dict, rows)]


def _columns_of_attributes(
    mapper: Any, rows: Sequence[Mapping[str, Any]], keeps_none: bool
) -> list[_Row]:
    """Convert rows as a session does, for which None stands for the column's default."""
    with_values = {name for row in rows for name, it in row.items() if it is not None}

    def is_set(name: str, value: object) -> bool:
        if name not in mapper.columns:
            _reject(f"has the parameter '{name}', which is no column of {mapper.class_.__name__}")
        column = mapper.columns[name]
        if value is not None or keeps_none or column.type.should_evaluate_none:
            return True
        # All rows need the same columns, and NULL is the default of a column that declares none.
        has_default = column.primary_key or column.default or column.server_default
        return name in with_values and not has_default

    return [
        {mapper.columns[name].key: it for name, it in row.items() if is_set(name, it)}
        for row in rows
    ]


class _DefaultsContext(DefaultExecutionContext):
    """What the function of a column's default receives."""

    def __init__(self, compiled: Any, values: list[_Row]) -> None:
        self.compiled, self.dialect, self.compiled_parameters = compiled, compiled.dialect, values  # type: ignore[assignment]
        self.isinsert, self.isupdate = compiled.isinsert, compiled.isupdate

    @property
    def root_connection(self) -> NoReturn:  # type: ignore[override]
        _reject("has a column whose default needs a connection; pass that column's value")


def _add_defaults(compiled: Any, values: list[_Row]) -> set[str]:
    """Add the defaults that Python computes, and return the names of those that can vary."""
    columns = [(it, it.default) for it in compiled.insert_prefetch]
    columns += [(it, it.onupdate) for it in compiled.update_prefetch]
    if not columns or not values:
        return set()
    if compiled.insert_prefetch and compiled.update_prefetch:
        _reject("both inserts and updates columns with defaults; pass those columns' values")
    _DefaultsContext(compiled, values)._process_execute_defaults()  # type: ignore[no-untyped-call]
    name_of = compiled._within_exec_param_key_getter
    return {name_of(it) for it, default in columns if default and not default.is_scalar}


def _bound(value: Any, convert: _Convert | None, dialect: Any) -> Any:
    if convert is not None:
        if has_reference(value):
            _reject(
                'passes {"$result": ...} to a type that converts its values before the result '
                "exists; wrap the reference in type_coerce(..., NullType())"
            )
        value = convert(value)
    if dialect.name == "mysql" and isinstance(value, datetime):
        # SQLAlchemy's drivers ignore the time zone, whereas the store would convert to UTC.
        return value.replace(tzinfo=None)
    return value


def _returned_columns(compiled: Any) -> dict[str, Any]:
    """Return the type of each column of a query or a RETURNING clause, by name."""
    columns = {it.keyname: it.type for it in compiled._result_columns}
    if len(columns) < len(compiled._result_columns) and not compiled.statement.is_select:
        _reject("returns two columns with one name; call label() on one of them")
    return columns


def _converter(name: str, declared: Any, dialect: Any) -> _Convert:
    """Return a function that converts a value as the driver would, and then as its type does."""
    own = declared.dialect_impl(dialect)
    text_type = None if dialect.name == "sqlite" else _text_type(name, own, dialect)
    steps: list[_Convert] = [] if text_type is None else [partial(typed_value, text_type)]
    type_id = _TYPE_IDS.get((text_type or "").lstrip("_"))
    steps += filter(None, [own.result_processor(dialect, type_id)])

    def convert(value: Any) -> Any:
        for step in steps:
            value = step(value)
        return value

    return convert


def _text_type(column: str, kind: Any, dialect: Any) -> str | None:
    """Return the name under which `values` converts a type, or None if it needs no conversion."""
    while isinstance(kind, types.TypeDecorator):
        kind = kind.impl_instance
    if isinstance(kind, types.ARRAY):
        return f"_{_text_type(column, kind.item_type.dialect_impl(dialect), dialect) or 'text'}"
    is_clock = dialect.name == "mysql" and isinstance(kind, types.Time)
    if is_clock or (dialect.name == "postgresql" and kind._type_affinity is types.Interval):
        return "interval"
    if isinstance(kind, types.Uuid) and not (kind.native_uuid and dialect.supports_native_uuid):
        return None
    name = next((name for base, name in _TEXT_TYPES.items() if isinstance(kind, base)), None)
    if name is None and not isinstance(kind, _PLAIN_TYPES):
        _reject(f"returns '{column}', whose type {kind!r} is not supported there; cast it to Text")
    return name
