"""Rejects a scheduled workflow whose first parameter is not meant for the schedule's time."""

from __future__ import annotations

import re
from datetime import date
from inspect import Signature

from .._exceptions import InvalidRequest

__all__ = ["check_not_an_option"]

_DATETIME = re.compile(r"datetime(?![.\w])", re.IGNORECASE)
# Earlier releases accepted `at=None` without an annotation.
_TIME_WORDS = {"at", "date", "moment", "now", "scheduled", "time", "timestamp", "when"}


def check_not_an_option(signature: Signature, name: str) -> None:
    """Raise `InvalidRequest` if the first parameter has a default, and is not declared a time."""
    first = next(iter(signature.parameters.values()), None)
    if first is None or first.default is first.empty or isinstance(first.default, date):
        return
    is_named = first.default is None and not _TIME_WORDS.isdisjoint(first.name.split("_"))
    if not is_named and not _DATETIME.search(str(first.annotation)):
        raise InvalidRequest(
            f"the first parameter of {name}() is `{first}`; a schedule passes its time first, as "
            f"in {name}(at: datetime, ...)"
        )
