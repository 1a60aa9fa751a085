"""Behavior that is specific to the RabbitMQ bus.

The common contract is in test_event_bus, and that of shared buses in test_event_bus_shared.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import queue
import random
import re
import signal
import subprocess
import sys
from decimal import Decimal
from pathlib import Path
from typing import Any

import pytest

import suite
from boundary.programs import run as run_program
from boundary.programs import start
from operating import page_programs
from servers.event_bus_backends import PATIENCE, Inbox, bus_source, event, make_bus
from servers.rabbitmq_server import RabbitMqServer
from suite import ROOT
from test_event_bus_shared import STREAMS, WORKER, in_order, until_handled
from unanimity import ConfigError, CoordinationService, EventBusError, Permanent, RabbitMqEventBus
from unanimity import sync as blocking
from unanimity._backends.events.rabbitmq.partition import decoded
from waiting import until

PAGE = ROOT / "docs" / "how-to" / "events.md"

needs_server = pytest.mark.long("clients")


@pytest.fixture
def source(request: pytest.FixtureRequest) -> str:
    """The source code that creates a new bus."""
    return bus_source("rabbitmq", request)


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        ({"url": 5}, "url must be a non-empty str"),
        ({"url": "http://somewhere"}, 'use "amqp://user:password@host:5672/vhost"'),
        ({"url": "amqp://user:secret@"}, 'use "amqp://user:password@host:5672/vhost"'),
        ({"url": "amqp://user:secret@host:x"}, 'use "amqp://user:password@host:5672/vhost"'),
        ({"exchange": "a.b"}, '"a.b" is not a valid exchange name; use up to 64 letters'),
        ({"partitions": 0}, "partitions must be a positive integer, got 0"),
        ({"partitions": 1000}, "partitions must be at most 256, got 1000"),
        (
            {"publish_seconds": -1},
            "publish_seconds must be a number of seconds greater than 0, got -1",
        ),
    ],
)
def test_invalid_bus_arguments_are_rejected(arguments: dict[str, Any], words: str) -> None:
    with pytest.raises(ConfigError) as refused:
        RabbitMqEventBus(**{"url": "amqp://127.0.0.1", **arguments})
    assert words in str(refused.value)
    assert "secret" not in str(refused.value)


def test_a_value_of_an_unknown_class_arrives_in_its_plain_form() -> None:
    price = {"$bytes": {"decimal": "1.5"}}
    body = {"type": "PAID", "price": price, "money": [{"$bytes": {"type:unknown": [price, "EUR"]}}]}
    expected = {"type": "PAID", "price": Decimal("1.5"), "money": [[Decimal("1.5"), "EUR"]]}
    assert decoded(json.dumps(body).encode()) == expected


def test_a_missing_client_is_reported_with_the_install_command(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setitem(sys.modules, "aiormq", None)
    with pytest.raises(ImportError, match=r"pip install 'unanimity\[rabbitmq\]'"):
        RabbitMqEventBus("amqp://127.0.0.1")


@needs_server
def test_members_of_a_group_share_its_partitions(source: str) -> None:
    async def scenario() -> None:
        async with make_bus(source) as bus, make_bus(source) as other:
            inboxes = [Inbox(), Inbox()]
            await bus.subscribe("*", inboxes[0], group="workers")
            await bus.publish_event(event("first"))
            await inboxes[0].until(1)
            await other.subscribe("*", inboxes[1], group="workers")

            async def publish() -> None:
                for number in itertools.count():
                    await bus.publish_event(event(str(number), f"s{number % 40}"))

            publishing = asyncio.ensure_future(publish())
            await inboxes[1].until(20)
            publishing.cancel()
            seen = [told["event_id"] for inbox in inboxes for told in inbox.seen]
            assert len(seen) == len(set(seen)), "nothing was handled twice"

    asyncio.run(scenario())


DEADLY = """
import unanimity

