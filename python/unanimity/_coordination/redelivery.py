"""Redelivers a decision to the stores that rejected it, after the cause has been fixed.

After a manual repair, it discards what those stores still hold instead.
Invariant: only the stores that rejected the decision are called.
"""

from __future__ import annotations

from inspect import isawaitable, iscoroutinefunction
from typing import TYPE_CHECKING, Any

from .._base.timeouts import with_timeout
from .._exceptions import InvalidRequest
from .._stores.staged.duties import in_thread
from .._types import CoordinationType, TransactionState

if TYPE_CHECKING:
    from .service import ServiceCore

_RESPONSE_TIMEOUT_SECONDS = 30


async def deliver_again(service: ServiceCore, coordination_id: str) -> tuple[str, str]:
    """Redeliver the decision. Returns "commit" or "abort", and the stores that were retried.

    Raises InvalidRequest with the store's message if a store rejects the decision again.
    """
    record = await service.describe(coordination_id)
    refused = (
        [] if record is None else [it.store for it in record.stores or () if not it.acknowledged_at]
    )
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


async def discard_held(service: ServiceCore, coordination_id: str) -> None:
    """Discard the rejected changes of a commit, so that nothing can apply them over a repair."""
    record = await service.describe(coordination_id)
    if (
        record is None
        or record.completed_at is not None
        or record.coordination_type is not CoordinationType.TWO_PHASE_COMMIT
        or record.decision != "COMMIT"
    ):
        return
    try:
        # The engine accepts the opposite outcome only once every store has responded.
        (await service._ready()).preview(coordination_id, "abort")
    except InvalidRequest:
        raise InvalidRequest(
            f"the commit of '{coordination_id}' is still being sent to a store; wait until every "
            "store has responded",
            coordination_id=coordination_id,
        ) from None
    done = {it.store for it in record.stores if it.acknowledged_at}
    for name in (it for it in record.participating_stores if it not in done):
        store = service.stores.get(name)
        if (prepared := getattr(store, "list_prepared_transactions", None)) is None:
            continue
        try:
            if coordination_id in await _call(prepared):
                answer = await _deliver(store, "abort", coordination_id)
                if coordination_id in await _call(prepared):
                    raise InvalidRequest(f"it returned {answer!r}")
        except Exception as error:
            raise InvalidRequest(
                f"store '{name}' could not discard the change that it rejected: {error!r}",
                coordination_id=coordination_id,
                store=name,
            ) from error


async def _deliver(store: Any, outcome: str, coordination_id: str) -> Any:
    """Call a store's commit or abort method, sync or async, and return its response."""
    method = getattr(store, f"{outcome}_transaction", None)
    if method is None:
        raise InvalidRequest(
            "cannot resend the decision, because this service does not have the store that "
            "rejected it; retry from a service that has that store"
        )
    return await _call(method, coordination_id)


async def _call(method: Any, *arguments: str) -> Any:
    call = method(*arguments) if iscoroutinefunction(method) else in_thread(method, *arguments)
    answer = await with_timeout(call, _RESPONSE_TIMEOUT_SECONDS)
    return await answer if isawaitable(answer) else answer
