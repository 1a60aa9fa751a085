"""Aggregates agree with a plain model under random commands, with and without snapshots."""

from __future__ import annotations

import asyncio
import copy
import random
from collections import Counter
from dataclasses import dataclass
from typing import Any
from unittest.mock import AsyncMock

import pytest

from oracles.generated_values import fingerprint
from suite import budgeted, seed, sized
from unanimity import (
    CoordinationService,
    CoordinationType,
    Event,
    InvalidRequest,
    InvalidUse,
    TransactionAborted,
)
from unanimity._stores import upcasting
from unanimity._values.snapshots import read_attributes
from unanimity.aggregates import Aggregates, event, new_events, upcast


@dataclass(frozen=True)
class Money:
    cents: int


@dataclass(frozen=True)
class Voucher:
    cents: int


class Model:
    """The behavior, without any events."""

    def __init__(self, items: list[str]) -> None:
        self.items = items
        self.payments: list[Money | Voucher] = []
        self.stock: dict[int, tuple[int, ...]] = {}
        self.sold: Counter[str] = Counter()

    def pay(self, payment: Money | Voucher) -> None:
        self.payments.append(payment)

    def deliver(self, counts: dict[int, tuple[int, ...]]) -> None:
        self.stock.update(counts)
        counts.clear()

    def replace(self, items: list[str]) -> None:
        self.items = items

    def sell(self, item: str) -> None:
        self.items.append(item)
        self.sold[item] += 1


class Shop(Model):
    __init__ = event("opened")(Model.__init__)
    pay = event("paid")(Model.pay)
    deliver = event("delivered")(Model.deliver)
    replace = event("replaced")(Model.replace)
    sell = event("sold")(Model.sell)


class View:
    def __init__(self) -> None:
        self.events: list[Event] = []

    async def apply_event(self, event: Event) -> None:
        self.events.append(event)


def state(shop: Model) -> Any:
    return fingerprint([shop.items, shop.payments, shop.stock, shop.sold])


def check_state(shop: Shop, model: Model) -> None:
    assert state(shop) == state(model), f"the aggregate differs from the model: {vars(shop)}"


def command(chance: random.Random) -> tuple[str, Any]:
    number = chance.randrange(5)
    return chance.choice(
        [
            ("pay", chance.choice([Money, Voucher])(number)),
            ("deliver", {number: (number, 1)}),
            ("replace", [f"item {number}"]),
            ("sell", f"item {number}"),
        ]
    )


@pytest.mark.parametrize("snapshot_every", [None, 1, 3])
def test_random_commands_end_as_in_the_model(snapshot_every: int | None) -> None:
    chance = random.Random(seed())
    models = {name: Model([]) for name in "ab"}

    def apply(shop: Shop, name: str, *, is_saved: bool = True) -> None:
        method, argument = command(chance)
        if is_saved:
            getattr(models[name], method)(copy.deepcopy(argument))
        getattr(shop, method)(argument)
        if isinstance(argument, list):
            argument.append("added by the caller afterwards")

    async def step(shops: Aggregates[Shop], name: str) -> None:
        shop, other = await shops.get(name), await shops.get(name)
        situation = chance.choice(["change", "both", "during", "copies", "stale", "no event"])
        if situation == "change":
            await shops.change(name, apply, name)
        elif situation == "both":
            both = {name: await shops.get(name) for name in models}
            for key, one in both.items():
                apply(one, key)
            await shops.save(*both.values(), both[name])
        elif situation == "during":
            saves = []
            for _ in range(3):
                apply(shop, name)
                saves.append(asyncio.create_task(shops.save(shop)))
                await asyncio.sleep(0)
            await asyncio.gather(*saves)
            assert (new_events(shop), state(shop)) == ([], state(models[name]))
        elif situation == "copies":
            for one in (shop, other):
                apply(one, name, is_saved=False)
            with pytest.raises(InvalidUse, match="two copies"):
                await shops.save(shop, other)
        elif situation == "stale":
            apply(shop, name)
            apply(other, name, is_saved=False)
            await shops.save(shop)
            with pytest.raises(TransactionAborted):
                await shops.save(other)
        else:
            shop.sold["without an event"] += 1
            with pytest.raises(InvalidRequest, match=r"items\[0\] has the unsupported type object"):
                shop.replace([object()])
            apply(shop, name)
            await shops.save(shop)

    async def run() -> None:
        async with CoordinationService({"view": View()}, journal="memory:") as service:
            shops = Aggregates(service, Shop, "view", snapshot_every=snapshot_every)
            for name in models:
                await shops.add(name, Shop([]))
            for _ in budgeted(range(sized(gate=20, long=400))):
                name = chance.choice("ab")
                await step(shops, name)
                check_state(await shops.get(name), models[name])
            for name, model in models.items():
                check_state(await Aggregates(service, Shop, "view").get(name), model)
                assert (await service.load_snapshot(name) is None) == (snapshot_every is None)

    asyncio.run(run())


