"""Resolves a caller's id to its outcome, for `wait_for` and `get_coordination_status`.

An id passed to `retry` can have several attempts, and an id written to an outbox starts only after
the user's own transaction commits. Invariant: an aborted attempt is never reported while a later
attempt exists, because the caller would then repeat the work under another id.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from .._base.journal_address import shown_journal
from .._base.log import warn_user
from .._engine import Coordinator
from .._exceptions import InvalidRequest, UnanimityError
from .._runtime.attempt import CURRENT
from .._types import CoordinationResult, Outcome
from .._values.tracebacks import RemoteTraceback
from .transactions.retry_attempts import attempt_id, is_later_attempt

if TYPE_CHECKING:
    from .inspection import ServiceInspection
    from .service import ServiceCore

_POLL_SECONDS = (0.02, 1.0)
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


async def warn_of_repeat(service: ServiceCore, coordination_id: str) -> None:
    """Warn once if an earlier result is from an unnamed journal, or from stores that are gone."""
    coordinator, reported = service._coordinator, service._reported_repeats
    # Steps and the package's own requests repeat their ids after a crash by design.
    if coordinator is None or CURRENT.get() is not None or coordination_id.startswith("unanimity."):
        return
    location, is_unnamed = service._journal_location(), not service._is_journal_given
    if service._is_journal_in_cluster:
        is_unnamed = service.consensus._chosen_dir is None  # type: ignore[union-attr]
    if location is None:
        return
    with suppress(UnanimityError):
        created = {name: at for name, at in coordinator.store_identities() if name not in reported}
        if not created and (not is_unnamed or "" in reported):
            return
        row = await service._call_coordinator(Coordinator.describe, coordination_id)
        if row is None or (row["owner"] == coordinator.identity()[1] and row["epoch"] == 1):
            return
        journal = (
            shown_journal(location) if service._is_journal_given else Path(location).absolute()
        )
        what = (
            f"'{coordination_id}' got the result of an earlier request from the journal {journal}"
        )
        new = [it for it in row["participating_stores"] if created.get(it, 0) > row["created_at"]]
        if new := [it for it in new if it not in reported]:
            reported.update(new, [""])
            warn_user(
                f"{what}, but the store '{new[0]}' has been recreated since, and lacks its "
                "changes; to start over, delete the journal's files too, or use a new id"
            )
        elif is_unnamed and "" not in reported:
            reported.add("")
            warn_user(
                f"{what}, which an earlier service wrote, so no store was called; in tests, pass "
                'journal="memory:". If you rely on this, pass the journal\'s path as journal=, or '
                "a cluster node's as data_dir="
            )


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
    return result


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
    pause = _POLL_SECONDS[0]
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
        await asyncio.sleep(pause)
        pause = min(2 * pause, _POLL_SECONDS[1])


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
