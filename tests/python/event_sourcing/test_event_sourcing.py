"""The public API of event sourcing: versioned appends, projections, and streams."""

from __future__ import annotations

import asyncio
import json
import sys
from collections.abc import Callable
from datetime import datetime, timezone
from pathlib import Path
from typing import Any

import pytest

import forked
from clusters.cluster_service import ClusterService
from operating.page_programs import programs_of, run_program
from servers.journal_databases import journal_dsn
from servers.postgres_cluster import PostgresCluster
from servers.server_places import free_port
from suite import ROOT
from unanimity import (
    CoordinationRequest,
    CoordinationResult,
    CoordinationService,
    CoordinationType,
    Event,
    EventBusError,
    InvalidRequest,
    IStorageStore,
    OperationResult,
    Outcome,
    Permanent,
    ServiceClosed,
    StoreError,
    TransactionState,
)
from unanimity.cli import main
from waiting import until

MakeService = Callable[..., CoordinationService]


@pytest.fixture(params=["file", "postgres"])
def journal(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    """A new journal for this test."""
    if request.param == "file":
        return str(tmp_path / "journal.db")
    postgres: PostgresCluster = request.getfixturevalue("postgres")
    return journal_dsn(postgres)


@pytest.fixture(params=["file", "postgres", "cluster"])
def make_service(request: pytest.FixtureRequest, tmp_path: Path) -> MakeService:
    """A factory for successive services on one journal."""
    if request.param == "cluster":
        port = free_port()
        return lambda stores: ClusterService(stores, tmp_path, port)
    journal = str(tmp_path / "journal.db")
    if request.param == "postgres":
        postgres: PostgresCluster = request.getfixturevalue("postgres")
        journal = journal_dsn(postgres)
    return lambda stores: CoordinationService(stores, journal=journal)


class Balances(IStorageStore):
    """A projection that sums the amounts of each stream."""

    def __init__(self, name: str = "balances") -> None:
        self.store_name = name
        self.sums: dict[str, int] = {}
        self.seen: list[Event] = []
        self.troubles: list[Any] = []

    async def apply_event(self, event: Event) -> None:
        if self.troubles:
            trouble = self.troubles.pop(0)
            if isinstance(trouble, Exception):
                raise trouble
            return trouble  # type: ignore[no-any-return]
        self.seen.append(event)
        self.sums[event.stream_id] = self.sums.get(event.stream_id, 0) + event.data["amount"]

    def positions(self) -> list[int]:
        return [event.global_position for event in self.seen]


class PlainIndex:
    """A duck-typed store with a sync method."""

    def __init__(self) -> None:
        self.kinds: list[str] = []

    def apply_event(self, event: Event) -> None:
        self.kinds.append(event.event_type)


def deposit(stream: str, amount: int, **more: Any) -> dict[str, Any]:
    return {
        "store": "balances",
        "type": "deposited",
        "stream": stream,
        "data": {"amount": amount},
        **more,
    }


async def append(
    service: CoordinationService, name: str, *operations: dict[str, Any], **more: Any
) -> CoordinationResult:
    request = CoordinationRequest(
        name, CoordinationType.EVENT_SOURCING, ["balances"], list(operations), **more
    )
    return await service.coordinate_transaction(request)


def test_events_are_appended_projected_and_read_again(make_service: MakeService) -> None:
    async def run() -> None:
        balances, index = Balances(), PlainIndex()
        before = datetime.now(timezone.utc)
        async with make_service({"balances": balances, "index": index}) as service:
            async with service.transaction(coordination_type=CoordinationType.EVENT_SOURCING) as tx:
                tx.add("balances", "opened", stream="ada", expected_version=0, data={"amount": 0})
                tx.add("index", "deposited", stream="ada", data={"amount": 7}, metadata={"by": "x"})
            assert tx.result is not None
            assert tx.result.final_state is TransactionState.COMMITTED
            assert balances.sums == {"ada": 7}
            assert index.kinds == ["opened", "deposited"]
            events = await service.read_stream("ada")
            assert events == balances.seen
            assert [(event.version, event.global_position) for event in events] == [(1, 1), (2, 2)]
            assert events[1].data == {"amount": 7}
            assert events[1].metadata == {"by": "x"} and events[0].metadata == {}
            assert before <= events[0].recorded_at <= datetime.now(timezone.utc)
            assert await service.read_stream("ada", from_version=2) == events[1:]
            assert await service.read_stream("ada", limit=1) == events[:1]
            assert await service.read_stream("nobody") == []
            assert [await service.stream_version(name) for name in ("ada", "nobody")] == [2, 0]
            record = await service.describe(tx.result.coordination_id)
            assert record is not None and record.state is TransactionState.COMMITTED

    asyncio.run(run())


@pytest.mark.sampled(every=3)
def test_a_version_that_is_not_met_aborts_and_says_both(make_service: MakeService) -> None:
    async def run() -> None:
        async with make_service({"balances": Balances()}) as service:
            await append(service, "c1", deposit("ada", 1))
            result = await append(
                service, "c2", deposit("bob", 1), deposit("ada", 2, expected_version=4)
            )
            assert result.outcome is Outcome.ABORTED
            assert result.final_state is TransactionState.ABORTED
            assert result.error_message is not None
            assert "'ada' is at version 1; expected version 4" in result.error_message
            assert await service.read_stream("bob") == []
            assert (await append(service, "c2", deposit("ada", 2, expected_version=1))).success

    asyncio.run(run())


def test_of_many_writers_of_one_version_one_wins(make_service: MakeService) -> None:
    async def run() -> None:
        balances = Balances()
        async with make_service({"balances": balances}) as service:
            tries = [
                append(service, f"c{index}", deposit("ada", index, expected_version=0))
                for index in range(20)
            ]
            results = await asyncio.gather(*tries)
            assert sum(result.success for result in results) == 1
            assert len(balances.seen) == 1

    asyncio.run(run())


@pytest.mark.parametrize("make_service", ["file"], indirect=True)
@pytest.mark.parametrize(
    ("operation", "words"),
    [
        ({"store": "balances", "type": "t"}, "has no 'stream'"),
        (deposit("s", 1, expected_version=-1), "'expected_version'"),
        (deposit("s", 1, expected_version="2"), "'expected_version' of type str"),
        (deposit("s", 1, data=[1]), "'data' of type list"),
        (deposit("s" * 129, 1), "128 characters long, got 129"),
    ],
)
def test_bad_operations_are_refused_before_anything_runs(
    make_service: MakeService, operation: dict[str, Any], words: str
) -> None:
    async def run() -> None:
        async with make_service({"balances": Balances()}) as service:
            result = await append(service, "c1", operation)
            assert result.outcome is Outcome.REFUSED
            assert result.error_message is not None and words in result.error_message

    asyncio.run(run())


@pytest.mark.sampled(every=3)
def test_a_store_without_the_method_is_named(make_service: MakeService) -> None:
    class Deaf(IStorageStore):
        store_name = "balances"

    async def run() -> None:
        async with make_service({"balances": Deaf()}) as service:
            result = await append(service, "c1", deposit("ada", 1))
            assert result.outcome is Outcome.REFUSED
            assert result.error_message is not None
            assert "store 'balances' has no method apply_event()" in result.error_message

    asyncio.run(run())


@pytest.mark.sampled(every=3)
def test_eventual_returns_before_the_projection(make_service: MakeService) -> None:
    async def run() -> None:
        opened = asyncio.Event()

        class Slow(Balances):
            async def apply_event(self, event: Event) -> None:
                await opened.wait()
                await super().apply_event(event)

        slow = Slow()
        async with make_service({"balances": slow}) as service:
            result = await append(service, "c1", deposit("ada", 1), consistency_level="eventual")
            assert result.success and result.final_state is TransactionState.COMMITTING
            assert slow.seen == []
            opened.set()
            ended = await service.wait_for("c1", timeout=30)
            assert ended.final_state is TransactionState.COMMITTED
            assert slow.positions() == [1]

    asyncio.run(run())


@pytest.mark.sampled(every=3)
def test_a_store_that_raises_is_asked_again_in_order(make_service: MakeService) -> None:
    async def run() -> None:
        balances = Balances()
        balances.troubles = [RuntimeError("busy"), OperationResult("balances", "FAILED")]
        async with make_service({"balances": balances}) as service:
            assert (await append(service, "c1", deposit("ada", 1), deposit("ada", 2))).success
            assert balances.positions() == [1, 2]

    asyncio.run(run())


@pytest.mark.sampled(every=4)
@pytest.mark.parametrize(
    "error",
    [
        ConnectionRefusedError("nobody listens"),
        StoreError("nobody listens", code="store.unknown"),
        EventBusError("nobody listens"),
    ],
)
def test_a_store_that_is_away_is_waited_for_and_the_status_says_why(
    make_service: MakeService, error: Exception
) -> None:
    async def run() -> None:
        asked = asyncio.Semaphore(0)

        class Away(Balances):
            is_away = True

            async def apply_event(self, event: Event) -> None:
                asked.release()
                if self.is_away:
                    raise error
                await super().apply_event(event)

        balances = Away()
        async with make_service({"balances": balances}) as service:
            await append(service, "c1", deposit("ada", 1), consistency_level="eventual")
            await asked.acquire()
            await asked.acquire()

            async def is_reported() -> bool:
                [status] = await service.projections()
                assert status.parked_at_position is None
                return "nobody listens" in (status.error_message or "")

            async def is_cleared() -> bool:
                return [status.error_message for status in await service.projections()] == [None]

            await until(is_reported)
            balances.is_away = False
            assert (await service.wait_for("c1", timeout=30)).success
            await until(is_cleared)

    asyncio.run(run())


def test_a_parked_projection_waits_for_redrive_and_the_others_go_on(
    make_service: MakeService,
) -> None:
    async def run() -> None:
        balances, index = Balances(), PlainIndex()
        balances.troubles = [Permanent("no such column")]
        async with make_service({"balances": balances, "index": index}) as service:
            result = await append(service, "c1", deposit("ada", 1), timeout_seconds=3600)
            assert result.success and result.final_state is TransactionState.COMMITTING
            assert result.error_message is not None and "'balances'" in result.error_message
            # The request does not name this store, so it did not wait for it.
            while index.kinds != ["deposited"]:
                await asyncio.sleep(0.01)
            [letter] = await service.dead_letters()
            assert letter.operation_id == "projection:balances"
            assert (letter.coordination_id, letter.store) == ("c1", "balances")
            assert "no such column" in letter.error_message
            by_name = {record.store_name: record for record in await service.projections()}
            assert by_name["balances"].parked_at_position == 1
            assert by_name["index"].parked_at_position is None
            with pytest.raises(InvalidRequest, match=r"parked at event 1:") as caught:
                balances.troubles = [Permanent("no such column")]
                await service.rebuild_projection("balances", clear=None)
            assert caught.value.code == "request.cannot_project"
            assert await service.redrive("projection:balances")
            assert (await service.wait_for("c1", timeout=30)).success
            assert balances.sums == {"ada": 1}
            assert await service.dead_letters() == []
            assert not await service.redrive("projection:balances")

    asyncio.run(run())


class CheckedBalances(Balances):
    def projected_position(self) -> int | None:
        return max(self.positions(), default=None)


@pytest.mark.sampled(every=3)
async def test_an_empty_store_does_not_continue_a_projection(make_service: MakeService) -> None:
    right, mistyped, new = CheckedBalances(), CheckedBalances(), CheckedBalances()
    async with make_service({"balances": right}) as service:
        await append(service, "c1", deposit("ada", 1))

        async def is_saved() -> bool:
            return [it.position for it in await service.projections()] == [1]

        await until(is_saved, "the journal has the position")
    async with make_service({"balances": mistyped}) as service:
        await append(service, "c2", deposit("ada", 2))
        assert mistyped.sums == {}
        [letter] = await service.dead_letters()
        assert "path or address is wrong" in letter.error_message
    async with make_service({"balances": right}) as service:
        assert await service.redrive("projection:balances")
        await append(service, "c3", deposit("ada", 4))
        await until(lambda: right.positions()[-2:] == [2, 3], "the projection catches up")
    async with make_service({"balances": new}) as service:
        assert await service.rebuild_projection("balances") == 3
        assert new.sums == {"ada": 7}


@pytest.mark.sampled(every=3)
@pytest.mark.parametrize("count", [1, 5])
async def test_a_store_of_another_journal_does_not_continue_a_projection(
    make_service: MakeService, count: int
) -> None:
    balances = CheckedBalances()
    async with CoordinationService({"balances": balances}, journal="memory:") as lost:
        await append(lost, "c1", *[deposit("ada", 1)] * 3)
    async with make_service({"balances": balances}) as service:
        await append(service, "c2", *[deposit("ada", 10)] * count)
        assert [it.parked_at_position for it in await service.projections()] == [1]
        assert balances.sums == {"ada": 3}
        balances.sums, balances.seen = {}, []
        await service.rebuild_projection("balances")
        assert balances.sums == {"ada": 10 * count}


@pytest.mark.sampled(every=3)
def test_a_projection_is_rebuilt_while_events_are_appended(make_service: MakeService) -> None:
    async def run() -> None:
        balances = Balances()
        async with make_service({"balances": balances}) as service:
            for index in range(60):
                await append(service, f"c{index}", deposit("ada", 1), consistency_level="eventual")
            assert (await append(service, "last", deposit("ada", 1))).success
            rebuild = service.rebuild_projection("balances", clear=balances.sums.clear)
            rebuilding = asyncio.create_task(rebuild)
            for index in range(20):
                await append(service, f"m{index}", deposit("bob", 1), consistency_level="eventual")
            count = await rebuilding
            assert 61 <= count <= 81
            assert (await append(service, "end", deposit("bob", 1))).success
            seen = balances.positions()
            start = len(seen) - 1 - seen[::-1].index(1)
            assert seen[start:] == list(range(1, 83))

    asyncio.run(run())


def test_a_subscription_yields_past_and_new_events_from_a_position(
    make_service: MakeService,
) -> None:
    async def run() -> None:
        async with make_service({"balances": Balances()}) as service:
            for index in range(3):
                await append(service, f"c{index}", deposit("ada", index), deposit("bob", index))
            got: list[Event] = []

            async def follow() -> None:
                async for event in service.subscribe_events(from_position=4, stream_id="bob"):
                    got.append(event)
                    if len(got) == 2:
                        return

            following = asyncio.create_task(follow())
            await append(service, "late", deposit("ada", 9), deposit("bob", 9))
            await asyncio.wait_for(following, 30)
            assert [event.global_position for event in got] == [6, 8]
            assert [event.version for event in got] == [3, 4]

    asyncio.run(run())


@pytest.mark.sampled(every=3)
def test_iterating_ends_with_the_service(make_service: MakeService) -> None:
    async def run() -> None:
        service = make_service({"balances": Balances()})
        await service.start()

        async def follow() -> None:
            async for _ in service.subscribe_events():
                raise AssertionError("nothing was appended")

        following = asyncio.create_task(follow())
        await asyncio.sleep(0)
        await service.close()
        with pytest.raises(ServiceClosed):
            await asyncio.wait_for(following, 30)

    asyncio.run(run())


def test_a_snapshot_is_saved_only_for_an_existing_version(make_service: MakeService) -> None:
    async def run() -> None:
        async with make_service({"balances": Balances()}) as service:
            await append(service, "c1", deposit("ada", 3), deposit("ada", 4))
            assert await service.load_snapshot("ada") is None
            assert not await service.save_snapshot("ada", 3, {"sum": 9})
            assert await service.save_snapshot("ada", 2, {"sum": 7})
            snapshot = await service.load_snapshot("ada")
            assert snapshot is not None
            assert (snapshot.stream_id, snapshot.version, snapshot.state) == ("ada", 2, {"sum": 7})
            assert snapshot.taken_at <= datetime.now(timezone.utc)
            with pytest.raises(InvalidRequest, match=r"state\['x'\]"):
                await service.save_snapshot("ada", 2, {"x": object()})
            with pytest.raises(InvalidRequest, match="non-negative"):
                await service.read_stream("ada", from_version=-1)
            with pytest.raises(TypeError, match="limit"):
                await service.read_stream("ada", limit="all")  # type: ignore[arg-type]

    asyncio.run(run())


def test_what_a_service_left_unprojected_comes_with_the_next(make_service: MakeService) -> None:
    async def run() -> None:
        class Stuck(Balances):
            async def apply_event(self, event: Event) -> None:
                await asyncio.sleep(3600)

        stuck = make_service({"balances": Stuck()})
        async with stuck:
            result = await append(stuck, "c1", deposit("ada", 5), consistency_level="eventual")
            assert result.success
        balances = Balances()
        async with make_service({"balances": balances}) as service:
            assert (await service.wait_for("c1", timeout=30)).success
            assert balances.sums == {"ada": 5}

    asyncio.run(run())


@pytest.mark.sampled(every=3)
def test_a_slow_projection_resumes_from_its_saved_position(
    make_service: MakeService,
) -> None:
    async def run() -> None:
        class Slow(Balances):
            async def apply_event(self, event: Event) -> None:
                # This exceeds the interval at which positions are saved.
                await asyncio.sleep(0.11)
                await super().apply_event(event)

        slow, second = Slow(), Balances()
        async with make_service({"balances": slow}) as service:
            events = [deposit("ada", 1) for _ in range(100)]
            await append(service, "c1", *events, consistency_level="eventual")
            while len(slow.seen) < 4:
                await asyncio.sleep(0.01)
        async with make_service({"balances": second}) as service:
            assert (await service.wait_for("c1", timeout=30)).success
        assert len(slow.seen) - 1 <= second.positions()[0] - 1 <= len(slow.seen)
        assert second.positions()[-1] == 100

    asyncio.run(run())


def test_the_programs_of_the_page_run_and_print_what_is_shown(tmp_path: Path) -> None:
    text = (ROOT / "docs" / "how-to" / "event-sourcing.md").read_text()
    programs = programs_of(text)
    assert len(programs) == 2
    for program, shown in programs:
        done = run_program(program, tmp_path)
        assert (done.returncode, done.stderr, done.stdout) == (0, "", shown)


def test_the_account_example_prevents_overdrafts(tmp_path: Path) -> None:
    example = ROOT / "examples" / "event_account.py"
    for number in (1, 2):
        done = forked.run(
            [sys.executable, "-W", "error", str(example), str(tmp_path / "w")],
            capture_output=True,
            text=True,
            timeout=120,
        )
        assert (done.returncode, done.stderr) == (0, "")
        assert done.stdout.startswith("tellers: [False, True, True]\n")
        assert f"account-{number} 4: withdrawn 40\n" in done.stdout
        assert done.stdout.endswith("balance: 20\nlargest deposit: 80\n")


def test_the_command_line_shows_the_latest_events(
    journal: str, capsys: pytest.CaptureFixture[str]
) -> None:
    async def run() -> None:
        async with CoordinationService({"balances": Balances()}, journal=journal) as service:
            for index in range(5):
                await append(service, f"c{index}", deposit("ada", index), deposit("bob", index))
            assert main(["events", "tail", "--journal", journal, "--limit", "3"]) == 0

    asyncio.run(run())
    lines = capsys.readouterr().out.splitlines()
    assert [line.split()[0] for line in lines] == ["8", "9", "10"]
    assert lines[1].endswith('ada 5  deposited  {"amount": 4}')
    of_bob = ["events", "tail", "--stream", "bob", "--limit", "2", "--json", "--journal", journal]
    assert main(of_bob) == 0
    events = json.loads(capsys.readouterr().out)
    assert [(event["version"], event["data"]) for event in events] == [
        (4, {"amount": 3}),
        (5, {"amount": 4}),
    ]
    assert main([*of_bob, "--follow"]) == 2
    assert "are mutually exclusive" in capsys.readouterr().err


class BalancesWithoutRow(Balances):
    def projected_position(self) -> int:
        return self.positions()[-1]


async def test_only_the_first_event_needs_no_position(make_service: MakeService, caplog) -> None:
    async with make_service({"balances": (first := BalancesWithoutRow())}) as service:
        await append(service, "c1", deposit("ada", 1))
        assert first.sums == {"ada": 1}

        async def is_saved() -> bool:
            return [it.position for it in await service.projections()] == [1]

        await until(is_saved, "the journal has the position")
    async with make_service({"balances": (empty := BalancesWithoutRow())}) as service:
        await append(service, "c2", deposit("ada", 2), timeout_seconds=0.5)
        await until(service.dead_letters)
        [letter] = await service.dead_letters()
        assert "projected_position() raised IndexError" in letter.error_message
    assert empty.sums == {}
    assert "apply_event() raised" not in caplog.text
