"""The staging area of a `StagedStore`: tables for the state that the store itself cannot keep.

The SQL here works in both SQLite (`sqlite_area`) and PostgreSQL (`postgres_area`). Those
modules add connections and locks. Each method is one short transaction, which is durable when the
method returns. Several processes may share the area. Invariants: a key has at most one holder; only
one thread across all processes works on a transaction at a time; a transaction's row is kept for a
number of days, to handle late retries; a step's row is kept for longer than any saga runs.
"""

from __future__ import annotations

import json
import secrets
import threading
import zlib
from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Any, ClassVar, NamedTuple

from ..._base.batches import batches, marks
from ..._base.contexts import contextmanager
from ..._base.ids import ID_CHARACTERS_MAX
from ..._base.module_names import keep_module_name
from ..._engine import COMPATIBLE_MODES, FLOOR_PREFIX, values_from_json, values_to_json

_DAYS_KEPT = 30
# A saga may wait a long time for an operator, and still needs the rows of its steps afterward.
_STEP_DAYS_KEPT = 3650
_PURGE_EVERY = 256
_PURGED_MAX = 256
# Every SQLite version accepts 999 parameters, and locking a key takes two.
_KEYS_PER_STATEMENT = 400
_STRIPES = 64
_IS_STEP = "transaction_id = ? AND operation_id = ? AND work = ?"

# Each database substitutes its own timestamp type, large integer type and table options.
# `transactions` has none: without a rowid, SQLite reads an entire large row to compare its key.
TABLES = """
CREATE TABLE IF NOT EXISTS held (key TEXT PRIMARY KEY, holder TEXT NOT NULL) {options};
CREATE INDEX IF NOT EXISTS held_by ON held (holder);
CREATE TABLE IF NOT EXISTS transactions (id TEXT PRIMARY KEY, state TEXT NOT NULL,
    changes TEXT NOT NULL, changed_at {time} NOT NULL DEFAULT CURRENT_TIMESTAMP);
CREATE TABLE IF NOT EXISTS steps (transaction_id TEXT, operation_id TEXT, work TEXT,
    is_done INTEGER NOT NULL, changes TEXT NOT NULL, result TEXT,
    changed_at {time} NOT NULL DEFAULT CURRENT_TIMESTAMP,
    PRIMARY KEY (transaction_id, operation_id, work)) {options};
CREATE TABLE IF NOT EXISTS fences (resource TEXT, mode TEXT, token {large} NOT NULL,
    PRIMARY KEY (resource, mode)) {options};
"""

# Rows of `fences` that record the identity of the store's data, and that of one transaction.
_IDENTITY, _IDENTITY_OF = "unanimity.identity", "unanimity.identity/"
# The row of `fences` that identifies the area itself.
_NUMBER = "unanimity.area"
_UNAPPLIED = "('prepared', 'committing')"

# The names under which a holder locks keys. New locks use the first name. Locks under the other
# names belong to the same holder, but were created by another version.
Holder = tuple[str, ...]


class Refused(Exception):
    """The operations were rejected, and nothing was staged."""

    kind = "rejected"
    """The kind of failure."""


class Vetoed(Refused):
    """The `check` method of the application's store has rejected a value."""

    kind = "veto"


class Fenced(Refused):
    """A later holder of a lock has used the store."""

    kind = "conflict"


class CheckFailed(Refused):
    """A `check` operation has found other data than it expects."""

    kind = "condition"

    def __init__(self, operation: Mapping[str, Any], found: str) -> None:
        """`found` describes the data."""
        super().__init__(f"the check failed: {found}")
        self.operation = operation


class StagedDataLost(Exception):
    """The staged data was lost, so it can never be applied."""


class RefusedForNow(Refused):
    """A transient rejection: the same operations may be accepted later."""

    kind = "outage"


class KeyLocked(RefusedForNow):
    """Another transaction or step has locked the key."""

    kind = "conflict"


