"""Retries a function in a transaction until an attempt commits, all under one logical id.

An aborted id stays aborted, so each later attempt gets a new id derived from the first. Invariants:
at most one attempt commits, regardless of how many callers retry and how often; the function's
return value is journaled with the commit, and a repeated call returns it without making another
attempt.
"""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable
from contextlib import suppress
from hashlib import sha256
from itertools import count
from typing import TYPE_CHECKING, Any

from ..._base.arguments import checked_text
from ..._base.ids import ID_CHARACTERS_MAX
from ..._engine import RESULT_KEY
from ..._exceptions import (
    ConsensusError,
    InvalidRequest,
    InvalidUse,
    JournalError,
    LockError,
    TransactionAborted,
    TransactionInDoubt,
    UnanimityError,
)
from ..._stores import own_method
from ..._types import _ANOTHER_ID, CoordinationResult, Outcome
from ..._values.capture import snapshot
from ..internals import Internals
from .earlier_changes import EarlierChanges
from .retry_loop import Backoff, Recover, retry

if TYPE_CHECKING:
    from ..inspection import ServiceInspection
    from ..service import ServiceCore
    from ..service_locks import ServiceLock
    from .block import Transaction

ANSWER_KEY = RESULT_KEY
# A store remembers a commit that a restored journal lacks. A new id would repeat the work.
COMMITTED_BEFORE = "transaction.aborted.committed_before"
# The `metadata` key that says whether an id such as `x~2` is that of a later attempt of `retry`.
LATER_KEY = "unanimity.later_attempt"
_LATER_ID = re.compile(r"~\d+$")
_BACKOFF_SECONDS = (0.01, 1.0)
_LOCK_ATTEMPTS = 10
_LOCK_SECONDS = (0.2, 0.5)
_RETRIED_ERRORS = (TransactionAborted, TransactionInDoubt, LockError)


def attempt_id(coordination_id: str, number: int) -> str:
    """Return the id of the nth attempt, counting from 1."""
    id = coordination_id if number == 1 else f"{coordination_id}~{number}"
    if len(id) <= ID_CHARACTERS_MAX or number == 1:
        return id
    return f"{id[: ID_CHARACTERS_MAX // 2]}-{sha256(id.encode()).hexdigest()[:32]}~{number}"


async def is_later_attempt(service: ServiceInspection, coordination_id: str, number: int) -> bool:
    """Whether the coordination with the id of the nth attempt is one, and not another caller's."""
    later = await service._describe(attempt_id(coordination_id, number))
    if later is None or LATER_KEY in later.metadata:
        return later is None or bool(later.metadata[LATER_KEY])
    # Earlier releases did not mark their attempts.
    first = await service._describe(coordination_id)
    return first is None or first.created_at <= later.created_at


def is_misuse(error: BaseException) -> bool:
    """Whether a programming error, such as committing an enlisted connection, caused an abort."""
    is_final = isinstance(error, TransactionAborted) and not error.retryable
    return is_final and isinstance(error.__cause__, InvalidUse)


class Attempts:
    """The attempts for one id, including those of other processes and earlier calls."""

    _latest: Transaction | None = None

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
        status_of = self._service._status_of
        while not self.is_committed and (result := await status_of(self._next_id())) is not None:
            await self._follow(result)

    async def run(
        self, attempt: Callable[[], Awaitable[None]], recover: Recover | None = None
    ) -> None:
        """Call `attempt` until one has committed. `recover` may wrap the method of that name."""

        async def unless_committed() -> None:
            if not self.is_committed:
                await attempt()

        await retry(unless_committed, recover or self.recover)

    async def _follow(self, result: CoordinationResult) -> None:
        """Read the answer of an attempt that has committed, or else advance to the next id."""
        if result.outcome is Outcome.UNKNOWN:
            result = await self._service._end_of(result.coordination_id)
        if result.outcome is Outcome.ABORTED and result.code != COMMITTED_BEFORE:
            self._number += 1
            return
        result.raise_for_state()
        record = await self._service._describe(result.coordination_id)
        self.answer = None if record is None else record.metadata.get(ANSWER_KEY)
        self.is_committed = True

    def transaction(self) -> Transaction:
        """Return the transaction for the next attempt."""
        self._remaining -= 1
        self._latest = self._service.transaction(self._next_id(), **self._options)
        return self._latest

    def record(self, transaction: Transaction, answer: Any) -> None:
        """Record the function's return value as part of the commit."""
        self.answer = answer
        if answer is not None:
            request = transaction._request
            request.metadata = {**request.metadata, ANSWER_KEY: answer}

    async def recover(self, error: Exception) -> None:
        """Find the attempt that has committed despite `error`, wait for the next, or re-raise."""
        is_conflict = isinstance(error, UnanimityError) and error.code == "request.conflict"
        if is_misuse(error) or not (is_conflict or isinstance(error, _RETRIED_ERRORS)):
            try:
                raise error
            finally:
                # A cycle through the traceback would keep the function's variables alive.
                del error
        if (result := await self._service._status_of(self._next_id())) is not None:
            # The result belongs to this attempt, or to another process retrying the same id.
            await self._follow(result)
        elif isinstance(error, TransactionAborted) and not error.retryable:
            raise error
        if not self.is_committed:
            if self._remaining <= 0:
                raise error
            if self._latest is not None and self._latest._unseen is not None:
                await self._latest._unseen.wait(self._service)
            await self._backoff.sleep()


