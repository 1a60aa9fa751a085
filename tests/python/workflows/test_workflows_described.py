"""A run is described by its steps, for programs, notebooks and the console."""

from __future__ import annotations

import asyncio
import html
import urllib.request
from urllib.parse import quote

import pytest

from servers.server_places import free_port
from unanimity import CoordinationService, InvalidRequest, durable
from waiting import until

TOKEN = "a-token-for-this-test"


@durable.step(pivot=True)
async def charge() -> None: ...


@durable.step(max_retries=0)
async def ship(is_heavy: bool) -> None:
    if is_heavy:
        raise RuntimeError("parcel <too> heavy")


@durable.workflow
async def order(is_heavy: bool) -> None:
    await charge()
    await ship(is_heavy)


@durable.workflow
async def shipment() -> None:
    await ship(True)


def fetch(port, path):
    headers = {"Authorization": f"Bearer {TOKEN}"}
    request = urllib.request.Request(f"http://127.0.0.1:{port}{path}", headers=headers)
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request) as response:
        return response.read().decode()


async def test_finished_runs_list_their_steps_and_errors():
    async with CoordinationService({}, journal="memory:", workflows=[order, shipment]) as service:
        run = await service.start_workflow(order, False, id="order-7")
        await run.result()
        found = await run.describe()
        assert (found.id, found.workflow, found.state) == ("order-7", "order", "completed")
        steps = [(step.name, step.state, step.error) for step in found.steps]
        assert steps == [("charge", "completed", None), ("ship", "completed", None)]
        assert [step["name"] for step in found.to_dict()["steps"]] == ["charge", "ship"]
        card = (await service.describe("order-7"))._repr_html_()
        assert "charge" in card and "ship" in card and "e+09" not in card

        run = await service.start_workflow(shipment)
        with pytest.raises(RuntimeError):
            await run.result()
        found = await run.describe()
        assert found.state == "failed"
        assert (found.steps[0].state, found.steps[0].error) == (
            "failed",
            "RuntimeError: parcel <too> heavy",
        )
        with pytest.raises(InvalidRequest, match="there is no run"):
            await service.get_workflow("order-8").describe()


async def test_the_console_shows_why_a_run_is_parked_and_retries_its_step(make_service):
    port = free_port()
    config = {"control": {"listen": f"127.0.0.1:{port}", "token": TOKEN}}
    service = make_service({}, config=config, workflows=[order])
    try:
        run = await service.start_workflow(order, True, id="order-7")
        await until(service.dead_letters)
        found = await run.describe()
        page = await asyncio.to_thread(fetch, port, "/coordination?id=order-7")
        (letter,) = await service.dead_letters()
    finally:
        await service.close(timeout=0)
    assert found.state == "parked" and "parcel <too> heavy" in found.message
    assert html.escape("parcel <too> heavy") in page and "preparing" not in page
    assert f'name="operation" value="{quote(letter.operation_id, safe="")}"' in page
