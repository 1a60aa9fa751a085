"""Random LangGraph programs that use a store, and a driver that runs them to completion.

A program is deterministic: branches that run in parallel use separate keys. The reference is
LangGraph's in-memory pair, from whose store the writes of a failed attempt are removed again.

    PYTHONPATH=.. python random_graphs.py compare FIRST_SEED COUNT FOLDER
    PYTHONPATH=.. python random_graphs.py kill FIRST_SEED COUNT FOLDER
"""

from __future__ import annotations

import asyncio
import contextvars
import json
import os
import random
import signal
import sys
import threading
import traceback
import warnings
from collections.abc import Callable, Generator
from dataclasses import dataclass, field
from itertools import count
from operator import add
from pathlib import Path
from typing import Annotated, Any, TypedDict
from uuid import uuid4

from langgraph.checkpoint.memory import InMemorySaver
from langgraph.func import entrypoint, task
from langgraph.graph import START, StateGraph
from langgraph.store.memory import InMemoryStore
from langgraph.types import Command, RetryPolicy, Send, interrupt

from suite import budgeted
from unanimity import SqliteStore, sync
from unanimity.contrib.langgraph import LangGraphCheckpointer, LangGraphStore

RETRY = RetryPolicy(initial_interval=0.001, jitter=False, max_attempts=9, retry_on=ConnectionError)
Body = list[tuple[Any, ...]]
Stages = list[tuple[str, list[Body]]]


class State(TypedDict):
    """What the nodes have read."""

    log: Annotated[list[Any], add]


class FatalError(Exception):
    """Fails a run; the driver resumes it."""


@dataclass
class Program:
    """A graph or an entrypoint, and how it is invoked."""

    stages: Stages
    is_functional: bool
    is_async: bool
    durability: str


class Programs:
    """Draws programs. With `for_kills`, only those whose result a kill cannot change."""

    def __init__(self, seed: int, *, for_kills: bool) -> None:
        """Use this seed."""
        self.chance, self.for_kills, self.ids = random.Random(seed), for_kills, count()

    def program(self) -> Program:
        """Draw a program."""
        chance = self.chance
        modes = ["sync", "async", "async"] + ([] if self.for_kills else ["exit"])
        is_functional = chance.random() < 0.25
        stages = [("node", [self.body(0, False)])] if is_functional else self.stages(0, False)
        return Program(stages, is_functional, chance.random() < 0.5, chance.choice(modes))

    def stages(self, depth: int, is_parallel: bool, is_stored: bool = True) -> Stages:
        """Draw the steps of a graph."""
        stages: Stages = []
        for _ in range(self.chance.randint(1, 2 if depth else 3)):
            kind = self.chance.choice(["node", "node", "parallel", "send"])
            if stages and stages[-1][0] == kind == "send":
                # Each sender would send again, and two tasks would share their keys.
                kind = "node"
            width = 2 if kind == "parallel" else 1
            bodies = [
                self.body(depth, is_parallel or kind != "node", is_stored) for _ in range(width)
            ]
            stages.append((kind, bodies))
        return stages

    def body(self, depth: int, is_parallel: bool, is_stored: bool = True) -> Body:
        """Draw the operations of a node or task."""
        chance = self.chance
        kinds = ["increment", "increment", "append", "delete", "search", "helper", "retry"]
        if is_stored:
            kinds += ["interrupt"]
            kinds += ["task", "tasks", "subgraph", "unstored"] if depth < 2 - is_parallel else []
        if not self.for_kills:
            # An error cancels parallel branches at arbitrary points.
            kinds += ["background"] + ([] if is_parallel else ["fatal"])
        chosen = [chance.choice(kinds) for _ in range(chance.randint(1, 4))]
        if self.for_kills and {"task", "tasks", "subgraph", "interrupt"} & set(chosen):
            # LangGraph numbers the calls of a retry differently from those of a resumed run.
            chosen = [kind for kind in chosen if kind != "retry"]
        body: Body = []
        for kind in chosen:
            argument: Any = chance.choice("ab")
            if kind in ("task", "tasks"):
                width = 1 if kind == "task" else 3
                argument = [self.body(depth + 1, is_parallel or width > 1) for _ in range(width)]
            elif kind in ("subgraph", "unstored"):
                argument = self.stages(depth + 1, is_parallel, kind == "subgraph")
            body.append((kind, next(self.ids), argument))
        return body


