"""Applies events to a SQL store exactly once.

A batch of events is one transaction, which also moves the projection's position in the store's
table `unanimity_projections`. Invariant: that update is conditional on the previous position, so of
two transactions for the same event, at most one commits, whichever process makes them.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from inspect import isasyncgen, isgenerator
from typing import TYPE_CHECKING, Any
from weakref import proxy

from ..._base.arguments import check_synchronous
from ..._engine import Streams
from ..._exceptions import ConfigError, InvalidRequest, InvalidUse, Permanent
from ..._runtime.blocking import async_of
from ..._runtime.bridge import call_engine
from ..._stores.answers import is_failure

if TYPE_CHECKING:
    from ..._types import Event
    from ..service import ServiceCore
    from ..transactions.block import Transaction

_BATCH_MAX = 1_000
_CREATE = (
    "CREATE TABLE IF NOT EXISTS unanimity_projections (name VARCHAR(128){} NOT NULL PRIMARY KEY, "
    "journal VARCHAR(128) NOT NULL, position BIGINT NOT NULL){}"
)
_IN_MYSQL = " CHARACTER SET utf8mb4 COLLATE utf8mb4_bin", " ENGINE = InnoDB"
_EXISTS = {
    "postgresql": "SELECT 1 WHERE to_regclass('unanimity_projections') IS NOT NULL",
    "sqlite": "SELECT 1 FROM sqlite_schema WHERE name = 'unanimity_projections'",
    "mysql": (
        "SELECT 1 FROM information_schema.TABLES "
        "WHERE TABLE_SCHEMA = DATABASE() AND TABLE_NAME = 'unanimity_projections'"
    ),
}
_SELECT = "SELECT journal, position FROM unanimity_projections WHERE name = {}"
_INSERT = "INSERT INTO unanimity_projections (position, name, journal) VALUES ({}, {}, {})"
_UPDATE = "UPDATE unanimity_projections SET position = {} WHERE name = {} AND position = {}"
_DELETE = "DELETE FROM unanimity_projections WHERE name = {}"


class SqlProjection:
    """A projection that changes a SQL store exactly once for each event.

    Pass it to your service as a store, next to the SQL store that it changes. For each event, the
    service calls `apply(tx, event)`, which adds operations with `tx.on(store)`. The operations of
    a batch of events are committed together with the projection's position.

    `apply` must only add operations, because it is called again if its batch fails. It must not
    read the store, which does not have the changes of the batch's earlier events yet: let the
    statements read what they need.

    Args:
        store: A `PostgresStore`, `MySqlStore` or `SqliteStore` of the same service.
        apply: A synchronous function of a `Transaction` and an `Event`.

    Examples:
        >>> rows = SqliteStore("bank.db")
        >>> def record(tx, event):
        ...     tx.on(rows).execute("INSERT INTO deposits VALUES (?)", [event.data["amount"]])
        >>> stores = {"rows": rows, "deposits": SqlProjection(rows, record)}
        >>> service = CoordinationService(stores, journal="memory:")
    """

    def __init__(self, store: Any, apply: Callable[[Transaction, Event], object]) -> None:
        """Validate the arguments."""
        self._store = async_of(store)
        if not isinstance(getattr(self._store, "_dialects", None), tuple):
            kind = type(store).__name__
            raise ConfigError(
                f"store must be a PostgresStore, MySqlStore or SqliteStore, got {kind}"
            )
        if not callable(apply):
            raise TypeError(f"apply must be callable, got {type(apply).__name__}")
        check_synchronous(apply, "apply")
        self._apply = apply

    async def apply_event(self, event: Event) -> None:
        """Raise InvalidUse. Only a service can deliver events to this projection."""
        raise InvalidUse("pass the SqlProjection to a service as a store, instead of calling it")

    def _for_service(self, service: ServiceCore, name: str) -> SqlProjector:
        return SqlProjector(self, service, name)


class SqlProjector:
    """A `SqlProjection` as a store of one service."""

    def __init__(self, projection: SqlProjection, service: ServiceCore, name: str) -> None:
        """Raise ConfigError unless the service has the projection's SQL store."""
        self._store, self._apply = projection._store, projection._apply
        if not any(it is self._store for it in service.stores.values()):
            raise ConfigError(
                f"the projection '{name}' changes a store that the service does not have",
                hint="add that same object to the service's stores",
            )
        self._service: ServiceCore = proxy(service)
        self._name = name
        self._dialect = self._store._dialects[0]
        # Only a hint, because another process may have moved the position.
        self._known: int | None = None

    async def apply_event(self, event: Event) -> None:
        """Apply every event up to this one that the store lacks."""
        known, self._known = self._known, None
        last = event.global_position
        position = known if known is not None and known < last else await self._position()
        while position < last:
            events = [event] if position + 1 == last else await self._events(position, last)
            await self._commit(position, events)
            position = events[-1].global_position
        self._known = position

    async def skip(self, position: int) -> None:
        """Count the next event as applied, provided that it has this position."""
        if (saved := await self._position()) >= position:
            return
        if (first := (await self._events(saved, position))[0].global_position) != position:
            raise InvalidRequest(
                f"the projection '{self._name}' also lacks the events from position {first}",
                hint="fix the cause of its error, and redrive it",
            )
        async with self._service.transaction() as tx:
            await self._move(tx, saved, position)

    async def _rewind_projection(self) -> None:
        self._known = None
        if await self._store.fetch(_EXISTS[self._dialect]):
            async with self._service.transaction() as tx:
                tx.on(self._store).execute(self._sql(_DELETE), [self._name])
                # Only an insert conflicts with the row of a first batch that is still committing.
                await self._move(tx, 0, 0)
                tx.on(self._store).execute(self._sql(_DELETE), [self._name])

    async def _events(self, after: int, last: int) -> list[Event]:
        limit = min(last - after, _BATCH_MAX)
        events = await self._service._read_events(Streams.next_events, after, limit, 0)
        return [it for it in events if it.global_position <= last]

    async def _commit(self, position: int, events: Sequence[Event]) -> None:
        async with self._service.transaction() as tx:
            await self._move(tx, position, events[-1].global_position)
            for event in events:
                result = self._apply(tx, event)
                # The body of a generator has not run.
                if is_failure(result) or isgenerator(result) or isasyncgen(result):
                    raise Permanent(
                        f"its function returned {type(result).__name__} for event "
                        f"{event.global_position}; add operations, or raise an exception"
                    )

    async def _move(self, tx: Transaction, old: int, new: int) -> None:
        # Without a row, the position is 0. The primary key makes that insert conditional too.
        sql, last = (_UPDATE, old) if old else (_INSERT, await self._journal())
        tx.on(self._store).execute(self._sql(sql), [new, self._name, last], expect_rows=1)

    async def _position(self) -> int:
        if not await self._store.fetch(_EXISTS[self._dialect]):
            await self._create_table()
        # The journal follows the row, so it is read first.
        has_begun = any(
            it.position for it in await self._service.projections() if it.store_name == self._name
        )
        for row in await self._store.fetch(self._sql(_SELECT), [self._name]):
            last = await self._service._call_coordinator(Streams.last_position)
            if row["journal"] != await self._journal() or row["position"] > last:
                raise Permanent(
                    "its data was built from another journal. If the journal's path or address is "
                    "wrong, correct it and restart the service; to start over, call "
                    f"rebuild_projection({self._name!r}, clear=...)"
                )
            return int(row["position"])
        if has_begun:
            raise Permanent(
                "it has applied events before, but its store has no position, and may have their "
                f"data; call rebuild_projection({self._name!r}, clear=...)"
            )
        return 0

    async def _create_table(self) -> None:
        if self._dialect == "mysql":
            # There, a transaction cannot create a table.
            return await call_engine(self._store._native.create_table, _CREATE.format(*_IN_MYSQL))
        async with self._service.transaction() as tx:
            tx.on(self._store).execute(_CREATE.format("", ""))

    async def _journal(self) -> str:
        return (await self._service._ready()).identity()[0]

    def _sql(self, template: str) -> str:
        return template.format(*("$1", "$2", "$3") if self._dialect == "postgresql" else "???")
