"""Renders a view as text for terminals: facts, aligned tables and bar timelines.

Invariants: long cells are truncated unless the caller disables it, but facts never are; if a table
is wider than the terminal, each row is printed as a list of facts.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextvars import ContextVar
from datetime import timedelta

from .._base.formatting import plain, shortened, text_width
from .diff import diff_text
from .graphs import draw_waits
from .model import Code, Diff, Facts, Lanes, Section, Steps, Table, View, Waits

CELL_CHARACTERS_MAX = 160
terminal_columns: ContextVar[int | None] = ContextVar("terminal_columns", default=None)
"""The width of the terminal, or None if the output is not going to a terminal."""
_WORDS_CHARACTERS_MAX = 80
_BAR_COLUMNS = 48
_BAR_COLUMNS_MIN = 12
_BARS = {
    "begin": "░",
    "prepare": "▒",
    "wait": "─",
    "unacknowledged": "╌",
    "decide": "▓",
    "commit": "█",
    "abort": "█",
    "execute": "█",
    "fail": "▒",
    "compensate": "▒",
}


def text_of(view: View) -> str:
    """Render the view as lines of text."""
    parts = [_section(section) for section in view.sections]
    return "\n\n".join(part for part in parts if part)


def _section(section: Section) -> str:
    if isinstance(section, Facts):
        return facts_text(section.rows)
    if isinstance(section, Table):
        if not section.rows:
            return section.empty
        return text_table(section.columns, section.rows)
    if isinstance(section, Code):
        lines = (f"    {plain(line)}".rstrip() for line in section.text.split("\n"))
        return "\n".join([plain(section.title), *lines])
    if isinstance(section, Diff):
        return diff_text(section.entries())
    if isinstance(section, Lanes):
        return _lanes(section)
    if isinstance(section, Waits):
        return draw_waits(section.waits, section.wants, "text")
    return steps_text(section)


def steps_text(steps: Steps) -> str:
    """Draw the steps of a saga from top to bottom."""
    from . import saga_picture

    text = saga_picture.text(steps.coordination_id, steps.operations, steps.record)
    return text if steps.is_titled else text.partition("\n")[2]


def facts_text(rows: Sequence[tuple[str, object]]) -> str:
    """Format names and values in two columns."""
    names = [plain(name) for name, _ in rows]
    width = max(map(text_width, names), default=0)
    lines = [
        f"{name}{' ' * (width - text_width(name))}  {plain(value)}"
        for name, (_, value) in zip(names, rows, strict=True)
    ]
    return "\n".join(lines)


def text_table(
    headers: Sequence[str],
    rows: Iterable[Sequence[object]],
    characters_max: int | None = CELL_CHARACTERS_MAX,
) -> str:
    """Format a table with aligned columns; numbers are right-aligned.

    Cells are truncated to `characters_max`; None disables truncation.
    """
    table = list(rows)
    cells = [
        [text if characters_max is None else shortened(text, characters_max) for text in texts]
        for texts in (map(plain, row) for row in table)
    ]
    widths = [
        max([text_width(header), *(text_width(row[column]) for row in cells)])
        for column, header in enumerate(headers)
    ]
    numeric = [
        bool(table) and all(isinstance(row[column], (int, float, timedelta)) for row in table)
        for column in range(len(headers))
    ]
    lines = [_line(list(headers), widths, numeric), "  ".join("─" * width for width in widths)]
    lines += [_line(row, widths, numeric) for row in cells]
    columns_max = terminal_columns.get()
    if columns_max is None or max(map(text_width, lines)) <= columns_max:
        return "\n".join(lines)
    facts = (
        [(name, cell) for name, cell in zip(headers, row, strict=True) if cell] for row in cells
    )
    return "\n\n".join(map(facts_text, facts))


def _line(cells: list[str], widths: list[int], numeric: list[bool]) -> str:
    padded = []
    for cell, width, right in zip(cells, widths, numeric, strict=True):
        space = " " * (width - text_width(cell))
        padded.append(space + cell if right else cell + space)
    return "  ".join(padded).rstrip()


def _lanes(lanes: Lanes) -> str:
    """Draw a bar for each lane; later spans cover earlier ones."""
    rows = []
    width = max((text_width(plain(lane.name)) for lane in lanes.lanes), default=0)
    columns, characters = _BAR_COLUMNS, _WORDS_CHARACTERS_MAX
    columns_max = terminal_columns.get()
    if columns_max is not None:
        # Shrink the descriptions first, since the tables contain them too.
        remaining = columns_max - width - len("    ││  ")
        longest = max((text_width(plain(lane.words)) for lane in lanes.lanes), default=0)
        columns = max(_BAR_COLUMNS_MIN, min(columns, max(remaining // 2, remaining - longest)))
        characters = max(1, min(characters, remaining - columns))
    for lane in lanes.lanes:
        bar = [" "] * columns
        for span in lane.spans:
            first = _column(lanes, (span.begin - lanes.begin), columns)
            last = _column(lanes, ((span.end or lanes.end) - lanes.begin), columns)
            for at in range(first, max(first, last - 1) + 1):
                bar[at] = _BARS.get(span.phase, "█")
        description = shortened(plain(lane.words), characters)
        rows.append((plain(lane.name), f"│{''.join(bar)}│", description))
    lines = [
        f"  {name}{' ' * (width - text_width(name))}  {bar}  {description}".rstrip()
        for name, bar, description in rows
    ]
    return "\n".join([f"{plain(lanes.title)}: {plain(lanes.note)}", *lines])


def _column(lanes: Lanes, at: timedelta, columns: int) -> int:
    length = (lanes.end - lanes.begin) or timedelta(microseconds=1)
    return max(0, min(columns - 1, int(at / length * columns)))
