"""The control endpoint of a service or node: a local socket, and optionally an HTTP address.

The event loop watches the local socket, and the first connection starts the server thread, so an
unused endpoint costs only one file. Invariants: the endpoint closes with its service, loop or
process, and its socket file is removed; a forked child closes its copies of the sockets but removes
nothing; if the socket cannot be created, the service logs this and runs without it.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import weakref
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol

from ..._base.contexts import contextmanager
from ..._base.forks import reset_in_child
from ..._base.journal_address import is_postgres_journal
from ..._base.log import logger
from ..._coordination.internals import Internals
from ..._engine import quoted
from ..._exceptions import ConfigError
from ..._runtime.native_threads import is_replaced
from . import local_sockets

if TYPE_CHECKING:
    from ..._backends.consensus.raft import RaftConsensusService
    from ..._base.secrets import Secrets
    from ..._config import CoordinationConfig
    from ..._governance.service import AuditedService
    from ..._runtime.http_server import HttpServer, Pending, Request, Response
    from .deployment import Deployment
    from .handler import Handler, Pages
    from .shared_address import AddressLock

_logger = logger("unanimity.control")

_TOKEN_CHARACTERS_MIN = 16
_LOOPBACK = "127.0.0.1"
# How often a process checks whether the one that serves a shared address has stopped.
_STANDBY_SECONDS = 0.25


class Guard(Protocol):
    """Authenticates the requests to an HTTP address."""

    def answer(
        self, request: Request, handler: Callable[[Request], Response | Pending], /
    ) -> Response | Pending:
        """Pass a request to the handler, or reject it."""


class Site(Protocol):
    """The web pages of an endpoint. The console provides them."""

    def guard(self, tokens: Secrets | None, hosts: set[str], read_tokens: Secrets | None) -> Guard:
        """Return the guard that accepts these tokens and host names."""

    def service_pages(self, source: Deployment) -> Pages:
        """Return the pages of a service."""

    def node_pages(self, node: RaftConsensusService, loop: asyncio.AbstractEventLoop) -> Pages:
        """Return the pages of a node that runs without a service."""


class LocalSocket:
    """A listening socket that an event loop watches. The first connection starts the server.

    Only the loop, and later the server thread, holds a reference to it, so it is closed when they
    drop that reference.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        listener: tuple[socket.socket, Path],
        handle: Callable[[Request], Response | Pending],
        has_ended: Callable[[], bool],
    ) -> None:
        """Watch `listener`, which is a socket and its path."""
        self._loop = loop
        self._listener, self.path = listener
        self._handle = handle
        self._is_owner_gone = has_ended
        self._server: HttpServer | None = None
        self._finalizer = weakref.finalize(
            self, _remove_socket, self._listener, self.path, os.getpid()
        )
        _open.add(self)
        loop.add_reader(self._listener.fileno(), self._start_server)

    def _start_server(self) -> None:
        """Start the server when the first client connects."""
        from ..._runtime.http_server import HttpServer

        # Give the server thread a reference to this object before the loop drops its own.
        self._server = HttpServer(
            self._listener, self._handle, name="unanimity-control", has_ended=self._has_ended
        )
        self._loop.remove_reader(self._listener.fileno())

    def _has_ended(self) -> bool:
        if self._is_owner_gone():
            self._finalizer()
        return not self._finalizer.alive

    def stop(self) -> None:
        """Stop the server and remove the socket. Must be called on the loop's thread."""
        if self._server is not None:
            self._server.close()
        elif self._finalizer.alive and not self._loop.is_closed():
            self._loop.remove_reader(self._listener.fileno())
        self._finalizer()

    def close_copy(self) -> None:
        """In a forked child, close the inherited socket but keep the parent's file."""
        self._listener.close()


def _remove_socket(listener: socket.socket, path: Path, pid: int) -> None:
    listener.close()
    if pid == os.getpid():
        local_sockets.remove(path)


_open = reset_in_child(LocalSocket.close_copy)


