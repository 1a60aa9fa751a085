"""Draws a saga as text for terminals or as SVG for pages. The engine lays out the SVG.

Invariants: given a record from `describe`, each step shows its progress as text; text from users
cannot move a terminal's cursor.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from .._base.formatting import plain, text_width
from .._base.step_order import Operation, in_order, needs
from .._exceptions import InvalidRequest
from .graphs import as_utf8

_FINISHED = frozenset({"committed", "aborted"})
_MARKS = {
    None: "●",
    "pending": "○",
    "executing": "◐",
    "completed": "●",
    "failed": "✗",
    "compensating": "◐",
    "compensated": "↺",
    "parked": "■",
}
_PIVOT_MARKS = {"●": "◆", "○": "◇"}
# The box-drawing character for each combination of lines: up, down, left, right.
_CORNERS = {
    (False, False, False, False): " ",
    (True, True, False, False): "│",
    (False, False, True, True): "─",
    (False, True, False, True): "╭",
    (False, True, True, False): "╮",
    (True, False, False, True): "╰",
    (True, False, True, False): "╯",
    (True, True, False, True): "├",
    (True, True, True, False): "┤",
    (False, True, True, True): "┬",
    (True, False, True, True): "┴",
    (True, True, True, True): "┼",
}


@dataclass(frozen=True)
class _StepView:
    """The display data of a step."""

    operation_id: str
    what: str
    undo: str
    state: str | None
    state_words: tuple[str, ...]
    is_pivot: bool


def text(coordination_id: str, operations: Sequence[Operation], record: Any) -> str:
    """Draw the steps from top to bottom, each below its dependencies."""
    shown, note = _step_views(coordination_id, operations, record)
    head = f"{plain(coordination_id)}: {plain(note)}"
    rows: list[tuple[str, tuple[str, ...]]] = []
    for edge, step in _lines(operations, shown):
        if step is None:
            rows.append((edge, ()))
            continue
        mark = _MARKS[step.state]
        mark = _PIVOT_MARKS.get(mark, mark) if step.is_pivot else mark
        cells = (step.operation_id, step.what, step.undo, ": ".join(step.state_words))
        rows.append((edge.replace("*", mark), tuple(plain(cell) for cell in cells)))
    return "\n".join([head, *_aligned(rows)])


def svg(coordination_id: str, operations: Sequence[Operation], record: Any) -> str:
    """Draw the steps from left to right, as an SVG document."""
    from .._engine import draw_steps

    shown, note = _step_views(coordination_id, operations, record)
    edges: list[tuple[int, int]] = []
    if _can_be_drawn(operations):
        index = {step.operation_id: at for at, step in enumerate(shown)}
        edges = [
            (index[id], index[name]) for name, before in needs(operations).items() for id in before
        ]
    steps = [
        (
            as_utf8(step.operation_id),
            [as_utf8(line) for line in (step.what, step.undo) if line],
            step.state,
            [as_utf8(state_words) for state_words in step.state_words],
            step.is_pivot,
        )
        for step in shown
    ]
    return draw_steps(as_utf8(coordination_id), as_utf8(note), steps, edges)


def _can_be_drawn(operations: Sequence[Operation]) -> bool:
    """Whether the steps can be sorted topologically. If not, they are listed without edges."""
    needed = needs(operations)
    return len(needed) == len(operations) and in_order(needed) is not None


def _lines(
    operations: Sequence[Operation], shown: Sequence[_StepView]
) -> list[tuple[str, _StepView | None]]:
    if not _can_be_drawn(operations):
        return [("*", step) for step in shown]
    by_name = {step.operation_id: step for step in shown}
    lines = _edge_lines(needs(operations))
    return [(line, None if name is None else by_name[name]) for line, name in lines]


def _step_views(
    coordination_id: str, operations: Sequence[Operation], record: Any
) -> tuple[list[_StepView], str]:
    count = f"{len(operations)} step" + ("" if len(operations) == 1 else "s")
    if record is None:
        return [_step(operation, None, False) for operation in operations], count
    if record.coordination_id != coordination_id:
        raise InvalidRequest(
            f"the record belongs to '{record.coordination_id}', not to the saga "
            f"'{coordination_id}'; pass the record of this saga"
        )
    state = getattr(record, "state", None) or record.final_state
    recorded = {
        _field(step, "operation_id"): step for step in _steps_of(record, operations, state.value)
    }
    is_over = state.value in _FINISHED
    shown = [_step(op, recorded.get(op["operation_id"]), is_over) for op in operations]
    words = f": {record.error_message}" if record.error_message else ""
    return shown, f"{count}, {state.value}{words}"


def _steps_of(record: Any, operations: Sequence[Operation], state: str) -> Sequence[Any]:
    """Return the steps of a record. A result shows only whether all steps completed."""
    steps: Sequence[Any] | None = getattr(record, "steps", None)
    if steps is not None:
        return steps
    done = [{"operation_id": op["operation_id"], "state": "completed"} for op in operations]
    return done if state == "committed" else []


def _field(step: Any, name: str) -> Any:
    return step.get(name) if isinstance(step, Mapping) else getattr(step, name, None)


def _step(operation: Operation, recorded: Any, is_over: bool) -> _StepView:
    undo = ""
    if operation.get("pivot"):
        undo = "pivot"
    elif "compensation" in operation:
        undoing = operation["compensation"]
        type = undoing.get("type") if isinstance(undoing, Mapping) else undoing
        undo = "nothing to undo" if undoing is None else f"undo: {type}"
    state = (
        None
        if recorded is None
        else getattr(_field(recorded, "state"), "value", _field(recorded, "state"))
    )
    return _StepView(
        operation["operation_id"],
        ".".join(str(operation[key]) for key in ("store", "type") if key in operation),
        undo,
        state if state in _MARKS else None,
        () if state is None else _state_words(state, recorded, is_over),
        bool(operation.get("pivot")),
    )


def _state_words(state: str, recorded: Any, is_over: bool) -> tuple[str, ...]:
    """Describe a step's state, with the number of attempts and the last error."""
    if state == "pending":
        return ("never started" if is_over else "not started yet",)
    undoing = state in ("compensating", "compensated")
    tries = _field(recorded, "compensation_attempts" if undoing else "attempts") or 0
    note = _field(recorded, "note")
    words = state + (f", {tries} attempts" if tries > 1 else "")
    return (words, str(note)) if note and state in ("failed", "parked") else (words,)


