"""Values whose form depends on their column, in MariaDB and in MySQL."""

from __future__ import annotations

import asyncio
import contextlib
import json
from datetime import date
from decimal import Decimal
from uuid import UUID

import numpy
import pytest

from servers.mariadb_server import MariaDbServer
from servers.sql_databases import DRIVER_ERRORS, Database
from unanimity import StoreError, TransactionAborted
from unanimity.stores import MySqlStore

SCALARS = [True, False, 5, 1.5, UUID(int=7), date(2030, 1, 2), Decimal("1.10")]


@pytest.fixture
def database(request: pytest.FixtureRequest) -> Database:
    return Database("mysql", request)


@pytest.mark.parametrize(
    "statement",
    [
        "INSERT INTO t VALUES (?, ?)",
        "INSERT INTO t (id, `Value`) SELECT ?, ?",
        "REPLACE INTO t SET id = ?, value = ?",
        "INSERT INTO t (id) VALUES (? * 0) ON DUPLICATE KEY UPDATE t.value = ?",
    ],
)
def test_a_json_column_takes_every_scalar(statement: str, database: Database) -> None:
    database.sql("CREATE TABLE t (id integer PRIMARY KEY, value json)")
    database.sql("INSERT INTO t VALUES (0, NULL)")

    async def scenario() -> None:
        async with database.served() as served:
            for number, value in enumerate(SCALARS, 1):
                await served.execute("transaction", statement, [number, value])
                [row] = database.sql("SELECT value FROM t ORDER BY id DESC LIMIT 1")
                assert row["value"] == json.dumps(value, default=str)

    asyncio.run(scenario())


@pytest.mark.parametrize("number", [0, 2.0])
def test_a_number_matches_the_same_json_whatever_the_other_parameters(
    number: float, database: Database
) -> None:
    database.sql("CREATE TABLE t (doc json, day date)")
    for doc in ("0", "2", "2.0", '"text"', "{}"):
        database.sql("INSERT INTO t VALUES (?, '2030-01-02')", [doc])
    query = "SELECT doc FROM t WHERE doc = ? AND day = ?"

    async def scenario() -> None:
        async with database.served() as served:
            plain = await served.fetch(query, [number, "2030-01-02"])
            assert plain and await served.fetch(query, [number, date(2030, 1, 2)]) == plain

    asyncio.run(scenario())


def test_a_value_next_to_json_is_no_json(database: Database) -> None:
    database.sql("CREATE TABLE t (doc json, code text COLLATE utf8mb4_bin)")
    code = UUID(int=7)

    async def scenario() -> None:
        async with database.served() as served:
            await served.execute("transaction", "INSERT INTO t VALUES (?, ?)", [{"n": 1}, code])
            change = "UPDATE t SET doc = JSON_SET(doc, '$.n', ?, '$.code', ?)"
            await served.execute("transaction", change, [10, code])
            for condition, values in (
                ("JSON_VALUE(doc, '$.code') = ?", [code]),
                ("JSON_EXTRACT(doc, '$.n') = ?", [10]),
                ("JSON_EXTRACT(doc, '$.n') BETWEEN ? AND ?", [9, 11]),
                ("JSON_EXTRACT(doc, '$.n') IN (?, ?)", [10, 11]),
            ):
                assert await served.fetch(f"SELECT 1 FROM t WHERE {condition}", values), condition

    asyncio.run(scenario())
    [row] = database.sql("SELECT * FROM t")
    assert (json.loads(row["doc"]), row["code"]) == ({"n": 10, "code": str(code)}, str(code))


