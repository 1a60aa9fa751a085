"""A TCP proxy in front of PostgreSQL that drops a deciding commit or its response.

It inspects only the bytes that identify a deciding commit. Invariants: it runs in its own thread;
held data is forwarded or dropped only when the test says so; nothing remains after its `with`
block.
"""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections.abc import Callable, Coroutine
from types import TracebackType
from typing import Any

_CHUNK = 65_536
_ACCEPT_ROUNDS = 8


class PostgresProxy:
    """A proxy for one server. `mode` determines what happens to the next deciding commit.

    With "pass", it is forwarded. With "lose_answer", the server executes it, and the connection
    breaks before the response. With "lose_commit", the connection breaks before the commit. With
    "hold", the client's side breaks, and the commit is held until `send_held`.
    """

    def __init__(self, port: int) -> None:
        self._server_port = port
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        self._tasks: set[asyncio.Task[None]] = set()
        self._held: list[tuple[bytes, asyncio.StreamReader, asyncio.StreamWriter]] = []
        self.mode = "pass"
        self.decides: Callable[[bytes], bool] = _commits_with_the_row
        self.on_decision: Callable[[], None] = lambda: None
        self.is_down = False
        self.port = 0

    def __enter__(self) -> PostgresProxy:
        self._thread.start()
        self.port = self._do(self._listen())
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._do(self._end())
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    def send_held(self) -> bytes:
        """Forward the held commit, and return the server's complete response."""
        answers: bytes = self._do(self._send_held())
        return answers

    def _do(self, work: Coroutine[Any, Any, Any]) -> Any:
        return asyncio.run_coroutine_threadsafe(work, self._loop).result(timeout=60)

    async def _listen(self) -> int:
        self._listener = await asyncio.start_server(self._serve, "127.0.0.1", 0)
        port: int = self._listener.sockets[0].getsockname()[1]
        return port

    async def _end(self) -> None:
        # A connection that was just accepted takes several rounds of the loop to reach `_serve`,
        # which then closes it. Closing the listener before that would leak it.
        self.is_down = True
        for server_socket in self._listener.sockets:
            self._loop.remove_reader(server_socket.fileno())
        for _ in range(_ACCEPT_ROUNDS):
            await asyncio.sleep(0)
        self._listener.close()
        tasks = list(self._tasks)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        for _, _, up in self._held:
            up.close()
        # Sockets need a round to close.
        await asyncio.sleep(0)

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        assert task is not None
        self._tasks.add(task)
        keeps_up = False
        if self.is_down:
            writer.close()
            self._tasks.discard(task)
            return
        try:
            server, up = await asyncio.open_connection("127.0.0.1", self._server_port)
        except (OSError, asyncio.CancelledError):
            writer.close()
            self._tasks.discard(task)
            return
        back = asyncio.ensure_future(self._pump(server, writer))
        try:
            while data := await reader.read(_CHUNK):
                if self._went_down():
                    return
                mode = self.mode if self.decides(data) else "pass"
                if mode == "pass":
                    up.write(data)
                    await up.drain()
                    continue
                self.mode = "pass"
                back.cancel()
                with contextlib.suppress(asyncio.CancelledError):
                    await back
                if mode == "lose_answer":
                    await _sent_last(data, server, up)
                elif mode == "hold":
                    self._held.append((data, server, up))
                    keeps_up = True
                self.on_decision()
                return
        except (ConnectionError, asyncio.CancelledError):
            pass
        finally:
            back.cancel()
            writer.close()
            if not keeps_up:
                up.close()
            self._tasks.discard(task)

    def _went_down(self) -> bool:
        """Whether it is down by now, also for connections that were open before."""
        return self.is_down

    async def _pump(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(ConnectionError):
            while data := await reader.read(_CHUNK):
                writer.write(data)
                await writer.drain()
            writer.close()

    async def _send_held(self) -> bytes:
        answers = b""
        while self._held:
            data, server, up = self._held.pop()
            answers += await _sent_last(data, server, up)
            up.close()
        return answers


def _commits_with_the_row(data: bytes) -> bool:
    """Return whether the data contains the last part of a store's own deciding transaction."""
    return b"INSERT INTO unanimity_decisions" in data and b"'ABORT'" not in data


async def _sent_last(data: bytes, server: asyncio.StreamReader, up: asyncio.StreamWriter) -> bytes:
    """Send this as the last data, and return the responses once the server disconnects."""
    up.write(data)
    up.write_eof()
    return await server.read()
