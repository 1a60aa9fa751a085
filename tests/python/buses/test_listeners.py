"""Event buses and metrics collectors are notified after the fact.

Invariant: a listener cannot change an outcome.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from datetime import datetime

import pytest

from ledger import Ledger, request
from unanimity import CommitResult, CoordinationService, Outcome, PrepareResult
from unanimity.stores import MemoryStore
from user_code.own_listeners import Bus, Metrics

Make = Callable[..., CoordinationService]
Ledgers = dict[str, Ledger]


def test_events_have_the_fields_of_the_contract(make_service: Make, ledgers: Ledgers) -> None:
    bus = Bus()

    async def scenario() -> None:
        async with make_service(ledgers, event_bus=bus) as service:
            await service.coordinate_transaction(request("good"))
            started, completed = await bus.next(), await bus.next()
            moment = datetime.fromisoformat(started.pop("started_at"))
            assert moment.tzinfo is not None
            assert started == {
                "type": "COORDINATION_STARTED",
                "coordination_id": "good",
                "coordination_type": "two_phase_commit",
                "participating_stores": ["left", "right"],
            }
            assert isinstance(completed.pop("execution_duration_ms"), int)
            assert completed == {
                "type": "COORDINATION_COMPLETED",
                "coordination_id": "good",
                "success": True,
                "final_state": "committed",
            }
            ledgers["left"].answer = PrepareResult("left", "ABORT", "no")
            await service.coordinate_transaction(request("bad"))
            assert (await bus.next())["type"] == "COORDINATION_STARTED"
            aborted = await bus.next()
            told = (aborted["type"], aborted["success"], aborted["final_state"])
            assert told == ("COORDINATION_COMPLETED", False, "aborted")
            ledgers["left"].answer = None
            ledgers["right"].commit_answer = CommitResult("right", "FAILED", "disk on fire")
            await service.coordinate_transaction(request("torn"))
            assert (await bus.next())["type"] == "COORDINATION_STARTED"
            failed = await bus.next()
            assert datetime.fromisoformat(failed.pop("failed_at")).tzinfo is not None
            assert "disk on fire" in failed.pop("error_message")
            assert failed == {"type": "COORDINATION_FAILED", "coordination_id": "torn"}

    asyncio.run(scenario())


def test_metrics_have_the_names_of_the_contract(make_service: Make, ledgers: Ledgers) -> None:
    metrics = Metrics()

    async def scenario() -> None:
        async with make_service(ledgers, metrics_collector=metrics) as service:
            await service.coordinate_transaction(request("t1"))
            await metrics.until(3)

    asyncio.run(scenario())
    started, completed, (name, seconds) = metrics.counted
    assert started == ("coordination_transactions_started_total", {"type": "two_phase_commit"})
    assert completed == ("coordination_transactions_completed_total", {"success": "True"})
    assert name == "coordination_transaction_duration_seconds"
    assert 0 <= seconds < 60


@pytest.mark.parametrize("trouble", ["raises", "hangs"])
def test_a_broken_bus_and_collector_change_no_outcome_and_hold_nobody_up(
    make_service: Make, ledgers: Ledgers, trouble: str
) -> None:
    bus, metrics = Bus(trouble), Metrics(raises=trouble == "raises")

    async def scenario() -> None:
        service = make_service(ledgers, event_bus=bus, metrics_collector=metrics)
        results = await asyncio.gather(
            *(service.coordinate_transaction(request(f"t{n}")) for n in range(50))
        )
        assert all(result.outcome is Outcome.COMMITTED for result in results)
        ledgers["left"].answer = PrepareResult("left", "ABORT", "no")
        result = await service.coordinate_transaction(request("bad"))
        assert result.outcome is Outcome.ABORTED
        assert (await bus.next())["type"] == "COORDINATION_STARTED"
        await metrics.until(1)
        await asyncio.wait_for(service.close(timeout=1), 30)

    asyncio.run(scenario())


@pytest.mark.long
def test_the_queue_of_a_hung_bus_is_bounded_and_drops_are_logged(
    make_service: Make, caplog: pytest.LogCaptureFixture
) -> None:
    bus = Bus("ignores")
    stores = {"left": MemoryStore("left"), "right": MemoryStore("right")}
    most = 10_000

    async def worker(service: CoordinationService, number: int, count: int) -> int:
        key = str(number)
        operations = [
            {"store": name, "type": "put", "key": key, "value": number} for name in stores
        ]
        results = [
            await service.coordinate_transaction(
                request(f"t{number}-{index}", operations=operations)
            )
            for index in range(count)
        ]
        return sum(result.success for result in results)

    async def scenario() -> int:
        async with make_service(stores, event_bus=bus, journal="memory:") as service:
            # Each transaction has two events, and the bus never accepts any.
            done = await asyncio.gather(*(worker(service, number, 90) for number in range(64)))
            assert len(asyncio.all_tasks()) < 200
            bus.is_over.set()
            return sum(done)

    assert asyncio.run(scenario()) == 64 * 90
    events = [bus.events.get_nowait() for _ in range(bus.events.qsize())]
    assert len({(it["type"], it["coordination_id"]) for it in events}) == most
    assert any("dropping events" in record.getMessage() for record in caplog.records)
