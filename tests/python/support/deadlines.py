"""Timeouts that tests let expire."""

from __future__ import annotations

from servers.postgres_cluster import PostgresCluster
from suite import LONG
from waiting import wait_until_stopped

EXPIRING = 2.0
"""Seconds for a timeout that must expire, but only after a few quick steps have happened."""


def expire_heartbeat(postgres: PostgresCluster, journal: str, pid: int) -> None:
    """Wait until the child `pid` is stopped, and backdate its heartbeat in the journal.

    The child must be the last process that opened the journal. Other processes then take over
    without waiting for the heartbeat timeout. The long suite waits for the real timeout.
    """
    wait_until_stopped(pid)
    if not LONG:
        postgres.query(
            journal.rpartition("/")[2],
            "UPDATE journal_instances SET heartbeat_at = now() - interval '1 hour' "
            "WHERE started_at = (SELECT max(started_at) FROM journal_instances)",
        )
