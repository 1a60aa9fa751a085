"""Counts what clients send to a server: round trips, statements, and statements to be parsed.

`counted` listens in front of a server's port and forwards everything. The readers know just enough
of each protocol to split it into messages. TLS is not supported.
"""

from __future__ import annotations

import re
import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import NamedTuple, Protocol

_SSL_REQUEST = (80877103).to_bytes(4, "big")


class Counts(NamedTuple):
    """What one client or several have sent."""

    round_trips: int = 0
    """How often a client sent data after a response from the server."""
    statements: int = 0
    parses: int = 0
    """Statements that the server has to parse, because they arrive as text."""

    def since(self, before: Counts) -> Counts:
        """What was sent after `before`."""
        return Counts(*(now - then for now, then in zip(self, before, strict=True)))


class Reader(Protocol):
    """Reads one connection's messages to the server."""

    def read(self, data: bytes) -> Iterator[tuple[int, int]]:
        """Consume bytes, and count the statements and parses of each complete message.

        Any item, even (0, 0), may start a round trip. A message whose response the client does not
        wait for yields nothing.
        """


def _in_text(text: bytes) -> int:
    return len([part for part in text.strip(b"\0").split(b";") if part.strip()])


class PostgresReader:
    """Messages of PostgreSQL's protocol, of which the first ones have no tag."""

    def __init__(self) -> None:
        self._data, self._has_begun, self._last_tag = b"", False, b""

    def read(self, data: bytes) -> Iterator[tuple[int, int]]:
        self._data += data
        while len(self._data) >= 4 + self._has_begun:
            tag = self._data[: int(self._has_begun)]
            end = int.from_bytes(self._data[len(tag) : len(tag) + 4], "big") + len(tag)
            if len(self._data) < end:
                return
            body, self._data = self._data[len(tag) + 4 : end], self._data[end:]
            self._has_begun = self._has_begun or not body.startswith(_SSL_REQUEST)
            # The driver sends Close and Sync when a statement is dropped, and does not wait.
            is_closing = tag == b"C" or (self._last_tag, tag) == (b"C", b"S")
            self._last_tag = tag
            if tag == b"Q":
                yield _in_text(body), _in_text(body)
            elif not is_closing:
                yield int(tag == b"E"), int(tag == b"P")


class MySqlReader:
    """Packets of MySQL's protocol. The first one of a command has the number 0."""

    def __init__(self) -> None:
        self._data = b""

    def read(self, data: bytes) -> Iterator[tuple[int, int]]:
        self._data += data
        while len(self._data) >= 4:
            end = int.from_bytes(self._data[:3], "little") + 4
            if len(self._data) < end:
                return
            number, body, self._data = self._data[3], self._data[4:end], self._data[end:]
            if number == 0 and body[:1] == b"\x03":  # COM_QUERY
                yield _in_text(body[1:]), _in_text(body[1:])
            elif number == 0 and body[:1] == b"\x19":  # COM_STMT_CLOSE, which has no response
                continue
            elif number == 0:  # COM_STMT_EXECUTE and _PREPARE
                yield int(body[:1] == b"\x17"), int(body[:1] == b"\x16")
            else:  # A packet of the handshake, or the rest of a long command
                yield 0, 0


class RedisReader:
    """Redis commands: arrays of length-prefixed strings."""

    def __init__(self) -> None:
        self._data = b""

    def read(self, data: bytes) -> Iterator[tuple[int, int]]:
        self._data += data
        while (command := self._next()) is not None:
            yield 1, int(command in (b"EVAL", b"SCRIPT"))

    def _next(self) -> bytes | None:
        parts, at = [], 0
        if (head := re.match(rb"\*(\d+)\r\n", self._data)) is None:
            return None
        at = head.end()
        for _ in range(int(head[1])):
            if (length := re.compile(rb"\$(\d+)\r\n").match(self._data, at)) is None:
                return None
            at = length.end() + int(length[1]) + 2
            parts.append(self._data[length.end() : at - 2])
        if len(self._data) < at:
            return None
        self._data = self._data[at:]
        return parts[0].upper()


class ZooKeeperReader:
    """ZooKeeper's length-prefixed requests, after the first one, which opens the session."""

    def __init__(self) -> None:
        self._data, self._has_begun = b"", False

    def read(self, data: bytes) -> Iterator[tuple[int, int]]:
        self._data += data
        while len(self._data) >= (end := int.from_bytes(self._data[:4], "big") + 4):
            kind, self._data = int.from_bytes(self._data[8:12], "big"), self._data[end:]
            yield int(self._has_begun and self._is_counted(kind)), 0
            self._has_begun = True

    def _is_counted(self, kind: int) -> bool:
        return True


class ZooKeeperNodeReader(ZooKeeperReader):
    """Counts only the requests that create or delete nodes. A `multi` is one of them."""

    def _is_counted(self, kind: int) -> bool:
        # create, delete, multi, create2, createContainer, createTTL
        return kind in (1, 2, 14, 15, 19, 21)


class Counter:
    """Adds up what all connections to one server send."""

    def __init__(self, reader: Callable[[], Reader]) -> None:
        self.reader = reader
        self.counts = Counts()
        self._has_answered = True
        self._lock = threading.Lock()
        self.responds = threading.Event()
        """While this is cleared, the server's responses are held back."""
        self.responds.set()

    def sent(self, messages: Iterator[tuple[int, int]]) -> None:
        """Count what a client sends."""
        with self._lock:
            round_trips, statements, parses = self.counts
            for run, parsed in messages:
                statements, parses = statements + run, parses + parsed
                round_trips += self._has_answered
                self._has_answered = False
            self.counts = Counts(round_trips, statements, parses)

    def answered(self) -> None:
        """Note that the server has sent something."""
        self.responds.wait()
        with self._lock:
            self._has_answered = True


@contextmanager
def counted(port: int, reader: Callable[[], Reader]) -> Iterator[tuple[int, Counter]]:
    """Listen in front of a server's port, and yield the proxy's port and its counter."""
    counter, ends = Counter(reader), list[socket.socket]()
    listener = socket.create_server(("127.0.0.1", 0))

    def serve() -> None:
        while True:
            try:
                client, _ = listener.accept()
            except OSError:
                return
            server = socket.create_connection(("127.0.0.1", port))
            ends.extend((client, server))
            messages = counter.reader()
            for source, target, note in (
                (client, server, lambda data, it=messages: counter.sent(it.read(data))),
                (server, client, lambda _: counter.answered()),
            ):
                threading.Thread(target=_copy, args=(source, target, note), daemon=True).start()

    threading.Thread(target=serve, daemon=True).start()
    try:
        yield listener.getsockname()[1], counter
    finally:
        listener.close()
        for end in ends:
            with suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)
            end.close()


def _copy(source: socket.socket, target: socket.socket, note: Callable[[bytes], None]) -> None:
    while True:
        try:
            data = source.recv(1 << 16)
        except OSError:
            data = b""
        if not data:
            with suppress(OSError):
                target.shutdown(socket.SHUT_WR)
            return
        note(data)
        # A client's last message may arrive after counting has stopped.
        with suppress(OSError):
            target.sendall(data)
