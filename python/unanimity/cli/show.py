"""`unanimity show`: print the details of one coordination, and the next step if it is stuck.

The request and the decision come from the journal; the votes of an open coordination come from the
service that is running it. Invariant: nothing is changed.
"""

from __future__ import annotations

from argparse import Namespace
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from .._base.formatting import plain
from .._base.workflow_names import is_dispatcher
from .._engine import QUEUE_WORKFLOW
from .._observe.history.records import CoordinationRecord
from .._operate.control.stuck import OpenWork
from .._views.data import as_json, as_plain
from .._views.model import View
from .._views.shortened import shortened
from .._views.text import text_of, text_table
from .._workflows.client.dispatcher_listing import queues_in, schedules_in
from .._workflows.client.run_description import read_run
from .journal import masked_record, open_deployment, print_record, short_record, unknown_id
from .output import pairs, print_json, report, say
from .store_states import print_states

if TYPE_CHECKING:
    from .._operate.control.deployment import Reader
    from .._workflows.client.run_description import WorkflowDescription

_STEPS_MAX = 200


def show(arguments: Namespace) -> int:
    """Show the details of one coordination."""
    with open_deployment(arguments) as deployment:
        reader, row = deployment.reader, deployment.describe(arguments.id)
        if row is None and (unstarted := deployment.unstarted(arguments.id)) is not None:
            return print_record(unstarted, arguments)
        if row is None:
            raise unknown_id(arguments)
        if "run" in row and is_dispatcher(arguments.id):
            return _print_dispatcher(reader, row["run"], arguments)
        is_open, record = row["completed_at"] is None, CoordinationRecord.from_engine(row)
        processes = deployment.processes() if is_open else {}
        run = None if record._run is None else read_run(reader, record, processes, processes)
        if arguments.json:
            return _print_json(row, arguments, run)
        work = deployment.open_work(only=record) if is_open else None
        if run is not None:
            _print_run(record, run)
        else:
            print_record(row, arguments)
    if work is not None:
        _print_next_step(work, row["participating_stores"])
    return 0


def _print_dispatcher(reader: Reader, row: dict[str, Any], arguments: Namespace) -> int:
    """Print a queue or a schedule."""
    found = queues_in([row]) if row["workflow"] == QUEUE_WORKFLOW else schedules_in(reader, [row])
    if not found:
        raise unknown_id(arguments)
    report(arguments, found[0], found[0].to_text())
    return 0


def _print_run(run: CoordinationRecord, described: WorkflowDescription) -> None:
    """Print a workflow run with its timeline, its steps, its values and its tracebacks."""
    facts, steps = dict(described._facts()), described._table()
    facts["arguments"] = as_json(shortened(described.arguments))
    facts["owner"] = f"{run.owner}, epoch {run.epoch}"
    say(pairs({name: value for name, value in facts.items() if value is not None}))
    if described.steps:
        say("\n" + text_of(View("", described, (described._lanes(),))))
    earlier = len(steps.rows) - _STEPS_MAX
    say(f"\n{steps.title}" + (f", omitting the first {earlier:,}" if earlier > 0 else ""))
    say(text_table(steps.columns, steps.rows[-_STEPS_MAX:]) if steps.rows else steps.empty)
    for table in (
        described._values_table(),
        described._streams_table(),
        described._messages_table(),
    ):
        if table.rows:
            say(f"\n{table.title}\n{text_table(table.columns, table.rows[-_STEPS_MAX:])}")
    # The run's own traceback comes last, where a terminal shows it.
    if tracebacks := described._tracebacks()[::-1]:
        say("\n" + text_of(View("", described, tracebacks)))


def _print_next_step(work: OpenWork, stores: list[str]) -> None:
    for one in work.stuck:
        say(f"\n{one.kind}: {plain(one.why)}\n    next  {plain(one.next_step)}")
    shown = {one.cause for one in work.stuck}
    print_states(it for it in work.stores if it.store in stores and it.what not in shown)


def _print_json(
    row: dict[str, object], arguments: Namespace, run: WorkflowDescription | None = None
) -> int:
    record = masked_record(CoordinationRecord.from_engine(row))
    shown = as_plain(short_record(record) if arguments.short else record)
    if run is not None:
        described = {"arguments": shortened(run.arguments), "result": shortened(run.result)}
        shown["workflow"] = replace(run, **described) if arguments.short else run
    print_json(shown)
    return 0
