"""Detects that an aborted attempt of `retry` has rolled back changes from before the call.

A function may change its connection before it enlists it. Invariant: on a connection that was seen
before the call or is enlisted again, such changes count as the function's only if the connection
was seen without them, or if the next attempt has them too.
"""

from __future__ import annotations

import gc
from collections import deque
from contextlib import suppress
from contextvars import ContextVar
from functools import partial
from itertools import islice
from types import CellType, FunctionType, MethodType, ModuleType
from typing import TYPE_CHECKING, Any

from ..._runtime.loop_thread import waiting_thread
from ..._values.masking.frame_secrets import attributes_of

if TYPE_CHECKING:
    from ..._stores.drivers.connections import OpenConnection
    from .enlist import EnlistedTransaction

_PLAIN = (str, bytes, int, float, bool, type(None), type, ModuleType)
_DRIVERS = ("sqlalchemy", "sqlite3", "aiosqlite", "psycopg")
_OBJECTS_MAX, _ITEMS_MAX = 200, 16


class EarlierChanges:
    """The state of the connections that a function can reach, before its first call."""

    def __init__(self, work: object) -> None:
        """Look at the function's variables and their attributes, without using any connection."""
        from ..._stores.drivers.connections import connection_of

        # Each connection, whether it had pending changes, and whether it may have written.
        self._seen: dict[int, tuple[OpenConnection, bool, bool]] = {}
        self.first: EnlistedTransaction | None = None
        waiting = [work]
        for it in waiting:
            # A connection that cannot be examined is treated as one that may have changes.
            with suppress(Exception):
                if any(kind.__module__.startswith(_DRIVERS) for kind in type(it).__mro__):
                    found = connection_of(it)
                    state = bool(found.pending_changes()), found.may_have_written()
                    self._seen[id(found._connection)] = (found, *state)
                elif len(waiting) < _OBJECTS_MAX:
                    inner = _referents(it)[:_OBJECTS_MAX]
                    waiting += [one for one in inner if type(one) not in _PLAIN]

    async def ask(self) -> None:
        """Ask the database whether an open transaction has only read."""
        # Of several connections, some may be in use elsewhere.
        if len(self._seen) != 1:
            return
        ((key, (found, was_pending, is_open)),) = self._seen.items()
        if is_open and not (found.is_async and waiting_thread() is not None):
            with suppress(Exception):
                found.check()
                self._seen[key] = found, was_pending, await found.has_written()

    def may_be_missing_in(self, later: EnlistedTransaction | None) -> bool:
        """Whether a later attempt may lack changes that the first one has rolled back."""
        if (first := self.first) is None:
            return False
        given = first._connection._connection
        is_reused = later is not None and later._connection._connection is given
        if not is_reused and id(given) not in self._seen:
            # Nothing shows that the connection existed before the first attempt.
            return False
        _, was_pending, may_have_written = self._seen.get(id(given), (None, True, True))
        if first.had_written and (was_pending or may_have_written):
            return True
        return was_pending and bool(first.pending - later.pending if later else first.pending)


def _referents(value: Any) -> list[object]:
    if type(value) is FunctionType:
        names, scope = value.__code__.co_names, value.__globals__
        used = [scope[name] for name in names if name in scope]
        modules = [vars(it) for it in used if type(it) is ModuleType]
        used += [it[name] for it in modules for name in names if name in it]
        return [*(value.__closure__ or ()), value.__defaults__, value.__kwdefaults__, *used]
    if type(value) is CellType:
        return [value.cell_contents]
    if type(value) is ContextVar:
        return [value.get(None)]
    if type(value) in (dict, list, tuple, set, deque):
        return list(islice(value.values() if type(value) is dict else value, _ITEMS_MAX))
    if hasattr(type(value), "__next__"):
        return gc.get_referents(value)
    if type(value) is MethodType:
        return [value.__self__, value.__func__]
    if type(value) is partial:
        return [value.func, *value.args, *value.keywords.values()]
    is_own = type(value).__module__.startswith("unanimity.")
    return [] if is_own else list(attributes_of(value).values())
