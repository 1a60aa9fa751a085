"""The running blocks and requests of all processes, as files next to the journal.

An entry need not be durable, because it counts only while its owner holds a file lock. Invariant:
work publishes its entry before it reads the others, so at least one of two sees the other.
A request that is near no block never changes its entry, so a notice on a board stands for that.
"""

from __future__ import annotations

import json
import time
from _thread import RLock
from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from ..._base.ids import mint
from .board import Board, clear_flags, notices_in
from .scopes import Outline, Scope, overlap, scopes_of_targets
from .storage import Claim, Storage, files_in, names_in, opened_like_folder

WAITING, ACTIVE, CLOSING = "waiting", "active", "closing"


@dataclass
class Entry:
    """A block or a request."""

    id: str
    name: str
    """The name of a block, or the id of a request."""
    is_block: bool
    scopes: list[Scope]
    parents: list[str] = field(default_factory=list)
    """The entries to which it belongs."""
    since: float = field(default_factory=time.time)
    state: str = WAITING
    waits_for: list[str] = field(default_factory=list)
    owner: str = ""

    def __str__(self) -> str:
        return f"the block '{self.name}'" if self.is_block else f"the request {self.name}"


class Entries:
    """Publishes the entries of one service, and reads those of all."""

    def __init__(self, storage: Storage) -> None:
        """Create nothing yet."""
        self._storage = storage
        self.board = Board(storage)
        # Unlike that of `threading`, gevent does not replace it.
        self._lock = RLock()
        self._published: dict[str, Entry] = {}
        self._owner = ""
        self._claim: Claim | None = None

    def _path(self, entry: Entry) -> Path:
        # Requests read only the entries of blocks, so the others are in another folder.
        folder = self._storage.log if entry.is_block else self._storage.copies
        return folder / f"{entry.owner}.{entry.id}.entry"

    def _claim_of(self, owner: str) -> Claim:
        return Claim(self._storage.log / f"{owner}.owner")

    def publish(self, entry: Entry, state: str, waits_for: Iterable[str] = ()) -> None:
        """Add an entry, or update it."""
        with self._lock:
            while self._claim is None:
                self._owner = mint()
                claim = self._claim_of(self._owner)
                self._claim = claim if claim.take() else None
            entry.owner, entry.state, entry.waits_for = self._owner, state, list(waits_for)
            self._published[(path := self._path(entry)).name] = entry
            if not self._storage.copies.exists():
                self._storage.make_folder()
            with opened_like_folder(draft := path.with_suffix(".new"), "wb") as file:
                file.write(json.dumps(entry, default=vars).encode())
            draft.replace(path)
        if entry.is_block and state != WAITING:
            clear_flags(self._storage)

    def withdraw(self, entry: Entry) -> None:
        """Remove an entry, if it is published. Works in any thread."""
        with self._lock:
            if self._published.pop((path := self._path(entry)).name, None) is not None:
                path.unlink(missing_ok=True)
            if not self._published and self._claim is not None:
                claim, self._claim = self._claim, None
                claim.release()

    def close(self) -> None:
        """Remove the entries of requests, when none is running any more."""
        self.board.close()
        for entry in (it for it in self.own() if not it.is_block):
            self.withdraw(entry)

    def own(self) -> list[Entry]:
        """Return the entries of this service. Those on the board lack their scopes."""
        shown = [Entry(id, it, False, [], state=ACTIVE) for id, it in self.board.names().items()]
        with self._lock:
            return [*self._published.values(), *shown]

    def read(self, *, with_requests: bool) -> list[Entry]:
        """Return the entries of live services, and remove the others."""
        folders = [self._storage.log, *[self._storage.copies] * with_requests]
        is_alive = {}
        own = self._published.copy()
        found = [it for it in own.values() if it.is_block or with_requests]
        names = ((at, {*names_in(at, ".entry", ".new")} - own.keys()) for at in folders)
        for folder, name in ((at, it) for at, others in names for it in others):
            path, owner = folder / name, name.partition(".")[0]
            if owner not in is_alive:
                is_alive[owner] = owner == self._owner or self._claim_of(owner).is_held()
            if not is_alive[owner]:
                path.unlink(missing_ok=True)
            elif path.suffix == ".entry" and (entry := _read(path)) is not None:
                found.append(entry)
        if with_requests:
            found += (_entry_of(*it) for it in notices_in(self._storage))
        return found

    def remove_dead(self) -> None:
        """Remove all that dead services have left."""
        self.read(with_requests=True)
        for path in files_in(self._storage.log, ".owner"):
            Claim(path).is_held()


def _entry_of(id: str, heading: dict[str, Any], notice: list[Any]) -> Entry:
    name, *targets = notice
    outlines = {
        store: Outline(**it | {"whole": Scope(**it["whole"])}) for store, it in heading.items()
    }
    return Entry(id, name, False, scopes_of_targets(outlines, targets), state=ACTIVE)


def _read(path: Path) -> Entry | None:
    try:
        fields = json.loads(path.read_bytes())
    except (FileNotFoundError, ValueError):
        # Only a power cut damages an entry, and its owner is then dead.
        return None
    fields["scopes"] = [Scope(**it) for it in fields["scopes"]]
    return Entry(**fields)


def running_names(entries: Iterable[Entry]) -> list[str]:
    """Return the names whose records belong to these entries, which have their claims."""
    return [it.name for it in entries if it.is_block and it.state != WAITING]


def stalled_by(block: Entry, entries: list[Entry]) -> dict[str, str]:
    """Return the work that has begun a block which waits for this block's request, and that one."""
    own = [it for it in entries if it.id in block.parents and not it.is_block]
    return {
        parent: waiter.id
        for waiter in entries
        if waiter.is_block and waiter.state == WAITING
        if any(it.id not in waiter.parents and overlap(it.scopes, waiter.scopes) for it in own)
        for parent in waiter.parents
        if parent not in block.parents
    }


def is_deadlock_victim(entry: Entry, entries: list[Entry]) -> bool:
    """Whether a waiting entry is the youngest of a cycle of waits."""
    by_id = {it.id: it for it in entries}
    older = [
        it for it in entries if it.state == WAITING and (it.since, it.id) < (entry.since, entry.id)
    ]

    def holds_up(waiter: Entry, holder: Entry | None) -> bool:
        if holder is None or holder.state == WAITING:
            return False
        is_same_request = not (waiter.is_block or holder.is_block) and waiter.name == holder.name
        return is_same_request or holder.id in waiter.parents

    reached, seen = [entry], set()
    while reached:
        for holder in map(by_id.get, reached.pop().waits_for):
            if holds_up(entry, holder):
                return True
            waiters = [it for it in older if it.id not in seen and holds_up(it, holder)]
            seen |= {it.id for it in waiters}
            reached += waiters
    return False
