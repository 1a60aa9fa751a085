"""Keeps the connections of an `HttpStore` open between requests.

Invariant: each request is sent once. A connection is checked before it is reused, because after a
failure nobody can tell whether the request has arrived.
"""

from __future__ import annotations

import selectors
import socket
import ssl
import time
import weakref
from collections import deque
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from http.client import HTTPConnection, HTTPSConnection

from .http_protocol import BODY_BYTES_MAX

# Less than the keep-alive timeout of common servers (two seconds in gunicorn), so that they do not
# close a connection while a request is on its way.
IDLE_SECONDS_MAX = 1.5


@dataclass(frozen=True)
class Response:
    """The status and the body of a response."""

    status: int
    body: bytes


@dataclass(frozen=True)
class _Idle:
    connection: HTTPConnection
    since: float

    def is_usable(self) -> bool:
        if time.monotonic() - self.since > IDLE_SECONDS_MAX:
            return False
        with selectors.DefaultSelector() as selector:
            selector.register(self.connection.sock, selectors.EVENT_READ)
            # An idle socket becomes readable when the server closes it.
            return not selector.select(0)


class Connections:
    """The connections of one process to one server. Any thread may use them."""

    def __init__(self, host: str, port: int | None, context: ssl.SSLContext | None) -> None:
        """Connect on first use, with TLS if there is a `context`."""
        self._host = host
        self._port = port
        self._context = context
        self._idle: deque[_Idle] = deque()
        # For a store that is never closed, and for requests that outlast `close`.
        weakref.finalize(self, _close_all, self._idle)

    def post(
        self, target: str, body: bytes, headers: Mapping[str, str | bytes], seconds: float
    ) -> Response:
        """Send a request, and return its response."""
        connection = self._take(seconds)
        is_reusable = False
        try:
            connection.request("POST", target, body, headers)
            _acknowledge_promptly(connection.sock)
            with connection.getresponse() as response:
                content = response.read(BODY_BYTES_MAX)
                # After an error, the server may not have read the entire request.
                is_reusable = response.status == 200 and response.isclosed()
                return Response(response.status, content)
        finally:
            if is_reusable and connection.sock is not None:
                self._idle.append(_Idle(connection, time.monotonic()))
            else:
                connection.close()

    def close(self) -> None:
        """Close the idle connections."""
        _close_all(self._idle)

    def _take(self, seconds: float) -> HTTPConnection:
        with suppress(IndexError):
            while not (idle := self._idle.pop()).is_usable():
                idle.connection.close()
            idle.connection.sock.settimeout(seconds)
            return idle.connection
        if self._context is None:
            return HTTPConnection(self._host, self._port, timeout=seconds)
        return HTTPSConnection(self._host, self._port, timeout=seconds, context=self._context)


def _acknowledge_promptly(connection: socket.socket) -> None:
    """Keep Linux from delaying its acknowledgements, as it begins to do on a reused connection.

    A server with Nagle's algorithm sends a response's body only once the head is acknowledged.
    Sending resets the option, so it is set after each request.
    """
    if (option := getattr(socket, "TCP_QUICKACK", None)) is not None:
        with suppress(OSError):
            connection.setsockopt(socket.IPPROTO_TCP, option, 1)


def _close_all(idle: deque[_Idle]) -> None:
    with suppress(IndexError):
        while True:
            idle.pop().connection.close()
