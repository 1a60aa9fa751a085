"""Changes to facts that join the caller's transaction.

Invariants: the transaction owns the locks on a fact and its subject, so it does not wait for
itself, and they are released when it ends; the journal records the ids and subjects, for `erase`; a
call that raises adds no operations.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from itertools import groupby
from operator import itemgetter
from typing import TYPE_CHECKING

from ..._base.batches import batches
from ..._coordination.internals import TransactionInternals
from ..._coordination.service_locks import KEYS_TOGETHER_MAX
from ..._coordination.transactions.block import Transaction
from ..._exceptions import InvalidRequest
from ..._governance.facts.marks import ERASURE_KEY, NOTED_IDS, OWNERS, lock_of_subject
from ..._governance.facts.owners import recorded, with_owners
from ..._governance.facts.provenance import SourceKey, chunks_of, document_of
from ..._service import CoordinationService
from ..._types import LockType
from ..storage.edits import Edit, State, links_of, subjects_of
from .change_record import ChangeRecord

if TYPE_CHECKING:
    from ..storage.stores import MemoryStores


class JoinedTransaction:
    """One memory's locks, reads and changes in one transaction."""

    is_draft = False

    def __init__(self, stores: MemoryStores, tx: Transaction) -> None:
        """Start without changes."""
        self.stores, self._tx = stores, tx
        self._locked: set[tuple[str, LockType]] = set()
        self._record = ChangeRecord(stores, tx)
        self.before: dict[str, State] = {}
        """The committed state of the facts that were read."""
        self.after: dict[str, State] = {}
        """The new state of the facts that were changed."""
        self.embeddings: dict[str, object] = {}
        """The new embeddings, as in `Edit`."""
        self.derived: defaultdict[SourceKey, set[str]] = defaultdict(set)
        """The changed facts that have or had each source."""
        self.chunks: defaultdict[str, set[str]] = defaultdict(set)
        """The changed chunks of each document."""
        self.planning = asyncio.Lock()
        """Serializes concurrent calls, each of which must see the effects of the others."""
        self.has_turn = False
        """Whether the transaction belongs to one write, which has already locked its facts."""
        self.calls: dict[str, asyncio.Event] = {}
        """For each fact or document, an event that is set when the latest call for it finishes."""
        self.unchecked: set[str] = set()
        """The new ids that the store must check, because neither an index nor a read does."""
        self._locking = asyncio.Lock()
        self._written: set[str] = set()
        # The subjects of the changed facts, and those whose replacement has been marked.
        self._subjects: dict[object, None] = {None: None}
        self._marked: set[object] = set()
        self._removes = self._adds = False

    @staticmethod
    def check(tx: object, service: CoordinationService) -> None:
        """Reject anything that is not a transaction of the memory's service."""
        if not isinstance(tx, Transaction):
            raise InvalidRequest(
                f"tx must be a transaction, got {type(tx).__name__}; pass the one from `async "
                "with service.transaction() as tx`, or, in a workflow, the one that a "
                "@durable.transaction() function receives"
            )
        if not TransactionInternals(tx).belongs_to(service):
            raise InvalidRequest(
                "tx belongs to a different service than the memory; start the transaction with "
                "memory.service.transaction(), or pass the transaction's service to "
                "Memory(service=...)"
            )

    @property
    def may_be_repeat(self) -> bool:
        """Whether an earlier transaction may have had the same id."""
        return not TransactionInternals(self._tx).has_generated_id

    async def lock(self, requests: Iterable[tuple[str, LockType]]) -> None:
        """Lock resources in the rows store until the transaction ends."""
        if not self._locked.issuperset(general := self.stores.locks.requests((), ())):
            async with self._locking:
                await self.lock_only(general)
        await self.lock_only(requests)

    async def announce(self, owners: Iterable[str]) -> None:
        """Make the erasures of these owners wait, unless all erasures already do."""
        # An erasure holds these locks while it waits for the general one.
        async with self._locking:
            if not self._locked.issuperset(self.stores.locks.requests((), ())):
                await self.lock_only(self.stores.locks.announcements(owners))

    async def lock_only(self, requests: Iterable[tuple[str, LockType]]) -> None:
        """Like `lock`, but without the general lock, which makes all erasures wait."""
        for mode, group in groupby(filter(self._lacks, dict.fromkeys(requests)), itemgetter(1)):
            for resources in batches([resource for resource, _ in group], KEYS_TOGETHER_MAX):
                await self._lock_in_order(resources, mode)

    async def _lock_in_order(self, resources: list[str], mode: LockType) -> None:
        """Lock the first, and then the others: together if all are free, or else one by one."""
        store, patience = self.stores.names["rows"], self.stores.patience
        tx, is_shared = TransactionInternals(self._tx), mode is LockType.SHARED
        keys = [it.removeprefix(f"{store}/") for it in resources]
        for index, resource in enumerate(resources):
            if self._lacks((resource, mode)):
                await self._tx.lock(store, keys[index], shared=is_shared, timeout_seconds=patience)
                self._locked.add((resource, mode))
                if index == 0 and keys[1:] and await tx.lock_if_free(store, keys[1:], mode):
                    self._locked.update((it, mode) for it in resources)

    def _lacks(self, request: tuple[str, LockType]) -> bool:
        return self._locked.isdisjoint({request, (request[0], LockType.EXCLUSIVE)})

    def unlocked(self, subjects: Iterable[str | None]) -> list[str]:
        """Return the subjects that the transaction has not locked yet."""
        store, known = self.stores.names["rows"], (it for it in subjects if it is not None)
        return [
            it for it in known if (lock_of_subject(store, it), LockType.SHARED) not in self._locked
        ]

    async def exclude_erasures(self) -> None:
        """Prevent the erasure of any subject until the transaction ends."""
        await self.lock([(f"{self.stores.names['rows']}/{ERASURE_KEY}", LockType.SHARED)])

    async def lock_documents(self, documents: Iterable[str], mode: LockType) -> None:
        """Lock the sets of these documents' chunks."""
        await self.lock((self.stores.locks.name("source", it), mode) for it in sorted(documents))

    async def read(
        self,
        ids: Collection[str],
        subjects: Collection[str | None] = (),
        mode: LockType = LockType.EXCLUSIVE,
    ) -> dict[str, State]:
        """Lock facts, their subjects and further `subjects`, and return the facts' states."""
        stores = self.stores
        if stores.uses_old_state and mode is LockType.EXCLUSIVE:
            # `put_document` takes these locks in the same order.
            await self.lock_documents(set(filter(None, map(document_of, ids))), mode)
        await self.lock(stores.locks.requests(sorted(ids), subjects, mode))
        locked = {None, *subjects}
        while unread := [id for id in ids if id not in self.before]:
            found = await (
                stores.read(unread, consistently=True)
                if self.is_draft
                else stores.read_for_change(unread)
            )
            if unlocked := set(subjects_of(*found.values())) - locked:
                await self.lock(stores.locks.requests((), unlocked))
                locked |= unlocked
                if stores.links is None:
                    # The facts may have been erased before their subjects were locked.
                    continue
            for id in unread:
                self.before.setdefault(id, found.get(id))
        return {id: self.state(id) for id in ids}

    def state(self, id: str) -> State:
        """Return the state of a fact that was read, including this transaction's changes."""
        return self.after[id] if id in self.after else self.before[id]

    def attribute(self, id: str, owners: Iterable[str]) -> None:
        """Add owners to the state that an edit is about to replace."""
        states = self.after if id in self.after else self.before
        states[id] = with_owners(states[id], owners)

    async def chunks_of(self, document: str) -> set[str]:
        """Return the ids of a document's chunks, including this transaction's changes."""
        changed = self.chunks[document]
        stored = await chunks_of(self.stores.rows.table, document)
        return (stored - changed) | {id for id in changed if self.after[id] is not None}

    def depend_on(self, ids: Collection[str], document: str | None = None) -> None:
        """Note that the caller relies on these facts, or all chunks. The locks ensure that."""

    def check_changeable(self, id: str, *, deletes: bool = False) -> None:
        """Raise if the transaction already writes this fact."""
        if id in self._written and not deletes:
            raise InvalidRequest(
                f"this transaction already changes the fact {id!r}; make all changes to the fact "
                "in a single call"
            )

    async def add(self, edits: Mapping[str, Edit]) -> None:
        """Add the operations of edits whose links are final."""
        stores, tx = self.stores, TransactionInternals(self._tx)
        changes = [await stores.writer.write(id, self.state(id), it) for id, it in edits.items()]
        changes.append({"rows": await self._record.operations(self.before, edits)})
        checks = {"rows": [stores.rows.require_absent(id) for id in edits if id in self.unchecked]}
        self.unchecked.difference_update(edits)
        stores.add(self._tx, [checks, *changes, {"rows": stores.writer.own_run(edits.values())}])
        if owners := {
            it for id in edits for it in recorded(self.state(id)) | recorded(edits[id].fact)
        }:
            tx.extend_metadata(OWNERS, sorted(owners - {*tx.request.metadata.get(OWNERS, ())}))
        noted = [(id, it) for id in edits for it in subjects_of(self.state(id), edits[id].fact)]
        tx.extend_metadata(NOTED_IDS, map(list, noted))
        self._subjects |= dict.fromkeys(subject for _, subject in noted)
        for id, edit in edits.items():
            self._removes |= edit.fact is None or self.state(id) is not None
            self._adds |= edit.fact is not None
        self._track(edits)
        if self._removes and self._adds and len(self.after) > 1:
            for subject in [it for it in self._subjects if it not in self._marked]:
                self._marked.add(subject)
                stores.whole.mark_replacement(tx, subject)

    def _track(self, edits: Mapping[str, Edit]) -> None:
        for id, edit in edits.items():
            self.after[id] = edit.fact
            if edit.embedding is not None:
                self.embeddings[id] = edit.embedding
            for source in links_of(edit.fact).sources:
                self.derived[source.kind, source.name].add(id)
            if document := document_of(id):
                self.chunks[document].add(id)
            if edit.fact is None:
                self._written.discard(id)
            elif not edit.is_indirect:
                self._written.add(id)
