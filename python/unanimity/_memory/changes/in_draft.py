"""A memory's part of a draft.

It records states instead of operations, so that the history gets the time of the apply, and the
effects on derived facts can be checked again. Invariant: exactly the shown edits are applied.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from ..._coordination.internals import TransactionInternals
from ..._governance.draft_tables import OWNER, SUBJECT, Name
from ..._governance.drafts.changes import KeyChange
from ..._governance.drafts.recording import Contribution, DraftTransaction, changed_twice
from ..._governance.facts.owners import owners_of, recorded
from ..._governance.facts.provenance import digest_of, document_version
from ..._types import LockType
from ..storage.edits import (
    NO_EMBEDDING,
    Edit,
    State,
    StoredEmbedding,
    decoded,
    encoded,
    links_of,
    shown_pair,
)
from ..storage.embeddings import embedding_in
from .change_record import read_overwritten
from .in_transaction import JoinedTransaction
from .transitions import Transition, apply_transitions, inverse

if TYPE_CHECKING:
    from ..._coordination.transactions.block import Transaction
    from ..storage.stores import MemoryStores


def part_of(stores: MemoryStores, tx: Transaction) -> JoinedTransaction:
    """Return the memory's part of a caller's transaction, which may be that of a draft."""
    JoinedTransaction.check(tx, stores.service)
    parts = TransactionInternals(tx).parts
    if stores not in parts:
        parts[stores] = (
            DraftedChanges(stores, tx)
            if isinstance(tx, DraftTransaction)
            else JoinedTransaction(stores, tx)
        )
    joined: JoinedTransaction = parts[stores]
    return joined


class MemoryDrafts:
    """Applies and inverts the records of one memory. It implements `DraftLayer`."""

    def __init__(self, stores: MemoryStores) -> None:
        """Identify the memory by its stores, all of which the applying process needs."""
        self._stores = stores
        self.store = stores.names["rows"]
        keys = json.dumps(stores.locations, sort_keys=True)
        self.name = f"Memory({keys}, history={stores.history is not None})"
        vectors = stores.labels.get("vectors")
        self.layout = {
            "keys": {store: it for store, it in stores.locations.items() if store != vectors},
            "has_vectors": vectors is not None,
            "has_history": stores.history is not None,
        }
        """What a draft needs of the memory that applies it. The embeddings may have moved."""
        self._is_for_other_vectors = False

    def successor_for(self, record: Any) -> MemoryDrafts | None:
        """Return a layer for a record that this memory made when it had other vectors."""
        stores = self._stores
        if record.get("layout") != self.layout or stores.labels.get("vectors") == self.store:
            return None
        layer = MemoryDrafts(stores)
        layer._is_for_other_vectors = True
        return layer

    def _stamp_in(self, entry: Mapping[str, Any]) -> Mapping[str, Any]:
        return _stamp_in(entry, {} if self._is_for_other_vectors else self._stores.embeddings.stamp)

    async def start(self) -> None:
        """Start the memory."""
        await self._stores.start()

    async def apply(self, tx: Transaction, records: Sequence[Any]) -> list[tuple[str, str]]:
        """Add the recorded edits to a transaction, or return the keys that have changed."""
        joined, entries = part_of(self._stores, tx), _entries(records)
        documents = {(name, it) for one in records for name, it in one["documents"].items()}
        notes = {(id, digest) for one in records for id, digest in one["notes"].items()}
        await joined.lock_documents({name for name, _ in documents}, LockType.EXCLUSIVE)
        states = await joined.read({id for id, _ in notes})
        changed = {id for id, digest in notes if _digest(states[id]) != digest}
        for name, version in documents:
            if document_version(await joined.chunks_of(name)) != version:
                changed.add(name)
        if changed:
            return [(self.store, id) for id in sorted(changed)]
        embeddings, transitions = self._stores.embeddings, {}
        await embeddings.refresh()
        for id, entry in entries.items():
            before, edit, saved = decoded(entry["before"]), _edit_in(entry), entry["saved"]
            stamp = self._stamp_in(entry)
            embedding = await embeddings.for_transition(
                id, before, edit.fact, edit.embedding, stamp
            )
            expected = embedding_in(saved) if embeddings.is_current(saved) else None
            transitions[id] = Transition(before, replace(edit, embedding=embedding), expected)
        changed = await apply_transitions(joined, transitions, may_mark_stale=False)
        return [(self.store, id) for id in sorted(changed)]

    async def invert(self, tx: Transaction, records: Sequence[Any]) -> list[tuple[str, str]]:
        """Add the inverse edits to a transaction, or return the keys that have changed."""
        embeddings, transitions = self._stores.embeddings, {}
        await embeddings.refresh()
        for id, entry in _entries(records).items():
            before, applied = decoded(entry["before"]), _edit_in(entry)
            if applied.fact is not None or before is not None:
                edit = await inverse(embeddings, id, before, applied.fact, entry["saved"])
                is_known = embeddings.is_current(self._stamp_in(entry))
                expected = applied.embedding if is_known else None
                transitions[id] = Transition(applied.fact, edit, expected)
        joined = part_of(self._stores, tx)
        changed = await apply_transitions(joined, transitions, may_mark_stale=True)
        return [(self.store, id) for id in sorted(changed)]


class DraftedChanges(JoinedTransaction):
    """Records the edits of one addition. It sees those of the draft's earlier additions."""

    is_draft = True

    def __init__(self, stores: MemoryStores, tx: DraftTransaction) -> None:
        """Load the earlier additions."""
        super().__init__(stores, tx)
        self._layer = MemoryDrafts(stores)
        entries = _entries(tx.earlier_records(self._layer.name))
        self._edits = {id: _edit_in(entry) for id, entry in entries.items()}
        self._saved = {id: entry["saved"] for id, entry in entries.items()}
        own = stores.embeddings.stamp
        self._stamps = {id: _stamp_in(entry, own) for id, entry in entries.items()}
        self._taken = {id for id, edit in self._edits.items() if not edit.is_indirect}
        self.before |= {id: decoded(entry["before"]) for id, entry in entries.items()}
        self._track(self._edits)
        self._changed: dict[str, None] = {}
        self._noted: set[str] = set()
        self._documents: dict[str, str | None] = {}
        tx.contributors[self._layer.name] = self._contribution

    async def lock(self, requests: Iterable[tuple[str, LockType]]) -> None:
        """Do nothing: a draft is checked when it is applied."""

    def depend_on(self, ids: Collection[str], document: str | None = None) -> None:
        """Make the draft outdated if one of these facts changes, or the document's chunks do."""
        self._noted.update(ids)
        if document is not None:
            self._documents.setdefault(document, document_version(ids))

    def check_changeable(self, id: str, *, deletes: bool = False) -> None:
        """Also reject a fact that an earlier addition changes."""
        if id in self._taken:
            raise changed_twice(self._layer.store, id)
        super().check_changeable(id, deletes=deletes)

    async def add(self, edits: Mapping[str, Edit]) -> None:
        """Record edits whose links are final."""
        history = self.stores.history
        for id, edit in edits.items():
            if history and self.state(id) and edit.fact and (since := edit.fact.get("since")):
                await history.check_since(id, since)
        for id, saved in (await read_overwritten(self.stores, self.before, edits)).items():
            edit, earlier = edits[id], self._edits.get(id)
            if edit.is_indirect and earlier is not None:
                # A fact that the caller has changed stays taken, even if its source deletes it.
                base = edit if edit.fact is None else earlier
                edit = replace(base, fact=edit.fact, is_indirect=earlier.is_indirect)
            self._edits[id], self._changed[id] = edit, None
            self._saved[id] = saved | self._saved.get(id, {})
        self._noted.update(edits)
        self._track(edits)

    def _contribution(self) -> Contribution:
        entries, changes = {}, []
        for id in self._changed:
            old, edit = self.before[id], self._edits[id]
            entries[id] = {"saved": self._saved[id], **_recorded(edit)}
            entries[id]["before"] = encoded(old, has_owners=True)
            entries[id]["stamp"] = self._stamps.get(id, self.stores.embeddings.stamp)
            sides = shown_pair(old, edit.fact, edit.embedding is not None)
            changes.append(KeyChange(self._layer.store, id, *sides))
        notes = {id: _digest(self.before[id]) for id in sorted(self._noted)}
        record = {"entries": entries, "notes": notes, "documents": self._documents}
        record["layout"] = self._layer.layout
        return Contribution(record, changes, set(self._names()))

    def _names(self) -> Iterator[Name]:
        # The function may have copied text from any fact that it has read.
        for id in self._noted:
            yield self._layer.store, id
            owners = owners_of(self.before[id], self.state(id))
            if "versions" in self._saved.get(id, ()):
                owners.update(recorded(self.before[id]))
            yield from ((OWNER, it) for it in owners)
            for fact in filter(None, (self.before[id], self.state(id))):
                yield from ((self._layer.store, it.name) for it in links_of(fact).sources)
                if fact["subject"] is not None:
                    yield SUBJECT, str(fact["subject"])


