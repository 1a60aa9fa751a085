"""The commands that show locks: locks, deadlocks.

They read the locks from a lock manager's server. Without a server, `locks` reads the locks of open
coordinations from the journal, and `deadlocks` queries the running services. They take no locks and
change nothing. Invariant: the output, the picture and the exit code come from the same snapshot.
"""

from __future__ import annotations

import asyncio
from argparse import Namespace
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from .._backends.locks import LockInfo
from .._backends.locks.managers import PostgresLockManager, ZooKeeperLockManager
from .._backends.locks.services import holders_in, note_of_unlisted, parse, table_of_journal
from .._backends.locks.views import LockTable, WaitGraph
from .._coordination.builders import is_shared, lock_manager_of
from .._engine import JournalReader
from .._exceptions import JournalError, UnanimityError
from .journal import open_reader
from .output import UsageError, print_json, report
from .services import services_of

if TYPE_CHECKING:
    from .._backends.locks.native import NativeLockManager


def locks_verb(arguments: Namespace) -> int:
    """List lock holders and waiters. Returns 1 if the given resource has none."""
    if _has_server(arguments):
        table = _table_of_server(arguments, asyncio.run(_read_locks(arguments))[0])
    else:
        with open_reader(arguments.journal) as reader:
            table = table_of_journal(reader)
    wanted = arguments.resource
    chosen = table[:] = [info for info in table if wanted is None or info.resource_id == wanted]
    empty = "no locks are held" if wanted is None else f"no lock is held on {wanted}"
    report(arguments, chosen, str(table) if chosen or table.note else empty)
    return 0 if chosen or wanted is None else 1


def deadlocks_verb(arguments: Namespace) -> int:
    """Show the wait-for graph. Returns 1 if there is a deadlock."""
    if _has_server(arguments):
        infos, waits = asyncio.run(_read_locks(arguments))
        table = _table_of_server(arguments, infos)
        graph = WaitGraph(waits, table.wants())
        graph.processes = table.processes
    else:
        graph = _graph_of_services(arguments)
    if arguments.svg is not None:
        Path(arguments.svg).write_text(graph.to_svg(), encoding="utf-8")
    if arguments.json:
        print_json(graph.to_dict())
    elif arguments.dot:
        print(graph.to_dot(), end="")
    else:
        print(graph)
    return 1 if graph.circles() else 0


def _graph_of_services(arguments: Namespace) -> WaitGraph:
    """Read the waiters from running services; the journal does not record them."""
    why = "no running service on this machine is responding"
    try:
        with open_reader(arguments.journal) as reader:
            services = services_of(reader, arguments.journal)
    except JournalError as error:
        why, services = str(error), []
    if not services:
        raise UsageError(
            f"the journal does not record lock waiters, and {why}; specify the lock manager with "
            "--postgres DSN or --zookeeper HOSTS"
        )
    waits: dict[str, list[str]] = {}
    wants: dict[str, list[str]] = {}
    processes: dict[str, str] = {}
    for service in services:
        found = service.waits()
        waits.update(found["waits"])
        wants.update(found["wants"])
        processes.update(found.get("processes", {}))
    graph = WaitGraph(waits, wants)
    graph.processes = processes
    return graph


def _table_of_server(arguments: Namespace, infos: list[LockInfo]) -> LockTable:
    """Add what the journal knows to a server's locks. A lock manager needs no journal."""
    table = LockTable(infos)
    if arguments.postgres is not None or arguments.zookeeper is not None:
        kind = "zookeeper" if arguments.postgres is None else "postgres"
    else:
        kind = arguments.settings.lock_manager.backend or "zookeeper"
    with suppress(UnanimityError, UsageError), open_reader(arguments.journal) as reader:
        records = parse(reader.services()) if isinstance(reader, JournalReader) else []
        table.processes = holders_in(reader, infos, records)
        table.note = note_of_unlisted(it for it in records if it.kind != kind)
    return table


def _has_server(arguments: Namespace) -> bool:
    """Whether the arguments or the configuration specify a lock manager that has a server."""
    if arguments.postgres is not None or arguments.zookeeper is not None:
        return True
    return arguments.settings is not None and is_shared(arguments.settings)


async def _read_locks(arguments: Namespace) -> tuple[list[LockInfo], dict[str, list[str]]]:
    """Read the locks and the wait-for graph from the server."""
    manager: NativeLockManager
    if arguments.postgres is not None:
        manager = PostgresLockManager(arguments.postgres)
    elif arguments.zookeeper is not None:
        manager = ZooKeeperLockManager(arguments.zookeeper, arguments.root)
    else:
        manager = lock_manager_of(arguments.settings)  # type: ignore[assignment]
    async with manager:
        return await manager.list_locks(), await manager.wait_for_graph()
