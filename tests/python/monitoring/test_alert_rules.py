"""When alerts fire and resolve, tested with a simulated clock."""

from __future__ import annotations

import random
import re
import shlex
from collections.abc import Iterable, Iterator
from typing import Any

import pytest

import suite
from unanimity._config import ConfigSection, CoordinationConfig
from unanimity._observe.alert_rules import (
    RULES,
    Alert,
    AlertRules,
    Backlog,
    Reading,
    Window,
)
from unanimity.cli.parser import build_parser

SETTINGS = CoordinationConfig.from_mapping({}, environment={}).monitoring.alerts
"""The defaults: a 300 s window, 20 samples, resolved after 300 s, and repeated after 4 h."""


class Clock:
    """Alert rules with a clock that advances ten seconds per evaluation."""

    def __init__(self, journal: str | None = None, **changes: float) -> None:
        settings = {name: getattr(SETTINGS, name) for name in SETTINGS} | changes
        self.rules = AlertRules(ConfigSection(settings, settings), journal)
        self.now = 1_000.0

    def look(self, **reading: Any) -> list[tuple[str, str]]:
        """Evaluate once, and return the name and state of each alert."""
        return [(alert.details["alert"], alert.details["state"]) for alert in self.hear(**reading)]

    def hear(self, **reading: Any) -> list[Alert]:
        self.now += 10
        return self.rules.evaluate(self.now, Reading(**reading))

    def for_seconds(self, seconds: float, **reading: Any) -> list[tuple[str, str]]:
        """Evaluate the same reading for this long, and return all alerts."""
        looks = round(seconds / 10)
        return [alert for _ in range(looks) for alert in self.look(**reading)]


FIRED = [("high_failure_rate", "firing")]
RESOLVED = [("high_failure_rate", "resolved")]


def test_a_burst_of_failures_fires_once_and_resolves_once() -> None:
    clock = Clock()
    assert clock.for_seconds(100, ended=10) == []
    assert clock.look(ended=20, failed=20) == FIRED
    # The failures stay in the window for 300 s, and the alert resolves 300 s after that.
    assert clock.for_seconds(580, ended=10) == []
    assert clock.look(ended=10) == RESOLVED
    assert clock.for_seconds(3_600, ended=10) == []


def test_a_rate_fires_only_above_the_threshold() -> None:
    clock = Clock()
    assert clock.look(ended=100, failed=5) == []
    assert clock.look(ended=100, failed=6) == FIRED


def test_an_alert_needs_the_minimum_number_of_samples() -> None:
    clock = Clock()
    assert clock.look(ended=19, failed=19) == []
    assert clock.look(ended=1, failed=1) == FIRED


def test_once_fired_a_trickle_of_failures_keeps_it_from_being_resolved() -> None:
    clock = Clock()
    assert clock.look(ended=20, failed=20) == FIRED
    # This rate is below the number of samples needed to fire.
    for _ in range(10):
        assert clock.for_seconds(200) == []
        assert clock.look(ended=1, failed=1) == []
    assert clock.for_seconds(700) == RESOLVED


def test_a_cause_that_comes_back_before_it_is_resolved_is_the_same_alert() -> None:
    clock = Clock(window_seconds=10)
    assert clock.look(ended=20, failed=20) == FIRED
    for _ in range(20):
        assert clock.for_seconds(200, ended=20) == []
        assert clock.look(ended=20, failed=20) == []
    assert clock.for_seconds(300, ended=20) == RESOLVED
    assert clock.look(ended=20, failed=20) == FIRED


def test_a_persistent_alert_repeats_only_after_the_repeat_interval() -> None:
    interval = suite.sized(gate=1_200, long=SETTINGS.repeat_interval_seconds)
    clock = Clock(repeat_interval_seconds=interval)
    assert SETTINGS.repeat_interval_seconds == 4 * 3_600
    alerts = clock.for_seconds(3 * interval, ended=10, failed=10)
    assert alerts == FIRED * 3
    readings = range(round(interval / 10))
    last = [alert for _ in readings for alert in clock.hear(ended=10, failed=10)][-1]
    assert last.details["lasts_seconds"] == pytest.approx(3 * interval, abs=60)
    assert "It has persisted for" in last.message


def test_latency_fires_when_more_than_five_percent_are_slow() -> None:
    clock = Clock()
    assert clock.look(ended=100, slow=5, slowest_ms=9_000) == []
    assert clock.look(ended=100, slow=6, slowest_ms=12_000) == [("high_latency", "firing")]


