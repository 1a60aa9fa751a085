"""Parses the text format of metrics with the official client's parser."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable
from functools import lru_cache
from typing import Any

from prometheus_client.parser import text_string_to_metric_families


@lru_cache(maxsize=512)
def _parsed(text: str) -> list[Any]:
    """The parser is slow, and few metrics change between two renderings."""
    return list(text_string_to_metric_families(text))


class Reading:
    """The values of one rendering, by name and labels."""

    def __init__(self, text: str) -> None:
        self.types: dict[str, str] = {}
        self.helps: dict[str, str] = {}
        self.values: dict[tuple[str, frozenset[tuple[str, str]]], float] = {}
        for family in (it for part in re.split("(?m)^(?=# HELP )", text) for it in _parsed(part)):
            name = family.name + ("_total" if family.type == "counter" else "")
            self.types[name], self.helps[name] = family.type, family.documentation
            for sample in family.samples:
                key = (sample.name, frozenset(sample.labels.items()))
                assert key not in self.values, key
                self.values[key] = sample.value

    def value(self, name: str, **labels: str) -> float | None:
        """Return the value, or None if there is none."""
        return self.values.get((name, frozenset(labels.items())))

    def labels(self, name: str) -> list[dict[str, str]]:
        """Every set of labels of a name."""
        return [dict(labels) for known, labels in self.values if known == name]


async def reading_when(metrics: Any, is_so: Callable[[Reading], object]) -> Reading:
    """Poll until the condition holds; a service may update its metrics just after it responds."""
    end = asyncio.get_running_loop().time() + 30
    while True:
        # Rendering is not atomic, so the first text may have only a part of an update.
        if is_so(Reading(metrics.render())) and is_so(reading := Reading(metrics.render())):
            return reading
        assert asyncio.get_running_loop().time() < end, metrics.render()
        await asyncio.sleep(0.02)
