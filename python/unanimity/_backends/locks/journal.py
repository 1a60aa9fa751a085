"""A service's default lock manager: all services on a journal share their locks.

Invariant: "strong" gives the same guarantee between processes that share a journal as between tasks
in one process. If it cannot, the service does not start.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from ..._base.journal_address import is_postgres_journal
from ..._exceptions import ConfigError, LockError
from .managers import LocalLockManager, PostgresLockManager

if TYPE_CHECKING:
    from collections.abc import Mapping

    from .native import NativeLockManager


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


async def check_privileges(manager: NativeLockManager) -> None:
    """Close the manager and raise ConfigError if its role cannot use the lock tables."""
    if not isinstance(manager, PostgresLockManager):
        return
    try:
        await manager.start()
    except LockError as error:
        # After any other error, the server may come back. Until then, lock requests fail.
        if manager.for_service().was_denied():
            await manager.close()
            raise ConfigError(
                f"the service cannot use the lock tables in the journal's database ({error}); "
                "grant its role SELECT, INSERT, UPDATE and DELETE on distributed_locks, "
                "lock_wait_queue and lock_sessions, and USAGE on their sequences, or CREATE on the "
                "schema if they do not exist yet; or give all services another lock_manager"
            ) from None
