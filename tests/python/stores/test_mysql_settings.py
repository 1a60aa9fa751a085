"""No setting of a MariaDB or MySQL server changes a value, or the outcome of a transaction."""

import asyncio
from contextlib import closing, suppress
from datetime import datetime, timezone
from decimal import Decimal

import pymysql
import pytest

from servers.mariadb_server import MariaDbServer
from servers.sql_databases import ROUTES, Database
from unanimity import MySqlStore, Saga, StoreError, TransactionAborted, UnanimityError
from waiting import until

NOON = datetime(2030, 1, 2, 12, tzinfo=timezone.utc)
ANSI = "sql_mode = 'ANSI_QUOTES,STRICT_TRANS_TABLES'"


@pytest.fixture(scope="module")
def mariadb():
    """The tests change global settings, so they need their own server."""
    # With GTIDs, the default of MySQL 9, no transaction can change a MyISAM table.
    with MariaDbServer("--loose-gtid-mode=OFF", "--loose-enforce-gtid-consistency=OFF") as server:
        yield server


@pytest.fixture
def database(request):
    database = Database("mysql", request)
    database.sql("SET time_zone = '+00:00'")
    yield database
    database.sql(
        "SET GLOBAL sql_mode = DEFAULT, time_zone = DEFAULT, completion_type = DEFAULT, "
        "init_connect = '', max_allowed_packet = DEFAULT, read_only = OFF"
    )
    database.sql("SET GLOBAL TRANSACTION ISOLATION LEVEL REPEATABLE READ")


def is_mariadb(database):
    return "MariaDB" in database.sql("SELECT VERSION() AS it")[0]["it"]


async def test_no_name_of_a_table_without_transactions_escapes_the_check(database):
    database.sql("CREATE TABLE a (n int) ENGINE = MyISAM")
    database.sql("CREATE TABLE plain (n int)")
    database.sql("CREATE VIEW v AS SELECT n FROM a")
    database.sql("CREATE VIEW nested AS SELECT n FROM v")
    names = ["a", '"a"', "v", "nested"]
    if is_mariadb(database):
        database.sql("CREATE TABLE versioned (n int) ENGINE = Aria WITH SYSTEM VERSIONING")
        names.append("versioned")
    database.sql(f"SET GLOBAL {ANSI}")
    async with database.served() as served:
        for route in ROUTES:
            for name in names:
                with pytest.raises(TransactionAborted, match="ENGINE = InnoDB"):
                    await served.execute(route, f"INSERT INTO {name} VALUES (1)")
            await served.execute(route, "INSERT INTO plain SELECT n FROM v")
            with pytest.raises(TransactionAborted, match="ENGINE = InnoDB"):
                await served.execute(route, "UPDATE plain JOIN v SET v.n = 9")
    assert database.sql("SELECT n FROM a") == []


async def test_an_instant_is_right_or_rejected_under_every_name_of_its_column(database):
    database.sql("CREATE TABLE e (id int, at timestamp NULL, hidden timestamp NULL INVISIBLE)")
    database.sql("INSERT INTO e (id) VALUES (1)")
    database.sql(f"SET GLOBAL time_zone = '+09:00', {ANSI}")
    async with database.served() as served:
        await served.execute("transaction", 'UPDATE "e" SET "at" = ?', [NOON])
        assert database.sql("SELECT at FROM e") == [{"at": NOON.replace(tzinfo=None)}]
        for query in (
            "SELECT id FROM (SELECT id, at AS t FROM e) x WHERE id = 1 AND t = ?",
            "WITH x AS (SELECT at AS t, id FROM e) SELECT id FROM x WHERE t = ?",
            "SELECT max(at) latest, id FROM e GROUP BY id HAVING latest = ?",
            "SELECT id FROM e WHERE EXTRACT(DAY FROM e.at) = 2 AND at = ?",
            "SELECT id FROM e WHERE at + INTERVAL id - 1 SECOND = ?",
            "SELECT id FROM e WHERE (SELECT max(at) FROM e AS f WHERE f.id = e.id) = ?",
            "SELECT id FROM e WHERE TIMESTAMPDIFF(MINUTE, ?, at) = 0",
            "SELECT id FROM e WHERE ? - INTERVAL 0 MINUTE = at",
        ):
            assert [row["id"] for row in await served.fetch(query, [NOON])] == [1], query
        for statement in (
            "INSERT INTO e (at, id) SELECT NULL, 2 UNION ALL SELECT ?, 3",
            "INSERT INTO e (id, at) SELECT * FROM (SELECT 4 a, ? b) x",
            "UPDATE e JOIN (SELECT 2 AS i, ? AS t) x ON x.i = e.id SET e.at = x.t",
        ):
            await served.execute("transaction", statement, [NOON])
        assert database.sql("SELECT at FROM e") == [{"at": NOON.replace(tzinfo=None)}] * 4
        with pytest.raises(TransactionAborted, match="does not show whether"):
            await served.execute("transaction", "UPDATE e SET hidden = ?", [NOON])


