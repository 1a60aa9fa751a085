"""Keyword search: ranks the text of facts by BM25, with an inverted index next to their rows.

Writers only mark a text as pending. A search reads the pending texts, and first moves them into the
index if there are many. Invariants: a result does not depend on which texts are pending; scores are
integers, so that Python and both databases compute the same ones.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import cache
from hashlib import blake2b
from math import log
from time import monotonic
from typing import Any

from ..._base.log import logger
from ..._coordination.internals import Internals, TransactionInternals
from ..._exceptions import LockError, UnanimityError
from ..._governance.facts.marks import ERASURE_KEY, NOTED_IDS, OWN_PREFIX, add_private
from ..._runtime.bridge import in_thread
from ..storage.stores import MemoryStores
from .keyword_tables import Entries, PostgresWordTables, SqliteWordTables
from .tokens import Terms, terms_of_text

_logger = logger("unanimity.memory")

# The usual parameters of BM25.
_K1, _B = 1.2, 0.75
_SCALE = 1_000_000
# With this limit, the product of a weight, a count and the scale fits in 64 bits.
_COUNT_MAX = 100_000
_PENDING_MAX, _PENDING_CHARACTERS_MAX = 32, 20_000
_TEXTS_PER_BATCH = 500
_INDEXING_SECONDS, _LOCK_SECONDS, _PAUSE_AFTER_FAILURE_SECONDS = 10, 1.0, 30.0
_WAIT_SECONDS = 0.1
INDEXES_WORDS = "unanimity_indexes_words"
"""The metadata key of a transaction that notes facts without changing them."""


class Words:
    """The keyword index of a memory."""

    def __init__(self, stores: MemoryStores) -> None:
        """Index the text in the memory's rows."""
        self._stores, self._table = stores, stores.rows.table
        kind = PostgresWordTables if self._table.is_postgres else SqliteWordTables
        self._tables = tables = kind(self._table, stores.rows.column("text"))
        self._text = f"CAST(source.{tables.text} AS TEXT)"
        self._pending = (
            f"FROM {tables.words} AS entry CROSS JOIN {self._table.name} AS source "
            f"WHERE entry.words IS NULL AND source.{self._table.id} = entry.row_id"
        )
        self._lock = asyncio.Lock()
        self._exists, self._paused_until = False, 0.0
        self._indexing: asyncio.Task[None] | None = None

    # ---- indexing -------------------------------------------------------------------------------

    async def prepare(self) -> None:
        """Create the index if necessary, and add the pending texts if there are many."""
        is_new = False
        if not self._exists:
            async with self._lock:
                if is_new := not await self._tables.exist():
                    operations = await self._tables.create()
                    await self._stores.create("rows", self._tables.exist, operations)
                self._exists = True
        if monotonic() < self._paused_until:
            return
        sizes = await self._table.fetch(
            f"SELECT length({self._text}) AS size {self._pending} LIMIT {_TEXTS_PER_BATCH}"
        )
        size = sum(row["size"] or 0 for row in sizes)
        if len(sizes) < _PENDING_MAX and size <= _PENDING_CHARACTERS_MAX:
            return
        # A search can read a few pending texts, rather than wait for another writer's lock.
        timeout = None if is_new or len(sizes) == _TEXTS_PER_BATCH else _WAIT_SECONDS
        if self._indexing is None or self._indexing.done():
            self._indexing = asyncio.ensure_future(self._index())
        elif timeout is not None:
            return
        await asyncio.wait([self._indexing], timeout=timeout)

    async def _index(self) -> None:
        after: int | None = 0
        try:
            while after is not None:
                after = await self._index_batch(after)
        except LockError:
            # An erasure is in progress. The next search tries again.
            return
        except UnanimityError as error:
            self._paused_until = monotonic() + _PAUSE_AFTER_FAILURE_SECONDS
            if not Internals(self._stores.service).is_closed:
                _logger.warning("cannot update the keyword index, so searches slow down: %s", error)

    async def _index_batch(self, after: int) -> int | None:
        """Index the next pending texts. Returns the last one's number, unless all are done."""
        store, column = self._stores.names["rows"], self._stores.rows.columns.get("subject")
        subject = "NULL" if column is None else f"CAST(source.{column} AS TEXT)"
        begin, metadata = self._stores.service.transaction, {INDEXES_WORDS: True}
        async with begin(timeout_seconds=_INDEXING_SECONDS, metadata=metadata) as tx:
            # The journal gets the ids, so `erase` must wait for this record, and then find it.
            await tx.lock(store, ERASURE_KEY, shared=True, timeout_seconds=_LOCK_SECONDS)
            rows = await self._table.fetch(
                f"SELECT entry.number, entry.id, {self._text} AS text, {subject} AS subject "
                f"{self._pending} AND entry.number > ? "
                f"ORDER BY entry.number LIMIT {_TEXTS_PER_BATCH}",
                after,
            )
            noted = [[row["id"], row["subject"]] for row in rows]
            TransactionInternals(tx).extend_metadata(NOTED_IDS, noted)
            operations = self._tables.add(await in_thread(_entries, rows)) if rows else ()
            add_private(
                tx, ((store, it | {"listed_as": f"{OWN_PREFIX}words"}) for it in operations)
            )
        return rows[-1]["number"] if len(rows) == _TEXTS_PER_BATCH else None

    # ---- searching ------------------------------------------------------------------------------

    async def find(
        self, terms: Sequence[str], limit: int, among: Collection[str] | None
    ) -> list[str]:
        """Return the ids of the best matches. `among` restricts the candidates."""
        tables, terms_of = self._tables, cache(terms_of_text)
        formula = await self._formula(terms, terms_of)
        parameters = [json.dumps({_digest(it): weight for it, weight in formula.weights.items()})]
        condition = ""
        if among is not None:
            ids = f"SELECT key FROM {tables.pairs(len(among))} AS given"
            condition = f"WHERE number IN (SELECT number FROM {tables.words} WHERE id IN ({ids}))"
            parameters.append(json.dumps(dict.fromkeys(among)))
        # One statement, so that each text is either pending or indexed.
        rows = await self._table.fetch(
            "SELECT * FROM (SELECT id, score, CAST(NULL AS TEXT) AS text FROM "
            f"(SELECT number, CAST(sum({formula.sql}) AS BIGINT) AS score "
            f"FROM {tables.weighted_terms(len(terms))} {condition} GROUP BY number) AS scored "
            f"JOIN {tables.words} USING (number) ORDER BY score DESC, id LIMIT {limit}) AS best "
            f"UNION ALL SELECT entry.id, NULL, {self._text} {self._pending}",
            *parameters,
        )
        scores: dict[str, int] = {}
        for id, score, text in (row.values() for row in rows):
            if score is None and text and (among is None or id in among):
                score = formula.score(terms_of(text))
            if score is not None and id is not None:
                scores[id] = score
        return sorted(scores, key=lambda id: (-scores[id], id))[:limit]

    async def _formula(self, terms: Sequence[str], terms_of: Callable[[str], Terms]) -> _Formula:
        """Count the texts, their words, and the texts that have each term."""
        tables, by_digest = self._tables, {_digest(term): term for term in terms}
        rows = await self._table.fetch(
            "SELECT 'all' AS kind, count(words) AS count, "
            f"coalesce(sum(words), 0) AS value, CAST(NULL AS TEXT) AS text FROM {tables.words} "
            f"UNION ALL SELECT 'term', (SELECT count(*) FROM {tables.terms} "
            f"WHERE term = CAST(key AS BIGINT)), CAST(key AS BIGINT), NULL "
            f"FROM {tables.pairs(len(terms))} AS wanted "
            f"UNION ALL SELECT 'pending', 1, 0, {self._text} {self._pending}",
            json.dumps(dict.fromkeys(by_digest)),
        )
        texts, words, spread = 0, 0, dict.fromkeys(terms, 0)
        for kind, count, value, text in (row.values() for row in rows):
            if kind == "term":
                spread[by_digest[value]] += count
                continue
            counts, length = terms_of(text or "")
            texts, words = texts + count, words + value + length
            for term in spread.keys() & counts.keys():
                spread[term] += 1
        return _Formula(texts, words, spread)


