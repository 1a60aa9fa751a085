"""Calls the running services of a journal, each through its local socket.

`ServiceClient` has the same methods as the engine's `JournalReader`, so the command line can treat
a running service like a journal. Invariant: a call to a service that has exited or is hung raises
an error that says so.
"""

from __future__ import annotations

from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import TYPE_CHECKING, Any

from .. import _engine
from .._exceptions import ServiceClosed, UnanimityError
from .._locks import LockInfo
from .._types import Event, LockType
from . import local_sockets
from .api import PREFIX, raise_error

if TYPE_CHECKING:
    from .operating import Report

_CONNECT_SECONDS = 2.0
_RESPONSE_SECONDS = 75.0
_QUICK_RESPONSE_SECONDS = 5.0


class _LocalConnection(HTTPConnection):
    """HTTP over a local socket."""

    def __init__(self, path: Path, timeout: float) -> None:
        super().__init__("localhost", timeout=timeout)
        self._path = path

    def connect(self) -> None:
        self.sock = local_sockets.connect(self._path, _CONNECT_SECONDS)
        self.sock.settimeout(self.timeout)


class ServiceClient:
    """A client for a service in another process."""

    def __init__(self, path: Path) -> None:
        """Use the socket at this path. Nothing is sent yet."""
        self._path = path
        self.owner = local_sockets.instance_of(path)
        """The service's instance id, which is the `owner` of its coordinations in the journal."""

    def _post(self, path: str, body: str, timeout: float) -> tuple[int, str]:
        """Send a request and return the response's status and body."""
        connection = _LocalConnection(self._path, timeout)
        try:
            connection.request("POST", path, body.encode())
            answer = connection.getresponse()
            return answer.status, answer.read().decode()
        except (OSError, HTTPException) as error:
            raise ServiceClosed(
                f"the service at {self._path} is not responding: "
                f"{error or type(error).__name__}; its process has exited or its event loop is "
                "blocked"
            ) from error
        finally:
            connection.close()

    def _call(self, method: str, timeout: float = _RESPONSE_SECONDS, /, **arguments: Any) -> Any:
        body = _engine.values_to_json(arguments, "the arguments")
        status, answer = self._post(f"{PREFIX}{method}", body, timeout)
        if status == 409:
            raise_error(answer)
        if status != 200:
            raise ServiceClosed(f"the service could not handle the request: {answer.strip()}")
        return _engine.values_from_json(answer)["answer"]

    # ---- the JournalReader interface --------------------------------------------------------

    def status(self) -> dict[str, Any]:
        """Count coordinations by state, and list the processes."""
        status: dict[str, Any] = self._call("status")
        return status

    def history(self, filter: dict[str, Any]) -> list[dict[str, Any]]:
        """List coordinations, newest first."""
        rows: list[dict[str, Any]] = self._call("history", filter=filter)
        return rows

    def describe(self, id: str) -> dict[str, Any] | None:
        """Return the details of one coordination."""
        row: dict[str, Any] | None = self._call("describe", id=id)
        return row

    def list_runs(self, filter: dict[str, Any]) -> list[dict[str, Any]]:
        """List workflow runs, newest first."""
        rows: list[dict[str, Any]] = self._call("list_runs", filter=filter)
        return rows

    def read_run(self, id: str) -> str | None:
        """Return the records of a workflow run."""
        records: str | None = self._call("read_run", id=id)
        return records

    def send(self, run_id: str, topic: str, value: Any, id: str) -> bool:
        """Send a message to a workflow run. Returns False if the run has finished."""
        return bool(self._call("send", run_id=run_id, topic=topic, value=value, id=id))

    def change_schedule(self, id: str, command: str, reason: str, by: str) -> str | None:
        """Pause or resume a schedule, or run it now and return the id of the run."""
        run: str | None = self._call(
            "change_schedule", id=id, command=command, reason=reason, by=by
        )
        return run

    def resolve_call(self, run_id: str, call: int, outcome: str, reason: str) -> bool:
        """End a step of a workflow run. Returns False if the run has finished."""
        arguments = {"run_id": run_id, "call": call, "outcome": outcome, "reason": reason}
        return bool(self._call("resolve_call", **arguments))

    def dead_letters(
        self, most: int | None = None, coordination_id: str | None = None
    ) -> list[dict[str, Any]]:
        """List all parked steps, or those of one coordination."""
        # Older services do not accept these arguments.
        del most
        rows: list[dict[str, Any]] = self._call("dead_letters")
        return [row for row in rows if coordination_id in (None, row["coordination_id"])]

    def locks(self) -> list[LockInfo]:
        """List the locks with their holders and waiters."""
        rows = self._call("locks")
        return [LockInfo(**{**row, "lock_type": LockType(row["lock_type"])}) for row in rows]

    def redrive(
        self, operation_id: str, coordination_id: str | None, reason: str | None = None
    ) -> bool:
        """Retry a parked step."""
        redriven: bool = self._call(
            "redrive", operation_id=operation_id, coordination_id=coordination_id, reason=reason
        )
        return redriven

    def redrive_steps(self, steps: list[tuple[str, str]], reason: str | None) -> int:
        """Retry several of the service's parked steps, and return how many were parked."""
        count: int = self._call(
            "redrive_steps", steps=[list(step) for step in steps], reason=reason
        )
        return count

    def resolve(self, id: str, outcome: str, reason: str) -> dict[str, Any]:
        """Record an operator's decision, and return the updated coordination."""
        row: dict[str, Any] = self._call("resolve", id=id, outcome=outcome, reason=reason)
        return row

    def preview(self, id: str, outcome: str) -> list[str]:
        """Return what `resolve` would record, without recording it."""
        effects: list[str] = self._call("preview", id=id, outcome=outcome)
        return effects

    def count_ended(self, age: float, all: bool) -> int:
        """Count coordinations finished over `age` seconds ago; those with steps only if `all`."""
        count: int = self._call("count_ended", age=age, all=all)
        return count

    def events(self, after: int, limit: int) -> list[Event]:
        """Read the events of all streams after a position."""
        return [Event(**row) for row in self._call("events", after=after, limit=limit)]

    def stream(self, stream: str, from_version: int, limit: int) -> list[Event]:
        """Read the events of one stream, starting at a version."""
        rows = self._call("stream", stream=stream, from_version=from_version, limit=limit)
        return [Event(**row) for row in rows]

    def stream_version(self, stream: str) -> int:
        """Return the version of a stream's last event; 0 if the stream does not exist."""
        version: int = self._call("stream_version", stream=stream)
        return version

    def last_event(self) -> int:
        """Return the position of the last event; 0 if there is none."""
        position: int = self._call("last_event")
        return position

    def instance(self) -> str:
        """Return an empty id, because this process has not opened the journal."""
        return ""

    def cluster(self) -> str:
        """Return the id of the journal."""
        journal: str = self._call("cluster")
        return journal

    # ---- available only from a running service ----------------------------------------------

    def work(self, kind: str, report: Report | None = None, /, **arguments: Any) -> Any:
        """Run a long operation in the service and wait for its result."""
        # Most commands do not need to import the operations.
        from .work import follow

        key = self._call("begin_work", kind=kind, arguments=arguments)
        return follow(
            lambda: self._call("result_of_work", key=key),
            lambda: self._call("cancel_work", _QUICK_RESPONSE_SECONDS, key=key),
            report,
        )

    def describe_live(self, id: str) -> dict[str, Any] | None:
        """Return a coordination's live state, or None if its process is slow or has exited."""
        try:
            row: dict[str, Any] | None = self._call("describe", _QUICK_RESPONSE_SECONDS, id=id)
        except UnanimityError:
            return None
        return row

    def abort(self, id: str, reason: str) -> bool:
        """Abort an undecided coordination. Returns whether it is aborted."""
        aborted: bool = self._call("abort", id=id, reason=reason)
        return aborted

    def stores(self) -> list[dict[str, Any]]:
        """List the service's stores, each with its kind and any pause or outage."""
        stores: list[dict[str, Any]] = self._call("stores", _QUICK_RESPONSE_SECONDS)
        return stores

    def pause(self, store: str, reason: str, by: str | None = None) -> None:
        """Pause a store until it is resumed or the process exits."""
        self._call("pause", store=store, reason=reason, by=by)

    def resume(self, store: str, by: str | None = None, reason: str | None = None) -> bool:
        """Resume a paused store. Returns False if it was not paused."""
        resumed: bool
        try:
            given = {} if reason is None else {"reason": reason}
            resumed = self._call("resume", store=store, by=by, **given)
        except UnanimityError as error:
            if "unexpected keyword" not in str(error):
                raise
            # An older service accepts neither a name nor a reason.
            resumed = self._call("resume", store=store)
        return resumed

    def release(self, holder: str, reason: str) -> int:
        """Release all locks of a holder, and return how many there were."""
        count: int = self._call("release", holder=holder, reason=reason)
        return count

    def drafts(self, state: str | None, limit: int) -> list[dict[str, Any]] | None:
        """List the newest drafts without their content; None if no store can keep drafts."""
        rows: list[dict[str, Any]] | None = self._call("drafts", state=state, limit=limit)
        return rows

    def draft(self, id: str) -> dict[str, Any] | None:
        """Return a draft without its content, or None if there is none."""
        row: dict[str, Any] | None = self._call("draft", id=id)
        return row

    def draft_diff(self, id: str, start: int, limit: int) -> dict[str, Any]:
        """Return one page of a draft's diff, and the digest of its content."""
        diff: dict[str, Any] = self._call("draft_diff", id=id, start=start, limit=limit)
        return diff

    def decide_draft(self, id: str, decision: str, by: str, reason: str, digest: str) -> str | None:
        """Approve or reject a draft. Returns its new state, or None if it was already decided."""
        state: str | None = self._call(
            "decide_draft", id=id, decision=decision, by=by, reason=reason, digest=digest
        )
        return state

    def revert_draft(self, id: str, by: str, reason: str) -> str:
        """Propose the inverse of an applied draft, and return the new draft's id."""
        return str(self._call("revert_draft", id=id, by=by, reason=reason))

    def waits(self) -> dict[str, Any]:
        """Return the wait-for graph, and the locks that each waiter wants."""
        waits: dict[str, Any] = self._call("waits")
        return waits

    def refusals(self) -> dict[str, list[dict[str, Any]]]:
        """Return the requests that the service rejected recently; none for an older service."""
        try:
            report: dict[str, list[dict[str, Any]]] = self._call(
                "refusals", _QUICK_RESPONSE_SECONDS
            )
        except UnanimityError:
            return {"causes": [], "latest": []}
        return report

    def interventions(self) -> list[dict[str, Any]]:
        """List recent pauses, resumes and lock releases; none for an older service."""
        try:
            found: list[dict[str, Any]] = self._call("interventions", _QUICK_RESPONSE_SECONDS)
        except UnanimityError:
            return []
        return found

    def nodes(self) -> dict[str, Any] | None:
        """Return the status of the cluster, or None if there is no cluster."""
        nodes: dict[str, Any] | None = self._call("nodes")
        return nodes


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
