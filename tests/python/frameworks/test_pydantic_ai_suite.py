"""pydantic-ai's conformance suite for durable engines."""

from __future__ import annotations

import itertools
import sys
from pathlib import Path

import pytest

if sys.version_info < (3, 11):
    pytest.skip("platform: pydantic-ai needs Python 3.11", allow_module_level=True)
pytest.importorskip("pydantic_ai")
from pydantic_ai import Agent
from pydantic_ai.durable_exec.conformance import DurableEngineSuite, EngineRun

from unanimity import CoordinationService, durable
from unanimity.contrib.pydantic_ai import UnanimityDurability
from waiting import until


class Engine:
    """Keeps the run open after the agent has finished, so that the next service replays it."""

    name = "unanimity"

    def __init__(self, folder: Path) -> None:
        self.journals = (folder / f"journal-{number}.db" for number in itertools.count())
        self.outputs: list[str | BaseException] = []

    def durability(self) -> UnanimityDurability:
        return UnanimityDurability()

    @durable.workflow
    async def converse(self, prompt: str) -> None:
        try:
            self.outputs.append((await self.agent.run(prompt)).output)
        except Exception as error:
            self.outputs.append(error)
        await durable.receive("finish")

    def service(self) -> CoordinationService:
        return CoordinationService({}, journal=self.journal, workflows=[self.converse])

    async def run(self, agent: Agent[None, str], prompt: str) -> EngineRun:
        # A test may run several agents, and each run stays open.
        self.agent, self.journal = agent, next(self.journals)
        async with self.service() as service:
            run = await service.start_workflow(self.converse, prompt, id="run")

            async def is_recorded() -> bool:
                return "'finish'" in ((await run.describe()).waits_for or "")

            await until(lambda: self.outputs)
            await until(is_recorded)
            return await self.report(run)

    async def recover(self, run: EngineRun, *, after: int | None = None) -> EngineRun:
        assert after is None and not self.outputs
        async with self.service() as service:
            resumed = service.get_workflow(run.id)
            await resumed.send("finish", None, id="finish")
            await resumed.result(timeout=60)
            return await self.report(resumed)

    async def report(self, run: durable.WorkflowRun[None]) -> EngineRun:
        report = EngineRun(run.id, self.outputs.pop())
        for step in (await run.describe()).steps:
            names = report.failed if step.state == "failed" else report.units
            names.append(step.name.removeprefix(f"{self.agent.name}__"))
        assert report.units, report.output
        return report


class TestUnanimity(DurableEngineSuite):
    @pytest.fixture
    def engine(self, tmp_path: Path) -> Engine:
        return Engine(tmp_path)

    @pytest.fixture
    def can_fork_mid_run(self) -> bool:
        return False

    def marks(self, name: str) -> list[pytest.MarkDecorator]:
        return [pytest.mark.long("clients")] if name == "MCP" else []
