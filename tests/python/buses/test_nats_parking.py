"""The NATS bus keeps an event that the server does not let it park."""

from __future__ import annotations

import json
import socket
from typing import Any
from urllib.parse import urlsplit

import pytest

from servers.nats_server import NatsServer
from unanimity import NatsEventBus, Permanent
from waiting import PATIENCE, until


def call_stream_api(nats: NatsServer, verb: str, body: dict[str, Any]) -> dict[str, Any]:
    """Send a request about the stream of parked events, and return its configuration."""
    text = json.dumps(body)
    request = f"PUB $JS.API.STREAM.{verb}.LIMITED_PARKED reply {len(text)}\r\n{text}\r\n"
    address = "127.0.0.1", urlsplit(nats.url).port
    with socket.create_connection(address, PATIENCE) as line, line.makefile() as responses:
        line.sendall(f"CONNECT {{}}\r\nSUB reply 1\r\n{request}".encode())
        return json.loads(next(it for it in responses if it.startswith("{")))["config"]


async def test_an_event_is_parked_once_the_limit_is_raised(
    nats: NatsServer, caplog: pytest.LogCaptureFixture
) -> None:
    async def reject(event: dict[str, Any]) -> None:
        raise Permanent("unknown product")

    async with NatsEventBus(nats.url, stream="LIMITED", partitions=1) as bus:
        await bus.subscribe("SOLD", reject, group="shop")
        config = call_stream_api(nats, "INFO", {})
        call_stream_api(nats, "UPDATE", {**config, "max_msg_size": 1000})
        await bus.publish_event({"type": "SOLD", "note": "x" * 2000})
        await until(lambda: "could not move a failed event" in caplog.text)
        assert "dropped" not in caplog.text
        call_stream_api(nats, "UPDATE", config)
        await until(bus.parked)
