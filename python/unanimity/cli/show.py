"""`unanimity show`: print the details of one coordination, and the next step if it is stuck.

The request and the decision come from the journal; the votes of an open coordination come from the
service that is running it. Invariant: nothing is changed.
"""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Collection
from typing import TYPE_CHECKING, Any

from .._base.formatting import plain
from .._base.workflow_names import is_dispatcher
from .._control.stuck import AFTER_SECONDS, OpenWork, find_open_work
from .._engine import QUEUE_WORKFLOW
from .._history.records import CoordinationRecord
from .._views.data import as_json
from .._views.model import View
from .._views.shortened import shortened
from .._views.text import text_of, text_table
from .._workflows.description import current_arguments, read_run
from .._workflows.dispatchers import queues_in, schedules_in
from .._workflows.step_records import describe_or_step
from .journal import open_reader, print_record, short_record, unknown_id
from .output import pairs, print_json, say
from .services import services_by_owner
from .store_states import print_states

if TYPE_CHECKING:
    from .._control.source import Reader

_STEPS_MAX = 200


def show(arguments: Namespace) -> int:
    """Show the details of one coordination."""
    with open_reader(arguments.journal) as reader:
        row = describe_or_step(reader, arguments.id)
        if row is None:
            raise unknown_id(arguments)
        if "run" in row and is_dispatcher(arguments.id):
            return _print_dispatcher(reader, row["run"], arguments)
        is_open = row["completed_at"] is None
        services = services_by_owner(reader, arguments.journal) if is_open else {}
        service = services.get(row["owner"])
        record = CoordinationRecord.from_engine(row)
        if service is not None:
            # While a coordination is open, only the process that drives it knows its votes.
            row = service.describe_live(arguments.id) or row
        if arguments.json:
            return _print_json(row, arguments)
        work, alive = None, ()
        if is_open:
            status = reader.status()
            alive, processes = status["instances_alive"], status["processes"]
            work = find_open_work(
                reader, AFTER_SECONDS, alive, processes, lambda: services, only=record
            )
        if record._run is not None:
            _print_run(reader, record, alive)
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
    if arguments.json:
        print_json(found[0])
    else:
        say(found[0].to_text())
    return 0


def _print_run(reader: Reader, run: CoordinationRecord, alive: Collection[str]) -> None:
    """Print a workflow run with its timeline, its steps and its messages."""
    described = read_run(reader, run, alive)
    facts, steps = dict(described._facts()), described._table()
    records = reader.read_run(described.id) if described.generation else None
    facts["arguments"] = as_json(shortened(current_arguments(run, records)))
    facts["owner"] = f"{run.owner}, epoch {run.epoch}"
    say(pairs({name: value for name, value in facts.items() if value is not None}))
    if described.steps:
        say("\n" + text_of(View("", described, (described._lanes(),))))
    earlier = len(steps.rows) - _STEPS_MAX
    say(f"\n{steps.title}" + (f", omitting the first {earlier:,}" if earlier > 0 else ""))
    say(text_table(steps.columns, steps.rows[-_STEPS_MAX:]) if steps.rows else steps.empty)
    if (messages := described._messages_table()).rows:
        say(f"\nmessages\n{text_table(messages.columns, messages.rows[-_STEPS_MAX:])}")


def _print_next_step(work: OpenWork, stores: list[str]) -> None:
    for one in work.stuck:
        say(f"\n{one.kind}: {plain(one.why)}\n    next  {plain(one.next_step)}")
    shown = {one.cause for one in work.stuck}
    print_states(it for it in work.stores if it.store in stores and it.what not in shown)


def _print_json(row: dict[str, object], arguments: Namespace) -> int:
    record = CoordinationRecord.from_engine(row)
    print_json(short_record(record) if arguments.short else record)
    return 0
