"""The runs of a key begin in the order of their starts, wherever the key is computed."""

from __future__ import annotations

import asyncio
import random
import sqlite3
from contextlib import AsyncExitStack, closing
from typing import Any

import pytest

import suite
from unanimity import CoordinationService, durable
from unanimity._workflows.worker.task_dispatcher import WorkflowStore
from waiting import PATIENCE
from workflow_journals import NewService, on_one_journal
from workflow_journals import on_journal as on_journal

ACCOUNTS = durable.Queue("accounts", max_per_key=1)
booked: list[tuple[str, int]] = []


@durable.step
async def book(account: str, number: int) -> None:
    booked.append((account, number))


@durable.workflow(queue=ACCOUNTS, key="account")
async def credit(account: str, number: int) -> None:
    await book(account, number)


@durable.workflow(queue=ACCOUNTS, key="account")
async def debit(account: str, number: int) -> None:
    await book(account, number)


@pytest.mark.parametrize(
    "workers",
    ["new", *(pytest.param(it, marks=pytest.mark.long) for it in ("separate", "restarted"))],
)
@pytest.mark.parametrize(
    "on_journal", ["file", pytest.param("postgres", marks=pytest.mark.long)], indirect=True
)
async def test_random_starts_keep_their_order(
    on_journal: NewService, monkeypatch: pytest.MonkeyPatch, workers: str
) -> None:
    chance = random.Random(suite.seed())
    resolve = WorkflowStore._resolve
    numbers = range(suite.sized(gate=12, long=300))
    booked.clear()

    def resolve_late(*arguments: Any) -> None:
        asyncio.get_running_loop().call_later(chance.random() / 4, resolve, *arguments)

    def call(number: int) -> tuple[Any, str, int]:
        workflow = chance.choice([credit, debit])
        remote = [durable.remote(workflow.name, queue=it) for it in (None, "accounts")]
        return chance.choice([workflow, *remote]), chance.choice("abc"), number

    monkeypatch.setattr(WorkflowStore, "_resolve", resolve_late)
    async with AsyncExitStack() as stack:
        for workflow in [] if workers == "new" else [credit, debit]:
            await stack.enter_async_context(on_journal(workflows=[workflow]))
        if workers == "restarted":
            await stack.aclose()
        web = await stack.enter_async_context(on_journal(workflows=[]))
        for first in numbers[::3]:
            await web.start_workflow(*call(first), id=f"run-{first}")
            async with web.transaction() as tx:
                for number in (first + 1, first + 2):
                    tx.start_workflow(*call(number), id=f"run-{number}")
        if workers != "separate":
            both = [on_journal(workflows=[credit, debit]) for _ in range(2)]
            await asyncio.gather(*map(stack.enter_async_context, both))
        for number in numbers:
            await web.get_workflow(f"run-{number}").result(PATIENCE)
    assert sorted(booked, key=lambda it: it[0]) == sorted(booked)


@on_one_journal
async def test_a_busy_worker_delays_no_other_key(
    on_journal: NewService, monkeypatch: pytest.MonkeyPatch
) -> None:
    resolve = WorkflowStore._resolve
    held: list[Any] = []
    monkeypatch.setattr(WorkflowStore, "_resolve", lambda *arguments: held.append(arguments))
    booked.clear()
    async with on_journal(workflows=[credit]), on_journal(workflows=[debit]) as service:
        await service.start_workflow(durable.remote("credit"), "a", 0)
        await service.start_workflow(durable.remote("credit"), number=1, account="a")
        last = await service.start_workflow(debit, "a", 2)
        await (await service.start_workflow(debit, "b", 3)).result(PATIENCE)
        monkeypatch.undo()
        for arguments in reversed(held):
            resolve(*arguments)
        await last.result(PATIENCE)
    assert booked == [("b", 3), ("a", 0), ("a", 1), ("a", 2)]


@on_one_journal
async def test_a_run_without_a_worker_or_with_a_new_definition_delays_no_other(
    on_journal: NewService,
) -> None:
    @durable.workflow(name="credit")
    async def without_queue(account: str, number: int) -> None:
        await durable.receive("approval")

    async with on_journal(workflows=[credit]):
        pass
    async with on_journal(workflows=[debit]) as service:
        await service.start_workflow(durable.remote("credit"), "a", 0)
        await (await service.start_workflow(debit, "a", 1)).result(PATIENCE)
        async with on_journal(workflows=[without_queue, debit]):
            await (await service.start_workflow(debit, "a", 2)).result(PATIENCE)


@durable.workflow(queue=durable.Queue("accounts", max_running=1))
async def audit() -> None:
    pass


@pytest.mark.parametrize("workflow", [credit, audit], ids=["keyed", "plain"])
async def test_a_queue_learns_its_limits_before_it_can_see_the_worker(tmp_path, workflow):
    journal = tmp_path / "j.db"
    async with CoordinationService({}, journal=journal, workflows=[]) as web:
        await web.start_workflow(durable.remote("other", queue="accounts"))
        async with CoordinationService({}, journal=journal, workflows=[workflow]):
            pass
    declarations = """SELECT run_id FROM workflow_records
        WHERE json_extract(body, '$.message.body.declare[0]') != 'nobody'
        ORDER BY json_extract(body, '$.message.sent_at'), run_id"""
    with closing(sqlite3.connect(journal)) as tables:
        recipients = [it for (it,) in tables.execute(declarations)]
    assert recipients[0] == "unanimity.queue/accounts"
    assert "unanimity.queue/unanimity.workers" in recipients
