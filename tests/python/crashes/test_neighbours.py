"""What a process sees if another process that uses the same keys is killed or paused.

The survivor waits for the other's locks, acquires them, and reads both stores. The stores have no
isolation of their own. Invariant: whenever a strong transaction reads a key, both stores have the
same lines in the same order.
"""

from __future__ import annotations

import asyncio
import os
import random
import time
from collections.abc import Iterator
from concurrent.futures import Future, wait
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

import suite
from clusters.raft_cluster import NodeDied, NodeError, NodeProcess, RaftCluster
from servers.lock_backends import lock_ensemble
from servers.postgres_cluster import PostgresCluster
from suite import SUPPORT
from unanimity import PostgresLockManager
from waiting import eventually

SCRIPT = SUPPORT / "programs/neighbour.py"
SECONDS = float(os.environ.get("UNANIMITY_FAULT_SECONDS") or 8)


class Street:
    """Services in separate processes that share their stores and one journal."""

    def __init__(
        self, folder: Path, journal: str, locks: str, request: Any, slowness: float
    ) -> None:
        self.folder = folder
        server = None
        if locks == "zookeeper":
            server = lock_ensemble(request)
        elif locks == "postgres":
            server = database(request)
        self._more = {"root": str(folder), "locks": locks, "server": server}
        self._more["slowness"] = slowness
        self._cluster: RaftCluster | None = None
        self._nodes: list[NodeProcess] = []
        if journal == "cluster":
            self._cluster = RaftCluster(folder, **self._more, journal=None)
            for node in self._cluster.nodes.values():
                node.script = SCRIPT
            self._cluster.start()
            self._nodes = list(self._cluster.nodes.values())
            self._idle = list(self._nodes)
        else:
            of_server = journal == "postgres"
            address = database(request) if of_server else str(folder / "journal.db")
            self._more["journal"] = address

    def neighbour(self, **more: Any) -> NodeProcess:
        """Start another service."""
        if self._cluster is not None:
            node = self._idle.pop()
        else:
            name = f"n{len(self._nodes)}"
            node = NodeProcess({"node_id": name, **self._more, **more}, self.folder / f"{name}.log")
            node.script = SCRIPT
            self._nodes.append(node)
            node.spawn()
        node.ask("serve")
        return node

    def lines(self, store: str, key: str) -> list[str]:
        """Read a key from a store without taking locks."""
        file = self.folder / store / f"{key}.lines"
        return file.read_text().split() if file.exists() else []

    def wait_until_stuck(self, store: str) -> None:
        """Wait until a call to the store hangs as instructed."""
        eventually((self.folder / store / "stuck").exists, f"a call to {store} sticks")

    def close(self) -> None:
        """Kill all processes."""
        for node in self._nodes:
            node.kill()


def database(request: pytest.FixtureRequest) -> str:
    """Create a database for this test, because ids and orphaned locks belong to a journal."""
    cluster: PostgresCluster = request.getfixturevalue("postgres")
    return cluster.dsn(cluster.create_database())


@pytest.fixture
def streets(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Any]:
    with ExitStack() as stack:

        def make(journal: str, locks: str = "own", slowness: float = 0.0) -> Street:
            street = Street(tmp_path, journal, locks, request, slowness)
            stack.callback(street.close)
            return street

        yield make


def died(answer: Future[Any]) -> bool:
    """Return whether the process died before it responded."""
    return isinstance(answer.exception(60), NodeDied)


PLACES = [
    *(("file", "own"), ("postgres", "own"), ("cluster", "own")),
    *(("file", "postgres"), ("file", "zookeeper")),
]


