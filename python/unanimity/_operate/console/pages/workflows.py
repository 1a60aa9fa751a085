"""The list of workflow runs, below the queues and schedules.

Invariant: it reads one page of the journal's index of runs, and the inputs of those runs. It
leaves large inputs in PostgreSQL.
"""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from ...._base.formatting import begin_of, duration
from ...._base.workflow_names import DISPATCHERS, is_dispatcher, workflows_in
from ...._exceptions import InvalidRequest
from ...._runtime.http_server import Response
from ...._values.masking.credentials import secrets_in_value
from ...._views.data import as_json
from ...._views.masked import SHORTENED, masked
from ...._views.shortened import shortened
from ...._workflows.client.bulk_actions import STATES, Selection
from ...._workflows.client.failure_groups import Rerun, cause_of, latest_reruns
from ...._workflows.client.run_listing import (
    OPEN_STATES,
    RUN_STATES,
    WorkflowSummary,
    read_roster,
    run_filter,
    summary_of,
)
from ..html.actions import actions, checkbox, count_runs, for_selected
from ..html.frame import Frame, notice, page, pager
from ..html.markup import (
    Markup,
    age,
    join,
    link_to_run,
    pill,
    sentence,
    table,
    tag,
    time_ago,
    url_of,
)
from ..masking import arguments_by_name
from .coordinations import parse_time
from .dispatchers import KINDS, full_list, preview
from .run_page import labels_of, link_to_workflow, one

if TYPE_CHECKING:
    from ..router import PageContext

_ROWS = 50
_ARGUMENT_CHARACTERS = 60
FILTERS = ("workflow", "state", "label", "cause", "after", "before")
_FIELDS = ("id", *FILTERS)
_OPEN = "open"
_SEARCH_SECONDS = 4.0
_HEADERS = ("run", "state", "workflow", "arguments", "labels", "started", "duration", "message")
# A time in microseconds with more digits does not fit the journal's integers.
_TIME_DIGITS_MAX = 18

# A run, with the engine's row.
_Listed = tuple[WorkflowSummary, dict[str, Any]]


def listing(context: PageContext, frame: Frame) -> Response:
    """List the runs that match the query, newest first."""
    query = {name: context.query.get(name, "") for name in _FIELDS}
    if query["id"]:
        return one(context, frame)
    cursor = context.query.get("from", "")
    if (kind := context.query.get("show", "")) in KINDS:
        listed = full_list(context, kind, _position(cursor))
        return page(frame, "/workflows", kind.capitalize(), listed)
    try:
        found, following = _read_page(context, query, cursor)
    except InvalidRequest as error:
        content = _form(context, query, ()), notice(sentence(str(error)), is_bad=True)
        return page(frame, "/workflows", "Workflows", content, status=400, is_live=False)
    empty = "No runs match." if any(query.values()) else "No workflow runs have started yet."
    if following is not None:
        empty = "No runs match so far. Earlier runs have not been searched yet."
    links = pager("/workflows", {**query, "from": context.query.get("from")}, following)
    runs, reruns = (
        [it for it, _ in found],
        latest_reruns(context.reader.states, (it for _, it in found)),
    )
    cells = [_row(it, _arguments(context, row), reruns.get(it.id)) for it, row in found]
    rows = tag("section", table(_HEADERS, cells, empty), for_selected() if runs else None, links)
    kinds = () if cursor or any(query.values()) else KINDS
    # Each part keeps its position, so that a refresh does not disturb the form below it.
    parts = [tag("div", preview(context, it), data_id=it, class_="part") for it in kinds]
    running = [notice(join(["In progress: ", link])) for link in context.jobs.running()]
    parts.insert(0, tag("div", running, data_id="jobs", class_="part"))
    bulk = tag("div", _bulk_buttons(query), data_id="bulk", class_="part")
    return page(frame, "/workflows", "Workflows", parts, _form(context, query, runs), bulk, rows)


def _bulk_buttons(query: Mapping[str, str]) -> Markup | None:
    filters = {name: query[name] for name in FILTERS if query[name].strip()}
    kinds = [it for it in STATES if not query["state"] or states_for(it, query["state"])]
    return actions(count_runs(it, filters) for it in kinds) if filters else None


def states_for(action: str, state: str) -> list[str]:
    """Return the states that a value of the filter selects, and that a bulk action applies to."""
    wanted = OPEN_STATES if state == _OPEN else (state,)
    return [it for it in STATES[action] if it in wanted]


def label_in(text: str) -> dict[str, str] | None:
    """Parse the label of the filter. Raises InvalidRequest if it is invalid."""
    name, has_value, value = text.partition("=")
    if text and not (name and has_value):
        raise InvalidRequest(f"write the label as name=value, such as customer=ann, got {text!r}")
    return {name: value} if name else None


def _filter(query: Mapping[str, str], cursor: str) -> dict[str, Any]:
    """Build the filter for the engine. Raises InvalidRequest if a field is invalid."""
    states = OPEN_STATES if query["state"] == _OPEN else query["state"] or None
    chosen = run_filter(query["workflow"].strip() or None, states, label_in(query["label"]))
    # The extra row tells whether there is another page.
    return {**chosen, **_position(cursor), "limit": _ROWS + 1}


