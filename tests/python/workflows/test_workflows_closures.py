"""Reruns and replays tell closures apart by their fingerprints."""

import asyncio
from datetime import date
from functools import partial
from itertools import groupby, islice
from uuid import UUID

import pytest

from unanimity import CoordinationService, durable
from unanimity._workflows.declarations.inline_steps import call_closure
from unanimity._workflows.replay.inline_step_fingerprints import (
    LongValues,
    arguments_with,
    fingerprint_of,
)
from unanimity.testing import memory_service
from workflow_journals import shows


def shown(value):
    return repr(value)[:50]


def in_cell(value):
    return lambda: shown(value)


async def rerun_with(before, after):
    """Return the result of a rerun that calls the second closure, and whether it was reused."""
    closures = [before]

    @durable.workflow
    async def flow():
        result = await durable.call("show", closures[-1])
        if len(closures) == 1:
            raise ValueError("broken")
        return result

    async with memory_service(workflows=[flow]) as service:
        run = await service.start_workflow(flow)
        with pytest.raises(ValueError, match="broken"):
            await run.result(30)
        closures.append(after)
        rerun = await run.rerun(allow=["show"])
        result, [step] = await rerun.result(30), (await rerun.describe()).steps
        assert step.arguments == {}
        return result, step.is_reused


@pytest.mark.parametrize(
    ("make", "old", "new"),
    [
        (in_cell, "ann", "bob"),
        (in_cell, "1", 1),
        (in_cell, date(2030, 1, 1), date(2030, 1, 2)),
        (in_cell, b"a", b"b"),
        (in_cell, UUID(int=1), UUID(int=2)),
        (in_cell, (("a",), "b"), (("a", "b"),)),
        (lambda it: lambda value=it: value, 1, 2),
        (lambda it: lambda *, value=it: value, 1, 2),
        (lambda it: lambda fingerprint=it: fingerprint, "ann", "bob"),
        (lambda it: partial(shown, it), "ann", "bob"),
        (lambda it: partial(shown, value=it), "ann", "bob"),
        (lambda it: partial(in_cell(it)), "ann", "bob"),
        (lambda it: it.upper, "ann", "bob"),
    ],
)
async def test_a_closure_is_reused_only_with_the_same_values(make, old, new):
    assert await rerun_with(make(old), make(old)) == (make(old)(), True)
    assert await rerun_with(make(old), make(new)) == (make(new)(), False)


async def test_other_objects_and_the_counters_of_a_closure_do_not_identify_it():
    attempts = 0

    def make(client):
        def count():
            nonlocal attempts
            attempts += len(client)
            return attempts

        return count

    assert await rerun_with(make([object()]), make([object()])) == (1, True)


def test_the_stored_form_of_a_fingerprint_stays_the_same():
    function = in_cell(("a", b"b", 1, UUID(int=2)))
    assert arguments_with(fingerprint_of(function)) == {"fingerprint": "5b057ce2e3db28f0aae19c"}
    assert arguments_with(fingerprint_of(in_cell([1]))) == {}
    assert LongValues().fingerprint(function) == (fingerprint_of(function), False)
    assert LongValues().fingerprint(lambda text="a" * 40_000: 0) == ("5032fd2bd768d01f11ca79", True)


async def test_any_string_or_integer_has_a_fingerprint():
    value = "\ud800", 10**5000
    assert await rerun_with(lambda: len(value), lambda: len(value)) == (2, True)


@pytest.mark.parametrize("has_fingerprint", [True, False])
async def test_a_replay_ignores_the_fingerprint(has_fingerprint, tmp_path):
    @durable.workflow
    async def flow():
        # Earlier releases recorded no fingerprint.
        call = durable.call if has_fingerprint or value == "new" else call_closure
        result = await call("show", in_cell(value))
        await durable.receive("go")
        return result

    for value in ("old", "new"):
        async with CoordinationService({}, journal=tmp_path / "j.db", workflows=[flow]) as service:
            run = await service.start_workflow(flow, id="run")
            if value == "old":
                await shows(run, "go")
            else:
                await run.send("go", None)
                assert await run.result(30) == "'old'"


@pytest.mark.parametrize("made", [1, 3])
@pytest.mark.parametrize("is_concurrent", [False, True])
async def test_a_replay_in_another_order_parks_the_run(tmp_path, made, is_concurrent):
    names = ["ann", "bob", "cy"]

    @durable.workflow
    async def flow():
        calls = (durable.call("upper", name.upper) for name in names)
        first = islice(calls, made)
        results = await asyncio.gather(*first) if is_concurrent else [await it for it in first]
        await durable.receive("go")
        return results + [await it for it in calls]

    async with CoordinationService({}, journal=tmp_path / "j.db", workflows=[flow]) as service:
        await shows(await service.start_workflow(flow, id="run"), "go")
    names.reverse()
    async with CoordinationService({}, journal=tmp_path / "j.db", workflows=[flow]) as service:
        await service.send("run", "go")
        await shows(service.get_workflow("run"), "parked")


async def test_a_builtin_without_a_signature_and_groups_are_accepted():
    async def size(group):
        return len(list(group[1]))

    @durable.workflow
    async def flow():
        return await durable.call("empty", dict), await durable.map(size, groupby("aab"))

    async with memory_service(workflows=[flow]) as service:
        assert await (await service.start_workflow(flow)).result() == ({}, [2, 1])


@pytest.mark.parametrize("items", ["ab", [1.5, 2.5], [["a"], ["b"]], [{"id": 1}, {"id": 2}]])
async def test_a_call_whose_variable_a_loop_has_rebound_is_parked_before_it_runs(items):
    paid = []

    @durable.workflow
    async def flow():
        await asyncio.gather(*(durable.call("pay", lambda: paid.append(it)) for it in items))  # noqa: B023

    async with memory_service(workflows=[flow]) as service:
        await shows(await service.start_workflow(flow), "bind it with functools.partial")
    assert paid in ([], [items[-1]])


async def test_a_call_may_change_its_own_object_before_it_is_retried():
    @durable.workflow
    async def flow():
        order = {"id": 1}

        def pay():
            if "payment_id" not in order:
                order["payment_id"] = 2
                raise ConnectionError
            return order["payment_id"]

        return await durable.call("pay", pay)

    async with memory_service(workflows=[flow]) as service:
        assert await (await service.start_workflow(flow)).result(30) == 2
