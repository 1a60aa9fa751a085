"""Plain Python stores and the requests for them, the same for us and for every peer of W3.

A store stages in one dict and commits into another; none of its coroutines suspends. The stores are
not durable, so that only the coordination is measured. Ids increase with time, like those of
`service.transaction()`.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

from unanimity import (
    AbortResult,
    CommitResult,
    CoordinationRequest,
    CoordinationService,
    CoordinationType,
    PrepareRequest,
    PrepareResult,
)
from unanimity.stores import Operations

_KEYS = 1000
_FIRST = time.time_ns() // 1000


class _Puts(Operations):
    def put(self, key: str, value: Any) -> str:
        return self.add("put", key=key, value=value)


class PlainStore:
    """A duck-typed store that cannot list its prepared transactions."""

    def __init__(self, name: str) -> None:
        """Make an empty one."""
        self.store_name = name
        self.values: dict[str, Any] = {}
        self.staged: dict[str, list[dict[str, Any]]] = {}
        self.commits = 0

    def operations_for(self, add: Callable[[str, dict[str, Any]], str]) -> _Puts:
        """Offer `put` to `tx.on(...)`."""
        return _Puts(add)

    async def prepare_transaction(self, request: PrepareRequest) -> PrepareResult:
        """Stage."""
        self.staged[request.transaction_id] = request.operations
        return PrepareResult(self.store_name, "COMMIT")

    async def commit_transaction(self, transaction_id: str) -> CommitResult:
        """Make it visible."""
        operations = self.staged.pop(transaction_id, None)
        if operations is not None:
            self.commits += 1
            for operation in operations:
                self.values[operation["key"]] = operation["value"]
        return CommitResult(self.store_name, "SUCCESS")

    async def abort_transaction(self, transaction_id: str) -> AbortResult:
        """Discard the staged change."""
        self.staged.pop(transaction_id, None)
        return AbortResult(self.store_name, "SUCCESS")


class ListingStore(PlainStore):
    """A store that lists prepared transactions, so that the begin record need not be awaited."""

    prepared_list_is_exclusive = True

    async def list_prepared_transactions(self) -> list[str]:
        """List the staged transactions."""
        return list(self.staged)


def coordination_id(number: int) -> str:
    """Make an id that is greater than those before it."""
    return f"{_FIRST + number:014x}000000000000000000"


def put_request(number: int, consistency: str = "strong") -> CoordinationRequest:
    """Build a request that puts one key into each of the stores "left" and "right"."""
    key = f"key-{number % _KEYS}"
    return CoordinationRequest(
        coordination_id(number),
        CoordinationType.TWO_PHASE_COMMIT,
        ["left", "right"],
        [
            {"store": "left", "type": "put", "key": key, "value": number},
            {"store": "right", "type": "put", "key": key, "value": number},
        ],
        consistency_level=consistency,
    )


async def put_both(service: CoordinationService, number: int, consistency: str = "strong") -> None:
    """Make the change of `put_request` in a transaction block."""
    key = f"key-{number % _KEYS}"
    async with service.transaction(coordination_id(number), consistency_level=consistency) as tx:
        tx.on("left").put(key, number)
        tx.on("right").put(key, number)


def check_agreement(left: PlainStore, right: PlainStore, at_least: int) -> None:
    """Fail if the stores differ, or hold less than was acknowledged."""
    if left.commits != right.commits or left.commits < at_least or left.values != right.values:
        raise AssertionError(f"{left.commits} and {right.commits} commits of {at_least}")
    if left.staged or right.staged:
        raise AssertionError(f"{len(left.staged) + len(right.staged)} are left prepared")
