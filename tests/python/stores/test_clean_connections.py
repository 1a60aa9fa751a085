"""Nothing that stored code leaves in a session reaches the connection's next user."""

import itertools
from contextlib import nullcontext

import pytest

from servers.sql_databases import ROUTES, Database
from unanimity import StoreError, TransactionAborted
from waiting import until

FUNCTIONS = {
    "postgres": "LANGUAGE plpgsql AS $$ BEGIN PERFORM pg_advisory_lock(7); "
    "IF fails THEN RAISE 'failed'; END IF; RETURN 1; END $$",
    "mysql": "NO SQL BEGIN SET @customer = GET_LOCK(DATABASE(), 60), time_zone = '+09:00'; "
    "IF fails THEN SIGNAL SQLSTATE '45000'; END IF; RETURN 1; END",
}
LOCKS = {
    "postgres": "SELECT 1 FROM pg_locks WHERE locktype = 'advisory' AND objid = 7",
    "mysql": "SELECT 1 WHERE IS_USED_LOCK(DATABASE())",
}


@pytest.mark.parametrize("kind", FUNCTIONS)
async def test_locks_and_variables_end_with_their_transaction(kind, request):
    database = Database(kind, request)
    database.sql("CREATE TABLE t (n int)")
    database.sql(f"CREATE FUNCTION claim(fails bool) RETURNS int {FUNCTIONS[kind]}")
    uses = [("fetch", ""), *itertools.product(ROUTES, ("", "INSERT INTO t "))]
    async with database.served() as served:
        for (route, head), fails in itertools.product(uses, (False, True)):
            text = f"{head}SELECT claim({fails})"
            running = served.fetch(text) if route == "fetch" else served.execute(route, text)
            if fails:
                with pytest.raises((TransactionAborted, StoreError)):
                    await running
            else:
                await running
            await until(lambda: not database.sql(LOCKS[kind]), f"no lock after {route}: {text}")
            if kind == "mysql":
                left = "SELECT 1 WHERE @customer OR @@time_zone <> 'SYSTEM'"
                await served.execute(route.replace("fetch", "step"), left, expect_rows=0)


@pytest.mark.parametrize("kind", FUNCTIONS)
async def test_temporary_objects_end_with_their_transaction(kind, request):
    database = Database(kind, request)
    database.sql("CREATE TABLE t (n int)")
    body = {
        "postgres": "LANGUAGE plpgsql AS $$ BEGIN CREATE TEMP TABLE cart (n int); "
        "ASSERT NOT EXISTS (SELECT pg_listening_channels()); LISTEN news; "
        "EXECUTE 'DECLARE c CURSOR WITH HOLD FOR SELECT 1'; RETURN pg_backend_pid(); END $$",
        "mysql": "DETERMINISTIC BEGIN CREATE TEMPORARY TABLE cart (n int); "
        "RETURN CONNECTION_ID(); END",
    }
    database.sql(f"CREATE FUNCTION bill() RETURNS int {body[kind]}")
    async with database.served() as served:
        for route in ("last_resource", "step") * 4:
            await served.execute(route, "INSERT INTO t VALUES (bill())")
        await served.execute("transaction", "DELETE FROM t WHERE n = 0")
    assert len(database.sql("SELECT DISTINCT n FROM t")) <= 4, "connections are reused"


async def test_a_statement_that_a_function_prepares_ends_with_its_transaction(request):
    database = Database("postgres", request)
    database.sql(
        "CREATE FUNCTION plan(fails bool, note text) RETURNS int LANGUAGE plpgsql AS $$ BEGIN "
        "EXECUTE 'PREPARE \"Own\" AS SELECT 1'; IF fails THEN RAISE 'declined'; END IF; "
        "RETURN 1; END $$"
    )
    cases = itertools.product(("fetch", *ROUTES), (False, True), (None, "described"), range(3))
    async with database.served() as served:
        for route, fails, note, _ in cases:
            call = f"SELECT plan({fails}, ?)", [note]
            with pytest.raises(Exception, match="declined") if fails else nullcontext():
                await (served.fetch(*call) if route == "fetch" else served.execute(route, *call))


async def test_cleaning_needs_no_procedural_language(request):
    database = Database("postgres", request)
    database.sql("CREATE TABLE t (note text)")
    async with database.served() as served:
        # Creating the store's tables needs it.
        database.sql("DROP EXTENSION plpgsql")
        for route in ROUTES:
            await served.execute(route, "INSERT INTO t VALUES (?)", ["described"])
