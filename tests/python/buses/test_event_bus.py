"""The contract of every event bus: who receives events, in which order, and how often.

Multiple processes and server crashes are covered in test_event_bus_shared.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Awaitable, Callable
from datetime import datetime, timedelta, timezone
from pathlib import Path
from typing import Any

import pytest

from boundary.programs import DEVELOPMENT
from boundary.programs import run as run_program
from ledger import Ledger
from ledger import request as make_request
from servers.event_bus_backends import KINDS, PATIENCE, Inbox, bus_source, event, make_bus
from unanimity import (
    ConfigError,
    CoordinationService,
    EventBusError,
    InProcessEventBus,
    InvalidRequest,
    ParkedEvent,
    Permanent,
)
from waiting import until

Scenario = Callable[[Any], Awaitable[None]]
Run = Callable[[Scenario], None]


@pytest.fixture(params=KINDS)
def kind(request: pytest.FixtureRequest) -> str:
    """The kind of bus."""
    return str(request.param)


@pytest.fixture
def run(kind: str, request: pytest.FixtureRequest) -> Run:
    """A function that runs a scenario on an open bus of that kind."""

    def run_one(scenario: Scenario) -> None:
        async def main() -> None:
            async with make_bus(bus_source(kind, request)) as bus:
                await scenario(bus)

        asyncio.run(main())

    return run_one


async def parked_soon(bus: Any, count: int = 1) -> list[ParkedEvent]:
    """Poll until there are `count` parked events, and return them."""
    for _ in range(int(PATIENCE / 0.02)):
        parked: list[ParkedEvent] = await bus.parked()
        if len(parked) >= count:
            return parked
        await asyncio.sleep(0.02)
    raise AssertionError("nothing was parked")


def test_handlers_get_the_events_of_their_type_with_an_id(run: Run) -> None:
    async def scenario(bus: Any) -> None:
        some, every = Inbox(), Inbox()
        await bus.subscribe("TOLD", some)
        await bus.subscribe("*", every)
        given = {"type": "OTHER", "name": "1", "list": [1, None, {"a": b"\0"}], "event_id": "mine"}
        await bus.publish_event(given)
        await bus.publish_event(event("2"))
        assert sorted(await every.until(2)) == ["1", "2"]
        assert await some.until(1) == ["2"]
        by_name = {one["name"]: one for one in every.seen}
        assert by_name["1"] == given
        assert by_name["2"].pop("event_id")
        assert by_name["2"] == event("2")

    run(scenario)


def test_a_stream_keeps_its_order_and_blocks_no_other_stream(run: Run) -> None:
    # Use streams that every bus keeps apart, because other names could share a partition.
    async def scenario(bus: Any) -> None:
        gate = asyncio.Event()
        inbox = Inbox()

        async def handler(told: dict[str, Any]) -> None:
            if told["name"] == "slow":
                await gate.wait()
            await inbox(told)

        await bus.subscribe("*", handler)
        await bus.publish_event(event("slow", "a"))
        for number in range(20):
            await bus.publish_event(event(f"a{number}", "a"))
            await bus.publish_event(event(f"b{number}", "b"))
        assert await inbox.until(20) == [f"b{number}" for number in range(20)]
        gate.set()
        names = await inbox.until(41)
        assert names[20:] == ["slow", *(f"a{number}" for number in range(20))]

    run(scenario)


def test_a_group_shares_its_events_and_each_is_handled_once(run: Run) -> None:
    async def scenario(bus: Any) -> None:
        inboxes = [Inbox(), Inbox(), Inbox()]
        together, alone = asyncio.Event(), Inbox()
        handled: list[str] = []

        def handler_of(inbox: Inbox) -> Callable[[dict[str, Any]], Awaitable[None]]:
            async def handler(told: dict[str, Any]) -> None:
                await inbox(told)
                handled.append(told["name"])
                if len(handled) == 60:
                    together.set()

            return handler

        for inbox in inboxes:
            await bus.subscribe("TOLD", handler_of(inbox), group="workers")
        await bus.subscribe("TOLD", alone)
        for number in range(60):
            await bus.publish_event(event(str(number), f"stream {number % 20}"))
        await asyncio.wait_for(together.wait(), PATIENCE)
        await alone.until(60)
        assert sorted(handled, key=int) == [str(number) for number in range(60)]
        for number in range(20):
            mine = [name for name in handled if int(name) % 20 == number]
            assert mine == sorted(mine, key=int)

    run(scenario)


def test_a_failing_event_is_tried_again_then_parked_then_redriven(run: Run) -> None:
    async def scenario(bus: Any) -> None:
        inbox = Inbox()
        inbox.raises = {"bad": 3, "shaky": 1}
        await bus.subscribe("TOLD", inbox, group="workers", attempts=3)
        for name in ("shaky", "bad", "good"):
            await bus.publish_event(event(name, "one"))
        assert await inbox.until(6) == ["shaky", "shaky", "bad", "bad", "bad", "good"]
        (parked,) = await parked_soon(bus)
        assert (parked.event["name"], parked.group, parked.attempts) == ("bad", "workers", 3)
        assert parked.event_id == parked.event["event_id"]
        assert "raised ValueError: not bad" in parked.error_message
        assert abs(parked.parked_at - datetime.now(timezone.utc)) < timedelta(minutes=5)

        assert await bus.redrive(parked.event_id, "others") is False
        assert await bus.redrive("unknown", "workers") is False
        assert await bus.redrive(parked.event_id, "workers") is True
        assert (await inbox.until(7))[6:] == ["bad"]
        assert await bus.parked() == []
        assert await bus.redrive(parked.event_id, "workers") is False

    run(scenario)


def test_a_handler_that_takes_too_long_has_failed(run: Run) -> None:
    async def scenario(bus: Any) -> None:
        async def hangs(told: dict[str, Any]) -> None:
            await asyncio.Event().wait()

        await bus.subscribe("*", hangs, group="slow", attempts=1, timeout_seconds=0.05)
        await bus.publish_event(event("1"))
        (parked,) = await parked_soon(bus)
        assert "no response within 0.05 s" in parked.error_message

    run(scenario)


def test_plain_functions_run_in_threads(run: Run) -> None:
    async def scenario(bus: Any) -> None:
        told: asyncio.Queue[str] = asyncio.Queue()
        loop = asyncio.get_running_loop()

        def handler(_: dict[str, Any]) -> None:
            loop.call_soon_threadsafe(told.put_nowait, threading.current_thread().name)

        await bus.subscribe("*", handler)
        await bus.publish_event(event("1"))
        name = await asyncio.wait_for(told.get(), PATIENCE)
        assert name != threading.current_thread().name

    run(scenario)


@pytest.mark.sampled(every=3)
def test_a_plain_handler_that_takes_too_long_is_not_called_again_while_it_runs(run: Run) -> None:
    async def scenario(bus: Any) -> None:
        goes_on, calls = threading.Event(), list[str]()
        loop, handled = asyncio.get_running_loop(), asyncio.Queue[str]()

        def handler(told: dict[str, Any]) -> None:
            calls.append(told["name"])
            assert goes_on.wait(PATIENCE)
            loop.call_soon_threadsafe(handled.put_nowait, told["name"])

        async def hangs(_: dict[str, Any]) -> None:
            await asyncio.Event().wait()

        await bus.subscribe("TOLD", handler, group="slow", attempts=1000, timeout_seconds=0.05)
        await bus.subscribe("TOLD", hangs, group="clock", attempts=2, timeout_seconds=0.05)
        for name in ("1", "2"):
            await bus.publish_event(event(name, "one"))
        await until(lambda: calls)
        await parked_soon(bus)
        # By now, the first call has timed out too.
        assert calls == ["1"]
        goes_on.set()
        # A call that overran its timeout may be repeated after it has returned.
        assert await asyncio.wait_for(handled.get(), PATIENCE) == "1"
        await until(lambda: "2" in calls)
        assert calls == sorted(calls)

    run(scenario)


@pytest.mark.sampled(every=3)
def test_a_hung_handler_does_not_block_unsubscribing_or_closing(run: Run, monkeypatch) -> None:
    monkeypatch.setattr("unanimity._backends.events.async_handler._ENDING_SECONDS", 0.05)
    may_end, log = threading.Event(), []

    def handler(_: dict[str, Any]) -> None:
        log.append("begin")
        may_end.wait(PATIENCE)
        log.append("end")

    async def scenario(bus: Any) -> None:
        for group in "ab":
            last = await bus.subscribe("*", handler, group=group, attempts=99, timeout_seconds=0.1)
        await bus.publish_event(event("1", "one"))
        await until(lambda: len(log) == 2)
        assert await last.unsubscribe()
        await bus.close()
        assert log == ["begin", "begin"]
        may_end.set()
        await until(lambda: len(log) == 4)

    run(scenario)


def test_unsubscribing_waits_for_the_handler_and_nothing_comes_after_it(run: Run) -> None:
    async def scenario(bus: Any) -> None:
        begun, gate = asyncio.Event(), asyncio.Event()
        names: list[str] = []

        async def handler(told: dict[str, Any]) -> None:
            begun.set()
            await gate.wait()
            names.append(told["name"])

        subscription = await bus.subscribe("*", handler)
        await bus.publish_event(event("1", "one"))
        await bus.publish_event(event("2", "one"))
        await asyncio.wait_for(begun.wait(), PATIENCE)
        ending = asyncio.ensure_future(subscription.unsubscribe())
        other = Inbox()
        async with await bus.subscribe("*", other) as later:
            assert "active" in repr(later)
            assert not ending.done()
            gate.set()
            assert await asyncio.wait_for(ending, PATIENCE) is True
            assert names == ["1"]
            await bus.publish_event(event("3", "one"))
            assert await other.until(1) == ["3"]
        assert names == ["1"]
        assert await subscription.unsubscribe() is False
        assert "ended" in repr(later)

    run(scenario)


@pytest.mark.sampled(every=3)
def test_a_slow_subscription_blocks_only_itself_and_respects_max_in_flight(
    run: Run,
) -> None:
    async def scenario(bus: Any) -> None:
        gate, quick = asyncio.Event(), Inbox()
        out = most = 0
        done: list[str] = []
        finished = asyncio.Event()

        async def slow(told: dict[str, Any]) -> None:
            nonlocal out, most
            out += 1
            most = max(most, out)
            await gate.wait()
            out -= 1
            done.append(told["name"])
            if len(done) == 50:
                finished.set()

        await bus.subscribe("*", slow, max_in_flight=3)
        await bus.subscribe("*", quick)
        for number in range(50):
            await bus.publish_event(event(str(number), str(number)))
        await quick.until(50)
        gate.set()
        await asyncio.wait_for(finished.wait(), PATIENCE)
        assert most <= 3

    run(scenario)


def test_closing_waits_for_handlers_and_then_everything_is_refused(
    kind: str, request: pytest.FixtureRequest
) -> None:
    async def scenario() -> None:
        bus = make_bus(bus_source(kind, request))
        begun, gate = asyncio.Event(), asyncio.Event()

        async def handler(_: dict[str, Any]) -> None:
            begun.set()
            await gate.wait()

        subscription = await bus.subscribe("*", handler)
        await bus.publish_event(event("1"))
        await asyncio.wait_for(begun.wait(), PATIENCE)
        closing = asyncio.ensure_future(bus.close())
        await asyncio.sleep(0)
        with pytest.raises(EventBusError, match="closed; create a new") as refused:
            await bus.publish_event(event("2"))
        assert refused.value.code == "events.closed"
        assert not closing.done()
        gate.set()
        await asyncio.wait_for(closing, PATIENCE)
        await bus.close()
        assert await subscription.unsubscribe() is False
        with pytest.raises(EventBusError, match="closed"):
            await bus.subscribe("*", handler)
        assert repr(bus) == f"{type(bus).__name__}(closed)"

    asyncio.run(scenario())


@pytest.mark.sampled(every=4)
@pytest.mark.parametrize(
    ("bad", "error", "words"),
    [
        ("text", TypeError, "event must be a dict, got str"),
        ({}, InvalidRequest, r"event\['type'\] is required"),
        ({"type": 1}, InvalidRequest, r"event\['type'\] must be a str, got int"),
        (
            {"type": "A", "x": [object()]},
            InvalidRequest,
            r"event\['x'\]\[0\] has unsupported type object",
        ),
        ({"type": "A", "event_id": ""}, InvalidRequest, r"event\['event_id'\] must not be empty"),
        ({"type": "A", "stream": 5}, InvalidRequest, r"event\['stream'\] must be a str, got int"),
        (
            {"type": "A" * 600},
            EventBusError,
            "the event's type must be at most 512 characters, got 600",
        ),
    ],
)
def test_an_invalid_event_is_rejected(
    run: Run, bad: Any, error: type[Exception], words: str
) -> None:
    async def scenario(bus: Any) -> None:
        with pytest.raises(error, match=words):
            await bus.publish_event(bad)

    run(scenario)


@pytest.mark.sampled(every=3)
def test_an_invalid_subscription_is_rejected(run: Run) -> None:
    async def scenario(bus: Any) -> None:
        inbox = Inbox()
        with pytest.raises(TypeError, match="handler must be callable, got int"):
            await bus.subscribe("A", 5)
        with pytest.raises(TypeError, match="event_type must be a str, got int"):
            await bus.subscribe(5, inbox)
        with pytest.raises(TypeError, match="group must be a str, got int"):
            await bus.subscribe("A", inbox, group=5)
        with pytest.raises(EventBusError, match="the group name must not be empty"):
            await bus.subscribe("A", inbox, group="")
        with pytest.raises(ConfigError, match="attempts must be a positive integer, got 0"):
            await bus.subscribe("A", inbox, attempts=0)
        with pytest.raises(ConfigError, match="max_in_flight must be a positive integer, got True"):
            await bus.subscribe("A", inbox, max_in_flight=True)
        with pytest.raises(
            ConfigError, match="timeout_seconds must be a number of seconds greater than 0, got 0"
        ):
            await bus.subscribe("A", inbox, timeout_seconds=0)
        with pytest.raises(TypeError, match="event_id must be a str, got int"):
            await bus.redrive(5, "workers")

    run(scenario)


@pytest.mark.sampled(every=3)
def test_a_service_publishes_its_events(run: Run, tmp_path: Path) -> None:
    async def scenario(bus: Any) -> None:
        inbox = Inbox()
        types: list[str] = []

        async def handler(told: dict[str, Any]) -> None:
            types.append(told["type"])
            await inbox({**told, "name": told["coordination_id"]})

        await bus.subscribe("*", handler)
        stores = {"left": Ledger("left"), "right": Ledger("right")}
        journal = tmp_path / "journal.db"
        async with CoordinationService(stores, event_bus=bus, journal=journal) as service:
            result = await service.coordinate_transaction(make_request("t1"))
            assert result.success
            assert await inbox.until(2) == ["t1", "t1"]
        assert types == ["COORDINATION_STARTED", "COORDINATION_COMPLETED"]

    run(scenario)


def test_a_full_queue_rejects_the_publisher_and_names_the_group() -> None:
    async def scenario() -> None:
        gate = asyncio.Event()

        async def slow(_: dict[str, Any]) -> None:
            await gate.wait()

        async with InProcessEventBus(queue_size=2) as bus:
            await bus.subscribe("*", slow, group="slow")
            await bus.publish_event(event("1"))
            await bus.publish_event(event("2"))
            with pytest.raises(EventBusError, match='queue of group "slow" is full') as refused:
                await bus.publish_event(event("3"))
            assert refused.value.code == "events.refused"
            gate.set()

    asyncio.run(scenario())


def test_a_bus_works_across_loops_and_runs_a_handler_on_its_own_loop() -> None:
    bus = InProcessEventBus()
    told: list[tuple[str, str]] = []
    ready, over = threading.Event(), threading.Event()

    async def listen() -> None:
        done = asyncio.Event()

        async def handler(one: dict[str, Any]) -> None:
            told.append((one["name"], threading.current_thread().name))
            done.set()

        await bus.subscribe("*", handler)
        ready.set()
        await asyncio.wait_for(done.wait(), PATIENCE)

    def in_thread() -> None:
        asyncio.run(listen())
        over.set()

    thread = threading.Thread(target=in_thread, name="listener")
    thread.start()
    assert ready.wait(PATIENCE)

    async def publish() -> None:
        await bus.publish_event(event("1"))
        thread.join(PATIENCE)
        # The subscription ended with its loop, so this event uses up no attempts.
        await bus.publish_event(event("2"))
        assert await bus.parked() == []
        await bus.close()

    asyncio.run(publish())
    assert told == [("1", "listener")]
    assert over.is_set()


FORGETFUL = """
import unanimity

