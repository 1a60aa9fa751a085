"""Fills in the owners that earlier releases did not record, by replaying the log of changes.

Invariant: this runs before changes are pruned or erased, and only adds owners.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable

from .._tables import Operation, Table
from .change_log import ChangeLog
from .links import DOCUMENT, FACT, Links
from .owners import OwnerTable, State, inherit, owners_of, recorded, with_owners
from .provenance import document_of


async def missing_owners(table: Table, owners: OwnerTable, column: str) -> list[Operation]:
    """Return the operations that record them. `column` has the subjects."""
    log, operations = ChangeLog(table), await owners.take_from_log()
    if not await log.exists() or not await log.lacks_owners():
        return operations
    select = f"SELECT {table.id_as_text} AS id, {table.quoted(column)} AS subject FROM {table.name}"
    current = {row["id"]: row for row in await table.fetch(select)}
    # The states at the start of the log, and the owners of each document in each change.
    states, rewritten = dict[str, State](), defaultdict[object, set[str]](set)
    async for row, old, new in log.states():
        states.setdefault(row["id"], old and {"subject": old["subject"], "owners": recorded(old)})
        if row["document"]:
            rewritten[row["change"], row["document"]] |= owners_of(old, new)
    states, parts = {**current, **states}, defaultdict(list)
    for id in states:
        parts[FACT, id].append(id)
        parts[DOCUMENT, document_of(id) or ""].append(id)

    def completed(fact: State, of_document: Iterable[str], *, is_derived: bool) -> State:
        sources = Links.from_rows(fact["links"]).sources if fact and is_derived else ()
        fact = with_owners(fact, owners_of(*(states[id] for it in sources for id in parts[it[:2]])))
        return with_owners(fact, of_document) if fact and fact["subject"] is None else fact

    change, changed, deleted = None, list[str](), dict[str, State]()
    async for row, logged_old, logged_new in log.states():
        id, of_document = row["id"], rewritten.get((row["change"], row["document"]), ())
        if row["change"] != change:
            # Until its change ends, a deleted source still passes on its owners.
            states |= dict.fromkeys(it for it in changed if it in deleted)
            change, changed = row["change"], []
        changed.append(id)
        known = recorded(states[id]) if id not in deleted else {}
        old = logged_old and {**logged_old, "owners": known | recorded(logged_old)}
        old, new = completed(old, of_document, is_derived=not known), logged_new
        if new is None:
            deleted[id] = old
        else:
            before, gone = old, deleted.pop(id, None)
            if old is None and gone and all(gone[it] == new[it] for it in ("text", "subject")):
                before = gone  # A revert.
            elif row["has_versions"]:
                before = None  # A deletion and a creation.
            links = Links.from_rows(new["links"])
            renews = bool(links.sources or new["subject"]) and not links.is_stale
            renews &= before is None or before["text"] != new["text"]
            new = completed(new, of_document, is_derived=True) or new
            new = inherit(before, new, row["since"], renews=renews) or new
            states[id] = {"subject": new["subject"], "owners": recorded(new)}
        if (old, new) != (logged_old, logged_new):
            operations.append(log.replace_states(row["position"], old, new))
    for id in sorted(current.keys() - deleted.keys()):
        operations += owners.add(id, recorded(states[id]))
    return operations