async def test_strings_survive_a_derived_table(database):
    if not is_mariadb(database):
        pytest.skip("platform: MySQL infers the types of parameters")
    database.sql("CREATE TABLE b (id int, v blob)")
    value = b"\xff\x00\x80a"
    async with database.served() as served:
        for source in (
            "VALUES (1, ?)",
            "SELECT * FROM (SELECT 1, ? AS v) x",
            "SELECT 1, ? UNION SELECT 2, NULL",
        ):
            await served.execute("transaction", f"INSERT INTO b {source}", [value])
        assert database.sql("SELECT v FROM b WHERE id = 1") == [{"v": value}] * 3
        table = "WITH x (id, v) AS (VALUES (1, ?), (2, ?)) SELECT v FROM x"
        for values in (["ann", "bob"], [1, 2.5]):
            with pytest.raises(StoreError, match="UNION ALL"):
                await served.fetch(table, values)


async def test_a_backslash_that_escapes_nothing_ends_no_string(database):
    database.sql("SET GLOBAL sql_mode = 'ANSI_QUOTES,NO_BACKSLASH_ESCAPES'")
    query = r"""SELECT 'a' LIKE 'a' ESCAPE '\' AS a, 'say "hi"' AS b, ? > 9 AS "c" """
    async with database.served() as served:
        assert await served.fetch(query, [Decimal(10)]) == [{"a": 1, "b": 'say "hi"', "c": 1}]


@pytest.mark.parametrize("names", ["utf8", "latin1"])
async def test_init_connect_does_not_change_text(database, names):
    database.sql("CREATE TABLE t (s text) CHARACTER SET utf8mb4")
    database.sql("CREATE USER IF NOT EXISTS app")
    database.sql(f"GRANT ALL ON `{database.driver.db.decode()}`.* TO app")
    if not is_mariadb(database):
        database.sql("GRANT XA_RECOVER_ADMIN ON *.* TO app")
    database.sql(f"SET GLOBAL init_connect = 'SET NAMES {names}, @tenant = 7'")
    async with database.served(database.address.replace("root", "app", 1)) as served:
        await served.execute("transaction", "INSERT INTO t VALUES (?)", ["Zoë 😀"])
        for _ in range(3):
            assert await served.fetch("SELECT s FROM t WHERE @tenant = 7") == [{"s": "Zoë 😀"}]
    # The server skips `init_connect` for administrators.
    async with database.served() as served:
        for _ in range(3):
            assert await served.fetch("SELECT @tenant AS it") == [{"it": None}]
    assert database.sql("SELECT s FROM t") == [{"s": "Zoë 😀"}]


async def test_a_read_has_the_latest_committed_rows(database):
    database.sql("CREATE TABLE t (n int)")
    database.sql("INSERT INTO t VALUES (0)")
    database.sql("SET GLOBAL completion_type = 'CHAIN'")
    database.sql("SET GLOBAL TRANSACTION ISOLATION LEVEL READ UNCOMMITTED")
    async with database.served() as served:
        for number, route in enumerate(ROUTES * 2, 1):
            await served.execute(route, "UPDATE t SET n = n + 1")
            database.sql("BEGIN")
            database.sql("UPDATE t SET n = -1")
            assert await served.fetch("SELECT n FROM t") == [{"n": number}]
            database.sql("ROLLBACK")