def test_deadlocks_are_counted_over_an_hour() -> None:
    clock = Clock()
    for _ in range(10):
        assert clock.for_seconds(350) == []
        assert clock.look(deadlocks=1) == []
    # Ten per hour are allowed, and the first leaves the window before the next arrives.
    assert clock.for_seconds(350) == []
    assert clock.look(deadlocks=1) == []
    assert clock.look(deadlocks=1) == [("deadlock_rate", "firing")]
    assert clock.for_seconds(3_600 + 300) == [("deadlock_rate", "resolved")]


@pytest.mark.parametrize("name,age", [("in_doubt", 60.0), ("undelivered", 300.0)])
def test_open_coordinations_fire_at_their_age_threshold(name: str, age: float) -> None:
    clock = Clock()
    assert clock.look(**{name: Backlog(5, age - 1, ("a",))}) == []
    assert clock.look(**{name: Backlog(5, age, ("a",))}) == [(name, "firing")]
    assert clock.for_seconds(290, **{name: Backlog(5, age - 1, ("a",))}) == []
    assert clock.look() == [(name, "resolved")]


def test_parked_work_fires_after_an_uninterrupted_wait() -> None:
    clock = Clock()
    one = Backlog(1, 1e6, ("a",))
    for _ in range(3):
        assert clock.for_seconds(890, parked=one) == []
        assert clock.look() == []
    assert clock.for_seconds(910, parked=one) == [("parked", "firing")]
    assert clock.for_seconds(400) == [("parked", "resolved")]


def test_an_unwritable_journal_fires_immediately() -> None:
    clock = Clock()
    assert clock.look(journal_trouble="the disk is full") == [("journal", "firing")]
    assert clock.for_seconds(310) == [("journal", "resolved")]


def test_a_lost_majority_fires_immediately_and_lists_the_unreachable_nodes() -> None:
    clock = Clock()
    (alert,) = clock.hear(lost_majority=("a", ("b", "c")))
    assert (alert.severity, alert.title) == ("high", "Majority unreachable")
    assert alert.details["unreachable"] == ["b", "c"] and "b, c" in alert.message
    assert clock.for_seconds(310) == [("lost_majority", "resolved")]


def test_a_lost_majority_is_reported_by_a_client_that_has_no_node_id() -> None:
    (alert,) = Clock().hear(lost_majority=("", ("b",)))
    assert alert.message.startswith("this client cannot reach a majority")


def test_a_member_is_reported_after_a_long_silence_but_not_during_a_restart() -> None:
    clock = Clock()
    assert clock.for_seconds(50, members_gone=("b",)) == []
    assert clock.look() == []
    assert clock.for_seconds(60, members_gone=("b",)) == []
    (alert,) = clock.hear(members_gone=("b", "c"))
    assert (
        alert.details["node_ids"] == ["b"] and "not responding to the leader: b;" in alert.message
    )
    assert clock.for_seconds(310) == [("member_gone", "resolved")]


def test_a_certificate_is_reported_two_weeks_before_expiry_and_after_it() -> None:
    clock, day = Clock(), 86_400
    assert clock.look(certificates=(("a.pem", 15 * day), ("b.pem", 400 * day))) == []
    (alert,) = clock.hear(certificates=(("a.pem", 13 * day), ("b.pem", 400 * day)))
    assert "a.pem expires in 13.0 days" in alert.message and alert.details["files"] == ["a.pem"]
    (alert,) = Clock().hear(certificates=(("a.pem", -day),))
    assert "a.pem expired 1.0 days ago" in alert.message


def test_each_cause_has_its_own_alert() -> None:
    clock = Clock()
    doubt = Backlog(1, 100.0, ("a",))
    alerts = clock.look(ended=20, failed=20, slow=20, in_doubt=doubt)
    assert alerts == [
        ("high_failure_rate", "firing"),
        ("high_latency", "firing"),
        ("in_doubt", "firing"),
    ]
    assert clock.rules.firing == {"high_failure_rate", "high_latency", "in_doubt"}


def test_an_alert_includes_example_failures_and_counts() -> None:
    clock = Clock()
    failures = tuple((f"c{number}", "aborted") for number in range(5))
    (alert,) = clock.hear(ended=40, failed=10, failures=failures)
    assert "10 of 40" in alert.message and "25.0%" in alert.message
    assert alert.details["rate"] == 0.25
    assert alert.details["examples"][0] == {"coordination_id": "c0", "error": "aborted"}


def test_random_readings_cause_no_redundant_alerts() -> None:
    seed = suite.seed()
    chance = random.Random(seed)
    clock = Clock()
    rounds = suite.budgeted(range(suite.sized(gate=1_000, long=5_000)))
    check_alerts(clock, (_any_reading(chance) for _ in rounds))
    clock.for_seconds(2 * 3_600)
    assert clock.rules.firing == frozenset()


