"""Buses that several processes share: competing consumers, durable groups, and crashes.

Each worker's source contains its bus, and the worker logs one line per handled event. Invariant:
every process is stopped when its block ends.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import re
import signal
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from boundary.programs import start_forked
from servers.event_bus_backends import (
    PATIENCE,
    RABBITMQ,
    SHARED,
    Inbox,
    bus_source,
    event,
    make_bus,
)
from servers.nats_server import NatsServer, find_nats
from servers.rabbitmq_server import RabbitMqServer, why_no_rabbitmq
from unanimity import ConfigError, EventBusError, NatsEventBus, RabbitMqEventBus

STREAMS = 12


@pytest.fixture(params=SHARED)
def kind(request: pytest.FixtureRequest) -> str:
    """The kind of bus."""
    return str(request.param)


@pytest.fixture
def server() -> Iterator[NatsServer]:
    """A dedicated server, for a test that kills it."""
    if find_nats() is None:
        pytest.skip("nats-server is not installed")
    with NatsServer() as server:
        yield server


@dataclass
class Broker:
    """A dedicated server, with its name and a factory for its buses."""

    name: str
    server: NatsServer | RabbitMqServer

    def bus(self, **options: Any) -> Any:
        """Create a bus, omitting options that this kind does not support."""
        if self.name == "RabbitMQ":
            options.pop("redelivery_seconds", None)
            return RabbitMqEventBus(self.server.url, **options)
        return NatsEventBus(self.server.url, **options)


@pytest.fixture(params=["nats", RABBITMQ])
def broker(request: pytest.FixtureRequest) -> Iterator[Broker]:
    """Each kind of server, for a test that kills it."""
    if request.param == "nats":
        yield Broker("NATS", request.getfixturevalue("server"))
        return
    if (missing := why_no_rabbitmq()) is not None:
        pytest.skip(missing)
    with RabbitMqServer() as server:
        yield Broker("RabbitMQ", server)


# Appends handled events to a file, so that its progress is known after it is killed.
WORKER = """
import json, unanimity

async def main():
    bus = BUS
    handled = open(NAME, "a")

    async def handler(event):
        await asyncio.sleep(0.002)
        handled.write(json.dumps([event["stream"], event["number"]]) + "\\n")
        handled.flush()

    await bus.subscribe("TOLD", handler, group="workers")
    print("ready", flush=True)
    await asyncio.Event().wait()

asyncio.run(main())
"""


def lines_of(path: Path) -> list[tuple[str, int]]:
    """Return the events that a worker has handled, ignoring an incomplete last line."""
    text = path.read_text() if path.exists() else ""
    lines = text.split("\n")[:-1]
    return [(stream, number) for stream, number in map(json.loads, lines)]


async def until_handled(paths: list[Path], count: int) -> list[list[tuple[str, int]]]:
    """Wait until the workers have handled `count` distinct events, and return those of each."""
    for _ in range(int(PATIENCE / 0.05)):
        handled = [lines_of(path) for path in paths]
        if len({one for lines in handled for one in lines}) >= count:
            return handled
        await asyncio.sleep(0.05)
    raise AssertionError(f"only {[len(lines_of(path)) for path in paths]} of {count} were handled")


def in_order(lines: list[tuple[str, int]]) -> bool:
    """Whether the first deliveries of each stream's events are in order."""
    last: dict[str, int] = {}
    seen: set[tuple[str, int]] = set()
    for stream, number in lines:
        if (stream, number) in seen:
            continue
        seen.add((stream, number))
        if number <= last.get(stream, -1):
            return False
        last[stream] = number
    return True


def test_the_checker_detects_a_planted_reordering() -> None:
    lines = [("a", 0), ("a", 2), ("b", 1), ("a", 0)]
    assert in_order(lines)
    assert not in_order([*lines, ("a", 1)])


async def publish_all(bus: Any, numbers: range) -> None:
    """Publish to all streams concurrently, keeping each stream in order."""

    async def publish_stream(name: str) -> None:
        for number in numbers:
            await bus.publish_event({"type": "TOLD", "stream": name, "number": number})

    await asyncio.gather(*(publish_stream(f"s{number}") for number in range(STREAMS)))


