"""Changes one fact: locks and reads it, and commits its edit alone or in a transaction.

An edit that cannot affect other facts shares a coordination with those of other callers. Any other
edit needs locks that are not known in advance, and gets a transaction of its own.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import ExitStack
from functools import partial
from time import monotonic
from typing import TYPE_CHECKING, Any

from .._audit.records import NOTED_IDS
from .._exceptions import InvalidRequest, TransactionAborted
from .._facts.links import FACT
from .._facts.provenance import document_of
from .change_record import ChangeRecord
from .edits import DELETE, Edit, State, subjects_of
from .grouped import Change, GroupedChanges
from .plan import apply_edits

if TYPE_CHECKING:
    from .._types import CoordinationResult
    from ..memory import Memory
    from .joined import JoinedTransaction

__all__ = ["PAUSE_SECONDS", "TRANSIENT_CODES", "TRIES_MAX", "Editor", "Make", "missing"]

Make = Callable[[Any], Awaitable[Edit | None]]
"""Returns the edit for a fact's current state, or None to leave it unchanged."""

TRIES_MAX = 5
"""The maximum number of attempts to change or read a fact that is being changed concurrently."""
PAUSE_SECONDS = 0.02
TRANSIENT_CODES = ("transaction.aborted.vote", "transaction.aborted.deadlock")
"""The abort codes that a conflicting change can cause, which are worth a retry."""


