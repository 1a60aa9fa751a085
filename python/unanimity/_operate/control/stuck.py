"""Finds the coordinations and steps that are making no progress, with the cause and the next step.

It reads the open coordinations and parked steps from a journal, and the states of stores from
running services. It changes nothing. Invariant: every row has a reason and a next step.

It also groups stuck coordinations by cause, so that a common cause cannot hide a rare one.
Invariant: every stuck coordination has exactly one cause.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta, timezone
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Any

from ..._base.formatting import command, count_of, moment, plain, quoted
from ..._base.times import utc_time
from ..._base.workflow_names import (
    NOBODY,
    call_in,
    is_asleep,
    is_run_of_workflow,
    store_name,
    workflows_in,
)
from ..._coordination.dropped_work import items_in
from ..._coordination.older.blocks import Blocks
from ..._engine import DROPPED_ID, QUEUE_WORKFLOW, SCHEDULE_WORKFLOW, queue_id, slot_stalls
from ..._exceptions import JournalError, UnanimityError
from ..._observe.history.disk_space import full_disk
from ..._observe.history.operators import is_retry_note
from ..._observe.history.records import ALL, CoordinationRecord, history_filter, without_hops
from ..._observe.history.steps import DeadLetter, cause_of, is_projection
from ..._types import CoordinationType, TransactionState
from ..._workflows.client.dispatcher_listing import (
    QueueSummary,
    ScheduleSummary,
    queues_in,
    schedules_of,
)
from ..._workflows.client.run_listing import (
    OPEN_STATES,
    Roster,
    needs_process,
    no_process_has,
    read_roster,
    read_runs,
    run_filter,
    summary_of,
)
from .health import cut_off_services
from .losses import stuck_by_losses
from .store_states import States, StoreState, one_per_store, states_of

if TYPE_CHECKING:
    from ..._backends.locks import LockInfo
    from .deployment import Reader, Service

_Schedules = list[tuple[dict[str, Any], ScheduleSummary]]
AFTER_SECONDS = 30.0
# A schedule may be this late while processes are merely busy.
_SCHEDULE_LAG_SECONDS = 2.0
_KEYS_MAX = 10
_OPEN_MAX = 10_000
# The states in which a coordination is expected to make progress.
_ACTIVE_STATES = [state.value for state in TransactionState if state is not TransactionState.FAILED]
# The singular and plural wording for each kind, most urgent kind first.
_CONSEQUENCES = {
    "waiting": ("is waiting", "are waiting"),
    "in doubt": ("is in doubt", "are in doubt"),
    "orphaned": ("is orphaned", "are orphaned"),
    "operator": ("needs an operator", "need an operator"),
    "parked": ("is parked", "are parked"),
    "dropped": ("is incomplete", "are incomplete"),
}


@dataclass(frozen=True)
class Stuck:
    """A coordination or a step that is making no progress.

    `kind` is "parked" (a step whose retries are exhausted), "operator" (a store's final response
    contradicts the decision), "in doubt" (it is unknown whether a decision was made), "orphaned"
    (its process is dead), "waiting" (no progress for a while, or past its timeout), or "dropped" (a
    start or a message had no effect). `cause` is shared by all items that `next_for_all` fixes
    together, and `store` is the store responsible.
    """

    kind: str
    coordination_id: str
    operation_id: str | None
    state: str
    since: datetime
    why: str
    next_step: str
    cause: str = ""
    store: str | None = None
    next_for_all: str = ""

    def row(self) -> tuple[object, ...]:
        """Return the table row, without the reason and the next step."""
        return self.kind, self.coordination_id, self.state, moment(self.since)


@dataclass(frozen=True)
class OpenWork:
    """A snapshot of a journal's open coordinations, and which of them are stuck."""

    open: list[CoordinationRecord]
    alive: frozenset[str]
    stuck: list[Stuck]
    """Sorted by cause, most severe first."""
    stores: list[StoreState] = field(default_factory=list)
    """The stores that are paused or not responding."""
    is_complete: bool = True
    """Whether every open coordination was read."""

    @property
    def groups(self) -> list[list[Stuck]]:
        """The stuck coordinations, grouped by cause."""
        return grouped(self.stuck)