@dataclass(frozen=True)
class Change:
    """A key and its new value. A value of None deletes the key."""

    key: str
    value: Any


class StepRecord(NamedTuple):
    """The execution or compensation of a step. Until it is done, the changes are its intent."""

    is_done: bool
    changes: list[Change]
    result: Any = None


class Staging(ABC):
    """The database-independent part of the staging area."""

    # The SQL condition for a row that was last changed more than `{}` days ago.
    _OLDER_THAN: ClassVar[str]

    def __init__(self) -> None:
        self._ended = 0
        self._stripes = [threading.Lock() for _ in range(_STRIPES)]

    @abstractmethod
    def locked(self, transaction_id: str) -> AbstractContextManager[object]:
        """Lock a transaction, so that concurrent calls for it are serialized.

        This includes other processes: if a coordinator dies while its store is still committing,
        another coordinator requests the same commit.
        """

    @abstractmethod
    def close(self) -> None:
        """Close the connections until the next use."""

    @abstractmethod
    def _transaction(self) -> AbstractContextManager[Any]:
        """Run a database transaction. Yields a connection that accepts `?` placeholders."""

    @abstractmethod
    def _all(self, statement: str, *parameters: Any) -> list[tuple[Any, ...]]:
        """Return the rows of a query."""

    @contextmanager
    def _locked_in_process(self, transaction_id: str) -> Iterator[int]:
        """Exclude the other threads of this process. Yields the index of the lock stripe."""
        stripe = zlib.crc32(transaction_id.encode()) % _STRIPES
        with self._stripes[stripe]:
            yield stripe

    # ---- transactions -------------------------------------------------------------------------

    def hold(self, holder: Holder, keys: Iterable[str]) -> None:
        """Lock keys for a holder, all or none."""
        with self._transaction() as connection:
            _lock_keys(connection, holder, keys)

    def release(self, holder: Holder) -> None:
        """Release the locks of a holder."""
        with self._transaction() as connection:
            _release(connection, holder)

    def begin_prepare(
        self, transaction_id: str, keys: Iterable[str], tokens: Mapping[str, int]
    ) -> None:
        """Check the fencing tokens of a transaction, and lock its keys.

        From this point on the transaction is listed, so that it is aborted after a crash.
        """
        # The floor comes last, because the tokens of the keys may be deleted at any moment.
        for resource, token in sorted(tokens.items(), key=lambda it: (_is_floor(it[0]), it)):
            self._check_fence(resource, token)
        insert = (
            "INSERT INTO transactions (id, state, changes) VALUES (?, ?, '[]') "
            "ON CONFLICT DO NOTHING"
        )
        with self._transaction() as connection:
            connection.execute(insert, (transaction_id, "preparing"))
            state = _state(connection, transaction_id)
            if state not in ("preparing", "prepared"):
                raise Refused(f"the transaction is already {state} in this store")
            _lock_keys(connection, _holder_of_transaction(transaction_id), keys)

    def give_up_prepare(self, transaction_id: str) -> None:
        """Remove a rejected prepare. A transaction that has already voted is kept."""
        with self._transaction() as connection:
            if _state(connection, transaction_id) == "preparing":
                connection.execute("DELETE FROM transactions WHERE id = ?", (transaction_id,))
                _release(connection, _holder_of_transaction(transaction_id))

    def record_begun(self, transaction_id: str, changes: list[Change]) -> None:
        """Record what a prepare has written to the store so far, so that an abort can undo it."""
        update = "UPDATE transactions SET changes = ? WHERE id = ? AND state = 'preparing'"
        with self._transaction() as connection:
            connection.execute(update, (_text_of(changes), transaction_id))

    def stage(self, transaction_id: str, changes: list[Change]) -> None:
        """Record the vote. Repeating it has no effect, but raises if the changes differ."""
        update = (
            "UPDATE transactions SET state = 'prepared', changes = ? "
            "WHERE id = ? AND state = 'preparing'"
        )
        select = "SELECT state, changes FROM transactions WHERE id = ?"
        text = _text_of(changes)
        with self._transaction() as connection:
            if connection.execute(update, (text, transaction_id)).rowcount:
                return
            row = connection.execute(select, (transaction_id,)).fetchone()
            state, recorded = row or ("aborted", "")
            if state == "aborted":
                raise Refused("the transaction was already aborted in this store")
            if recorded != text:
                # Neither vote would be correct, so raise instead of voting.
                raise ValueError(
                    f"{transaction_id} is already prepared in this store with different operations"
                )

    def state(self, transaction_id: str) -> str | None:
        """Return the state of a transaction, or None if it has not voted.

        The state is "prepared", "committing", "committed", "lost", "aborted" or "held". "held"
        means that the store rejected some changes after the decision, and an operator must resolve
        them.
        """
        rows = self._all(_SELECT_STATE, transaction_id)
        return None if not rows or rows[0][0] == "preparing" else str(rows[0][0])

    def changes(self, transaction_id: str) -> list[Change]:
        """Return the staged changes of a transaction."""
        rows = self._all("SELECT changes FROM transactions WHERE id = ?", transaction_id)
        return _changes_of(rows[0][0]) if rows else []

    def prepared(self) -> list[str]:
        """List the transactions that are undecided or not fully applied."""
        select = (
            "SELECT id FROM transactions "
            "WHERE state IN ('preparing', 'prepared', 'committing', 'held') ORDER BY id"
        )
        return [str(row[0]) for row in self._all(select)]

    def begin_commit(self, transaction_id: str) -> str | None:
        """Begin the commit, and return the state, which another process may have changed."""
        update = "UPDATE transactions SET state = 'committing' WHERE id = ? AND state = 'prepared'"
        with self._transaction() as connection:
            connection.execute(update, (transaction_id,))
        return self.state(transaction_id)

    def end_commit(
        self, transaction_id: str, state: str = "committed", markers: Sequence[str] = ()
    ) -> None:
        """Record that a commit has finished, and release the keys.

        The staged changes are replaced by the ids of the markers that the store has yet to delete.
        """
        with self._transaction() as connection:
            self._end(connection, transaction_id, state, markers)

    def markers(self, transaction_id: str) -> list[str]:
        """Return the markers of a committed transaction."""
        return [change.key for change in self.changes(transaction_id)]

    def hold_back(
        self, transaction_id: str, refused: list[Change], keys: Iterable[str] | None
    ) -> None:
        """Keep the changes that the store rejected after the decision, for an operator.

        Only `keys` stay locked. If it is None, all keys stay locked.
        """
        update = "UPDATE transactions SET state = 'held', changes = ? WHERE id = ?"
        with self._transaction() as connection:
            connection.execute(update, (_text_of(refused), transaction_id))
            if keys is not None:
                holder = _holder_of_transaction(transaction_id)
                _release(connection, holder)
                _lock_keys(connection, holder, keys)

    def abort(self, transaction_id: str) -> bool:
        """Abort a transaction, even before its prepare. Returns False if its commit has begun."""
        with self._transaction() as connection:
            if _state(connection, transaction_id) in ("committing", "committed", "lost"):
                return False
            self._end(connection, transaction_id, "aborted")
        return True

    def forget(self, transaction_ids: Iterable[str]) -> None:
        """Delete the rows of finished transactions."""
        ended = (
            "DELETE FROM transactions "
            "WHERE state IN ('committed', 'lost', 'aborted') AND id IN ({})"
        )
        steps = "DELETE FROM steps WHERE is_done = 1 AND transaction_id IN ({})"
        with self._transaction() as connection:
            for some in batches(list(transaction_ids), _KEYS_PER_STATEMENT):
                connection.execute(ended.format(marks(some)), some)
                connection.execute(steps.format(marks(some)), some)

    def _end(
        self, connection: Any, transaction_id: str, state: str, markers: Sequence[str] = ()
    ) -> None:
        connection.execute(
            "INSERT INTO transactions (id, state, changes) VALUES (?, ?, ?) "
            "ON CONFLICT (id) DO UPDATE SET state = excluded.state, changes = excluded.changes, "
            "changed_at = CURRENT_TIMESTAMP",
            (transaction_id, state, _text_of([Change(id, None) for id in markers])),
        )
        _release(connection, _holder_of_transaction(transaction_id))
        self._purge(connection)

    def _purge(self, connection: Any) -> None:
        """Periodically delete a batch of rows of old transactions."""
        self._ended += 1
        if self._ended % _PURGE_EVERY:
            return
        old = self._OLDER_THAN
        connection.execute(
            f"DELETE FROM transactions WHERE id IN (SELECT id FROM transactions "
            f"WHERE state IN ('committed', 'lost', 'aborted') AND {old.format(_DAYS_KEPT)} "
            f"LIMIT {_PURGED_MAX})"
        )
        connection.execute(f"DELETE FROM steps WHERE is_done = 1 AND {old.format(_STEP_DAYS_KEPT)}")

    def _check_fence(self, resource: str, token: int) -> None:
        """Reject the fencing token of a lost lock. Otherwise, record the token."""
        mode = str(getattr(token, "lock_type", "exclusive"))
        with self._transaction() as connection:
            select = "SELECT mode, token FROM fences WHERE resource = ?"
            for other, highest in connection.execute(select, (resource,)).fetchall():
                if int(token) < highest and other not in COMPATIBLE_MODES[mode]:
                    raise Fenced(
                        f"the lock on '{resource}' was lost: a later holder has the {other} "
                        f"token {highest}, but this transaction has the {mode} token {int(token)}"
                    )
            connection.execute(
                "INSERT INTO fences (resource, mode, token) VALUES (?, ?, ?) "
                "ON CONFLICT (resource, mode) DO UPDATE SET token = excluded.token "
                "WHERE excluded.token > fences.token",
                (resource, mode, 0 if _is_floor(resource) else int(token)),
            )

    def raise_token_floor(self, resource: str, token: int, keys: str) -> None:
        """Raise a floor, and delete the old tokens of the resources that begin with `keys`.

        See `protocol/token_floor.rs`. The other modes of a floor have the token 0.
        """
        floors = FLOOR_PREFIX + keys
        with self._transaction() as connection:
            connection.execute(
                "INSERT INTO fences (resource, mode, token) VALUES (?, 'exclusive', ?) "
                "ON CONFLICT (resource, mode) DO UPDATE SET token = excluded.token "
                "WHERE excluded.token > fences.token",
                (resource, token),
            )
            connection.execute(
                f"DELETE FROM fences WHERE substr(resource, 1, {len(keys)}) = ? "
                "AND mode <> 'agreed' AND token < (SELECT max(token) FROM fences "
                f"WHERE substr(resource, 1, {len(floors)}) = ? "
                "GROUP BY resource ORDER BY 1 LIMIT 1)",
                (keys, floors),
            )

    def lower_tokens(self, resource: str, token: int, keys: str) -> None:
        """Let a new lock manager continue. See `Participant::lower_tokens`."""
        is_key = f"substr(resource, 1, {len(keys)}) = ? AND mode <> 'agreed'"
        floors = FLOOR_PREFIX + keys
        with self._transaction() as connection:
            connection.execute(
                "INSERT INTO fences (resource, mode, token) SELECT DISTINCT resource, 'exclusive', "
                f"(SELECT coalesce(max(token), 0) FROM fences WHERE {is_key}) "
                f"FROM fences WHERE substr(resource, 1, {len(floors)}) = ? "
                "ON CONFLICT (resource, mode) DO UPDATE SET token = excluded.token "
                "WHERE excluded.token > fences.token",
                (keys, floors),
            )
            connection.execute(
                f"UPDATE fences SET token = ? WHERE token > ? AND ({is_key} OR resource = ?)",
                (token, token, keys, resource),
            )

    def adopt(self, identity: int) -> None:
        """Record the identity of the store's data for new work. Unfinished work keeps its own."""
        if self.identity_for(None) == identity:
            return
        with self._transaction() as connection:
            connection.execute(
                f"DELETE FROM fences WHERE substr(resource, 1, {len(_IDENTITY_OF)}) = ? AND "
                f"resource NOT IN (SELECT ? || id FROM transactions WHERE state IN {_UNAPPLIED})",
                (_IDENTITY_OF, _IDENTITY_OF),
            )
            connection.execute(
                "INSERT INTO fences (resource, mode, token) SELECT ? || id, 'agreed', token "
                "FROM transactions, fences WHERE resource = ? AND token <> ? "
                f"AND state IN {_UNAPPLIED} ON CONFLICT DO NOTHING",
                (_IDENTITY_OF, _IDENTITY, identity),
            )
            connection.execute(
                "INSERT INTO fences (resource, mode, token) VALUES (?, 'agreed', ?) "
                "ON CONFLICT (resource, mode) DO UPDATE SET token = excluded.token",
                (_IDENTITY, identity),
            )

    def number(self) -> int:
        """Return the random number that tells this area from others. A copy has the same."""
        select = "SELECT token FROM fences WHERE resource = ?"
        if not (found := self._all(select, _NUMBER)):
            with self._transaction() as connection:
                connection.execute(
                    "INSERT INTO fences (resource, mode, token) VALUES (?, 'agreed', ?) "
                    "ON CONFLICT DO NOTHING",
                    (_NUMBER, secrets.randbits(62)),
                )
            found = self._all(select, _NUMBER)
        return int(found[0][0])

    def is_other_than(self, number: int) -> bool:
        """Whether the area that had this number has been deleted or replaced."""
        return self.number() != number

    def identity_for(self, transaction_id: str | None) -> int | None:
        """Return the identity to which a prepared transaction, or else new work, is bound."""
        select = "SELECT token FROM fences WHERE resource IN (?, ?) ORDER BY length(resource) DESC"
        found = self._all(select, _IDENTITY, _IDENTITY_OF + (transaction_id or ""))
        return int(found[0][0]) if found else None

    def agree_on(self, what: str, number: int) -> int:
        """Return a number that concurrent transactions must agree on, such as a vector size.

        The first transaction chooses it. It stays in effect as long as other transactions hold
        locked keys.
        """
        with self._transaction() as connection:
            select = "SELECT token FROM fences WHERE resource = ? AND mode = 'agreed'"
            agreed = connection.execute(select, (what,)).fetchone()
            holders = connection.execute("SELECT DISTINCT holder FROM held LIMIT 2").fetchall()
            if agreed is not None and len(holders) > 1:
                return int(agreed[0])
            connection.execute(
                "INSERT INTO fences (resource, mode, token) VALUES (?, 'agreed', ?) "
                "ON CONFLICT (resource, mode) DO UPDATE SET token = excluded.token",
                (what, number),
            )
        return number

    # ---- steps --------------------------------------------------------------------------------

    def step(self, step: tuple[str, str], work: str) -> StepRecord | None:
        """Return the record of a step, or None if there is none."""
        select = f"SELECT is_done, changes, result FROM steps WHERE {_IS_STEP}"
        for is_done, changes, result in self._all(select, *step, work):
            return StepRecord(bool(is_done), _changes_of(changes), json.loads(result))
        return None

    def record_step(self, step: tuple[str, str], work: str, record: StepRecord) -> None:
        """Record a step before its changes are applied, unless it already has a record."""
        insert = (
            "INSERT INTO steps (transaction_id, operation_id, work, is_done, changes, result) "
            "VALUES (?, ?, ?, ?, ?, ?) ON CONFLICT DO NOTHING"
        )
        with self._transaction() as connection:
            values = int(record.is_done), _text_of(record.changes), json.dumps(record.result)
            connection.execute(insert, (*step, work, *values))

    def done(self, step: tuple[str, str], work: str) -> None:
        """Mark a step as done, and release its key."""
        with self._transaction() as connection:
            connection.execute(f"UPDATE steps SET is_done = 1 WHERE {_IS_STEP}", (*step, work))
            _release(connection, holder_of_step(step, work))
            self._purge(connection)

    def drop_intent(self, step: tuple[str, str], work: str) -> None:
        """Remove the intent of a step that was never applied."""
        with self._transaction() as connection:
            connection.execute(f"DELETE FROM steps WHERE is_done = 0 AND {_IS_STEP}", (*step, work))
            _release(connection, holder_of_step(step, work))


