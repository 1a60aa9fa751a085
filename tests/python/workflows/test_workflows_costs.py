"""The cost of a call does not grow with data that it does not use. The tests count the work."""

from __future__ import annotations

import asyncio
import hashlib
import random
from collections import Counter
from urllib.parse import urlsplit

import pytest

from suite import budgeted, seed, sized
from unanimity import CoordinationService, durable
from unanimity._coordination.internals import Internals
from unanimity._engine import position_in_queue, queue_id
from unanimity._workflows.replay import inline_step_fingerprints
from unanimity._workflows.worker.run_driver import Driver
from unanimity.testing import memory_service, skip_time
from waiting import until
from workflow_journals import on_journal, on_one_journal, shows  # noqa: F401

SIZE = 200_000


@pytest.mark.parametrize("document", ["x" * SIZE, b"x" * SIZE, ("x" * 2000,) * 100], ids=type)
async def test_a_bound_document_is_hashed_once(document, monkeypatch):
    hashed = []

    def sha256(data):
        hashed.append(len(data))
        return hashlib.sha256(data)

    @durable.workflow
    async def ingest():
        for at in range(5):
            await durable.call("embed", lambda at=at: document[at])

    monkeypatch.setattr(inline_step_fingerprints, "sha256", sha256)
    async with memory_service(workflows=[ingest]) as service:
        await (await service.start_workflow(ingest)).result(30)
    assert SIZE < sum(hashed) < 2 * SIZE


@pytest.mark.parametrize("is_earlier", [False, True])
async def test_replays_and_reruns_recognize_long_values(is_earlier, tmp_path, monkeypatch, caplog):
    documents, calls = ["a" * SIZE, "b" * SIZE], []

    @durable.workflow
    async def ingest():
        for text in documents:
            await durable.call("embed", lambda text=text: calls.append(text[-1]))
        if len(documents) == 2:
            raise ValueError(await durable.receive("go"))

    def new_service():
        return CoordinationService({}, journal=tmp_path / "j.db", workflows=[ingest])

    with monkeypatch.context() as patch:
        if is_earlier:
            patch.setattr(inline_step_fingerprints, "_DESCRIPTION_MAX", float("inf"))
        async with new_service() as service:
            await shows(await service.start_workflow(ingest, id="run"), "'go'")
    async with new_service() as service:
        run = service.get_workflow("run")
        await run.send("go", "broken")
        with pytest.raises(ValueError, match="broken"):
            await run.result(30)
        documents.append("a" * SIZE + "c")
        await (await run.rerun()).result(30)
    assert calls == ["a", "b", "c"] and "bound to other values" not in caplog.text


@on_one_journal
async def test_parked_steps_beyond_the_status_are_listed_and_redriven(on_journal):  # noqa: F811
    rejected = set(range(12))

    @durable.step(pivot=True)
    async def publish(): ...

    @durable.step(max_retries=0)
    async def mail(person):
        if person in rejected:
            raise ValueError(f"rejected {person}")

    @durable.workflow
    async def announce():
        await publish()
        await durable.map(mail, range(12))

    async def are_parked():
        return len(await service.dead_letters()) == len(rejected)

    async def are_others_done():
        return sum(it.state != "completed" for it in (await run.describe()).steps) == len(letters)

    async with on_journal(workflows=[announce]) as service:
        run = await service.start_workflow(announce)
        await until(are_parked)
        rejected.clear()
        letters = await service.dead_letters()
        for index in (-1, 0) * 6:
            assert await service.redrive(letters.pop(index).operation_id)
            assert await service.dead_letters() == letters
            await until(are_others_done)
        await run.result(30)


async def test_a_status_names_few_topics(on_journal):  # noqa: F811
    @durable.workflow
    async def collect():
        return await asyncio.gather(*(durable.receive(f"vote {it}") for it in range(14)))

    async with on_journal(workflows=[collect]) as service:
        run = await service.start_workflow(collect)
        await shows(run, "waits for a message")
        assert (await run.describe()).waits_for.endswith("and 4 more")
        await asyncio.gather(*(run.send(f"vote {it}", it) for it in range(14)))
        assert await run.result(30) == list(range(14))


@durable.workflow
async def sort_mail():
    while True:
        await durable.receive(await durable.receive("next"))


async def deliver(run, topic, value=None):
    async def is_delivered():
        return all(it.is_delivered for it in (await run.describe()).messages)

    await run.send(topic, value)
    await until(is_delivered)


async def test_records_do_not_repeat_buffered_topics(tmp_path):
    async with CoordinationService({}, journal=tmp_path / "j.db", workflows=[sort_mail]) as service:
        run = await service.start_workflow(sort_mail)
        for number in range(10, 60):
            await deliver(run, f"topic {number}.")
    stored = b"".join(it.read_bytes() for it in tmp_path.iterdir() if it.is_file())
    assert 0 < stored.count(b"topic 20.") <= 3 * stored.count(b"topic 59.")


@on_one_journal
async def test_an_abort_reports_all_buffered_topics(on_journal):  # noqa: F811
    rng, unread = random.Random(seed()), Counter()
    # The number of topics crosses the limit of a status in both directions.
    for topics in (13, 9, 14, 12):
        async with on_journal(workflows=[sort_mail]) as service:
            run = await service.start_workflow(sort_mail, id="run")
            while len(unread) < topics:
                await deliver(run, topic := f"topic {rng.randrange(25)}")
                unread[topic] += 1
            while len(unread) > topics:
                await deliver(run, "next", topic := rng.choice(list(unread)))
                unread -= Counter([topic])
    async with on_journal(workflows=[]) as service:
        await service.abort_coordination("run", "nobody sorts the rest")
        with pytest.raises(durable.WorkflowCancelled):
            await service.get_workflow("run").result(30)
        assert (await service.get_workflow("run").describe()).unread == unread


