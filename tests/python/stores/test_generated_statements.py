"""A generated statement gives the result of a reference that needs no guess, or is rejected."""

import itertools
import random
from datetime import datetime, timedelta, timezone
from decimal import Decimal

import pymysql
import pytest

import suite
from oracles.sql_grammar import FAMILIES, Grammar
from servers.sql_databases import DRIVER_ERRORS, ROUTES, Database
from unanimity import SqliteStore, StoreError, TransactionAborted

# Floats hold these exactly, and their text has a different order.
DECIMALS = [Decimal(it) for it in ("-5", "2", "9", "9.50", "10", "20.00", "100.25")]
MOMENTS = [datetime(2030, 6, 1, 9, tzinfo=timezone.utc) + timedelta(hours=it) for it in range(6)]
ARITHMETIC = ("<V> + <V>", "<V>*-2", "abs(<V>)", "50")
EXTREMES = ("GREATEST(<V>, <K>)", "LEAST(<K>, <V>)", "IF(<C>, <V>, <V>)")
ALL = "SELECT * FROM t ORDER BY id"


def result_of(database, text, values):
    """Return the rows of a query, or those of `t` after a change, which is rolled back."""
    if text[0] in "SW":
        return database.sql(text, values)
    database.sql("BEGIN")
    try:
        database.sql(text, values)
        return database.sql(ALL)
    finally:
        database.sql("ROLLBACK")


async def compare(database, grammar, types, values, plain, mark="?"):
    """Run each statement with the driver and `plain` values, and then with the store."""
    chance, rejected, differences = grammar.chance, [], []
    count = suite.sized(gate=60, long=600, release=5_000)
    for table, columns in FAMILIES.items():
        declared = ", ".join(f"{name} {types[family]}" for name, family in columns.items())
        database.sql(grammar.spelled(f"CREATE TABLE {table} (id integer PRIMARY KEY, {declared})"))
        for id in range(1, 7):
            row = chance.choices([*map(plain, values), None], k=len(columns))
            database.sql(f"INSERT INTO {table} VALUES ({id}{', ?' * len(row)})", row)
    database.sql("CREATE TABLE original AS SELECT * FROM t")
    compared, invalid, original = 0, 0, database.sql(ALL)
    async with database.served() as served:
        for _ in suite.budgeted(range(2 * count), 30):
            if compared == count:
                break
            text = grammar.statement()
            given, is_query = chance.choices(values, k=text.count("?")), text[0] in "SW"
            try:
                expected = result_of(database, text.replace("?", mark), [*map(plain, given)])
            except DRIVER_ERRORS:
                invalid += 1
                assert invalid < count / 10, text
                continue
            compared += 1
            try:
                if is_query:
                    found = await served.fetch(text, given)
                else:
                    await served.execute(chance.choice(ROUTES), text, given)
                    found = database.sql(ALL)
                    if found != original:
                        database.sql("DELETE FROM t")
                        database.sql("INSERT INTO t SELECT * FROM original")
            except (StoreError, TransactionAborted) as error:
                rejected.append(f"{text}: {error}")
                assert database.sql(ALL) == original
                continue
            if found != expected:
                differences.append(f"{text} with {[*map(str, given)]}")
    print(f"{compared} statements, {len(differences)} different, {len(rejected)} rejected")
    print(*sorted(differences, key=len)[:5], *sorted(rejected, key=len)[:5], sep="\n")
    assert not differences and len(rejected) < compared / 10


async def test_sqlite_treats_decimals_like_floats(request):
    values = (*ARITHMETIC, "? / 4", "max(<V>, <V>)", "min(<V>, <V>)", "iif(<C>, <V>, <V>)")
    grammar = Grammar(random.Random(suite.seed()), "sqlite", "a", values, ("<V> IS NOT <V>",))
    types = {"a": "decimal(10, 2)", "b": "text"}
    await compare(Database("sqlite", request), grammar, types, DECIMALS, float)


@pytest.mark.long
async def test_the_comparison_detects_a_planted_binding(request, monkeypatch):
    def as_text(store, query, values):
        return fetch(store, query, [*map(str, values)])

    grammar, fetch = Grammar(random.Random(1), "sqlite", "a", ARITHMETIC), SqliteStore.fetch
    # SQLite sorts every string after every number.
    monkeypatch.setattr(grammar, "statement", lambda: "SELECT id FROM t WHERE ? < 1000 ORDER BY id")
    monkeypatch.setattr(suite, "sized", lambda **_: 1)
    types = {"a": "decimal(10, 2)", "b": "text"}
    await compare(Database("sqlite", request), grammar, types, DECIMALS, float)
    monkeypatch.setattr(SqliteStore, "fetch", as_text)
    with pytest.raises(AssertionError, match=r"assert \(not \[.SELECT id FROM t"):
        await compare(Database("sqlite", request), grammar, types, DECIMALS, float)


