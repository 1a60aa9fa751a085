"""A service's default lock manager: all services on a journal share their locks.

Invariant: "strong" gives the same guarantee between processes that share a journal as between tasks
in one process. If it cannot, a warning is logged.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from ..._base.journal_address import is_postgres_journal
from ..._base.log import logger
from ..._exceptions import LockError
from .managers import LocalLockManager, PostgresLockManager

if TYPE_CHECKING:
    from collections.abc import Mapping

    from .native import NativeLockManager

_LOG = logger("unanimity.locks")


class JournalLockManager(LocalLockManager):
    """Locks shared by the processes that have the same journal file open.

    One process hosts the lock table, and the others reach it through a socket next to the journal.
    If the host exits, another process takes over, and held locks stay held.
    """

    _kind = "journal"

    def __init__(
        self,
        journal: str,
        *,
        workers: int | None = None,
        max_wait_time_seconds: float | None = None,
    ) -> None:
        """Store the journal's path. Nothing is opened until first use.

        `workers` is the number of engine threads to start, if they are not already running.
        """
        super().__init__(max_wait_time_seconds=max_wait_time_seconds)
        self._journal = journal
        self._workers = workers

    def _settings(self) -> dict[str, Any]:
        return {**super()._settings(), "path": self._journal, "workers": self._workers}


def locks_of_journal(
    journal: str,
    consensus: object,
    *,
    detects: bool,
    workers: int | None,
    postgres_options: Mapping[str, Any],
    max_wait: float | None = None,
) -> NativeLockManager:
    """Create a journal's lock manager. `consensus` is the node, if the journal is in a cluster.

    An in-memory journal is private to one process, and so are its locks.
    """
    if consensus is not None:
        from ..consensus.raft import RaftConsensusService

        if isinstance(consensus, RaftConsensusService):
            from .raft import RaftLockManager

            return RaftLockManager(consensus, max_wait_time_seconds=max_wait)
    if journal == "memory:":
        manager: NativeLockManager = LocalLockManager(max_wait_time_seconds=max_wait)
    elif is_postgres_journal(journal):
        manager = PostgresLockManager(journal, max_wait_time_seconds=max_wait, **postgres_options)
    else:
        manager = JournalLockManager(journal, workers=workers, max_wait_time_seconds=max_wait)
    manager.detects_deadlocks = detects
    return manager


async def usable(manager: NativeLockManager) -> NativeLockManager:
    """Return the manager, or a process-local one if the lock tables cannot be created.

    A role that can use the journal's tables may lack the privilege to create new ones.
    """
    if not isinstance(manager, PostgresLockManager):
        return manager
    try:
        await manager.start()
    except LockError as error:
        if not manager.for_service().was_denied():
            # The server may come back. Until then, lock requests fail.
            return manager
        _LOG.warning(
            'coordinations with consistency_level "strong" in this process are not isolated from '
            "those in other processes that use the same journal, because the lock tables cannot "
            "be created in the journal's database (%s); grant the role CREATE on the schema "
            "(needed only once), or configure another lock_manager for all services",
            error,
        )
        await manager.close()
        return LocalLockManager(max_wait_time_seconds=manager._wait_max)
    return manager


def warn_of_custom(manager: object) -> None:
    """Log that a manager written in Python cannot keep the locks of a dead process.

    Its interface does not say which locks belong to transactions, or when they are taken over.
    """
    _LOG.warning(
        "the lock manager %s is written in Python, so the service cannot keep the locks of its "
        'open "strong" transactions if this process dies, and other processes may then see or '
        "overwrite a partial commit; if several processes change the same keys, omit lock_manager "
        "or pass a built-in one without overriding its methods",
        type(manager).__name__,
    )
