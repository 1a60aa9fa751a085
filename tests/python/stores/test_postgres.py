"""`PostgresStore` through the public API, with and without prepared transactions."""

from __future__ import annotations

import asyncio
import shutil
import sys
from collections.abc import Callable
from pathlib import Path

import psycopg
import pytest

import forked
from ledger import Ledger, request
from servers.postgres_cluster import PostgresCluster
from suite import ROOT
from unanimity import CoordinationService, Outcome, StoreError, UnanimityError
from unanimity.stores import FileStore, PostgresStore

Make = Callable[..., CoordinationService]
EXAMPLES = ROOT / "examples"


def test_a_row_and_a_file_change_together_or_not_at_all(
    make_service: Make, postgres: PostgresCluster, tmp_path: Path
) -> None:
    database = postgres.create_database()
    dsn = postgres.dsn(database)

    async def scenario() -> None:
        people, papers = PostgresStore(dsn, "people"), FileStore(tmp_path / "papers", "papers")
        async with make_service({"people": people, "papers": papers}) as service:
            async with service.transaction() as tx:
                tx.add("people", "execute", statement="CREATE TABLE p (id INT PRIMARY KEY, n TEXT)")
            insert = {"store": "people", "type": "execute", "parameters": [1, "ann"]}
            insert["statement"] = "INSERT INTO p VALUES ($1, $2)"
            paper = {"store": "papers", "type": "put", "key": "1", "value": "ann"}
            first = request("t1", "people", "papers", operations=[insert, paper])
            assert (await service.coordinate_transaction(first)).outcome is Outcome.COMMITTED
            assert await people.fetch("SELECT id, n FROM p WHERE id = $1", [1]) == [
                {"id": 1, "n": "ann"}
            ]
            again = request("t2", "people", "papers", operations=[{**paper, "key": "2"}, insert])
            refused = await service.coordinate_transaction(again)
            assert refused.outcome is Outcome.ABORTED
            assert "people" in str(refused.error_message)
            assert "duplicate key" in str(refused.error_message)
            assert await papers.get("2") is None
            with pytest.raises(StoreError, match="missing") as caught:
                await people.fetch("SELECT * FROM missing")
            assert caught.value.store == "people"
            await service.wait_for("t2", timeout=30)
        await people.close()

    asyncio.run(scenario())
    prepared = "SELECT gid FROM pg_prepared_xacts WHERE database = current_database()"
    assert postgres.query(database, prepared) == []


def test_a_server_without_prepared_transactions_says_what_to_change(make_service: Make) -> None:
    with PostgresCluster(max_prepared_transactions=0) as server:

        async def scenario() -> None:
            store = PostgresStore(server.dsn(), "people", last_resource=False)
            with pytest.raises(UnanimityError, match="max_prepared_transactions") as caught:
                async with make_service({"people": store, "left": Ledger("left")}):
                    raise AssertionError("it cannot start")
            assert "people" in str(caught.value)

        asyncio.run(scenario())
        asyncio.run(goes_on_when_the_setting_changes(make_service, server))


async def goes_on_when_the_setting_changes(make: Make, server: PostgresCluster) -> None:
    store, left = PostgresStore(server.dsn(), "people"), Ledger("left")
    other = PostgresStore(server.dsn(), "other")
    put = {"store": "left", "type": "put", "key": "1", "value": "x"}
    insert = {"store": "people", "type": "execute", "statement": "INSERT INTO p VALUES (1)"}
    server.query("postgres", "CREATE TABLE p (n INT)")
    write = {**insert, "statement": "INSERT INTO p VALUES (3)"}
    async with make({"people": store, "left": left, "other": other}) as service:
        for number, most in enumerate(("0", "64", "0")):
            if number > 0:
                await asyncio.to_thread(server.stop)
                await asyncio.to_thread(server.start, max_prepared_transactions=most)
            if number < 2:
                # No store has connected since the restart, so none has noticed it.
                pair = [write, {**write, "store": "other"}]
                both = request(f"both-{number}", "people", "other", operations=pair)
                outcome = (await service.coordinate_transaction(both)).outcome
                assert outcome is (Outcome.REFUSED if most == "0" else Outcome.COMMITTED)
                if outcome is Outcome.COMMITTED:
                    await service.wait_for(both.coordination_id, timeout=60)
            with psycopg.connect(server.dsn()) as connection:
                async with service.transaction(coordination_id=f"enlisted-{number}") as tx:
                    await tx.enlist(connection, "people")
                    connection.execute("INSERT INTO p VALUES (2)")
                    tx.add("left", "put", key="2", value="x")
            # The first connection after a restart detects the server's capabilities.
            await store.fetch("SELECT 1")
            asked = request(f"given-{number}", "people", "left", operations=[insert, put])
            assert (await service.coordinate_transaction(asked)).outcome is Outcome.COMMITTED
            plan = await service.explain(
                request("next", "people", "left", operations=[insert, put])
            )
            assert plan.plan == ("last_resource" if most == "0" else "two_phase")
            # Nothing may stay prepared when the server is started without the setting.
            await service.wait_for(asked.coordination_id, timeout=60)
    assert server.query("postgres", "SELECT n, count(*) FROM p GROUP BY n ORDER BY n") == [
        ["1", "3"],
        ["2", "3"],
        ["3", "2"],
    ]