class Editor:
    """The write path of a memory that has been started."""

    def __init__(self, memory: Memory) -> None:
        """Change the stores of `memory`."""
        self._memory = memory
        self._groups = GroupedChanges(self._coordinate)

    @property
    def uses_old_state(self) -> bool:
        """Whether a change has effects that depend on the state that it replaces."""
        return self._memory._links is not None or self._memory._log is not None

    async def read(
        self, ids: list[str], *, consistently: bool = False
    ) -> dict[str, dict[str, Any]]:
        """Read facts in order to change them."""
        memory = self._memory

        async def read() -> dict[str, dict[str, Any]]:
            return await memory._with_texts(await memory._rows.read(ids))

        if consistently or self.uses_old_state:
            # A killed process loses its locks before its last change has reached all stores.
            return await memory._whole.read(read, lambda _: ids)
        return await read()

    async def insert(self, id: str, edit: Edit, joined: JoinedTransaction | None) -> None:
        """Store a new fact."""
        memory = self._memory
        if joined is not None:
            return await self._insert_in(joined, id, edit)
        if edit.links.derived_from or self._may_change_document(id):
            return await self._separately(partial(self._insert_in, id=id, edit=edit))
        # Lock before any other await, so that changes are applied in the order of their calls.
        with await memory._locked([id], subjects_of(edit.fact), None) as locks:
            await memory._check_length(edit.embedding)
            change = await self._change_of(id, None, edit, locks)
        try:
            await self._groups.run(change)
        except TransactionAborted as error:
            if error.code in TRANSIENT_CODES and await memory._rows.read([id]):
                raise _exists(id, error.result) from error
            raise

    async def _insert_in(self, joined: JoinedTransaction, id: str, edit: Edit) -> None:
        await joined.read([id], subjects_of(edit.fact))
        await self._memory._check_length(edit.embedding)
        joined.check_changeable(id)
        if joined.state(id) is not None:
            if not joined.may_be_repeat or id in joined.after:
                raise _exists(id)
            # A repeat finds its own fact, and must get its original result. For any other
            # transaction, the store rejects the duplicate.
            joined.before[id] = None
        await apply_edits(joined, {id: edit})

    async def delete(self, id: str, joined: JoinedTransaction | None) -> None:
        """Delete a fact, if it exists."""
        if joined is not None:
            return await self._change_in(joined, id, _deletion, ())
        if self.uses_old_state:
            return await self.change(id, _deletion, None)
        subjects = (await self._subject_of(id),)
        locks = await self._memory._locked([id], subjects, None)
        await self._groups.run(Change(id, subjects, self._memory._writer.delete(id), locks))

    async def change(
        self,
        id: str,
        make: Make,
        joined: JoinedTransaction | None,
        new_subjects: Collection[str | None] = (),
        *,
        derives: bool = False,
    ) -> None:
        """Apply the edit that `make` returns. `derives` tells whether that names sources."""
        change_in = partial(self._change_in, id=id, make=make, subjects=new_subjects)
        if joined is not None:
            return await change_in(joined)
        involves_others = derives or self._may_change_document(id)
        if involves_others or not await self._change_in_group(id, make, new_subjects):
            await self._separately(change_in)

    def _may_change_document(self, id: str) -> bool:
        return self.uses_old_state and document_of(id) is not None

    async def _separately(self, work: Callable[[JoinedTransaction], Awaitable[None]]) -> None:
        await self._memory._atomically(lambda tx: work(self._memory._part_of(tx)))

    async def _change_in(
        self, joined: JoinedTransaction, id: str, make: Make, subjects: Collection[str | None]
    ) -> None:
        old = (await joined.read([id], subjects))[id]
        joined.check_changeable(id, deletes=make is _deletion)
        if (edit := await make(old)) is not None:
            await apply_edits(joined, {id: edit}, revised=[id] * bool(old and edit.fact))

    async def _change_in_group(
        self, id: str, make: Make, new_subjects: Collection[str | None]
    ) -> bool:
        """Commit the edit. Returns False instead if other facts are derived from this one."""
        memory = self._memory
        deadline, refusals = monotonic() + memory._patience, 0
        while True:
            # Read once to find the subject, then again while holding the locks.
            subject = await self._subject_of(id)
            with await memory._locked([id], {subject, *new_subjects}, None) as locks:
                old = (await self.read([id])).get(id)
                if subjects_of(old) != (subject,):
                    continue
                if memory._links is not None and await memory._links.derived_from(FACT, [id]):
                    return False
                if (edit := await make(old)) is None:
                    return True
                change = await self._change_of(id, old, edit, locks)
            try:
                await self._groups.run(change)
                return True
            except TransactionAborted as error:
                # We held the lock, so only a writer that uses another journal can have changed the
                # fact.
                is_changed = await memory._read(id) != old
                refusals += not is_changed
                if refusals == TRIES_MAX or not (is_changed or error.code in TRANSIENT_CODES):
                    raise
                if monotonic() > deadline:
                    raise TransactionAborted(
                        f"the fact {id!r} was not changed: for {memory._patience:g} seconds, every "
                        "attempt conflicted with a concurrent change",
                        result=error.result,
                        hint=(
                            "try again, and use the same journal in all programs, so that their "
                            "changes are isolated from each other"
                        ),
                    ) from error
            await asyncio.sleep(PAUSE_SECONDS * refusals)

    async def _change_of(self, id: str, old: State, edit: Edit, locks: ExitStack) -> Change:
        memory = self._memory
        if memory._links is not None:
            edit = edit.resolved(old)
        operations = await memory._writer.write(id, old, edit)
        if memory._log is not None:
            operations["rows"] += await ChangeRecord(memory).operations({id: old}, {id: edit})
        return Change(id, subjects_of(old, edit.fact), operations, locks.pop_all())

    async def _subject_of(self, id: str) -> str | None:
        return subjects_of((await self._memory._rows.read([id])).get(id))[0]

    async def _coordinate(self, changes: Sequence[Change]) -> None:
        """Run one coordination for a group of changes."""
        noted = {NOTED_IDS: [one for change in changes for one in change.noted]}
        async with self._memory.service.transaction(metadata=noted) as transaction:
            for change in changes:
                for name, operations in change.operations.items():
                    for operation in operations:
                        transaction.add(self._memory._names[name], **operation)


async def _deletion(old: State) -> Edit:
    return DELETE


def _exists(id: str, result: CoordinationResult | None = None) -> TransactionAborted:
    return TransactionAborted(
        f"the fact {id!r} already exists",
        result=result,
        code="memory.exists",
        retryable=False,
        hint="use revise() to update it, put() to replace it, or forget() to delete it first",
    )


def missing(id: str) -> InvalidRequest:
    """Return the error for a fact that must exist."""
    return InvalidRequest(
        f"the fact {id!r} does not exist; create it with remember() first", code="memory.missing"
    )
