"""A service retries its own events in order, and drops only what its bus does not take."""

import asyncio

import pytest

from unanimity import CoordinationService, MemoryStore, Permanent
from unanimity._backends.events import publisher
from waiting import until

ENDS = ("COORDINATION_STARTED", "COORDINATION_COMPLETED")


class Bus:
    """Raises `error` for the events that `fails` selects."""

    def __init__(self, error, fails):
        self.error, self.fails, self.failures, self.seen = error, fails, 0, []

    def take(self, event):
        if self.fails(event):
            self.failures += 1
            raise self.error("not now")
        self.seen.append((event["coordination_id"], event["type"]))

    async def publish_event(self, event):
        await asyncio.sleep(0)
        self.take(event)


class SyncBus(Bus):
    publish_event = Bus.take


def service_of(bus):
    return CoordinationService({"stock": MemoryStore()}, event_bus=bus, journal="memory:")


async def commit(service, names):
    for name in names:
        async with service.transaction(name) as tx:
            tx.on("stock").put("lamp", 1)


def events_of(names):
    return [(name, end) for name in names for end in ENDS]


def dropped(service):
    lines = service.metrics.render().splitlines()
    return next(
        float(it.split()[1]) for it in lines if it.startswith("coordination_events_dropped")
    )


@pytest.mark.parametrize("error", [ConnectionError, RuntimeError, asyncio.CancelledError])
@pytest.mark.parametrize(("make", "count"), [(Bus, 5), (Bus, 600), (SyncBus, 5)])
async def test_close_publishes_the_events_of_an_outage_in_order(make, count, error):
    bus, names = make(error, lambda _: True), [f"t{it}" for it in range(count)]
    first = names[0], ENDS[0]
    async with service_of(bus) as service:
        await commit(service, names)
        await until(lambda: bus.failures >= 2)
        # A later event would overtake if the bus recovered just as that event was tried.
        bus.fails = lambda it: not bus.seen and (it["coordination_id"], it["type"]) != first
    assert bus.seen == events_of(names)


@pytest.mark.parametrize("error", [ValueError, ConnectionError, Permanent])
async def test_a_rejected_event_is_dropped_and_blocks_no_other(error, caplog, monkeypatch):
    monkeypatch.setattr(publisher, "_AFTER_OUTAGE", (0.1, 3))
    bus = Bus(error, lambda event: event["coordination_id"].startswith("bad"))
    async with service_of(bus) as service:
        await commit(service, ["a", "bad-1", "b", "bad-2", "c"])
        await until(lambda: len(bus.seen) == 6 and dropped(service) == 4)
    assert bus.seen == events_of("abc")
    assert "dropped the event COORDINATION_COMPLETED of 'bad-2'" in caplog.text


async def test_close_keeps_its_deadline_and_logs_what_it_drops(caplog):
    service = service_of(Bus(ConnectionError, lambda _: True))
    await commit(service, "ab")
    await service.close(timeout=0)
    assert "dropped 4 events" in caplog.text


async def test_a_bus_that_recovers_for_a_later_event_keeps_the_order_of_streams(monkeypatch):
    def is_down(event):
        if (event["coordination_id"], event["type"]) != ("a", ENDS[0]):
            bus.fails = lambda _: False
        return bus.fails is is_down

    monkeypatch.setattr(publisher, "_AFTER_OUTAGE", (0, 3))
    bus = Bus(ConnectionError, is_down)
    async with service_of(bus) as service:
        await commit(service, "ab")
    assert sorted(bus.seen, key=lambda it: it[0]) == events_of("ab")


async def test_a_bus_whose_failures_are_slow_gets_no_later_event_during_a_short_outage(monkeypatch):
    def is_down(event):
        clock[0] += 1
        return bus.failures < 5

    clock = [0]
    monkeypatch.setattr(publisher, "monotonic", lambda: clock[0])
    bus = SyncBus(RuntimeError, is_down)
    async with service_of(bus) as service:
        await commit(service, "abc")
        await until(lambda: len(bus.seen) == 6)
    assert bus.seen == events_of("abc")


async def test_events_whose_rejections_are_slow_block_no_other(monkeypatch):
    def is_bad(event):
        clock[0] += 1
        return event["coordination_id"].startswith("bad")

    clock = [0]
    monkeypatch.setattr(publisher, "monotonic", lambda: clock[0])
    monkeypatch.setattr(publisher, "_PAUSE_SECONDS_MAX", publisher._PAUSE_SECONDS_MIN)
    bus = SyncBus(ValueError, is_bad)
    async with service_of(bus) as service:
        await commit(service, ["bad-1", "bad-2", "a"])
        await until(lambda: len(bus.seen) == 2 and dropped(service) == 4)
    assert bus.seen == events_of("a")
