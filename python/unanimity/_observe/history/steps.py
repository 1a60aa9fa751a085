"""Records of the steps of sagas and eventual coordinations, built from the engine's dicts.

Invariant: every time is a timezone-aware UTC datetime.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, NamedTuple

from ..._base.module_names import keep_module_name
from ..._base.times import fields_in
from .operators import unsigned


class StepTraceback(NamedTuple):
    """The traceback of an attempt. `work` is "execute" or "compensate"."""

    work: str
    attempt: int
    text: str


@dataclass(frozen=True)
class StepRecord:
    """What one step of a saga did, and when. `service.describe` returns these in `steps`.

    Attributes:
        operation_id: The id of the step.
        state: The state of the step: "pending", "executing", "completed", "failed", "compensating",
            "compensated", or "parked" (waiting for an operator).
        attempts: How many times the step was tried.
        compensation_attempts: How many times the step's compensation was tried.
        result: The value that the step's operation returned, or None if it returned nothing or has
            not completed.
        note: The message of the step's last error, if there is one.
        redrives: An entry for each time that an operator retried the step, with the reason, the
            operator's name and the time.
        tracebacks: The first and the latest traceback of the step, and those of its compensation.
            Each is a tuple `(work, attempt, text)`, in which `work` is "execute" for the step
            itself, or "compensate" for its compensation.

    Examples:
        >>> service = memory_service(["flights"])
        >>> saga = Saga("trip-1")
        >>> step = saga.step("flights", "put", {"key": "12A", "value": "Ann"}, id="flight",
        ...                  compensation={"type": "delete", "key": "12A"})
        >>> result = await saga.run(service)
        >>> record = await service.describe("trip-1")
        >>> [(step.operation_id, step.state, step.attempts) for step in record.steps]
        [('flight', 'completed', 1)]
    """

    operation_id: str
    state: str
    attempts: int
    compensation_attempts: int
    result: Any
    note: str | None
    started_at: datetime | None
    completed_at: datetime | None
    compensation_started_at: datetime | None
    compensated_at: datetime | None
    redrives: list[str] = field(default_factory=list)
    tracebacks: list[StepTraceback] = field(default_factory=list)

    @property
    def traceback(self) -> str | None:
        """The latest traceback of the step or its compensation."""
        return self.tracebacks[-1].text if self.tracebacks else None

    @classmethod
    def from_engine(cls, row: dict[str, Any]) -> StepRecord:
        """Convert a dict returned by the engine."""
        note = None if row["note"] is None else unsigned(row["note"])
        tracebacks = [StepTraceback(*it) for it in row.get("tracebacks", ())]
        return cls(**{**fields_in(row, cls), "note": note, "tracebacks": tracebacks})

    def moments(self) -> list[tuple[datetime, str]]:
        """Return when the step and its compensation started and ended, as (time, text) pairs.

        The text says what happened at that time, such as "flight started" for the step "flight".
        """
        # The outcome of a parked step can be unknown.
        done = self.state if self.state in ("failed", "parked") else "completed"
        error = f": {self.note}" if self.note and done != "completed" else ""
        again = f" ({self.attempts} attempts)" if self.attempts > 1 else ""
        times = (
            (self.started_at, f"{self.operation_id} started"),
            (self.completed_at, f"{self.operation_id} {done}{again}{error}"),
            (self.compensation_started_at, f"{self.operation_id} compensation started"),
            (self.compensated_at, f"{self.operation_id} compensated"),
        )
        return [(at, what) for at, what in times if at is not None]


@dataclass(frozen=True)
class DeadLetter:
    """A step that has no retries left, and is parked until an operator acts.

    To try the step again, call `service.redrive`. If you have done or undone its work by hand, call
    `service.resolve`.

    `work` is "execute" if the step itself has failed, or "compensate" if its compensation has.
    `attempts` is the number of times that the failed step or compensation was tried. If the step
    belongs to a choreographed saga, `saga_id` is the id of that saga, and otherwise it is None.

    Examples:
        >>> service = memory_service(["stock"])
        >>> for letter in await service.dead_letters():
        ...     print(letter)
        ...     await service.redrive(letter.operation_id, letter.coordination_id)
    """

    coordination_id: str
    operation_id: str
    store: str
    operation_type: str
    work: str
    attempts: int
    error_message: str
    parked_at: datetime
    saga_id: str | None = None

    @classmethod
    def from_engine(cls, row: dict[str, Any]) -> DeadLetter:
        """Convert a dict returned by the engine."""
        return cls(**fields_in(row, cls))

    def __str__(self) -> str:
        return (
            f"{self.operation_id} of {self.coordination_id}: {self.work} {self.operation_type} "
            f"on '{self.store}' failed {self.attempts} times; last error: {self.error_message}"
        )


def cause_of(letter: DeadLetter) -> str:
    """Return the cause, which is the same for all parked steps that a single fix would unblock."""
    return f"'{letter.operation_type}' on {letter.store} failed"


def is_projection(letter: DeadLetter) -> bool:
    """Whether the dead letter belongs to a projection, which no process owns."""
    return letter.operation_id == f"projection:{letter.store}"


def chosen_letters(
    letters: Iterable[DeadLetter],
    store: str | None = None,
    message: str | None = None,
    coordination_id: str | None = None,
) -> list[DeadLetter]:
    """Filter dead letters and sort them by coordination, oldest first."""
    matching = [
        letter
        for letter in letters
        if store in (None, letter.store)
        and (message is None or message in letter.error_message)
        and coordination_id in (None, letter.coordination_id, letter.saga_id)
    ]
    return matching[::-1]


keep_module_name(__name__)
