"""A stream records its aggregate's class, and an unrelated class of the service cannot load it."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from unanimity import ConfigError, CoordinationService, CoordinationType, InvalidUse
from unanimity.aggregates import Aggregates, event


class Named:
    @event("created")
    def __init__(self, name: str) -> None:
        self.name = name


class User(Named):
    pass


class Admin(User):
    pass


class Team(Named):
    pass


def new_service() -> CoordinationService:
    return CoordinationService(
        {"audit": SimpleNamespace(apply_event=lambda _: None)}, journal="memory:"
    )


@pytest.mark.parametrize("every", [None, 1])
@pytest.mark.parametrize("kind", [User, Admin])
async def test_only_related_classes_load_a_stream(kind: type[User], every: int | None) -> None:
    async with new_service() as service:
        await Aggregates(service, User, "audit", snapshot_every=every).add("7", kind("Ann"))
        with pytest.raises(LookupError, match=rf"belongs to .*\.{kind.__name__}"):
            await Aggregates(service, Team, "audit", snapshot_every=every).get("7")
        for related in (Named, User, Admin):
            assert (await Aggregates(service, related, "audit").get("7")).name == "Ann"
        assert [it.metadata for it in await service.read_stream("7")] == [{}]


async def test_the_streams_of_earlier_releases_and_of_renamed_classes_load() -> None:
    async with new_service() as service:
        async with service.transaction(coordination_type=CoordinationType.EVENT_SOURCING) as tx:
            tx.add("audit", "created", stream="old", data={"name": "Ann"})
            for name in ("Customer", "Team"):
                metadata = {"unanimity.aggregate": f"{__name__}.{name}"}
                tx.add("audit", "created", stream=name, data={"name": "Ann"}, metadata=metadata)
        Aggregates(service, Team, "audit")
        users = Aggregates(service, User, "audit")
        assert [(await users.get(it)).name for it in ("old", "Customer")] == ["Ann", "Ann"]
        with pytest.raises(LookupError):
            await users.get("Team")


class Initials:
    reads_streams_of = User

    @event("created")
    def created(self, name: str) -> None:
        self.initial = name[0]


@pytest.mark.parametrize("kind", [User, Admin])
async def test_a_class_reads_the_streams_that_it_declares_and_is_never_saved(kind) -> None:
    async with new_service() as service:
        users = Aggregates(service, User, "audit", snapshot_every=1)
        reports = Aggregates(service, Initials, "audit", snapshot_every=1)
        await users.add("7", kind("Ann"))
        await Aggregates(service, Team, "audit").add("8", Team("Sales"))
        report = await reports.get("7")
        assert report.initial == "A"
        with pytest.raises(LookupError, match="reads_streams_of"):
            await reports.get("8")
        report.created("Bob")
        (new := Initials()).created("Bob")
        for call in (
            reports.save(report),
            users.save(await users.get("7"), report),
            reports.change("7", Initials.created, "Bob"),
            reports.add("9", new),
        ):
            with pytest.raises(InvalidUse):
                await call
        assert [await service.stream_version(it) for it in "79"] == [1, 0]


def test_a_declaration_must_name_classes() -> None:
    with pytest.raises(ConfigError):
        Aggregates(new_service(), type("R", (Initials,), {"reads_streams_of": "User"}), "audit")


class Wallet:
    @event("deposited")
    def deposit(self, amount: int) -> None:
        self.balance += amount
        self.log.append(amount)

    @event("opened")
    def opened(self, owner: str) -> None:
        self.owner, self.balance, self.log = owner, 0, []


class WithCredit(Wallet):
    def __init__(self, credit: int = 10) -> None:
        self.balance, self.log = 0, []
        self.deposit(credit)
        self.limit = 2 * self.balance


class WithOptionalCredit(Wallet):
    def __init__(self, credit: int = 10) -> None:
        self.opened("bank")
        if credit:
            self.deposit(credit)


class WithBonus(Wallet):
    def __init__(self, credit: int = 10) -> None:
        self.opened(str(credit))
        self.deposit(5)


class WithRepeatedAssignment(Wallet):
    def __init__(self, credit: int = 10) -> None:
        self.opened(str(credit))
        self.owner = str(credit)


class WithEmptyForm(Wallet):
    def __init__(self, credit: int | None = None) -> None:
        if credit is not None:
            self.opened("bank")
            self.deposit(credit)


def state_of(aggregate: object) -> dict:
    return {name: it for name, it in vars(aggregate).items() if not name.startswith("_")}


@pytest.mark.parametrize("every", [None, 2])
@pytest.mark.parametrize(
    "kind", [WithCredit, WithOptionalCredit, WithBonus, WithRepeatedAssignment, WithEmptyForm]
)
async def test_a_plain_constructor_adds_no_event_to_a_load(kind, every) -> None:
    async with new_service() as service:
        wallets = Aggregates(service, kind, "audit", snapshot_every=every)
        for credit in (0, 10, 50):
            await wallets.add(str(credit), saved := kind(credit))
            for amount in (10, 7, 1):
                assert state_of(await wallets.get(str(credit))) == state_of(saved)
                saved.deposit(amount)
                await wallets.save(saved)


async def test_an_event_that_was_added_to_a_constructor_still_creates_its_attributes() -> None:
    class Later(Wallet):
        def __init__(self) -> None:
            self.opened("bank")

    async with new_service() as service:
        async with service.transaction(coordination_type=CoordinationType.EVENT_SOURCING) as tx:
            tx.add("audit", "deposited", stream="old", data={"amount": 3})
        loaded = await Aggregates(service, Later, "audit").get("old")
        assert state_of(loaded) == {"owner": "bank", "balance": 3, "log": [3]}
