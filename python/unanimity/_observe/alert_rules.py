"""Decides when to send an alert, based on readings and the current time.

`alert_watch` takes the readings and sends the alerts. This module is pure: it uses no clock, thread
or event loop. Invariants: a persistent cause is reported once, then again every
`repeat_interval_seconds`; it is reported as resolved once, after being absent for
`resolve_after_seconds`; memory use is bounded.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, replace
from math import inf
from typing import Any

from .._base.formatting import command
from .._config import ConfigSection
from . import health
from .history.census import Census, Count

_HOUR = 3_600.0
_DAY = 86_400.0
_SLOW_SHARE = 0.05
"""Alert if a larger fraction of coordinations is slow: the 95th percentile is then too high."""
_SLOTS = 60
"""The number of slots in a window. Old readings are dropped one slot at a time."""
_EXAMPLES_MAX = 5


@dataclass(frozen=True)
class Backlog:
    """Open coordinations of one kind: their count, the age of the oldest, and sample ids."""

    count: int = 0
    oldest_seconds: float = 0.0
    ids: tuple[str, ...] = ()


@dataclass(frozen=True)
class Reading:
    """The events since the previous reading, and the current state."""

    ended: int = 0
    failed: int = 0
    slow: int = 0
    slowest_ms: int = 0
    deadlocks: int = 0
    failures: tuple[tuple[str, str], ...] = ()
    """The ids and errors of some failed coordinations."""
    lost_majority: tuple[str, tuple[str, ...]] | None = None
    """The node without a majority, and the nodes that it cannot reach."""
    in_doubt: Backlog = Backlog()
    undelivered: Backlog = Backlog()
    parked: Backlog = Backlog()
    journal_trouble: str | None = None
    """Why the journal cannot be written."""
    silent: tuple[tuple[str, str], ...] = ()
    """The stores that are not responding, each with its latest error."""
    uncalled: tuple[str, ...] = ()
    """Those of them that are not called, because a store has been replaced."""
    unavailable: tuple[tuple[str, str], ...] = ()
    """The dependencies whose latest call failed, each with its error."""
    members_gone: tuple[str, ...] = ()
    """If this node is the leader, the cluster members that are not responding to it."""
    members_down: tuple[str, ...] = ()
    """The cluster members whose probes have failed."""
    certificates: tuple[tuple[str, float], ...] = ()
    """The certificate files, each with the number of seconds until it expires."""
    queues: tuple[tuple[str, Count], ...] = ()
    """The queues, each with the work that is waiting in it."""
    repaired: int = 0
    """How many of the failures in the window are runs whose reruns have completed."""

    def with_health(self, problems: list[health.Problem]) -> Reading:
        """Add the dependencies that are unavailable."""
        nodes = tuple(it.name for it in problems if it.part == "node")
        errors = tuple(health.errors_of(problems).items())
        return replace(self, unavailable=errors, members_down=nodes)

    def with_runs(self, census: Census, parked_ids: Iterable[str] = ()) -> Reading:
        """Add the parked work and the queues of all processes."""
        ids = tuple(dict.fromkeys((*self.parked.ids, *census.parked, *parked_ids)))[:_EXAMPLES_MAX]
        # The census is older than this reading, and does not change while the journal is down.
        count = max(self.parked.count, len(census.parked)) + census.totals()["parked"]
        parked = replace(self.parked, count=count, ids=ids)
        return replace(self, parked=parked, queues=tuple(census.waiting.items()))

    @staticmethod
    def from_engine(
        row: dict[str, Any], outages: Iterable[tuple[str, int, str, int, object]] = ()
    ) -> Reading:
        """Convert the engine's reading of a service or a node."""
        lost = row["lost_majority"]
        values: dict[str, Any] = {
            **row,
            "lost_majority": None if lost is None else (lost[0], tuple(lost[1])),
        }
        for name in ("failures", "members_gone", "certificates"):
            values[name] = tuple(row.get(name, ()))
        for name in {"in_doubt", "undelivered", "parked"} & row.keys():
            count, oldest_seconds, ids = row[name]
            values[name] = Backlog(count, oldest_seconds, tuple(ids))
        silent = tuple((store, message) for store, _, message, _, _ in outages)
        uncalled = tuple(store for store, _, _, _, replaced in outages if replaced)
        return Reading(**values, silent=silent, uncalled=uncalled)


