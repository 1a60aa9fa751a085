"""The health of a deployment, as `doctor`, the console and `Inspector` see it.

The services on this machine report their own. If none does, the servers that the configuration
names are probed from here. Services elsewhere note in the journal what they cannot reach, or
in their node's status if it is the journal.
Invariant: nothing is written to a server.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

from ..._backends.locks.services import ServiceRecord, parse
from ..._config.node import has_cluster
from ..._exceptions import ConfigError, ConsensusError, UnanimityError
from ..._observe.health import Part, Problem, distinct, name_of, probed, problems_of_members

if TYPE_CHECKING:
    from ..._config import CoordinationConfig
    from .deployment import Reader, Service

_NATS_PORT = 4222
_LABELS: dict[Part, str] = {
    "journal": "the journal",
    "consensus": "the cluster",
    "lock_manager": "the lock server",
}


def read_health(config: CoordinationConfig | None, services: Iterable[Service]) -> list[Problem]:
    """List the dependencies that are unavailable. This blocks for a few seconds at most."""
    with ThreadPoolExecutor(thread_name_prefix="unanimity-health") as threads:
        reports = [it for it in threads.map(lambda it: it.health(), services) if it is not None]
    if reports or config is None:
        return distinct(Problem(*row) for report in reports for row in report)
    return asyncio.run(_probe_configured(config))


def cut_off_services(reader: Reader) -> list[tuple[ServiceRecord, Problem]]:
    """List the live services, on any machine, that report a dependency as unreachable."""
    records: list[ServiceRecord] = []
    # The callers report a journal that cannot be read.
    with suppress(UnanimityError):
        records = parse(reader.services() or ())
    return [
        (it, Problem(part, label, f"the service in process {it.process} cannot reach {label}"))
        for it in records
        for part, label in _LABELS.items()
        if part in it.lacks
    ]


def services_without_journal(status: Mapping[str, Any]) -> list[Problem]:
    """List the services that cannot use the journal, from the merged status of a cluster."""
    processes = (it.get("without_journal") for it in status["members"])
    return [
        Problem("journal", "the journal", f"the service in process {it} cannot use the journal")
        for it in processes
        if it is not None
    ]


async def _probe_configured(config: CoordinationConfig) -> list[Problem]:
    # Most commands probe nothing, and the clients are slow to import.
    from ..._coordination.builders import event_bus_of, is_shared, lock_manager_of

    probes: list[Awaitable[list[Problem]]] = []
    database, locks, bus = config.database.connection_string, config.lock_manager, config.event_bus
    # A configuration that cannot create a component is reported by those who need it.
    with suppress(ConfigError):
        if is_shared(config):
            manager = lock_manager_of(config)
            name = name_of("lock_manager", manager)
            if locks.backend == "postgres":
                dsn = locks.postgres.connection_string or database
                probes.append(probed("lock_manager", name, partial(fetch, dsn)))
            else:
                probes.append(probe_manager(name, manager))
    with suppress(ConfigError):
        if bus.backend in ("postgres", "nats"):
            # Opening a bus would create its tables or its stream.
            reach = partial(fetch if bus.backend == "postgres" else _connect, bus.url or database)
            name = name_of("event_bus", event_bus_of(config, None))
            probes.append(probed("event_bus", name, reach))
    if has_cluster(config):
        probes.append(_probe_nodes(config))
    return [it for found in await asyncio.gather(*probes) for it in found]


async def probe_manager(name: str, manager: Any) -> list[Problem]:
    """Call the server of a lock manager, and close the manager."""
    try:
        return await probed(
            "lock_manager", name, partial(manager.check_lock_status, "unanimity.probe")
        )
    finally:
        await manager.close()


async def _probe_nodes(config: CoordinationConfig) -> list[Problem]:
    from .cluster import status_of_cluster

    try:
        status = await status_of_cluster(config)
    except ConfigError:
        # The caller may lack the cluster's secret.
        return []
    except ConsensusError as error:
        is_running = error.code == "consensus.refused"
        return [] if is_running else [Problem("majority", "the cluster", str(error))]
    return problems_of_members(status) + services_without_journal(status)


async def fetch(dsn: str, statement: str = "SELECT 1", *parameters: str) -> list[dict[str, Any]]:
    """Run a query in PostgreSQL, without creating the tables of a store."""
    from ...stores import PostgresStore

    store = PostgresStore(dsn, name="probe", min_connections=1, max_connections=2)
    store._native.skip_set_up()
    try:
        return await store.fetch(statement, list(parameters))
    finally:
        await store.close()


async def _connect(urls: str) -> None:
    """Open a connection to one of the servers of a NATS address."""
    errors = []
    for url in map(str.strip, urls.split(",")):
        server = urlsplit(url if "://" in url else f"nats://{url}")
        try:
            _, writer = await asyncio.open_connection(server.hostname, server.port or _NATS_PORT)
        except OSError as error:
            errors.append(f"cannot connect to {server.hostname}: {error}")
        else:
            return writer.close()
    raise OSError("; ".join(errors))
