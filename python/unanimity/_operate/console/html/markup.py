"""Builds HTML from untrusted text.

Invariant: only `Markup` is inserted unchanged. Everything else is reduced to one line without
control characters and is escaped, both in text and in attributes.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextvars import ContextVar
from dataclasses import dataclass
from datetime import datetime, timedelta, timezone
from html import escape
from urllib.parse import urlencode

from ...._base.formatting import begin_of, duration, moment, plain
from ...._views.data import as_json
from ...._views.html import image
from ...._views.model import State


@dataclass(frozen=True)
class Visit:
    """The current viewer. `base` is the session's path prefix, which every link carries."""

    base: str = ""
    can_change: bool = True


_DEFAULT_VISIT = Visit()
visit: ContextVar[Visit] = ContextVar("visit", default=_DEFAULT_VISIT)


def here(path: str) -> str:
    """Return the path of a page under the session's prefix."""
    return f"{visit.get().base}{path}"


class Markup(str):
    """HTML built by this module, which is safe to insert."""

    __slots__ = ()


_VOID = frozenset(("input", "img", "meta", "link", "br"))
# Longer text in a table cell is collapsed.
_SHOWN_CHARACTERS = 160
_JSON_CHARACTERS_MAX = 20_000
_JSON_CHARACTERS_SHOWN = 1_000
_JSON_LINES_SHOWN = 20


def tag(element: str, /, *children: object, **attributes: object) -> Markup:
    """Build an element. A trailing underscore is stripped from attribute names, as in `class_`.
    Attributes that are `None` or `False` are omitted, and `True` produces an attribute without a
    value. The paths of links and forms get the session's prefix.
    """
    for name in ("href", "action"):
        if element in ("a", "form") and str(attributes.get(name, "")).startswith("/"):
            attributes[name] = here(str(attributes[name]))
    shown = "".join(
        f" {key.rstrip('_').replace('_', '-')}" + ("" if value is True else f'="{_escaped(value)}"')
        for key, value in attributes.items()
        if value is not None and value is not False
    )
    if element in _VOID:
        return Markup(f"<{element}{shown}>")
    return Markup(f"<{element}{shown}>{join(children)}</{element}>")


def join(parts: Iterable[object]) -> Markup:
    """Concatenate parts, flattening lists and skipping `None`."""
    return Markup("".join(_part(part) for part in parts))


def _part(part: object) -> str:
    if part is None:
        return ""
    if isinstance(part, Markup):
        return part
    if isinstance(part, (list, tuple)):
        return join(part)
    return _escaped(part)


def _escaped(value: object) -> str:
    return escape(plain(value), quote=True)


def url_of(path: str, /, **query: object) -> str:
    """Return the URL of a page, omitting parameters that are `None` or empty."""
    # A str may contain lone surrogates, which a URL cannot.
    given = {
        name: str(value).encode("utf-8", "replace")
        for name, value in query.items()
        if value not in (None, "")
    }
    return f"{path}?{urlencode(given)}" if given else path


def sentence(text: str) -> Markup:
    """Render a message as a sentence, with text between backticks as code."""
    parts = text.split("`")
    # The name of a function keeps its case.
    if not parts[0].partition(" ")[0].endswith("()"):
        parts[0] = parts[0][:1].upper() + parts[0][1:]
    if len(parts) % 2 == 0:
        return join([text])
    return join(tag("code", part) if at % 2 else part for at, part in enumerate(parts))


def pill(state: str) -> Markup:
    """Render a state as a coloured badge."""
    state = state if isinstance(state, State) else State(state)
    tone = "bad" if state == "refused" else state.tone or "quiet"
    return tag("span", state, class_=f"pill {tone}")


def time_ago(at: datetime | None) -> Markup:
    """Render how long ago `at` was, with the exact time as a tooltip."""
    if at is None:
        return tag("span", "-")
    passed = datetime.now(timezone.utc) - at
    words = "now" if abs(passed) < timedelta(seconds=1) else f"{_rounded(passed)} ago"
    return tag("time", words, datetime=at.isoformat(), title=moment(at))


def age(since: datetime | None) -> Markup:
    """Render the time elapsed since `since`, with the start time as a tooltip."""
    if since is None:
        return tag("span", "a while")
    passed = datetime.now(timezone.utc) - since
    return tag("time", _rounded(passed), datetime=since.isoformat(), title=moment(since))


def _rounded(passed: timedelta) -> str:
    seconds = int(passed.total_seconds())
    for size, unit in ((86_400, "d"), (3_600, "h"), (60, "min")):
        if seconds >= size:
            return f"{seconds // size} {unit}"
    return f"{seconds} s"


def shown(value: object) -> Markup:
    """Render a value for a table cell, collapsing long text."""
    if isinstance(value, Markup):
        return value
    if isinstance(value, State):
        return pill(value)
    if isinstance(value, datetime):
        return tag("time", moment(value), datetime=value.isoformat())
    if isinstance(value, timedelta):
        return tag("span", duration(value), class_="number")
    text = plain(value)
    if len(text) <= _SHOWN_CHARACTERS:
        return join([text])
    begin = tag("span", f"{begin_of(text, _SHOWN_CHARACTERS // 2)}…")
    return tag("details", tag("summary", begin), tag("div", text, class_="whole"), class_="fold")


def json_block(value: object, most: int = _JSON_CHARACTERS_MAX) -> Markup:
    """Render a value as indented JSON. A long one is collapsed, and cut at `most` characters."""
    text = as_json(value, indent=2)
    lines = [plain(line) for line in text[:most].splitlines()]
    if (more := len(text) - most) > 0:
        lines.append(f"… and {more:,} more characters")
    block = tag("pre", Markup("\n".join(map(escape, lines))))
    if len(lines) <= _JSON_LINES_SHOWN and len(text) <= _JSON_CHARACTERS_SHOWN:
        return block
    begin = " ".join(text[: 4 * _SHOWN_CHARACTERS].split())
    summary = (
        tag("code", f"{begin_of(begin, _SHOWN_CHARACTERS // 2)}…"),
        f" {len(text):,} characters",
    )
    return tag("details", tag("summary", summary, class_="note"), block, class_="large")


def link_to_run(run_id: str) -> Markup:
    """Link to the page of a workflow run."""
    return tag("a", run_id, href=url_of("/run", id=run_id), class_="name")


def drawing(svg: str, what: str) -> Markup:
    """Embed an SVG with a transparent background."""
    clear = svg.replace("</svg>", "<style>.page{fill:none}</style></svg>")
    return tag("div", Markup(image(clear, what)), class_="picture")


def table(headers: Iterable[str], rows: Iterable[Iterable[object]], empty: str) -> Markup:
    """Build a table. On a narrow screen, it is displayed as a list of cards."""
    names = list(headers)
    body = [
        tag(
            "tr",
            [tag("td", shown(cell), data_name=name) for name, cell in zip(names, row, strict=True)],
        )
        for row in rows
    ]
    if not body:
        return tag("p", empty, class_="empty")
    head = tag("tr", [tag("th", name, scope="col") for name in names])
    return tag("div", tag("table", tag("thead", head), tag("tbody", body)), class_="scroll")


def facts(rows: Iterable[tuple[str, object]]) -> Markup:
    """Build a list of names and values."""
    return tag("dl", [(tag("dt", name), tag("dd", shown(value))) for name, value in rows])