def open_coordinations(reader: Reader, most: int = _OPEN_MAX) -> list[CoordinationRecord]:
    """Read the open coordinations without their values: up to `most` failed and `most` others."""
    found = []
    # Read the two groups separately, so that failed coordinations cannot use up the limit.
    for states in (_ACTIVE_STATES, TransactionState.FAILED):
        chosen = history_filter(states, None, None, None, most, only_open=True, outline=True)
        found += [CoordinationRecord.from_engine(row) for row in reader.history(chosen)]
    return sorted(found, key=lambda record: record.created_at, reverse=True)


def find_open_work(
    reader: Reader,
    after_seconds: float,
    alive: Collection[str],
    processes: Mapping[str, str] | None = None,
    services: Callable[[], Mapping[str, Service]] = dict,
    most: int = ALL,
    only: CoordinationRecord | None = None,
    queues: Collection[QueueSummary] | None = None,
    location: str | None = None,
) -> OpenWork:
    """Read the open coordinations and find those that are stuck.

    `alive` holds the instance ids of live processes, and `processes` maps them to names. `services`
    returns the running services; it is called only if a process is alive. At most `most`
    coordinations of each kind are read, or only the one given as `only`. The `queues` and the
    journal's `location` are read unless they are given.
    """
    records = open_coordinations(reader, most) if only is None else [only]
    # `open_coordinations` omits the runs that are suspended during a back-off.
    retrying = _rows(reader, None, "retrying", most) if only is None else []
    asleep = [it for it in retrying if is_asleep(it["owner"])]
    only_id = None if only is None else only.coordination_id
    letters = [DeadLetter.from_engine(row) for row in reader.dead_letters(most, only_id)]
    # Do not count this process, which only reads.
    owners = frozenset(alive) - {reader.instance()}
    live = {owner: (processes or {}).get(owner, f"instance {owner}") for owner in owners}
    running = services() if owners else {}
    states = states_of(running)
    silent = live.keys() - running.keys()
    stuck = list(_stuck(records, letters, live, after_seconds, silent, states))
    stuck = _under_sagas(stuck, records, letters)
    limit = datetime.now(timezone.utc) - timedelta(seconds=after_seconds)
    stuck += [it for it in map(_retrying, asleep) if it.since < limit]

    def add_unlisted(found: Iterable[Stuck]) -> None:
        listed = {one.coordination_id for one in stuck}
        stuck.extend(it for it in found if it.coordination_id not in listed)

    roster = read_roster(reader, alive)
    add_unlisted(_unserved(reader, roster, most, only))
    needs_queues = only is None or (only._run or {}).get("calls")
    if queues is None:
        queues = queues_in(_rows(reader, QUEUE_WORKFLOW) if needs_queues else [])
    if only is None:
        stuck += _paused_queues(queues, after_seconds)
    stalled = _stalled(reader, [it for it in queues if it.waiting <= most], alive)
    add_unlisted(it for it in stalled if only_id in (None, it.coordination_id))
    if only is None and (owners or stuck):
        rows = _rows(reader, SCHEDULE_WORKFLOW)
        read = zip(rows, schedules_of(reader, rows), strict=True)
        schedules = [(row, found) for row, found in read if found]
        blocked = list(_blocked_schedules(reader, schedules, stuck))
        if owners and roster.served is not None:
            stuck += _overdue_schedules(schedules, roster, after_seconds)
        stuck += blocked
        stuck += [
            _entry(row["id"], "blocked", utc_time(row["started_at"]), "waiting", *stall[:2])
            for row, found in schedules
            if (stall := found._stall())
        ]
    vague = {it.coordination_id for it in stuck if it.kind in _VAGUE}
    noted = [*_cut_off(reader, records, vague)] if owners else []
    noted += _noted(running, after_seconds, vague)
    stuck = _with_causes(stuck, [it for it in noted if only_id in (None, it.coordination_id)])
    if only is None:
        stuck += _dropped(reader, most)
        stuck += [_entry(*it) for it in stuck_by_losses(reader)]
        stuck += _blocks(location or reader.status()["location"])
    # Only a reader of a file journal has `is_backup`.
    if getattr(reader, "is_backup", bool)():
        stuck = [_as_backup_entry(one) for one in stuck]
    ordered = [one for group in grouped(stuck) for one in group]
    failed = sum(record.state is TransactionState.FAILED for record in records)
    is_complete = max(failed, len(records) - failed) < most
    return OpenWork(without_hops(records), owners, ordered, one_per_store(states), is_complete)


