"""The matrix of guarantees: every kind of work meets every event, in real processes.

An event is one function for all kinds, and its docstring is the guarantee. `MATRIX` has a cell for
each pair, and generates the reference page.
"""

from __future__ import annotations

import asyncio
import inspect
import json
import os
import signal
import socket
import sys
from contextlib import AsyncExitStack
from dataclasses import dataclass, field
from itertools import product

import pytest

import forked
from programs.guarantee_work import KINDS
from servers.server_places import free_ports
from suite import ROOT, rotated
from unanimity import CoordinationType, RaftConsensusService
from waiting import PATIENCE, until

PAGE = ROOT / "docs" / "reference" / "guarantees.md"
EVENTS = {}


class Process:
    """A process of `guarantee_work`. Calling it executes a command."""

    def __init__(self, child, reader, writer):
        self.child, self.reader, self.writer = child, reader, writer

    async def __call__(self, *command):
        self.writer.write(json.dumps(command).encode() + b"\n")
        return json.loads(await asyncio.wait_for(self.reader.readline(), 2 * PATIENCE))

    async def exit(self):
        """Close its service. It fails unless its threads and descriptors are released."""
        self.writer.write_eof()
        assert await asyncio.to_thread(self.child.wait, PATIENCE) == 0

    def kill(self):
        self.child.kill()
        self.child.wait()
        self.writer.close()


class World:
    """The processes of one cell, and their log."""

    def __init__(self, folder, journal, kind, style):
        self.folder, self.journal = folder, journal
        self.title, self.kind, self.style = kind, KINDS[kind], style
        self.processes = []
        (folder / "log").touch()

    async def process(self, name="second", has_timeout=False):
        settings = json.dumps([self.title, self.journal, name, self.style, has_timeout])
        if any(it.child.returncode is None for it in self.processes):
            (self.folder / "shared").touch()
        ours, theirs = socket.socketpair()
        with theirs:
            program = [sys.executable, "-m", "programs.guarantee_work", settings]
            child = forked.Popen(program, stdin=theirs, cwd=self.folder)
        self.processes.append(Process(child, *await asyncio.open_connection(sock=ours)))
        return self.processes[-1]

    async def begin(self, condition="hold", **options):
        """Start the work in the first process, and wait for its call."""
        self.condition = self.folder / condition
        self.condition.touch()
        first = await self.process("first", **options)
        await first("start", "work")
        await until(self.log, "the call")
        return first

    async def release(self, process):
        """Check that nothing follows the call while it is held, and then let it end."""
        await process("overtake")
        assert self.log() == ["begin"]
        self.condition.unlink()

    def log(self, name=""):
        lines = (self.folder / "log").read_text().splitlines()
        return [line.split()[1] for line in lines if line.startswith(name)]

    async def finish(self, process, is_undone=False):
        """Wait for the end of the work, check that no calls overlapped, and count them."""
        assert await process("finish") == ("aborted" if is_undone else self.kind.outcome)
        if self.kind.has_next and not is_undone:
            await until(lambda: "next" in self.log(), "the following step")
        await until(lambda: "undo" in self.log() or not is_undone, "the compensation")
        log = self.log()
        count = log.count("begin")
        assert log[: 2 * count] == ["begin", "end"] * count
        assert ("next" if is_undone else "undo") not in log
        return count


def event(title):
    return lambda function: EVENTS.setdefault(title, function)


@event("timeout")
async def _(world, is_aborted=False):
    """An async function is cancelled, and is retried once its attempt has ended. A synchronous
    function is awaited, and its result is used.
    """
    first = await world.begin(has_timeout=True)
    if is_aborted:
        await until(lambda: "undo" in world.log())
        world.condition.unlink()
        assert await first("finish") == "aborted"
        return await until(lambda: world.log()[-2:] == ["end", "undo"], "the second abort")

    async def is_listed():
        return world.style == "async" or "waiting for its thread" in await first("stuck")

    await until(is_listed, "that stuck lists the attempt")
    await world.release(first)
    assert (await world.finish(first) == 1) == (world.style == "sync")
    assert (world.folder / "cancelled").exists() == (world.style == "async")


@event("cancellation")
async def _(world, is_undone=True):
    """The call is not retried. It is compensated and unlocked once its attempt has ended."""
    first = await world.begin()
    await first("cancel")
    await world.release(first)
    assert await world.finish(first, is_undone) == 1


@event("`close()`")
async def _(world, is_undone=False):
    """After the drain time, the service starts nothing. It keeps the work of a running attempt
    until that has ended, while other processes take over the rest. The interruption is not a
    failure.
    """
    first = await world.begin()
    await first("start_bystander")
    await first("close", 0)
    second = await world.process()
    assert await second("finish", "bystander") == "committed"
    await world.release(second)
    assert await world.finish(second, is_undone) <= 2
    assert world.log("first") == ["begin", "end"]


