"""A bar chart of completions and failures over time, in plain HTML."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from datetime import datetime, timedelta, timezone

from .._base.formatting import duration
from .markup import Markup, tag, time_ago

_BARS = 60


def chart(finished: Iterable[tuple[datetime, bool]]) -> Markup:
    """Draw ends, each with whether it was a failure. The axis ends now, so a standstill shows."""
    ends = sorted(finished)
    if len(ends) < 2:
        return tag("p", "Too little has finished to draw a chart.", class_="empty")
    first, last = ends[0][0], max(ends[-1][0], datetime.now(timezone.utc))
    part = max((last - first) / _BARS, timedelta(microseconds=1))
    counts = Counter((min((at - first) // part, _BARS - 1), is_bad) for at, is_bad in ends)
    columns = [(counts[index, False], counts[index, True]) for index in range(_BARS)]
    most, failed = max(map(sum, columns)), sum(bad for _, bad in columns)
    bars = [
        tag(
            "span",
            tag("i", style=f"height:{100 * bad / most:.1f}%", class_="bad") if bad else None,
            tag("i", style=f"height:{100 * good / most:.1f}%") if good else None,
            title=f"{good} completed, {bad} failed",
        )
        for good, bad in columns
    ]
    legend = (
        tag("span", f"{len(ends) - failed} completed", class_="pill good"),
        " ",
        tag("span", f"{failed} failed", class_="pill bad") if failed else None,
        f" with a peak of {most} per {duration(part)}",
    )
    axis = tag("p", time_ago(first), tag("span", legend), tag("span", "now"), class_="axis")
    return tag("figure", tag("div", bars, class_="bars", aria_hidden="true"), axis)
