"""A plain in-memory model of `Memory`, written from its guides.

They are in docs/extensions/memory. The model imports nothing from the package,
and keeps a copy of all facts with each change.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from copy import copy
from dataclasses import dataclass, field, replace
from hashlib import sha256
from itertools import product
from typing import Any

from oracles.memory_model_operations import (
    QUERY,
    Call,
    Diff,
    Erase,
    Facts,
    Failure,
    Item,
    Observation,
    Operation,
    Propose,
    Review,
    Search,
    Together,
    embed,
    visible,
)

INVALID, ABORTED = "InvalidRequest", "TransactionAborted"
CONFLICT, OUTDATED = "RevertConflict", "DraftOutdated"


def document_of(id: str) -> str:
    return id.partition("#")[0]


def named(facts: Facts, name: str) -> Facts:
    """Return the fact with this id, or the chunks of this document."""
    return {id: item for id, item in facts.items() if name in (id, document_of(id))}


def texts(facts: Facts, name: str) -> set[str]:
    """Return the texts that a derived fact relies on. Those of a stale source do not count."""
    return {item.text for item in named(facts, name).values() if not item.is_stale}


def updated(facts: Facts, items: dict[str, Item | None]) -> Facts:
    return {id: item for id, item in (facts | items).items() if item}


def ancestors(facts: Facts, id: str) -> set[str]:
    found, todo = set(), [id]
    while todo:
        if item := facts.get(todo.pop()):
            todo += set(item.derived_from) - found
            found.update(item.derived_from)
    return found


def cascade(facts: Facts) -> Facts:
    """Apply the guide's rules for sources until nothing changes."""
    result = {}
    for id, item in facts.items():
        sources = dict(zip(item.derived_from, item.basis, strict=True))
        left = {name: basis for name, basis in sources.items() if named(facts, name)}
        is_stale = item.is_stale or any(
            texts(facts, name) != basis or (name in facts and facts[name].is_stale)
            for name, basis in sources.items()
        )
        if left or not sources:
            result[id] = item._replace(
                derived_from=tuple(left), basis=tuple(left.values()), is_stale=is_stale
            )
    return facts if result == facts else cascade(result)


def without(facts: Facts, subject: str) -> Facts:
    return cascade({id: item for id, item in facts.items() if item.subject != subject})


@dataclass(frozen=True)
class Change:
    """All facts before and after a change."""

    before: Facts
    after: Facts
    rewritten: frozenset[str] = frozenset()
    """Facts that are part of the change even if they stayed the same."""
    id: str = ""

    @property
    def keys(self) -> set[str]:
        ids = self.before | self.after
        return {id for id in ids if self.before.get(id) != self.after.get(id)} | self.rewritten

    @property
    def diff(self) -> Diff:
        pairs = {id: (self.before.get(id), self.after.get(id)) for id in sorted(self.keys)}
        return {id: (old and old.shown(), new and new.shown()) for id, (old, new) in pairs.items()}


