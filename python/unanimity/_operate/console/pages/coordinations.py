"""The pages for individual coordinations: the searchable list and the details page.

Invariant: the list reads one page at a time. A text search scans the journal for a limited time,
shows how much it has scanned, and continues on the next page.

It also covers downloads of the history: the list of coordinations as a single file, without
pagination. Invariant: a file holds a limited number of coordinations; if there are more, its last
line says so.
"""

from __future__ import annotations

import csv
import io
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from itertools import islice
from typing import TYPE_CHECKING, Any

from ...._base import arguments
from ...._base.formatting import count_of
from ...._base.times import utc_time_or_none
from ...._base.workflow_names import RUN_KEY
from ...._engine import FAILURE_KINDS
from ...._exceptions import InvalidRequest
from ...._observe.history.export import csv_rows, pages
from ...._observe.history.records import CoordinationRecord, history_filter, request_filter
from ...._runtime.http_server import Response
from ...._types import CoordinationType, TransactionState
from ...._views.data import as_json
from ...._views.html import boxes_in
from ...._views.model import Code, Diff, Facts, Section, Table
from ..html.actions import actions, for_record, redrive
from ..html.frame import Frame, notice, page, pager, section
from ..html.markup import (
    Markup,
    drawing,
    facts,
    json_block,
    link_to_run,
    pill,
    sentence,
    table,
    tag,
    time_ago,
    url_of,
)
from ..html.tracebacks import failure_card, traceback_block
from ..html.wording import in_words
from ..masking import masked_row
from .failures import BAD
from .overview import coordination_table
from .refused import REFUSED, Rejection
from .run_page import page_of_call, page_of_run

if TYPE_CHECKING:
    from ..router import PageContext

_ROWS = 50
# The states that are shown for requests that have not begun, and their recorded states.
_UNSTARTED = {REFUSED: BAD, "waiting": "initiated"}
# How many coordinations a text search reads per batch.
_SEARCH_BATCH = 2_000
_SEARCH_SECONDS = 8.0
_RETRY_BUTTONS_MAX = 50
_CELLS_MAX = 200
_BOXES_MAX = 150
_INPUTS_MAX = 50
# The table of operations already shows these fields.
_OPERATION_FACTS = ("operation_id", "store", "type")
_TEXT_SECTIONS = (Facts, Table)
# Facts that the top of the page already shows, or that are internal to the engine.
_HIDDEN_FACTS = ("coordination", "type", "state", "message", "owner")
_ROWS_MAX = 20_000
_MORE = "only the latest {} coordinations are included; use `unanimity export` to get all of them"


@dataclass(frozen=True)
class Search:
    """The criteria from the search form. Any field may be empty."""

    text: str = ""
    state: str = ""
    type: str = ""
    store: str = ""
    since: str = ""
    until: str = ""
    metadata: str = ""
    failing_store: str = ""
    failure_kind: str = ""

    def fields(self) -> dict[str, str]:
        """Return the fields of the form."""
        return {"q": self.text, **{n: v for n, v in vars(self).items() if n != "text"}}

    def filter(self, *, outline: bool) -> dict[str, Any]:
        """Build the filter for the engine. Raises InvalidRequest if a field is invalid."""
        since, until = parse_time("from", self.since), parse_time("until", self.until)
        if since is not None and until is not None and since > until:
            raise InvalidRequest("'From' must not be later than 'Until'")
        name, has_value, value = self.metadata.partition("=")
        if self.metadata and not has_value:
            raise InvalidRequest("'Metadata' must have the form name=value, such as user=7")
        chosen = history_filter(
            _UNSTARTED.get(self.state, self.state).split(",") if self.state else None,
            self.type or None,
            self.store or None,
            since,
            _ROWS,
            until=until,
            outline=outline,
            omits_hops=True,
        )
        metadata = {name.strip(): value.strip()} if has_value else None
        failure = self.failing_store or None, self.failure_kind or None
        chosen = request_filter(chosen, metadata, *failure)
        return {**chosen, "unstarted": "only"} if self.state in _UNSTARTED else chosen


def search_of(query: Mapping[str, str]) -> Search:
    """Read the fields of the form."""
    given = {name: query.get(name, "").strip() for name in Search.__dataclass_fields__}
    return Search(**{**given, "text": query.get("q", "").strip()})


def parse_time(name: str, given: str) -> datetime | None:
    """Parse a time from the form, in UTC."""
    return arguments.parse_time(f"'{name}'", given or None)


