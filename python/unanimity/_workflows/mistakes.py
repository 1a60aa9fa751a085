"""Passes the programming errors of runs to the callers of `result()`, if the journal is in memory.

With such a journal, no other process can continue a parked run, so waiting would be pointless.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any, TypeVar

__all__ = ["Mistakes"]

_Result = TypeVar("_Result")


class Mistakes:
    """The programming error of each parked run."""

    def __init__(
        self, is_wanted: Callable[[], bool], parent_of: Callable[[str], str | None]
    ) -> None:
        """`is_wanted` tells whether the journal is in memory."""
        self._is_wanted, self._parent_of = is_wanted, parent_of
        self._errors: dict[str, asyncio.Future[BaseException]] = {}
        self._final: set[str] = set()

    def _future(self, run_id: str) -> asyncio.Future[BaseException]:
        if run_id not in self._errors:
            self._errors[run_id] = asyncio.get_running_loop().create_future()
        return self._errors[run_id]

    def found(self, run_id: str, error: BaseException, *, is_final: bool) -> None:
        """Report an error. `is_final`: the run is past its pivot, so cancelling cannot end it."""
        if not self._is_wanted():
            return
        if is_final:
            self._final.add(run_id)
        affected: str | None = run_id
        # The parents of the run cannot finish either.
        while affected is not None:
            if not self._future(affected).done():
                self._future(affected).set_result(error)
            affected = self._parent_of(affected)

    def forget(self, run_id: str) -> None:
        """Drop the error of a run that was cancelled or retried, so that `result()` waits again."""
        future = self._errors.get(run_id)
        if future is not None and future.done() and run_id not in self._final:
            del self._errors[run_id]

    async def unless_found(self, run_id: str, ending: Awaitable[_Result]) -> _Result:
        """Wait for `ending`, or raise the run's programming error."""
        mistake, ended = self._future(run_id), asyncio.ensure_future(ending)
        try:
            either: set[asyncio.Future[Any]] = {ended, mistake}
            await asyncio.wait(either, return_when=asyncio.FIRST_COMPLETED)
            if not ended.done():
                raise mistake.result()
            result = ended.result()
            self._errors.pop(run_id, None)
            return result
        finally:
            ended.cancel()
