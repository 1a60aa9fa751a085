"""Reuses the report of an error that many retries raise in the same way, as during an outage.

Invariant: a report is reused only briefly, for the same text and frames, and only if nothing in it
was masked. It therefore shows nothing that was not shown before.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from time import monotonic
from traceback import walk_tb

from .._base.error_groups import is_group
from .tracebacks import Report, linked_errors

_REUSE_SECONDS = 1.0
_REPORTS_MAX = 64
# Replaces the error in a kept report, because that refers to the variables of its frames.
_NO_ERROR = Exception()

_reports: dict[object, tuple[float, Report]] = {}


def reused_report(
    error: BaseException, build: Callable[[], Report], *, is_brief: bool = False
) -> Report:
    """Return the report of an equal error that was just raised, or else call `build`."""
    appearance, now = _appearance_of(error), monotonic()
    key = appearance, is_brief
    if (known := _reports.get(key)) is not None and now < known[0] + _REUSE_SECONDS:
        return replace(known[1], error=error)
    report = build()
    if appearance is not None and report.error is error:
        if len(_reports) >= _REPORTS_MAX:
            _reports.clear()
        _reports[key] = now, replace(report, error=_NO_ERROR)
    return report


def _appearance_of(error: BaseException) -> object:
    """Return all that the traceback of an error shows, or None if that is not simple."""
    errors = linked_errors(error)
    try:
        # The `__getattr__` of an error may raise anything.
        if any(is_group(it) or hasattr(it, "__notes__") for it in errors):
            return None
        return tuple(
            (
                type(it),
                str(it),
                *((frame.f_code, line) for frame, line in walk_tb(it.__traceback__)),
            )
            for it in errors
        )
    except Exception:
        return None
