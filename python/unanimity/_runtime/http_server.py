"""A small single-threaded HTTP server, for metrics and the control endpoint.

One selector serves all connections, and each connection carries one request. Invariants: a client
that sends slowly, sends too much, or sends nothing does not delay other clients, and is
disconnected after a timeout; the thread never blocks on other work; the thread has exited when
`close` returns, and `close` also runs at exit, so the thread never runs Python code during
interpreter shutdown; a forked child closes its copies of the sockets.
"""

from __future__ import annotations

import contextlib
import os
import selectors
import socket
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any
from urllib.parse import unquote

from .._base.exit_sequence import Stage, at_exit
from .._base.forks import live_members
from .._base.log import logger

_logger = logger("unanimity.control")

HEAD_BYTES_MAX = 8_192
BODY_BYTES_MAX = 1 << 20
_READ_BYTES = 65_536
_CONNECTIONS_MAX = 64
_RECEIVING_SECONDS = 5.0
# How often timeouts are checked.
_CHECK_SECONDS = 2.0
# The timeout for sending a response, which may be large.
_SENDING_SECONDS = 30.0
# The timeout for a `Pending` response.
_PENDING_SECONDS = 60.0

_REASONS = {
    200: "OK",
    303: "See Other",
    304: "Not Modified",
    400: "Bad Request",
    401: "Unauthorized",
    403: "Forbidden",
    404: "Not Found",
    405: "Method Not Allowed",
    409: "Conflict",
    413: "Content Too Large",
    421: "Misdirected Request",
    431: "Request Header Fields Too Large",
    500: "Internal Server Error",
    503: "Service Unavailable",
}


@dataclass(frozen=True)
class Request:
    """An HTTP request. `path` is decoded, and the header names are lowercase.

    `is_local` is true if the request came through a local socket, which only its owner can open.
    `base` is the URL prefix of the session that sent it. `can_change` is false if its token is
    read-only.
    """

    method: str
    path: str
    query: str = ""
    headers: Mapping[str, str] = field(default_factory=dict)
    body: bytes = b""
    is_local: bool = False
    base: str = ""
    can_change: bool = True


@dataclass(frozen=True)
class Response:
    """An HTTP response. A `str` body is encoded as UTF-8."""

    status: int
    body: str | bytes
    type: str = "text/plain; charset=utf-8"
    headers: tuple[tuple[str, str], ...] = ()

    def to_bytes(self, *, is_head: bool) -> bytes:
        """Serialize the response, omitting the body for a HEAD request."""
        body = self.body.encode("utf-8", "replace") if isinstance(self.body, str) else self.body
        lines = [
            f"HTTP/1.1 {self.status} {_REASONS[self.status]}",
            f"Content-Type: {self.type}",
            f"Content-Length: {len(body)}",
            *(f"{name}: {value}" for name, value in self.headers),
            "Connection: close",
        ]
        return "\r\n".join([*lines, "", ""]).encode("latin-1", "replace") + (
            b"" if is_head else body
        )


class Pending:
    """A response that another thread or an event loop will complete.

    `complete` may be called from any thread. `render` builds the response from the result, and runs
    in the server's thread.
    """

    def __init__(
        self,
        render: Callable[[Any], Response],
        *,
        seconds: float = _PENDING_SECONDS,
        late: Response | None = None,
    ) -> None:
        """Wait up to `seconds` for the result, and respond with `late` after that."""
        self._render = render
        self.seconds = seconds
        self._late = late or Response(503, f"the request timed out after {seconds:g} s\n")
        self._lock = threading.Lock()
        self._result: tuple[Any, BaseException | None] | None = None
        self._notify: Callable[[], None] | None = None

    def complete(self, found: Any, error: BaseException | None = None) -> None:
        """Set the result or the error. Only the first call has an effect."""
        with self._lock:
            if self._result is not None:
                return
            self._result = found, error
            notify = self._notify
        if notify is not None:
            notify()

    def when_complete(self, notify: Callable[[], None]) -> None:
        """Call `notify` once the result is set, or immediately if it already is."""
        with self._lock:
            is_complete = self._result is not None
            self._notify = notify
        if is_complete:
            notify()

    def late_response(self) -> Response:
        """Return the response to send on timeout."""
        return self._late

    def response(self) -> Response:
        """Build the response, or raise the error if one was set."""
        assert self._result is not None, "only called after completion"
        found, error = self._result
        if error is not None:
            raise error
        return self._render(found)