@dataclass
class World:
    """One execution of a program."""

    program: Program
    store: Any
    name: str
    for_kills: bool = False
    tick: Callable[[], None] = lambda: None
    failed: set[Any] = field(default_factory=set)
    background: list[tuple[contextvars.Context, Any]] = field(default_factory=list)
    # For the reference: the writes of each item that are not discarded, each with its attempt.
    versions: dict[Any, list[tuple[list[Any], Any]]] = field(default_factory=dict)

    def write(self, attempt: list[Any], lane: str, key: str, value: Any) -> tuple[Any, ...]:
        """Note a write, and return its call."""
        item = ((self.name, lane), key)
        self.versions.setdefault(item, []).append((attempt, value))
        attempt.append((item, attempt))
        return ("put", *item, value) if value is not None else ("delete", *item)

    def discard(self, attempt: list[Any]) -> None:
        """Remove the writes of a failed attempt from the reference store."""
        if not isinstance(self.store, InMemoryStore) or self.program.durability == "exit":
            return
        for item, writer in attempt:
            left = self.versions[item] = [
                one for one in self.versions[item] if one[0] is not writer
            ]
            self.store.put(*item, left[-1][1] if left else None)

    def steps(self, body: Body, lane: str, attempt: list[Any]) -> Generator[Any, Any, list[Any]]:
        """Interpret a body: yield calls, and receive their results."""
        log: list[Any] = []
        for kind, id, argument in body:
            self.tick()
            # After a kill, a caller would see what its finished tasks wrote later.
            inner = f"{lane}/{id}" if self.for_kills else lane
            if kind == "increment":
                item = yield ("get", (self.name, lane), argument)
                log.append(number := item.value["n"] if item else 0)
                yield self.write(attempt, lane, argument, {"n": number + 1})
            elif kind == "append":
                yield self.write(attempt, lane, str(uuid4()), {"by": id})
            elif kind == "helper":
                yield ("helper", self.write(attempt, lane, str(uuid4()), {"by": id}))
            elif kind == "delete":
                yield self.write(attempt, lane, argument, None)
            elif kind == "search":
                found = yield ("search", (self.name, lane))
                log.append(sorted(json.dumps(item.value) for item in found))
            elif kind == "background":
                call = ("put", (self.name, "background"), str(uuid4()), {"by": id})
                self.background.append((contextvars.copy_context(), call))
            elif kind == "interrupt":
                log.append(interrupt(id))
            elif kind in ("retry", "fatal"):
                if (id, lane) not in self.failed:
                    self.failed.add((id, lane))
                    raise ConnectionError if kind == "retry" else FatalError
            elif kind in ("task", "tasks"):
                lanes = [inner] if kind == "task" else [f"{lane}/{id}-{n}" for n in range(3)]
                calls = [
                    task(self.function(one, at), name=f"task{id}", retry_policy=RETRY)()
                    for one, at in zip(argument, lanes, strict=True)
                ]
                log.append((yield ("wait", calls)))
            else:
                graph = self.graph(argument, inner, attempt if kind == "unstored" else None)
                compiled = graph.compile(checkpointer=False if kind == "unstored" else None)
                # LangGraph fails if a graph without a checkpointer inherits the mode "sync".
                durability = "async" if kind == "unstored" else None
                log.append((yield ("invoke", compiled, durability))["log"])
        return log

    def call(self, name: str, *arguments: Any) -> Any:
        """Make a call of `steps`."""
        if name == "wait":
            return [one.result() for one in arguments[0]]
        if name == "invoke":
            return arguments[0].invoke({"log": []}, durability=arguments[1])
        if name == "helper":
            run = contextvars.copy_context().run
            thread = threading.Thread(target=run, args=(self.call, *arguments[0]))
            thread.start()
            return thread.join()
        return getattr(self.store, name)(*arguments, **({"limit": 999} if name == "search" else {}))

    async def acall(self, name: str, *arguments: Any) -> Any:
        """Make a call of `steps`."""
        if name == "wait":
            results = await asyncio.gather(*arguments[0], return_exceptions=True)
            for error in (one for one in results if isinstance(one, BaseException)):
                raise error
            return results
        if name == "invoke":
            return await arguments[0].ainvoke({"log": []}, durability=arguments[1])
        if name == "helper":
            return await asyncio.create_task(self.acall(*arguments[0]))
        options = {"limit": 999} if name == "search" else {}
        return await getattr(self.store, f"a{name}")(*arguments, **options)

    def function(self, body: Body, lane: str, owner: list[Any] | None = None) -> Any:
        """Make the function of a node, task or entrypoint."""

        def begin(given: Any) -> tuple[list[Any], Any]:
            attempt: list[Any] = []
            at = f"{lane}/{given['sent']}" if given and "sent" in given else lane
            return attempt, self.steps(body, at, attempt)

        def finish(attempt: list[Any], log: list[Any]) -> Any:
            if owner is not None:
                owner.extend(attempt)
            return {"log": [log]}

        def run(given: Any = None) -> Any:
            (attempt, steps), result = begin(given), None
            try:
                while True:
                    result = self.call(*steps.send(result))
            except StopIteration as end:
                return finish(attempt, end.value)
            except BaseException:
                self.discard(attempt)
                raise

        async def arun(given: Any = None) -> Any:
            (attempt, steps), result = begin(given), None
            try:
                while True:
                    result = await self.acall(*steps.send(result))
            except StopIteration as end:
                return finish(attempt, end.value)
            except BaseException:
                self.discard(attempt)
                raise

        return arun if self.program.is_async else run

    def graph(self, stages: Stages, lane: str, owner: list[Any] | None = None) -> Any:
        """Build a graph whose stages run one after the other."""
        graph, previous = StateGraph(State), [START]
        for number, (kind, bodies) in enumerate(stages):
            names = [f"{kind}{number}-{at}" for at in range(len(bodies))]
            for at, (name, body) in enumerate(zip(names, bodies, strict=True)):
                own = f"{lane}/p{at}" if kind == "parallel" else lane
                graph.add_node(name, self.function(body, own, owner), retry_policy=RETRY)
                if kind == "send":
                    sends = [Send(name, {"sent": f"s{n}"}) for n in range(2)]
                    graph.add_conditional_edges(previous[0], lambda _, sends=sends: sends, [name])
                else:
                    graph.add_edge(previous[0], name)
            previous = names
        return graph

    def compile(self, checkpointer: Any) -> Any:
        """Build the program."""
        stages = self.program.stages
        if self.program.is_functional:
            function = self.function(stages[0][1][0], "top")
            return entrypoint(checkpointer, self.store, retry_policy=RETRY)(function)
        return self.graph(stages, "top").compile(checkpointer, store=self.store)

    def complete(self, checkpointer: Any) -> dict[str, Any]:
        """Run or resume until the end; returns the state, and the store after each run."""
        agent, config = self.compile(checkpointer), {"configurable": {"thread_id": self.name}}
        given: Any = None if checkpointer.get_tuple(config) else {"log": []}
        options, stores = {"durability": self.program.durability}, []
        # With `durability="exit"`, LangGraph repeats the interrupts of some subgraphs forever.
        for _ in range(100 if self.for_kills else 10):
            try:
                if self.program.is_async:
                    result = asyncio.run(agent.ainvoke(given, config, **options))
                else:
                    result = agent.invoke(given, config, **options)
                waiting = (result or {}).get("__interrupt__")
                given = Command(resume={one.id: f"yes {one.value}" for one in waiting or ()})
            except FatalError:
                waiting, given = True, None
            while self.background:
                context, call = self.background.pop()
                context.run(self.call, *call)
            stores.append(self.items())
            if not waiting:
                break
        return {"state": agent.get_state(config).values, "stores": stores}

    def items(self) -> list[Any]:
        """Return the items, without the random keys."""
        found = self.store.search((self.name,), limit=9999)
        return sorted(
            [one.namespace[1], one.key * (len(one.key) == 1), str(one.value)] for one in found
        )


