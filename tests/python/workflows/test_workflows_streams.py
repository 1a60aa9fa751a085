"""Readers receive the values that runs publish, in order and without gaps."""

from contextlib import aclosing
from dataclasses import dataclass
from datetime import datetime
from decimal import Decimal

import psycopg
import pytest

from servers.journal_databases import journal_dsn
from unanimity import CoordinationService, InvalidRequest, InvalidUse, durable
from unanimity.testing import memory_service
from user_code.workflow_log import empty_log as empty_log
from user_code.workflow_log import gates, log
from waiting import until
from workflow_journals import next_due, until_suspended
from workflow_journals import on_journal as on_journal
from workflow_journals import quick_suspension as quick_suspension
from workflow_journals import short_backoff as short_backoff


@dataclass
class Progress:
    done: Decimal
    at: datetime


EMBEDDING = [1 / number for number in range(3, 1539)]
VALUES = [None, EMBEDDING, "\0", b"\xff", (1, {2}), Progress(Decimal("0.5"), datetime(2030, 1, 1))]


@durable.workflow
async def echo():
    await durable.publish("first", "only")
    while (value := await durable.receive("value")) != "end":
        await durable.publish("values", value)


async def test_the_values_of_a_workflow_appear_once_across_replays(on_journal, quick_suspension):
    async with on_journal(workflows=[echo]) as service:
        run = await service.start_workflow(echo, id="run")
        assert await run.latest("values") is None
        async with aclosing(run.follow("values")) as items:
            for position, value in enumerate(VALUES, 1):
                await until_suspended(service, "run")
                await run.send("value", value)
                assert await anext(items) == durable.StreamItem(position, value)
        await run.send("value", "end")
        await run.result()
    async with on_journal(workflows=[]) as service:
        run = service.get_workflow("run")
        assert [it.value async for it in run.follow("values", after=2)] == VALUES[2:]
        assert [it.value async for it in run.follow("first")] == [await run.latest("first")]
        assert await run.latest("values", Progress) == VALUES[-1]
        with pytest.raises(InvalidRequest, match="the value 6 of the stream 'values'"):
            await run.latest("values", int)
        with pytest.raises(InvalidRequest, match="there is no run 'other'"):
            await service.get_workflow("other").latest("values")


async def test_published_floats_are_packed_and_survive_generations_and_reruns(postgres):
    @durable.step
    async def embed():
        await durable.publish("vectors", EMBEDDING)

    @durable.workflow
    async def index(is_first):
        if is_first:
            await durable.publish("vectors", EMBEDDING)
            await durable.continue_as_new(index, False)
        await embed()

    dsn = journal_dsn(postgres)
    async with CoordinationService({}, journal=dsn, workflows=[index]) as service:
        original = await service.start_workflow(index, True)
        await original.result()
        for run in original, await original.rerun():
            assert [it.value async for it in run.follow("vectors")] == [EMBEDDING] * 2
    with psycopg.connect(dsn) as connection:
        records = str(connection.execute("SELECT body FROM workflow_records").fetchall())
    assert "vectors" in records
    assert records.count(str(EMBEDDING[0])) == 0


async def test_a_step_marks_its_attempts_and_is_read_while_it_runs(on_journal):
    @durable.step
    async def talk():
        for number in range(100):
            await durable.publish("tokens", number)
        if not gates["read"].is_set():
            await gates["read"].wait()
            raise ValueError("cut off")

    @durable.workflow
    async def chat():
        await talk()

    async with on_journal(workflows=[chat]) as service:
        async for item in (await service.start_workflow(chat)).follow("tokens", int):
            log.append((item.step, item.attempt, item.value))
            if item.value == 99:
                gates["read"].set()
    assert log == [("talk", attempt, number) for attempt in (1, 2) for number in range(100)]


async def test_a_reader_is_told_when_generations_have_dropped_its_values():
    @durable.workflow
    async def count(first):
        if first == 0:
            await durable.publish("rare", "kept")
        if first < 1800:
            for number in range(first + 1, first + 601):
                await durable.publish("numbers", number)
            await durable.continue_as_new(count, first + 600)

    async with memory_service(workflows=[count]) as service:
        run = await service.start_workflow(count, 0)
        await run.result()
        items = [(it.position, it.value) async for it in run.follow("numbers")]
        assert items == [(number, number) for number in range(801, 1801)]
        assert await run.latest("rare") == "kept"
        with pytest.raises(InvalidRequest, match="values 6 to 800"):
            await anext(run.follow("numbers", after=5))


@pytest.mark.parametrize("value", ["x" * (2 << 20), object()], ids=["large", "object"])
async def test_a_value_that_cannot_be_recorded_is_a_programming_error(value):
    @durable.workflow
    async def wrong():
        await durable.call("publish", lambda: durable.publish("values", value))

    async with memory_service(workflows=[wrong]) as service:
        with pytest.raises(InvalidUse, match="cannot publish to the stream 'values'"):
            await (await service.start_workflow(wrong)).result()


async def test_new_code_that_publishes_earlier_repeats_no_value(tmp_path):
    @durable.workflow
    async def report():
        for word in words:
            await durable.publish("words", word)
        await durable.publish("words", await durable.receive("last"))

    words = ["one"]
    async with CoordinationService({}, journal=tmp_path / "j.db", workflows=[report]) as service:
        await service.start_workflow(report, id="run")
        await next_due(service)
    words = ["zero", "one"]
    async with CoordinationService({}, journal=tmp_path / "j.db", workflows=[report]) as service:
        await service.send("run", "last", "two")
        assert [it.value async for it in service.get_workflow("run").follow("words")] == [
            "one",
            "two",
        ]


async def test_a_step_that_publishes_is_an_ordinary_function_outside_a_workflow():
    @durable.step
    def talk():
        durable.publish("words", "hello")
        return "done"

    assert await talk() == "done"
    with pytest.raises(InvalidUse, match="only inside a workflow"):
        durable.publish("words", "hello")


async def test_code_that_continues_as_new_earlier_does_not_publish_values_again(tmp_path):
    def release(size):
        @durable.workflow
        async def relay():
            for _ in range(size):
                await durable.publish("out", await durable.receive("in"))
            await durable.continue_as_new(relay)

        return CoordinationService({}, journal=tmp_path / "journal.db", workflows=[relay])

    async def has_all():
        return await run.latest("out") == 4

    async def has_reacted():
        found = await run.describe()
        return found.generation or found.state == "parked"

    async with release(100) as service:
        run = await service.start_workflow("relay", id="relay")
        for number in range(5):
            await run.send("in", number)
        await until(has_all)
    async with release(2) as service:
        run = service.get_workflow("relay")
        await run.send("in", 5)
        await until(has_reacted)
        assert "has published 5 values" in str(await run.describe())
