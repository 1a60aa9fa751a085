"""Flushes an enlisted session, so that a function's recorded result has its ids and defaults.

A failure aborts the transaction.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from .block import Transaction


def flush(tx: Transaction, result: object) -> bool:
    """Flush in the session's own thread. If this returns False, the transaction will abort."""
    if result is not None and (enlisted := tx._enlisted) is not None:
        with enlisted.noting_error() as connection:
            connection.flush_here()
        return enlisted.error is None
    return True


async def flush_async(tx: Transaction, result: object) -> bool:
    """Like `flush`, on the event loop."""
    if result is not None and (enlisted := tx._enlisted) is not None:
        with enlisted.noting_error() as connection:
            await connection.flush()
        return enlisted.error is None
    return True
