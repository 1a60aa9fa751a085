"""Splits long lists into batches that are small enough for one request or SQL statement."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sized
from typing import TypeVar

_Item = TypeVar("_Item")


def batches(items: list[_Item], size: int) -> Iterator[list[_Item]]:
    """Yield the items in order, at most `size` at a time."""
    for first in range(0, len(items), size):
        yield items[first : first + size]


def marks(values: Sized) -> str:
    """Return a `?` for each value, separated by commas."""
    return ", ".join("?" * len(values))


def batches_by_size(
    items: Iterable[_Item], size_of: Callable[[_Item], int], count_max: int, size_max: int
) -> Iterator[list[_Item]]:
    """Yield batches limited by count and total size. An oversized item gets its own batch."""
    batch: list[_Item] = []
    total = 0
    for item in items:
        size = size_of(item)
        if batch and (len(batch) >= count_max or total + size > size_max):
            yield batch
            batch, total = [], 0
        batch.append(item)
        total += size
    if batch:
        yield batch
