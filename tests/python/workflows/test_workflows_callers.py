"""What can be a step, how it is called outside a workflow, and when its arguments are read."""

import asyncio
import logging
import re
import time
from contextlib import nullcontext
from dataclasses import dataclass
from functools import partial

import pytest

from unanimity import ConfigError, CoordinationService, InvalidRequest, InvalidUse, durable, sync
from unanimity._workflows.replay import event_loop
from unanimity._workflows.replay.code_fingerprints import fingerprint
from unanimity.testing import memory_service
from waiting import until


@durable.step
def double(number: int) -> int:
    return 2 * number


async def result_of(*workflows):
    async with memory_service(["keys"], workflows=workflows) as service:
        return await (await service.start_workflow(workflows[0])).result(30)


def test_a_synchronous_step_outside_a_workflow_returns_a_coroutine_to_every_caller():
    def wait_until_done(call):
        return asyncio.run(call)

    run = {"number": 2}
    call = double(run["number"])
    assert [wait_until_done(call), wait_until_done(double(3))] == [4, 6]


def test_a_synchronous_step_can_be_called_directly():
    @sync.durable.step
    def triple(number: int) -> int:
        return 3 * number

    assert [double.function(2), triple(2)] == [4, 6]


def test_a_step_that_is_not_awaited_outside_a_workflow_is_reported():
    with pytest.warns(RuntimeWarning, match=r"call double\.function\(\).* was never awaited"):
        double(2)


@dataclass
class Price:
    cents: int


class Charge:
    def __init__(self):
        self.name, self.charged = "not the name of the step", []

    async def __call__(self, price: Price) -> Price:
        self.charged.append(price)
        return price


async def test_callable_objects_and_partials_are_steps():
    def add(secret, number: int, *, lock) -> int:
        return secret + number

    def put(prefix, tx, key: str) -> None:
        tx.on("keys").put(prefix + key, 1)

    bank, refunded = Charge(), []
    charge = durable.step(compensation=lambda price: refunded.append(price))(bank)
    add_one = durable.step(name="add_one")(partial(add, 1, lock=object()))
    store = durable.transaction(partial(put, "a/"))

    @durable.workflow
    async def job():
        await store("b")
        raise LookupError(await add_one((await charge(Price(5))).cents))

    with pytest.raises(LookupError, match="6"):
        await result_of(job)
    assert (charge.name, bank.charged, refunded) == ("Charge", [Price(5)], [Price(5)])


async def test_partials_with_different_compensations_cannot_share_a_name():
    def put(key, tx) -> None:
        tx.on("keys").put(key, 1)

    def delete(key, tx) -> None:
        tx.on("keys").delete(key)

    first, second = (
        durable.transaction(compensation=partial(delete, key))(partial(put, key)) for key in "ab"
    )

    @durable.workflow
    async def job():
        await second()
        await first()

    with pytest.raises(ConfigError, match=r"several steps named 'put'.*name="):
        await result_of(job)


def test_the_code_of_objects_and_methods_has_a_fingerprint():
    expected = fingerprint(Charge.__call__)
    for function in (Charge(), Charge().__call__, partial(Charge()), durable.step(Charge())):
        assert fingerprint(function) == expected


@dataclass
class Buffer:
    """It cannot be copied, because of its finalizer."""

    items: list[int]

    def __del__(self):
        pass


async def test_children_and_maps_serialize_their_arguments_at_the_call():
    @durable.workflow
    async def total(first: Buffer, second: Buffer) -> int:
        return sum(first.items + second.items)

    @durable.workflow
    async def job():
        buffer = Buffer([1])
        child = durable.start_child(total, buffer, second=buffer)
        mapped = durable.map(partial(total, second=buffer), [buffer, Buffer([2])])
        buffer.items.append(100)
        return [await (await child).result(), *await mapped]

    assert await result_of(job, total) == [2, 2, 3]


async def test_an_item_that_cannot_be_serialized_fails_alone():
    @durable.workflow
    async def job():
        results = await durable.map(double, [1, object(), 3], return_exceptions=True)
        return [it if isinstance(it, int) else type(it).__name__ for it in results]

    assert await result_of(job) == [2, "InvalidRequest", 6]


async def test_a_function_that_blocks_the_event_loop_is_reported_once(caplog, monkeypatch):
    monkeypatch.setattr(event_loop, "_BLOCKING_SECONDS", 0.01)

    @durable.workflow
    async def sleeper():
        for _ in range(2):
            time.sleep(0.03)
            await double(1)

    with caplog.at_level(logging.WARNING):
        await result_of(sleeper)
    assert caplog.text.count("the workflow sleeper() blocked the event loop") == 1


async def test_strings_that_are_too_long_are_rejected():
    @durable.workflow
    async def job(topic: str = "go"):
        await durable.receive(topic)

    name, text = "n" * 4097, "t" * 65_537
    async with memory_service(workflows=[job]) as service:
        run = await service.start_workflow(job, id="job")

        async def send_in_transaction():
            async with service.transaction() as tx:
                tx.send("job", name)

        for call in (
            *(partial(run.send, name), partial(run.send, "go", id=name), send_in_transaction),
            *(partial(run.cancel, text), partial(run.retry, text), partial(run.latest, text)),
            partial(service.abort_coordination, "job", text),
            partial(service.schedule, job, id="s", cron=text),
        ):
            with pytest.raises(InvalidRequest, match=r"^\w+ must have at most (4096|65536) char"):
                await call()
        with pytest.raises(InvalidUse, match="topic must have at most 4096"):
            await (await service.start_workflow(job, name)).result(30)
        assert await run.send(name[1:], id=name[1:])


async def test_a_run_with_a_string_that_is_too_long_today_still_resumes(tmp_path, monkeypatch):
    @durable.workflow
    async def job():
        is_patched = durable.patched("p" * 5000)
        await double(1)
        return is_patched, await durable.receive("go")

    def service():
        return CoordinationService({}, journal=tmp_path / "journal.db", workflows=[job])

    with monkeypatch.context() as before:
        before.setattr(durable, "NAME_MAX", 5000)
        async with service() as first:
            run = await first.start_workflow(job, id="job")

            async def is_waiting():
                return "go" in str((await run.describe()).waits_for)

            await until(is_waiting)
    async with service() as second:
        await second.send("job", "go", 1)
        assert await second.get_workflow("job").result(30) == (True, 1)


@pytest.mark.parametrize(
    ("cron", "advice"),
    [
        ("0 0 */2 * 1", "write '0 0 */2 * +1' for both, or '0 0 1-31/2 * 1' for either"),
        *((cron, None) for cron in ("0 0 */2 * +1", "0 0 1-31/2 * 1", "0 0 */2 * *")),
    ],
)
async def test_day_fields_that_other_crons_combine_differently_are_rejected(cron, advice):
    @durable.workflow
    async def job(): ...

    async with memory_service(workflows=[job]) as service:
        with pytest.raises(InvalidRequest, match=re.escape(advice)) if advice else nullcontext():
            await service.schedule(job, id="s", cron=cron)


@durable.step
def subtract(first: int, second: int) -> int:
    return first - second


def test_a_partial_of_a_step_needs_its_own_name():
    with pytest.raises(ConfigError, match=r"partial\(subtract\).*name="):
        durable.step(partial(subtract, 7))
