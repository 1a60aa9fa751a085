"""The commands that pause and resume a store: pause, resume.

They call every running service on this machine that uses the journal and the store. Invariant: the
command fails if one of those services does not respond.
"""

from __future__ import annotations

from argparse import Namespace

from .._base.formatting import count_of, plain
from .._base.journal_address import shown_journal
from .._base.users import user_name
from .._exceptions import InvalidRequest
from .._operate.control.client import ServiceClient
from .journal import open_reader
from .output import report
from .services import services_of


def pause_verb(arguments: Namespace) -> int:
    """Pause a store in all running services."""
    services = _services_with_store(arguments)
    for service in services:
        service.pause(arguments.store, arguments.reason, user_name())
    return _print_outcome(arguments, "paused", services)


def resume_verb(arguments: Namespace) -> int:
    """Resume a store in all running services."""
    services = _services_with_store(arguments)
    for service in services:
        service.resume(arguments.store, user_name())
    return _print_outcome(arguments, "resumed", services)


def _services_with_store(arguments: Namespace) -> list[ServiceClient]:
    """Return the running services that have the store."""
    with open_reader(arguments.journal) as reader:
        services = services_of(reader, arguments.journal)
    all_stores: set[str] = set()
    found = []
    for service in services:
        names = {str(store["store"]) for store in service.stores()}
        all_stores |= names
        if arguments.store in names:
            found.append(service)
    if found:
        return found
    journal = shown_journal(arguments.journal)
    if not services:
        raise InvalidRequest(
            f"no running service that uses the journal {journal} is responding on this machine"
        )
    stores = ", ".join(sorted(all_stores)) or "none"
    raise InvalidRequest(
        f"no running service that uses the journal {journal} has a store named {arguments.store}; "
        f"known stores: {stores}"
    )


def _print_outcome(arguments: Namespace, what: str, services: list[ServiceClient]) -> int:
    text = f"{plain(arguments.store)} is {what} in {count_of(len(services), 'service')}"
    report(arguments, {"store": arguments.store, what: True, "services": len(services)}, text)
    return 0
