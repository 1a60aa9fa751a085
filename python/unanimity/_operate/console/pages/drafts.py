"""The list of drafts, and the page of one draft with its diff.

Invariants: these pages are never cached, because a draft can be erased at any time; a page that
shows only some of a draft's changes says so, also in the form that approves them.

It also covers the actions on a draft. Each is sent to a running service that has the draft's
stores. Invariant: confirmation messages outlive an erasure, so they contain nothing of a draft's
content.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from hashlib import sha256
from typing import TYPE_CHECKING, Any, TypeVar

from ...._base.formatting import count_of
from ...._exceptions import ConfigError, InvalidRequest, InvalidUse, ServiceClosed, UnanimityError
from ...._runtime.http_server import Response
from ...._views.diff import diff_html, name_literal
from ...._views.model import DraftState
from ..html.actions import action, actions
from ..html.frame import Frame, notice, page, pager, section
from ..html.markup import Markup, facts, link_to_run, pill, table, tag, time_ago, url_of
from .open_work import link_to

if TYPE_CHECKING:
    from ...control.deployment import Deployment, Service
    from ..router import PageContext

Row = dict[str, Any]

_ROWS = 50
_CHANGES = 200
_NO_STORE = (
    "Drafts are unavailable, because no running service has a SqliteStore or a PostgresStore in "
    "which to keep them."
)
_LATE = "Your decision was not recorded, because the draft was no longer pending."
_EXPLANATIONS = {
    "collecting": "This draft has not been proposed yet, and may get more changes.",
    "approved": "This draft was approved, but its workflow has not applied it yet.",
    "rejected": "This draft was rejected. Nothing was applied.",
    "expired": "This draft expired before anyone decided. Nothing was applied.",
    "cancelled": "This draft was cancelled. Nothing was applied.",
    "outdated": "This draft is outdated, because its data has changed since it was collected. "
    "Nothing was applied. Collect the changes again in a new draft.",
    "erased": "The content of this draft was erased. It can no longer be applied or reverted.",
}
_Answer = TypeVar("_Answer")

NO_SERVICE = (
    "Drafts are unavailable, because no service with this journal is running on this machine. "
    "They are kept in a service's stores, so start the service to review them."
)
_CONFIRMATIONS = {
    "applied": "The draft was approved and applied",
    "approved": "The draft was approved",
    "rejected": "The draft was rejected",
}


def listing(context: PageContext, frame: Frame) -> Response:
    """List the pending drafts, and then the recent others."""
    start, services = _start_of(context), context.source.services()
    end = start + _ROWS
    found: dict[str, Row] = {}
    problems, is_available = [], False
    for instance, service in services.items():
        try:
            for state in ("pending", None):
                rows = service.drafts(state, end + 1)
                is_available |= rows is not None
                found |= {row["id"]: row for row in rows or ()}
        except UnanimityError as error:
            words = f"The drafts of the service {instance} are unavailable: {error}"
            problems.append(notice(words, is_bad=True))
    if not is_available:
        why = problems or notice(_NO_STORE if services else NO_SERVICE)
        return page(frame, "/drafts", "Drafts", why)
    ordered = sorted(
        found.values(), key=lambda it: (it["state"] == "pending", it["created_at"]), reverse=True
    )
    pending = [row for row in ordered[start:end] if row["state"] == "pending"]
    others = ordered[start + len(pending) : end]
    content = (
        section("Pending", _table(pending, "expires")) if pending or not start else None,
        section("Recent", _table(others, "decided by")) if others else None,
        pager("/drafts", {"from": start}, str(end) if ordered[end:] else None, ("First", "Next")),
    )
    return page(frame, "/drafts", "Drafts", problems, content)


def _start_of(context: PageContext) -> int:
    text = context.query.get("from", "")
    return int(text) if text.isdecimal() and len(text) < 10 else 0


def _title_of(row: Row) -> str:
    return str(row["title"]).strip() or f"Draft {row['id']}"


def _table(drafts: list[Row], last_column: str) -> Markup:
    rows = [
        (
            tag("a", _title_of(row), href=url_of("/draft", id=row["id"])),
            DraftState(row["state"]),
            row["reviewers"],
            time_ago(row["created_at"]),
            row["expires_at"] if row["state"] == "pending" else row["decided_by"],
        )
        for row in drafts
    ]
    headers = ("draft", "state", "reviewers", "created", last_column)
    return table(headers, rows, "No draft is waiting for a decision.")


def one(context: PageContext, frame: Frame) -> Response:
    """Show a draft's changes, and the buttons that apply to its state."""
    id = context.query.get("id", "")
    try:
        if (found := next(services_with(context.source, id), None)) is None:
            words = f"No running service has the draft {id}. It may have been deleted."
            # A refresh ignores an error page, which would leave the deleted content on display.
            status = 404 if context.etag is None else 200
            content = tag("div", notice(words), data_replace=True)
            return page(frame, "/drafts", "Draft not found", content, status=status)
        service, row = found
        # Once a draft is proposed, its content changes only with its row.
        etag = f'"{sha256(repr((row, frame)).encode()).hexdigest()[:16]}"'
        if etag == context.etag and row["state"] != "collecting":
            return Response(304, "", headers=(("ETag", etag),))
        diff = service.draft_diff(id, _start_of(context), _CHANGES)
    except UnanimityError as error:
        return page(frame, "/drafts", "Draft unavailable", notice(str(error)), status=503)
    response = _page(frame, row, diff, is_late="late" in context.query)
    return replace(response, headers=(*response.headers, ("ETag", etag)))