@event("SIGTERM")
async def _(world, calls=1):
    """If the signal's handler closes the service, a call that ends within the drain time is
    recorded, and is not repeated.
    """
    first = await world.begin()
    os.kill(first.child.pid, signal.SIGTERM)
    await until((world.folder / "draining").exists)
    world.condition.unlink()
    await first.exit()
    assert await world.finish(await world.process()) <= calls


@event("kill")
async def _(world, is_undone=False):
    """The next process repeats the call, and finishes the work."""
    (await world.begin()).kill()
    (world.folder / "log").write_text("")
    world.condition.unlink()
    assert await world.finish(await world.process(), is_undone) == (0 if is_undone else 1)


@event("outage")
async def _(world, is_undone=False):
    """The call is retried until its target is back, without using up the default retries.
    Meanwhile, `stuck` lists the error.
    """
    first = await world.begin("outage")
    if is_undone:
        assert await world.finish(first, is_undone) == 1
        return
    # No kind makes more than five attempts by default.
    await until(lambda: world.log().count("end") > 5 or {"next", "undo"} & {*world.log()})
    stuck = await first("stuck")
    world.condition.unlink()
    assert await world.finish(first) > 6
    assert "the target is down" in stuck


@event("permanent error")
async def _(world, is_retried=False, is_overtaken=False):
    """After `Permanent`, the call is not retried. Undecided work is aborted. Decided work waits for
    an operator, and `stuck` lists the error.
    """
    first = await world.begin("error")
    await until(lambda: "end" in world.log(), "the error")
    if world.kind.is_undone:
        assert await first("finish") == "aborted"
    else:
        await first("overtake")
        assert "the target rejects it" in await first("stuck")
    if is_retried:
        await until(lambda: world.log().count("end") > 1)
    else:
        assert world.log().count("begin") == 1
    await until(lambda: "next" in world.log() or not is_overtaken)
    assert ("next" in world.log()) == is_overtaken


@event("second process")
async def _(world, calls=1):
    """Another process does not run the same work, even if it receives the same request. Later
    changes to the same key or stream wait for it, even during a rolling deployment.
    """
    first, second = await world.begin(), await world.process()
    if world.kind.is_ordered:
        await first("drain")
    await second("start", "work")
    if world.kind.is_ordered:
        await second("start", "later")
    await world.release(second)
    await until(lambda: "later" in world.log() or not world.kind.is_ordered, "the later change")
    assert 1 <= await world.finish(second) <= calls


@event("failed `gather`")
async def _(world, is_undone=False):
    """The call is retried or undone only once the other tasks of its `gather` have finished."""
    (other := world.folder / "gather").touch()
    first = await world.begin()
    await until(lambda: not other.exists(), "the error of the other task")
    await world.release(first)
    assert await world.finish(first, is_undone) == (1 if is_undone else 2)


@dataclass
class Cell:
    """Whether a guarantee holds. If it differs, `arguments` tell the event's function how."""

    verdict: str
    reason: str = ""
    arguments: dict = field(default_factory=dict)


YES = Cell("yes")
UNLIMITED = Cell("n/a", "This function has no timeout.")
DECIDED = Cell("differs", "This work cannot be cancelled, and continues.", {"is_undone": False})
PUBLISHED = Cell("n/a", "A published event cannot be cancelled.")
ABORTED = Cell(
    "differs", "The transaction is not decided yet, so it is aborted.", {"is_undone": True}
)
TWO_ABORTS = Cell(
    "differs",
    "The transaction is aborted. The store receives the abort immediately, and "
    "again once the attempt has ended.",
    {"is_aborted": True},
)
BOUNDED = Cell(
    "yes", "If a synchronous step outlasts the timeouts of all its retries, the saga is aborted."
)
UNDRAINED = Cell(
    "differs",
    "Closing waits for this call only while it is running in a thread. The next process may "
    "repeat the call.",
    {"calls": 2},
)
RETRIED = Cell("differs", "`Permanent` is retried like any other error.", {"is_retried": True})
SET_ASIDE = Cell(
    "differs", "The event is parked, and its stream continues.", {"is_overtaken": True}
)
DROPPED = Cell(
    "yes", "If its run has finished, a message is dropped, and listed until it is dismissed."
)

