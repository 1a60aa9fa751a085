"""Rejects a scheduled workflow whose first parameter is not meant for the schedule's time."""

from __future__ import annotations

import re
from datetime import date
from functools import cache
from inspect import Signature

from ..._base.log import logger
from ..._exceptions import InvalidRequest

_DATETIME = re.compile(r"datetime(?![.\w])", re.IGNORECASE)
_logger = logger("unanimity.workflows")


def check_not_an_option(signature: Signature, name: str, stored: str | None = None) -> None:
    """Raise `InvalidRequest` if the first parameter has a default, and is not declared a time.

    `stored` is the parameter that was the first when the schedule was defined.
    """
    first = signature.parameters.get(stored or next(iter(signature.parameters), ""))
    if first is None or first.default is first.empty or isinstance(first.default, date):
        return
    if not _DATETIME.search(str(first.annotation)):
        message = (
            f"the first parameter of {name}() is `{first}`; a schedule passes its time first, as "
            f"in {name}(at: datetime, ...)"
        )
        # Released programs declare the time as `at=None`.
        if first.default is not None:
            raise InvalidRequest(message)
        _warn_once(message)


@cache
def _warn_once(message: str) -> None:
    _logger.warning("%s", message)