class Retry(Attempts):
    """The attempts of `service.retry`, whose id and function are the user's."""

    def __init__(self, work: object, *arguments: Any) -> None:
        """Take the function, and the arguments of `Attempts`."""
        super().__init__(*arguments)
        self._earlier = EarlierChanges(work)

    async def read_earlier(self) -> None:
        """Also find out whether the function's connection has uncommitted writes."""
        await super().read_earlier()
        if self.is_committed:
            await Internals(self._service).check_repeat(self._next_id(), has_committed=True)
        else:
            await self._earlier.ask()

    async def _follow(self, result: CoordinationResult) -> None:
        if self._number > 1:
            is_own = await is_later_attempt(self._service, self._id, self._number)
        elif _LATER_ID.search(self._id):
            first = await self._service._describe(self._id)
            is_own = first is None or not first.metadata.get(LATER_KEY)
        else:
            is_own = True
        if not is_own:
            raise InvalidRequest(
                f"retry() cannot use the id {self._next_id()!r}, because another request has it; "
                "no changes were made",
                coordination_id=self._id,
                hint="the attempts of 'x' are named 'x~2', 'x~3' and so on; use other ids",
            )
        await super()._follow(result)

    def transaction(self) -> Transaction:
        """Return the transaction for the next attempt."""
        if self._latest is not None and self._earlier.first is None:
            self._earlier.first = self._latest._enlisted
        transaction = super().transaction()
        if _LATER_ID.search(transaction.coordination_id):
            request = transaction._request
            request.metadata = {**request.metadata, LATER_KEY: self._number > 1}
        return transaction

    def answer_of(self, work: Callable[..., Any]) -> Any:
        """Return the result of the committed attempt, decoded by the annotation of `work`."""
        if not self.is_committed:
            return self.answer
        from ..._values.calls import read_result

        return read_result(work, self.answer)

    def record_answer(self, transaction: Transaction, work: Any, answer: Any) -> None:
        """Record the return value of `work` along with its type, for `answer_of`."""
        from ..._values.calls import record_result

        if self._earlier.may_be_missing_in(transaction._enlisted):
            raise InvalidUse(
                "the enlisted connection may have had changes from before retry() was called, "
                "which an aborted attempt has rolled back; no changes were made",
                coordination_id=self._id,
                hint="enlist before the first change, and commit earlier ones before retry()",
            )
        request = transaction._request
        request.metadata = {**request.metadata, ANSWER_KEY: record_result(work, answer)}
        if not request.operations and transaction._enlisted is None:
            # A request needs a store, which votes read-only.
            request.participating_stores = _store_for_result(self._service.stores)
            request.consistency_level = "session"
        self.answer = answer

    async def recover_unless_aborted(self, error: Exception) -> None:
        """Like `recover`, but an attempt that was aborted on request is final."""
        if isinstance(error, TransactionAborted) and error.code == "transaction.aborted.requested":
            raise error
        enlisted = None if self._latest is None else self._latest._enlisted
        if isinstance(error, UnanimityError) and enlisted and await enlisted.may_have_committed():
            error.hint = (
                "the function may have committed the enlisted connection itself, so it was not "
                "repeated; if it never does, call retry() with the same id"
            )
            raise error
        try:
            await self.recover(error)
        except TransactionAborted as last:
            if last is error and (last.retryable or last.hint == _ANOTHER_ID):
                # Another caller of this id may still commit, so a new id would repeat the work.
                last.hint = "to try again, call retry() with the same id"
            raise
        except (JournalError, ConsensusError) as outage:
            if isinstance(error, TransactionInDoubt):
                # The attempt may have committed, which the error of a later read would conceal.
                raise error from outage
            raise


def _store_for_result(stores: dict[str, Any]) -> list[str]:
    """Choose a store that can vote, preferably one that has no code of the user."""
    able = [name for name, it in stores.items() if own_method(it, "prepare_transaction")]
    return sorted(able, key=lambda name: not hasattr(stores[name], "_native"))[:1]


class IdLock:
    """An async context manager that serializes retries of an id across all processes."""

    def __init__(self, service: ServiceCore, coordination_id: str) -> None:
        """Derive the lock name from the id. The lock comes from the service's lock manager."""
        self._service = service
        self._name = f"retry/{checked_text(coordination_id, 'coordination_id')}"
        self._lock: ServiceLock | None = None

    def new_lock(self) -> ServiceLock:
        """Return a new object for the lock."""
        lock = self._service.lock(self._name, timeout_seconds=None)
        # The next caller finds an unfinished attempt in the journal.
        lock.covers = False
        return lock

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
