"""Distinguishes a server's permanent rejections from transient errors, such as outages.

Invariant: an ambiguous error is never treated as a rejection. An error that the server's operator
can fix without altering the change, such as a missing permission or collection, also counts as
transient, so that the change is applied automatically once it is fixed.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

from .._base.error_groups import is_group, members_of
from .._base.outages import is_outage, is_unanswered
from .._exceptions import Permanent

# HTTP statuses for missing credentials or permissions, an unpaid bill, or a missing collection.
_DENIED = frozenset({401, 402, 403, 404})
_TOO_MANY = 429
_BUSY = frozenset({408, 425, _TOO_MANY})
# Also includes conflicts, locks and proxy errors.
_TRANSIENT = _DENIED | _BUSY | {407, 409, 421, 423, 424}
_GRPC = ("INVALID_ARGUMENT", "OUT_OF_RANGE")
# Exception class names of DB-API drivers.
_DRIVER_REJECTIONS = ("DataError", "IntegrityError")
_VALIDATION_ERRORS = (TypeError, AssertionError, LookupError, ArithmeticError)
_CAUSES_MAX = 8


def refusal_of(error: BaseException) -> str | None:
    """Return the message of a permanent rejection, or None if a retry might succeed."""
    if isinstance(error, Permanent):
        return str(error)
    if is_group(error):
        messages = [refusal_of(it) for it in members_of(error)]
        return None if None in messages else messages[0]
    if _was_not_evaluated(error):
        return None
    for one in _with_causes(error):
        status = status_of(one)
        if status is not None:
            return _message_of(error) if 400 <= status < 500 and status not in _TRANSIENT else None
        if _grpc_status(one) in _GRPC:
            return _message_of(error)
    if any(kind.__name__ in _DRIVER_REJECTIONS for kind in type(error).__mro__):
        return _message_of(error)
    # An unreadable response leaves the outcome unknown, and says nothing about the value.
    is_unread = isinstance(error, (json.JSONDecodeError, UnicodeDecodeError))
    return _message_of(error) if isinstance(error, ValueError) and not is_unread else None


def refusal_of_client(error: BaseException) -> str | None:
    """Like `refusal_of`, for a client that validates changes itself or embeds its database.

    Such a client reports an unacceptable value with a TypeError or a similar exception.
    """
    message = refusal_of(error)
    if message is not None or not isinstance(error, _VALIDATION_ERRORS):
        return message
    return None if _was_not_evaluated(error) else f"{type(error).__name__}: {_message_of(error)}"


def denial_of(error: BaseException) -> str | None:
    """Return the message of an error that an operator can fix, such as a missing permission."""
    statuses = map(status_of, _with_causes(error))
    return _message_of(error) if next(filter(None, statuses), None) in _DENIED else None


def pause_after(error: BaseException) -> float | None:
    """Return the back-off in seconds that a rate-limiting server requests.

    Returns 0 if the server does not specify a time, and None if the error is not a rate limit.
    """
    for one in _with_causes(error):
        if status_of(one) == _TOO_MANY:
            headers = getattr(getattr(one, "response", None), "headers", None) or {}
            try:
                return max(0.0, float(headers.get("retry-after", 0)))
            except (AttributeError, TypeError, ValueError):
                # Retry-After may also be a date.
                return 0.0
    return None


def status_of(error: BaseException) -> int | None:
    """Return the HTTP status of a client error, if it has one."""
    response = getattr(error, "response", None)
    if isinstance(response, dict):
        # botocore
        return _number(response.get("ResponseMetadata", {}).get("HTTPStatusCode"))
    for owner, name in (
        (response, "status_code"),
        (error, "status_code"),
        (error, "status"),
        (error, "code"),
    ):
        value = getattr(owner, name, None)
        if callable(value) and name == "code":
            # chromadb
            value = value()
        if (status := _number(value)) is not None:
            return status
    return None


def _was_not_evaluated(error: BaseException) -> bool:
    """Whether there was no response, or a transient error."""
    # Contexts matter because chromadb raises a ValueError when it cannot connect.
    for one in _with_causes(error, contexts=True):
        status = status_of(one)
        if is_unanswered(one) if status is None else status in _BUSY or status >= 500:
            return True
    return is_outage(error)


def _number(value: Any) -> int | None:
    is_status = isinstance(value, int) and not isinstance(value, bool) and 100 <= value < 600
    return value if is_status else None


def _grpc_status(error: BaseException) -> str | None:
    code = getattr(error, "code", None)
    name = getattr(code() if callable(code) else None, "name", None)
    return name if isinstance(name, str) else None


def _with_causes(error: BaseException, *, contexts: bool = False) -> Iterator[BaseException]:
    one: BaseException | None = error
    for _ in range(_CAUSES_MAX):
        if one is None:
            return
        yield one
        # Any error raised in an `except` block has a context. Follow it only from a bare Exception,
        # which chromadb raises in place of its HTTP client's error.
        one = one.__cause__ or (one.__context__ if contexts or type(one) is Exception else None)


def _message_of(error: BaseException) -> str:
    """Return the server's message on a single line."""
    content = getattr(error, "content", None)
    text = content.decode(errors="replace") if isinstance(content, bytes) else str(error)
    return " ".join(text.split())[:500] or type(error).__name__
