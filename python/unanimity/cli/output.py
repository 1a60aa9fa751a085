"""Command-line output: text, or a single JSON document.

Invariants: with --json, stdout contains exactly one JSON document, in which times are ISO 8601 in
UTC and bytes are base64. Colours are used only on terminals: NO_COLOR and a dumb terminal disable
them, and FORCE_COLOR enables them even in a pipe. The text is the same without colours.
"""

from __future__ import annotations

import json
import os
import re
import sys
from argparse import Namespace
from collections.abc import Iterable, Mapping
from contextlib import suppress
from io import TextIOWrapper
from typing import TextIO

from .._base.formatting import plain
from .._views.data import as_json
from .._views.text import facts_text, terminal_columns

_RED, _GREEN, _YELLOW, _CYAN = 31, 32, 33, 36
_COLOURS = {
    **dict.fromkeys(("committed", "ok"), _GREEN),
    **dict.fromkeys(("failed", "bad", "parked", "in doubt", "operator"), _RED),
    **dict.fromkeys(
        ("initiated", "preparing", "prepared", "committing", "aborting", "warning", "waiting"),
        _YELLOW,
    ),
    **dict.fromkeys(("orphaned",), _YELLOW),
    "note": _CYAN,
}
# Fallbacks for encodings that lack these characters.
_ASCII = str.maketrans(
    {"─": "-", "│": "|", "░": ".", "▒": ":", "▓": "+", "█": "#", "…": "...", "→": "->", "µ": "u"}
)
_ASCII_LOCALES = ("C", "POSIX")
# Matches a word that fills an entire table cell. Cells are separated by two spaces.
_CELL = re.compile(rf"(?m)(?:^|(?<=  ))({'|'.join(_COLOURS)})(?=  |$)")


class UsageError(Exception):
    """The arguments are invalid in combination. The exit code is 2."""


def print_json(value: object) -> None:
    """Print one JSON document."""
    print(_printable(as_json(value, indent=2)))


def report(arguments: Namespace, data: object, *lines: str) -> None:
    """Print a command's result: the data with --json, and otherwise the lines."""
    if arguments.json:
        print_json(data)
    else:
        for line in lines:
            say(line)


def print_json_list(values: Iterable[object]) -> None:
    """Print a list as one JSON document, holding only one value in memory at a time."""
    before = "["
    for value in values:
        print(before)
        print(_printable(as_json(value)), end="")
        before = ","
    print("[]" if before == "[" else "\n]")


def _printable(text: str) -> str:
    """Escape the characters in a JSON document that stdout cannot encode."""
    if _can_print(text):
        return text
    # Only an indented document contains line breaks.
    return json.dumps(json.loads(text), indent=2 if "\n" in text else None)


def say(text: str) -> None:
    """Print text, with state names in colour.

    Callers pass user-supplied names through `plain`. Control characters are removed again here, so
    that none can reach a terminal.
    """
    shown = "\n".join(map(plain, text.split("\n")))
    if not _can_print(shown) or _has_non_utf8_locale():
        shown = shown.translate(_ASCII)
    print(_CELL.sub(_coloured, shown) if has_colours(sys.stdout) else shown)


def prepare_terminal() -> None:
    """Set the table width, and make the streams print unencodable characters as `?`."""
    if sys.stdout.isatty():
        with suppress(OSError, ValueError):
            # 0 means that the terminal does not report its size.
            terminal_columns.set(os.get_terminal_size(sys.stdout.fileno()).columns or None)
    for stream in (sys.stdout, sys.stderr):
        if not isinstance(stream, TextIOWrapper):
            continue
        # On Windows, a pipe has this handler, and an encoding that lacks most characters.
        is_partial = stream.errors == "surrogateescape" and stream.encoding.lower() != "utf-8"
        if stream.errors == "strict" or is_partial:
            stream.reconfigure(errors="replace")


def _can_print(text: str) -> bool:
    """Whether stdout can encode every character of `text`."""
    try:
        text.encode(getattr(sys.stdout, "encoding", None) or "utf-8", "strict")
    except (UnicodeEncodeError, LookupError):
        return False
    return True


def _has_non_utf8_locale() -> bool:
    """Whether the locale is not UTF-8, although Python may still write UTF-8."""
    kind, language = os.environ.get("LC_CTYPE", ""), os.environ.get("LANG", "")
    if kind == "C.UTF-8" and language in _ASCII_LOCALES:
        # Python's locale coercion set this value.
        kind = ""
    name = os.environ.get("LC_ALL") or kind or language
    encoding = name.partition(".")[2].partition("@")[0].lower().replace("-", "")
    return name in _ASCII_LOCALES or encoding not in ("", "utf8")


def warn(text: str) -> None:
    """Print a warning to stderr."""
    print(f"unanimity: {plain(text)}", file=sys.stderr)


def _coloured(found: re.Match[str]) -> str:
    return f"\x1b[{_COLOURS[found[1]]}m{found[1]}\x1b[0m"


def has_colours(stream: TextIO) -> bool:
    """Whether output to a stream should be coloured (no-color.org, force-color.org)."""
    if os.environ.get("NO_COLOR"):
        return False
    if os.environ.get("FORCE_COLOR"):
        return True
    return os.environ.get("TERM") != "dumb" and stream.isatty()


def pairs(facts: Mapping[str, object]) -> str:
    """Format names and values in two columns."""
    return facts_text(list(facts.items()))


def size(count: int | None) -> str:
    """Format a number of bytes."""
    if count is None:
        return "-"
    amount = float(count)
    for unit in ("B", "KiB", "MiB", "GiB"):
        if amount < 1024:
            return f"{amount:.0f} {unit}" if unit == "B" else f"{amount:.1f} {unit}"
        amount /= 1024
    return f"{amount:.1f} TiB"
