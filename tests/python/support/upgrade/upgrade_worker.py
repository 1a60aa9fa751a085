"""A service as a user writes it, which runs under any version of the package.

Usage: PYTHON upgrade_worker.py SETTINGS, a JSON object with the journal, the databases `a` and `b`,
the kinds of work, and the prefix of the ids. It prints "serves" and works until it is killed; with
`is_last` it only finishes other processes' work, and then prints "finished". It uses only the API
of version 0.1.0. Invariants: each piece of work writes its row in both databases, or in neither; an
event is in the file `published` if the bus acknowledged it, and in `seen` if it was handled; a
sourced event is in `appended` if its append was acknowledged, and in `applied` once; the lock's
holder writes to `turns` when its turn begins and ends.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import os
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from unanimity import (
    CoordinationRequest,
    CoordinationService,
    CoordinationType,
    Event,
    IStorageStore,
    JournalEventBus,
    LockError,
    LockType,
    PostgresEventBus,
    PostgresLockManager,
    RaftConsensusService,
)
from unanimity.stores import PostgresStore

AT_ONCE = 12
SESSION_MS = 2_000
STREAMS = ("Köln", "Łódź", "Київ")
PREPARED = "SELECT count(*) AS n FROM pg_prepared_xacts WHERE starts_with(gid, 'unanimity')"
KINDS = {
    "transaction": CoordinationType.TWO_PHASE_COMMIT,
    "saga": CoordinationType.SAGA_ORCHESTRATION,
}


def operation(store: str, kind: str, id: str) -> dict[str, Any]:
    found = {
        "store": store,
        "type": "execute",
        "key": id,
        "statement": "INSERT INTO work (id) VALUES ($1)",
        "parameters": [id],
    }
    if kind == "saga":
        undo = {"type": "execute", "statement": "DELETE FROM work WHERE id = $1"}
        found |= {"operation_id": store, "compensation": undo | {"parameters": [id]}}
    return found


async def work(
    service: CoordinationService, kind: str, prefix: str, numbers: Iterator[int]
) -> None:
    for number in numbers:
        id = f"{prefix}-{kind}-{number}"
        operations = [operation(store, kind, id) for store in ("a", "b")]
        await service.coordinate_transaction(
            CoordinationRequest(id, KINDS[kind], ["a", "b"], operations, 60, "strong", {})
        )


def note(file: str, event_id: str) -> None:
    with Path(file).open("a", encoding="utf-8") as opened:
        opened.write(f"{event_id}\n")


def noted(file: str) -> set[str]:
    path = Path(file)
    return set(path.read_text(encoding="utf-8").splitlines()) if path.exists() else set()


async def events(settings: dict[str, Any]) -> None:
    """Handle the events of a group, and publish some."""
    journal = settings["journal"]
    is_server = journal.startswith("postgres")
    bus = PostgresEventBus(journal) if is_server else JournalEventBus(journal)

    async def handle(event: dict[str, Any]) -> None:
        note("seen", event["event_id"])

    await bus.subscribe("made", handle, group="all")
    print("serves", flush=True)
    if settings.get("is_last"):
        while noted("published") - noted("seen"):
            await asyncio.sleep(0.1)
        print("finished", flush=True)
        return await bus.close()
    for number in itertools.count():
        id = f"{settings['prefix']}-{number}"
        await bus.publish_event({"type": "made", "event_id": id, "stream": f"s{number % 5}"})
        note("published", id)


class Applied(IStorageStore):
    """Notes each event of a journal once, in its order."""

    store_name = "applied"

    async def apply_event(self, event: Event) -> None:
        path = Path("applied")
        last = path.read_text(encoding="utf-8").split()[-1] if path.exists() else "0"
        if event.global_position > int(last):
            note("applied", str(event.global_position))


async def streams(settings: dict[str, Any]) -> None:
    """Append to streams that all processes share, each time expecting the version that was read."""
    async with CoordinationService({"applied": Applied()}, journal=settings["journal"]) as service:
        print("serves", flush=True)
        if settings.get("is_last"):
            while noted("appended") - {event.data["id"] for event in await _events(service)}:
                await asyncio.sleep(0.1)
            while len(noted("applied")) < len(await _events(service)):
                await asyncio.sleep(0.1)
            print("finished", flush=True)
            return
        for number in itertools.count():
            id, stream = f"{settings['prefix']}-{number}", STREAMS[number % len(STREAMS)]
            before = await service.read_stream(stream)
            operation = {
                "store": "applied",
                "type": "made",
                "stream": stream,
                "expected_version": len(before),
                "data": {"id": id},
            }
            request = CoordinationRequest(
                id, CoordinationType.EVENT_SOURCING, ["applied"], [operation], 60, "eventual", {}
            )
            if (await service.coordinate_transaction(request)).success:
                note("appended", id)


async def _events(service: CoordinationService) -> list[Event]:
    return [event for stream in STREAMS for event in await service.read_stream(stream)]


async def turns(settings: dict[str, Any]) -> None:
    """Take the same lock as all others, again and again."""
    manager = PostgresLockManager(settings["a"], session_timeout_ms=SESSION_MS)
    async with manager as locks:
        print("serves", flush=True)
        for number in itertools.count():
            id = f"{settings['prefix']}-{number}"
            with contextlib.suppress(LockError):
                async with locks.lock("Zürich/7", LockType.EXCLUSIVE, id, 60) as held:
                    note("turns", f"begins {held.fencing_token} {id}")
                    await asyncio.sleep(0.002)
                    note("turns", f"ends {held.fencing_token} {id}")


async def main(settings: dict[str, Any]) -> None:
    if settings["kinds"] == ["event"]:
        return await events(settings)
    if settings["kinds"] == ["stream"]:
        return await streams(settings)
    if settings["kinds"] == ["lock"]:
        return await turns(settings)
    stores = {
        "a": PostgresStore(settings["a"], "a", serves_outbox=settings.get("outbox", False)),
        "b": PostgresStore(settings["b"], "b"),
    }
    more = {}
    if has_workflows := settings["kinds"] == ["workflow"]:
        # Version 0.1.0 cannot import this.
        from upgrade import upgrade_workflows

        more["workflows"] = upgrade_workflows.WORKFLOWS
    if "node" in settings:
        made = CoordinationService(stores, RaftConsensusService(**settings["node"]), **more)
    else:
        made = CoordinationService(stores, journal=settings["journal"], **more)
    async with made as service:
        print("serves", flush=True)
        if has_workflows and settings.get("is_last"):
            await upgrade_workflows.finish(service)
            return print("finished", flush=True)
        if has_workflows:
            return await upgrade_workflows.load(service, settings["prefix"])
        if settings.get("is_last"):
            # A start does not wait for the sagas that it resumes.
            while (
                await service.list_active_coordinations()
                or (await stores["a"].fetch(PREPARED))[0]["n"]
            ):
                await asyncio.sleep(0.1)
            print("finished", flush=True)
            if "node" in settings:
                # Stay until killed: the other nodes need a majority to finish their work.
                await asyncio.Event().wait()
            return
        numbers = itertools.count()
        kinds = itertools.islice(itertools.cycle(settings["kinds"]), AT_ONCE)
        await asyncio.gather(*(work(service, kind, settings["prefix"], numbers) for kind in kinds))


def end_with_parent() -> None:
    sys.stdin.read()
    os._exit(1)


if __name__ == "__main__":
    threading.Thread(target=end_with_parent, daemon=True).start()
    asyncio.run(main(json.loads(sys.argv[1])))
