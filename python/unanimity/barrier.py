"""A barrier that makes saga steps idempotent, using a table in your own database.

An operation is retried if its response is lost, and its compensation can arrive before it does.
`barrier` records whether an operation has been executed or compensated, and reports whether this is
the first time. The record is a row in the table `unanimity_barrier`, written in your open
transaction. See `barrier.md`.

No driver is imported: sqlite3 and psycopg connections and cursors, and asyncpg connections, are
recognized by their methods. Invariants: this module never begins, commits or rolls back a
transaction; the row commits together with your own changes.
"""

from __future__ import annotations

import itertools
import json
from collections.abc import Generator
from types import TracebackType
from typing import Any, Literal, Protocol

from ._base.barriers import ENTERED
from ._engine import POSTGRES_BARRIER, SQLITE_BARRIER, values_from_json, values_to_json
from ._exceptions import InvalidUse, Permanent, UnanimityError
from ._stores.drivers.barrier import Driver, Query, driver_of

__all__ = ["AlreadyCompensated", "Barrier", "First", "barrier"]

Work = Literal["execute", "compensate"]

_RESULT_CHARACTERS_MAX = 1 << 20
_PURGE_EVERY = 256
_PURGED_MAX = 256
# Longer than any saga waits for an operator.
_DAYS_KEPT = 3650

_SQLITE_NOW = "strftime('%Y-%m-%dT%H:%M:%f+00:00', 'now'"
_entry_count = itertools.count(1)


class AlreadyCompensated(Permanent):
    """Raised by `barrier` if an operation is called after its compensation has already run.

    This can happen if the operation's call was delayed. Nothing would undo the operation's work
    now, so the `with barrier(...)` block is not executed.

    Examples:
        >>> import sqlite3
        >>> from unanimity.barrier import AlreadyCompensated, barrier
        >>> request = OperationRequest("order-1", "charge", {"type": "charge"}, 1, {}, 30)
        >>> connection = sqlite3.connect(":memory:")
        >>> with barrier(connection, request, "compensate") as first:
        ...     print("was it executed?", bool(first))
        was it executed? False
        >>> try:
        ...     with barrier(connection, request) as first:
        ...         print("charge the card")
        ... except AlreadyCompensated as error:
        ...     print(error)
        already compensated
    """

    default_code = "operation.already_compensated"


class Named(Protocol):
    """The fields of an `OperationRequest` that the barrier uses."""

    transaction_id: str
    operation_id: str


class First:
    """Says whether a step is being executed for the first time. `barrier` gives it to you.

    In `with barrier(...) as first`, `first` is true in the first execution, and false in a repeated
    call.

    Set `first.result` in the first execution. If the step is called again, `first.result` has the
    value that you set then.

    Examples:
        >>> import sqlite3
        >>> from unanimity.barrier import barrier
        >>> request = OperationRequest("order-1", "charge", {"type": "charge"}, 1, {}, 30)
        >>> connection = sqlite3.connect(":memory:")
        >>> with connection:
        ...     with barrier(connection, request) as first:
        ...         if first:
        ...             first.result = {"charged": 5}
        >>> first
        First(True, result={'charged': 5})
    """

    def __init__(self, is_first: bool, result: str | None) -> None:
        self._is_first = is_first
        self._json = result

    def __bool__(self) -> bool:
        return self._is_first

    def __repr__(self) -> str:
        return f"First({self._is_first}, result={self.result!r})"

    @property
    def result(self) -> Any:
        """The result of the first execution, or None if it was not set.

        You can assign a JSON value, or a value of one of the other types in
        `docs/reference/values.md`, such as `bytes` or `datetime`.
        """
        return None if self._json is None else _value_of(self._json)

    @result.setter
    def result(self, value: Any) -> None:
        if not self._is_first:
            raise InvalidUse(
                "cannot set the barrier's result, because this is a repeated execution; set the "
                "result only inside `if first:`"
            )
        text = _text_of(value)
        if len(text) > _RESULT_CHARACTERS_MAX:
            raise ValueError(
                f"the result is {len(text)} characters as JSON, which exceeds the limit of "
                f"{_RESULT_CHARACTERS_MAX}; store less data, such as only the keys"
            )
        self._json = text


# A leading space is valid JSON, but version 0.1.0 never wrote one, so it can serve as a marker.
_TYPED = " "


