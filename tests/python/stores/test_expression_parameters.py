"""A parameter in an expression has the type of its value, as with the usual driver."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import operator
from datetime import date, datetime, timedelta, timezone
from decimal import Decimal

import psycopg
import pytest

from servers.sql_databases import KINDS, ROUTES, Database
from unanimity import StoreError, TransactionAborted

NOON = datetime(2030, 1, 2, 12)
EAST = timezone(timedelta(hours=5))
# In each pair, the first value is smaller, and its text is greater.
NUMBERS = [(9, 10), (9, 2**40), (9.5, 10.5), (Decimal("9.5"), Decimal("10.5")), (9, Decimal("10"))]
TIMES = [
    (NOON.replace(hour=13, tzinfo=EAST), NOON.replace(tzinfo=timezone.utc)),
    (timedelta(days=9), timedelta(days=10)),
]
CONDITIONS = {
    "? < ?": operator.lt,
    "? >= ?": operator.ge,
    "coalesce(?, NULL) < ?": operator.lt,
    "CASE WHEN id = 1 THEN ? END > ?": operator.gt,
}


@pytest.mark.parametrize("kind", KINDS)
def test_parameters_are_compared_as_in_python(kind: str, request: pytest.FixtureRequest) -> None:
    database = Database(kind, request)
    database.sql("CREATE TABLE t (id integer PRIMARY KEY, n integer, a decimal(30, 2))")
    database.sql("INSERT INTO t VALUES (1, 0, 0)")
    routes = itertools.cycle(ROUTES)

    async def scenario() -> None:
        async with database.served() as served:
            for pair in NUMBERS + TIMES * (kind == "postgres"):
                for condition, holds in CONDITIONS.items():
                    database.sql("UPDATE t SET n = 0")
                    await served.execute(
                        next(routes), f"UPDATE t SET n = 1 WHERE {condition}", pair
                    )
                    found = await served.fetch(f"SELECT id FROM t WHERE {condition}", pair)
                    [row] = database.sql("SELECT n FROM t")
                    assert row["n"] == len(found) == holds(*pair), (condition, pair)
            function = "max" if kind == "sqlite" else "greatest"
            greatest = f"CAST({function}(?, ?) AS decimal(30, 2))"
            for pair in NUMBERS:
                await served.execute(next(routes), f"UPDATE t SET a = {greatest}", pair)
                assert database.sql("SELECT a FROM t") == [{"a": pair[1]}], pair
            rows = [[1, 9, Decimal("10.5")], [2, 9.5, 10]]
            statement = f"INSERT INTO t (id, a) VALUES (1 + ?, {greatest})"
            await served.execute("transaction", statement, rows, many=True)
            assert database.sql("SELECT a FROM t WHERE id > 1 ORDER BY id") == [
                {"a": 10.5},
                {"a": 10},
            ]
            query = "SELECT id FROM t WHERE a * 2 > ? AND id > 1"
            assert await served.fetch(query, [Decimal("20.5")]) == [{"id": 2}]

    asyncio.run(scenario())


def test_postgres_expressions_match_psycopg(request: pytest.FixtureRequest) -> None:
    database = Database("postgres", request)
    database.sql("CREATE TABLE t (n int, day date, doc jsonb, name text, result text)")
    database.sql("""INSERT INTO t VALUES (7, '2030-01-02', '["a", "b"]', '1234')""")
    cases = [
        ("n / ?", [2.0]),
        ("n / ?", [2]),
        ("? / n", [Decimal(14) / 4]),
        ("n * ?", [Decimal("1.5")]),
        ("day < ?", [NOON]),
        ("day = ?", [NOON]),
        ("day BETWEEN ? AND ?", [NOON, date(2031, 1, 1)]),
        ("doc ->> ?", [1]),
        ("doc - ?", [1]),
        ("doc - ?", ["a"]),
        ("t.doc - ? - ?", [-1, "a"]),
        ("n - ?", [1]),
        ("substring(name FROM ?)", [2]),
        ("least(?, ?, ?)", [9, None, 10]),
        ("greatest(?, ?)", [9, "10"]),
        ("n / nullif(?, 0)", [Decimal(2)]),
        ("n / abs(?)", [2]),
        ("n * ?", [3_000_000_000]),
        ("n < ?", [7.5]),
        ("coalesce(?, 0)", [2.5]),
        ("round(?)", [Decimal("2.5")]),
        ("abs(?)", [Decimal("-12345678901234.5678")]),
        ("coalesce(?, day)", [NOON]),
        ("day = ANY(?)", [[NOON]]),
        ("? AT TIME ZONE 'Asia/Tokyo'", [NOON]),
        ("day::timestamp - ?", [timedelta(hours=1)]),
    ]

    async def scenario() -> None:
        async with database.served() as served:
            for expression, values in cases:
                query = f"SELECT ({expression})::text AS result FROM t"
                expected = database.sql(query, values)
                statement = f"UPDATE t SET result = ({expression})::text"
                for route in ROUTES:
                    database.sql("UPDATE t SET result = NULL")
                    await served.execute(route, statement, values, many=False)
                    assert database.sql("SELECT result FROM t") == expected, (expression, route)
                assert await served.fetch(query, values) == expected, expression
            # The type of one row's value does not affect the other rows.
            rows = [[2], [2.0], [None]] * 6
            for route in ROUTES:
                database.sql("TRUNCATE t")
                await served.execute(
                    route, "INSERT INTO t (result) VALUES (7 / ?)", rows, many=True
                )
                stored = database.sql("SELECT result FROM t")
                assert [row["result"] for row in stored] == ["3", "3.5", None] * 6, route

    asyncio.run(scenario())


@pytest.mark.parametrize("route", ROUTES)
def test_postgres_still_converts_values_for_text(
    route: str, request: pytest.FixtureRequest
) -> None:
    """These statements fail with psycopg, or store another value."""
    database = Database("postgres", request)
    database.sql("CREATE TABLE t (name text, n int)")

    async def scenario() -> None:
        async with database.served() as served:
            await served.execute(route, "INSERT INTO t VALUES (?, 0)", [NOON])
            assert database.sql("SELECT name FROM t") == [{"name": "2030-01-02T12:00:00"}]
            await served.execute(route, "UPDATE t SET name = coalesce(?, ?)", [7, "none"])
            statement = "UPDATE t SET n = 1 WHERE name = ? AND name = lower(?) AND ? < ?"
            await served.execute(route, statement, [7, 7, 9, 10])
            database.sql("CREATE TABLE prices AS SELECT 5::money AS price")
            await served.execute(route, "UPDATE prices SET price = price - ?", [2])
            assert database.sql("SELECT price::numeric FROM prices") == [{"price": 3}]
            with pytest.raises(TransactionAborted, match="integer"):
                await served.execute(route, "UPDATE t SET n = ?", [2.5])
            assert database.sql("SELECT * FROM t") == [{"name": "7", "n": 1}]

    asyncio.run(scenario())


@pytest.mark.parametrize("route", ROUTES)
async def test_postgres_orders_a_number_as_psycopg_does_and_never_as_text(route, request):
    database = Database("postgres", request)
    database.sql(
        "CREATE TABLE t AS SELECT 9 AS n, 16777216::real AS r, '9'::varchar AS label, "
        """'{"n": 9}'::jsonb AS doc, false AS found"""
    )
    shapes = ["{} > ?", "? <= {}", "{} > (?)", "{} BETWEEN ? AND ?", "greatest({}, ?) = ?"]
    subjects = ["n", "r", "label", "doc->>'n'", "(doc->>'n')::int"]
    cases = itertools.product(shapes, subjects, [30, 2**24 + 1, 2**40, 30.5, Decimal(30)])
    async with database.served() as served:
        for shape, subject, value in cases:
            condition, values = shape.format(subject), [value] * shape.count("?")
            query, change = (
                f"SELECT {condition} AS found FROM t",
                f"UPDATE t SET found = ({condition})",
            )
            try:
                expected = database.sql(query, values)
            except psycopg.Error:
                with pytest.raises(TransactionAborted, match=r"text|character varying"):
                    await served.execute(route, change, values)
                with pytest.raises(StoreError, match=r"text|character varying"):
                    await served.fetch(query, values)
            else:
                if value != 2**40:
                    await served.execute(route, change, values)
                    assert database.sql("SELECT found FROM t") == expected, (condition, value)
                    assert await served.fetch(query, values) == expected, (condition, value)


@pytest.mark.parametrize("route", ROUTES)
async def test_postgres_orders_no_number_as_text_in_a_larger_expression(route, request):
    database = Database("postgres", request)
    database.sql("CREATE TABLE t AS SELECT '9'::text AS label, '0'::text AS low, false AS found")
    rejected = [
        "label BETWEEN t.low AND ?",
        "label BETWEEN SYMMETRIC ? AND low",
        "? NOT BETWEEN low AND label",
        "'\N{EURO SIGN}' > low AND (?, 0) < (label, 1)",
        "label > ANY(ARRAY[?])",
        "label > (SELECT ?)",
        "label > coalesce(?, label)",
        "coalesce(?, '0') <= label",
        "label > CASE WHEN found THEN low ELSE ? END",
        "CASE WHEN NOT found THEN coalesce(?, low) ELSE low END NOT BETWEEN low AND label",
        "label BETWEEN lower(low) AND nullif(?, low)",
        "label > (SELECT min(coalesce(?, low)) FROM t)",
        "label = (SELECT label FROM t ORDER BY low, coalesce(?, label) DESC)",
        "label > ALL(VALUES (low), (?))",
        "label ~>~ ?",
        "label OPERATOR(pg_catalog.>) ?",
        'label > ? COLLATE "C"',
        "label > ? AND length(low) < $1::int",
        "label > (WITH p AS (SELECT ? AS v) SELECT v FROM p)",
        "EXISTS (SELECT FROM (VALUES (?)) v(x) WHERE label OPERATOR(pg_catalog.>) x)",
        "EXISTS (SELECT FROM (VALUES (low, ?)) v(w, x) WHERE label = x OR label > v.x)",
        "EXISTS (SELECT FROM (VALUES (low), (?)) AS v (x) WHERE x > label)",
        "EXISTS (SELECT FROM (VALUES (?)) v WHERE label = column1 OR label > column1)",
        "EXISTS (SELECT FROM (SELECT ? x) v WHERE label = x OR label > x)",
        "EXISTS (WITH p(w, x) AS (SELECT 1, ?) SELECT FROM p WHERE label = x OR label > x)",
        "EXISTS (WITH p AS (SELECT ? AS x), q AS (SELECT p.x AS y FROM p WHERE label = x) "
        'SELECT FROM q ORDER BY "y")',
    ]
    of_lists = ["label > ANY(?)", "label > ALL(?)", "ARRAY[label] > ?"]
    cases = [*((it, 30) for it in rejected), *itertools.product(of_lists, [[30], (None, 2.5)])]
    harmless = [
        "lower(label) = ?",
        "lower(low) NOT IN (?)",
        "length(?) > 0",
        "label = CASE WHEN label > low THEN ? ELSE low END",
        "low < CASE label WHEN ? THEN label END",
        "label > nullif(low, ?)",
        "low BETWEEN low AND label AND ? IN (label)",
        "label >= lower(?)",
        "label < ? || 'x'",
        "length(low) < ? AND label = $1::text",
        "EXISTS (SELECT FROM (VALUES (?)) v(x) WHERE label = x AND label > low)",
        "EXISTS (SELECT FROM (VALUES (?, low)) v(x, y) WHERE label = x AND label > y)",
    ]
    async with database.served() as served:
        for condition, value in cases:
            change = f"UPDATE t SET found = true WHERE {condition}"
            with pytest.raises(TransactionAborted, match=r"text|collations"):
                await served.execute(route, change, [value], many=False)
            with pytest.raises(StoreError, match=r"text|collations"):
                await served.fetch(f"SELECT 1 FROM t WHERE {condition}", [value])
        for condition, value in [
            *((it, 9) for it in harmless),
            ("label = ANY(?)", [9]),
            ("label > ALL(?)", ["30"]),
            ("length(label) < ALL(?)", [30]),
        ]:
            change = f"UPDATE t SET low = low WHERE {condition}"
            await served.execute(route, change, [value], many=False)
            assert await served.fetch(f"SELECT 1 FROM t WHERE {condition}", [value]), condition
        query = "SELECT 1 FROM t WHERE lower(low) < ? AND lower(label) = ?"
        assert await served.fetch(query, [date(2030, 1, 2), 9])


def test_sqlite_keeps_the_digits_of_a_decimal_in_text(request: pytest.FixtureRequest) -> None:
    database = Database("sqlite", request)
    database.sql("CREATE TABLE t (price text)")
    price = Decimal("12345678901234567890.10")

    async def scenario() -> None:
        async with database.served() as served:
            await served.execute("transaction", "INSERT INTO t VALUES (coalesce(?, 0))", [price])
            query = "SELECT price FROM t WHERE price = ? AND price > ?"
            assert await served.fetch(query, [price, Decimal(9)]) == [{"price": str(price)}]
            assert await served.fetch(query, [Decimal("12345678901234567890.11"), 0]) == []
            database.sql("UPDATE t SET price = '100.00'")
            for value, expected in [("200.50", "200.5"), ("9", "200.5")]:
                statement = "UPDATE t SET price = min(max(price, ?), ?)"
                await served.execute("step", statement, [Decimal(value), Decimal(1000)])
                assert database.sql("SELECT price FROM t") == [{"price": expected}]

    asyncio.run(scenario())


@pytest.mark.parametrize("route", ROUTES)
async def test_an_int_removes_an_element_of_jsonb(route: str, request: pytest.FixtureRequest):
    database = Database("postgres", request)
    database.sql("""CREATE TABLE t AS SELECT '["a", "b", "0", "1"]'::jsonb AS doc""")
    async with database.served() as served:
        for value, left in ((1, ["a", "0", "1"]), ("1", ["a", "0"]), (0, ["0"])):
            await served.execute(route, "UPDATE t SET doc = doc - ?", [value])
            assert database.sql("SELECT doc FROM t") == [{"doc": left}]


@pytest.mark.parametrize("expression", ["day + ?", "day - ?", "address - ?"])
async def test_an_int_is_an_offset_from_a_date_or_an_address(
    expression: str, request: pytest.FixtureRequest
) -> None:
    database = Database("postgres", request)
    database.sql("CREATE TABLE t (day date, address inet, result text)")
    database.sql("INSERT INTO t VALUES ('2030-01-02', '10.0.0.50')")
    query = f"SELECT ({expression})::text AS result FROM t"
    async with database.served() as served:
        for offset, route in enumerate(ROUTES, 1):
            await served.execute(route, f"UPDATE t SET result = ({expression})::text", [offset])
            assert database.sql("SELECT result FROM t") == database.sql(query, [offset]), route
        assert await served.fetch(query, [7]) == database.sql(query, [7])


async def test_an_int_can_be_an_amount_or_seconds(request: pytest.FixtureRequest) -> None:
    database = Database("postgres", request)
    database.sql("CREATE TABLE t AS SELECT 5::money AS price, interval '1s' AS wait")
    half = "pg_typeof(price / ?)::text AS half"
    query = f"SELECT {half}, (price + ?) = 7::money AS ok, (wait + ?)::text AS w FROM t"
    async with database.served() as served:
        assert await served.fetch(query, [2] * 3) == [
            {"half": "money", "ok": True, "w": "00:00:03"}
        ]


def untyped(expression: str, error: type[Exception], message: str) -> object:
    reason = "a write with only ints is sent without asking for types"
    mark = pytest.mark.xfail(
        strict=True, raises=pytest.RaisesExc(error, match=message), reason=reason
    )
    return pytest.param(expression, marks=mark)


@pytest.mark.parametrize(
    "expression",
    [
        untyped("ids || ?", TransactionAborted, "malformed array literal"),
        "price / ?",
    ],
)
async def test_an_int_keeps_its_type_beside_an_array_or_money(
    expression: str, request: pytest.FixtureRequest
) -> None:
    database = Database("postgres", request)
    database.sql("CREATE TABLE t AS SELECT ARRAY[1] AS ids, 5::money AS price, '' AS result")
    expected = database.sql(f"SELECT ({expression})::text AS result FROM t", [2])
    async with database.served() as served:
        await served.execute("transaction", f"UPDATE t SET result = ({expression})::text", [2])
    assert database.sql("SELECT result FROM t") == expected


@pytest.mark.parametrize("kind", [it for it in KINDS if it != "postgres"])
def test_bytes_stay_bytes_in_an_expression(kind: str, request: pytest.FixtureRequest) -> None:
    database = Database(kind, request)
    database.sql("CREATE TABLE t (id integer PRIMARY KEY, a blob)")

    async def scenario() -> None:
        async with database.served() as served:
            for number, value in enumerate([b"\xff\xfe", "\N{EURO SIGN}a".encode(), b"Ab"]):
                assert await served.fetch("SELECT ? AS a", [value]) == [{"a": value}]
                query = "SELECT CASE WHEN ? = ? THEN 1 ELSE 0 END AS a"
                equal = await served.fetch(query, [value, value.lower()])
                assert equal == [{"a": value == value.lower()}]
                insert = "INSERT INTO t VALUES (?, substr(?, 1, 1))"
                await served.execute("transaction", insert, [number, value])
                assert database.sql(f"SELECT a FROM t WHERE id = {number}") == [{"a": value[:1]}]

    asyncio.run(scenario())


def test_mysql_matches_bytes_like_pymysql(request: pytest.FixtureRequest) -> None:
    database = Database("mysql", request)
    columns = ["binary(4)", "varchar(9) CHARACTER SET latin1"]
    if is_mariadb := "MariaDB" in database.sql("SELECT version() AS v")[0]["v"]:
        columns += ["inet4", "inet6", "uuid"]

    async def scenario() -> None:
        async with database.served() as served:
            for column, pair in itertools.product(columns, [b"\x11\x11", b"\x81\x81", b"\xc3\xa9"]):
                if "latin1" in column and pair == "é".encode():
                    continue  # Text, which has a test of its own.
                value = pair * (8 if column in ("inet6", "uuid") else 2)
                database.sql("DROP TABLE IF EXISTS t")
                database.sql(f"CREATE TABLE t (a {column})")
                insert = served.execute("transaction", "INSERT INTO t VALUES (?)", [value])
                if not is_mariadb and "latin1" in column and not value.isascii():
                    # MySQL takes the parameter of a text column for UTF-8.
                    with pytest.raises(TransactionAborted, match="not valid UTF-8; pass a str"):
                        await insert
                    continue
                await insert
                query = "SELECT count(*) AS n FROM t WHERE a = "
                assert database.sql(f"{query} X'{value.hex()}'") == [{"n": 1}], (column, value)
                assert await served.fetch(f"{query} ?", [value]) == [{"n": 1}], (column, value)
            database.sql("CREATE TABLE names AS SELECT 'Ann' AS a")
            query = "SELECT a FROM names WHERE a = ?"
            assert await served.fetch(query, [b"ann"]) == database.sql(query, [b"ann"])

    asyncio.run(scenario())


@pytest.mark.parametrize(
    ("unit", "column"), [("\N{EURO SIGN}", "longtext"), (b"a", "longblob"), (b"\xff", "longblob")]
)
def test_a_mysql_union_keeps_long_values(unit, column, request: pytest.FixtureRequest) -> None:
    database = Database("mysql", request)
    database.sql(f"CREATE TABLE t (a {column})")
    rows = "SELECT ? AS a UNION ALL SELECT ?"

    async def scenario() -> None:
        async with database.served() as served:
            for length in (0, 5_000, 15_000, 30_000, 70_000, 300_000):
                values = [unit, unit * length]
                for source in (rows, f"SELECT a FROM ({rows}) AS derived"):
                    database.sql("DELETE FROM t")
                    await served.execute("transaction", f"INSERT INTO t {source}", values)
                    found = database.sql("SELECT char_length(a) AS n FROM t ORDER BY n")
                    assert [it["n"] for it in found] == sorted([1, length])
                query = "WITH c AS (SELECT ? AS a) SELECT a FROM c"
                assert await served.fetch(query, [unit * length]) == [{"a": unit * length}]

    asyncio.run(scenario())


async def test_mysql_takes_bytes_as_text_in_json(request: pytest.FixtureRequest) -> None:
    database = Database("mysql", request)
    database.sql("CREATE TABLE t (j json)")
    uses = [
        """JSON_CONTAINS('{"a": "é"}', %s)""",
        "JSON_VALID(%s)",
        "JSON_ARRAY(%s)",
        "JSON_OBJECT('a', %s)",
        "JSON_SET('{}', '$.a', %s)",
    ]
    if "MariaDB" not in database.sql("SELECT version() AS v")[0]["v"]:
        uses.append("CAST(%s AS JSON)")
    choices = [
        "?",
        "(?)",
        "(SELECT ?)",
        "COALESCE(?, '1')",
        "CASE WHEN 1 THEN ? END",
        "IFNULL(NULLIF(?, ''), '1')",
    ]
    text = '{"a": "é"}'
    async with database.served() as served:
        for use, argument in itertools.product(uses, [*choices, "TRIM(?)"]):
            query = f"SELECT CAST({use % argument} AS CHAR) AS a"
            expected = await served.fetch(query, [text])
            assert await served.fetch(query, [text.encode()]) == expected, query
        query = "WITH c AS (SELECT ? AS v) SELECT JSON_VALUE(v, '$.a') AS a FROM c"
        assert await served.fetch(query, [text.encode()]) == [{"a": "é"}]
        for choice in choices:
            await served.execute("transaction", f"INSERT INTO t VALUES ({choice})", [text.encode()])
            await served.execute("transaction", f"UPDATE t SET j = {choice}", [text.encode()])
        stored = database.sql("SELECT JSON_UNQUOTE(JSON_EXTRACT(j, '$.a')) AS a FROM t")
        assert stored == [{"a": "é"}] * len(choices)


async def test_mysql_keeps_binary_data_out_of_json(request: pytest.FixtureRequest) -> None:
    database = Database("mysql", request)
    database.sql("CREATE TABLE t (j json)")
    async with database.served() as served:
        for use in ["JSON_ARRAY(?)", "JSON_OBJECT('a', ?)", "JSON_SET('{}', '$.a', ?)"]:
            with pytest.raises(TransactionAborted, match="not valid UTF-8; pass a str"):
                await served.execute("transaction", f"INSERT INTO t VALUES ({use})", [b"\xff"])
        for use in ["?", "COALESCE(?, '1')", "JSON_MERGE_PATCH('{}', ?)"]:
            insert = f"INSERT INTO t VALUES ({use})"
            # MariaDB's functions return NULL for any invalid document.
            with contextlib.suppress(TransactionAborted):
                await served.execute("transaction", insert, [b'{"a": "\xff"}'])
            assert database.sql("SELECT count(j) AS n FROM t") == [{"n": 0}], use
        query = "SELECT CAST(JSON_ARRAY(HEX(SUBSTR(?, 1, 1))) AS CHAR) AS a"
        for value in [b"\xc3", "é".encode()]:
            assert await served.fetch(query, [value]) == [{"a": '["C3"]'}]


async def test_a_mysql_union_keeps_long_json_arguments(request: pytest.FixtureRequest) -> None:
    database = Database("mysql", request)
    query = "SELECT max(char_length(a)) AS n FROM (SELECT JSON_UNQUOTE(?) AS a UNION SELECT 'x') u"
    async with database.served() as served:
        for value in ["a" * 70_000, b"a" * 70_000]:
            assert await served.fetch(query, [value]) == [{"n": 70_000}]


@pytest.mark.parametrize("column", ["longtext", "char(20)"])
async def test_mysql_converts_text_for_a_latin1_column(
    column, request: pytest.FixtureRequest
) -> None:
    database = Database("mysql", request)
    database.sql(f"CREATE TABLE t (a {column} CHARACTER SET latin1)")
    cases = [("?", "é" * n) for n in (1, 2, 8)]  # Two have the lengths of packed types.
    cases += [(use, "Café") for use in ("COALESCE(?, a)", "(SELECT ?)")]
    cases = [(use, text, text.encode()) for use, text in cases]
    if column == "longtext":
        long = "Café" * 14_000
        cases += [("?", long, long.encode()), ("CONVERT(? USING latin1)", long, long)]
    database.sql("INSERT INTO t VALUES ('')")
    async with database.served() as served:
        for use, text, value in cases:
            await served.execute("transaction", f"UPDATE t SET a = {use}", [value])
            assert database.sql("SELECT a FROM t") == [{"a": text}], use
            query = "SELECT count(*) AS n FROM t WHERE a = ?"
            assert await served.fetch(query, [value]) == [{"n": 1}], use


@pytest.mark.parametrize("charset", ["latin1", "utf16"])
async def test_mysql_treats_bytes_like_their_text_beside_a_text_column(
    charset, request: pytest.FixtureRequest
) -> None:
    database = Database("mysql", request)
    database.sql(f"CREATE TABLE t (id binary(2), a varchar(99) CHARACTER SET {charset}, j json)")
    uses = [
        "?",
        "TRIM(?)",
        "LEFT(?, 2)",
        "CONCAT(?, 'é')",
        "COALESCE(?, NULL)",
        "IF(1 < 2, ?, NULL)",
        "CASE WHEN 1 < 2 AND 2 < 3 THEN ? ELSE 'thé' END",
        "CASE WHEN 1 > 2 THEN ? ELSE 'thé' END",
        f"CONVERT(? USING {charset})",
    ]
    writes = [
        "UPDATE t SET a = %s WHERE id = x'ffff'",
        "UPDATE t JOIN (SELECT %s AS x) s SET a = x",
        "INSERT INTO t (a) VALUES (%s)",
        "INSERT INTO t (j, a) SELECT NULL, NULL UNION ALL SELECT NULL, %s",
        "INSERT INTO t (a) WITH c AS (SELECT %s AS x) SELECT x FROM c",
    ]
    conditions = ["(a, id) = (?, x'ffff')", "a = COALESCE(?, a)", "a LIKE CONCAT(?, '%')"]
    # Some have the lengths of packed types.
    texts = ["milk", "thé", "crème", "é" * 8]
    stored = "SELECT a FROM t WHERE a IS NOT NULL"
    async with database.served() as served:
        for (write, use), text in zip(itertools.product(writes, uses), itertools.cycle(texts)):
            [expected] = database.sql(f"SELECT {use} AS a", [text])
            for value in (text, text.encode()):
                database.sql("DELETE FROM t")
                database.sql("INSERT INTO t (id) VALUES (x'ffff')")
                await served.execute("transaction", write % use, [value])
                assert database.sql(stored) == [expected], (write % use, value)
        for text in texts:
            await served.execute("transaction", "UPDATE t SET id = x'ffff', a = ?", [text.encode()])
            for condition in conditions:
                query = f"SELECT DISTINCT a FROM t WHERE {condition}"
                assert await served.fetch(query, [text.encode()]) == [{"a": text}], condition
        statement = "UPDATE t JOIN (SELECT ? AS x) s SET j = x"
        await served.execute("transaction", statement, ['"é"'.encode()])
        assert database.sql("SELECT DISTINCT JSON_UNQUOTE(j) AS a FROM t") == [{"a": "é"}]


async def test_mysql_keeps_bytes_binary_beside_a_binary_column(
    request: pytest.FixtureRequest,
) -> None:
    database = Database("mysql", request)
    database.sql("CREATE TABLE t (name text, b blob)")
    async with database.served() as served:
        for use, values in [
            ("NULLIF(?, '')", [b" "]),
            ("NULLIF(?, ?)", [b"abc", b"ABC"]),
            ("LEFT(?, 1)", ["é".encode()]),
        ]:
            expected = database.sql(f"SELECT {use.replace('?', 'BINARY ?')} AS b", values)
            database.sql("DELETE FROM t")
            await served.execute("transaction", f"INSERT INTO t VALUES ('a', {use})", values)
            assert database.sql("SELECT b FROM t") == expected, use
            await served.execute("transaction", f"UPDATE t SET b = {use} WHERE name = 'a'", values)
            assert database.sql("SELECT b FROM t") == expected, use
        union = "INSERT INTO t (name, b) SELECT 'b', ? UNION SELECT 'b', ?"
        await served.execute("transaction", union, [b"a", b"A"])
        assert database.sql("SELECT count(*) AS n FROM t WHERE name = 'b'") == [{"n": 2}]
        statement = "UPDATE t SET name = JSON_ARRAY(INET6_NTOA(?))"
        await served.execute("transaction", statement, [bytes([10, 0, 0, 1])])
        assert database.sql("SELECT DISTINCT name FROM t") == [{"name": '["10.0.0.1"]'}]


async def test_mysql_treats_bytes_like_their_text_where_no_binary_string_is_needed(
    request: pytest.FixtureRequest,
) -> None:
    database = Database("mysql", request)
    latin1 = "varchar(99) CHARACTER SET latin1"
    database.sql("CREATE TABLE f (id int, a varbinary(99), b blob)")
    database.sql(f"CREATE TABLE t (id int PRIMARY KEY, a {latin1}, `from` {latin1})")
    database.sql(f"CREATE PROCEDURE assign(s {latin1}) UPDATE t SET a = s")
    database.sql("INSERT INTO f VALUES (1, 'a', x'ff')")
    aliased = "DELETE t FROM t JOIN (SELECT a AS x FROM t GROUP BY a) s"
    appended = "UPDATE f STRAIGHT_JOIN t USING (id) SET `from` = CONCAT(`from`, ?)"
    rejects_appended = database.driver.get_server_info().startswith("8.4.")
    statements = [
        appended,
        appended.replace("?", "CAST(? AS CHAR)"),
        "CALL assign(?)",
        "UPDATE f JOIN t USING (id) SET t.a = ?",
        "UPDATE f STRAIGHT_JOIN t USING (id) SET `from` = TRIM(?)",
        "UPDATE t, f SET t.a = 'found' WHERE HEX(b) = ?",
        "UPDATE f SET b = UNHEX(SHA2(LOWER(?), 256))",
        "UPDATE f SET b = CHAR_LENGTH(?)",
        "INSERT INTO t (id, a) SELECT 2, IF(b IS NULL, 'none', ?) FROM f",
        "INSERT INTO t (id, a) VALUES ((SELECT id + 1 FROM f WHERE b > ''), LEFT(?, 3))",
        f"{aliased} WHERE x = ?",
        f"{aliased} WHERE x LIKE CONCAT('%', ?, '%')",
    ]
    async with database.served() as served:
        for statement, text in itertools.product(statements, ["Zoë", "René", "ff"]):
            results = []
            for value in (text, text.encode()):
                database.sql("DELETE FROM t")
                database.sql("INSERT INTO t VALUES (1, 'Zoë', 'a')")
                database.sql("UPDATE f SET b = x'ff'")
                with (
                    pytest.raises(TransactionAborted, match="error 1267")
                    if rejects_appended and statement == appended
                    else contextlib.nullcontext()
                ):
                    await served.execute("transaction", statement, [value])
                results.append(database.sql("SELECT b, t.* FROM f LEFT JOIN t ON 1 ORDER BY 2"))
            assert results[0] == results[1], (statement, text)
