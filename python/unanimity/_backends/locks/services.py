"""The records in which live services name their processes and their lock managers.

The engine stores and compares them (`protocol/service_record.rs`). Invariant: a record contains no
password.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, fields
from time import time_ns
from typing import TYPE_CHECKING

from ..._base.ids import is_minted_by, mint, this_process
from ..._engine import without_secrets

if TYPE_CHECKING:
    from .native import NativeLockManager

_LABELS = {
    "journal": "the locks of the journal file",
    "raft": "the locks of the cluster",
    "local": "the locks of its own process",
}


@dataclass(frozen=True)
class ServiceRecord:
    """A live service. The fields are described in the engine."""

    instance: str
    id: str
    process: str
    kind: str
    label: str
    address: str | None
    root: str | None
    space: str | None
    is_default: bool
    lacks: Sequence[str]


def new_record(manager: NativeLockManager, is_default: bool, stores: Mapping[str, object]) -> str:
    """Describe a service for the engine, as JSON."""
    # A command only parses records, and needs no manager.
    from .managers import PostgresLockManager, ZooKeeperLockManager

    kind = manager._kind
    label = _LABELS.get(kind, f"the lock manager {type(manager).__name__}")
    address = root = None
    if kind == "local":
        root = f"{id(manager):x}"
    elif isinstance(manager, PostgresLockManager):
        address = without_secrets(manager._dsn)
        label = f"the locks in PostgreSQL at {address}"
    elif isinstance(manager, ZooKeeperLockManager):
        address = without_secrets(manager.zk_connection_string)
        root = manager.lock_root_path
        label = f"the locks in ZooKeeper at {address}, under {root}"
    shared = [name for name, it in stores.items() if getattr(it, "is_volatile", False) is not True]
    return json.dumps(
        {
            "format": 1,
            "id": mint(),
            "process": this_process(),
            "kind": kind,
            "label": label,
            "address": address,
            "root": root,
            "is_default": is_default,
            "started_at": time_ns() // 1000,
            "stores": dict.fromkeys(shared),
        }
    )


def parse(rows: Iterable[Sequence[str]]) -> list[ServiceRecord]:
    """Convert the result of `services()`."""
    found = ({"lacks": (), **json.loads(text), "instance": instance} for instance, text in rows)
    return [ServiceRecord(*(it[field.name] for field in fields(ServiceRecord))) for it in found]


def note_of_unlisted(records: Iterable[ServiceRecord]) -> str | None:
    """Say that a list of locks lacks those of these services, if there are any."""
    processes = {it.label: it.process for it in records}
    uses = [f"process {process} uses {label}" for label, process in processes.items()]
    return f"another lock manager is in use: {'; '.join(uses)}" if uses else None


def processes_of(
    requesters: Iterable[str], records: Sequence[ServiceRecord], owners: Mapping[str, str]
) -> dict[str, str]:
    """Name the processes of requesters. `owners` has the instances of open coordinations."""
    by_instance = {it.instance: it.process for it in records}
    known = {this_process(), *by_instance.values()}
    found = {}
    for requester in requesters:
        minters = (it for it in known if is_minted_by(requester, it))
        if process := by_instance.get(owners.get(requester, "")) or next(minters, None):
            found[requester] = process
    return found
