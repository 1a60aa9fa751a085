"""Changes one fact: locks and reads it, and commits its edit alone or in a transaction.

An edit that cannot affect other facts shares a coordination with those of other callers. Any other
edit needs locks that are not known in advance, and gets a transaction of its own.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import replace
from datetime import datetime
from functools import partial
from time import monotonic
from typing import TYPE_CHECKING, Any, TypeVar

from ..._coordination.transactions.retry_loop import Conflicts, retry
from ..._exceptions import InvalidRequest, TransactionAborted
from ..._governance.facts.links import FACT
from ..._governance.facts.marks import NOTED_IDS, OWNERS
from ..._governance.facts.owners import recorded
from ..._governance.facts.provenance import document_of
from ..storage.arguments import check_id, check_subject, check_text, embedded, plain_metadata
from ..storage.edits import (
    DELETE,
    Edit,
    LinkArguments,
    State,
    check_subject_kept,
    links_of,
    subjects_of,
)
from ..storage.history import checked_since
from ..storage.stores import PAUSE_SECONDS, TRIES_MAX
from .change_record import ChangeRecord
from .group_commit import Change, GroupedChanges
from .in_draft import part_of
from .plan import apply_edits

if TYPE_CHECKING:
    from ..._coordination.transactions.block import Transaction
    from ..._types import CoordinationResult
    from ..storage.stores import MemoryStores
    from .in_transaction import JoinedTransaction


Make = Callable[[Any], Awaitable[Edit | None]]
"""Returns the edit for a fact's current state, or None to leave it unchanged."""

_Answer = TypeVar("_Answer")
_NO_LINKS = LinkArguments()
_VOTE = "transaction.aborted.vote"
# The abort codes that a conflicting change can cause, which are worth a retry.
_TRANSIENT_CODES = (_VOTE, "transaction.aborted.deadlock")


