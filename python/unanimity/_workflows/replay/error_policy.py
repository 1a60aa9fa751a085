"""Classifies the errors of a run: those that its function receives, and those that it waits out.

Invariant: neither a programming error nor an outage causes a run to be compensated, because neither
means that its work has failed.
"""

from __future__ import annotations

from collections.abc import Container
from traceback import walk_tb

from ..._base.error_groups import members_of
from ..._base.outages import is_outage
from ..._coordination.transactions.retry_attempts import COMMITTED_BEFORE, is_misuse
from ..._exceptions import ConfigError, InvalidUse, ServiceClosed, UnanimityError
from ..._runtime.attempt import is_loop_ending

ABANDONED = "the workflow is no longer waiting for it"
# The interval for polling a step or an unavailable journal.
PAUSE_SECONDS = 0.1
MISTAKES = (
    *(NameError, AttributeError, TypeError, ImportError, SyntaxError, NotImplementedError),
    *(ConfigError, InvalidUse),
)
_JOURNAL_OUTAGES = frozenset(
    ("journal.unavailable", "journal.unconfirmed", "request.journal_unavailable")
)
_PAUSED = "store.paused"
_TAKEN_OVER = "journal.deposed"
# Error codes of transient conditions, after which a transaction is retried.
_TEMPORARY = frozenset(
    (
        *(_PAUSED, "lock.unavailable", "lock.lost", "lock.deadlock", "lock.being_delivered"),
        *(f"transaction.aborted.{why}" for why in ("recovery", "elsewhere", "consensus")),
        *(f"transaction.aborted.{why}" for why in ("lock_timeout", "deadlock", "lock_lost")),
        "transaction.aborted.locks_unavailable",
        "transaction.aborted.queue",
        "transaction.aborted.unseen_repair",
        "request.other_lock_manager",
    )
)


def is_mistake(error: BaseException) -> bool:
    """Whether an error, or any member of an exception group, is a programming error."""
    return any(isinstance(it, MISTAKES) or is_misuse(it) for it in members_of(error))


def uses_foreign_loop(error: BaseException) -> bool:
    """Whether asyncio has rejected a lock, queue or future that belongs to another event loop."""
    return any(map(_is_foreign_loop_error, members_of(error)))


def _is_foreign_loop_error(error: BaseException) -> bool:
    if type(error) is not RuntimeError:
        return False
    # The same error from a step is an ordinary failure. It has no such frame, and no `RunTask`.
    if str(error).endswith("is bound to a different event loop"):
        frames = walk_tb(error.__traceback__)
        return any(frame.f_globals.get("__name__") == "asyncio.mixins" for frame, _ in frames)
    return str(error).startswith("Task <RunTask") and str(error).endswith("a different loop")


def is_journal_outage(error: BaseException) -> bool:
    """Whether the journal is temporarily unavailable."""
    return _has_code(error, _JOURNAL_OUTAGES)


def stops_run(error: BaseException) -> bool:
    """Whether a transaction's error is kept from the function, because it proves no failure."""
    is_unknown = _has_code(error, (COMMITTED_BEFORE, _TAKEN_OVER))
    return is_unknown or is_mistake(error) or is_journal_outage(error)


def is_interruption(error: BaseException) -> bool:
    """Whether this process cannot work on a call right now, for no fault of the call."""
    is_closed = any(isinstance(it, ServiceClosed) for it in members_of(error))
    if is_closed or is_loop_ending(error):
        return True
    return _has_code(error, (_PAUSED, _TAKEN_OVER)) or is_journal_outage(error)


def id_is_taken(call_id: str) -> InvalidUse:
    """Return the error for a call whose id belongs to an unrelated coordination."""
    return InvalidUse(
        f"the call needs the id '{call_id}', which another coordination has, possibly of an "
        "earlier run with the same id; abort the run, and start it with another id"
    )


def is_temporary(error: BaseException) -> bool:
    """Whether a transaction failed only because a store or a lock was unavailable."""
    if any(isinstance(it, ServiceClosed) for it in members_of(error)):
        return False
    return any(map(_is_temporary, members_of(error)))


def _is_temporary(error: BaseException) -> bool:
    if _has_code(error, ("transaction.aborted.no_vote",)):
        # A store written in Python can raise any exception.
        return error.__cause__ is None or is_outage(error.__cause__)
    return _has_code(error, _TEMPORARY) or is_outage(error)


def _has_code(error: BaseException, codes: Container[str]) -> bool:
    return any(isinstance(it, UnanimityError) and it.code in codes for it in members_of(error))
