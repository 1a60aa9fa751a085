"""A draft as its reviewers see it."""

from __future__ import annotations

import json
from datetime import datetime
from typing import TYPE_CHECKING

from ..._base.arguments import checked_text
from ..._base.ids import mint
from ..._base.module_names import keep_module_name
from ..._base.times import sortable_time
from ..._exceptions import InvalidRequest, RevertConflict
from ..._views.model import DraftState, Facts, View
from ..._views.viewed import Printed
from .changes import KeyChange, diff_of, outdated, revert_conflict
from .content import Keys
from .recording import DraftTransaction
from .stored import STATES, Row, StoredDraft, not_possible, state_of, tables_of

if TYPE_CHECKING:
    from ..._coordination.service import ServiceCore


def time_in(row: Row, column: str) -> datetime | None:
    """Parse an optional time."""
    return None if row[column] is None else datetime.fromisoformat(row[column])


def outdated_keys(row: Row) -> Keys:
    """Return the keys because of which a draft was not applied."""
    return [(store, key) for store, key in json.loads(row["outdated_keys"] or "[]")]


class Proposal(Printed):
    """A draft (a set of proposed changes) that a reviewer can inspect, and approve or reject.

    `service.drafts` and `service.get_draft` return these objects.

    The attributes show the draft as it was when you read it. They are updated when you approve or
    reject it through this object, but not when someone else does.

    Examples:
        >>> stores = {"stock": MemoryStore(), "drafts": SqliteStore("drafts.db")}
        >>> service = CoordinationService(stores, journal="memory:")
        >>> async def restock(tx):
        ...     tx.on("stock").put("lamp", 5)
        >>> draft = service.draft("Restock")
        >>> await draft.add(restock)
        >>> proposal = await draft.propose("buyers")
        >>> await proposal.approve(by="ann"), proposal.state, await stores["stock"].get("lamp")
        (True, 'applied', 5)
    """

    def __init__(self, stored: StoredDraft, row: Row, changes: list[KeyChange]) -> None:
        """Proposals are returned by a service's `drafts` and `get_draft`."""
        self._stored = stored
        self.id = stored.id
        self.digest: str | None = row["digest"]
        self.created_at = datetime.fromisoformat(row["created_at"])
        self.changes = changes
        self._update(row)

    def _update(self, row: Row) -> None:
        self.title: str = row["title"]
        self.state = state_of(row)
        self.reviewers: str | None = row["reviewers"]
        self.run_id: str | None = row["waiting_run"]
        self.expires_at = time_in(row, "expires_at")
        self.decided_by: str | None = row["decided_by"]
        self.decided_at = time_in(row, "decided_at")
        self.reason: str | None = row["reason"]
        self.outdated_keys = outdated_keys(row)
        self.transaction_id: str | None = row["transaction_id"]
        if self.state == "erased":
            self.changes = []

    @classmethod
    async def _read(cls, stored: StoredDraft, row: Row | None = None) -> Proposal:
        # The row is read first, because the content is complete once the row has a digest.
        row = row or await stored.read()
        return cls(stored, row, (await stored.content()).changes())

    async def approve(
        self, *, by: str, reason: str | None = None, digest: str | None = None
    ) -> bool:
        """Approve the draft in the name of the reviewer `by`.

        Returns False if the draft is no longer waiting for a decision, for example because someone
        has already decided it, or because it has expired.

        To ensure that the reviewer approves exactly what they saw, keep `proposal.digest`, a hash
        of the draft's content, when you show them the proposal, and pass it as `digest`. If the
        stored draft has another digest, the call raises `InvalidRequest`.

        If a workflow is waiting for the decision in `Draft.ask`, it is up to that workflow to apply
        the changes. Otherwise this call applies them, or raises `DraftOutdated` if the data that
        they rely on has changed.
        """
        is_first = await self._decide(
            "approved", by, reason, self.digest if digest is None else digest
        )
        if is_first and self.state == "outdated":
            raise outdated(self.id, self.outdated_keys)
        return is_first

    async def reject(self, *, by: str, reason: str | None = None) -> bool:
        """Reject the draft in the name of the reviewer `by`, so that its changes are not applied.

        Returns False if the draft is no longer waiting for a decision, for example because someone
        has already decided it, or because it has expired.
        """
        return await self._decide("rejected", by, reason, None)

    async def _decide(self, state: str, by: str, reason: str | None, digest: str | None) -> bool:
        reason = None if reason in (None, "") else checked_text(reason, "reason")
        row = await self._stored.decide(state, checked_text(by, "by"), reason, digest)
        self._update(row or await self._stored.read())
        return row is not None

    async def revert(self, reviewers: str | None = None) -> Proposal:
        """Create a draft that undoes this applied draft, and submit it for review.

        The new draft goes to `reviewers`, or by default to the reviewers of this draft. Raises
        `RevertConflict` if data that this draft changed has been changed again since the draft was
        applied.
        """
        await self._check_applied()
        reviewers = checked_text(reviewers or self.reviewers, "reviewers")
        inverse = await StoredDraft.create(self._stored.service, mint(), f"Revert: {self.title}")

        async def invert(tx: DraftTransaction) -> None:
            # The inverse exists by now, so it learns of any erasure that these reads miss.
            content = await self._stored.content()
            await self._check_applied()
            if keys := await tx.call(content.invert):
                raise revert_conflict(f"the draft {self.id}", keys)

        try:
            await inverse.add(1, invert)
        except (InvalidRequest, RevertConflict):
            await inverse.delete()
            raise
        return await Proposal._read(inverse, await inverse.propose(reviewers, None, None))

    async def _check_applied(self) -> None:
        self._update(await self._stored.read())
        if self.state != "applied":
            raise not_possible(self.id, self.state, "reverted")

    async def delete(self) -> None:
        """Delete the draft, and the record of who approved or rejected it.

        If the draft's changes have already been applied to the stores, they are not undone.
        """
        await self._stored.delete()

    def _view(self) -> View:
        facts = [
            ("title", self.title or None),
            ("draft", self.id),
            ("state", DraftState(self.state)),
            ("reviewers", self.reviewers),
            ("run", self.run_id),
            ("created", self.created_at),
            ("expires", self.expires_at if self.state in ("pending", "expired") else None),
            ("decided by", self.decided_by),
            ("decided", self.decided_at),
            ("reason", self.reason),
            *(("changed since", f"{store}: {key}") for store, key in self.outdated_keys),
        ]
        data = {name: value for name, value in vars(self).items() if not name.startswith("_")}
        known = Facts([(name, value) for name, value in facts if value is not None])
        return View("", data, (known, diff_of(self.changes)))

    def __repr__(self) -> str:
        return f"Proposal({self.id!r}, {self.title!r}, {self.state})"


