"""Sends random operations to a memory, and checks its results and state against the model."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterable
from contextlib import suppress
from itertools import permutations, zip_longest
from typing import Any

from oracles.memory_model import CONFLICT, OUTDATED, Model
from oracles.memory_model_driver import Driver
from oracles.memory_model_generator import Generator
from oracles.memory_model_operations import Erase, Failure, Observation, Operation, Review, Together
from oracles.memory_model_worker import SECONDS, Killed, Worker

UNKNOWN = "unknown"
"""The result of an operation whose process was killed."""

History = list[tuple[Operation, Any]]


def _allows(expected: Any, result: Any) -> bool:
    if isinstance(expected, Failure) and isinstance(result, Failure):
        if result.classes & {CONFLICT, OUTDATED} and not (
            result.keys and result.keys >= expected.keys
        ):
            return False
        return result.classes <= expected.classes
    if isinstance(expected, list) and isinstance(result, list):
        return len(expected) == len(result) and all(map(_allows, expected, result))
    return result in (UNKNOWN, expected)


def _is_victim(operation: Operation, result: Any) -> bool:
    """A caller's own transaction takes its locks call by call, so a deadlock may abort it."""
    is_deadlock = isinstance(result, Failure) and result.classes == {"DeadlockDetected"}
    return is_deadlock and isinstance(operation, Together)


def _disagreements(model: Model, history: History, seen: Observation) -> list[str]:
    """Apply the operations to the model in this order."""
    found = []
    for operation, result in history:
        if not _allows(expected := model.apply(operation, seen), result):
            found.append((f"result of {type(operation).__name__}", expected, result))
    facts = model.shown()
    pairs = {
        "fact": [((id, facts.get(id)), (id, seen.facts.get(id))) for id in facts | seen.facts],
        "change": zip_longest([it.diff for it in model.changes], seen.changes.values()),
        "draft": zip_longest([(it.state, it.diff) for it in model.drafts], seen.drafts.values()),
    }
    for what, both in pairs.items():
        found += [(what, expected, actual) for expected, actual in both if expected != actual][:1]
    return ["{}\n  model:  {!r}\n  memory: {!r}".format(*one) for one in found]


class Checker:
    """Prints each operation, so that the output of a failed test shows how to reproduce it."""

    def __init__(self, seed: int | str) -> None:
        self.model, self.generator = Model(), Generator(seed)
        self._unconfirmed: History = []

    async def step(self, driver: Driver, operation: Operation | None = None) -> None:
        operation = operation or self.generator.operation(self.model)
        await self.explain(driver, [[(operation, await driver.run(operation))]])
        await self.check_reads(driver)
        if isinstance(operation, Erase):
            await self.check_stores(driver)

    async def round(self, driver: Driver, other: Driver | None = None) -> None:
        """Run operations concurrently. Collecting a draft is not atomic, so it is left out."""
        size = self.generator.random.randint(3, 4)
        operations = [self.generator.operation(self.model, may_propose=False) for _ in range(size)]
        first, second = await asyncio.gather(
            driver.run_concurrently(operations[:2]),
            (other or driver).run_concurrently(operations[2:]),
        )
        results = first + second
        history = [it for it in zip(operations, results, strict=True) if not _is_victim(*it)]
        await self.explain(driver, list(map(list, permutations(history))))
        await self.check_reads(driver)
        if any(isinstance(operation, Erase) for operation in operations):
            await self.check_stores(driver)

    async def run_until_killed(self, worker: Worker, operations: Iterable[Operation] = ()) -> None:
        """Run these operations, or random ones, until the worker reaches its crash point."""
        deadline = time.monotonic() + SECONDS
        with suppress(Killed):
            for operation in operations or iter(lambda: self.generator.operation(self.model), None):
                assert time.monotonic() < deadline, "the crash point was not reached"
                self._unconfirmed = [(operation, UNKNOWN)]
                self._unconfirmed = [(operation, await worker.run(operation))]
                await self.explain(worker, [self._unconfirmed])

    async def recover(self, driver: Driver) -> None:
        """The operation before a kill is complete, or it is absent and was not acknowledged."""
        [(operation, result)] = self._unconfirmed
        await driver.recover()
        await self.explain(driver, [self._unconfirmed, *[[]] * (result == UNKNOWN)])
        await self.check_reads(driver)
        if isinstance(operation, Erase | Review):
            await self.step(driver, operation)
        await self.check_stores(driver)

    async def explain(self, driver: Driver, histories: list[History]) -> None:
        """Continue with the first history that explains the results and the memory's state."""
        print("\n  || ".join(f"{operation} -> {result!r}" for operation, result in histories[0]))
        seen, failures = await driver.observe(), []
        for history in histories:
            model = self.model.copy()
            failures.append(_disagreements(model, history, seen))
            if not failures[-1]:
                model.adopt_ids(seen)
                self.model = model
                return
        before = [f"  {id}: {item}" for id, item in sorted(self.model.facts.items())]
        raise AssertionError("\n".join([*min(failures, key=len), "facts before:", *before]))

    async def check_reads(self, driver: Driver) -> None:
        search = self.generator.search(self.model)
        reads, expected = await driver.reads(search), self.model.reads(search)
        for name, read in reads.items():
            assert read == expected[name], (name, read, expected[name], search, self.model.shown())
        scores, expected = await driver.scores(), self.model.scores()
        for id in scores | expected:
            difference = abs(scores.get(id, 9) - expected.get(id, 9))
            assert difference < 1e-5, f"the embedding of {id}: {scores} != {expected}"

    async def check_stores(self, driver: Driver) -> None:
        differences = await driver.differences()
        assert not differences, differences
        places = await driver.find(self.model.erased)
        assert not places, f"erased text is still stored: {places}"
        await driver.check_graph(self.model.shown())
