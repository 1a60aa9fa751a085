"""The commands that need only the journal: status, list, resolve, abort, version.

They open no store. Invariant: they never create a journal.
"""

from __future__ import annotations

import platform
from argparse import Namespace
from collections.abc import Iterable, Iterator
from dataclasses import replace
from datetime import datetime
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Any

from .._base.arguments import parse_time as _parse_time
from .._base.contexts import contextmanager
from .._base.formatting import command, count_of, plain
from .._base.journal_address import is_postgres_journal, refuse_address, shown_journal
from .._base.paths import is_file
from .._base.workflow_names import WORKFLOW_KEY, call_in
from .._engine import JournalReader, version, without_secrets
from .._exceptions import InvalidRequest, JournalError
from .._observe.history.census import RUN_STATES, UNLIMITED, Census, without_runs
from .._observe.history.disk_space import full_disk
from .._observe.history.records import (
    ALL,
    CoordinationRecord,
    History,
    history_filter,
    request_filter,
)
from .._operate.control.client import ServiceClient
from .._operate.control.deployment import NO_RESENDER, writer_of
from .._operate.control.redriving import awaiting_operator
from .._operate.control.store_states import StoreState, one_per_store, states_of
from .._values.masking.credentials import secrets_in_value
from .._views.masked import masked
from .._views.shortened import shortened
from .._workflows.client.run_listing import reject_dispatcher, summary_of
from .._workflows.client.step_records import describe_or_step
from .output import UsageError, pairs, print_json, print_json_list, report, say, warn
from .services import CLUSTER, deployment_at, is_in_cluster, reader_in_cluster
from .signature import signed_reason
from .store_states import print_states

if TYPE_CHECKING:
    from .._operate.control.deployment import Deployment, Reader

_SMALL_PER_READ = 100


@contextmanager
def open_reader(path: str) -> Iterator[Reader]:
    """Open an existing journal. A cluster journal is read through a running service."""
    if is_in_cluster(path):
        yield reader_in_cluster(path)
    else:
        with open_journal(path) as reader:
            yield reader


@contextmanager
def open_deployment(arguments: Namespace) -> Iterator[Deployment]:
    """Open the deployment that a command's arguments name."""
    with open_reader(arguments.journal) as reader:
        yield deployment_at(arguments.journal, reader, arguments.settings)


@contextmanager
def open_journal(path: str) -> Iterator[JournalReader]:
    """Open an existing journal, and close it at the end of the block."""
    full = full_disk(existing_journal(path))
    if full is not None:
        warn(full)
    reader = JournalReader(path, full is not None)
    try:
        if (missing := reader.missing()) is not None:
            warn(missing)
        yield reader
    finally:
        reader.close()


def existing_journal(path: str) -> str:
    """Check that the file exists, because opening would create it. Databases are checked later."""
    if is_postgres_journal(path):
        return path
    refuse_address(path)
    if path == CLUSTER:
        raise JournalError(
            "the configuration keeps the journal in a cluster, which this command cannot read "
            "directly; query the service, or specify --journal PATH"
        )
    if path in ("memory:", ":memory:"):
        raise JournalError(
            f"the journal {path} is in memory and has no file to read; specify --journal PATH"
        )
    try:
        is_found = is_file(path)
        size = Path(path).stat().st_size if is_found else 0
    except PermissionError as error:
        raise JournalError(
            f"cannot access the journal {path}: {error.strerror}; this user needs permission to "
            "enter its folder and to read and write the file"
        ) from error
    if not is_found:
        shown = without_secrets(str(path))
        raise JournalError(f"there is no journal at {shown}; specify the file with --journal PATH")
    if size == 0:
        raise JournalError(
            f"the file {path} is empty, so no service has used it yet; check --journal PATH"
        )
    return path


def status_verb(arguments: Namespace) -> int:
    """Count the coordinations by state."""
    with open_deployment(arguments) as deployment:
        reader, status = deployment.reader, deployment.counted_status()
        census = Census(reader.census([*RUN_STATES], UNLIMITED), UNLIMITED)
        waiting = list(awaiting_operator(reader))
        others = len(deployment.service_processes())
        stores = stores_held_up(reader, arguments.journal)
    status["runs"] = dict(census.totals())
    status["needs_operator"] = waiting
    status["stores_held_up"] = stores
    if arguments.json:
        print_json(status)
    else:
        _print_status(status, waiting, others)
        print_states(stores)
    return 1 if waiting else 0


