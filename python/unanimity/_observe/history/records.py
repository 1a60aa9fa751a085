"""Coordination records, histories and recovery reports, built from the engine's dicts.

Invariant: every time is a timezone-aware UTC datetime.

It also covers the columns of a history for pandas and Arrow: coordinations, stores, operations and
steps. Invariant: the first column is always the coordination's id, so that the tables can be
joined.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime, timedelta, timezone
from typing import Any, overload

from ..._base.arguments import checked_text
from ..._base.formatting import count_of, duration
from ..._base.module_names import keep_module_name
from ..._base.times import fields_in
from ..._base.workflow_names import activity_of
from ..._engine import FAILURE_KINDS
from ..._exceptions import InvalidRequest
from ..._types import CoordinationType, Failure, Outcome, TransactionState
from ..._views.frames import Column, Framed, to_arrow, to_pandas
from ..._views.model import View
from ..._views.viewed import Drawn, Printed, Viewed
from .steps import StepRecord
from .timeline import Timeline, timeline_of
from .views import history_view, record_view, report_view

_EPOCH = datetime(1970, 1, 1, tzinfo=timezone.utc)
_COMMITTED = TransactionState.COMMITTED
_ID = Column("coordination_id", "text", lambda row: row[0].coordination_id)

_COORDINATIONS = (
    _ID,
    Column("coordination_type", "text", lambda row: row[0].coordination_type.value),
    Column("state", "text", lambda row: row[0].state.value),
    Column("outcome", "text", lambda row: row[0].outcome.value if row[0].outcome else None),
    Column("participating_stores", "texts", lambda row: row[0].participating_stores),
    Column("operations", "whole", lambda row: len(row[0]._outline().operations)),
    Column("decision", "text", lambda row: row[0].decision),
    Column("created_at", "time", lambda row: row[0].created_at),
    Column("completed_at", "time", lambda row: row[0].completed_at),
    Column("duration", "length", lambda row: row[0].duration),
    Column("code", "text", lambda row: row[0].code),
    Column("error_message", "text", lambda row: row[0].error_message),
    Column("failing_store", "text", lambda row: row[0].failure and row[0].failure.store),
    Column("failure_kind", "text", lambda row: row[0].failure and row[0].failure.kind),
    Column("metadata", "json", lambda row: row[0].metadata),
)


def microseconds(moment: datetime) -> int:
    """Convert a time to the engine's unit."""
    return (moment - _EPOCH) // timedelta(microseconds=1)


@dataclass(frozen=True)
class StoreRecord:
    """What one store did in a coordination, and when.

    Attributes:
        store: The name of the store.
        vote: The store's response when it was asked to prepare: "COMMIT", "ABORT", "READ_ONLY" if
            it had nothing to change, or "UNKNOWN". It is None if the store was never asked.
        note: The store's reason for its vote, or the last error from a call to the store, if any.
        prepare_asked_at: When the service asked the store to prepare, or None if it did not.
        voted_at: When the store's vote arrived, or None if none did.
        delivery_asked_at: When the service first told the store to commit or abort, or None if it
            did not.
        acknowledged_at: When the store confirmed its commit or abort, or None if it did not.
        attempts: How many times the service told the store to commit or abort.

    Examples:
        >>> service = memory_service(["stock"])
        >>> async with service.transaction(coordination_id="lamp-1") as tx:
        ...     tx.on("stock").put("lamp", 2)
        'lamp-1:0'
        >>> record = await service.describe("lamp-1")
        >>> [(store.store, store.vote, store.attempts) for store in record.stores]
        [('stock', 'COMMIT', 1)]
    """

    store: str
    vote: str | None
    note: str | None
    prepare_asked_at: datetime | None
    voted_at: datetime | None
    delivery_asked_at: datetime | None
    acknowledged_at: datetime | None
    attempts: int

    @classmethod
    def from_engine(cls, row: dict[str, Any]) -> StoreRecord:
        """Convert a dict returned by the engine."""
        return cls(**fields_in(row, cls))


