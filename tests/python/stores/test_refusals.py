"""The refusal matrix: every store and driver, with every way in which a server can reject a change.

The servers are real, and `refusal_cells` defines the cells. The results are compared with
tests/python/stores/refusal-matrix.md; UPDATE_DOCS=1 rewrites that page.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest

from faulty.refusal_cells import WAYS, Cell, Place, Shown, cells_of
from faulty.refusal_keys import FilePlace, MemoryPlace, RedisPlace, SqlitePlace, StagedPlace
from faulty.refusal_mariadb import MariaDbPlace
from faulty.refusal_postgres import DRIVERS, PostgresPlace
from faulty.small_disk import SmallDisk, small_disk
from servers.mariadb_server import MariaDbServer
from servers.postgres_cluster import PostgresCluster
from servers.redis_server import RedisServer
from suite import ROOT, sized
from suite_rules import integration_if
from unanimity import CoordinationService, TransactionAborted, TransactionInDoubt
from unanimity.stores import FileStore

BOUND = 30.0
"""Seconds after which a call is considered hung."""
QUIET = 30.0
"""Seconds within which a background rollback must finish."""
KINDS: tuple[type[Place], ...] = (
    *(PostgresPlace, MariaDbPlace, RedisPlace, SqlitePlace, FilePlace, StagedPlace, MemoryPlace),
)
SUBJECTS = [subject for kind in KINDS for subject in kind.subjects]
OPTIONAL = {*MariaDbPlace.subjects, *RedisPlace.subjects}
TRIED = sized(gate=("missing column",), long=tuple(WAYS))
PAGE = ROOT / "tests/python/stores/refusal-matrix.md"


def able(way: str, subject: str) -> bool:
    """Whether this kind of refusal applies to the subject."""
    return any(way in kind.subjects.get(subject, ()) for kind in KINDS)


@dataclass
class Told:
    """The outcome and the error message, if any, for each caller of one cell, in order."""

    words: dict[str, tuple[str, str]] = field(default_factory=dict)


class Trial:
    """Runs all cells of one kind of refusal concurrently."""

    def __init__(self, way: str, places: list[Place], folder: Path, disk: SmallDisk | None) -> None:
        """`folder` is the root of the witness store."""
        self._way = way
        self._places = places
        self._folder = folder
        self._disk = disk
        self._told = {cell: Told() for place in places for cell in place.cells}

    async def run(self) -> dict[Cell, list[str]]:
        """Use each cell as often as it specifies, cause one refusal, and use it once more."""
        async with contextlib.AsyncExitStack() as stack:
            for place in self._places:
                await stack.enter_async_context(place.laid_out())
            stores: dict[str, Any] = {"witness": FileStore(self._folder, "witness")}
            for place in self._places:
                stores.update(place.stores())
            # Do not roll back transactions prepared by others as orphans on a slow machine.
            config = {"recovery": {"orphan_interval_seconds": 600}}
            service = CoordinationService(stores, journal="memory:", config=config)
            await stack.enter_async_context(service)
            await self._all(service, "good")
            async with contextlib.AsyncExitStack() as refusing:
                for place in self._places:
                    await refusing.enter_async_context(place.refusing())
                if self._disk is not None:
                    self._disk.fill()
                    refusing.callback(self._disk.empty)
                await self._all(service, "refused")
            await self._all(service, "next")
            await self._settle(service)
            found: dict[Cell, list[str]] = {}
            for place in self._places:
                found.update(await self._judged(place))
        return found

    async def _all(self, service: CoordinationService, kind: str) -> None:
        lanes = [
            self._lane(service, place, cell, kind) for place in self._places for cell in place.cells
        ]
        await asyncio.gather(*lanes)

    async def _lane(
        self, service: CoordinationService, place: Place, cell: Cell, kind: str
    ) -> None:
        for number in range(cell.use - 1 if kind == "good" else 1):
            name = f"{cell.key}-{kind}-{number}"
            work = place.work(service, cell, name, kind == "refused")
            self._told[cell].words[name] = await told(work)

    async def _settle(self, service: CoordinationService) -> None:
        """Wait for the outcome of coordinations that were in doubt."""

        async def end(words: dict[str, tuple[str, str]], name: str) -> None:
            with contextlib.suppress(asyncio.TimeoutError):
                result = await service.wait_for(name, timeout=BOUND)
                words[name] = (result.outcome.value, words[name][1])

        told = [those.words for those in self._told.values()]
        await asyncio.gather(
            *(end(words, name) for words in told for name in words if words[name][0] == "unknown")
        )

    async def _judged(self, place: Place) -> dict[Cell, list[str]]:
        until = time.monotonic() + QUIET
        while (left := await place.left()) and time.monotonic() < until:
            # InnoDB refreshes its list of transactions only after 0.1 s without a reader.
            await asyncio.sleep(0.15)
        shown = await place.shown()
        witness = {path.name for path in self._folder.iterdir() if path.is_file()}
        found = {}
        for cell in place.cells:
            mine = [line for line in left if cell.key in line]
            unclear = [line for line in left if not any(c.key in line for c in place.cells)]
            found[cell] = [*judge(cell, self._told[cell], shown[cell], witness), *mine, *unclear]
        return found


async def told(work: Any) -> tuple[str, str]:
    """Return the outcome and the error message that a caller gets."""
    try:
        await asyncio.wait_for(work, BOUND)
    except TransactionAborted as error:
        return "aborted", str(error)
    except TransactionInDoubt as error:
        return "unknown", str(error)
    except asyncio.TimeoutError:
        return "nothing", "it hangs"
    except Exception as error:
        # A driver error raised inside the user's block, so nothing may have been committed.
        return "aborted", f"{type(error).__name__}: {error}"
    return "committed", ""


def judge(cell: Cell, those: Told, shown: Shown, witness: set[str]) -> Iterator[str]:
    """Compare the reported outcomes with the stores' contents."""
    committed = [name for name, (word, _) in those.words.items() if word == "committed"]
    for name, (word, error) in those.words.items():
        wanted = WAYS[cell.way].ends if "-refused-" in name else ("committed",)
        if word not in wanted:
            yield f"{name} was told {word}: {error}"
        there = (shown.facts.get(name, 0), name in witness)
        if there != ((2, True) if word == "committed" else (0, False)):
            yield f"{name} was told {word}, and has {there[0]} of 2 changes, a witness: {there[1]}"
    if shown.last != (committed[-1] if committed else None):
        yield f"the last change is that of {shown.last}, and should be that of {committed[-1:]}"
    if shown.count not in (None, len(committed)):
        yield f"{len(committed)} commits, and the counter says {shown.count}"


