"""Random workflow functions, with random kills and random code changes.

The items that a function returns match the external state, no step starts twice, and incompatible
code starts nothing.
"""

from __future__ import annotations

import asyncio
import logging
import random
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import pytest

import suite
from oracles.simulated_workflows import JUMP_SECONDS, Simulation, World
from unanimity import durable, sync
from workflow_journals import no_search_for_credentials as no_search_for_credentials

pytestmark = pytest.mark.usefixtures("no_search_for_credentials")

# A simulation has this many runs. The long suite tries 10,000 in total, for the four kinds.
FUNCTIONS = suite.sized(gate=20, long=50)
SIMULATIONS = suite.sized(gate=1, long=50)
LIVES = 8
SLEEP_SECONDS, LIMIT_SECONDS = 0.6 * JUMP_SECONDS, 0.8 * JUMP_SECONDS

_running: list[Simulation] = []


class NothingFree(Exception):
    pass


async def release(item: str) -> None:
    await _running[0].act(lambda world: world.holds.discard(item), is_compensation=True)


async def take(item: str) -> str:
    """Take an item, or fail for some items."""
    is_free = random.Random(item).random() >= 0.15
    await _running[0].act(lambda world: world.holds.update([item] * is_free))
    if not is_free:
        raise NothingFree(item)
    return item


STEPS = {
    name: durable.step(name=name, compensation=release, permanent=(NothingFree,))(take)
    for name in ("reserve", "renamed")
}


@dataclass(frozen=True)
class Node:
    """A part of a random program."""

    kind: str
    name: str
    parts: tuple[Node, ...] = ()


def program(chance: random.Random, name: str = "p", depth: int = 0) -> Node:
    """Make a random program."""
    kinds = ["reserve", "reserve", "sleep"] + ["row", "side", "limit", "saga"] * (depth < 3)
    kind = chance.choice(kinds) if depth else "row"
    count = chance.randrange(1, 4) if kind in ("row", "side", "limit", "saga") else 0
    parts = tuple(program(chance, f"{name}.{number}", depth + 1) for number in range(count))
    return Node(kind, name, parts)


def changed(node: Node, chance: random.Random) -> Node:
    """Rename a step, remove a part, or add one, somewhere."""
    if not node.parts or chance.random() < 0.2:
        return Node("renamed" if node.kind == "reserve" else "reserve", f"{node.name}'")
    at = chance.randrange(len(node.parts))
    parts = list(node.parts)
    how = chance.randrange(4)
    if how == 0 and len(parts) > 1:
        del parts[at]
    elif how == 1:
        parts.insert(at, Node("reserve", f"{node.name}+{chance.randrange(10**6)}"))
    else:
        parts[at] = changed(parts[at], chance)
    return Node(node.kind, node.name, tuple(parts))


async def perform(node: Node) -> set[str]:
    """Run a program, and return the items that it holds at the end."""
    if node.kind in ("reserve", "renamed"):
        return {await STEPS[node.kind](node.name)}
    if node.kind == "sleep":
        await asyncio.sleep(SLEEP_SECONDS)
        return set()
    if node.kind == "side":
        # A step needs no task of its own.
        parts = [
            STEPS[part.kind](part.name) if part.kind == "reserve" else perform(part)
            for part in node.parts
        ]
        held = await asyncio.gather(*parts)
        return set().union(*(each if isinstance(each, set) else {each} for each in held))
    if node.kind == "row":
        return await in_a_row(node)
    try:
        with durable.saga():
            if node.kind == "limit":
                return await asyncio.wait_for(in_a_row(node), LIMIT_SECONDS)
            held = await in_a_row(node)
            if len(held) > 1:
                raise NothingFree("two are too many")
            return held
    except (NothingFree, asyncio.TimeoutError, TimeoutError):
        return set()


async def in_a_row(node: Node) -> set[str]:
    held: set[str] = set()
    for part in node.parts:
        held |= await perform(part)
    return held


def perform_plainly(node: Node) -> set[str]:
    """Run a program as a plain function."""
    if node.kind in ("reserve", "renamed"):
        return {STEPS[node.kind](node.name)}
    if node.kind == "sleep":
        sync.durable.sleep(SLEEP_SECONDS)
        return set()
    if node.kind == "side":
        names = [part.name for part in node.parts]
        return set(sync.durable.map(STEPS["reserve"], names))
    if node.kind == "row":
        return set().union(*map(perform_plainly, node.parts))
    try:
        with sync.durable.saga():
            held = set().union(*map(perform_plainly, node.parts))
            if len(held) > 1:
                raise NothingFree("two are too many")
            return held
    except NothingFree:
        return set()


@durable.workflow
async def async_function() -> list[str]:
    return sorted(await perform(_running[0].worlds[durable.run_id()].deployed))


@sync.durable.workflow
def plain_function() -> list[str]:
    return sorted(perform_plainly(_running[0].worlds[durable.run_id()].deployed))


def check_outcomes(outcomes: dict[str, object], worlds: dict[str, World]) -> None:
    for id, outcome in outcomes.items():
        assert isinstance(outcome, (list, NothingFree)), f"{id} has ended by mistake"
        held = outcome if isinstance(outcome, list) else []
        assert sorted(worlds[id].holds) == held, (id, worlds[id].code)


@pytest.mark.sampled(every=3)
@pytest.mark.parametrize("edits", [False, True])
@pytest.mark.parametrize("workflow", [async_function, plain_function], ids=["async", "plain"])
def test_random_functions_end_as_their_code_says(
    workflow: object, edits: bool, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.CRITICAL)
    first, misfits = suite.seed(), 0
    for seed in suite.budgeted(range(first, first + SIMULATIONS)):
        print("seed", seed)
        chance, folder = random.Random(seed), tmp_path / str(seed)
        folder.mkdir()
        worlds = {f"run-{number}": World(program(chance)) for number in range(FUNCTIONS)}
        _running[:] = [Simulation(seed, folder, workflow, worlds)]
        edited = partial(changed, chance=chance) if edits else lambda code: code
        check_outcomes(asyncio.run(_running[0].run(LIVES, edited)), worlds)
        misfits += _running[0].misfits
    assert (misfits > 0) == edits


@pytest.mark.long
def test_the_checkers_detect_a_planted_leak_and_a_planted_repetition(tmp_path: Path) -> None:
    def check(name: str, world: World) -> None:
        (folder := tmp_path / name).mkdir()
        _running[:] = [Simulation(1, folder, async_function, {"run": world})]
        check_outcomes(asyncio.run(_running[0].run(1, lambda code: code)), {"run": world})

    code = Node("reserve", "a")
    check("control", control := World(code))
    assert control.holds == {"a"}
    with pytest.raises(AssertionError, match="leaked"):
        check("leak", World(code, holds={"leaked"}))
    with pytest.raises(AssertionError, match="executed again"):
        check("repetition", World(code, repeated=list(control.ended)))
