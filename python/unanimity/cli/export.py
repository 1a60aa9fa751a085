"""`unanimity export`: print the history as JSON lines, CSV or one JSON document, newest first.

The output is streamed, so only one large coordination is in memory at a time. Invariant: each
coordination is printed once, even if others change while the pages are being read.
"""

from __future__ import annotations

import csv
import sys
from argparse import Namespace
from typing import TYPE_CHECKING, Any

from .._base.times import utc_time, utc_time_or_none
from .._observe.history.export import PAGE, csv_rows, pages
from .._observe.history.records import CoordinationRecord
from .._views.data import as_json, as_plain
from .._views.shortened import shortened
from .._workflows.client.run_description import read_history
from .._workflows.replay.inline_step_fingerprints import without_fingerprint
from .journal import filter_of, open_reader, short_record, whole_records
from .output import UsageError, print_json_list

if TYPE_CHECKING:
    from .._engine import RecordedCall
    from .._operate.control.deployment import Reader


__all__ = ["csv_rows", "export_verb", "pages"]


def export_verb(arguments: Namespace) -> int:
    """Print the coordinations that match the filter."""
    if arguments.histories is not None:
        from .histories import export_histories

        return export_histories(arguments)
    for option in ("run", "workflow", "label", "limit"):
        if getattr(arguments, option) is not None:
            raise UsageError(f"--{option} requires --histories FILE")
    if arguments.json and arguments.format is not None:
        raise UsageError("--json and --format are mutually exclusive")
    chosen = filter_of(arguments, PAGE)
    with open_reader(arguments.journal) as reader:
        outlines = pages(reader, {**chosen, "outline": True})
        if arguments.format == "csv":
            rows = csv_rows(map(CoordinationRecord.from_engine, outlines))
            csv.writer(sys.stdout, lineterminator="\n").writerows(rows)
            return 0
        records = (
            _exported(reader, record, is_short=arguments.short)
            for record in whole_records(reader, outlines, arguments.journal)
        )
        if arguments.json:
            print_json_list(records)
        else:
            for record in records:
                print(as_json(record))
    return 0


def _exported(reader: Reader, record: CoordinationRecord, *, is_short: bool) -> object:
    """Return what is printed for a coordination. A workflow run includes its history."""
    shown = short_record(record) if is_short else record
    if record._run is None:
        return shown
    id = record.coordination_id
    history = read_history(reader, id)
    steps = [_step_of(call, id) for call in history.calls()]
    found = (history.message(message_id) for message_id, *_ in history.messages())
    messages = [
        {"id": message_id, "topic": topic, "value": value, "sent_at": utc_time(at)}
        for message_id, topic, value, at, _ in filter(None, found)
    ]
    if is_short:
        steps, messages = list(map(shortened, steps)), list(map(shortened, messages))
    return {**as_plain(shown), "workflow": {"steps": steps, "messages": messages}}


def _step_of(call: RecordedCall, run_id: str) -> dict[str, Any]:
    return {
        "coordination_id": call.id_in(run_id),
        "name": call.name,
        "kind": "compensation" if call.is_compensation else call.kind,
        "state": call.state,
        "attempts": call.attempts,
        "started_at": utc_time(call.started_at),
        "completed_at": utc_time_or_none(call.completed_at),
        "arguments": without_fingerprint(call.arguments()),
        "result": call.outcome(),
        "traceback": call.traceback or next((it[3] for it in call.errors()[::-1] if it[3]), None),
        "errors": [error for _, _, error, _ in call.errors()[-20:]],
    }
