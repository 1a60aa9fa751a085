"""A wait with a timeout of zero sees the messages that were sent before it."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

import pytest

from unanimity import durable
from unanimity._workflows.replay.run_state import Run
from waiting import PATIENCE, until
from workflow_journals import NewService, on_one_journal, shows
from workflow_journals import on_journal as on_journal

pytestmark = on_one_journal


async def drain(user: str, waits: bool = False) -> list[int]:
    items = []
    with suppress(TimeoutError):
        while True:
            items.append(await durable.receive("says", int, timeout_seconds=0))
    if waits:
        await durable.receive("go")
    return items


@pytest.mark.parametrize("options", [{}, {"queue": durable.Queue("polls", max_running=1)}])
async def test_a_first_wait_gets_the_backlog(on_journal: NewService, options: Any) -> None:
    workflow = durable.workflow(**options)(drain)
    async with on_journal(workflows=[]) as web:
        run = await web.start_workflow(workflow, "ann")
        for value in ("no number", 1, 2, 3):
            await run.send("says", value)
        async with on_journal(workflows=[workflow]):
            assert await run.result(PATIENCE) == [1, 2, 3]


async def test_a_history_whose_wait_has_missed_the_backlog_replays_as_before(
    on_journal: NewService, monkeypatch: pytest.MonkeyPatch
) -> None:
    workflow = durable.workflow(drain)
    patched = Run.patched
    with monkeypatch.context() as older:
        older.setattr(Run, "patched", lambda run, it: "backlog" not in it and patched(run, it))
        async with on_journal(workflows=[workflow]) as service:
            run = await service.start_workflow(workflow, "ann", True, id="run")
            await shows(run, "go")
            await run.send("says", 1)
    async with on_journal(workflows=[workflow]) as service:
        await service.send("run", "go")
        assert await service.get_workflow("run").result(PATIENCE) == []


async def test_an_empty_wait_stays_empty_in_a_replay(on_journal: NewService) -> None:
    """Only the event of its timeout shows that the next message belongs to the second wait."""

    @durable.workflow
    async def polls_first() -> list[Any]:
        heard = [await drain("ann"), await durable.receive("says")]
        return [*heard, await durable.receive("go")]

    async with on_journal(workflows=[polls_first]) as service:
        run = await service.start_workflow(polls_first, id="run")

        async def has_polled() -> bool:
            row = (await service.describe("run"))._run
            return row["topics"] == ["says"] and row["due"] is None

        await until(has_polled)
        await run.send("says", 1)
        await shows(run, "go")
    async with on_journal(workflows=[polls_first]) as service:
        await service.send("run", "go")
        assert await service.get_workflow("run").result(PATIENCE) == [[], 1, None]
