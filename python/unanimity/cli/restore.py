"""`unanimity restore`: replace a journal, or the data of a node, with a backup.

It accepts files written by `unanimity backup`, and copies of a journal file made with SQLite or
`cp`. Invariants: nothing is restored while a process is using the journal; the replaced data is
kept next to it; the backup itself is never changed.
"""

from __future__ import annotations

import tempfile
from argparse import Namespace
from pathlib import Path

from .. import _engine
from .._base.formatting import plain
from .._base.journal_address import is_postgres_journal, refuse_address, shown_journal
from .._base.paths import exists, is_dir
from .._config import CoordinationConfig
from .._config.node import data_dir_of, known_node_id
from .._coordination.older.blocks import SAVED, Blocks
from .._exceptions import ConfigError, JournalError
from .._runtime.system import is_locked, sync_folder
from .backup import BUS, Summary, copy_database, refuse_node_folder, write_file
from .output import pairs, print_json, say
from .replacing import copy, give_to_owner_of, make_aside, move_all, replace
from .services import CLUSTER

# The magic bytes of the three backup formats.
_SQLITE = b"SQLite format 3\0"
_POSTGRES = b"-- backup of a journal of unanimity"
_CLUSTER = b'{"unanimity":"cluster backup"'
# The files that accompany a journal file. The log is moved first, so that the old file on its own
# cannot be mistaken for a complete journal.
_COMPANIONS = ("-log", "-wal", "-shm", "-journal", "-instances", BUS, f"{BUS}-wal", f"{BUS}-shm")
_NODE_FILES = ("log", "snapshots", "archive.db-wal", "archive.db-shm", "archive.db", "node.json")


def restore_verb(arguments: Namespace) -> int:
    """Restore a backup and print its summary."""
    backup, journal = Path(arguments.file), arguments.journal
    kind = _kind_of(backup)
    replaced: Path | None = None
    if journal == CLUSTER:
        _expect(kind, _CLUSTER, backup, "the configuration defines a cluster")
        summary, replaced = _restore_node(backup, arguments.settings)
        journal = f"the node {known_node_id(arguments.settings)}"
    elif is_postgres_journal(journal):
        _expect(kind, _POSTGRES, backup, "the journal is in PostgreSQL")
        summary = Summary(*_engine.restore_postgres_journal(journal, str(backup)))
    else:
        refuse_address(journal)
        refuse_node_folder(journal)
        _expect(kind, _SQLITE, backup, "the journal is a file")
        summary, replaced = _restore_file(backup, Path(journal).resolve())
    results = {
        "journal": shown_journal(journal),
        "coordinations": summary.coordinations,
        "open": summary.open,
        "replaced": None if replaced is None else str(replaced),
    }
    if arguments.json:
        print_json(results)
        return 0
    facts = {"journal": results["journal"], "coordinations": summary.coordinations}
    say(pairs({**facts, "open": len(summary.open), "replaced": results["replaced"] or "nothing"}))
    if summary.open:
        say(
            "the next service will resume the open coordinations, starting with "
            f"{plain(summary.open[0])}; see docs/operate/backup.md for what happens to work that "
            "finished after the backup"
        )
    return 0


def _kind_of(backup: Path) -> bytes:
    try:
        with backup.open("rb") as file:
            beginning = file.read(64)
    except IsADirectoryError:
        raise ConfigError(f"{backup} is a folder; specify the backup file") from None
    for kind in (_SQLITE, _POSTGRES, _CLUSTER):
        if beginning.startswith(kind):
            return kind
    raise ConfigError(
        f"{backup} is not a unanimity backup; specify a file created by `unanimity backup`"
    )


def _expect(kind: bytes, expected: bytes, backup: Path, why: str) -> None:
    kinds = {
        _SQLITE: "a file journal; specify --journal PATH",
        _POSTGRES: "a PostgreSQL journal; specify --journal postgresql://...",
        _CLUSTER: "a cluster; specify --config FILE with the configuration of a node",
    }
    if kind != expected:
        raise ConfigError(f"{why}, but {backup} is a backup of {kinds[kind]}")


