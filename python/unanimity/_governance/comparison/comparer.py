"""Compares the keys of stores that are in use, and repairs the differences.

All ids are listed once. A difference may be caused by an open coordination, so differing ids are
reread until every coordination that was open has finished and two reads agree. Invariants: memory
use is bounded regardless of the number of keys and differences; each repair is a coordination in
which every store checks that its content has not changed since it was read.
"""

from __future__ import annotations

import asyncio
import sqlite3
import threading
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING

from ..._base.batches import batches
from ..._base.ids import mint
from ..._coordination.internals import Internals
from ..._engine import Change
from ..._exceptions import InvalidRequest, LockTimeout
from ..._runtime.bridge import in_thread
from ..._runtime.cleanup import run_to_completion
from ..._runtime.together import together
from ..._types import CoordinationRequest, CoordinationType
from ..facts.marks import PRIVATE
from ..keys.open_coordinations import OpenCoordinations
from ..keys.store_keys import Operation, StoredContent, StoreKeys, syntaxes_of
from .report import KINDS, Comparison, Difference

if TYPE_CHECKING:
    from ..._coordination.service import ServiceCore

# An id whose content changes in each of this many reads is skipped.
_READS_MAX = 4
_REPAIR_CONCURRENCY = 16
_REPAIR_SECONDS = 60

Rebuild = Callable[[str], Operation | Awaitable[Operation]]
"""Returns the operation that rewrites the content of an id."""

_Found = dict[str, list[StoredContent | None]]

ConsistentRead = Callable[
    [Callable[[], Awaitable[_Found]], Callable[[_Found], Iterable[str]], float], Awaitable[_Found]
]
"""Repeats a read (first argument) until the ids from the second argument are read consistently."""
# Anything beyond the cache goes to a temporary file, which SQLite deletes.
_CACHE_KIB = 32_768
_IDS_PER_FETCH = 200


