"""One table of the rules that keep a subscriber from missing or reordering events, on every bus."""

import asyncio
import random
from collections import defaultdict
from contextlib import AsyncExitStack

import pytest

from servers.event_bus_backends import KINDS, Inbox, bus_source, event, make_bus
from unanimity import ConfigError, CoordinationService, EventBusError, MemoryStore
from unanimity._backends.events.rabbitmq.partition import Partition
from waiting import until

# The buses that store events, and keep the order across the types of a group.
STORING = ["journal", "postgres", "nats"]
# What the id "7" becomes for these types. Every release must derive the same.
DERIVED = {"B": "ff30e778c7d61bba173f058ac3a8dde5", "C": "9911a4163d638d160496fba139157427"}
every_bus = pytest.mark.parametrize("kind", KINDS)
storing_buses = pytest.mark.parametrize("kind", STORING)


@pytest.fixture
def connect(kind, request):
    """A function that makes another object for one bus, as another process would."""
    source = bus_source(kind, request)
    return lambda: make_bus(source)


async def publish(bus, *names):
    """Publish events such as "A1", whose first letter is their type, in one stream."""
    for name in names:
        await bus.publish_event(event(name, "one", name[0]))


async def publish_random(bus, count):
    """Returns the names that each stream was given."""
    print("seed", seed := random.randrange(2**32))
    chance, streams = random.Random(seed), defaultdict(list)
    for number in range(count):
        stream = f"s{chance.randrange(8)}"
        streams[stream].append(str(number))
        await bus.publish_event(event(str(number), stream, chance.choice("ABC")))
    return streams


def by_stream(inbox):
    streams = defaultdict(list)
    for seen in inbox.seen:
        streams[seen["stream"]].append(seen["name"])
    return streams


def slowly(inbox):
    async def handle(event):
        await asyncio.sleep(0.02)
        await inbox(event)

    return handle


@every_bus
async def test_a_pattern_is_rejected_and_a_similar_type_is_not(connect):
    async with connect() as bus:
        inbox = Inbox()
        for pattern in ("order.*", "*.paid", "ORDER_*", "order.>", ">", "order.#", "#.paid", "#"):
            with pytest.raises(ConfigError, match="patterns are not supported"):
                await bus.subscribe(pattern, inbox)
        for count, name in enumerate(("order.paid", "C#", "issue.#7", "new->paid", "<done>"), 1):
            await bus.subscribe(name, inbox)
            await bus.publish_event(event(name, event_type=name))
            assert (await inbox.until(count))[-1] == name


@every_bus
async def test_only_a_repeat_is_dropped_as_a_repeat(kind, connect):
    async with connect() as bus:
        inbox = Inbox()
        await bus.subscribe("*", inbox, group="g")
        for name in ("A", "B", "C", "A", "B"):
            await bus.publish_event({**event(name, "one", name), "event_id": "7"})
        await publish(bus, "Z")
        wanted = "ABCABZ" if kind == "in_process" else "ABCZ"
        assert await inbox.until(len(wanted)) == list(wanted)
    ids = {(it["type"], it["event_id"]) for it in inbox.seen if it["type"] != "Z"}
    assert ids == {("A", "7"), ("B", DERIVED["B"]), ("C", DERIVED["C"])}


@every_bus
async def test_concurrent_events_with_one_id_and_several_types_all_arrive(kind, connect):
    async with connect() as bus:
        inbox = Inbox()
        await bus.subscribe("*", inbox)
        # RabbitMQ compares ids within a partition.
        streams = "AAAA" if kind == "rabbitmq" else "ABCD"
        events = [
            {**event(it, stream, it), "event_id": "7"}
            for it, stream in zip("ABCD", streams, strict=True)
        ]
        await asyncio.gather(*map(bus.publish_event, events))
        assert sorted(await inbox.until(4)) == list("ABCD")
        assert len({it["event_id"] for it in inbox.seen}) == 4


@every_bus
async def test_a_stream_keeps_its_order_across_types_or_the_type_is_rejected(kind, connect):
    async with connect() as bus:
        inbox = Inbox()
        await bus.subscribe("A", slowly(inbox), group="g")
        if kind == "rabbitmq":
            with pytest.raises(EventBusError, match='cannot receive "B" in order'):
                await bus.subscribe("B", inbox, group="g")
            async with connect() as other:
                with pytest.raises(EventBusError, match='cannot receive "B" in order'):
                    await other.subscribe("B", inbox, group="g")
                await other.subscribe("A", inbox, group="g")
                await other.subscribe("B", inbox, group="g", older_events="receive")
            return
        for name in "BC":
            await bus.subscribe(name, inbox, group="g")
        published = await publish_random(bus, 90)
        await inbox.until(90)
        assert by_stream(inbox) == published


