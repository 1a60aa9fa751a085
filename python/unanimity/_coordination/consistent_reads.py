"""Consistent reads across stores: each transaction is visible in all of them or in none.

The engine tracks what each transaction changes, from before its first commit until after its last
acknowledgement. A read that overlaps a tracked change is retried. Invariants: the engine's marker
is taken before the first store is read; no result is returned until the engine has confirmed that
the read was consistent.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from functools import partial
from inspect import isawaitable
from time import monotonic
from typing import TYPE_CHECKING, Any, Literal, TypeAlias, TypeVar, cast

from .. import _engine
from .._backends.locks.held import HeldLocks, acquire_locks
from .._base.arguments import checked_seconds
from .._base.formatting import normalized_level
from .._base.timeouts import delays
from .._exceptions import InvalidRequest, LockError, LockTimeout, StoreError
from .._stores.names import checked_key, name_in
from .._stores.sql.row_reads import pinned
from .._types import LockType
from .snapshots import Snapshots

if TYPE_CHECKING:
    from typing_extensions import TypeVarTuple, Unpack

    from .service import ServiceCore

    _Arguments = TypeVarTuple("_Arguments")

_Answer = TypeVar("_Answer")

Keys: TypeAlias = Mapping[Any, Iterable[Any] | None]
"""The keys that are read from each store. None stands for the entire store."""

# The transaction id (if known), the store, and whether the transaction has finished.
_Conflict: TypeAlias = tuple[str | None, str, bool]
Named: TypeAlias = list[tuple[str, list[str] | None]]
"""Store names, each with the keys that are read from that store."""

# After this many failed attempts, the keys are locked so that new transactions cannot change them.
_TRIES_WITHOUT_LOCKS = 3
# Other requests queue behind a lock request, and a saga may hold the lock for hours. The first wait
# is therefore short, and each subsequent wait doubles. After a failed wait, the read backs off for
# ten times as long, to let the others proceed.
_LOCK_SECONDS = (0.25, 5.0)
_BACKOFF_FACTOR = 10
_POLL_SECONDS = (0.0005, 0.02)
# How long reads begin with snapshots after a writer without a key has invalidated one.
_SNAPSHOT_SECONDS = 30.0


class SnapshotPolicy:
    """Decides when reads take snapshots, which writers without keys cannot invalidate.

    A snapshot costs a round trip, and occupies a connection for the entire read.
    """

    def __init__(self, stores: Mapping[str, Any]) -> None:
        """The reads query these stores only through their `fetch`."""
        self.stores = stores
        self._until = 0.0

    def note_writer(self) -> None:
        """Note that one of the stores has a writer without a key."""
        self._until = monotonic() + _SNAPSHOT_SECONDS

    def due(self) -> list[str]:
        """Return the stores that the next attempt reads from snapshots."""
        return list(self.stores) if monotonic() < self._until else []


class Reading:
    """One consistent read: call `begin`, read the stores, and repeat until `is_whole`."""

    def __init__(
        self,
        service: ServiceCore,
        timeout_seconds: float,
        tries_without_locks: int = _TRIES_WITHOUT_LOCKS,
        exclusive: Collection[str] = (),
        policy: SnapshotPolicy | None = None,
    ) -> None:
        """Set how long to wait for transactions whose commits are being delivered.

        The `exclusive` keys are those that writers lock in shared mode.
        """
        self._exclusive = exclusive
        self.policy = policy
        self.in_snapshots: list[str] = []
        """The stores that the current attempt reads from one snapshot each."""
        # The stores to lock entirely, because strong writers without keys change them.
        self._entire: set[str] = set()
        self._locked_at = 0.0
        self._service = service
        self._timeout = checked_seconds(timeout_seconds, "timeout_seconds")
        self._until = monotonic() + self._timeout
        self._read: _engine.WholeRead | None = None
        self._tries = 0
        self._tries_without_locks = tries_without_locks
        self._locks: HeldLocks | None = None
        self._lock_timeout, self._backoff_until = _LOCK_SECONDS[0], 0.0

    async def begin(self) -> None:
        """Mark the start of an attempt, before the first store is read."""
        coordinator = await self._service._ready()
        # Drop the previous attempt, so that the engine can discard the changes it kept for it.
        self._read = None
        future: asyncio.Future[_engine.WholeRead] = asyncio.get_running_loop().create_future()
        self._read = coordinator.begin_read(future) or await future

    async def is_whole(self, keys: Keys | None) -> bool:
        """Whether the read saw no partial commit. If it may have, wait for that transaction."""
        return await self.is_whole_named(self.named(keys))

    async def is_whole_named(self, named: Named) -> bool:
        """Like `is_whole`, but for store names and keys that are already validated."""
        found = await self._check(named)
        if not found:
            return True
        self._tries += 1
        if self._entire and self._locks is not None:
            # The lock has not helped, so the writers get as much time as it has taken from them.
            self._backoff_until = 2 * monotonic() - self._locked_at
            self._unlock()
        if await self._handle_unkeyed(named):
            self._check_deadline(found)
            return False
        # Another attempt would fail too until the commit has been delivered.
        pauses, (id, _, is_over) = delays(*_POLL_SECONDS), found
        while not is_over:
            self._check_deadline(found)
            await asyncio.sleep(next(pauses))
            await self.begin()
            again = await self._check(named)
            if not again or again[0] != id:
                break
            is_over = again[2]
        self._check_deadline(found)
        needs_locks = self._tries >= self._tries_without_locks and self._locks is None
        if needs_locks and monotonic() >= self._backoff_until:
            await self._lock(named)
        return False

    async def _handle_unkeyed(self, named: Named) -> bool:
        """Prepare for writers without keys. Returns whether snapshots now make them harmless."""
        may_lock = self._tries >= self._tries_without_locks
        if not (may_lock or self.policy) or all(keys is None for _, keys in named):
            return False
        # Without keys, only such writers conflict.
        if not (found := await self._check([(store, []) for store, _ in named])):
            return False
        id, store, _ = found
        if self.policy is not None and store in self.policy.stores and not self.in_snapshots:
            self.policy.note_writer()
            return True
        is_locked = store in self._entire or (store, None) in named
        if may_lock and id is not None and not is_locked:
            writer = await self._service._describe(id)
            # No other writer takes a lock on the store.
            is_strong = (
                writer is not None and normalized_level(writer.consistency_level) == "strong"
            )
            if writer and is_strong and any(it.get("store") == store for it in writer.operations):
                self._entire.add(store)
                self._unlock()
        return False

    async def _check(self, named: Named) -> _Conflict | Literal[False]:
        assert self._read is not None, "begin() is called before the read is checked"
        future: asyncio.Future[_Conflict | Literal[False]]
        future = asyncio.get_running_loop().create_future()
        found = self._read.check(named, future, self.in_snapshots)
        return await future if found is None else found

    def named(self, keys: Keys | None) -> Named:
        """Resolve the stores to names. None stands for all keys of every store."""
        stores = self._service.stores
        if keys is None:
            return [(name, None) for name in stores]
        if not hasattr(keys, "items"):
            raise InvalidRequest(
                'keys must map each store to a list of its keys, as in keys={"stock": '
                f'["lamp"]}}, got {type(keys).__name__}'
            )
        return [(name_in(stores, store), _checked(of_store)) for store, of_store in keys.items()]

    async def _lock(self, named: Named) -> None:
        """Acquire shared locks, so that transactions with strong consistency cannot interfere."""
        requests = []
        for store, keys in named:
            if keys is None or store in self._entire:
                requests.append((store, LockType.SHARED))
            elif keys:
                requests.append((store, LockType.INTENT_SHARED))
                # On a key, that mode excludes transactions, but not eventual changes.
                requests += {
                    _engine.resource_of_key(store, key): (
                        LockType.EXCLUSIVE if key in self._exclusive else LockType.INTENT_SHARED
                    )
                    for key in sorted(keys)
                }.items()
        began = monotonic()
        patience = min(self._lock_timeout, max(0.0, self._until - began))
        try:
            self._locks = await acquire_locks(self._service._lock_layers(), requests, patience)
            self._locked_at = monotonic()
        except LockError:
            # The caller's own transaction may hold the locks, or a deadlock was detected. Back off.
            self._backoff_until = monotonic() + _BACKOFF_FACTOR * (monotonic() - began)
            self._lock_timeout = min(2 * self._lock_timeout, _LOCK_SECONDS[1])

    def _check_deadline(self, found: _Conflict) -> None:
        if monotonic() < self._until:
            return
        id, store, _ = found
        which = "others" if id is None else f"the transaction {id}"
        raise LockTimeout(
            f"timed out after {self._timeout:g} seconds waiting for a consistent read: the store "
            f"'{store}' was being changed by {which}, so the read could have seen a partial "
            "commit",
            code="lock.being_delivered",
            coordination_id=id,
            store=store,
            hint=(
                "run `unanimity stuck` to check whether a store is unavailable or manual action "
                "is required, then try again"
            ),
        )

    def end(self) -> None:
        """Release the read's marker and locks."""
        self._read = None
        self._unlock()

    def _unlock(self) -> None:
        if self._locks is not None:
            self._locks.release_soon()
            self._locks = None


