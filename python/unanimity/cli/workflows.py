"""The commands for workflows: list runs, send a message, and check new code against open runs."""

from __future__ import annotations

import asyncio
import json
from argparse import Namespace
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import AbstractContextManager, closing
from functools import partial
from itertools import islice, takewhile
from typing import TYPE_CHECKING, Any, TypeVar

from .._base.formatting import count_of, plain
from .._base.times import utc_time
from .._base.workflow_names import workflows_in
from .._coordination.internals import Internals
from .._coordination.saga_check import mistakes_of_open
from .._engine import JournalReader
from .._exceptions import ConfigError
from .._observe.history.export import pages
from .._observe.history.records import ALL, CoordinationRecord, history_filter
from .._operate.control.workflow_actions import Operator
from .._runtime.blocking import async_of
from .._service import CoordinationService
from .._views.text import text_table
from .._workflows.client.dispatcher_listing import find_queues, find_schedules
from .._workflows.client.run_listing import (
    RUN_STATES,
    find_runs,
    reject_dispatcher,
    run_filter,
    runs_table,
)
from .._workflows.worker.deployment_check import check_open_runs, check_schedules
from .journal import existing_journal, filter_of, open_reader, pairs_of
from .loading import load_service
from .output import UsageError, print_json, report, say, warn
from .services import call_service, is_in_cluster, services_in_cluster

if TYPE_CHECKING:
    from .._config import CoordinationConfig
    from .._operate.control.deployment import Reader
    from .._workflows.client.run_listing import WorkflowSummary

_Answer = TypeVar("_Answer")

# Sorts after the id of every run.
_LAST_ID = "\U0010fffd"


def list_runs(arguments: Namespace) -> int:
    """List runs without their steps, newest first."""
    with open_reader(arguments.journal) as reader:
        table = runs_table(chosen_runs(reader, arguments, getattr(arguments, "workflow", None)))
    if arguments.json:
        print_json([dict(zip(table.columns, row, strict=True)) for row in table.rows])
    else:
        say(text_table(table.columns, table.rows) if table.rows else table.empty)
    return 0


def chosen_runs(
    reader: Reader, arguments: Namespace, workflow: str | None = None
) -> list[WorkflowSummary]:
    """Return the runs that match the options of a command, newest first."""
    wanted = list(dict.fromkeys(arguments.state or ()))
    for state in wanted:
        if state not in RUN_STATES:
            raise UsageError(
                f"with --runs, --state must be one of {', '.join(RUN_STATES)}, got {state!r}"
            )
    others = filter_of(Namespace(**{**vars(arguments), "state": None}), arguments.limit)
    chosen = run_filter(workflow, wanted, labels_of(arguments.label))
    chosen["store"] = chosen["store"] or others["store"]
    if others["until"] is not None:
        chosen |= {"before_time": others["until"], "before_id": _LAST_ID}
    since = utc_time(others["since"] or 0)
    runs = find_runs(reader, chosen, reader.census([], 0)["status"]["instances_alive"])
    recent = takewhile(lambda run: run.started_at >= since, runs)
    is_possible = others["coordination_type"] in (None, "saga_orchestration")
    return list(islice(recent, arguments.limit if is_possible else 0))


def list_dispatchers(arguments: Namespace) -> int:
    """List the queues or the schedules, sorted by name."""
    kind = "queues" if arguments.queues else "schedules"
    for option in ("state", "type", "store", "since", "until", "label"):
        if getattr(arguments, option) is not None:
            raise UsageError(f"--{option} cannot be used with --{kind}")
    with open_reader(arguments.journal) as reader:
        found = find_queues(reader) if arguments.queues else find_schedules(reader)
    if len(found) > arguments.limit:
        warn(f"showing {arguments.limit} of {len(found)} {kind}; raise --limit to see more")
        del found[arguments.limit :]
    report(arguments, found, found.to_text())
    return 0


def labels_of(given: list[str] | None) -> dict[str, str]:
    """Parse the values of --label."""
    return pairs_of("--label", given)


def send_verb(arguments: Namespace) -> int:
    """Send a message. Returns 1 if the run has finished."""
    reject_dispatcher(arguments.id)
    try:
        value = None if arguments.value is None else json.loads(arguments.value)
    except ValueError as error:
        raise UsageError(
            f"VALUE is not valid JSON: {error}; a string needs quotes, as in '\"yes\"'"
        ) from None
    message = {"run_id": arguments.id, "topic": arguments.topic, "value": value}
    is_sent = operator_of(arguments).send(**message, id=arguments.message_id)
    text = "sent" if is_sent else f"the run {arguments.id} has finished; nothing was sent"
    report(arguments, {"sent": is_sent}, text)
    return 0 if is_sent else 1


