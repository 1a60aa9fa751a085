"""A journal in PostgreSQL: shared between services, interrupted, and misconfigured.

Tests that kill one of several processes are in `test_two_processes` and
`test_crash_postgres_journal`.
"""

from __future__ import annotations

import asyncio
import itertools
import json
from pathlib import Path
from typing import Any

import pytest

from ledger import Ledger, request
from operating.cli_journals import run_forked
from servers.postgres_cluster import PostgresCluster
from servers.server_places import closed_address
from suite import sized
from unanimity import (
    CommitResult,
    CoordinationRequest,
    CoordinationService,
    CoordinationType,
    EventBusError,
    JournalError,
    LockError,
    LockType,
    Outcome,
    PostgresEventBus,
    PostgresLockManager,
    TransactionState,
)
from waiting import until

ENOUGH = sized(gate=20, long=50)
LANES = 8


@pytest.fixture
def journal(postgres: PostgresCluster) -> str:
    """A new database for the journal."""
    return postgres.dsn(postgres.create_database())


def ledgers() -> dict[str, Ledger]:
    return {"left": Ledger("left"), "right": Ledger("right")}


def test_services_that_make_a_journal_together_all_keep_events(
    journal: str, caplog: pytest.LogCaptureFixture
) -> None:
    async def scenario() -> None:
        services = [CoordinationService({}, journal=journal) for _ in range(4)]
        await asyncio.gather(*(service.start() for service in services))
        await asyncio.gather(*(service.close() for service in services))

    asyncio.run(scenario())
    assert "event sourcing is unavailable" not in caplog.text


def test_two_services_on_one_journal_share_status_history_and_abort(journal: str) -> None:
    async def scenario() -> None:
        stores, others = ledgers(), ledgers()
        async with (
            CoordinationService(stores, journal=journal) as one,
            CoordinationService(others, journal=journal) as two,
        ):
            assert (await one.coordinate_transaction(request("a"))).success
            assert (await two.wait_for("a", timeout=30)).final_state is TransactionState.COMMITTED
            seen = await two.get_coordination_status("a")
            assert seen is not None and seen.final_state is TransactionState.COMMITTED
            assert [row.coordination_id for row in await two.history()] == ["a"]
            gate = stores["left"].gate = asyncio.Event()
            running = asyncio.create_task(one.coordinate_transaction(request("b")))
            await until(lambda: ("prepare", "b") in stores["left"].calls)
            # The begin record is not forced, so another process may see it later.
            await until(lambda: two.describe("b"))
            record = await two.describe("b")
            assert record is not None and record.state is TransactionState.PREPARING
            assert await two.abort_coordination("b", "not wanted")
            gate.set()
            told = await running
            assert told.outcome is Outcome.ABORTED
            told = await two.wait_for("b", timeout=30)
            assert told.final_state is TransactionState.ABORTED
            assert "b" not in stores["left"].values and ("commit", "b") not in stores["left"].calls
            assert not await two.abort_coordination("a", "too late")
            assert not await two.abort_coordination("nobody", "there is none")

    asyncio.run(scenario())


def test_the_same_request_is_answered_by_any_service(journal: str) -> None:
    async def scenario() -> None:
        stores, others = ledgers(), ledgers()
        async with CoordinationService(stores, journal=journal) as one:
            first = await one.coordinate_transaction(request("a"))
        async with CoordinationService(others, journal=journal) as two:
            again = await two.coordinate_transaction(request("a"))
            assert again.outcome is first.outcome is Outcome.COMMITTED
            assert others["left"].calls == []

    asyncio.run(scenario())


