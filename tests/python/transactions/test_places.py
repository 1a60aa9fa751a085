"""Which coordinations hold the permits of `max_concurrent_coordinations`.

The stores block in prepare until their gate opens, so the order of events does not depend on
timing. A hung store lends out its permits after one second.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

from deadlines import EXPIRING
from ledger import Ledger, request
from unanimity import CoordinationService, Outcome, TransactionAborted
from waiting import until

Make = Callable[..., CoordinationService]
Ledgers = dict[str, Ledger]


def strong(coordination_id: str, store: str, key: str, /, **changes: Any) -> Any:
    """Return a request that locks one key of one store."""
    operations = [{"store": store, "type": "put", "key": key, "value": 1}]
    changes = {"consistency_level": "strong", "operations": operations, **changes}
    return request(coordination_id, store, **changes)


def limited(places: int, queue: int = 10_000) -> dict[str, Any]:
    """Return a configuration with these limits for permits and for the queue."""
    performance = {"max_concurrent_coordinations": places, "max_queued_coordinations": queue}
    return {"performance": performance}


async def asked(ledger: Ledger, name: str) -> None:
    """Wait until a coordination has reached its store."""
    await until(lambda: any(name in call for call in ledger.calls))


def test_who_waits_for_a_hot_key_takes_no_place(make_service: Make, ledgers: Ledgers) -> None:
    async def scenario() -> None:
        gate = ledgers["left"].gate = asyncio.Event()
        async with make_service(ledgers, config=limited(2)) as service:
            hot = [strong(f"h{number}", "left", "hot") for number in range(50)]
            tasks = [asyncio.create_task(service.coordinate_transaction(each)) for each in hot]
            await asked(ledgers["left"], "h0")
            for number in range(10):
                other = await service.coordinate_transaction(strong(f"o{number}", "right", "own"))
                assert other.outcome is Outcome.COMMITTED
            gate.set()
            assert all([(await task).success for task in tasks])
        prepared = [name for question, name in ledgers["left"].calls if question == "prepare"]
        assert prepared == [f"h{number}" for number in range(50)], "in the order of asking"

    asyncio.run(scenario())


def test_locks_are_released_when_no_permit_is_granted(make_service: Make, ledgers: Ledgers) -> None:
    async def scenario() -> None:
        gate = ledgers["left"].gate = asyncio.Event()
        async with make_service(ledgers, config=limited(1)) as service:
            first = asyncio.create_task(service.coordinate_transaction(strong("a", "left", "k")))
            await asked(ledgers["left"], "a")
            # These use the same store, because "a" would lend its permit to any other after 1 s.
            late = await service.coordinate_transaction(
                strong("b", "left", "j", timeout_seconds=EXPIRING)
            )
            assert (late.outcome, late.code) == (Outcome.ABORTED, "transaction.aborted.queue")
            third = asyncio.create_task(service.coordinate_transaction(strong("c", "left", "j")))
            await until(lambda: "c" in service.active_coordinations)
            assert await service.abort_coordination("c", "not needed") is True
            aborted = await third
            assert (aborted.outcome, aborted.code) == (
                Outcome.ABORTED,
                "transaction.aborted.requested",
            )
            fourth = asyncio.create_task(service.coordinate_transaction(strong("d", "left", "j")))
            gate.set()
            assert (await first).success and (await fourth).success
        assert {name for _, name in ledgers["left"].calls} == {"a", "d"}

    asyncio.run(scenario())


def test_excess_lock_waiters_are_rejected_but_free_keys_are_not(
    make_service: Make, ledgers: Ledgers
) -> None:
    async def scenario() -> None:
        gate = ledgers["left"].gate = asyncio.Event()
        async with make_service(ledgers, config=limited(2, 2)) as service:
            hot = [strong(f"h{number}", "left", "hot") for number in range(6)]
            tasks = [asyncio.create_task(service.coordinate_transaction(hot[0]))]
            # The first request counts as waiting until it has its lock.
            await asked(ledgers["left"], "h0")
            tasks += [asyncio.create_task(service.coordinate_transaction(each)) for each in hot[1:]]
            # One runs and four wait. The last to arrive is rejected, while the others stay blocked.
            done, held = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            (refused,) = [task.result() for task in done]
            assert (refused.outcome, refused.code) == (Outcome.REFUSED, "request.overloaded")
            message = str(refused.error_message)
            assert "'left/hot'" in message and "max_concurrent_coordinations" in message
            other = await service.coordinate_transaction(strong("other", "right", "own"))
            assert other.outcome is Outcome.COMMITTED
            gate.set()
            assert all([(await task).success for task in held])
            again = await service.coordinate_transaction(strong("more", "left", "hot"))
            assert again.outcome is Outcome.COMMITTED

    asyncio.run(scenario())


def test_a_store_that_hangs_does_not_keep_others_waiting(
    make_service: Make, ledgers: Ledgers
) -> None:
    async def scenario() -> None:
        gate = ledgers["left"].gate = asyncio.Event()
        async with make_service(ledgers, config=limited(3)) as service:
            stuck = [request(f"s{number}", "left") for number in range(9)]
            tasks = [asyncio.create_task(service.coordinate_transaction(each)) for each in stuck]
            await until(lambda: ledgers["left"].asked("prepare") == 3)
            for number in range(10):
                other = await service.coordinate_transaction(request(f"o{number}", "right"))
                assert other.outcome is Outcome.COMMITTED
            assert ledgers["left"].asked("prepare") == 3, "no more than places wait for it"
            gate.set()
            assert all([(await task).success for task in tasks])

    asyncio.run(scenario())


def test_a_repeated_request_that_times_out_in_the_queue_gets_the_first_result(
    make_service: Make, ledgers: Ledgers
) -> None:
    async def scenario() -> None:
        async with make_service(ledgers, config=limited(1)) as service:
            assert (await service.coordinate_transaction(request("t1"))).success
            gate = ledgers["left"].gate = asyncio.Event()
            other = asyncio.create_task(service.coordinate_transaction(request("t2")))
            await asked(ledgers["left"], "t2")
            again = await service.coordinate_transaction(request("t1", timeout_seconds=0.2))
            assert again.outcome is Outcome.COMMITTED
            gate.set()
            assert (await other).success

    asyncio.run(scenario())


async def test_a_request_that_was_queued_at_close_keeps_its_id(
    make_service: Make, ledgers: Ledgers
) -> None:
    gate = ledgers["left"].gate = asyncio.Event()
    service = make_service(ledgers, config=limited(1))
    first = asyncio.create_task(service.coordinate_transaction(request("a", "left")))
    await asked(ledgers["left"], "a")
    queued = asyncio.create_task(service.coordinate_transaction(request("b", "left")))
    await until(lambda: "b" in service.active_coordinations)
    closing = asyncio.create_task(service.close())
    result = await queued
    gate.set()
    await asyncio.gather(first, closing)
    assert result.code == "transaction.aborted.closed"
    with pytest.raises(TransactionAborted, match="with the same id"):
        result.raise_for_state()