def _text_of(value: Any) -> str:
    """Encode a result as JSON. A leading space marks the journal's typed encoding."""
    try:
        return json.dumps(value)
    except (TypeError, ValueError):
        try:
            return _TYPED + values_to_json(value, "the result")
        except ValueError as error:
            raise TypeError(str(error)) from None


def _value_of(text: str) -> Any:
    return values_from_json(text) if text.startswith(_TYPED) else json.loads(text)


class Barrier:
    """The context manager that `barrier` returns. Use `async with` for an async connection.

    Examples:
        >>> import sqlite3
        >>> from unanimity.barrier import Barrier, barrier
        >>> request = OperationRequest("order-1", "charge", {"type": "charge"}, 1, {}, 30)
        >>> connection = sqlite3.connect(":memory:")
        >>> isinstance(barrier(connection, request), Barrier)
        True
    """

    def __init__(self, connection: Any, request: Named, work: Work, scope: str) -> None:
        if work not in ("execute", "compensate"):
            raise ValueError(f'work must be "execute" or "compensate", got {work!r}')
        self._driver: Driver = driver_of(connection)
        self._names = ("", scope, str(request.transaction_id), str(request.operation_id))
        self._work = work
        self._first: First | None = None
        self._written: str | None = None
        call, rows = ENTERED.get((None, []))
        is_of_call = call is not None and self._names[2:] == (
            call.transaction_id,
            call.operation_id,
        )
        self._rows_of_call: list[object] = rows if is_of_call else []
        self._row: object = None

    def __enter__(self) -> First:
        self._driver.check(is_async=False)
        return self._entered(self._driver.drive(self._enter()))

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        if kind is None:
            self._driver.drive(self._leave())
        else:
            self._rows_of_call.remove(self._row)

    async def __aenter__(self) -> First:
        self._driver.check(is_async=True)
        return self._entered(await self._driver.drive_async(self._enter()))

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        if kind is None:
            await self._driver.drive_async(self._leave())
        else:
            self._rows_of_call.remove(self._row)

    def _entered(self, found: tuple[bool, str | None]) -> First:
        self._rows_of_call.append(self._row)
        self._first = First(*found)
        self._written = found[1]
        return self._first

    def _enter(self) -> Generator[Query, Any, tuple[bool, str | None]]:
        """Insert the row, or read the existing one. The primary key serializes concurrent calls."""
        self._row = ((yield from _create(self._driver)), self._names, self._work)
        if next(_entry_count) % _PURGE_EVERY == 0:
            yield _purge(self._driver.is_postgres)
        if self._work == "execute":
            if (yield self._insert("execute", "null")):
                return True, "null"
            recorded = yield from self._recorded_work()
            if recorded["execute"] is None or "compensate" in recorded:
                raise AlreadyCompensated("already compensated")
            self._check_not_second()
            return False, recorded["execute"]
        if (yield self._insert("execute", None)):
            # The operation never ran, so there is nothing to undo. A late attempt is now rejected.
            yield self._insert("compensate", "null")
            return False, "null"
        if (yield self._insert("compensate", "null")):
            return True, "null"
        recorded = yield from self._recorded_work()
        if recorded["execute"] is not None:
            self._check_not_second()
        return False, recorded["compensate"]

    def _check_not_second(self) -> None:
        """Raise if the existing row belongs to an earlier block of the same call."""
        if self._row in self._rows_of_call:
            raise InvalidUse(
                f"the operation '{self._names[3]}' has already entered a barrier with the scope "
                f"{self._names[1]!r} in this database, so this block would be skipped as its "
                'duplicate; give each block its own scope, as in barrier(..., scope="fee")'
            )

    def _leave(self) -> Generator[Query, Any, None]:
        """Write the result, if one was set."""
        if self._first is None or not self._first or self._first._json == self._written:
            return
        changed = yield Query(
            "UPDATE unanimity_barrier SET result = ? WHERE cluster_id = ? AND store_name = ? "
            "AND coordination_id = ? AND operation_id = ? AND work = ?",
            (self._first._json, *self._names, self._work),
        )
        if changed != 1:
            raise UnanimityError(
                "the barrier's row no longer exists, because the database transaction was ended "
                "inside the barrier block",
                hint="exit the barrier before you commit or roll back",
            )

    def _insert(self, work: Work, result: str | None) -> Query:
        now = "" if self._driver.is_postgres else ", recorded_at"
        value = "" if self._driver.is_postgres else f", {_SQLITE_NOW})"
        return Query(
            "INSERT INTO unanimity_barrier (cluster_id, store_name, coordination_id, operation_id, "
            f"work, result{now}) VALUES (?, ?, ?, ?, ?, ?{value}) ON CONFLICT DO NOTHING",
            (*self._names, work, result),
        )

    def _recorded_work(self) -> Generator[Query, Any, dict[str, str | None]]:
        rows = yield Query(
            "SELECT work, result FROM unanimity_barrier WHERE cluster_id = ? AND store_name = ? "
            "AND coordination_id = ? AND operation_id = ?",
            self._names,
            reads=True,
        )
        return {row[0]: row[1] for row in rows}