class _Formula:
    """BM25 in integer arithmetic, for one query."""

    def __init__(self, texts: int, words: int, spread: Mapping[str, int]) -> None:
        self.weights = {
            term: 1 + round(_SCALE * log(1 + (max(texts - count, 0) + 0.5) / (count + 0.5)))
            for term, count in spread.items()
        }
        self._base = round(_SCALE * _K1 * (1 - _B))
        self._per_word = round(_SCALE * _K1 * _B * texts / (words or 1))
        scale, per_word = (f"CAST({it} AS BIGINT)" for it in (_SCALE, self._per_word))
        self.sql = (
            f"CAST(wanted.value AS BIGINT) * count * {scale} "
            f"/ (count * {scale} + {self._base} + words * {per_word})"
        )

    def score(self, terms: Terms) -> int | None:
        """Return the score of a text, or None if it has none of the terms."""
        damping = self._base + terms.length * self._per_word
        parts = [
            weight * count * _SCALE // (count * _SCALE + damping)
            for term, weight in self.weights.items()
            if (count := min(terms.counts[term], _COUNT_MAX))
        ]
        return sum(parts) if parts else None


def _digest(term: str) -> int:
    """Return the stored form of a term, which has no encoding, collation or length."""
    return int.from_bytes(blake2b(term.encode(), digest_size=8).digest(), "big", signed=True)


def _entries(rows: Sequence[Mapping[str, Any]]) -> Entries:
    digest = cache(_digest)
    entries: Entries = []
    for row in rows:
        counts, length = terms_of_text(row["text"] or "")
        stored = {digest(term): min(count, _COUNT_MAX) for term, count in counts.items()}
        entries.append((row["number"], length, stored))
    return entries
