"""The SQL for five views that have the exact columns and types of the original interface's tables.

Invariants: no stored value makes a query fail; the views cannot be written; they never hide the
journal's tables from a service; either all five are created or none is.
"""

from __future__ import annotations

from dataclasses import dataclass

from .output import UsageError

_NAME_BYTES_MAX = 63
# Queues, schedules and the markers of erased requests share the tables with coordinations.
_IS_COORDINATION = " AND ".join(
    f"NOT starts_with(coordination_id, '{prefix}')"
    for prefix in ("unanimity.queue/", "unanimity.schedule/", ".unanimity/erased/")
)


def _jsonb(column: str) -> str:
    """JSONB rejects NUL, so spell it out. Escaped backslashes are set aside first."""
    return (
        rf"replace(replace({column}::text, '\\', '\u005c'), '\u0000', '\\u0000')::jsonb AS {column}"
    )


def _varchar(column: str, size: int) -> str:
    """A cast alone would silently cut a longer value, and could make two ids equal."""
    digest = f"left(encode(sha256(convert_to({column}, 'UTF8')), 'hex'), 16)"
    return (
        f"(CASE WHEN length({column}) <= {size} THEN {column} "
        f"ELSE left({column}, {size - 19}) || '...' || {digest} END)::varchar({size}) AS {column}"
    )


def _integer(column: str) -> str:
    most = 2**31 - 1
    return f"(CASE WHEN {column} > {most} THEN {most} ELSE {column} END)::integer AS {column}"


@dataclass(frozen=True)
class _View:
    columns: str
    condition: str = "true"


VIEWS = {
    "coordination_transactions": _View(
        f"coordination_id, coordination_type, participating_stores, {_jsonb('operations')}, state, "
        f"{_integer('timeout_seconds')}, consistency_level, {_jsonb('metadata')}, created_at, "
        "updated_at, completed_at, error_message",
        _IS_COORDINATION,
    ),
    "coordination_operations": _View(
        f"{_varchar('operation_id', 128)}, coordination_id, {_varchar('store_name', 100)}, "
        f"{_varchar('operation_type', 50)}, {_jsonb('operation_data')}, sequence_number, state, "
        f"{_integer('retry_count')}, {_integer('max_retries')}, error_message, created_at, "
        "executed_at, completed_at",
        _IS_COORDINATION,
    ),
    "distributed_locks": _View(
        f"{_varchar('lock_id', 128)}, resource_id, lock_type, holder_id, coordination_id, "
        "acquired_at, expires_at, renewed_at, metadata"
    ),
    "lock_wait_queue": _View(
        "wait_id, resource_id, lock_type, requester_id, coordination_id, requested_at, timeout_at, "
        "(row_number() OVER (PARTITION BY resource_id ORDER BY position_in_queue))::integer "
        "AS position_in_queue, metadata",
        "deadlock IS NULL",
    ),
    "consensus_log": _View(
        "log_index, term_number, coordination_id, decision_type, decision_data, evidence, "
        "proposed_by, proposed_at, committed_at, applied_at"
    ),
}

_SCRIPT = """\
-- the views of the original interface
BEGIN;
SET LOCAL standard_conforming_strings = on;
SET LOCAL unanimity.views = {schema};
DO $unanimity$
DECLARE
    target text := current_setting('unanimity.views');
    journal regclass := 'coordination_transactions'::text::regclass;
    mark text := 'unanimity: a view of the journal in '
        || (SELECT relnamespace::regnamespace FROM pg_class WHERE oid = journal);
    wanted record;
    path text;
BEGIN
    IF NOT EXISTS (SELECT FROM pg_namespace WHERE nspname = target) THEN
        EXECUTE format('CREATE SCHEMA %I', target);
    END IF;
    FOR wanted IN SELECT * FROM (VALUES
{views}
    ) AS views (name, query) LOOP
        path := format('%I.%I', target, wanted.name);
        IF to_regclass(path) IS NULL THEN
            EXECUTE format('CREATE VIEW %s AS %s', path, wanted.query);
            EXECUTE format('COMMENT ON VIEW %s IS %L', path, mark);
        ELSIF obj_description(to_regclass(path), 'pg_class') IS DISTINCT FROM mark THEN
            RAISE EXCEPTION '% already exists; choose another schema', path;
        END IF;
    END LOOP;
    -- By default, a search_path starts with the schema that is named after the role.
    IF to_regclass('coordination_transactions') <> journal OR EXISTS (
        SELECT FROM pg_roles WHERE rolname = target AND has_table_privilege(oid, journal, 'INSERT')
    ) THEN
        RAISE EXCEPTION 'services would find the views in % instead of their tables; choose a '
            'schema that is neither in their search_path nor named after their role', target;
    END IF;
END $unanimity$;
COMMIT;
"""


def views_sql(schema: str) -> str:
    """Return a transaction that creates the schema and the views, unless they exist."""
    if not (schema.isprintable() and 0 < len(schema.encode()) <= _NAME_BYTES_MAX):
        raise UsageError(
            f"--original-views must be a schema name of 1 to {_NAME_BYTES_MAX} bytes, "
            f"got {schema!r}"
        )
    # PostgreSQL passes writes through a view that selects from a single table.
    views = (
        f"        ('{name}', $query$SELECT {view.columns} FROM {name}, (SELECT) AS read_only "
        f"WHERE {view.condition}$query$)"
        for name, view in VIEWS.items()
    )
    literal = schema.replace("\\", "\\\\").replace("'", "''")
    return _SCRIPT.format(schema=f"E'{literal}'", views=",\n".join(views))