@pytest.mark.sampled(every=11)
@pytest.mark.parametrize(("journal", "locks"), PLACES)
@pytest.mark.parametrize(
    ("verb", "store", "moment"),
    [("write", "right", "commit"), ("write", "right", "prepare"), ("saga", "right", "execute")],
)
def test_a_waiter_sees_no_partial_work_of_a_killed_process(
    streets: Any, journal: str, locks: str, verb: str, store: str, moment: str
) -> None:
    street = streets(journal, locks)
    dying, living = street.neighbour(), street.neighbour()
    # With a file journal, this makes the dying process the host of the locks.
    assert dying.ask("write", "before", "k") == "committed"
    dying.ask("stick", store, moment, "hang")
    cut_off = dying.begin(verb, "first", "k")
    street.wait_until_stuck(store)
    waiting, looking = living.begin("write", "second", "k"), living.begin("look", "look-1", "k")
    dying.kill()
    late = living.begin("write", "third", "k")
    seen = [looking.result(90), living.ask("look", "look-2", "k", timeout=90)]
    assert (waiting.result(90), late.result(90)) == ("committed", "committed")
    assert died(cut_off)
    seen.append(living.ask("look", "look-3", "k"))
    for left, right in seen:
        assert left == right, f"a reader sees half of a change: {seen}"
    first = [] if moment == "prepare" else ["first"]
    assert seen[-1][0][: 1 + len(first)] == ["before", *first]
    assert sorted(seen[-1][0]) == sorted(["before", *first, "second", "third"])


@pytest.mark.sampled(every=5)
@pytest.mark.parametrize(("journal", "locks"), PLACES)
def test_a_waiter_sees_no_partial_work_of_a_paused_process(
    streets: Any, journal: str, locks: str
) -> None:
    street = streets(journal, locks)
    paused, living = street.neighbour(), street.neighbour()
    assert living.ask("write", "before", "k") == "committed"
    paused.ask("stick", "right", "commit", "pause")
    first = paused.begin("write", "first", "k")
    street.wait_until_stuck("right")
    # It stops itself just after that, and an earlier SIGCONT would be lost.
    paused.wait_until_stopped()
    waiting = living.begin("write", "second", "k")
    if journal != "file":
        # Its coordination is taken over. With a file journal, others see that it is still alive.
        assert waiting.result(90) == "committed"
    paused.go_on()
    assert (waiting.result(90), first.result(90)) == ("committed", "committed")
    left, right = living.ask("look", "look", "k")
    assert left == right == ["before", "first", "second"]


@pytest.mark.sampled(every=3)
@pytest.mark.parametrize("journal", ["file", "postgres", "cluster"])
def test_a_lock_free_read_sees_no_partial_work_of_a_killed_process(
    streets: Any, journal: str
) -> None:
    street = streets(journal)
    dying, living = street.neighbour(), street.neighbour()
    assert dying.ask("write", "before", "k") == "committed"
    assert living.ask("read_whole", "k") == [["before"], ["before"]]
    dying.ask("stick", "right", "commit", "hang")
    cut_off = dying.begin("write", "first", "k")
    street.wait_until_stuck("right")
    eventually(lambda: "first" in street.lines("left", "k"), "the other store commits")
    assert living.ask("peek", "k") == [["before", "first"], ["before"]]
    reading = living.begin("read_whole", "k")
    assert living.ask("read_whole", "other") == [[], []], "other keys are not waited for"
    assert not reading.done()
    dying.kill()
    assert died(cut_off)
    assert reading.result(90) == [["before", "first"]] * 2


async def acquire_and_release(dsn: str, resource: str, requester: str) -> None:
    async with PostgresLockManager(dsn) as manager:
        granted = await manager.acquire_lock(resource, "exclusive", requester, 30)
        assert await manager.release_lock(granted.lock_id, requester)


@pytest.mark.long
@pytest.mark.parametrize(("journal", "locks"), [it for it in PLACES if it[0] != "cluster"])
def test_a_repeated_request_leaves_the_locks_of_an_open_transaction(
    streets: Any, journal: str, locks: str
) -> None:
    street = streets(journal, locks)
    # The survivor lacks a store, so it cannot finish the transaction.
    dying, living = street.neighbour(), street.neighbour(stores=["left"])
    dying.ask("stick", "right", "commit", "hang")
    cut_off = dying.begin("write", "first", "k")
    street.wait_until_stuck("right")
    dying.kill()
    assert died(cut_off)
    seconds = 5 if locks == "zookeeper" else 0.5

    def check_locked(name: str) -> None:
        with pytest.raises(NodeError, match="lock"):
            living.ask("write_left", name, ["k"], seconds)

    check_locked("before")
    if locks == "postgres":
        # A process that gets no response releases what it may have been granted.
        asyncio.run(acquire_and_release(living.options["server"], "left/k", "first"))
        check_locked("after-release")
    living.begin("write_left", "first", ["k"], 0.5).exception(60)
    check_locked("after")
    # This request gets the first of its locks, and gives up waiting for the second.
    blocker = street.neighbour(stores=["left"])
    blocker.ask("stick", "left", "prepare", "hang")
    blocker.begin("write_left", "blocker", ["z"], 60)
    street.wait_until_stuck("left")
    living.begin("write_left", "first", ["k", "z"], 0.5).exception(60)
    check_locked("after-timeout")
    street.neighbour()
    assert living.ask("write_left", "last", ["k"], 60) == "committed"
    assert street.lines("left", "k") == ["first", "last"]
    assert street.lines("right", "k") == ["first"]


