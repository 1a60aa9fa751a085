"""The layout and stylesheet of the console's pages.

Invariant: each page's content security policy allows nothing from other servers, and no script
other than the one in `script`.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from ...._runtime.http_server import Response
from ...._views.diff import DIFF_STYLE
from .markup import Markup, join, tag, url_of, visit
from .script import SCRIPT

HTML = "text/html; charset=utf-8"
_POLICY = (
    "default-src 'none'; style-src 'self' 'unsafe-inline'; script-src 'self'; connect-src 'self'; "
    "img-src data:; form-action 'self'; base-uri 'none'; frame-ancestors 'none'"
)
HEADERS = (
    ("Content-Security-Policy", _POLICY),
    ("X-Content-Type-Options", "nosniff"),
    # With "no-referrer", browsers send `Origin: null` with every form.
    ("Referrer-Policy", "same-origin"),
    ("Cache-Control", "no-store"),
)


@dataclass(frozen=True)
class Frame:
    """The data for the page header: the journal's location and the count of stuck coordinations."""

    location: str
    stuck: str = ""
    warning: str | None = None
    """Why the journal cannot be written, if it cannot."""
    done: str | None = None
    """The confirmation message of the action that led to this page."""


PAGES = (
    ("/", "Overview"),
    ("/workflows", "Workflows"),
    ("/coordinations", "Coordinations"),
    ("/drafts", "Drafts"),
    ("/stuck", "Stuck"),
    ("/waits", "Locks"),
    ("/stores", "Stores"),
    ("/operators", "Operators"),
    ("/speed", "Speed"),
    ("/nodes", "Nodes"),
)


def page(
    frame: Frame, path: str, title: str, *content: object, status: int = 200, is_live: bool = True
) -> Response:
    """Build a complete page."""
    log_out = tag("form", tag("button", "Log out"), method="post", action="/leave")
    return Response(
        status,
        document(
            title,
            tag("a", "Skip to content", class_="skip", href="#main"),
            tag(
                "header",
                tag("a", _MARK, tag("span", "unanimity"), class_="brand", href="/"),
                tag(
                    "span",
                    tag("span", frame.location, class_="place", title=frame.location),
                    tag("span", id="clock"),
                    log_out if visit.get().base else None,
                    class_="about",
                ),
                tag("nav", _links(frame, path), aria_label="Pages"),
            ),
            tag(
                "main",
                tag("h1", title),
                None if frame.warning is None else notice(frame.warning, is_bad=True),
                content,
                id="main",
                tabindex="-1",
                data_live=is_live,
            ),
            # Placed outside the part that is refreshed, so that it stays until the next page.
            None if frame.done is None else tag("p", frame.done, id="done", role="status"),
        ),
        HTML,
        HEADERS,
    )


def document(title: str, *body: object) -> Markup:
    """Wrap a body in an HTML document."""
    head = tag(
        "head",
        tag("meta", charset="utf-8"),
        tag("meta", name="viewport", content="width=device-width, initial-scale=1"),
        tag("meta", name="color-scheme", content="light dark"),
        tag("title", f"{title} - unanimity"),
        tag("link", rel="stylesheet", href="/console.css"),
        tag("script", src="/console.js", defer=True),
    )
    return Markup(f"<!doctype html>{tag('html', head, tag('body', body), lang='en')}")


def _links(frame: Frame, path: str) -> list[Markup]:
    links = []
    for to, name in PAGES:
        count = frame.stuck if to == "/stuck" else ""
        badge = tag("span", count, class_="badge") if count else None
        is_here = "page" if to == path else None
        links.append(tag("a", name, badge, href=to, aria_current=is_here))
    return links


def section(title: str, *content: object, note: object = None) -> Markup:
    """Create a page section with a heading."""
    head = tag("div", tag("h2", title), note, class_="head")
    return tag("section", head, content)


