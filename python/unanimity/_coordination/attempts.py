"""Retries a function in a transaction until an attempt commits, all under one logical id.

An aborted id stays aborted, so each later attempt gets a new id derived from the first. Invariants:
at most one attempt commits, regardless of how many callers retry and how often; the function's
return value is journaled with the commit, and a repeated call returns it without making another
attempt.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from hashlib import sha256
from itertools import count
from typing import TYPE_CHECKING, Any

from .._base.arguments import checked_text
from .._engine import RESULT_KEY
from .._exceptions import (
    InvalidRequest,
    InvalidUse,
    LockError,
    TransactionAborted,
    TransactionInDoubt,
    UnanimityError,
)
from .._types import CoordinationResult, Outcome
from .._values.capture import snapshot
from .retries import Backoff, Recover, retry

if TYPE_CHECKING:
    from .service import ServiceCore
    from .service_locks import ServiceLock
    from .transaction import Transaction

__all__ = ["ANSWER_KEY", "COMMITTED_BEFORE", "Attempts", "IdLock", "attempt_id", "is_misuse"]

ANSWER_KEY = RESULT_KEY
# A store remembers a commit that a restored journal lacks. A new id would repeat the work.
COMMITTED_BEFORE = "transaction.aborted.committed_before"
_BACKOFF_SECONDS = (0.01, 1.0)
_ID_MAX = 128
_LOCK_ATTEMPTS = 10
_LOCK_SECONDS = (0.2, 0.5)
_RETRIED_ERRORS = (TransactionAborted, TransactionInDoubt, LockError)


def attempt_id(coordination_id: str, number: int) -> str:
    """Return the id of the nth attempt, counting from 1."""
    id = coordination_id if number == 1 else f"{coordination_id}~{number}"
    if len(id) <= _ID_MAX or number == 1:
        return id
    return f"{id[: _ID_MAX // 2]}-{sha256(id.encode()).hexdigest()[:32]}~{number}"


def is_misuse(error: BaseException) -> bool:
    """Whether a programming error, such as committing an enlisted connection, caused an abort."""
    is_final = isinstance(error, TransactionAborted) and not error.retryable
    return is_final and isinstance(error.__cause__, InvalidUse)


class Attempts:
    """The attempts for one id, including those of other processes and earlier calls."""

    def __init__(
        self,
        service: ServiceCore,
        coordination_id: str,
        limit: int,
        options: dict[str, Any],
    ) -> None:
        """Set the maximum number of attempts for this call, and the transaction options."""
        if not isinstance(limit, int) or limit < 1:
            raise InvalidRequest(f"attempts must be a positive integer, got {limit!r}")
        self._service = service
        self._id = checked_text(coordination_id, "coordination_id")
        self._remaining = limit
        self._options = snapshot(options)
        self._number = 1
        self._backoff = Backoff(*_BACKOFF_SECONDS)
        self.answer: Any = None
        """The function's return value in the committed attempt, as recorded."""
        self.is_committed = False
        """Whether an attempt was found in the journal to have committed."""

    def _next_id(self) -> str:
        return attempt_id(self._id, self._number)

    async def read_earlier(self) -> None:
        """Find out whether an attempt has committed. Waits for attempts that are still running."""
        while not self.is_committed and (result := await self._status()) is not None:
            await self._follow(result)

    async def run(
        self, attempt: Callable[[], Awaitable[None]], recover: Recover | None = None
    ) -> None:
        """Call `attempt` until one has committed. `recover` may wrap the method of that name."""

        async def unless_committed() -> None:
            if not self.is_committed:
                await attempt()

        await retry(unless_committed, recover or self.recover)

    async def _status(self) -> CoordinationResult | None:
        return await self._service._status_of(self._next_id())

    async def _follow(self, result: CoordinationResult) -> None:
        """Read the answer of an attempt that has committed, or else advance to the next id."""
        if result.outcome is Outcome.UNKNOWN:
            result = await self._service._end_of(result.coordination_id)
        if result.outcome is Outcome.ABORTED and result.code != COMMITTED_BEFORE:
            self._number += 1
            return
        result.raise_for_state()
        record = await self._service.describe(result.coordination_id)
        self.answer = None if record is None else record.metadata.get(ANSWER_KEY)
        self.is_committed = True

    def answer_of(self, work: Callable[..., Any]) -> Any:
        """Return the result of the committed attempt, decoded by the annotation of `work`."""
        if not self.is_committed:
            return self.answer
        from .._values.calls import read_result

        return read_result(work, self.answer)

    def record_answer(self, transaction: Transaction, work: Any, answer: Any) -> None:
        """Record the return value of `work` along with its type, for `answer_of`."""
        from .._values.calls import record_result

        self.record(transaction, record_result(work, answer))
        self.answer = answer

    def transaction(self) -> Transaction:
        """Return the transaction for the next attempt."""
        self._remaining -= 1
        return self._service.transaction(self._next_id(), **self._options)

    def record(self, transaction: Transaction, answer: Any) -> None:
        """Record the function's return value as part of the commit."""
        self.answer = answer
        if answer is not None:
            request = transaction._request
            request.metadata = {**request.metadata, ANSWER_KEY: answer}

    async def recover_unless_aborted(self, error: Exception) -> None:
        """Like `recover`, for `service.retry`: an attempt that was aborted on request is final."""
        if isinstance(error, TransactionAborted) and error.code == "transaction.aborted.requested":
            raise error
        try:
            await self.recover(error)
        except TransactionAborted as last:
            if last is error and last.retryable:
                # Another caller of this id may still commit, so a new id would repeat the work.
                last.hint = "to try again, call retry() with the same id"
            raise

    async def recover(self, error: Exception) -> None:
        """Find the attempt that has committed despite `error`, wait for the next, or re-raise."""
        is_conflict = isinstance(error, UnanimityError) and error.code == "request.conflict"
        if is_misuse(error) or not (is_conflict or isinstance(error, _RETRIED_ERRORS)):
            raise error
        if (result := await self._status()) is not None:
            # The result belongs to this attempt, or to another process retrying the same id.
            await self._follow(result)
        elif isinstance(error, TransactionAborted) and not error.retryable:
            raise error
        if not self.is_committed:
            if self._remaining <= 0:
                raise error
            await self._backoff.sleep()


class IdLock:
    """An async context manager that serializes retries of an id across all processes."""

    def __init__(self, service: ServiceCore, coordination_id: str) -> None:
        """Derive the lock name from the id. The lock comes from the service's lock manager."""
        self._service = service
        self._name = f"retry/{checked_text(coordination_id, 'coordination_id')}"
        self._lock: ServiceLock | None = None

    def new_lock(self) -> ServiceLock:
        """Return a new object for the lock."""
        return self._service.lock(self._name, timeout_seconds=None)

    async def __aenter__(self) -> IdLock:
        failures, backoff = count(1), Backoff(*_LOCK_SECONDS)

        async def acquire() -> ServiceLock:
            lock = self.new_lock()
            await lock.__aenter__()
            return lock

        async def recover(error: Exception) -> None:
            # The process that hosted the lock table may have died.
            if not isinstance(error, LockError) or next(failures) == _LOCK_ATTEMPTS:
                raise error
            await backoff.sleep()

        self._lock = await retry(acquire, recover)
        return self

    async def __aexit__(self, *error: object) -> None:
        assert self._lock is not None, "__aexit__ is only called after __aenter__"
        # The lock only saves other callers a wasted attempt, so losing it is harmless.
        with suppress(LockError):
            await self._lock.__aexit__(None, None, None)
