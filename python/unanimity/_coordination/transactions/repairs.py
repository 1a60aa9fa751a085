"""Keeps a block from overwriting a recovered commit that it cannot have seen.

A start may end while a store still lacks the commit of a dead process: a *repair*. Invariant: a
block that began before a repair finished replaces none of its keys, unless it has locked them.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING
from weakref import WeakSet

from ..._base.forks import live_members
from ..._base.timeouts import with_timeout
from ..._engine import HELD_LOCKS_KEY, Coordinator, guard_of, key_text, resource_of_key
from ..._exceptions import UnanimityError
from ..._runtime.loop_thread import waiting_thread
from ..._types import CoordinationRequest, CoordinationResult, Failure, TransactionState

if TYPE_CHECKING:
    from ..service import ServiceCore

UNSEEN_REPAIR = "transaction.aborted.unseen_repair"
_REPLACING = ("put", "delete")
# How long the journal may delay a block. Without its response, no repair counts as finished.
_READ_SECONDS = 2.0
_WAIT_SECONDS = 30.0

# The stores and keys that each repair changes, by its id.
_Keys = dict[str, set[tuple[str, str]]]


class Repairs:
    """The repairs that a service's start has left behind, until they have finished."""

    def __init__(self, found: list[tuple[str, str, list[str]]]) -> None:
        """Take the id, the store and the keys of each."""
        self.open: _Keys = {}
        for id, store, keys in found:
            if keys:
                self.open.setdefault(id, set()).update((store, key) for key in keys)
        self.blocks: WeakSet[UnseenRepairs] = WeakSet()

    async def refresh(self, service: ServiceCore) -> None:
        """Drop the repairs that have finished."""
        if self.open:
            with suppress(UnanimityError, asyncio.TimeoutError):
                asking = service._call_coordinator(Coordinator.unfinished, list(self.open))
                unfinished = set(await with_timeout(asking, _READ_SECONDS))
                self.open = {id: keys for id, keys in self.open.items() if id in unfinished}

    async def unseen(self, service: ServiceCore, locked: set[str]) -> UnseenRepairs:
        """Return the repairs that a block which begins now cannot see. It holds these locks."""
        await self.refresh(service)
        self.blocks.add(block := UnseenRepairs(self.open, locked))
        return block

    async def note_lock(self, service: ServiceCore, name: str) -> None:
        """Note a lock that the caller has acquired inside its open blocks."""
        for block in [it for it in live_members(self.blocks) if it.caller == _caller()]:
            block.locked.add(name)
            for id in block.keys.copy():
                if await _has_finished_under(service, id, name):
                    del block.keys[id]


class UnseenRepairs:
    """The repairs that had not finished when one block began."""

    def __init__(self, keys: _Keys, locked: set[str]) -> None:
        """Take the repairs, and the names of the locks around the block."""
        self.keys = keys.copy()
        self.locked = locked
        self.caller = _caller()
        self.overwritten: str | None = None
        """The id of the repair because of which the block was aborted."""

    def abort_of(self, request: CoordinationRequest) -> CoordinationResult | None:
        """Return the result of a request that would overwrite one of the repairs."""
        repair_of = {place: id for id, places in self.keys.items() for place in places}
        for operation in request.operations:
            store, key = operation.get("store"), operation.get("key")
            is_replacing = operation.get("type") in _REPLACING
            if not (is_replacing and isinstance(store, str)) or (key := key_text(key)) is None:
                continue
            id = repair_of.get((store, key))
            if id is not None and self.locked.isdisjoint((store, resource_of_key(store, key))):
                self.overwritten = id
                message = (
                    f"the block began before the store '{store}' had applied the recovered "
                    f"transaction {id}, and would overwrite its key '{key}'; no changes were "
                    "made; run the block again once that has finished, or lock the key before "
                    "you read it"
                )
                state, stores = TransactionState.ABORTED, request.participating_stores
                return CoordinationResult(
                    *(request.coordination_id, False, state, message, 0, stores, 0, 0),
                    code=UNSEEN_REPAIR,
                    failure=Failure("conflict", is_temporary=True),
                )
        return None

    async def wait(self, service: ServiceCore) -> None:
        """Wait for a while until that repair has finished, so that a new block can commit."""
        if self.overwritten is not None:
            with suppress(UnanimityError, asyncio.TimeoutError):
                await with_timeout(service._end_of(self.overwritten), _WAIT_SECONDS)


async def _has_finished_under(service: ServiceCore, id: str, name: str) -> bool:
    """Whether a repair has finished, and was submitted in a block with this lock."""
    with suppress(UnanimityError, asyncio.TimeoutError):
        record = await with_timeout(service._describe(id), _READ_SECONDS)
        if record is not None and record.completed_at is not None:
            notes = (it for it in record.metadata.get(HELD_LOCKS_KEY, ()) if isinstance(it, dict))
            guards = (guard for it in notes for guard, _ in it.get("guards", ()))
            return guard_of(name) in guards
    return False


def _caller() -> object:
    """Identify the task, or the thread of a blocking call."""
    waiting = waiting_thread()
    return ("task", id(asyncio.current_task())) if waiting is None else ("thread", waiting.ident)