@dataclass(frozen=True, repr=False)
class CoordinationRecord(Drawn):
    """Everything that the journal records about one coordination.

    Attributes:
        coordination_id: The id of the coordination's request.
        coordination_type: The protocol that the coordination uses, such as two-phase commit or a
            saga.
        state: The coordination's state when this record was read.
        participating_stores: The names of the request's stores.
        operations: The request's operations, each as a dict that includes its "operation_id".
        timeout_seconds: How long the request allowed the coordination to take.
        consistency_level: "strong", "session" or "eventual", as in `CoordinationRequest`.
        metadata: The data that the journal stores with the request, as in `CoordinationRequest`.
        owner: The id of the process that is running the coordination, or that ran it last.
        epoch: A number that increases each time the coordination changes owner, for example when
            another process takes it over after a crash. It is 0 unless `has_begun` is true.
        decision: "COMMIT" or "ABORT", or None if no decision is recorded.
        reason_code: A stable error code that says why the coordination was aborted or resolved by
            an operator, or None if no reason is recorded.
        reason: A human-readable message that says why the coordination was aborted or resolved by
            an operator, or None if no reason is recorded.
        outcome: How the coordination ended, or None if it has not finished.
        code: The error code of the finished coordination, as in `CoordinationResult`. It is None if
            the coordination has not finished, or succeeded without a problem.
        error_message: What went wrong in the coordination, or None.
        operations_completed: The number of operations that are certain to take effect. It is 0
            until the coordination has finished.
        operations_failed: The number of operations that failed, counted as in `CoordinationResult`.
            It is 0 until the coordination has finished.
        stores: How each store voted in a two-phase commit, and when it was called. The list is
            complete only once the coordination has finished.
        steps: The progress of each operation, if the coordination runs its operations as steps, as
            a saga does.
        created_at: When the coordination began, in UTC.
        updated_at: When the coordination's latest entry was written to the journal, in UTC.
        completed_at: When the coordination finished, in UTC, or None if it has not finished.
        saga_id: If the coordination is a step of a choreographed saga, the id of that saga.
            Otherwise None.

    Examples:
        >>> service = memory_service(["stock"])
        >>> async with service.transaction(coordination_id="lamp-1") as tx:
        ...     tx.on("stock").put("lamp", 2)
        'lamp-1:0'
        >>> record = await service.describe("lamp-1")
        >>> record.state.value, record.participating_stores, record.to_svg()[:4]
        ('committed', ['stock'], '<svg')
    """

    coordination_id: str
    coordination_type: CoordinationType
    state: TransactionState
    participating_stores: list[str]
    operations: list[dict[str, Any]]
    timeout_seconds: float
    consistency_level: str
    metadata: dict[str, Any]
    owner: str
    epoch: int
    decision: str | None
    reason_code: str | None
    reason: str | None
    outcome: Outcome | None
    code: str | None
    error_message: str | None
    operations_completed: int
    operations_failed: int
    stores: list[StoreRecord]
    steps: list[StepRecord]
    created_at: datetime
    updated_at: datetime
    completed_at: datetime | None
    saga_id: str | None = None
    failure: Failure | None = None
    """The cause of the failure, as in `CoordinationResult.failure`."""

    @classmethod
    def from_engine(cls, row: dict[str, Any]) -> CoordinationRecord:
        """Convert a dict returned by the engine."""
        is_waiting = row["epoch"] == 0 and row["completed_at"] is None
        reason, outcome = row["reason"] or {}, {} if is_waiting else row["outcome"] or {}
        record = cls(
            **{
                **fields_in(row, cls),
                "coordination_type": CoordinationType(row["coordination_type"]),
                "state": TransactionState(row["state"]),
                "reason_code": reason.get("code"),
                "reason": reason.get("message"),
                "outcome": Outcome(outcome["kind"]) if outcome else None,
                "code": outcome.get("code"),
                "failure": Failure(**row["failure"]) if row.get("failure") else None,
                "operations_completed": outcome.get("operations_completed", 0),
                "operations_failed": outcome.get("operations_failed", 0),
                "stores": [StoreRecord.from_engine(store) for store in row["stores"]],
                "steps": [StepRecord.from_engine(step) for step in row["steps"]],
            }
        )
        if "run" in row:
            record.__dict__["_run_row"] = row["run"]
        if "manual_actions" in row:
            record.__dict__["_action_rows"] = row["manual_actions"]
        if "rejecting_stores" in row:
            record.__dict__["_rejecting"] = row["rejecting_stores"]
        if "lock_wait_us" in row:
            record.__dict__["_lock_wait_us"] = row["lock_wait_us"]
        return record

    @property
    def has_begun(self) -> bool:
        """False for a request that was refused, or is still waiting, for example for a lock.

        Such a request has changed nothing, and has not used up its id. Its record omits the values
        of its operations.
        """
        return self.epoch > 0

    @property
    def _shown_state(self) -> str:
        if self.has_begun:
            return self.state.value
        return "waiting" if self.completed_at is None else "refused"

    @property
    def _rejecting_stores(self) -> list[str]:
        """The stores that have rejected the decision."""
        return list(self.__dict__.get("_rejecting", ()))

    @property
    def _has_only_votes(self) -> bool:
        """Whether all stores have voted to commit, and the decision is unknown."""
        return (
            self.coordination_type is CoordinationType.TWO_PHASE_COMMIT
            and self.state is TransactionState.PREPARED
            # The journal lists no stores before the end. A last resource does not vote.
            and all(it.vote in ("COMMIT", "READ_ONLY") for it in self.stores)
        )

    @property
    def _lock_wait(self) -> timedelta:
        """How long a finished request waited for its locks."""
        if not self.has_begun and self.failure and self.failure.kind == "lock_timeout":
            return self.duration or timedelta()
        return timedelta(microseconds=self.__dict__.get("_lock_wait_us", 0))

    def _outline(self) -> CoordinationRecord:
        """Return a record whose operations can be counted without reading the journal."""
        return self

    @property
    def _manual_actions(self) -> list[dict[str, Any]]:
        return list(self.__dict__.get("_action_rows", ()))

    @property
    def _run(self) -> dict[str, Any] | None:
        """The engine's row for a workflow run. None for any other coordination."""
        return self.__dict__.get("_run_row")

    @property
    def _remark(self) -> str | None:
        """The error, or what an open workflow run is waiting for."""
        if self._run is None or self.completed_at is not None:
            return self.error_message
        return self.error_message or self._run["message"] or activity_of(self._run)

    @property
    def _traceback(self) -> str | None:
        """The traceback of the error that failed a run or a saga, or that parked a saga."""
        if self._run is not None:
            result = self.steps[0].result if self.steps else None
            return result.get("error", {}).get("traceback") if isinstance(result, dict) else None
        raised = [step for step in self.steps if step.tracebacks]
        parked = [step.traceback for step in raised if step.state == "parked"]
        failed = [
            (f"operation '{step.operation_id}'" in (self.error_message or ""), it.text)
            for step in raised
            for it in step.tracebacks
            # A step whose last attempt has not raised was not the reason.
            if it.work == "execute" and it.attempt >= step.attempts and step.state != "completed"
        ]
        failed.sort(key=lambda it: it[0])
        return parked[0] if parked else failed[-1][1] if failed else None

    @property
    def duration(self) -> timedelta | None:
        """How long the coordination took from start to finish, or None if it has not finished."""
        return None if self.completed_at is None else self.completed_at - self.created_at

    @property
    def _known_decision(self) -> str | None:
        """The decision, inferred from the outcome if it was not recorded."""
        ends = {Outcome.COMMITTED: "COMMIT", Outcome.ABORTED: "ABORT"}
        return self.decision or (ends.get(self.outcome) if self.outcome else None)

    @property
    def is_saga(self) -> bool:
        """Whether the coordination is an orchestrated saga. False for a choreographed one."""
        return self.coordination_type is CoordinationType.SAGA_ORCHESTRATION

    def timeline(self) -> Timeline:
        """Return what happened in the coordination, in chronological order.

        If you display the result in a notebook, it is drawn as a chart with one row for each store.
        """
        return timeline_of(self)

    def _view(self) -> View:
        # A workflow run is displayed by its steps.
        sections = self.__dict__.get("_run_sections")
        return record_view(self) if sections is None else View("", self, sections)

    # In a notebook, the HTML card already includes the picture.
    _repr_svg_ = None  # type: ignore[assignment]

    def __repr__(self) -> str:
        took = "open" if self.duration is None else duration(self.duration)
        return (
            f"CoordinationRecord({self.coordination_id!r}, {self.coordination_type.value}, "
            f"{self._shown_state}, {count_of(len(self.participating_stores), 'store')}, {took})"
        )


