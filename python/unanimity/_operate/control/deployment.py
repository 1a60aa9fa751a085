"""`Deployment`: one journal and its running services, for the commands, console and `Inspector`.

The journal is read through a single reader, which is the journal itself or a service. Changes to a
coordination are sent to the process that drives it. Everything here blocks. Invariant: a reader is
opened for writing for only one change, because each opening of a journal provides only one writer.
Every command imports this module, so it imports what only some of them need on first use.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any, TypeAlias

from ..._backends.consensus.views import ClusterStatus
from ..._base.arguments import NAME_MAX, checked_text
from ..._base.contexts import contextmanager
from ..._base.forks import cached_property
from ..._base.formatting import journal_options
from ..._base.ids import mint
from ..._base.journal_address import is_postgres_journal, shown_journal
from ..._base.paths import is_file
from ..._base.workflow_names import call_in
from ..._config.node import has_cluster
from ..._coordination.dropped_work import items_in
from ..._engine import CANCEL_TOPIC, DISMISSED_TOPIC, DROPPED_ID, RETRY_TOPIC, JournalReader
from ..._exceptions import ConfigError, ConsensusError, InvalidRequest, JournalError, UnanimityError
from ..._observe.history.census import COUNT_MAX, Census
from ..._observe.history.disk_space import full_disk
from ..._observe.history.operators import SENT_BY_OPERATOR
from ..._observe.history.records import ALL, unstarted_filter
from ..._observe.history.steps import cause_of
from ..._workflows.client.run_listing import reject_dispatcher, summary_of
from ..._workflows.client.step_records import describe_or_step
from .client import ServiceClient, running_services
from .health import cut_off_services, read_health
from .local_sockets import NODE
from .offline_actions import OfflineActions
from .redriving import parked_steps, plan_of
from .service_reader import ServiceReader
from .stuck import AFTER_SECONDS, OpenWork, find_open_work, open_coordinations

if TYPE_CHECKING:
    from ..._backends.locks.native import NativeLockManager
    from ..._config import CoordinationConfig
    from ..._observe.health import Problem
    from .locks import Locks
    from .workflow_actions import InOwnService, Operator

Reader: TypeAlias = JournalReader | ServiceClient | ServiceReader
Service: TypeAlias = ServiceClient | ServiceReader
Writer: TypeAlias = OfflineActions | Service
NO_RESENDER = (
    "no running service on this machine is configured with this coordination's stores; start one, "
    "then retry"
)


@dataclass
class Deployment:
    """A journal and its services. Each is looked up once, on first use; see `fresh`."""

    journal: str | None
    """A file or a PostgreSQL address. None if a cluster or a service's memory has the journal."""
    node_folders: tuple[str, ...] = ()
    """Where the nodes of that cluster may have their data on this machine."""
    config: CoordinationConfig | None = None
    """The configuration of the services, if it is known."""
    opened: Reader | None = None
    """The reader. By default, the journal is opened for reading only, until `close`."""
    open_for_writing: Callable[[], AbstractContextManager[Reader]] | None = None
    """Opens a reader that changes what no service is driving. By default, that is `reader`."""
    in_own_service: InOwnService | None = None
    """Acts on schedules, queues and runs if no service on this machine can."""
    options: tuple[tuple[str, str], ...] = field(default_factory=journal_options.get)
    """The command-line options that locate the journal, such as `journal` and its path."""
    prefers_services: bool = False
    """Whether to read a file through a service that responds, and to skip those that do not."""

    def fresh(self, status: dict[str, Any] | None = None) -> Deployment:
        """Return a copy that has looked up nothing, except the journal's `status` if given."""
        copy = replace(self)
        if status is not None:
            copy.status = status
        return copy

    def close(self) -> None:
        """Close the journal, if it was opened here."""
        if self.opened is None and isinstance(reader := vars(self).get("reader"), JournalReader):
            reader.close()

    # ---- access -----------------------------------------------------------------------------

    @property
    def label(self) -> str:
        """The journal's location without secrets."""
        return "a cluster" if self.journal is None else shown_journal(self.journal)

    @property
    def database(self) -> str | None:
        """The journal's address, if it is in PostgreSQL."""
        return self.journal if self.journal and is_postgres_journal(self.journal) else None

    @cached_property
    def reader(self) -> Reader:
        """The journal, or a service that has it open."""
        if self.opened is not None:
            return self.opened
        # Reading a file directly locks its log.
        is_indirect = self.journal is None or (self.prefers_services and self.database is None)
        if is_indirect and self.services():
            return next(iter(self.services().values()))
        if self.journal is None:
            why = "; ".join(self.probe_errors())
            why = why or f"none is running as this user in {', '.join(self.node_folders)}"
            raise JournalError(
                f"a journal in a cluster is read through a service on this machine, but {why}",
                hint="run this next to a service, and pass its node's directory as data_dir=",
            )
        if self.database is None and not is_file(self.journal):
            raise JournalError(
                f"there is no journal at {self.label}",
                hint="a relative path starts at the working directory; pass an absolute one",
            )
        reader = JournalReader.read_only(self.journal)
        if (missing := reader.missing()) is not None:
            reader.close()
            raise JournalError(missing, hint="make the copy with `unanimity backup`")
        return reader

    def services(self) -> dict[str, Service]:
        """Return the running services on this machine by instance id, as in an `owner`."""
        return self.responding() if self.prefers_services else self._listening

    def responding(self) -> dict[str, Service]:
        """Return the services that can read their journal quickly."""
        return {id: it for id, it in self._listening.items() if self._probed[id] is None}

    def probe_errors(self) -> list[str]:
        """Return why each of the other services on this machine is not responding."""
        return [it for it in self._probed.values() if it]

    @cached_property
    def _listening(self) -> dict[str, Service]:
        own = self.opened if isinstance(self.opened, ServiceReader) else None
        instance = None if own is None else own.coordinator().identity()[1]
        found: dict[str, Service] = {instance: own} if instance and own else {}
        journal_id = None if self.database is None else self.reader.cluster()
        for location in (self.journal,) if self.journal else self.node_folders:
            others = running_services(location, journal_id, excluded=instance)
            # A node without a service has no coordinations.
            found.update({it.owner: it for it in others if it.owner != NODE})
        return found

    @cached_property
    def _probed(self) -> dict[str, str | None]:
        """The error of each service, or None if it responds."""
        with ThreadPoolExecutor(max(len(self._listening), 1), "unanimity-probe") as threads:
            errors = threads.map(_probe, self._listening.values())
            return dict(zip(self._listening, errors, strict=True))

    def driver_of(self, id: str) -> Service | None:
        """Return the service that must get the commands for an open coordination, or its step."""
        row = describe_or_step(self.reader, id)
        if row is None or row["completed_at"] is not None:
            return None
        if row["coordination_type"] == "saga_choreography":
            for letter in self.reader.dead_letters(None, id):
                row = self.reader.describe(letter["coordination_id"]) or row
        return self.services().get(row["owner"])

    @contextmanager
    def _writer(self) -> Iterator[Writer]:
        with self.open_for_writing() if self.open_for_writing else nullcontext(self.reader) as it:
            yield writer_of(it)

    def resender_of(self, id: str) -> Service | None:
        """Return a service that can resend a decision to the stores that have rejected it."""
        if (driver := self.driver_of(id)) is not None:
            return driver
        stores = {*(self.reader.describe(id) or {}).get("rejecting_stores", ())}
        for service in self.services().values():
            with suppress(UnanimityError):
                if stores <= {row["store"] for row in service.stores()}:
                    return service
        return None

    def _driver_of(self, coordination_id: str) -> AbstractContextManager[Writer]:
        """Open the reader that can change a coordination: its service, if that is running."""
        reject_dispatcher(coordination_id)
        if self.reader.describe(coordination_id) is None:
            waiting = self.unstarted(coordination_id)
            if waiting is None or waiting["completed_at"] is not None:
                raise InvalidRequest(f"the journal has no coordination {coordination_id}")
        service = self.driver_of(coordination_id)
        return self._writer() if service is None else nullcontext(service)

    # ---- queries ----------------------------------------------------------------------------

    @cached_property
    def status(self) -> dict[str, Any]:
        """The journal's status, without its counts, which take a scan of the whole history."""
        return self.census([]).status

    def counted_status(self) -> dict[str, Any]:
        """Read the status again, with the number of coordinations in each state."""
        self.status = self.reader.status()
        return self.status

    def census(self, states: list[str]) -> Census:
        """Count the runs in these states, up to `COUNT_MAX`."""
        try:
            return Census(self.reader.census(states, COUNT_MAX), COUNT_MAX)
        except JournalError:
            # The index of runs cannot be updated on a full disk, which is reported separately.
            if full_disk((status := self.reader.status())["location"]) is None:
                raise
            return Census({"status": status, "counts": [], "queues": {}})

    def processes(self) -> dict[str, str]:
        """Return the names of the journal's other live processes, by instance id."""
        alive = (it for it in self.status["instances_alive"] if it != self.reader.instance())
        return {it: self.status["processes"].get(it, f"instance {it}") for it in alive}

    def service_processes(self) -> dict[str, str]:
        """Return the processes without those that only read the journal, such as a console."""
        processes = self.processes()
        if not processes or (records := self.reader.services()) is None:
            return processes
        known = {*(instance for instance, _ in records), *self.services()}
        if processes.keys() - known:
            # A service of an early release has no record.
            known.update(it.owner for it in open_coordinations(self.reader, ALL))
        return {instance: name for instance, name in processes.items() if instance in known}

    def describe(self, id: str, *, or_step: bool = True) -> dict[str, Any] | None:
        """Return the details of a coordination, or of a step of a run.

        While a coordination is open, only the service that drives it knows its votes.
        """
        row = describe_or_step(self.reader, id) if or_step else self.reader.describe(id)
        if row is None or row["completed_at"] is not None:
            return row
        service = self.services().get(row["owner"])
        return row if service is None else service.describe_live(id) or row

    def unstarted(self, id: str) -> dict[str, Any] | None:
        """Return the latest request with this id that was refused or is waiting."""
        return next(iter(self.reader.history(unstarted_filter(id))), None)

    def open_work(
        self, after_seconds: float = AFTER_SECONDS, most: int = ALL, **known: Any
    ) -> OpenWork:
        """Read the open coordinations, and find those that are stuck. See `find_open_work`."""
        # Suggested commands include these options.
        journal_options.set(self.options)
        status = self.status
        who = status["instances_alive"], status["processes"], self.services
        return find_open_work(
            self.reader, after_seconds, *who, most, location=status["location"], **known
        )

    def locks(self, server: NativeLockManager | None = None) -> Locks:
        """Read the locks from the best source. `server` replaces the configured lock manager."""
        from .locks import read_locks

        return read_locks(self, server)

    def problems(self) -> list[Problem]:
        """List the dependencies that are unavailable."""
        services: dict[str, Service] = {}
        remote: list[Problem] = []
        # The callers report a journal that cannot be read.
        with suppress(UnanimityError, OSError):
            services = self.services()
            found = cut_off_services(self.reader)
            remote = [problem for record, problem in found if record.instance not in services]
        return [*read_health(self.config, services.values()), *remote]

    def cluster(self) -> ClusterStatus | None:
        """Query the configured nodes, or else a service's own node."""
        from .cluster import status_of_cluster

        statuses = (service.nodes() for service in self.services().values())
        own = (ClusterStatus(it) for it in statuses if it is not None)
        if self.config is None or not has_cluster(self.config):
            return next(own, None)
        try:
            return asyncio.run(status_of_cluster(self.config))
        except (ConfigError, ConsensusError):
            # The caller may lack the cluster's secret.
            if (status := next(own, None)) is None:
                raise
            return status

    # ---- actions ----------------------------------------------------------------------------

    def is_dismissal(self, id: str, outcome: str) -> bool:
        """Whether `resolve` is meant for dropped work, and not for an open transaction."""
        dropped = items_in(self.reader.read_run(DROPPED_ID)) if outcome == "commit" else ()
        if all(it.id != id for it in dropped):
            return False
        row = self.reader.describe(id)
        return row is None or row["completed_at"] is not None

    def redrive(self, coordination_id: str, operation_id: str, reason: str) -> None:
        """Retry a parked step or a parked projection."""
        is_projection = operation_id.startswith("projection:")
        is_projection = is_projection and self.reader.describe(coordination_id) is None
        if is_projection or self._call_of(coordination_id) is not None:
            # The retry of a call is a message to its run, which any process can send.
            with self._writer() as reader:
                id = None if is_projection else coordination_id
                redriven = reader.redrive(operation_id, id, reason)
        else:
            with self._driver_of(coordination_id) as driver:
                redriven = driver.redrive(operation_id, coordination_id, reason)
        if not redriven:
            raise InvalidRequest(f"the step {operation_id} is no longer parked")

    def redrive_all(self, store: str, reason: str, cause: str | None = None) -> int:
        """Retry a store's parked steps, optionally only those with `cause`. Returns the count."""
        letters = parked_steps(self.reader, store)
        if cause is not None:
            letters = [letter for letter in letters if cause_of(letter) == cause]
        with self._writer() as writer:
            counts = plan_of(self, letters).carry_out(writer, reason)
        if counts["left"] and not counts["now"] + counts["later"]:
            raise InvalidRequest(f"the processes that run the steps of {store} are not responding")
        return counts["now"] + counts["later"]

    def resolve(self, coordination_id: str, outcome: str, reason: str) -> None:
        """Record an operator's decision about a coordination, or about a step of a run.

        Unlike `CoordinationService.resolve`, only "retry" applies a change that a store holds.
        """
        if self.is_dismissal(coordination_id, outcome):
            with self._writer() as reader:
                reader.send(DROPPED_ID, DISMISSED_TOPIC, reason, coordination_id)
            return
        call = self._call_of(coordination_id)
        if call is None and outcome == "retry":
            if (service := self.resender_of(coordination_id)) is None:
                raise InvalidRequest(NO_RESENDER)
            service.resolve(coordination_id, outcome, reason)
            return
        if call is None:
            with self._driver_of(coordination_id) as driver:
                driver.mark(coordination_id, outcome, reason)
            return
        if not self.reader.dead_letters(None, coordination_id):
            raise InvalidRequest(f"the step {coordination_id} is no longer parked")
        with self._driver_of(call[0]) as driver:
            if not driver.resolve_call(*call, outcome, reason):
                raise _finished(call[0])

    def _call_of(self, id: str) -> tuple[str, int] | None:
        """Return the run and the number of a call that is not a separate coordination."""
        call = call_in(id)
        return call if call is not None and self.reader.describe(id) is None else None

    def cancel_run(self, run_id: str, reason: str) -> None:
        """Ask a run to cancel itself. Only the first request has an effect."""
        run_id = self._follow_joins(run_id)
        if self._open_run(run_id)["is_stuck"]:
            raise InvalidRequest(
                f"the run {run_id} is parked after its pivot, so it cannot be cancelled; fix the "
                "code and retry the run, or abort it"
            )
        self._send(run_id, CANCEL_TOPIC, reason, CANCEL_TOPIC)

    def retry_run(self, run_id: str, reason: str) -> None:
        """Retry everything that is parked in a run."""
        if summary_of(self._open_run(run_id)).state != "parked":
            raise InvalidRequest(f"the run {run_id} is no longer parked")
        self._send(run_id, RETRY_TOPIC, reason, mint())

    def send(self, run_id: str, topic: str, value: Any, reason: str) -> None:
        """Send a message to a run."""
        from ..._workflows.replay.recorded_values import plain

        run_id = self._follow_joins(run_id)
        self._open_run(run_id)
        self._send(run_id, topic, plain(value, "the message"), mint() + SENT_BY_OPERATOR + reason)

    def operator(self) -> Operator:
        """Return the object that changes queues and schedules, and acts on one or many runs."""
        from .workflow_actions import Operator

        return Operator(self.services().values(), self.in_own_service)

    def _follow_joins(self, run_id: str) -> str:
        """Return the run that does this run's work, which is a later one after a debounce."""
        seen = set()
        while run_id not in seen:
            seen.add(run_id)
            run_id = (self.reader.describe(run_id) or {}).get("run", {}).get("joined") or run_id
        return run_id

    def _open_run(self, run_id: str) -> dict[str, Any]:
        """Return the engine's row of a run. Raises InvalidRequest unless the run is open."""
        row = self.reader.describe(run_id)
        if row is None or "run" not in row:
            raise InvalidRequest(f"the journal has no run {run_id}", code="request.not_found")
        if row["completed_at"] is not None:
            raise _finished(run_id)
        run: dict[str, Any] = row["run"]
        return run

    def _send(self, run_id: str, topic: str, value: Any, id: str) -> None:
        topic, id = checked_text(topic, "topic", NAME_MAX), checked_text(id, "id", NAME_MAX)
        with self._driver_of(run_id) as driver:
            if not driver.send(run_id, topic, value, id):
                raise _finished(run_id)

    def abort(self, coordination_id: str, reason: str) -> None:
        """Abort an undecided coordination."""
        with self._driver_of(coordination_id) as driver:
            if driver.abort(coordination_id, reason):
                return
        row = self.reader.describe(coordination_id)
        if row is not None and row["decision"] == "COMMIT":
            raise InvalidRequest(
                f"coordination {coordination_id} is committed and cannot be aborted"
            )
        raise InvalidRequest(
            f"coordination {coordination_id} was not aborted: it has finished, or its outcome "
            "depends on work that has already started"
        )

    def release(self, holder: str, reason: str) -> int:
        """Release all locks of a holder without notifying it, and return how many there were."""
        counts = [service.release(holder, reason) for service in self.services().values()]
        if not any(counts):
            raise InvalidRequest(f"{holder} no longer holds any lock in the running services")
        return sum(counts)

    def pause(self, store: str, reason: str, by: str, *, again: bool = False) -> int:
        """Pause a store in every service that has it, and return their number.

        Fails if the store is already paused, unless `again` is true.
        """
        found = self._with_store(store)
        for _, row in found:
            if row["paused"] is not None and not again:
                who = f" by {row['paused_by']}" if row["paused_by"] else ""
                raise InvalidRequest(f"store {store} is already paused{who}: {row['paused']}")
        for service, _ in found:
            service.pause(store, reason, by)
        return len(found)

    def resume(self, store: str, reason: str | None, by: str) -> list[bool]:
        """Resume a store in every service that has it. Returns whether each had paused it."""
        return [service.resume(store, by, reason) for service, _ in self._with_store(store)]

    def _with_store(self, store: str) -> list[tuple[Service, dict[str, Any]]]:
        """Return the services that have a store, each with its row for that store."""
        rows = [(it, row) for it in self.services().values() for row in it.stores()]
        if found := [(it, row) for it, row in rows if row["store"] == store]:
            return found
        known = ", ".join(sorted({row["store"] for _, row in rows})) or "none"
        why = f"has a store named {store}; known stores: {known}"
        why = why if self.services() else "is responding on this machine"
        raise InvalidRequest(f"no running service that uses the journal {self.label} {why}")


def writer_of(reader: Reader) -> Writer:
    """Return the object that performs an operator's actions through a reader, and records them."""
    return OfflineActions(reader) if isinstance(reader, JournalReader) else reader


def _probe(service: Service) -> str | None:
    try:
        if isinstance(service, ServiceClient):
            service.probe()
    except UnanimityError as error:
        return str(error)
    return None


def _finished(run_id: str) -> InvalidRequest:
    return InvalidRequest(f"the run {run_id} has finished; nothing was changed")