def _page(frame: Frame, row: Row, diff: dict[str, Any], *, is_late: bool) -> Response:
    state = row["state"]
    explanation, is_erased = _EXPLANATIONS.get(state), state == "erased"
    keys = [map(name_literal, pair) for pair in row["outdated_keys"]]
    parts = {
        "summary": tag(
            "p",
            pill(DraftState(state)),
            None if row["reviewers"] is None else f" proposed to {row['reviewers']}",
            None if row["decided_by"] is None else f", decided by {row['decided_by']}",
        ),
        "late": notice(_LATE, is_bad=True) if is_late and state != "pending" else None,
        "message": explanation and notice(explanation, is_bad=state == "outdated"),
        "keys": section("Changed since", table(("store", "key"), keys, "")) if keys else None,
        "changes": None if is_erased else _changes(row["id"], diff),
        "buttons": actions(_buttons(row, diff)),
        "facts": _facts(row),
    }
    content = [
        tag("div", part, data_id=name, class_="part", data_replace=is_erased)
        for name, part in parts.items()
    ]
    return page(frame, "/drafts", _title_of(row), content, is_live=not is_erased)


def _changes(id: str, diff: dict[str, Any]) -> Markup:
    start, total = diff["start"], diff["total"]
    end = start + len(diff["entries"])
    is_whole = end - start == total
    title = count_of(total, "change") if is_whole else f"Changes {start + 1} to {end} of {total}"
    following = str(end) if end < total else None
    links = pager("/draft", {"id": id, "from": start}, following, ("First changes", "Next changes"))
    note = pill(f"{diff['unchecked']} unchecked") if diff["unchecked"] else None
    return section(title, Markup(diff_html(diff["entries"])), links, note=note)


def _buttons(row: Row, diff: dict[str, Any]) -> list[Markup]:
    id, digest = row["id"], diff["digest"]
    if row["state"] == "applied" and diff["is_revertible"]:
        explanation = "Proposes the inverse as a new draft. Nothing changes until that is approved."
        return [action("Propose revert", explanation, "revert-draft", id=id)]
    if row["state"] != "pending":
        return []
    verb = "Applies" if row["waiting_run"] is None else "Lets the workflow apply"
    approves = f"{verb} {count_of(diff['total'], 'change')} atomically."
    if (shown := len(diff["entries"])) < diff["total"]:
        approves += f" This page shows only {shown} of them; review the other pages first."
    rejects = "Ends the draft without applying any of its changes."
    return [
        action("Approve", approves, "approve-draft", "first", id=id, digest=digest),
        action("Reject", rejects, "reject-draft", "risky", id=id, digest=digest),
    ]


def _facts(row: Row) -> Markup:
    about = (
        ("draft", row["id"]),
        ("run", row["waiting_run"] and link_to_run(row["waiting_run"])),
        ("created", row["created_at"]),
        ("expires", row["expires_at"] if row["state"] in ("pending", "expired") else None),
        ("decided", row["decided_at"]),
        ("reason", row["reason"]),
        ("transaction", row["transaction_id"] and link_to(row["transaction_id"])),
    )
    return section("Facts", facts(fact for fact in about if fact[1] is not None))


def services_with(source: Deployment, id: str) -> Iterator[tuple[Service, dict[str, Any]]]:
    """Yield each service that has a draft, with its row. Then raise if one could not be asked."""
    services = source.services()
    failure: UnanimityError | None = None if services else ServiceClosed(NO_SERVICE)
    for service in services.values():
        try:
            row = service.draft(id)
        except UnanimityError as error:
            failure = error
            continue
        if row is not None:
            yield service, row
    if failure is not None:
        raise failure


def _in_service(source: Deployment, id: str, act: Callable[[Service], _Answer]) -> _Answer:
    failure: UnanimityError = InvalidRequest(f"there is no draft {id}; it may have been deleted")
    for service, _ in services_with(source, id):
        try:
            return act(service)
        except (ConfigError, InvalidRequest, InvalidUse) as error:
            # Nothing has changed. Another service may have the missing store, memory or workflows.
            failure = error
    raise failure


def decide(
    decision: str, source: Deployment, values: Mapping[str, str], reason: str
) -> tuple[str, str]:
    """Reject a draft, or approve the content that has the form's digest."""
    id, by, digest = values["id"], values["by"], values["digest"]
    state = _in_service(source, id, lambda it: it.decide_draft(id, decision, by, reason, digest))
    if state is None:
        return url_of("/draft", id=id, late=1), ""
    # The page of an outdated draft explains why it was not applied.
    return url_of("/draft", id=id), _CONFIRMATIONS.get(state, "")


def revert(source: Deployment, values: Mapping[str, str], reason: str) -> tuple[str, str]:
    """Propose the inverse of a draft, and lead to the new proposal."""
    id = values["id"]
    inverse = _in_service(source, id, lambda it: it.revert_draft(id, values["by"], reason))
    return url_of("/draft", id=inverse), "The revert was proposed, and needs an approval"