def stores_held_up(reader: Reader, journal: str) -> list[StoreState]:
    """Return the stores that running services report as paused or not responding."""
    return one_per_store(states_of(deployment_at(journal, reader).services()))


def _print_status(status: dict[str, Any], waiting: list[str], processes: int) -> None:
    runs = status["runs"]
    states = without_runs(status["states"], runs)
    facts = {"journal": status["location"], "schema": status["schema"], "processes": processes}
    facts["coordinations"] = states.total()
    say(pairs(facts | {f"  {name}": count for name, count in sorted(states.items()) if count}))
    if runs:
        counts = {f"  {state}": runs[state] for state in RUN_STATES if state in runs}
        say(pairs({"workflow runs": sum(runs.values()), **counts}))
    if waiting:
        first = plain(waiting[0])
        count = count_of(len(waiting), "coordination is", "coordinations are")
        say(f"{count} waiting for an operator; the first is {first}. See `{command('stuck')}`")


def list_verb(arguments: Namespace) -> int:
    """List coordinations, newest first."""
    if arguments.runs or arguments.queues or arguments.schedules:
        for option in ("metadata", "failing_store", "failure_kind"):
            if getattr(arguments, option):
                raise UsageError(f"--{option.replace('_', '-')} applies only to coordinations")
    if arguments.runs:
        from .workflows import list_runs

        return list_runs(arguments)
    for option in ("label", "workflow"):
        if getattr(arguments, option, None):
            raise UsageError(f"--{option} requires --runs")
    if arguments.queues or arguments.schedules:
        from .workflows import list_dispatchers

        return list_dispatchers(arguments)
    # The table does not show values, so do not load them; they may be large.
    limit, metadata = arguments.limit, pairs_of("--metadata", arguments.metadata)
    chosen = request_filter(
        filter_of(arguments, limit), metadata, arguments.failing_store, arguments.failure_kind
    )
    with open_reader(arguments.journal) as reader:
        rows = reader.history({**chosen, "outline": True, "limit": min(limit + 1, ALL)})
        if arguments.json:
            if len(rows) > limit:
                warn(f"showing the latest {limit}; raise --limit to see more")
            records = map(masked_record, whole_records(reader, rows[:limit], arguments.journal))
            print_json_list(map(short_record, records) if arguments.short else records)
            return 0
        stores = stores_held_up(reader, arguments.journal)
    say(str(History(map(CoordinationRecord.from_engine, rows), limit)))
    print_states(state for state in stores if arguments.store in (None, state.store))
    return 0


def pairs_of(option: str, given: list[str] | None) -> dict[str, str]:
    """Parse the values of an option that can be repeated, such as --metadata."""
    found: dict[str, str] = {}
    for pair in given or ():
        name, has_value, value = pair.partition("=")
        if not has_value:
            raise UsageError(f"{option} must have the form NAME=VALUE, got {pair!r}")
        if found.setdefault(name, value) != value:
            raise UsageError(
                f"{option} gives {name!r} two values, but every one must match; run the command "
                "once for each value"
            )
    return found


def whole_records(
    reader: Reader, outlines: Iterable[dict[str, Any]], journal: str
) -> Iterator[CoordinationRecord]:
    """Load the full records. Those that may be large are loaded one at a time."""
    outlines = iter(outlines)
    while some := list(islice(outlines, _SMALL_PER_READ)):
        # Only PostgreSQL can skip large rows, and only there does each read cost a round trip.
        small = _small_rows(reader, some) if is_postgres_journal(journal) else {}
        for outline in some:
            key = outline["coordination_id"], outline["created_at"]
            # None if it has been removed in the meantime.
            if (row := small.get(key) or _stored_row(reader, outline)) is not None:
                yield CoordinationRecord.from_engine(row)


def _small_rows(reader: Reader, outlines: list[dict[str, Any]]) -> dict[object, dict[str, Any]]:
    """Read small coordinations from the period of these outlines, by id and start."""
    period = {"since": outlines[-1]["created_at"], "until": outlines[0]["created_at"]}
    chosen = history_filter(None, None, None, None, len(outlines))
    rows = reader.history({**chosen, **period, "only_small": True})
    # Only `describe` adds the progress of its steps to a choreographed saga.
    whole = (it for it in rows if it["coordination_type"] != "saga_choreography")
    return {(it["coordination_id"], it["created_at"]): it for it in whole}


