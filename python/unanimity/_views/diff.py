"""Renders a diff as text and as HTML.

Invariants: every change that is passed in is shown in full; colour is never the only indication.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from html import escape

from .._base.formatting import text_width
from .model import DiffEntry, DiffLine, Passage

# The colours are translucent, so that they suit both light and dark themes.
DIFF_STYLE = (
    ".u-diff{border:1px solid var(--line);border-radius:6px;margin:.6em 0;overflow:hidden;"
    "overflow-wrap:anywhere}"
    ".u-diff>div{padding:.15em .7em;white-space:pre-wrap}"
    ".u-diff>.u-key{padding:.35em .7em;background:rgba(128,128,128,.12)}"
    ".u-diff .u-unchecked{color:var(--open);font-weight:600}"
    ".u-diff>.u-line{display:grid;grid-template-columns:1ch min(16ch,28%) minmax(0,1fr);"
    "gap:1ch;font:.9em/1.5 ui-monospace,Menlo,Consolas,'DejaVu Sans Mono',monospace}"
    ".u-diff .u-old{background:rgba(248,81,73,.11)}.u-diff .u-new{background:rgba(46,160,67,.13)}"
    ".u-diff del{background:rgba(248,81,73,.3);text-decoration:line-through}"
    ".u-diff ins{background:rgba(46,160,67,.35);text-decoration:underline}"
)
_EMPTY = "no changes"
_UNCHECKED = "unchecked: applies even if the data has changed"
_NAME_COLUMNS_MAX = 24
_ESCAPE = re.compile(r"\\.")


def diff_text(entries: Iterable[DiffEntry]) -> str:
    """Render changes as text. Words are marked as in `git diff --word-diff`."""
    return "\n\n".join(map(_entry_text, entries)) or _EMPTY


def _entry_text(entry: DiffEntry) -> str:
    mark = "" if entry["is_checked"] else f"  ({_UNCHECKED})"
    key = f": {entry['key']}" if entry["key"] else ""
    lines = [f"{entry['kind']}  {entry['store']}{key}{mark}"]
    width = min(max((text_width(it[1]) for it in entry["lines"]), default=0), _NAME_COLUMNS_MAX)
    for sign, name, passages in entry["lines"]:
        formats = {"changed": "[-{}-]" if sign == "-" else "{{+{}+}}"}
        value = "".join(formats.get(kind, "{}").format(text) for kind, text in _laid_out(passages))
        value = value.replace("\n", f"\n  {sign} {' ' * width}  ")
        lines.append(f"  {sign} {name}{' ' * (width - text_width(name))}  {value}")
    return "\n".join(lines)


def diff_html(entries: Iterable[DiffEntry]) -> str:
    """Render changes as HTML, which needs `DIFF_STYLE`."""
    return "".join(map(_entry_html, entries)) or f"<div>{_EMPTY}</div>"


def _entry_html(entry: DiffEntry) -> str:
    mark = "" if entry["is_checked"] else f'  <span class="u-unchecked">({_UNCHECKED})</span>'
    key = f": <bdi>{escape(entry['key'])}</bdi>" if entry["key"] else ""
    head = f"<b>{escape(entry['kind'])}</b>  <bdi>{escape(entry['store'])}</bdi>{key}{mark}"
    lines = "".join(map(_line_html, entry["lines"]))
    return f'<div class="u-diff"><div class="u-key">{head}</div>{lines}</div>'


def _line_html(line: DiffLine) -> str:
    sign, name, passages = line
    formats = {"changed": "<del>{}</del>" if sign == "-" else "<ins>{}</ins>", "note": "<i>{}</i>"}
    value = "".join(formats.get(kind, "{}").format(escape(it)) for kind, it in _laid_out(passages))
    side = {"-": " u-old", "+": " u-new"}.get(sign, "")
    cells = f"<span>{escape(sign)}</span><span>{escape(name)}</span><span>{value}</span>"
    return f'<div class="u-line{side}">{cells}</div>'


def _laid_out(passages: Sequence[Passage]) -> Iterable[Passage]:
    """Make changed spaces visible, and break the line after each escaped newline."""
    for kind, text in passages:
        if kind == "changed" and text.isspace():
            yield kind, "\N{OPEN BOX}" * len(text)
        else:
            yield kind, _ESCAPE.sub(lambda it: it[0] + "\n" * (it[0] == "\\n"), text)
