"""A shutdown does not fail the work that is still using a bus or a service."""

import asyncio
from contextlib import suppress

import pytest

from servers.event_bus_backends import event
from unanimity import (
    CoordinationRequest,
    CoordinationService,
    CoordinationType,
    EventBusError,
    InProcessEventBus,
    JournalEventBus,
    Outcome,
    Participant,
    ServiceClosed,
)
from waiting import until


@pytest.mark.parametrize("kind", ["SAGA_ORCHESTRATION", "EVENTUAL_CONSISTENCY"])
async def test_a_step_that_finds_its_bus_closed_continues_in_the_next_service(kind, tmp_path):
    bus, mail, calls = InProcessEventBus(), Participant("mail"), []

    @mail.operation("send")
    async def send(_):
        calls.append("send")
        await bus.publish_event(event("sent"))

    send.compensation(lambda _: calls.append("undo"))
    request = CoordinationRequest(
        coordination_id="order",
        coordination_type=CoordinationType[kind],
        participating_stores=["mail"],
        operations=[{"store": "mail", "type": "send"}],
    )
    old, new = (CoordinationService({"mail": mail}, journal=tmp_path / "j.db") for _ in range(2))
    await bus.close()
    caller = asyncio.ensure_future(old.coordinate_transaction(request))
    await until(lambda: caller.done() or calls.count("send") > 4, "the default retries are over")
    await old.close(0)
    with suppress(ServiceClosed):
        await caller
    async with InProcessEventBus() as bus, new:
        assert (await new.wait_for("order")).outcome is Outcome.COMMITTED
    assert "undo" not in calls


@pytest.mark.parametrize("closed", ["service", "bus"])
async def test_a_shutdown_does_not_use_up_the_attempts_of_a_handler(closed, tmp_path):
    part = InProcessEventBus() if closed == "bus" else CoordinationService({}, journal="memory:")
    await part.close()
    calls = []

    async def handle(received):
        calls.append(received["name"])
        if len(calls) == 1:
            await part.start()

    async with JournalEventBus(tmp_path / "j.db") as bus:
        await bus.subscribe("*", handle, group="workers", attempts=1)
        for name in "ab":
            await bus.publish_event(event(name, "one"))
        await until(lambda: "b" in calls)
        assert calls == ["a", "a", "b"]
        assert await bus.parked() == []


_REPEATED = pytest.mark.xfail(
    strict=True,
    raises=(EventBusError, ServiceClosed),
    reason="closing rejects the calls of a running handler, so its event is delivered again",
)


@pytest.mark.parametrize("uses", ["service", "bus"])
@pytest.mark.parametrize("unsubscribes", [True, pytest.param(False, marks=_REPEATED)])
async def test_a_running_handler_finishes_during_a_shutdown(uses, unsubscribes):
    gate, calls = asyncio.Event(), []

    async def use():
        await gate.wait()
        await (bus.publish_event({"type": "NEXT"}) if uses == "bus" else service.dead_letters())

    async def handle(_):
        calls.append(asyncio.ensure_future(use()))
        await calls[-1]

    config = {"event_bus": {"backend": "in_process"}}
    async with CoordinationService({}, journal="memory:", config=config) as service:
        bus = service.event_bus
        subscription = await bus.subscribe("TOLD", handle)
        await bus.publish_event(event("a"))
        await until(lambda: calls)
        close = bus.close if uses == "bus" else service.close
        ending = asyncio.ensure_future(subscription.unsubscribe() if unsubscribes else close())
        await asyncio.sleep(0)
        gate.set()
        await ending
    assert [call.result() for call in calls] == [None]
