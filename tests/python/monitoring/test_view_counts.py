"""Commands and views do no work for each item that they can do once."""

from __future__ import annotations

import asyncio
import enum
import json
import secrets
import subprocess
import sys
from collections import Counter, OrderedDict
from dataclasses import dataclass
from datetime import datetime, timezone

import pytest

from servers.journal_databases import journal_dsn
from unanimity import (
    CoordinationService,
    Inspector,
    MemoryStore,
    Saga,
    TransactionAborted,
    durable,
    sync,
)
from unanimity._observe.history.records import frame_of
from unanimity._operate.control.client import ServiceClient
from unanimity._operate.control.service_reader import ServiceReader
from unanimity._runtime.blocking import Blocking
from unanimity._views.data import as_plain
from unanimity.cli import journal as commands
from unanimity.cli import main

IMPORTS = """
import sys
from unanimity.cli import main
assert main([sys.argv[1], "--journal", sys.argv[2]]) == 0
print(*sys.modules)
"""
UNNEEDED = (
    "http.client",
    "unanimity._backends.locks.native",
    "unanimity._stores",
    "unanimity._backends.consensus.raft",
    "unanimity._backends.events.buses",
    "unanimity._workflows.client.bulk_actions",
    "unanimity._workflows.replay.run_state",
)


@durable.step
async def double(number: int) -> int:
    return 2 * number


@durable.workflow
async def doubled() -> int:
    return await double(21)


class Audit:
    def apply_event(self, event):
        pass


@pytest.fixture
def journal(tmp_path):
    return str(tmp_path / "journal.db")


def counted(monkeypatch, kind, name):
    """Count the calls of a method by their first argument."""
    calls, method = Counter(), getattr(kind, name)

    def call(self, first, /, *arguments, **named):
        calls[first] += 1
        return method(self, first, *arguments, **named)

    monkeypatch.setattr(kind, name, call)
    return calls


@pytest.mark.parametrize("command", ["status", "list", "stuck"])
def test_a_command_that_reads_imports_no_workflow_runtime_or_client(journal, command):
    with sync.CoordinationService({}, journal=journal):
        pass
    printed = subprocess.check_output([sys.executable, "-c", IMPORTS, command, journal], text=True)
    assert set(printed.split()).isdisjoint(UNNEEDED)


async def test_an_inspector_reads_many_schedules_in_one_call(journal, monkeypatch):
    monkeypatch.setattr("unanimity._workflows.client.dispatcher_listing._SCHEDULES_PER_READ", 4)
    async with CoordinationService({}, journal=journal, workflows=[doubled]) as service:
        for number in range(6):
            await service.schedule(doubled, id=f"s{number}", every_seconds=3600 + number)
        calls = counted(monkeypatch, ServiceClient, "_call")
        found = await Inspector(journal).schedules()
        assert [it.every_seconds for it in found] == [3600 + number for number in range(6)]
        assert found == await service.schedules()
        assert (calls["records_of"], calls["read_run"]) == (2, 0)
        assert not await Inspector(journal).stuck()
        assert calls["records_of"] == 4


async def test_an_overview_repeats_no_listing_of_runs(journal, monkeypatch):
    filters, read = [], ServiceClient.list_runs
    monkeypatch.setattr(ServiceClient, "list_runs", lambda it, f: filters.append(f) or read(it, f))
    async with CoordinationService({}, journal=journal):
        await Inspector(journal).overview()
    assert len(filters) == len(set(map(repr, filters))) > 0


async def test_only_an_overview_counts_the_whole_history(journal, monkeypatch):
    counts, count = [], ServiceReader.status
    monkeypatch.setattr(ServiceReader, "status", lambda it: counts.append(1) or count(it))
    async with CoordinationService({}, journal=journal, workflows=[doubled]) as service:
        run, inspector = await service.start_workflow(doubled), Inspector(journal)
        await run.result()
        assert await service.stuck() == await inspector.stuck() == await inspector.locks() == []
        assert await inspector.runs() and await inspector.describe(run.id)
        assert counts == []
        assert (await inspector.overview()).runs == {"completed": 1}
        assert counts == [1]


async def test_an_inspector_gets_every_field_of_a_lock(journal):
    async with CoordinationService({}, journal=journal) as service, service.lock("job"):
        [outside], [own] = await Inspector(journal).locks(), await service.locks()
    assert abs(outside.since - own.since).total_seconds() < 1
    assert {**vars(outside), "since": None} == {**vars(own), "since": None}


