"""A service in a separate thread, so that the test's thread can drive a browser."""

from __future__ import annotations

import asyncio
import contextlib
import ssl
import threading
from collections.abc import Coroutine, Iterator, Mapping, Sequence
from concurrent.futures import Future
from contextlib import contextmanager
from pathlib import Path
from typing import Any, TypeVar

from unanimity import CoordinationService

TOKEN = "a token of 32 characters, or more"
_SECONDS_MAX = 60
_HOUR_MILLISECONDS = 3_600_000

Answer = TypeVar("Answer")


class RunningService:
    """A started service: `url` is its console, and `run` calls it on its event loop."""

    def __init__(self, loop: asyncio.AbstractEventLoop, service: CoordinationService) -> None:
        self._loop = loop
        self.service = service
        assert service._endpoint is not None
        self.url = str(service._endpoint.url)

    def run(self, call: Coroutine[Any, Any, Answer]) -> Answer:
        """Run this on the event loop, and return its result."""
        return asyncio.run_coroutine_threadsafe(call, self._loop).result(_SECONDS_MAX)

    def start(self, call: Coroutine[Any, Any, Answer]) -> Future[Answer]:
        """Run this on the event loop, and do not wait for it."""
        return asyncio.run_coroutine_threadsafe(call, self._loop)


@contextmanager
def running_service(
    journal: Path | str,
    stores: Mapping[str, Any],
    lock_manager: Any = None,
    workflows: Sequence[Any] | None = None,
    alerts: Mapping[str, Any] | None = None,
    **control: Any,
) -> Iterator[RunningService]:
    """Start a service with its console, and close it at the end; `control` are its settings."""
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever, name="service")
    thread.start()
    given = {"listen": "127.0.0.1:0", "token": TOKEN, **control}
    settings = {"control": {name: value for name, value in given.items() if value is not None}}

    async def begin() -> CoordinationService:
        service = CoordinationService(
            dict(stores),
            journal=journal,
            lock_manager=lock_manager,
            config={**settings, "monitoring": {"alerts": dict(alerts or {})}},
            workflows=workflows,
        )
        await service.start()
        if workflows is not None:
            # Otherwise, the state of a waiting run would depend on the speed of the test.
            assert service._coordinator is not None
            service._coordinator.runs().suspend_after(_HOUR_MILLISECONDS)
        return service

    try:
        service = asyncio.run_coroutine_threadsafe(begin(), loop).result(_SECONDS_MAX)
        try:
            yield RunningService(loop, service)
        finally:
            asyncio.run_coroutine_threadsafe(service.close(), loop).result(_SECONDS_MAX)
    finally:
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.close()


class TlsProxy:
    """A proxy that terminates TLS, like nginx with `proxy_pass`: the server sees plain HTTP.

    By default nginx puts the server's name in `Host`; with `keeps_host` it keeps the browser's
    value.
    """

    def __init__(self, server: str, context: ssl.SSLContext, *, keeps_host: bool) -> None:
        host, _, port = server.removeprefix("http://").rpartition(":")
        self._server = host, int(port)
        self._context = context
        self._keeps_host = keeps_host

    async def _pass_on(self, browser: asyncio.StreamReader, answer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(OSError, asyncio.IncompleteReadError):
            head = await browser.readuntil(b"\r\n\r\n")
            lines = [line for line in head.split(b"\r\n") if line]
            names = {line.partition(b":")[0].strip().lower(): line for line in lines[1:]}
            length = int(names.get(b"content-length", b":0").partition(b":")[2])
            body = await browser.readexactly(length)
            if not self._keeps_host:
                names[b"host"] = b"Host: %s:%d" % (self._server[0].encode(), self._server[1])
            reader, writer = await asyncio.open_connection(*self._server)
            writer.write(b"\r\n".join([lines[0], *names.values(), b"", b""]) + body)
            while part := await reader.read(65_536):
                answer.write(part)
            writer.close()
            await answer.drain()
        answer.close()

    async def listen(self) -> int:
        """Listen at a free port of this machine, and return it."""
        server = await asyncio.start_server(self._pass_on, "127.0.0.1", 0, ssl=self._context)
        port: int = server.sockets[0].getsockname()[1]
        self._listening = server
        return port

    async def close(self) -> None:
        """Stop listening."""
        self._listening.close()
