"""A transaction commits only those starts and messages that can be delivered."""

import asyncio
import logging

import pytest

from clusters.cluster_service import ClusterService
from servers.server_places import free_ports
from unanimity import CoordinationService, InvalidRequest, TransactionAborted, durable
from unanimity._workflows.declarations.transaction_operations import Inbox
from unanimity.testing import memory_service
from workflow_journals import on_journal as on_journal


@durable.workflow
async def echo(value: object) -> object:
    return value


@durable.workflow
async def listen(topic: str) -> object:
    return await durable.receive(topic)


@pytest.mark.parametrize("id", ["", "a\0b"])
async def test_an_invalid_id_is_rejected_at_the_call(id):
    async with memory_service(workflows=[echo]) as service:
        run = await service.start_workflow(echo, 1)
        await run.result(30)
        with pytest.raises(InvalidRequest, match="invalid id"):
            await run.rerun(id=id, dry_run=True)
        with pytest.raises(InvalidRequest, match="invalid id"):
            await run.rerun(id=id)
        with pytest.raises(InvalidRequest, match="invalid id"):
            async with service.transaction() as tx:
                tx.start_workflow(echo, 1, id=id)
        assert await (await run.rerun()).result(30) == 1
        # Outside a transaction, an empty id stands for a generated one.
        assert (await service.start_workflow(echo, 1, id="")).id


START = {"workflow": "echo", "run": "a", "arguments": {"value": 1}}


@pytest.mark.parametrize(
    ("operations", "problem"),
    [
        ([("start", {**START, "run": ""})], "must not be empty"),
        ([("start", {**START, "options": "[1"})], "options of the run are invalid"),
        ([("start", {**START, "rerun": 1})], "inherited results are invalid"),
        ([("start", {**START, "run": "own"})], "was used before"),
        ([("start", START), ("start", {**START, "arguments": {"value": 2}})], "twice"),
        ([("start", START), ("send", {"run": "a", "topic": "go"})], "needs a topic, a value"),
    ],
)
async def test_what_could_not_be_delivered_aborts_the_transaction(operations, problem):
    async def commit():
        async with service.transaction("own") as tx:
            for kind, fields in operations:
                tx.add("workflows", kind, **fields)

    async with memory_service(workflows=[echo]) as service:
        with pytest.raises(TransactionAborted, match=problem):
            await asyncio.wait_for(commit(), 30)
        assert not [it async for it in service.list_workflows()]


async def test_unusual_starts_and_messages_are_delivered(on_journal):
    text, value = "a\0b", ["\0" * 2_000, b"\xff", float("inf"), 2**80]
    async with on_journal(workflows=[echo, listen]) as service:
        async with service.transaction() as tx:
            for topic in ("", text):
                tx.start_workflow(listen, topic, id=f"a//{len(topic)}")
                tx.send(f"a//{len(topic)}", topic, text, id=topic)
            for _ in range(2):
                tx.start_workflow(echo, value, id="echo")
        results = [await service.get_workflow(id).result(30) for id in ("a//0", "a//3", "echo")]
        assert results == [text, text, value]


@pytest.mark.long
async def test_a_run_that_exceeds_the_limit_by_a_few_bytes_aborts_its_transaction(tmp_path):
    @durable.workflow(name="w" * 64)
    async def large(text: str) -> None: ...

    async def commit(size):
        async with service.transaction("own") as tx:
            tx.start_workflow(large, "x" * size, id="a")

    # The session must outlast the time that a development build takes to encode the request.
    async with ClusterService({}, tmp_path, free_ports(1)[0], 60_000, workflows=[large]) as service:
        # The request of the run has the name twice, and that of the transaction only once.
        with pytest.raises(TransactionAborted, match="limit of 32 MiB"):
            await commit((32 << 20) - 210)


async def test_a_message_for_a_run_that_was_removed_after_the_vote_is_dropped(
    tmp_path, monkeypatch, caplog
):
    commit = Inbox.commit_transaction

    async def after_the_removal(inbox, transaction_id):
        await inbox._workflows.internals.remove_finished(0)
        return await commit(inbox, transaction_id)

    async def send():
        async with service.transaction() as tx:
            tx.send("a", "go")

    monkeypatch.setattr(Inbox, "commit_transaction", after_the_removal)
    async with CoordinationService({}, journal=tmp_path / "j.db", workflows=[echo]) as service:
        await (await service.start_workflow(echo, 1, id="a")).result(30)
        await asyncio.wait_for(send(), 30)
    assert "the run a had been removed" in caplog.text


@pytest.mark.parametrize("method", ["prepare_transaction", "commit_transaction"])
async def test_a_closing_service_finishes_a_transaction_that_starts_a_run(
    tmp_path, monkeypatch, caplog, method
):
    original, is_called, is_closing = getattr(Inbox, method), asyncio.Event(), asyncio.Event()

    async def during_the_close(*arguments):
        is_called.set()
        await is_closing.wait()
        return await original(*arguments)

    async def commit():
        async with service.transaction() as tx:
            tx.start_workflow(listen, "go", id="a")
            tx.send("a", "go", 7)

    monkeypatch.setattr(Inbox, method, during_the_close)
    async with CoordinationService({}, journal=tmp_path / "j.db", workflows=[listen]) as service:
        task = asyncio.ensure_future(commit())
        await is_called.wait()
        is_closing.set()
    await task
    assert not [it.message for it in caplog.records if it.levelno >= logging.ERROR]
    async with CoordinationService({}, journal=tmp_path / "j.db", workflows=[listen]) as service:
        assert await service.get_workflow("a").result(30) == 7
