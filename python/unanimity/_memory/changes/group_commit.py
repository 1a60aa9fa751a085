"""Batches the changes of several callers into one coordination, like a journal's group commit.

A coordination takes little longer for many facts than for one, and stores such as SQLite prepare
only one coordination at a time. So changes that arrive while a group is running wait, and form the
next group. Invariants: a change is applied to all stores or to none; if a store rejects a group,
each change is retried separately, so only the offending one fails; a group contains at most one
change per fact; a change's locks are held until its coordination has finished, even if its caller
was cancelled.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Mapping
from contextlib import ExitStack
from contextvars import Context, copy_context
from dataclasses import dataclass, field
from typing import Any

from ..._backends.locks.block_locks import LentLock, locks_to_confirm
from ..._coordination.transactions.retry_loop import REJECTIONS
from ..._exceptions import InvalidRequest, TransactionAborted

Operation = dict[str, Any]
_CHANGES_MAX = 64
# The next group starts after this delay, even if the previous one is still running.
_WAIT_SECONDS = 0.5


@dataclass(eq=False)
class Change:
    """One caller's change to one fact, with its operations for each store."""

    id: str
    subjects: Collection[str | None]
    """The fact's old and new subjects."""
    operations: Mapping[str, list[Operation]]
    locks: ExitStack = field(default_factory=ExitStack)
    """Closing this releases the change's locks."""
    owners: Collection[str] = ()
    """Its owners besides these subjects."""
    blocks: list[LentLock] = field(default_factory=locks_to_confirm)
    """The lock blocks around its caller. Only changes of the same blocks form a group."""
    context: Context = field(default_factory=copy_context)
    done: asyncio.Future[None] = field(
        default_factory=lambda: asyncio.get_running_loop().create_future()
    )

    @property
    def noted(self) -> list[list[str | None]]:
        """The ids and subjects that the journal records for `erase`."""
        return [[self.id, subject] for subject in self.subjects]


class GroupedChanges:
    """The queue of pending changes, and the running groups."""

    def __init__(self, coordinate: Callable[[list[Change]], Awaitable[None]]) -> None:
        """Use `coordinate` to commit a group of changes."""
        self._coordinate = coordinate
        self._waiting: list[Change] = []
        self._work: asyncio.Task[None] | None = None
        # The event loop keeps only weak references to its tasks.
        self._running: set[asyncio.Task[None]] = set()

    async def run(self, change: Change) -> None:
        """Wait until the change is in all stores. Raises the error if its coordination fails."""
        self._waiting.append(change)
        if self._work is None or self._work.done():
            # It serves every caller, so it must not inherit this one's context.
            self._work = Context().run(asyncio.ensure_future, self._run_groups())
        try:
            await change.done
        finally:
            if change in self._waiting:
                self._waiting.remove(change)
                change.locks.close()

    async def _run_groups(self) -> None:
        while self._waiting:
            # Let the callers of the previous group run, so that their next changes can join this
            # group.
            await asyncio.sleep(0)
            if group := self._next_group():
                running = group[0].context.run(asyncio.create_task, self._run_group(group))
                self._running.add(running)
                running.add_done_callback(self._running.discard)
                await asyncio.wait((running,), timeout=_WAIT_SECONDS)

    def _next_group(self) -> list[Change]:
        """Take the pending changes, at most one per fact.

        They are sorted by id, so that all groups lock rows in the same order.
        """
        group: dict[str, Change] = {}
        later = []
        for change in self._waiting:
            if change.done.cancelled():
                change.locks.close()
            elif (
                change.id in group
                or len(group) == _CHANGES_MAX
                or change.blocks != next(iter(group.values()), change).blocks
            ):
                later.append(change)
            else:
                group[change.id] = change
        self._waiting = later
        return [group[id] for id in sorted(group)]

    async def _run_group(self, group: list[Change]) -> None:
        """Commit the changes together, or one at a time if a store rejects the group."""
        try:
            error = await self._error_of(group)
            if len(group) > 1 and _is_rejection(error):
                # A cancelled caller's change must not be applied by a retry.
                alone = [change for change in group if not change.done.cancelled()]
                await asyncio.gather(*[self._run_group([change]) for change in alone])
                return
            for change in group:
                if change.done.cancelled():
                    continue
                if error is None:
                    change.done.set_result(None)
                else:
                    change.done.set_exception(error)
        finally:
            for change in group:
                change.locks.close()
                # This has an effect only if this task was cancelled, for example at loop shutdown.
                change.done.cancel()

    async def _error_of(self, group: list[Change]) -> BaseException | None:
        """Commit the changes, and return the error, if any."""
        try:
            await self._coordinate(group)
        except Exception as error:
            return error
        return None


def _is_rejection(error: BaseException | None) -> bool:
    """Whether a single change can have caused an error, unlike a timeout or an outage."""
    if isinstance(error, TransactionAborted):
        return error.code in REJECTIONS
    return isinstance(error, InvalidRequest)
