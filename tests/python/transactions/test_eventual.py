"""Eventual consistency with participants: immediate acceptance, ordered delivery, and parking."""

from __future__ import annotations

import asyncio
import socket
import sys
import urllib.request
from collections.abc import Callable
from pathlib import Path
from typing import Any

import httpx2
import psycopg
import psycopg2
import pymysql

import forked
from suite import ROOT
from unanimity import (
    CoordinationRequest,
    CoordinationService,
    CoordinationType,
    OperationRequest,
    Outcome,
    Participant,
    Permanent,
    TransactionState,
)

Make = Callable[..., CoordinationService]


class Index(Participant):
    """Records its operations in order, after first raising each error in `raises` once."""

    def __init__(self) -> None:
        super().__init__("index")
        self.told: list[tuple[str, Any]] = []
        self.raises: list[BaseException] = []
        self.open = asyncio.Event()
        self.open.set()
        self.operation("put")(self.put)

    async def put(self, request: OperationRequest) -> None:
        await self.open.wait()
        if self.raises:
            raise self.raises.pop(0)
        self.told.append((request.operation["key"], request.operation["value"]))


def puts(coordination_id: str, *pairs: tuple[str, Any], level: str) -> CoordinationRequest:
    operations: list[dict[str, Any]] = [
        {"store": "index", "type": "put", "key": key, "value": value} for key, value in pairs
    ]
    kind = CoordinationType.EVENTUAL_CONSISTENCY
    return CoordinationRequest(coordination_id, kind, ["index"], operations, 30, level)


def test_eventual_returns_on_acceptance_and_session_on_delivery(make_service: Make) -> None:
    index = Index()

    async def scenario() -> None:
        async with make_service({"index": index}) as service:
            index.open.clear()
            accepted = await service.coordinate_transaction(puts("e1", ("a", 1), level="eventual"))
            assert (accepted.success, accepted.final_state) == (True, TransactionState.COMMITTING)
            assert index.told == []
            index.open.set()
            assert (await service.wait_for("e1", timeout=30)).final_state is (
                TransactionState.COMMITTED
            )
            done = await service.coordinate_transaction(puts("e2", ("b", 2), level="session"))
            assert done.final_state is TransactionState.COMMITTED

    asyncio.run(scenario())
    assert index.told == [("a", 1), ("b", 2)]


def test_operations_on_one_key_stay_in_order_across_retries(make_service: Make) -> None:
    index = Index()
    index.raises = [OSError("gone"), OSError("gone")]

    async def scenario() -> None:
        async with make_service({"index": index}) as service:
            for number in range(5):
                request = puts(f"e{number}", ("a", number), level="eventual")
                assert (await service.coordinate_transaction(request)).success
            assert (await service.wait_for("e4", timeout=30)).outcome is Outcome.COMMITTED

    asyncio.run(scenario())
    assert index.told == [("a", number) for number in range(5)]


def test_a_temporary_outage_uses_up_no_retry(make_service: Make) -> None:
    # A bound socket that does not listen refuses connections, and keeps its port reserved.
    closed = socket.socket()
    closed.bind(("127.0.0.1", 0))
    port = closed.getsockname()[1]
    url = f"http://127.0.0.1:{port}"
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    clients: dict[str, Callable[[], Any]] = {
        "httpx2": lambda: httpx2.Client(trust_env=False, verify=False).get(url),
        "urllib": lambda: opener.open(url),
        "psycopg": lambda: psycopg.connect(f"host=127.0.0.1 port={port}"),
        "psycopg2": lambda: psycopg2.connect(f"host=127.0.0.1 port={port}"),
        "pymysql": lambda: pymysql.connect(host="127.0.0.1", port=port),
        "full": lambda: httpx2.Client(trust_env=False, verify=False, timeout=0.2).get(full_url),
        "name": lambda: socket.getaddrinfo("127.0.0.1", "no-such-service"),
        "busy": lambda: httpx2.Response(503, request=httpx2.Request("GET", url)).raise_for_status(),
    }
    tried: list[str] = []
    # A server whose backlog is full, so connections are neither accepted nor refused.
    full = socket.create_server(("127.0.0.1", 0), backlog=0)
    full_url = f"http://127.0.0.1:{full.getsockname()[1]}"
    waiting = [socket.socket() for _ in range(4)]
    for client in waiting:
        client.setblocking(False)
        client.connect_ex(full.getsockname())

    def ask(request: OperationRequest) -> None:
        client = request.operation["client"]
        tried.append(client)
        # Four counted attempts would park the operation.
        if tried.count(client) < 5:
            clients[client]()

    stores = {client: Participant(client) for client in clients}
    for store in stores.values():
        store.operation("ask")(ask)

    async def deliver(service: CoordinationService, client: str) -> None:
        request = puts(client, level="session")
        request.participating_stores = [client]
        request.operations = [{"store": client, "type": "ask", "client": client}]
        result = await service.coordinate_transaction(request)
        assert result.final_state is TransactionState.COMMITTED, (client, result)

    async def scenario() -> None:
        async with make_service(stores) as service:
            await asyncio.gather(*(deliver(service, client) for client in clients))

    asyncio.run(scenario())
    for opened in (closed, full, *waiting):
        opened.close()
    assert len(tried) == 5 * len(clients)


def test_an_undeliverable_operation_is_parked_and_blocks_only_its_key(make_service: Make) -> None:
    index = Index()
    index.raises = [Permanent("the index is closed")]

    async def scenario() -> None:
        async with make_service({"index": index}) as service:
            parked = await service.coordinate_transaction(puts("e1", ("a", 1), level="session"))
            assert parked.final_state is TransactionState.FAILED
            assert "the index is closed" in str(parked.error_message)
            other = await service.coordinate_transaction(puts("e2", ("b", 2), level="session"))
            assert other.final_state is TransactionState.COMMITTED
            behind = await service.coordinate_transaction(puts("e3", ("a", 3), level="eventual"))
            assert behind.final_state is TransactionState.COMMITTING
            (letter,) = await service.dead_letters()
            assert (letter.coordination_id, letter.store) == ("e1", "index")
            assert index.told == [("b", 2)]
            assert await service.redrive(letter.operation_id)
            await service.wait_for("e3", timeout=30)

    asyncio.run(scenario())
    assert index.told == [("b", 2), ("a", 1), ("a", 3)]


def test_the_example_keeps_a_cache_and_an_index_in_step(tmp_path: Path) -> None:
    example = ROOT / "examples" / "cache_and_index.py"
    command = [sys.executable, str(example), str(tmp_path)]
    ran = forked.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert ran.returncode == 0, ran.stderr
    assert ran.stdout.splitlines()[-3:] == [
        "rows:  ['White tea', 'Black coffee']",
        "cache: ['White tea', 'Black coffee']",
        "index: {'black': ['b'], 'coffee': ['b'], 'tea': ['a'], 'white': ['a']}",
    ]