# The columns are in the order of the events.
MATRIX = {
    "workflow step": (YES, YES, YES, YES, YES, YES, YES, YES, YES),
    "transaction function": (UNLIMITED, YES, YES, UNDRAINED, YES, YES, YES, YES, YES),
    "workflow compensation": (UNLIMITED, DECIDED, YES, YES, YES, YES, RETRIED, YES, YES),
    "saga step": (BOUNDED, YES, YES, YES, YES, YES, YES, YES, YES),
    "saga compensation": (YES, DECIDED, YES, YES, YES, YES, YES, YES, YES),
    "choreographed step": (YES, DECIDED, YES, YES, YES, YES, YES, YES, YES),
    "eventual operation": (YES, DECIDED, YES, YES, YES, YES, YES, YES, YES),
    "outbox request": (YES, DECIDED, YES, YES, YES, YES, YES, YES, YES),
    "projection": (YES, DECIDED, YES, UNDRAINED, YES, YES, YES, UNDRAINED, YES),
    "event handler": (YES, PUBLISHED, YES, YES, YES, YES, SET_ASIDE, YES, YES),
    "prepare of a Python store": (
        TWO_ABORTS,
        YES,
        ABORTED,
        YES,
        ABORTED,
        ABORTED,
        YES,
        YES,
        ABORTED,
    ),
    "commit of a Python store": (YES, DECIDED, YES, YES, YES, YES, RETRIED, YES, YES),
    "start and message in a transaction": (YES, DECIDED, YES, YES, YES, YES, DROPPED, YES, YES),
}


def _cases():
    """Return the cases of the gate, and the long suite's share of the other styles and journals."""
    gate, others = [], []
    for journal, (kind, cells) in product(("file", "postgres", "cluster"), MATRIX.items()):
        for title, cell in zip(EVENTS, cells, strict=True):
            styles = ("async",) if "gather" in title else KINDS[kind].styles
            for style in styles if cell.verdict != "n/a" else ():
                is_in_gate = journal == "file" and (style == styles[0] or kind == "workflow step")
                marks = [] if is_in_gate else [pytest.mark.long]
                if cell.verdict == "**no**":
                    known = {"reason": cell.reason, "raises": AssertionError}
                    marks.append(pytest.mark.xfail(strict=True, **known))
                id = f"{journal}-{kind}-{style}-{title.replace('`', '').strip('()')}".replace(
                    " ", "_"
                )
                case = pytest.param(journal, kind, style, title, cell, marks=marks, id=id)
                (gate if is_in_gate else others).append(case)
    return [*gate, *rotated(others, every=7)]


@pytest.fixture
async def journal(request, tmp_path):
    if request.param == "file":
        yield "journal.db"
    elif request.param == "postgres":
        postgres = request.getfixturevalue("postgres")
        yield postgres.dsn(postgres.create_database())
    else:
        places = zip(("a", "b", "c", "first", "second"), free_ports(5), strict=True)
        peers = [f"{name}=127.0.0.1:{port}" for name, port in places]
        async with AsyncExitStack() as stack:
            for name in "abc":
                node = RaftConsensusService(name, peers, 1_500, 60, data_dir=tmp_path / name)
                await stack.enter_async_context(node)
            yield peers


@pytest.mark.parametrize(
    ("journal", "kind", "style", "title", "cell"), _cases(), indirect=["journal"]
)
async def test_the_guarantee_holds(tmp_path, journal, kind, style, title, cell):
    world = World(tmp_path, journal, kind, style)
    try:
        await EVENTS[title](world, **cell.arguments)
        for process in world.processes:
            if process.child.returncode is None:
                await process.exit()
    finally:
        print((tmp_path / "log").read_text())
        for process in world.processes:
            process.kill()


def test_every_kind_of_work_has_its_cells():
    assert MATRIX.keys() == KINDS.keys()
    assert {kind.type for kind in KINDS.values()} == set(CoordinationType)
    assert all(cell is YES or cell.reason for cells in MATRIX.values() for cell in cells)


def _tables():
    yield from ("| event | guarantee |", "| --- | --- |")
    for title, function in EVENTS.items():
        yield f"| {title} | {' '.join(inspect.getdoc(function).split())} |"
    yield from ("", f"| kind of work | {' | '.join(EVENTS)} |", "| --- " * (len(EVENTS) + 1) + "|")
    notes = {}
    for kind, cells in MATRIX.items():
        numbers = (
            it.reason and f" ({notes.setdefault(it.reason, len(notes) + 1)})" for it in cells
        )
        texts = (cell.verdict + number for cell, number in zip(cells, numbers, strict=True))
        yield f"| {kind} | {' | '.join(texts)} |"
    yield ""
    yield from (f"{number}. {reason}" for reason, number in notes.items())


def test_the_page_shows_the_matrix():
    introduction, mark, _ = PAGE.read_text().partition("<!-- `make docs` writes the rest. -->\n")
    page = "\n".join([introduction + mark, *_tables(), ""])
    if os.environ.get("UPDATE_DOCS"):
        PAGE.write_text(page)
    assert PAGE.read_text() == page, "run `make docs`"
