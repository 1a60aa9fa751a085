"""`unanimity migrate`: upgrade the tables of an older version, or print the SQL to do so.

Services make the same changes at their first start, provided that their user has the privileges.
Invariant: nothing is changed while a process of an older release uses the journal.
"""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Iterator
from typing import Any

from .._base.journal_address import is_postgres_journal, shown_journal
from .._engine import execute_in_postgres, make_operations_view, migrate_postgres, postgres_ddl
from .._exceptions import ConfigError, UnanimityError
from .._views.text import text_table
from .databases import databases_of
from .journal import open_journal
from .original_views import VIEWS, views_sql
from .output import pairs, print_json, report, say, warn
from .services import is_in_cluster, reader_in_cluster

_HEADERS = ("part", "database", "table", "state")


def migrate_verb(arguments: Namespace) -> int:
    """Migrate the tables of the journal, locks, events and stores, or print the statements."""
    schema = getattr(arguments, "original_views", None)
    views = "" if schema is None else views_sql(schema)
    if arguments.print_sql:
        return _print_sql(arguments, views)
    if views and not is_postgres_journal(arguments.journal):
        raise ConfigError("--original-views applies only to a journal in PostgreSQL; omit it")
    if arguments.operations_view:
        _make_operations_view(arguments.journal)
    if is_in_cluster(arguments.journal):
        # Each node upgrades its own files on startup.
        rows = list(_changes(arguments))
        status = reader_in_cluster(arguments.journal).status()
    else:
        with open_journal(arguments.journal) as reader:
            rows = list(_changes(arguments))
            is_refused = any(row["part"] == "journal" and "error" in row for row in rows)
            status = reader.status() if is_refused else reader.migrate()
    if schema is not None:
        rows += _create_views(arguments.journal, schema, views)
    facts: dict[str, Any] = {"journal": status["location"], "schema": status["schema"]}
    tables = [row for row in rows if row["state"] != "failed"]
    failures = [row for row in rows if row["state"] == "failed"]
    if arguments.json:
        print_json(facts | {"tables": tables, "failures": failures})
    else:
        say(pairs(facts))
        if tables:
            say(text_table(_HEADERS, [tuple(row.values()) for row in tables], characters_max=None))
        for row in failures:
            warn(f"{row['part']}: {row['error']}")
    return 1 if failures else 0


def _make_operations_view(journal: str) -> None:
    if is_postgres_journal(journal) or is_in_cluster(journal):
        raise ConfigError("--operations-view applies only to a journal in a file; omit it")
    # Opening rejects a path that is not a journal.
    with open_journal(journal):
        make_operations_view(journal)


def _create_views(journal: str, schema: str, sql: str) -> list[dict[str, Any]]:
    common = {"part": "views", "database": shown_journal(journal)}
    try:
        execute_in_postgres(journal, sql)
    except UnanimityError as error:
        return [common | {"error": f"no view was created: {error}", "state": "failed"}]
    return [common | {"table": f"{schema}.{name}", "state": "up to date"} for name in VIEWS]


def _print_sql(arguments: Namespace, views: str) -> int:
    parts = ["journal", "bus"] if arguments.tables == "journal" else ["store"]
    sql = postgres_ddl(parts) + views
    report(arguments, {"sql": sql}, sql.rstrip("\n"))
    return 0


def _changes(arguments: Namespace) -> Iterator[dict[str, Any]]:
    """Migrate the tables in each database, and yield the result for each table."""
    for database in databases_of(arguments):
        where = shown_journal(database.dsn)
        common = {"part": database.name, "database": where}
        try:
            if not database.is_used():
                continue
            changed = migrate_postgres(database.dsn, database.part, arguments.wait)
        except UnanimityError as error:
            yield common | {"error": str(error), "state": "failed"}
            continue
        for table, was_necessary in changed:
            yield common | {"table": table, "state": "changed" if was_necessary else "up to date"}