def _entry(
    id: str,
    state: str,
    since: datetime,
    kind: str,
    why: str,
    step: str,
    cause: str | None = None,
    store: str | None = None,
) -> Stuck:
    """Create an entry whose next step also applies to all others with its cause."""
    return Stuck(kind, id, None, state, since, why, step, cause or why, store, step)


def _dropped(reader: Reader, most: int) -> Iterator[Stuck]:
    """Yield the starts and messages that were acknowledged, but had no effect."""

    def step(id: str) -> str:
        dismiss = command("resolve", id, "commit", reason="why")
        return (
            "do the work in another way if it is still needed (a rerun receives the unread "
            "messages of its original, unless that has joined another run), then dismiss this: "
            f"`{dismiss}`"
        )

    try:
        items = items_in(reader.read_run(DROPPED_ID))
    except JournalError:
        if full_disk(reader.status()["location"]) is None:
            raise
        return
    cause = "a start or a message was dropped"
    for item in items[:most]:
        entry = _entry(item.id, "committed", item.at, "dropped", item.why, step(item.id), cause)
        yield replace(entry, next_for_all=step("ID"))


def _blocks(location: str) -> Iterator[Stuck]:
    """Yield the protected blocks that an earlier release has left unfinished."""
    for block in blocks.unfinished() if (blocks := Blocks.at(location)) else ():
        since = datetime.fromtimestamp(block.started_at, timezone.utc)
        yield _entry(block.id, "failed", since, "operator", block.problem, block.remedy)


def _noted(
    services: Mapping[str, Service], after_seconds: float, known: Collection[str]
) -> Iterator[Stuck]:
    """Yield the waits whose cause only a running process knows. Those of `known` may be recent."""
    for service in services.values():
        # A service that does not respond is reported through its work.
        with suppress(UnanimityError):
            for subject, cause, remedy, age in service.stalls():
                if age >= after_seconds or subject in known:
                    since = datetime.now(timezone.utc) - timedelta(seconds=age)
                    yield _entry(subject, "blocked", since, "waiting", cause, remedy)


def _cut_off(
    reader: Reader, records: list[CoordinationRecord], known: Collection[str]
) -> Iterator[Stuck]:
    """Yield the services that cannot reach a dependency, and those of `known` that they drive."""
    step = "restore its connection; until then, it leaves its work to healthy services"
    for service, problem in cut_off_services(reader):
        own = {it.coordination_id: it for it in records if it.owner == service.instance}
        locks: list[LockInfo] = []
        # A reader that is a service asks the lock server, which it may not reach either.
        with suppress(UnanimityError):
            locks = reader.locks() if own else []
        held = (it for it in locks if it.requester_id in own and it.state != "waiting")
        keys = {
            it.resource_id
            for it in held
            if it.resource_id not in own[it.requester_id].participating_stores
        }
        blocked = f", and keeps {', '.join(sorted(keys)[:_KEYS_MAX])} locked" if keys else ""
        entry = partial(_entry, state="blocked", kind="waiting", why=problem.error + blocked)
        yield entry(f"process {service.process}", since=datetime.now(timezone.utc), step=step)
        for id in own.keys() & set(known):
            yield entry(id, since=own[id].updated_at, step=step)


def _with_causes(stuck: list[Stuck], noted: list[Stuck]) -> list[Stuck]:
    """Add the noted waits. Each replaces an entry that only says that its work is waiting."""
    left = {it.coordination_id: it for it in noted}
    pairs = [(it, left.pop(it.coordination_id, it)) for it in stuck]
    merged = (replace(new, kind=old.kind) if old.kind in _VAGUE else old for old, new in pairs)
    return [*merged, *left.values()]


