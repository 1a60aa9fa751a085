"""Two processes share a journal and stores, and one of them is killed repeatedly.

The journal is in a file or in PostgreSQL. The kills come at random times; the seed is printed and
can be set with SEED.
"""

from __future__ import annotations

import json
import os
import random
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

import forked
import suite
from crash.world import World
from servers.postgres_cluster import PostgresCluster
from suite import SUPPORT, budgeted, sized
from waiting import is_readable

ROUNDS = sized(gate=1, long=8)
BOUND = 60.0


class Process:
    """A `crash.twin`, driven by commands."""

    def __init__(self, world: World) -> None:
        self.process = forked.Popen(
            [sys.executable, "-m", "crash.twin", *world.arguments()],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            env={**os.environ, "PYTHONPATH": str(SUPPORT)},
            cwd=SUPPORT,
        )
        self.pid: int = self.answer()["pid"]

    def tell(self, do: str, **more: Any) -> None:
        """Send a command without waiting."""
        assert self.process.stdin is not None
        self.process.stdin.write(json.dumps({"do": do, **more}).encode() + b"\n")
        self.process.stdin.flush()

    def answer(self) -> dict[str, Any]:
        """Read the response to the oldest command."""
        assert self.process.stdout is not None
        assert is_readable(self.process.stdout, BOUND), "a process hangs"
        found: dict[str, Any] = json.loads(self.process.stdout.readline())
        return found

    def ask(self, do: str, **more: Any) -> dict[str, Any]:
        """Send a command and wait for the response."""
        self.tell(do, **more)
        return self.answer()

    def kill(self) -> None:
        """Kill the process with SIGKILL."""
        self.process.kill()
        self.end()

    def end(self) -> int:
        """Ask the process to exit, and wait for it."""
        assert self.process.stdin is not None and self.process.stdout is not None
        self.process.stdin.close()
        self.process.stdout.close()
        return self.process.wait(BOUND)


Start = Callable[[], Process]


@pytest.fixture(params=["file", "postgres"])
def world(
    tmp_path: Path,
    postgres: PostgresCluster,
    request: pytest.FixtureRequest,
    monkeypatch: pytest.MonkeyPatch,
) -> World:
    # Selects the journal of the child processes.
    monkeypatch.setenv("UNANIMITY_TEST_JOURNAL", request.param)
    database = postgres.create_database()
    postgres.query(database, "CREATE TABLE facts (name text PRIMARY KEY)")
    made = World(tmp_path / "world", postgres.dsn(database), "facts", "shared")
    made.make()
    return made


@pytest.fixture
def start(world: World) -> Iterator[Start]:
    started: list[Process] = []

    def one() -> Process:
        started.append(Process(world))
        return started[-1]

    yield one
    for each in started:
        if each.process.poll() is None:
            each.kill()


def acknowledged(world: World) -> dict[str, str]:
    """Return the outcomes reported to callers, ignoring a torn last line."""
    lines = world.acknowledged.read_text().splitlines()
    return dict(line.split() for line in lines if len(line.split()) == 2)


def check_equal(facts: dict[str, list[str]]) -> set[str]:
    """Check that all stores have the same facts, without duplicates."""
    first = facts["rows"]
    assert all(shown == first for shown in facts.values()), facts
    assert len(set(first)) == len(first), "a fact is repeated"
    return set(first)


def check_round(facts: dict[str, list[str]], told: dict[str, str], victim: int) -> None:
    """Check the stores against the responses, after the process `victim` was killed."""
    shown = check_equal(facts)
    committed = {name for name, outcome in told.items() if outcome == "committed"}
    assert committed <= shown, "a commit is lost"
    aborted = {name for name, outcome in told.items() if outcome == "aborted"}
    assert not aborted & shown, "an aborted change is visible"
    mine = {name for name in shown if name.startswith(f"{victim}-")}
    assert len(mine - committed) <= 3, "more than one a lane was committed without being told"


@pytest.mark.parametrize(
    ("rows", "files", "finding"),
    [
        ("ab", "a", r"'files': \['7-a'\]"),
        ("aa", "aa", "a fact is repeated"),
        ("b", "b", "a commit is lost"),
        ("ax", "ax", "an aborted change is visible"),
        ("abcde", "abcde", "more than one a lane"),
    ],
)
def test_the_checker_detects_a_planted_fault(rows: str, files: str, finding: str) -> None:
    def check(**stores: str) -> None:
        facts = {store: [f"7-{name}" for name in names] for store, names in stores.items()}
        check_round(facts, {"7-a": "committed", "7-x": "aborted"}, 7)

    check(rows="abcd", files="abcd")
    with pytest.raises(AssertionError, match=finding):
        check(rows=rows, files=files)


@pytest.mark.sampled(every=2)
def test_a_survivor_adopts_and_finishes_what_a_killed_process_left(
    world: World, start: Start
) -> None:
    seed = suite.seed()
    chance = random.Random(seed)
    survivor = start()
    for number in budgeted(range(ROUNDS)):
        survivor.ask("work", lanes=2)
        victim = start()
        victim.ask("work", lanes=3)
        time.sleep(chance.uniform(0.0, 0.4))  # the moment of the kill, not a wait for anything
        victim.kill()
        survivor.ask("pause")
        # Most rounds request recovery; the others rely on periodic recovery.
        found = survivor.ask("settle", recover=number % 5 != 0)
        assert found["left"] == {}, found
        check_round(found["facts"], acknowledged(world), victim.pid)
    assert any(name.startswith(f"{survivor.pid}-") for name in acknowledged(world))
    assert survivor.end() == 0


@pytest.mark.sampled(every=2)
def test_the_same_id_from_two_processes_at_once_runs_once_and_both_are_told_the_same(
    world: World, start: Start
) -> None:
    left, right = start(), start()
    names = [f"both-{number}" for number in range(sized(gate=8, long=20))]
    for process in (left, right):
        process.tell("send", names=names, refuser="")
    answers = [left.answer(), right.answer()]
    assert answers[0] == answers[1] == {name: ["committed", None] for name in names}
    assert check_equal(left.ask("settle", recover=False)["facts"]) == set(names)
    refused = [f"refused-{number}" for number in range(5)]
    for process in (left, right):
        process.tell("send", names=refused, refuser="rows")
    answers = [left.answer(), right.answer()]
    assert answers[0] == answers[1]
    assert {outcome for outcome, _ in answers[0].values()} == {"aborted"}
    assert check_equal(right.ask("settle", recover=False)["facts"]) == set(names)
    assert (left.end(), right.end()) == (0, 0)


@pytest.mark.sampled(every=2)
def test_the_same_id_with_another_request_is_refused_in_the_other_process(
    world: World, start: Start
) -> None:
    left, right = start(), start()
    assert left.ask("send", names=["one"], refuser="") == {"one": ["committed", None]}
    told = right.ask("send", names=["one"], refuser="rows")
    assert told == {"one": ["refused", "request.conflict"]}
    for process in (left, right):
        process.tell("send", names=["two"], refuser="" if process is left else "files")
    outcomes = [left.answer()["two"], right.answer()["two"]]
    assert sum(told == ["refused", "request.conflict"] for told in outcomes) == 1, outcomes
    found = right.ask("settle", recover=False)
    won = outcomes[0] == ["committed", None]
    assert check_equal(found["facts"]) == ({"one", "two"} if won else {"one"})
    assert (left.end(), right.end()) == (0, 0)
