"""A stream records its aggregate's class, and an unrelated class of the service cannot load it."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from unanimity import CoordinationService, CoordinationType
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
