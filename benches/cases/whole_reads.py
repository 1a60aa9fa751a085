"""Consistent reads compared with unchecked ones: a row and its file, and a memory's search.

With 16 writers running in another process, a read is retried when it overlaps a change. The
unchecked figures include reads that saw a partial commit. Invariant: no consistent read does. The
cost to writers is measured in a process that reads 50 times per second, in either mode.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import subprocess
import sys
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from typing import Any

import numpy
from measure import Case, Row, Subject, main, run_callers

sys.path.append(str(Path(__file__).resolve().parents[2] / "tests/python/support"))

from programs import page_writer
from unanimity import CoordinationService
from unanimity.memory import Memory
from unanimity.stores import SqliteStore

_COUNT, _WRITERS, _READ_SECONDS = 100, 16, 0.02
_FACTS, _DIMENSIONS = 10_000, 384
_REVISERS = "revisers"
_random = numpy.random.default_rng()


@contextlib.contextmanager
def _beside(command: list[str] | None) -> Iterator[None]:
    if command is None:
        yield
        return
    with subprocess.Popen(command) as writing:
        try:
            yield
        finally:
            writing.kill()


# ---- a row and its file -------------------------------------------------------------------------


@contextlib.asynccontextmanager
async def _pages(case: Case) -> Any:
    async with page_writer.Place(str(case.folder)).service() as service:
        await page_writer.make_tables(service)
        for page in range(_COUNT):
            await page_writer.write(service, page, "first")
        yield service


async def _look(service: CoordinationService, is_whole: bool) -> bool:
    """Read a page, and return whether it was consistent."""
    page = random.randrange(_COUNT)
    if is_whole:
        keys = {"rows": [f"page-{page}"], "files": [f"page-{page}"]}
        row, file = await service.read(page_writer.look, service, page, keys=keys)
        assert row == file, "a half was seen"
    else:
        row, file = await page_writer.look(service, page)
    return row == file


def _reads(is_whole: bool, has_writers: bool) -> Subject:
    async def measure(case: Case) -> Row:
        halves = 0
        async with _pages(case) as service:

            async def look(_: int) -> None:
                nonlocal halves
                halves += not await _look(service, is_whole)

            writing = page_writer.Place(str(case.folder)).command(_COUNT, _WRITERS)
            with _beside(writing if has_writers else None):
                row = await run_callers(case, look)
        return {**row, "halves": halves}

    return measure


def _writes(is_whole: bool) -> Subject:
    async def measure(case: Case) -> Row:
        async with _pages(case) as service:

            async def keep_looking() -> None:
                while True:
                    await _look(service, is_whole)
                    await asyncio.sleep(_READ_SECONDS)

            looking = asyncio.ensure_future(keep_looking())

            async def write(number: int) -> None:
                await page_writer.write(service, random.randrange(_COUNT), str(number))

            row = await run_callers(case, write)
            looking.cancel()
            await asyncio.gather(looking, return_exceptions=True)
        return row

    return measure


# ---- a memory -----------------------------------------------------------------------------------


class _AnyFacts:
    """Reads without the consistency check."""

    async def read(self, read: Callable[[], Awaitable[Any]], *_: Any) -> Any:
        return await read()

    search = read


def _memory(case: Case) -> Memory:
    rows, vectors = SqliteStore(case.folder / "facts.db"), SqliteStore(case.folder / "vectors.db")
    return Memory(rows, vectors, journal=case.folder / "journal.db")


def _embedding() -> Any:
    return _random.random(_DIMENSIONS, dtype=numpy.float32)


def _searches(is_whole: bool, has_writers: bool) -> Subject:
    async def measure(case: Case) -> Row:
        memory = _memory(case)
        if not is_whole:
            memory._stores.whole = _AnyFacts()  # type: ignore[assignment]
        async with memory:
            await asyncio.gather(
                *(memory.remember(f"fact-{n}", "first", _embedding()) for n in range(_FACTS))
            )

            async def search(_: int) -> None:
                assert len(await memory.recall(_embedding(), limit=10)) == 10

            revising = [sys.executable, __file__, "--subject", _REVISERS]
            revising += ["--folder", str(case.folder)]
            with _beside(revising if has_writers else None):
                return await run_callers(case, search)

    return measure


async def _revise(case: Case) -> Row:
    async with _memory(case) as memory:

        async def keep_revising() -> None:
            while True:
                id = f"fact-{random.randrange(_FACTS)}"
                await memory.revise(id, str(random.random()), _embedding())

        await asyncio.gather(*[keep_revising() for _ in range(_WRITERS)])
    return {}


_HOW = (("consistent", True), ("unchecked", False))

if __name__ == "__main__":
    main(
        {
            **{
                f"{what}, {how}{beside}": make(is_whole, has_writers)
                for what, make in (("read", _reads), ("search", _searches))
                for beside, has_writers in (("", False), (", with 16 writers", True))
                for how, is_whole in _HOW
            },
            **{f"write, with {how} reads": _writes(is_whole) for how, is_whole in _HOW},
            _REVISERS: _revise,
        }
    )
