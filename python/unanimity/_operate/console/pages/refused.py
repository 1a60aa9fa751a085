"""Requests that never started, because they were rejected or timed out waiting for a lock.

The journal lists them. Running services count them by cause, and remember the timeouts of explicit
locks. Invariant: each cause is shown only once, with its lock or store if it has one.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from datetime import datetime, timedelta, timezone
from typing import TYPE_CHECKING, Any

from ...._base.times import utc_time
from ...._observe.health import Problem
from ..html.frame import case, section
from ..html.markup import Markup, sentence, tag, time_ago, url_of
from ..html.wording import in_words

if TYPE_CHECKING:
    from ...control.deployment import Service

REFUSED = "refused"
"""The state that lists show for these requests."""
_PAUSED = "store.paused"
_LOCK_CODES = ("lock.timeout", "transaction.aborted.lock_timeout")
# With these codes nothing can start: the service or its journal needs attention.
_RECENT = timedelta(seconds=30)
_ALARMING = ("request.overloaded", "request.journal_unavailable")
_SHOWN = 5


@dataclass(frozen=True)
class Rejection:
    """A coordination, or another lock owner, that never started."""

    id: str
    code: str
    message: str
    stores: list[str]
    began_at: datetime
    at: datetime
    cause: str
    resource: str | None
    """The lock that it was waiting for."""

    @classmethod
    def from_service(cls, row: dict[str, Any]) -> Rejection:
        """Convert a row reported by a service."""
        known = {name: row[name] for name in cls.__dataclass_fields__}
        times = {name: utc_time(row[name]) for name in ("began_at", "at")}
        return cls(**{**known, **times})

    def matches(self, text: str, store: str) -> bool:
        """Whether it contains this text and involves this store."""
        texts = "\n".join((self.id, self.message, *self.stores)).casefold()
        return text.casefold() in texts and (not store or store in self.stores)


@dataclass(frozen=True)
class RejectionCause:
    """A cause of recent rejections, and how often it occurred."""

    last: Rejection
    count: int

    @property
    def is_lock_timeout(self) -> bool:
        """Whether the requests timed out waiting for a lock."""
        return self.last.code in _LOCK_CODES

    def is_alarming(self, problems: Iterable[Problem]) -> bool:
        """Whether the service is still unable to start any coordination."""
        if self.last.code == "request.journal_unavailable":
            return any(it.part in ("journal", "majority") for it in problems)
        return self.last.code in _ALARMING and datetime.now(timezone.utc) - self.last.at < _RECENT

    def case(self) -> Markup:
        """Render the cause, with a link to the rejected requests."""
        what = "timed out" if self.is_lock_timeout else "refused"
        store = _subject_of(self) if self.last.code == _PAUSED else ""
        them = url_of("/coordinations", state=REFUSED, q=self.last.resource, store=store)
        return case(
            f"refused {self.last.cause}",
            tag("a", f"{self.count} {what}", href=them),
            time_ago(self.last.at),
            tag("p", sentence(in_words(self.last.message))),
        )


class RecentRejections:
    """The requests that the running services rejected recently."""

    def __init__(self, services: Iterable[Service]) -> None:
        """Query the services."""
        reports = [service.refusals() for service in services]
        rows = (row for one in reports for row in one["latest"] if not row.get("is_request"))
        self.latest = sorted(
            map(Rejection.from_service, rows),
            key=lambda refusal: refusal.at,
            reverse=True,
        )
        """The timeouts of explicit locks."""
        causes: dict[str, RejectionCause] = {}
        for row in (row for one in reports for row in one["causes"]):
            last, count = Rejection.from_service(row), row["count"]
            known = causes.get(last.cause)
            if known is not None:
                last = max(last, known.last, key=lambda refusal: refusal.at)
                count += known.count
            causes[last.cause] = RejectionCause(last, count)
        self.causes = sorted(causes.values(), key=lambda cause: cause.last.at, reverse=True)

    def find(self, coordination_id: str) -> Rejection | None:
        """Return the most recent rejection of this id."""
        return next((one for one in self.latest if one.id == coordination_id), None)

    def for_lock(self, resource: str, since: datetime) -> int:
        """Count the requests that timed out waiting for a lock since it was acquired."""
        return sum(
            one.count
            for one in self.causes
            if one.is_lock_timeout and one.last.resource == resource and one.last.at > since
        )

    def for_paused(self, store: str) -> int:
        """Count the requests that were rejected because a store is paused."""
        return sum(
            one.count
            for one in self.causes
            if one.last.code == _PAUSED and f"'{store}'" in one.last.cause
        )

    def section(self, reported: Iterable[str]) -> Markup | None:
        """Render the causes, except those of the locks and stores in `reported`."""
        known = set(reported)
        left = [one for one in self.causes if _subject_of(one) not in known]
        if not left:
            return None
        to_all = tag("a", "All", href=url_of("/coordinations", state=REFUSED))
        return section("Refused", [one.case() for one in left[:_SHOWN]], note=to_all)


def _subject_of(cause: RejectionCause) -> str:
    """Return the lock or the paused store that a cause refers to."""
    if cause.last.resource is not None:
        return cause.last.resource
    if cause.last.code == _PAUSED:
        return cause.last.cause.partition("'")[2].partition("'")[0]
    return ""
