"""Sagas and event handlers say what was raised, and where."""

from __future__ import annotations

import traceback
from pathlib import Path

import pytest

from clusters.cluster_service import ClusterService
from operating.console_client import Outline, console
from servers.journal_databases import journal_dsn
from servers.server_places import free_ports
from unanimity import (
    CoordinationRequest,
    CoordinationService,
    CoordinationType,
    InProcessEventBus,
    Participant,
    Permanent,
    Saga,
    TransactionError,
)
from waiting import until


def find_destination(order):
    return order["address"]


def shop(undo_fails: bool = False) -> Participant:
    participant = Participant("shop")

    @participant.operation("reserve")
    async def reserve(request) -> None:
        if request.attempt == 1:
            raise ValueError("an error that a retry fixes")

    @reserve.compensation
    async def release(request) -> None:
        if undo_fails:
            raise ZeroDivisionError(request.attempt)

    @participant.operation("label")
    def label(request) -> None:
        find_destination({})

    return participant


def order(id: str) -> Saga:
    saga = Saga(id)
    saga.step("shop", "reserve", id="reserve")
    saga.step("shop", "label", id="label", compensation=None, max_retries=2)
    return saga


def printed(result) -> str:
    with pytest.raises(TransactionError) as caught:
        result.raise_for_state()
    return "".join(traceback.format_exception(caught.value))


@pytest.mark.parametrize("kind", ["file", "postgres", "cluster"])
async def test_a_failed_saga_leads_to_its_line_in_any_process(
    kind: str, tmp_path: Path, request, caplog
) -> None:
    journal, (port,) = str(tmp_path / "journal.db"), free_ports(1)
    if kind == "postgres":
        postgres = request.getfixturevalue("postgres")
        journal = journal_dsn(postgres)

    def service_with(stores):
        if kind == "cluster":
            return ClusterService(stores, tmp_path, port)
        return CoordinationService(stores, journal=journal)

    async with service_with({"shop": shop()}) as service:
        for id in ("order-1", "order-2"):
            assert "in find_destination" in printed(await order(id).run(service))
    logged = [it for it in caplog.records if it.exc_info and it.exc_info[0] is KeyError]
    steps = [(it.coordination_id, it.unanimity_step) for it in logged]
    assert steps == [("order-1", "label"), ("order-2", "label")]
    async with service_with({}) as service:
        assert "in find_destination" in printed(await service.wait_for("order-1"))
        assert "in find_destination" in printed(await service.get_coordination_status("order-1"))
        record = await service.describe("order-1")
    attempts = [[it.attempt for it in step.tracebacks] for step in record.steps]
    assert attempts == [[1], [1, 3]] and "in find_destination" in record.to_text()


async def test_a_parked_compensation_shows_both_errors(tmp_path: Path) -> None:
    journal = tmp_path / "journal.db"
    async with CoordinationService({"shop": shop(undo_fails=True)}, journal=journal) as service:
        saga = Saga("order-1")
        saga.step("shop", "reserve", id="reserve", max_retries=1)
        saga.step("shop", "label", id="label", compensation=None, max_retries=0)
        await saga.run(service)
        await until(service.dead_letters)
    with console(journal) as ask:
        text = Outline(ask("/coordination", id="order-1")).text
    assert 0 < text.index("in release") < text.index("in find_destination")


async def test_a_choreographed_saga_carries_the_traceback_to_its_caller(tmp_path: Path) -> None:
    operations = [{"store": "shop", "type": "label", "max_retries": 0, "compensation": None}]
    request = CoordinationRequest("a", CoordinationType.SAGA_CHOREOGRAPHY, ["shop"], operations)
    stores, bus = {"shop": shop()}, InProcessEventBus()
    async with (
        bus,
        CoordinationService(stores, event_bus=bus, journal=tmp_path / "j.db") as service,
    ):
        assert "in find_destination" in printed(await service.coordinate_transaction(request))


async def test_the_dead_letter_of_an_event_names_the_line(caplog) -> None:
    async def handler(event) -> None:
        find_destination(event)

    async with InProcessEventBus() as bus:
        await bus.subscribe("order", handler, attempts=1)
        await bus.publish_event({"type": "order"})
        await until(bus.parked)
        (letter,) = await bus.parked()
    line = find_destination.__code__.co_firstlineno + 1
    assert f"{__file__}:{line} in find_destination" in str(letter)
    assert f"line {line}, in find_destination" in caplog.text


async def test_a_step_that_has_recovered_is_not_the_cause(tmp_path: Path) -> None:
    participant = shop()

    @participant.operation("check")
    async def check(request) -> None:
        raise Permanent("missing 'email'")

    saga = Saga("a")
    first = saga.step("shop", "check", id="check", compensation=None, after=["email"])
    saga.step("shop", "reserve", id="email", after=[])
    async with CoordinationService({"shop": participant}, journal=tmp_path / "j.db") as service:
        await saga.run(service)
    async with CoordinationService({}, journal=tmp_path / "j.db") as service:
        text = printed(await service.wait_for("a"))
    assert f"in {first.operation_id}\n" in text and "a retry fixes" not in text


async def test_credentials_that_steps_and_handlers_repeat_are_masked(
    tmp_path: Path, caplog
) -> None:
    key, payments = "swordfish"[::-1], Participant("payments")

    @payments.step
    def pay(api_key: str) -> None:
        raise ValueError(f"rejected {api_key}")

    async def handler(event) -> None:
        raise ValueError(f"rejected {event['token']}")

    async with CoordinationService({"payments": payments}, journal=tmp_path / "j.db") as service:
        saga = Saga("a")
        saga.step(pay.bind(key), compensation=None, max_retries=0)
        await saga.run(service)
        shown = (await service.describe("a")).to_text()
    async with InProcessEventBus() as bus:
        await bus.subscribe("order", handler, attempts=1)
        await bus.publish_event({"type": "order", "token": key, "event_id": "event-7"})
        await until(bus.parked)
        (letter,) = await bus.parked()
    assert "rejected ***" in shown and "rejected ***" in str(letter)
    assert f"rejected {key}" not in shown + str(letter) + caplog.text
    assert "handler() raised ValueError for the event 'event-7'" in caplog.text