async def find_drafts(
    service: ServiceCore, reviewers: str | None, state: str | None, limit: int | None
) -> list[tuple[StoredDraft, Row]]:
    """Read the rows of the matching drafts, newest first."""
    if state is not None and state not in STATES:
        raise InvalidRequest(f"state must be None or one of {', '.join(STATES)}, got {state!r}")
    if limit is not None and (type(limit) is not int or limit < 1):
        raise InvalidRequest(f"limit must be None or a positive integer, got {limit!r}")
    conditions, parameters = ["1 = 1"], []
    if reviewers is not None:
        conditions.append("reviewers = ?")
        parameters.append(checked_text(reviewers, "reviewers"))
    if state is not None:
        current = "CASE WHEN state = 'pending' AND expires_at <= ? THEN 'expired' ELSE state END"
        conditions.append(f"state IN ('pending', ?) AND {current} = ?")
        parameters += [state, sortable_time(), state]
    ending = f" ORDER BY created_at DESC{'' if limit is None else f' LIMIT {limit}'}"
    await service.start()
    # Two stores may be the same database.
    found: dict[str, tuple[StoredDraft, Row]] = {}
    for tables in tables_of(service):
        if await tables.exists():
            for row in await tables.select(" AND ".join(conditions) + ending, *parameters):
                found.setdefault(row["id"], (StoredDraft(service, tables, row["id"]), row))
    return sorted(found.values(), key=lambda it: it[1]["created_at"], reverse=True)[:limit]


keep_module_name(__name__)