class Endpoint:
    """The control endpoint of one service or node."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        config: CoordinationConfig,
        site: Site,
        make_handler: Callable[[], Handler],
        is_gone: Callable[[], bool],
        journal: str | None = None,
    ) -> None:
        """Listen on the configured HTTP address, if any. Raises ConfigError if that fails.

        Endpoints with the same `journal` and address take turns to serve it.
        """
        self._journal = journal
        self._address_lock: AddressLock | None = None
        self._standby: asyncio.TimerHandle | None = None
        self._loop = loop
        self._make_handler = make_handler
        self._is_gone = is_gone
        self._handler: Handler | None = None
        self._local: weakref.ref[LocalSocket] | None = None
        self._http: HttpServer | None = None
        self.url: str | None = None
        """The HTTP address."""
        if config.control.listen is not None:
            self._listen(site, config)

    def _handle(self, request: Request) -> Response | Pending:
        """Handle a request. The first request creates the handler and imports its modules."""
        if self._handler is None:
            self._handler = self._make_handler()
        return self._handler(request)

    def _has_ended(self) -> bool:
        return self._loop.is_closed() or self._is_gone()

    def _listen(self, site: Site, config: CoordinationConfig) -> None:
        from ..._observe.metrics_server import address_of
        from .shared_address import AddressLock

        tokens, read_tokens = tokens_of(config), tokens_of(config, "control.read_token")
        host, port = parse_listen(config.control.listen)
        access = site.guard(tokens, {host, *config.control.host_names}, read_tokens)
        if port and self._journal is not None:
            self._address_lock = AddressLock(f"{host}:{port}", self._journal)
            self.url = address_of(host, port)
        if not self._serve(host, port, access):
            _logger.info("another process serves %s; this one takes over if it stops", self.url)
            self._stand_by(host, port, access)

    def _stand_by(self, host: str, port: int, access: Guard) -> None:
        def retry() -> None:
            # The port of a process that has just exited may still be in use.
            with contextlib.suppress(ConfigError):
                if self._has_ended() or self._serve(host, port, access):
                    return
            self._stand_by(host, port, access)

        self._standby = self._loop.call_later(_STANDBY_SECONDS, retry)

    def _serve(self, host: str, port: int, access: Guard) -> bool:
        """Start the server. Returns False if another service of the journal has the address."""
        from ..._observe.metrics_server import address_of, listen
        from ..._runtime.http_server import HttpServer

        lock = self._address_lock
        if lock is not None and not lock.take():
            return False
        try:
            listener = listen(host, port, "the control endpoint")
        except BaseException:
            if lock is not None:
                lock.release()
            raise
        self.url = address_of(host, listener.getsockname()[1])
        self._http = HttpServer(
            listener,
            lambda request: access.answer(request, self._handle),
            name="unanimity-control-http",
            has_ended=self._has_ended,
        )
        return True

    def open_local(self, folder: Path, instance: str) -> None:
        """Listen on a socket in this folder. A failure is logged, not raised."""
        try:
            listener = local_sockets.make_socket(folder, instance)
            local = LocalSocket(self._loop, listener, self._handle, self._has_ended)
        except (OSError, NotImplementedError) as error:
            _logger.info(
                "the command line cannot reach this process: cannot create a socket in %s: %s",
                folder,
                error,
            )
        else:
            self._local = weakref.ref(local)

    def close(self) -> None:
        """Close the endpoint. Idempotent. Must be called on the loop's thread."""
        local = None if self._local is None else self._local()
        if local is not None:
            local.stop()
        if self._http is not None:
            self._http.close()
        if self._standby is not None:
            self._standby.cancel()
        if self._address_lock is not None:
            self._address_lock.release()
        if self._handler is not None:
            self._handler.close()


def tokens_of(config: CoordinationConfig, key: str = "control.token") -> Secrets | None:
    """Return the tokens of this setting, or None if it is not set."""
    setting = config.setting(key)
    if setting.value is None:
        return None
    from ..._base.secrets import Secrets

    def check(token: bytes) -> None:
        count = len(token.decode("utf-8", "replace"))
        if count < _TOKEN_CHARACTERS_MIN:
            hint = f"use at least {_TOKEN_CHARACTERS_MIN} characters"
            raise ConfigError(f"{key} is too short: it has {count} characters", hint=hint)
        if b"\n" in token.strip():
            hint = "put the token on the first line, and any older one on a line 'previous: TOKEN'"
            raise ConfigError(f"{key} has several lines, which no client can send", hint=hint)

    return Secrets(setting.value.encode(), setting.through, check)


