"""Reads rows from SQL stores, either current or from a snapshot."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from contextvars import ContextVar
from typing import Any

from ... import _engine
from ..._base.contexts import asynccontextmanager
from ..._base.forks import cached_property
from ..._runtime.bridge import call_engine
from .queries import Queries
from .values import typed_rows

# The snapshot that the current task's queries use, by the `id` of its store.
_PINNED: ContextVar[Mapping[int, RowSnapshot]] = ContextVar("unanimity_pinned")


class ReadsRows:
    """The methods that read rows."""

    _native: _engine.NativeStore | _engine.RowSnapshot

    @cached_property
    def _queries(self) -> Queries:
        return Queries()

    async def fetch(self, statement: str, parameters: Sequence[Any] = ()) -> list[dict[str, Any]]:
        """Run a query on committed data, and return a dict for each row.

        Dates, decimals and UUIDs are returned as strings. To get Python types, use `fetch_typed`.
        If the caller is cancelled, the query is cancelled in the database too.

        Args:
            statement: The query. Its placeholders are `$1`, `$2` and so on in PostgreSQL, and `?`
                in other databases.
            parameters: The values of the placeholders, in order.
        """
        return await self._fetch(statement, parameters, lambda rows, _: rows)

    async def fetch_typed(
        self, statement: str, parameters: Sequence[Any] = ()
    ) -> list[dict[str, Any]]:
        """Run a query on committed data, and return a dict of typed Python values for each row.

        It takes the same arguments as `fetch`. Where `fetch` returns strings, this method returns
        types such as `datetime` and `Decimal`, according to each column's type. A value that the
        Python type cannot represent, such as PostgreSQL's date `infinity`, stays a str.
        """
        return await self._fetch(statement, parameters, typed_rows)

    async def _column_types(self, statement: str) -> dict[str, str]:
        """Return the server's type for each column of a query, in order."""
        [types] = await self._fetch(statement, (), lambda _, types: [types])
        return types

    async def _fetch(
        self,
        statement: str,
        parameters: Sequence[Any],
        make: Callable[[list[dict[str, Any]], dict[str, str]], list[dict[str, Any]]],
    ) -> list[dict[str, Any]]:
        source = _PINNED.get({}).get(id(self), self)
        found: tuple[list[dict[str, Any]], dict[str, str]] | _engine.ManyRows
        with self._queries.running() as query:
            found = await call_engine(source._native.fetch, statement, parameters, query)
        if isinstance(found, tuple):
            return make(*found)
        many = found
        return await asyncio.to_thread(lambda: make(*many.read()))


class RowSnapshot(ReadsRows):
    """A snapshot of a store's committed rows. Opened by `CoordinationService.snapshots`."""

    _native: _engine.RowSnapshot

    def __init__(self, native: _engine.RowSnapshot, queries: Queries) -> None:
        """Wrap a native snapshot that has not been taken yet."""
        self._native, self._queries = native, queries

    async def _take(self) -> None:
        """Take the snapshot now."""
        await call_engine(self._native.take)

    def _close(self) -> None:
        self._native.close()


@asynccontextmanager
async def pinned(stores: Iterable[Any]) -> AsyncIterator[None]:
    """Serve the block's queries to each of these SQL stores from one brief snapshot."""
    snapshots: dict[int, RowSnapshot] = {}
    token = _PINNED.set(snapshots)
    try:
        for store in stores:
            snapshots[id(store)] = RowSnapshot(
                store._native.snapshot(is_brief=True), store._queries
            )
            await snapshots[id(store)]._take()
        yield
    finally:
        _PINNED.reset(token)
        # A task that outlives the block reads from the stores again.
        while snapshots:
            snapshots.popitem()[1]._close()


def is_pinned(store: object) -> bool:
    """Whether the current task reads this store from a snapshot."""
    return id(store) in _PINNED.get({})