Results = dict[Cell, list[str]]
Places = Callable[[str, Path, SmallDisk | None], list[Place]]


def try_each_way(folders: pytest.TempPathFactory, places_of: Places) -> Results:
    """The problems by cell. Cells that cannot run on this machine are omitted."""
    found: Results = {}
    for way in TRIED:
        folder = folders.mktemp(way.replace(" ", "-"))
        began = time.monotonic()
        with small_disk(64) if way == "full disk" else contextlib.nullcontext(None) as disk:
            if way == "full disk" and disk is None:
                continue
            (folder / "witness").mkdir()
            places = places_of(way, disk.folder if disk else folder, disk)
            places = [place for place in places if place.cells]
            found.update(asyncio.run(Trial(way, places, folder / "witness", disk).run()))
        print(f"{way}: {time.monotonic() - began:.1f} s")
    return found


@pytest.fixture(scope="module")
def results(tmp_path_factory: pytest.TempPathFactory) -> Results:
    def places_of(way: str, folder: Path, disk: SmallDisk | None) -> list[Place]:
        for name in ("lite", "files", "staged"):
            (folder / name).mkdir()
        return [
            PostgresPlace(way, postgres, disk.room_for("pg", "postgres") if disk else None),
            SqlitePlace(way, folder / "lite"),
            FilePlace(way, folder / "files"),
            StagedPlace(way, folder / "staged"),
            MemoryPlace(way, folder),
        ]

    with PostgresCluster(max_prepared_transactions=300, max_connections="400") as postgres:
        return try_each_way(tmp_path_factory, places_of)