def expected(program: Program, name: str, *, for_kills: bool = False) -> dict[str, Any]:
    """Run a program on LangGraph's own checkpointer and store."""
    return World(program, InMemoryStore(), name, for_kills).complete(InMemorySaver())


def compare(seed: int, memory: Any) -> None:
    """Run a random program on a memory and on the reference."""
    program, name = Programs(seed, for_kills=False).program(), f"graph{seed}"
    store = LangGraphStore(memory)
    actual = World(program, store, name).complete(LangGraphCheckpointer(memory))
    wanted = expected(program, name)
    assert actual == wanted, f"seed {seed}: {program}\n{actual}\n{wanted}"
    assert not store._buffer.visible(), f"seed {seed}: writes are still buffered"


def in_child(work: Callable[[], None]) -> int:
    """Run a function in a forked process, which saves importing LangGraph again."""
    if (child := os.fork()) == 0:
        try:
            work()
        except BaseException:
            traceback.print_exc()
            os._exit(1)
        os._exit(0)
    return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])


def compare_with_kills(seed: int, folder: Path) -> int:
    """Kill a random program up to three times, and compare its end; returns the number of kills."""
    program, name = Programs(seed, for_kills=True).program(), f"graph{seed}"
    wanted, chance = expected(program, name, for_kills=True), random.Random(seed)

    def run(last_tick: int) -> None:
        ticks = count(1)

        def tick() -> None:
            if next(ticks) == last_tick:
                os.kill(os.getpid(), signal.SIGKILL)

        class Killed(LangGraphCheckpointer):
            async def _put(self, *arguments: Any) -> Any:
                tick()
                return (await super()._put(*arguments), tick())[0]

            async def _put_writes(self, *arguments: Any) -> None:
                await super()._put_writes(*arguments)
                tick()

        rows = SqliteStore(folder / f"{name}.db")
        with sync.Memory(rows, journal=folder / f"{name}-journal.db") as memory:
            actual = World(program, LangGraphStore(memory), name, True, tick).complete(
                Killed(memory)
            )
        ends = [(one["state"], one["stores"][-1]) for one in (actual, wanted)]
        assert ends[0] == ends[1], f"seed {seed}: {program}\n{ends[0]}\n{ends[1]}"

    for kills, last_tick in enumerate([chance.randint(3, 18) for _ in range(3)] + [0]):
        code = in_child(lambda: run(last_tick))  # noqa: B023
        if code != -signal.SIGKILL:
            assert code == 0, f"seed {seed} differs after {kills} kills"
            return kills
    raise AssertionError("the last run is not killed")


def main(mode: str, first: int, number: int, folder: Path) -> None:
    """Compare many programs, and print how many; stops at the first difference."""
    warnings.filterwarnings("ignore", "`durability` has no effect")
    seeds = range(first, first + number)
    if mode == "kill":
        # Before the first fork, so that each child finds the modules loaded.
        LangGraphCheckpointer.put, LangGraphStore.batch  # noqa: B018
        print(f"{sum(compare_with_kills(seed, folder) for seed in budgeted(seeds, 120))} kills")
        return
    for start in range(0, number, 100):
        with sync.Memory(SqliteStore(folder / f"{first + start}.db"), journal="memory:") as memory:
            for seed in seeds[start : start + 100]:
                compare(seed, memory)
                print(f"{seed - first + 1} programs without a difference", flush=True)


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]), int(sys.argv[3]), Path(sys.argv[4]))