def _stored_row(reader: Reader, outline: dict[str, Any]) -> dict[str, Any] | None:
    """Read a coordination as stored in the journal; `describe` on a service returns live state."""
    known = outline["coordination_id"]
    has_begun, at = outline["epoch"] > 0, outline["created_at"]
    if has_begun and not isinstance(reader, ServiceClient):
        return reader.describe(known)
    every = history_filter(None, None, None, None, ALL)
    unstarted = None if has_begun else "only"
    rows = reader.history({**every, "since": at, "until": at, "unstarted": unstarted})
    return next((row for row in rows if row["coordination_id"] == known), None)


def masked_record(record: CoordinationRecord) -> CoordinationRecord:
    """Hide the credentials in the values of a workflow run, or of one of its calls."""
    # A follow-up has the values of its transaction, whose later attempts have ids like `ID~2`.
    id = str(record.metadata.get("unanimity.follows", record.coordination_id))
    if WORKFLOW_KEY not in record.metadata and not (call_in(id) or call_in(id.rpartition("~")[0])):
        return record
    secrets = secrets_in_value(record.operations)
    return replace(
        record,
        operations=masked(record.operations, secrets),
        metadata=masked(record.metadata, secrets),
        steps=[replace(it, result=masked(it.result, secrets)) for it in record.steps],
    )


def short_record(record: CoordinationRecord) -> CoordinationRecord:
    """Truncate the long values in a record."""
    return replace(
        record,
        operations=[shortened(operation) for operation in record.operations],
        metadata=shortened(record.metadata),
        steps=[replace(step, result=shortened(step.result)) for step in record.steps],
    )


def filter_of(arguments: Namespace, limit: int) -> dict[str, Any]:
    """Build a history filter from --state, --type, --store, --since and --until."""
    return history_filter(
        arguments.state,
        arguments.type,
        arguments.store,
        parse_time("--since", arguments.since),
        limit,
        until=parse_time("--until", arguments.until),
    )


def parse_time(option: str, text: str | None) -> datetime | None:
    """Parse the value of an option as a time, in UTC unless it has a zone."""
    return _parse_time(option, text)


def show_verb(arguments: Namespace) -> int:
    """Show the details of one coordination, and the next step if it is stuck."""
    from .show import show

    return show(arguments)


def unknown_id(arguments: Namespace) -> InvalidRequest:
    """Create the error for an id that is not in the journal."""
    return InvalidRequest(
        f"the journal {shown_journal(arguments.journal)} has no coordination {arguments.id}; "
        f"`{command('list')}` shows the most recent ones"
    )


def resolve_verb(arguments: Namespace) -> int:
    """Record an operator's decision."""
    reject_dispatcher(arguments.id)
    with open_deployment(arguments) as deployment:
        if deployment.is_dismissal(arguments.id, arguments.outcome):
            return _dismiss(deployment, arguments)
        driver = deployment.driver_of(arguments.id) or deployment.reader
        if arguments.dry_run:
            return _preview(deployment.reader, driver, arguments)
        if arguments.outcome == "retry":
            if (service := deployment.resender_of(arguments.id)) is None:
                raise InvalidRequest(NO_RESENDER)
            driver = service
        row = _resolve_step(driver, arguments, arguments.outcome) or writer_of(driver).resolve(
            arguments.id, arguments.outcome, signed_reason(arguments.reason)
        )
    return print_record(row, arguments)


def _resolve_step(reader: Reader, arguments: Namespace, outcome: str) -> dict[str, Any] | None:
    """Resolve a step of a workflow run through its journal. None if the id is not such a step."""
    call = call_in(arguments.id)
    if call is None or isinstance(reader, ServiceClient) or reader.describe(arguments.id):
        return None
    row = describe_or_step(reader, arguments.id)
    if row is not None and row["completed_at"] is None:
        writer_of(reader).resolve_call(*call, outcome, signed_reason(arguments.reason))
        # The process that has the run, or the next one that takes it, applies the decision.
        return {**row, "decision": outcome.upper(), "state": "preparing"}
    return row


