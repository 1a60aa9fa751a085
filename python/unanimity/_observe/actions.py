"""Records an operator's action before it can take effect.

The first record is marked as unconfirmed. It is replaced once the action has taken effect, and is
removed if the action had none. Invariant: an action does not begin without that record.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from dataclasses import dataclass
from typing import TypeVar

from .._base.contexts import asynccontextmanager, contextmanager
from .._base.log import logger
from .._exceptions import InvalidRequest, UnanimityError

Fields = tuple[str | None, str, str, str]
_Result = TypeVar("_Result")


@dataclass
class Action:
    """What an operator does, to which coordination, and why. The reason may be signed."""

    id: str | None
    did: str
    why: str | None
    who: str | None = None
    has_effect: bool = True

    def returned(self, result: _Result) -> _Result:
        """Pass on a result, which is false if the action had no effect."""
        self.has_effect = bool(result)
        return result

    def fields(self, mark: str = "") -> Fields | None:
        """Return the record, or None if there is nothing to record."""
        fields = self.id, self.did + mark, self.why or "", self.who or ""
        return fields if self.has_effect else None


_UNCONFIRMED = " (unconfirmed)"


@contextmanager
def _confirming() -> Iterator[None]:
    try:
        yield
    except UnanimityError as error:
        logger("unanimity").warning("an operator's action stays unconfirmed: %r", error)


@contextmanager
def recorded(
    write: Callable[[Fields | None, str | None], str | None], action: Action
) -> Iterator[Action]:
    """Perform an action. `write` replaces the record with a key, and returns the new key."""
    key = write(action.fields(_UNCONFIRMED), None)
    try:
        yield action
    except InvalidRequest:
        with _confirming():
            write(None, key)
        raise
    with _confirming():
        write(action.fields(), key)


@asynccontextmanager
async def recorded_async(
    write: Callable[[Fields | None, str | None], Awaitable[str | None]], action: Action
) -> AsyncIterator[Action]:
    """Like `recorded`."""
    key = await write(action.fields(_UNCONFIRMED), None)
    try:
        yield action
    except InvalidRequest:
        with _confirming():
            await write(None, key)
        raise
    with _confirming():
        await write(action.fields(), key)