def _checked(keys: Iterable[Any] | None) -> list[str] | None:
    if keys is None:
        return None
    if isinstance(keys, (str, bytes)) or not isinstance(keys, Iterable):
        raise InvalidRequest(
            "each value in the keys argument must be a list of keys, or None for all keys, got "
            f"{keys!r}"
        )
    return [checked_key(key, "a key") for key in keys]


class ServiceReads:
    """The methods of `CoordinationService` that read several stores consistently."""

    async def read(
        self,
        function: Callable[[Unpack[_Arguments]], Awaitable[_Answer]],
        *arguments: Unpack[_Arguments],
        keys: Keys | None = None,
        timeout_seconds: float = 30,
    ) -> _Answer:
        """Call a function that reads several stores, so that it sees only complete transactions.

        The returned result never reflects a partially committed transaction. The function may be
        called several times. If the function raises an exception while a transaction is committing,
        `read` calls it again instead of raising, because the partial commit could have caused the
        exception.

        Args:
            function: An async function that reads the stores. It may use its own database driver.
            *arguments: Passed to `function`.
            keys: Maps each store to the keys that `function` reads, or to None for the entire
                store. `function` is called again if a transaction changes one of these keys while
                it reads. If you omit `keys`, a change to any key of any store has that effect.
            timeout_seconds: How long to wait for conflicting commits.

        Raises:
            LockTimeout: After `timeout_seconds`, a transaction that changes the data had still not
                committed in all of its stores. The error names the transaction and the store.

        Examples:
            >>> stock, search = MemoryStore("stock"), MemoryStore("search")
            >>> service = CoordinationService({"stock": stock, "search": search}, journal="memory:")
            >>> async with service.transaction("lamp-1") as tx:
            ...     tx.on(stock).put("lamp", 2)
            ...     tx.on(search).put("lamp", "a lamp")
            'lamp-1:0'
            'lamp-1:1'
            >>> async def look(name):
            ...     return await stock.get(name), await search.get(name)
            >>> await service.read(look, "lamp", keys={"stock": ["lamp"], "search": ["lamp"]})
            (2, 'a lamp')
        """
        service = cast("ServiceCore", self)
        work = partial(function, *arguments)
        answer: _Answer = await read_whole(service, work, keys, timeout_seconds)
        return answer

    def snapshots(self, *stores: Any, timeout_seconds: float = 30) -> Snapshots:
        """Open a consistent snapshot of several stores for an `async with` block.

        Pass SQL stores, or their names, as `stores`. If you pass none, the call uses all stores of
        the service, which must then all be SQL stores. In `async with service.snapshots() as at`,
        index `at` with a store's name to query that store's snapshot, as in
        `at["orders"].fetch(...)`. The block can keep reading for as long as it needs to, while
        other transactions write.

        Entering the block waits for transactions that have committed in only some of the stores. If
        one has still not committed in all of them after `timeout_seconds`, the block raises
        `LockTimeout`.

        Examples:
            >>> orders, stock = SqliteStore("orders.db"), SqliteStore("stock.db")
            >>> service = CoordinationService({"orders": orders, "stock": stock})
            >>> async with service.transaction() as tx:
            ...     for store, name in ((orders, "orders"), (stock, "stock")):
            ...         tx.on(store).execute(f"CREATE TABLE {name} (item TEXT, amount INTEGER)")
            >>> async with service.snapshots("orders", "stock") as at:
            ...     await at["orders"].fetch("SELECT * FROM orders")
            ...     await at["stock"].fetch("SELECT count(*) AS n FROM stock")
            []
            [{'n': 0}]
        """
        return Snapshots(cast("ServiceCore", self), stores, timeout_seconds)


