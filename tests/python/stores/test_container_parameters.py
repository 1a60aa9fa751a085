"""A container is a parameter only where a statement expects one, and each call has its own values.

Whatever the position, the store either does what the caller meant, or rejects the statement and
changes nothing. The driver shows what was meant: it gets the items one by one, or JSON text.
"""

from __future__ import annotations

import json
import sqlite3
from collections import deque
from typing import Any

import numpy
import pytest

from servers.sql_databases import KINDS, ROUTES, Database
from unanimity import InvalidRequest, StoreError, TransactionAborted

CONTAINERS = ([1, 2], (1, 2), {1, 2}, [1], [], ["a", "b"], [[1, 2]], {"id": 1}, numpy.array([1, 2]))
IN_LISTS = (
    "DELETE FROM t WHERE id IN (?)",
    "DELETE FROM t WHERE id NOT IN (?)",
    "DELETE FROM t WHERE name not in ( ? )",
    "DELETE FROM t WHERE NOT (id + 0 IN (?))",
    "UPDATE t SET name = 'x' WHERE lower(name) NOT IN (/* names */ ?)",
    "DELETE FROM t WHERE id IN (SELECT id FROM u WHERE id NOT IN (?))",
)
# MySQL converts any string to the other operand's type.
SCALAR_POSITIONS = (
    *(f"DELETE FROM t WHERE id {it}" for it in ("= ?", "<> ?", "> ?", "BETWEEN ? AND 9")),
    *(f"DELETE FROM t WHERE name {it}" for it in ("!= ?", "NOT LIKE ?", "NOT REGEXP ?")),
    *("DELETE FROM t WHERE id NOT IN (7, ?)", "DELETE FROM t WHERE id NOT IN ?"),
    *("DELETE FROM t WHERE ? <> id", "DELETE FROM t WHERE NOT FIND_IN_SET(id, ?)"),
    *("DELETE FROM t WHERE id NOT IN (SELECT ?)", "DELETE FROM t WHERE (id, 1) NOT IN ((?, 1))"),
    *("DELETE FROM t WHERE id > ? + 0", "DELETE FROM t WHERE id <> COALESCE(?, 0)"),
    *("DELETE FROM t WHERE CASE id WHEN ? THEN 0 ELSE 1 END", "DELETE FROM t LIMIT ?"),
    *("DELETE FROM t WHERE id NOT IN ((?))", "DELETE FROM t WHERE LOWER(name) <> ?"),
    *("DELETE FROM t WHERE exact <> ?", "UPDATE t SET name = 'x' WHERE exact <> ?"),
    "DELETE FROM t WHERE COALESCE(JSON_VALUE(doc, '$.a'), '') <> COALESCE(?, '')",
    *("UPDATE t SET name = CONCAT(name, ?)", "UPDATE t SET id = id + ?"),
    *("UPDATE t SET id = ? WHERE id = 1", "INSERT INTO t (id) SELECT ?"),
)
# Each statement, and the document that it leaves, given the parameter.
JSON_POSITIONS = {
    "UPDATE t SET doc = ?": lambda it: it,
    "UPDATE t SET doc = COALESCE(?, doc)": lambda it: it,
    "UPDATE t SET doc = CASE WHEN id > 0 THEN ? END": lambda it: it,
    "REPLACE INTO t (id, doc) VALUES (1, ?)": lambda it: it,
    "REPLACE INTO t (id, doc) VALUES (1, (?))": lambda it: it,
    "INSERT INTO t (id) VALUES (1) ON DUPLICATE KEY UPDATE doc = ?": lambda it: it,
    "UPDATE t SET doc = JSON_SET('{}', '$.a', ?)": lambda it: {"a": it},
    "UPDATE t SET doc = JSON_OBJECT('a', ?)": lambda it: {"a": it},
    "UPDATE t SET doc = JSON_ARRAY(0, ?)": lambda it: [0, it],
    "UPDATE t SET doc = JSON_MERGE_PATCH('{}', ?)": lambda it: it,
}
ALL = "SELECT id, name FROM t ORDER BY id"


def filled(kind: str, request: pytest.FixtureRequest) -> Database:
    database = Database(kind, request)
    for table in "tu":
        database.sql(f"CREATE TABLE {table} (id integer PRIMARY KEY, name varchar(40), doc json)")
        database.sql(f"INSERT INTO {table} (id, name) VALUES (1, 'a'), (2, 'b'), (3, 'c')")
    return database


@pytest.mark.parametrize("kind", KINDS)
async def test_a_container_is_not_taken_for_one_item(
    kind: str, request: pytest.FixtureRequest
) -> None:
    database = filled(kind, request)
    if kind == "mysql":
        # In MariaDB, this column has the same type as JSON.
        database.sql("ALTER TABLE t ADD exact text COLLATE utf8mb4_bin")
    before = database.sql(ALL)
    async with database.served() as served:
        for number, statement in enumerate(IN_LISTS + SCALAR_POSITIONS * (kind == "mysql")):
            # The check of a position distinguishes only lists, maps and arrays.
            some = [1, 2], {"id": 1}, numpy.array([1, 2]), CONTAINERS[number % len(CONTAINERS)]
            for index, value in enumerate(CONTAINERS if statement in IN_LISTS else some):
                route = ROUTES[(number + index) % len(ROUTES)]
                with pytest.raises((TransactionAborted, InvalidRequest)):
                    await served.execute(route, statement, [value], many=False)
                    pytest.fail(f"{statement} accepted {value!r}")
        # Only MySQL requires `many` for a lone list.
        more = {"many": False} if kind == "mysql" else {}
        for value in ([1], [1, 2], (1, 2)):
            with pytest.raises((TransactionAborted, InvalidRequest), match="does not expand"):
                await served.execute("transaction", IN_LISTS[1], [value], **more)
            with pytest.raises((StoreError, InvalidRequest), match="does not expand"):
                await served.fetch("SELECT id FROM t WHERE id NOT IN (?)", [value])
    assert database.sql(ALL) == before


