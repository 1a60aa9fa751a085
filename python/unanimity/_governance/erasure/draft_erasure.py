"""The part of an erasure that covers drafts, in every store of the service that keeps any."""

from __future__ import annotations

import json
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

from ..._base.workflow_names import INBOX_STORE
from ..._coordination.internals import Internals
from ..._engine import Change, Trace, values_from_json
from ..._exceptions import InvalidRequest, UnanimityError
from ..._tables import Operation
from ..draft_tables import OWNER, SUBJECT, DraftTables, Name, draft_tables_of, topic_of
from ..keys.store_keys import syntaxes_of
from .generations import by_origin
from .person import CERTAIN, POSSIBLE, Scope

if TYPE_CHECKING:
    from .person import IdMentions


class DraftErasure:
    """Voids a subject's drafts. The caller holds the erasure locks of `stores`."""

    def __init__(self, scope: Scope, ids: IdMentions) -> None:
        """The store of the first table is preferred if several stores are the same database."""
        service, first = scope.service, scope.table.name
        self._service, self._person, self._id_mentions = service, scope.person, ids
        self._candidates = sorted(draft_tables_of(service.stores), key=lambda it: it.store != first)
        self._tables: list[DraftTables] = []
        self._stored: set[str] = set()
        self._by_recipient: dict[str, set[str]] = {}
        self.stores = [tables.store for tables in self._candidates]
        self.ids: set[str] = set()
        """The erased drafts, whose titles and reasons the journal may still contain."""
        self.of_runs: set[str] = set()
        """The drafts that the person's runs have created, or that name an id that was theirs."""
        self.uncertain: set[str] = set()
        """The drafts that may be about the person, and have not been reviewed."""

    async def find_tables(self) -> list[str]:
        """Look for the tables, and return a message for each store that cannot be read."""
        left = []
        for tables in self._candidates:
            try:
                self._tables += [tables] * await tables.exists()
            except UnanimityError as error:
                self._stored |= self.of_runs
                self.uncertain |= self.of_runs
                left.append(
                    f"the drafts in '{tables.store}', if it has any: {error}; erase again once "
                    "the store is available"
                )
        return left

    async def operations(self, names: set[Name], shared: set[Name]) -> list[Operation]:
        """Return the operations that void the drafts that the person owns, or one of their `names`.

        Others may have used the `shared` names, so a draft that has only those must be reviewed.
        """
        # Two stores may be the same database, and would then wait for each other's row locks.
        owners: dict[str, str] = {}
        return [
            {**operation, "store": tables.store}
            for tables in self._tables
            for operation in await self._erase(tables, names, shared)
            if owners.setdefault(operation["listed_as"], tables.store) == tables.store
        ]

    async def _erase(
        self, tables: DraftTables, ids: set[Name], shared: set[Name]
    ) -> list[Operation]:
        person, operations = self._person, []
        owners = {(OWNER, it) for it in person.owners}
        mentions, own = dict[str, int](), set[str]()
        async for id, names, content in tables.all_parts():
            addition = values_from_json(content)
            sent = (Change(it, {}) for it in addition["operations"] if it["store"] == INBOX_STORE)
            for change in sent:
                if change.run is not None and change.has_payload:
                    self._by_recipient.setdefault(change.run, set()).add(id)
            claim = CERTAIN if names & owners else await self._claim(addition, names, ids, shared)
            if claim:
                # The next erasure may no longer know that the person has had these names.
                (own if claim == CERTAIN else self.of_runs).add(id)
            is_named = any((SUBJECT, it) in names for it in person.spellings)
            mentions[id] = max(self._mention_in(content), is_named, mentions.get(id, 0))
        for row in await tables.select("1 = 1"):
            self._stored.add(id := row["id"])
            is_reviewer, reason = row["reviewers"] in person.spellings, row["reason"]
            is_awaited = is_reviewer and row["state"] == "pending"
            cleared = ["reviewers"] * (is_reviewer and not is_awaited)
            if row["decided_by"] in person.spellings:
                cleared, reason = [*cleared, "decided_by", "reason"], None
            if cleared:
                operations.append(tables.update(row, **dict.fromkeys(cleared)))
            mention = max(mentions.get(id, 0), person.mention_in([row["title"], reason]))
            if is_awaited or (id in self.of_runs and row["state"] != "erased"):
                mention = max(mention, POSSIBLE)
            if id in own or (mention and person.is_confirmed("drafts", id)):
                operations += [tables.update(row, reviewers=None)] * is_awaited
                operations += tables.void(row)
                continue
            if mention and not person.is_checked("drafts", id, is_exact=mention == CERTAIN):
                self.uncertain.add(id)
            if row["state"] == "collecting":
                # Its next addition may contain data that was read before the erasure.
                operations += tables.mark(row, owners | ids)
        return operations

    async def _claim(
        self, addition: dict[str, Any], names: set[Name], ids: set[Name], shared: set[Name]
    ) -> int:
        """Return how surely an addition changes the person's rows, keys or facts."""
        syntaxes = syntaxes_of(self._service.stores)
        keys = {(store, key) for store, key, _ in addition["keys"]}
        claims = [CERTAIN * bool(keys & ids), POSSIBLE * bool(keys & shared)]
        for change in (Change(operation, syntaxes) for operation in addition["operations"]):
            claims.append(CERTAIN * await self._id_mentions.sets_subject(change))
            for known, limit in ((ids, CERTAIN), (shared, POSSIBLE)):
                found = {name for _, name in names & known}
                claims.append(min(limit, await self._id_mentions.in_change(change, found)))
        # Facts that had no owner yet, or that an earlier release has drafted.
        is_recorded = any(scope == OWNER for scope, _ in names)
        erased = {name for _, name in names & ids}
        changes = (it for it in addition["changes"] if it["layer"] is not None)
        for fact in filter(None, (it[side] for it in changes for side in ("before", "after"))):
            if fact["subject"] is not None and str(fact["subject"]) in self._person.spellings:
                return CERTAIN
            if not is_recorded and (fact["subject"] is None or "derived_from" in fact):
                claims.append(POSSIBLE * bool(names & ids or names & shared))
            # A source may have become the person's after the draft recorded its owners.
            claims.append(POSSIBLE * (not erased.isdisjoint(fact.get("derived_from", ()))))
        return max(claims)

    def _mention_in(self, content: str) -> int:
        if (mention := self._person.mention_in(content)) != CERTAIN:
            return mention
        # A memory has listed its subjects in the names, so an equal string of its own is an id.
        addition = json.loads(content)
        changes = [it for it in addition["changes"] if it["layer"] is None]
        others = json.dumps([addition["operations"], addition["result"], changes])
        return max(POSSIBLE, self._person.mention_in(others))

    async def made_by(self, traces: Iterable[Trace]) -> set[str]:
        """Return the drafts of runs and their descendants, even if no record mentions them."""
        origins, rows = by_origin(traces).keys(), []
        for tables in self._tables if origins else ():
            rows += await tables.select("erasure_marks IS NOT NULL")
        return {it["id"] for it in rows if origins & json.loads(it["erasure_marks"])}

    def sent_to(self, traces: Iterable[Trace]) -> set[str]:
        """Return the drafts that have messages or arguments for these runs."""
        return {id for it in traces if it.is_run for id in self._by_recipient.get(it.id, ())}

    def add_unreviewed(self, of_runs: set[str]) -> None:
        """Add the drafts of runs that were found to be the person's only after the deletion."""
        new = of_runs - self.of_runs - self.ids
        self.uncertain |= {id for id in new if not self._person.is_checked("drafts", id)}
        self.of_runs |= new

    async def notify_runs(self) -> None:
        """Wake the runs that wait for a decision on an erased draft. This is idempotent."""
        # Only the journal still has the content of a deleted draft.
        self.ids |= self.of_runs - self._stored
        for tables in self._tables:
            for row in await tables.select("state = 'erased'"):
                self.ids.add(row["id"])
                if row["waiting_run"] is not None and row["decided_at"] is None:
                    await self._notify(row["waiting_run"], topic_of(row["id"]))

    async def _notify(self, run_id: str, topic: str) -> None:
        try:
            await Internals(self._service).notify(run_id, topic, f"{topic} erased")
        except InvalidRequest as error:
            if error.code != "request.not_found":
                raise
