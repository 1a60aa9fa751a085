"""Resolves a caller's id to its outcome, for `wait_for` and `get_coordination_status`.

An id passed to `retry` can have several attempts, and an id written to an outbox starts only after
the user's own transaction commits. Invariant: an aborted attempt is never reported while a later
attempt exists, because the caller would then repeat the work under another id.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from itertools import starmap
from pathlib import Path
from time import time_ns
from typing import TYPE_CHECKING, Any

from .._base.journal_address import shown_journal
from .._base.log import warn_user
from .._base.timeouts import delays, with_timeout
from .._base.workflow_names import RUN_KEY
from .._engine import Coordinator
from .._exceptions import InvalidRequest, UnanimityError
from .._runtime.attempt import CURRENT
from .._types import CoordinationResult, Outcome, TransactionState
from .._values.tracebacks import RemoteTraceback
from .transactions.retry_attempts import attempt_id, is_later_attempt

if TYPE_CHECKING:
    from .inspection import ServiceInspection
    from .service import ServiceCore

_STORES_KEY = "unanimity.stores"
_AFTER_COMMIT_KEY = "unanimity.after_commit"

_POLL_SECONDS = (0.02, 1.0)
_CREATION_SECONDS = 2.0
_OF_FAILED_STEPS = frozenset(
    ("transaction.aborted.step", "transaction.aborting", "saga.parked", "eventual.parked")
)


async def add_recorded_cause(service: ServiceInspection, result: CoordinationResult) -> None:
    """Make `raise_for_state` show the traceback of a step that has failed elsewhere or earlier."""
    if result.code in _OF_FAILED_STEPS and "_cause" not in vars(result):
        # The caller must get its result even if the journal has just become unavailable.
        with suppress(UnanimityError):
            record = await service._describe(result.coordination_id)
            if record is not None and (text := record._traceback):
                vars(result)["_cause"] = RemoteTraceback(text)


async def note_free_id(service: ServiceCore, result: CoordinationResult) -> None:
    """Note if an abort has come before the first record, so that the id can still commit."""
    if result.code == "transaction.aborted.requested":
        # If the journal cannot be read, advise the same id: that can never repeat the work.
        vars(result)["_is_id_free"] = True
        with suppress(UnanimityError):
            known = await service._status_of(result.coordination_id)
            vars(result)["_is_id_free"] = known is None or known.outcome is not Outcome.ABORTED


async def check_repeat(
    service: ServiceCore, coordination_id: str, has_committed: bool
) -> CoordinationResult | None:
    """Return the rejection of a repeated request whose commit one of its stores lacks."""
    coordinator, location = service._coordinator, service._journal_location()
    # Steps and the package's own requests repeat their ids after a crash by design.
    if coordinator is None or CURRENT.get() is not None or coordination_id.startswith("unanimity."):
        return None
    is_unnamed = not service._is_journal_given
    if service._is_journal_in_cluster:
        is_unnamed = service.consensus._chosen_dir is None  # type: ignore[union-attr]
    warns = is_unnamed and not service._has_reported_repeat
    checks = has_committed and any(map(_has_identity, service.stores.values()))
    if location is None or not (warns or checks):
        return None
    try:
        row = await service._call_coordinator(Coordinator.describe, coordination_id)
    except UnanimityError as error:
        message = f"the earlier request with this id could not be read: {error}"
        code = "request.journal_unavailable"
        return await _reject(service, coordination_id, [], code, message) if checks else None
    if row is None:
        return None
    is_own = row["owner"] == coordinator.identity()[1] and row["epoch"] == 1
    journal = shown_journal(location) if service._is_journal_given else Path(location).absolute()
    identities = row["metadata"].get(_STORES_KEY, {})
    others = () if is_own else coordinator.other_stores(row["created_at"], identities)
    stores = {name: it for name, it in service.stores.items() if checks and _has_changed(row, name)}

    async def is_other(name: str, store: Any) -> bool:
        is_new = name in others or await _is_recreated(row, name, store)
        return is_new and not await _may_lose_data(store)

    answers = await asyncio.gather(*starmap(is_other, stores.items()))
    for name, lacks_changes in zip(stores, answers, strict=True):
        if lacks_changes:
            message = (
                f"'{coordination_id}' has committed, according to the journal {journal}, but the "
                f"store '{name}' has been recreated or replaced since, and has no record of it. Do "
                "not simply use a new id: that would repeat the work in the other stores. Correct "
                "the store's path or address, or restore it; to start over, delete the journal too"
            )
            names, code = row["participating_stores"], "request.store_recreated"
            return await _reject(service, coordination_id, names, code, message)
    if warns and not is_own:
        service._has_reported_repeat = True
        warn_user(
            f"'{coordination_id}' got the result of an earlier request from the journal {journal}, "
            "which an earlier service wrote, so no store was called; in tests, pass "
            'journal="memory:". If you rely on this, pass the journal\'s path as journal=, or a '
            "cluster node's as data_dir="
        )
    return None


async def _reject(
    service: ServiceCore, id: str, stores: list[str], code: str, message: str
) -> CoordinationResult:
    result: CoordinationResult = await service._call_coordinator(
        Coordinator.reject, id, stores, code, message
    )
    service._refusals.note(result)
    return result


def _has_identity(store: object) -> bool:
    is_built_in = hasattr(store, "_native") or hasattr(type(store), "_place_of_data")
    return is_built_in and getattr(store, "is_volatile", False) is not True


def _has_changed(row: dict[str, Any], store: str) -> bool:
    """Whether a coordination has written to a store. The journal itself has the events."""
    if row["coordination_type"] == "event_sourcing" or RUN_KEY in row["metadata"]:
        return False
    later = row["metadata"].get(_AFTER_COMMIT_KEY, {}).get("operations", ())
    changes = [*row["operations"], *(it for it in later if it.get("stream") is None)]
    own = (it for it in changes if it.get("store") == store)
    return row["metadata"].get("unanimity.last_resource") == store or any(
        it.get("access") != "read" and it.get("type") != "check" for it in own
    )


async def _is_recreated(row: dict[str, Any], name: str, store: Any) -> bool:
    """Whether a store has been deleted or replaced since a coordination ended.

    The engine knows only what it found at the start. A store's `_read_creation` returns when its
    current data began, in microseconds. That is infinite if it has none, and 0 if it is unknown.
    """
    # An operation with `after_commit` may be the first use of its store, after the end.
    direct = row | {"metadata": row["metadata"] | {_AFTER_COMMIT_KEY: {}}}
    if not (hasattr(type(store), "_read_creation") and _has_changed(direct, name)):
        return False
    ended_at: int = row["completed_at"] or 0
    if not ended_at:
        if row["coordination_type"] != "two_phase_commit":
            return False
        # Its end is recorded lazily, and its stores have voted already.
        ended_at = max(row["updated_at"], time_ns() // 1000)
    try:
        created_at: float = await with_timeout(store._read_creation(), _CREATION_SECONDS)
    except Exception:
        # A repeat gets its result even while a store is unavailable, whatever its driver raises.
        return False
    return created_at > ended_at


async def _may_lose_data(store: Any) -> bool:
    ask = getattr(store, "_may_lose_data", None)
    return not _has_identity(store) or (ask is not None and await ask())


async def end_for_caller(service: ServiceCore, coordination_id: str) -> CoordinationResult:
    """Wait for the final result of an id, following its attempts."""
    result = await _wait_for_first_attempt(service, coordination_id)
    number = 2
    while result.outcome is Outcome.ABORTED:
        known = await service._status_of(attempt_id(coordination_id, number))
        if known is None or not await is_later_attempt(service, coordination_id, number):
            break
        result = await service._end_of(known.coordination_id)
        number += 1
    if not result.success:
        await add_recorded_cause(service, result)
    elif "_follow_ups" in vars(result):
        await _wait_for_follow_ups(service, result)
    return result


async def _wait_for_follow_ups(service: ServiceCore, result: CoordinationResult) -> None:
    """Wait for the operations with `after_commit`, and note in the result if one is not done."""
    for id in vars(result)["_follow_ups"]:
        try:
            later = await service._end_of(id)
        except InvalidRequest as error:
            # It was recorded before its transaction finished, so it has finished and was removed.
            if error.code != "request.not_found":
                raise
            continue
        if not later.success:
            # The transaction has committed nevertheless.
            if later.code == "eventual.parked":
                result.final_state, result.code = TransactionState.COMMITTING, later.code
            else:
                result.code = "transaction.dropped"
            result.error_message = (
                f"the transaction has committed, but in '{id}': {later.error_message}"
            )
            result.operations_completed -= later.operations_failed
            result.operations_failed += later.operations_failed


async def status_for_caller(
    service: ServiceInspection, coordination_id: str
) -> CoordinationResult | None:
    """Return the status of the latest attempt for an id, or None if the id is unknown."""
    found = await service._status_of(coordination_id)
    number = 2
    while found is not None and found.outcome is Outcome.ABORTED:
        later = await service._status_of(attempt_id(coordination_id, number))
        if later is None or not await is_later_attempt(service, coordination_id, number):
            break
        found = later
        number += 1
    if found is not None:
        # `if status:` tests whether the id is known, not whether it has committed.
        found.__dict__["_is_status"] = True
        await add_recorded_cause(service, found)
    return found


async def _wait_for_first_attempt(service: ServiceCore, coordination_id: str) -> CoordinationResult:
    pauses = delays(*_POLL_SECONDS)
    while True:
        try:
            return await service._end_of(coordination_id)
        except InvalidRequest as unknown:
            if unknown.code != "request.not_found":
                raise
            if not await _is_in_outbox(service, coordination_id):
                # The request may have left the outbox in the meantime.
                if await service._status_of(coordination_id) is None:
                    raise
                continue
        await asyncio.sleep(next(pauses))


async def _is_in_outbox(service: ServiceCore, coordination_id: str) -> bool:
    """Whether a request with this id is pending in the outbox of one of the service's stores."""
    from .._stores.sql.outbox import has_outbox, refusal_of
    from ..stores import SqlStore

    for store in service.stores.values():
        # If a query fails, the request may be pending, so the error must reach the caller.
        if isinstance(store, SqlStore) and await has_outbox(store):
            is_there, reason = await refusal_of(store, coordination_id)
            if reason is not None:
                raise InvalidRequest(
                    f"the request is in the outbox, but was rejected: {reason}",
                    coordination_id=coordination_id,
                )
            if is_there:
                return True
    return False
