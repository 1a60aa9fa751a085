"""The PostgreSQL databases that services use, and the tables of each component in them.

The databases are taken from the journal's address, the configuration and `--store`.
"""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from .._base.journal_address import is_postgres_journal
from .queries import query
from .recover import addresses_of

# The table that exists once a component has been used. All but a store's hold a schema version.
MARKER_TABLES = {
    "journal": "unanimity_journal_schema",
    "locks": "unanimity_schema",
    "bus": "unanimity_bus_schema",
    "store": "unanimity_prepared",
}


@dataclass(frozen=True)
class Database:
    """A component of a service's data, and the database that stores it."""

    # The display name: "journal", "store shop".
    name: str
    # One of the keys of `MARKER_TABLES`.
    part: str
    dsn: str
    # Whether the configuration or an argument names it. If not, only its tables show that it is
    # used.
    is_named: bool = True

    def is_used(self) -> bool:
        """Whether services use this component."""
        return self.is_named or self.has_tables()

    def has_tables(self) -> bool:
        """Whether the tables exist, in any schema version."""
        table = MARKER_TABLES[self.part]
        return bool(self.ask(f"SELECT to_regclass('{table}') IS NOT NULL AS it")[0]["it"])

    def ask(self, statement: str, *parameters: str) -> list[dict[str, Any]]:
        """Run a query and return its rows."""
        return query(self.dsn, statement, *parameters)


def databases_of(arguments: Namespace) -> Iterator[Database]:
    """Yield the databases of the journal, the locks, the event bus and the given stores."""
    config, journal = arguments.settings, arguments.journal
    in_postgres = is_postgres_journal(journal)
    if in_postgres:
        # A command never creates a journal.
        yield Database("journal", "journal", journal, is_named=False)
    default = config.database.connection_string if config is not None else None
    default = default or (journal if in_postgres else None)
    if config is not None and config.lock_manager.backend == "postgres":
        dsn = config.lock_manager.postgres.connection_string or default
        if dsn is not None and not (in_postgres and dsn == journal):
            yield Database("locks", "locks", dsn)
    if config is not None and config.event_bus.backend == "postgres":
        if (dsn := config.event_bus.url or default) is not None:
            yield Database("event bus", "bus", dsn)
    elif in_postgres:
        yield Database("event bus", "bus", journal, is_named=False)
    for name, (kind, where) in addresses_of(arguments.store).items():
        if kind == "postgres":
            yield Database(f"store {name}", "store", where)
