"""The `doctor` checks of a PostgreSQL address: what works there, and how many processes fit.

They need no journal, and change nothing.
"""

from __future__ import annotations

from collections.abc import Iterator

from .._base.formatting import count_of
from .._config import CoordinationConfig, settings_of
from .._config.node import has_cluster
from .._engine import postgres_pool_mode
from .._exceptions import UnanimityError
from .findings import Finding, note, ok, warning
from .queries import query

# The limits of roles and databases do not apply to superusers.
_LIMITS = """
    SELECT least(
            current_setting('max_connections')::int
                - current_setting('superuser_reserved_connections')::int
                - coalesce(current_setting('reserved_connections', true)::int, 0),
            CASE WHEN NOT rolsuper THEN nullif(rolconnlimit, -1) END,
            CASE WHEN NOT rolsuper THEN nullif(datconnlimit, -1) END) AS most,
        (SELECT count(*) - 1 FROM pg_stat_activity WHERE usename = session_user
            AND datname IS NOT NULL) AS used,
        current_setting('max_prepared_transactions') <> '0' AS prepares
    FROM pg_roles, pg_database WHERE rolname = session_user AND datname = current_database()
"""
_JOURNAL_CONNECTIONS = 2
_ANYWHERE = "stores, the journal, locks, workflows, queues and schedules"


def address_findings(dsn: str, config: CoordinationConfig | None) -> Iterator[Finding]:
    """Judge the address of a journal."""
    try:
        (limits,) = query(dsn, _LIMITS)
        mode = postgres_pool_mode(dsn)
    except UnanimityError as error:
        yield note("address", f"not checked: {error}")
        return
    if mode == "transaction":
        yield note(
            "address",
            f"a pooler in transaction mode: {_ANYWHERE} work, with polling; the event bus, "
            "choreographed sagas, serves_outbox and `unanimity move` need a session",
            "if you use those, give them a direct address: event_bus.url, or the store's dsn",
        )
    else:
        route = "a direct connection" if mode is None else "a proxy with dedicated sessions"
        yield ok("address", f"{route}: {_ANYWHERE} work, as do the event bus and the outbox")
    if not limits["prepares"]:
        yield note(
            "address",
            "no prepared transactions: a transaction can write to only one store on this server",
            "keep tables that change together in one PostgresStore",
        )
    settings = {} if config is None else settings_of(config, only_given=False)
    needed = max(settings.get("min_connections", 0), _JOURNAL_CONNECTIONS) + 1
    if config is not None and has_cluster(config):
        # For the table consensus_log.
        needed += 1
    yield _connections(mode, needed, limits["most"], limits["used"])


def _connections(mode: str | None, needed: int, most: int, used: int) -> Finding:
    if mode == "transaction":
        what = f"a process with one store needs {needed + 2} client connections to the pooler"
        return ok("connections", f"{what}, and occupies no server connection while it is idle")
    processes = count_of(most // needed, "process", "processes")
    what = (
        f"a process with one store needs {needed} connections, 2 more for the event bus and 1 for "
        f"an outbox, and opens more under load; the server allows {most}, "
        f"enough for {processes}, and this role is using {used}"
    )
    if mode is not None:
        what += "; the proxy may allow fewer"
    if most - used >= needed:
        return ok("connections", what)
    return warning("connections", what, "raise the limit, or use a pooler in transaction mode")