class History(Sequence[CoordinationRecord], Printed, Framed):
    """A read-only list of coordinations, newest first.

    Examples:
        >>> service = memory_service(["stock"])
        >>> async with service.transaction(coordination_id="lamp-1") as tx:
        ...     tx.on("stock").put("lamp", 2)
        'lamp-1:0'
        >>> history = await service.history(limit=10)
        >>> [(record.coordination_id, record.state.value) for record in history]
        [('lamp-1', 'committed')]
    """

    def __init__(self, records: Iterable[CoordinationRecord], limit: int | None = None) -> None:
        """Store the records in the given order, without those beyond `limit`."""
        given = list(records)
        self._records = given[:limit]
        self.is_cut = len(given) > len(self._records)
        """Whether older coordinations match too, and were omitted because of the limit."""

    @overload
    def __getitem__(self, index: int) -> CoordinationRecord: ...
    @overload
    def __getitem__(self, index: slice) -> History: ...
    def __getitem__(self, index: int | slice) -> CoordinationRecord | History:
        """Return one record, or a `History` for a slice."""
        if isinstance(index, slice):
            return History(self._records[index])
        return self._records[index]

    def __len__(self) -> int:
        return len(self._records)

    def __eq__(self, other: object) -> bool:
        if isinstance(other, History):
            return self._records == other._records
        return self._records == other if isinstance(other, list) else NotImplemented

    __hash__ = None  # type: ignore[assignment]

    def to_pandas(self, rows: str = "coordinations") -> Any:
        """Convert this list of coordinations to a pandas DataFrame. Requires pandas.

        By default, it has one row per coordination. To get one row for each store, operation or
        step of each coordination, pass "stores", "operations" or "steps" as `rows`.
        """
        return to_pandas(*frame_of(self._records, rows))

    def to_arrow(self, rows: str = "coordinations") -> Any:
        """Convert this list of coordinations to a pyarrow Table. Requires pyarrow.

        By default, the table has one row per coordination. To get one row for each store, operation
        or step of each coordination, pass "stores", "operations" or "steps" as `rows`.
        """
        return to_arrow(*frame_of(self._records, rows))

    def _frame(self) -> tuple[Sequence[Column], Sequence[Any]]:
        return frame_of(self._records, "coordinations")

    def _view(self) -> View:
        return history_view(self._records, is_cut=self.is_cut)

    def __repr__(self) -> str:
        more = "; more match, so raise the limit" * self.is_cut
        return f"History({len(self)} coordinations{more})" if len(self) > 50 else str(self)