async def test_mysql_treats_decimals_like_literals(request):
    grammar = Grammar(random.Random(suite.seed()), "mysql", "a", ARITHMETIC + EXTREMES)
    database = Database("mysql", request)
    # MySQL does not accept a number for a JSON column.
    other = "json" if "MariaDB" in database.driver.get_server_info() else "text"
    await compare(database, grammar, {"a": "decimal(10, 2)", "b": other}, DECIMALS, Decimal)


async def test_mysql_treats_instants_like_a_session_in_utc(request):
    values = (*EXTREMES, "<V> + INTERVAL 1 HOUR", "DATE_SUB(<V>, INTERVAL 0 DAY)")
    conditions = ("TIMESTAMPDIFF(HOUR, <V>, <V>) <O> 1",)
    grammar = Grammar(random.Random(suite.seed()), "mysql", "ab", values, conditions)
    database = Database("mysql", request)
    assert database.sql("SELECT NOW() <> UTC_TIMESTAMP() AS it") == [{"it": 1}]
    database.sql("SET time_zone = '+00:00'")
    types = {"a": "timestamp NULL", "b": "datetime"}
    # The driver's literals are strings, so that NULLIF and date arithmetic would return text.
    typed = "CAST(? AS DATETIME)"
    await compare(database, grammar, types, MOMENTS, lambda it: it.replace(tzinfo=None), typed)


@pytest.mark.parametrize(
    ("types", "values", "forms"),
    [
        (("numeric(10, 2)", "float8"), [*DECIMALS, 2, 9, 10, 9.5, 20.0], (*ARITHMETIC, "<V> / 4")),
        (("timestamptz", "date"), [*MOMENTS, MOMENTS[0].date()], ("<V> + INTERVAL '1 hour'",)),
    ],
    ids=["numbers", "instants"],
)
async def test_postgres_treats_values_like_psycopg(types, values, forms, request):
    grammar = Grammar(random.Random(suite.seed()), "postgres", "ab", forms + EXTREMES[:2])
    types = dict(zip("ab", types, strict=True))
    await compare(Database("postgres", request), grammar, types, values, lambda it: it)


@pytest.mark.parametrize(
    ("kind", "columns", "value", "cure"),
    [
        ("sqlite", "a text, b real", Decimal(9), "CAST(? AS NUMERIC)"),
        (
            "mysql",
            "a timestamp NULL, b datetime",
            MOMENTS[0],
            "CONVERT_TZ(?, '+00:00', @@time_zone)",
        ),
    ],
)
async def test_an_ambiguous_parameter_is_rejected_with_a_cure(kind, columns, value, cure, request):
    database = Database(kind, request)
    database.sql(f"CREATE TABLE t ({columns})")
    async with database.served() as served:
        for route in ROUTES:
            await served.execute(route, "INSERT INTO t (a) VALUES (?)", [value])
            for condition in ("COALESCE(a, b) >= COALESCE(?, b)", f"a = {'(' * 400}?{')' * 400}"):
                with pytest.raises(TransactionAborted) as caught:
                    await served.execute(route, f"DELETE FROM t WHERE {condition}", [value])
                assert cure in str(caught.value)
            statement = f"DELETE FROM t WHERE COALESCE(a, b) >= COALESCE({cure}, b)"
            await served.execute(route, statement, [value], expect_rows=1)


async def test_mysql_updates_with_an_instant_next_to_a_subquery(request):
    database = Database("mysql", request)
    for table in "tu":
        database.sql(f"CREATE TABLE {table} (id int PRIMARY KEY, a timestamp NULL)")
        database.sql(f"INSERT INTO {table} VALUES (1, FROM_UNIXTIME(?))", [MOMENTS[0].timestamp()])
    statement = (
        "UPDATE t JOIN (SELECT * FROM u) x ON t.id = x.id SET t.a = t.a "
        "WHERE NOT (CASE ? WHEN t.a THEN x.a END NOT IN "
        "(SELECT COALESCE(MAX(y.a), ?) FROM (SELECT * FROM u) y WHERE y.a = ?))"
    )
    async with database.served() as served:
        for route in ROUTES:
            await served.execute(route, statement, [MOMENTS[0]] * 3, expect_rows=1)
        body = "BEGIN SET time_zone = '-09:00'; RETURN 1; END"
        database.sql(f"CREATE FUNCTION travel() RETURNS int DETERMINISTIC {body}")
        async with served.service.transaction() as tx:
            tx.on("rows").execute("SELECT travel()")
            tx.on("rows").execute(statement, [MOMENTS[0]] * 3, expect_rows=1)


