"""A run that continues as new loses no message, and keeps no old history."""

import asyncio
import sqlite3
from contextlib import closing

import suite
from unanimity import CoordinationService, InvalidUse, durable, sync
from unanimity.testing import memory_service
from user_code.workflow_log import empty_log as empty_log
from user_code.workflow_log import held, log, note, reserve
from workflow_journals import next_due
from workflow_journals import on_journal as on_journal
from workflow_journals import quick_suspension as quick_suspension
from workflow_journals import short_backoff as short_backoff


@durable.step
async def key():
    return durable.idempotency_key()


@durable.workflow
async def collect(count, received=()):
    for _ in range(3):
        received = [*received, await durable.receive("says")]
        await note((await key(), durable.uuid4()))
        if len(received) == count:
            return received, await durable.receive("early")
    await durable.continue_as_new(collect, count, received)


async def test_every_message_arrives_once_and_in_order(on_journal, quick_suspension):
    each = suite.sized(gate=6, long=200)

    async def send(service, sender, numbers):
        for number in numbers:
            for repeated in (number // 2, number):
                assert await service.send(
                    "run", "says", (sender, repeated), id=f"{sender}{repeated}"
                )

    for numbers in (range(each // 2), range(each // 2, each)):
        async with on_journal(workflows=[collect]) as service:
            run = await service.start_workflow(collect, 4 * each, id="run")
            await run.send("early", "kept", id="early")
            await asyncio.gather(*(send(service, sender, numbers) for sender in "abcd"))
    async with on_journal(workflows=[collect]) as service:
        received, early = await service.get_workflow("run").result()
        assert len((await service.get_workflow("run").describe()).steps) <= 6
    assert early == "kept"
    for sender in "abcd":
        assert [number for name, number in received if name == sender] == list(range(each))
    assert [len(set(column)) for column in zip(*log, strict=True)] == [4 * each] * 2


async def test_the_journal_stays_bounded(tmp_path):
    @durable.workflow
    async def count(left):
        await key()
        if left:
            await durable.continue_as_new(count, left - 1)

    async with CoordinationService({}, journal=tmp_path / "j.db", workflows=[count]) as service:
        await (
            await service.start_workflow(count, suite.sized(gate=100, long=2_000, release=10_000))
        ).result()
    with closing(sqlite3.connect(tmp_path / "j.db")) as tables:
        assert tables.execute("SELECT count(*) FROM workflow_records").fetchone()[0] < 10


async def test_it_acts_as_a_pivot_and_keeps_the_slot():
    @durable.workflow(queue=durable.Queue("chats", max_running=1, max_per_key=1), key="user")
    async def chat(user, number):
        with durable.saga():
            await reserve(number)
            if number == 0:
                await durable.continue_as_new(chat, user, 1)
            await durable.receive("never")

    async with memory_service(workflows=[chat]) as service:
        first = await service.start_workflow(chat, "ann", 0)
        await service.start_workflow(chat, "ann", 5)
        await next_due(service)
        await first.cancel()
        await next_due(service)
    assert log == [0, 1, "undo 1", 5]


async def test_an_open_step_is_rejected_and_a_cancelled_one_is_not():
    @durable.workflow
    async def hasty(error=None):
        if error is not None:
            return error
        task = asyncio.create_task(held("step"))
        try:
            await durable.continue_as_new(hasty, "no error")
        except InvalidUse as raised:
            await note("other")
            task.cancel()
            await durable.continue_as_new(hasty, str(raised))

    async with memory_service(workflows=[hasty]) as service:
        assert "held() had not finished" in await (await service.start_workflow(hasty)).result()


def test_a_synchronous_workflow_has_every_feature(tmp_path):
    blocking = sync.durable

    @blocking.step(queue=blocking.Queue("model", max_running=1))
    def double(number):
        blocking.publish("numbers", number)
        return 2 * number

    @blocking.workflow
    def echo():
        return blocking.receive("value")

    @blocking.workflow(queue=blocking.Queue("jobs", max_running=1))
    def grow(numbers):
        if sum(numbers) < 10:
            blocking.continue_as_new(grow, blocking.map(double, numbers, window=1))
        child = blocking.start_child(echo)
        child.send("value", numbers)
        return child.result()

    with sync.CoordinationService({}, journal=tmp_path / "j.db", workflows=[grow, echo]) as service:
        run = service.start_workflow(grow, [1, 2])
        assert [item.value for item in run.follow("numbers", int)] == [1, 2, 2, 4]
        assert (run.result(), run.latest("numbers")) == ([4, 8], 4)