@pytest.fixture(scope="module")
def optional_results(tmp_path_factory: pytest.TempPathFactory) -> Results:
    def places_of(way: str, folder: Path, disk: SmallDisk | None) -> list[Place]:
        room = disk.room_for("my", "mysql") if disk else None
        return [MariaDbPlace(way, mariadb, room), RedisPlace(way, redis)]

    with MariaDbServer("--max-connections=300") as mariadb, RedisServer() as redis:
        return try_each_way(tmp_path_factory, places_of)


def _rows() -> Iterator[Any]:
    for way in TRIED:
        for subject in SUBJECTS:
            if able(way, subject):
                yield integration_if(subject in OPTIONAL, way, subject)


@pytest.mark.parametrize(("way", "subject"), list(_rows()))
def test_all_or_none_and_the_next_is_served_after(
    way: str, subject: str, request: pytest.FixtureRequest
) -> None:
    results = request.getfixturevalue("optional_results" if subject in OPTIONAL else "results")
    mine = {cell: results[cell] for cell in results if (cell.way, cell.subject) == (way, subject)}
    if not mine:
        pytest.skip("platform: no file system can be mounted here")
    wrong = [f"{cell.name}: {trouble}" for cell, troubles in mine.items() for trouble in troubles]
    if wrong:
        pytest.fail("\n".join(wrong), pytrace=False)


@pytest.mark.integration
def test_the_printed_table_is_the_one_that_was_proved(
    results: Results, optional_results: Results
) -> None:
    results = results | optional_results
    page = printed(results)
    tried = {cell.way for cell in results}
    if os.environ.get("UPDATE_DOCS"):
        assert tried == set(WAYS), "only a machine that can fill a disk can print the page"
        PAGE.write_text(page)
    unproved = tuple(f"| {way} |" for way in WAYS if way not in tried)

    def proved(text: str) -> list[str]:
        return [line for line in text.splitlines() if not line.startswith(unproved)]

    assert proved(PAGE.read_text()) == proved(page), "run `make docs` and read the difference"


def printed(results: dict[Cell, list[str]]) -> str:
    """Render the page."""
    stories = [f"| {way.name} | {way.story} | {' or '.join(way.ends)} |" for way in WAYS.values()]
    own = [subject for subject in SUBJECTS if subject not in DRIVERS]
    parts = [*_INTRODUCTION.format(len(_all_cells())).splitlines(), *stories]
    for heading, subjects in (("Stores", own), ("Connections that are enlisted", list(DRIVERS))):
        parts += ["", f"## {heading}", "", f"| refusal | {' | '.join(subjects)} |"]
        parts.append(f"| --- |{' --- |' * len(subjects)}")
        for way in WAYS:
            said = (_says(results, way, subject) for subject in subjects)
            parts.append(f"| {way} | {' | '.join(said)} |")
    return "\n".join([*parts, ""])


def _all_cells() -> list[Cell]:
    return [
        cell
        for kind in KINDS
        for way in WAYS
        for cell in cells_of(way, tuple(name for name in kind.subjects if able(way, name)))
    ]


def _says(results: dict[Cell, list[str]], way: str, subject: str) -> str:
    if not able(way, subject):
        return "-"
    mine = (
        troubles for cell, troubles in results.items() if (cell.way, cell.subject) == (way, subject)
    )
    return "FAILS" if any(mine) else "holds"


_INTRODUCTION = """\
# The refusal matrix

Printed by `test_refusals.py`, which runs every cell on real servers. A coordination
makes three changes in the store, of which one is refused, and a fourth in a witness, a folder of
files. The refused one is the first of the three, at the first or the second use of a new
connection, or the middle one, at the second, or the last one, at the second or the tenth:
{} refusals in all. *holds* means, for all of them: the store and the witness show all changes or
none, as reported to the caller; a counter in the store agrees with the commits; nothing stays
prepared, locked or open; and the next use of the same connection or pool commits. `-` is where a
store cannot be refused like that.

| refusal | what happens | the caller receives |
| --- | --- | --- |"""
