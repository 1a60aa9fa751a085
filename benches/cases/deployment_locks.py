"""The locks of the tuned script: ZooKeeper's lock recipe, on a minimal asyncio client.

kazoo passes every request through threads, which costs more than the rest of a transaction. This
client sends the requests of one loop iteration together, and relies on the server to respond in
order. It neither pings nor reconnects, so it is only usable while callers keep it busy.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Iterable
from struct import Struct
from typing import Any, cast

_CREATE, _DELETE, _GET_DATA, _GET_CHILDREN, _MULTI, _CLOSE = 1, 2, 4, 8, 14, -11
_NO_NODE, _NODE_EXISTS = -101, -110
_PERSISTENT, _EPHEMERAL_SEQUENTIAL = 0, 3
_ALL_PERMISSIONS = 31
_ANY_VERSION = -1
_NOTIFICATION = -1
_SESSION_MS = 30_000

_INT = Struct(">i")
_HANDSHAKE = Struct(">iqiq")  # protocol, last seen change, timeout, session
_REQUEST = Struct(">ii")  # number, operation
_RESPONSE = Struct(">iqi")  # number, change, error
_PART = Struct(">i?i")  # operation, whether it ends the `multi`, error
_EVENT = Struct(">ii")  # kind, state of the session


def _sized(data: bytes) -> bytes:
    return _INT.pack(len(data)) + data


_OPEN_ACL = _INT.pack(1) + _INT.pack(_ALL_PERMISSIONS) + _sized(b"world") + _sized(b"anyone")


def _creation(path: bytes, data: bytes, mode: int) -> bytes:
    return _sized(path) + _sized(data) + _OPEN_ACL + _INT.pack(mode)


def _atomic(operation: int, bodies: Iterable[bytes]) -> bytes:
    header = _PART.pack(operation, False, -1)
    return b"".join(header + body for body in bodies) + _PART.pack(-1, True, -1)


class _Response:
    """A message from the server, which is read from left to right."""

    def __init__(self, message: bytes) -> None:
        self._message, self._offset = message, 0
        self.number, _, self.error = self.fields(_RESPONSE)

    def fields(self, layout: Struct) -> tuple[int, ...]:
        self._offset += layout.size
        return layout.unpack_from(self._message, self._offset - layout.size)

    def string(self) -> bytes:
        [size] = self.fields(_INT)
        self._offset += size
        return self._message[self._offset - size : self._offset]

    def strings(self) -> list[bytes]:
        return [self.string() for _ in range(self.fields(_INT)[0])]

    def checked(self, *harmless: int) -> _Response:
        if self.error and self.error not in harmless:
            raise RuntimeError(f"ZooKeeper responded with error {self.error}")
        return self


class _Session(asyncio.Protocol):
    """A connection with pipelined requests."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._received, self._unsent = bytearray(), bytearray()
        self._count = 0
        self._awaited: deque[asyncio.Future[_Response]] = deque()
        self.established: asyncio.Future[None] = self._loop.create_future()
        self.watches: dict[bytes, asyncio.Future[None]] = {}

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._transport.write(_sized(_HANDSHAKE.pack(0, 0, _SESSION_MS, 0) + _sized(bytes(16))))

    def connection_lost(self, exc: Exception | None) -> None:
        pending: list[asyncio.Future[Any]] = [self.established, *self._awaited]
        for future in [*pending, *self.watches.values()]:
            if not future.done():
                future.set_exception(ConnectionError("ZooKeeper closed the connection"))

    def data_received(self, data: bytes) -> None:
        received = self._received
        received += data
        while len(received) >= _INT.size:
            end = _INT.size + _INT.unpack_from(received)[0]
            if len(received) < end:
                break
            self._dispatch(_Response(bytes(received[_INT.size : end])))
            del received[:end]

    def _dispatch(self, response: _Response) -> None:
        if not self.established.done():
            self.established.set_result(None)
        elif response.number == _NOTIFICATION:
            response.fields(_EVENT)
            self.watches.pop(response.string()).set_result(None)
        else:
            self._awaited.popleft().set_result(response)

    def request(self, operation: int, body: bytes) -> asyncio.Future[_Response]:
        if self._transport.is_closing():
            raise ConnectionError("ZooKeeper closed the connection")
        if not self._unsent:
            self._loop.call_soon(self._flush)
        self._count += 1
        self._unsent += _sized(_REQUEST.pack(self._count, operation) + body)
        self._awaited.append(response := self._loop.create_future())
        return response

    def _flush(self) -> None:
        unsent, self._unsent = self._unsent, bytearray()
        self._transport.write(unsent)


def _predecessor(node: bytes, listing: list[bytes]) -> bytes | None:
    queue, _, own = node.rpartition(b"/")
    ahead = [it for it in listing if it < own]
    return queue + b"/" + max(ahead) if ahead else None


class PipelinedLocks:
    """Exclusive locks, which take one round trip if they are free, and end with the session."""

    def __init__(self, session: _Session) -> None:
        """Use `connect`."""
        self._session = session
        self._queues: set[bytes] = set()

    @classmethod
    async def connect(cls, address: str) -> PipelinedLocks:
        """Start a session with the server at `host:port`."""
        host, _, port = address.rpartition(":")
        _, session = await asyncio.get_running_loop().create_connection(_Session, host, int(port))
        await session.established
        return cls(session)

    async def close(self) -> None:
        """End the session, after all earlier releases."""
        await self._session.request(_CLOSE, b"")

    async def acquire(self, names: list[str], owner: str) -> list[bytes]:
        """Join the queues of all names atomically, which rules out deadlocks. Returns the nodes."""
        request = self._session.request
        queues = [f"/tuned-{name}".encode() for name in names]
        new = [it for it in queues if it not in self._queues]
        self._queues.update(new)
        created = [request(_CREATE, _creation(it, b"", _PERSISTENT)) for it in new]
        entries = (_creation(it + b"/", owner.encode(), _EPHEMERAL_SEQUENTIAL) for it in queues)
        joining = request(_MULTI, _atomic(_CREATE, entries))
        listings = await self._list(queues)
        for it in created:
            it.result().checked(_NODE_EXISTS)
        joined, nodes = joining.result().checked(), []
        for _ in queues:
            if joined.fields(_PART)[0] != _CREATE:
                raise RuntimeError(f"could not join the queues of {names}")
            nodes.append(joined.string())
        while ahead := next(filter(None, map(_predecessor, nodes, listings)), None):
            await self._await_deletion(ahead)
            # That node may have been a waiter whose session has ended, and not the holder.
            listings = await self._list(queues)
        return nodes

    def release(self, nodes: list[bytes]) -> None:
        """Delete the nodes, without waiting. The session's later requests see them deleted."""
        deletions = (_sized(it) + _INT.pack(_ANY_VERSION) for it in nodes)
        self._session.request(_MULTI, _atomic(_DELETE, deletions))

    async def _list(self, queues: list[bytes]) -> list[list[bytes]]:
        responses = [self._session.request(_GET_CHILDREN, _sized(it) + b"\0") for it in queues]
        # Responses arrive in order, so the task is suspended only once.
        await responses[-1]
        return [it.result().checked().strings() for it in responses]

    async def _await_deletion(self, node: bytes) -> None:
        deleted = self._session.watches[node] = asyncio.get_running_loop().create_future()
        found = await self._session.request(_GET_DATA, _sized(node) + b"\1")
        if found.checked(_NO_NODE).error:
            del self._session.watches[node]
        else:
            await deleted
