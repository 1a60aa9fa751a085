"""Recorded values in workflows, sagas and `retry`, including records of earlier releases."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import date
from pathlib import Path
from typing import Any, Literal

import pydantic
import pytest

from unanimity import (
    CoordinationService,
    InvalidRequest,
    Outcome,
    Participant,
    Permanent,
    Saga,
    durable,
)
from unanimity._stores import step_functions
from unanimity._values.recording import WORKFLOWS, Codec
from unanimity._values.tags import Tag, tagged
from unanimity._values.untyped import as_earlier_releases
from unanimity._workflows.replay import run_state as run_module
from unanimity._workflows.replay.recorded_values import unchecked_message
from unanimity.testing import memory_service
from waiting import until


@dataclass
class Approved:
    payment: str


@dataclass
class Declined:
    payment: str


class Price(pydantic.BaseModel):
    amount: int

    @pydantic.field_validator("amount")
    @classmethod
    def in_cents(cls, euros: int) -> int:
        return 100 * euros


def test_saga_steps_compensations_and_retry_keep_types() -> None:
    desk, seen = Participant("desk"), []

    @desk.step
    async def check(price: Price, by_id: dict[int, str]) -> Approved | Declined:
        seen.append((price, by_id))
        return Declined("p")

    @check.compensation
    async def undo(price: Price, result: Approved | Declined | None) -> None:
        seen.append((price, result))

    @desk.operation("refuse")
    async def refuse(request: Any) -> None:
        seen.append(request.context["check"])
        raise Permanent("no")

    async def pay(tx: Any) -> Approved | Declined:
        return Declined("q")

    async def scenario() -> None:
        async with memory_service({"desk": desk}) as service:
            saga, price = Saga("trip"), Price(amount=5)
            saga.step(check.bind(price, {7: "a"}), id="check")
            saga.step("desk", "refuse", compensation=None)
            assert (await saga.run(service)).outcome is Outcome.ABORTED
            assert seen == [(price, {7: "a"}), {"payment": "p"}, (price, Declined("p"))]
            assert [await service.retry("pay", pay) for _ in range(2)] == [Declined("q")] * 2

    asyncio.run(scenario())


def test_a_saga_of_an_earlier_release_can_be_run_again(monkeypatch: pytest.MonkeyPatch) -> None:
    desk, seen = Participant("desk"), []

    @desk.step
    async def book(answer: Approved) -> None:
        seen.append(answer)

    async def outcome(service: CoordinationService, payment: str) -> Outcome:
        saga = Saga("trip")
        saga.pivot(book.bind(Approved(payment)))
        return (await saga.run(service)).outcome

    async def scenario() -> None:
        async with memory_service({"desk": desk}) as service:
            with monkeypatch.context() as patch:
                patch.setattr(step_functions, "record_argument", lambda _, name, value: value)
                assert await outcome(service, "p") is Outcome.COMMITTED
            assert await outcome(service, "p") is Outcome.COMMITTED
            assert await outcome(service, "q") is Outcome.REFUSED
        assert seen == [Approved("p")]

    asyncio.run(scenario())


@durable.workflow
async def listener() -> Any:
    return await durable.receive("answer", Approved | Declined)


@durable.transaction()
async def decide(tx: Any, *answers: Declined, **named: tuple[int, ...]) -> list[Any]:
    return [answers, named]


@durable.workflow
async def teller() -> Any:
    async with durable.transaction() as tx:
        tx.on("rows").put("pair", (1, 2))
        tx.send("listener", "answer", Declined("p"))
    return await decide(Declined("q"), sizes=(1,))


def test_transactions_of_a_workflow_keep_types() -> None:
    async def scenario() -> None:
        async with memory_service(["rows"], workflows=[listener, teller]) as service:
            listening = await service.start_workflow(listener, id="listener")
            telling = await service.start_workflow(teller)
            assert await telling.result(60) == [(Declined("q"),), {"sizes": (1,)}]
            assert await listening.result(60) == Declined("p")
            assert await service.stores["rows"].get("pair") == (1, 2)

    asyncio.run(scenario())


def test_a_message_of_a_class_that_is_not_loaded_stops_the_run() -> None:
    names = ("plugin:Fraud", f"{__name__}:Declined")

    async def scenario() -> None:
        async with memory_service(workflows=[listener]) as service:
            run = await service.start_workflow(listener)
            await run.send("answer", tagged(Tag("object", names), {"payment": "p"}))
            with pytest.raises(
                Exception, match=r"plugin\.Fraud, which this process has not loaded"
            ):
                await run.result(60)

    asyncio.run(scenario())


notes: list[Any] = []


@durable.step
async def note(value: Any) -> None:
    notes.append(value)


@durable.step
async def charge(price: Price, sizes: set[str], factor: float) -> tuple[Approved, float]:
    return Approved(str(price.amount)), factor


@durable.workflow
async def checkout(price: Price) -> Any:
    answer, factor = await charge(price, {"s", "m"}, 2)
    await note(f"{answer} {factor}")
    for _ in range(2):
        await note(await durable.receive("decision", Literal["yes", "no"]))
    return await durable.receive("end")


@contextmanager
def as_an_earlier_release(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    def record(codec: Codec, value: Any, *_: Any) -> Any:
        return as_earlier_releases(value)

    with monkeypatch.context() as patch:
        patch.setattr(type(WORKFLOWS), "record", record)
        patch.setattr(
            "unanimity._workflows.replay.recorded_values.run_plan",
            lambda *_, is_private=False: NotImplemented,
        )
        patch.setattr(run_module, "read_message", lambda value, *_: unchecked_message(value, Any))
        yield


def test_a_run_of_an_earlier_release_continues_with_what_it_has_seen(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def process(messages: list[str], count: int, *, ends: bool = False) -> None:
        journal = tmp_path / "journal.db"
        async with CoordinationService({}, journal=journal, workflows=[checkout]) as service:
            run = await service.start_workflow(checkout, Price(amount=5), id="order-7")
            for message in messages:
                await run.send("decision", message)
            await until(lambda: len(notes) == count)
            await service.wait_for(f"order-7//{count}")
            if ends:
                await run.send("end", Declined("p"))
                assert await run.result(60) == Declined("p")

    notes.clear()
    with as_an_earlier_release(monkeypatch):
        asyncio.run(process(["maybe"], 2))
    asyncio.run(process(["perhaps", "yes"], 3))
    asyncio.run(process([], 3, ends=True))
    assert notes == ["Approved(payment='5000000') 2.0", "maybe", "yes"]


class Strict(pydantic.BaseModel, strict=True):
    day: date
    pair: tuple[int, int] = (0, 0)


@pydantic.dataclasses.dataclass
class Aliased:
    count: int = pydantic.Field(alias="Count")


@pydantic.dataclasses.dataclass
class Optional:
    count: int = pydantic.Field(0, alias="Count")


@pytest.mark.parametrize(
    ("message", "expected"),
    [
        ({"day": "2030-01-02", "pair": [1, 2]}, Strict(day=date(2030, 1, 2), pair=(1, 2))),
        ({"Count": 1}, Aliased(Count=1)),
        ({"Count": 1}, Optional(Count=1)),
    ],
)
async def test_a_json_message_is_read_as_pydantic_reads_it(message: Any, expected: Any) -> None:
    @durable.workflow
    async def wait() -> Any:
        return await durable.receive("it", type(expected) | Literal["end"])

    async with memory_service(workflows=[wait]) as service:
        run = await service.start_workflow(wait)
        for sent in ({"day": 1, "Count": "many"}, message, "end"):
            await run.send("it", sent)
        assert await run.result(60) == expected


async def test_a_replay_skips_the_json_that_an_earlier_release_skipped(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    @durable.workflow
    async def wait() -> Any:
        await note((await durable.receive("it", Strict)).day.day)
        return await durable.receive("end")

    def service() -> CoordinationService:
        return CoordinationService({}, journal=tmp_path / "journal.db", workflows=[wait])

    async def is_waiting(run: Any) -> bool:
        return "'end'" in ((await run.describe()).message or "")

    notes.clear()
    with monkeypatch.context() as patch:
        patch.setattr(run_module.Run, "patched", lambda *_: False)
        async with service() as earlier:
            run = await earlier.start_workflow(wait, id="run")
            await run.send("it", {"day": "2030-01-02"})
            await run.send("it", {"day": date(2030, 1, 3)})
            await until(lambda: notes)
            await until(lambda: is_waiting(run))
    async with service() as current:
        await current.send("run", "end", 1)
        assert (await current.get_workflow("run").result(60), notes) == (1, [3])


def test_the_same_id_with_another_class_is_a_conflict() -> None:
    @durable.workflow
    async def handle(answer: Approved | Declined) -> None: ...

    async def scenario() -> None:
        async with memory_service(workflows=[handle]) as service:
            for _ in range(2):
                await service.start_workflow(handle, Approved("p"), id="run")
            with pytest.raises(InvalidRequest, match="already used for a different request"):
                await service.start_workflow(handle, Declined("p"), id="run")

    asyncio.run(scenario())


def test_decorators_accept_names_that_are_defined_later() -> None:
    source = """
@durable.step(compensation=lambda result: None)
async def price(items: Missing[str]) -> Offer: return Offer(len(items))
@durable.transaction()
async def book(tx: Missing) -> Offer: ...
@Participant("desk").step
async def reserve(items: Missing) -> Offer: ...
@event("opened")
def opened(self, offer: Offer) -> None: ...
@durable.workflow
async def order(offer: Offer, items: Missing) -> Offer: return await price([offer.amount])
@dataclass
class Offer:
    amount: int
"""
    if sys.version_info < (3, 14):
        source = f"from __future__ import annotations{source}"
    from unanimity.aggregates import event

    names = {**globals(), "event": event}
    exec(compile(source, "later.py", "exec", dont_inherit=True), names)

    async def scenario() -> None:
        async with memory_service(workflows=[names["order"]]) as service:
            run = await service.start_workflow(names["order"], {"amount": 5}, [])
            assert await run.result(60) == names["Offer"](1)

    asyncio.run(scenario())
