"""The `doctor` checks for the prerequisites of an upgrade from an older version.

The journal is not opened, because the older version's processes may still be using it. Instead, a
database is queried directly, and only the header of a file is read. Invariant: nothing is changed.
"""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from .._base.formatting import command, count_of
from .._base.journal_address import is_postgres_journal
from .._exceptions import UnanimityError
from .databases import MARKER_TABLES, Database, databases_of
from .doctor_file import room_findings
from .findings import Finding, bad, note, ok, warning
from .journal import existing_journal
from .output import size
from .services import is_in_cluster

_UPGRADE_DOC = "docs/operate/upgrade.md"
_LONG_SECONDS = 5

_LOCK_TABLES = ("unanimity_schema", "lock_sessions", "distributed_locks", "lock_wait_queue")
_TABLES = {
    "journal": (
        *_LOCK_TABLES,
        "unanimity_journal_schema",
        "journal_meta",
        "journal_instances",
        "coordination_transactions",
        "coordination_records",
        "coordination_operations",
        "consensus_log",
        "coordination_events",
        "coordination_event_counter",
        "coordination_event_snapshots",
        "coordination_projections",
        "workflow_records",
        "workflow_runs",
        "workflow_labels",
    ),
    "locks": _LOCK_TABLES,
    "bus": (
        "unanimity_bus_schema",
        "bus_meta",
        "bus_sessions",
        "bus_events",
        "bus_groups",
        "bus_wishes",
        "bus_lines",
        "bus_parked",
    ),
    "store": (
        "unanimity_prepared",
        "unanimity_gids",
        "unanimity_fencing_tokens",
        "unanimity_barrier",
        "unanimity_decisions",
        "unanimity_outbox",
    ),
}
# The owners of a component's tables, as resolved through this user's search path.
_OWNERS = """
    SELECT pg_get_userbyid(c.relowner)::text AS owner, current_user::text AS own,
        pg_has_role(current_user, c.relowner, 'USAGE') AS may_change,
        bool_and(has_table_privilege(c.oid, 'SELECT') AND has_table_privilege(c.oid, 'INSERT')
            AND has_table_privilege(c.oid, 'UPDATE') AND has_table_privilege(c.oid, 'DELETE'))
            AS may_write,
        min(c.relname)::text AS example, count(*)::int AS count
    FROM pg_class c WHERE c.relkind = 'r' AND pg_table_is_visible(c.oid)
        AND c.relname IN ({names})
    GROUP BY c.relowner
"""
_PRIVILEGES = """
    SELECT current_user::text AS own, current_schema()::text AS schema,
        coalesce(has_schema_privilege(current_schema(), 'CREATE'), false) AS may_create
"""
# A transaction that has read a table blocks changes to the table's definition until it ends.
_LONG_TRANSACTIONS = """
    SELECT a.pid, a.usename::text AS role, a.application_name AS program,
        extract(epoch FROM clock_timestamp() - a.xact_start)::int AS seconds,
        min(c.relname)::text AS example
    FROM pg_stat_activity a JOIN pg_locks l ON l.pid = a.pid AND l.locktype = 'relation'
        AND l.database = (SELECT oid FROM pg_database WHERE datname = current_database())
    JOIN pg_class c ON c.oid = l.relation AND c.relkind = 'r' AND c.relname IN ({names})
    WHERE a.pid <> pg_backend_pid() AND a.xact_start < clock_timestamp() - interval '{long} seconds'
    GROUP BY a.pid, a.usename, a.application_name, a.xact_start ORDER BY a.xact_start
"""
_PROCESSES = """
    SELECT count(*)::int AS count FROM journal_instances
    WHERE heartbeat_at > clock_timestamp() - interval '1 minute'
"""
# The engine recognizes this exact text, and does not reset the session's path for it.
_SESSION_PATH = (
    "SELECT setting AS session_path FROM pg_settings WHERE name = 'search_path' "
    "AND setting <> reset_val"
)
# One of the tables that only another path finds. `set_config` runs after the aggregate, and CASE
# delays the second look until then.
_HIDDEN_TABLE = """
    WITH own AS (
        SELECT array_agg(oid) AS tables, set_config('search_path', $1, true) AS path
        FROM pg_class WHERE pg_table_is_visible(oid)
    )
    SELECT min(c.relnamespace::regnamespace::text || '.' || quote_ident(c.relname)) AS example
    FROM own, pg_class c WHERE c.relkind IN ('r', 'p', 'v', 'm', 'f')
        AND CASE WHEN own.path IS NOT NULL THEN pg_table_is_visible(c.oid) END
        AND c.oid NOT IN (SELECT unnest(tables) FROM own)
"""


