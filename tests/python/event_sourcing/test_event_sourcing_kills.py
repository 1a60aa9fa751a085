"""Processes that append and project events are killed at named points, and the next one recovers.

The journal's own kill tests are in Rust. The store logs each applied event to a file that outlives
its process.
"""

from __future__ import annotations

import asyncio
import itertools
import os
import signal
import sys
from pathlib import Path

import pytest

import forked
from clusters.cluster_service import ClusterService
from servers.postgres_cluster import PostgresCluster
from servers.server_places import free_port
from suite import python_path
from unanimity import CoordinationService, Event, IStorageStore

APPENDS = 12

CHILD = f"""
import asyncio, sys
from pathlib import Path
from unanimity import CoordinationRequest, CoordinationType
from test_event_sourcing_kills import Notes, service_on

async def main(folder, journal):
    notes = Notes(folder / "applied")
    async with service_on(journal, notes) as service:
        with (folder / "told").open("a") as told:
            for number in range({APPENDS}):
                noted = {{"store": "notes", "type": "noted"}}
                operations = [
                    noted | {{"stream": "s", "expected_version": number}},
                    noted | {{"stream": f"own-{{number}}"}},
                ]
                request = CoordinationRequest(
                    f"c{{number}}", CoordinationType.EVENT_SOURCING, ["notes"], operations
                )
                result = await service.coordinate_transaction(request)
                assert result.success, result
                told.write(f"c{{number}}\\n")
                told.flush()

asyncio.run(main(Path(sys.argv[1]), sys.argv[2]))
"""


class Notes(IStorageStore):
    """Logs each event to a file."""

    def __init__(self, path: Path) -> None:
        self.store_name = "notes"
        self.path = path

    async def apply_event(self, event: Event) -> None:
        with self.path.open("a") as file:
            file.write(f"{event.global_position} {event.stream_id} {event.version}\n")

    def positions(self) -> list[int]:
        text = self.path.read_text() if self.path.exists() else ""
        return [int(line.split()[0]) for line in text.splitlines()]


def service_on(journal: str, notes: Notes) -> CoordinationService:
    """Create a service on a journal address, or on `cluster:PORT:FOLDER`."""
    kind, _, place = journal.partition(":")
    if kind != "cluster":
        return CoordinationService({"notes": notes}, journal=journal)
    port, _, folder = place.partition(":")
    return ClusterService({"notes": notes}, Path(folder), int(port))


POINTS = (
    "before_record:begin#3",
    "before_sync:begin#3",
    "after_record:begin#3",
    "before_apply:notes",
    "before_apply:notes#6",
    "after_apply:notes",
    "after_apply:notes#7",
    "projection_written:notes",
    "projection_written:notes#4",
    "after_record:end",
)


@pytest.mark.sampled(every=15)
@pytest.mark.parametrize(
    ("kind", "point"),
    [
        *itertools.product(["file", "postgres"], POINTS),
        ("file", "tables:written"),
        # The next process waits until the killed process's session expires.
        *itertools.product(["cluster"], POINTS[4:8:2]),
        ("cluster", "raft_log:synced#9"),
    ],
)
def test_after_a_kill_every_event_is_applied_in_order_and_nothing_told_is_lost(
    postgres: PostgresCluster, tmp_path: Path, kind: str, point: str
) -> None:
    journal = str(tmp_path / "journal.db")
    if kind == "postgres":
        journal = postgres.dsn(postgres.create_database())
    elif kind == "cluster":
        journal = f"cluster:{free_port()}:{tmp_path}"
    environment = os.environ | {
        "UNANIMITY_CRASH_AT": point,
        "PYTHONPATH": python_path(Path(__file__).parent),
    }
    command = [sys.executable, "-c", CHILD, str(tmp_path), journal]
    done = forked.run(command, env=environment, capture_output=True, timeout=120)
    assert done.returncode == -signal.SIGKILL, (point, done.stderr.decode())
    notes = Notes(tmp_path / "applied")
    before = notes.positions()

    async def heir() -> list[Event]:
        async with service_on(journal, notes) as service:
            events: list[Event] = []
            while page := await service.read_stream("s", len(events) + 1, limit=5):
                events += page
            for event in events:
                ended = await service.wait_for(f"c{event.version - 1}", timeout=30)
                assert ended.success, (point, ended)
            return events

    events = asyncio.run(heir())
    assert [event.version for event in events] == list(range(1, len(events) + 1))
    told_file = tmp_path / "told"
    told = told_file.read_text().split() if told_file.exists() else []
    assert len(events) in (len(told), len(told) + 1), (point, told)
    applied = notes.positions()
    every = list(range(1, 2 * len(events) + 1))
    assert sorted(set(applied)) == every, point
    # The events before the kill and those after it are each in order and without gaps.
    assert before == every[: len(before)], point
    after = applied[len(before) :]
    assert after == list(range(after[0], after[0] + len(after))) if after else True, point