@dataclass(frozen=True)
class Alert:
    """An alert for an alerting service."""

    severity: str
    title: str
    message: str
    details: dict[str, Any]


@dataclass(frozen=True)
class Finding:
    """The current cause of an alert."""

    message: str
    details: dict[str, Any]
    subjects: frozenset[str] = frozenset()
    """A firing alert is repeated immediately for a subject that it has not named yet."""


@dataclass
class _Slot:
    began: float
    ended: int = 0
    failed: int = 0
    slow: int = 0
    slowest_ms: int = 0
    deadlocks: int = 0
    failures: deque[tuple[str, str]] = field(default_factory=lambda: deque(maxlen=_EXAMPLES_MAX))

    def add(self, other: Reading | _Slot) -> None:
        self.ended += other.ended
        self.failed += other.failed
        self.slow += other.slow
        self.slowest_ms = max(self.slowest_ms, other.slowest_ms)
        self.deadlocks += other.deadlocks
        self.failures.extend(other.failures)


class Window:
    """Sums over the last `seconds`, kept in slots so that memory use is constant."""

    def __init__(self, seconds: float) -> None:
        """Create an empty window."""
        self._seconds = seconds
        self._slots: deque[_Slot] = deque()

    def add(self, now: float, reading: Reading) -> None:
        """Add a reading, and drop slots that are too old."""
        if not self._slots or now - self._slots[-1].began >= self._seconds / _SLOTS:
            self._slots.append(_Slot(now))
        self._slots[-1].add(reading)
        while now - self._slots[0].began >= self._seconds:
            self._slots.popleft()

    def sums(self) -> _Slot:
        """Return the sums of all slots."""
        total = _Slot(0.0)
        for slot in self._slots:
            total.add(slot)
        return total


@dataclass
class _RuleInput:
    """The input to the rules: the settings, the windows and the latest reading."""

    settings: ConfigSection
    journal: str | None
    recent: _Slot
    hour: _Slot
    reading: Reading
    parked_seconds: float
    gone: dict[str, float]
    """The members that are not responding, each with the duration in seconds."""
    unavailable: dict[str, str]
    """The errors of the dependencies that were also unavailable in the previous reading."""

    def command(self, verb: str, *words: str, **options: str) -> str:
        """Return a command line that works from any directory on the service's machine."""
        if self.journal is not None:
            options["journal"] = self.journal
        return f"`{command(verb, *words, **options)}`"


@dataclass(frozen=True)
class Rule:
    """One rule: its name, the severity and title of its alert, and a function to find the cause.

    The second argument of `find` is whether the alert is already firing. In that case, having too
    few samples does not count as evidence that the cause is gone.
    """

    name: str
    severity: str
    title: str
    find: Callable[[_RuleInput, bool], Finding | None]


def _has_samples(evidence: _RuleInput, is_firing: bool) -> bool:
    least: int = 1 if is_firing else evidence.settings.minimum_samples
    return evidence.recent.ended >= least


def _failure_rate(evidence: _RuleInput, is_firing: bool) -> Finding | None:
    settings, recent = evidence.settings, evidence.recent
    threshold = settings.high_failure_rate_threshold
    failed = recent.failed - evidence.reading.repaired
    if not _has_samples(evidence, is_firing) or failed <= threshold * recent.ended:
        return None
    rate = failed / recent.ended
    example = recent.failures[-1][0] if recent.failures else "ID"
    return Finding(
        f"{failed} of {recent.ended} runs and transactions in the last "
        f"{settings.window_seconds:g} s failed ({rate:.1%}, threshold "
        f"{threshold:.1%}); list them with "
        f"{evidence.command('list', state='aborted')} (or --state failed), and see why one failed "
        f"with {evidence.command('show', example)}",
        {
            "rate": rate,
            "threshold": threshold,
            "failed": failed,
            "ended": recent.ended,
            "window_seconds": settings.window_seconds,
            "examples": [{"coordination_id": i, "error": words} for i, words in recent.failures],
        },
    )


