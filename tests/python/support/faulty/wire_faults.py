"""A proxy in front of PostgreSQL that fails one chosen message of the wire protocol.

`sweep` repeats an operation, and fails its first message, then its second, and so on. Cutting the
connection before a message is the same as cutting it after the previous one. TLS is not supported.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from itertools import chain, count

import suite
from servers.postgres_cluster import PostgresCluster

# Sync and Query end a request, and ReadyForQuery ends its response.
_END_OF_REQUEST, _END_OF_RESPONSE = (b"S", b"Q"), (b"Z",)
_POOLER_ERROR = b"SFATAL\0C08P01\0Mserver conn crashed?\0\0"


class WireFaults:
    """Forwards connections to a server, on the running event loop, inside `async with`.

    With `each_message` false, only the first message of each request and response can fail. With
    `restarts`, a failure also kills and restarts the server. With `is_pooler`, the client receives
    an error instead of the lost response.
    """

    def __init__(self, server: PostgresCluster, *, each_message: bool, restarts: bool) -> None:
        self._server, self._each_message, self._restarts = server, each_message, restarts
        self._left: int | None = None
        self._tasks: set[asyncio.Task[None]] = set()
        self._restart: asyncio.Future[None] | None = None
        self.failures, self.is_pooler = 0, False

    async def __aenter__(self) -> WireFaults:
        self._listener = await asyncio.start_server(self._serve, "127.0.0.1", 0)
        return self

    async def __aexit__(self, *_: object) -> None:
        self._listener.close()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        if self._restart is not None:
            await self._restart  # Otherwise a failed restart would look like a hang of the product.

    def dsn(self, database: str) -> str:
        port = self._listener.sockets[0].getsockname()[1]
        return f"postgresql://postgres@127.0.0.1:{port}/{database}?sslmode=disable"

    async def sweep(self) -> AsyncIterator[tuple[str, Callable[[], contextlib.ExitStack]]]:
        """Yield a new id and a context manager for each position, until a block has no failure.

        After the first position, the long suite rotates through the others.
        """
        every = suite.sized(gate=1, long=7, release=1)
        for position in chain([0], count(1 + suite.ROTATION % every, every)):
            before = self.failures

            def failing(position: int = position) -> contextlib.ExitStack:
                self._left, stack = position, contextlib.ExitStack()
                stack.callback(setattr, self, "_left", None)
                return stack

            print(f"failing message {position}")
            yield f"id-{position}", failing
            if self._restart is not None:
                await self._restart
            if self.failures == before:
                assert position, "the operation has sent nothing"
                return

    def _fails(self) -> bool:
        if self._left is None:
            return False
        self._left -= 1
        if self._left >= 0:
            return False
        self._left, self.failures = None, self.failures + 1
        if self._restarts:
            self._server.kill()
            self._restart = asyncio.ensure_future(asyncio.to_thread(self._server.start))
        return True

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        assert task is not None
        self._tasks.add(task)
        with contextlib.ExitStack() as stack, contextlib.suppress(OSError, EOFError):
            stack.callback(self._tasks.discard, task)
            stack.callback(writer.close)
            responses, to_server = await asyncio.open_connection("127.0.0.1", self._server.port)
            stack.callback(to_server.close)
            # The startup message has no tag.
            length = await reader.readexactly(4)
            to_server.write(length + await reader.readexactly(int.from_bytes(length, "big") - 4))
            pumps = [
                asyncio.ensure_future(self._pump(reader, to_server, _END_OF_REQUEST)),
                asyncio.ensure_future(self._pump(responses, writer, _END_OF_RESPONSE)),
            ]
            for pump in pumps:
                stack.callback(pump.cancel)
            await asyncio.wait(pumps, return_when=asyncio.FIRST_COMPLETED)

    async def _pump(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, ends: tuple[bytes, ...]
    ) -> None:
        def flush() -> None:
            if pending and not writer.is_closing():
                writer.write(b"".join(pending))
            pending.clear()

        # Messages that arrive together are sent together, which wakes the receiver only once.
        pending: list[bytes] = []
        is_first, previous = True, b""
        with contextlib.suppress(OSError, EOFError):
            while True:
                head = await reader.readexactly(5)
                body = await reader.readexactly(int.from_bytes(head[1:], "big") - 4)
                # The rows of a history that grows faster than the position would never end a sweep.
                is_further_row, previous = previous == head[:1] == b"D", head[:1]
                if (is_first or (self._each_message and not is_further_row)) and self._fails():
                    flush()
                    if ends is _END_OF_RESPONSE and self.is_pooler:
                        length = len(_POOLER_ERROR) + 4
                        writer.write(b"E" + length.to_bytes(4, "big") + _POOLER_ERROR)
                    return
                is_first = head[:1] in ends
                if not pending:
                    asyncio.get_running_loop().call_soon(flush)
                pending.append(head + body)
