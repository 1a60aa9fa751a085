"""Steps that log their calls, for tests of the order in which runs work."""

import asyncio
from collections import defaultdict

import pytest

from unanimity import durable

log = []
gates = defaultdict(asyncio.Event)


@pytest.fixture(autouse=True)
def empty_log():
    log.clear()
    gates.clear()


@durable.step
async def note(what):
    log.append(what)


@durable.step
async def held(what):
    """Keep working until the test sets the gate of this name."""
    log.append(what)
    await gates[what].wait()


async def _undo(what):
    log.append(f"undo {what}")


@durable.step(compensation=_undo)
async def reserve(what):
    log.append(what)
