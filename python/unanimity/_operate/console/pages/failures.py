"""Recent failures, grouped by the store that caused them. `overview` has those of runs.

Invariant: it reads a bounded number of coordinations, and a rate covers only the period read.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime, timedelta, timezone
from itertools import islice
from typing import TYPE_CHECKING

from ...._base.formatting import count_of
from ...._observe.history.records import CoordinationRecord, history_filter
from ..html.actions import actions, pause
from ..html.frame import case, section
from ..html.markup import Markup, sentence, tag, time_ago, url_of
from ..html.wording import in_words

if TYPE_CHECKING:
    from ...control.deployment import Reader

# The states of unsuccessful coordinations, in the format of the list's filter.
BAD = "aborted,failed"
_MINUTES = 10
_READ_MAX = 200
_SHOWN = 6
# A store counts as failing, rather than just rejecting some requests, if at least this share and
# this number of its latest coordinations failed.
_LATEST = 20
_ALARM_SHARE = 0.5
_ALARM_COUNT = 3
# A store has recovered once this many coordinations in a row have not failed because of it.
_RECOVERED = 5
_ENDED = ("committed", "aborted", "failed")


@dataclass(frozen=True)
class StoreFailures:
    """The recent failures of one store. `store` is None for failures that no store caused."""

    store: str | None
    count: int
    first: CoordinationRecord
    last: CoordinationRecord
    message: str
    is_truncated: bool
    """Whether there were more failures than were read."""
    latest: tuple[bool, ...]
    """For each of the store's latest coordinations, whether it failed because of this store."""

    @property
    def is_alarming(self) -> bool:
        """Whether most of the store's coordinations are currently failing."""
        failed = sum(self.latest)
        is_most = failed >= len(self.latest) * _ALARM_SHARE
        has_recovered = not any(self.latest[:_RECOVERED])
        has_many = failed >= _ALARM_COUNT and is_most
        return self.store is not None and has_many and not has_recovered

    @property
    def is_outage(self) -> bool:
        """Whether the store could not be reached. Its health then tells whether it is back."""
        return self.last.failure is not None and self.last.failure.kind == "outage"

    def _share(self) -> str:
        failed, count = sum(self.latest), len(self.latest)
        if count == 1 or not failed:
            return count_of(self.count, "failure")
        return (
            f"the last {count} failed"
            if failed == count
            else f"{failed} of the last {count} failed"
        )

    def case(self, is_running: bool) -> Markup:
        """Render the failures, with a pause button if a service is running."""
        since = datetime.now(timezone.utc) - timedelta(minutes=_MINUTES)
        them = url_of(
            "/coordinations", failing_store=self.store, state=BAD, since=f"{since:%Y-%m-%dT%H:%M}"
        )
        count = f"{'at least ' if self.is_truncated else ''}{count_of(self.count, 'failure')}"
        buttons = [pause(self.store)] if self.is_alarming and is_running and self.store else []
        share = tag("span", self._share(), class_=f"pill {'bad' if self.is_alarming else 'quiet'}")
        return case(
            f"fails {self.store}",
            tag("a", self.store or "no store", href=them),
            (share, time_ago(self.last.completed_at)),
            tag("p", sentence(in_words(self.message))),
            tag("p", count, ", the first ", time_ago(self.first.created_at), class_="note"),
            actions(buttons),
        )


def recent_failures(
    reader: Reader, sample: list[CoordinationRecord], resumed: Mapping[str, datetime]
) -> list[StoreFailures]:
    """Find recent failures, grouped by store, with the most failures first.

    `sample` holds the most recently started coordinations; there may be more. Coordinations from
    before a store was `resumed` do not count toward whether it is failing now.
    """
    since = datetime.now(timezone.utc) - timedelta(minutes=_MINUTES)
    # A coordination that needs an operator is failed but not finished.
    ended = [it for it in sample if it.created_at >= since and it.completed_at and not it._run]
    failed = [one for one in ended if one.state.value in _ENDED[1:]]
    if len(sample) >= _READ_MAX and sample[-1].created_at >= since:
        # The sample does not cover the entire period, so query for the failures.
        chosen = history_filter(
            _ENDED[1:], None, None, since, _READ_MAX, outline=True, omits_hops=True
        )
        rows = (CoordinationRecord.from_engine(row) for row in reader.history(chosen))
        failed = [one for one in rows if one.completed_at and not one._run]
    by_store: dict[str | None, list[tuple[CoordinationRecord, str]]] = {}
    for record in failed:
        store, message = failing_store(record)
        by_store.setdefault(store, []).append((record, message))
    found = []
    for store, cases in by_store.items():
        begin = since if store is None else resumed.get(store, since)
        latest = (
            one
            for one in ended
            if (store is None or store in one.participating_stores) and one.created_at >= begin
        )
        found.append(
            StoreFailures(
                store=store,
                count=len(cases),
                first=cases[-1][0],
                last=cases[0][0],
                message=cases[0][1],
                is_truncated=len(failed) == _READ_MAX,
                latest=tuple(
                    one.state.value != "committed" and failing_store(one)[0] == store
                    for one in islice(latest, _LATEST)
                ),
            )
        )
    return sorted(found, key=lambda one: (not one.is_alarming, -one.count))


def failing_store(record: CoordinationRecord) -> tuple[str | None, str]:
    """Return the store that caused a coordination to fail, and its error message."""
    message = record.error_message or "no error message"
    store = None if record.failure is None else record.failure.store
    notes = [it.note for it in record.stores if it.store == store]
    for step, operation in zip(record.steps, record.operations, strict=False):
        if operation["store"] == store and step.state in ("failed", "parked"):
            notes.append(step.note)
    return store, next(filter(None, notes), message)


def failures_section(found: list[StoreFailures], *, is_running: bool) -> Markup | None:
    """Render the stores that have failures."""
    if not found:
        return None
    note = tag("span", f"in the last {_MINUTES} minutes", class_="note")
    cases = [one.case(is_running) for one in found[:_SHOWN]]
    title = "Failing stores" if found[0].is_alarming else "Recent failures"
    return section(title, cases, note=note)