def _edge_lines(needed: Mapping[str, Sequence[str]]) -> list[tuple[str, str | None]]:
    """Return the lines of the graph, with `*` marking each step, and the step id for each line."""
    left = {name: sum(name in before for before in needed.values()) for name in needed}
    # For each column, the step whose edge runs down it, or None.
    columns: list[str | None] = []
    lines: list[tuple[str, str | None]] = []
    for name in in_order(needed) or []:
        before = needed[name]
        for id in before:
            left[id] -= 1
        ends = [columns.index(id) for id in before if not left[id]]
        if not ends and None not in columns:
            columns.append(None)
        own = min(ends) if ends else columns.index(None)
        if before:
            lines.append((_joint(columns, before, left, own), None))
        for column in ends:
            columns[column] = None
        columns[own] = name
        marks = ["*" if at == own else " " if id is None else "│" for at, id in enumerate(columns)]
        lines.append((" ".join(marks).rstrip(), name))
        if not left[name]:
            columns[own] = None
    return lines


def _joint(
    columns: Sequence[str | None], before: Sequence[str], left: Mapping[str, int], own: int
) -> str:
    """Return the line above a step, which joins the edges from its dependencies."""
    joined = [*(columns.index(id) for id in before), own]
    first, last = min(joined), max(joined)
    line = ""
    for at, id in enumerate(columns):
        up = id is not None
        if up and at not in joined:
            # An unrelated edge is drawn over the joining line.
            line += "│"
        else:
            down = at == own or (id is not None and left[id] > 0)
            line += _CORNERS[up, down, first < at <= last, first <= at < last]
        line += "─" if first <= at < last else " "
    return line.rstrip()


def _aligned(rows: Sequence[tuple[str, tuple[str, ...]]]) -> list[str]:
    """Align the rows: the edges first, then the cells in columns. Empty columns are omitted."""
    most = max((len(edge) for edge, _ in rows), default=0)
    full = [cells for _, cells in rows if cells]
    widths = [max(map(text_width, column)) for column in zip(*full, strict=True)]
    lines = []
    for edge, cells in rows:
        line = edge.ljust(most)
        for cell, width in zip(cells, widths, strict=False):
            line += "" if not width else "  " + cell + " " * (width - text_width(cell))
        lines.append("  " + line.rstrip())
    return lines