@dataclass(frozen=True, repr=False)
class RecoveryReport(Viewed):
    """What `CoordinationService.recover` did with each unfinished coordination that it found.

    Attributes:
        committed: The ids of the coordinations that recovery has finished by committing them.
        aborted: The ids of the coordinations that recovery has finished by aborting them.
        resumed: The ids of the work that continues in the background: workflow runs, and
            coordinations whose decision to commit or abort has not reached every store yet.
        compensated: The ids of the sagas whose steps were undone.
        in_doubt: The ids of the coordinations that have no decision to commit or abort yet, or are
            waiting for an operator.

    Examples:
        >>> await memory_service(["stock"]).recover()
        RecoveryReport(0 committed, 0 aborted, 0 resumed, 0 compensated, 0 in_doubt)
    """

    committed: list[str] = field(default_factory=list)
    aborted: list[str] = field(default_factory=list)
    resumed: list[str] = field(default_factory=list)
    compensated: list[str] = field(default_factory=list)
    in_doubt: list[str] = field(default_factory=list)

    def __str__(self) -> str:
        return ", ".join(f"{len(ids)} {name}" for name, ids in vars(self).items())

    def __repr__(self) -> str:
        return f"RecoveryReport({self})"

    def _view(self) -> View:
        return report_view(self)


