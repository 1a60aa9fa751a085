"""The commands that show locks: locks, deadlocks.

They take no locks and change nothing. Invariant: the output, the picture and the exit code come
from the same snapshot.
"""

from __future__ import annotations

from argparse import Namespace
from contextlib import closing
from dataclasses import replace
from pathlib import Path

from .._backends.locks.managers import PostgresLockManager, ZooKeeperLockManager
from .._backends.locks.native import NativeLockManager
from .._coordination.builders import is_shared
from .._exceptions import JournalError, LockError
from .._operate.control.locks import NO_JOURNAL, Locks
from .journal import open_deployment
from .output import UsageError, print_json, report, warn
from .services import deployment_at


def locks_verb(arguments: Namespace) -> int:
    """List lock holders and waiters. Returns 1 if the given resource has none."""
    if (locks := _on_server(arguments)) is None:
        with open_deployment(arguments) as deployment:
            try:
                locks = deployment.locks()
            except LockError as error:
                # The journal still has the locks of the open coordinations.
                locks = Locks(deployment.reader.locks(), {}, str(error))
    wanted = arguments.resource
    table = locks.table(wanted)
    empty = "no locks are held" if wanted is None else f"no lock is held on {wanted}"
    report(arguments, list(table), str(table) if table or table.note else empty)
    return 0 if table or wanted is None else 1


def deadlocks_verb(arguments: Namespace) -> int:
    """Show the wait-for graph. Returns 1 if there is a deadlock."""
    locks = _on_server(arguments) or _of_services(arguments)
    if not locks.is_complete:
        warn(f"the graph may be incomplete, because {locks.note}")
    graph = locks.graph()
    if arguments.svg is not None:
        Path(arguments.svg).write_text(graph.to_svg(), encoding="utf-8")
    if arguments.json:
        print_json(graph.to_dict())
    elif arguments.dot:
        print(graph.to_dot(), end="")
    else:
        print(graph)
    return 1 if graph.circles() else 0


def _of_services(arguments: Namespace) -> Locks:
    why = "no running service on this machine is responding"
    try:
        with open_deployment(arguments) as deployment:
            if deployment.services():
                locks = deployment.locks()
                # A service that is hung may be the one that has the deadlock.
                if failure := locks.failure or "; ".join(deployment.probe_errors()):
                    raise LockError(failure)
                return locks
    except JournalError as error:
        why = str(error)
    raise UsageError(
        f"the journal does not record lock waiters, and {why}; specify the lock manager with "
        "--postgres DSN or --zookeeper HOSTS"
    )


def _on_server(arguments: Namespace) -> Locks | None:
    """Read the lock server that the arguments or the configuration name. It needs no journal."""
    server: NativeLockManager | None = None
    if arguments.postgres is not None:
        server = PostgresLockManager(arguments.postgres)
    elif arguments.zookeeper is not None:
        server = ZooKeeperLockManager(arguments.zookeeper, arguments.root)
    elif arguments.settings is None or not is_shared(arguments.settings):
        return None
    with closing(deployment_at(arguments.journal, None, arguments.settings)) as deployment:
        locks = deployment.locks(server)
    return replace(locks, note=None) if locks.note == NO_JOURNAL else locks
