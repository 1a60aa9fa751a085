"""A database for each SQL store, with the usual Python driver as a reference."""

from __future__ import annotations

import os
import sqlite3
import uuid
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import Any

import psycopg
import pymysql
import pytest

from servers.pgbouncer_server import PgBouncer
from unanimity import CoordinationService, Saga
from unanimity.stores import MemoryStore, MySqlStore, PostgresStore, SqliteStore

KINDS = ("postgres", "mysql", "sqlite")
ROUTES = ("transaction", "last_resource", "step")
DRIVER_ERRORS = (psycopg.Error, pymysql.Error, sqlite3.Error, OverflowError)


class Database:
    """An empty database. Statements have `?` for their parameters in every dialect."""

    def __init__(self, kind: str, request: pytest.FixtureRequest, is_pooled: bool = False) -> None:
        """Create it, and connect the driver until the end of the test.

        With `is_pooled` or `UNANIMITY_TEST_POOLED`, stores reach PostgreSQL through PgBouncer.
        """
        self.kind = kind
        self.driver: Any
        if kind == "sqlite":
            self.address = str(request.getfixturevalue("tmp_path") / f"{uuid.uuid4().hex}.db")
            self.driver = sqlite3.connect(self.address, isolation_level=None, cached_statements=0)
            self.driver.execute("PRAGMA busy_timeout = 60000")
        elif kind == "postgres":
            server = request.getfixturevalue("postgres")
            name = server.create_database()
            self.address = server.dsn(name)
            # The pooler may skip the test, so the driver connects last.
            if is_pooled or os.environ.get("UNANIMITY_TEST_POOLED"):
                self.pooler = PgBouncer(server.port, 4, current=True)
                request.addfinalizer(self.pooler.close)
                self.address = self.pooler.dsn(name)
            self.driver = psycopg.connect(server.dsn(name), autocommit=True, prepare_threshold=None)
        else:
            server = request.getfixturevalue("mariadb")
            name = server.create_database()
            self.address = server.url(name)
            # With TLS, each connection would load the system's certificates.
            self.driver = pymysql.connect(
                host="127.0.0.1",
                port=server.port,
                user="root",
                database=name,
                autocommit=True,
                ssl_disabled=True,
            )
        request.addfinalizer(self.driver.close)

    def sql(self, statement: str, values: Sequence[Any] = ()) -> list[dict[str, Any]]:
        """Run a statement with the driver."""
        cursor = self.driver.cursor()
        cursor.execute(statement if self.kind == "sqlite" else statement.replace("?", "%s"), values)
        names = [column[0] for column in cursor.description or ()]
        return [dict(zip(names, row, strict=True)) for row in cursor.fetchall()] if names else []

    def spelled(self, statement: str) -> str:
        """Return a statement with the placeholders of the store."""
        if self.kind != "postgres":
            return statement
        first, *rest = statement.split("?")
        return first + "".join(f"${number}{part}" for number, part in enumerate(rest, 1))

    @asynccontextmanager
    async def served(self, address: str | None = None) -> AsyncIterator[Served]:
        """Start a service with two stores over it, of which one is a last resource."""
        make: Any = {"postgres": PostgresStore, "mysql": MySqlStore, "sqlite": SqliteStore}[
            self.kind
        ]
        # Few connections, so that each has a long history.
        more = {} if self.kind == "sqlite" else {"min_connections": 0, "max_connections": 2}
        stores = {
            "rows": make(address or self.address, "rows", **more),
            "last": make(address or self.address, "last", last_resource=True, **more),
            "other": MemoryStore("other"),
        }
        async with CoordinationService(stores, journal="memory:") as service:
            yield Served(self, service, stores["rows"])


class Served:
    """A database in a running service."""

    def __init__(self, database: Database, service: CoordinationService, store: Any) -> None:
        self.database, self.service, self.store = database, service, store

    async def execute(
        self, route: str, statement: str, values: Sequence[Any] = (), **more: Any
    ) -> Any:
        """Commit a statement, and return its rows if it has any. Raises TransactionAborted."""
        fields = {"statement": self.database.spelled(statement), "parameters": values, **more}
        if route == "step":
            saga = Saga(uuid.uuid4().hex)
            saga.step("rows", "execute", fields, id="it", compensation=None, max_retries=0)
            await saga.run(self.service, check=True)
            record = await self.service.describe(saga.coordination_id)
            return record.steps[0].result.get("rows")
        async with self.service.transaction() as tx:
            operation = tx.add("rows" if route == "transaction" else "last", "execute", **fields)
            tx.add("other", "put", key="key", value=1)
        assert tx.result is not None
        return tx.result.results.get(operation, {}).get("rows")

    async def fetch(self, statement: str, values: Sequence[Any] = (), typed: bool = False) -> Any:
        """Read with the store."""
        read = self.store.fetch_typed if typed else self.store.fetch
        return await read(self.database.spelled(statement), values)