def case(key: str, title: object, labels: object, *content: object, kind: str = "case") -> Markup:
    """Create an item of a section, with `labels` next to its title. A refresh finds it by `key`."""
    head = tag("div", tag("h3", title), labels, class_="title")
    return tag("div", head, content, class_=kind, data_id=key)


def pager(
    path: str,
    query: Mapping[str, object],
    following: str | None,
    words: tuple[str, str] = ("Latest", "Earlier"),
) -> Markup | None:
    """Create links to the first and next pages of a list."""
    first = {name: value for name, value in query.items() if name != "from"}
    links = []
    if query.get("from"):
        links.append(tag("a", words[0], href=url_of(path, **first), class_="button"))
    if following is not None:
        next_page = url_of(path, **first, **{"from": following})
        links.append(tag("a", words[1], href=next_page, class_="button", rel="next"))
    return tag("nav", links, class_="pager", aria_label="Pagination") if links else None


def asset(path: str) -> Response | None:
    """Return the stylesheet or the script; None for any other path."""
    kinds = {
        "/console.css": ("text/css", STYLE + DIFF_STYLE),
        "/console.js": ("text/javascript", SCRIPT),
    }
    if path not in kinds:
        return None
    kind, text = kinds[path]
    headers = (("X-Content-Type-Options", "nosniff"), ("Cache-Control", "max-age=60"))
    return Response(200, text, f"{kind}; charset=utf-8", headers)


# Three strokes that meet: several stores, one outcome.
_MARK = Markup(
    '<svg viewBox="0 0 24 24" width="22" height="22" aria-hidden="true">'
    '<path d="M4 4v5a5 5 0 0 0 5 5h3M20 4v5a5 5 0 0 1-5 5h-3M12 4v16" fill="none" '
    'stroke="currentColor" stroke-width="2.6" stroke-linecap="round"/></svg>'
)

