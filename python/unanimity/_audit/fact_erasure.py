"""The part of an erasure that covers derived facts and the log of changes.

The tables are found by name, so that the command line erases as much as a `Memory` does.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping
from typing import Any

from .._facts.change_log import ChangeLog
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

__all__ = ["FactErasure"]


class FactErasure:
    """Plans the consequences of deleting a subject's facts. The caller holds the erasure lock."""

    def __init__(self, table: Table, subject: str) -> None:
        """`table` maps ids to subjects."""
        self._table, self._subject = table, subject
        self._links, self._log = LinkTable(table), ChangeLog(table)
        self._subjects: dict[str, str | None] = {}
        self.stale: set[str] = set()
        """The facts that remain, but were partly derived from deleted ones."""
        self.logged: set[str] = set()
        """The facts whose changes are removed from the log."""

    async def plan(self, ids: Collection[str]) -> tuple[list[str], list[Operation]]:
        """Return the derived facts to delete with `ids`, and the other necessary operations."""
        derived, operations = [], []
        if ids and await self._links.exists():
            for id, links in (await self._affected(set(ids))).items():
                if links is None:
                    derived.append(id)
                else:
                    self.stale.add(id)
                    operations += self._links.write(id, self._subjects[id], links)
        if await self._log.exists():
            logged = await self._log.ids_about(self._subject, [*ids, *derived])
            operations += self._log.erase(sorted(logged))
            self.logged |= logged
            remaining = sorted(logged.difference(ids, derived))
            operations += await self._old_versions(remaining)
            if remaining and await self._links.exists():
                # These may have lost their source before the erasure.
                found = await self._links.read(remaining)
                self.stale |= {id for id, (_, links) in found.items() if links.is_stale}
        return derived, operations

    async def _old_versions(self, remaining: list[str]) -> list[Operation]:
        """Delete the earlier versions of facts that once had the subject or its sources.

        Only the log knows whose a version is, so a later erasure could not find any that stayed.
        """
        table, states = self._table, await self._log.last_states(remaining)
        history = table.quoted(f"{table.bare_name}_history")
        delete = f"DELETE FROM {history} WHERE id = ? AND since = ?"
        return [
            table.execute(delete, row["id"], row["since"])
            for row in await table.fetch_among(
                f"SELECT * FROM {history} WHERE id IN (...)", [*states]
            )
            if (row["text"], json.loads(row["metadata"])) != _content(states[row["id"]])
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


def _content(fact: Mapping[str, Any] | None) -> tuple[Any, Any] | None:
    return None if fact is None else (fact["text"], fact["metadata"])