def parse_listen(listen: str, name: str = "control.listen") -> tuple[str, int]:
    """Parse `host:port`, `[address]:port`, or a bare port, which implies loopback."""
    host, _, port = listen.strip().rpartition(":")
    if not (port.isascii() and port.isdigit() and int(port) < 65_536):
        raise ConfigError(
            f"{name} is not a valid address: {quoted(listen)}",
            hint=("use host:port, or only a port to listen on localhost"),
        )
    return host.removeprefix("[").removesuffix("]") or _LOOPBACK, int(port)


def endpoint_of(service: AuditedService, site: Site) -> Endpoint | None:
    """Create the endpoint of a starting service, or return None if the configuration disables it.

    It listens for HTTP immediately, and on its local socket after `open_when_started`.
    """
    settings = Internals(service).config.control
    # gevent runs its threads one at a time, so a thread that waited for the event loop would block
    # it.
    if is_replaced() or (not settings.enabled and settings.listen is None):
        return None
    loop = asyncio.get_running_loop()
    service_ref = weakref.ref(service)

    def make_handler() -> Handler:
        from .handler import handler_of_service

        return handler_of_service(service_ref, loop, site.service_pages)

    journal = Internals(service).journal
    if journal != "memory:" and not is_postgres_journal(journal):
        journal = os.path.realpath(journal)
    return Endpoint(
        loop, Internals(service).config, site, make_handler, lambda: service_ref() is None, journal
    )


def open_when_started(service: AuditedService, started: asyncio.Future[Any]) -> None:
    """Open the local socket once the journal is open, since its name contains the instance id."""
    if not (Internals(service).config.control.enabled and local_sockets.IS_SUPPORTED):
        return
    service_ref, loop = weakref.ref(service), asyncio.get_running_loop()

    def open_local(started: asyncio.Future[Any]) -> None:
        held = service_ref()
        if held is None or started.cancelled() or started.exception() is not None:
            return
        location, endpoint = _socket_location(held), Internals(held).endpoint
        if location is not None and isinstance(endpoint, Endpoint):
            endpoint.open_local(*location)
            # The loop keeps the socket alive even after the service has been garbage collected.
            ending = weakref.finalize(held, _close_soon, loop, endpoint)
            ending.atexit = False

    started.add_done_callback(open_local)


def _close_soon(loop: asyncio.AbstractEventLoop, endpoint: Endpoint) -> None:
    # A finalizer can run on any thread. RuntimeError means that the loop is already closed.
    with contextlib.suppress(RuntimeError):
        loop.call_soon_threadsafe(endpoint.close)


def _socket_location(service: AuditedService) -> tuple[Path, str] | None:
    """Return the socket folder and the instance id of a started service."""
    internals = Internals(service)
    coordinator = internals.coordinator
    if coordinator is None or internals.is_closed or internals.journal == "memory:":
        return None
    journal_id, instance = coordinator.identity()
    if internals.is_journal_in_cluster:
        data_dir = getattr(service.consensus, "data_dir", None)
        return None if data_dir is None else (local_sockets.folder_in_node(data_dir), instance)
    if is_postgres_journal(internals.journal):
        return local_sockets.folder_for_database(journal_id), instance
    return local_sockets.folder_for_file(internals.journal), instance


@contextmanager
def endpoint_of_node(
    node: RaftConsensusService, config: CoordinationConfig, site: Site
) -> Iterator[Endpoint]:
    """Open the endpoint of a node that runs without a service, and close it on exit."""
    loop = asyncio.get_running_loop()

    def make_handler() -> Handler:
        from .handler import handler_of_node

        return handler_of_node(node, loop, site.node_pages(node, loop))

    endpoint = Endpoint(loop, config, site, make_handler, lambda: False)
    if config.control.enabled and node.data_dir is not None and local_sockets.IS_SUPPORTED:
        endpoint.open_local(local_sockets.folder_in_node(node.data_dir), local_sockets.NODE)
    try:
        yield endpoint
    finally:
        endpoint.close()