class Comparer:
    """One comparison run."""

    def __init__(
        self,
        service: ServiceCore,
        stores: list[StoreKeys],
        truth: str,
        patience: float,
        whole: ConsistentRead | None,
    ) -> None:
        """Compare `stores`, waiting at most `patience` seconds for open coordinations."""
        self._service, self._timeout_seconds, self._whole = service, patience, whole
        self._stores = stores
        self._truth = next(number for number, one in enumerate(stores) if one.label == truth)
        self._open_coordinations = OpenCoordinations(
            service, [one.name for one in stores], patience
        )
        self.report = Comparison(
            truth,
            keys={one.label: 0 for one in stores},
            counts={one.label: dict.fromkeys(KINDS, 0) for one in stores},
        )

    async def run(self, rebuild: Mapping[str, Rebuild], is_repair: bool, limit: int) -> Comparison:
        """List the ids, reread the differences, and repair them if `is_repair`."""
        spool = Spool(len(self._stores))
        try:
            await together(*(self._list(spool, at) for at in range(len(self._stores))))
            if (
                is_repair
                and not self.report.keys[self.report.truth]
                and any(self.report.keys.values())
            ):
                raise InvalidRequest(
                    f"store '{self.report.truth}' has no ids, so a repair would delete everything "
                    "in the other stores; check that the table or key pattern given for this "
                    "store is correct"
                )
            while suspects := await in_thread(spool.suspects):
                differing = await self._read_until_stable(suspects)
                repairs = await self._without_aliases(list(self._repairs(differing, rebuild)))
                for difference in await self._resolve(repairs, is_repair):
                    self.report.add(difference, limit)
        finally:
            await run_to_completion(in_thread(spool.close))
        return self.report

    async def _list(self, spool: Spool, at: int) -> None:
        store = self._stores[at]
        async for page in store.pages():
            # A content of NULL differs from all others, but the spool ignores a missing digest.
            null = None if store.content is None else b""
            await in_thread(spool.add, at, [(id, digest or null) for id, digest in page])
            self.report.keys[store.label] += len(page)

    # ---- open coordinations ---------------------------------------------------------------------

    async def _read_until_stable(self, ids: list[str]) -> _Found:
        """Return the ids that differ, each with its content in every store."""
        before: _Found = {}
        ended: _Found = {}
        for _ in range(_READS_MAX):
            open_ids = await self._ids_of_open()
            now = await self._read_consistently(ids, open_ids)
            differing = {id: found for id, found in now.items() if self._differs(found)}
            for id in differing.keys() - open_ids:
                if before.get(id) == differing[id]:
                    ended[id] = differing.pop(id)
            before = differing
            ids = list(before)
            if not ids:
                break
        self.report.under_way += len(ids)
        return ended

    async def _read_consistently(self, ids: list[str], open_ids: set[str]) -> _Found:
        """Read ids. With `whole`, each change is seen either in all stores or in none."""

        async def read() -> _Found:
            readings = await asyncio.gather(*[store.read(ids) for store in self._stores])
            return {id: [found.get(id) for found in readings] for id in ids}

        if self._whole is not None:
            # Ids of coordinations that stay open are omitted from the report, so do not wait for
            # them.
            changing = [id for id in ids if id not in open_ids]
            with suppress(LockTimeout):
                return await self._whole(read, lambda _: changing, self._timeout_seconds)
        return await read()

    def _differs(self, found: list[StoredContent | None]) -> bool:
        if any((one is None) != (found[0] is None) for one in found):
            return True
        pairs = zip(self._stores, found, strict=True)
        return len({it.digest() for store, it in pairs if it and store.content is not None}) > 1

    async def _ids_of_open(self) -> set[str]:
        """Wait for open coordinations, and return the ids changed by those that stay open."""
        await self._open_coordinations.wait()
        self.report.still_open = sorted(self._open_coordinations.stuck)
        syntaxes = syntaxes_of(self._service.stores)
        open_ids: set[str] = set()
        for id in self.report.still_open:
            record = await self._service.describe(id)
            for operation in record.operations if record else ():
                for store in (it for it in self._stores if it.name == operation["store"]):
                    open_ids.update(store.ids_in(Change(operation, syntaxes)))
        return open_ids

    # ---- repairs --------------------------------------------------------------------------------

    async def _resolve(self, repairs: list[Repair], is_repair: bool) -> list[Difference]:
        """Describe the differences, and repair them if `is_repair`."""
        differences: list[Difference] = []
        is_serial = any(it.current is None and it.store.locks_gaps for it in repairs)
        for some in batches(repairs, 1 if is_serial else _REPAIR_CONCURRENCY):
            differences += await asyncio.gather(*[one.run(is_repair) for one in some])
        return differences

    async def _without_aliases(self, repairs: list[Repair]) -> list[Repair]:
        """Omit the orphans that the source of truth has under another spelling of their id."""
        spellings = [
            it.store.other_spellings(it.id) if it.expected is None else [] for it in repairs
        ]
        ids = sorted(set[str]().union(*spellings))
        known = set(await self._stores[self._truth].present(ids) if ids else ())
        return [it for it, own in zip(repairs, spellings, strict=True) if known.isdisjoint(own)]

    def _repairs(self, differing: _Found, rebuild: Mapping[str, Rebuild]) -> Iterator[Repair]:
        truth = self._stores[self._truth]
        for id, found in sorted(differing.items()):
            expected = found[self._truth]
            for store, current in zip(self._stores, found, strict=True):
                kind = _kind(truth, store, current, expected)
                if kind is not None:
                    rebuild_one = rebuild.get(store.label)
                    yield Repair(
                        self._service, truth, expected, store, current, id, kind, rebuild_one
                    )


