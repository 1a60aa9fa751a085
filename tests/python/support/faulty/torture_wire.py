"""A proxy in front of a server that breaks connections, stalls, or drops responses on command.

It is protocol-agnostic. Invariants: it runs in its own thread; after `heal`, all traffic passes, on
connections that lost no data; nothing remains after its `with` block.
"""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections.abc import Callable, Coroutine
from typing import Any

_CHUNK = 65_536


class Wire:
    """The proxy between a server's port and the clients that connect to `port`."""

    def __init__(self, server_port: int) -> None:
        """Nothing listens yet."""
        self._server_port = server_port
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        self._links: set[_Link] = set()
        self._tasks: set[asyncio.Task[None]] = set()
        self._goes = asyncio.Event()
        self.port = 0

    def __enter__(self) -> Wire:
        self._thread.start()
        self.port = self._do(self._listen())
        return self

    def __exit__(self, *_: object) -> None:
        self._do(self._end())
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    # ---- called by tests ----------------------------------------------------------------------

    def cut(self) -> None:
        """Break every connection that is open."""

        def cut() -> None:
            for link in list(self._links):
                link.close()

        self._tell(cut)

    def stall(self) -> None:
        """Let nothing through, either way, until `heal`."""
        self._tell(self._goes.clear)

    def lose_answers(self) -> None:
        """On open connections, forward requests but drop their responses."""

        def lose() -> None:
            for link in self._links:
                link.has_lost = True

        self._tell(lose)

    def heal(self) -> None:
        """Forward all traffic again, and break the connections that lost data."""

        def heal() -> None:
            self._goes.set()
            for link in list(self._links):
                if link.has_lost:
                    link.close()

        self._tell(heal)

    def _tell(self, change: Callable[[], Any]) -> None:
        async def run() -> None:
            change()

        self._do(run())

    def _do(self, work: Coroutine[Any, Any, Any]) -> Any:
        return asyncio.run_coroutine_threadsafe(work, self._loop).result(timeout=30)

    # ---- on its own thread --------------------------------------------------------------------

    async def _listen(self) -> int:
        self._goes.set()
        self._listener = await asyncio.start_server(self._serve, "127.0.0.1", 0)
        port: int = self._listener.sockets[0].getsockname()[1]
        return port

    async def _end(self) -> None:
        self._listener.close()
        for link in list(self._links):
            link.close()
        tasks = list(self._tasks)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        await asyncio.sleep(0)

    async def _serve(self, near: asyncio.StreamReader, back: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        assert task is not None
        self._tasks.add(task)
        try:
            far, forth = await asyncio.open_connection("127.0.0.1", self._server_port)
        except OSError:
            back.transport.abort()
            self._tasks.discard(task)
            return
        link = _Link(forth, back)
        self._links.add(link)
        try:
            await asyncio.gather(
                self._pump(near, forth, lambda: False), self._pump(far, back, lambda: link.has_lost)
            )
        except asyncio.CancelledError:
            pass
        finally:
            link.close()
            self._links.discard(link)
            self._tasks.discard(task)

    async def _pump(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, loses: Callable[[], bool]
    ) -> None:
        with contextlib.suppress(OSError):
            while data := await reader.read(_CHUNK):
                await self._goes.wait()
                if not loses():
                    writer.write(data)
                    await writer.drain()
        # Otherwise the other side would wait for a peer that is gone.
        writer.close()


class _Link:
    """One connection through the wire."""

    def __init__(self, forth: asyncio.StreamWriter, back: asyncio.StreamWriter) -> None:
        self._forth, self._back = forth, back
        self.has_lost = False

    def close(self) -> None:
        self._forth.transport.abort()
        self._back.transport.abort()
