"""If the deciding commit or its response is lost or late, the decision row gives the outcome.

A proxy sits in front of the server. In every case, the client sees a connection that broke after
the commit was sent.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import asyncpg
import psycopg
import pytest

from deadlines import EXPIRING
from faulty.postgres_proxy import PostgresProxy
from ledger import request
from servers.postgres_cluster import PostgresCluster
from unanimity import CoordinationResult, CoordinationService, Outcome, TransactionAborted
from unanimity.stores import FileStore, PostgresStore
from waiting import until

Make = Callable[..., CoordinationService]


@pytest.fixture
def dsn(unprepared: PostgresCluster) -> str:
    """A new database with an empty table."""
    return unprepared.database_with("CREATE TABLE t (n INT PRIMARY KEY)")


def both(name: str, timeout: float = 30) -> Any:
    """Return a request that writes a row and a file."""
    insert = {"store": "rows", "type": "execute", "statement": "INSERT INTO t VALUES (1)"}
    put = {"store": "files", "type": "put", "key": "1", "value": "x"}
    operations = [insert, put]
    return request(name, "rows", "files", operations=operations, timeout_seconds=timeout)


def facts(dsn: str) -> tuple[list[int], list[str]]:
    """Return the committed numbers and decisions."""
    with psycopg.connect(dsn) as connection:
        numbers = [n for (n,) in connection.execute("SELECT n FROM t").fetchall()]
        rows = connection.execute("SELECT decision FROM unanimity_decisions").fetchall()
    return numbers, [decision for (decision,) in rows]


async def check_by_the_row(
    ended: CoordinationResult, files: FileStore, dsn: str, committed: bool
) -> None:
    """Check that the result, the file and the row match the outcome of the deciding commit."""
    expected = Outcome.COMMITTED if committed else Outcome.ABORTED
    assert ended.outcome is expected, ended
    assert await files.get("1") == (b"x" if committed else None)
    assert facts(dsn)[0] == ([1] if committed else [])


@pytest.mark.parametrize("mode", ["lose_answer", "lose_commit", "hold"])
def test_a_lost_answer_is_resolved_by_the_row(
    make_service: Make, unprepared: PostgresCluster, dsn: str, tmp_path: Path, mode: str
) -> None:
    with PostgresProxy(unprepared.port) as proxy:
        through = dsn.replace(f":{unprepared.port}", f":{proxy.port}")
        rows = PostgresStore(through, "rows", last_resource=True)
        files = FileStore(tmp_path / "files", "files")

        async def scenario() -> None:
            async with make_service({"rows": rows, "files": files}) as service:
                proxy.mode = mode
                result = await service.coordinate_transaction(both("c1"))
                committed = mode == "lose_answer"
                expected = Outcome.COMMITTED if committed else Outcome.ABORTED
                assert result.outcome is expected, result
                assert await files.get("1") == (b"x" if committed else None)
                told = ([1], ["COMMIT"]) if committed else ([], ["ABORT"])
                assert facts(dsn) == told
                answer = await asyncio.to_thread(proxy.send_held)
                assert mode != "hold" or b"unanimity_decisions" in answer
                assert facts(dsn) == told
            await rows.close()

        asyncio.run(scenario())


@pytest.mark.long
def test_while_the_row_cannot_be_read_the_caller_is_told_that_nobody_knows(
    make_service: Make, unprepared: PostgresCluster, dsn: str, tmp_path: Path
) -> None:
    with PostgresProxy(unprepared.port) as proxy:
        through = dsn.replace(f":{unprepared.port}", f":{proxy.port}")
        rows = PostgresStore(through, "rows", last_resource=True)
        files = FileStore(tmp_path / "files", "files")

        def go_down() -> None:
            proxy.is_down = True

        async def scenario() -> None:
            async with make_service({"rows": rows, "files": files}) as service:
                proxy.on_decision = go_down
                proxy.mode = "lose_answer"
                result = await service.coordinate_transaction(both("c1", timeout=2 * EXPIRING))
                assert result.outcome is Outcome.UNKNOWN
                assert "the last resource 'rows' has not yet confirmed" in str(result.error_message)
                assert await files.get("1") is None
                assert not await service.abort_coordination("c1", "it takes too long")
                proxy.is_down = False
                ended = await service.wait_for("c1", timeout=60)
                assert ended.outcome is Outcome.COMMITTED
                assert await files.get("1") == b"x"
            await rows.close()

        asyncio.run(scenario())


@pytest.mark.parametrize("mode", ["lose_answer", "lose_commit"])
def test_recovery_follows_the_begin_record_regardless_of_options(
    make_service: Make, postgres: PostgresCluster, tmp_path: Path, mode: str
) -> None:
    dsn = postgres.dsn(postgres.create_database())
    with psycopg.connect(dsn) as plain:
        plain.execute("CREATE TABLE t (n INT PRIMARY KEY)")
    with PostgresProxy(postgres.port) as proxy:
        through = dsn.replace(f":{postgres.port}", f":{proxy.port}")

        def go_down() -> None:
            proxy.is_down = True

        async def scenario() -> None:
            rows = PostgresStore(through, "rows", last_resource="auto")
            files = FileStore(tmp_path / "files", "files")
            service = make_service({"rows": rows, "files": files})
            await service.start()
            proxy.on_decision = go_down
            proxy.mode = mode
            caller = asyncio.create_task(service.coordinate_transaction(both("c1")))
            await until(lambda: proxy.is_down)
            assert (await service.get_coordination_status("c1")).outcome is Outcome.UNKNOWN
            await service.close(timeout=0)
            await asyncio.gather(caller, return_exceptions=True)
            await rows.close()
            rows = PostgresStore(dsn, "rows")
            async with make_service({"rows": rows, "files": files}) as heir:
                ended = await heir.wait_for("c1", timeout=60)
                await check_by_the_row(ended, files, dsn, committed=mode == "lose_answer")
            await rows.close()

        asyncio.run(scenario())


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize("mode", ["lose_answer", "lose_commit"])
def test_the_server_is_killed_around_the_deciding_commit(
    make_service: Make, tmp_path: Path, mode: str
) -> None:
    with PostgresCluster(max_prepared_transactions=0) as server:
        dsn = server.database_with("CREATE TABLE t (n INT PRIMARY KEY)")
        with PostgresProxy(server.port) as proxy:
            through = dsn.replace(f":{server.port}", f":{proxy.port}")
            rows = PostgresStore(through, "rows", last_resource=True)
            files = FileStore(tmp_path / "files", "files")

            killed = threading.Event()

            def kill() -> None:
                server.kill()
                killed.set()

            async def scenario() -> None:
                async with make_service({"rows": rows, "files": files}) as service:
                    proxy.on_decision = kill
                    proxy.mode = mode
                    caller = asyncio.create_task(service.coordinate_transaction(both("c1", 120)))
                    await until(killed.is_set)
                    assert (await service.get_coordination_status("c1")).outcome is Outcome.UNKNOWN
                    await asyncio.to_thread(server.start)
                    await caller
                    ended = await service.wait_for("c1", timeout=60)
                    await check_by_the_row(ended, files, dsn, committed=mode == "lose_answer")
                await rows.close()

            asyncio.run(scenario())


@pytest.mark.parametrize("mode", ["lose_answer", "lose_commit"])
def test_a_lost_answer_on_an_enlisted_connection_is_resolved_by_the_row(
    make_service: Make, unprepared: PostgresCluster, dsn: str, tmp_path: Path, mode: str
) -> None:
    with PostgresProxy(unprepared.port) as proxy:
        proxy.decides = lambda data: b"COMMIT;" in data
        through = dsn.replace(f":{unprepared.port}", f":{proxy.port}")
        rows = PostgresStore(dsn, "rows", last_resource=True)
        files = FileStore(tmp_path / "files", "files")

        async def scenario() -> None:
            async with make_service({"rows": rows, "files": files}) as service:
                connection = await asyncpg.connect(through)

                async def run() -> None:
                    async with service.transaction() as tx:
                        await tx.enlist(connection)
                        await connection.execute("INSERT INTO t VALUES (1)")
                        tx.add("files", "put", key="1", value="x")
                        proxy.mode = mode

                if mode == "lose_answer":
                    await run()
                    assert await files.get("1") == b"x" and facts(dsn) == ([1], ["COMMIT"])
                else:
                    with pytest.raises(TransactionAborted):
                        await run()
                    assert await files.get("1") is None and facts(dsn) == ([], ["ABORT"])
                assert connection.is_closed()
            await rows.close()

        asyncio.run(scenario())
