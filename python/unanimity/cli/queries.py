"""Queries a PostgreSQL database for a command. Invariants: nothing is created, and every query has
a timeout.
"""

from __future__ import annotations

import asyncio
from typing import Any

from .._base.journal_address import shown_journal
from .._base.timeouts import with_timeout
from .._exceptions import StoreError
from .._operate.control.health import fetch

__all__ = ["query"]

_TIMEOUT_SECONDS = 10.0


def query(dsn: str, statement: str, *parameters: str) -> list[dict[str, Any]]:
    """Run a query and return its rows. Raises `StoreError` if the server does not respond."""
    try:
        return asyncio.run(with_timeout(fetch(dsn, statement, *parameters), _TIMEOUT_SECONDS))
    except asyncio.TimeoutError:
        message = f"{shown_journal(dsn)} did not respond within {_TIMEOUT_SECONDS:g} s"
        raise StoreError(message) from None