# The limit that means "no limit": the largest SQL integer.
ALL = (1 << 63) - 1


def history_filter(
    state: TransactionState | str | Iterable[TransactionState | str] | None,
    coordination_type: CoordinationType | str | None,
    store: str | None,
    since: datetime | None,
    limit: int,
    *,
    until: datetime | None = None,
    only_open: bool = False,
    outline: bool = False,
    omits_hops: bool = False,
) -> dict[str, Any]:
    """Validate a history filter and convert it for the engine.

    With `outline`, the values of operations, the metadata and the results of steps are omitted.
    With `omits_hops`, a choreographed saga stands for its steps, if they are in the same journal.
    """
    for name, moment in (("since", since), ("until", until)):
        if moment is not None and moment.utcoffset() is None:
            raise InvalidRequest(
                f"{name} must be a timezone-aware datetime, such as datetime.now(timezone.utc), "
                f"got {moment!r}"
            )
    if isinstance(limit, bool) or not isinstance(limit, int) or limit < 1:
        raise InvalidRequest(f"limit must be a positive integer, got {limit!r}")
    is_one = state is None or isinstance(state, (str, TransactionState))
    states = ([] if state is None else [state]) if is_one else list(state)  # type: ignore[arg-type]
    return {
        "states": [_value_of(TransactionState, one, "state") for one in states],
        "coordination_type": None
        if coordination_type is None
        else _value_of(CoordinationType, coordination_type, "coordination_type"),
        "store": store,
        "since": None if since is None else microseconds(since),
        "until": None if until is None else microseconds(until),
        "open": only_open,
        "outline": outline,
        "omits_hops": omits_hops,
        "limit": limit,
    }


def request_filter(
    chosen: dict[str, Any],
    metadata: Mapping[str, object] | None = None,
    failing_store: str | None = None,
    failure_kind: str | None = None,
) -> dict[str, Any]:
    """Narrow a `history_filter`, and extend it to the requests that have not begun."""
    if not (metadata is None or isinstance(metadata, Mapping)):
        raise InvalidRequest(f'metadata must be a dict, such as {{"user": 7}}, got {metadata!r}')
    texts = {}
    for key, value in (metadata or {}).items():
        if not (isinstance(key, str) and isinstance(value, (str, int))):
            raise InvalidRequest(
                "metadata must have strings as keys, and strings, integers or booleans as values, "
                f"got {key!r}: {value!r}"
            )
        texts[key] = value if isinstance(value, str) else json.dumps(value)
    if failing_store is not None:
        checked_text(failing_store, "failing_store")
    if not (failure_kind is None or failure_kind in FAILURE_KINDS):
        known = ", ".join(FAILURE_KINDS)
        raise InvalidRequest(f"failure_kind must be one of {known}, got {failure_kind!r}")
    if (failing_store or failure_kind) and not chosen["states"]:
        # The journal has an index of states.
        chosen = {**chosen, "states": [it.value for it in TransactionState if it != _COMMITTED]}
    failure = {"failing_store": failing_store, "failure_kind": failure_kind}
    return {**chosen, **failure, "metadata": texts, "unstarted": "also"}


