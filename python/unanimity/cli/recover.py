"""`unanimity recover`: open a journal with its stores and finish its open coordinations.

The journal records only the names of stores, so the command line must provide their addresses, or a
module that defines them as Python objects. Invariant: a coordination is recovered only if all of
its stores are given.
"""

from __future__ import annotations

import sys
from argparse import ArgumentTypeError, Namespace
from collections.abc import Callable, Collection
from importlib import import_module
from typing import TYPE_CHECKING, Any

from .._base.formatting import command, count_of, plain
from .._base.paths import exists
from .._engine import without_secrets
from .._exceptions import ConfigError
from .._observe.history.missing_stores import find_missing_stores
from .._observe.history.records import ALL, CoordinationRecord, RecoveryReport
from .._operate.control.stuck import future_of, open_coordinations
from .._types import TransactionState
from ..stores import classes_by_kind
from .journal import existing_journal, open_reader
from .output import pairs, print_json, say
from .services import all_in_cluster, call_service, is_in_cluster
from .values import address as address_from

if TYPE_CHECKING:
    from .._operate.control.client import ServiceClient
    from .._service import CoordinationService

_SHOWN_MAX = 20


def recover_verb(arguments: Namespace) -> int:
    """Run recovery and print the report."""
    journal = arguments.journal
    services = all_in_cluster(journal, arguments) if is_in_cluster(journal) else []
    stores = {row["store"]: None for service in services for row in service.stores()}
    if not services:
        stores = stores_of(arguments)
        journal = existing_journal(journal)
    if not stores:
        raise ConfigError(
            "recover requires the stores; specify --store NAME=KIND:WHERE for each one, or "
            "--stores MODULE:NAME"
        )
    open_now = _abandoned(journal)
    check_paths(stores, {name for one in open_now for name in one.participating_stores})
    if arguments.dry_run:
        return _preview(open_now, stores, as_json=arguments.json)
    reasons: dict[str, str] = {}
    if services:
        report = _recover_in_cluster(services)
    else:
        report, reasons = call_service(journal, stores, arguments.settings, _recover)
    still_open = _abandoned(journal)
    left = find_missing_stores(still_open, stores)
    # Coordinations that are still open although all their stores were given.
    unfinished = {
        one.coordination_id: reasons.get(one.coordination_id)
        or one.error_message
        or (future_of(one) if one._has_only_votes else "")
        for one in still_open
        if not set(one.participating_stores) - stores.keys()
    }
    done = {name: [id for id in ids if id not in unfinished] for name, ids in vars(report).items()}
    done["in_doubt"] = report.in_doubt
    if arguments.json:
        others = {"open": list(unfinished), "unserved": list(left.ids) if left else []}
        print_json({**done, **others, "reasons": {id: why for id, why in reasons.items() if why}})
    else:
        say(pairs({**{name: len(ids) for name, ids in done.items()}, "open": len(unfinished)}))
        for coordination_id in report.in_doubt:
            say(f"in doubt: {plain(coordination_id)}")
        _print_open({id: why for id, why in unfinished.items() if id not in report.in_doubt})
        if left is not None:
            say(str(left))
    return 1 if report.in_doubt or unfinished or left else 0


def _print_open(unfinished: dict[str, str]) -> None:
    """Print the coordinations that are still open, with the reasons."""
    for coordination_id in list(unfinished)[:_SHOWN_MAX]:
        why = unfinished[coordination_id] or "its stores have not finished their work yet"
        say(f"still open: {plain(coordination_id)}: {plain(why)}")
    if len(unfinished) > _SHOWN_MAX:
        say(f"and {len(unfinished) - _SHOWN_MAX} more; see `{command('stuck')}`")


