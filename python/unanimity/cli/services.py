"""Turns a `--journal` value into a `Deployment`, or into a temporary service.

Only the process that drives a coordination can change it, and a cluster journal can be read only
through a service on this machine. Invariant: if no service is running, commands operate on the
journal directly.
"""

from __future__ import annotations

import asyncio
from argparse import Namespace
from collections.abc import Awaitable, Callable, Collection, Mapping
from contextlib import nullcontext
from contextvars import ContextVar
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

from .._base import workflow_names
from .._exceptions import JournalError
from .._operate.control.client import ServiceClient
from .._operate.control.deployment import Deployment
from .output import UsageError

if TYPE_CHECKING:
    from .._config import CoordinationConfig
    from .._observe.history.records import CoordinationRecord
    from .._operate.control.deployment import Reader, Service
    from .._service import CoordinationService

_Answer = TypeVar("_Answer")

# Stands in for the path when the journal is in a cluster.
CLUSTER = "cluster:"

node_folder: ContextVar[str | None] = ContextVar("node_folder", default=None)
"""The `data_dir` of the configuration."""

__all__ = [
    "activity_of",
    "all_in_cluster",
    "call_service",
    "deployment_at",
    "driver_of",
    "is_in_cluster",
    "reader_in_cluster",
    "service_with",
    "services_by_owner",
    "services_in_cluster",
    "services_of",
]


def is_in_cluster(journal: str) -> bool:
    """Whether the journal is in a cluster: it is configured so, or the path is a node's folder."""
    return journal == CLUSTER or _is_node(Path(journal))


def _is_node(folder: Path) -> bool:
    try:
        return (folder / "node.json").is_file()
    except (OSError, ValueError):
        return False


def deployment_at(
    journal: str, reader: Reader | None = None, config: CoordinationConfig | None = None
) -> Deployment:
    """Return the deployment of a `--journal` value."""
    if not is_in_cluster(journal):
        return Deployment(journal, (), config, reader)
    folder = node_folder.get() if journal == CLUSTER else journal
    return Deployment(None, () if folder is None else (folder,), config, reader)


def reader_in_cluster(journal: str) -> ServiceClient:
    """Return a running service through which a cluster journal can be read."""
    return services_in_cluster(journal)[0]


def services_in_cluster(journal: str) -> list[ServiceClient]:
    """Return the running services of a cluster journal. Raises JournalError if there is none."""
    deployment = deployment_at(journal)
    services = _clients(deployment)
    if not services:
        location = "".join(f" with data_dir {it}" for it in deployment.node_folders)
        raise JournalError(
            f"the journal is in a cluster, and no running service{location} is responding for "
            "this user on this machine; run this command where such a service is running, or "
            "specify --journal PATH"
        )
    return services


def all_in_cluster(journal: str, arguments: Namespace) -> list[ServiceClient]:
    """Return the running services of a cluster journal. They use their own stores."""
    if arguments.store or arguments.stores is not None:
        raise UsageError(
            "this journal is in a cluster, so this command uses the stores of the running "
            "services; omit --store and --stores"
        )
    return services_in_cluster(journal)


def call_service(
    journal: str,
    stores: dict[str, Any],
    config: CoordinationConfig | dict[str, Any] | None,
    call: Callable[[CoordinationService], Awaitable[_Answer]],
    *,
    takes_locks: bool = False,
    **options: Any,
) -> _Answer:
    """Start a temporary service with the journal and the stores, and run `call` on it."""
    from .._backends.consensus.commands import as_command
    from .._coordination.internals import Internals
    from .._service import CoordinationService
    from .lock_advice import advising_on_locks

    async def run() -> _Answer:
        service = CoordinationService(stores, journal=journal, config=config, **options)
        # A command removes only what it is asked to, and reports it.
        Internals(service).run_as_command()
        async with service, advising_on_locks(service) if takes_locks else nullcontext():
            return await call(service)

    with as_command():
        return asyncio.run(run())


def service_with(stores: Collection[str], services: list[ServiceClient]) -> ServiceClient:
    """Return the first service that has all of these stores."""
    known = {service: {row["store"] for row in service.stores()} for service in services}
    for service, names in known.items():
        if names.issuperset(stores):
            return service
    every = ", ".join(sorted(set().union(*known.values()))) or "none"
    raise JournalError(
        "no running service on this machine is configured with all of the stores "
        f"{', '.join(sorted(stores))}; known stores: {every}"
    )


def _clients(deployment: Deployment) -> list[ServiceClient]:
    return [it for it in deployment.services().values() if isinstance(it, ServiceClient)]


def services_of(reader: Reader, journal: str) -> list[ServiceClient]:
    """Return the running services of the journal on this machine."""
    return _clients(deployment_at(journal, reader))


def services_by_owner(reader: Reader, journal: str) -> dict[str, Service]:
    """Return the running services keyed by instance id, which is the `owner` of a coordination."""
    return deployment_at(journal, reader).services()


def activity_of(services: Mapping[str, Service], run: CoordinationRecord) -> str | None:
    """Return what a workflow run is doing; None unless one of the services owns it."""
    if run.owner not in services or run._run is None:
        return None
    return workflow_names.activity_of(run._run)


def driver_of(reader: Reader, journal: str, coordination_id: str) -> Reader:
    """Return the reader that can change a coordination: its owning service, if that is reachable.

    Otherwise return the journal, which rejects changes to the coordinations of live processes.
    """
    return deployment_at(journal, reader).driver_of(coordination_id) or reader