@storing_buses
async def test_the_order_holds_if_each_type_has_its_own_process(connect):
    async with AsyncExitStack() as stack:
        inbox = Inbox()
        for name in "ABC":
            bus = await stack.enter_async_context(connect())
            await bus.subscribe(name, slowly(inbox) if name == "A" else inbox, group="g")
        published = await publish_random(bus, 90)
        await inbox.until(90)
        assert by_stream(inbox) == published


@storing_buses
async def test_a_new_group_gets_the_stored_events_of_all_its_types_in_order(connect):
    async with connect() as bus:
        inbox, published = Inbox(), await publish_random(bus, 90)
        for name in "ABC":
            await bus.subscribe(name, inbox, group="g")
        await inbox.until(90)
        assert by_stream(inbox) == published


@storing_buses
@pytest.mark.parametrize(
    ("older_events", "wanted"), [("receive", ["B2", "A4", "B5"]), ("skip", ["A4", "B5"])]
)
async def test_a_type_that_has_been_overtaken_needs_a_choice(connect, older_events, wanted):
    async with connect() as bus:
        await bus.subscribe("A", inbox := Inbox(), group="g")
        await publish(bus, "A1", "B2", "A3")
        await inbox.until(2)
    async with connect() as bus:
        await publish(bus, "A4")
        for _ in range(2):
            with pytest.raises(EventBusError, match=r'new type "B" in order.*older_events='):
                await bus.subscribe("B", inbox, group="g")
        await bus.subscribe("A", inbox := Inbox(), group="g")
        await bus.subscribe("B", inbox, group="g", older_events=older_events)
        await publish(bus, "B5")
        assert await inbox.until(len(wanted)) == wanted
    async with connect() as bus:
        # The choice applies once, so it skips nothing that the group is owed.
        await publish(bus, "B6", "A7")
        await bus.subscribe("A", inbox := Inbox(), group="g")
        await bus.subscribe("B", inbox, group="g", older_events="skip")
        assert await inbox.until(2) == ["B6", "A7"]


@storing_buses
async def test_an_old_group_takes_a_type_that_can_still_arrive_in_order(connect):
    async with connect() as bus:
        await bus.subscribe("A", inbox := Inbox(), group="g")
        await publish(bus, "A1", "B2")
        for number in range(40):
            await bus.publish_event(event("other", f"other-{number}", "A"))
        await inbox.until(41)
    async with connect() as bus:
        await publish(bus, "A3", "B4", "A5")
        await bus.subscribe("A", inbox := Inbox(), group="g")
        await bus.subscribe("B", inbox, group="g")
        assert await inbox.until(4) == ["B2", "A3", "B4", "A5"]


@storing_buses
async def test_an_event_waits_for_an_absent_type_without_using_its_attempts(connect):
    async with connect() as bus:
        await (await bus.subscribe("A", inbox := Inbox(), group="g")).unsubscribe()
        await (await bus.subscribe("B", inbox, group="g")).unsubscribe()
        await publish(bus, "A1", "B2")
    for count in (1, 2):
        async with connect() as bus:
            await bus.subscribe("B", inbox, group="g", attempts=1)
            await bus.publish_event(event("free", "two", "B"))
            await inbox.until(count)
    async with connect() as bus:
        await bus.subscribe("B", inbox, group="g", attempts=1)
        await bus.subscribe("A", inbox, group="g")
        assert await inbox.until(4) == ["free", "free", "A1", "B2"]


@every_bus
async def test_the_events_of_a_service_outlast_failed_and_unanswered_calls(kind, connect):
    async with connect() as bus:
        inbox, calls, publish_event = Inbox(), [], bus.publish_event

        async def unreliable(event):
            calls.append(event)
            if len(calls) > 2:
                await publish_event(event)
            if len(calls) <= 3:
                raise ConnectionError("the connection was lost")

        await bus.subscribe("*", inbox)
        bus.publish_event = unreliable
        stores = {"stock": MemoryStore()}
        service = CoordinationService(stores, event_bus=bus, journal="memory:")
        async with service, service.transaction("order") as tx:
            tx.on("stock").put("lamp", 1)
        await until(lambda: inbox.seen and inbox.seen[-1]["type"] == "COORDINATION_COMPLETED")
    repeats = 2 if kind == "in_process" else 1
    assert [it["type"] for it in inbox.seen[:-1]] == ["COORDINATION_STARTED"] * repeats


async def test_an_invalid_choice_is_rejected(request):
    async with make_bus(bus_source("in_process", request)) as bus:
        with pytest.raises(ConfigError, match="older_events must be"):
            await bus.subscribe("A", print, group="g", older_events="all")
        with pytest.raises(ConfigError, match="needs a group"):
            await bus.subscribe("A", print, older_events="receive")


def test_rabbitmq_derives_the_same_ids():
    partition = Partition("log", None, None, None)
    found = [partition._identify("7", name, offset) for offset, name in enumerate("ABAB")]
    assert found == [("7", False), (DERIVED["B"], False), ("7", True), (DERIVED["B"], True)]
