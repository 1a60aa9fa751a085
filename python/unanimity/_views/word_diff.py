"""Finds the words in which two texts differ.

Invariants: the unmarked text is the same on both sides; the time is linear in the size of the
input, because a passage that is too expensive to compare is marked as a whole.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from difflib import SequenceMatcher
from itertools import accumulate, groupby

from .model import Passage

# An escape sequence is one token.
_TOKEN = r"\\(?:x\w\w|u\w{4}|U\w{8}|.)|\w+|."
_TOKENS = re.compile(_TOKEN, re.DOTALL)
# As separate tokens, spaces would match everywhere.
_WORDS = re.compile(f" ?(?:{_TOKEN})", re.DOTALL)
_STEPS = 2_000_000
_STEPS_PER_WORD = 5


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
