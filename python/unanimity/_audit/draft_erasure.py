"""The part of an erasure that covers drafts, in every store of the service that keeps any."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any

from .._coordination.internals import Internals
from .._exceptions import InvalidRequest, UnanimityError
from .._tables import Operation
from .draft_tables import SUBJECT, DraftTables, Name, draft_tables_of, topic_of

if TYPE_CHECKING:
    from asyncio import Future

    from .._coordination.service import ServiceCore
    from .._engine import Coordinator

__all__ = ["DraftErasure"]


class DraftErasure:
    """Voids a subject's drafts. The caller holds the erasure locks of `stores`."""

    def __init__(self, service: ServiceCore, subject: str, first: str) -> None:
        """`first` is the store that maps ids to subjects."""
        self._service, self._subject = service, subject
        self._candidates = sorted(draft_tables_of(service.stores), key=lambda it: it.store != first)
        self._tables: list[DraftTables] = []
        self.stores = [tables.store for tables in self._candidates]
        self.ids: set[str] = set()
        """The erased drafts, whose titles and reasons the journal may still contain."""

    async def find_tables(self) -> list[str]:
        """Look for the tables, and return a message for each store that cannot be read."""
        left = []
        for tables in self._candidates:
            try:
                self._tables += [tables] * await tables.exists()
            except UnanimityError as error:
                left.append(
                    f"the drafts in '{tables.store}', if it has any: {error}; erase again once "
                    "the store is available"
                )
        return left

    async def operations(self, names: set[Name]) -> list[Operation]:
        """Return the operations that void the drafts with the subject or one of these names."""
        # Two stores may be the same database, and would then wait for each other's row locks.
        owners: dict[str, str] = {}
        return [
            {**operation, "store": tables.store}
            for tables in self._tables
            for operation in await tables.erase(self._subject, {(SUBJECT, self._subject), *names})
            if owners.setdefault(operation["listed_as"], tables.store) == tables.store
        ]

    async def notify_runs(self) -> None:
        """Wake the runs that wait for a decision on an erased draft. This is idempotent."""
        for tables in self._tables:
            for row in await tables.select("state = 'erased'"):
                self.ids.add(row["id"])
                if row["waiting_run"] is not None and row["decided_at"] is None:
                    await self._notify(row["waiting_run"], topic_of(row["id"]))

    async def _notify(self, run_id: str, topic: str) -> None:
        try:
            await Internals(self._service).call_engine(partial(_send, run_id, topic))
        except InvalidRequest as error:
            if error.code != "request.not_found":
                raise


def _send(run_id: str, topic: str, engine: Coordinator, future: Future[Any]) -> None:
    engine.runs().send(run_id, f"{topic} erased", topic, None, future)
