"""Changes to facts that join the caller's transaction.

Invariants: the transaction owns the locks on a fact and its subject, so it does not wait for
itself, and they are released when it ends; the journal records the ids and subjects, for `erase`.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from .._audit.erasure import NOTED_IDS
from .._coordination.internals import TransactionInternals
from .._coordination.transaction import Transaction
from .._exceptions import InvalidRequest
from .._service import CoordinationService
from .._types import LockType
from .grouped import Change

__all__ = ["JoinedTransaction"]


class JoinedTransaction:
    """One memory's changes in one transaction."""

    def __init__(self, tx: Transaction, names: Mapping[str, str], patience: float) -> None:
        """`names` maps the memory's parts to the names of the service's stores."""
        self._tx, self._names, self._patience = tx, names, patience
        self._locked: set[str] = set()
        # The facts that the transaction changes, and whether each exists afterwards.
        self._exists_after: dict[str, bool] = {}

    @staticmethod
    def check(tx: object, service: CoordinationService) -> None:
        """Reject anything that is not a transaction of the memory's service."""
        if not isinstance(tx, Transaction):
            raise InvalidRequest(
                f"tx must be a transaction, got {type(tx).__name__}; pass the one from `async "
                "with service.transaction() as tx`, or, in a workflow, the one that a "
                "@durable.transaction() function receives"
            )
        if not TransactionInternals(tx).belongs_to(service):
            raise InvalidRequest(
                "tx belongs to a different service than the memory; start the transaction with "
                "memory.service.transaction(), or pass the transaction's service to "
                "Memory(service=...)"
            )

    async def lock(self, requests: Iterable[tuple[str, LockType]]) -> None:
        """Lock resources in the rows store until the transaction ends."""
        store = self._names["rows"]
        for resource, mode in requests:
            if resource not in self._locked:
                key = resource.removeprefix(f"{store}/")
                is_shared = mode is LockType.SHARED
                await self._tx.lock(store, key, shared=is_shared, timeout_seconds=self._patience)
                self._locked.add(resource)

    def has_forgotten(self, id: str) -> bool:
        """Whether the transaction deletes this fact. Raises if it already writes the fact."""
        if self._exists_after.get(id):
            raise InvalidRequest(
                f"this transaction already changes the fact {id!r} and cannot read its own "
                "uncommitted change; make all changes to the fact in a single call"
            )
        return id in self._exists_after

    def add(self, change: Change, *, is_there: bool = True) -> None:
        """Add a change's operations. `is_there` is whether the fact exists afterwards."""
        tx = TransactionInternals(self._tx)
        tx.extend_metadata(NOTED_IDS, change.noted)
        for name, operations in change.operations.items():
            for operation in operations:
                fields = {key: value for key, value in operation.items() if key != "type"}
                tx.add(self._names[name], operation["type"], fields)
        self._exists_after[change.id] = is_there
