"""A pivot is treated the same whatever its limit, however its run is ended, and after a restart."""

import asyncio
import smtplib
from urllib.error import HTTPError

import pytest

from unanimity import ConfigError, CoordinationService, UnanimityError, durable
from unanimity.testing import memory_service
from user_code.workflow_log import empty_log, gates, log, note, reserve  # noqa: F401
from waiting import PATIENCE, until
from workflow_journals import short_backoff, shows  # noqa: F401


def order_with(attempt, **options):
    @durable.step(pivot=True, **options)
    async def pay():
        log.append("pay")
        await attempt()

    @durable.workflow
    async def order():
        await reserve("seat")
        await pay()

    return order


def raising(error):
    async def attempt():
        raise error

    return attempt


def http(status):
    return HTTPError("https://example.org", status, "", {}, None)


async def end(service, run_id, how):
    if how == "cancel":
        assert await service.get_workflow(run_id).cancel()
    else:
        assert await service.abort_coordination(run_id, "not needed")


@pytest.mark.parametrize(
    ("error", "options", "state"),
    [
        (http(500), {}, "parked"),
        (http(524), {}, "parked"),
        (http(503), {}, "failed"),
        (http(400), {}, "failed"),
        (smtplib.SMTPServerDisconnected(), {}, "parked"),
        (KeyError("id"), {}, "failed"),
        (KeyError("id"), {"in_doubt": (Exception,)}, "parked"),
        (KeyError("id"), {"in_doubt": (Exception,), "permanent": (KeyError,)}, "failed"),
        (TimeoutError(), {"in_doubt": (KeyError,)}, "parked"),
    ],
)
async def test_an_error_that_may_follow_the_effect_prevents_compensation(error, options, state):
    order = order_with(raising(error), max_retries=0, **options)
    async with memory_service(workflows=[order]) as service:
        await shows(await service.start_workflow(order), state)
    assert log == ["seat", "pay", *["undo seat"] * (state == "failed")]


def test_in_doubt_takes_exception_classes():
    with pytest.raises(ConfigError, match="in_doubt must be a tuple of exception classes"):
        durable.step(in_doubt=True)


@pytest.mark.parametrize("limit", [None, 8])
@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("how", ["cancel", "abort"])
async def test_a_pivot_that_never_reached_its_server_is_skipped(tmp_path, how, restarts, limit):
    backoff = durable.Backoff(3600, 1, 3600)
    order = order_with(raising(ConnectionRefusedError()), max_retries=limit, backoff=backoff)
    for is_last in (False, True) if restarts else (True,):
        async with CoordinationService({}, journal=tmp_path / "j.db", workflows=[order]) as service:
            await shows(run := await service.start_workflow(order, id="a"), "retrying")
            if is_last:
                await end(service, "a", how)
                with pytest.raises(UnanimityError):
                    await run.result(PATIENCE)
    assert log == ["seat", "pay", "undo seat"]


@pytest.mark.parametrize("error", [ConnectionResetError(), KeyError("id")])
@pytest.mark.parametrize("how", ["cancel", "abort"])
async def test_a_pivot_in_doubt_keeps_its_limit_after_a_restart(tmp_path, how, error):
    async def attempt():
        if log.count("pay") == 1:
            await asyncio.Future()
        raise error

    order, journal = order_with(attempt, max_retries=1), tmp_path / "j.db"
    first = CoordinationService({}, journal=journal, workflows=[order])
    await first.start_workflow(order, id="a")
    await until(lambda: "pay" in log)
    await end(first, "a", how)
    await first.close(timeout=0)
    async with CoordinationService({}, journal=journal, workflows=[order]) as service:
        await shows(service.get_workflow("a"), "may have succeeded")
    assert log == ["seat", "pay", "pay", "pay"]


@pytest.mark.parametrize("depth", [0, 1])
@pytest.mark.parametrize("is_paid", [False, True], ids=["during", "after"])
@pytest.mark.parametrize("how", ["cancel", "abort"])
async def test_ending_a_parent_lets_a_child_finish_after_its_pivot(how, is_paid, depth):
    @durable.step(pivot=True)
    async def charge():
        log.append("charge")
        await gates["paid"].wait()

    @durable.workflow
    async def fulfil():
        await charge()
        await durable.receive("packed")
        await note("shipped")

    @durable.workflow
    async def parent(depth):
        await (parent(depth - 1) if depth else fulfil.options(id="child")())

    async with memory_service(workflows=[parent, fulfil]) as service:
        run, child = await service.start_workflow(parent, depth), service.get_workflow("child")
        await until(lambda: log)
        if is_paid:
            gates["paid"].set()
            await shows(child, "packed")
        await end(service, run.id, how)

        async def is_notified():
            return (await child.describe()).messages

        await until(is_notified)
        gates["paid"].set()
        await child.send("packed")
        with pytest.raises(UnanimityError):
            await run.result(PATIENCE)
    assert log == ["charge", "shipped"]