def test_sagas_and_eventual_consistency_keep_their_steps(
    journal: str, postgres: PostgresCluster
) -> None:
    from unanimity import Participant

    shop = Participant("shop")
    seen: list[str] = []

    @shop.operation("charge")
    async def charge(asked: Any) -> dict[str, int]:
        seen.append("charge")
        return {"paid": 1}

    @charge.compensation
    async def refund(asked: Any) -> None:
        seen.append("refund")

    @shop.operation("send")
    async def send(asked: Any) -> None:
        from unanimity import Permanent

        raise Permanent("sold out")

    async def scenario() -> None:
        kind = CoordinationType.SAGA_ORCHESTRATION
        operations: list[dict[str, Any]] = [
            {"store": "shop", "type": "charge"},
            {"store": "shop", "type": "send", "compensation": None},
        ]
        async with CoordinationService({"shop": shop}, journal=journal) as service:
            asked = CoordinationRequest("s", kind, ["shop"], operations)
            told = await service.coordinate_transaction(asked)
            assert told.outcome is Outcome.ABORTED, told.error_message
            record = await service.describe("s")
            assert record is not None

    asyncio.run(scenario())
    assert seen == ["charge", "refund"]
    database = journal.rsplit("/", 1)[1]
    rows = postgres.query(
        database, "SELECT state FROM coordination_operations ORDER BY sequence_number"
    )
    assert rows == [["compensated"], ["failed"]]
    assert postgres.query(database, "SELECT count(*) FROM coordination_records") == [["0"]]


def test_acknowledged_commits_survive_a_server_restart(postgres: PostgresCluster) -> None:
    async def scenario(server: PostgresCluster) -> None:
        stores = ledgers()
        told: dict[str, Outcome] = {}
        numbers, stopping = itertools.count(), False

        async def lane(service: CoordinationService) -> None:
            while not stopping:
                name = f"t{next(numbers)}"
                told[name] = (await service.coordinate_transaction(request(name))).outcome

        async def reach(count: int) -> None:
            wanted = len(told) + count
            await until(lambda: len(told) >= wanted, "the service continues")

        async with CoordinationService(stores, journal=server.dsn()) as service:
            lanes = [asyncio.create_task(lane(service)) for _ in range(LANES)]
            for interrupt in (server.stop, server.kill):
                await reach(ENOUGH)
                await asyncio.to_thread(interrupt)
                await asyncio.to_thread(server.start)
            await reach(ENOUGH)
            stopping = True
            await asyncio.gather(*lanes)

            async def has_ended() -> bool:
                return not await service.history(state="committing")

            await until(has_ended, "every end record is written")
            history = await service.history(limit=100_000)
            rows = {row.coordination_id: row.state for row in history if row.has_begun}
        assert set(told.values()) == {Outcome.COMMITTED}
        assert {rows[name] for name in told} == {TransactionState.COMMITTED}
        assert len(stores["left"].values) >= 1

    with PostgresCluster() as server:
        asyncio.run(scenario(server))


@pytest.mark.long
def test_the_command_line_reads_and_resolves_it_and_shows_no_password(
    postgres: PostgresCluster, tmp_path: Path
) -> None:
    database = postgres.create_database()
    dsn = postgres.dsn(database).replace("postgres@", "postgres:hunter2@")
    absent = run_forked("status", "--journal", dsn)
    assert absent.returncode == 1 and "no journal" not in absent.stdout
    assert "this database has no journal" in absent.stderr
    assert postgres.query(database, "SELECT to_regclass('journal_meta')") in ([[""]], [])
    stores = ledgers()
    stores["left"].commit_answer = CommitResult("left", "FAILED", "disk on fire")

    async def fill() -> None:
        service = CoordinationService(stores, journal=dsn)
        await service.coordinate_transaction(request("t1", "left"))
        assert (await service.coordinate_transaction(request("t2", "right"))).success
        await service.close(timeout=1)

    asyncio.run(fill())
    status = run_forked("status", "--journal", dsn, "--json")
    assert status.returncode == 1, status
    assert json.loads(status.stdout)["needs_operator"] == ["t1"]
    listed = run_forked("list", "--journal", dsn, "--json")
    assert [row["coordination_id"] for row in json.loads(listed.stdout)] == ["t2", "t1"]
    resolved = run_forked("resolve", "t1", "commit", "--reason", "repaired", "--journal", dsn)
    shown = run_forked("show", "t1", "--journal", dsn)
    locks = run_forked("locks", "--journal", dsn)
    missing = run_forked("show", "nobody", "--journal", dsn)
    assert (resolved.returncode, shown.returncode, locks.returncode) == (0, 0, 0), resolved
    assert "repaired" in shown.stdout
    assert missing.returncode == 1 and "127.0.0.1" in missing.stderr
    recovered = run_forked("recover", "--journal", dsn, "--store", f"blobs=files:{tmp_path}")
    assert recovered.returncode == 0, recovered
    assert run_forked("status", "--journal", dsn).returncode == 0
    for done in (absent, status, listed, resolved, shown, locks, missing, recovered):
        assert "hunter2" not in done.stdout + done.stderr


