"""Flushes the new SQLAlchemy objects that a transaction's function returns.

The result is recorded before the commit, which would give them their ids and defaults too late.
"""

from __future__ import annotations

import sys
from typing import Any

from .._values.lazy import is_mapped

__all__ = ["flush", "flush_async"]

_DEPTH_MAX = 3


def flush(result: Any) -> None:
    """Flush the session of a new object in the result, if there is one."""
    if (session := _session_of(result)) is not None:
        session.flush()


async def flush_async(result: Any) -> None:
    """Like `flush`, for a function that may use an `AsyncSession`."""
    if (session := _session_of(result)) is None:
        return
    extension = sys.modules.get("sqlalchemy.ext.asyncio")
    if extension is not None and (proxy := extension.async_session(session)) is not None:
        await proxy.flush()
    else:
        session.flush()


def _session_of(value: Any, depth: int = 0) -> Any:
    if "sqlalchemy" not in sys.modules:
        return None
    if is_mapped(type(value)):
        state = sys.modules["sqlalchemy"].inspect(value)
        return state.session if state.pending else None
    if depth == _DEPTH_MAX or not isinstance(value, (dict, list, tuple)):
        return None
    items = value.values() if isinstance(value, dict) else value
    sessions = (_session_of(it, depth + 1) for it in items)
    return next((it for it in sessions if it is not None), None)