def barrier(connection: Any, request: Named, work: Work = "execute", *, scope: str = "") -> Barrier:
    """Keep a saga step from changing your database twice, even if the step is called twice.

    The service can call a step more than once. The barrier writes a row for the step in your open
    database transaction. The value of the `with` block, `first`, is false if that row already
    exists, so that you can skip the work in a repeated call:

        with connection:                                    # sqlite3: commits or rolls back
            with barrier(connection, request) as first:
                if first:
                    connection.execute("UPDATE ...")
                    first.result = {"charged": 5}
        return first.result

    Args:
        connection: A sqlite3, psycopg or psycopg2 connection or cursor, an asyncpg connection, or a
            SQLAlchemy session or connection. It must have an open transaction. Async connections
            require `async with`.
        request: The `OperationRequest` that the store received.
        work: Pass "compensate" in the method that undoes the operation. In that method, the block's
            value `first` is false if the operation was never executed, because there is nothing to
            undo.
        scope: A name that distinguishes barriers with the same coordination id and operation id.
            Pass different names if one step has several barriers, or if several services share a
            database and use the same ids.

    Entering the block raises `AlreadyCompensated` if the operation has already been compensated,
    which can happen if the operation's call was delayed. It raises `RuntimeError` if no transaction
    is open. If your work raises an exception, let it propagate until the database transaction is
    rolled back. Otherwise the barrier's row could be committed without your changes, and a retry
    would skip the work.

    Examples:
        >>> import sqlite3
        >>> from unanimity.barrier import barrier
        >>> request = OperationRequest("order-1", "charge", {"type": "charge"}, 1, {}, 30)
        >>> connection = sqlite3.connect(":memory:")
        >>> for attempt in (1, 2):
        ...     with connection:                          # sqlite3: commits or rolls back
        ...         with barrier(connection, request) as first:
        ...             print(attempt, "charge the card" if first else "it was charged")
        1 charge the card
        2 it was charged
    """
    return Barrier(connection, request, work, scope)


_FIND_TABLE = Query(
    "SELECT CAST(to_regclass('unanimity_barrier') AS oid), current_database(), "
    "extract(epoch FROM pg_postmaster_start_time())",
    reads=True,
)


def _create(driver: Driver) -> Generator[Query, Any, object]:
    """Create the table if it does not exist. Returns its identity among all databases."""
    if not driver.is_postgres:
        yield Query(SQLITE_BARRIER)
        rows = yield Query("PRAGMA database_list", reads=True)
        return rows[0][2] or driver.connection_id
    rows = yield _FIND_TABLE
    if rows[0][0] is None:
        # Concurrent CREATE statements would fail. The native stores take the same lock.
        yield Query("SELECT pg_advisory_xact_lock(hashtext('unanimity_prepared'))", reads=True)
        for statement in filter(str.strip, POSTGRES_BARRIER.split(";")):
            yield Query(statement)
        rows = yield _FIND_TABLE
    return tuple(rows[0])


def _purge(is_postgres: bool) -> Query:
    """Delete a batch of old rows."""
    if is_postgres:
        return Query(
            "DELETE FROM unanimity_barrier WHERE ctid = ANY (ARRAY (SELECT ctid "
            f"FROM unanimity_barrier WHERE recorded_at < now() - interval '{_DAYS_KEPT} days' "
            f"LIMIT {_PURGED_MAX} FOR UPDATE SKIP LOCKED))"
        )
    # Rows are in insertion order, so the first ones are the oldest.
    return Query(
        "DELETE FROM unanimity_barrier WHERE rowid IN (SELECT rowid FROM unanimity_barrier "
        f"ORDER BY rowid LIMIT {_PURGED_MAX}) "
        f"AND recorded_at < {_SQLITE_NOW}, '-{_DAYS_KEPT} days')"
    )
