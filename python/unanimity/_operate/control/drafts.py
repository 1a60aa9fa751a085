"""Reads and decides a service's drafts for the console.

Invariant: results are plain data, so a console in another process needs none of the user's classes.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from ..._base.arguments import checked_text
from ..._exceptions import InvalidRequest
from ..._governance.drafts.changes import entries_of
from ..._governance.drafts.content import Content, digest_of
from ..._governance.drafts.proposal import Proposal, find_drafts, outdated_keys, time_in
from ..._governance.drafts.stored import Row, StoredDraft, state_of, tables_of

if TYPE_CHECKING:
    from ..._coordination.service import ServiceCore


def _summary(row: Row) -> Row:
    kept = {name: it for name, it in row.items() if name not in ("format", "erasure_marks")}
    times = {name: time_in(row, name) for name in ("created_at", "expires_at", "decided_at")}
    return {**kept, **times, "state": state_of(row), "outdated_keys": outdated_keys(row)}


async def list_drafts(service: ServiceCore, state: str | None, limit: int) -> list[Row] | None:
    """Return the newest drafts without their content, or None if no store can keep drafts."""
    if not tables_of(service):
        return None
    return [_summary(row) for _, row in await find_drafts(service, None, state, limit)]


async def read_row(service: ServiceCore, id: str) -> Row | None:
    """Return a draft without its content, or None if there is none."""
    stored = await StoredDraft.find(service, checked_text(id, "id"))
    return None if stored is None else _summary(await stored.read())


async def _existing(service: ServiceCore, id: str) -> StoredDraft:
    if (stored := await StoredDraft.find(service, checked_text(id, "id"))) is None:
        raise InvalidRequest(f"there is no draft {id}", code="request.not_found")
    return stored


async def read_parts(service: ServiceCore, id: str) -> list[str]:
    """Return a draft's serialized additions."""
    return list((await (await _existing(service, id)).tables.parts(id)).values())


def diff_page(service: ServiceCore, parts: list[str], start: int, limit: int) -> dict[str, Any]:
    """Compare some of a draft's changes. This can be slow, so call it outside the event loop."""
    changes = Content(service, parts).changes()
    start = start if 0 <= start < len(changes) else 0
    return {
        # Not the row's digest, so that an approval covers exactly the content that was shown.
        "digest": digest_of(parts),
        "start": start,
        "total": len(changes),
        "unchecked": sum(not it.is_checked for it in changes),
        "is_revertible": all("type" not in (it.operation or {}) for it in changes),
        "entries": entries_of(changes[start : start + limit]),
    }


async def decide(
    service: ServiceCore, id: str, decision: str, by: str, reason: str, digest: str | None
) -> str | None:
    """Approve or reject a draft, and return its new state, or None if it was already decided."""
    if decision not in ("approved", "rejected"):
        raise InvalidRequest(f"decision must be 'approved' or 'rejected', got {decision!r}")
    by, reason = checked_text(by, "by"), checked_text(reason, "reason")
    row = await (await _existing(service, id)).decide(decision, by, reason, digest)
    return None if row is None else state_of(row)


async def propose_revert(service: ServiceCore, id: str) -> str:
    """Propose the inverse of an applied draft, and return the new draft's id."""
    stored = await _existing(service, id)
    proposal = Proposal(stored, await stored.read(), [])
    # A draft that was applied without a review has no reviewers.
    return (await proposal.revert(proposal.reviewers or "operators")).id