def test_a_role_that_may_not_create_tables_uses_those_of_the_owner(
    postgres: PostgresCluster, caplog: pytest.LogCaptureFixture
) -> None:
    database = postgres.create_database()
    role = f"{database}_service"
    printed = run_forked("migrate", "--print-sql")
    assert printed.returncode == 0, printed.stderr
    rights = (
        "REVOKE CREATE ON SCHEMA public FROM PUBLIC;"
        f"CREATE ROLE {role} LOGIN;"
        f"GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA public TO {role};"
        f"GRANT USAGE ON ALL SEQUENCES IN SCHEMA public TO {role}"
    )
    postgres.query(database, printed.stdout + rights)
    dsn = postgres.dsn(database).replace("postgres@", f"{role}@")

    async def run() -> None:
        async with CoordinationService(ledgers(), journal=dsn) as service:
            strong = request("t1", "left", "right", consistency_level="strong")
            assert (await service.coordinate_transaction(strong)).success

    asyncio.run(run())
    assert [record.getMessage() for record in caplog.records if record.levelname != "INFO"] == []


@pytest.mark.long
def test_an_unreachable_server_is_named_without_its_password() -> None:
    server = closed_address()

    async def scenario() -> str:
        dsn = f"postgresql://ann:hunter2@{server}/bank"
        with pytest.raises(JournalError) as caught:
            await CoordinationService(ledgers(), journal=dsn).start()
        return str(caught.value)

    words = asyncio.run(scenario())
    assert server in words and "'bank'" in words and "check that the server is running" in words
    assert "hunter2" not in words


def test_a_new_database_that_lacks_characters_is_refused_and_an_older_one_refuses_only_them(
    postgres: PostgresCluster,
) -> None:
    for name in ("narrow", "older"):
        postgres.query("postgres", f"CREATE DATABASE {name} ENCODING 'LATIN1' TEMPLATE template0")
    narrow = postgres.dsn("narrow")

    async def new() -> None:
        with pytest.raises(JournalError, match=r"encoding LATIN1 .* ENCODING 'UTF8'"):
            await CoordinationService(ledgers(), journal=narrow).start()
        with pytest.raises(EventBusError, match="encoding LATIN1"):
            async with PostgresEventBus(narrow) as bus:
                await bus.publish_event({"type": "PAID"})
        with pytest.raises(LockError, match="encoding LATIN1"):
            async with PostgresLockManager(narrow) as locks:
                await locks.acquire_lock("invoice", LockType.EXCLUSIVE, "worker", 30_000)

    async def older() -> None:
        async with PostgresEventBus(postgres.dsn("older")) as bus:
            events = [{"type": "PAID", "by": name} for name in ["Ann", "Łukasz", "Zoë", "Bob"]]
            published = [bus.publish_event(event) for event in events]
            answers = await asyncio.gather(*published, return_exceptions=True)
            assert [type(answer) for answer in answers if answer] == [EventBusError], answers
            assert isinstance(answers[1], EventBusError)

    asyncio.run(new())
    ddl = run_forked("migrate", "--print-sql")
    assert ddl.returncode == 0, ddl.stderr
    postgres.query("older", ddl.stdout)
    asyncio.run(older())


def test_the_bus_frees_a_stream_that_was_claimed_for_an_ended_session(
    postgres: PostgresCluster,
) -> None:
    database = postgres.create_database()

    async def scenario() -> None:
        heard: asyncio.Queue = asyncio.Queue()
        async with PostgresEventBus(postgres.dsn(database)) as bus:
            await bus.subscribe("PAID", heard.put, group="mail")
        async with PostgresEventBus(postgres.dsn(database)) as bus:
            await bus.publish_event({"type": "PAID"})
            # The state that a claim leaves if it arrives after the end of its session.
            assert postgres.query(database, "UPDATE bus_lines SET owner = 1 RETURNING stream")
            await bus.subscribe("PAID", heard.put, group="mail")
            assert (await asyncio.wait_for(heard.get(), 15))["type"] == "PAID"

    asyncio.run(scenario())