@pytest.mark.sampled(every=3)
def test_two_processes_share_a_group_and_one_that_is_killed_loses_nothing(
    kind: str, request: pytest.FixtureRequest, tmp_path: Path
) -> None:
    made = bus_source(kind, request)
    paths = [tmp_path / str(number) / "handled" for number in range(2)]

    async def scenario() -> None:
        source = WORKER.replace("BUS", made).replace("NAME", "'handled'")
        with contextlib.ExitStack() as stack:
            workers = []
            for path in paths:
                worker = stack.enter_context(start_forked(source, path.parent))
                assert worker.stdout is not None
                assert (await asyncio.to_thread(worker.stdout.readline)).strip() == "ready"
                workers.append(worker)
            async with make_bus(made) as bus:
                await publish_all(bus, range(20))
                handled = await until_handled(paths, 20 * STREAMS)
                both = [one for lines in handled for one in lines]
                assert len(both) == len(set(both)), "nothing was handled twice"
                assert all(in_order(lines) for lines in handled)

                publishing = asyncio.ensure_future(publish_all(bus, range(20, 60)))
                handled = await until_handled(paths, 25 * STREAMS)
                # Kill the busier worker, because the distribution is not guaranteed.
                busy = max(range(2), key=lambda worker: len(handled[worker]))
                workers[busy].send_signal(signal.SIGKILL)
                await publishing
                first, second = await until_handled(paths, 60 * STREAMS)
                assert in_order(first) and in_order(second)

    asyncio.run(scenario())


def test_a_group_is_durable_and_a_subscription_without_one_is_not(
    kind: str, request: pytest.FixtureRequest
) -> None:
    made = bus_source(kind, request)

    async def scenario() -> None:
        async with make_bus(made) as bus:
            before = Inbox()
            first = await bus.subscribe("*", before, group="workers")
            alone = await bus.subscribe("*", before)
            await bus.publish_event(event("1"))
            assert await before.until(2) == ["1", "1"]
            await first.unsubscribe()
            await alone.unsubscribe()
            await bus.publish_event(event("2", "one"))
        async with make_bus(made) as bus:
            after, alone_after = Inbox(), Inbox()
            await bus.subscribe("*", alone_after)
            await bus.subscribe("*", after, group="workers")
            await bus.publish_event(event("3", "one"))
            assert await after.until(2) == ["2", "3"]
            assert await alone_after.until(1) == ["3"]
            assert len(before.seen) == 2

    asyncio.run(scenario())


def test_a_group_that_comes_after_the_publisher_gets_everything_in_order(
    kind: str, request: pytest.FixtureRequest
) -> None:
    made = bus_source(kind, request)

    async def scenario() -> None:
        async with make_bus(made) as bus:
            for number in range(5):
                await bus.publish_event(event(str(number), "one"))
        async with make_bus(made) as bus:
            late = Inbox()
            await bus.subscribe("*", late, group="late")
            await bus.publish_event(event("5", "one"))
            assert await late.until(6) == ["0", "1", "2", "3", "4", "5"]

    asyncio.run(scenario())


async def remove_consumers(url: str) -> None:
    """Delete the consumers, as an operator or a restore from an incomplete backup would."""
    nats = pytest.importorskip("nats")
    operator = await nats.connect(url)
    stream = operator.jetstream()
    for consumer in await stream.consumers_info("UNANIMITY"):
        await stream.delete_consumer("UNANIMITY", consumer.name)
    await operator.close()


@pytest.mark.long
def test_a_group_resumes_at_its_position_after_nats_loses_its_consumers(
    server: NatsServer,
) -> None:
    async def scenario() -> None:
        seen = []
        for begin in (0, 10, 20):
            async with NatsEventBus(server.url, partitions=2) as bus:
                inbox = Inbox()
                await bus.subscribe("*", inbox, group="workers")
                if begin == 20:
                    # This time, delete them while they are in use.
                    await remove_consumers(server.url)
                for number in range(begin, begin + 10):
                    await bus.publish_event(event(str(number), "one"))
                seen += await inbox.until(10)
            await remove_consumers(server.url)
        assert seen == [str(number) for number in range(30)]

    asyncio.run(scenario())


async def test_nats_keeps_an_event_with_a_handler_that_outlasts_its_subscription(server) -> None:
    began, inbox, redelivery = asyncio.Event(), Inbox(), 2.0

    async def slow(_: object) -> None:
        began.set()
        await asyncio.sleep(1.5 * redelivery)

    async with NatsEventBus(server.url, partitions=1, redelivery_seconds=redelivery) as bus:
        subscription = await bus.subscribe("*", slow, group="workers")
        await bus.publish_event(event("first", "one"))
        await began.wait()
        await bus.subscribe("*", inbox, group="workers")
        await subscription.unsubscribe()
        await bus.publish_event(event("second", "one"))
        assert await inbox.until(1) == ["second"]


def test_a_duplicate_event_id_is_delivered_once(kind: str, request: pytest.FixtureRequest) -> None:
    async def scenario() -> None:
        async with make_bus(bus_source(kind, request)) as bus:
            inbox = Inbox()
            await bus.subscribe("*", inbox)
            for name in ("first", "second"):
                await bus.publish_event({**event(name, "one"), "event_id": "the same"})
            await bus.publish_event(event("last", "one"))
            assert await inbox.until(2) == ["first", "last"]

    asyncio.run(scenario())