def _restore_file(backup: Path, target: Path) -> tuple[Summary, Path | None]:
    """Build a single complete file from the backup, and replace the old journal with it."""
    if backup.resolve() == target:
        raise ConfigError(f"{backup} is the journal itself; specify a different --journal PATH")
    for journal in (backup.resolve(), target):
        _check_not_in_use(journal)
    if not is_dir(target.parent):
        raise ConfigError(f"the folder {target.parent} does not exist; create it first")
    with tempfile.TemporaryDirectory(prefix=f".{target.name}-", dir=target.parent) as folder:
        complete, bus = Path(folder, "whole.db"), Path(f"{backup}{BUS}")
        summary = _write_complete_journal(backup, Path(folder, "copy.db"), complete)
        new_bus = Path(folder, "bus.db")
        if exists(bus):
            copy_database(bus, new_bus)
        model = target if exists(target) else target.parent
        if exists(target):
            complete.chmod(target.stat().st_mode & 0o777)
        give_to_owner_of(model, Path(folder))
        companions = [Path(f"{target}{ending}") for ending in (*_COMPANIONS, SAVED)]
        if not any(exists(path) for path in (target, *companions)):
            replaced = None
        else:
            replaced = make_aside(Path(f"{target}-replaced"))
            move_all(companions, replaced)
        if exists(new_bus):
            new_bus.rename(f"{target}{BUS}")
        replace(target, complete, replaced or target.parent)
        summary.open.extend(_restore_blocks(backup, target, replaced))
        sync_folder(target.parent)
    return summary, replaced


def _restore_blocks(backup: Path, target: Path, replaced: Path | None) -> list[str]:
    """Keep the protected blocks of both journals, since either may have left the stores torn."""
    blocks = Blocks(target)
    Blocks(backup, is_backup=True).copy_to(blocks)
    # A copy that was made with other tools has the layout of a journal.
    Blocks(backup).copy_to(blocks)
    if replaced is not None:
        Blocks(replaced / target.name).copy_to(blocks)
    for folder in filter(exists, (blocks.saved, blocks.log, *blocks.exports())):
        give_to_owner_of(target, folder)
    return [it.id for it in blocks.unfinished()]


def _check_not_in_use(journal: Path) -> None:
    instances = Path(f"{journal}-instances")
    if is_dir(instances) and any(map(is_locked, instances.iterdir())):
        raise JournalError(
            f"a running process is using the journal {journal}; stop it first, or make a copy "
            "with `unanimity backup`"
        )


def _write_complete_journal(backup: Path, copied: Path, complete: Path) -> Summary:
    """Write a complete journal to one file. Opens a copy, to leave the backup unchanged."""
    for ending in ("", "-log", "-wal"):
        if exists(f"{backup}{ending}"):
            copy(Path(f"{backup}{ending}"), Path(f"{copied}{ending}"))
    reader = _engine.JournalReader(str(copied))
    try:
        if reader.missing() is not None:
            say(
                f"the folder {plain(backup)}-log is missing next to {plain(backup)}, so the most "
                "recent records, which were stored only there, cannot be restored"
            )
        summary = Summary(*reader.backup(str(complete)))
    finally:
        reader.close()
    _engine.revive_journal(str(complete))
    return summary


def _restore_node(backup: Path, config: CoordinationConfig) -> tuple[Summary, Path | None]:
    facts = _engine.cluster_backup_facts(str(backup))
    if facts["cluster"] != config.cluster:
        raise ConfigError(
            f"{backup} is a backup of the cluster {facts['cluster']}, but the configuration is "
            f"for {config.cluster}; use the configuration of the backup's cluster"
        )
    nodes = list(config.consensus.cluster_nodes or [])
    replaced = begin_node(config, nodes, backup)
    return Summary(facts["coordinations"], facts["open"]), replaced


def begin_node(
    config: CoordinationConfig, members: list[str], content: bytes | Path
) -> Path | None:
    """Replace a node's data with a backup (bytes or a file). Returns the folder of the old data."""
    node_id, location = known_node_id(config), data_dir_of(config)
    if node_id is None or location is None:
        raise ConfigError(
            "the configuration must set node_id and data_dir; use the configuration of a node"
        )
    data_dir, nodes = Path(location), list(config.consensus.cluster_nodes or [])
    refuse_if_node_runs(data_dir)
    data_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix=".restored-", dir=data_dir) as folder:
        new_node = Path(folder, "node")
        parts = (config.cluster, node_id, nodes, str(new_node))
        backup = content if isinstance(content, Path) else Path(folder, "backup")
        if isinstance(content, bytes):
            write_file(backup, content)
        _engine.begin_cluster_with(parts, members, str(backup))
        give_to_owner_of(data_dir, Path(folder))
        replaced = None
        if any(exists(data_dir / name) for name in _NODE_FILES):
            replaced = make_aside(data_dir / "replaced")
            move_all((data_dir / name for name in _NODE_FILES), replaced)
        move_all((new_node / name for name in reversed(_NODE_FILES)), data_dir)
        sync_folder(data_dir)
    return replaced


def refuse_if_node_runs(data_dir: Path) -> None:
    """Raise an error if a running node is using the folder."""
    if is_locked(data_dir / "log" / "lock"):
        raise ConfigError(f"a running node is using {data_dir}; stop it first")
