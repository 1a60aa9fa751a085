"""`unanimity gc`: remove old finished coordinations, as services do automatically.

It performs the same cleanup that a service runs periodically (`retention.finished_days`), but on
demand and for any age. The given stores forget the coordinations first. A coordination is kept if
another store would mistake a new one with its id for the old one: any store of a saga, an eventual
change or a run, and one with `forget_transactions`. A run is kept with its parts. Invariants:
open coordinations are never removed; each batch is a short transaction, so other writers can
proceed between batches; an interrupted run leaves the journal consistent.
"""

from __future__ import annotations

import asyncio
import sys
import time
from argparse import Namespace
from collections import Counter
from collections.abc import Sequence
from collections.abc import Set as AbstractSet
from dataclasses import dataclass
from datetime import datetime, timezone
from typing import TYPE_CHECKING, Any

from .._base.formatting import count_of
from .._base.workflow_names import INBOX_STORE, ORIGINAL_KEY, RUN_KEY, workflows_in
from .._config import CoordinationConfig, config_of
from .._config.node import data_dir_of, has_cluster, known_node_id
from .._coordination.internals import Internals
from .._engine import ERASURE_NOTE_KEY, Coordinator
from .._exceptions import ConfigError, ConsensusError
from .._observe.history.export import pages
from .._observe.history.records import history_filter
from .._views.progress import Progress
from .journal import existing_journal, open_journal
from .output import UsageError, pairs, print_json, say, size, warn
from .recover import check_paths, stores_of
from .services import all_in_cluster, call_service, is_in_cluster

if TYPE_CHECKING:
    from .._operate.control.deployment import Reader
    from .._service import CoordinationService

_DAY = 86_400.0
_WITHOUT_STEPS = ("two_phase_commit", "event_sourcing")


@dataclass(frozen=True)
class _Removal:
    """The number of coordinations removed (or removable), and kept. The kept include `notes`."""

    removed_count: int
    kept: int
    notes: int
    status: dict[str, Any]
    bytes_given_back: int = 0


def gc_verb(arguments: Namespace) -> int:
    """Remove old coordinations, or count them with --dry-run."""
    age = _age(arguments)
    is_clustered = is_in_cluster(arguments.journal)
    removal = (_remove_from_cluster if is_clustered else _remove_from_journal)(arguments, age)
    status, given_back = removal.status, removal.bytes_given_back
    results = {
        "older_than_seconds": age,
        "dry_run": arguments.dry_run,
        "old": removal.removed_count,
        "removed": 0 if arguments.dry_run else removal.removed_count,
        "kept": removal.kept,
        "bytes": status["bytes"],
        "bytes_free": status["bytes_free"],
        "bytes_given_back": given_back,
    }
    if arguments.json:
        print_json(results)
        return 0
    older = f"{age / _DAY:g} days" if age >= _DAY or age == 0 else f"{age:g} s"
    verb = "would remove" if arguments.dry_run else "removed"
    say(pairs({"finished, older than": older, verb: removal.removed_count}))
    if removal.kept > removal.notes:
        _print_kept(removal.kept - removal.notes, is_clustered=is_clustered)
    if removal.notes:
        say(
            f"kept {count_of(removal.notes, 'note')} of an incomplete erasure; run `unanimity "
            "erase` again until its receipt is complete"
        )
    _print_space(status["bytes"], status["bytes_free"], given_back)
    if arguments.shrink and status["bytes"] is None:
        engine = "a cluster compacts its log" if is_clustered else ("autovacuum reclaims the space")
        say(f"there is no file to shrink: {engine} automatically")
    return 0


def _print_kept(kept: int, *, is_clustered: bool) -> None:
    say(
        f"{count_of(kept, 'coordination')} "
        f"{'is' if kept == 1 else 'are'} kept, because of records in stores that "
        f"{'no single service here uses' if is_clustered else 'were not specified'}, or that are "
        "not responding; "
        + (
            "the services that use those stores will remove them (retention.finished_days)"
            if is_clustered
            else (
                "specify all of their stores (--store NAME=KIND:WHERE or --stores MODULE:NAME), "
                "or let the service remove them (retention.finished_days)"
            )
        )
    )


def _remove_from_journal(arguments: Namespace, age: float) -> _Removal:
    """Remove coordinations from a file or database journal, using the given stores."""
    began = time.monotonic()
    stores = stores_of(arguments)
    journal = existing_journal(arguments.journal)
    check_paths(stores, stores)
    with open_journal(journal) as reader:
        old = reader.count_ended(age)
        if arguments.dry_run:
            kept = _count_kept(reader, age, [stores.keys()], set(reader.self_clearing_stores()))
            notes = _count_notes(reader, age + time.monotonic() - began) if kept else 0
            return _Removal(max(0, old - kept), kept, notes, reader.status())

    def remove(config: CoordinationConfig | None) -> int:
        return call_service(journal, stores, config, lambda it: _remove(it, age, arguments, old))

    config, removed_count = arguments.settings, 0
    if old:
        try:
            is_needed = stores or (config is not None and has_cluster(config))
            removed_count = remove(_for_cleanup(config) if is_needed else None)
        except (ConfigError, ConsensusError) as error:
            if stores:
                raise
            warn(f"the cluster keeps the decisions of the removed coordinations: {error}")
            removed_count = remove(None)
    with open_journal(journal) as reader:
        kept = reader.count_ended(age + time.monotonic() - began)
        given_back = reader.shrink() if arguments.shrink else 0
        notes = _count_notes(reader, age + time.monotonic() - began) if kept else 0
        return _Removal(removed_count, kept, notes, reader.status(), given_back)


