"""`unanimity top`: show a live view of throughput and of running and stuck coordinations.

On a terminal it runs until Ctrl-C. When piped, or with --once or --json, it prints once. The
journal is opened read-only. Invariant: each screen shows a single point in time.
"""

from __future__ import annotations

import shutil
import sys
import time
from argparse import Namespace
from dataclasses import dataclass, field
from datetime import datetime, timedelta, timezone
from typing import TYPE_CHECKING, Any

from .._base.formatting import plain
from .._observe.history.records import CoordinationRecord, history_filter
from .._operate.control.stuck import OpenWork
from .._views.text import terminal_columns, text_table
from .journal import open_deployment
from .output import pairs, print_json, say

if TYPE_CHECKING:
    from .._operate.control.deployment import Deployment

_FINISHED = ("committed", "aborted", "failed")
_HEADERS = ("coordination", "state", "type", "age", "stores", "why stuck")
_RECENT = timedelta(seconds=60)
_RECENT_MAX = 1_000
_HOME_AND_CLEAR = "\x1b[H\x1b[J"


@dataclass(frozen=True)
class Screen:
    """The data for one screen. Rates are in coordinations per second."""

    journal: str
    at: datetime
    processes: int
    running: int
    stuck: int
    per_second: float
    states: dict[str, int]
    rows: list[dict[str, Any]]
    stores: list[str] = field(default_factory=list)


@dataclass
class _Monitor:
    """Reads the data for each screen and computes the rate since the previous one."""

    deployment: Deployment
    after: float
    limit: int
    _before: tuple[float, int] | None = None

    def screen(self) -> Screen:
        deployment = self.deployment.fresh()
        status, work = deployment.counted_status(), deployment.open_work(self.after)
        states = {name: count for name, count in status["states"].items() if count}
        return Screen(
            journal=status["location"],
            at=datetime.now(timezone.utc),
            processes=len(deployment.service_processes()),
            running=len(work.open) - len({one.coordination_id for one in work.stuck}),
            stuck=len(work.stuck),
            per_second=round(self._rate(states), 1),
            states=states,
            rows=_rows(work)[: self.limit],
            stores=[state.what for state in work.stores],
        )

    def _rate(self, states: dict[str, int]) -> float:
        """Return completions per second since the last screen; initially, the recent start rate."""
        ended, now = sum(states.get(name, 0) for name in _FINISHED), time.monotonic()
        before, self._before = self._before, (now, ended)
        if before is None:
            return self._recent_rate()
        return max(0, ended - before[1]) / max(now - before[0], 0.001)

    def _recent_rate(self) -> float:
        now = datetime.now(timezone.utc)
        chosen = history_filter(
            None, None, None, now - _RECENT, _RECENT_MAX, outline=True, omits_hops=True
        )
        recent = self.deployment.reader.history(chosen)
        if len(recent) < _RECENT_MAX:
            return len(recent) / _RECENT.total_seconds()
        oldest = CoordinationRecord.from_engine(recent[-1]).created_at
        return len(recent) / max((now - oldest).total_seconds(), 0.001)


def _rows(work: OpenWork) -> list[dict[str, Any]]:
    """Return the rows, with stuck coordinations before running ones, oldest first."""
    why = {one.coordination_id: f"{one.kind}: {one.why}" for one in reversed(work.stuck)}
    now = datetime.now(timezone.utc)
    rows = [
        {
            "coordination_id": record.coordination_id,
            "state": record.state.value,
            "type": record.coordination_type.value,
            "age_seconds": round(max(0.0, (now - record.created_at).total_seconds()), 1),
            "stores": record.participating_stores,
            "why": why.get(record.coordination_id),
        }
        for record in reversed(work.open)
    ]
    return sorted(rows, key=lambda row: row["why"] is None)


def top_verb(arguments: Namespace) -> int:
    """Show the screen, once or until Ctrl-C."""
    is_once = arguments.once or arguments.json or not sys.stdout.isatty()
    with open_deployment(arguments) as deployment:
        monitor = _Monitor(deployment, arguments.after, arguments.limit)
        if not is_once:
            # Long lines are truncated instead, so that each row takes one line on the screen.
            terminal_columns.set(None)
        while True:
            screen = monitor.screen()
            if arguments.json:
                print_json(screen)
            elif is_once:
                say(_text(screen))
            else:
                _redraw(_text(screen))
            if is_once:
                return 0
            time.sleep(arguments.interval)


def _redraw(text: str) -> None:
    """Replace the previous screen, truncating text that does not fit the terminal."""
    columns, lines = shutil.get_terminal_size()
    cut = [line[:columns] for line in text.splitlines()[: max(1, lines - 1)]]
    print(_HOME_AND_CLEAR, end="")
    say("\n".join(cut))
    sys.stdout.flush()


def _text(screen: Screen) -> str:
    states = ", ".join(f"{count} {name}" for name, count in sorted(screen.states.items()))
    facts = {
        "journal": screen.journal,
        "at": screen.at.strftime("%Y-%m-%d %H:%M:%SZ"),
        "processes": screen.processes,
        "running": screen.running,
        "stuck": screen.stuck,
        "per second": screen.per_second,
        "states": states or "none",
    }
    if screen.stores:
        facts["stores"] = "; ".join(screen.stores)
    rows = [
        (
            row["coordination_id"],
            row["state"],
            row["type"],
            f"{row['age_seconds']:.1f} s",
            ", ".join(row["stores"]),
            plain(row["why"]),
        )
        for row in screen.rows
    ]
    table = text_table(_HEADERS, rows) if rows else "no coordinations are in progress"
    return f"{pairs(facts)}\n\n{table}"
