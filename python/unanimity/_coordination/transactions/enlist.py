"""Commits the user's open transaction atomically with the decision (`Transaction.enlist`).

The decision is a row written in the user's transaction, so both commit or neither does. The
connection is returned to the user with no open transaction.

Invariants: the row and the user's statements are in the same database transaction; "refused" is
returned only if nothing can have been committed, which an error from `commit` alone never proves;
if the outcome is unknown, the error is raised and the engine looks up the row; only one task uses
the connection at a time, and none does after `leave` returns.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import Counter
from collections.abc import Awaitable, Iterator, Sequence
from typing import Any, TypeVar

from ..._base.contexts import contextmanager
from ..._exceptions import ConfigError, InvalidUse, StoreError
from ..._runtime.cleanup import run_to_completion
from ..._stores.drivers.connections import OpenConnection, connection_of
from ..._stores.drivers.error_facts import without_values
from .enlist_databases import CommittedBefore, Database, database_of

_Answer = TypeVar("_Answer")

# The grace period for running calls after the caller is cancelled or leaves the block.
_PATIENCE_SECONDS = 5.0
_RESTART_SECONDS = 30.0
# After a crash, the server may not know the number of an unfinished transaction.
_COMMITTED = (
    "SELECT 1 WHERE CASE WHEN $1::bigint < txid_snapshot_xmax(txid_current_snapshot()) "
    "THEN txid_status($1::bigint) = 'committed' END"
)

# The transactions enlisted in this process, as returned by `Database.begin`.
_enlisted: set[object] = set()


def store_to_enlist(stores: dict[str, Any], name: str | None, database: Database) -> str:
    """Choose the store for the connection: the named one, or the only candidate."""
    able = [
        known
        for known, store in stores.items()
        if isinstance(store, database.store) and store.last_resource is not False
    ]
    # Prefer a store with last_resource=True to one that merely allows enlisted connections.
    chosen = [known for known in able if stores[known].last_resource] or able
    if name is None and len(chosen) == 1:
        return chosen[0]
    if name in able:
        return str(name)
    shown = ", ".join(repr(known) for known in able) or "none"
    raise ConfigError(
        f"enlist() requires a {database.name} store for the connection's database, with "
        f'last_resource set to "auto" or True{database.or_default}; got store={name!r}, and '
        f"the eligible stores are: {shown}"
    )


class EnlistedTransaction:
    """A transaction on a user's connection, from `enlist` to its commit or rollback."""

    def __init__(self, connection: Any) -> None:
        """Identify the driver and the database, without sending anything."""
        self.store = ""
        self.commit_requested = False
        self._has_met_row = False
        self.had_written: bool
        """Whether the transaction had already written something when it was enlisted."""
        self.pending: Counter[object] = Counter()
        """The changes that a session had not flushed when it was enlisted."""
        self.error: BaseException | None = None
        """The exception that prevented the commit."""
        # Whether an error has left it unknown if the user has ended the transaction.
        self._is_unchecked = False
        self._xid: int | None = None
        self._connection = connection_of(connection)
        self.database = database_of(self._connection)
        self._open: OpenConnection | None = self._connection
        self._is_released = False
        self._store: Any = None
        self._transaction: object = None
        # Completes when the commit has finished, if one was requested.
        self._decided: asyncio.Future[None] | None = None
        # Calls in progress on the connection: one running, and possibly one waiting for it.
        self._calls_running = 0
        self._deadline: asyncio.TimerHandle | None = None

    async def begin(self, name: str, store: Any, *, may_repeat: bool) -> None:
        """Adopt the open transaction or begin one, provided that it can decide for the store.

        If the request `may_repeat` an earlier one, also check whether the transaction has already
        written something.
        """
        self.store, self._store = name, store
        self._connection.check()
        await self.database.locate(store)
        try:
            await run_to_completion(
                self._tracked(self._begin(store, may_repeat)), self.set_deadline
            )
        except BaseException:
            # A transaction that the user began stays open.
            _enlisted.discard(self._transaction)
            if not self._connection.was_open:
                await self.leave()
            raise
        finally:
            self._cancel_deadline()

    async def _begin(self, store: Any, may_repeat: bool) -> None:
        transaction, self.had_written, self._xid = await self.database.begin(
            self._connection, store, may_repeat=may_repeat
        )
        if may_repeat:
            self.pending = self._connection.pending_changes()
        if transaction in _enlisted:
            # The first block to exit would commit the other block's work without its stores.
            raise InvalidUse(
                "the transaction on this connection is already enlisted in another "
                "service.transaction() block; exit that block first, or add all operations to "
                "that block"
            )
        self._transaction = transaction
        _enlisted.add(transaction)

    @contextmanager
    def noting_error(self) -> Iterator[OpenConnection]:
        """Keep an error of the block as the reason to abort."""
        try:
            yield self._connection
        except Exception as error:
            self.error = error

    async def was_ended(self) -> bool:
        """Whether the user is known to have ended the transaction, which no retry may conceal."""
        if self._open is not None and self.error is None and not self.commit_requested:
            try:
                await self._tracked(self.database.check_open(self._open, self._transaction))
            except InvalidUse as error:
                self.error = error
            except Exception:
                self._is_unchecked = True
        return isinstance(self.error, InvalidUse)

    async def may_have_committed(self) -> bool:
        """Whether the user may have committed, on a connection that could not be checked."""
        if not self._is_unchecked or self._xid is None:
            # In PostgreSQL, the driver tracks a transaction whose number was not read.
            return self._is_unchecked and self._connection.dialect == "sqlite"
        until = time.monotonic() + _RESTART_SECONDS
        while time.monotonic() < until:
            with contextlib.suppress(StoreError):
                return bool(await self._store.fetch(_COMMITTED, [self._xid]))
            await asyncio.sleep(0.2)
        return True

    async def decide(self, cluster: str, coordination: str, store: str, read_only: str) -> object:
        """Write the decision row and commit. Called after all other stores have prepared.

        It is called again only to replace the row of a coordination that the journal has removed.
        """
        self.commit_requested = True
        if self._open is None or self._is_released:
            return "refused", "the enlisted transaction was already rolled back", None
        self._decided = asyncio.get_running_loop().create_future()
        try:
            row = (cluster, coordination, store, read_only)
            return await self._tracked(self._decide(self._open, row))
        finally:
            self._decided.set_result(None)

    async def _decide(self, connection: OpenConnection, row: Sequence[str]) -> object:
        try:
            if self.error is not None:
                raise self.error
            await connection.flush()
            if self._has_met_row:
                await self.database.delete(connection, row)
            await self.database.write(connection, self._transaction, row)
        except CommittedBefore:
            self._has_met_row = True
            return "committed_before"
        except Exception as error:
            self.error = error
            self._is_unchecked = self._xid is not None and not isinstance(error, InvalidUse)
            word = "away" if connection.is_lost(error) else "refused"
            await self._roll_back()
            return word, without_values(error), error
        except BaseException:
            await self._roll_back()
            raise
        try:
            await connection.commit()
        except BaseException as error:
            self.error = error
            is_settled = isinstance(error, Exception) and (
                connection.was_commit_prevented() or self.database.is_settled(error, connection)
            )
            await self._roll_back()
            if is_settled and not await self._has_committed(row):
                return "refused", without_values(error), error
            raise
        self._open = None
        # PostgreSQL responds to the COMMIT of a failed transaction with a rollback, not an error.
        if connection.has_listeners and not await self._has_committed(row):
            self.error = StoreError(
                "the database rolled the transaction back, because a listener ignored a failed "
                "statement or ended the transaction; run statements that may fail in a savepoint"
            )
            raise self.error
        return "committed"

    async def _has_committed(self, row: Sequence[str]) -> bool:
        cluster, coordination, *_ = row
        return await self.database.has_committed(self._store, cluster, coordination)

    async def leave(self) -> None:
        """Release the connection, even if the caller is cancelled in the meantime."""
        await run_to_completion(self.release())

    async def release(self, *, checks: bool = False) -> None:
        """Release the connection: wait for running calls, then roll back any open transaction."""
        self._is_released = True
        self.set_deadline()
        if self._decided is not None and not self._decided.done():
            await asyncio.wait((self._decided,))
        if checks:
            await self.was_ended()
        await self._roll_back()
        # The transaction is over. A failure only leaves the connection with a safer setting.
        with contextlib.suppress(Exception):
            await self.database.restore(self._connection)
        self._cancel_deadline()
        _enlisted.discard(self._transaction)

    async def _roll_back(self) -> None:
        """Roll back. If that fails, close the connection."""
        connection, self._open = self._open, None
        if connection is None:
            return
        self.set_deadline()
        try:
            await self._tracked(connection.roll_back())
        except BaseException as error:
            with contextlib.suppress(Exception):
                await connection.discard()
            if not isinstance(error, Exception):
                raise

    async def _tracked(self, work: Awaitable[_Answer]) -> _Answer:
        self._calls_running += 1
        try:
            return await work
        finally:
            self._calls_running -= 1

    def set_deadline(self) -> None:
        """Disconnect in a few seconds, unless the running calls have finished by then."""
        if self._deadline is None:
            loop = asyncio.get_running_loop()
            self._deadline = loop.call_later(_PATIENCE_SECONDS, self._deadline_passed)

    def _deadline_passed(self) -> None:
        self._deadline = None
        if self._calls_running:
            self._connection.disconnect()

    def _cancel_deadline(self) -> None:
        if self._deadline is not None:
            self._deadline.cancel()
            self._deadline = None
