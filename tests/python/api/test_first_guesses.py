"""Code that new users are likely to write either works, or gets a message that names the fix."""

from __future__ import annotations

import asyncio
import warnings
from dataclasses import dataclass
from typing import Any, NamedTuple

import pytest

from unanimity import (
    InvalidRequest,
    InvalidUse,
    MemoryStore,
    Outcome,
    Participant,
    Saga,
    Transaction,
    TransactionAborted,
)
from unanimity.testing import faults, memory_service


def run(scenario: Any) -> None:
    asyncio.run(asyncio.wait_for(scenario, 60))


@dataclass
class Receipt:
    number: int


class Place(NamedTuple):
    row: int
    seat: str


def test_a_store_is_known_by_its_object_while_a_test_makes_it_fail() -> None:
    async def scenario() -> None:
        stock, mails = MemoryStore("stock"), Participant("mails")

        @mails.step
        def send(to: str) -> str:
            return to

        service = memory_service({"goods": stock, "mails": mails})
        with faults(service) as inject:
            inject.fail("prepare:goods", "it is full")
            async with service:
                with pytest.raises(TransactionAborted, match="it is full"):
                    async with service.transaction() as tx:
                        await tx.lock(stock, "lamp")
                        tx.on(stock).put("lamp", 1)
                saga = Saga("saga-1")
                saga.step(send.bind("ann"), compensation=None)
                saga.on(stock, compensation=None).put("lamp", 2)
                assert (await saga.run(service, check=True)).success

    run(scenario())


def test_the_status_of_a_retried_id_is_that_of_its_last_attempt() -> None:
    async def scenario() -> None:
        async with memory_service(["stock"]) as service:
            attempts = 0

            async def order(tx: Transaction) -> None:
                nonlocal attempts
                attempts += 1
                if attempts == 1:
                    tx.on("stock").check("lamp", exists=True)
                tx.on("stock").put("lamp", attempts)

            await service.retry("order-1", order)
            ended = await service.wait_for("order-1")
            assert (ended.outcome, ended.coordination_id) == (Outcome.COMMITTED, "order-1~2")
            status = await service.get_coordination_status("order-1")
            assert status is not None and status.outcome is Outcome.COMMITTED

    run(scenario())


def test_dataclasses_come_back_as_the_annotations_say() -> None:
    async def scenario() -> None:
        desk = Participant("desk")
        undone: list[Any] = []

        @desk.step
        async def reserve(place: Place, receipt: Receipt) -> Receipt:
            assert (place, receipt) == (Place(7, "a"), Receipt(1))
            return Receipt(2)

        @reserve.compensation
        async def release(place: Place, result: Receipt | None) -> None:
            undone.append((place, result))

        @desk.step
        async def refuse() -> None:
            raise ValueError("no")

        async with memory_service({"desk": desk}) as service:

            async def buy(tx: Transaction) -> Receipt:
                return Receipt(3)

            for _ in range(2):
                assert await service.retry("order-1", buy) == Receipt(3)
            saga = Saga("trip-1")
            saga.step(reserve.bind(Place(7, "a"), Receipt(1)))
            saga.step(refuse.bind(), compensation=None, max_retries=0)
            assert (await saga.run(service)).outcome is Outcome.ABORTED
            assert undone == [(Place(7, "a"), Receipt(2))]

    run(scenario())


def test_a_guard_that_put_does_not_have_is_rejected() -> None:
    async def scenario() -> None:
        async with memory_service(["stock"]) as service:
            with pytest.raises(InvalidRequest, match=r"the field 'exists'.*'check'"):
                async with service.transaction() as tx:
                    tx.add("stock", "put", key="lamp", value=1, exists=False)

    run(scenario())


def test_a_block_that_is_never_entered_is_reported() -> None:
    async def scenario() -> None:
        async with memory_service(["stock"]) as service:
            with pytest.warns(RuntimeWarning, match="never entered; use `async with"):
                service.transaction("order-1").on("stock").put("lamp", 1)
            with pytest.warns(RuntimeWarning, match="'nightly' was never acquired"):
                service.lock("nightly")
            with warnings.catch_warnings():
                warnings.simplefilter("error")
                service.transaction()

    run(scenario())


def test_a_task_does_not_wait_for_its_own_lock() -> None:
    async def scenario() -> None:
        async with memory_service(["stock"]) as service:
            async with service.lock("report"):
                with pytest.raises(InvalidUse, match="already holds the lock 'report'"):
                    async with service.lock("report"):
                        pass

                async def other() -> str:
                    async with service.lock("report"):
                        return "free"

                waiting = asyncio.ensure_future(other())
            assert await waiting == "free"
            async with service.lock("report", shared=True), service.lock("report", shared=True):
                pass

    run(scenario())


def test_names_of_stores_are_a_list() -> None:
    with pytest.raises(TypeError, match=r"\['orders'\]"):
        memory_service("orders")
