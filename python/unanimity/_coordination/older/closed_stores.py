"""Rejects the new requests that would change the stores of an unfinished protected block.

Those stores may be inconsistent, and only an operator can say which data is right. The engine holds
back the requests in outboxes, whose callers can no longer be told.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

from ..._base.formatting import enum_value
from ..._base.log import logger
from ..._base.paths import exists
from ..._engine import RUN_KEY, check_request
from ..._exceptions import InvalidRequest
from ..._runtime.attempt import IS_ERASING, calling_attempt
from ..._runtime.bridge import in_thread
from ..._types import (
    CoordinationRequest,
    CoordinationResult,
    CoordinationType,
    Failure,
    TransactionState,
)
from .blocks import Block, Blocks

if TYPE_CHECKING:
    from ..service import ServiceCore

_LOG = logger("unanimity")


async def export(files: Blocks) -> None:
    """Export the blocks. If that fails, their stores stay closed, and the next start retries."""
    try:
        await in_thread(files.export)
    except OSError as error:
        _LOG.error("cannot export the unfinished protected blocks in %s: %s", files.saved, error)
    for block in files.unfinished():
        _LOG.warning("%s; %s", block.problem, block.remedy)


async def refusal_of(
    service: ServiceCore, blocks: list[Block], request: CoordinationRequest, enlisted: str | None
) -> CoordinationResult | None:
    """Return the result of a request that must not begin. Drops deleted exports from `blocks`."""
    blocks[:] = [it for it in blocks if any(map(exists, it.paths))]
    if not blocks or IS_ERASING.get():
        return None
    try:
        check_request(request)
    except InvalidRequest:
        # The engine says what is wrong with it.
        return None
    id, changed = request.coordination_id, {enlisted, *await _changed_stores(service, request)}
    if not (met := [it for it in blocks if not changed.isdisjoint(it.stores)]):
        return None
    if await service._describe(id) is not None:
        return None
    if await _start_of_caller(service) < min(it.exported_at for it in met):
        return None
    message, stores = f"{met[0].problem}; {met[0].remedy}", list(request.participating_stores)
    return CoordinationResult(
        *(id, False, TransactionState.FAILED, message, 0, stores, 0, 0, "store.paused"),
        failure=Failure("outage", is_temporary=True),
    )


async def _changed_stores(service: ServiceCore, request: CoordinationRequest) -> set[str]:
    if enum_value(request.coordination_type) == CoordinationType.EVENT_SOURCING.value:
        return set(request.participating_stores)
    changed = {it["store"] for it in request.operations if it.get("type") != "check"}
    with suppress(InvalidRequest):
        plan = await service.explain(request)
        changed -= {it.store for it in plan.stores if it.role == "only reads"}
    return changed


async def _start_of_caller(service: ServiceCore) -> float:
    """Return when the saga or the outermost run began whose step is calling, if there is one."""
    began_at, attempt = float("inf"), calling_attempt()
    id = None if attempt is None or attempt.is_over else attempt.coordination_id
    while id is not None and (record := await service._describe(id)) is not None:
        began_at, id = record.created_at.timestamp(), record.metadata.get(RUN_KEY)
    return began_at