async def main():
    bus = BUS
    begun = asyncio.Event()

    async def handler(event):
        begun.set()
        await asyncio.Event().wait()

    await bus.subscribe("*", handler)
    await bus.subscribe("*", handler, group="workers")
    await bus.publish_event({"type": "TOLD"})
    await begun.wait()

asyncio.run(main())
print("over")
"""


@pytest.mark.long
def test_a_program_can_exit_with_an_open_bus_and_a_running_handler(
    kind: str, request: pytest.FixtureRequest, tmp_path: Path
) -> None:
    source = FORGETFUL.replace("BUS", bus_source(kind, request))
    assert run_program(source, tmp_path, DEVELOPMENT) == (0, "over\n", "")


FORKED = """
import unanimity

async def publish(bus):
    await bus.publish_event({"type": "TOLD"})

bus = BUS
asyncio.run(publish(bus))
child = os.fork()
if child:
    os._exit(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
try:
    asyncio.run(publish(bus))
except ServiceElsewhere as error:
    print(error, flush=True)
    os._exit(0 if str(os.getpid()) in str(error) else 2)
os._exit(1)
"""


@pytest.mark.long
def test_a_bus_that_a_forked_child_inherited_is_refused(
    kind: str, request: pytest.FixtureRequest, tmp_path: Path
) -> None:
    source = FORKED.replace("BUS", bus_source(kind, request))
    code, output, complaints = run_program(source, tmp_path)
    assert (code, complaints) == (0, "")
    assert "this event bus belongs to process" in output


@pytest.mark.long
async def test_a_parked_event_names_the_one_that_it_has_displaced() -> None:
    async def reject(event: dict[str, object]) -> None:
        raise Permanent("no template")

    async def has_parked(count: int) -> bool:
        return len(await bus.parked(count)) == count

    async def has_dropped() -> bool:
        return await bus.parked(1) != [oldest]

    async with InProcessEventBus() as bus:
        await bus.subscribe("SHIPPED", reject, group="mail")
        for _ in range(10_000):
            await bus.publish_event({"type": "SHIPPED"})
        await until(lambda: has_parked(10_000))
        [oldest] = await bus.parked(1)
        await bus.publish_event({"type": "SHIPPED"})
        await until(has_dropped)
        assert (
            f"dropped the event '{oldest.event_id}'" in (await bus.parked(10_000))[-1].error_message
        )
