"""`MySqlStore` through the public API, on a real MariaDB server."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from ledger import Ledger, request
from servers.mariadb_server import MariaDbServer
from servers.server_places import closed_address
from servers.sql_databases import Database
from unanimity import (
    ConfigError,
    CoordinationService,
    CoordinationType,
    Outcome,
    PrepareRequest,
    StoreError,
)
from unanimity.stores import FileStore, MySqlStore

Make = Callable[..., CoordinationService]
PEOPLE = "CREATE TABLE people (id INT PRIMARY KEY, name TEXT)"


def insert(number: int, name: str, **more: Any) -> dict[str, Any]:
    """Make an operation."""
    statement = "INSERT INTO people VALUES (?, ?)"
    made = {"store": "people", "type": "execute", "statement": statement}
    return {**made, "parameters": [number, name], **more}


def test_a_row_and_a_file_change_together_or_not_at_all(
    make_service: Make, mariadb: MariaDbServer, tmp_path: Path
) -> None:
    dsn = mariadb.database_with(PEOPLE)

    async def scenario() -> None:
        people, papers = MySqlStore(dsn, "people"), FileStore(tmp_path / "papers", "papers")
        async with make_service({"people": people, "papers": papers}) as service:
            paper = {"store": "papers", "type": "put", "key": "1", "value": "ann"}
            first = request("t1", "people", "papers", operations=[insert(1, "ann \u4e2d"), paper])
            assert (await service.coordinate_transaction(first)).outcome is Outcome.COMMITTED
            found = await people.fetch("SELECT id, name FROM people WHERE id = ?", [1])
            assert found == [{"id": 1, "name": "ann \u4e2d"}]
            again = request(
                "t2", "people", "papers", operations=[{**paper, "key": "2"}, insert(1, "bob")]
            )
            refused = await service.coordinate_transaction(again)
            assert refused.outcome is Outcome.ABORTED
            assert "people" in str(refused.error_message)
            assert "Duplicate entry" in str(refused.error_message)
            assert await papers.get("2") is None
            with pytest.raises(StoreError, match="missing") as caught:
                await people.fetch("SELECT * FROM missing")
            assert caught.value.store == "people"
            await service.wait_for("t2", timeout=30)
            assert await people.list_prepared_transactions() == []
        await people.close()

    asyncio.run(scenario())


def test_a_saga_is_undone_and_an_eventual_coordination_is_done_once(
    make_service: Make, mariadb: MariaDbServer
) -> None:
    dsn = mariadb.database_with(PEOPLE)

    async def scenario() -> None:
        people = MySqlStore(dsn, "people")
        async with make_service({"people": people, "left": Ledger("left")}) as service:
            undo = {"type": "execute", "statement": "DELETE FROM people WHERE id = 1"}
            operations = [
                insert(1, "ann", compensation=undo, operation_id="first"),
                insert(2, "bob", compensation=None, expect_rows=2),
            ]
            saga = request("s1", "people", operations=operations)
            saga.coordination_type = CoordinationType.SAGA_ORCHESTRATION
            saga.consistency_level = "session"
            assert (await service.coordinate_transaction(saga)).outcome is Outcome.ABORTED
            assert await people.fetch("SELECT * FROM people") == []
            later = request("e1", "people", operations=[insert(3, "cid"), insert(4, "dan")])
            later.coordination_type = CoordinationType.EVENTUAL_CONSISTENCY
            later.consistency_level = "session"
            assert (await service.coordinate_transaction(later)).outcome is Outcome.COMMITTED
            found = await people.fetch("SELECT id FROM people ORDER BY id")
            assert [row["id"] for row in found] == [3, 4]
        await people.close()

    asyncio.run(scenario())


def test_a_store_serves_without_a_service(mariadb: MariaDbServer) -> None:
    dsn = mariadb.database_with(PEOPLE)

    async def scenario() -> None:
        store = MySqlStore(dsn)
        ask = PrepareRequest("t", [insert(1, "ann")], 30)
        assert (await store.prepare_transaction(ask)).vote == "COMMIT"
        with pytest.raises(StoreError, match="already prepared in this store") as caught:
            await store.prepare_transaction(ask)
        assert caught.value.code == "store.unknown"
        assert await store.list_prepared_transactions() == ["t"]
        assert await store.fetch("SELECT * FROM people") == []
        assert (await store.commit_transaction("t")).status == "SUCCESS"
        assert await store.fetch("SELECT * FROM people") == [{"id": 1, "name": "ann"}]
        await store.close()

    asyncio.run(scenario())


def test_a_row_decides_as_the_last_resource(
    make_service: Make, mariadb: MariaDbServer, tmp_path: Path
) -> None:
    dsn = mariadb.database_with(PEOPLE)

    async def scenario() -> None:
        people = MySqlStore(dsn, "people", last_resource=True)
        papers = FileStore(tmp_path / "papers", "papers")
        async with make_service({"people": people, "papers": papers}) as service:
            paper = {"store": "papers", "type": "put", "key": "1", "value": "ann"}
            both = request("t1", "people", "papers", operations=[insert(1, "ann"), paper])
            assert (await service.explain(both)).plan == "last_resource"
            assert (await service.coordinate_transaction(both)).outcome is Outcome.COMMITTED
            again = request(
                "t2", "people", "papers", operations=[insert(1, "ann"), {**paper, "key": "2"}]
            )
            refused = await service.coordinate_transaction(again)
            assert refused.outcome is Outcome.ABORTED
            assert "Duplicate entry" in str(refused.error_message)
            assert (await papers.get("1"), await papers.get("2")) == (b"ann", None)
        await people.close()

    asyncio.run(scenario())


def test_bad_arguments_are_refused_at_once_and_quote_no_password() -> None:
    makes: list[Callable[[], MySqlStore]] = [
        lambda: MySqlStore(""),
        lambda: MySqlStore(5),  # type: ignore[arg-type]
        lambda: MySqlStore("http://u:secret@h/d"),
        lambda: MySqlStore("mysql://u:secret@h:port/d"),
        lambda: MySqlStore("mysql://u:secret@h/d?no_such_option=1"),
        lambda: MySqlStore("mysql://h/d", ""),
        lambda: MySqlStore("mysql://h/d", min_connections=3, max_connections=2),
        lambda: MySqlStore("mysql://h/d", last_resource="perhaps"),  # type: ignore[arg-type]
    ]
    for make in makes:
        with pytest.raises(ConfigError) as caught:
            make()
        assert "secret" not in str(caught.value)


def test_an_unreachable_server_is_named() -> None:
    async def scenario() -> None:
        server = closed_address()
        with pytest.raises(StoreError, match=server) as caught:
            await MySqlStore(f"mysql://root:secret@{server}/people", "people").fetch("SELECT 1")
        assert caught.value.store == "people"
        assert "secret" not in str(caught.value)

    asyncio.run(scenario())


async def test_opening_a_store_deletes_only_expired_rows(request: pytest.FixtureRequest) -> None:
    database = Database("mysql", request)
    async with database.served():
        for id, days in (("old", 4000), ("new", 1)):
            at = f"NOW() - INTERVAL {days} DAY"
            step = f"INSERT INTO unanimity_barrier VALUES ('c', 's', ?, 'o', 'execute', '', {at})"
            decision = f"INSERT INTO unanimity_decisions VALUES ('c', ?, 'ABORT', 's', '', {at})"
            database.sql(step, [id])
            database.sql(decision, [id])
    async with database.served():
        for table in ("unanimity_barrier", "unanimity_decisions"):
            assert database.sql(f"SELECT coordination_id AS id FROM {table}") == [{"id": b"new"}]
