"""Finds the known word that was probably meant."""

from __future__ import annotations

from collections.abc import Iterable


def nearest(word: str, known: Iterable[str]) -> str | None:
    """Return the nearest known word, if it is similar enough for a typing mistake."""
    distance_max = min(max(len(word) // 3, 1), 6)
    candidates = (other for other in known if abs(len(other) - len(word)) <= distance_max)
    found = min(((_distance(word, other), other) for other in candidates), default=None)
    return found[1] if found and found[0] <= distance_max else None


def _distance(left: str, right: str) -> int:
    """Count the letters that have to be added, removed, changed, or swapped with the next one.

    Optimal string alignment after Damerau (1964), by the table of Wagner and Fischer (1974).
    """
    before: list[int] = []
    row = list(range(len(right) + 1))
    for i, a in enumerate(left):
        following = [i + 1]
        for j, b in enumerate(right):
            best = min(row[j] + (a != b), row[j + 1] + 1, following[j] + 1)
            if i > 0 and j > 0 and a == right[j - 1] and left[i - 1] == b:
                best = min(best, before[j - 1] + 1)
            following.append(best)
        before, row = row, following
    return row[-1]
