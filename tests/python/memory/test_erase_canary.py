"""After an erasure, each marker in a person's data is gone, or the receipt names its location."""

from __future__ import annotations

import asyncio
import os
import re
import signal
import sys
from itertools import count
from pathlib import Path
from random import Random

import pytest

import forked
from oracles import canary
from oracles.canary import (
    MARKER,
    MEMORY_WAYS,
    SHOP_WAYS,
    Person,
    World,
    drafts_in,
    markers_in,
    new_person,
)
from oracles.owned_history import STEPS, History, maintain
from servers.server_places import free_ports
from suite import EXHAUSTIVE, ROTATION, python_path, rotated, seed, sized

JOURNALS = ["file", *(pytest.param(it, marks=pytest.mark.long) for it in ("postgres", "cluster"))]
HISTORIES = int(os.environ.get("HISTORIES", sized(gate=20, long=1000)))
ERASED, BYSTANDERS = 20, 3
TWINS = int(os.environ.get("HISTORIES", sized(gate=1, long=60)))
TWINS_PER_BATCH = min(TWINS, 5)
# The crash points that an erasure reaches: always, with each journal, and in the shop.
POINTS = [
    *("removal", "store_prepare", "store_staged", "store_commit", "store_committed"),
    *("after_take", "before_release"),
]
JOURNAL_POINTS = {
    "file": ["before_record", "after_record", "tables", "segment"],
    "postgres": ["before_record", "after_record"],
    "cluster": ["segment", "raft_snapshot"],
}
SHOP_POINTS = ["store_rename", "store_forget"]
WORLDS = [("shop", False, SHOP_POINTS), ("memory", True, [])]
KILLS = [
    pytest.param(journal, point, has_memory, id=f"{journal}-{point}-{world}")
    for at, (journal, own) in enumerate(JOURNAL_POINTS.items())
    for world, has_memory, more in rotated(WORLDS, every=2)
    # The journals take turns with the points that they have in common.
    for number, point in enumerate((*POINTS, *more, *own))
    if EXHAUSTIVE or point in own or (number + ROTATION) % len(JOURNAL_POINTS) == at
]


@pytest.fixture(params=JOURNALS)
def place(request, tmp_path: Path):
    """Returns the arguments of a new, empty world."""
    numbers = count()

    def place():
        (folder := tmp_path / str(next(numbers))).mkdir()
        if request.param == "postgres":
            server = request.getfixturevalue("postgres")
            database = server.create_database()
            return folder, server.dsn(database), (server, database)
        return folder, free_ports(1)[0] if request.param == "cluster" else str(folder / "j.db")

    return place


def markers_of(people: list[Person], found: dict[str, set[str]]) -> dict[str, set[str]]:
    own = {
        name: {it for it in all if any(p.owns(it) for p in people)} for name, all in found.items()
    }
    return {name: markers for name, markers in own.items() if markers}


def assert_listed(person: Person, receipt, texts, stored) -> None:
    left = markers_of([person], markers_in(texts))
    about = person.subject, person.ways, receipt.left
    assert not (left and receipt.is_complete), (left, about)
    locations = [it.replace("{subject}", str(person.subject)) for it in receipt.locations]
    # An unconfirmed record or a stale fact stands for its drafts, and for the copies of its data.
    is_record = ("journal/", "events/", "drafts/", "store/facts/")
    records = "".join(texts.get(it, "") for it in locations if it.startswith(is_record))
    in_records = set(re.findall(MARKER, records + "".join(drafts_in(records, texts))))
    for name, markers in left.items():
        assert name in locations or markers <= in_records, (name, markers, about)
    readable = set().union(*left.values())
    for file, markers in markers_of([person], stored).items():
        is_listed = is_bus(file) and "bus" in locations
        assert markers <= readable or is_listed, (file, markers, about)


def is_bus(file: str) -> bool:
    return file.startswith(("./j.db-bus", "postgres public.bus_events"))


async def assert_advice_completes(world: World, receipts: dict[int, object], people) -> dict:
    for person in people:
        receipt = receipts[person.number]
        for _ in range(8):
            if not receipt.is_complete:
                await world.follow_advice(person, receipt)
                receipt = await world.erase(person)
        assert receipt.is_complete, (person.subject, person.ways, receipt.left)
    about = [(it.number, it.subject, it.ways) for it in people]
    after = await world.markers()
    assert markers_of(people, after) == {}, about
    stored, keys = world.stored_markers(), world.logged_keys()
    for person in people:
        assert f"/h{person.number}n" not in keys
        files = set(markers_of([person], stored))
        # The operator has vouched for the bus.
        files -= {it for it in files if is_bus(it) and "bus" in person.checked}
        assert not files, (person.number, person.subject, person.ways)
    return after


