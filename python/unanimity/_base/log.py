"""The package's loggers, which format each record as one line without control characters.

The application configures levels, handlers and formats. Invariant: every logger in the package is
obtained from `logger`, so that strings from users and stores cannot inject line breaks or terminal
escape sequences.
"""

from __future__ import annotations

import logging
import sys
import warnings
from types import FrameType

from .formatting import plain

# Attributes that the engine adds to its records, for use in log formats.
_FIELDS = ("coordination_id", "store", "code")


class _OneLineStr(str):
    """A str that compares equal to the original but is formatted on one line."""

    def __str__(self) -> str:
        return plain(str.__str__(self))

    def __format__(self, specification: str) -> str:
        return format(str(self), specification)


class _OneLine(logging.Filter):
    def filter(self, record: logging.LogRecord) -> bool:
        """Format the message as one line. Tracebacks keep their line breaks."""
        message = record.getMessage()
        if not message.isprintable():
            record.msg, record.args = plain(message), ()
        fields = vars(record)
        if "_traceback" in fields:
            # A formatter prints this text instead of formatting `exc_info`.
            record.exc_text = fields.pop("_traceback")
        for name in [name for name in fields if name in _FIELDS or name.startswith("unanimity_")]:
            value = fields[name]
            if isinstance(value, str) and not value.isprintable():
                fields[name] = _OneLineStr(value)
        return True


def logger(name: str) -> logging.Logger:
    """Return the logger with this name."""
    found = logging.getLogger(name)
    if not any(isinstance(known, _OneLine) for known in found.filters):
        found.addFilter(_OneLine())
    return found


def calling_frame() -> tuple[FrameType, int]:
    """Return the innermost frame outside the package, and its `stacklevel` for the caller."""
    frame, level = sys._getframe(1), 1
    while frame.f_back and _is_internal(str(frame.f_globals.get("__name__"))):
        frame, level = frame.f_back, level + 1
    return frame, level


def _is_internal(module: str) -> bool:
    return module.startswith("unanimity.") or module == "abc"


def warn_user(message: str, *, may_raise: bool = False) -> None:
    """Report a likely mistake at the program's line that led to it.

    Test runners show warnings, but not the logs of tests that pass. If a filter turns warnings into
    errors, the warning is only shown, because the call must still return its result. A class
    definition has no result to lose, and passes `may_raise`.
    """
    frame, level = calling_frame()
    try:
        warnings.warn(plain(message), RuntimeWarning, stacklevel=level)
    except RuntimeWarning as warning:
        if may_raise:
            raise
        warnings.showwarning(warning, RuntimeWarning, frame.f_code.co_filename, frame.f_lineno)