class Transaction:
    """Applies calls, one after the other, to a copy of the facts."""

    def __init__(self, facts: Facts, changes: list[Change]) -> None:
        self.before = self.facts = facts
        self.changes = changes
        self.calls: list[Call] = []
        self.states: list[Facts] = []
        self.read: set[str] = set()
        self.written: set[str] = set()
        self.heirs: set[tuple[str, str]] = set()
        self._earlier: set[str] = set()

    @property
    def change(self) -> Change:
        return Change(self.before, self.facts)

    def run(self, calls: list[Call]) -> list[Any]:
        """Run a transaction's calls, or one addition to a draft."""
        self._earlier = set(self.written)
        self.calls += calls
        return [getattr(self, call.method)(call.key, **call.arguments) for call in calls]

    def get(self, id: str) -> Item | None:
        self.read.add(id)
        return self.facts[id].shown() if id in self.facts else None

    def remember(self, id: str, **fields: Any) -> None:
        errors = {ABORTED} if id in self.facts else set()
        try:
            self.put(id, **fields)
        except Failure as failure:
            errors |= failure.classes
        if errors:
            raise Failure(errors)

    def put(self, id: str, **fields: Any) -> None:
        self._check_subject({id: self.facts[id]} if id in self.facts else {}, fields.get("subject"))
        self._store(id, Item("", {}), fields)

    def _check_subject(self, old: Facts, subject: str | None) -> None:
        if subject and any(item.subject not in (None, subject) for item in old.values()):
            raise Failure({INVALID})

    def revise(self, id: str, **fields: Any) -> None:
        if id not in self.facts:
            raise Failure({INVALID})
        self._store(id, self.facts[id], fields)

    def forget(self, id: str) -> None:
        self._write({id: None})

    def put_document(self, source: str, chunks: list[str], subject: str | None) -> None:
        self.read.add(source)
        old = named(self.facts, source)
        self._check_subject(old, subject)
        new: dict[str, Item | None] = dict.fromkeys(old)
        for text in chunks:
            id = f"{source}#{sha256(text.encode()).hexdigest()[:32]}"
            chunk = old.get(id, Item(text, {}))
            new[id] = chunk._replace(metadata={"source": source}, subject=subject)
        self._write({id: item for id, item in new.items() if item != old.get(id)})
        self.heirs.update(product([subject], old) if subject else product(old, new.keys() - old))

    def revert(self, id: str) -> None:
        change = next((change for change in self.changes if change.id == id), None)
        if change is None:
            raise Failure({INVALID})
        keys = change.keys
        errors = {CONFLICT, INVALID} if keys & self.written else {CONFLICT}
        if differing := {id for id in keys if self.facts.get(id) != change.after.get(id)}:
            raise Failure(errors, differing)
        restored = {id: change.before.get(id) for id in keys}
        new = updated(self.facts, restored)
        for id, item in new.items():
            if id in ancestors(new, id) or not all(named(new, it) for it in item.derived_from):
                raise Failure(errors)
        self._write(restored)

    def _store(self, id: str, old: Item, fields: dict[str, Any]) -> None:
        item = old._replace(**fields)
        if "derived_from" in fields:
            basis = tuple(texts(self.facts, source) for source in item.derived_from)
            item = item._replace(basis=basis, is_stale=False)
        if item.derived_from and (
            id != document_of(id)
            or id in ancestors(updated(self.facts, {id: item}), id)
            or not all(named(self.facts, source) for source in item.derived_from)
        ):
            raise Failure({INVALID})
        self._write({id: item})

    def _write(self, items: dict[str, Item | None]) -> None:
        stored = {id for id, item in items.items() if item and id in self.facts}
        if stored & self.written or items.keys() & self._earlier:
            raise Failure({INVALID})
        self.written.update(items)
        self.facts = cascade(updated(self.facts, items))
        self.states.append(self.facts)


@dataclass(frozen=True)
class Draft:
    tx: Transaction
    state: str = "pending"
    applied: Change | None = None
    id: str = ""

    @property
    def diff(self) -> Diff:
        return visible(self.tx.change.diff)


