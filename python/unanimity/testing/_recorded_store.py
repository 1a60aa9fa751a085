"""Wraps a store for the duties: each call has a timeout, returns a simple result, and is recorded.

The duties decide whether a result is correct. Invariant: no call raises or hangs; an exception or
an invalid response from the store is recorded as the call's result.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from .._base.timeouts import awaited, with_timeout
from .._engine import values_to_json
from .._exceptions import Permanent
from .._stores import AbortResult, OperationRequest, PrepareRequest, is_async, own_method

VOTES = ("COMMIT", "ABORT", "READ_ONLY")
STATUSES = ("SUCCESS", "FAILED")


@dataclass(frozen=True)
class Call:
    """A human-readable description of one call and its result."""

    about: str
    """The transaction id, or the key that was read."""
    call: str
    answer: str

    def __str__(self) -> str:
        return f"{self.call} -> {self.answer}"


@dataclass(frozen=True)
class StepResult:
    """The result of a step."""

    status: str
    result: Any = None
    retryable: bool = True


class RecordedStore:
    """A store whose calls have a timeout and are recorded."""

    def __init__(self, store: Any, seconds: float) -> None:
        """Wrap `store`, with a timeout of `seconds` for each call."""
        self.wrapped = store
        self.name = str(getattr(store, "store_name", type(store).__name__))
        self.seconds = seconds
        self.history: list[Call] = []

    def has(self, method: str) -> bool:
        """Whether the store implements this method itself."""
        return own_method(self.wrapped, method) is not None

    async def prepare(
        self,
        transaction_id: str,
        *operations: dict[str, Any],
        tokens: dict[str, int] | None = None,
        seconds: float | None = None,
    ) -> str:
        """Prepare, and return the vote. `tokens` are fencing tokens; `seconds` is the timeout."""
        limit = self.seconds if seconds is None else seconds
        request = PrepareRequest(transaction_id, [*operations], limit, tokens or {})
        call = f"prepare {transaction_id} {[plain(operation) for operation in operations]}"
        if tokens:
            call += f" under {tokens}"
        found = await self._call("prepare_transaction", call, transaction_id, request)
        return self._checked_status(call, transaction_id, found, "vote", VOTES)

    async def commit(self, transaction_id: str) -> str:
        """Commit, and return the status."""
        call = f"commit {transaction_id}"
        found = await self._call("commit_transaction", call, transaction_id, transaction_id)
        return self._checked_status(call, transaction_id, found, "status", STATUSES)

    async def abort(self, transaction_id: str) -> str:
        """Abort, and return the status."""
        call = f"abort {transaction_id}"
        found = await self._call("abort_transaction", call, transaction_id, transaction_id)
        if found is None or found is True:
            # The service also treats these values as success.
            found = AbortResult("", "SUCCESS")
        return self._checked_status(call, transaction_id, found, "status", STATUSES)

    async def listed(self, about: str) -> list[str] | None:
        """Return the prepared transactions, or None if the store cannot list them."""
        if not self.has("list_prepared_transactions"):
            return None
        call = "list"
        found = await self._call("list_prepared_transactions", call, about)
        if isinstance(found, _NoResponse):
            return None
        try:
            names = [str(name) for name in found]
        except TypeError:
            self._record(about, call, f"{found!r}, which is not a list")
            return None
        own = [name for name in names if name == about]
        others = "" if len(own) == len(names) else f" and {len(names) - len(own)} others"
        self._record(about, call, f"{own}{others}")
        return names

    async def execute(self, request: OperationRequest) -> StepResult:
        """Execute one operation."""
        return await self._step("execute", request)

    async def compensate(self, request: OperationRequest) -> StepResult:
        """Compensate one operation."""
        return await self._step("compensate", request)

    async def read(self, reader: Callable[[Any, str], Any], key: str) -> str | None:
        """Read the committed value of a key."""
        value = await self.look(reader, key)
        self.record_read(key, value)
        return value

    async def look(self, reader: Callable[[Any, str], Any], key: str) -> str | None:
        """Like `read`, but without recording the call."""
        try:
            value = await awaited(reader(self.wrapped, key), self.seconds)
        except Exception as error:
            value = f"<{type(error).__name__}: {error}>"
        return None if value is None else str(value)

    def record_read(self, key: str, value: str | None) -> None:
        """Record the result of a read."""
        self._record(key, f"read {key}", repr(value))

    async def close(self) -> None:
        """Close the store, if it has a `close` method."""
        if self.has("close"):
            await self._call("close", "close", "")

    async def _step(self, work: str, request: OperationRequest) -> StepResult:
        about = request.transaction_id
        call = f"{work} {about}/{request.operation_id} {plain(request.operation)}"
        found = await self._call(f"{work}_operation", call, about, request)
        if isinstance(found, _NoResponse):
            # `Permanent` means that the operation had no effect and never will.
            is_final = isinstance(found.error, Permanent)
            return StepResult("FAILED" if is_final else "UNKNOWN", retryable=not is_final)
        status = self._checked_status(call, about, found, "status", STATUSES)
        result = getattr(found, "result", None)
        try:
            values_to_json(result, "the result")
        except ValueError as error:
            self._record(about, call, str(error))
            status = "a result that cannot be serialized"
        return StepResult(status, result, bool(getattr(found, "retryable", True)))

    async def _call(self, method: str, call: str, about: str, *arguments: Any) -> Any:
        found = own_method(self.wrapped, method)
        if found is None:
            self._record(about, call, f"the store has no {method}()")
            return _NoResponse(None)
        try:
            # A service also runs sync methods in threads.
            started = found(*arguments) if is_async(found) else asyncio.to_thread(found, *arguments)
            answer = await awaited(await with_timeout(started, self.seconds), self.seconds)
        except asyncio.TimeoutError:
            self._record(about, call, f"no response within {self.seconds:g} s")
            return _NoResponse(None)
        except Exception as error:
            self._record(about, call, f"raised {type(error).__name__}: {error}")
            return _NoResponse(error)
        return answer

    def _checked_status(
        self, call: str, about: str, answer: Any, field: str, allowed: tuple[str, ...]
    ) -> str:
        """Return a response's vote or status, if it is one of the allowed values."""
        if isinstance(answer, _NoResponse):
            return "UNKNOWN"
        word = getattr(answer, field, None)
        reason = getattr(answer, "reason", None) or getattr(answer, "error_message", None)
        if word not in allowed:
            self._record(about, call, f"{answer!r}, whose {field} is not one of {allowed}")
            return f"no {field}"
        self._record(about, call, f"{word} ({reason})" if reason else str(word))
        return str(word)

    def _record(self, about: str, call: str, answer: str) -> None:
        self.history.append(Call(about, call, answer))


@dataclass(frozen=True)
class _NoResponse:
    error: Exception | None


def plain(operation: dict[str, Any]) -> str:
    """Describe an operation briefly, omitting the fields that the kit adds."""
    rest = {name: value for name, value in operation.items() if name not in _ADDED}
    return " ".join([str(operation.get("type")), *(f"{name}={rest[name]!r}" for name in rest)])


_ADDED = ("type", "store", "operation_id", "compensation")