async def test_mysql_takes_a_container_wherever_it_expects_json(
    request: pytest.FixtureRequest,
) -> None:
    database = filled("mysql", request)
    async with database.served() as served:
        for number, (statement, expected) in enumerate(JSON_POSITIONS.items()):
            for value in ([1, "a"], {"b": [None, 0.5]}):
                await served.execute(ROUTES[number % len(ROUTES)], statement, [value], many=False)
                [row] = database.sql("SELECT doc FROM t WHERE id = 1")
                assert json.loads(row["doc"]) == expected(value), statement
        # Earlier releases stored this too, and a journal may still have such an operation.
        await served.execute("step", "UPDATE t SET name = ?, doc = ?", [{"a": [1]}] * 2)
        assert json.loads(database.sql(ALL)[0]["name"]) == {"a": [1]}
        query = "SELECT id FROM t WHERE doc = ? AND JSON_EXTRACT(doc, '$.a') = ?"
        assert len(await served.fetch(query, [{"a": [1]}, [1]])) == 3
        query = "SELECT id FROM t WHERE JSON_CONTAINS(?, CAST(id AS CHAR)) ORDER BY id"
        assert await served.fetch(query, [[1, 3]]) == [{"id": 1}, {"id": 3}]


async def test_postgres_takes_a_list_for_an_array(request: pytest.FixtureRequest) -> None:
    database = filled("postgres", request)
    async with database.served() as served:
        await served.execute("transaction", "DELETE FROM t WHERE id <> ALL(?)", [[1]], many=False)
    assert database.sql(ALL) == [{"id": 1, "name": "a"}]


@pytest.mark.parametrize("kind", KINDS)
async def test_reused_buffers_insert_what_they_insert_with_the_driver(
    kind: str, request: pytest.FixtureRequest
) -> None:
    def insert(target: Any, statement: str) -> None:
        content = bytearray(1)
        row: list[Any] = [0, content]

        def rows(start: int) -> Any:
            for row[0] in range(start, start + 3):
                content[0] = row[0]
                yield row

        for it in rows(0):
            target.execute(statement, it)
        target.executemany(statement, rows(10))
        target.executemany(statement, deque([(20, b"a")]))
        target.executemany(statement, [])

    ours, theirs = Database(kind, request), Database("sqlite", request)
    statement, query = "INSERT INTO t VALUES (?, ?)", "SELECT * FROM t ORDER BY id"
    for database in (ours, theirs):
        blob = "bytea" if database.kind == "postgres" else "blob"
        database.sql(f"CREATE TABLE t (id integer, content {blob})")
    insert(theirs.driver, statement)
    async with ours.served() as served, served.service.transaction() as tx:
        insert(tx.on("rows"), ours.spelled(statement))
    assert ours.sql(query) == theirs.sql(query)


@pytest.mark.parametrize("kind", KINDS)
async def test_the_parameters_of_another_driver_get_advice(
    kind: str, request: pytest.FixtureRequest
) -> None:
    database = filled(kind, request)
    own, foreign = (r"\$1", "?") if kind == "postgres" else (r"\?", "$1")
    habits: list[tuple[str, Any]] = [("%s", [1]), ("%(id)s", {"id": 1}), (":id", {"id": 1})]
    # SQLite binds these by their position.
    habits += [(foreign, [1]), (":id", [1])] * (kind != "sqlite")
    async with database.served() as served:
        for placeholder, values in habits:
            with pytest.raises((InvalidRequest, TransactionAborted), match=own):
                async with served.service.transaction() as tx:
                    tx.on("rows").execute(f"DELETE FROM t WHERE id = {placeholder}", values)
            with pytest.raises((InvalidRequest, StoreError), match=own):
                await served.store.fetch(f"SELECT * FROM t WHERE id = {placeholder}", values)
    assert len(database.sql(ALL)) == 3


async def test_sqlite_rejects_numbered_placeholders_that_it_would_swap(
    request: pytest.FixtureRequest,
) -> None:
    database = filled("sqlite", request)
    async with database.served() as served:
        with pytest.raises(TransactionAborted, match=r"write \?2"):
            await served.execute("transaction", "UPDATE t SET name = $2 WHERE id = $1", [1, 2])
        for prefix in "$:@":
            with pytest.raises((InvalidRequest, StoreError), match=r"write \?2"):
                await served.fetch(f"SELECT {prefix}2, {prefix}1", [1, 2])
        assert await served.fetch("SELECT $1 + $2 + $1 AS it, '$9' a", [1, 2]) == [
            {"it": 4, "a": "$9"}
        ]


async def test_executemany_takes_the_rows_of_numpy_and_sqlite3(
    request: pytest.FixtureRequest,
) -> None:
    database = filled("sqlite", request)
    database.driver.row_factory = sqlite3.Row
    found = database.driver.execute("SELECT id + 10 FROM u").fetchall()
    async with database.served() as served, served.service.transaction() as tx:
        for rows in (numpy.array([[4], [5]]), found):
            tx.on("rows").executemany("INSERT INTO t (id) VALUES (?)", rows)
    assert [row["id"] for row in database.sql(ALL)] == [1, 2, 3, 4, 5, 11, 12, 13]