def test_a_new_process_sees_no_partial_work_of_a_killed_one(streets: Any) -> None:
    street = streets("file")
    dying = street.neighbour()
    dying.ask("stick", "right", "commit", "hang")
    cut_off = dying.begin("write", "first", "k")
    street.wait_until_stuck("right")
    dying.kill()
    assert died(cut_off)
    later, last = street.neighbour(), street.neighbour()
    writing = [one.begin("write", f"w{at}", "k") for at, one in enumerate((later, last, later))]
    assert [one.result(90) for one in writing] == ["committed"] * 3
    left, right = last.ask("look", "look", "k")
    assert left == right and left[0] == "first" and len(left) == 4


@pytest.mark.long("torture")
def test_stores_agree_after_random_kills(streets: Any) -> None:
    seed = suite.seed()
    chance, street = random.Random(seed), streets("file", slowness=0.05)
    lanes = [street.neighbour() for _ in range(2)]
    told: dict[str, tuple[str, Future[Any]]] = {}
    until = time.monotonic() + SECONDS
    while time.monotonic() < until:
        running = [answer for _, answer in told.values() if not answer.done()]
        for node in lanes if len(running) < 6 else []:
            name, key = f"t{len(told)}", chance.choice("ab")
            verb = chance.choice(["write", "write", "saga", "look"])
            told[name] = (key if verb != "look" else "", node.begin(verb, name, key))
        if chance.random() < 0.2:
            at = chance.randrange(len(lanes))
            if chance.random() < 0.3:
                lanes[at].stop()
                wait([answer for _, answer in told.values()], chance.uniform(0, 0.5))
                lanes[at].go_on()
            else:
                lanes[at].kill()
                lanes[at] = street.neighbour()
        wait(running, chance.uniform(0, 0.2), return_when="FIRST_COMPLETED")
    wait([answer for _, answer in told.values()], 90)
    seen = {key: lanes[0].ask("look", f"last-{key}", key, timeout=90) for key in "ab"}
    check_history(seen, told, seed)


def check_history(
    seen: dict[str, Any], told: dict[str, tuple[str, Future[Any]]], seed: int
) -> None:
    """`seen` has both stores' final lines by key; `told` has each request's key and response."""
    for key, (left, right) in seen.items():
        assert left == right, f"SEED={seed}: the stores differ in {key}"
        assert len(left) == len(set(left)), f"SEED={seed}: a change of {key} is repeated"
    for name, (key, answer) in told.items():
        if isinstance(answer.exception(0), NodeDied):
            continue
        if not key:
            left, right = answer.result(0)
            assert left == right, f"SEED={seed}: {name} saw half of a change"
        elif answer.result(0) == "committed":
            assert name in seen[key][0], f"SEED={seed}: {name} is lost"


@pytest.mark.parametrize(
    ("left", "right", "read", "finding"),
    [
        ("xy", "x", "x", "the stores differ in a"),
        ("xy", "yx", "x", "the stores differ in a"),
        ("xyy", "xyy", "x", "a change of a is repeated"),
        ("y", "y", "x", "x is lost"),
        ("xy", "xy", "", "look saw half of a change"),
    ],
)
def test_the_checker_detects_a_planted_fault(
    left: str, right: str, read: str, finding: str
) -> None:
    def check(left: str, right: str, read: str) -> None:
        told = {"x": ("a", Future[Any]()), "y": ("a", Future[Any]()), "look": ("", Future[Any]())}
        told["x"][1].set_result("committed")
        told["y"][1].set_exception(NodeDied("killed"))
        told["look"][1].set_result([["x"], [*read]])
        check_history({"a": [[*left], [*right]]}, told, 1)

    check("x", "x", "x")
    check("xy", "xy", "x")
    with pytest.raises(AssertionError, match=finding):
        check(left, right, read)
