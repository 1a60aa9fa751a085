"""The rows and statements that a journal in PostgreSQL needs, and when it writes operations."""

import asyncio
from collections import Counter
from contextlib import AsyncExitStack

import psycopg
import pytest

from faulty.commit_counts import counting_server, on_server
from servers.journal_databases import journal_dsn
from servers.server_places import free_ports
from unanimity import CoordinationRequest, CoordinationType, Permanent, RaftConsensusService
from user_code.five_types import TYPES, World
from waiting import until

SERIES = 10
# No timer then writes a record, or the rows of an operation.
NEVER = 60_000
TABLES = ("transactions", "records", "operations", "events", "event_counter")
COUNTING = """
CREATE TABLE changes (change text);
CREATE FUNCTION counted() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
    INSERT INTO changes VALUES (TG_OP || ' ' || substr(TG_TABLE_NAME, 14)); RETURN NULL;
END $$"""
OPERATIONS = """SELECT sequence_number, store_name, operation_type, operation_data::text, state,
    retry_count, error_message, executed_at IS NULL, completed_at IS NULL
    FROM coordination_operations WHERE coordination_id = %s ORDER BY 1"""


@pytest.fixture(scope="module")
def server():
    with counting_server() as it:
        yield it


@pytest.fixture
def database(server):
    with psycopg.connect(dsn := journal_dsn(server), autocommit=True) as connection:
        yield dsn, connection


def count_changes(connection):
    """Returns a function that counts the rows that have been changed since this call."""
    connection.execute(COUNTING)
    for table in TABLES:
        connection.execute(
            f"CREATE TRIGGER counted AFTER INSERT OR UPDATE OR DELETE ON coordination_{table} "
            "FOR EACH ROW EXECUTE FUNCTION counted()"
        )
    return lambda: Counter(it for [it] in connection.execute("SELECT change FROM changes"))


def event(name, **more):
    operation = {"store": "b", "type": "add", "stream": "s", "data": {"store": "b", "id": name}}
    kind = CoordinationType.EVENT_SOURCING
    return CoordinationRequest(name, kind, ["b"], [operation | more], 60, "eventual")


async def test_a_transaction_writes_each_of_its_operations_once(database):
    dsn, connection = database
    async with World("2pc", [{"journal": dsn}]) as world:
        await world.start(batch_timeout_ms=NEVER)
        changes = count_changes(connection)
        for number in range(SERIES):
            assert (await world.send(f"r{number}")).success
    expected = {"INSERT transactions": 1, "UPDATE transactions": 2, "INSERT operations": 2}
    expected |= {"INSERT records": 1, "DELETE records": 1}
    assert changes() == {change: SERIES * count for change, count in expected.items()}


@pytest.mark.parametrize("has_cluster", [False, True])
async def test_a_transaction_changes_seven_rows_in_three_commits(database, tmp_path, has_cluster):
    """The last commit has the end. If another transaction follows, it shares that one's first."""

    async def cost_of(id):
        connection.execute("DELETE FROM changes")
        assert (await world.send(id)).success
        await until(lambda: is_finished(id))
        return connection.execute(query).fetchone()

    async def is_finished(id):
        """The lookup flushes the lazy records."""
        return (await world.service.describe(id)).completed_at

    dsn, connection = database
    query = "SELECT count(*), count(DISTINCT xmin::text) FROM changes"
    async with AsyncExitStack() as stack:
        settings = {"journal": dsn}
        if has_cluster:
            node = RaftConsensusService("x", [f"x=127.0.0.1:{free_ports(1)[0]}"], data_dir=tmp_path)
            settings["consensus_service"] = await stack.enter_async_context(node)
        world = await stack.enter_async_context(World("2pc", [settings]))
        await world.start(batch_timeout_ms=NEVER)
        count_changes(connection)
        costs = [await cost_of(f"r{number}") for number in range(SERIES)]
    # A periodic query can flush a lazy decision before its end.
    assert min(costs) == (7, 3), costs


