"""Argument validation shared by several parts of the package.

Invariant: each error names the argument and says which values are valid.
"""

from __future__ import annotations

import inspect
from datetime import datetime, timezone

from .._exceptions import ConfigError, InvalidRequest

TEXT_MAX = 65_536
"""The longest string that is not a value, such as a reason or a title, in characters."""
NAME_MAX = 4096
"""The longest topic, message id, name of a patch or cron expression, in characters."""
_COUNT_MAX = 2**31


def brief(value: object, length_max: int = 100) -> str:
    """Return the `repr` of an invalid argument, shortened for an error message."""
    text = repr(value)
    return text if len(text) <= length_max else f"{text[:length_max]}... ({len(text):,} characters)"


def check_synchronous(function: object, name: str) -> None:
    """Reject an async callback whose result is needed where nothing can be awaited."""
    if callable(function) and any(
        map(inspect.iscoroutinefunction, (function, type(function).__call__))
    ):
        raise ConfigError(
            f"{name} must be a synchronous function, got {brief(function)}; define it with `def`"
        )


def parse_time(option: str, text: str | None) -> datetime | None:
    """Parse a time, in UTC unless it has a zone."""
    if text is None:
        return None
    try:
        # Python 3.10 does not parse "Z".
        moment = datetime.fromisoformat(text.removesuffix("Z") + "+00:00" * text.endswith("Z"))
    except ValueError:
        raise InvalidRequest(
            f"{option} must be a time such as 2030-01-31T12:00:00Z, got {text!r}"
        ) from None
    return moment if moment.tzinfo else moment.replace(tzinfo=timezone.utc)


def checked_text(value: object, name: str, length_max: int | None = TEXT_MAX) -> str:
    """Validate a str that can be encoded as UTF-8."""
    if not isinstance(value, str):
        raise TypeError(f"{name} must be a str, got {type(value).__name__}")
    if length_max is not None and len(value) > length_max:
        raise InvalidRequest(
            f"{name} must have at most {length_max} characters, got {len(value)}; shorten it"
        )
    if not value.isascii() and any("\ud800" <= character <= "\udfff" for character in value):
        raise InvalidRequest(
            f"{name} has lone surrogates, which cannot be encoded as UTF-8; remove them"
        )
    return value


def checked_count(value: object, name: str) -> int:
    """Validate a positive integer."""
    if isinstance(value, bool) or not isinstance(value, int) or not 1 <= value <= _COUNT_MAX:
        raise ConfigError(f"{name} must be a positive integer, got {value!r}")
    return value


def checked_seconds(value: object, name: str) -> float:
    """Validate a duration in seconds."""
    if isinstance(value, bool) or not isinstance(value, (int, float)) or not 0 < value <= 1e9:
        raise ConfigError(f"{name} must be a number of seconds greater than 0, got {value!r}")
    return float(value)
