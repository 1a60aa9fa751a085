"""The peer of `catch_up`: a projection of the `eventsourcing` package."""

from __future__ import annotations

import importlib
import json
import time
from typing import Any

from measure import Case, Row, arguments

from cases.append_eventsourcing import Account, Application, environment_of

_STREAMS = 1000
_TABLE = "CREATE TABLE IF NOT EXISTS balances (account uuid PRIMARY KEY, amount bigint NOT NULL)"
_ADD = (
    "INSERT INTO balances VALUES (%s, %s) "
    "ON CONFLICT (account) DO UPDATE SET amount = balances.amount + excluded.amount"
)
_postgres: Any = importlib.import_module("eventsourcing.postgres")
_projection: Any = importlib.import_module("eventsourcing.projection")


class Balances(_postgres.PostgresTrackingRecorder):  # type: ignore[misc]
    """The table, and the position of its last event."""

    def add(self, event: Any, tracking: Any) -> None:
        """Commit an event together with its position."""
        with self.datastore.transaction(commit=True) as cursor:
            self._insert_tracking(cursor, tracking)
            cursor.execute(_ADD, [event.originator_id, getattr(event, "amount", 1)], prepare=True)


class Sums(_projection.Projection):  # type: ignore[misc]
    """Passes every event to the table."""

    def process_event(self, event: Any, tracking: Any) -> None:
        """Apply one event."""
        self.view.add(event, tracking)


def measure(case: Case) -> Row:
    """Time a runner from its start until the projection has every event."""
    settings, count = environment_of(case.databases[0]), case.count
    application = Application(env=settings)
    with application.factory.datastore.transaction(commit=True) as cursor:
        cursor.execute(_TABLE)
    # The creation of an account is an event too.
    accounts = [Account() for _ in range(min(_STREAMS, count))]
    application.save(*accounts)
    for done in range(len(accounts), count, _STREAMS):
        for account in accounts[: count - done]:
            account.trigger_event(Account.Added, amount=1)
        application.save(*accounts)
    cpu, started = time.process_time(), time.perf_counter()
    with _projection.ProjectionRunner(
        application_class=Application, projection_class=Sums, view_class=Balances, env=settings
    ) as runner:
        runner.projection.view.wait(application.name, count, timeout=3600)
        elapsed, cpu = time.perf_counter() - started, time.process_time() - cpu
    with application.factory.datastore.transaction(commit=False) as cursor:
        total = cursor.execute("SELECT sum(amount) AS total FROM balances").fetchone()["total"]
    application.close()
    if total != count:
        raise RuntimeError(f"the balances have {total} of {count} events")
    return {
        "operations": count,
        "seconds": elapsed,
        "rate": count / elapsed,
        "cpu_us": cpu * 1e6 / count,
    }


if __name__ == "__main__":
    print(json.dumps(measure(arguments(["eventsourcing"]))))
