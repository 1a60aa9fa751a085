"""The server's timeouts and the caller's timeout both apply."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress

import asyncpg
import pytest

from servers.postgres_cluster import PostgresCluster
from unanimity import CoordinationService, Outcome, TransactionAborted, TransactionInDoubt
from unanimity.stores import PostgresStore

Make = Callable[..., CoordinationService]
INSERT = "INSERT INTO {} VALUES ($1)"
# Long enough that a test times out if the server's limit is ignored.
PATIENT = {"prepare_phase_timeout_seconds": 600}


async def refused(service: CoordinationService, *statements: str, seconds: float) -> str:
    """Run statements that are expected to abort, and return the reason."""
    with pytest.raises(TransactionAborted) as told:
        async with service.transaction(timeout_seconds=seconds) as tx:
            for statement in statements:
                parameters = [1] if "$1" in statement else []
                tx.add("rows", "execute", statement=statement, parameters=parameters)
    return str(told.value)


@pytest.mark.sampled(every=3)
@pytest.mark.parametrize("last_resource", [False, True])
@pytest.mark.parametrize("limit", ["200ms", None])
def test_a_locked_table_aborts_at_the_smaller_limit_and_nothing_is_committed_after(
    make_service: Make, postgres: PostgresCluster, last_resource: bool, limit: str | None
) -> None:
    database = postgres.create_database()
    postgres.query(database, "CREATE TABLE free (number int); CREATE TABLE locked (number int)")
    if limit:
        postgres.query(database, f"ALTER DATABASE {database} SET lock_timeout = '{limit}'")

    async def scenario() -> None:
        rows = PostgresStore(postgres.dsn(database), last_resource=last_resource)
        async with make_service({"rows": rows}, config={"timeouts": PATIENT}) as service:
            holder = await asyncpg.connect(postgres.dsn(database))
            async with holder.transaction():
                await holder.execute("LOCK TABLE locked IN ACCESS EXCLUSIVE MODE")
                statements = [INSERT.format("free"), INSERT.format("locked")]
                if limit:
                    assert "lock timeout" in await refused(service, *statements, seconds=600)
                else:
                    # The server's lock timeout and the caller's deadline expire close together.
                    with suppress(TransactionAborted, TransactionInDoubt):
                        async with service.transaction("late", timeout_seconds=2) as tx:
                            for statement in statements:
                                tx.add("rows", "execute", statement=statement, parameters=[1])
                    assert (await service.wait_for("late", 30)).outcome is Outcome.ABORTED
            await holder.close()
            assert await rows.fetch("SELECT * FROM free UNION ALL SELECT * FROM locked") == []
            async with service.transaction() as tx:
                for statement in statements:
                    tx.add("rows", "execute", statement=statement, parameters=[2])
            assert await rows.fetch("SELECT * FROM free") == [{"number": 2}]
            async with service.transaction(timeout_seconds=100) as tx:
                setting = "SELECT setting::int FROM pg_settings WHERE name = 'lock_timeout'"
                tx.add("rows", "execute", statement=f"UPDATE free SET number = ({setting})")
            [row] = await rows.fetch("SELECT * FROM free")
            assert row["number"] == 200 if limit else 0 < row["number"] < 100_000

    asyncio.run(asyncio.wait_for(scenario(), 60))


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize("last_resource", [False, True])
def test_a_statement_timeout_of_the_role_holds(
    make_service: Make, postgres: PostgresCluster, last_resource: bool
) -> None:
    database = postgres.create_database()
    postgres.query(database, "CREATE TABLE free (number int)")
    role = f"hurried_{database}"
    postgres.query(database, f"CREATE ROLE {role} SUPERUSER LOGIN")
    # The limit also applies to the statements with which the store sets itself up.
    postgres.query(database, f"ALTER ROLE {role} SET statement_timeout = '2s'")

    async def scenario() -> None:
        dsn = postgres.dsn(database).replace("postgres@", f"{role}@")
        rows = PostgresStore(dsn, last_resource=last_resource)
        async with make_service({"rows": rows}, config={"timeouts": PATIENT}) as service:
            slow = "INSERT INTO free SELECT 1 FROM pg_sleep(50)"
            why = await refused(service, INSERT.format("free"), slow, seconds=600)
            assert "statement timeout" in why
            assert await rows.fetch("SELECT * FROM free") == []

    asyncio.run(asyncio.wait_for(scenario(), 40))


def test_more_transactions_than_the_server_prepares_wait_for_a_place() -> None:
    """Two stores share a server, so a transaction must not hold one slot while it waits for
    another.
    """

    async def scenario(server: PostgresCluster) -> None:
        database = server.create_database()
        server.query(database, "CREATE TABLE one (n int); CREATE TABLE two (n int)")
        stores = {name: PostgresStore(server.dsn(database)) for name in ("one", "two")}

        async def order(service: CoordinationService, number: int) -> None:
            async with service.transaction(timeout_seconds=50) as tx:
                for name in stores:
                    tx.add(name, "execute", statement=INSERT.format(name), parameters=[number])

        config = {"timeouts": PATIENT}
        async with CoordinationService(stores, journal="memory:", config=config) as service:
            await asyncio.gather(*(order(service, number) for number in range(30)))
        counts = "SELECT (SELECT count(*) FROM one), (SELECT count(*) FROM two)"
        assert server.query(database, counts) == [["30", "30"]]

    with PostgresCluster(max_prepared_transactions=3) as server:
        asyncio.run(asyncio.wait_for(scenario(server), 60))