def test_an_export_starts_no_event_loop_for_a_run(journal, monkeypatch, capsys):
    with sync.CoordinationService({}, journal=journal, workflows=[doubled]) as service:
        service.start_workflow(doubled).result()
    monkeypatch.delattr(asyncio, "run")
    assert main(["export", "--journal", journal]) == 0
    [line] = capsys.readouterr().out.splitlines()
    assert [it["name"] for it in json.loads(line)["workflow"]["steps"]] == ["double"]


@pytest.mark.parametrize("command", ["export", "list --json", "export --state aborted"])
def test_small_records_in_postgres_are_read_together(postgres, monkeypatch, capsys, command):
    journal, stores = journal_dsn(postgres), {"a": sync.MemoryStore(), "audit": Audit()}
    with sync.CoordinationService(stores, journal=journal, workflows=[doubled]) as service:
        with pytest.raises(TransactionAborted), service.transaction("aborted") as tx:
            tx.on("a").check("missing", exists=True)
        for kind in ("two_phase_commit", "saga_orchestration", "saga_choreography"):
            undo = {"compensation": None} if "saga" in kind else {}
            with service.transaction(kind, coordination_type=kind, metadata={"user": 7}) as tx:
                tx.add("a", "put", key="k", value={"n": 1.5}, **undo)
        with service.transaction("event", coordination_type="event_sourcing") as tx:
            tx.add("audit", "counted", stream="ada", data={"n": 1})
        with service.transaction("large") as tx:
            tx.on("a").put("k", secrets.token_hex(100_000))
        service.start_workflow(doubled, id="run").result()
    alone, read = [], commands._stored_row
    monkeypatch.setattr(
        commands, "_stored_row", lambda *it: alone.append(it[1]["coordination_id"]) or read(*it)
    )
    assert main([*command.split(), "--journal", journal]) == 0
    printed = capsys.readouterr().out
    assert "aborted" in printed
    assert all(it == "large" or it.startswith("saga_choreography") for it in alone)
    assert ("large" in alone) == ("--state" not in command)
    monkeypatch.setattr(commands, "_small_rows", lambda *_: {})
    assert main([*command.split(), "--journal", journal]) == 0
    assert capsys.readouterr().out == printed


def test_subclasses_of_the_common_types_become_plain_too():
    class Colour(str, enum.Enum):
        RED = "red"

    @dataclass
    class Row:
        seen_at: object

    at = datetime(2030, 1, 2, tzinfo=timezone.utc)
    value = {Colour.RED: OrderedDict(a=Row(at)), 1: ["é", "\ud800", None, Colour.RED]}
    plain = as_plain(value)
    assert plain == {"red": {"a": {"seen_at": at.isoformat()}}, "1": ["é", "?", None, "red"]}
    assert type(plain["1"][-1]) is str


async def test_a_frame_of_steps_reads_the_operations_of_a_saga_once():
    class Operations(list):
        reads = 0

        def __iter__(self):
            self.reads += 1
            return super().__iter__()

        def __reversed__(self):
            self.reads += 1
            return super().__reversed__()

    saga, names = Saga("trip"), ["a", "b", "b", "a"]
    for name in names:
        saga.step(name, "put", {"key": "k", "value": 1}, compensation=None)
    stores = {"a": MemoryStore(), "b": MemoryStore()}
    async with CoordinationService(stores, journal="memory:") as service:
        await saga.run(service, check=True)
        record = await service.describe("trip")
    vars(record)["operations"] = Operations(record.operations)
    columns, rows = frame_of([record], "steps")
    [store] = (it for it in columns if it.name == "store")
    assert [store.value(row) for row in rows] == names
    assert record.operations.reads == 1


@pytest.mark.parametrize("stream", [None, "ada"])
def test_a_blocking_subscriber_takes_a_page_of_events_at_a_time(monkeypatch, stream):
    with sync.CoordinationService({"audit": Audit()}, journal="memory:") as service:
        calls, events = counted(monkeypatch, Blocking, "_wait_for"), None
        for first in (0, 20):
            with service.transaction(coordination_type="event_sourcing") as tx:
                for number in range(first, first + 20):
                    tx.add("audit", "counted", stream="ada", data={"n": number})
            events = events or service.subscribe_events(0, stream)
            assert [next(events).data["n"] for _ in range(20)] == [*range(first, first + 20)]
        assert calls["subscribe_events"] == 2


async def test_a_blocking_subscriber_uses_an_overridden_method():
    class Filtering(CoordinationService):
        async def subscribe_events(self, from_position=0, stream_id=None):
            yield from_position

    async with Filtering({}, journal="memory:") as service:
        assert await asyncio.to_thread(list, service.blocking.subscribe_events(7)) == [7]
