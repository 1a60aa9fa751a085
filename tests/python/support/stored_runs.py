"""Workflow runs at every stage, and the SQL dumps of journals that contain them.

`PYTHON stored_runs.py DUMP` brings each run to its stage with the release that PYTHON has, and
dumps a backup of the live journal. It uses only the API of release 3d7cb57c. The dumps in `samples`
are never regenerated, so the functions here must stay compatible with their histories.
"""

from __future__ import annotations

import asyncio
import os
import sqlite3
import subprocess
import sys
import tempfile
from collections import defaultdict
from contextlib import closing, suppress
from decimal import Decimal
from pathlib import Path
from typing import Any

from unanimity import CoordinationService, durable
from unanimity.stores import MemoryStore

IS_WRITING = False
"""While the runs are written, some steps fail or never return."""
CALLS: dict[str, list[str]] = defaultdict(list)
"""The steps and compensations that this process has executed, by run."""
KEEP = {"retention": {"finished_days": None}}
_CENTURY = 100 * 365 * 86_400
# Long enough for idle runs to be suspended, and for retries to be used up.
_SETTLE_SECONDS = 15


class Declined(Exception):
    pass


def note(what: str) -> None:
    CALLS[durable.run_id()].append(what)


async def release(item: str, result: Decimal) -> None:
    if IS_WRITING and item == "jammed":
        await asyncio.Event().wait()
    note(f"release {item} {result}")


@durable.step(compensation=release)
async def reserve(item: str) -> Decimal:
    note(f"reserve {item}")
    return Decimal("2.50")


@durable.step
async def echo(text: str) -> str:
    note(text[:20])
    return text


@durable.step
async def hang() -> str:
    if IS_WRITING:
        await asyncio.Event().wait()
    note("hang")
    return durable.idempotency_key()


@durable.step(permanent=(Declined,))
async def decline() -> None:
    note("decline")
    raise Declined("no funds")


@durable.step(pivot=True)
async def charge() -> None:
    note("charge")


@durable.step(max_retries=0)
async def deliver() -> str:
    if IS_WRITING:
        raise RuntimeError("no van")
    note("deliver")
    return "delivered"


@durable.transaction()
async def refuse(tx: Any) -> None:
    note("refuse")
    raise Declined("out of stock")


@durable.workflow
async def order(item: str) -> str:
    price = await reserve(item)
    if await durable.receive("go", str) != "yes":
        raise ValueError("refused")
    return await echo(f"ship for {price}")


@durable.workflow
async def branches() -> list[str]:
    return list(await asyncio.gather(echo("left"), hang(), echo("right")))


@durable.workflow
async def timers() -> str:
    await durable.sleep(0.1)
    with suppress(asyncio.TimeoutError, TimeoutError):
        await asyncio.wait_for(hang(), 0.5)
    return await durable.receive("go", str, timeout_seconds=_CENTURY)


@durable.workflow
async def paid() -> None:
    async with durable.transaction() as tx:
        tx.add("cache", "put", key="paid", value=1)
        tx.compensation.add("cache", "put", key="refunded", value=1)
    await durable.receive("go", str)
    raise ValueError("refused")


@durable.workflow
async def caught() -> list[str]:
    errors = []
    try:
        with durable.saga():
            await reserve("sofa")
            await decline()
    except Declined as error:
        errors.append(str(error))
    try:
        await refuse()
    except Declined as error:
        errors.append(str(error))
    await echo("caught")
    await durable.receive("go", str)
    return errors


@durable.workflow
async def child(fails: bool) -> str:
    if fails:
        raise Declined("the child failed")
    return await durable.receive("go", str)


@durable.workflow
async def parent() -> list[str]:
    try:
        first = await child(True)
    except Declined as error:
        first = str(error)
    return [first, await child(False)]


@durable.workflow
async def past_pivot() -> str:
    await reserve("rug")
    await charge()
    return await deliver()


@durable.workflow
async def buggy() -> str:
    await reserve("bed")
    if IS_WRITING:
        raise TypeError("a bug")
    return await echo("fixed")


@durable.workflow
async def drawn() -> bool:
    draw = f"{durable.uuid4()} {durable.random().random()} {durable.now()} {durable.patched('p')}"
    kept = await echo(draw)
    await durable.receive("go", str)
    return kept == draw


@durable.workflow
async def growing() -> int:
    text = "a long text " * 60
    for _ in range(2):
        text = await echo(text + "and more")
    await durable.receive("go", str)
    return len(await echo(text))


@durable.workflow
async def mailbox() -> list[int]:
    first = await durable.receive("number", int)
    await echo("first")
    await durable.receive("go", str)
    return [first, await durable.receive("number", int), await durable.receive("number", int)]


WORKFLOWS: list[Any] = [
    *(order, branches, timers, paid, caught, child, parent),
    *(past_pivot, buggy, drawn, growing, mailbox),
]


def service() -> CoordinationService:
    """Return a service for `unanimity check-workflows`."""
    return CoordinationService(stores(), journal="memory:", workflows=WORKFLOWS)


def stores() -> dict[str, Any]:
    return {"cache": MemoryStore("cache")}


async def _write(journal: Path, backup: Path) -> None:
    service = CoordinationService(stores(), journal=journal, workflows=WORKFLOWS, config=KEEP)
    await service.start()
    for id in ("done", "failed", "cancelled", "waits", "waits-to-fail"):
        await service.start_workflow(order, "lamp", id=id)
    for id in ("undoing", "aborted"):
        await service.start_workflow(order, "jammed", id=id)
    for workflow in WORKFLOWS:
        if workflow not in (order, child):
            await service.start_workflow(workflow, id=workflow.name)
    await asyncio.sleep(1)
    for id, answer in (("done", "yes"), ("failed", "no"), ("undoing", "no")):
        await service.send(id, "go", answer)
    await service.get_workflow("cancelled").cancel("the customer left")
    await service.abort_coordination("aborted", "a mistake")
    for number in (1, 2):
        await service.send("mailbox", "number", number, id=f"number-{number}")
    await asyncio.sleep(_SETTLE_SECONDS)
    command = [sys.executable, "-m", "unanimity", "backup", backup, "--journal", journal]
    await asyncio.to_thread(subprocess.run, command, check=True)


def _dump(backup: Path, dump: Path) -> None:
    with closing(sqlite3.connect(backup)) as file:
        lines = ["-- A backup of a journal with workflow runs, written by stored_runs.py."]
        for pragma in ("application_id", "user_version"):
            lines.append(f"PRAGMA {pragma} = {file.execute(f'PRAGMA {pragma}').fetchone()[0]};")
        dump.write_text("\n".join([*lines, *file.iterdump(), ""]), encoding="utf-8")


async def write_dump(dump: Path) -> None:
    """Write a sample, and exit."""
    global IS_WRITING
    IS_WRITING = True
    with tempfile.TemporaryDirectory(dir="/tmp") as folder:
        await _write(Path(folder, "journal.db"), Path(folder, "backup.db"))
        _dump(Path(folder, "backup.db"), dump)
    # Closing the service would wait for the steps that never return.
    os._exit(0)


if __name__ == "__main__":
    # Errors are recorded with their module, which must be the one that the tests import.
    import stored_runs

    asyncio.run(stored_runs.write_dump(Path(sys.argv[1])))
