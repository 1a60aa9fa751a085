"""A workflow that merges two facts through a draft, as a scenario for `replay`."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from oracles.memory_model_checker import UNKNOWN, Checker
from oracles.memory_model_driver import Driver, Stores
from oracles.memory_model_operations import Call, Propose, Review, Together, text_of
from unanimity import CoordinationService, durable
from waiting import until


def _fact(number: int, *sources: str) -> Call:
    fields = {"text": text_of(number), "metadata": {}, "entities": ("Tea",)}
    return Call("remember", f"fact{number}", fields | {"derived_from": sources})


FILL = Together([_fact(0), _fact(1), _fact(2, "fact0", "fact1"), _fact(3, "fact1")])
MERGE = [[Call("revise", "fact0", {"text": text_of(4)})], [Call("forget", "fact1")]]
_driver: Driver


def make_service(folder: str) -> CoordinationService:
    global _driver
    _driver = Driver(Stores(Path(folder)), workflows=[merge])
    return _driver.memory.service


async def _add(tx: Any, number: int) -> None:
    await _driver.calls(tx, MERGE[number])


@durable.workflow
async def merge() -> str:
    draft = durable.Draft("Merge duplicate facts")
    for number in range(len(MERGE)):
        await draft.add(_add, number)
    decision = await draft.ask("editors")
    await draft.apply()
    return decision.by


async def finish(service: CoordinationService) -> None:
    """Do whatever a killed process has left undone."""
    if not await _driver.facts():
        await _driver.run(FILL)
    run = await service.start_workflow(merge, id="merge")
    await until(lambda: service.drafts("editors", state=None), "the proposal")
    # A reviewer sees only pending drafts, so a stored approval must reach the run by itself.
    for proposal in await service.drafts("editors"):
        await proposal.approve(by="editor")
    assert await run.result() == "editor"


async def check(service: CoordinationService) -> None:
    """There is one draft, it was applied once, and it can be reverted."""
    await finish(service)
    assert len(await service.drafts(state=None)) == 1
    checker = Checker(0)
    operations = [FILL, Propose(MERGE), Review("approve", "")]
    await checker.explain(_driver, [[(operation, UNKNOWN) for operation in operations]])
    await checker.check_reads(_driver)
    filled, merged = checker.model.changes
    await checker.step(_driver, Call("revert", merged.id))
    assert checker.model.facts == filled.after
    await checker.check_stores(_driver)