def unstarted_filter(id: str) -> dict[str, Any]:
    """Select the latest request with this id that was refused or is waiting."""
    return {**history_filter(None, None, None, None, 1), "unstarted_id": id}


def without_hops(records: Sequence[CoordinationRecord]) -> list[CoordinationRecord]:
    """Leave out the steps of the choreographed sagas that are among these records."""
    ids = {record.coordination_id for record in records}
    return [record for record in records if record.saga_id not in ids]


def _value_of(
    kind: type[TransactionState] | type[CoordinationType], given: object, what: str
) -> str:
    try:
        return str(kind(given).value)
    except ValueError:
        known = ", ".join(member.value for member in kind)
        raise InvalidRequest(f"{what} must be one of {known}, got {given!r}") from None


keep_module_name(__name__)


def _attribute_column(name: str, kind: str) -> Column:
    return Column(name, kind, lambda row: getattr(row[1], name))


_STORES = (
    _ID,
    _attribute_column("store", "text"),
    _attribute_column("vote", "text"),
    _attribute_column("note", "text"),
    _attribute_column("prepare_asked_at", "time"),
    _attribute_column("voted_at", "time"),
    _attribute_column("delivery_asked_at", "time"),
    _attribute_column("acknowledged_at", "time"),
    _attribute_column("attempts", "whole"),
)
_OPERATIONS = (
    _ID,
    Column("operation_id", "text", lambda row: row[1].get("operation_id")),
    Column("store", "text", lambda row: row[1].get("store")),
    Column("type", "text", lambda row: row[1].get("type")),
    Column("resource", "text", lambda row: _text(row[1].get("resource", row[1].get("key")))),
    Column("operation", "json", lambda row: row[1]),
)
_STEPS = (
    _ID,
    _attribute_column("operation_id", "text"),
    Column("store", "text", lambda row: _text(row[2].get(row[1].operation_id))),
    _attribute_column("state", "text"),
    _attribute_column("attempts", "whole"),
    _attribute_column("compensation_attempts", "whole"),
    _attribute_column("result", "json"),
    _attribute_column("note", "text"),
    _attribute_column("started_at", "time"),
    _attribute_column("completed_at", "time"),
    _attribute_column("compensation_started_at", "time"),
    _attribute_column("compensated_at", "time"),
)
_KINDS: dict[str, tuple[Sequence[Column], Callable[[CoordinationRecord], Iterable[Any]]]] = {
    "coordinations": (_COORDINATIONS, lambda record: [record]),
    "stores": (_STORES, lambda record: record.stores),
    "operations": (_OPERATIONS, lambda record: record.operations),
    "steps": (_STEPS, lambda record: record.steps),
}


def frame_of(
    records: Sequence[CoordinationRecord], rows: str
) -> tuple[Sequence[Column], Sequence[tuple[CoordinationRecord, Any, dict[Any, Any]]]]:
    """Return the columns, and one row per coordination, store, operation or step.

    The row of a step also has the stores of its coordination, by operation id.
    """
    if rows not in _KINDS:
        raise InvalidRequest(f"rows must be one of {', '.join(_KINDS)}, got {rows!r}")
    columns, parts = _KINDS[rows]
    stores = ((it, _stores_of(it) if rows == "steps" else {}) for it in records)
    return columns, [(record, part, known) for record, known in stores for part in parts(record)]


def _text(value: object) -> str | None:
    return None if value is None else str(value)


def _stores_of(record: CoordinationRecord) -> dict[Any, Any]:
    return {it.get("operation_id"): it.get("store") for it in reversed(record.operations)}
