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