def upgrade_findings(arguments: Namespace) -> Iterator[Finding]:
    """Check table owners, privileges, long transactions and versions, or the file."""
    config, path = arguments.settings, arguments.journal
    has_nodes = config is not None and bool(config.consensus.cluster_nodes)
    if is_in_cluster(path):
        has_nodes = True
    elif not is_postgres_journal(path):
        yield from _file_findings(path)
    yield note(
        "cluster" if has_nodes else "upgrade",
        "this version cannot run next to an older one, and cannot be downgraded without a backup",
        f"run `{command('backup', 'FILE')}` with the deployed version, stop all of its "
        f"{'nodes' if has_nodes else 'processes'}, and then start this one; see {_UPGRADE_DOC}",
    )
    addresses: set[str] = set()
    for database in databases_of(arguments):
        try:
            # A component seems unused if only the pooler's path finds its tables.
            if database.dsn not in addresses:
                addresses.add(database.dsn)
                yield from _path_findings(database)
            if database.is_used():
                yield from _database_findings(database)
        except UnanimityError as error:
            yield bad(
                database.name, str(error), "check the server, its address and the user's privileges"
            )


def _path_findings(database: Database) -> Iterator[Finding]:
    """Check whether a pooler's `search_path`, which 0.3.0 has used, leads to other tables."""
    for row in database.ask(_SESSION_PATH):
        path = row["session_path"]
        if example := database.ask(_HIDDEN_TABLE, path)[0]["example"]:
            yield bad(
                database.name,
                f"a pooler or another client has set the search_path {path}, which this version "
                f"ignores, so services would not use tables such as {example}",
                f"to use them, run `ALTER ROLE ... SET search_path = {path}` and restart the "
                "pooler; otherwise reset the pooler's sessions",
            )


def _database_findings(database: Database) -> Iterator[Finding]:
    name = database.name
    names = ", ".join(f"'{table}'" for table in _TABLES[database.part])
    if database.part != "store" and database.has_tables():
        found = database.ask(f"SELECT version FROM {MARKER_TABLES[database.part]}")[0]["version"]
        yield ok(name, f"schema version {found}")
    yield from _owner_findings(name, database.ask(_OWNERS.format(names=names)))
    rights = database.ask(_PRIVILEGES)[0]
    if not rights["may_create"]:
        what = f"'{rights['own']}' is not allowed to create tables in the schema {rights['schema']}"
        tables = " --tables stores" if database.part == "store" else ""
        sql = f"{command('migrate')} --print-sql{tables}"
        yield warning(name, what, f"have the schema's owner run `{sql} | psql ...`")
    for row in database.ask(_LONG_TRANSACTIONS.format(names=names, long=_LONG_SECONDS)):
        program = f" ({row['program']})" if row["program"] else ""
        what = (
            f"process {row['pid']} of '{row['role']}'{program} has been using {row['example']} "
            f"for {row['seconds']} s"
        )
        how = "end that transaction before you migrate, because it can block the migration"
        yield note(name, what, how)
    if database.part == "journal" and database.has_tables():
        count = database.ask(_PROCESSES)[0]["count"]
        yield ok(name, f"{count_of(count, 'process is', 'processes are')} using it")


def _owner_findings(name: str, rows: list[dict[str, Any]]) -> Iterator[Finding]:
    for row in rows:
        what = f"{row['count']} tables, such as {row['example']}, belong to '{row['owner']}'"
        if not row["may_write"]:
            rights = "SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA"
            how = f'GRANT {rights} ... TO "{row["own"]}"'
            yield bad(name, f"{what}, and '{row['own']}' lacks privileges on some of them", how)
        elif row["may_change"]:
            yield ok(name, what)
        else:
            yield warning(
                name,
                f"{what}: '{row['own']}' cannot upgrade them, so services that connect as this "
                "user may not start",
                f"once the old processes have stopped, have '{row['owner']}' run "
                f"`{command('migrate')} --print-sql | psql ...`",
            )


def _file_findings(path: str) -> Iterator[Finding]:
    """Check the file without opening it as a database."""
    try:
        file = Path(existing_journal(path))
        with file.open("rb") as opened:
            header = opened.read(64)
        needed = sum(part.stat().st_size for part in _files_of(file.resolve()))
    except (UnanimityError, OSError) as error:
        yield bad("journal", str(error), "fix this error, then run doctor again")
        return
    version = int.from_bytes(header[60:64], "big")
    yield ok("journal", f"a file with schema version {version}; a backup needs {size(needed)}")
    yield from room_findings("disk", file.resolve().parent)
    if file.is_symlink() and file.with_name(f"{file.name}-log").exists():
        yield warning(
            "journal",
            f"version 0.1.0 keeps the log next to the symbolic link {file}",
            "stop all processes of that version before a newer version opens the journal "
            "through the same link",
        )


def _files_of(file: Path) -> Iterator[Path]:
    for part in file.parent.glob(f"{file.name}*"):
        yield from (inner for inner in [part, *part.glob("*")] if inner.is_file())
