"""Renders a view as HTML for notebooks: a single element with an embedded stylesheet.

It has no scripts, links or external resources; pictures are embedded as images, which cannot run
scripts. Invariants: text from users and stores is escaped and never typeset; long text is
collapsed, not truncated; the colours follow the system's preference, or the notebook's theme.
"""

from __future__ import annotations

from base64 import b64encode
from collections.abc import Iterable, Sequence
from datetime import timedelta
from html import escape

from .._base.formatting import begin_of, count_of, plain
from .diff import DIFF_STYLE, diff_html
from .model import Code, Diff, Facts, Lanes, Section, State, Steps, Table, View, Waits

_LIGHT = "--good:#1a7f37;--bad:#c02a2a;--open:#8a5d00;--line:rgba(128,128,128,.35)"
_DARK = "--good:#5fd07a;--bad:#ff8a80;--open:#e3b341;--line:rgba(160,160,160,.3)"
_THEME = (
    f".unanimity{{{_LIGHT}}}"
    f"@media(prefers-color-scheme:dark){{.unanimity{{{_DARK}}}}}"
    # The notebook's theme overrides the system preference.
    f"[data-jp-theme-light=true] .unanimity,.vscode-light .unanimity{{{_LIGHT}}}"
    f"[data-jp-theme-light=false] .unanimity,.vscode-dark .unanimity{{{_DARK}}}"
)
STYLE = (
    f"<style>{_THEME}"
    ".unanimity{font:13px/1.4 system-ui,sans-serif;color:inherit;overflow-x:auto;max-width:100%}"
    ".unanimity table{border-collapse:collapse;margin:.4em 0 .8em;font:inherit;border:0}"
    # The class is repeated to get a higher specificity than the notebook's own table styles.
    "div.unanimity.unanimity tbody tr{background:none}"
    "div.unanimity.unanimity td,div.unanimity.unanimity th{padding:.2em .9em .2em 0;"
    "text-align:left;vertical-align:top;color:inherit;border:0;"
    "border-bottom:1px solid var(--line);white-space:normal;"
    "overflow-wrap:anywhere;max-width:38em}"
    "div.unanimity.unanimity th{font-weight:600;white-space:nowrap}"
    "div.unanimity.unanimity .no,div.unanimity.unanimity .at{white-space:nowrap;"
    "font-variant-numeric:tabular-nums}"
    "div.unanimity.unanimity .no{text-align:right}"
    ".unanimity .title{font-weight:600;margin-top:.6em;overflow-wrap:anywhere}"
    "div.unanimity.unanimity .name{opacity:.7;white-space:nowrap}"
    ".unanimity .good{color:var(--good)}.unanimity .bad{color:var(--bad)}"
    ".unanimity .open{color:var(--open)}"
    ".unanimity summary{cursor:pointer;overflow-wrap:anywhere}"
    "div.unanimity.unanimity pre{margin:.3em 0 .8em;padding:.5em .8em;white-space:pre;"
    "overflow:auto;max-height:32em;font-size:12px;border-radius:4px;"
    "background:rgba(128,128,128,.1)}"
    ".unanimity img{max-width:100%;height:auto;display:block;margin:.4em 0 .8em}</style>"
)
# Longer text is collapsed.
_SHOWN_CHARACTERS = 200
# The maximum number of rows in HTML. Text, JSON and frames include all rows.
_ROWS_MAX = 500
_PICTURE_BOXES_MAX = 150
# Alt text for pictures. The tables contain the same information.
_ALT_TEXTS: dict[type[Section], str] = {
    Lanes: "timeline of each store",
    Steps: "the steps and the path taken",
    Waits: "wait-for graph",
}
_FOLD_CHARACTERS = 100
_UNBROKEN_CHARACTERS = 28


def html_of(view: View) -> str:
    """Render a view as a single element. A view that has only a picture becomes an `img`."""
    if not view.title and len(view.sections) == 1 and view.sections[0] is view.picture():
        return _section(view.sections[0])
    return card(_heading(view.title) + "".join(_section(section) for section in view.sections))