def _latency(evidence: _RuleInput, is_firing: bool) -> Finding | None:
    settings, recent = evidence.settings, evidence.recent
    threshold = settings.high_latency_threshold_ms
    if not _has_samples(evidence, is_firing) or recent.slow <= _SLOW_SHARE * recent.ended:
        return None
    return Finding(
        f"{recent.slow} of {recent.ended} coordinations in the last {settings.window_seconds:g} "
        f"s took longer than {threshold:g} ms (the slowest took {recent.slowest_ms} "
        f"ms); list them with {evidence.command('list')}, and see which store was slow with "
        f"{evidence.command('show', 'ID')}",
        {
            "threshold_ms": threshold,
            "slow": recent.slow,
            "ended": recent.ended,
            "slowest_ms": recent.slowest_ms,
            "window_seconds": settings.window_seconds,
        },
    )


def _deadlocks(evidence: _RuleInput, is_firing: bool) -> Finding | None:
    found, threshold = evidence.hour.deadlocks, evidence.settings.deadlock_rate_threshold_per_hour
    if found <= threshold:
        return None
    return Finding(
        f"{found} deadlocks in the last hour (threshold {threshold:g}); lock fewer resources in "
        f"each coordination; {evidence.command('deadlocks')} shows the wait cycles",
        {"deadlocks": found, "threshold": threshold},
    )


def _coordinations(count: int) -> str:
    return "1 coordination is" if count == 1 else f"{count} coordinations are"


def _backlog(backlog: Backlog, threshold: float, message: str) -> Finding | None:
    if backlog.count == 0 or backlog.oldest_seconds < threshold:
        return None
    return Finding(
        f"{_coordinations(backlog.count)} {message}; the oldest started "
        f"{backlog.oldest_seconds:.0f} s ago (threshold {threshold:g} s)",
        {
            "count": backlog.count,
            "oldest_seconds": backlog.oldest_seconds,
            "threshold_seconds": threshold,
            "coordination_ids": list(backlog.ids),
        },
    )


def _in_doubt(evidence: _RuleInput, is_firing: bool) -> Finding | None:
    message = (
        "in doubt: it is unknown whether the decision to commit or abort was recorded, and "
        "stores may be holding locks on prepared data; check the journal, the cluster, a saga's "
        "pivot store, or (for a choreographed saga) the event bus; run "
        f"{evidence.command('stuck')} for the cause"
    )
    threshold = evidence.settings.in_doubt_age_threshold_seconds
    return _backlog(evidence.reading.in_doubt, threshold, message)


def _undelivered(evidence: _RuleInput, is_firing: bool) -> Finding | None:
    silent = evidence.reading.silent
    away = "; ".join(
        dict.fromkeys(
            error
            if store in evidence.reading.uncalled
            else f"store '{store}' is not responding: " + error.removeprefix(f"store '{store}': ")
            for store, error in silent
        )
    )
    message = (
        f"decided, but not acknowledged by every store; {away or 'the service is retrying'}; run "
        f"{evidence.command('stuck')} to see what to do"
    )
    threshold = evidence.settings.undelivered_age_threshold_seconds
    found = _backlog(evidence.reading.undelivered, threshold, message)
    if found is not None:
        found.details["stores"] = [store for store, _ in silent]
    return found


def _parked(evidence: _RuleInput, is_firing: bool) -> Finding | None:
    threshold, parked = evidence.settings.parked_age_threshold_seconds, evidence.reading.parked
    if parked.count == 0 or (not is_firing and evidence.parked_seconds < threshold):
        return None
    return Finding(
        f"{_coordinations(parked.count)} parked, and there has been parked work for "
        f"{evidence.parked_seconds:.0f} s (threshold {threshold:g} s); "
        f"manual action required: run {evidence.command('stuck')} for the causes and "
        "next steps",
        {
            "count": parked.count,
            "parked_seconds": evidence.parked_seconds,
            "threshold_seconds": threshold,
            "coordination_ids": list(parked.ids),
        },
    )