def listing(context: PageContext, frame: Frame) -> Response:
    """List the coordinations that match the query, newest first."""
    search = search_of(context.query)
    query, text = search.fields(), search.text
    if text and (context.reader.describe(text) or context.source.unstarted(text)):
        return one(context, frame, text)
    if (of_call := page_of_call(context, frame, text)) is not None:
        return of_call
    stores = sorted(context.store_names)
    form = tag("section", _form(query, stores))
    try:
        found, next_page, searched = _search(context, search)
        refusals = _rejections(context, search, next_page)
    except InvalidRequest as error:
        problem = notice(sentence(str(error)), is_bad=True)
        return page(
            frame, "/coordinations", "Coordinations", form, problem, status=400, is_live=False
        )
    is_chosen = any(query.values())
    empty = "No coordinations match." if is_chosen else "No coordinations have started yet."
    if search.store and stores and search.store not in stores:
        empty = f"No coordinations match. The running services have no store named {search.store}."
    count = len(found) + len(refusals)
    words = f"{count} found" if next_page is None else f"{count} found on this page"
    if search.text and searched:
        words += f", out of {searched:,} searched"
    link = pager("/coordinations", {**query, "from": context.query.get("from")}, next_page)
    files = tag(
        "p",
        "Download: ",
        tag("a", "CSV", href=url_of("/history.csv", **query), download=True),
        ", ",
        tag("a", "JSON lines", href=url_of("/history.jsonl", **query), download=True),
        class_="note",
    )
    return page(
        frame,
        "/coordinations",
        "Coordinations",
        form,
        tag(
            "section",
            tag("p", words, class_="note") if is_chosen and count else None,
            coordination_table(context, found, empty, refusals),
            link,
            files if found else None,
        ),
    )


def _form(query: dict[str, str], stores: Sequence[str]) -> Markup:
    def choice(name: str, words: str, values: Sequence[str]) -> Markup:
        options = [tag("option", "any", value="")]
        options += [
            tag(
                "option",
                value if name.endswith("store") else value.replace("_", " ").replace(",", " or "),
                value=value,
                selected=query[name] == value,
            )
            for value in values
        ]
        if query[name] and query[name] not in values:
            options.append(tag("option", query[name], value=query[name], selected=True))
        return tag("label", words, tag("select", options, name=name))

    def moment_field(name: str, words: str) -> Markup:
        field = tag("input", type="datetime-local", name=name, value=query[name], step="any")
        return tag("label", words, field)

    def store_field(name: str, words: str) -> Markup:
        if stores:
            return choice(name, words, stores)
        return tag("label", words, tag("input", name=name, value=query[name]))

    metadata = tag("input", name="metadata", value=query["metadata"], placeholder="name=value")
    text = tag("input", type="search", name="q", value=query["q"], autocomplete="off")
    return tag(
        "form",
        tag("label", "ID or text", text, class_="wide"),
        choice("state", "State", [*(state.value for state in TransactionState), BAD, *_UNSTARTED]),
        choice("type", "Type", [kind.value for kind in CoordinationType]),
        store_field("store", "Store"),
        store_field("failing_store", "Failed in"),
        choice("failure_kind", "Kind of failure", FAILURE_KINDS),
        tag("label", "Metadata", metadata),
        moment_field("since", "From (UTC)"),
        moment_field("until", "Until (UTC)"),
        tag("button", "Search"),
        tag("a", "Clear", href="/coordinations") if any(query.values()) else None,
        method="get",
        action="/coordinations",
        role="search",
    )


def _search(
    context: PageContext, search: Search
) -> tuple[list[CoordinationRecord], str | None, int]:
    """Read one page. Returns its records, the next page's cursor, and the number of rows scanned.

    A text search continues until the page is full or its time limit expires.
    """
    until, skip = _parse_cursor(context.query.get("from", ""))
    chosen = search.filter(outline=not search.text)
    batch = _SEARCH_BATCH if search.text else _ROWS
    end = time.monotonic() + _SEARCH_SECONDS
    found: list[CoordinationRecord] = []
    read = 0
    while True:
        if until is not None:
            chosen["until"] = until
        rows = context.reader.history({**chosen, "limit": batch + skip + 1})[skip:]
        for at, row in enumerate(rows[:batch], 1):
            if matching(context, row, search.text):
                found.append(CoordinationRecord.from_engine(row))
            if len(found) == _ROWS and at < len(rows):
                return found, _cursor_after(rows[:at], until, skip), read + at
        read += len(rows[:batch])
        if len(rows) <= batch:
            return found, None, read
        start = _cursor_after(rows[:batch], until, skip)
        if time.monotonic() > end:
            return found, start, read
        until, skip = _parse_cursor(start)