def _preview(open_now: list[CoordinationRecord], stores: dict[str, Any], *, as_json: bool) -> int:
    """Print what would happen to each coordination, without changing anything."""
    outcomes = {}
    for record in open_now:
        if missing := sorted(set(record.participating_stores) - stores.keys()):
            outcome = f"it stays open because the stores {', '.join(missing)} were not specified"
        elif record.state is TransactionState.FAILED:
            outcome = f"it stays open because it needs an operator; see `{command('stuck')}`"
        else:
            outcome = future_of(record)
        outcomes[record.coordination_id] = outcome
    if as_json:
        print_json({"would": outcomes})
    else:
        say(
            "nothing was changed; without --dry-run, for "
            f"{count_of(len(outcomes), 'coordination')}:"
        )
        say(pairs(outcomes))
    return 0


def _abandoned(journal: str) -> list[CoordinationRecord]:
    """Return the open coordinations without a live owner."""
    with open_reader(journal) as reader:
        alive = reader.status()["instances_alive"]
        return [one for one in open_coordinations(reader, ALL) if one.owner not in alive]


def stores_of(arguments: Namespace) -> dict[str, Any]:
    """Create the stores given on the command line."""
    classes: dict[str, Callable[..., Any]] = {**classes_by_kind()}
    stores, found = stores_of_module(arguments.stores), addresses_of(arguments.store)
    return {**stores, **{it: classes[kind](where, name=it) for it, (kind, where) in found.items()}}


def check_paths(stores: dict[str, Any], used: Collection[str]) -> None:
    """Reject a path that does not exist: the store would create it and find nothing prepared."""
    for name in used:
        path: str | None = getattr(stores.get(name), "_path", None)
        if path is not None and not exists(path):
            raise ConfigError(
                f"the path {path} of the store '{name}' does not exist; check the path. Nothing "
                "was changed"
            )


async def _recover(service: CoordinationService) -> tuple[RecoveryReport, dict[str, str]]:
    """Run recovery. Returns the report and the errors of the coordinations that remain open."""
    report = await service.recover()
    reasons = {}
    for coordination_id in await service.list_active_coordinations():
        status = await service.get_coordination_status(coordination_id)
        reasons[coordination_id] = (status and status.error_message) or ""
    return report, reasons


def _recover_in_cluster(services: list[ServiceClient]) -> RecoveryReport:
    """Have each service recover the coordinations whose stores it has."""
    report = RecoveryReport()
    for service in services:
        for outcome, ids in service.work("recover").items():
            getattr(report, outcome).extend(ids)
    return report


def addresses_of(texts: list[str]) -> dict[str, tuple[str, str]]:
    """Return the kind and the address of each store, by name."""
    classes, found = classes_by_kind(), {}
    for text in texts:
        name, equals, address = text.partition("=")
        kind, colon, where = address.partition(":")
        if not (name and equals and colon and where) or kind not in classes:
            raise ConfigError(
                "--store must have the form NAME=KIND:WHERE, such as metadata=sqlite:metadata.db, "
                f"got {without_secrets(text)!r}; KIND is one of {', '.join(classes)}"
            )
        try:
            found[name] = kind, address_from(where) if classes[kind]._kind.has_server else where
        except ArgumentTypeError as error:
            raise ConfigError(f"--store {name}={kind}: {error}") from None
    return found


def object_of_module(text: str, what: str) -> Any:
    """Import the object named by MODULE:NAME; if it is callable, call it and return the result."""
    module_name, colon, name = text.partition(":")
    if not (module_name and colon and name):
        raise ConfigError(
            f"{what} must have the form MODULE:NAME, such as shop.stores:make, got {text!r}"
        )
    # As with `python -m`, modules in the working directory are found.
    sys.path.insert(0, "")
    try:
        module = import_module(module_name)
    except Exception as error:
        # Importing a user's module can raise any exception.
        raise ConfigError(
            f"cannot import {module_name} for {what} {text!r}: {type(error).__name__}: {error}"
        ) from error
    found = getattr(module, name, None)
    return found() if callable(found) else found


def stores_of_module(text: str | None) -> dict[str, Any]:
    """Return the stores that MODULE:NAME defines, or an empty dict if `text` is None."""
    if text is None:
        return {}
    stores = object_of_module(text, "--stores")
    if not isinstance(stores, dict):
        raise ConfigError(
            f"{text} must be a dict of stores or a function without arguments that returns one, "
            f"got {type(stores).__name__}"
        )
    return stores
