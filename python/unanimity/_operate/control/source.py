"""The console's data source: one journal, and the running services that have it open.

The journal is read through a single reader, which is the journal itself or a service. Changes to a
coordination are sent to the process that drives it. Invariant: a reader is opened for writing for
only one change, because each opening of a journal provides only one writer.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, TypeAlias

from ..._base.arguments import NAME_MAX, checked_text
from ..._base.contexts import contextmanager
from ..._base.ids import mint
from ..._base.workflow_names import call_in
from ..._coordination.dropped_work import items_in
from ..._engine import CANCEL_TOPIC, DISMISSED_TOPIC, DROPPED_ID, RETRY_TOPIC
from ..._exceptions import InvalidRequest, InvalidUse
from ..._observe.history.steps import cause_of
from ..._workflows.client.run_listing import reject_dispatcher, summary_of
from ..._workflows.client.schedules import change
from ..._workflows.client.step_records import describe_or_step
from ..._workflows.replay.recorded_values import plain
from .redriving import parked_steps, plan_of
from .workflow_actions import InOwnService, Operator, no_service

if TYPE_CHECKING:
    from ..._config import CoordinationConfig
    from ..._engine import JournalReader
    from .client import ServiceClient
    from .service_reader import ServiceReader

    Reader: TypeAlias = JournalReader | ServiceClient | ServiceReader
    Service: TypeAlias = ServiceClient | ServiceReader

SENT_BY_OPERATOR = ", sent by an operator: "
"""Precedes the reason in the id of an operator's message, which is how the journal records it."""


def is_dismissal(reader: Reader, id: str, outcome: str) -> bool:
    """Whether `resolve` is meant for dropped work, and not for a transaction that is still open."""
    if outcome != "commit" or all(it.id != id for it in items_in(reader.read_run(DROPPED_ID))):
        return False
    row = reader.describe(id)
    return row is None or row["completed_at"] is not None


@dataclass(frozen=True)
class Source:
    """A journal and its services.

    `services` returns the running services on this machine, keyed by instance id.
    `open_for_writing` opens a reader that can change coordinations that no service is driving.
    """

    reader: Reader
    services: Callable[[], dict[str, Service]]
    open_for_writing: Callable[[], AbstractContextManager[Reader]]
    options: tuple[tuple[str, str], ...] = ()
    """The command-line options that locate the journal, such as `journal` and its path."""
    in_own_service: InOwnService | None = None
    """Acts on schedules, queues and runs if no service on this machine can."""
    config: CoordinationConfig | None = None
    """Names the servers to probe if no service is running on this machine."""

    def describe(self, coordination_id: str) -> dict[str, Any] | None:
        """Return the details of a coordination.

        While a coordination is open, only the service that drives it knows its votes.
        """
        row = self.reader.describe(coordination_id)
        if row is None or row["completed_at"] is not None:
            return row
        service = self.services().get(row["owner"])
        return row if service is None else service.describe_live(coordination_id) or row

    @contextmanager
    def _driver_of(self, coordination_id: str) -> Iterator[Reader]:
        """Yield the reader that can change a coordination: its service, if that is running."""
        reject_dispatcher(coordination_id)
        if self.reader.describe(coordination_id) is None:
            raise InvalidRequest(f"the journal has no coordination {coordination_id}")
        service = service_driving(self.reader, self.services, coordination_id)
        if service is not None:
            yield service
            return
        with self.open_for_writing() as reader:
            yield reader

    def redrive(self, coordination_id: str, operation_id: str, reason: str) -> None:
        """Retry a parked step or a parked projection."""
        is_projection = operation_id.startswith("projection:")
        is_projection = is_projection and self.reader.describe(coordination_id) is None
        if is_projection or self._call_of(coordination_id) is not None:
            # The retry of a call is a message to its run, which any process can send.
            with self.open_for_writing() as reader:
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
        plan = plan_of(self.reader, self.services(), letters)
        with self.open_for_writing() as reader:
            counts = plan.carry_out(reader, reason)
        count = counts["now"] + counts["later"]
        if plan.left and not count:
            driver = ", ".join(plan.left)
            raise InvalidRequest(
                f"the steps of store {store} can only be retried by {driver}, which is not "
                "responding"
            )
        return count

    def resolve(self, coordination_id: str, outcome: str, reason: str) -> None:
        """Record an operator's decision about a coordination, or about a step of a run."""
        if is_dismissal(self.reader, coordination_id, outcome):
            with self.open_for_writing() as reader:
                reader.send(DROPPED_ID, DISMISSED_TOPIC, reason, coordination_id)
            return
        call = self._call_of(coordination_id)
        if call is None:
            with self._driver_of(coordination_id) as driver:
                driver.resolve(coordination_id, outcome, reason)
            return
        if not self.reader.dead_letters(None, coordination_id):
            raise InvalidRequest(f"the step {coordination_id} is no longer parked")
        with self._driver_of(call[0]) as driver:
            if not driver.resolve_call(*call, outcome, reason):
                raise _finished(call[0])

    def _call_of(self, id: str) -> tuple[str, int] | None:
        """Return the run and the number of a call that is not a coordination of its own."""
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
        run_id = self._follow_joins(run_id)
        self._open_run(run_id)
        self._send(run_id, topic, plain(value, "the message"), mint() + SENT_BY_OPERATOR + reason)

    def change_schedule(self, id: str, command: str, reason: str, by: str) -> str | None:
        """Pause or resume a schedule, or run it now and return the id of the run."""
        for service in self.services().values():
            # A service that was created without workflows cannot do this.
            with suppress(InvalidUse):
                return service.change_schedule(id, command, reason, by)
        if self.in_own_service is None:
            raise no_service()
        run_id: str | None = self.in_own_service(lambda it: change(it.get_schedule(id), command))
        return run_id

    def operator(self) -> Operator:
        """Return the object that changes queues, reruns runs, and acts on many runs."""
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

    def pause(self, store: str, reason: str, by: str) -> None:
        """Pause a store in every service that has it. Fails if the store is already paused."""
        found = self._with_store(store)
        for _, row in found:
            if row["paused"] is not None:
                who = f" by {row['paused_by']}" if row["paused_by"] else ""
                raise InvalidRequest(f"store {store} is already paused{who}: {row['paused']}")
        for service, _ in found:
            service.pause(store, reason, by)

    def resume(self, store: str, reason: str, by: str) -> None:
        """Resume a store in every service that has it."""
        resumed = [service.resume(store, by, reason) for service, _ in self._with_store(store)]
        if not any(resumed):
            raise InvalidRequest(f"store {store} is no longer paused")

    def _with_store(self, store: str) -> list[tuple[Service, dict[str, Any]]]:
        """Return the services that have a store, each with its row for that store."""
        found = [
            (service, row)
            for service in self.services().values()
            for row in service.stores()
            if row["store"] == store
        ]
        if not found:
            raise InvalidRequest(f"no running service on this machine has a store named {store}")
        return found


def service_driving(
    reader: Reader, services: Callable[[], dict[str, Service]], id: str
) -> Service | None:
    """Return the service that must get the commands for an open coordination, or for its step."""
    row = describe_or_step(reader, id)
    if row is None or row["completed_at"] is not None:
        return None
    if row["coordination_type"] == "saga_choreography":
        for letter in reader.dead_letters(None, id):
            row = reader.describe(letter["coordination_id"]) or row
    return services().get(row["owner"])


def _finished(run_id: str) -> InvalidRequest:
    return InvalidRequest(f"the run {run_id} has finished; nothing was changed")
