"""Tools for testing programs and stores that use unanimity. Not imported by the package itself.

    from unanimity.testing import check_store
    check_store("my_stores:make_index")

`check_store` checks every duty (requirement) of a store, including across a real SIGKILL.
docs/how-to/testing.md describes all the tools. The package also includes a pytest plugin
(`_pytest_plugin`). Invariant: these tools use the release engine, unmodified.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from ._check import DutyBroken, DutyResult, StoreReport, acheck_store, check_store, duty_names
from ._words import StoreWords

if TYPE_CHECKING:
    from ._clock import skip_time
    from ._faults import FaultInjected, Faults, Held, faults
    from ._histories import HistoryMismatch, replay_histories
    from ._memory_service import memory_service
    from ._replay import ReplayBroken, ReplayReport, ReplayResult, replay

__all__ = [
    # Store duties
    "check_store",
    "acheck_store",
    "duty_names",
    "StoreWords",
    "StoreReport",
    "DutyResult",
    "DutyBroken",
    # Fault injection
    "faults",
    "Faults",
    "FaultInjected",
    "Held",
    # Crash testing
    "replay",
    "ReplayReport",
    "ReplayResult",
    "ReplayBroken",
    # Replay tests
    "replay_histories",
    "HistoryMismatch",
    # Test services
    "memory_service",
    "skip_time",
]

_LATE = {
    "faults": "_faults",
    "Faults": "_faults",
    "FaultInjected": "_faults",
    "Held": "_faults",
    "memory_service": "_memory_service",
    "skip_time": "_clock",
    "replay_histories": "_histories",
    "HistoryMismatch": "_histories",
    "replay": "_replay",
    "ReplayReport": "_replay",
    "ReplayResult": "_replay",
    "ReplayBroken": "_replay",
}


def __getattr__(name: str) -> object:
    """Import the names that depend on the service on first use."""
    if name not in _LATE:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from importlib import import_module

    value: object = getattr(import_module(f"{__name__}.{_LATE[name]}"), name)
    globals()[name] = value
    return value