Handler = Callable[[Request], "Response | Pending"]


class _Connection:
    """One client connection: the request received so far, then the response left to send."""

    def __init__(self, sock: socket.socket) -> None:
        sock.setblocking(False)
        self.socket = sock
        self.deadline = time.monotonic() + _RECEIVING_SECONDS
        self.received = b""
        self.is_head = False
        self.pending: Pending | None = None
        self.answer: memoryview | None = None


class HttpServer:
    """Serves one listening socket until it is closed.

    `has_ended` is polled every few seconds, and the server closes itself once it returns true.
    """

    def __init__(
        self,
        listener: socket.socket,
        handle: Handler,
        *,
        name: str,
        has_ended: Callable[[], bool] | None = None,
    ) -> None:
        """Start the thread. The server takes ownership of the listener."""
        listener.setblocking(False)
        self._listener = listener
        self._handle = handle
        self._has_ended = has_ended
        self._is_closing = False
        self._selector = selectors.DefaultSelector()
        self._connections: dict[socket.socket, _Connection] = {}
        self._completed: deque[tuple[_Connection, Pending]] = deque()
        # Writing a byte to this socket pair wakes the thread.
        self._wake_sender, self._wake_receiver = socket.socketpair()
        self._wake_sender.setblocking(False)
        self._wake_receiver.setblocking(False)
        self._selector.register(self._listener, selectors.EVENT_READ)
        self._selector.register(self._wake_receiver, selectors.EVENT_READ)
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)
        _open.add(self)
        at_exit(Stage.STOP_SERVING, self, lambda server, _: server.close())
        self._thread.start()

    def close(self) -> None:
        """Close the sockets and wait for the thread to exit. This method is idempotent."""
        if not self._is_closing:
            self._is_closing = True
            self._wake()
        if self._thread is not threading.current_thread():
            self._thread.join()

    def _wake(self) -> None:
        with contextlib.suppress(OSError):
            self._wake_sender.send(b"x")

    # ---- the thread -------------------------------------------------------------------------

    def _run(self) -> None:
        needs_no_timer = self._has_ended is None
        try:
            while not self._is_closing:
                wait = None if needs_no_timer and not self._connections else _CHECK_SECONDS
                for key, _ in self._selector.select(wait):
                    self._handle_event(key.fileobj)
                self._respond_to_completed()
                self._close_expired()
                if self._has_ended is not None and self._has_ended():
                    self._is_closing = True
        finally:
            self._close_sockets()

    def _handle_event(self, source: object) -> None:
        if source is self._listener:
            self._accept()
        elif source is self._wake_receiver:
            with contextlib.suppress(OSError):
                self._wake_receiver.recv(_READ_BYTES)
        elif isinstance(source, socket.socket) and source in self._connections:
            self._try(self._connections[source], self._receive_or_send)

    def _try(self, connection: _Connection, step: Callable[[_Connection], None]) -> None:
        try:
            step(connection)
        except BlockingIOError:
            pass
        except OSError:
            self._end(connection)

    def _accept(self) -> None:
        try:
            sock, _ = self._listener.accept()
        except OSError:
            # The client has disconnected, or too many files are open.
            return self._close_expired()
        if len(self._connections) >= _CONNECTIONS_MAX:
            # The connection with the earliest deadline is the least likely to finish.
            self._end(min(self._connections.values(), key=lambda known: known.deadline))
        self._connections[sock] = _Connection(sock)
        self._selector.register(sock, selectors.EVENT_READ)

    def _receive_or_send(self, connection: _Connection) -> None:
        if connection.answer is not None:
            return self._send(connection)
        received = connection.socket.recv(_READ_BYTES)
        connection.received += received
        if not received:
            return self._end(connection)
        is_local = self._listener.family not in (socket.AF_INET, socket.AF_INET6)
        request = _parse(connection.received, is_local=is_local)
        if request is None:
            return
        if isinstance(request, Response):
            return self._begin_response(connection, request)
        connection.is_head = request.method == "HEAD"
        self._respond(connection, lambda: self._handle(request))

    def _respond(self, connection: _Connection, make: Callable[[], Response | Pending]) -> None:
        try:
            answer = make()
        except Exception:
            _logger.exception("cannot handle an HTTP request")
            answer = Response(500, "internal error; see the log for details\n")
        if isinstance(answer, Response):
            return self._begin_response(connection, answer)
        # Stop reading from this client while its response is pending.
        self._selector.unregister(connection.socket)
        connection.deadline = time.monotonic() + answer.seconds
        connection.pending = pending = answer

        def notify() -> None:
            self._completed.append((connection, pending))
            self._wake()

        answer.when_complete(notify)

    def _respond_to_completed(self) -> None:
        while self._completed:
            connection, pending = self._completed.popleft()
            if connection.pending is pending:
                self._respond_to_pending(connection, pending.response)

    def _respond_to_pending(
        self, connection: _Connection, make: Callable[[], Response | Pending]
    ) -> None:
        connection.pending = None
        if connection.socket in self._connections:
            self._selector.register(connection.socket, selectors.EVENT_WRITE)
            self._respond(connection, make)

    def _begin_response(self, connection: _Connection, answer: Response) -> None:
        connection.answer = memoryview(answer.to_bytes(is_head=connection.is_head))
        connection.deadline = time.monotonic() + _SENDING_SECONDS
        self._selector.modify(connection.socket, selectors.EVENT_WRITE)
        self._try(connection, self._send)

    def _send(self, connection: _Connection) -> None:
        assert connection.answer is not None
        sent = connection.socket.send(connection.answer)
        connection.answer = connection.answer[sent:]
        if not connection.answer:
            with contextlib.suppress(OSError):
                connection.socket.shutdown(socket.SHUT_WR)
            self._end(connection)

    def _close_expired(self) -> None:
        now = time.monotonic()
        for connection in [one for one in self._connections.values() if one.deadline <= now]:
            if connection.pending is None:
                self._end(connection)
            else:
                self._respond_to_pending(connection, connection.pending.late_response)

    def _end(self, connection: _Connection) -> None:
        if self._connections.pop(connection.socket, None) is not None:
            # A connection with a pending response is not registered.
            with contextlib.suppress(KeyError):
                self._selector.unregister(connection.socket)
            connection.socket.close()

    def _close_sockets(self) -> None:
        _open.discard(self)
        for connection in list(self._connections.values()):
            self._end(connection)
        self._selector.close()
        for sock in (self._listener, self._wake_sender, self._wake_receiver):
            sock.close()

    def _close_inherited(self) -> None:
        """Close the sockets in a forked child, where the port belongs to the parent's thread."""
        self._is_closing = True
        # Close without unregistering, because the parent shares the selector's registrations.
        self._selector.close()
        for sock in (self._listener, self._wake_sender, self._wake_receiver, *self._connections):
            sock.close()


