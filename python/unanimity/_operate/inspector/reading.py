"""The connections and the queries of one call of an `Inspector`. Everything here blocks.

A database is read directly. A file is read through a running service if possible, because reading
it directly locks its log. A cluster's journal can be read only through a service.
"""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor
from itertools import islice
from pathlib import Path
from time import time_ns
from typing import Any

from ..._backends.consensus.views import ClusterStatus
from ..._base.formatting import journal_options
from ..._base.paths import is_file
from ..._config.node import has_cluster
from ..._engine import JournalReader
from ..._exceptions import ConfigError, ConsensusError, JournalError, UnanimityError
from ..._observe.health import Problem
from ..._observe.history.records import ALL, CoordinationRecord
from ..._types import CoordinationResult, TransactionState
from ..._workflows.client.run_description import display_with_steps, read_run
from ..._workflows.client.run_listing import RunList, find_runs
from ..._workflows.client.step_records import describe_or_step
from ..control.client import ServiceClient, running_services
from ..control.cluster import status_of_cluster
from ..control.health import read_health
from ..control.local_sockets import NODE
from ..control.stuck import OpenWork, find_open_work, open_coordinations
from .deployment import Deployment


class Reading:
    """Opens the journal and finds its services, each on first use."""

    def __init__(self, deployment: Deployment) -> None:
        self.deployment = deployment
        self._opened: JournalReader | None = None
        self._services: dict[str, ServiceClient] | None = None
        self._problems: list[str] = []
        self._status: dict[str, Any] | None = None

    def close(self) -> None:
        """Close the journal, if it was opened."""
        if self._opened is not None:
            self._opened.close()

    @property
    def reader(self) -> JournalReader | ServiceClient:
        """The journal, or a service that has it open."""
        journal = self.deployment.journal
        if self.deployment.database is None and self.services():
            return next(iter(self.services().values()))
        if journal is None:
            searched = ", ".join(self.deployment.node_folders)
            why = "; ".join(self._problems) or f"none is running as this user in {searched}"
            raise JournalError(
                f"a journal in a cluster is read through a service on this machine, but {why}",
                hint="run this next to a service, and pass its node's directory as data_dir=",
            )
        if self._opened is None:
            if self.deployment.database is None and not is_file(journal):
                raise JournalError(
                    f"there is no journal at {self.deployment.label}",
                    hint="a relative path starts at the working directory; pass an absolute one",
                )
            self._opened = JournalReader.read_only(journal)
            if (missing := self._opened.missing()) is not None:
                raise JournalError(missing, hint="make the copy with `unanimity backup`")
        return self._opened

    def services(self) -> dict[str, ServiceClient]:
        """Return the services on this machine that respond, by instance id."""
        if self._services is None:
            found = self._listening()
            with ThreadPoolExecutor(max(len(found), 1), "unanimity-inspector") as threads:
                self._services = {it.owner: it for it in threads.map(self._probe, found) if it}
        return self._services

    def _listening(self) -> list[ServiceClient]:
        deployment = self.deployment
        if deployment.database is not None:
            return running_services(deployment.database, self.reader.cluster())
        locations = (deployment.journal,) if deployment.journal else deployment.node_folders
        return [it for at in locations for it in running_services(at) if it.owner != NODE]

    def _probe(self, service: ServiceClient) -> ServiceClient | None:
        try:
            service.probe()
        except UnanimityError as error:
            self._problems.append(str(error))
            return None
        return service

    def status(self) -> dict[str, Any]:
        """Return the journal's status."""
        if self._status is None:
            self._status = self.reader.status()
        return self._status

    def processes(self) -> dict[str, str]:
        """Return the names of the journal's live processes, by instance id."""
        status = self.status()
        alive = (it for it in status["instances_alive"] if it != self.reader.instance())
        return {it: status["processes"].get(it, f"instance {it}") for it in alive}

    def service_processes(self) -> dict[str, str]:
        """Return the processes without those that only read the journal, such as a console."""
        processes, records = self.processes(), self.reader.services()
        if records is None:
            return processes
        known = {*(instance for instance, _ in records), *self.services()}
        if processes.keys() - known:
            # A service of an early release has no record.
            known.update(it.owner for it in open_coordinations(self.reader, ALL))
        return {instance: name for instance, name in processes.items() if instance in known}

    def problems(self) -> list[Problem]:
        """List the dependencies that are unavailable."""
        return read_health(self.deployment.config, self.services().values())

    def _row(self, id: str) -> dict[str, Any] | None:
        row = describe_or_step(self.reader, id)
        if row is None or row["completed_at"] is not None:
            return row
        owner = self.services().get(row["owner"])
        return row if owner is None else owner.describe_live(id) or row

    def record(self, id: str) -> CoordinationRecord | None:
        """Return a coordination, with its votes so far if its process responds."""
        row = self._row(id)
        record = None if row is None else CoordinationRecord.from_engine(row)
        if record is not None and record._run is not None:
            processes = self.processes()
            display_with_steps(record, read_run(self.reader, record, processes, processes))
        return record

    def result(self, id: str) -> CoordinationResult | None:
        """Return the status of exactly this coordination."""
        row = self._row(id)
        if row is None:
            return None
        # An open step has no outcome, and an earlier release reports none for foreign work.
        outcome = row["outcome"] or row.get("open_outcome") or {}
        until = row["completed_at"] or max(time_ns() // 1000, row["updated_at"])
        return CoordinationResult(
            coordination_id=id,
            success=outcome.get("success", row["state"] == "committing"),
            final_state=TransactionState(outcome.get("state", row["state"])),
            error_message=row["error_message"],
            execution_duration_ms=max(until - row["created_at"], 0) // 1000,
            participating_stores=row["participating_stores"],
            operations_completed=outcome.get("operations_completed", 0),
            operations_failed=outcome.get("operations_failed", 0),
            code=outcome.get("code"),
        )

    def open_work(self, after_seconds: float) -> OpenWork:
        """Read the open coordinations, and find those that are stuck."""
        processes = self.processes()
        nodes = (it for it in self.deployment.node_folders if is_file(Path(it, "node.json")))
        # Suggested commands include this option.
        journal_options.set((("journal", next(nodes, self.deployment.label)),))
        return find_open_work(self.reader, after_seconds, processes, processes, self.services, ALL)

    def runs(self, chosen: dict[str, Any], limit: int) -> RunList:
        """List the newest runs that match a filter."""
        return RunList(islice(find_runs(self.reader, chosen, self.processes()), limit))

    def cluster(self) -> ClusterStatus | None:
        """Query the configured nodes, or else a service's own node."""
        if has_cluster(self.deployment.config):
            try:
                return asyncio.run(status_of_cluster(self.deployment.config))
            except (ConfigError, ConsensusError):
                # The caller may lack the cluster's secret.
                if (status := self._own_node()) is None:
                    raise
                return status
        if not self.deployment.is_configured and not self.services():
            raise ConfigError(
                "a journal does not record whether its services use a Raft cluster",
                hint="pass the deployment's YAML file",
            )
        return self._own_node()

    def _own_node(self) -> ClusterStatus | None:
        statuses = (service.nodes() for service in self.services().values())
        return next((ClusterStatus(it) for it in statuses if it is not None), None)
