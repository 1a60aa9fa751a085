"""A start stays the same call after a release adds an optional field to its argument."""

from dataclasses import dataclass

import pytest
from pydantic import BaseModel

from unanimity import CoordinationService, InvalidRequest, durable
from waiting import PATIENCE


@pytest.fixture(params=["dataclass", "pydantic"])
def release(request, monkeypatch):
    """Return a function that defines this module's class `Order`, with optional fields."""

    def define(**defaults):
        fields = dict.fromkeys(["item", *defaults], str)
        body = {"__module__": __name__, "__annotations__": fields, **defaults}
        is_model = request.param == "pydantic"
        kind = type("Order", (BaseModel,), body) if is_model else dataclass(type("Order", (), body))
        monkeypatch.setitem(globals(), "Order", kind)
        return kind

    return define


@durable.workflow
async def ship(order):
    return order.item


REMOTE = durable.remote("ship")


async def test_a_repeated_start_finds_its_run(tmp_path, release):
    # The remote repeats come first, because a service remembers the definitions that it has seen.
    pairs = {"a": (REMOTE, REMOTE), "b": (ship, REMOTE), "c": (REMOTE, ship), "d": (ship, ship)}
    async with CoordinationService({}, journal=tmp_path / "j.db", workflows=[]) as web:
        old = release()
        for id, (first, _) in pairs.items():
            await web.start_workflow(first, old(item="lamp"), id=id)
    async with CoordinationService({}, journal=tmp_path / "j.db", workflows=[]) as web:
        new = release(note="")
        for id, (_, second) in pairs.items():
            assert (await web.start_workflow(second, new(item="lamp"), id=id)).id == id
            async with web.transaction() as tx:
                tx.start_workflow(second, new(item="lamp"), id=id)
            for other in (new(item="desk"), new(item="lamp", note="gift")):
                with pytest.raises(InvalidRequest, match="different request"):
                    await web.start_workflow(second, other, id=id)


@pytest.mark.parametrize("child", [ship, REMOTE], ids=["local", "remote"])
async def test_a_parent_resumes_after_its_child(tmp_path, release, child):
    @durable.workflow
    async def fulfil():
        item = await child(kind(item="lamp"))
        await durable.publish("shipped", item)
        await durable.receive("delivered")
        return item

    settings = {"journal": tmp_path / "j.db", "workflows": [fulfil, ship]}
    kind = release()
    async with CoordinationService({}, **settings) as service:
        run = await service.start_workflow(fulfil)
        async for _ in run.follow("shipped"):
            break
    kind = release(note="")
    async with CoordinationService({}, **settings) as service:
        await service.send(run.id, "delivered", True)
        assert await service.get_workflow(run.id).result(timeout=PATIENCE) == "lamp"


async def test_a_rerun_reuses_a_remote_child(release):
    @durable.workflow
    async def fulfil():
        return labels[await REMOTE(kind(item="lamp"))]

    kind, labels = release(), {}
    async with CoordinationService({}, journal="memory:", workflows=[fulfil, ship]) as service:
        run = await service.start_workflow(fulfil)
        with pytest.raises(KeyError):
            await run.result()
        kind, labels = release(note=""), {"lamp": "fragile"}
        assert await (await run.rerun()).result() == "fragile"
        assert len([it async for it in service.list_workflows(ship)]) == 1


@pytest.mark.parametrize("release", ["dataclass"], indirect=True)
async def test_an_erased_start_is_not_repeated(tmp_path, release):
    for_ann = ship.options(id="order-7", labels={"subject": "ann"})
    async with CoordinationService({}, journal=tmp_path / "j.db", workflows=[ship]) as service:
        await (await service.start_workflow(for_ann, release()(item="lamp"))).result()
        assert (await service.erase("ann")).is_complete
        with pytest.raises(InvalidRequest, match="erased"):
            await service.start_workflow(for_ann, release(note="")(item="lamp"))
