"""Renders a diff as text and as HTML.

Invariants: every change that is passed in is shown in full; colour is never the only indication.

It also finds the words in which two texts differ. Invariants: the unmarked text is the same on both
sides; the time is linear in the size of the input, because a passage that is too expensive to
compare is marked as a whole.

It also formats values for a diff, in which different values must look different. Invariants: the
output is one line of visible characters; a string is never truncated; a summary of binary data or a
vector includes a digest of all of it.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from difflib import SequenceMatcher
from hashlib import sha256
from html import escape
from itertools import accumulate, groupby
from typing import Any

from .._base.formatting import text_width
from .._values import encode
from .model import DiffEntry, DiffLine, Passage

# The colours are translucent, so that they suit both light and dark themes.
DIFF_STYLE = (
    ".u-diff{border:1px solid var(--line);border-radius:6px;margin:.6em 0;overflow:hidden;"
    "overflow-wrap:anywhere}"
    ".u-diff>div{padding:.15em .7em;white-space:pre-wrap}"
    ".u-diff>.u-key{padding:.35em .7em;background:rgba(128,128,128,.12)}"
    ".u-diff .u-unchecked{color:var(--open);font-weight:600}"
    ".u-diff>.u-line{display:grid;grid-template-columns:1ch min(16ch,28%) minmax(0,1fr);"
    "gap:1ch;font:.9em/1.5 ui-monospace,Menlo,Consolas,'DejaVu Sans Mono',monospace}"
    ".u-diff .u-old{background:rgba(248,81,73,.11)}.u-diff .u-new{background:rgba(46,160,67,.13)}"
    ".u-diff del{background:rgba(248,81,73,.3);text-decoration:line-through}"
    ".u-diff ins{background:rgba(46,160,67,.35);text-decoration:underline}"
)
_EMPTY = "no changes"
_UNCHECKED = "unchecked: applies even if the data has changed"
_NAME_COLUMNS_MAX = 24
_ESCAPE = re.compile(r"\\.")
# An escape sequence is one token.
_TOKEN = r"\\(?:x\w\w|u\w{4}|U\w{8}|.)|\w+|."
_TOKENS = re.compile(_TOKEN, re.DOTALL)
# As separate tokens, spaces would match everywhere.
_WORDS = re.compile(f" ?(?:{_TOKEN})", re.DOTALL)
_STEPS = 2_000_000
_STEPS_PER_WORD = 5
_NUMBERS_MAX = 16
_BYTES_MAX = 32
# Python refuses to convert larger integers to decimal.
_BITS_MAX = 14_000
_NOT_ASCII = re.compile("[^ -~]")
# These count as printable, but are blank: fillers and variation selectors.
_BLANK = re.compile(
    "[\u034f\u115f\u1160\u17b4\u17b5\u180b-\u180f\u2800\u3164\ufe00-\ufe0f\uffa0"
    "\U000e0100-\U000e01ef]"
)
_BINARY = re.compile("[\x00-\x08\x0e-\x1a\udc80-\udcff]")
_WITH_EXACT_REPR = ("builtins", "datetime", "decimal", "fractions", "ipaddress", "pathlib", "uuid")


def diff_text(entries: Iterable[DiffEntry]) -> str:
    """Render changes as text. Words are marked as in `git diff --word-diff`."""
    return "\n\n".join(map(_entry_text, entries)) or _EMPTY


def _entry_text(entry: DiffEntry) -> str:
    mark = "" if entry["is_checked"] else f"  ({_UNCHECKED})"
    key = f": {entry['key']}" if entry["key"] else ""
    lines = [f"{entry['kind']}  {entry['store']}{key}{mark}"]
    width = min(max((text_width(it[1]) for it in entry["lines"]), default=0), _NAME_COLUMNS_MAX)
    for sign, name, passages in entry["lines"]:
        formats = {"changed": "[-{}-]" if sign == "-" else "{{+{}+}}"}
        value = "".join(formats.get(kind, "{}").format(text) for kind, text in _laid_out(passages))
        value = value.replace("\n", f"\n  {sign} {' ' * width}  ")
        lines.append(f"  {sign} {name}{' ' * (width - text_width(name))}  {value}")
    return "\n".join(lines)


def diff_html(entries: Iterable[DiffEntry]) -> str:
    """Render changes as HTML, which needs `DIFF_STYLE`."""
    return "".join(map(_entry_html, entries)) or f"<div>{_EMPTY}</div>"


def _entry_html(entry: DiffEntry) -> str:
    mark = "" if entry["is_checked"] else f'  <span class="u-unchecked">({_UNCHECKED})</span>'
    key = f": <bdi>{escape(entry['key'])}</bdi>" if entry["key"] else ""
    head = f"<b>{escape(entry['kind'])}</b>  <bdi>{escape(entry['store'])}</bdi>{key}{mark}"
    lines = "".join(map(_line_html, entry["lines"]))
    return f'<div class="u-diff"><div class="u-key">{head}</div>{lines}</div>'


def _line_html(line: DiffLine) -> str:
    sign, name, passages = line
    formats = {"changed": "<del>{}</del>" if sign == "-" else "<ins>{}</ins>", "note": "<i>{}</i>"}
    value = "".join(formats.get(kind, "{}").format(escape(it)) for kind, it in _laid_out(passages))
    side = {"-": " u-old", "+": " u-new"}.get(sign, "")
    cells = f"<span>{escape(sign)}</span><span>{escape(name)}</span><span>{value}</span>"
    return f'<div class="u-line{side}">{cells}</div>'


def _laid_out(passages: Sequence[Passage]) -> Iterable[Passage]:
    """Make changed spaces visible, and break the line after each escaped newline."""
    for kind, text in passages:
        if kind == "changed" and text.isspace():
            yield kind, "\N{OPEN BOX}" * len(text)
        else:
            yield kind, _ESCAPE.sub(lambda it: it[0] + "\n" * (it[0] == "\\n"), text)


class WordDiffer:
    """Compares the texts of one diff, which share a budget of matching steps."""

    def __init__(self) -> None:
        """Start with the full budget."""
        self._steps = _STEPS

    def compare(self, before: str, after: str) -> tuple[list[Passage], list[Passage]]:
        """Split both texts into passages that are the same or changed."""
        head, old, new, tail = _trimmed(_WORDS.findall(before), _WORDS.findall(after))
        sides: tuple[list[Passage], list[Passage]] = [("same", head)], [("same", head)]
        i = j = 0
        for next_i, next_j, size in [*self._matches(old, new), (len(old), len(new), 0)]:
            gaps = (_TOKENS.findall("".join(gap)) for gap in (old[i:next_i], new[j:next_j]))
            first, removed, added, last = _trimmed(*gaps)
            i, j = next_i + size, next_j + size
            last += "".join(old[next_i:i])
            for side, changed in zip(sides, (removed, added), strict=True):
                side += [("same", first), ("changed", "".join(changed)), ("same", last)]
        return _merged([*sides[0], ("same", tail)]), _merged([*sides[1], ("same", tail)])

    def _matches(self, old: list[str], new: list[str]) -> list[tuple[int, int, int]]:
        """Like `get_matching_blocks`, whose time can be cubic, but within the budget."""
        self._steps += _STEPS_PER_WORD * len(old)
        matcher = SequenceMatcher(None, old, new)
        places: dict[str, list[int]] = vars(matcher)["b2j"]
        costs = [0, *accumulate(1 + len(places.get(word, ())) for word in old)]
        found: list[tuple[int, int, int]] = []
        ranges = [(0, len(old), 0, len(new))]
        while ranges:
            old_start, old_end, new_start, new_end = ranges.pop()
            if (cost := costs[old_end] - costs[old_start]) > self._steps:
                continue
            self._steps -= cost
            i, j, size = matcher.find_longest_match(old_start, old_end, new_start, new_end)
            if size:
                found.append((i, j, size))
                ranges += [(old_start, i, new_start, j), (i + size, old_end, j + size, new_end)]
        return sorted(found)


def _trimmed(old: list[str], new: list[str]) -> tuple[str, list[str], list[str], str]:
    """Return the common prefix, the rest of each side, and the common suffix."""
    start, end, most = 0, 0, min(len(old), len(new))
    while start < most and old[start] == new[start]:
        start += 1
    while end < most - start and old[-1 - end] == new[-1 - end]:
        end += 1
    i, j = len(old) - end, len(new) - end
    return "".join(old[:start]), old[start:i], new[start:j], "".join(old[i:])


def _merged(passages: Sequence[Passage]) -> list[Passage]:
    groups = groupby((it for it in passages if it[1]), key=lambda it: it[0])
    return [(kind, "".join(text for _, text in group)) for kind, group in groups]


def literal(value: Any) -> str:
    """Format a value so that its type is evident."""
    kind = type(value)
    if kind is str:
        return '"' + _visible(value.replace("\\", "\\\\").replace('"', '\\"')) + '"'
    if kind is bytes:
        return _bytes(value)
    if kind is int and value.bit_length() > _BITS_MAX:
        return hex(value)
    if kind is dict:
        return "{" + ", ".join(f"{literal(k)}: {literal(it)}" for k, it in value.items()) + "}"
    if kind in (list, tuple):
        return f"[{_items(value)}]" if kind is list else f"({_items(value)})"
    if kind in (set, frozenset):
        return f"{kind.__name__}({', '.join(sorted(map(literal, value)))})"
    return _visible(_object(value))


def name_literal(name: object) -> str:
    """Format the name of a store or a key, with quotes only if it would be ambiguous without."""
    quoted = literal(name)
    return quoted[1:-1] if name and quoted[1:-1] == name and " " not in quoted else quoted


def _visible(text: str) -> str:
    def escaped(match: re.Match[str]) -> str:
        found = match[0]
        return found if found.isprintable() and not _BLANK.match(found) else ascii(found)[1:-1]

    return _NOT_ASCII.sub(escaped, text)


def _digest(data: bytes) -> str:
    return f"digest {sha256(data).hexdigest()[:16]}"


def _bytes(value: bytes) -> str:
    # File stores and Redis return text as bytes.
    text = value.decode("utf-8", "surrogateescape")
    if not _BINARY.search(text):
        return f"b{literal(text)}"
    return repr(value) if len(value) <= _BYTES_MAX else f"<{len(value):,} bytes, {_digest(value)}>"


def _items(items: list[Any] | tuple[Any, ...]) -> str:
    if len(items) <= _NUMBERS_MAX or set(map(type, items)) != {float}:
        return ", ".join(map(literal, items))
    first = ", ".join(f"{number:.4g}" for number in items[:3])
    return f"{first}, … <{len(items):,} numbers, {_digest(repr(items).encode())}>"


def _object(value: Any) -> str:
    module = type(value).__module__.partition(".")[0]
    if module == "numpy" and hasattr(value, "tobytes"):
        is_small = value.size <= _NUMBERS_MAX
        content = literal(value.tolist()) if is_small else _digest(value.tobytes())
        return f"<{value.dtype} array of shape {value.shape}, {content}>"
    # The repr of a user's class may omit fields, but its stored form has all of them.
    encoded = None if module in _WITH_EXACT_REPR else encode(value)
    if isinstance(encoded, tuple):
        return f"{encoded[0] or type(value).__name__}({literal(encoded[1])})"
    return repr(value)
