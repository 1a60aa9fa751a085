"""The `doctor` checks for PostgreSQL servers.

They change nothing. Invariant: an unreachable server is a finding.
"""

from __future__ import annotations

import time
from collections.abc import Iterator

from .._base.formatting import command
from .._exceptions import UnanimityError
from .findings import Finding, bad, note, ok, warning
from .queries import query

# The column names match the engine's facts about a journal's server; the extra ones are for stores.
_SETTINGS = """
    SELECT current_setting('server_version_num') AS version,
        current_setting('fsync') AS fsync,
        current_setting('full_page_writes') AS full_page_writes,
        pg_is_in_recovery()::text AS is_standby,
        extract(epoch FROM clock_timestamp())::text AS clock,
        current_setting('max_prepared_transactions') AS prepared_most,
        (SELECT count(*) FROM pg_prepared_xacts)::text AS prepared,
        current_setting('default_transaction_isolation') AS isolation
"""
_SKEW_SECONDS = 5.0


def journal_findings(facts: dict[str, str]) -> Iterator[Finding]:
    """Check the journal's server, given facts that were just read from it."""
    yield from _server_findings("journal", facts, time.time())
    is_awaited = facts.get("synchronous_standby_names") and facts["synchronous_commit"] != "local"
    if int(facts.get("standbys", 0)) and not is_awaited:
        yield note(
            "journal",
            "the server has an asynchronous standby, so a failover can lose the latest records",
            "set synchronous_standby_names, or see docs/operate/backup.md for what a loss costs",
        )
    if "held_by" in facts:
        yield warning("journal", facts["held_by"], facts["held_remedy"])


def store_server_findings(check: str, dsn: str) -> Iterator[Finding]:
    """Check the server of a store, including its capacity for prepared transactions."""
    try:
        (facts,) = query(dsn, _SETTINGS)
    except UnanimityError as error:
        yield bad(check, str(error), "check the server, its address and the user's privileges")
        return
    yield from _server_findings(check, facts, time.time())
    yield from _prepared(check, facts)


def _server_findings(check: str, facts: dict[str, str], now: float) -> Iterator[Finding]:
    yield ok(check, f"PostgreSQL {int(facts['version']) // 10_000}")
    if facts["is_standby"] == "true":
        yield bad(
            check,
            "this server is a standby and does not accept writes",
            "use the address of the primary",
        )
    for name in ("fsync", "full_page_writes"):
        if facts[name] != "on":
            what = f"{name} is off: a power failure can lose or corrupt committed data"
            yield bad(check, what, f"set {name} = on and reload the server")
    skew = float(facts["clock"]) - now
    if abs(skew) > _SKEW_SECONDS:
        where = "ahead of" if skew > 0 else "behind"
        what = f"the server's clock is {abs(skew):.0f} s {where} this machine's"
        yield warning(check, what, "synchronize both clocks (NTP)")


def _prepared(check: str, facts: dict[str, str]) -> Iterator[Finding]:
    most, used = int(facts["prepared_most"]), int(facts["prepared"])
    what = f"{used} of max_prepared_transactions = {most} are in use"
    if most == 0:
        what = (
            "max_prepared_transactions is 0, so the store cannot prepare and must commit last "
            "(as the last resource)"
        )
        yield note(
            check,
            what,
            "set max_prepared_transactions above 0 to use two such stores in one coordination",
        )
    elif used * 10 >= most * 8:
        yield warning(
            check,
            what,
            f"increase max_prepared_transactions and restart the server; see `{command('stuck')}`",
        )
    else:
        yield ok(check, what)
    if facts["isolation"] != "read committed":
        what = f"default_transaction_isolation is {facts['isolation']}"
        yield note(
            check, what, "at this isolation level, a store writes one extra row per transaction"
        )
