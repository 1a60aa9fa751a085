"""`unanimity export --histories`: write the histories of chosen runs to a file, for replay tests.

Invariant: the file is replaced only once it is complete, and only its owner can read it.
"""

from __future__ import annotations

import tempfile
from argparse import Namespace
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING

from .._base.formatting import count_of, plain
from .._base.workflow_names import is_dispatcher
from .._engine import RunHistory
from .._exceptions import InvalidRequest
from .._observe.history.records import CoordinationRecord
from .._workflows.client.history_files import HEADER, RecordedRun, line_of
from .journal import open_reader
from .output import UsageError, report, warn
from .workflows import chosen_runs

if TYPE_CHECKING:
    from .._operate.control.deployment import Reader

_LIMIT = 100
_FILTERS = ("state", "type", "store", "since", "until", "workflow", "label", "limit")


def export_histories(arguments: Namespace) -> int:
    """Write the histories of the runs that the options choose."""
    _check(arguments)
    target, ids = Path(arguments.histories), []
    try:
        with (
            open_reader(arguments.journal) as reader,
            tempfile.TemporaryDirectory(dir=target.parent, prefix=f".{target.name}") as folder,
        ):
            draft = Path(folder, "histories")
            draft.touch(0o600)
            with draft.open("w", encoding="utf-8", newline="\n") as file:
                file.write(f"{HEADER}\n")
                for id, line in _lines(reader, arguments):
                    file.write(f"{line}\n")
                    ids.append(id)
            if not ids:
                raise InvalidRequest("no run matches; `unanimity list --runs` shows the runs")
            draft.replace(target)
    except OSError as error:
        raise InvalidRequest(f"cannot write {target}: {error.strerror or error}") from None
    text = f"wrote the histories of {count_of(len(ids), 'run')} to {plain(target)}"
    report(arguments, {"file": str(target), "runs": ids}, text)
    return 0


def _check(arguments: Namespace) -> None:
    if arguments.format is not None or arguments.short:
        raise UsageError("--format and --short cannot be used with --histories")
    if arguments.limit is not None and arguments.limit < 1:
        raise UsageError(f"--limit must be at least 1, got {arguments.limit}")
    for option in _FILTERS if arguments.run else ():
        if getattr(arguments, option) is not None:
            raise UsageError(f"--{option} cannot be used with --run")
    target = Path(arguments.histories)
    if target.exists() and not _is_replaceable(target):
        raise InvalidRequest(f"{target} exists and does not contain histories; choose another file")


def _is_replaceable(path: Path) -> bool:
    if not path.is_file():
        return False
    with path.open("rb") as file:
        start = HEADER.partition(",")[0].encode()
        return file.read(len(start)) in (start, b"")


def _lines(reader: Reader, arguments: Namespace) -> Iterator[tuple[str, str]]:
    named = list(dict.fromkeys(arguments.run or ()))
    options = Namespace(**{**vars(arguments), "limit": arguments.limit or _LIMIT})
    ids = named.copy() or [run.id for run in chosen_runs(reader, options, arguments.workflow)]
    seen = set(ids)
    for id in ids:
        row = None if is_dispatcher(id) else reader.describe(id)
        if row is None or "run" not in row:
            if id in named:
                raise InvalidRequest(f"the journal has no run {id}", code="request.not_found")
            continue
        records = reader.read_run(id)
        if records is None or not (history := RunHistory(records)).is_recorded:
            warn(f"the run {plain(id)} is skipped: it has no history in the current format")
        elif row["run"]["joined"] is None:
            yield id, line_of(RecordedRun.of(CoordinationRecord.from_engine(row)), records)
            children = [it.id_in(id) for it in history.calls() if named and it.kind == "child"]
            ids += [child for child in children if child not in seen]
            seen.update(children)