def test_a_decimal_is_a_number_except_for_a_text_column(database: Database) -> None:
    database.sql("CREATE TABLE t (code varchar(40), price decimal(30, 3), n bigint unsigned)")
    large, price = 2**70, Decimal("12345678901234567.891")

    async def scenario() -> None:
        async with database.served() as served:
            for expression, values, expected in (
                ("GREATEST(?, ?)", [Decimal(10), Decimal(9)], 10),
                ("? + ?", [Decimal("0.1"), Decimal("0.2")], Decimal("0.3")),
                ("? > ?", [Decimal("1E+1"), Decimal(9)], 1),
                ("? + 1", [large], large + 1),
            ):
                found = await served.fetch(f"SELECT {expression} AS it", values, typed=True)
                assert found == [{"it": expected}], expression
            rows = [[large, price, 2**64 - 1], [large + 1, 0, 0]]
            await served.execute("transaction", "INSERT INTO t VALUES (?, ?, ?)", rows, many=True)
            change = "UPDATE t SET price = price + ? WHERE code = ?"
            await served.execute("transaction", change, [Decimal("0.001"), large], expect_rows=1)
            found = await served.fetch("SELECT price, n FROM t WHERE n > 0", typed=True)
            assert found == [{"price": price + Decimal("0.001"), "n": 2**64 - 1}]
            with pytest.raises(TransactionAborted, match="NaN, a value that MySQL cannot store"):
                await served.execute("step", "DELETE FROM t WHERE price = ?", [Decimal("NaN")])

    asyncio.run(scenario())


def test_a_float_is_a_date_only_if_it_is_one_for_the_driver(database: Database) -> None:
    database.sql("CREATE TABLE t (id integer, day date)")
    insert = "INSERT INTO t VALUES (?, ?)"

    async def scenario() -> None:
        async with database.served() as served:
            for number in (121.65, 20300102.0, 20300102.5, 0.1):
                with contextlib.suppress(*DRIVER_ERRORS):
                    database.sql(insert, [1, number])
                with contextlib.suppress(TransactionAborted):
                    await served.execute("transaction", insert, [2, number])

    asyncio.run(scenario())
    theirs, ours = (database.sql("SELECT day FROM t WHERE id = ?", [id]) for id in (1, 2))
    assert ours == theirs and {"day": date(2030, 1, 2)} in ours


def test_tls_modes_may_be_spelled_as_mysql_does(mariadb: MariaDbServer) -> None:
    url = mariadb.url(mariadb.create_database())

    async def read(query: str) -> None:
        store = MySqlStore(f"{url}?{query}")
        try:
            assert await store.fetch("SELECT 1 AS one") == [{"one": 1}]
        finally:
            await store.close()

    # MariaDB offers no TLS here, and MySQL has a self-signed certificate.
    for query in ("ssl-mode=PREFERRED", "ssl_mode=DISABLED"):
        asyncio.run(read(query))
    for query in ("ssl-mode=VERIFY_IDENTITY", "ssl-mode=VERIFY_CA"):
        with pytest.raises(StoreError, match="cannot connect"):
            asyncio.run(read(query))


def test_a_vector_has_its_numbers_or_is_rejected(database: Database) -> None:
    version = database.driver.get_server_info()
    if "MariaDB" in version or version.startswith("8."):
        pytest.skip("platform: VECTOR needs MySQL 9")
    database.sql("CREATE TABLE t (id varchar(9), v vector(8))")
    numbers, insert = [0.1, 2.0, -8.0], "INSERT INTO t VALUES (?, ?)"
    packed = numpy.array(numbers, "<f4").tobytes()
    forms = [numbers, tuple(numbers), json.dumps(numbers), packed]
    forms += [numpy.array(numbers, dtype) for dtype in ("<f4", ">f4", "<f8")]

    async def scenario() -> None:
        async with database.served() as served:
            for form in forms:
                await served.execute("transaction", insert, ["one", form])
            await served.execute("step", insert, [[7, form] for form in forms], many=True)
            converting = "INSERT INTO t VALUES (?, STRING_TO_VECTOR(?))"
            await served.execute("transaction", converting, ["text", numbers])
            for wrong in ("abcd", 1234, [[1.0]], [1e39], ["a"], {"a": 1}):
                with pytest.raises(TransactionAborted, match="for a VECTOR"):
                    await served.execute("transaction", insert, ["wrong", wrong])
            count = 2 * len(forms) + 1
            assert await served.fetch("SELECT v FROM t") == [{"v": packed}] * count
            assert await served.fetch("SELECT v FROM t", typed=True) == [{"v": numbers}] * count

    asyncio.run(scenario())
