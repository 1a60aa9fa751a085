"""`Duty`, and `DutyFixture`, the test fixture that provides unique names, operations and restarts.

The duties are in `_two_phase`, `_steps` and `_kills`. Invariants: each duty uses its own
transactions and keys; anything that a duty leaves prepared is aborted afterwards, so one broken
duty cannot break another.
"""

from __future__ import annotations

import secrets
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from random import Random
from typing import Any

from .._base.timeouts import awaited
from .._stores import OperationRequest
from ._recorded_store import RecordedStore
from ._words import Operation, StoreWords

TWO_PHASE = ("prepare_transaction", "commit_transaction", "abort_transaction")
STEPS = ("execute_operation", "compensate_operation")
_Test = Callable[["DutyFixture"], Awaitable[None]]


class Broken(Exception):
    """A duty is violated. `about` lists the transactions and keys whose calls demonstrate it."""

    def __init__(self, message: str, *about: str) -> None:
        """Store the message, and the names of the relevant transactions and keys."""
        super().__init__(message)
        self.about = about


class Unsupported(Exception):
    """The store lacks the feature that the duty tests. This is reported, but is not a failure."""


def expect(holds: bool, message: str, *about: str) -> None:
    """Raise `Broken` unless a condition holds."""
    if not holds:
        raise Broken(message, *about)


@dataclass(frozen=True)
class Duty:
    """One duty: its name, a description of the guarantee, and the test."""

    name: str
    promise: str
    run: _Test
    needs: tuple[str, ...] = ()
    """The methods that the duty tests. It does not apply to a store that lacks them."""
    is_durable: bool = False
    """Whether the duty tests durability."""
    needs_child: bool = False
    """Whether the duty needs a child process, which opens the store by name."""


class Duties(list[Duty]):
    """The duties of one module, which are tested in the order of their definitions."""

    def __init__(self, *needs: str, is_durable: bool = False) -> None:
        """`needs` are the methods that a duty tests unless it names others."""
        self._needs, self._is_durable = needs, is_durable

    def add(
        self, name: str, promise: str, needs: tuple[str, ...] = (), *, needs_child: bool = False
    ) -> Callable[[_Test], None]:
        """Return a decorator that adds a duty with the decorated function as its test."""
        options = needs or self._needs, self._is_durable, needs_child
        return lambda run: self.append(Duty(name, promise, run, *options))


@dataclass
class DutyFixture:
    """The store under test, and helpers for the duties."""

    make: Callable[..., Any]
    factory_name: str | None
    """`module:function` or `file.py:function`, or None if a child cannot import the function."""
    arguments: tuple[Any, ...]
    words: StoreWords
    seconds: float
    random: Random
    prefix: str = field(default_factory=lambda: f"kit-{secrets.token_hex(4)}")
    store: RecordedStore = field(init=False)
    _begun: int = 0
    _names: int = 0
    _open: set[str] = field(default_factory=set)
    note: str = ""
    """A remark for the report, set by a duty that passes."""

    async def open(self) -> None:
        """Open the store, as a new process would."""
        store = await awaited(self.make(*self.arguments))
        history = self.store.history if hasattr(self, "store") else []
        self.store = RecordedStore(store, self.seconds)
        self.store.history = history

    def begin(self) -> None:
        """Start a duty with an empty history."""
        self._begun += 1
        self._names = 0
        self.store.history, self.note = [], ""

    async def close(self) -> None:
        """Close the store. Prepared transactions stay prepared."""
        await self.store.close()

    def transaction(self, tail: str = "") -> str:
        """Return a new transaction id."""
        self._names += 1
        name = f"{self.prefix}{self._begun:02}-t{self._names}{tail}"
        self._open.add(name)
        return name

    def key(self) -> str:
        """Return a new key."""
        self._names += 1
        return f"{self.prefix}{self._begun:02}-k{self._names}"

    def put(self, key: str, value: str) -> Operation:
        """Return an operation that sets a key."""
        return {**self.words.put(key, value), "store": self.store.name}

    def bad(self, key: str) -> Operation:
        """Return an operation that the store must reject."""
        return {**self.words.bad(key), "store": self.store.name}

    def step(self, key: str, value: str, transaction: str | None = None) -> OperationRequest:
        """Return the request for one saga step, with its compensation."""
        transaction_id = self.transaction() if transaction is None else transaction
        operation_id = f"{transaction_id}:{key}"
        operation = {**self.put(key, value), "operation_id": operation_id}
        if self.words.undo is not None:
            operation["compensation"] = self.words.undo(key)
        return OperationRequest(transaction_id, operation_id, operation, 1, {}, self.seconds)

    async def read(self, key: str) -> str | None:
        """Read the committed value of a key."""
        return await self.store.read(self.words.read, key)

    async def prepare(self, transaction_id: str, key: str, value: str) -> None:
        """Prepare one valid operation, and expect a COMMIT vote."""
        vote = await self.store.prepare(transaction_id, self.put(key, value))
        message = f"expected a COMMIT vote for one valid operation, got {vote}"
        expect(vote == "COMMIT", message, transaction_id)

    async def prepared(self) -> tuple[str, str]:
        """Prepare a transaction that sets a new key to "one". Returns its id and the key."""
        transaction_id, key = self.transaction(), self.key()
        await self.prepare(transaction_id, key, "one")
        return transaction_id, key

    async def commit(self, key: str, value: str) -> str:
        """Set a key in a new transaction, and return its id."""
        transaction_id = self.transaction()
        await self.prepare(transaction_id, key, value)
        await self.end("commit", transaction_id)
        return transaction_id

    async def end(self, what: str, transaction_id: str) -> None:
        """Commit or abort, and expect SUCCESS."""
        ask = self.store.commit if what == "commit" else self.store.abort
        status = await ask(transaction_id)
        expect(
            status == "SUCCESS", f"expected {what} to return SUCCESS, got {status}", transaction_id
        )

    async def expect_value(self, key: str, value: str | None, why: str, *about: str) -> None:
        """Expect a key to have a given committed value."""
        found = await self.read(key)
        message = f"{why}: expected {key} to be {value!r}, got {found!r}"
        expect(found == value, message, key, *about)

    async def expect_free_key(self, key: str, transaction: str) -> None:
        """Expect that another transaction can change the key of an aborted transaction."""
        after = await self.commit(key, "two")
        await self.expect_value(
            key, "two", "the key must be writable after the abort", transaction, after
        )

    async def is_listed(self, transaction_id: str) -> bool | None:
        """Whether a transaction is listed as prepared, or None if the store cannot list them."""
        listed = await self.store.listed(transaction_id)
        return None if listed is None else transaction_id in listed

    async def expect_not_listed(self, transaction_id: str, why: str) -> None:
        """Expect that a transaction is not listed as prepared."""
        message = f"{why}, but list_prepared_transactions still lists it"
        expect(await self.is_listed(transaction_id) is not True, message, transaction_id)

    async def clean_up(self) -> None:
        """Abort the previous duty's transactions."""
        history = list(self.store.history)
        for transaction_id in sorted(self._open):
            await self.store.abort(transaction_id)
        self._open.clear()
        self.store.history = history