def _unserved(
    reader: Reader, roster: Roster, most: int, only: CoordinationRecord | None
) -> Iterator[Stuck]:
    """Yield the runs that have something to do, but whose workflow no live process has."""
    for name in roster.unserved:
        if only is None:
            rows = read_runs(reader, run_filter(name, OPEN_STATES, None))
        elif only._run and only.completed_at is None and only._run["workflow"] == name:
            rows = iter([only._run])
        else:
            continue
        why = no_process_has(name)
        step = (
            f"start a service that has {name} in workflows=[...]; cancelling or aborting ends "
            "only the runs that have nothing to compensate, and only aborting skips their cleanup"
        )
        for row in filter(needs_process, islice(rows, most)):
            since = utc_time(row["started_at"])
            yield _entry(row["id"], row["state"], since, "waiting", why, step)


def _retrying(run: Mapping[str, Any]) -> Stuck:
    cause = f"{next(iter(run['calls']), 'a step')}() of {store_name(run['workflow'])} is failing"
    step, since = "fix the cause; the service retries automatically", utc_time(run["started_at"])
    return _entry(run["id"], run["state"], since, "waiting", run["message"], step, cause)


def _rows(
    reader: Reader, workflow: str | None, state: str | None = None, most: int | None = None
) -> list[dict[str, Any]]:
    """List runs, queues or schedules; none on a full disk, which is reported separately."""
    try:
        return list(islice(read_runs(reader, run_filter(workflow, state, None)), most))
    except JournalError:
        if full_disk(reader.status()["location"]) is None:
            raise
        return []


def _paused_queues(queues: Iterable[QueueSummary], after_seconds: float) -> Iterator[Stuck]:
    """Yield the queues in which work has been waiting for an operator to end a pause."""
    limit = datetime.now(timezone.utc) - timedelta(seconds=after_seconds)
    for queue in queues:
        if queue.is_paused and queue.waiting and (pause := queue._current[0]).at <= limit:
            why = f"{queue.waiting:,} waiting in the queue '{queue.name}', which was {pause}"
            step = f"run `{command('queue resume', queue.name)}`"
            yield _entry(queue_id(queue.name), "paused", pause.at, "waiting", why, step)


def _run_row(reader: Reader, id: str) -> dict[str, Any]:
    """Return the engine's row of a run, even if it is suspended. Empty if there is no such run."""
    return (reader.describe(id) or {}).get("run") or {}


def _stalled(
    reader: Reader, known: Collection[QueueSummary], alive: Collection[str]
) -> Iterator[Stuck]:
    """Yield the runs that wait for each other's slots, if the engine may fail none of them."""
    busy = [it.name for it in known if it.waiting]

    def examine() -> list[tuple[list[str], list[str]]]:
        return slot_stalls(
            busy, list(alive), reader.read_run, lambda id: _run_row(reader, id).get("outline")
        )

    suspected = examine() if busy else []
    # The reads are not a snapshot.
    for ids, queues in filter(suspected.__contains__, examine() if suspected else ()):
        cause = f"runs wait for each other's slots in the queue {' and '.join(queues)}"
        runs = list(filter(None, (_run_row(reader, id) for id in ids)))
        ways = [way for it in known if it.name in queues for way in _ways_to_add_slots(it)]
        step = ", and if that is not enough, ".join(ways) or "raise the queue's limit"
        if any(_is_behind_pivot(reader, run) for run in runs):
            step += "; do not cancel these runs, because a run past its pivot would keep its slot"
        else:
            step += ", or cancel one of these runs"
        step += "; give children and steps a queue or a key that their callers do not use"
        for run in runs:
            since, why = utc_time(run["started_at"]), f"{len(ids)} {cause}"
            yield _entry(run["id"], run["state"], since, "waiting", why, step, cause)