@pytest.mark.long
@pytest.mark.parametrize("server", ["postgres", "unprepared"])
def test_the_postgres_example_runs_twice_on_any_server(
    request: pytest.FixtureRequest, server: str, tmp_path: Path
) -> None:
    postgres: PostgresCluster = request.getfixturevalue(server)
    dsn = postgres.dsn(postgres.create_database())
    for lines in (3, 6):
        done = forked.run(
            [sys.executable, str(EXAMPLES / "postgres_and_files.py"), dsn, str(tmp_path / "w")],
            capture_output=True,
            text=True,
            timeout=120,
        )
        assert (done.returncode, done.stderr) == (0, "")
        assert done.stdout.count("with its file") == lines
        assert "aborted, as expected" in done.stdout
        assert done.stdout.endswith("never.txt exists: False\n")


def test_the_example_of_three_facts_runs_twice_and_agrees(tmp_path: Path) -> None:
    # A private folder, because other tests write bytecode files to the examples.
    documents = tmp_path / "documents"
    documents.mkdir()
    for name in ("three_facts.py", "killed.py", "trip_booking.py"):
        shutil.copy(EXAMPLES / name, documents)
    for word in ("stored", "not stored"):
        done = forked.run(
            [sys.executable, str(EXAMPLES / "three_facts.py"), str(documents), str(tmp_path / "w")],
            capture_output=True,
            text=True,
            timeout=120,
        )
        assert (done.returncode, done.stderr) == (0, "")
        assert f"three_facts.py: {word}" in done.stdout
        assert done.stdout.endswith("they agree\n")


# The store is created at module level, as under `gunicorn --preload` or in Celery's main process.
PREFORK = """
import os, signal, sys
from unanimity.sync import CoordinationService, FileStore, PostgresStore

dsn, folder = sys.argv[1:]
rows, files = PostgresStore(dsn, "rows"), FileStore(f"{folder}/files")
service = CoordinationService({"rows": rows, "files": files}, journal=f"{folder}/journal.db")
# The store has connections, and the service has opened nothing.
assert rows.fetch("SELECT count(*) AS n FROM t") == [{"n": 0}]
for worker in range(2):
    if (child := os.fork()) == 0:
        signal.alarm(60)
        with service.transaction() as tx:
            tx.add("rows", "execute", statement="INSERT INTO t VALUES ($1)", parameters=[worker])
            tx.add("files", "put", key=str(worker), value="x")
        sys.exit(0)
    assert os.waitpid(child, 0)[1] == 0
assert rows.fetch("SELECT count(*) AS n FROM t") == [{"n": 2}]
"""


def test_a_store_of_the_module_serves_forked_workers(
    postgres: PostgresCluster, tmp_path: Path
) -> None:
    dsn = postgres.database_with("CREATE TABLE t (n INT)")
    command = [sys.executable, "-W", "ignore::DeprecationWarning", "-c", PREFORK]
    command += [dsn, str(tmp_path)]
    done = forked.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert (done.returncode, done.stdout, done.stderr) == (0, "", "")
