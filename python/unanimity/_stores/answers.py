"""Recognizes the explicit responses of stores and consensus services that use their own classes.

Invariant: only a value that states a failure counts as one. A store may also return its own data,
such as a row whose column `status` is "FAILED".
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import Enum
from typing import Any

from .._base.log import warn_user

_FAILURES = frozenset({"FAILED", "FAILURE", "ERROR", "REJECTED"})
_FLAGS = ("success", "accepted", "ok")
_RESULT_FIELDS = frozenset(
    {"status", "store_name", "result", "retryable", "message", "reason", *_FLAGS}
)


def _field(answer: Any, name: str) -> Any:
    return answer.get(name) if isinstance(answer, Mapping) else getattr(answer, name, None)


def _word(value: object) -> str | None:
    if isinstance(value, Enum):
        value = value.value if isinstance(value.value, str) else value.name
    return value.upper() if isinstance(value, str) else None


def _states_failure(answer: object) -> bool:
    words = (_word(answer), _word(_field(answer, "status")))
    return not _FAILURES.isdisjoint(words) or any(_field(answer, it) is False for it in _FLAGS)


def is_failure(answer: Any) -> bool:
    """Whether a method that needs no result has returned a failure, and not the store's data."""
    if isinstance(answer, (str, Enum)):
        return _states_failure(answer)
    if type(answer) is tuple and len(answer) == 2:
        return answer[0] is False and isinstance(answer[1], (str, BaseException))
    if not _states_failure(answer):
        return False
    names: Any = answer if isinstance(answer, Mapping) else getattr(answer, "_fields", None)
    names = names or getattr(answer, "__dict__", None) or getattr(answer, "__slots__", ())
    if all(it in _RESULT_FIELDS or str(it).startswith("error") for it in names):
        return True
    warn_user(
        f"a store returned a {type(answer).__name__} that states a failure next to other data, "
        "which counts as a success; raise an exception on failure, and return None on success"
    )
    return False


def is_rejection(answer: Any) -> bool:
    """Whether a truthy response to a proposal says that it was not accepted."""
    is_pair = isinstance(answer, (tuple, list)) and len(answer) > 0
    return _states_failure(answer) or (is_pair and (answer[0] is False or is_rejection(answer[0])))


def decision_in(status: object) -> str | None:
    """Return the decision in a result of `get_consensus_status`, or None if it names none."""
    return _word(_field(status, "decision"))


def warn_of_false(origin: str) -> None:
    """Report a bare False from `apply_event`, which stores also return for a duplicate."""
    warn_user(
        f"{origin} returned False, which counts as applied; a failed apply_event must raise an "
        "exception, and a successful one should return None"
    )
