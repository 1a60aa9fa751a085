"""The workflows that `upgrade_worker.py` runs under any release from 3d7cb57c on.

Every process starts runs, and sends messages to the runs of all processes. Invariants: a run is in
the file `started` once its start was acknowledged, and in `sent` once both of its messages were;
each step writes a line to `steps`; a run whose number ends in 3 gets no message before the file
`wake` exists, so it is suspended; no run is started once the file `enough` exists.
"""

from __future__ import annotations

import asyncio
import fcntl
import itertools
import json
import os
import random
from pathlib import Path
from typing import Any

from unanimity import CoordinationService, UnanimityError, durable

PARTS = ["first", "second"]
_AWAKE_MAX = 12


def note(file: str, line: str) -> None:
    with Path(file).open("a", encoding="utf-8") as opened:
        opened.write(f"{line}\n")


def noted(file: str) -> list[str]:
    path = Path(file)
    return path.read_text(encoding="utf-8").split("\n")[:-1] if path.exists() else []


def fails(id: str) -> bool:
    return id.endswith(("2", "7"))


def sleeps(id: str) -> bool:
    return id.endswith("3")


def ended(steps: list[str]) -> set[str]:
    """Return the runs that have reached their last step or compensation."""
    return {line.split()[0] for line in steps if line.endswith((" ship", " release"))}


async def release(id: str) -> None:
    note("steps", f"{id} release")


@durable.step(compensation=release)
async def reserve(id: str) -> str:
    note("steps", f"{id} reserve")
    await asyncio.sleep(0.05)
    return id


@durable.step
async def work(id: str, name: str) -> str:
    note("steps", f"{id} {name}")
    await asyncio.sleep(0.05)
    return name


@durable.workflow
async def pack(id: str) -> str:
    await durable.sleep(0.1)
    return await work(id, "pack")


@durable.workflow
async def order(id: str) -> list[str]:
    await reserve(id)
    async with durable.transaction() as tx:
        for store in ("a", "b"):
            # The primary key makes a repeated transaction fail the run.
            tx.on(store).execute("INSERT INTO work VALUES ($1)", [id])
            tx.compensation.on(store).execute("DELETE FROM work WHERE id = $1", [id])
    packed = await pack(id)
    parts = [await durable.receive("part", str) for _ in PARTS]
    await durable.sleep(0.1)
    if fails(id):
        raise ValueError(id)
    return [packed, *parts, await work(id, "ship")]


WORKFLOWS = [order, pack]


def _unsent() -> list[str]:
    sent, is_woken = set(noted("sent")), Path("wake").exists()
    return [id for id in noted("started") if id not in sent and (is_woken or not sleeps(id))]


async def _send(service: CoordinationService, id: str) -> None:
    """Send the messages of a run. Processes of later releases may do so concurrently.

    3d7cb57c never sends next to or after another sender. It would take its own request for the
    other's message, whose number it has tried first, and suspend the run.
    """
    is_old = not hasattr(service, "list_workflows")
    with Path(f"sending-{id}").open("a") as claim:
        try:
            fcntl.flock(claim, (fcntl.LOCK_EX if is_old else fcntl.LOCK_SH) | fcntl.LOCK_NB)
        except BlockingIOError:
            return
        if is_old and os.fstat(claim.fileno()).st_size:
            return
        print("claimed", file=claim, flush=True)
        for part in PARTS:
            await service.send(id, "part", part, id=part)
        note("sent", id)


async def load(service: CoordinationService, prefix: str) -> None:
    """Start runs and send messages until the process is killed."""
    for number in itertools.count():
        await asyncio.sleep(0.2)
        try:
            if unsent := _unsent():
                await _send(service, random.choice(unsent))
            own = {id for id in noted("started") if id.startswith(prefix) and not sleeps(id)}
            if len(own - ended(noted("steps"))) < _AWAKE_MAX and not Path("enough").exists():
                id = f"{prefix}-{number}"
                await service.start_workflow(order, id, id=id)
                note("started", id)
        except UnanimityError as error:
            # A cluster is unavailable while it elects a leader.
            note("refused", f"{error.code} {error}")


async def finish(service: CoordinationService) -> None:
    """Send the remaining messages, and write the outcome of every run to `outcomes`."""
    for id in _unsent():
        await _send(service, id)
    outcomes: dict[str, Any] = {}
    for id in noted("started"):
        try:
            outcomes[id] = await service.get_workflow(id).result(90)
        except ValueError as error:
            outcomes[id] = repr(error)
    Path("outcomes").write_text(json.dumps(outcomes), encoding="utf-8")
