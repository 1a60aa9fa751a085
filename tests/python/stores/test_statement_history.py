"""The outcome of a statement does not depend on what ran on its connection before."""

from __future__ import annotations

import asyncio
from datetime import date, datetime, timezone
from decimal import Decimal
from typing import Any
from uuid import UUID

import pytest

from servers.sql_databases import KINDS, ROUTES, Database
from unanimity import TransactionAborted

REJECTED = object()
NOON = datetime(2030, 1, 2, 12, 30)
# The type of a column and a value before a migration; the same after it; and what is then stored.
MIGRATIONS: list[tuple[str, Any, str, Any, Any]] = [
    ("date", date(2030, 1, 1), "timestamp", NOON, NOON),
    ("integer", 10115, "text", "00731", "00731"),
    ("real", 52.5, "float8", 52.520008123456, 52.520008123456),
    ("real[]", [0.5], "float8[]", [52.520008123456], [52.520008123456]),
    ("jsonb", UUID(int=1), "text", UUID(int=7), str(UUID(int=7))),
    ("numeric", Decimal(1), "jsonb", Decimal("1.10"), "1.10"),
    ("timestamptz", NOON, "timestamp", NOON.replace(tzinfo=timezone.utc), REJECTED),
    ("bytea", b"a", "text", b"a", REJECTED),
    ("text", "a", "bytea", "\\x41", REJECTED),
    ("text[]", ["a"], "text", ["a"], REJECTED),
]
# Drivers prepare a statement on its fifth use.
OFTEN = 7


@pytest.mark.parametrize("route", ROUTES)
def test_postgres_converts_by_the_type_that_a_column_has_now(
    route: str, request: pytest.FixtureRequest
) -> None:
    database = Database("postgres", request)
    database.sql("CREATE TABLE t (id integer, a text)")
    insert = "INSERT INTO t VALUES (?, ?)"

    async def scenario() -> None:
        async with database.served() as served:
            for old, before, new, after, stored in MIGRATIONS:
                database.sql(f"TRUNCATE t; ALTER TABLE t ALTER a TYPE {old} USING NULL")
                for _ in range(OFTEN):
                    await served.execute(route, insert, [1, before])
                database.sql(f"TRUNCATE t; ALTER TABLE t ALTER a TYPE {new} USING NULL")
                if stored is REJECTED:
                    with pytest.raises(
                        TransactionAborted, match=f"where the statement expects {new}"
                    ):
                        await served.execute(route, insert, [1, after])
                else:
                    await served.execute(route, insert, [1, after])
                expected = [] if stored is REJECTED else [{"a": stored}]
                assert database.sql("SELECT a FROM t") == expected, (old, new)

    asyncio.run(scenario())


def test_postgres_converts_by_what_earlier_statements_of_the_transaction_did(
    request: pytest.FixtureRequest,
) -> None:
    database = Database("postgres", request)
    database.sql("CREATE TABLE t (a jsonb); CREATE SCHEMA two; CREATE TABLE two.t (a jsonb)")

    async def scenario() -> None:
        async with database.served() as served, served.service.transaction() as tx:
            for change in (
                "SELECT 1",
                "ALTER TABLE t ALTER a TYPE text",
                "SELECT set_config('search_path', 'two', true)",
            ):
                tx.on(served.store).execute(change)
                tx.on(served.store).execute("INSERT INTO t VALUES ($1)", [Decimal("1.10")])

    asyncio.run(scenario())
    assert database.sql("SELECT a FROM t ORDER BY length(a)") == [{"a": "1.10"}, {"a": '"1.10"'}]
    assert database.sql("SELECT a FROM two.t") == [{"a": "1.10"}]


@pytest.mark.parametrize("route", ["last_resource", "step"])
def test_a_temporary_table_of_postgres_hides_no_table_later(
    route: str, request: pytest.FixtureRequest
) -> None:
    database = Database("postgres", request)
    database.sql("CREATE TABLE t (a integer)")

    async def scenario() -> None:
        async with database.served() as served:
            for _ in range(3):
                await served.execute(route, "CREATE TEMP TABLE t (a integer)")
                await served.execute(route, "INSERT INTO t VALUES (?)", [1])

    asyncio.run(scenario())
    assert len(database.sql("SELECT a FROM t")) == 3


@pytest.mark.parametrize("route", ROUTES)
def test_mysql_forgets_the_types_of_earlier_values(
    route: str, request: pytest.FixtureRequest
) -> None:
    database = Database("mysql", request)
    database.sql("CREATE TABLE t (code varchar(20), price decimal(30, 3))")
    price = Decimal("12345678901234567.891")

    async def scenario() -> None:
        async with database.served() as served:
            for row in ([10115, 0.5], ["00731", price], ["7", 1], ["007", 1]):
                await served.execute(route, "INSERT INTO t VALUES (?, ?)", row)
            await served.execute(route, "DELETE FROM t WHERE code = ?", [[99], ["07"]], many=True)
            for code in (99, "007"):
                await served.execute(route, "DELETE FROM t WHERE code = ?", [code])
            for code in (99, "0731"):
                assert await served.fetch("SELECT * FROM t WHERE code = ?", [code]) == []

    asyncio.run(scenario())
    stored = {row["code"]: row["price"] for row in database.sql("SELECT * FROM t")}
    assert stored == {"10115": Decimal("0.5"), "00731": price, "7": 1}


def test_mysql_keeps_no_prepared_statement(request: pytest.FixtureRequest) -> None:
    database = Database("mysql", request)
    database.sql("CREATE TABLE t (a integer PRIMARY KEY, b integer)")
    insert = "INSERT INTO t VALUES (?, ?)"

    async def scenario() -> None:
        async with database.served() as served:
            for size in range(1, 6):
                rows = [[10 * size + number, Decimal(1)] for number in range(size)]
                await served.execute("transaction", insert, rows, many=True)
            for rejected in ([10, 1], [1], [1, float("nan")]):
                with pytest.raises(TransactionAborted):
                    await served.execute("transaction", insert, rejected)
            assert database.sql("SHOW GLOBAL STATUS LIKE 'Prepared_stmt_count'")[0]["Value"] == "0"

    asyncio.run(scenario())


@pytest.mark.parametrize("kind", KINDS)
def test_rows_have_the_columns_that_their_table_has_now(
    kind: str, request: pytest.FixtureRequest
) -> None:
    database = Database(kind, request)
    database.sql("CREATE TABLE t (a integer, b integer DEFAULT 2)")
    database.sql("INSERT INTO t VALUES (1, 2)")

    async def scenario() -> None:
        async with database.served() as served:
            for migration in (
                "SELECT 1",
                "ALTER TABLE t ADD COLUMN c integer DEFAULT 3",
                "ALTER TABLE t RENAME COLUMN c TO d",
                "ALTER TABLE t DROP COLUMN b",
            ):
                database.sql(migration)
                expected = database.sql("SELECT * FROM t")
                assert await served.fetch("SELECT * FROM t") == expected
                assert await served.execute("step", "SELECT * FROM t") == expected

    asyncio.run(scenario())
