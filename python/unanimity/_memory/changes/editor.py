"""Changes one fact: locks and reads it, and commits its edit alone or in a transaction.

An edit that cannot affect other facts shares a coordination with those of other callers. Any other
edit needs locks that are not known in advance, and gets a separate transaction. Each method
that writes takes its `Turn` before its first `await`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import replace
from datetime import datetime
from functools import partial
from time import monotonic
from typing import TYPE_CHECKING, Any, TypeVar

from ..._coordination.internals import TransactionInternals
from ..._coordination.transactions.retry_loop import Conflicts, retry
from ..._exceptions import InvalidRequest, InvalidUse, TransactionAborted
from ..._governance.drafts.recording import DraftTransaction, is_recording
from ..._governance.facts.links import FACT
from ..._governance.facts.marks import ERASURE_KEY, NOTED_IDS, OWNERS
from ..._governance.facts.owners import recorded
from ..._governance.facts.provenance import document_of
from ..._types import LockType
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
from .documents import Document, DocumentChanges
from .group_commit import Change, GroupedChanges
from .in_draft import part_of
from .plan import apply_edits
from .reverts import log_of, revert
from .turns import Turn, meanwhile, turn_in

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

    def check_reviewed(self, method: str, tx: Transaction | None = None) -> None:
        """Reject a change that a draft's function makes outside the draft."""
        if not isinstance(tx, DraftTransaction) and is_recording(self._stores.service):
            raise InvalidUse(
                f"{method}() was called without tx= in a draft's function, or with another "
                "transaction, so it would take effect without a review; pass the draft's tx to a "
                "method of the Memory, or make the change outside that function"
            )

    def part_of(self, tx: Transaction) -> JoinedTransaction:
        """Return the memory's part of a transaction."""
        return part_of(self._stores, tx)

    async def join(self, tx: Transaction | None) -> JoinedTransaction | None:
        """Start the memory, and return its part of the caller's transaction, if there is one."""
        joined = None if tx is None else self.part_of(tx)
        await self._stores.start()
        return joined

    async def atomically(
        self, work: Callable[[Transaction], Awaitable[_Answer]], turn: Turn | None = None
    ) -> _Answer:
        """Change several facts atomically with `work(tx)`, which is retried after a conflict."""

        async def attempt() -> _Answer:
            transaction = self._stores.service.transaction()
            if turn is not None:
                await turn.take_with_subjects()
                TransactionInternals(transaction).request.coordination_id = turn.place.lend()
                self.part_of(transaction).has_turn = True
            try:
                async with transaction as tx:
                    return await work(tx)
            except Exception:
                if turn is not None:
                    turn.place.give_back()
                raise

        # A program that bypasses this journal may have changed a fact.
        return await retry(attempt, Conflicts(self._stores.patience, TRIES_MAX, [_VOTE]).recover)

    async def _in_turn(
        self, turn: Turn, work: Callable[[JoinedTransaction], Awaitable[_Answer]]
    ) -> _Answer:
        return await self.atomically(lambda tx: work(self.part_of(tx)), turn)

    # ---- changing several facts -----------------------------------------------------------------

    async def put_document(
        self,
        source: str,
        subject: str | None,
        facts: dict[str, dict[str, Any]],
        tx: Transaction | None,
    ) -> DocumentChanges:
        """Replace the chunks of a source."""
        document = Document(self._stores, source, subject, facts)
        if tx is not None:
            async with turn_in(joined := self.part_of(tx), (), [subject], documents=[source]):
                await document.prepare(joined.after)
                return await document.replace(joined)
        with Turn(self._stores, (), [subject], documents=[source]) as turn:
            await turn.reserve()
            await document.prepare()
            return await self._in_turn(turn, document.replace)

    async def revert(self, change: str, tx: Transaction | None) -> None:
        """Undo a change in the log."""
        if tx is not None:
            joined = self.part_of(tx)
            await self._stores.start()
            return await revert(joined, change)
        log, erasure = log_of(self._stores), f"{self._stores.names['rows']}/{ERASURE_KEY}"
        with Turn(self._stores, None, others=[(erasure, LockType.SHARED)]) as turn:
            await self._stores.start()
            turn.ids = sorted({it["id"] for it in await log.read([change], with_saved=False)})
            await self._in_turn(turn, lambda own: revert(own, change))

    # ---- changing one fact ----------------------------------------------------------------------

    async def put(
        self,
        id: str,
        fact: Mapping[str, Any],
        embedding: Any,
        tx: Transaction | None,
        embed: Callable[[str], Awaitable[Any]],
        links: LinkArguments = _NO_LINKS,
        turn: Turn | None = None,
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

        await self.change(id, make, tx, [fact["subject"]], links.derived_from or (), turn)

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
        stores, subjects, sources = self._stores, subjects_of(edit.fact), edit.links.derived_from
        joined = None if tx is None else self.part_of(tx)
        embeds = edit.embedding is None and stores.embeddings.embedder is not None

        async def with_embedding() -> Edit:
            assert edit.fact is not None, "an insert has a fact"
            await stores.start()
            return replace(edit, embedding=await stores.embeddings.of_text(edit.fact["text"]))

        with meanwhile(with_embedding()) if embeds else nullcontext() as embedding:
            if joined is not None:
                async with turn_in(joined, [id], subjects, sources=sources or ()):
                    return await self._insert_in(joined, id, await embedding if embedding else edit)
            with self._turn(id, subjects, sources or ()) as turn:
                await turn.take(is_final=False)
                is_grouped = not (sources or self._may_change_document(id))
                # A transaction reads the fact itself.
                checks = is_grouped and not stores.rows.has_unique_ids
                stored: Mapping[str, State] = {}
                # Otherwise an erasure would have to wait for the model, regardless of its subject.
                if embeds or turn.place.may_follow_erasure or checks:
                    stored = await turn.reserve(stores.read_for_change if checks else None)
                holder = turn.place.holder
                complete = await embedding if embedding else edit
                if not is_grouped:
                    return await self._in_turn(turn, partial(self._insert_in, id=id, edit=complete))
                await turn.take()
                # Each read scans the table. An id that was free stays free while it is locked.
                may_exist = checks and (stored or turn.place.holder is not holder)
                if may_exist and await turn.read(stores.read_for_change):
                    raise _exists(id)
                await self._insert_in_group(id, complete, turn)

    def _turn(self, id: str, subjects: Collection[str | None], sources: Collection[str]) -> Turn:
        is_grouped = not (sources or self._may_change_document(id))
        return Turn(self._stores, [id], subjects, sources=sources, is_grouped=is_grouped)

    async def _insert_in_group(self, id: str, edit: Edit, turn: Turn) -> None:
        await self._stores.embeddings.check_comparable(edit.embedding)
        try:
            await self._groups.run(await self._change_of(id, None, edit, turn))
        except TransactionAborted as error:
            if error.code in _TRANSIENT_CODES and await self._stores.rows.read([id]):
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
        if joined.may_be_repeat and not self._stores.rows.has_unique_ids:
            joined.unchecked.add(id)
        await apply_edits(joined, {id: edit})

    async def delete(self, id: str, tx: Transaction | None, turn: Turn | None = None) -> None:
        """Delete a fact, if it exists. Pass a `turn` if the caller has taken one for the fact."""
        if tx is not None:
            return await self.change(id, _deletion, tx)
        stores = self._stores
        with nullcontext(turn) if turn else self._turn(id, (), ()) as own:
            await stores.start()
            if stores.uses_old_state or recorded(old := (await own.read(stores.rows.read)).get(id)):
                return await self.change(id, _deletion, None, turn=own)
            await self._groups.run(
                Change(id, subjects_of(old), stores.writer.delete(id), own.kept())
            )

    async def change(
        self,
        id: str,
        make: Make,
        tx: Transaction | None,
        new_subjects: Collection[str | None] = (),
        sources: Collection[str] = (),
        turn: Turn | None = None,
    ) -> None:
        """Apply the edit that `make` returns, which derives the fact from `sources`."""
        change_in = partial(self._change_in, id=id, make=make, subjects=new_subjects)
        if tx is not None:
            async with turn_in(joined := self.part_of(tx), [id], new_subjects, sources=sources):
                return await change_in(joined)
        with nullcontext(turn) if turn else self._turn(id, new_subjects, sources) as own:
            await self._stores.start()
            involves_others = sources or self._may_change_document(id)
            if involves_others or not await self._change_in_group(id, make, own):
                await self._in_turn(own, change_in)

    def _may_change_document(self, id: str) -> bool:
        return self._stores.uses_old_state and document_of(id) is not None

    async def _change_in(
        self, joined: JoinedTransaction, id: str, make: Make, subjects: Collection[str | None]
    ) -> None:
        old = (await joined.read([id], subjects))[id]
        joined.check_changeable(id, deletes=make is _deletion)
        if (edit := await make(old)) is not None:
            await apply_edits(joined, {id: edit}, revised=[id] * bool(old and edit.fact))

    async def _change_in_group(self, id: str, make: Make, turn: Turn) -> bool:
        """Commit the edit. Returns False instead if the fact has sources, or is one."""
        stores = self._stores
        deadline, refusals = monotonic() + stores.patience, 0
        while True:
            old = (await turn.read(stores.read_for_change)).get(id)
            if stores.links is not None and (
                links_of(old).sources or await stores.links.derived_from(FACT, [id])
            ):
                return False
            if (edit := await make(old)) is None:
                return True
            change = await self._change_of(id, old, edit, turn)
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

    async def _change_of(self, id: str, old: State, edit: Edit, turn: Turn) -> Change:
        stores = self._stores
        if stores.links is not None or recorded(old):
            edit = edit.resolved(old)
        edit = await stores.writer.with_owners(id, old, edit)
        operations = await stores.writer.write(id, old, edit)
        operations["rows"] += stores.writer.own_run([edit])
        if stores.log is not None:
            operations["rows"] += await ChangeRecord(stores).operations({id: old}, {id: edit})
        return Change(id, subjects_of(old, edit.fact), operations, turn.kept(), recorded(old))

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
