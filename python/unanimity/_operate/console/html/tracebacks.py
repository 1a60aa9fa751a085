"""Renders a recorded traceback, with the application's own lines in the foreground.

Invariant: the text of the element is the traceback, so that it can be copied from the page.
"""

from __future__ import annotations

import re

from .markup import Markup, join, tag

_FRAME = re.compile(r'  File "(?P<file>.*)", line (?P<line>\d+), in (?P<function>.*)')
_LIBRARY = re.compile(r"[/\\](site-packages|dist-packages|lib[/\\]python[\d.]+|Lib)[/\\]|^<")
_STANDARD_LIBRARY = re.compile(r"[/\\](lib[/\\]python[\d.]+|Lib)[/\\](?!(site|dist)-packages)|^<")
_NESTING = re.compile(r"^(\| ?)*")
_GROUP = re.compile(r"\(\d+ sub-exceptions?\)$")
_STRUCTURE = ("Traceback (most", "The above exception", "During handling", "+--", "  [")
_PLACES_MAX = 5


def _lines(text: str) -> tuple[list[tuple[str, str]], list[re.Match[str]]]:
    """Return each line with its style, and the innermost frame of the application of each error."""
    lines: list[tuple[str, str]] = []
    places: list[re.Match[str]] = []
    innermost: tuple[int, re.Match[str]] | None = None
    contents = [_NESTING.sub("", line) for line in text.split("\n")]
    frames = [_FRAME.fullmatch(content) for content in contents]
    # The application may itself be an installed package.
    has_own = any(it and not _LIBRARY.search(it["file"]) for it in frames)
    style, libraries = "", _LIBRARY if has_own else _STANDARD_LIBRARY
    for line, content, frame in zip(text.split("\n"), contents, frames, strict=True):
        if frame is not None:
            style = "library" if libraries.search(frame["file"]) else "frame"
            innermost = (len(lines), frame) if style == "frame" else innermost
        elif not content or content.startswith(_STRUCTURE):
            style = "structure"
        elif not (content.startswith("    ") and style in ("library", "frame")):
            style = "raised"
            # A group is raised where its tasks are awaited, which is not where they have failed.
            if innermost is not None and not _GROUP.search(content):
                _mark(lines, innermost[0])
                places.append(innermost[1])
            innermost = None
        lines.append((style, line))
    return lines, places


def _mark(lines: list[tuple[str, str]], first: int) -> None:
    """Highlight a frame with its source."""
    for at in range(first, len(lines)):
        style, line = lines[at]
        if style != "frame" or (at > first and line.lstrip("| ").startswith('File "')):
            break
        lines[at] = "culprit", line


def traceback_block(text: str) -> Markup:
    """Render a traceback."""
    lines = [(tag("span", line, class_=style), Markup("\n")) for style, line in _lines(text)[0]]
    return tag("pre", lines, class_="traceback", tabindex="0")


def failure_card(title: str, message: object, text: str | None, *, is_bad: bool = True) -> Markup:
    """Render an error: its message, the lines that have raised it, and its traceback."""
    found = {it.group(): it for it in ([] if text is None else _lines(text)[1])}
    places = [
        tag("li", tag("code", f"{_short(it['file'])}:{it['line']}"), f" in {it['function']}")
        for it in list(found.values())[:_PLACES_MAX]
    ]
    return tag(
        "section",
        tag("h2", title),
        tag("p", message, class_="said"),
        tag("ul", places, class_="places", aria_label="Raised at") if places else None,
        join([]) if text is None else traceback_block(text),
        class_="message failure bad" if is_bad else "message failure",
    )


def _short(path: str) -> str:
    return re.split(r"[/\\]", path)[-1]