STYLE = """\
:root {
  color-scheme: light dark;
  --page: #f6f7f9; --card: #fff; --text: #1b2330; --soft: #5a6577; --line: #dfe3ea;
  --accent: #3451b2; --on-accent: #fff; --tint: #eaeefb;
  --good: #136c3a; --good-tint: #dff3e6; --bad: #b3261e; --bad-tint: #fde7e5;
  --open: #7a5200; --open-tint: #fbefd2; --quiet-tint: #eceff4;
}
@media (prefers-color-scheme: dark) {
  :root {
    --page: #10141b; --card: #181e27; --text: #e6eaf1; --soft: #a0abbd; --line: #2b3442;
    --accent: #9db2ff; --on-accent: #10141b; --tint: #232d47;
    --good: #7fdca0; --good-tint: #17352a; --bad: #ffaca4; --bad-tint: #46211f;
    --open: #f2c968; --open-tint: #3b2f14; --quiet-tint: #262f3c;
  }
}
* { box-sizing: border-box; }
body { margin: 0; background: var(--page); color: var(--text);
  font: 15px/1.5 system-ui, -apple-system, "Segoe UI", Roboto, sans-serif; }
a { color: var(--accent); text-underline-offset: .18em; text-decoration-thickness: 1px; }
:focus-visible { outline: 3px solid var(--accent); outline-offset: 2px; border-radius: 4px; }
main:focus { outline: none; }
.skip { position: absolute; left: -99em; }
.skip:focus { left: 1rem; top: .6rem; z-index: 2; background: var(--card); padding: .4rem .8rem; }
header { background: var(--card); border-bottom: 1px solid var(--line); padding: .7rem 1.5rem 0;
  display: grid; grid-template-columns: auto 1fr; align-items: center; column-gap: 1rem; }
.brand { display: inline-flex; align-items: center; gap: .5rem; font-weight: 650; font-size: 1.1rem;
  color: var(--text); text-decoration: none; letter-spacing: -.01em; }
.brand svg { color: var(--accent); }
.about { display: flex; gap: 1rem; justify-content: flex-end; align-items: center; min-width: 0;
  color: var(--soft); font-size: .85rem; white-space: nowrap; }
.place { overflow: hidden; text-overflow: ellipsis; direction: rtl; unicode-bidi: plaintext; }
.about button { height: auto; padding: 0; border: 0; background: none; color: var(--accent);
  font-size: .85rem; font-weight: 400; }
header nav { grid-column: 1 / -1; display: flex; gap: .2rem; overflow-x: auto; margin-top: .5rem;
  scrollbar-width: none; }
header nav a { padding: .45rem .7rem .6rem; color: var(--soft); text-decoration: none;
  white-space: nowrap; border-bottom: 3px solid transparent; }
header nav a:hover { color: var(--text); }
header nav a[aria-current] { color: var(--text); font-weight: 600; border-color: var(--accent); }
header nav a:focus-visible { outline-offset: -3px; }
.badge { background: var(--bad-tint); color: var(--bad); border-radius: 1em; padding: .05em .55em;
  margin-left: .45em; font-size: .8em; font-weight: 650; }
main { max-width: 76rem; margin: 0 auto; padding: 1.6rem 1.5rem 4rem; }
h1 { font-size: 1.55rem; line-height: 1.25; margin: 0 0 1rem; letter-spacing: -.015em;
  overflow-wrap: anywhere; font-weight: 650; }
h2 { font-size: 1.02rem; margin: 0; font-weight: 650; }
h3 { font-size: .95rem; margin: 0; font-weight: 600; overflow-wrap: anywhere; }
section { background: var(--card); border: 1px solid var(--line); border-radius: 10px;
  padding: 1rem 1.2rem; margin: 0 0 1.1rem; }
.head { display: flex; justify-content: space-between; align-items: baseline; gap: 1rem;
  flex-wrap: wrap; margin-bottom: .6rem; }
.note, .empty { color: var(--soft); }
.empty { margin: .3rem 0; }
.figures { display: grid; grid-template-columns: repeat(auto-fit, minmax(9.5rem, 1fr)); gap: 1.1rem;
  margin-bottom: 1.1rem; }
.figures > div { background: var(--card); border: 1px solid var(--line); border-radius: 10px;
  padding: .8rem 1.2rem; }
.figures b { display: block; font-size: 1.7rem; line-height: 1.25; font-weight: 600;
  font-variant-numeric: tabular-nums; letter-spacing: -.02em; }
.figures span { color: var(--soft); font-size: .87rem; }
.figures .alarm b { color: var(--bad); }
.pill { display: inline-block; border-radius: 1em; padding: .08em .65em; font-size: .84em;
  font-weight: 600; white-space: nowrap; background: var(--open-tint); color: var(--open); }
.pill.good { background: var(--good-tint); color: var(--good); }
.pill.bad { background: var(--bad-tint); color: var(--bad); }
.pill.quiet { background: var(--quiet-tint); color: var(--soft); }
.scroll { overflow-x: auto; margin: 0 -1.2rem; padding: 0 1.2rem; }
table { border-collapse: collapse; width: 100%; font-variant-numeric: tabular-nums; }
th { text-align: left; font-weight: 500; color: var(--soft); font-size: .84rem;
  white-space: nowrap; padding: .3rem 1rem .35rem 0; }
td { padding: .5rem 1rem .5rem 0; border-top: 1px solid var(--line); vertical-align: top;
  overflow-wrap: anywhere; min-width: 4.5rem; max-width: 30rem; }
td time, td[data-name=duration], .number { white-space: nowrap; }
dl { display: grid; grid-template-columns: minmax(7rem, max-content) 1fr; gap: .35rem 1.2rem;
  margin: 0; }
dt { color: var(--soft); }
dd { margin: 0; overflow-wrap: anywhere; min-width: 0; }
figure { margin: 0; }
figure p { margin: .5rem 0 0; color: var(--soft); }
img { max-width: 100%; height: auto; display: block; }
.input pre { margin: .2rem 0 .8rem; white-space: pre-wrap; overflow-wrap: anywhere;
  max-height: 24rem; overflow: auto; font: .87rem/1.45 ui-monospace, Menlo, Consolas, monospace; }
.case { border-top: 1px solid var(--line); padding: .9rem 0; }
.head + .case, .case:first-child { border-top: 0; padding-top: .2rem; }
.case:last-child { padding-bottom: .2rem; }
.case p { margin: .35rem 0; overflow-wrap: anywhere; }
.case .title { display: flex; gap: .6rem; align-items: baseline; flex-wrap: wrap; }
.case .title time { color: var(--soft); font-size: .87rem; }
.actions { display: flex; flex-wrap: wrap; gap: .5rem; margin-top: .6rem; align-items: flex-start; }
main > .actions, .part > .actions { margin: 0 0 1.1rem; }
code { font: .92em ui-monospace, Menlo, Consolas, "DejaVu Sans Mono", monospace;
  background: var(--quiet-tint); border-radius: 4px; padding: .1em .35em; }
.button, button, .actions summary { display: inline-block; font: inherit; font-weight: 550;
  font-size: .92rem; cursor: pointer; text-decoration: none; border-radius: 7px;
  padding: .34rem .85rem; border: 1px solid var(--line); background: var(--card);
  color: var(--text); list-style: none; }
.actions summary::-webkit-details-marker { display: none; }
.button:hover, .actions summary:hover { border-color: var(--accent); }
.actions .first > summary, button { background: var(--accent); border-color: var(--accent);
  color: var(--on-accent); }
.actions .risky > summary, .risky button { color: var(--bad); border-color: var(--bad);
  background: transparent; }
.actions details[open] { flex-basis: 100%; background: var(--page); border-radius: 8px;
  border: 1px solid var(--line); padding: .8rem 1rem; }
.cancel, .actions [open] > summary span { display: none; }
.actions [open] > summary .cancel { display: inline; }
.actions [open] > summary { background: var(--card); color: var(--text); float: right;
  border-color: var(--line); margin-left: 1rem; }
.actions details[open] form { margin-top: .5rem; }
form { display: flex; flex-wrap: wrap; gap: .6rem; align-items: flex-end; }
form p { flex-basis: 100%; margin: 0; }
label { display: grid; gap: .15rem; font-size: .84rem; color: var(--soft); }
label.wide { flex: 1 1 16rem; }
label.line { flex-basis: 100%; }
input, select, textarea { font: inherit; color: var(--text); background: var(--card); width: 100%;
  border: 1px solid var(--line); border-radius: 7px; padding: .38rem .6rem; min-width: 0;
  height: 2.4rem; }
textarea { height: auto; resize: vertical; font-family: ui-monospace, Menlo, Consolas, monospace; }
.labels { display: flex; flex-wrap: wrap; gap: .25rem; }
.labels > * { background: var(--quiet-tint); color: var(--text); border-radius: 4px;
  padding: .08em .45em; font-size: .84em; text-decoration: none; }
.labels a:hover { text-decoration: underline; }
.errors { margin: .3rem 0 0; padding: 0; list-style: none; font-size: .9em; }
.errors li { padding: .15rem 0; overflow-wrap: anywhere; }
.errors li > div { padding-left: 1.06em; }
.errors time { color: var(--soft); margin: 0 .8em; white-space: nowrap; }
summary { cursor: pointer; }
.failure h2 { font-size: .84rem; color: var(--soft); font-weight: 600; }
.failure.bad h2 { color: var(--bad); }
.failure .said { margin: .15rem 0 .4rem; font-size: 1.05rem; font-weight: 600;
  overflow-wrap: anywhere; max-height: 9em; overflow: auto; }
.places { margin: 0; padding: 0; list-style: none; color: var(--soft); overflow-wrap: anywhere; }
.places li { margin: .15rem 0; }
.places code { color: var(--text); }
.traceback { margin: .7rem 0 .2rem; padding: .6rem 0; background: var(--page); overflow: auto;
  border: 1px solid var(--line); border-radius: 8px; max-height: 38rem;
  font: .82rem/1.55 ui-monospace, Menlo, Consolas, "DejaVu Sans Mono", monospace; }
.traceback span { display: inline-block; min-width: 100%; padding: 0 .9rem; }
.traceback .library, .traceback .structure { color: var(--soft); }
.traceback .culprit { background: var(--bad-tint); }
.traceback .raised { color: var(--bad); font-weight: 600; white-space: pre-wrap;
  overflow-wrap: anywhere; }
.steps > details { border-top: 1px solid var(--line); }
.steps > details > summary { display: grid; gap: .2rem .9rem; align-items: baseline;
  grid-template-columns: .6rem minmax(7rem, 13rem) 6rem minmax(0, 1fr) 5.6rem 5.2rem;
  padding: .5rem .4rem; list-style: none; }
.steps > details > summary::-webkit-details-marker { display: none; }
.steps > details > summary::before { content: ""; width: .42rem; height: .42rem; align-self: center;
  border: solid var(--soft); border-width: 0 2px 2px 0; transform: rotate(-45deg); }
.steps > [open] > summary::before { transform: rotate(45deg); }
.steps > details > summary:hover { background: var(--page); }
.steps b { font-weight: 600; overflow-wrap: anywhere; }
.steps b .note { font-weight: 400; }
.steps > details > summary > .note { font-size: .87rem; text-align: right; white-space: nowrap; }
.preview { overflow: hidden; text-overflow: ellipsis; white-space: nowrap; color: var(--soft);
  font: .82rem ui-monospace, Menlo, Consolas, "DejaVu Sans Mono", monospace; }
.preview.error { color: var(--bad); }
.steps .body { padding: .2rem .4rem .6rem 1.9rem; font-size: .93rem; }
.body h3 { margin-top: .8rem; font-size: .84rem; color: var(--soft); }
.body > p { margin: .6rem 0 0; font-size: .87rem; }
.values { display: grid; grid-template-columns: repeat(auto-fit, minmax(min(22rem, 100%), 1fr));
  column-gap: 1.1rem; }
.values > * { min-width: 0; }
.body .values pre { background: var(--page); border-radius: 8px; padding: .5rem .8rem;
  margin-bottom: 0; }
.large summary { overflow-wrap: anywhere; font-size: .9rem; }
.stream td:first-child { width: 6rem; color: var(--soft); }
.stream td { max-width: none; }
td .actions { margin: 0; flex-wrap: nowrap; }
td .actions:has([open]) { flex-wrap: wrap; min-width: 16rem; }
td .actions summary { white-space: nowrap; padding: .12rem .6rem; }
td .name { display: inline-block; width: max-content; max-width: 14rem; }
form button { padding: .42rem 1rem; height: 2.4rem; }
.pager { display: flex; gap: .6rem; margin-top: .9rem; }
section > p:first-child { margin-top: 0; }
.fold[open] summary span { display: none; }
.fold[open] summary::after { content: "Less"; color: var(--soft); }
.whole { white-space: pre-wrap; max-height: 24rem; overflow: auto; }
.message { border-left: 4px solid var(--accent); }
.message.bad { border-color: var(--bad); }
.scale { margin: 0; font-size: .87rem; border-bottom: 1px dashed var(--line); }
.bars { display: flex; gap: 2px; height: 5.5rem; border-bottom: 1px solid var(--line); }
.bars span { flex: 1; display: flex; flex-direction: column; justify-content: flex-end; gap: 1px; }
.bars i { background: var(--good); min-height: 2px; opacity: .45; }
.bars .bad { background: var(--bad); opacity: 1; }
.axis { display: flex; justify-content: space-between; gap: 1rem; font-size: .87rem; }
.cause { margin: .35rem 0; color: var(--bad); overflow-wrap: anywhere; }
.part > h2 { margin: 1.6rem 0 .7rem; }
input[type=checkbox] { width: 1rem; height: 1rem; margin: 0 .5rem 0 0; vertical-align: -.15em; }
.choice { display: flex; align-items: center; }
.choice input { flex: none; }
.period { display: flex; flex-wrap: wrap; gap: .6rem; }
#selected { position: sticky; bottom: 0; padding: .7rem 0; background: var(--card);
  border-top: 1px solid var(--line); }
section:not(:has(td :checked)) #selected { display: none; }
.login { max-width: 26rem; margin: 14vh auto; padding: 0 1.2rem; }
#done { position: fixed; left: 50%; bottom: 1.2rem; transform: translateX(-50%); z-index: 3;
  margin: 0; max-width: 90vw; background: var(--good); color: var(--card); padding: .6rem 1.1rem;
  border-radius: 8px; font-weight: 600; animation: leave 1s 8s forwards; }
@keyframes leave { to { opacity: 0; visibility: hidden; } }
#tell { position: fixed; right: 1rem; bottom: 1rem; left: 1rem; margin: 0 0 0 auto; z-index: 3;
  width: fit-content; background: var(--bad-tint); color: var(--bad); padding: .6rem 1rem;
  border-radius: 8px; }
#tell a { color: inherit; font-weight: 650; }
@media (max-width: 42rem) {
  body { font-size: 16px; }
  header { padding: .7rem 1rem 0; }
  .about { grid-column: 1 / -1; justify-content: space-between; }
  .place { white-space: normal; overflow-wrap: anywhere; }
  header nav { margin: .5rem -1rem 0; padding: 0 .6rem; }
  main { padding: 1.1rem .8rem 3rem; }
  section { padding: .9rem 1rem; }
  form[role=search] label:not(.wide) { flex: 1 1 42%; }
  form button { height: auto; min-height: 2.4rem; }
  .actions [open] > summary { float: none; margin: 0 0 .6rem; }
  .scroll { margin: 0; padding: 0; overflow: visible; }
  /* At its full size, so that its words can be read: it is moved, not shrunk. */
  .picture { overflow-x: auto; margin: 0 -1rem; padding: 0 1rem; }
  .picture img { max-width: none; }
  .figures { grid-template-columns: 1fr 1fr; gap: .7rem; }
  .figures > div { padding: .6rem .9rem; }
  table, tbody, tr, td { display: block; max-width: none; }
  thead { position: absolute; left: -99em; }
  tr { border-top: 1px solid var(--line); padding: .55rem 0; }
  tbody tr:first-child { border-top: 0; }
  td:empty { display: none !important; }
  td { border: 0; padding: .12rem 0; display: grid; grid-template-columns: 7rem 1fr; gap: .6rem; }
  td::before { content: attr(data-name); color: var(--soft); font-size: .87rem; }
  td .name { width: auto; }
  td > * { justify-self: start; min-width: 0; }
  .steps > details > summary { grid-template-columns: .6rem minmax(0, 1fr) auto; }
  .steps .preview, .steps > details > summary > .note { grid-column: 2 / -1; text-align: left; }
  .steps > details > summary > :empty { display: none; }
  .steps .body { padding-left: .4rem; }
  dl { grid-template-columns: 1fr; gap: 0; }
  dd { margin-bottom: .5rem; }
}
@media print { header nav, .actions, .pager, form { display: none; } }
"""


def notice(text: str, *, is_bad: bool = False) -> Markup:
    """Create a message box for the top of a page."""
    kind = "message bad" if is_bad else "message"
    return tag("section", join([text]), class_=kind, role="alert" if is_bad else "status")
