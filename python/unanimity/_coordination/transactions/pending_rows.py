"""Flushes an enlisted session, so that a function's recorded result has its ids and defaults.

A failure aborts the transaction. For compatibility, it raises the driver's own error if the
function returns one of the new rows.
"""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

from ..._values.kinds.lazy_objects import is_mapped

if TYPE_CHECKING:
    from .block import Transaction

_DEPTH_MAX = 3


def flush(tx: Transaction, result: object) -> bool:
    """Flush in the session's own thread. If this returns False, the transaction will abort."""
    if result is not None and (enlisted := tx._enlisted) is not None:
        with enlisted.noting_error(raises=_has_new_row(result)) as connection:
            connection.flush_here()
        return enlisted.error is None
    return True


async def flush_async(tx: Transaction, result: object) -> bool:
    """Like `flush`, on the event loop."""
    if result is not None and (enlisted := tx._enlisted) is not None:
        with enlisted.noting_error(raises=_has_new_row(result)) as connection:
            await connection.flush()
        return enlisted.error is None
    return True


def _has_new_row(value: object, depth: int = 0) -> bool:
    if "sqlalchemy" not in sys.modules:
        return False
    if is_mapped(type(value)):
        return bool(sys.modules["sqlalchemy"].inspect(value).pending)
    if depth == _DEPTH_MAX or not isinstance(value, (dict, list, tuple)):
        return False
    items = value.values() if isinstance(value, dict) else value
    return any(_has_new_row(it, depth + 1) for it in items)
