"""Counts and lists read no payloads from a journal in PostgreSQL."""

from __future__ import annotations

import asyncio
import pickle
import secrets
from contextlib import asynccontextmanager, suppress

import pytest

from operating.cli_journals import run
from operating.console_client import console
from servers.journal_databases import journal_dsn
from unanimity import CoordinationService, Inspector, MemoryStore, durable

SIZE = 200_000
METHODS = ("overview()", "latency()", "runs()", "stuck()", "locks()", "queues()")
COMMANDS = ("status", "list", "list --runs", "list --queues", "stuck", "top", "locks", "doctor")
# The list of workflows is missing, because it shows the beginning of each argument.
PAGES = ("/", "/coordinations", "/stuck", "/speed", "/waits")


@durable.workflow
async def convert(document: str, waits: bool) -> str:
    if waits:
        await durable.receive("go")
    return document[::-1]


@asynccontextmanager
async def meter(port):
    """Yield the port of a relay to a server, and a list of the sizes of the server's responses."""
    sizes = []

    async def copy(reader, writer, noted):
        with suppress(OSError):
            while data := await reader.read(1 << 18):
                noted.append(len(data))
                writer.write(data)
        writer.close()

    async def serve(requests, client):
        responses, server = await asyncio.open_connection("127.0.0.1", port)
        await asyncio.gather(copy(requests, server, []), copy(responses, client, sizes))

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as relay:
        yield relay.sockets[0].getsockname()[1], sizes


# The server compresses the second document to less than a kilobyte.
@pytest.mark.parametrize("document", [secrets.token_hex(SIZE // 2), "x" * SIZE], ids=["hex", "x"])
async def test_no_count_or_list_reads_a_document(postgres, document):
    journal, stores = journal_dsn(postgres), {"texts": MemoryStore()}
    async with (
        CoordinationService(stores, journal=journal, workflows=[convert]) as service,
        meter(postgres.port) as (port, sizes),
    ):
        await (await service.start_workflow(convert, document, False)).result()
        await service.start_workflow(convert, document, True)
        async with service.transaction("note") as tx:
            tx.on("texts").put("latest", document)
        address = journal.replace(f":{postgres.port}", f":{port}")
        inspector, read = Inspector(address), {}

        def page(path):
            with console(address) as ask:
                assert ask(path).status == 200

        for name in (*METHODS, *COMMANDS, *PAGES):
            sizes.clear()
            if name in PAGES:
                await asyncio.to_thread(page, name)
            elif name in COMMANDS:
                await asyncio.to_thread(run, *name.split(), "--journal", address)
            else:
                (await getattr(inspector, name.removesuffix("()"))()).to_html()
            read[name] = sum(sizes)
        assert {name: size for name, size in read.items() if not 0 < size < SIZE} == {}

        overview = await Inspector(journal).overview()
        for latest in (overview.latest, pickle.loads(pickle.dumps(overview.latest))):
            assert latest[0].operations[0]["value"] == document
        assert overview.to_dict()["latest"][0]["coordination_id"] == "note"
