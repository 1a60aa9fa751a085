"""The event buses that tests run against, by name, each on a real server.

Invariant: a kind whose server is not installed is skipped by name, never left out silently. A new
kind is one more entry in `KINDS` (and in `SHARED`, where processes share it) and in `bus_source`.
"""

from __future__ import annotations

import asyncio
import itertools
import os
from typing import Any

import pytest

import unanimity
from servers.nats_server import NatsServer, find_nats
from servers.postgres_cluster import PostgresCluster, find_postgres
from servers.rabbitmq_server import RabbitMqServer, why_no_rabbitmq
from unanimity import IEventBus

RABBITMQ = pytest.param("rabbitmq", marks=pytest.mark.long("clients"))
KINDS = ["in_process", "journal", "postgres", "nats", RABBITMQ]
# Those that several processes share, and that remember what a group has handled.
SHARED = ["journal", "postgres", "nats", RABBITMQ]
CLASSES = {
    "in_process": "InProcessEventBus",
    "journal": "JournalEventBus",
    "postgres": "PostgresEventBus",
    "nats": "NatsEventBus",
    "rabbitmq": "RabbitMqEventBus",
}
PATIENCE = 60.0

_names = (f"T{os.getpid()}_{number}" for number in itertools.count())


def bus_source(kind: str, request: pytest.FixtureRequest, **options: Any) -> str:
    """Return source code that connects to a new bus of this kind, the same one each time."""
    arguments: list[str] = []
    if kind == "journal":
        arguments = [repr(str(request.getfixturevalue("tmp_path") / "journal.db"))]
    elif kind == "postgres":
        if find_postgres("initdb") is None:
            pytest.skip("PostgreSQL is not installed")
        cluster: PostgresCluster = request.getfixturevalue("postgres")
        arguments = [repr(cluster.dsn(cluster.create_database()))]
    elif kind == "nats":
        if find_nats() is None:
            pytest.skip("nats-server is not installed")
        server: NatsServer = request.getfixturevalue("nats")
        options.setdefault("stream", next(_names))
        # Longer than the pauses of a busy machine, which would otherwise cause duplicates.
        options.setdefault("redelivery_seconds", 3.0)
        arguments = [repr(server.url)]
    elif kind == "rabbitmq":
        if (missing := why_no_rabbitmq()) is not None:
            pytest.skip(missing)
        broker: RabbitMqServer = request.getfixturevalue("rabbitmq")
        options.setdefault("exchange", next(_names))
        arguments = [repr(broker.url)]
    arguments += [f"{name}={value!r}" for name, value in options.items()]
    return f"unanimity.{CLASSES[kind]}({', '.join(arguments)})"


def make_bus(source: str) -> Any:
    """Create a bus from its source code."""
    bus = eval(source, {"unanimity": unanimity})
    assert isinstance(bus, IEventBus)
    return bus


class Inbox:
    """A handler that records its events, and raises while it is configured to."""

    def __init__(self) -> None:
        self.seen: list[dict[str, Any]] = []
        self.raises: dict[str, int] = {}
        self._more = asyncio.Event()

    async def __call__(self, event: dict[str, Any]) -> None:
        self.seen.append(event)
        self._more.set()
        left = self.raises.get(event.get("name", ""), 0)
        if left:
            self.raises[event["name"]] = left - 1
            raise ValueError(f"not {event['name']}")

    @property
    def names(self) -> list[str]:
        """The names of the events received, in order."""
        return [event["name"] for event in self.seen]

    async def until(self, count: int) -> list[str]:
        """Wait until this many events have been received."""

        async def enough() -> None:
            while len(self.seen) < count:
                self._more.clear()
                await self._more.wait()

        await asyncio.wait_for(enough(), PATIENCE)
        return self.names


def event(name: str, stream: str | None = None, event_type: str = "TOLD") -> dict[str, Any]:
    """Create an event with a distinct name."""
    body: dict[str, Any] = {"type": event_type, "name": name}
    if stream is not None:
        body["stream"] = stream
    return body