def _heading(title: str) -> str:
    return f'<div class="title">{escape(plain(title))}</div>' if title else ""


def card(content: str) -> str:
    """Wrap HTML in the styled container element."""
    # Jupyter would typeset text between dollar signs as a formula, which can hide some of it.
    return f'<div class="unanimity tex2jax_ignore mathjax_ignore">{STYLE}{content}</div>'


def _section(section: Section) -> str:
    if isinstance(section, Facts):
        return _facts(section.rows)
    if isinstance(section, Table):
        if not section.rows:
            return f"<div>{escape(section.empty)}</div>" if section.empty else ""
        return _heading(section.title) + html_table(section.columns, section.rows)
    if isinstance(section, Code):
        text = "\n".join(escape(plain(line)) for line in section.text.split("\n"))
        title = f"<summary>{escape(plain(section.title))}</summary>"
        return f"<details{' open' * section.is_open}>{title}<pre>{text}</pre></details>"
    if isinstance(section, Diff):
        return f"<style>{DIFF_STYLE}</style>{diff_html(section.entries())}"
    boxes = boxes_in(section)
    if boxes > _PICTURE_BOXES_MAX:
        return f"<div>a diagram of {boxes} boxes was omitted; use to_svg() to draw it</div>"
    from .svg import svg_of_picture

    return image(svg_of_picture(section), _ALT_TEXTS[type(section)])


def boxes_in(section: Lanes | Waits | Steps) -> int:
    """Count the boxes in a picture."""
    if isinstance(section, Lanes):
        return sum(len(lane.spans) for lane in section.lanes)
    if isinstance(section, Steps):
        return len(section.operations)
    return len({*section.waits, *(one for others in section.waits.values() for one in others)})


def image(svg: str, alt: str) -> str:
    """Embed an SVG as an image, which isolates its styles and prevents scripts from running."""
    data = b64encode(svg.encode()).decode()
    return f'<img alt="{escape(alt)}" src="data:image/svg+xml;base64,{data}">'


def _facts(rows: Iterable[tuple[str, object]]) -> str:
    body = "".join(
        f'<tr><td class="name">{escape(plain(name))}</td><td>{_cell_html(value)}</td></tr>'
        for name, value in rows
    )
    return f"<table><tbody>{body}</tbody></table>"


def html_table(headers: Sequence[str], rows: Iterable[Sequence[object]]) -> str:
    """Build a table, escaping every cell."""
    all_rows = list(rows)
    table = all_rows[:_ROWS_MAX]
    kinds = [_kind([row[column] for row in table]) for column in range(len(headers))]
    head = "".join(
        f"<th{kind}>{escape(plain(header))}</th>"
        for header, kind in zip(headers, kinds, strict=True)
    )
    body = "".join(
        "<tr>"
        + "".join(f"<td{kind}>{_cell_html(c)}</td>" for c, kind in zip(row, kinds, strict=True))
        + "</tr>"
        for row in table
    )
    left_out = len(all_rows) - len(table)
    more = f"<div>and {count_of(left_out, 'row')} more</div>" if left_out else ""
    return f"<table><thead><tr>{head}</tr></thead><tbody>{body}</tbody></table>{more}"


def _kind(column: Sequence[object]) -> str:
    """Return a column's class: numbers are right-aligned, and short text is not wrapped."""
    if column and all(isinstance(cell, (int, float, timedelta)) for cell in column):
        return ' class="no"'
    is_short = all(len(plain(cell)) <= _UNBROKEN_CHARACTERS for cell in column)
    return ' class="at"' if is_short else ""


def _cell_html(cell: object) -> str:
    text, tone = plain(cell), cell.tone if isinstance(cell, State) else ""
    kind = f' class="{tone}"' if tone else ""
    if len(text) > _SHOWN_CHARACTERS:
        begin, size = escape(begin_of(text, _FOLD_CHARACTERS)), count_of(len(text), "character")
        return f"<details{kind}><summary>{begin}… ({size})</summary>{escape(text)}</details>"
    return f"<span{kind}>{escape(text)}</span>" if tone else escape(text)
