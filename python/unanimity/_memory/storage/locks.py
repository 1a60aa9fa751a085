"""The locks on a memory's facts, documents and subjects."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from contextlib import ExitStack
from hashlib import sha256

from ..._backends.locks.held import acquire_locks
from ..._coordination.internals import Internals
from ..._exceptions import LockError, LockTimeout, TransactionAborted
from ..._governance.facts.marks import ERASURE_KEY, lock_of_subject
from ..._service import CoordinationService
from ..._types import LockType
from .rows import Rows


class FactLocks:
    """Names the locks, all of which are in the rows store."""

    def __init__(self, service: CoordinationService, store: str, location: str, rows: Rows) -> None:
        """`store` is the name of the rows store, and `location` that of its ids."""
        self._service, self._store, self._location, self._rows = service, store, location, rows

    def name(self, kind: str, id: str) -> str:
        """Return the name of a lock. The name does not reveal the id."""
        return f"{self._store}/{kind}/{sha256(f'{self._location} {id}'.encode()).hexdigest()}"

    def requests(
        self,
        ids: Iterable[str],
        subjects: Iterable[str | None],
        mode: LockType = LockType.EXCLUSIVE,
    ) -> list[tuple[str, LockType]]:
        """Return the locks for these facts and subjects, in the order of acquisition."""
        store = self._store
        # Through its sources, any fact may depend on a subject that is being erased.
        requests = [] if self._rows.links is None else [(f"{store}/{ERASURE_KEY}", LockType.SHARED)]
        requests += [(self.name("fact", id), mode) for id in ids]
        known = sorted(subject for subject in subjects if subject is not None)
        return requests + [(lock_of_subject(store, subject), LockType.SHARED) for subject in known]

    async def acquire(self, id: str, subjects: Collection[str | None]) -> ExitStack:
        """Outside a transaction, lock a fact against changes, and its subjects against `erase`."""
        service = Internals(self._service)
        try:
            held = await acquire_locks(
                await service.lock_manager(), self.requests([id], subjects), service.default_timeout
            )
        except LockError as error:
            # This raises if the service was closed while we were waiting.
            await self._service.start()
            is_late = isinstance(error, LockTimeout)
            raise TransactionAborted(
                f"the fact {id!r} was not changed: "
                + (
                    f"timed out after {service.default_timeout:g} seconds waiting for another "
                    "change to it, or an erasure of its subject, to finish"
                    if is_late
                    else f"cannot acquire its locks: {error}"
                ),
                code=f"transaction.aborted.{'lock_timeout' if is_late else 'locks_unavailable'}",
                hint="try again",
            ) from error
        locks = ExitStack()
        locks.callback(held.release_soon)
        return locks
