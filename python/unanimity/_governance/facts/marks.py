"""The locks and notes by which a memory's writes, its searches and `erase` find each other."""

from __future__ import annotations

from collections.abc import Iterable
from hashlib import sha256
from typing import TYPE_CHECKING

from ..._coordination.internals import TransactionInternals
from ..._coordination.transactions.block import Transaction
from ..._tables import Operation

if TYPE_CHECKING:
    from ..._coordination.service import ServiceCore


NOTED_IDS = "unanimity_ids"
"""The metadata key under which `Memory` records the ids that it changed, each with its subject."""
OWNERS = "unanimity.owners"
"""The metadata key of the owners that the changed facts have besides their subjects."""
PRIVATE = "unanimity.private"
"""The metadata key of the ranges of operations whose values the journal replaces with digests."""
LANGGRAPH_ITEM = "langgraph_item"
"""The key in a fact's metadata under which a LangGraph item has its namespace."""
ERASING = "unanimity_erasing"
"""The metadata key of the subject in an erasure's own transactions."""
OWN_PREFIX = ".unanimity/"
"""Begins the names that are not those of facts. They sort first, and so are locked first."""
ERASURE_KEY = f"{OWN_PREFIX}erasure"
"""A key of a SQL store that is locked, shared, by work that may involve several subjects."""


def add_private(transaction: Transaction, operations: Iterable[tuple[str, Operation]]) -> None:
    """Add operations, each for a store, and keep their values out of the journal."""
    tx = TransactionInternals(transaction)
    start = len(tx.request.operations)
    for store, operation in operations:
        tx.add(store, operation["type"], {k: it for k, it in operation.items() if k != "type"})
    ranges = [*tx.request.metadata.get(PRIVATE, ())]
    if ranges and ranges[-1][1] == start:
        start = ranges.pop()[0]
    ranges.append([start, len(tx.request.operations)])
    tx.request.metadata = {**tx.request.metadata, PRIVATE: ranges}


async def commit_private(service: ServiceCore, store: str, operations: list[Operation]) -> None:
    """Commit operations, if there are any, and keep their values out of the journal."""
    if operations:
        async with service.transaction() as tx:
            add_private(tx, ((store, it) for it in operations))


def lock_of_subject(store: str, subject: str) -> str:
    """Return the name of the lock that a `Memory` holds, shared, while it writes a subject's data.

    `store` contains the table that maps ids to subjects. The name does not reveal the subject.
    """
    return f"{store}/subject/{sha256(subject.encode()).hexdigest()}"


def lock_of_calls(store: str, subject: str) -> str:
    """Return the name of the lock that a write for a subject takes first, and `erase` too.

    The write takes the subject's own lock last, so it may still be waiting for a fact by then.
    """
    return f"{store}/{OWN_PREFIX}calls/{sha256(subject.encode()).hexdigest()}"


def lock_of_announcements(store: str, owner: str) -> str:
    """Return the name of the lock that stands in for a subject's own while a write is embedded.

    With links, the subject's lock follows `ERASURE_KEY`, which would make all erasures wait.
    """
    return f"{store}/{OWN_PREFIX}announced/{sha256(owner.encode()).hexdigest()}"


def mark_of_replacements(table: str, subject: object) -> str:
    """Return the name that is listed while a subject's facts are replaced. None means anyone's."""
    scope = table if subject is None else f"{table} {subject}"
    return f"{OWN_PREFIX}replacing/{sha256(scope.encode()).hexdigest()[:32]}"