def _digest(fact: State) -> str:
    return digest_of(json.loads(encoded(fact)))


def _entries(records: Iterable[Any]) -> dict[str, Any]:
    return {id: entry for record in records for id, entry in record["entries"].items()}


def _recorded(edit: Edit) -> dict[str, Any]:
    entry = {"after": encoded(edit.fact, has_owners=True), "is_indirect": edit.is_indirect}
    entry |= {"since": edit.fact and edit.fact.get("since"), "restored": dict(edit.saved)}
    if isinstance(edit.embedding, StoredEmbedding):
        return {**entry, "embedding": edit.embedding.value}
    if edit.embedding is NO_EMBEDDING:
        return {**entry, "embedding": None}
    return {**entry, "vector": _plain(edit.embedding)}


def _stamp_in(entry: Mapping[str, Any], own: Mapping[str, Any]) -> Mapping[str, Any]:
    """Earlier releases recorded no stamp, but the layer's name implies the location."""
    stamp: Mapping[str, Any] = entry.get("stamp", {"location": own.get("location")})
    return stamp


def _plain(vector: Any) -> Any:
    if isinstance(vector, Mapping):
        return {name: _plain(named) for name, named in vector.items()}
    if hasattr(vector, "tolist"):
        return vector.tolist()
    return [_plain(it) for it in vector] if isinstance(vector, Collection) else vector


def _edit_in(entry: Mapping[str, Any]) -> Edit:
    fact = decoded(entry["after"])
    return Edit(
        fact and {**fact, "since": entry["since"]},
        entry.get("vector") or embedding_in(entry),
        saved=entry["restored"],
        is_indirect=entry["is_indirect"],
    )