def _ways_to_add_slots(queue: QueueSummary) -> Iterator[str]:
    """Yield the actions that raise the limits which a queue may have reached."""
    limits = {}
    if queue.max_running is not None and queue.running >= queue.max_running:
        limits["max-running"] = str(queue.max_running + 1)
    if queue.max_per_key is not None:
        limits["max-per-key"] = str(queue.max_per_key + 1)
    if limits:
        override = command("queue override", queue.name, **limits)
        yield f"run `{override}` (with a higher limit if the wait continues)"
    if queue.max_per_process is not None:
        yield f"start another worker for '{queue.name}' (max_per_process cannot be overridden)"


def _is_behind_pivot(reader: Reader, run: dict[str, Any]) -> bool:
    """Whether a run or one of its ancestors, which its failure would park, is past its pivot."""
    # With reused ids, a run can seem to be its own ancestor.
    seen = set()
    while run and run["id"] not in seen:
        if run.get("is_past_pivot"):
            return True
        seen.add(run["id"])
        run = _run_row(reader, run["parent"]) if run["parent"] else {}
    return False


def _overdue_schedules(
    schedules: _Schedules, roster: Roster, after_seconds: float
) -> Iterator[Stuck]:
    """Yield the schedules that have not started the run for a time that is long past."""
    limit = datetime.now(timezone.utc) - timedelta(
        seconds=max(after_seconds, _SCHEDULE_LAG_SECONDS)
    )
    for row, found in schedules:
        if not needs_process(row) or found.is_running:
            continue
        if found.next_time is None or found.next_time > limit:
            continue
        if roster.lacks(found.workflow):
            why = f"the schedule '{found.id}' is due, but {no_process_has(found.workflow)}"
            step = "start such a process, or define the schedule again, or delete it"
        else:
            why = f"the schedule '{found.id}' is due, but has not started its run"
            step = (
                "check that the workers respond, and run `unanimity check-workflows` to see "
                f"whether its arguments still fit {found.workflow}()"
            )
        yield _entry(row["id"], "overdue", found.next_time, "waiting", why, step)


def _blocked_schedules(
    reader: Reader, schedules: _Schedules, stuck: list[Stuck]
) -> Iterator[Stuck]:
    """Yield the schedules whose latest run needs an operator, since their runs never overlap."""
    running = [(row, it) for row, it in schedules if it.is_running and not it.is_paused]
    runs: dict[str, Stuck] = {}
    for one in (it for it in stuck if running and it.kind != "orphaned"):
        id: str | None = one.coordination_id
        while id is not None and id not in runs:
            runs[id], row = one, _run_row(reader, id)
            # Steps and transactions cannot choose their ids.
            id = row["parent"] if row else (call_in(id) or (None,))[0]
    for row, found in running:
        if (run := runs.get(found.last_run or "")) is not None:
            why = (
                f"the schedule '{found.id}' starts nothing while its run {found.last_run} is stuck"
            )
            step = "resume, cancel or abort that run"
            yield _entry(row["id"], "blocked", run.since, "waiting", why, step)


def _as_backup_entry(stuck: Stuck) -> Stuck:
    """Advise against repairing a backup, since the original journal has moved on."""
    step = (
        "no action is needed here: the outcome is recorded in the original journal. To continue "
        "from the backup, restore it with `unanimity restore`"
    )
    why = "it was open when this backup was made"
    return replace(stuck, why=why, next_step=step, cause=why, next_for_all=step)


def _stuck(
    records: list[CoordinationRecord],
    letters: list[DeadLetter],
    live: Mapping[str, str],
    after_seconds: float,
    silent: Collection[str] | None = None,
    states: States | None = None,
) -> Iterator[Stuck]:
    """Yield the parked steps, then the other stuck coordinations, oldest first.

    `live` maps owners to the names of their live processes. `silent` holds the owners that are not
    responding (by default, all of them). `states` holds the states of their stores.
    """
    silent = live if silent is None else silent
    coordinations = {record.coordination_id: record for record in records}
    for letter in letters:
        yield _parked(letter, coordinations.get(letter.coordination_id))
    parked = {letter.coordination_id for letter in letters}
    now = datetime.now(timezone.utc)
    for record in reversed(records):
        if record.coordination_id not in parked:
            driver = live.get(record.owner), record.owner in silent
            found = _classify(record, driver, states or {}, now, after_seconds)
            if found is not None:
                yield found


