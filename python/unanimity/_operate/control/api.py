"""The API through which the command line calls a running service: POST /api/<method>.

Arguments and results are JSON in the engine's encoding, which preserves the types of all values.
Invariants: only the methods listed here can be called; the client raises the same exception class
that the service raised, or else `UnanimityError`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from ... import _engine, _exceptions
from ..._base.formatting import enum_value, is_blank
from ..._base.times import fields_of
from ..._exceptions import InvalidRequest, UnanimityError
from ..._runtime.http_server import Request, Response

if TYPE_CHECKING:
    from .service_reader import ServiceReader

PREFIX = "/api/"
TYPE = "application/json; charset=utf-8"
_READING = frozenset(
    (
        *("status", "dead_letters", "locks", "cluster", "stores", "waits", "nodes", "process"),
        *(
            "refusals",
            "actions",
            "resumed",
            "count_ended",
            "stream_version",
            "last_event",
            "stalls",
        ),
        *("census", "states", "alerts", "health", "services", "projections", "retention"),
    )
)
# These return recorded values with their credentials, which a read-only token must not see.
_UNMASKED = frozenset(
    (
        *("history", "describe", "preview", "events", "stream", "list_runs", "read_run"),
        *("drafts", "draft", "draft_diff", "records_of", "read_inbox"),
    )
)
MUTATING = frozenset(
    (
        *("redrive", "redrive_steps", "resolve", "abort", "pause", "resume", "release"),
        *("begin_work", "result_of_work", "cancel_work", "send", "resolve_call"),
        *("decide_draft", "revert_draft", "change_schedule", "mark"),
    )
)
METHODS = _READING | _UNMASKED | MUTATING


def is_reading(request: Request) -> bool:
    """Whether a request calls a method that a read-only token may call."""
    method = request.path.removeprefix(PREFIX)
    return request.path.startswith(PREFIX) and method in _READING


def answer(reader: ServiceReader, request: Request) -> Response:
    """Call the method named in a request."""
    method = request.path.removeprefix(PREFIX)
    if method not in METHODS:
        return Response(404, "unknown method\n")
    if request.method != "POST":
        return Response(405, "use POST\n", headers=(("Allow", "POST"),))
    try:
        arguments = _engine.values_from_json(request.body.decode() or "{}")
        if not isinstance(arguments, dict):
            raise InvalidRequest("the arguments must be a JSON object")
        if is_blank(arguments.get("reason", "not required")):
            raise InvalidRequest(
                "the reason must not be empty; state the reason, which is recorded for auditing"
            )
        result = getattr(reader, method)(**arguments)
        if method == "locks":
            result = [*map(_lock_row, result)]
        elif method in ("events", "stream"):
            result = [vars(event) for event in result]
        return Response(200, _engine.values_to_json({"answer": result}, "the response"), TYPE)
    except (UnanimityError, TypeError, ValueError) as error:
        facts = {name: getattr(error, name, None) for name in ("code", "coordination_id", "store")}
        fields = {"error": type(error).__name__, "message": str(error), **facts}
        return Response(409, _engine.values_to_json(fields, "the error"), TYPE)


def _lock_row(lock: Any) -> dict[str, Any]:
    # `asdict` would copy every value deeply, which takes longer than the rest of the call.
    row = {name: getattr(lock, name) for name, _ in fields_of(lock.__class__)}
    return {**row, "lock_type": enum_value(row["lock_type"])}


def raise_error(text: str) -> None:
    """Raise the error described in a response."""
    fields = _engine.values_from_json(text)
    kind = getattr(_exceptions, str(fields.get("error")), None)
    if not (isinstance(kind, type) and issubclass(kind, UnanimityError)):
        kind = UnanimityError
    facts = {name: fields.get(name) for name in ("code", "coordination_id", "store")}
    raise kind(str(fields.get("message")), **facts)
