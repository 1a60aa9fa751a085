"""Formats values as one line of text without control characters.

`html` and `svg` apply their own escaping on top of this. Invariant: the output of `plain` cannot
move the cursor, change colors or the text direction, or break a line.
"""

from __future__ import annotations

import re
import shlex
import unicodedata
from contextvars import ContextVar
from datetime import datetime, timedelta


def plain(value: object) -> str:
    """Format a value as one line without control characters."""
    if value is None:
        return "-"
    if isinstance(value, datetime):
        return moment(value)
    if isinstance(value, timedelta):
        return duration(value)
    text = value if isinstance(value, str) else str(value)
    return _CONTROLS.sub("\N{REPLACEMENT CHARACTER}", text.translate(_SPACES))


def is_blank(value: object) -> bool:
    """Whether a value is a str with no visible characters."""
    return isinstance(value, str) and not any(
        character.isprintable() and not character.isspace() for character in value
    )


# Line and paragraph separators are not control characters, but they do break lines.
_SPACES = dict.fromkeys(map(ord, "\n\t\N{LINE SEPARATOR}\N{PARAGRAPH SEPARATOR}"), " ")


# Control characters, surrogates, bidirectional marks and noncharacters. Other invisible characters
# are kept because scripts need them: joiners in Persian, Hindi and emoji, and spaces in Khmer.
_CONTROLS = re.compile(
    "[\x00-\x1f\x7f-\x9f\u061c\u200e\u200f\u202a-\u202e\u2060-\u206f\ufeff\ufff9-\ufffb"
    "\ud800-\udfff\ufdd0-\ufdef\U000e0001"
    + "".join(
        f"{chr(plane + 0xFFFE)}{chr(plane + 0xFFFF)}" for plane in range(0, 0x110000, 0x10000)
    )
    + "]"
)
_JOINER = "\N{ZERO WIDTH JOINER}"
# The maximum number of code points to examine in one grapheme cluster.
_CLUSTER_LENGTH_MAX = 32


def begin_of(text: str, count: int) -> str:
    """Truncate a string to at most `count` code points without splitting a grapheme cluster."""
    if len(text) <= count:
        return text
    end, least = count, max(0, count - _CLUSTER_LENGTH_MAX)
    while end > least and _is_same_cluster(text[end - 1], text[end]):
        end -= 1
    # A cluster that exceeds the limit is split anyway.
    return text[: end if end > least else count]


def _is_same_cluster(before: str, after: str) -> bool:
    """Whether two code points belong to the same grapheme cluster."""
    if after.isascii():
        return False
    is_modifier = "\U0001f3fb" <= after <= "\U0001f3ff" or "\U000e0020" <= after <= "\U000e007f"
    return (
        is_modifier
        or _JOINER in (before, after)
        or unicodedata.category(after) in ("Mn", "Mc", "Me")
        # A virama joins consonants.
        or unicodedata.combining(before) == _VIRAMA
        # The second regional indicator of a flag, and Hangul vowels and final consonants.
        or ("\U0001f1e6" <= before <= "\U0001f1ff" and "\U0001f1e6" <= after <= "\U0001f1ff")
        or "\u1160" <= after <= "\u11ff"
    )


_VIRAMA = 9


def moment(value: datetime | None) -> str:
    """Format a time in UTC, with milliseconds."""
    return "-" if value is None else value.strftime("%Y-%m-%d %H:%M:%S.%f")[:-3] + "Z"


def duration(value: timedelta | None) -> str:
    """Format a duration: "850 µs", "4.2 ms", "1.35 s", "2 min 5 s", "3 h 20 min"."""
    if value is None:
        return "-"
    micros = value // timedelta(microseconds=1)
    if micros < 0:
        return f"-{duration(-value)}"
    if micros < 1_000:
        return f"{micros} µs"
    if micros < 1_000_000:
        return f"{micros / 1_000:.3g} ms" if micros < 999_500 else "1 s"
    if micros < 60_000_000:
        return f"{micros / 1_000_000:.3g} s" if micros < 59_950_000 else "1 min 0 s"
    seconds = round(micros / 1_000_000)
    if seconds < 3_600:
        return f"{seconds // 60} min {seconds % 60} s"
    return f"{seconds // 3_600} h {seconds % 3_600 // 60} min"


