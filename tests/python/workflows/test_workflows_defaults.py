"""The worker's definition decides what the caller of a run did not choose."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from unanimity import durable
from unanimity.testing import skip_time
from waiting import PATIENCE
from workflow_journals import NewService, on_one_journal, shows
from workflow_journals import on_journal as on_journal

pytestmark = on_one_journal


def version(**options: Any) -> Any:
    @durable.workflow(name="export", **options)
    async def export(source: str) -> Any:
        return await durable.receive("go")

    return export


async def seconds_of(run: Any) -> int | None:
    await shows(run, "go")
    found = await run.describe()
    return found.deadline and round((found.deadline - found.started_at).total_seconds() / 100) * 100


@pytest.mark.parametrize(
    ("default", "chosen", "declared", "expected"),
    [(100, None, 900, 900), (100, None, None, None), (None, None, 900, 900), (100, 100, 900, 100)],
)
async def test_only_a_chosen_timeout_outlasts_the_definition_of_the_worker(
    on_journal: NewService, default: Any, chosen: Any, declared: Any, expected: Any
) -> None:
    called = version(timeout_seconds=default).options(timeout_seconds=chosen)
    async with on_journal(workflows=[]) as web:
        run = await web.start_workflow(called, "crm")
        async with on_journal(workflows=[version(timeout_seconds=declared)]):
            assert await seconds_of(run) == expected


async def test_a_run_keeps_its_deadline_and_its_rerun_gets_the_new_one(
    on_journal: NewService,
) -> None:
    async with on_journal(workflows=[old := version(timeout_seconds=100)]) as service:
        assert await seconds_of(await service.start_workflow(old, "crm", id="run")) == 100
    async with on_journal(workflows=[version(timeout_seconds=900)]) as service:
        run = service.get_workflow("run")
        await skip_time(service, 101)
        with pytest.raises(durable.WorkflowTimedOut):
            await run.result(PATIENCE)
        rerun = await run.rerun()
        await shows(rerun, "go")
        await skip_time(service, 500)
        await rerun.send("go", 1)
        assert await rerun.result(PATIENCE) == 1


async def test_callers_without_join_cannot_bypass_it(on_journal: NewService) -> None:
    worker = on_journal(workflows=[version(key="source", join=True)])
    async with worker, on_journal(workflows=[]) as web:
        first = await web.start_workflow(version(), "crm")
        await shows(first, "go")
        second = await web.start_workflow(version(), "crm")
        await web.wait_for(second.id, PATIENCE)
        await second.send("go", 1)
        assert await asyncio.gather(first.result(PATIENCE), second.result(PATIENCE)) == [1, 1]


async def test_a_transaction_repeats_one_without_the_mark_of_a_default(
    on_journal: NewService,
) -> None:
    called = version(timeout_seconds=100)
    async with on_journal(workflows=[]) as web:
        # Version 0.3.0 has recorded every timeout like a chosen one.
        for workflow in (called.options(timeout_seconds=100), called):
            async with web.transaction(coordination_id="request") as tx:
                tx.start_workflow(workflow, "crm", id="chosen")
        async with web.transaction() as tx:
            tx.start_workflow(called, "crm", id="default")
        await web.wait_for(tx.coordination_id, PATIENCE)
        async with on_journal(workflows=[version(timeout_seconds=900)]):
            runs = [web.get_workflow(it) for it in ("chosen", "default")]
            assert [await seconds_of(it) for it in runs] == [100, 900]