async def read_whole(
    service: ServiceCore,
    read: Callable[[], Any],
    keys: Keys | Callable[[Any], Named] | None,
    timeout_seconds: float,
    exclusive: Collection[str] = (),
    policy: SnapshotPolicy | None = None,
) -> Any:
    """Call `read` until its result is consistent. `keys` may be a function of the result."""
    reading = Reading(service, timeout_seconds, exclusive=exclusive, policy=policy)
    # An iterator of keys can be read only once.
    fixed = [] if callable(keys) else reading.named(keys)
    try:
        while True:
            await reading.begin()
            reading.in_snapshots = reading.policy.due() if reading.policy else []
            try:
                if policy is not None and reading.in_snapshots:
                    async with pinned(policy.stores.values()):
                        answer = await read()
                elif isawaitable(answer := read()):
                    answer = await answer
            except Exception as error:
                if reading.in_snapshots and isinstance(error, StoreError):
                    # A plain query gets a new connection, and tells an outage from a rejection.
                    reading.policy = None
                    continue
                # A partial commit may have caused the error. Only the package's own reads derive
                # their keys from the result, and those raise only if a store fails.
                if callable(keys) or await reading.is_whole_named(fixed):
                    raise
                continue
            named = keys(answer) if callable(keys) else fixed
            if await reading.is_whole_named(named):
                return answer
    finally:
        reading.end()