def _under_sagas(
    stuck: list[Stuck], records: list[CoordinationRecord], letters: list[DeadLetter]
) -> list[Stuck]:
    """List a choreographed saga once: under its own id, with the trouble of its step."""
    known = {record.coordination_id for record in records}
    parts: list[CoordinationRecord | DeadLetter] = [*records, *letters]
    sagas = {it.coordination_id: it.saga_id for it in parts if it.saga_id and it.saga_id in known}
    explained = {sagas.get(it.coordination_id) for it in stuck}
    return [
        replace(it, coordination_id=sagas.get(it.coordination_id, it.coordination_id))
        for it in stuck
        if it.coordination_id not in explained
    ]


def _parked(letter: DeadLetter, record: CoordinationRecord | None) -> Stuck:
    tries = f"{letter.attempts} times" if letter.attempts != 1 else "once"
    word = cause_of(letter)
    redrive = command("redrive", letter.operation_id, coordination=letter.coordination_id)
    redrive_all = command("redrive-all", store=letter.store)

    return Stuck(
        kind="parked",
        coordination_id=letter.coordination_id,
        operation_id=letter.operation_id,
        state="parked" if record is None else record.state.value,
        since=letter.parked_at,
        why=f"{word} {tries}: {letter.error_message}",
        next_step=f"fix the cause, then run `{redrive}`" + _way_without_retry(letter, record),
        cause=word,
        store=letter.store,
        next_for_all=f"fix the cause, then run `{redrive_all}`",
    )


def _way_without_retry(letter: DeadLetter, record: CoordinationRecord | None) -> str:
    """Explain how to finish a coordination whose parked step can never succeed."""
    if record is None or record._run is not None or is_projection(letter):
        return ""
    return (
        "; if the step cannot succeed, complete or undo it manually, and record that with the "
        "command 'resolve'"
    )


# The journal does not show the cause of these kinds.
_VAGUE = ("waiting", "in doubt")
# The states of a step that is being retried.
_RETRIED = ("executing", "compensating")