def _queue_backlog(evidence: _RuleInput, is_firing: bool) -> Finding | None:
    threshold = evidence.settings.backlog_age_threshold_seconds
    late = {name: it for name, it in evidence.reading.queues if it.oldest_seconds > threshold}
    if not late:
        return None
    name, worst = max(late.items(), key=lambda it: it[1].oldest_seconds)
    return Finding(
        f"{worst.count:,} waiting in the queue '{name}', the oldest for "
        f"{worst.oldest_seconds:.0f} s (threshold {threshold:g} s); add workers or raise the "
        f"queue's limits, unless {evidence.command('stuck')} shows another cause",
        {
            "queues": {name: it.count for name, it in late.items()},
            "oldest_seconds": worst.oldest_seconds,
            "threshold_seconds": threshold,
        },
    )


def _journal(evidence: _RuleInput, is_firing: bool) -> Finding | None:
    why = evidence.reading.journal_trouble
    if why is None:
        return None
    return Finding(
        "the journal cannot be written: new requests are rejected, and decisions that are being "
        f"written are in doubt; {why}; run {evidence.command('doctor')} to check it",
        {"error": why},
    )


def _dependency(evidence: _RuleInput, is_firing: bool) -> Finding | None:
    if not (errors := evidence.unavailable):
        return None
    return Finding(health.describe(errors), {"errors": errors}, frozenset(errors))


def _lost_majority(evidence: _RuleInput, is_firing: bool) -> Finding | None:
    if evidence.reading.lost_majority is None:
        return None
    node, unreachable = evidence.reading.lost_majority
    whom = f" (unreachable nodes: {', '.join(unreachable)})" if unreachable else ""
    who = f"node {node}" if node else "this client"
    return Finding(
        f"{who} cannot reach a majority of the cluster, so it cannot make decisions{whom}; "
        "run `unanimity raft status --config FILE`, start the nodes that are down, and check the "
        "network between them",
        {"node_id": node, "unreachable": list(unreachable)},
    )


def _member_unresponsive(evidence: _RuleInput, is_firing: bool) -> Finding | None:
    threshold = 0.0 if is_firing else evidence.settings.member_gone_threshold_seconds
    gone = {name: seconds for name, seconds in evidence.gone.items() if seconds >= threshold}
    if not gone:
        return None
    names, whom = ", ".join(gone), " to the leader" if evidence.reading.members_gone else ""
    return Finding(
        f"cluster nodes are not responding{whom}: {names}; restart or replace them "
        "(`unanimity raft status --config FILE` shows the cause); if more nodes fail, the cluster "
        "may lose its majority",
        {"node_ids": list(gone), "longest_seconds": max(gone.values())},
    )


def _certificate(evidence: _RuleInput, is_firing: bool) -> Finding | None:
    threshold = evidence.settings.certificate_expiry_threshold_days
    due = sorted(
        (left / _DAY, file)
        for file, left in evidence.reading.certificates
        if left < threshold * _DAY
    )
    if not due:
        return None
    days, first = due[0]
    when = f"expires in {days:.1f} days" if days > 0 else f"expired {-days:.1f} days ago"
    return Finding(
        f"the certificate in {first} {when} (threshold {threshold:g} days); replace the file (no "
        "restart is needed)",
        {"files": [file for _, file in due], "days_left": days, "threshold_days": threshold},
    )


RULES = (
    Rule("high_failure_rate", "high", "High failure rate", _failure_rate),
    Rule("high_latency", "medium", "High latency", _latency),
    Rule("deadlock_rate", "medium", "High deadlock rate", _deadlocks),
    Rule("in_doubt", "high", "Coordinations in doubt", _in_doubt),
    Rule("undelivered", "high", "Decisions not delivered", _undelivered),
    Rule("parked", "medium", "Parked work", _parked),
    Rule("backlog", "medium", "Queue backlog", _queue_backlog),
    Rule("journal", "high", health.JOURNAL_TITLE, _journal),
    Rule("dependency", "high", health.TITLE, _dependency),
    Rule("lost_majority", "high", health.MAJORITY_TITLE, _lost_majority),
    Rule("member_gone", "high", health.NODE_TITLE, _member_unresponsive),
    Rule("certificate_expiry", "medium", "Certificate expiring", _certificate),
)


