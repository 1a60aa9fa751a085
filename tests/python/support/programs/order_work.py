"""A process that commits changes of one kind on command, and applies those of any process.

An applied change is a line in the file "applied". The file "outage-NAME" cuts one process off.
"""

import asyncio
import json
import socket
import sys
from contextlib import AsyncExitStack
from pathlib import Path
from types import SimpleNamespace

import unanimity
from unanimity import (
    CoordinationRequest,
    CoordinationService,
    CoordinationType,
    JournalEventBus,
    Participant,
    PostgresEventBus,
    RaftConsensusService,
)


async def main(kind, journal, name, outbox):
    async def apply(change):
        if Path(f"outage-{name}").exists():
            raise ConnectionRefusedError("the target is down")
        with Path("applied").open("a") as file:
            file.write(f"{change['key']} {change['value']}\n")

    async def put(request):
        await apply(request.operation)

    async def project(event):
        await apply(event.data)

    target = Participant("target")
    target.operation("put")(put)
    stores = {"target": SimpleNamespace(apply_event=project) if kind == "projection" else target}
    if outbox:
        stores["rows"] = getattr(unanimity, outbox[0])(outbox[1], "rows", serves_outbox=True)
    commands, responses = await asyncio.open_connection(sock=socket.socket(fileno=0))
    async with AsyncExitStack() as stack:
        options = {"journal": journal}
        if isinstance(journal, list):
            node = RaftConsensusService(name, journal, 1_500, 60, data_dir=name)
            options = {"consensus_service": await stack.enter_async_context(node)}
        if kind == "handler":
            bus = PostgresEventBus(journal) if "://" in journal else JournalEventBus("events.db")
            await (await stack.enter_async_context(bus)).subscribe("put", apply, group="target")
        config = {"timeouts": {"drain_seconds": 0}}
        service = CoordinationService(stores, config=config, **options)
        await stack.enter_async_context(service)
        async for line in commands:
            if changes := json.loads(line):
                if kind == "handler":
                    for change in changes:
                        await bus.publish_event({**change, "stream": change["key"]})
                else:
                    result = await service.coordinate_transaction(request_of(kind, changes))
                    result.raise_for_state()
            responses.write(b"null\n")


def request_of(kind, changes):
    id, type = f"change-{changes[0]['value']}", CoordinationType.EVENTUAL_CONSISTENCY
    if kind == "projection":
        type = CoordinationType.EVENT_SOURCING
        changes = [
            {"store": "target", "type": "put", "stream": it["key"], "data": it} for it in changes
        ]
    return CoordinationRequest(id, type, ["target"], changes, 60, "eventual")


if __name__ == "__main__":
    asyncio.run(main(*json.loads(sys.argv[1])))