_open: weakref.WeakSet[HttpServer] = weakref.WeakSet()


def _close_in_child() -> None:
    for server in live_members(_open):
        server._close_inherited()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_close_in_child)


def _parse(received: bytes, *, is_local: bool) -> Request | Response | None:
    """Parse a request. Returns None if it is incomplete, or an error response if it is invalid."""
    ends = [at for at in (received.find(b"\r\n\r\n"), received.find(b"\n\n")) if at >= 0]
    if not ends:
        if len(received) > HEAD_BYTES_MAX:
            return Response(431, "the request is too long\n")
        return None
    end = min(ends)
    if end > HEAD_BYTES_MAX:
        return Response(431, "the request is too long\n")
    body = received[end + (4 if received[end : end + 1] == b"\r" else 2) :]
    first, *lines = received[:end].decode("latin-1").split("\n")
    words = first.split()
    if len(words) != 3 or not words[2].startswith("HTTP/1."):
        return Response(400, "not a valid HTTP/1.1 request\n")
    headers = {}
    for line in lines:
        name, _, value = line.partition(":")
        # Reject these headers if they are repeated, because the request would be ambiguous.
        if name.strip().lower() in headers and name.strip().lower() in ("host", "content-length"):
            return Response(400, "the request has a duplicate header\n")
        headers[name.strip().lower()] = value.strip()
    length = headers.get("content-length", "0")
    if "transfer-encoding" in headers or not (length.isascii() and length.isdigit()):
        return Response(400, "the request must have a valid Content-Length\n")
    if int(length) > BODY_BYTES_MAX:
        return Response(413, "the request is too long\n")
    if len(body) < int(length):
        return None
    path, _, query = words[1].partition("?")
    return Request(
        method=words[0],
        path=unquote(path, errors="replace"),
        query=query,
        headers=headers,
        body=body[: int(length)],
        is_local=is_local,
    )