def text_width(text: str) -> int:
    """Return the width of a string in terminal columns."""
    if text.isascii():
        return len(text)
    return sum(
        0
        if unicodedata.category(c) in ("Mn", "Me", "Cf")
        else 2
        if unicodedata.east_asian_width(c) in "WF"
        else 1
        for c in text
    )


def shortened(text: str, columns_max: int) -> str:
    """Shorten a string to `columns_max` columns by eliding its middle."""
    if text_width(text) <= columns_max:
        return text
    tail = (columns_max - 1) // 3
    return f"{_prefix_within(text, columns_max - 1 - tail)}…{_suffix_within(text, tail)}"


def _prefix_within(text: str, columns_max: int) -> str:
    """Return the longest prefix that fits in `columns_max` columns."""
    # Zero-width characters could make the result arbitrarily long, so keep at most two per column.
    count = min(len(text), 2 * columns_max)
    while text_width(text[:count]) > columns_max:
        count -= 1
    return begin_of(text, count)


def _suffix_within(text: str, columns_max: int) -> str:
    """Return the longest suffix that fits in `columns_max` columns."""
    begin = max(0, len(text) - 2 * columns_max)
    while text_width(text[begin:]) > columns_max:
        begin += 1
    # Do not start in the middle of a grapheme cluster.
    last = min(len(text), begin + _CLUSTER_LENGTH_MAX)
    while 0 < begin < last and _is_same_cluster(text[begin - 1], text[begin]):
        begin += 1
    return text[begin:]


def count_of(number: int, what: str, many: str | None = None) -> str:
    """Format a number with its noun: "1 store", "2 stores"."""
    return f"{number} {what}" if number == 1 else f"{number} {many or what + 's'}"


def enum_value(given: object) -> str:
    """Return the value of an enum member. Users' code may provide the string instead."""
    return str(getattr(given, "value", given))


def normalized_level(given: object) -> str:
    """Return a consistency level as the engine spells it. Programs may use any letter case."""
    return enum_value(given).lower()


# ---- shell commands ------------------------------------------------------------------------------

# Formats commands that users copy from messages and paste into a shell. Invariant: the shell passes
# every argument through unchanged, whatever an id contains. Nothing is executed, expanded, or
# mistaken for an option.

_ESCAPES = {"\\": r"\\", "'": r"\'", "\n": r"\n", "\t": r"\t", "\r": r"\r"}


journal_options: ContextVar[tuple[tuple[str, str], ...]] = ContextVar("journal_options", default=())
"""The `journal` and `config` options that locate the journal. Printed commands include them."""


def command(verb: str, *words: str, **options: str) -> str:
    """Return the command line for `unanimity VERB` with these arguments.

    `command("redrive", "a b", coordination="c")` is `unanimity redrive 'a b' --coordination c`.
    """
    named: list[str] = []
    given = dict(journal_options.get())
    if verb == "raft":
        # This command connects to the nodes, not to a journal.
        given.pop("journal", None)
    for name, value in {**options, **given}.items():
        # A value that starts with a dash must be attached to its option.
        named += [f"--{name}={value}"] if value.startswith("-") else [f"--{name}", value]
    is_option_like = any(word.startswith("-") for word in words)
    line = [*named, "--", *words] if is_option_like else [*words, *named]
    return " ".join(["unanimity", verb, *map(quoted, line)])


def quoted(word: str) -> str:
    """Quote a shell argument. Control characters use the `$'...'` syntax of bash and zsh."""
    if word.isprintable():
        return shlex.quote(word)
    return f"$'{''.join(map(_escaped, word))}'"


def _escaped(character: str) -> str:
    if character in _ESCAPES or character.isprintable():
        return _ESCAPES.get(character, character)
    number = ord(character)
    return f"\\x{number:02x}" if number < 0x80 else f"\\U{number:08x}"
