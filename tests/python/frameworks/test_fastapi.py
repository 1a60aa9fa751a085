"""`unanimity.contrib.fastapi` and `.starlette`, their page, and their example under uvicorn."""

from __future__ import annotations

import asyncio
import os
import sqlite3
import subprocess
import sys
import time
from contextlib import closing
from pathlib import Path

import pytest

from suite import ROOT

if sys.version_info < (3, 11):
    pytest.skip("platform: FastAPI needs Python 3.11", allow_module_level=True)

from starlette.applications import Starlette
from starlette.responses import PlainTextResponse
from starlette.routing import Mount, Route, WebSocketRoute
from starlette.testclient import TestClient

from servers.redis_server import RedisServer
from servers.server_places import free_port
from unanimity import CoordinationService, InvalidUse, StoreError, UnanimityError, sync
from unanimity._operate.control.readiness import problems_of
from unanimity.contrib.starlette import service_lifespan, service_of
from unanimity.stores import MemoryStore, RedisStore
from user_code.web_orders import ask, order_while_killing


def make_service() -> CoordinationService:
    return CoordinationService({"cache": MemoryStore()}, journal="memory:")


def test_starlette_gives_it_to_requests_websockets_and_mounted_applications() -> None:
    seen = []

    async def put(request):
        service = service_of(request)
        async with service.transaction() as tx:
            tx.add("cache", "put", key="a", value="b")
        seen.append(service)
        return PlainTextResponse(await service.stores["cache"].get("a"))

    async def talk(socket):
        await socket.accept()
        await socket.send_text(await service_of(socket).stores["cache"].get("a"))
        await socket.close()

    inner = Starlette(routes=[Route("/put", put)])
    routes = [Route("/put", put), Mount("/inner", inner), WebSocketRoute("/talk", talk)]
    app = Starlette(routes=routes, lifespan=service_lifespan(make_service))
    with TestClient(app) as client:
        assert client.get("/put").text == client.get("/inner/put").text == "b"
        with client.websocket_connect("/talk") as socket:
            assert socket.receive_text() == "b"
    assert seen[0] is seen[1] and seen[0]._closed
    with pytest.raises(InvalidUse, match="with TestClient"):
        TestClient(app).get("/put")


@pytest.mark.long
def test_it_starts_while_a_server_is_down_and_serves_other_stores() -> None:
    redis = RedisServer()
    stores = {"cache": RedisStore(redis.url()), "left": MemoryStore()}
    service: CoordinationService

    def make() -> CoordinationService:
        nonlocal service
        service = CoordinationService(stores, journal="memory:")
        return service

    async def put(request):
        store = request.path_params["store"]
        try:
            async with service_of(request).transaction() as tx:
                tx.add(store, "put", key="a", value="b")
        except UnanimityError as error:
            return PlainTextResponse(error.code)
        return PlainTextResponse("stored")

    app = Starlette(routes=[Route("/{store}", put)], lifespan=service_lifespan(make))
    try:
        with TestClient(app) as client:
            assert client.get("/left").text == "stored"
            assert client.get("/cache").text == "transaction.aborted.no_vote"
            (missing,) = problems_of(service)
            assert "'cache' is unavailable" in missing
            redis.start()
            until = time.monotonic() + 60
            while problems_of(service) and time.monotonic() < until:
                time.sleep(0.02)
            assert client.get("/cache").text == "stored"
        # Outside of a web application, the start fails immediately.
        redis.kill()
        plain = CoordinationService({"cache": RedisStore(redis.url())}, journal="memory:")
        with pytest.raises(StoreError, match="cache"):
            asyncio.run(plain.start())
        journal = f"postgresql://nobody@127.0.0.1:{free_port()}/nowhere"
        away = lambda: CoordinationService({"left": MemoryStore()}, journal=journal)  # noqa: E731
        app = Starlette(routes=[Route("/{store}", put)], lifespan=service_lifespan(away))
        with TestClient(app) as client:
            assert client.get("/left").text.startswith("journal.")
    finally:
        redis.close()


def test_an_invalid_service_factory_is_rejected() -> None:
    with pytest.raises(
        InvalidUse, match=r"a function that creates the service.*CoordinationService"
    ):
        service_lifespan(make_service())
    blocking = Starlette(
        lifespan=service_lifespan(lambda: sync.CoordinationService({"cache": MemoryStore()}))
    )
    with pytest.raises(InvalidUse, match=r"unanimity\.sync\.CoordinationService"):
        TestClient(blocking).__enter__()


@pytest.mark.long
def test_orders_are_atomic_when_a_uvicorn_worker_is_killed(tmp_path: Path) -> None:
    port = free_port()
    command = [sys.executable, "-m", "uvicorn", "--app-dir", str(ROOT / "examples")]
    command += ["--workers", "2", "--port", str(port), "--log-level", "warning"]
    url = f"http://127.0.0.1:{port}"
    server = subprocess.Popen(
        [*command, "fastapi_orders:app"], env={**os.environ, "ORDERS": str(tmp_path)}
    )
    try:
        assert ask(f"{url}/orders/none")[0] == 404
        told = order_while_killing(server, url, 40)
        # The killed worker's undecided orders were aborted, and can be placed again.
        assert set(told.values()) <= {201, 409}
        placed = {key for key, status in told.items() if status == 201}
        assert len(placed) >= 30
        assert ask(f"{url}/orders/new?what=a+lamp", "PUT")[0] == 201
        assert ask(f"{url}/orders/new?what=a+chair", "PUT")[0] == 409
        assert ask(f"{url}/orders/new") == (200, "You have ordered a lamp.\n")
    finally:
        server.terminate()
        server.wait(60)
    with closing(sqlite3.connect(tmp_path / "orders.db")) as rows:
        found = sorted(key for (key,) in rows.execute("SELECT key FROM orders"))
    receipts = sorted(path.stem for path in (tmp_path / "receipts").glob("*.txt"))
    assert found == receipts == sorted({*placed, "new"})
