"""Detects that an aborted attempt of `retry` has rolled back changes from before the call.

A function may change its connection before it enlists it. Invariant: such changes count as the
function's only if the connection was seen without them, or if the next attempt has them too.
"""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from inspect import getclosurevars
from types import FunctionType, MethodType
from typing import TYPE_CHECKING, Any

from .._values.frame_secrets import attributes_of

if TYPE_CHECKING:
    from .enlist import EnlistedTransaction

_DRIVERS = ("sqlalchemy", "sqlite3", "aiosqlite", "psycopg")
_OBJECTS_MAX = 100


class EarlierChanges:
    """The state of the connections that a function can reach, before its first call."""

    def __init__(self, work: object) -> None:
        """Look at the function's variables and their attributes, without using any connection."""
        from .._drivers.connections import connection_of

        # Each connection, whether it had pending changes, and whether it may have written.
        self._seen: list[tuple[object, bool, bool]] = []
        self.first: EnlistedTransaction | None = None
        waiting = [work]
        for it in waiting:
            # A connection that cannot be examined is treated as one that may have changes.
            with suppress(Exception):
                if any(kind.__module__.startswith(_DRIVERS) for kind in type(it).__mro__):
                    found = connection_of(it)
                    state = bool(found.pending_changes()), found.may_have_written()
                    self._seen.append((found._connection, *state))
                elif len(waiting) < _OBJECTS_MAX:
                    waiting += _referents(it)[:_OBJECTS_MAX]

    def may_be_missing_in(self, later: EnlistedTransaction | None) -> bool:
        """Whether a later attempt may lack changes that the first one has rolled back."""
        if (first := self.first) is None:
            return False
        given = first._connection._connection
        is_new = later is not None and later._connection._connection is not given
        # A function that enlists a new connection each time has opened it itself.
        unseen = (False, False) if is_new else (True, True)
        was_pending, may_have_written = next(
            (it[1:] for it in self._seen if it[0] is given), unseen
        )
        if first.had_written and (was_pending or may_have_written):
            return True
        return was_pending and bool(first.pending - later.pending if later else first.pending)


def _referents(value: Any) -> list[object]:
    if type(value) is FunctionType:
        names = getclosurevars(value)
        return [*names.nonlocals.values(), *(value.__defaults__ or ()), *names.globals.values()]
    if type(value) is MethodType:
        return [value.__self__, value.__func__]
    if type(value) is partial:
        return [value.func, *value.args, *value.keywords.values()]
    is_own = type(value).__module__.startswith("unanimity.")
    return [] if is_own else list(attributes_of(value).values())
