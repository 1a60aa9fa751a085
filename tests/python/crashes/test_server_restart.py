"""A real PostgreSQL or MariaDB server is stopped or killed under load, and restarted.

Invariants: every coordination finishes, all stores agree, no acknowledged commit is lost, and
nothing stays prepared.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import pytest

from crash import world as worlds
from crash.heir import settle
from crash.world import World
from ledger import Ledger, request
from operating.control_requests import get
from servers.mariadb_server import MariaDbServer
from servers.postgres_cluster import PostgresCluster
from suite import sized
from unanimity import CoordinationService, Outcome
from waiting import until

LANES = 4
ENOUGH = sized(gate=8, long=20)
CONFIG = {
    "timeouts": {
        "prepare_phase_timeout_seconds": 5,
        "lock_acquisition_timeout_seconds": 5,
        "commit_phase_timeout_seconds": 1,
    }
}


# Heartbeats update existing rows, which needs no space.
FULL = """
    CREATE FUNCTION full_disk() RETURNS trigger LANGUAGE plpgsql AS
        $$ BEGIN RAISE EXCEPTION 'no space is left' USING ERRCODE = '53100'; END $$;
    CREATE TRIGGER full_disk BEFORE INSERT ON coordination_transactions
        FOR EACH ROW EXECUTE FUNCTION full_disk();
    CREATE TRIGGER full_disk BEFORE INSERT ON coordination_records
        FOR EACH ROW EXECUTE FUNCTION full_disk();
"""


def _polite(server: PostgresCluster) -> None:
    server.restart()


def _hard(server: PostgresCluster) -> None:
    server.kill()
    server.start()


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize("interrupt", [_hard, _polite], ids=["immediate stop", "fast stop"])
def test_a_server_restart_under_load_causes_no_partial_commit(
    tmp_path: Path, interrupt: Callable[[PostgresCluster], None]
) -> None:
    with PostgresCluster() as server:
        server.query("postgres", "CREATE TABLE facts (name text PRIMARY KEY)")
        world = World(tmp_path / "world", server.dsn(), "facts", "shared")
        world.make()
        report = asyncio.run(_interrupted(world, lambda: interrupt(server)))
        assert server.prepared() == []
    judge(report)


def test_an_idle_service_is_not_ready_while_its_journal_is_away(tmp_path: Path) -> None:
    async def run(server: PostgresCluster) -> None:
        config = {"control": {"listen": "127.0.0.1:0"}}
        database = server.create_database()
        dsn = server.dsn(database)
        async with CoordinationService({"x": Ledger("x")}, journal=dsn, config=config) as service:
            assert service._endpoint is not None
            url = str(service._endpoint.url)

            async def ready() -> tuple[int, str]:
                return await asyncio.to_thread(get, f"{url}/ready")

            async def becomes(status: int, words: str) -> None:
                async def has_become() -> bool:
                    answer = await ready()
                    return answer[0] == status and words in answer[1]

                await until(has_become, f"/ready answers {status} {words}")

            assert await ready() == (200, "ready\n")
            await asyncio.to_thread(server.kill)
            await becomes(503, "cannot write to the journal")
            await asyncio.to_thread(server.start)
            await becomes(200, "ready")
            # The server responds, but has no space for new rows.
            server.query(database, FULL)
            asked = asyncio.ensure_future(service.coordinate_transaction(request("one", "x")))
            await becomes(503, "no space is left")
            for _ in range(20):
                status, why = await ready()
                assert status == 503 and "no space is left" in why
            server.query(database, "DROP FUNCTION full_disk CASCADE")
            assert (await asked).success
            await becomes(200, "ready")

    with PostgresCluster() as server:
        asyncio.run(run(server))


@pytest.mark.long
@pytest.mark.parametrize("is_polite", [True, False], ids=["shutdown", "kill"])
def test_a_mariadb_restart_under_load_causes_no_partial_commit(
    tmp_path: Path,
    is_polite: bool,
    postgres: PostgresCluster,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    dsn = postgres.database_with("CREATE TABLE facts (name text PRIMARY KEY)")
    with MariaDbServer() as server:

        def interrupt() -> None:
            if is_polite:
                server.query("", "SHUTDOWN")
            server.kill()
            server.start()

        there = server.database_with("CREATE TABLE facts (name varchar(200) PRIMARY KEY)")
        monkeypatch.setattr(worlds, "MYSQL", there)
        world = World(tmp_path / "world", dsn, "facts", "shared")
        world.make()
        report = asyncio.run(_interrupted(world, interrupt))
        assert server.prepared() == []
    assert "mysql" in report.facts
    judge(report)


@dataclass(frozen=True)
class Report:
    """The final outcomes, the unfinished work, and the contents of the stores."""

    told: dict[str, Outcome]
    left: dict[str, list[str]]
    facts: dict[str, list[str]]


def judge(report: Report) -> None:
    """Check the reported outcomes against the contents of every store."""
    assert report.left == {}
    told = report.told
    facts = {place: set(names) for place, names in report.facts.items()}
    assert all(names == facts["rows"] for names in facts.values()), facts
    committed = {name for name, outcome in told.items() if outcome is Outcome.COMMITTED}
    assert facts["rows"] == committed
    assert len(committed) >= 3 * ENOUGH


async def _interrupted(world: World, interrupt: Callable[[], None]) -> Report:
    """Run the load, interrupt the server twice, and wait until everything has finished."""
    stores = world.stores()
    told: dict[str, Outcome] = {}
    numbers = itertools.count()
    stopping = False

    async def lane(service: CoordinationService) -> None:
        while not stopping:
            name = f"fact-{next(numbers)}"
            result = await service.coordinate_transaction(world.request(name))
            told[name] = result.outcome

    async def reach(count: int) -> None:
        """Wait for `count` more commits."""
        wanted = sum(outcome is Outcome.COMMITTED for outcome in told.values()) + count
        while sum(outcome is Outcome.COMMITTED for outcome in told.values()) < wanted:
            await asyncio.sleep(0.01)

    async with world.service(stores, config=CONFIG) as service:
        lanes = [asyncio.create_task(lane(service)) for _ in range(LANES)]
        for _ in range(2):
            await asyncio.wait_for(reach(ENOUGH), 60)
            await asyncio.to_thread(interrupt)
        await asyncio.wait_for(reach(ENOUGH), 60)
        stopping = True
        await asyncio.gather(*lanes)
        for name in told:
            told[name] = (await service.wait_for(name, timeout=30)).outcome
        left = await settle(world, service, stores)
        facts = await world.facts(stores)
    return Report(told, left, facts)