@pytest.mark.long
@pytest.mark.parametrize("batch", rotated(range(HISTORIES // ERASED), every=50))
async def test_every_marker_is_gone_or_listed(place, batch: int) -> None:
    # A tenth of the histories uses the agent frameworks, which are slow.
    has_agents = batch % 10 == 1
    random = Random(f"{seed()} {batch} {has_agents}")
    everyone = [new_person(it, random, has_agents or None) for it in range(ERASED + BYSTANDERS)]
    async with World(*place(), has_agents=has_agents) as world:
        for person in everyone:
            await world.live(person)
        visible = await world.markers()
        # The bytes in a draft are encoded, and a cluster keeps nothing of a rejected transaction.
        for person in (it for it in everyone if not markers_of([it], visible)):
            await world.live(person, [canary.fact if person.has_memory else canary.customer])
        await world.until_quiet()
        random.shuffle(everyone)
        people, others = everyone[:ERASED], everyone[ERASED:]
        before = await world.markers()
        assert [it.ways for it in everyone if not markers_of([it], before)] == []
        receipts = {it.number: await world.erase(it) for it in people}
        found, stored = await world.texts(), world.stored_markers()
        for person in people:
            assert_listed(person, receipts[person.number], found, stored)
        again = await world.erase(people[0])
        assert_listed(people[0], again, found, stored)
        after = await assert_advice_completes(world, receipts, people)
        assert markers_of(others, after) == markers_of(others, before)


@pytest.mark.parametrize("batch", rotated(range(TWINS // TWINS_PER_BATCH), every=12))
async def test_maintenance_changes_no_erasure_and_others_are_unharmed(place, batch: int) -> None:
    seeds = [f"{seed()} {batch} {it}" for it in range(TWINS_PER_BATCH)]
    print("seeds", seeds)
    async with World(*place()) as world:
        await world.service.draft("Creates the tables").add(lambda tx: None)
        histories = [History(world, number, it) for number, it in enumerate(seeds * 2)]
        maintained, plain = histories[: len(seeds)], histories[len(seeds) :]
        for history, it in zip(maintained, seeds, strict=True):
            await history.live(Random(it).randrange(2, STEPS))
        await maintain(world)
        for history in plain:
            await history.live()
        receipts = {}
        for history in histories:
            await history.pay()
            before = await history.of_other()
            receipts[history] = await world.memory.erase(history.person)
            await history.pay()
            assert len(before[0]) == 1 and await history.of_other() == before, history.steps
        texts = await world.rows_by_location()
        left = {it: await it.left(texts, receipts[it]) for it in histories}
        for one, twin in zip(maintained, plain, strict=True):
            assert left[one] == left[twin], one.steps
        runs = await world.records([it.id async for it in world.service.list_workflows()])
        stored = [
            it
            for file, it in world.stored_markers().items()
            if re.match(r"\./j\.db|postgres", file)
        ]
        journaled = set().union(*stored, *markers_in(runs).values())
        for it in histories:
            assert not [text for text in journaled if it.person in it.owners.get(text, ())], (
                it.steps
            )


async def survives(arguments, person: Person, point: str) -> bool:
    """Erase a person in a process that is killed if it reaches a point."""
    folder, journal, *_ = map(str, arguments)
    environment = {
        "UNANIMITY_CRASH_AT": point,
        "PYTHONPATH": python_path(Path(canary.__file__).parent),
    }
    command = [sys.executable, canary.__file__, folder, journal, person.subject]
    command.append("y" * person.has_memory)
    process = await asyncio.to_thread(forked.run, command, env=os.environ | environment)
    assert process.returncode in (0, -signal.SIGKILL)
    return process.returncode == 0


@pytest.mark.parametrize(("place", "point", "has_memory"), KILLS, indirect=["place"])
@pytest.mark.sampled(every=len(KILLS))
async def test_an_erasure_that_is_killed_is_completed_by_the_next(place, point, has_memory) -> None:
    # The point may have fewer occurrences than the rotation asks for, but it must have a first.
    for number in count(1) if EXHAUSTIVE else (1 + ROTATION // len(WORLDS) % 8, 1):
        print("seed", seed(), "killed at", point, number)
        arguments, random = place(), Random(seed())
        person, other = (Person(it, f"user{it}", random, has_memory) for it in range(2))
        async with World(*arguments) as world:
            await world.live(person, MEMORY_WAYS if has_memory else SHOP_WAYS)
            await world.live(other)
            await world.until_quiet()
            before = await world.markers()
        if await survives(arguments, person, f"{point}#{number}"):
            assert number > 1, f"{point} was never reached"
            if EXHAUSTIVE:
                return
            continue
        async with World(*arguments) as world:
            await world.until_quiet()
            receipt = await world.erase(person)
            assert_listed(person, receipt, await world.texts(), world.stored_markers())
            after = await assert_advice_completes(world, {0: receipt}, [person])
            assert markers_of([other], after) == markers_of([other], before)
        if not EXHAUSTIVE:
            return


@pytest.mark.long
@pytest.mark.parametrize("place", ["file"], indirect=True)
async def test_the_search_detects_a_planted_marker(place) -> None:
    person = Person(0, "user0", Random(1), has_memory=True)
    async with World(*place()) as world:
        await world.live(person, [canary.fact])
        await world.until_quiet()
        receipt = await world.erase(person)
        texts = await world.texts()
        assert_listed(person, receipt, texts, world.stored_markers())
        await world.memory.remember("copy", marker := person.marker())
        await world.until_quiet()
        # With the earlier texts, only the search of the files can find it.
        for readable in (await world.texts(), texts):
            with pytest.raises(AssertionError, match=marker):
                assert_listed(person, receipt, readable, world.stored_markers())