def check_alerts(clock: Clock, readings: Iterable[dict[str, Any]]) -> None:
    stands: dict[str, str] = {}
    sent: dict[str, float] = {}
    for reading in readings:
        for name, state in clock.look(**reading):
            before = stands.get(name, "resolved")
            if state == "resolved":
                assert before == "firing", f"{name} was not firing"
            elif before == "firing":
                waited = clock.now - sent[name]
                assert waited >= SETTINGS.repeat_interval_seconds, f"{name} is repeated too early"
            stands[name] = state
            sent[name] = clock.now
    firing = {name for name, state in stands.items() if state == "firing"}
    assert clock.rules.firing == firing, "a change was not reported"


@pytest.mark.parametrize(
    ("sent", "planted", "finding"),
    [
        (FIRED, FIRED * 2, "repeated too early"),
        (RESOLVED, RESOLVED * 2, "was not firing"),
        (RESOLVED, [], "was not reported"),
    ],
)
def test_the_checker_detects_a_planted_alert(sent: Any, planted: Any, finding: str) -> None:
    class Faulty(Clock):
        def look(self, **reading: Any) -> list[tuple[str, str]]:
            alerts = super().look(**reading)
            return planted if alerts == sent else alerts

    readings = [{"ended": 20, "failed": 20}, *[{"ended": 10}] * 60]
    check_alerts(Clock(), readings)
    with pytest.raises(AssertionError, match=finding):
        check_alerts(Faulty(), readings)


def _any_reading(chance: random.Random) -> dict[str, Any]:
    ended = chance.choice([0, 1, 30, 300])
    backlogs: Iterator[Backlog] = (
        Backlog(chance.choice([0, 0, 3]), chance.uniform(0, 500), ()) for _ in range(3)
    )
    return {
        "ended": ended,
        "failed": chance.randint(0, ended) if chance.random() < 0.2 else 0,
        "slow": chance.randint(0, ended) if chance.random() < 0.2 else 0,
        "deadlocks": chance.choice([0] * 50 + [3]),
        "lost_majority": chance.choice([None] * 100 + [("a", ("b",))]),
        **dict(zip(("in_doubt", "undelivered", "parked"), backlogs, strict=True)),
    }


def test_a_window_has_bounded_size_and_drops_old_readings() -> None:
    window = Window(300)
    per_second = suite.sized(gate=10, long=100)
    for number in range(1_000 * per_second):
        window.add(number / per_second, Reading(ended=1))
    assert len(window._slots) <= 61
    # The sum covers the last 300 s, except for the oldest slot, and nothing earlier.
    assert 290 * per_second <= window.sums().ended <= 300 * per_second
    window.add(1e6, Reading())
    assert window.sums().ended == 0


def test_every_rule_has_a_unique_name_and_a_valid_severity() -> None:
    assert len({rule.name for rule in RULES}) == len(RULES)
    assert {rule.severity for rule in RULES} <= {"medium", "high"}


def test_a_command_in_an_alert_finds_the_journal_from_every_folder() -> None:
    journal = "/srv/a shop/journal.db"
    clock = Clock(journal, parked_age_threshold_seconds=0)
    old = Backlog(1, 1e6, ("t1",))
    away = (("crm", "connection refused"),)
    reading = {"ended": 100, "failed": 100, "slow": 100, "deadlocks": 100}
    alerts = clock.hear(**reading, parked=old, undelivered=old, silent=away)
    commands = [line for alert in alerts for line in re.findall(r"`([^`]+)`", alert.message)]
    assert len(alerts) == 5 and len(commands) == 7
    for command in commands:
        arguments = build_parser().parse_args(shlex.split(command)[1:])
        assert arguments.journal == journal
    (undelivered,) = (it for it in alerts if it.details["alert"] == "undelivered")
    assert "store 'crm' is not responding: connection refused" in undelivered.message
    assert undelivered.details["stores"] == ["crm"]


def test_the_failure_rate_alert_names_a_failure_even_if_none_is_aborted() -> None:
    failures = (("order-7", "manual intervention required"),)
    [alert] = Clock().hear(ended=100, failed=100, failures=failures)
    assert "`unanimity show order-7`" in alert.message and "--state failed" in alert.message


def test_an_alert_is_not_shown_as_current_while_its_resolution_is_delayed() -> None:
    clock = Clock()
    for trouble, count in (("the disk is full", 1), (None, 0), ("the disk is full", 1)):
        clock.look(journal_trouble=trouble)
        assert (clock.rules.firing, len(clock.rules.messages())) == ({"journal"}, count)
