"""Plots rates on a logarithmic scale, for the page on growth.

The output is plain SVG without scripts. It inherits the page's fonts and colours where possible, so
that it is readable on light and dark pages.

Invariant: the same points produce a byte-identical plot.
"""

from __future__ import annotations

import math
from xml.sax.saxutils import escape

from summary import Figure

_WIDTH = 860
_COLOUR = "#2f6fb0"
_STYLE = (
    "<style>text{font:12px system-ui,sans-serif;fill:#333}.title{font-size:14px;font-weight:600}"
    ".rule{stroke:#9996}@media(prefers-color-scheme:dark){text{fill:#ddd}}</style>"
)


def _document(title: str, height: float, body: str) -> str:
    label = escape(title, {'"': "&quot;"})
    return (
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {_WIDTH} {height}" role="img" '
        f'aria-label="{label}">{_STYLE}<text class="title" x="4" y="18">{escape(title)}</text>'
        f"{body}</svg>\n"
    )


def _decades(rates: list[float]) -> tuple[float, float]:
    """Return the powers of ten that span the rates, at least two."""
    low = math.floor(math.log10(min(rates)))
    return 10**low, 10 ** max(math.ceil(math.log10(max(rates))), low + 1)


def _part(rate: float, low: float, high: float) -> float:
    """Return the position on a logarithmic scale, from 0 at the low end to 1 at the high end."""
    return (math.log10(rate) - math.log10(low)) / (math.log10(high) - math.log10(low))


def curve(title: str, points: dict[int, Figure]) -> str:
    """Plot a rate against a quantity, both on logarithmic scales, with 0 at the left end.

    Args:
        title: the heading.
        points: the rate at each quantity, in growing order, with its spread.

    Returns:
        an SVG document.
    """
    left, right, top, bottom = 70.0, 830.0, 40.0, 260.0
    low, high = _decades([rate for each in points.values() for rate in (each.least, each.greatest)])
    span = math.log10(max(*points, 10))

    def x(point: int) -> float:
        return left + (math.log10(point) if point else 0.0) / span * (right - left)

    def y(rate: float) -> float:
        return bottom - _part(rate, low, high) * (bottom - top)

    parts, at = [], low
    while at <= high:
        parts.append(
            f'<line class="rule" x1="{left}" x2="{right}" y1="{y(at):.1f}" y2="{y(at):.1f}"/>'
            f'<text x="{left - 6}" y="{y(at) + 4:.1f}" text-anchor="end">{at:,.0f}</text>'
        )
        at *= 10
    path = " ".join(f"{x(point):.1f},{y(rate.median):.1f}" for point, rate in points.items())
    parts.append(f'<polyline points="{path}" fill="none" stroke="{_COLOUR}" stroke-width="2"/>')
    for point, rate in points.items():
        across, up, most = f"{x(point):.1f}", y(rate.median), y(rate.greatest)
        parts.append(
            f'<line x1="{across}" x2="{across}" y1="{y(rate.least):.1f}" y2="{most:.1f}" '
            f'stroke="{_COLOUR}"/>'
            f'<circle cx="{across}" cy="{up:.1f}" r="3.5" fill="{_COLOUR}"/>'
            f'<text x="{across}" y="{most - 9:.1f}" text-anchor="middle">{rate.median:,.0f}</text>'
            f'<text x="{across}" y="{bottom + 18}" text-anchor="middle">{point:,}</text>'
        )
    return _document(title, 290, "".join(parts))
