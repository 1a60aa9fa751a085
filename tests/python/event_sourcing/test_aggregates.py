"""Aggregates as users write them, and upcasting of old events."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from ledger import Ledger, request
from servers.postgres_cluster import PostgresCluster
from unanimity import (
    ConfigError,
    CoordinationService,
    CoordinationType,
    Event,
    InvalidUse,
    TransactionAborted,
)
from unanimity._stores import upcasting
from unanimity.aggregates import Aggregates, event, new_events, upcast
from waiting import until


class Account:
    """An account that cannot be overdrawn."""

    @event("opened")
    def __init__(self, owner: str, limit: int = 0) -> None:
        self.owner, self.limit, self.balance = owner, limit, 0

    @event("moved")
    def move(self, amount: int) -> int:
        self.balance += amount
        return self.balance

    def withdraw(self, amount: int) -> int:
        if self.balance - amount < -self.limit:
            raise ValueError("not enough")
        return self.move(-amount)

    @event("closed")
    def close(self) -> None:
        # This call is part of the "closed" event, and records no event of its own.
        self.move(-self.balance)


class View:
    """Records the events that it receives."""

    def __init__(self) -> None:
        self.events: list[Event] = []

    def apply_event(self, event: Event) -> None:
        self.events.append(event)


@pytest.fixture(params=["file", "postgres"])
def journal(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    """A new journal for this test."""
    if request.param == "file":
        return str(tmp_path / "journal.db")
    postgres: PostgresCluster = request.getfixturevalue("postgres")
    return postgres.dsn(postgres.create_database())


@pytest.fixture
def no_upcasters() -> Iterator[None]:
    """Remove the upcasters that a test has registered."""
    yield
    upcasting._upcasters.clear()


def test_an_aggregate_reflects_the_events_of_all_writers(journal: str) -> None:
    async def run() -> None:
        view = View()
        async with (
            CoordinationService({"view": view}, journal=journal) as one,
            CoordinationService({"view": View()}, journal=journal) as two,
        ):
            accounts = [Aggregates(service, Account, "view") for service in (one, two)]
            await accounts[0].add("ada", Account("Ada"))
            with pytest.raises(TransactionAborted, match="already exists"):
                await accounts[1].add("ada", Account("another one"))
            assert await accounts[1].change("ada", Account.move, 100) == 100
            # Each change reloads the aggregate after a conflict.
            withdrawals = [
                accounts[number % 2].change("ada", Account.withdraw, 30) for number in range(5)
            ]
            results = await asyncio.gather(*withdrawals, return_exceptions=True)
            assert sorted(map(str, results)) == ["10", "40", "70", "not enough", "not enough"]
            await accounts[0].change("ada", Account.close)
            closed = await accounts[1].get("ada")
            assert (closed.owner, closed.balance, new_events(closed)) == ("Ada", 0, [])
            with pytest.raises(LookupError, match="Account 'bob' does not exist"):
                await accounts[0].get("bob")
            types = [event.event_type for event in await two.read_stream("ada")]
            assert types == ["opened", "moved", "moved", "moved", "moved", "closed"]

    asyncio.run(run())


async def test_change_does_not_retry_after_a_requested_abort(make_service):
    store = Ledger("view")
    store.gate, store.apply_event = asyncio.Event(), View().apply_event
    config = {"performance": {"max_concurrent_coordinations": 1}}
    async with make_service({"view": store}, config=config) as service:
        accounts = Aggregates(service, Account, "view")
        await accounts.add("ada", Account("Ada"))
        blocker = asyncio.create_task(service.coordinate_transaction(request("blocker", "view")))
        await until(lambda: ("prepare", "blocker") in store.calls)
        earlier = set(service.active_coordinations)
        change = asyncio.create_task(accounts.change("ada", Account.move, 1))
        await until(lambda: set(service.active_coordinations) - earlier)
        (queued,) = set(service.active_coordinations) - earlier
        assert await service.abort_coordination(queued, "not needed")
        store.gate.set()
        await blocker
        with pytest.raises(TransactionAborted, match="not needed"):
            await change
        assert (await accounts.get("ada")).balance == 0


@pytest.mark.sampled(every=2)
def test_several_aggregates_are_saved_as_one(journal: str) -> None:
    async def run() -> None:
        async with CoordinationService({"view": View()}, journal=journal) as service:
            accounts = Aggregates(service, Account, "view")
            for name in ("ada", "bob"):
                await accounts.add(name, Account(name, limit=50))
            ada, bob = await accounts.get("ada"), await accounts.get("bob")
            ada.withdraw(20)
            bob.move(20)
            await accounts.change("bob", Account.move, 1)
            with pytest.raises(TransactionAborted, match="'bob' is at version 2"):
                await accounts.save(ada, bob)
            assert (await accounts.get("ada")).balance == 0
            bob = await accounts.get("bob")
            bob.move(20)
            await accounts.save(ada, bob)
            balances = [(await accounts.get(name)).balance for name in ("ada", "bob")]
            assert balances == [-20, 21]

    asyncio.run(run())


@pytest.mark.sampled(every=2)
def test_loading_begins_with_the_snapshot_of_the_same_class_version(
    journal: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def run() -> None:
        async with CoordinationService({"view": View()}, journal=journal) as service:
            accounts = Aggregates(service, Account, "view", snapshot_every=3)
            await accounts.add("ada", Account("Ada"))
            for _ in range(6):
                await accounts.change("ada", Account.move, 1)
            snapshot = await service.load_snapshot("ada")
            assert snapshot is not None and snapshot.version == 6
            attributes = {"owner": "Ada", "limit": 0, "balance": 5}
            assert snapshot.state == {"class_version": 1, "attributes": attributes}
            # Alter the snapshot to reveal whether it is used.
            changed = {"class_version": 1, "attributes": attributes | {"balance": 1_005}}
            assert await service.save_snapshot("ada", 6, changed)
            assert (await accounts.get("ada")).balance == 1_006
            monkeypatch.setattr(Account, "class_version", 2, raising=False)
            assert (await accounts.get("ada")).balance == 6

    asyncio.run(run())


@pytest.mark.sampled(every=2)
def test_old_events_are_read_in_the_latest_form(journal: str, no_upcasters: None) -> None:
    class Order:
        @event("ordered")
        def __init__(self, item: str, count: int, currency: str) -> None:
            self.line = f"{count} {item} ({currency})"

    async def order(service: CoordinationService, stream: str, **fields: Any) -> None:
        async with service.transaction(coordination_type=CoordinationType.EVENT_SOURCING) as tx:
            tx.add("view", "ordered", stream=stream, **fields)

    async def run() -> None:
        view = View()
        async with CoordinationService({"view": view}, journal=journal) as service:
            await order(service, "first", data={"item": "lamp"})
            upcast("ordered", 1)(lambda data: {**data, "count": 1})
            upcast("ordered", 2)(lambda data: {**data, "currency": "EUR"})
            data = {"item": "desk", "count": 2}
            await order(service, "second", data=data, metadata={"schema_version": 2})
            orders = Aggregates(service, Order, "view")
            await orders.add("third", Order("chair", 4, "CHF"))
            lines = [(await orders.get(name)).line for name in ("first", "second", "third")]
            assert lines == ["1 lamp (EUR)", "2 desk (EUR)", "4 chair (CHF)"]
            assert [set(event.data) for event in view.events] == [
                {"item"},
                {"item", "count", "currency"},
                {"item", "count", "currency"},
            ]
            async for found in service.subscribe_events():
                assert found.data == {"item": "lamp", "count": 1, "currency": "EUR"}
                assert found.metadata == {"schema_version": 3}
                break

    asyncio.run(run())


def test_mistakes_are_named(no_upcasters: None) -> None:
    with pytest.raises(ConfigError, match=r'as in @event\("opened"\)'):
        event(Account.withdraw)  # type: ignore[arg-type]
    with pytest.raises(ConfigError, match=r"\*args or \*\*kwargs"):

        @event("moved")
        def move(self: Any, *amounts: int) -> None: ...

    with pytest.raises(ConfigError, match="the next version of 'moved' is 1"):
        upcast("moved", 2)
    service = CoordinationService({"view": View()}, journal="memory:")
    with pytest.raises(ConfigError, match="View has no method decorated with @event"):
        Aggregates(service, View, "view")

    async def run() -> None:
        accounts = Aggregates(service, Account, "view")
        async with service:
            with pytest.raises(InvalidUse, match="new aggregate without a stream id"):
                await accounts.save(Account("Ada"))

    asyncio.run(run())
