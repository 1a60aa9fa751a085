"""The peer of an append: `Application.save` of the `eventsourcing` package, on PostgreSQL.

Its API blocks, so each caller has a thread, which never waits for the event loop. The aggregates
stay in memory, so that no events are read. Runs in the peers' environment.
"""

from __future__ import annotations

import importlib
import json
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from urllib.parse import urlsplit

from measure import Case, Row, arguments, percentiles, server_cpu_seconds

_WITH_FUNCTIONS = "eventsourcing, functions"
_domain: Any = importlib.import_module("eventsourcing.domain")
Application: Any = importlib.import_module("eventsourcing.application").Application


class Account(_domain.Aggregate):  # type: ignore[misc]
    """A stream."""

    class Added(_domain.Aggregate.Event):  # type: ignore[misc]
        """Its only kind of change."""

        amount: int


def environment_of(dsn: str, *, uses_functions: bool = False) -> dict[str, str]:
    """Return the package's settings for a database."""
    server = urlsplit(dsn)
    settings = {
        "DBNAME": server.path.lstrip("/"),
        "HOST": server.hostname,
        "PORT": server.port,
        "USER": server.username,
        # The package requires a password, even if the server does not.
        "PASSWORD": server.password or "unused",
        "POOL_SIZE": 5,
        "MAX_OVERFLOW": 15,
        "ENABLE_DB_FUNCTIONS": "y" if uses_functions else "n",
    }
    environment = {f"POSTGRES_{name}": str(value) for name, value in settings.items()}
    environment["PERSISTENCE_MODULE"] = "eventsourcing.postgres"
    return environment


def measure(case: Case) -> Row:
    """Each caller appends to its own stream, one event at a time."""
    settings = environment_of(case.databases[0], uses_functions=case.subject == _WITH_FUNCTIONS)
    application = Application(env=settings)
    accounts = [Account() for _ in range(case.callers)]
    application.save(*accounts)

    def caller(account: Account, until: float) -> list[float]:
        latencies = []
        while (started := time.perf_counter()) < until:
            account.trigger_event(Account.Added, amount=1)
            application.save(account)
            latencies.append(time.perf_counter() - started)
        return latencies

    def run(seconds: float) -> list[float]:
        until = time.perf_counter() + seconds
        callers = [threads.submit(caller, it, until) for it in accounts]
        return [latency for it in callers for latency in it.result()]

    with ThreadPoolExecutor(case.callers) as threads:
        earlier = len(accounts) + len(run(case.warm_up))
        server_cpu = server_cpu_seconds(case.postmaster)
        cpu, started = time.process_time(), time.perf_counter()
        latencies = run(case.seconds)
        elapsed, cpu = time.perf_counter() - started, time.process_time() - cpu
        server_cpu = server_cpu_seconds(case.postmaster) - server_cpu
    count, stored = len(latencies), application.recorder.max_notification_id()
    application.close()
    if stored != earlier + count:
        raise RuntimeError(f"{stored} of {earlier + count} events were stored")
    return {
        "operations": count,
        "seconds": elapsed,
        "rate": count / elapsed,
        "cpu_us": cpu * 1e6 / count,
        **percentiles(latencies),
        "server_cpu_us": server_cpu * 1e6 / count,
    }


if __name__ == "__main__":
    print(json.dumps(measure(arguments(["eventsourcing", _WITH_FUNCTIONS]))))