def _classify(
    record: CoordinationRecord,
    driven: tuple[str | None, bool],
    states: States,
    now: datetime,
    after_seconds: float,
) -> Stuck | None:
    """Determine why a coordination is stuck. Returns None if it is making progress."""
    driver, is_silent = driven
    alive = () if driver is None else (record.owner,)
    shown = record.state.value if record._run is None else summary_of(record._run, alive).state
    stuck = partial(_entry, record.coordination_id, shown, record.updated_at)
    stores = ", ".join(record.participating_stores)
    if record.state is TransactionState.FAILED:
        word = record.error_message or "a store contradicts the decision"
        if driver is None or is_silent:
            resolve = command("resolve", record.coordination_id, "commit", reason="why")
            step = (
                f"repair the data in the store, then run `{resolve}` (or the same command with "
                "'abort' instead of 'commit')"
            )
        else:
            retry = command("resolve", record.coordination_id, "retry", reason="why")
            step = (
                f"fix the cause, then run `{retry}`; or repair the data in the store manually and "
                "run the same command with 'commit' or 'abort' instead of 'retry'"
            )
        refused = record._rejecting_stores
        cause = f"{', '.join(refused) or 'a store'} rejected the decision"
        return stuck("operator", word, step, cause, refused[0] if len(refused) == 1 else None)
    run, is_old = record._run, now - record.created_at > timedelta(seconds=after_seconds)
    if (
        run is not None
        and run["state"] == "retrying"
        and is_old
        and (driver or is_asleep(record.owner))
    ):
        return replace(_retrying(run), since=record.updated_at)
    if is_asleep(record.owner):
        return None
    last_error = next((it.note for it in record.steps or () if it.note), "")
    problem = None if run is None else run.get("code_problem")
    if run is not None and run["is_recorded"]:
        last_error = run["message"] if run["state"] == "parked" else ""
        if last_error and problem is None:
            # Its parked steps are listed instead.
            return None
    if run is not None and problem is not None and run.get("is_lost_commit"):
        step = f"run `{command('reconcile')}`, and continue each run as its message says"
        return stuck("operator", problem, step, "the journal has lost the commit of a run")
    is_held = driver is not None and problem is not None
    is_run = is_run_of_workflow(record.participating_stores, record.operations)
    if is_held or (is_run and record.owner == NOBODY and last_error):
        why = f"it is waiting for a process with compatible code: {problem or last_error}"
        cause = f"no running process has compatible code for {stores}"
        if run is not None and run.get("is_stuck"):
            abort = command("abort", record.coordination_id, reason="why")
            step = (
                f"start a version of your code that can continue the run, or end it without "
                f"compensation: `{abort}`; cancelling has no effect after a pivot, and other runs "
                "may be waiting for its slot in a queue"
            )
            return replace(
                stuck("waiting", why, step, f"{cause} after its pivot"),
                next_for_all=step.replace(abort, command("abort", "ID", reason="why")),
            )
        other = "resolve the coordination" if run is None else "retry, cancel or abort the run"
        step = f"start a compatible version of your code, or {other}"
        return stuck("waiting", why, step, cause)
    if driver is None:
        is_offered = record.owner == NOBODY
        why = "no process owns it" if is_offered else f"its process {record.owner} is dead"
        step = f"{_how_to_take_over(record)}: {future_of(record)}"
        return stuck("orphaned", why, step, f"no process is running with the stores {stores}")
    if is_run:
        # A run may legitimately wait for a timer, a message or its steps.
        return None
    retried = [step for step in record.steps or () if step.state in _RETRIED]
    failing = next((step for step in retried if step.note and not is_retry_note(step)), None)
    # Each attempt updates the record, but one that fails is not progress.
    began = failing and (failing.compensation_started_at or failing.started_at)
    since = min(record.updated_at, began or record.updated_at)
    stuck = partial(_entry, record.coordination_id, shown, since)
    is_stalled = now - since > timedelta(seconds=after_seconds)
    if not is_stalled and any(map(is_retry_note, retried)):
        # An operator has just retried it, typically after its timeout had passed.
        return None
    is_late = now - record.created_at > timedelta(seconds=record.timeout_seconds)
    if not is_late and not is_stalled:
        return None
    note = f": {record.error_message}" if record.error_message else ""
    known = filter(None, (states.get((record.owner, it)) for it in record.participating_stores))
    # A store that no step is waiting for is not the cause, unless it has been replaced.
    pairs = zip(record.steps or (), record.operations or (), strict=False)
    called = {operation["store"] for step, operation in pairs if step.state in _RETRIED}
    state = next((it for it in known if not called or it.store in called or it.remedy), None)
    if state is not None:
        why = f"{state.what}: {state.why}"
        return stuck("waiting", why, state.next_step, state.what, state.store)
    if failing is not None:
        tries = failing.compensation_attempts or failing.attempts
        verb = "undo" if failing.compensation_attempts else "do"
        word = (
            f"'{failing.operation_id}' is still failing after {tries} attempts to {verb} it: "
            f"{failing.note}"
        )
        step = "fix the cause; the service retries automatically"
        store = record.operations[record.steps.index(failing)]["store"]
        return stuck("waiting", word, step, f"a step on {store} is failing", store)
    if record.decision is not None:
        decided = (
            f"the decision is to {record.decision.lower()}, but not every store has acknowledged it"
        )
        step = f"check the stores involved ({stores}); the service retries automatically"
        return stuck(
            "waiting",
            f"{decided}{note}",
            step,
            f"one of the stores {stores} has not acknowledged the decision",
        )
    if record.coordination_type is CoordinationType.SAGA_CHOREOGRAPHY:
        resolve = command("resolve", record.coordination_id, "abort", reason="why")
        step = (
            f"check that each of the stores {stores} has a running service; if one of them will "
            f"never have any, undo the earlier steps with `{resolve}`"
        )
        why = "it is waiting for its next step"
        return replace(
            stuck("waiting", why, step, f"a step on one of the stores {stores} is not running"),
            next_for_all=step.replace(resolve, command("resolve", "ID", "abort", reason="why")),
        )
    # A live process aborts an undecided coordination on timeout, so this one may be decided.
    is_in_doubt = is_late and record.coordination_type is CoordinationType.TWO_PHASE_COMMIT
    if is_in_doubt or record.state is TransactionState.PREPARED:
        passed = f"its timeout of {record.timeout_seconds:g} s has expired, and " if is_late else ""
        why = f"{passed}it is unknown whether a decision was recorded"
        step = (
            f"the service retries automatically; run `{command('doctor')}` to check the journal "
            "or the cluster"
        )
        return stuck(
            "in doubt", why, step, "the journal or the cluster is not confirming decisions"
        )
    why = f"there has been no progress since {moment(record.updated_at)}{note}"
    step = (
        f"check the stores involved ({stores}); the coordination continues automatically once "
        "they respond"
    )
    return stuck("waiting", why, step, f"the stores {stores} are making no progress")