async def main():
    async def handler(event):
        print(event["name"], flush=True)
        if event["name"] == "deadly":
            await asyncio.sleep(0.5)
            os.kill(os.getpid(), signal.SIGKILL)
        else:
            done.set()

    done = asyncio.Event()
    async with BUS as bus:
        await bus.subscribe("*", handler, group="workers", attempts=2)
        await done.wait()

asyncio.run(main())
"""


@needs_server
def test_an_event_that_kills_its_processes_is_parked(source: str, tmp_path: Path) -> None:
    async def publish() -> None:
        async with make_bus(source) as bus:
            await bus.publish_event(event("deadly", "one"))
            await bus.publish_event(event("next", "one"))

    async def parked() -> list[Any]:
        async with make_bus(source) as bus:
            found: list[Any] = await bus.parked()
            return found

    asyncio.run(publish())
    ends = [run_program(DEADLY.replace("BUS", source), tmp_path) for _ in range(3)]
    assert [(code, output) for code, output, _ in ends] == [
        (-signal.SIGKILL, "deadly\n"),
        (-signal.SIGKILL, "deadly\n"),
        (0, "next\n"),
    ]
    (found,) = asyncio.run(parked())
    assert (found.event["name"], found.attempts) == ("deadly", 2)
    assert "2 processes exited" in found.error_message


@needs_server
def test_a_group_whose_queues_were_deleted_starts_over(
    source: str, rabbitmq: RabbitMqServer
) -> None:
    async def scenario() -> None:
        import aiormq

        async with make_bus(source) as bus:
            inbox = Inbox()
            await bus.subscribe("*", inbox, group="workers")
            for name in "ab":
                await bus.publish_event(event(name, "one"))
            await inbox.until(2)
            operator = await aiormq.connect(rabbitmq.url)
            channel = await operator.channel()
            for partition in range(8):
                await channel.queue_delete(bus._names.position("workers", None, partition))
            await operator.close()
            assert await inbox.until(4) == ["a", "b", "a", "b"]
            await bus.publish_event(event("c", "one"))
            assert (await inbox.until(5))[4:] == ["c"]

    asyncio.run(scenario())


@needs_server
def test_kills_lose_no_event_and_streams_keep_their_order(tmp_path: Path) -> None:
    seed = suite.seed()
    chance, count = random.Random(seed), 60
    paths: list[Path] = []

    async def scenario(server: RabbitMqServer, stack: contextlib.ExitStack) -> None:
        source = WORKER.replace("BUS", f"unanimity.RabbitMqEventBus({server.url!r})")

        def begin() -> subprocess.Popen[str]:
            paths.append(tmp_path / str(len(paths)) / "handled")
            program = source.replace("NAME", "'handled'")
            return stack.enter_context(start(program, paths[-1].parent))

        async def publish(bus: RabbitMqEventBus, stream: str) -> None:
            for number in range(count):
                await bus.publish_event({"type": "TOLD", "stream": stream, "number": number})
                await asyncio.sleep(chance.uniform(0, 0.2))

        workers = [begin() for _ in range(3)]
        # RabbitMQ does not recover a quorum queue that it was creating when it was killed.
        for worker in workers:
            line = await asyncio.to_thread(worker.stdout.readline)
            assert line == "ready\n", worker.stderr.read()
        outage = server.start_seconds + PATIENCE
        async with RabbitMqEventBus(server.url, publish_seconds=outage) as bus:
            streams = (publish(bus, f"s{number}") for number in range(STREAMS))
            publishing = asyncio.gather(*streams)
            for kill in range(5):
                await asyncio.sleep(chance.uniform(0.5, 1.5))
                workers.pop(chance.randrange(len(workers))).kill()
                workers.append(begin())
                if kill == 2:
                    await asyncio.to_thread(server.kill)
                    await asyncio.to_thread(server.start)
            await publishing
            handled = await until_handled(paths, count * STREAMS)
        assert all(in_order(lines) for lines in handled)

    with RabbitMqServer() as server, contextlib.ExitStack() as stack:
        asyncio.run(scenario(server, stack))


@needs_server
async def test_stuck_lists_an_outage_and_the_parked_events(source: str, tmp_path: Path) -> None:
    calls, errors = [], {"a": ConnectionError("down"), "b": Permanent("never")}

    async def handle(received: dict[str, Any]) -> None:
        calls.append(received["name"])
        if calls[-1] in errors:
            raise errors[calls[-1]]

    async def lists(text: str) -> bool:
        return any(text in it.why for it in await service.stuck(after_seconds=0))

    bus = make_bus(source)
    async with bus, CoordinationService({}, event_bus=bus, journal=tmp_path / "j.db") as service:
        await bus.subscribe("*", handle, group="workers")
        for name in "abc":
            await bus.publish_event(event(name, "one"))
        await until(lambda: len(calls) > 6)
        assert {*calls} == {"a"} and await lists("down")
        del errors["a"]
        await until(lambda: "c" in calls)
        await until(lambda: lists("parked (1)"))
        assert calls[-3:] == ["a", "b", "c"] and not await lists("down")


@needs_server
def test_parked_events_can_be_read_repeatedly(source: str) -> None:
    async def scenario() -> None:
        async with make_bus(source) as bus, make_bus(source) as other:

            async def fails(_: dict[str, Any]) -> None:
                raise ValueError("no")

            await bus.subscribe("*", fails, group="workers", attempts=1)
            for name in "abc":
                await bus.publish_event(event(name, "one"))

            async def names() -> list[str]:
                return [one.event["name"] for one in await bus.parked()]

            async def until_parked() -> None:
                while len(await names()) < 3:
                    await asyncio.sleep(0.02)

            await asyncio.wait_for(until_parked(), PATIENCE)
            for _ in range(25):
                found = await asyncio.gather(bus.parked(), other.parked())
                assert [[one.event["name"] for one in parked] for parked in found] == [
                    ["a", "b", "c"],
                    ["a", "b", "c"],
                ]
            for limit in (1, 2, 2, 1):
                assert [one.event["name"] for one in await bus.parked(limit)] == ["a", "b"][:limit]

    asyncio.run(scenario())


@needs_server
def test_programs_in_other_languages_publish_and_read_plain_json(
    source: str, rabbitmq: RabbitMqServer
) -> None:
    async def scenario() -> None:
        import aiormq

        inbox = Inbox()
        async with make_bus(source) as bus:
            exchange = bus._names.exchange
            await bus.subscribe("TOLD", inbox, group="workers")
            connection = await aiormq.connect(rabbitmq.url)
            channel = await connection.channel()
            mine = (await channel.queue_declare(exclusive=True)).queue
            await channel.queue_bind(mine, exchange, "*.TOLD")
            for body in (b"no JSON", b"[1]", json.dumps(event("theirs", "one")).encode()):
                await channel.basic_publish(body, exchange=exchange, routing_key="0.TOLD")
            assert await inbox.until(1) == ["theirs"]
            await bus.publish_event({**event("ours"), "event_id": "7"})
            assert await inbox.until(2) == ["theirs", "ours"]
            bodies = [(await channel.basic_get(mine, no_ack=True)).body for _ in range(4)]
            assert json.loads(bodies[3]) == {**event("ours"), "event_id": "7"}
            await connection.close()

    asyncio.run(scenario())


@needs_server
async def test_a_message_with_invalid_utf8_is_parked_unchanged(
    source: str, rabbitmq: RabbitMqServer
) -> None:
    import aiormq

    inbox = Inbox()
    bodies = [json.dumps(event(it, "one"), ensure_ascii=False) for it in ("Zoë", "next \ufffd")]
    async with make_bus(source) as bus:
        await bus.subscribe("TOLD", inbox, group="workers")
        connection = await aiormq.connect(rabbitmq.url)
        channel = await connection.channel()
        for body in (bodies[0].encode("latin-1"), bodies[1].encode()):
            await channel.basic_publish(body, exchange=bus._names.exchange, routing_key="0.TOLD")
        await connection.close()
        assert await inbox.until(1) == ["next \ufffd"]
        [parked] = await bus.parked()
        assert parked.event["raw_message"] == bodies[0].encode("latin-1")
        assert "not valid UTF-8" in repr(parked)


@needs_server
def test_server_rejections_are_reported_immediately(source: str, rabbitmq: RabbitMqServer) -> None:
    async def scenario() -> None:
        for url, words in (
            (rabbitmq.url.replace("guest:guest", "guest:secret"), "Login was refused"),
            (f"{rabbitmq.url}/nowhere", "the URL's virtual host"),
        ):
            with pytest.raises(EventBusError, match=words) as refused:
                await RabbitMqEventBus(url).publish_event(event("1"))
            assert refused.value.code == "events.refused"
            assert "secret" not in str(refused.value)
        inbox = Inbox()
        async with make_bus(source) as bus:
            await bus.subscribe("*", inbox, group="workers")
            large = {**event("large"), "text": "x" * 2_000_000}
            with pytest.raises(EventBusError, match="larger than configured max size") as refused:
                await bus.publish_event(large)
            assert refused.value.code == "events.refused"
            await bus.publish_event(event("small"))
            assert await inbox.until(1) == ["small"]

    asyncio.run(scenario())


@needs_server
def test_the_program_of_its_page_runs(rabbitmq: RabbitMqServer, tmp_path: Path) -> None:
    (program,) = re.findall(r"```python\n([^`]*RabbitMqEventBus[^`]*)```", PAGE.read_text())
    address = "amqp://guest:guest@localhost:5672"
    assert address in program
    done = page_programs.run_program(program.replace(address, rabbitmq.url), tmp_path)
    assert (done.returncode, done.stderr, done.stdout) == (0, "", "ship 1\n")


@needs_server
def test_it_works_without_asyncio(source: str) -> None:
    handled: queue.Queue[str] = queue.Queue()
    with eval(source, {"unanimity": blocking}) as bus:
        with bus.subscribe("*", lambda told: handled.put(told["name"]), group="workers"):
            bus.publish_event(event("1"))
            assert handled.get(timeout=PATIENCE) == "1"
        assert bus.parked() == []


@needs_server
async def test_workers_can_create_their_group_at_the_same_time(rabbitmq: RabbitMqServer) -> None:
    chance = random.Random(suite.seed())

    async def join(bus: RabbitMqEventBus, group: str) -> None:
        await asyncio.sleep(chance.uniform(0, 0.02))
        await (await bus.subscribe("PAID", print, group=group)).unsubscribe()

    async with contextlib.AsyncExitStack() as stack:
        buses = [RabbitMqEventBus(rabbitmq.url, exchange="fleet", partitions=1) for _ in range(8)]
        await asyncio.gather(*map(stack.enter_async_context, buses))
        for number in range(15):
            await asyncio.gather(*(join(bus, f"group{number}") for bus in buses))


@needs_server
async def test_subscribe_fails_if_a_queue_of_the_group_has_no_leader(
    rabbitmq: RabbitMqServer,
) -> None:
    async with RabbitMqEventBus(rabbitmq.url, exchange="leaderless", partitions=2) as bus:
        await (await bus.subscribe("PAID", print, group="mail")).unsubscribe()
        await asyncio.to_thread(rabbitmq.stop_leader, "leaderless.groups.mail.PAID.1")
        with pytest.raises(EventBusError, match=r"mail\.PAID\.1 .* delete that queue") as failure:
            await bus.subscribe("PAID", print, group="mail")
        assert failure.value.code == "events.unavailable"