def _dismiss(deployment: Deployment, arguments: Namespace) -> int:
    """Dismiss the dropped work with the given id."""
    if not arguments.dry_run:
        deployment.resolve(arguments.id, arguments.outcome, signed_reason(arguments.reason))
    result = {"coordination_id": arguments.id, "dismissed": not arguments.dry_run}
    report(
        arguments,
        result,
        f"the dropped work {'would be' if arguments.dry_run else 'was'} dismissed",
    )
    return 0


def _preview(reader: Reader, driver: Reader, arguments: Namespace) -> int:
    """Print what would be recorded, without recording it."""
    known = arguments.id
    if arguments.outcome == "retry":
        raise InvalidRequest(
            "retry cannot be used with --dry-run: the stores' responses are not known in advance"
        )
    row = reader.describe(known)
    if row is None and describe_or_step(reader, known) is not None:
        raise InvalidRequest(
            f"'{known}' is a step of a workflow run, for which --dry-run is not available; "
            f"see it with `{command('show', known)}`"
        )
    if row is None:
        raise unknown_id(arguments)
    is_open = row["completed_at"] is None
    if driver is reader and is_open and row["owner"] in reader.status()["instances_alive"]:
        raise InvalidRequest(
            f"coordination '{known}' has no preview from here, because a process on "
            "another machine or without a control socket is running it; omit --dry-run"
        )
    effects = driver.preview(known, arguments.outcome)
    if arguments.json:
        print_json({"coordination_id": known, "would": effects})
    elif effects:
        say("\n".join(["nothing was changed; without --dry-run:", *map(plain, effects)]))
    else:
        say(f"there is nothing to change: the coordination is {row['state']}")
    return 0


def abort_verb(arguments: Namespace) -> int:
    """Abort a coordination that is still undecided. Returns 1 if it is committed."""
    reject_dispatcher(arguments.id)
    with open_deployment(arguments) as deployment:
        driver = deployment.driver_of(arguments.id) or deployment.reader
        waiting = None if driver.describe(arguments.id) else deployment.unstarted(arguments.id)
        if waiting is not None and waiting["completed_at"] is None:
            writer_of(driver).abort(arguments.id, signed_reason(arguments.reason))
            row = driver.describe(arguments.id) or deployment.unstarted(arguments.id)
        elif isinstance(driver, ServiceClient):
            driver.abort(arguments.id, signed_reason(arguments.reason))
            row = describe_or_step(driver, arguments.id)
        else:
            row = _resolve_step(driver, arguments, "abort") or _record_abort(driver, arguments)
    if row is None:
        raise unknown_id(arguments)
    print_record(row, arguments)
    # A saga that is waiting for an operator has not been compensated yet.
    is_aborting = row["decision"] == "ABORT" and row["state"] != "failed"
    if is_aborting or row["state"] == "aborted":
        return 0
    if row["decision"] == "COMMIT":
        raise InvalidRequest("cannot abort: the decision is already COMMIT")
    return 1


def _record_abort(reader: Reader, arguments: Namespace) -> dict[str, Any] | None:
    """Record the abort. The service that takes over the coordination carries it out."""
    row = reader.describe(arguments.id)
    if row is None or row["decision"] is not None or row["completed_at"] is not None:
        return row
    writer_of(reader).abort(arguments.id, signed_reason(arguments.reason))
    return reader.describe(arguments.id)


def print_record(row: dict[str, Any], arguments: Namespace) -> int:
    """Print the details of a coordination."""
    record = CoordinationRecord.from_engine(row)
    if arguments.json:
        print_json(masked_record(record))
    elif record._run is not None:
        run = summary_of(record._run)
        facts = {"run": run.id, "workflow": run.workflow, "state": run.state}
        if record._run.get("is_past_pivot") and run.state in ("undoing", "failed"):
            facts["state"] = "aborting" if run.state == "undoing" else run.state
            facts["compensation"] = "none: the run is past its pivot, so its steps stay in effect"
        say(pairs({**facts, "message": record.error_message or run.message or "-"}))
    else:
        say(str(record))
    return 0


def version_verb(arguments: Namespace) -> int:
    """Print the version."""
    facts = {
        "unanimity": version(),
        "python": platform.python_version(),
        "system": f"{platform.system()} {platform.machine()}",
    }
    report(arguments, facts, pairs(facts))
    return 0