@pytest.mark.parametrize("waits_early", [False, True])
@on_one_journal
async def test_a_burst_is_walked_once(on_journal, monkeypatch, waits_early):  # noqa: F811
    @durable.workflow(key="document", debounce_seconds=600)
    async def index(document, edit):
        return edit

    reads, results, describe = [], [], Internals.describe
    monkeypatch.setattr(Internals, "describe", lambda *it: reads.append(1) or describe(*it))
    async with on_journal(workflows=[index]) as service:
        for edit in range(20):
            run = await service.start_workflow(index, "a", edit, id=str(edit))
            results.append(asyncio.ensure_future(run.result(30)) if waits_early else run.result(30))
        with pytest.raises(asyncio.TimeoutError, match="did not end"):
            await service.get_workflow("0").result(0.01)
        await skip_time(service, 700)
        assert [await it for it in results] == [19] * 20
    assert 20 <= len(reads) <= 4 * 20


async def test_positions_follow_the_queue(on_journal):  # noqa: F811
    rng, began, gate, waiting = random.Random(seed()), asyncio.Queue(), asyncio.Semaphore(0), []

    @durable.step
    async def work():
        began.put_nowait(durable.run_id())
        await gate.acquire()

    @durable.workflow(queue=durable.Queue("imports", max_running=1), key="tenant")
    async def ingest(tenant):
        await work()

    async def all_wait():
        return (await service.queues())[0].waiting == len(waiting)

    async with on_journal(workflows=[ingest]) as service:
        await service.start_workflow(ingest, "a")
        await began.get()
        # The long run includes snapshots of the queue.
        for _ in budgeted(range(sized(gate=3, long=50))):
            while len(waiting) < 7:
                waiting.append(await service.start_workflow(ingest, rng.choice("aabc")))
            await until(all_wait)
            found = await asyncio.gather(*(it.describe() for it in waiting))
            positions = {it.id: it.queue_position for it in found}
            records = await Internals(service).run_records(queue_id("imports"))
            assert positions == {it: position_in_queue(records, it) for it in positions}
            for position in range(1, 6):
                gate.release()
                assert positions.pop(await began.get()) == position
            waiting[:] = [it for it in waiting if it.id in positions]
        for _ in range(3):
            gate.release()
        await asyncio.gather(*(it.result(30) for it in waiting))


@durable.workflow(queue=durable.Queue("documents", max_running=1))
async def review(document):
    await durable.receive("go")
    return len(document)


async def test_the_end_of_a_run_that_was_handed_over_is_announced(on_journal):  # noqa: F811
    async with on_journal(workflows=[]) as web:
        run = await web.start_workflow(review, "x")
    async with on_journal(workflows=[review]) as service:
        announced = asyncio.get_running_loop().create_future()
        service._workflows.runs.watch(run.id, announced)
        await service.send(run.id, "go")
        await asyncio.wait_for(announced, 30)
        assert (await service.get_workflow(run.id).status()).success


async def test_reads_from_postgres_do_not_repeat_arguments_or_queues(postgres):
    dsn, received = postgres.dsn(postgres.create_database()), bytearray()
    port = urlsplit(dsn).port

    async def copy(reader, writer, seen):
        while data := await reader.read(1 << 20):
            seen += data
            writer.write(data)
        writer.close()

    async def relay(reader, writer):
        from_server, to_server = await asyncio.open_connection("127.0.0.1", port)
        both = copy(reader, to_server, bytearray()), copy(from_server, writer, received)
        await asyncio.gather(*both, return_exceptions=True)

    async def all_wait():
        return (await worker.queues())[0].waiting == 5

    counter = await asyncio.start_server(relay, "127.0.0.1", 0)
    address = dsn.replace(f":{port}", f":{counter.sockets[0].getsockname()[1]}")
    async with (
        counter,
        CoordinationService({}, journal=dsn, workflows=[review]) as worker,
        CoordinationService({}, journal=address, workflows=[]) as web,
    ):
        await shows(await worker.start_workflow(review, "<document>", id="awaited"), "'go'")
        # A local caller keeps the run from being suspended.
        results = asyncio.gather(*(it.get_workflow("awaited").result(30) for it in (worker, web)))
        await until(lambda: received.count(b"awaited") >= 12)
        assert received.count(b"<document>") <= 2
        await web.send("awaited", "go")
        assert await results == [10, 10]

        await worker.get_queue("documents").pause(reason="for a backlog")
        for number in range(5):
            await worker.start_workflow(review, "", id=f"queued-{number}")
        await until(all_wait)
        for _ in range(2):
            received.clear()
            assert (await web.get_workflow("queued-4").describe()).queue_position == 5
        assert b'"queued-0"' not in received


async def test_a_waiting_function_responds_once_to_each_activation(monkeypatch):
    report, activations = Driver._report_waiting, []

    def counted(driver, activation, run):
        activations.append(activation)
        report(driver, activation, run)

    @durable.workflow
    async def ingest():
        for _ in range(3):
            await durable.call("embed", lambda: None)
            await durable.sleep(0.001)

    monkeypatch.setattr(Driver, "_report_waiting", counted)
    async with memory_service(workflows=[ingest]) as service:
        await (await service.start_workflow(ingest)).result(30)
    assert set(Counter(map(id, activations)).values()) == {1}
