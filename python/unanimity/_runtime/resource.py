"""`AsyncResource`: the base class of objects that `async with` starts and closes."""

from __future__ import annotations

from types import TracebackType
from typing import TypeVar

_Self = TypeVar("_Self", bound="AsyncResource")


class AsyncResource:
    """An object with idempotent `start()` and `close()` methods."""

    async def start(self) -> None:
        """Open the resource, unless it is already open."""
        raise NotImplementedError

    async def close(self) -> None:
        """Close the resource, unless it is already closed."""
        raise NotImplementedError

    async def __aenter__(self: _Self) -> _Self:
        await self.start()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        await self.close()
