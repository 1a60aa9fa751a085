"""Counts and lists read no payloads from a journal in PostgreSQL."""

from __future__ import annotations

import asyncio
import pickle
import secrets
from contextlib import asynccontextmanager, suppress

import pytest

from ledger import Ledger, request
from operating.cli_journals import run
from operating.console_client import Outline, console
from servers.journal_databases import journal_dsn
from unanimity import CoordinationService, Inspector, InvalidRequest, MemoryStore, durable
from unanimity._operate.console.router import _PAGES, Console
from unanimity._operate.control.handler import source_of
from unanimity._runtime.http_server import Request
from waiting import until

SIZE = 200_000
SHARED_METHODS = ("overview", "latency", "stuck", "locks", "locks_graph")
INSPECTOR_METHODS = (*SHARED_METHODS, "runs", "queues", "schedules", "list_active_coordinations")
COMMANDS = (
    *("status", "list", "list --runs", "list --queues", "list --schedules", "stuck", "top"),
    *("locks", "deadlocks", "dead-letters", "doctor", "export --format csv"),
)
PAGES_WITH_VALUES = {"/coordination", "/run", "/step", "/job", "/draft", "/history.jsonl"}
PAGES = sorted(_PAGES.keys() - PAGES_WITH_VALUES)


@durable.step
async def reverse(document: str) -> str:
    return document[::-1]


@durable.workflow
async def convert(document: str, ending: str = "") -> str:
    converted = await reverse(document)
    if ending == "waits":
        await durable.receive("go")
    if ending == "fails":
        raise ValueError("the document is invalid")
    return converted


@durable.workflow
async def generate(size: int, seed: bytes, password: str) -> str:
    return secrets.token_hex(size // 2)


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


@asynccontextmanager
async def deployment(journal, document):
    """Run a service that has large values in every kind of work, finished and open."""
    slow = Ledger("slow")
    slow.gate, stores = asyncio.Event(), {"texts": MemoryStore(), "slow": slow}
    config = {"timeouts": {"prepare_phase_timeout_seconds": 300}}
    workflows = [convert, generate]
    async with CoordinationService(
        stores, config=config, journal=journal, workflows=workflows
    ) as it:
        await (await it.start_workflow(convert, document)).result()
        await (await it.start_workflow(generate, SIZE, b"a", "hunter2")).result()
        with pytest.raises(ValueError, match="invalid"):
            await (await it.start_workflow(convert, document, "fails")).result()
        waiting = await it.start_workflow(convert, document, "waits")

        async def is_waiting():
            return (await waiting.describe()).state in ("waiting", "asleep")

        await until(is_waiting)
        put = {"store": "slow", "type": "put", "key": "k", "value": document}
        options = {"operations": [put], "consistency_level": "strong", "timeout_seconds": 300}
        holder = asyncio.create_task(it.coordinate_transaction(request("open", "slow", **options)))
        await until(lambda: slow.requests)
        async with it.transaction("note") as tx:
            tx.on("texts").put("latest", document)
        try:
            yield it
            assert not holder.done()
        finally:
            slow.gate.set()
            await holder


# The server compresses the second document to less than a kilobyte.
@pytest.mark.parametrize(
    "document",
    [pytest.param(secrets.token_hex(SIZE // 2), marks=pytest.mark.long), "x" * SIZE],
    ids=["hex", "x"],
)
async def test_no_count_or_list_reads_a_document(postgres, document):
    journal, read = journal_dsn(postgres), {}
    async with deployment(journal, document), meter(postgres.port) as (port, sizes):
        address = journal.replace(f":{postgres.port}", f":{port}")

        async def measure(name, view):
            sizes.clear()
            found = await view
            if hasattr(found, "to_html"):
                found.to_html()
            read[name] = sum(sizes)
            return found

        def page(path):
            with console(address) as ask:
                return ask(path)

        for name in INSPECTOR_METHODS:
            await measure(f"Inspector.{name}", getattr(Inspector(address), name)())
        for line in COMMANDS:
            done = asyncio.to_thread(run, *line.split(), "--journal", address)
            assert (await measure(line, done)).returncode in (0, 1), line
        for path in PAGES:
            assert (await measure(path, asyncio.to_thread(page, path))).status == 200

        async with CoordinationService({}, journal=address, workflows=[]) as web:
            for name in SHARED_METHODS:
                await measure(f"service.{name}", getattr(web, name)())
            pages = Console(source_of(web, asyncio.get_running_loop()))
            for path in PAGES:
                shown = asyncio.to_thread(pages, Request("GET", path, ""))
                assert (await measure(f"{path} of a service", shown)).status == 200
    assert {name: size for name, size in read.items() if not 0 < size < SIZE} == {}


async def test_the_list_of_runs_shows_the_arguments_that_are_small(postgres):
    journal = journal_dsn(postgres)

    def page():
        with console(journal) as ask:
            return Outline(ask("/workflows")).text

    async with deployment(journal, "x" * SIZE) as service:
        await service.start_workflow(durable.remote("convert"), "short")
        await until(lambda: asyncio.to_thread(lambda: 'document="short"' in page()))
        text = await asyncio.to_thread(page)
    assert text.count("too large to list") == 3
    assert f"size={SIZE}, seed=" in text and "hunter2" not in text


async def test_the_latest_records_of_an_overview_have_all_fields(postgres):
    journal = journal_dsn(postgres)
    async with deployment(journal, "x" * SIZE) as service:
        history = await service.history(limit=12)
        overviews = [await it.overview() for it in (service, Inspector(journal), service)]
    copied = pickle.dumps(overviews.pop().latest)
    assert journal.encode() not in copied
    assert all(journal not in str(vars(it)) for it in overviews[0].latest)
    for latest in (*(it.latest for it in overviews), pickle.loads(copied)):
        assert [it.operations for it in latest] == [it.operations for it in history]
        assert latest[0] == history[0] and history[0] == latest[0]
        assert latest.to_dict()[0] == history.to_dict()[0]


async def test_only_the_large_values_of_an_overview_are_read_later(postgres):
    journal = journal_dsn(postgres)
    async with CoordinationService({"texts": MemoryStore()}, journal=journal) as service:
        for id, value in (("large", "x" * SIZE), ("small", "x")):
            async with service.transaction(id) as tx:
                tx.on("texts").put("latest", value)
        overviews = await service.overview(), await Inspector(journal).overview()
    assert run("gc", "--older-than", "0s", "--journal", journal).returncode == 0
    for overview in overviews:
        small, large = overview.latest
        assert small.operations[0]["value"] == "x"
        assert large.state.value == "committed" and "large" in str(overview.latest)
        with pytest.raises(InvalidRequest, match="were removed from the journal"):
            large.operations  # noqa: B018
