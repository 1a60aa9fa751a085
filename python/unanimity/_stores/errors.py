"""Logs exceptions from user-defined stores immediately, with their tracebacks.

The engine decides how to handle the error. Invariant: a recurring error is logged at most once a
minute, with the number of occurrences.
"""

from __future__ import annotations

import logging
import time

from .._base.error_groups import members_of
from .._base.log import logger
from .._exceptions import Permanent
from .._runtime.steps import AbandonedStep

__all__ = ["is_permanent", "log_store_error"]

_LOG = logger("unanimity.stores")
_LOG_INTERVAL_SECONDS = 60.0
_KINDS_MAX = 1_000
# Programming errors, which a retry cannot fix.
_PROGRAMMING_ERRORS = (
    ArithmeticError,
    AssertionError,
    AttributeError,
    ImportError,
    LookupError,
    NameError,
    NotImplementedError,
    SyntaxError,
    TypeError,
)

# For each kind of error, when it was last logged and how often it has occurred since.
_logged: dict[tuple[str, str, type[BaseException]], tuple[float, int]] = {}


def is_permanent(error: BaseException) -> bool:
    """Whether an error, or every member of a group, declares that a retry would not help."""
    return all(isinstance(it, Permanent) for it in members_of(error))


def log_store_error(
    owner: str, method: str, coordination_id: str | None, error: BaseException
) -> bool:
    """Log a store method's exception, unless it is an expected one or was logged recently.

    Returns whether the exception probably indicates a bug in the store's code.
    """
    is_mistake = any(isinstance(it, _PROGRAMMING_ERRORS) for it in members_of(error))
    is_expected = is_permanent(error) or isinstance(error, AbandonedStep)
    if is_expected or not isinstance(error, (Exception, SystemExit)):
        return False
    kind, now = (owner, method, type(error)), time.monotonic()
    last, count = _logged.get(kind, (None, 0))
    if last is not None and now < last + _LOG_INTERVAL_SECONDS:
        _logged[kind] = last, count + 1
        return is_mistake
    if len(_logged) >= _KINDS_MAX:
        _logged.clear()
    _logged[kind] = now, 0
    name = owner.removeprefix("store '").removesuffix("'")
    again = f" ({count} more times since it was last logged)" if count else ""
    advice = (
        "; this is probably a bug in the store's code, which retrying will not fix" * is_mistake
    )
    _LOG.log(
        logging.ERROR if is_mistake else logging.WARNING,
        "%s: %s() raised %s%s%s",
        owner,
        method,
        type(error).__name__,
        again,
        advice,
        exc_info=error,
        extra={"coordination_id": coordination_id, "store": name, "code": None},
    )
    return is_mistake
