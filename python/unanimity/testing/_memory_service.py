"""A service for tests, with an in-memory journal and stores, and short timeouts.

This is the real service, not a mock. The engine's clock cannot be advanced from Python, so time is
not simulated here; the timeouts are shortened instead. Invariant: no files are created.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from .._service import CoordinationService
from ..stores import MemoryStore

_TIMEOUTS = {
    "default_transaction_timeout_seconds": 5,
    "prepare_phase_timeout_seconds": 1,
    "commit_phase_timeout_seconds": 1,
    "lock_acquisition_timeout_seconds": 1,
}


def memory_service(
    stores: Mapping[str, Any] | Iterable[str] = ("left", "right"),
    *,
    timeouts: Mapping[str, float] | None = None,
    **more: Any,
) -> CoordinationService:
    """Create a service with an in-memory journal and short timeouts, for tests.

    `stores` is a mapping of your stores, or a list of names, each of which gets a `MemoryStore`.
    `timeouts` overrides keys in the configuration's `timeouts` section. By default, a transaction
    times out after five seconds, and acquiring locks, preparing and committing each time out after
    one second. Other keyword arguments are passed to `CoordinationService`.

    Examples:
        >>> from unanimity.testing import memory_service
        >>> service = memory_service(["stock", "search"])
        >>> sorted(service.stores)
        ['search', 'stock']
    """
    if isinstance(stores, str):
        raise TypeError(f"stores must be a list of names, such as [{stores!r}], got {stores!r}")
    if not isinstance(stores, Mapping):
        stores = {name: MemoryStore(name) for name in stores}
    more.setdefault("journal", "memory:")
    more.setdefault("config", {"timeouts": {**_TIMEOUTS, **(timeouts or {})}})
    return CoordinationService(stores, **more)