def _rejections(context: PageContext, search: Search, next_page: str | None) -> list[Rejection]:
    """Find the timeouts of explicit locks in this page's time range, which no journal has."""
    if search.state not in ("", REFUSED) or search.failure_kind not in ("", "lock_timeout"):
        return []
    if search.type or search.metadata or search.failing_store:
        return []
    until = _parse_cursor(context.query.get("from", ""))[0]
    since = None if next_page is None else _parse_cursor(next_page)[0]
    ends = [parse_time("until", search.until), utc_time_or_none(until)]
    begins = [parse_time("from", search.since), utc_time_or_none(since)]
    return [
        one
        for one in context.refused.latest
        if one.matches(search.text, search.store)
        and all(end is None or one.began_at <= end for end in ends)
        and all(begin is None or one.began_at > begin for begin in begins)
    ]


def matching(context: PageContext, row: dict[str, Any], text: str) -> bool:
    """Whether the id, the message or a visible value of a coordination contains the text."""
    # Masking is slow, so only a row that has the text is masked.
    return not text or (_has(row, text) and _has(masked_row(context.reader, row), text))


def _has(row: dict[str, Any], text: str) -> bool:
    parts = (row["coordination_id"], row["error_message"], row["operations"], row["metadata"])
    # The error of an open run is only in the run's own row.
    of_run = [row["run"]["message"]] if row.get("run", {}).get("message") else []
    document = as_json([*parts, *of_run]).casefold()
    # JSON escapes the quotes and backslashes of a message.
    return any(it.casefold() in document for it in (text, as_json(text)[1:-1]))


def _parse_cursor(given: str) -> tuple[int | None, int]:
    """Parse a page cursor: a time, and how many rows with that time were on earlier pages."""
    until, _, skip = given.partition("-")
    if not (until.isdecimal() and skip.isdecimal()) or len(given) > 40:
        return None, 0
    return int(until), min(int(skip), 10_000)


def _cursor_after(rows: Sequence[dict[str, Any]], until: int | None, skip: int) -> str:
    last = rows[-1]["created_at"]
    same = sum(row["created_at"] == last for row in rows)
    return f"{last}-{same + (skip if last == until else 0)}"


# ---- one coordination ----------------------------------------------------------------------------


def one(context: PageContext, frame: Frame, coordination_id: str | None = None) -> Response:
    """Show the details of one coordination."""
    wanted = context.query.get("id", "") if coordination_id is None else coordination_id
    row = context.source.describe(wanted, or_step=False)
    row = row or context.source.unstarted(wanted)
    if row is None and (refusal := context.refused.find(wanted)) is not None:
        return _rejection_page(frame, refusal)
    if row is None and (of_call := page_of_call(context, frame, wanted)) is not None:
        return of_call
    if row is None:
        words = (
            f"The journal has no coordination {wanted}. Old coordinations are removed after the "
            "retention period."
        )
        return page(frame, "", "Coordination not found", notice(words), status=404, is_live=False)
    record = CoordinationRecord.from_engine(row)
    if record._run is not None:
        return page_of_run(context, frame, record)
    shown = CoordinationRecord.from_engine(masked_row(context.reader, row))
    run_id = record.metadata.get(RUN_KEY)
    is_open = record.completed_at is None
    parked = [it.operation_id for it in record.steps if is_open and it.state == "parked"]
    if is_open and record.coordination_type is CoordinationType.SAGA_CHOREOGRAPHY:
        parked = [it["operation_id"] for it in context.reader.dead_letters(None, wanted)]
    retries = [redrive(record.coordination_id, it, it) for it in parked[:_RETRY_BUTTONS_MAX]]
    parts: list[object] = [
        tag(
            "p",
            pill(record._shown_state),
            " started "
            if record.has_begun
            else " before it started; nothing was changed. Requested ",
            time_ago(record.created_at),
            f", {record.coordination_type.value.replace('_', ' ')}",
            (", in the run ", link_to_run(run_id)) if isinstance(run_id, str) else None,
        ),
        _error_notice(shown),
        actions([*retries, *for_record(record, context.source)]),
    ]
    main = shown._traceback if shown.error_message else None
    found = [it for it in shown._view().sections if not (isinstance(it, Code) and it.text == main)]
    # Pictures first.
    parts += [
        _part(part) for part in sorted(found, key=lambda part: isinstance(part, _TEXT_SECTIONS))
    ]
    # Insert it before the timeline, which is long.
    parts.insert(-1, _input(shown) if record.has_begun else None)
    if record.metadata:
        parts.append(section("Metadata", facts((k, as_json(v)) for k, v in shown.metadata.items())))
    return page(frame, "/coordinations", record.coordination_id, parts, is_live=is_open)


