"""The steps of a run, each with its arguments, its result and its failed attempts.

Invariant: the list has a bounded size. It truncates what the page of a single step shows in full.
"""

from __future__ import annotations

from collections.abc import Sequence

from ...._base.formatting import begin_of, count_of
from ...._views.data import as_json
from ...._views.masked import SHORTENED, WHOLE, Visible
from ...._views.shortened import shortened
from ...._workflows.client.run_description import WorkflowDescription, WorkflowFailure, WorkflowStep
from ..html.frame import pager, section
from ..html.markup import Markup, facts, json_block, link_to_run, pill, shown, tag, url_of
from ..html.tracebacks import traceback_block

_PREVIEW_CHARACTERS = 120
_LISTED_CHARACTERS = 1_500
_WHOLE_CHARACTERS = 1_000_000
# Only the latest steps with errors have their tracebacks in the list.
_TRACEBACKS_MAX = 20


def steps_section(run: WorkflowDescription, cursor: str, rows: int) -> Markup:
    """List the latest steps, or those before the position `cursor`."""
    count = len(run.steps)
    end = min(int(cursor), count) if cursor.isdecimal() and len(cursor) < 10 else count
    begin = max(end - rows, 0)
    steps = run.steps[begin:end]
    raised = [it.coordination_id for it in steps if it.failures or it.traceback][-_TRACEBACKS_MAX:]
    items = [_step(run, it, has_tracebacks=it.coordination_id in raised) for it in steps]
    empty = "No step has started yet." if run.duration is None else "The run had no steps."
    content = tag("div", items, class_="steps") if items else tag("p", empty, class_="empty")
    links = pager("/run", {"id": run.id, "from": cursor}, str(begin) if begin else None)
    words = f"{begin + 1} to {end} of {count}" if count > rows else None
    return section("Steps", content, links, note=words and tag("span", words, class_="note"))


def _step(run: WorkflowDescription, step: WorkflowStep, *, has_tracebacks: bool) -> Markup:
    is_special = step.kind in ("child", "transaction") and step.name != step.kind
    if step.error is not None:
        outcome = tag("span", _cut(step.error), class_="preview error")
    else:
        outcome = tag("span", _preview(step), class_="preview")
    attempts = count_of(step.attempts, "attempt") if step.attempts > 1 else ""
    summary = tag(
        "summary",
        tag("b", step.name, tag("span", f" {step.kind}", class_="note") if is_special else None),
        tag("span", pill(step.state)),
        outcome,
        tag("span", "reused" if step.is_reused else attempts, class_="note"),
        tag("span", None if step.duration is None else shown(step.duration), class_="note took"),
    )
    whole = url_of("/step", run=run.id, id=step.coordination_id)
    body = step_details(step, is_whole=False, has_tracebacks=has_tracebacks)
    link = tag("p", tag("a", "Show all values and attempts", href=whole))
    return tag(
        "details", summary, tag("div", body, link, class_="body"), data_id=step.coordination_id
    )


def _cut(text: str, most: int = _PREVIEW_CHARACTERS) -> str:
    return text if len(text) <= most else f"{begin_of(text, most)}…"


def _preview(step: WorkflowStep) -> str:
    """Show the arguments and the result on one line."""
    visible = SHORTENED._replace(total=_PREVIEW_CHARACTERS)
    arguments, result = map(shortened, step._read_values(visible))
    if isinstance(arguments, dict):
        given = ", ".join(f"{name}={as_json(value)}" for name, value in arguments.items())
    else:
        given = "" if arguments is None else as_json(arguments)
    if result is None:
        return _cut(given)
    given = _cut(given, _PREVIEW_CHARACTERS // 3)
    return _cut(f"{given} → {as_json(result)}".lstrip())


def step_details(
    step: WorkflowStep, *, is_whole: bool, has_tracebacks: bool = True
) -> list[Markup | None]:
    """Render the facts, the values and the failed attempts of a step."""
    most = _WHOLE_CHARACTERS if is_whole else _LISTED_CHARACTERS
    arguments, result = step._read_values(
        WHOLE if is_whole else Visible(characters=most, total=most)
    )
    about = (
        ("id", _link(step)),
        ("reused", "from the original run" if step.is_reused else None),
        ("started", step.started_at),
        ("next attempt", step.next_attempt_at if step.state == "retrying" else None),
    )
    values = [
        tag("div", tag("h3", title), json_block(value, most))
        for title, value in (
            ("Arguments", arguments),
            ("Checkpoint", step.checkpoint),
            ("Result", result),
        )
        if value is not None
        and not (title == "Arguments" and isinstance(value, dict) and not value)
    ]
    failures = list(step.failures)
    if (
        step.error is not None
        and (not failures or step.traceback != failures[-1].traceback)
        and step.duration is not None
    ):
        # An error that is not retried ends the step without a failed attempt.
        ended = step.started_at + step.duration
        failures.append(WorkflowFailure(step.attempts, ended, step.error, step.traceback))
    return [
        facts(fact for fact in about if fact[1] is not None),
        tag("div", values, class_="values input") if values else None,
        _attempts(failures, is_whole=is_whole, has_tracebacks=has_tracebacks),
    ]


def _link(step: WorkflowStep) -> Markup:
    id = step.coordination_id
    if step.kind == "child":
        return link_to_run(id)
    if step.kind == "transaction":
        return tag("a", id, href=url_of("/coordination", id=id), class_="name")
    return tag("span", id, class_="name")


def _attempts(
    failures: Sequence[WorkflowFailure], *, is_whole: bool, has_tracebacks: bool = True
) -> Markup | None:
    """List failed attempts, latest first. Unless `is_whole`, only two of them have tracebacks."""
    items = []
    for failure in reversed(failures):
        is_last, text = failure is failures[-1], failure.traceback
        is_different_first = failure is failures[0] and text != failures[-1].traceback
        is_shown = has_tracebacks and (is_whole or is_last or is_different_first)
        said = failure.error if is_whole else _cut(failure.error)
        line = (
            tag("span", f"attempt {failure.attempt}", class_="note"),
            shown(failure.at),
            tag("span", said),
        )
        if text is not None and is_shown:
            item = tag("details", tag("summary", line), traceback_block(text), open=is_last)
        else:
            item = tag("div", line)
        items.append(tag("li", item, data_id=f"{failure.attempt} {failure.at.timestamp()}"))
    title = tag("h3", count_of(len(items), "recorded error"))
    return tag("div", title, tag("ul", items, class_="errors")) if items else None