def _for_cleanup(config: CoordinationConfig | None) -> CoordinationConfig | None:
    """Make the command a client of the cluster, unless a node has its data on this machine."""
    if config is None or not has_cluster(config):
        return config
    folder = data_dir_of(config) if known_node_id(config) is not None else None
    has_node = folder is not None and is_in_cluster(folder)
    return config if has_node else config_of(config, {"cluster_client": True})


def _remove_from_cluster(arguments: Namespace, age: float) -> _Removal:
    """Have each running service remove the coordinations that only its own stores remember."""
    began = time.monotonic()
    services = all_in_cluster(arguments.journal, arguments)
    reader = services[0]
    old = reader.count_ended(age)
    counts: list[int] = []
    if arguments.dry_run:
        stores = [{row["store"] for row in service.stores()} for service in services]
        kept = _count_kept(reader, age, stores, set())
    else:
        for service in services:
            counts.append(service.work("remove_old", age=age + time.monotonic() - began))
        kept = reader.count_ended(age + time.monotonic() - began)
    notes = _count_notes(reader, age + time.monotonic() - began) if kept else 0
    removed_count = max(0, old - kept) if arguments.dry_run else sum(counts)
    return _Removal(removed_count, kept, notes, reader.status())


def _count_notes(reader: Reader, age: float) -> int:
    """Count the old coordinations in which an erasure has left its unfinished work."""
    until = datetime.fromtimestamp(max(0, time.time() - age), timezone.utc)
    chosen = history_filter(None, "two_phase_commit", None, None, 1, until=until)
    return sum(ERASURE_NOTE_KEY in row["metadata"] for row in pages(reader, chosen))


def _count_kept(
    reader: Reader, age: float, stores: Sequence[AbstractSet[str]], self_clearing: AbstractSet[str]
) -> int:
    """Count the coordinations that must be kept because no one set in `stores` has all their
    stores. A transaction does not need those that are `self_clearing`.
    """
    before, count, held = (time.time() - age) * 1e6, 0, Counter[str]()
    links = Counter[str]()
    # Parts are newer than their run, so they come first.
    for row in pages(reader, history_filter(None, None, None, None, 1)):
        if row["completed_at"] is None:
            # The parts of an open run do not count as old.
            count -= held[row["coordination_id"]]
        if row["completed_at"] is None or row["completed_at"] > before:
            continue
        run, names = row["metadata"].get(RUN_KEY), row["participating_stores"]
        needed = {it for it in names if it != INBOX_STORE and not workflows_in([it])}
        if run is None and row["coordination_type"] in _WITHOUT_STEPS:
            needed -= self_clearing
        is_clear = any(known >= needed for known in stores)
        if not is_clear or row["coordination_id"] in held or ERASURE_NOTE_KEY in row["metadata"]:
            count += 1 + links[row["coordination_id"]]
            held[run] += 1
        elif ORIGINAL_KEY in row["metadata"]:
            links[row["metadata"][ORIGINAL_KEY]] += 1
    return count


def retention_of(config: CoordinationConfig | None, reader: Reader) -> float | None:
    """Return for how many seconds finished coordinations are kept, or None for no limit."""
    if config is None or config.setting("retention.finished_days").where == "default":
        return reader.retention()
    days: float | None = config.retention.finished_days
    return None if days is None else days * _DAY


def _age(arguments: Namespace) -> float:
    age: float | None = arguments.older_than
    if age is None and is_in_cluster(arguments.journal):
        age = retention_of(arguments.settings, all_in_cluster(arguments.journal, arguments)[0])
    elif age is None:
        with open_journal(existing_journal(arguments.journal)) as reader:
            age = retention_of(arguments.settings, reader)
    if age is None:
        raise UsageError(
            "the configuration keeps finished coordinations forever, or version 0.5.0 has kept "
            "them for more than 30 days without recording how long; specify --older-than AGE"
        )
    return age


async def _remove(service: CoordinationService, age: float, arguments: Namespace, old: int) -> int:
    """Remove what can be removed of the `old` coordinations, and return their number."""
    began, internals, progress = time.monotonic(), Internals(service), Progress("removing", old)
    removal = asyncio.ensure_future(internals.remove_finished(age, arguments.batch))
    while sys.stderr.isatty() and not (await asyncio.wait([removal], timeout=1))[0]:
        left = await internals.call_engine(Coordinator.count_ended, age + time.monotonic() - began)
        progress.step_to(max(0, old - left))
    progress.step_to(await removal)
    progress.end()
    return removal.result()


def _print_space(total: int | None, free: int | None, given_back: int) -> None:
    if total is None or free is None:
        return
    say(pairs({"file size": size(total), "unused": size(free)}))
    if given_back:
        say(f"released {size(given_back)} of disk space")
    elif free > total // 4:
        say("unused space is reused before the file grows; use --shrink to release it")