@dataclass(frozen=True)
class Repair:
    """Makes one id in one store match the source of truth."""

    service: ServiceCore
    truth: StoreKeys
    expected: StoredContent | None
    """The content in the source of truth."""
    store: StoreKeys
    current: StoredContent | None
    id: str
    kind: str
    rebuild: Rebuild | None

    async def run(self, is_repair: bool) -> Difference:
        """Repair the difference if `is_repair`, and describe it."""
        operations, description = self._plan()
        if not is_repair or operations is None:
            is_repaired = False if is_repair else None
            return Difference(self.id, self.store.label, self.kind, description, is_repaired)
        error = await self._commit(operations)
        description = description if error is None else f"failed: {error}"
        return Difference(self.id, self.store.label, self.kind, description, error is None)

    def _plan(self) -> tuple[list[Operation] | None, str]:
        """Return the repair's operations (None if it cannot be done) and a description."""
        if self.expected is None:
            assert self.current is not None, "an id that is in neither store is not a difference"
            return self.store.delete(self.id, self.current), "delete it"
        if self.rebuild is not None:
            return [], "rebuild it"
        if self.truth.content is not None:
            copied = self.store.write(self.id, self.current, self.expected.value)
            if copied is not None:
                return copied, f"copy it from {self.truth.name}"
        return None, f"rewrite it manually: {self.truth.name} does not store the content"

    async def _commit(self, operations: list[Operation]) -> str | None:
        """Repair the difference, and return the error if that fails."""
        if not operations:
            assert self.rebuild is not None
            try:
                made = self.rebuild(self.id)
                write = dict(made if isinstance(made, dict) else await made)
            except Exception as error:
                # The user's function failed for this id. The other ids are still repaired.
                return f"it cannot be rebuilt: {type(error).__name__}: {error}"
            # Another caller may have written newer content since the read.
            operations = await self.store.guarded(self.id, self.current, write)
        truth, store = self.truth.name, self.store.name
        request = CoordinationRequest(
            mint(),
            CoordinationType.TWO_PHASE_COMMIT,
            list(dict.fromkeys([truth, store])),
            [
                # These come first, because they may set the transaction's isolation level.
                *({**operation, "store": store} for operation in operations),
                {**self.truth.check(self.id, self.expected), "store": truth},
            ],
            _REPAIR_SECONDS,
            "strong",
            {"repairs": store, PRIVATE: [[0, len(operations)]]},
        )
        result = await self.service.coordinate_transaction(request)
        if not result.success:
            return result.error_message or result.final_state.value
        # A store may not have applied the decision yet.
        expected = (await self.truth.read([self.id])).get(self.id)
        current = (await self.store.read([self.id])).get(self.id)
        if _kind(self.truth, self.store, current, expected) is None:
            return None
        return (
            f"the repair was committed, but {store} has not applied it yet; run "
            f"`{Internals(self.service).command('stuck')}` to see why"
        )


def _kind(
    truth: StoreKeys,
    store: StoreKeys,
    current: StoredContent | None,
    expected: StoredContent | None,
) -> str | None:
    """Return how a store's content differs from the source of truth, or None if it does not."""
    if current is None:
        return None if expected is None else "missing"
    if expected is None:
        return "orphaned"
    is_compared = store.content is not None and truth.content is not None
    return "different" if is_compared and current.digest() != expected.digest() else None


def check_arguments(keys: Mapping[str, str], truth: str | None, repair: bool) -> str:
    """Validate the arguments of a comparison, and return its source of truth."""
    if len(keys) < 2:
        raise InvalidRequest("compare() requires the keys of at least two stores")
    if repair and truth is None:
        raise InvalidRequest(
            "repair=True requires truth=, the name of the store that the others should match"
        )
    chosen = next(iter(keys)) if truth is None else truth
    if chosen not in keys:
        raise InvalidRequest(f"truth must be one of {', '.join(keys)}, got {chosen!r}")
    return chosen


class Spool:
    """Accepts ids in any order, and returns those that are missing or different in some store."""

    def __init__(self, stores: int) -> None:
        """Open an empty temporary database for the given number of stores."""
        self._stores = stores
        self._lock = threading.Lock()
        self._database = sqlite3.connect("", check_same_thread=False, isolation_level=None)
        self._database.execute(f"PRAGMA cache_size = -{_CACHE_KIB}")
        self._database.execute("PRAGMA journal_mode = OFF")
        self._database.execute("CREATE TABLE seen (id TEXT, store INTEGER, digest BLOB)")
        self._differing: sqlite3.Cursor | None = None

    def add(self, store: int, ids: list[tuple[str, bytes | None]]) -> None:
        """Add ids from one store."""
        rows = [(id, store, digest) for id, digest in ids]
        with self._lock:
            self._database.execute("BEGIN")
            self._database.executemany("INSERT INTO seen VALUES (?, ?, ?)", rows)
            self._database.execute("COMMIT")

    def suspects(self) -> list[str]:
        """Return the next batch of differing ids, in order, or an empty list at the end."""
        with self._lock:
            if self._differing is None:
                # A store may list an id twice.
                present = " + ".join(f"max(store = {number})" for number in range(self._stores))
                self._differing = self._database.execute(
                    f"SELECT id FROM seen GROUP BY id "
                    f"HAVING {present} < {self._stores} OR min(digest) != max(digest) ORDER BY id"
                )
            return [id for (id,) in self._differing.fetchmany(_IDS_PER_FETCH)]

    def close(self) -> None:
        """Close and delete the database."""
        with self._lock:
            self._database.close()