async def test_the_checker_detects_a_planted_replay_and_a_planted_snapshot(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def without_counter(recorded: Any) -> dict[str, Any]:
        attributes = read_attributes(recorded)
        return {**attributes, "sold": dict(attributes["sold"])}

    async with CoordinationService({"view": View()}, journal="memory:") as service:
        replayed = Aggregates(service, Shop, "view")
        restored = Aggregates(service, Shop, "view", snapshot_every=1)
        shop, model = Shop([]), Model([])
        for one in (shop, model):
            one.pay(Voucher(1))
            one.sell("lamp")
        await restored.add("a", shop)
        for shops in (replayed, restored):
            check_state(await shops.get("a"), model)

        # The snapshot's dict is equal to the model's Counter.
        monkeypatch.setattr("unanimity.aggregates.read_attributes", without_counter)
        with pytest.raises(AssertionError, match=r"differs from the model: .*'sold': \{'lamp'"):
            check_state(await restored.get("a"), model)

        events = await service.read_stream("a")
        monkeypatch.setattr(service, "read_stream", AsyncMock(side_effect=[events[::2], []]))
        with pytest.raises(AssertionError, match=r"differs from the model: .*'payments': \[\]"):
            check_state(await replayed.get("a"), model)


class Index:
    """Has two references to each of its lists, which a snapshot would separate."""

    def __init__(self) -> None:
        self.rows: list[list[int]] = []
        self.begin()

    @event("begun")
    def begin(self) -> None:
        self.current: list[int] = []
        self.rows.append(self.current)

    @event("added")
    def add(self, number: int) -> None:
        self.current.append(number)


def test_a_snapshot_that_would_differ_is_skipped(caplog: pytest.LogCaptureFixture) -> None:
    async def run() -> None:
        async with CoordinationService({"view": View()}, journal="memory:") as service:
            indexes = Aggregates(service, Index, "view", snapshot_every=3)
            await indexes.add("index", Index())
            for number in range(6):
                await indexes.change("index", Index.add, number)
            assert (await indexes.get("index")).rows == [list(range(6))]
            assert await service.stream_version("index") == 7
            assert await service.load_snapshot("index") is None

    asyncio.run(run())
    assert caplog.text.count("is also referenced elsewhere") == 2


def test_projections_get_plain_data_and_earlier_records_load(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(upcasting, "_upcasters", {})

    async def run() -> None:
        view = View()
        async with CoordinationService({"view": view}, journal="memory:") as service:
            shops = Aggregates(service, Shop, "view", snapshot_every=100)
            await shops.add("a", Shop([]))
            # As earlier releases stored an event and a snapshot.
            async with service.transaction(coordination_type=CoordinationType.EVENT_SOURCING) as tx:
                tx.add("view", "paid", stream="a", data={"payment": Money(1)})
            attributes = {"items": [], "payments": [Money(1)], "stock": {}, "sold": Counter()}
            await service.save_snapshot("a", 2, {"class_version": 1, "attributes": attributes})
            await shops.change("a", Shop.pay, Voucher(2))
            upcast("paid", 1)(lambda data: {**data})
            assert (await shops.get("a")).payments == [Money(1), Voucher(2)]
            for found in (view.events[-1], (await service.read_stream("a"))[-1]):
                assert fingerprint(found.data) == fingerprint({"payment": {"cents": 2}})

    asyncio.run(run())