@dataclass
class Model:
    """The facts, changes and drafts of a memory."""

    facts: Facts = field(default_factory=dict)
    changes: list[Change] = field(default_factory=list)
    drafts: list[Draft] = field(default_factory=list)
    past: list[Facts] = field(default_factory=list)
    """Every state that was stored or proposed."""
    heirs: set[tuple[str, str]] = field(default_factory=set)
    """Pairs of a subject and a chunk that it took over, or of a chunk and one with its owners."""
    erased: set[str] = field(default_factory=set)
    """The texts that no store may contain."""
    reached: Counter[str] = field(default_factory=Counter)

    def copy(self) -> Model:
        return Model(**{name: copy(value) for name, value in vars(self).items()})

    def apply(self, operation: Operation, seen: Observation) -> Any:
        """Return the result or a `Failure`. `seen` decides where the guides allow a choice."""
        try:
            match operation:
                case Call():
                    return self._transact([operation], seen)[0]
                case Together(calls):
                    return self._transact(calls, seen)
                case Propose(additions):
                    return self._propose(additions)
                case Review(method, id):
                    return self._review(method, [it.id for it in self.drafts].index(id), seen)
                case Erase(subject):
                    return self._erase(subject, seen)
        except Failure as failure:
            self.reached.update(failure.classes)
            return failure

    def adopt_ids(self, seen: Observation) -> None:
        """Take the ids that the memory has generated."""
        changes = zip(self.changes, seen.changes, strict=True)
        self.changes = [replace(change, id=id) for change, id in changes]
        drafts = zip(self.drafts, seen.drafts, strict=True)
        self.drafts = [replace(draft, id=id) for draft, id in drafts]

    def _begin(self, calls: list[Call], changes: list[Change] | None = None) -> Transaction:
        tx = Transaction(self.facts, self.changes if changes is None else changes)
        tx.run(calls)
        return tx

    def _transact(self, calls: list[Call], seen: Observation) -> list[Any]:
        tx = Transaction(self.facts, self.changes)
        results = tx.run(calls)
        self._commit(tx, seen)
        # A caller may store an erased text again.
        self.erased = {text for text in self.erased if text not in repr(calls)}
        return results

    def _commit(self, tx: Transaction, seen: Observation) -> None:
        self.facts = tx.facts
        self.past += tx.states
        self.heirs |= tx.heirs
        change = self._as_listed(tx, seen)
        if change.keys:
            self.changes = [*self.changes, change]
            self.reached.update(call.method for call in tx.calls)
        if [call.method for call in tx.calls] == ["revert"]:
            pairs = filter(all, change.diff.values())
            self.reached["reverted text"] += any(old.text != new.text for old, new in pairs)
        for id in change.keys - tx.written:
            self.reached["stale by cascade" if id in tx.facts else "deleted by cascade"] += 1

    def _as_listed(self, tx: Transaction, seen: Observation) -> Change:
        """The guides do not say whether a write of the same value is listed as a change."""
        known = [change.id for change in self.changes]
        new = [diff for id, diff in seen.changes.items() if id not in known]
        for change in self.changes:
            if not change.id and change.diff in new:
                new.remove(change.diff)
        listed = new[0] if new else {}
        wider = replace(tx.change, rewritten=frozenset(listed.keys() & tx.written))
        return wider if wider.diff == listed else tx.change

    def _propose(self, additions: list[list[Call]]) -> list[Any]:
        accepted: list[Call] = []
        results: list[Any] = []
        for calls in additions:
            try:
                results.append(self._begin(accepted).run(calls))
                accepted += calls
            except Failure as failure:
                results.append(failure)
        tx = self._begin(accepted)
        self.past += tx.states
        self.heirs |= tx.heirs
        self.drafts.append(Draft(tx))
        return results

    def _review(self, method: str, position: int, seen: Observation) -> bool | None:
        draft = self.drafts[position]
        if method == "revert":
            if draft.applied is None:
                raise Failure({INVALID})
            self.drafts.append(Draft(self._begin([Call("revert", "")], [draft.applied])))
            self.reached["inverse draft"] += bool(draft.diff)
            return None
        if draft.state != "pending":
            return False
        if method == "reject":
            self.drafts[position] = replace(draft, state="rejected")
            return True
        self.drafts[position] = replace(draft, state="outdated")
        tx = self._approved(draft)
        self._commit(tx, seen)
        # A draft lists a fact even if it writes the same value.
        change = replace(tx.change, rewritten=frozenset(tx.written & tx.facts.keys()))
        self.drafts[position] = replace(draft, state="applied", applied=change)
        self.reached["applied draft"] += bool(draft.diff)
        return True

    def _approved(self, draft: Draft) -> Transaction:
        """Make exactly the changes that the reviewer saw, if they have no further effects."""
        old = draft.tx
        keys = old.written | old.change.keys
        changed = {it for it in keys | old.read if named(old.before, it) != named(self.facts, it)}
        tx = copy(old)
        tx.before = self.facts
        tx.facts = facts = updated(self.facts, {id: old.facts.get(id) for id in keys})
        tx.states = [facts]
        if changed or cascade(facts) != facts or any(id in ancestors(facts, id) for id in facts):
            raise Failure({OUTDATED}, {name for name in changed if name.startswith("fact")})
        return tx

    def _erase(self, subject: str, seen: Observation) -> None:
        """Erase what holds the person's data. What only shares an id with it may be erased too."""
        related = self._ever_related(subject)

        def holds_data(change: Change) -> bool:
            states = (change.before, change.after)
            return any(change.keys & (it.keys() - without(it, subject).keys()) for it in states)

        def is_erased(change: Change) -> bool:
            if change.id:
                is_listed = change.id in seen.changes
            else:
                is_listed = change.diff in seen.changes.values()
            return holds_data(change) or (not is_listed and bool(change.keys & related))

        self.changes = [change for change in self.changes if not is_erased(change)]
        for position, draft in enumerate(self.drafts):
            was_erased = seen.drafts.get(draft.id, [""])[0] == "erased"
            tx = draft.tx
            names = tx.read | tx.written | tx.change.keys
            names |= set(map(document_of, names))
            if holds_data(tx.change) or (was_erased and names & related):
                self.drafts[position] = Draft(Transaction({}, []), "erased", id=draft.id)
        stored = {item.text for facts in self.past for item in facts.values()}
        kept = {item.text for facts in self.past for item in without(facts, subject).values()}
        self.erased |= stored - kept
        before, self.facts = self.facts, without(self.facts, subject)
        self.reached["erase"] += before != self.facts

    def _ever_related(self, subject: str) -> set[str]:
        """Return the names that ever were the person's, or were derived from such a name."""
        related: set[str] = set()
        while True:
            count = len(related)
            for origin, id in self.heirs:
                if origin == subject or origin in related:
                    related |= {id, document_of(id)}
            for facts in self.past:
                for id, item in facts.items():
                    sources = {*item.derived_from, *map(document_of, item.derived_from)}
                    if item.subject == subject or related & sources:
                        related |= {id, document_of(id)}
            if len(related) == count:
                return related

    def shown(self) -> Facts:
        return {id: item.shown() for id, item in sorted(self.facts.items())}

    def scores(self) -> dict[str, float]:
        return {id: embed([item.text])[0][0] * QUERY[0] for id, item in self.facts.items()}

    def reads(self, search: Search) -> dict[str, Any]:
        facts, filters = self.shown(), search.filters
        own = {
            id: it for id, it in facts.items() if it.subject == filters.get("subject", it.subject)
        }
        matching = [
            id for id in own if filters.get("where", {}).items() <= own[id].metadata.items()
        ]
        related = [id for id in matching if search.entity in own[id].entities]
        return {
            "get": [facts.get(id) for id in search.ids],
            "stale": [id for id, item in facts.items() if item.is_stale],
            "related": related[: search.limit],
            "recall": list(self._recall(own, matching, search)),
        }

    def _recall(
        self, facts: Facts, matching: list[str], search: Search
    ) -> Iterator[tuple[str, int]]:
        ranked = sorted(matching, key=lambda id: (-round(self.scores()[id], 6), id))
        last = ranked[: search.limit]
        for hop in range(search.hops + 1):
            yield from ((id, hop) for id in last)
            entities = {name for id in last for name in facts[id].entities}
            ranked = [id for id in ranked if id not in last]
            last = [id for id in ranked if entities & set(facts[id].entities)][: search.limit]