def _how_to_take_over(record: CoordinationRecord) -> str:
    """Explain how to take over a coordination: with a service, or with `recover`."""
    stores = record.participating_stores
    if record._has_only_votes:
        return f"start a service with its stores ({', '.join(stores)})"
    workflows = workflows_in(stores)
    if workflows:
        return f"start a service with its workflows ({', '.join(workflows)})"
    given = " ".join(f"--store {quoted(store)}=KIND:WHERE" for store in stores)
    return (
        f"start a service with its stores ({', '.join(stores)}), or run `{command('recover')} "
        f"{given}` (for custom stores: --stores MODULE:NAME)"
    )


def future_of(record: CoordinationRecord) -> str:
    """Describe what will happen to a coordination when it is taken over."""
    if record.decision is not None:
        return "it will be finished"
    if record._has_only_votes:
        return (
            "only a service that reaches the cluster can finish it, and commits it unless the "
            "cluster has decided to abort"
        )
    if record.coordination_type is CoordinationType.TWO_PHASE_COMMIT:
        return (
            "it will be rolled back, unless its last resource or a cluster has already committed it"
        )
    return "it will resume where it stopped"


@dataclass(frozen=True)
class Cause:
    """A cause shared by stuck coordinations. `why` and `next_step` come from the oldest one."""

    kind: str
    cause: str
    store: str | None
    count: int
    since: datetime
    why: str
    next_step: str

    def __str__(self) -> str:
        return self.counted_as("coordination")

    def counted_as(self, noun: str) -> str:
        """Describe the cause and count its items. Parked items are always called steps."""
        noun = "step" if self.kind == "parked" else noun
        one, many = _CONSEQUENCES[self.kind]
        consequence = f"{count_of(self.count, noun)} {one if self.count == 1 else many}"
        return f"{plain(self.cause)}: {consequence}"


def grouped(found: Sequence[Stuck]) -> list[list[Stuck]]:
    """Group by cause, ordered by the most urgent kind and then by the most common cause."""
    groups: dict[tuple[str, str], list[Stuck]] = {}
    for one in found:
        groups.setdefault((one.kind, one.cause), []).append(one)
    order = list(_CONSEQUENCES)
    return sorted(groups.values(), key=lambda group: (order.index(group[0].kind), -len(group)))


def causes_of(groups: Sequence[Sequence[Stuck]]) -> list[Cause]:
    """Return one `Cause` for each group."""
    found = []
    for group in groups:
        oldest = min(group, key=lambda one: one.since)
        found.append(
            Cause(
                kind=oldest.kind,
                cause=oldest.cause,
                store=oldest.store,
                count=len(group),
                since=oldest.since,
                why=oldest.why,
                next_step=oldest.next_for_all if len(group) > 1 else oldest.next_step,
            )
        )
    return found


def sample_of(groups: Sequence[Sequence[Stuck]], most: int) -> list[Stuck]:
    """Choose at most `most` items, spread across all causes."""
    positions = [
        (position, at) for at, group in enumerate(groups) for position in range(len(group))
    ]
    chosen = sorted(sorted(positions)[:most], key=lambda it: (it[1], it[0]))
    return [groups[at][position] for position, at in chosen]