def _rejection_page(frame: Frame, refusal: Rejection) -> Response:
    """Show a coordination that was rejected before it started."""
    about = (
        ("stores", ", ".join(refusal.stores) or "-"),
        ("requested", refusal.began_at),
        ("refused", refusal.at),
    )
    return page(
        frame,
        "/coordinations",
        refusal.id,
        tag("p", pill(REFUSED), " before it started; nothing was changed"),
        notice(sentence(in_words(refusal.message)), is_bad=True),
        section("Facts", facts(about)),
        is_live=False,
    )


def _input(record: CoordinationRecord) -> Markup | None:
    """Show the input of each operation."""
    shown = []
    for operation in record.operations[:_INPUTS_MAX]:
        given = {name: value for name, value in operation.items() if name not in _OPERATION_FACTS}
        if given:
            name = tag("h3", operation.get("operation_id", operation["store"]))
            shown.append((name, json_block(given)))
    return tag("div", section("Input", shown), class_="input") if shown else None


def _error_notice(record: CoordinationRecord) -> Markup | None:
    if not record.error_message:
        return None
    is_bad = record.state is TransactionState.FAILED or record._shown_state == REFUSED
    message = sentence(in_words(record.error_message))
    if (traceback := record._traceback) is None:
        return notice(message, is_bad=is_bad)
    return failure_card("A step has failed", message, traceback)


def _part(part: Section) -> Markup | None:
    """Render a section of a view, with the same content as in a notebook."""
    if isinstance(part, Facts):
        about = [
            (name, _display_cell(value))
            for name, value in part.rows
            if name not in _HIDDEN_FACTS and value is not None
        ]
        return section("Facts", facts(about))
    if isinstance(part, Code):
        summary = tag("summary", part.title[:1].upper() + part.title[1:])
        details = tag("details", summary, traceback_block(part.text), open=part.is_open)
        return tag("section", details, data_id=part.title)
    if isinstance(part, Table):
        rows = [[_display_cell(cell) for cell in row] for row in part.rows[:_CELLS_MAX]]
        if not rows:
            return None
        left_out = len(part.rows) - len(rows)
        more = (
            tag("p", f"and {count_of(left_out, 'row')} more", class_="note") if left_out else None
        )
        title = part.title.capitalize()
        return section(title, table(part.columns, rows, part.empty), more)
    from ...._views.svg import svg_of_picture

    assert not isinstance(part, Diff), "the view of a coordination has no diff"
    if boxes_in(part) > _BOXES_MAX:
        return tag("section", tag("p", "The diagram is too large to display.", class_="note"))
    what = "timeline of each store and diagram of the steps; the tables below have the same data"
    return tag("section", drawing(svg_of_picture(part), what))


def _display_cell(cell: object) -> object:
    """Rephrase an engine message in a table cell for the console."""
    return in_words(cell) if type(cell) is str else cell


def _downloaded(context: PageContext, *, outline: bool) -> list[CoordinationRecord]:
    search = search_of(context.query)
    chosen = search.filter(outline=outline and not search.text)
    rows = (row for row in pages(context.reader, chosen) if matching(context, row, search.text))
    shown = (masked_row(context.reader, row) for row in islice(rows, _ROWS_MAX + 1))
    return [CoordinationRecord.from_engine(row) for row in shown]


def _file(text: str, name: str, kind: str) -> Response:
    headers = (
        ("Content-Disposition", f'attachment; filename="{name}"'),
        ("X-Content-Type-Options", "nosniff"),
        ("Cache-Control", "no-store"),
    )
    return Response(200, text, f"{kind}; charset=utf-8", headers)


def as_csv(context: PageContext, frame: Frame) -> Response:
    """Return a CSV file with one row per coordination."""
    try:
        records = _downloaded(context, outline=True)
    except InvalidRequest as error:
        return Response(400, f"{error}\n")
    text = io.StringIO()
    # Spreadsheets recognize a file as UTF-8 only if it starts with a byte order mark.
    text.write("\ufeff")
    writer = csv.writer(text, lineterminator="\n")
    writer.writerows(csv_rows(records[:_ROWS_MAX]))
    if len(records) > _ROWS_MAX:
        writer.writerow([_MORE.format(_ROWS_MAX)])
    return _file(text.getvalue(), "history.csv", "text/csv")


def as_json_lines(context: PageContext, frame: Frame) -> Response:
    """Return one JSON document per coordination, with all values except credentials."""
    try:
        records = _downloaded(context, outline=False)
    except InvalidRequest as error:
        return Response(400, f"{error}\n")
    lines = [as_json(record) for record in records[:_ROWS_MAX]]
    if len(records) > _ROWS_MAX:
        lines.append(as_json({"more": _MORE.format(_ROWS_MAX)}))
    return _file("\n".join([*lines, ""]), "history.jsonl", "application/x-ndjson")
