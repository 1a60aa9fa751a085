"""Logs exceptions from user-defined stores immediately, with their tracebacks.

The engine decides how to handle the error. Invariant: the first attempt of a step is logged
unless it meets an outage; any other recurring error is logged once a minute, with its count.
"""

from __future__ import annotations

import logging
import time
from contextvars import Context
from functools import partial

from .._base.error_groups import members_of
from .._base.log import logger
from .._base.outages import is_outage
from .._exceptions import Permanent
from .._runtime.attempt import CALL_SPAN, AbandonedStep
from .._values.repeated_errors import reused_report
from .._values.tracebacks import held_by_package, report_of

_LOG = logger("unanimity.stores")
_LOG_INTERVAL_SECONDS = 60.0
_KINDS_MAX = 1_000
# Programming errors, which a retry cannot fix.
_OF_EVENTS = ("handler", "apply_event", "projected_position")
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
_logged: dict[tuple[object, ...], tuple[float, int]] = {}


def is_permanent(error: BaseException) -> bool:
    """Whether an error, or every member of a group, declares that a retry would not help."""
    return all(isinstance(it, Permanent) for it in members_of(error))


def report_store_error(
    owner: str,
    method: str,
    coordination_id: str | None,
    error: BaseException,
    step: tuple[str, str, int] | None = None,
    traced: Context | None = None,
) -> tuple[bool, str, str]:
    """Log and trace the exception of a store's method or an event handler.

    `step` has the id, the type and the attempt of an operation. Returns whether the exception is
    probably a bug, its class with its message, and its traceback if it belongs to a step.
    """
    if isinstance(error, AbandonedStep):
        return False, f"{type(error).__name__}: {error}", ""
    span = None if traced is None else traced.get(CALL_SPAN)
    # Only the tracebacks of steps are recorded.
    is_brief = step is None and span is None
    build = partial(report_of, error, is_brief=is_brief)
    is_repeated = (is_brief or (step is not None and step[2] > 1)) and is_outage(error)
    report = reused_report(error, build, is_brief=is_brief) if is_repeated else build()
    if span is not None:
        report.add_to(span)
    is_logged = isinstance(error, (Exception, SystemExit)) and not is_permanent(error)
    is_mistake = is_logged and any(isinstance(it, _PROGRAMMING_ERRORS) for it in members_of(error))
    if is_logged:
        is_first = step is not None and step[2] <= 1 and not is_outage(error)
        repeats = _repeats((owner, method, type(error), report.location), is_first=is_first)
        if repeats is not None:
            report = report if report.traceback else report_of(error)
            where = _naming_event(error) if method == "handler" else ""
            if step is not None:
                where = f" in the step '{step[0]}' ({step[1]}) of '{coordination_id}'"
            where += f" ({repeats} more times since it was last logged)" if repeats else ""
            if is_mistake:
                where += "; this is probably a bug in the store's code, which retrying will not fix"
            name = owner.removeprefix("store '").removesuffix("'")
            fields = {"coordination_id": coordination_id, "store": name, "code": None}
            _LOG.log(
                logging.ERROR if is_mistake else logging.WARNING,
                "%s: %s() raised %s%s",
                *(owner, method, type(report.error).__name__, where),
                **report.log_options(**fields, unanimity_step=step and step[0]),
            )
    # The dead letter of an event has only a message.
    is_of_event = method in _OF_EVENTS and report.location is not None
    described = f"{str(report)[:2_000]} (at {report.location})" if is_of_event else str(report)
    return is_mistake, described.encode(errors="replace").decode(), report.traceback


def _naming_event(error: BaseException) -> str:
    """Name the event with which a handler has failed."""
    events = (it for it in held_by_package(error) if type(it) is dict and "event_id" in it)
    return next((f" for the event '{it['event_id']}'" for it in events), "")


def _repeats(kind: tuple[object, ...], *, is_first: bool) -> int | None:
    """Count an error. Returns how often it was not logged, or None if it must not be logged now."""
    now = time.monotonic()
    last, count = _logged.get(kind, (None, 0))
    if not is_first and last is not None and now < last + _LOG_INTERVAL_SECONDS:
        _logged[kind] = last, count + 1
        return None
    if len(_logged) >= _KINDS_MAX:
        _logged.clear()
    _logged[kind] = now, 0
    return count
