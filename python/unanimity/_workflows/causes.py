"""Classifies the errors of a run: those that its function receives, and those that it waits out.

Invariant: neither a programming error nor an outage causes a run to be compensated, because neither
means that its work has failed.
"""

from __future__ import annotations

from traceback import walk_tb

from .._coordination.attempts import COMMITTED_BEFORE, is_misuse
from .._exceptions import ConfigError, InvalidUse, ServiceClosed, UnanimityError
from .outages import is_outage

__all__ = [
    "ABANDONED",
    "MISTAKES",
    "PAUSE_SECONDS",
    "id_is_taken",
    "is_interruption",
    "is_journal_outage",
    "is_mistake",
    "is_temporary",
    "stops_run",
    "uses_foreign_loop",
]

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
    )
)


def is_mistake(error: BaseException) -> bool:
    """Whether an error, or any member of an exception group, is a programming error."""
    inner = getattr(error, "exceptions", None)
    if isinstance(inner, tuple):
        return any(is_mistake(one) for one in inner)
    return isinstance(error, MISTAKES) or is_misuse(error)


def uses_foreign_loop(error: BaseException) -> bool:
    """Whether asyncio has rejected a lock, queue or future that belongs to another event loop."""
    inner = getattr(error, "exceptions", None)
    if isinstance(inner, tuple):
        return any(uses_foreign_loop(one) for one in inner)
    if type(error) is not RuntimeError:
        return False
    # The same error from a step is an ordinary failure. It has no such frame, and no `RunTask`.
    if str(error).endswith("is bound to a different event loop"):
        frames = walk_tb(error.__traceback__)
        return any(frame.f_globals.get("__name__") == "asyncio.mixins" for frame, _ in frames)
    return str(error).startswith("Task <RunTask") and str(error).endswith("a different loop")


def is_journal_outage(error: BaseException) -> bool:
    """Whether the journal is temporarily unavailable."""
    return _code_of(error) in _JOURNAL_OUTAGES


def stops_run(error: BaseException) -> bool:
    """Whether a transaction's error is kept from the function, because it proves no failure."""
    is_unknown = _code_of(error) in (COMMITTED_BEFORE, _TAKEN_OVER)
    return is_unknown or is_mistake(error) or is_journal_outage(error)


def is_interruption(error: BaseException) -> bool:
    """Whether this process cannot work on a call right now, for no fault of the call."""
    is_paused_or_replaced = _code_of(error) in (_PAUSED, _TAKEN_OVER)
    return is_paused_or_replaced or isinstance(error, ServiceClosed) or is_journal_outage(error)


def id_is_taken(call_id: str) -> InvalidUse:
    """Return the error for a call whose id belongs to an unrelated coordination."""
    return InvalidUse(
        f"the call needs the id '{call_id}', which another coordination has; abort the run, and "
        "start it with another id"
    )


def is_temporary(error: BaseException) -> bool:
    """Whether a transaction failed only because a store or a lock was unavailable."""
    code = _code_of(error)
    if code == "transaction.aborted.no_vote":
        # A store written in Python can raise any exception.
        return error.__cause__ is None or is_outage(error.__cause__)
    return code in _TEMPORARY or is_outage(error)


def _code_of(error: BaseException) -> str | None:
    return error.code if isinstance(error, UnanimityError) else None