def holder_of_step(step: tuple[str, str], work: str) -> Holder:
    """Return a step's holder names. The first is the 0.1.0 name, unless that is ambiguous."""
    transaction_id, operation_id = step
    plain = f"{work}:{transaction_id}/{operation_id}"
    # Padded to be longer than any transaction id, so that the two cannot collide.
    unique = f"{work}:{len(transaction_id)}:{transaction_id}/{operation_id}"
    unique = "." + unique.rjust(ID_CHARACTERS_MAX, ".")
    return (unique, plain) if "/" in transaction_id else (plain, unique)


def _is_floor(resource: str) -> bool:
    return resource.startswith(FLOOR_PREFIX)


def _holder_of_transaction(transaction_id: str) -> Holder:
    """Return a transaction's holder name: its id, unless that looks like the name of a step."""
    if transaction_id.startswith(("execute:", "compensate:")):
        return (".." + transaction_id.rjust(ID_CHARACTERS_MAX, "."),)
    return (transaction_id,)


_SELECT_STATE = "SELECT state FROM transactions WHERE id = ?"


def _state(connection: Any, transaction_id: str) -> str | None:
    row = connection.execute(_SELECT_STATE, (transaction_id,)).fetchone()
    return None if row is None else str(row[0])


def _lock_keys(connection: Any, holder: Holder, keys: Iterable[str]) -> None:
    # Lock in sorted order, so that two holders cannot deadlock.
    for some in batches(sorted(keys), _KEYS_PER_STATEMENT):
        rows = ", ".join(["(?, ?)"] * len(some))
        insert = f"INSERT INTO held (key, holder) VALUES {rows} ON CONFLICT DO NOTHING"
        connection.execute(insert, [value for key in some for value in (key, holder[0])])
        select = (
            f"SELECT key, holder FROM held WHERE key IN ({marks(some)}) "
            f"AND holder NOT IN ({marks(holder)}) LIMIT 1"
        )
        locked_key = connection.execute(select, (*some, *holder)).fetchone()
        if locked_key is not None:
            key, other = locked_key[0], locked_key[1].lstrip(".")
            if _state(connection, other) == "held":
                raise KeyLocked(
                    f"{key} is locked by {other}, whose change could not be applied after the "
                    f"decision to commit; an operator must resolve {other} first"
                )
            raise KeyLocked(
                f"{key} is being changed by {other}; try again after that transaction finishes"
            )


def _release(connection: Any, holder: Holder) -> None:
    connection.execute(f"DELETE FROM held WHERE holder IN ({marks(holder)})", holder)


def _text_of(changes: list[Change]) -> str:
    return json.dumps([_row_of(change) for change in changes])


def _row_of(change: Change) -> list[Any]:
    """Encode a change as 0.1.0 does. A value that is not plain JSON goes in a separate field."""
    text = values_to_json(change.value, change.key)
    return [change.key, json.loads(text)] if "$bytes" not in text else [change.key, None, text]


def _changes_of(text: str) -> list[Change]:
    return [
        Change(key, values_from_json(*typed) if typed else plain)
        for key, plain, *typed in json.loads(text)
    ]


keep_module_name(__name__)