def in_own_service(
    journal: str,
    call: Callable[[CoordinationService], Awaitable[_Answer]],
    settings: CoordinationConfig | None = None,
) -> _Answer:
    """Call a function with a service that exists only for that, and has no stores or workflows."""
    journal = existing_journal(journal)
    # Other commands must not rely on it.
    config: dict[str, Any] = {"control": {"enabled": False}}
    if settings is not None:
        config["journal_values_max_bytes"] = settings.journal_values_max_bytes
    return call_service(journal, {}, config, call, workflows=[])


def operator_of(arguments: Namespace) -> Operator:
    """Return the object that acts on workflows. A cluster needs a running service for that."""
    if is_in_cluster(arguments.journal):
        return Operator(services_in_cluster(arguments.journal), None)
    # In an incident, a running service may be hung or about to be replaced.
    return Operator((), partial(in_own_service, arguments.journal, settings=arguments.settings))


def _reading_only(journal: str) -> AbstractContextManager[Reader]:
    """Open a journal without joining its processes, which may be those of an older release."""
    if is_in_cluster(journal):
        return open_reader(journal)
    reader = JournalReader.read_only(existing_journal(journal))
    if (missing := reader.missing()) is not None:
        warn(missing)
    return closing(reader)


def check_workflows_verb(arguments: Namespace) -> int:
    """Check all open work and schedules against the current code. Returns 1 if any does not fit."""
    service = async_of(load_service(arguments.service))
    journal = (
        arguments.journal if arguments.names_journal else Internals(service).journal_location()
    )
    if journal is None:
        raise ConfigError(
            f"{arguments.service} uses an in-memory journal, so there are no open runs to check"
        )
    host = Internals(service).workflows
    workflows = {} if host is None else host.known

    async def check(reader: Reader) -> list[tuple[str, str | None]]:
        found = check_open_runs(
            reader, workflows, service.stores, ignores_others=arguments.ignore_others
        )
        return [one async for one in found]

    with _reading_only(journal) as reader:
        checked = asyncio.run(check(reader))
        schedules = list(check_schedules(reader, workflows, ignores_others=arguments.ignore_others))
        sagas = list(_check_sagas(reader, service.stores, ignores_others=arguments.ignore_others))
    broken = {id: problem for id, problem in sagas if problem is not None}
    bad = [(run, problem) for run, problem in checked if problem is not None]
    stopped = {id: problem for id, problem in schedules if problem is not None}
    if arguments.json:
        more = {"schedules": len(schedules), "schedule_misfits": stopped} if schedules else {}
        more |= {"sagas": len(sagas), "saga_misfits": broken} if sagas else {}
        print_json({"checked": len(checked), "misfits": dict(bad), **more})
    else:
        if bad:
            say(text_table(("run", "why it cannot resume"), [(run, plain(it)) for run, it in bad]))
        say(
            f"{count_of(len(checked), 'open run')}, of which {len(bad)} cannot resume with this "
            "code"
        )
        if stopped:
            rows = [(id, plain(problem)) for id, problem in stopped.items()]
            say(text_table(("schedule", "why it cannot fire"), rows))
        if schedules:
            say(
                f"{count_of(len(schedules), 'schedule')}, of which {len(stopped)} cannot fire with "
                "this code" + " until defined again" * bool(stopped)
            )
        if broken:
            rows = [(id, plain(problem)) for id, problem in broken.items()]
            say(text_table(("coordination", "why it cannot finish"), rows))
        if sagas:
            count = count_of(
                len(sagas), "open saga or eventual change", "open sagas and eventual changes"
            )
            say(f"{count}, of which {len(broken)} cannot finish with this code")
    return 1 if bad or stopped or broken else 0


def _check_sagas(
    reader: Reader, stores: Mapping[str, Any], *, ignores_others: bool
) -> Iterator[tuple[str, str | None]]:
    """Yield the id of each open saga and eventual change, and its problem with these stores."""
    for kind in ("saga_orchestration", "saga_choreography", "eventual_consistency"):
        chosen = history_filter(None, kind, None, None, ALL, only_open=True, omits_hops=True)
        for row in pages(reader, chosen):
            names = row["participating_stores"]
            is_own = not ignores_others or any(name in stores for name in names)
            if is_own and "run" not in row and not workflows_in(names):
                record = CoordinationRecord.from_engine(row)
                found = mistakes_of_open(record, stores, ignores_others=ignores_others)
                yield record.coordination_id, "; ".join(found) or None