async def test_a_step_is_retried_after_a_conflict_under_snapshot_isolation(database):
    database.sql("CREATE TABLE t (n int)")
    database.sql("INSERT INTO t VALUES (0)")
    try:
        database.sql("SET GLOBAL innodb_snapshot_isolation = ON")
    except pymysql.Error:
        pytest.skip("platform: the server has no innodb_snapshot_isolation")
    async with database.served() as served:
        database.sql("BEGIN")
        database.sql("UPDATE t SET n = n + 1")
        saga = Saga("add")
        saga.step("rows", "execute", {"statement": "UPDATE t SET n = n + 1"}, compensation=None)
        running = asyncio.create_task(saga.run(served.service, check=True))
        waiting = "SELECT 1 FROM information_schema.PROCESSLIST WHERE INFO LIKE ?"
        await until(lambda: database.sql(waiting, ["UPDATE t%"]), "the step waits for the row")
        database.sql("COMMIT")
        await running
    assert database.sql("SELECT n FROM t") == [{"n": 2}]


async def test_an_abort_reports_the_rows_that_it_could_not_roll_back(database):
    database.sql("CREATE TABLE status (n int) ENGINE = MyISAM")
    database.sql("CREATE TABLE t (status int)")
    database.sql("CREATE TRIGGER log AFTER INSERT ON t FOR EACH ROW INSERT INTO status VALUES (1)")
    async with database.served() as served:
        for route in ROUTES:
            with pytest.raises(TransactionAborted, match="warning 1196"):
                await served.execute(route, "INSERT INTO t (status) VALUES (1)", expect_rows=2)
            with pytest.raises(TransactionAborted, match="expect_rows") as caught:
                await served.execute(route, "UPDATE t SET status = 1", expect_rows=2)
            assert "warning 1196" not in str(caught.value)


async def test_an_abort_does_not_guess_warnings_that_it_cannot_read(database, mariadb):
    async def forward(reader, writer):
        with closing(writer), suppress(ConnectionError):
            while data := await reader.read(1 << 16):
                writer.write(data.replace(b"SHOW WARNINGS", b"SHOW NONSENSE"))

    async def serve(reader, writer):
        answers, requests = await asyncio.open_connection("127.0.0.1", mariadb.port)
        await asyncio.gather(forward(reader, requests), forward(answers, writer))

    database.sql("CREATE TABLE log (n int) ENGINE = MyISAM")
    database.sql("CREATE TABLE t (n int)")
    database.sql("CREATE TRIGGER log AFTER INSERT ON t FOR EACH ROW INSERT INTO log VALUES (1)")
    async with await asyncio.start_server(serve, "127.0.0.1") as proxy:
        port = proxy.sockets[0].getsockname()[1]
        address = database.address.replace(f":{mariadb.port}", f":{port}")
        async with database.served(address + "?ssl-mode=DISABLED") as served:
            for route in ROUTES:
                with pytest.raises(TransactionAborted, match="warnings that could not be read"):
                    await served.execute(route, "INSERT INTO t VALUES (1)", expect_rows=2)


async def test_a_statement_that_cannot_be_sent_is_no_outage(database):
    limit = 1 << 16
    database.sql("CREATE TABLE t (a longtext, b int)")
    database.sql(f"SET GLOBAL max_allowed_packet = {limit}")
    insert = "INSERT INTO t (a) VALUES (?)"
    async with database.served() as served:
        for route in ROUTES:
            for statement, values, reason in (
                (insert, ["a" * limit], "server's max_allowed_packet"),
                (f"{insert} -- {'a' * limit}", ["a"], "server's max_allowed_packet"),
                ("INSERT INTO t VALUES (?, :b)", ["a", 1], "invalid parameters"),
            ):
                with pytest.raises(TransactionAborted, match=reason):
                    await served.execute(route, statement, values)
        with pytest.raises(TransactionAborted, match="server's max_allowed_packet"):
            for length in range(limit - 24, limit):
                await served.execute("transaction", insert, ["a" * length])
    assert database.sql("SELECT b FROM t")


async def test_a_reset_does_not_apply_a_new_time_zone(database):
    database.sql("CREATE TABLE t (at timestamp NULL)")
    database.sql("SET GLOBAL time_zone = '+00:00'")
    async with database.served() as served:
        database.sql("SET GLOBAL time_zone = '+09:00'")
        for route in ROUTES * 2:
            await served.execute(route, "INSERT INTO t VALUES (?)", [NOON])
    assert database.sql("SELECT DISTINCT at FROM t") == [{"at": NOON.replace(tzinfo=None)}]


async def test_a_read_only_server_is_rejected(database, make_service):
    database.sql("SET GLOBAL read_only = ON")
    with pytest.raises(UnanimityError, match="read_only") as caught:
        async with make_service({"people": MySqlStore(database.address, "people")}):
            raise AssertionError("it cannot start")
    assert "people" in str(caught.value)
