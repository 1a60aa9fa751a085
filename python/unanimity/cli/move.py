"""`unanimity move`: move a file journal to PostgreSQL or a cluster while services are using it.

Finished coordinations are copied first. Then the old journal is retired, and every process that has
it open receives the new address. Once they have all closed it, the rest is copied and the new
journal is activated. Invariant: an interrupted move resumes where it stopped when the command is
run again.
"""

from __future__ import annotations

import time
from argparse import Namespace
from contextlib import suppress

from .._base.formatting import count_of
from .._base.journal_address import is_postgres_journal, shown_journal
from .._base.workflow_names import without_dispatchers
from .._coordination.older.blocks import Blocks
from .._engine import JournalMove
from .._exceptions import ConfigError, JournalError
from .._views.progress import Progress
from .journal import existing_journal, open_reader
from .output import UsageError, pairs, report, warn
from .raft import client_of, default_arguments
from .services import CLUSTER, is_in_cluster

_POLL_SECONDS = 0.1


def move_verb(arguments: Namespace) -> int:
    """Move the journal, or cancel an unfinished move."""
    old = arguments.old
    _check(arguments)
    move, new = _begin(arguments)
    facts = {"from": old, "to": new}
    if arguments.cancel:
        if move.has_arrived():
            raise ConfigError(
                f"cannot cancel: the journal has already moved to {move.label()}, and services "
                "may be using it there"
            )
        move.cancel()
        _print(arguments, {**facts, "state": "cancelled"}, "the old journal remains in use")
        return 0
    if move.has_arrived():
        _print(arguments, {**facts, "state": "moved"}, "the journal has already been moved")
        return 0
    _copy(move, old)
    if arguments.copy_only:
        words = "the old journal remains in use; run again without --copy-only to complete the move"
        _print(arguments, {**facts, "state": "copied"}, words)
        return 0
    move.end_old()
    _wait_for_others(move, old)
    still_open = without_dispatchers(move.hand_over())
    table = pairs({**facts, "open": len(still_open)})
    words = "the journal has moved; start the services with the new address"
    if arguments.leave_bus:
        words += f"\nthe event bus stays in its file; start the services with {_bus_argument(old)}"
    report(arguments, {**facts, "state": "moved", "open": still_open}, table, words)
    return 0


def _check(arguments: Namespace) -> None:
    old = arguments.old
    if (arguments.new is None) == (arguments.config is None):
        raise UsageError(
            "specify either NEW (a PostgreSQL address) or --config FILE (a node's configuration)"
        )
    if arguments.cancel and arguments.copy_only:
        raise UsageError("--cancel and --copy-only are mutually exclusive")
    if is_postgres_journal(old) or is_in_cluster(old):
        raise ConfigError(f"{shown_journal(old)} is not a file; only a file journal can be moved")
    if not (arguments.cancel or arguments.copy_only) and (blocks := Blocks(old).unfinished()):
        raise ConfigError(f"cannot move the journal: {blocks[0].problem}; {blocks[0].remedy}")


def _begin(arguments: Namespace) -> tuple[JournalMove, str]:
    """Start or resume the move. Also returns the display name of the destination."""
    new = arguments.journal if arguments.new is None else arguments.new
    if arguments.new is None and new == CLUSTER:
        move = _begin_to_cluster(existing_journal(arguments.old), arguments)
        return move, move.label()
    if not is_postgres_journal(new):
        raise _no_destination(arguments)
    if arguments.leave_bus:
        raise UsageError(
            "a move to PostgreSQL always includes the journal's event bus; omit --leave-bus"
        )
    return JournalMove(existing_journal(arguments.old), new), shown_journal(new)


def _no_destination(arguments: Namespace) -> ConfigError:
    if arguments.new is None:
        return ConfigError(
            f"according to {arguments.config}, the journal is the file {arguments.journal}; use "
            "a configuration that sets consensus.cluster_nodes and does not set journal"
        )
    return ConfigError(
        f"{shown_journal(arguments.new)} is not a PostgreSQL address; specify "
        "postgresql://user:password@host:5432/database, or --config FILE with the configuration "
        "of a cluster node"
    )


def _begin_to_cluster(old: str, arguments: Namespace) -> JournalMove:
    if not (arguments.leave_bus or arguments.cancel) and JournalMove.has_bus(old):
        raise ConfigError(
            f"the event bus next to {old} has events or groups, but a cluster cannot store an "
            "event bus. Use --leave-bus to keep it in its file, where services on this machine "
            f"can use it with {_bus_argument(old)}, or move the journal to PostgreSQL, which can "
            "store the bus too"
        )
    config = arguments.settings
    client = client_of(default_arguments(config))
    # Two clusters may share a name, but not their addresses.
    label = f"the cluster {config.cluster} ({', '.join(sorted(client._nodes))})"
    return JournalMove.to_cluster(old, client._native, client._nodes, label)


def _bus_argument(old: str) -> str:
    return f"event_bus=JournalEventBus({old!r})"


def _print(arguments: Namespace, facts: dict[str, str], words: str) -> None:
    report(arguments, facts, pairs(facts), words)


def _copy(move: JournalMove, old: str) -> None:
    total = 0
    # A retired journal cannot be counted. The total is needed only for the progress bar.
    with suppress(JournalError), open_reader(old) as reader:
        total = sum(reader.status()["states"].values())
    progress = Progress("copying", total)
    while count := move.copy():
        progress.step(count)
    progress.end()


def _wait_for_others(move: JournalMove, old: str) -> None:
    """Wait until no process has the old journal open, and report the processes that still do."""
    reported: list[str] = []
    while left := move.left():
        if left != reported:
            reported = left
            warn(
                f"{old} has been retired, but "
                f"{count_of(len(left), 'process still has', 'processes still have')} it open: "
                f"{', '.join(left)}. Stop those processes or restart them with the new address; "
                "this command will then continue"
            )
        time.sleep(_POLL_SECONDS)
