"""`unanimity stuck`: list work that is making no progress, with the cause and the next step."""

from __future__ import annotations

from argparse import Namespace

from .._base.formatting import plain
from .._operate.control.stuck import (
    Cause,
    Stuck,
    causes_of,
    sample_of,
)
from .._views.text import terminal_columns, text_table
from .journal import open_deployment
from .output import print_json, say
from .store_states import print_states

_HEADERS = ("kind", "coordination", "state", "since")


def _text(causes: list[Cause], shown: list[Stuck]) -> str:
    """Format a table with reasons and advice, after a summary if any cause is shared."""
    lines = []
    if any(cause.count > 1 for cause in causes):
        lines += [_summary(causes), ""]
    # Do not split wide rows: each row is followed by its reason and advice.
    terminal_columns.set(None)
    head, rule, *rows = text_table(_HEADERS, [one.row() for one in shown], None).splitlines()
    lines += [head, rule]
    for row, one in zip(rows, shown, strict=True):
        lines += [row, f"    why   {plain(one.why)}", f"    next  {plain(one.next_step)}"]
    return "\n".join(lines)


def _summary(causes: list[Cause]) -> str:
    return "\n".join(f"{cause}\n    next  {plain(cause.next_step)}" for cause in causes)


def stuck_verb(arguments: Namespace) -> int:
    """List the stuck coordinations. Returns 1 if there are any."""
    with open_deployment(arguments) as deployment:
        work = deployment.open_work(arguments.after)
    groups = work.groups
    causes, shown = causes_of(groups), sample_of(groups, arguments.limit)
    if arguments.json:
        print_json(causes if arguments.summary else shown)
        return 1 if causes else 0
    if not causes:
        say("nothing is stuck")
    elif arguments.summary:
        say(_summary(causes))
    else:
        say(_text(causes, shown))
        left_out = len(work.stuck) - len(shown)
        if left_out:
            say(f"and {left_out} more; increase --limit to see them")
    shown_causes = {cause.cause for cause in causes}
    print_states(state for state in work.stores if state.what not in shown_causes)
    return 1 if causes else 0