async def test_mysql_matches_and_sorts_an_instant_that_nullif_returns(request):
    database, at = Database("mysql", request), MOMENTS[0]
    database.sql("SET time_zone = '+00:00'")
    matched = "WHERE TIMESTAMPDIFF(HOUR, ?, CASE NULLIF(?, a) WHEN b THEN b END) <= 1"
    ordered = "ORDER BY COALESCE(a, NULLIF(GREATEST(?, b), DATE_SUB(?, INTERVAL 0 DAY))), id"
    cases = [
        (matched, [at, at], [1]),
        (matched, [at, at.replace(microsecond=1)], []),
        (ordered, [at, MOMENTS[1]], [1, 2]),
        (f"{ordered} DESC", [at, MOMENTS[1]], [2, 1]),
    ]
    async with database.served() as served:
        for kind, digits in itertools.product(("datetime", "timestamp"), (0, 3, 6)):
            table, column = f"{kind}_{digits}", f"{kind}({digits}) NULL"
            database.sql(f"CREATE TABLE {table} (id int, a {column}, b {column})")
            database.sql(f"INSERT INTO {table} VALUES (1, NULL, ?), (2, ?, ?)", [at] * 3)
            for clause, values, expected in cases:
                found = await served.fetch(f"SELECT id FROM {table} {clause}", values)
                assert [it["id"] for it in found] == expected, (table, clause)


@pytest.mark.parametrize(("digits", "at"), [(3, MOMENTS[0]), (0, MOMENTS[0].replace(tzinfo=None))])
async def test_mysql_matches_a_time_from_nullif_with_another_precision(digits, at, request):
    database = Database("mysql", request)
    if "MariaDB" not in database.driver.get_server_info():
        reason = "MySQL's NULLIF returns a time as text, in which trailing zeros matter"
        request.applymarker(pytest.mark.xfail(strict=True, raises=AssertionError, reason=reason))
    database.sql(f"CREATE TABLE t (a datetime({digits}), b datetime)")
    database.sql("INSERT INTO t VALUES (NULL, ?)", [at])
    query = "SELECT 1 FROM t WHERE TIMESTAMPDIFF(HOUR, ?, CASE NULLIF(?, a) WHEN b THEN b END) <= 1"
    async with database.served() as served:
        assert await served.fetch(query, [at, at])


async def test_postgres_keeps_the_time_of_an_instant_next_to_a_date(request):
    query = "SELECT 1 FROM (SELECT DATE '2000-01-01' AS at UNION ALL SELECT ?) c WHERE at > ?"
    async with Database("postgres", request).served() as served:
        assert await served.fetch(query, [MOMENTS[3], MOMENTS[3].date()])


async def test_sqlite_rejects_a_decimal_that_is_read_back_from_json(request):
    forms = ("(SELECT value FROM json_each({}))", "json_extract({}, '$[0]')", "({} ->> 0)")
    async with Database("sqlite", request).served() as served:
        for form in forms:
            query = f"SELECT 1 WHERE 10 < {form.format('json_array(?)')}"
            with pytest.raises(StoreError, match="is a Decimal"):
                await served.fetch(query, [Decimal(9)])
            assert not await served.fetch(query.replace("?", "CAST(? AS NUMERIC)"), [Decimal(9)])


async def test_sqlite_finds_a_decimal_in_text_and_in_untyped_columns(request):
    database = Database("sqlite", request)
    database.sql("CREATE TABLE t (exact text, untyped)")
    database.sql("CREATE VIEW v AS SELECT exact, untyped, untyped + 0 AS computed FROM t")
    price, long = Decimal("9.50"), Decimal("12345678901234567890.10")
    async with database.served() as served:
        rows = [[it, it] for it in (price, long, long + 1)]
        await served.execute("step", "INSERT INTO t VALUES (?, ?)", rows, many=True)
        forms = ("{} = ?", "? = v.{}", "{} IN (?, -1)", "{} IS ?")
        cases = [*itertools.product(forms, ("exact", "untyped"), (price, long))]
        cases += [(it, "computed", price) for it in forms]
        for form, column, value in [*cases, ("{} = COALESCE(?, '')", "exact", long)]:
            found = await served.fetch(f"SELECT exact FROM v WHERE {form.format(column)}", [value])
            assert found == [{"exact": str(value)}], (form, column)