@pytest.mark.parametrize("kind", ["nats", RABBITMQ])
def test_a_group_cannot_mix_all_types_with_a_single_type(
    kind: str, request: pytest.FixtureRequest
) -> None:
    async def scenario() -> None:
        async with make_bus(bus_source(kind, request)) as bus:
            inbox = Inbox()
            await bus.subscribe("A", inbox, group="some")
            await bus.subscribe("B", inbox, group="some", older_events="receive")
            with pytest.raises(
                EventBusError,
                match='group "some" would subscribe both to all types and to a single type',
            ):
                await bus.subscribe("*", inbox, group="some")
            await bus.subscribe("*", inbox, group="all")
            with pytest.raises(
                EventBusError,
                match='group "all" would subscribe both to all types and to a single type',
            ):
                await bus.subscribe("A", inbox, group="all")

    asyncio.run(scenario())


@pytest.mark.long
def test_a_server_that_is_killed_and_started_again_loses_nothing(broker: Broker) -> None:
    async def scenario() -> None:
        inbox, alone = Inbox(), Inbox()
        outage = broker.server.start_seconds + PATIENCE
        async with broker.bus(redelivery_seconds=1.0, publish_seconds=outage) as bus:
            await bus.subscribe("*", inbox, group="workers")
            await bus.subscribe("*", alone)

            killed = asyncio.Event()

            async def publish() -> None:
                for number in range(200):
                    if number == 190:
                        # Some events must be left to publish after the kill.
                        await killed.wait()
                    await bus.publish_event(event(f"{number:03}", f"s{number % 5}"))

            publishing = asyncio.ensure_future(publish())
            await inbox.until(50)
            await asyncio.to_thread(broker.server.kill)
            killed.set()
            assert not publishing.done()
            await asyncio.to_thread(broker.server.start)
            await asyncio.wait_for(publishing, PATIENCE)
            wanted = {f"{number:03}" for number in range(200)}
            for box in (inbox, alone):
                while set(box.names) != wanted:
                    await box.until(len(box.seen) + 1)
                for stream in range(5):
                    first_times = dict.fromkeys(
                        name for name in box.names if int(name) % 5 == stream
                    )
                    assert list(first_times) == sorted(first_times)

    asyncio.run(scenario())


def test_a_publish_times_out_when_the_server_is_down(broker: Broker) -> None:
    async def scenario() -> None:
        async with broker.bus() as patient:
            await patient.publish_event(event("1"))
        async with broker.bus(publish_seconds=0.5) as bus:
            await asyncio.to_thread(broker.server.kill)
            with pytest.raises(EventBusError, match="publish it again with the same id") as told:
                await asyncio.wait_for(bus.publish_event(event("2")), PATIENCE)
            assert told.value.code == "events.unavailable"
            assert re.search(
                rf"on {broker.name} (at )?127.0.0.1:{broker.server.port}", str(told.value)
            )
            await asyncio.to_thread(broker.server.start)

    asyncio.run(scenario())


def test_an_unreachable_server_is_reported_and_used_once_it_is_up(broker: Broker) -> None:
    async def scenario() -> None:
        broker.server.kill()
        bus = broker.bus()
        with pytest.raises(EventBusError, match=f"a {broker.name} server (is )?running"):
            await bus.start()
        with pytest.raises(EventBusError, match=f"a {broker.name} server (is )?running"):
            await bus.publish_event(event("1"))
        await asyncio.to_thread(broker.server.start)
        inbox = Inbox()
        await bus.subscribe("*", inbox)
        await bus.publish_event(event("2"))
        assert await inbox.until(1) == ["2"]
        await bus.close()

    asyncio.run(scenario())


def test_a_different_partition_count_is_rejected(broker: Broker) -> None:
    async def scenario() -> None:
        async with broker.bus(partitions=4):
            pass
        with pytest.raises(EventBusError, match=r"4 partitions.* this bus expects .*16"):
            await broker.bus(partitions=16).start()

    asyncio.run(scenario())


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        ({"url": 5}, "url must be a non-empty str"),
        ({"url": "http://somewhere"}, 'expected "nats://host:port"'),
        ({"url": "nats://user:secret@"}, 'expected "nats://host:port"'),
        ({"stream": "a.b"}, '"a.b" is not a valid stream name; use up to 64 letters'),
        ({"partitions": 0}, "partitions must be a positive integer, got 0"),
        ({"partitions": 1000}, "partitions must be between 1 and 256"),
        (
            {"publish_seconds": -1},
            "publish_seconds must be a number of seconds greater than 0, got -1",
        ),
        ({"redelivery_seconds": 0.01}, "redelivery must be at least 0.1 s"),
    ],
)
def test_invalid_bus_arguments_are_rejected(arguments: dict[str, Any], words: str) -> None:
    async def scenario() -> None:
        with pytest.raises(ConfigError) as refused:
            await NatsEventBus(**{"url": "nats://127.0.0.1", **arguments}).start()
        assert words in str(refused.value)
        assert "secret" not in str(refused.value)

    asyncio.run(scenario())