def _position(cursor: str) -> dict[str, Any]:
    """Convert a cursor to the fields of a filter. An invalid cursor selects the first page."""
    at, _, run_id = cursor.partition("-")
    if at.isdecimal() and len(at) <= _TIME_DIGITS_MAX and run_id:
        return {"before_time": int(at), "before_id": run_id}
    return {}


def _read_page(
    context: PageContext, query: Mapping[str, str], start: str
) -> tuple[list[_Listed], str | None]:
    """Return the runs of one page, and the cursor of the next.

    The index knows neither orphans, causes nor ends, so such a filter may need several reads.
    """
    found: list[_Listed] = []
    after, before = (parse_time(name, query[name]) for name in ("after", "before"))
    if before is not None and not start:
        start = f"{max(int(before.timestamp() * 1e6), 0)}-0"
    chosen, period = _filter(query, start), Selection(since=after, until=before)
    chosen["small_arguments"] = context.source.database is not None
    end, cursor = time.monotonic() + _SEARCH_SECONDS, None
    roster = read_roster(context.reader, context.alive)
    while True:
        rows = context.reader.list_runs(chosen)
        for row in rows:
            run = summary_of(row, context.alive, roster)
            is_wanted = not chosen["wanted"] or run.state in chosen["wanted"]
            has_cause = not query["cause"] or query["cause"] == cause_of(run)
            if is_wanted and has_cause and period.includes(run) and not is_dispatcher(run.id):
                if len(found) == _ROWS:
                    return found, cursor
                found.append((run, row))
            cursor = f"{row['started_at']}-{row['id']}"
        if len(rows) < chosen["limit"]:
            return found, None
        if time.monotonic() > end:
            return found, cursor
        chosen = {**chosen, "before_time": rows[-1]["started_at"], "before_id": rows[-1]["id"]}


def _arguments(context: PageContext, run: Mapping[str, Any]) -> str | Markup:
    """Summarize the input of a run, without its credentials."""
    if "arguments" not in run:
        row = context.reader.describe(run["id"])
        given = {} if row is None else row["operations"][0].get("arguments") or {}
    elif (given := run["arguments"]) is None:
        return tag("span", "too large to list", class_="note")
    given = arguments_by_name(context.reader, run["id"], given)
    values = masked(given, secrets_in_value(given), SHORTENED._replace(total=_ARGUMENT_CHARACTERS))
    text = ", ".join(f"{name}={as_json(shortened(it))}" for name, it in values.items())
    is_long = len(text) > _ARGUMENT_CHARACTERS
    return f"{begin_of(text, _ARGUMENT_CHARACTERS)}…" if is_long else text


def _state(run: WorkflowSummary, rerun: Rerun | None) -> Markup:
    if rerun is None:
        return pill(run.state)
    words, tone = ("repaired", "good") if rerun.state == "completed" else ("rerun", "quiet")
    link = tag("a", words, href=url_of("/run", id=rerun.id), class_=f"pill {tone}")
    return tag("span", tag("span", run.state, class_="pill quiet"), " ", link, class_="number")


def _row(run: WorkflowSummary, arguments: str | Markup, rerun: Rerun | None) -> tuple[object, ...]:
    so_far = tag("span", age(run.started_at), " so far", class_="number note")
    return (
        tag("span", checkbox(run.id), link_to_run(run.id), class_="choice"),
        _state(run, rerun),
        link_to_workflow(run.workflow),
        arguments,
        labels_of(run.labels) or "",
        time_ago(run.started_at),
        so_far if run.duration is None else tag("span", duration(run.duration), class_="number"),
        _message(run),
    )


def _message(run: WorkflowSummary) -> str:
    if run.state == "retrying" and run.waits_for not in (None, run.message):
        return f"{run.waits_for}: {run.message}"
    if run.state == "orphaned" and run.waits_for:
        return f"{run.message}; it {run.waits_for}"
    return run.message or ""


def _form(
    context: PageContext, query: Mapping[str, str], runs: Sequence[WorkflowSummary]
) -> Markup:
    def field(name: str, **attributes: object) -> Markup:
        return tag("input", name=name, value=query[name], autocomplete="off", **attributes)

    states = [tag("option", "any", value="")]
    states += [
        tag("option", state, value=state, selected=query["state"] == state)
        for state in (_OPEN, *RUN_STATES)
    ]
    registered = set(workflows_in(context.store_names)).difference(DISPATCHERS)
    names = sorted({*registered, *(run.workflow for run in runs)})
    form = tag(
        "form",
        tag("label", "Run ID", field("id", type="search"), class_="wide"),
        tag("label", "Workflow", field("workflow", list="workflows")),
        tag("datalist", [tag("option", value=name) for name in names], id="workflows"),
        tag("label", "State", tag("select", states, name="state")),
        tag("label", "Label", field("label", placeholder="name=value")),
        tag(
            "div",
            tag("label", "After (UTC)", field("after", type="datetime-local")),
            tag("label", "Before (UTC)", field("before", type="datetime-local")),
            class_="period",
        ),
        tag("label", "Same error", field("cause", type="checkbox", checked=True))
        if query["cause"]
        else None,
        tag("button", "Search"),
        tag("a", "Clear", href=url_of("/workflows")) if any(query.values()) else None,
        method="get",
        action="/workflows",
        role="search",
    )
    return tag("section", form)
