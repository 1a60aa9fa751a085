"""`unanimity backup`: copy a live journal, or the state of a cluster, into a single file.

The backup of a file journal is itself a journal file, with its event bus next to it. PostgreSQL and
cluster journals have separate formats; `restore` recognizes each format by its first bytes.
Invariants: an existing file is never overwritten; a file gets its final name only after it is
complete and verified.
"""

from __future__ import annotations

import asyncio
import os
import shutil
import sqlite3
from argparse import Namespace
from dataclasses import dataclass
from pathlib import Path

from .. import _engine
from .._base.journal_address import is_postgres_journal, shown_journal
from .._base.paths import exists, is_dir
from .._base.workflow_names import without_dispatchers
from .._coordination.older.blocks import SAVED, Blocks
from .._exceptions import ConfigError
from .._runtime.system import sync_file, sync_folder
from .journal import open_journal
from .output import pairs, report, size
from .services import CLUSTER, is_in_cluster

BUS = "-bus"


@dataclass(frozen=True)
class Summary:
    """The number of coordinations in a backup, and the ids of the open ones."""

    coordinations: int
    open: list[str]

    def __post_init__(self) -> None:
        object.__setattr__(self, "open", without_dispatchers(self.open))


def backup_verb(arguments: Namespace) -> int:
    """Write the backup and print its summary."""
    target = Path(arguments.file)
    if is_dir(target):
        raise ConfigError(f"{target} is a folder; specify the name of a new file")
    for existing in (target, Path(f"{target}{BUS}"), Path(f"{target}{SAVED}")):
        if exists(existing):
            raise ConfigError(
                f"{existing} already exists and will not be overwritten; choose another name"
            )
    draft = Path(f"{target}.part")
    bus_draft = Path(f"{draft}{BUS}")
    saved_draft = Path(f"{draft}{SAVED}")
    # An interrupted backup may have left partial files.
    draft.unlink(missing_ok=True)
    bus_draft.unlink(missing_ok=True)
    shutil.rmtree(saved_draft, ignore_errors=True)
    try:
        source, summary = _write(arguments, draft)
        if exists(bus_draft):
            bus_draft.rename(f"{target}{BUS}")
        if exists(saved_draft):
            saved_draft.rename(f"{target}{SAVED}")
        draft.rename(target)
    finally:
        draft.unlink(missing_ok=True)
        bus_draft.unlink(missing_ok=True)
        shutil.rmtree(saved_draft, ignore_errors=True)
    sync_folder(target.parent)
    bytes_written = target.stat().st_size
    facts = {"backup": str(target), "of": source, "coordinations": summary.coordinations}
    table = pairs({**facts, "open": len(summary.open), "size": size(bytes_written)})
    data = {**facts, "open": summary.open, "bytes": bytes_written}
    report(arguments, data, table, "the backup is complete and has been verified")
    return 0


def _write(arguments: Namespace, draft: Path) -> tuple[str, Summary]:
    journal = arguments.journal
    if journal == CLUSTER:
        return _backup_cluster(arguments, draft)
    refuse_node_folder(journal)
    with open_journal(journal) as reader:
        if not is_postgres_journal(journal) and exists(bus := f"{Path(journal).resolve()}{BUS}"):
            # Copy the bus first: the journal recognizes events that the older copy redelivers.
            # Events published between the two copies are not published again.
            copy_database(Path(bus), Path(f"{draft}{BUS}"))
        summary = Summary(*reader.backup(str(draft)))
    if (blocks := Blocks.at(journal)) is not None:
        blocks.copy_to(Blocks(draft, is_backup=True))
        summary.open.extend(it.id for it in blocks.unfinished())
    return shown_journal(journal), summary


def refuse_node_folder(journal: str) -> None:
    """Reject a node's data folder, which does not contain the addresses of the other nodes."""
    if is_in_cluster(journal):
        raise ConfigError(
            f"{journal} is the data folder of a cluster node; use --config FILE with this node's "
            "configuration, which lists the other nodes"
        )


def copy_database(file: Path, to: Path) -> None:
    """Copy a consistent snapshot of a SQLite file that is in use."""
    os.close(os.open(to, os.O_CREAT | os.O_EXCL, mode=0o600))
    connection = sqlite3.connect(f"{file.absolute().as_uri()}?mode=ro", uri=True)
    try:
        connection.execute("VACUUM INTO ?", (str(to),))
    except sqlite3.Error as error:
        to.unlink()
        raise ConfigError(f"cannot copy {file} to {to}: {error}") from error
    finally:
        connection.close()


def _backup_cluster(arguments: Namespace, draft: Path) -> tuple[str, Summary]:
    from .raft import client_of, default_arguments

    draft.touch(mode=0o600, exist_ok=False)
    asyncio.run(client_of(default_arguments(arguments.settings))._backup(str(draft)))
    facts = _engine.cluster_backup_facts(str(draft))
    return f"the cluster {facts['cluster']}", Summary(facts["coordinations"], facts["open"])


def write_file(path: Path, content: bytes) -> None:
    """Write a new file durably, readable only by its owner."""
    with open(path, "xb", opener=lambda name, flags: os.open(name, flags, 0o600)) as file:
        file.write(content)
        file.flush()
        sync_file(file.fileno())
