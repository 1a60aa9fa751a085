"""A small and a large memory with a graph: changing a fact, reverting that, and searching.

The tables are filled with SQL, because the API would take minutes. Invariants: the API reads and
reverts what was filled in; the two sides of each ratio alternate in one process.
"""

from __future__ import annotations

import asyncio
import json
import random
import sqlite3
import statistics
import time
from collections import defaultdict
from collections.abc import Awaitable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any, TypeVar

import numpy
from measure import Case, Row, arguments

from unanimity import SqliteStore
from unanimity._governance.facts.change_log import FORMAT
from unanimity._governance.facts.links import Links
from unanimity.memory import Memory, Relation

_SMALL, _DIMENSIONS, _LIMIT = 1_000, 384, 10
_WARM_UP, _TURNS = 10, 100
_SEARCHES = ("recall", "recall with one hop")
_TIME = "2026-01-01T00:00:00.000000+00:00"
_INSERT_CHANGE = (
    "INSERT INTO unanimity_memory_changes (format, change, id, changed_at, is_erased, "
    "has_embedding, old_fact, new_fact, saved) VALUES (?, ?, ?, ?, 0, 0, 'null', ?, '{}')"
)
_random, _vectors = random.Random(1), numpy.random.default_rng(1)
_Result = TypeVar("_Result")


def _embedding() -> Any:
    return _vectors.standard_normal(_DIMENSIONS, dtype=numpy.float32)


def _id(number: int) -> str:
    return f"fact-{number:07}"


class _Sample:
    """A memory of one size, and its measurements."""

    def __init__(self, folder: Path, count: int) -> None:
        folder.mkdir()
        self._folder, self._count = folder, count
        self._seconds: dict[str, list[float]] = defaultdict(list)
        self.memory = self._open()

    def _open(self) -> Memory:
        rows, vectors = (SqliteStore(self._folder / name) for name in ("rows.db", "vectors.db"))
        return Memory(rows, vectors, journal=self._folder / "journal.db", graph=True, history=True)

    def _relations(self) -> tuple[Relation, ...]:
        # The frequency of the n-th entity is about proportional to 1 / n.
        source, *targets = (f"entity-{int(self._count ** _random.random())}" for _ in range(4))
        return tuple(Relation(source, f"relation-{n}", it) for n, it in enumerate(targets))

    async def fill(self) -> None:
        """Let the API create the tables and the first fact, and insert the others."""
        async with self._open() as memory:
            await memory.remember(_id(0), "The first", _embedding(), relations=self._relations())
        ids = [_id(number) for number in range(1, self._count)]
        with closing(sqlite3.connect(self._folder / "vectors.db")) as vectors, vectors:
            embeddings = ((id, _embedding().tobytes()) for id in ids)
            vectors.executemany("INSERT INTO memory_vectors VALUES (?, ?)", embeddings)
        with closing(sqlite3.connect(self._folder / "rows.db")) as rows, rows:
            rows.execute("PRAGMA cache_size = -200000")
            for number, id in enumerate(ids):
                text, links = f"The text of {id}", Links(relations=self._relations()).to_rows()
                rows.execute("INSERT INTO memory VALUES (?, ?, '{}', NULL)", (id, text))
                rows.execute("INSERT INTO memory_history VALUES (?, ?, ?, '{}')", (id, _TIME, text))
                rows.executemany(
                    "INSERT INTO unanimity_memory_links VALUES (?, ?, ?, ?, ?, ?, NULL)",
                    [(id, *link) for link in links],
                )
                fact = json.dumps({"text": text, "metadata": {}, "subject": None, "links": links})
                rows.execute(_INSERT_CHANGE, (FORMAT, f"{number:032x}", id, _TIME, fact))

    async def verify(self) -> None:
        """Revert an inserted change, and then that revert."""
        memory, id = self.memory, _id(self._count - 1)
        fact = await memory.get(id)
        assert fact is not None and len(fact.relations) == 3
        for expected in (None, fact):
            [change] = await memory.changes(id, limit=1)
            await memory.revert(change)
            assert await memory.get(id) == expected

    async def change_and_revert(self) -> None:
        """Replace a random fact, and restore it."""
        memory, id = self.memory, _id(_random.randrange(self._count))
        before = await memory.get(id)
        revision = memory.revise(id, "A new text", _embedding(), relations=self._relations())
        await self._timed("change", revision)
        [change] = await memory.changes(id, limit=1)
        await self._timed("revert", memory.revert(change))
        assert await memory.get(id) == before

    async def search(self, hops: int) -> None:
        """Search for a random embedding."""
        search = self.memory.recall(_embedding(), limit=_LIMIT, hops=hops)
        found = await self._timed(_SEARCHES[hops], search)
        assert len(found) == _LIMIT * (1 + hops)

    async def _timed(self, name: str, call: Awaitable[_Result]) -> _Result:
        started = time.perf_counter()
        result = await call
        self._seconds[name].append(time.perf_counter() - started)
        return result

    def milliseconds(self, name: str) -> float:
        """Return the median time of a call."""
        return statistics.median(self._seconds[name][_WARM_UP:]) * 1e3


def _rows(small: _Sample, large: _Sample) -> Iterator[Row]:
    for name in ("change", "revert", *_SEARCHES):
        for size, sample in (("small", small), ("large", large)):
            row: Row = {"subject": f"{name}, {size}", "ms": sample.milliseconds(name)}
            if sample is large:
                row["times_small"] = row["ms"] / small.milliseconds(name)
            if name == _SEARCHES[1]:
                row["times_plain"] = row["ms"] / sample.milliseconds(_SEARCHES[0])
            yield row


async def measure(case: Case) -> list[Row]:
    """Return one row for each call and size."""
    small = _Sample(case.folder / "small", _SMALL)
    large = _Sample(case.folder / "large", max(_SMALL, case.count))
    for sample in (small, large):
        await sample.fill()
    async with small.memory, large.memory:
        for sample in (small, large):
            await sample.verify()
        assert (await small.memory.compare()).is_same
        for _ in range(_WARM_UP + _TURNS):
            for sample in _random.sample([small, large], 2):
                await sample.change_and_revert()
        # A search after a change would also reload the changed embedding.
        for _ in range(_WARM_UP + _TURNS):
            for sample in (small, large):
                for hops in _random.sample([0, 1], 2):
                    await sample.search(hops)
    return list(_rows(small, large))


if __name__ == "__main__":
    for measured in asyncio.run(measure(arguments(["both sizes"]))):
        print(json.dumps(measured))
