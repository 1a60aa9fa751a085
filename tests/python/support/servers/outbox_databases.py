"""The databases that have an outbox, each with the plain connections that programs open.

The drivers have the same methods, so a test writes and commits in the same way with each.
"""

from __future__ import annotations

import sqlite3
from contextlib import closing
from pathlib import Path
from typing import Any

import psycopg
import pymysql
import pytest

from unanimity.stores import MySqlStore, PostgresStore, SqliteStore
from waiting import eventually

PATIENCE_SECONDS = 60.0
NAMES = ("postgres", "sqlite", "mariadb")


class OutboxDatabase:
    """A new database."""

    there = "SELECT count(*) FROM {} WHERE table_name = 'unanimity_outbox'"

    def __init__(self, place: str) -> None:
        self.place = place

    def source(self, name: str) -> str:
        """Return the source code that creates the store that serves the outbox."""
        return f"{self.kind.__name__}({self.place!r}, {name!r}, serves_outbox=True)"

    kind: Any

    def store(self, name: str = "rows") -> Any:
        """A store that serves the outbox."""
        return self.kind(self.place, name, serves_outbox=True)

    def connect(self) -> Any:
        """Open a plain driver connection, which begins transactions implicitly."""
        raise NotImplementedError

    def query(self, text: str) -> list[tuple[Any, ...]]:
        """Run a query on a separate connection, and return its rows."""
        with closing(self.connect()) as connection, closing(connection.cursor()) as cursor:
            cursor.execute(text)
            return [tuple(row) for row in cursor.fetchall()]

    def run(self, *statements: str, each: bool = False) -> None:
        """Run statements in one transaction, or each in its own."""
        with closing(self.connect()) as connection:
            for statement in statements:
                with closing(connection.cursor()) as cursor:
                    cursor.execute(statement)
                if each:
                    connection.commit()
            connection.commit()

    def has_outbox(self) -> bool:
        return self.query(self.there)[0][0] == 1

    def wait_for_outbox(self) -> None:
        eventually(self.has_outbox, "the table is there")

    def left(self) -> int:
        """How many requests are in the outbox."""
        return int(self.query("SELECT count(*) FROM unanimity_outbox")[0][0])


class InPostgres(OutboxDatabase):
    kind = PostgresStore
    there = "SELECT count(*) FROM pg_tables WHERE tablename = 'unanimity_outbox'"

    def connect(self) -> Any:
        return psycopg.connect(self.place)


class InSqlite(OutboxDatabase):
    kind = SqliteStore
    there = "SELECT count(*) FROM sqlite_master WHERE name = 'unanimity_outbox'"

    def connect(self) -> Any:
        return sqlite3.connect(self.place, timeout=PATIENCE_SECONDS)


class InMariaDb(OutboxDatabase):
    kind = MySqlStore
    there = (
        "SELECT count(*) FROM information_schema.TABLES "
        "WHERE TABLE_SCHEMA = DATABASE() AND TABLE_NAME = 'unanimity_outbox'"
    )

    def connect(self) -> Any:
        address, _, name = self.place.rpartition("/")
        return pymysql.connect(
            host="127.0.0.1",
            port=int(address.rpartition(":")[2]),
            user="root",
            database=name,
            ssl_disabled=True,
        )


def make_database(name: str, request: pytest.FixtureRequest, folder: Path) -> OutboxDatabase:
    """Create an empty database of this kind."""
    if name == "sqlite":
        return InSqlite(str(folder / "outbox.db"))
    server = request.getfixturevalue(name)
    if name == "postgres":
        return InPostgres(server.dsn(server.create_database()))
    return InMariaDb(server.url(server.create_database()))
