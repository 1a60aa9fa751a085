"""Repeats a two-phase commit request after temporary failures, for `service.retry(request)`.

Invariant: the next id is used only once the journal has recorded the abort of the previous one, so
at most one attempt commits. Earlier attempts are submitted again, which compares their requests.
"""

from __future__ import annotations

from contextlib import suppress
from copy import copy
from typing import TYPE_CHECKING

from ..._base.formatting import enum_value
from ..._base.ids import ID_CHARACTERS_MAX
from ..._exceptions import ConsensusError, InvalidRequest, JournalError
from ..._types import CoordinationRequest, CoordinationResult, Outcome
from ..._values.capture import snapshot
from ..adapters import converted_request
from .retry_attempts import LATER_KEY, Attempts

if TYPE_CHECKING:
    from ..service import ServiceCore

# These end a call although a later attempt may succeed.
_FINAL = ("transaction.aborted.requested", "transaction.aborted.closed")


class RequestRetry(Attempts):
    """The attempts of one request."""

    def __init__(self, service: ServiceCore, request: object, limit: int, *others: object) -> None:
        """Copy the request, so that all attempts do the same work. `others` must all be None."""
        if isinstance(request, str) or any(it is not None for it in others):
            raise TypeError(
                "retry() requires either an id and a function, or a request, which has its own "
                "timeout_seconds and metadata"
            )
        if not isinstance(request, CoordinationRequest):
            request = converted_request(request)
        super().__init__(service, request.coordination_id, limit, {})
        if (kind := enum_value(request.coordination_type)) != "two_phase_commit":
            raise InvalidRequest(
                f"retry() requires a two-phase commit, but the request has the type {kind!r}",
                coordination_id=self._id,
                hint="pass it to coordinate_transaction()",
            )
        self._request = copy(request)
        for name in ("participating_stores", "operations", "metadata"):
            setattr(self._request, name, snapshot(getattr(request, name)))

    async def continues_after(self, result: CoordinationResult) -> bool:
        """Wait until the next attempt may start, or return False if `result` ends the call."""
        is_aborted = result.outcome is Outcome.ABORTED
        if result.failure is None or result.failure.kind == "duplicate":
            return False
        if is_aborted and result._is_repeated:
            # Even after a permanent failure, an earlier call may have committed under a later id.
            self._number += 1
            return True
        self._remaining -= 1
        if self._remaining <= 0 or not result.failure.is_temporary or result.code in _FINAL:
            return False
        await self._backoff.sleep()
        # Unless its abort is known to be recorded, the id can still commit, and is used again.
        with suppress(JournalError, ConsensusError):
            status = await self._service._status_of(self._next_id()) if is_aborted else None
            if status is not None and status.outcome is Outcome.ABORTED and status.failure:
                self._number += status.failure.kind != "duplicate"
        return True

    def request(self) -> CoordinationRequest:
        """Return the request for the next attempt."""
        request = copy(self._request)
        if self._number == 1:
            return request
        request.coordination_id = self._next_id()
        # A repeat is compared with this mark, so an unrelated request with the id is a conflict.
        request.metadata = {**(request.metadata or {}), LATER_KEY: True}
        if len(f"{self._id}:{len(request.operations)}") <= ID_CHARACTERS_MAX:
            # The caller finds `results` under the same ids, whichever attempt commits.
            request.operations = [
                {**it, "operation_id": it.get("operation_id") or f"{self._id}:{index}"}
                for index, it in enumerate(request.operations)
            ]
        return request