@pytest.mark.parametrize("kind", TYPES)
async def test_open_work_gets_the_same_rows_as_work_that_ends_quickly(server, kind):
    async def rows_of(is_slow):
        dsn = journal_dsn(server)
        with psycopg.connect(dsn, autocommit=True) as connection:
            async with World(kind, [{"journal": dsn}]) as world:
                await world.start(batch_timeout_ms=100 if is_slow else NEVER)
                gate, sent = world.hang(), world.send("r")
                await world.reached()
                if is_slow:
                    await until(lambda: len(connection.execute(OPERATIONS, ["r"]).fetchall()) == 2)
                gate.set()
                assert (await sent).success
            return connection.execute(OPERATIONS, ["r"]).fetchall()

    slow = await rows_of(is_slow=True)
    assert [it[4] for it in slow] == ["completed"] * 2
    assert slow == await rows_of(is_slow=False)


async def test_the_rows_of_an_open_saga_follow_its_steps(database):
    dsn, connection = database
    gates = {"do": asyncio.Event(), "undo": asyncio.Event()}

    async def trouble(store, work, name):
        if (store, work) in {("b", "do"), ("a", "undo")}:
            await gates[work].wait()
        if (store, work) == ("b", "do"):
            raise Permanent("planted")

    def states():
        return [it[4] for it in connection.execute(OPERATIONS, ["r"])]

    async with World("saga", [{"journal": dsn}]) as world:
        await world.start()
        world.trouble, sent = trouble, world.send("r")
        await until(lambda: states() == ["completed", "executing"])
        gates["do"].set()
        await until(lambda: states() == ["compensating", "failed"])
        # As after a failover that has lost only these rows.
        connection.execute("DELETE FROM coordination_operations")
        gates["undo"].set()
        await sent
    assert states() == ["compensated", "failed"]


async def test_an_append_is_one_statement_without_a_function(server, database):
    dsn, connection = database
    writes = """SELECT coalesce(sum(calls), 0) FROM pg_stat_statements
        WHERE query ~ 'coordination_event|unanimity_journal_write' AND query !~ 'pg_stat'"""
    async with World("events", [{"journal": dsn}], stores="b") as world:
        await world.start(batch_timeout_ms=NEVER)
        # The projection then leaves the journal alone.
        gate = world.hang()
        await world.service.coordinate_transaction(event("r"))
        await world.reached()
        changes = count_changes(connection)
        for name in ("unanimity_journal_append_events", "unanimity_journal_write"):
            [[definition]] = connection.execute(f"SELECT pg_get_functiondef('{name}'::regproc)")
            noted = "BEGIN INSERT INTO changes VALUES ('function');"
            connection.execute(definition.replace("BEGIN", noted, 1))
        on_server(server)
        with psycopg.connect(server.dsn(), autocommit=True) as admin:
            [[before]] = admin.execute(writes)
            for number in range(1, SERIES + 1):
                request = event(f"r{number}", **{"expected_version": number} if number % 2 else {})
                assert (await world.service.coordinate_transaction(request)).success
            assert admin.execute(writes).fetchone() == (before + SERIES,)
        expected = ("INSERT transactions", "INSERT events", "UPDATE event_counter")
        assert changes() == dict.fromkeys(expected, SERIES)
        gate.set()


@pytest.mark.parametrize(
    ("stream", "expected", "version"), [("s", 0, None), ("s", 1, 2), ("s", None, 2), ("t", 0, 1)]
)
async def test_an_append_that_waits_for_another_sees_its_event(database, stream, expected, version):
    dsn, connection = database
    waiting = (
        "SELECT FROM pg_stat_activity WHERE datname = current_database() "
        "AND wait_event_type = 'Lock'"
    )
    async with World("events", [{"journal": dsn}], stores="b") as world:
        await world.start()
        with psycopg.connect(dsn) as other:
            other.execute("UPDATE coordination_event_counter SET last_position = 1")
            other.execute(
                "INSERT INTO coordination_events "
                """VALUES (1, %s, 1, 'add', '{"store": "a"}', '{}', 'other', now())""",
                [stream],
            )
            request = event("r", expected_version=expected)
            sent = asyncio.ensure_future(world.service.coordinate_transaction(request))
            await until(lambda: connection.execute(waiting).rowcount)
        assert (await sent).success is (version is not None)
    own = "SELECT global_position, version FROM coordination_events WHERE coordination_id = 'r'"
    assert connection.execute(own).fetchall() == ([(2, version)] if version else [])
    for table in ("transactions", "operations"):
        rows = connection.execute(f"SELECT FROM coordination_{table} WHERE coordination_id = 'r'")
        assert rows.rowcount <= bool(version)
    counter = connection.execute("SELECT last_position FROM coordination_event_counter")
    assert counter.fetchone() == (2 if version else 1,)
