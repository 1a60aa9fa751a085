"""Splits text into the terms of a keyword search, identically for every database.

The stored index depends on these rules, so changing them requires a new version of the index.
"""

from __future__ import annotations

import re
import unicodedata
from collections import Counter
from collections.abc import Iterator
from functools import cache
from itertools import pairwise
from typing import NamedTuple

# Thai, Lao, Myanmar, Khmer, kana, Han and Hangul. Korean has spaces, but attaches its particles.
_UNSPACED = (
    "\u0e00-\u0eff\u1000-\u109f\u1780-\u17ff\u3005-\u3007\u3041-\u30ff\u3400-\u9fff"
    "\uac00-\ud7a3\uf900-\ufaff\U00020000-\U0003ffff"
)
# Accents on Latin and Greek letters, the optional vowel signs of Hebrew and Arabic, and characters
# that only affect the rendering. In other scripts, a mark is part of the spelling.
_IGNORED = (
    "(?<=[a-z\u00e6\u03b1-\u03c9])[\u0300-\u036f]+|(?<=\u0435)\u0308"
    "|[\u0591-\u05bd\u05bf\u05c1\u05c2\u05c7\u0640\u064b-\u0652\u0670"
    "\u00ad\u200c\u200d\u2060\ufe00-\ufe0f\U000e0100-\U000e01ef]"
)
# Letters with a stroke do not decompose. Nor does the dotless i, whose capital is I.
_PLAIN_LETTERS = str.maketrans("\u0142\u00f8\u0111\u0127\u0167\u0131", "lodhti")
_CONNECTORS = frozenset(".,:@/_-")
_ASCII_WORD = re.compile("[a-z0-9]+")


class Terms(NamedTuple):
    """How often each term occurs in a text, and the length of the text in words."""

    counts: Counter[str]
    length: int


class _Patterns(NamedTuple):
    symbols: dict[int, str]
    ignored: re.Pattern[str]
    word: re.Pattern[str]
    unspaced: re.Pattern[str]


def terms_of_text(text: str) -> Terms:
    """Return the terms under which a text is found."""
    counts: Counter[str] = Counter()
    length = 0
    for words, pairs, _ in _parts(text):
        counts.update(words + pairs)
        length += len(words)
    return Terms(counts, length)


def terms_of_query(query: str) -> list[str]:
    """Return the distinct terms to search for."""
    terms: list[str] = []
    for words, pairs, is_unspaced in _parts(query):
        # A single character is also a part of many unrelated words.
        terms += pairs if is_unspaced and pairs else words + pairs
    return list(dict.fromkeys(terms))


def _parts(text: str) -> Iterator[tuple[list[str], list[str], bool]]:
    """Yield words and their pairs. In a script without spaces, each character counts as a word."""
    patterns = None if text.isascii() else _patterns()
    text = text.lower() if patterns is None else _folded(text, patterns)
    words: list[str] = []
    pairs: list[str] = []
    end = None
    for found in (_ASCII_WORD if patterns is None else patterns.word).finditer(text):
        if found.lastindex and patterns is not None:
            characters = patterns.unspaced.findall(found[0])
            yield characters, [one + other for one, other in pairwise(characters)], True
            end = None
            continue
        # With the pair, "3.11" matches "3.11" better than "11.3".
        if end == found.start() - 1 and text[end] in _CONNECTORS:
            pairs.append(f"{words[-1]}{text[end]}{found[0]}")
        words.append(found[0])
        end = found.end()
    yield words, pairs, False


def _folded(text: str, patterns: _Patterns) -> str:
    # Symbols go first, because some decompose into letters, such as the trademark sign.
    decomposed = unicodedata.normalize("NFKD", text.translate(patterns.symbols))
    folded = decomposed.casefold().translate(_PLAIN_LETTERS)
    return unicodedata.normalize("NFC", patterns.ignored.sub("", folded))


@cache
def _patterns() -> _Patterns:
    """Compile the patterns for text that is not ASCII. `re` has no class for combining marks."""
    marks, symbols = "", {}
    for character in map(chr, range(0xA0, 0x1F300)):
        category = unicodedata.category(character)
        if category[0] == "M":
            marks += character
        elif category == "So" and "RADICAL" not in unicodedata.name(character):
            # Text that is extracted from a PDF often has radicals in place of Han characters.
            symbols[ord(character)] = " "
        elif unicodedata.decomposition(character).startswith("<fraction>"):
            symbols[ord(character)] = f" {character}"
    unspaced = rf"(?=\w)[{_UNSPACED}][{marks}]*"
    letter = rf"[^\W_{_UNSPACED}]"
    word = f"((?:{unspaced})+)|{letter}(?:{letter}|[{marks}])*"
    return _Patterns(symbols, *map(re.compile, (_IGNORED, word, unspaced)))