async def test_sqlite_orders_infinite_decimals_like_floats(request):
    database = Database("sqlite", request)
    database.sql("CREATE TABLE t (n decimal(10, 2))")
    database.sql("INSERT INTO t VALUES (-5), (0), (9.5)")
    forms = ("n > ?", "n * 2 <= COALESCE(?, 0)", "n BETWEEN ? AND 1", "max(n, ?) = n", "n < -?")
    infinities = [Decimal("Infinity"), Decimal("-Infinity")]
    async with database.served() as served:
        for form, value in itertools.product(forms, infinities):
            query = f"SELECT n FROM t WHERE {form}"
            assert await served.fetch(query, [value]) == database.sql(query, [float(value)]), form
        for value in infinities:
            await served.execute("step", "INSERT INTO t VALUES (?)", [value])
            assert await served.fetch("SELECT n FROM t WHERE n = ?", [value]) == [{"n": str(value)}]


USES = (
    "?",
    "LEFT(?, 1)",
    "COALESCE(?, {0})",
    "CONCAT({0}, LEFT(?, 1))",
    "UPPER(?)",
    "HEX(LEFT(?, 1))",
    "(SELECT ?)",
    "IF(n, ?, NULL)",
)
PLACES = (
    "UPDATE t SET {0} = {1}",
    "UPDATE t SET n = 2 WHERE {0} = {1}",
    "UPDATE t SET n = 2 WHERE {1} IN ({0}, 'x')",
    "UPDATE t SET n = 2 WHERE ({0}, n) = ({1}, 1)",
    "UPDATE t SET n = 2 WHERE HEX({0}) <> '' AND {1} = 'é'",
    "UPDATE t SET n = LENGTH(LEFT({1}, 1))",
    "INSERT INTO t ({0}, n) SELECT {1}, 2 FROM t",
)
# For each statement, whether its bytes act as text (t), as a binary string (b), or as either (.).
# The server rejects the others (!).
FROZEN = {
    "MariaDB": (
        "..ttbt..ttbt..tbbb..t..t..tt.t..t.....t.....t..!..tt.t..t.....t.....t..!"
        "..tt.t..t.....t.....t..!tttttt..t...ttt...tttttttttttt.b....ttt...bbbttt"
        "..ttbt..ttbt..tbbb..t..t"
    ),
    # Unlike 8.4, it accepts CONCAT with a latin1 column.
    "MySQL 9": (
        "..ttbt..ttbt..tbbb..t..t..tt.t..tt....t.....t..t..tt.t..tt....t.....t..t"
        "..tt.t..tt....t.....t..ttttttt..tt..ttt...tttttttttttt...t..ttt...bbbttt"
        "..ttbt..ttbt..tbbb..t..t"
    ),
    "MySQL 8": (
        "..ttbt..ttb!..tbbb..t..t..tt.t..tt.!..t.....t..t..tt.t..tt.!..t.....t..t"
        "..tt.t..tt.!..t.....t..ttttttt..tt.!ttt...tttttttttttttb.t.!ttt...bbbttt"
        "..ttbt..ttb!..tbbb..t..t"
    ),
}


async def test_the_type_of_bytes_in_mysql_is_frozen(request):
    database = Database("mysql", request)
    database.sql("CREATE TABLE t (a text, b blob, c text CHARACTER SET latin1, n int)")

    def take_rows():
        rows = database.sql("SELECT * FROM t ORDER BY n")
        database.sql("DELETE FROM t")
        database.sql("INSERT INTO t VALUES ('é', 'é', 'é', 1)")
        return rows

    def reference(statement):
        try:
            database.sql(statement)
        except pymysql.Error:
            return None
        return take_rows()

    take_rows()
    found = ""
    async with database.served() as served:
        for place, use, column in itertools.product(PLACES, USES, "abc"):
            statement = place.format(column, use.format(column))
            text, binary = (reference(statement.replace("?", it)) for it in ("'É'", "_binary'É'"))
            try:
                await served.execute("last_resource", statement, ["É".encode()])
            except TransactionAborted:
                found += "!"
            else:
                rows = take_rows()
                found += "?tb."[(rows == text) + 2 * (rows == binary)]
    version = database.driver.get_server_info()
    assert found == FROZEN["MariaDB" if "MariaDB" in version else f"MySQL {version.split('.')[0]}"]
