"""Redelivers a decision to the stores that rejected it, after the cause has been fixed.

Invariant: only the stores that rejected the decision are called.
"""

from __future__ import annotations

from inspect import isawaitable, iscoroutinefunction
from typing import TYPE_CHECKING, Any

from .._base.timeouts import with_timeout
from .._exceptions import InvalidRequest
from .._stores.staged.duties import in_thread
from .._types import TransactionState

if TYPE_CHECKING:
    from .service import ServiceCore

_RESPONSE_TIMEOUT_SECONDS = 30


async def deliver_again(service: ServiceCore, coordination_id: str) -> tuple[str, str]:
    """Redeliver the decision. Returns "commit" or "abort", and the stores that were retried.

    Raises InvalidRequest with the store's message if a store rejects the decision again.
    """
    record = await service._describe(coordination_id)
    refused = [] if record is None else record._rejecting_stores
    if (
        record is None
        or record.completed_at is not None
        or record.state is not TransactionState.FAILED
        or record.decision is None
        or not refused
    ):
        raise InvalidRequest(
            "there is nothing to retry: no store has rejected the commit or abort of "
            f"coordination '{coordination_id}'",
            coordination_id=coordination_id,
        )
    outcome = record.decision.lower()
    for name in refused:
        answer = await _deliver(service.stores.get(name), outcome, coordination_id)
        if getattr(answer, "status", None) != "SUCCESS":
            words = getattr(answer, "error_message", None) or f"it returned {answer!r}"
            raise InvalidRequest(
                f"store '{name}' rejected the decision again: {words}",
                coordination_id=coordination_id,
                store=name,
            )
    return outcome, ", ".join(refused)


async def check_held_here(service: ServiceCore, coordination_id: str) -> None:
    """Refuse to commit a rejected change that only another process's staging area has."""
    record = await service._describe(coordination_id)
    if record is None or record.completed_at is not None or record.decision != "COMMIT":
        return
    for name in record._rejecting_stores:
        staging = getattr(service.stores.get(name), "_staging", None)
        if staging is not None and await in_thread(staging.state, coordination_id) is None:
            raise InvalidRequest(
                f"this process's staging area of store '{name}' does not have the rejected "
                "change; resolve the coordination in the process that runs it",
                coordination_id=coordination_id,
                store=name,
            )


async def _deliver(store: Any, outcome: str, coordination_id: str) -> Any:
    """Call a store's commit or abort method, sync or async, and return its response."""
    method = getattr(store, f"{outcome}_transaction", None)
    if method is None:
        raise InvalidRequest(
            "cannot resend the decision, because this service does not have the store that "
            "rejected it; retry from a service that has that store"
        )
    is_async = iscoroutinefunction(method)
    call = method(coordination_id) if is_async else in_thread(method, coordination_id)
    answer = await with_timeout(call, _RESPONSE_TIMEOUT_SECONDS)
    return await answer if isawaitable(answer) else answer
