"""Generates a workflow with broken steps and a fix, and decides which effects a run can have.

`execute` runs a program on the engine. `can_end` is the reference, which knows nothing of reruns.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterator
from copy import deepcopy
from dataclasses import dataclass, field
from itertools import count
from random import Random

from unanimity import Permanent, durable
from unanimity._workflows.replay.context_variables import CURRENT_TASK

CALLS = ("read", "change", "reserve")
EDITS = ("repair", "repair", "add a read", "add a read", "add a change", "reword", "remove", "swap")
INCIDENTS: dict[int, Incident] = {}


@dataclass
class Node:
    """A call, or a construct with blocks of further nodes."""

    kind: str
    label: int
    blocks: list[list[Node]] = field(default_factory=list)
    step: str = ""
    fault: str = ""
    flag: bool = False
    memo: str = ""

    def __repr__(self) -> str:
        words = (self.step or self.kind, self.label, self.fault, self.flag, self.memo, *self.blocks)
        return f"({' '.join(str(it) for it in words if it)})"


def walk(block: list[Node]) -> Iterator[tuple[list[Node], Node]]:
    for node in block:
        yield block, node
        for inner in node.blocks:
            yield from walk(inner)


class Incident:
    """A program, and a provider that applies one effect for each idempotency key."""

    def __init__(self, seed: int) -> None:
        self.seed, self.random, self.labels = seed, Random(seed), count(1)
        self.nodes: dict[int, Node] = {}
        self.program = [*self.block(0), self.call("change", "error")]
        self.edit, self.is_fixed = self.random.choice(EDITS), False
        self.applied: dict[str, int] = {}
        self.undone: set[str] = set()
        self.succeeded: set[int] = set()
        self.children: set[int] = set()
        self.child_code: dict[int, list[list[Node]]] = {}
        self.executed: list[str] = []
        INCIDENTS[seed] = self

    def node(self, kind: str, *blocks: list[Node], **fields) -> Node:
        node = Node(kind, next(self.labels), list(blocks), **fields)
        return self.nodes.setdefault(node.label, node)

    def call(self, kind: str = "", fault: str | None = None) -> Node:
        pick = self.random.choices
        kind = kind or pick(CALLS, (3, 6, 1))[0]
        if fault is None:
            fault = pick(("", "error", "lost", "rejected"), (15, 1, 1, 1))[0]
        step, has_id = f"{kind}{self.random.randrange(4)}", self.random.random() < 0.1
        return self.node(kind, step=step, fault=fault, flag=has_id)

    def block(self, depth: int) -> list[Node]:
        size = self.random.randint(1, 2 if depth else 4)
        return [self.construct(depth + 1) for _ in range(size)]

    def construct(self, depth: int) -> Node:
        random = self.random
        if random.random() < 0.2 + 0.27 * depth:
            return self.call()
        kinds = "fallback fallback branches branches child cleanup timeout receive sleep"
        kind, flag = random.choice(kinds.split()), random.random() < 0.5
        blocks = [] if kind == "sleep" else [self.block(depth)]
        if kind == "fallback":
            last = self.call(fault=random.choice(("error", "lost", "rejected")))
            blocks.insert(0, [*(self.block(depth) if flag else ()), last])
        elif kind in ("branches", "receive"):
            blocks.append(self.block(depth))
        elif kind == "timeout":
            blocks.insert(0, [self.call(fault="slow")])
        return self.node(kind, *blocks, flag=flag)

    def fix(self) -> None:
        """Repair all steps, and edit the program."""
        self.is_fixed, self.before = True, repr(self.program)
        places = [it for it in walk(self.program) if it[1].kind in CALLS and it[1].fault != "slow"]
        # A completed child is reused like a step, whatever its code has become.
        closed = {it.label for done in self.children for _, it in walk([self.nodes[done]])}
        block, node = self.random.choice([it for it in places if it[1].label not in closed])
        at = block.index(node)
        # The steps whose recorded calls are no longer the right ones.
        self.displaced = {node.step} if self.edit in ("remove", "swap") else set()
        if self.edit.startswith("add"):
            kind = self.edit.split()[-1]
            block.insert(at, self.node(kind, step=f"{kind}_added"))
        elif self.edit == "reword":
            node.memo = "reworded"
        elif self.edit == "remove":
            for _, outer in walk(self.program):
                first = walk(outer.blocks[0]) if outer.kind == "fallback" else ()
                if node.fault and any(it is node for _, it in first):
                    self.displaced.update(it.step for _, it in walk(outer.blocks[1]))
            del block[at]
        elif self.edit == "swap" and not any(it.fault for _, it in walk(block[at - 1 : at])):
            block.insert(max(at - 1, 0), block.pop(at))

    def effects(self) -> Counter[int]:
        return Counter(label for key, label in self.applied.items() if key not in self.undone)

    def is_possible(self, end: str) -> bool:
        """Whether a single run of the program can have these effects, and end like this."""
        program = deepcopy(self.program) if self.child_code else self.program
        # A child whose error led to a fallback does not run again, so an edit cannot affect it.
        for _, node in walk(program):
            node.blocks = self.child_code.get(node.label, node.blocks)
        labels = {it.label for _, it in walk(program)}
        return self.effects().keys() <= labels and self.can_end(program, end, end != "ok")

    def is_untouched(self, block: list[Node]) -> bool:
        return self.effects().keys().isdisjoint(it.label for _, it in walk(block))

    def can_end(self, block: list[Node], end: str, is_undone: bool) -> bool:
        """`end` is "ok", "failed" or "cancelled". `is_undone`: it is compensated afterwards."""
        if not block or (end == "cancelled" and self.is_untouched(block)):
            return end != "failed"
        first, *rest = block
        if self.node_can_end(first, "ok", is_undone) and self.can_end(rest, end, is_undone):
            return True
        return end != "ok" and self.node_can_end(first, end, is_undone) and self.is_untouched(rest)

    def node_can_end(self, node: Node, end: str, is_undone: bool) -> bool:
        can, blocks, found = self.can_end, node.blocks, self.effects()[node.label]
        if node.kind == "change":
            is_failed = bool(node.fault) and node.label not in self.succeeded
            return found == 1 if end == "ok" else found <= 1 and (end != "failed" or is_failed)
        if node.kind in (*CALLS, "sleep"):
            is_kept = node.kind == "reserve" and end == "ok" and not is_undone
            return found == is_kept and (end != "failed" or bool(node.fault))
        if node.kind in ("fallback", "timeout"):
            if can(blocks[0], "failed", True) and can(blocks[1], end, is_undone):
                return True
            is_first = end != "failed" and can(blocks[0], end, is_undone or end != "ok")
            return is_first and self.is_untouched(blocks[1])
        if node.kind == "branches":
            others = "ok" if end == "ok" else "cancelled"
            is_each = all(can(it, end, is_undone) or can(it, others, is_undone) for it in blocks)
            return is_each and any(can(it, end, is_undone) for it in blocks)
        if node.kind == "receive":
            taken, other = blocks[:: 1 if node.flag else -1]
            return can(taken, end, is_undone) and self.is_untouched(other)
        return can(blocks[0], end, end != "ok" if node.kind == "child" else is_undone)


async def perform(seed: int, label: int, memo: str) -> None:
    incident, key = INCIDENTS[seed], durable.idempotency_key()
    node = incident.nodes[label]
    fault = "" if incident.is_fixed else node.fault
    incident.executed.append(node.step)
    if node.kind != "read" and fault in ("", "lost"):
        incident.applied.setdefault(key, label)
    if fault == "slow":
        raise durable.RetryAfter(3_000)
    if fault:
        raise (Permanent if fault == "rejected" else ValueError)("broken")
    incident.succeeded.add(label)


async def undo(seed: int) -> None:
    INCIDENTS[seed].undone.add(durable.idempotency_key())


STEPS = {
    name: durable.step(name=name, max_retries=0, **options)(perform)
    for kind, options in zip(CALLS, ({"read_only": True}, {}, {"compensation": undo}), strict=True)
    for name in (f"{kind}{suffix}" for suffix in (*range(4), "_added"))
}


@durable.step
async def clean_up(label: int) -> None: ...


@durable.step
async def ask(topic: str) -> None:
    workflows, task, _, _ = CURRENT_TASK.get()
    await workflows.service.send(task.run_id, topic)


async def execute(seed: int, block: list[Node]) -> None:
    for node in block:
        if node.kind in CALLS:
            memo = f"{node.memo} {node.flag and (durable.now(), str(durable.uuid4()))}"
            await STEPS[node.step](seed, node.label, memo)
        elif node.kind == "sleep":
            await durable.sleep(10)
        elif node.kind == "child" and node.flag:
            handle = await durable.start_child(child, seed, node.label)
            await handle.send("go", node.label)
            await handle.result()
        elif node.kind == "child":
            await child(seed, node.label)
        elif node.kind == "branches":
            ends = durable.map(
                lambda it: execute(seed, it), node.blocks, return_exceptions=node.flag
            )
            for error in filter(None, await ends):
                raise error
        else:
            await execute_guarded(seed, node)


async def execute_guarded(seed: int, node: Node) -> None:
    try:
        if node.kind == "receive":
            if node.flag:
                await ask(f"topic{node.label}")
            await durable.receive(f"topic{node.label}", timeout_seconds=300)
        else:
            with durable.saga():
                seconds = 300 if node.kind == "timeout" else None
                await asyncio.wait_for(execute(seed, node.blocks[0]), seconds)
    except Exception as error:
        if isinstance(error, durable.StepFailed):
            INCIDENTS[seed].applied["the workflow has seen a stop"] = 0
        if node.kind == "cleanup":
            await clean_up(node.label)
            raise
        await execute(seed, node.blocks[1])
    else:
        if node.kind == "receive":
            await execute(seed, node.blocks[0])


@durable.workflow
async def child(seed: int, label: int) -> None:
    node = INCIDENTS[seed].nodes[label]
    INCIDENTS[seed].child_code[label] = deepcopy(node.blocks)
    if node.flag:
        await durable.receive("go")
    await execute(seed, node.blocks[0])
    INCIDENTS[seed].children.add(label)


@durable.workflow
async def generated(seed: int) -> None:
    await execute(seed, INCIDENTS[seed].program)
