"""Recognizes the explicit responses of stores and consensus services that use their own classes.

Invariant: only a value that states a failure counts as one. A store may also return its own data,
such as a cursor, or a row whose column `status` is "FAILED".
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import Enum
from inspect import iscoroutine
from typing import Any, TypeVar

_Result = TypeVar("_Result")
_FAILURES = frozenset({"FAILED", "FAILURE", "ERROR", "REJECTED"})
_FLAGS = ("success", "accepted", "ok")
_RESULT_FIELDS = frozenset(
    {"status", "store_name", "result", "retryable", "message", "reason", *_FLAGS}
)


def _field(answer: Any, name: str) -> Any:
    try:
        return answer.get(name) if isinstance(answer, Mapping) else getattr(answer, name, None)
    except Exception:
        # A closed cursor or an expired row may raise for any attribute.
        return None


def _word(value: object) -> str | None:
    if isinstance(value, Enum):
        value = value.value if isinstance(value.value, str) else value.name
    return value.upper() if isinstance(value, str) else None


def _has_failure_status(answer: Any) -> bool:
    if type(answer) is tuple and len(answer) == 2:
        return answer[0] is False and isinstance(answer[1], (str, BaseException))
    words = (_word(answer), _word(_field(answer, "status")))
    return not _FAILURES.isdisjoint(words) or _has_false_flag(answer)


def _has_false_flag(answer: Any) -> bool:
    return any(_field(answer, it) is False for it in _FLAGS)


def _is_false(answer: Any) -> bool:
    is_numpy = type(answer).__module__ == "numpy" and type(answer).__name__ in ("bool", "bool_")
    return answer is False or (is_numpy and not answer)


def states_failure(answer: Any) -> bool:
    """Whether the result of a step says that it has failed, or shows that it has not run.

    Next to other data, a `status` is that of the data, such as an order that was marked as failed.
    """
    if isinstance(answer, BaseException) or iscoroutine(answer) or _has_false_flag(answer):
        return True
    return _has_failure_status(answer) and not is_ambiguous(answer)


def is_plain_success(answer: Any) -> bool:
    """Whether a compensation or an eventual operation has succeeded without saying "SUCCESS"."""
    from . import AbortResult, CommitResult, OperationResult, PrepareResult

    # A result of the interface with any other status is invalid.
    is_result = isinstance(answer, (AbortResult, CommitResult, OperationResult, PrepareResult))
    return not (is_result or is_failure(answer))


def is_failure(answer: Any) -> bool:
    """Whether `apply_event` or a cleanup has returned anything that may mean a failure."""
    if answer is None:
        return False
    return _is_false(answer) or _has_failure_status(answer) or states_failure(answer)


def is_ambiguous(answer: Any) -> bool:
    """Whether such a value may also be the store's data, so that a retry could repeat an event."""
    if _is_false(answer) or isinstance(answer, BaseException):
        return True
    if isinstance(answer, (str, Enum)) or type(answer) is tuple:
        return False
    names: Any = answer if isinstance(answer, Mapping) else getattr(answer, "_fields", None)
    names = names or getattr(answer, "__dict__", None) or getattr(answer, "__slots__", ())
    return not all(it in _RESULT_FIELDS or str(it).startswith("error") for it in names)


def decision_in(status: object) -> str | None:
    """Return the decision in a result of `get_consensus_status`, or None if it names none."""
    return _word(_field(status, "decision"))


def with_failure(result: _Result, facts: object) -> _Result:
    """Attach a failure to the result of one of the package's stores. Without one, it is a veto.

    `facts` has the kind, the operation's id, the SQLSTATE, the server's code, and a veto's reason.
    """
    if facts is not None:
        vars(result)["_failure"] = facts
    return result


def with_results(vote: _Result, results: object) -> _Result:
    """Attach to a vote what each operation has returned, or None for it. The engine reads them."""
    if results is not None:
        vars(vote)["_results"] = results
    return vote
