"""The wire protocol between `HttpStore` and `store_app`: paths, and JSON encoding.

Every request is a POST to `<url>/<method>` with a JSON object. The response is a JSON object with
the fields of the result dataclass. If a body contains values that JSON cannot represent, such as
dates, it has a single field, `typed`, which holds the body in the journal's encoding. Invariants:
any request may be retried, because its ids make it idempotent; any status other than 200 or 501
means that the outcome is unknown.
"""

from __future__ import annotations

import json
from dataclasses import fields
from typing import Any
from urllib.parse import quote

from .._engine import secrets_in, values_from_json, values_to_json
from .._exceptions import ConfigError
from . import (
    AbortResult,
    CommitResult,
    FencingToken,
    HeldMessage,
    OperationRequest,
    OperationResult,
    PrepareRequest,
    PrepareResult,
)
from .answers import is_plain_success, states_failure, with_results

BODY_BYTES_MAX = 16 << 20
KEY_HEADER = "idempotency-key"

METHODS = {
    "prepare": "prepare_transaction",
    "commit": "commit_transaction",
    "abort": "abort_transaction",
    "list": "list_prepared_transactions",
    "execute": "execute_operation",
    "compensate": "compensate_operation",
    "forget": "forget_transactions",
}
"""Maps each request path to the name of the store method."""
_RESULTS: dict[str, Any] = {"prepare": PrepareResult, "commit": CommitResult, "abort": AbortResult}
# Part of the protocol, in `error_message`, because earlier clients reject an unknown field.
_HELD_MARK = "The change is held: "


def to_wire(body: dict[str, Any]) -> bytes:
    """Encode a request or a response. Raises ValueError if it cannot be encoded."""
    text = values_to_json(body, "it")
    # This key appears in the text only if plain JSON would lose a value's type.
    return (json.dumps({"typed": text}) if '"$bytes"' in text else text).encode()


def from_wire(text: bytes) -> dict[str, Any]:
    """Decode a request or a response. Raises ValueError or LookupError if it is invalid."""
    body = json.loads(text)
    if isinstance(body, dict) and isinstance(body.get("typed"), str):
        body = values_from_json(body["typed"])
    if not isinstance(body, dict):
        raise ValueError("expected a JSON object")
    return body


def prepare_body(request: PrepareRequest) -> dict[str, Any]:
    """Encode a prepare request. Each fencing token is sent with its lock type."""
    tokens = {
        resource: [int(token), str(getattr(token, "lock_type", "exclusive"))]
        for resource, token in request.fencing_tokens.items()
    }
    return {**vars(request), "fencing_tokens": tokens}


def step_body(request: OperationRequest, *, undo: bool) -> dict[str, Any]:
    """Encode a step request."""
    body = {field.name: getattr(request, field.name) for field in fields(request)}
    if (written := request._written()) is not None and (
        # A built-in store can supply a lost result, and must not take data for a reference.
        request._for_built_in(undo=undo)[1] is not None
        or '"$result":' in values_to_json(request.context, "the results")
    ):
        body["_with_references"] = written
    return body


def prepare_request(body: dict[str, Any]) -> PrepareRequest:
    """Decode a prepare request."""
    tokens: dict[str, int] = {
        resource: FencingToken(token, mode)
        for resource, (token, mode) in body["fencing_tokens"].items()
    }
    return PrepareRequest(
        body["transaction_id"],
        body["operations"],
        body["timeout_seconds"],
        tokens,
        body.get("metadata", {}),
    )


def argument_of(method: str, body: dict[str, Any]) -> tuple[Any, ...]:
    """Return the arguments for the store method. Raises KeyError or TypeError if invalid."""
    if method == "prepare":
        return (prepare_request(body),)
    if method in ("commit", "abort"):
        return (str(body["transaction_id"]),)
    if method == "list":
        return ()
    if method == "forget":
        return ([(str(it["transaction_id"]), it["operation_ids"]) for it in body["transactions"]],)
    return (OperationRequest(**body),)


def answer_body(method: str, answer: Any) -> dict[str, Any]:
    """Encode a response. Raises TypeError if its type belongs to a different method."""
    if method == "list":
        return {"transactions": [str(name) for name in answer]}
    if method == "forget":
        return {}
    if method == "abort" and (answer is None or answer is True):
        return {"status": "SUCCESS"}
    if method == "compensate" and is_plain_success(answer):
        return {"status": "SUCCESS"}
    if method in ("commit", "execute") and isinstance(answer, AbortResult):
        # The client sees only the fields, and would mistake this "SUCCESS" for a commit.
        raise TypeError(f"{METHODS[method]}() returned {answer!r}, which is the wrong result type")
    # Earlier clients reject an unknown field.
    body = {name: value for name, value in vars(answer).items() if name != "_failure"}
    if method == "compensate" and not states_failure(body.get("result")):
        # Nothing reads it, and it may be any object.
        body.pop("result", None)
    if isinstance(message := body.get("error_message"), HeldMessage):
        body["error_message"] = str(message) if _HELD_MARK in message else _HELD_MARK + message
    return body


def read_answer(method: str, store_name: str, body: dict[str, Any]) -> Any:
    """Decode a response, using the name that the store has in this process."""
    if method == "list":
        return [str(name) for name in body["transactions"]]
    if method == "forget":
        return None
    results = body.pop("_results", None)
    answer = _RESULTS.get(method, OperationResult)(**{**body, "store_name": store_name})
    return with_results(answer, results)


def key_of(method: str, body: dict[str, Any]) -> str:
    """Return the idempotency key, which is shared only by retries of the same request."""
    parts = [method, str(body.get("transaction_id", ""))]
    if "operation_id" in body:
        parts.append(str(body["operation_id"]))
    # Escape separators within ids, so that different parts always produce different keys.
    return ":".join(quote(part, safe="", errors="surrogatepass") for part in parts)


def checked_tokens(token: object) -> list[bytes]:
    """Validate the bearer tokens and return them encoded, newest first.

    There are several tokens during a rotation. See `secrets_in`. A trailing newline, as read from a
    file, is removed.
    """
    if token is None:
        return []
    # Omit the value from the message, because it may be a secret.
    if not isinstance(token, str):
        raise ConfigError(f"token must be a str, got {type(token).__name__}")
    text = token.strip().encode("utf-8", "surrogatepass")
    tokens = [one.decode("utf-8", "surrogatepass").strip() for one in secrets_in(text)]
    if not all(tokens):
        raise ConfigError("token is empty; pass the secret that both sides share")
    if not all(one.isprintable() for one in tokens):
        raise ConfigError("token must not contain line breaks or control characters")
    return [one.encode() for one in tokens]
