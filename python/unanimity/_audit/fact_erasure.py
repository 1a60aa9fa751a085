"""The part of an erasure that covers derived facts and the log of changes.

The tables are found by name, so that the command line erases as much as a `Memory` does. Invariant:
a fact that was partly derived from a person's data stays linked to the person's digest until an
erasure has seen it revised or forgotten, and has deleted its old versions.
"""

from __future__ import annotations

import json
from collections.abc import Collection

from .._facts.change_log import ChangeLog
from .._facts.lifetimes import Lifetimes
from .._facts.links import DOCUMENT, FACT, Links, LinkTable
from .._facts.provenance import (
    SourceKey,
    chunks_of,
    derived_ids,
    document_of,
    document_version,
    propagate,
)
from .._tables import Operation, Table
from .journal_erasure import JournalErasure
from .person import Person

__all__ = ["FactErasure"]


class FactErasure:
    """Plans the consequences of deleting a subject's facts. The caller holds the erasure lock."""

    def __init__(self, table: Table, person: Person, journal: JournalErasure) -> None:
        """`table` maps ids to subjects."""
        self._table, self._person, self._journal = table, person, journal
        self._erasures = table.companion("erasures")
        self._links, self._log = LinkTable(table), ChangeLog(table)
        self._subjects: dict[str, str | None] = {}
        self.stale: set[str] = set()
        """The facts that remain, but were partly derived from deleted ones."""
        self.were_stale: set[str] = set()
        """The facts that earlier erasures have reported as stale."""
        self.shared: set[str] = set()
        """The ids that have had both the person's data and someone else's."""
        self.logged: set[str] = set()
        """The facts whose changes are removed from the log and the journal."""

    async def plan(self, ids: Collection[str]) -> tuple[list[str], list[Operation]]:
        """Return the derived facts to delete with `ids`, and the other necessary operations."""
        derived, operations = [], []
        has_links, pending = await self._links.exists(), await self._pending()
        if ids and has_links:
            for id, links in (await self._affected(set(ids))).items():
                if links is None:
                    derived.append(id)
                else:
                    self.stale.add(id)
                    operations += self._links.write(id, self._subjects[id], links)
        deleted = {*ids, *derived}
        logged = await self._with_descendants(pending) if has_links else set(pending)
        self.were_stale |= pending
        reused: set[str] = set()
        linked_in_log: set[str] = set()
        if has_log := await self._log.exists():
            seeds = deleted | await self._forgotten(self._journal.mentioning_facts)
            # The log may have lost the changes that had the subject, but not the saved versions.
            once_stale, forgotten = set(logged), await self._forgotten(self._journal.deleted_ids)
            for subject in self._person.spellings:
                logged |= await self._log.ids_about(subject, seeds | logged | forgotten)
            lifetimes = await Lifetimes.read(self._log, logged)
            lifetimes.find_own(
                self._person.spellings, deleted, seeds - deleted, forgotten, once_stale
            )
            self.shared |= lifetimes.shared()
            operations += self._log.erase(*lifetimes.rows_to_delete())
            linked_in_log = logged
            logged, reused = logged - lifetimes.unrelated(), lifetimes.reused()
        if has_links:
            recorded = await self._journal.derived_from(deleted | logged, self._links.name)
            if has_log:
                in_journal = recorded - linked_in_log
                recorded = await self._unknown_to_log(in_journal)
                # The others have a new owner or new sources, but their old records have the text.
                self.logged |= in_journal
                self.shared |= in_journal - recorded
                operations += await self._saved_versions(in_journal - recorded)
            logged |= recorded
        remaining = sorted(logged - deleted - reused)
        if remaining and has_links:
            # These may have lost their source before this erasure.
            found = await self._links.read(remaining)
            self.stale |= {id for id, (_, links) in found.items() if links.is_stale}
        self.stale -= deleted
        self.logged |= logged | self.stale
        if has_log:
            operations += await self._old_versions(remaining, pending - self.stale - reused)
        return derived, operations + await self._replace_pending(pending)

    async def _unknown_to_log(self, derived: set[str]) -> set[str]:
        """Return the facts that only the journal shows as derived, unless their ids are reused.

        Their changes were pruned, or they lost their source in the transaction that created them.
        """
        known = await self._log.last_states(sorted(derived))
        links = await self._links.read(sorted(derived))
        stale = {id for id, (_, it) in links.items() if it.is_stale}
        return stale | await self._forgotten(derived - known.keys())

    async def _saved_versions(self, derived: set[str]) -> list[Operation]:
        """Erase the deletions of facts whose derivation is pruned. They have saved all versions."""
        forgotten = await self._forgotten(derived)
        lifetimes = await Lifetimes.read(self._log, forgotten)
        lifetimes.find_own(self._person.spellings, set(), set(), forgotten, set())
        return self._log.erase(*lifetimes.rows_to_delete())

    async def _forgotten(self, ids: set[str]) -> set[str]:
        table = self._table
        select = f"SELECT {table.id_as_text} AS id FROM {table.name} WHERE {table.id_as_text}"
        rows = await table.fetch_among(f"{select} IN (...)", sorted(ids))
        return ids - {row["id"] for row in rows}

    async def _pending(self) -> set[str]:
        """Read the facts that earlier erasures of the person have left stale."""
        if not await self._table.has_column(self._erasures, "digest"):
            return set()
        select = f"SELECT id FROM {self._table.quoted(self._erasures)} WHERE digest = ?"
        return {row["id"] for row in await self._table.fetch(select, self._person.digest)}

    async def _replace_pending(self, pending: set[str]) -> list[Operation]:
        table, digest, name = self._table, self._person.digest, self._table.quoted(self._erasures)
        operations = []
        if self.stale and not await table.has_column(self._erasures, "digest"):
            columns = "digest TEXT, id TEXT, format INTEGER, PRIMARY KEY (digest, id)"
            operations.append(
                table.execute(f"CREATE TABLE {name} ({columns}){table.without_rowid}")
            )
        delete = f"DELETE FROM {name} WHERE digest = ? AND id = ?"
        insert = f"INSERT INTO {name} (digest, id, format) VALUES (?, ?, 1)"
        for statement, ids in ((delete, pending - self.stale), (insert, self.stale - pending)):
            operations += [table.execute(statement, digest, id) for id in sorted(ids)]
        return operations

    async def _with_descendants(self, ids: set[str]) -> set[str]:
        found, level = set(ids), ids
        while level:
            level = await derived_ids(self._links, [(FACT, id) for id in level]) - found
            found |= level
        return found

    async def _old_versions(self, remaining: list[str], revised: set[str]) -> list[Operation]:
        """Delete the earlier versions of facts that once had the subject or its sources.

        Only the log knows whose a version is, so a later erasure could not find any that stayed.
        """
        table, states = self._table, await self._log.last_states(remaining)
        history = table.quoted(f"{table.bare_name}_history")
        select = f"SELECT * FROM {history} WHERE id IN (...) ORDER BY since"
        rows = await table.fetch_among(select, sorted({*states, *revised}))
        # If a revision has been pruned from the log, its version is the latest.
        current = {row["id"]: (row["text"], json.loads(row["metadata"])) for row in rows}
        current |= {id: it and (it["text"], it["metadata"]) for id, it in states.items()}
        delete = f"DELETE FROM {history} WHERE id = ? AND since = ?"
        return [
            table.execute(delete, row["id"], row["since"])
            for row in rows
            if (row["text"], json.loads(row["metadata"])) != current[row["id"]]
        ]

    async def _affected(self, ids: set[str]) -> dict[str, Links | None]:
        versions: dict[SourceKey, str | None] = {(FACT, id): None for id in ids}
        for document in set(filter(None, map(document_of, ids))):
            chunks = await chunks_of(self._table, document)
            versions[DOCUMENT, document] = document_version(chunks - ids)

        async def read_derived(sources: Collection[SourceKey]) -> dict[str, Links]:
            found = await self._links.read(sorted(await derived_ids(self._links, sources) - ids))
            self._subjects |= {id: subject for id, (subject, _) in found.items()}
            return {id: links for id, (_, links) in found.items()}

        return await propagate(versions, read_derived)
