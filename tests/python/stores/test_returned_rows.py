"""A two-phase commit returns the rows of RETURNING to the caller that ran it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from servers.mariadb_server import MariaDbServer
from servers.pgbouncer_server import PgBouncer
from servers.postgres_cluster import PostgresCluster
from servers.sql_databases import KINDS, ROUTES, Database
from unanimity import CoordinationService, TransactionAborted
from unanimity.stores import MySqlStore, PostgresStore, SqliteStore

Make = Callable[..., CoordinationService]
TABLE = "CREATE TABLE returned (id INT, who VARCHAR(9))"
MARIADB = "?,?"


async def check(make_service: Make, rows: Any, mark: str) -> None:
    """Insert rows with and without RETURNING. `mark` is the placeholder list of the dialect."""
    files = SqliteStore("other.db", "other")
    async with make_service({"rows": rows, "other": files}) as service:
        async with service.transaction() as tx:
            if mark != MARIADB:
                tx.add("rows", "execute", statement=TABLE)
            tx.add("other", "execute", statement="CREATE TABLE t (n INTEGER)")
        assert tx.result is not None and tx.result.results == {}
        insert = f"INSERT INTO returned VALUES ({mark}) RETURNING id, who"
        async with service.transaction(coordination_id="ann") as tx:
            first = tx.add("rows", "execute", statement=insert, parameters=[1, "ann"])
            tx.add("rows", "execute", statement="INSERT INTO returned VALUES (2, 'bob')")
            other = tx.add("other", "execute", statement="INSERT INTO t VALUES (3) RETURNING n")
            many = "INSERT INTO returned VALUES (4, 'cid'), (5, 'dan') RETURNING id"
            both = tx.add("rows", "execute", statement=many)
        assert tx.result is not None and tx.result.results == {
            first: {"rows_affected": 1, "rows": [{"id": 1, "who": "ann"}]},
            other: {"rows_affected": 1, "rows": [{"n": 3}]},
            both: {"rows_affected": 2, "rows": [{"id": 4}, {"id": 5}]},
        }
        with pytest.raises(TransactionAborted) as caught:
            async with service.transaction() as tx:
                tx.add("rows", "execute", statement=insert, parameters=[6, "eve"])
                tx.add("other", "execute", statement="INSERT INTO missing VALUES (1)")
        assert caught.value.result is not None and caught.value.result.results == {}


def test_sqlite(make_service: Make, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    asyncio.run(check(make_service, SqliteStore("rows.db", "rows"), "?, ?"))


def test_postgres(
    make_service: Make,
    postgres: PostgresCluster,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.chdir(tmp_path)
    store = PostgresStore(postgres.dsn(postgres.create_database()), "rows")
    asyncio.run(check(make_service, store, "$1, $2"))


def test_mariadb(
    make_service: Make, mariadb: MariaDbServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    store = MySqlStore(mariadb.database_with(TABLE), "rows")
    asyncio.run(check(make_service, store, MARIADB))


# Types that only the server can format as text, including inside an array and a domain.
POSTGRES_VALUES = {
    "timestamptz": "'2030-01-02 03:04:05.6+01'",
    "date": "'infinity'",
    "interval": "'1 mon -2 hours'",
    "numeric(8, 2)": "9.9",
    "mood": "'glad'",
    "mood[]": "'{glad,NULL}'",
    "price": "1.5",
    "pair": "ROW(1, 'a b')",
    "inet": "'10.0.0.1'",
    "int4range": "'[1,5)'",
    "bit(3)": "'101'",
    "tsvector": "'a:1 b'",
    "jsonb": "'[1180591620717411303425]'",
}


@pytest.mark.parametrize("is_pooled", [False, pytest.param(True, marks=pytest.mark.integration)])
def test_postgres_returns_every_type_as_fetch_does(
    is_pooled: bool, postgres: PostgresCluster, request: pytest.FixtureRequest
) -> None:
    database = Database("postgres", request)
    columns = ", ".join(f"c{number} {of}" for number, of in enumerate(POSTGRES_VALUES))
    database.sql(
        "CREATE TYPE mood AS ENUM ('glad'); CREATE DOMAIN price AS numeric CHECK (VALUE > 0);"
        f"CREATE TYPE pair AS (n int, s text); CREATE TABLE t (id int, {columns})"
    )
    insert = f"INSERT INTO t VALUES (1, {', '.join(POSTGRES_VALUES.values())})"
    address = database.address
    if is_pooled:
        pooler = PgBouncer(postgres.port, 1)
        request.addfinalizer(pooler.close)
        address = address.replace(f":{postgres.port}", f":{pooler.port}")

    async def scenario() -> None:
        async with database.served(address) as served:
            for route in ROUTES:
                database.sql(f"{insert}; INSERT INTO t (id) VALUES (2)")
                expected = await served.fetch("SELECT * FROM t")
                assert expected[0]["c12"] == [2**70 + 1]
                with pytest.raises(TransactionAborted, match="select it as it::text"):
                    await served.execute(route, "DELETE FROM t RETURNING (id, c0) AS it")
                # A statement with such a WITH cannot be wrapped in a query.
                delete = "WITH none AS (INSERT INTO t SELECT WHERE false) DELETE FROM t RETURNING *"
                assert await served.execute(route, delete) == expected
            left = "SELECT statement FROM pg_prepared_statements WHERE statement ~ 'pg_catalog'"
            if is_pooled:
                assert [row for row in await served.fetch(left) if row["statement"] != left] == []

    asyncio.run(scenario())


@pytest.mark.parametrize("kind", KINDS)
def test_all_rows_are_returned_or_nothing_is_committed(
    kind: str, request: pytest.FixtureRequest
) -> None:
    database = Database(kind, request)
    database.sql("CREATE TABLE jobs (id integer, due date)")
    jobs = [{"id": number, "due": "2030-01-02"} for number in range(1200)]
    rows = [list(job.values()) for job in jobs]
    insert, delete = "INSERT INTO jobs VALUES (?, ?) RETURNING *", "DELETE FROM jobs RETURNING *"

    async def scenario() -> None:
        async with database.served() as served:
            assert await served.execute("step", insert, rows[:2], many=True) == jobs[:2]
            assert await served.execute("last_resource", insert, rows[2:], many=True) == jobs[2:]
            with pytest.raises(TransactionAborted, match="more than 1000 rows"):
                await served.execute("step", delete)
            assert await served.execute("transaction", delete) == jobs

    asyncio.run(scenario())


@pytest.mark.parametrize("route", ROUTES)
def test_sqlite_commits_nothing_if_a_row_cannot_be_returned(
    route: str, request: pytest.FixtureRequest
) -> None:
    database = Database("sqlite", request)
    database.sql("CREATE TABLE jobs AS SELECT CAST(x'ff' AS text) AS name")

    async def scenario() -> None:
        async with database.served() as served:
            with pytest.raises(TransactionAborted, match="not valid UTF-8"):
                await served.execute(route, "DELETE FROM jobs RETURNING name")

    asyncio.run(scenario())
    assert database.sql("SELECT count(*) AS n FROM jobs") == [{"n": 1}]