class Editor:
    """The write path of a memory. Each method that takes `tx` starts the memory if necessary."""

    def __init__(self, stores: MemoryStores) -> None:
        """Change the stores of a memory."""
        self._stores = stores
        self._groups = GroupedChanges(self._coordinate)

    # ---- validating -----------------------------------------------------------------------------

    def checked_fact(
        self, id: str, text: str, metadata: Any, subject: str | None, since: datetime | None = None
    ) -> dict[str, Any]:
        """Validate and copy the arguments that describe a complete fact."""
        check_id(id)
        check_text(text)
        check_subject(subject)
        return {
            "text": text,
            "metadata": self.checked_metadata(metadata),
            "subject": subject,
            "since": checked_since(since, self._stores.history),
        }

    def checked_embedding(self, id: str, embedding: Any) -> Any:
        """Validate and copy the embedding of a complete fact. None is for the memory to compute."""
        stores = self._stores
        if embedding is None and stores.vectors is not None and stores.embeddings.embedder is None:
            raise InvalidRequest(
                f"the fact {id!r} needs an embedding, because the memory has a vector store; pass "
                "one, or pass an embedding function to Memory(embed=...)"
            )
        return stores.embeddings.checked(embedding)

    def checked_metadata(self, metadata: Any) -> dict[str, Any]:
        """Validate and copy a fact's metadata."""
        plain = plain_metadata(metadata)
        if self._stores.expiry is not None:
            self._stores.expiry.check(plain)
        return plain

    # ---- transactions ---------------------------------------------------------------------------

    def part_of(self, tx: Transaction) -> JoinedTransaction:
        """Return the memory's part of a transaction."""
        return part_of(self._stores, tx)

    async def join(self, tx: Transaction | None) -> JoinedTransaction | None:
        """Start the memory, and return its part of the caller's transaction, if there is one."""
        joined = None if tx is None else self.part_of(tx)
        await self._stores.start()
        return joined

    async def atomically(self, work: Callable[[Transaction], Awaitable[_Answer]]) -> _Answer:
        """Change several facts atomically with `work(tx)`, which is retried after a conflict."""

        async def attempt() -> _Answer:
            async with self._stores.service.transaction() as tx:
                return await work(tx)

        # A program that bypasses this journal may have changed a fact.
        return await retry(attempt, Conflicts(self._stores.patience, TRIES_MAX, [_VOTE]).recover)

    async def within(
        self, tx: Transaction | None, work: Callable[[JoinedTransaction], Awaitable[_Answer]]
    ) -> _Answer:
        """Run `work` in the caller's transaction, or else in a separate one."""
        if (joined := await self.join(tx)) is not None:
            return await work(joined)
        return await self.atomically(lambda own: work(self.part_of(own)))

    # ---- changing one fact ----------------------------------------------------------------------

    async def put(
        self,
        id: str,
        fact: Mapping[str, Any],
        embedding: Any,
        tx: Transaction | None,
        embed: Callable[[str], Awaitable[Any]],
        links: LinkArguments = _NO_LINKS,
    ) -> None:
        """Store a validated fact. If `embedding` is None and the text is new, `embed` is called."""

        async def make(old: State) -> Edit:
            check_subject_kept(f"the fact {id!r}", old, fact["subject"])
            made = embedding
            if made is None and (old is None or old["text"] != fact["text"]):
                made = await embed(fact["text"])
            await self._stores.embeddings.check_comparable(made)
            is_replaced = fact["subject"] is not None and (not old or old["text"] != fact["text"])
            return Edit(fact, made, links, renews=is_replaced or bool(links.derived_from))

        await self.change(id, make, tx, (fact["subject"],), derives=bool(links.derived_from))

    async def embed_again(self, id: str, embed: Callable[[str], Any]) -> None:
        """Replace the embedding of a fact, if that exists."""
        embeddings = self._stores.embeddings

        async def make(old: State) -> Edit | None:
            if old is None:
                return None
            embedding = embeddings.checked(await embedded(embed, old["text"]))
            await embeddings.check_comparable(embedding)
            return Edit({**old, "since": None}, embedding)

        await self.change(id, make, None)

    async def insert(self, id: str, edit: Edit, tx: Transaction | None) -> None:
        """Store a new fact. Its embedding is computed if the edit has none."""
        stores, joined = self._stores, await self.join(tx)
        if edit.embedding is None and edit.fact is not None:
            edit = replace(edit, embedding=await stores.embeddings.of_text(edit.fact["text"]))
        if joined is not None:
            return await self._insert_in(joined, id, edit)
        if edit.links.derived_from or self._may_change_document(id):
            return await self.within(None, partial(self._insert_in, id=id, edit=edit))
        # Lock before any other await, so that changes are applied in the order of their calls.
        with await stores.locks.acquire(id, subjects_of(edit.fact)) as locks:
            await stores.embeddings.check_comparable(edit.embedding)
            change = await self._change_of(id, None, edit, locks)
        try:
            await self._groups.run(change)
        except TransactionAborted as error:
            if error.code in _TRANSIENT_CODES and await stores.rows.read([id]):
                raise _exists(id, error.result) from error
            raise

    async def _insert_in(self, joined: JoinedTransaction, id: str, edit: Edit) -> None:
        await joined.read([id], subjects_of(edit.fact))
        await self._stores.embeddings.check_comparable(edit.embedding)
        joined.check_changeable(id)
        if joined.state(id) is not None:
            if not joined.may_be_repeat or id in joined.after:
                raise _exists(id)
            # A repeat finds its own fact, and must get its original result. For any other
            # transaction, the store rejects the duplicate.
            joined.before[id] = None
        await apply_edits(joined, {id: edit})

    async def delete(self, id: str, tx: Transaction | None) -> None:
        """Delete a fact, if it exists."""
        if (joined := await self.join(tx)) is not None:
            return await self._change_in(joined, id, _deletion, ())
        if self._stores.uses_old_state or recorded(
            old := (await self._stores.rows.read([id])).get(id)
        ):
            return await self.change(id, _deletion, None)
        subjects = subjects_of(old)
        locks = await self._stores.locks.acquire(id, subjects)
        await self._groups.run(Change(id, subjects, self._stores.writer.delete(id), locks))

    async def change(
        self,
        id: str,
        make: Make,
        tx: Transaction | None,
        new_subjects: Collection[str | None] = (),
        *,
        derives: bool = False,
    ) -> None:
        """Apply the edit that `make` returns. `derives` tells whether that names sources."""
        change_in = partial(self._change_in, id=id, make=make, subjects=new_subjects)
        if (joined := await self.join(tx)) is not None:
            return await change_in(joined)
        involves_others = derives or self._may_change_document(id)
        if involves_others or not await self._change_in_group(id, make, new_subjects):
            await self.within(None, change_in)

    def _may_change_document(self, id: str) -> bool:
        return self._stores.uses_old_state and document_of(id) is not None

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
        """Commit the edit. Returns False instead if the fact has sources, or is one."""
        stores = self._stores
        deadline, refusals = monotonic() + stores.patience, 0
        while True:
            # Read once to find the subject, then again while holding the locks.
            subject = await self._subject_of(id)
            with await stores.locks.acquire(id, {subject, *new_subjects}) as locks:
                old = (await stores.read_for_change([id])).get(id)
                if subjects_of(old) != (subject,):
                    continue
                if stores.links is not None and (
                    links_of(old).sources or await stores.links.derived_from(FACT, [id])
                ):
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
                is_changed = (await stores.read([id])).get(id) != old
                refusals += not is_changed
                if refusals == TRIES_MAX or not (is_changed or error.code in _TRANSIENT_CODES):
                    raise
                if monotonic() > deadline:
                    raise TransactionAborted(
                        f"the fact {id!r} was not changed: for {stores.patience:g} seconds, every "
                        "attempt conflicted with a concurrent change",
                        result=error.result,
                        hint=(
                            "try again, and use the same journal in all programs, so that their "
                            "changes are isolated from each other"
                        ),
                    ) from error
            await asyncio.sleep(PAUSE_SECONDS * refusals)

    async def _change_of(self, id: str, old: State, edit: Edit, locks: ExitStack) -> Change:
        stores = self._stores
        if stores.links is not None or recorded(old):
            edit = edit.resolved(old)
        edit = await stores.writer.with_owners(id, old, edit)
        operations = await stores.writer.write(id, old, edit)
        operations["rows"] += stores.writer.own_run([edit])
        if stores.log is not None:
            operations["rows"] += await ChangeRecord(stores).operations({id: old}, {id: edit})
        return Change(id, subjects_of(old, edit.fact), operations, locks.pop_all(), recorded(old))

    async def _subject_of(self, id: str) -> str | None:
        return subjects_of((await self._stores.rows.read([id])).get(id))[0]

    async def _coordinate(self, changes: Sequence[Change]) -> None:
        """Run one coordination for a group of changes."""
        noted: dict[str, Any] = {NOTED_IDS: [one for change in changes for one in change.noted]}
        if owners := [one for change in changes for one in change.owners]:
            noted[OWNERS] = owners
        async with self._stores.service.transaction(metadata=noted) as transaction:
            self._stores.add(transaction, (change.operations for change in changes))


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
