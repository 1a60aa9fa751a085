"""Files with the histories of runs, which tests replay without a journal. This is a stored format.

The first line names the format. Each further line is a run, in the journal's encoding of values.
Invariant: a line has everything that a replay needs, and reading it needs none of its classes.
"""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any

from ..._base.workflow_names import WORKFLOW_KEY
from ..._engine import OPTIONS_KEY, RERUN_KEY, RunHistory, values_from_json, values_to_json
from ..._exceptions import InvalidRequest

if TYPE_CHECKING:
    from ..._observe.history.records import CoordinationRecord

_NAME, _VERSION = "unanimity-histories", 1
HEADER = json.dumps({"format": _NAME, "version": _VERSION})


@dataclass(frozen=True)
class RecordedRun:
    """What a replay needs to know about a run, besides its history."""

    id: str
    workflow: str
    state: str
    began_at: int
    arguments: dict[str, Any]
    options: str | None
    is_child: bool
    topics: list[str]
    origin: dict[str, Any] | None = None
    """See `Run.origin`."""
    labels: dict[str, str] = field(default_factory=dict)

    @classmethod
    def of(cls, record: CoordinationRecord) -> RecordedRun:
        """Take the fields from the record of a run."""
        row, metadata = record._run, record.metadata
        assert row is not None, "the caller has checked that it is a run"
        inherited = metadata.get(RERUN_KEY)
        return cls(
            *(row["id"], row["workflow"], row["state"], int(metadata[WORKFLOW_KEY])),
            *(record.operations[0]["arguments"], metadata.get(OPTIONS_KEY)),
            *(bool(row["parent"]), list(row["topics"])),
            inherited and {name: inherited[name] for name in ("arguments", "seed", "taken_ids")},
            row["labels"],
        )


def line_of(run: RecordedRun, records: str) -> str:
    """Serialize a run. `records` is the result of `read_run`."""
    return values_to_json({**vars(run), "records": records}, f"the run {run.id}")


def read_histories(path: str | os.PathLike[str]) -> Iterator[tuple[RecordedRun, RunHistory]]:
    """Yield the runs in a file. Raises `InvalidRequest` if it is not such a file."""
    with Path(path).open("rb") as file:
        _check_header(path, file.readline(1_000))
        for number, line in enumerate(file, 2):
            if not line.strip():
                continue
            try:
                fields = values_from_json(line.decode(), True)
                history = RunHistory(fields["records"])
                fields.setdefault("origin", None)
                fields.setdefault("labels", {})
                run = RecordedRun(
                    **{name: fields[name] for name in RecordedRun.__dataclass_fields__}
                )
            except (ValueError, KeyError, TypeError) as error:
                raise InvalidRequest(
                    f"line {number} of {path} is damaged ({error}); export the runs again"
                ) from None
            yield run, history


def _check_header(path: str | os.PathLike[str], line: bytes) -> None:
    try:
        header = json.loads(line)
    except ValueError:
        header = None
    if not isinstance(header, dict) or header.get("format") != _NAME:
        raise InvalidRequest(
            f"{path} has no histories; write them with `unanimity export --histories FILE`"
        )
    if header.get("version") != _VERSION:
        raise InvalidRequest(
            f"{path} has version {header.get('version')} of the format, but this release reads "
            f"version {_VERSION}; upgrade unanimity"
        )
