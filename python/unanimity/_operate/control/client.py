"""Calls the running services of a journal, each through its local socket.

`ServiceClient` has the same methods as the engine's `JournalReader`, so the command line can treat
a running service like a journal. Invariant: a call to a service that has exited or is hung raises
an error that says so.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing
from functools import wraps
from inspect import signature
from pathlib import Path
from typing import TYPE_CHECKING, Any, Concatenate, ParamSpec, TypeVar, cast

from ... import _engine
from ..._backends.locks import LockInfo
from ..._exceptions import ServiceClosed, UnanimityError
from ..._types import Event, LockType
from . import local_sockets
from .api import MUTATING, PREFIX, raise_error
from .long_operations import follow
from .service_reader import ServiceReader

if TYPE_CHECKING:
    from .workflow_actions import Report

_Parameters = ParamSpec("_Parameters")
_Answer = TypeVar("_Answer")

_CONNECT_SECONDS = 2.0
_RESPONSE_SECONDS = 75.0
_QUICK_RESPONSE_SECONDS = 5.0


def _remote(
    method: Callable[Concatenate[ServiceReader, _Parameters], _Answer],
) -> Callable[Concatenate[ServiceClient, _Parameters], _Answer]:
    """Derive a method that calls this one in the service, with all of its arguments by name."""

    @wraps(method)
    def call(self: ServiceClient, /, *arguments: Any, **keywords: Any) -> Any:
        given = signature(method).bind(self, *arguments, **keywords)
        given.apply_defaults()
        del given.arguments["self"]
        return self._call(method.__name__, **given.arguments)

    return call


class ServiceClient:
    """A client for a service in another process."""

    def __init__(self, path: Path) -> None:
        """Use the socket at this path. Nothing is sent yet."""
        self._path = path
        self.owner = local_sockets.instance_of(path)
        """The service's instance id, which is the `owner` of its coordinations in the journal."""

    def _call(self, method: str, timeout: float = _RESPONSE_SECONDS, /, **arguments: Any) -> Any:
        # A command imports this module even if no service is running.
        from http.client import HTTPConnection, HTTPException

        # The checks before an upgrade read a journal in a cluster through its older services.
        if method in MUTATING:
            _engine.JournalReader.check_service(self.owner, f"of the service at {self._path}")
        body = _engine.values_to_json(arguments, "the arguments")
        try:
            with closing(HTTPConnection("localhost")) as connection:
                # With a socket, the connection never opens one of its own.
                connection.sock = local_sockets.connect(self._path, _CONNECT_SECONDS)
                connection.sock.settimeout(timeout)
                connection.request("POST", f"{PREFIX}{method}", body.encode())
                response = connection.getresponse()
                status, answer = response.status, response.read().decode()
        except (OSError, HTTPException) as error:
            raise ServiceClosed(
                f"the service at {self._path} is not responding: "
                f"{error or type(error).__name__}; its process has exited or its event loop is "
                "blocked"
            ) from error
        if status == 409:
            raise_error(answer)
        if status != 200:
            raise ServiceClosed(f"the service could not handle the request: {answer.strip()}")
        return _engine.values_from_json(answer)["answer"]

    def _call_or(self, default: _Answer, method: str, /, **arguments: Any) -> _Answer:
        """Return the default if the service does not respond quickly."""
        try:
            return cast("_Answer", self._call(method, _QUICK_RESPONSE_SECONDS, **arguments))
        except UnanimityError:
            return default

    # ---- the JournalReader interface --------------------------------------------------------

    status = _remote(ServiceReader.status)
    history = _remote(ServiceReader.history)
    describe = _remote(ServiceReader.describe)
    list_runs = _remote(ServiceReader.list_runs)
    states = _remote(ServiceReader.states)
    read_run = _remote(ServiceReader.read_run)
    read_inbox = _remote(ServiceReader.read_inbox)
    records_of = _remote(ServiceReader.records_of)
    census = _remote(ServiceReader.census)
    dead_letters = _remote(ServiceReader.dead_letters)
    send = _remote(ServiceReader.send)
    change_schedule = _remote(ServiceReader.change_schedule)
    resolve_call = _remote(ServiceReader.resolve_call)
    redrive = _remote(ServiceReader.redrive)
    resolve = _remote(ServiceReader.resolve)
    mark = _remote(ServiceReader.mark)
    actions = _remote(ServiceReader.actions)
    preview = _remote(ServiceReader.preview)
    retention = _remote(ServiceReader.retention)
    count_ended = _remote(ServiceReader.count_ended)
    stream_version = _remote(ServiceReader.stream_version)
    last_event = _remote(ServiceReader.last_event)
    cluster = _remote(ServiceReader.cluster)

    def locks(self) -> list[LockInfo]:
        """List the locks with their holders and waiters."""
        rows = self._call("locks")
        return [LockInfo(**{**row, "lock_type": LockType(row["lock_type"])}) for row in rows]

    def redrive_steps(self, steps: list[tuple[str, str]], reason: str | None) -> int:
        """Retry several of the service's parked steps, and return how many were parked."""
        return int(self._call("redrive_steps", steps=[list(it) for it in steps], reason=reason))

    def projections(self) -> list[Any]:
        """Return the rows for `ProjectionRecord`."""
        return list(self._call("projections"))

    def events(self, after: int, limit: int) -> list[Event]:
        """Read the events of all streams after a position."""
        return [Event(**row) for row in self._call("events", after=after, limit=limit)]

    def stream(self, stream: str, from_version: int, limit: int) -> list[Event]:
        """Read the events of one stream, starting at a version."""
        rows = self._call("stream", stream=stream, from_version=from_version, limit=limit)
        return [Event(**row) for row in rows]

    def instance(self) -> str:
        """Return an empty id, because this process has not opened the journal."""
        return ""

    # ---- available only from a running service ----------------------------------------------

    abort = _remote(ServiceReader.abort)
    pause = _remote(ServiceReader.pause)
    release = _remote(ServiceReader.release)
    drafts = _remote(ServiceReader.drafts)
    draft = _remote(ServiceReader.draft)
    draft_diff = _remote(ServiceReader.draft_diff)
    decide_draft = _remote(ServiceReader.decide_draft)
    revert_draft = _remote(ServiceReader.revert_draft)
    nodes = _remote(ServiceReader.nodes)

    def work(self, kind: str, report: Report | None = None, /, **arguments: Any) -> Any:
        """Run a long operation in the service and wait for its result."""
        key = self._call("begin_work", kind=kind, arguments=arguments)
        return follow(
            lambda: self._call("result_of_work", key=key),
            lambda: self._call("cancel_work", _QUICK_RESPONSE_SECONDS, key=key),
            report,
        )

    def waits(self) -> dict[str, Any]:
        """Return the wait-for graph. It is needed in incidents, when a service may hang."""
        return dict(self._call("waits", 3 * _QUICK_RESPONSE_SECONDS))

    def probe(self) -> None:
        """Raise an error unless the service can read its journal quickly."""
        self._call("describe", _QUICK_RESPONSE_SECONDS, id="-")

    def describe_live(self, id: str) -> dict[str, Any] | None:
        """Return a coordination's live state, or None if its process is slow or has exited."""
        return self._call_or(None, "describe", id=id)

    def stalls(self) -> list[Any]:
        """List the work that cannot proceed in the service's process."""
        return list(self._call("stalls", _QUICK_RESPONSE_SECONDS))

    def stores(self) -> list[dict[str, Any]]:
        """List the service's stores, each with its kind and any pause or outage."""
        stores: list[dict[str, Any]] = self._call("stores", _QUICK_RESPONSE_SECONDS)
        return stores

    def resume(self, store: str, by: str | None = None, reason: str | None = None) -> bool:
        """Resume a paused store. Returns False if it was not paused."""
        resumed: bool = self._call("resume", store=store, by=by, reason=reason)
        return resumed

    def refusals(self) -> dict[str, list[dict[str, Any]]]:
        """Return the requests that the service rejected recently; none if it is silent."""
        return self._call_or({"causes": [], "latest": []}, "refusals")

    def alerts(self) -> dict[str, str]:
        """Return the message of each firing alert, by title; none if it is silent."""
        return self._call_or({}, "alerts")

    def health(self) -> list[Any] | None:
        """Return the fields of each `Problem`, or None if the service is silent."""
        return self._call_or(None, "health")

    def services(self) -> list[Any] | None:
        """List the records of the journal's live services; None if the service is silent."""
        return self._call_or(None, "services")

    def resumed(self) -> dict[str, int]:
        """Return when each store was last resumed; nothing if the service is silent."""
        return self._call_or({}, "resumed")


def running_services(
    location: str, journal_id: str | None = None, excluded: str | None = None
) -> list[ServiceClient]:
    """Find the running services of a journal on this machine.

    `location` is the journal's file or a node's `data_dir`. `journal_id` identifies a journal in a
    database. `excluded` is an instance to skip.
    """
    found = []
    for folder in local_sockets.folders_of(location, journal_id):
        for path in local_sockets.sockets_in(folder):
            if local_sockets.instance_of(path) == excluded:
                continue
            try:
                local_sockets.connect(path, _CONNECT_SECONDS).close()
            except OSError:
                continue
            found.append(ServiceClient(path))
    return found