@dataclass
class _FiringAlert:
    """An alert that has been sent and is not resolved yet."""

    since: float
    seen_at: float
    sent_at: float
    message: str
    subjects: frozenset[str] = frozenset()
    has_cleared: bool = False
    """Whether its cause is gone. It is resolved only after a delay, in case that returns."""


class AlertRules:
    """Evaluates readings in order. `now` is in seconds, from any monotonic clock."""

    def __init__(self, settings: ConfigSection, journal: str | None = None) -> None:
        """`settings` is `monitoring.alerts`. Suggested commands include `journal`."""
        self._settings, self._journal = settings, journal
        self._recent = Window(settings.window_seconds)
        self._hour = Window(_HOUR)
        self._parked_since: float | None = None
        self._unresponsive_since: dict[str, float] = {}
        self._unavailable: dict[str, str] = {}
        self._firing: dict[str, _FiringAlert] = {}

    @property
    def firing(self) -> frozenset[str]:
        """The names of the firing alerts."""
        return frozenset(self._firing)

    def messages(self) -> dict[str, str]:
        """Return the message of each alert whose cause persists, by title. For any thread."""
        firing = {name: it for name, it in dict(self._firing).items() if not it.has_cleared}
        return {rule.title: firing[rule.name].message for rule in RULES if rule.name in firing}

    def evaluate(self, now: float, reading: Reading) -> list[Alert]:
        """Evaluate a reading, and return the alerts to send now."""
        evidence = self._collect(now, reading)
        # A repair is no fluctuation, so it ends the alert without the usual delay.
        is_repaired = 0 < evidence.recent.failed <= reading.repaired
        alerts = []
        for rule in RULES:
            finding = rule.find(evidence, rule.name in self._firing)
            is_over = is_repaired and rule.find is _failure_rate
            if alert := self._update(rule, now, finding, is_over=is_over):
                alerts.append(alert)
        return alerts

    def _collect(self, now: float, reading: Reading) -> _RuleInput:
        self._recent.add(now, reading)
        self._hour.add(now, reading)
        if reading.parked.count == 0:
            self._parked_since = None
        elif self._parked_since is None:
            self._parked_since = now
        parked_seconds = 0.0 if self._parked_since is None else now - self._parked_since
        self._unresponsive_since = {
            name: self._unresponsive_since.get(name, now)
            for name in (*reading.members_gone, *reading.members_down)
        }
        gone = {name: now - since for name, since in self._unresponsive_since.items()}
        unavailable = {name: it for name, it in reading.unavailable if name in self._unavailable}
        self._unavailable = dict(reading.unavailable)
        recent, hour = self._recent.sums(), self._hour.sums()
        return _RuleInput(
            self._settings, self._journal, recent, hour, reading, parked_seconds, gone, unavailable
        )

    def _update(
        self, rule: Rule, now: float, finding: Finding | None, *, is_over: bool
    ) -> Alert | None:
        firing = self._firing.get(rule.name)
        if firing is not None:
            firing.has_cleared = finding is None
        if finding is None:
            delay = 0 if is_over else self._settings.resolve_after_seconds
            if firing is None or now - firing.seen_at < delay:
                return None
            del self._firing[rule.name]
            lasted, away = firing.seen_at - firing.since, now - firing.seen_at
            message = f"the condition cleared {away:.0f} s ago, after lasting {lasted:.0f} s"
            details = {"alert": rule.name, "state": "resolved", "lasts_seconds": lasted}
            return Alert("info", f"Resolved: {rule.title}", message, details)
        if firing is None:
            firing = self._firing[rule.name] = _FiringAlert(now, now, -inf, finding.message)
        firing.seen_at, firing.message = now, finding.message
        is_known = finding.subjects <= firing.subjects
        firing.subjects |= finding.subjects
        if is_known and now - firing.sent_at < self._settings.repeat_interval_seconds:
            return None
        firing.sent_at, lasts = now, float(now - firing.since)
        still = f" It has persisted for {lasts:.0f} s." if lasts else ""
        details = {"alert": rule.name, "state": "firing", "lasts_seconds": lasts, **finding.details}
        return Alert(rule.severity, rule.title, f"{finding.message}.{still}", details)
