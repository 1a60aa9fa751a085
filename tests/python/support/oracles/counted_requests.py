"""Requests of every type, and a plain model of what their stores and steps must see."""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict
from typing import Any

from unanimity import (
    AbortResult,
    CommitResult,
    CoordinationRequest,
    CoordinationService,
    CoordinationType,
    IStorageStore,
    OperationResult,
    Outcome,
    PrepareResult,
    UnanimityError,
    durable,
)
from waiting import until

EXPECTED = {
    "two_phase_commit": ["prepare left", "prepare right", "commit left", "commit right"],
    "saga_orchestration": ["execute left", "execute right"],
    "eventual_consistency": ["execute left", "execute right"],
    "event_sourcing": ["apply left", "apply right"],
    "workflow": ["step first", "prepare left", "commit left", "step child", "step message"],
}
"""What one request of each kind causes, however often it is sent."""

seen: dict[str, Counter[str]] = defaultdict(Counter)
gates: dict[str, asyncio.Event] = {}
"""The work of these ids waits until their event is set."""


async def _note(id: str, what: str) -> None:
    seen[id][what] += 1
    if id in gates:
        await gates[id].wait()


class CountingStore(IStorageStore):
    """Counts its calls. It has no protection against repeats, so each one shows."""

    def __init__(self, name: str) -> None:
        self.store_name, self.compensable_operations = name, ["put"]

    async def _note(self, id: str, what: str) -> None:
        await _note(id.partition("//")[0], f"{what} {self.store_name}")

    async def prepare_transaction(self, request: Any) -> PrepareResult:
        await self._note(request.transaction_id, "prepare")
        return PrepareResult(self.store_name, "COMMIT")

    async def commit_transaction(self, transaction_id: str) -> CommitResult:
        await self._note(transaction_id, "commit")
        return CommitResult(self.store_name, "SUCCESS")

    async def abort_transaction(self, transaction_id: str) -> AbortResult:
        await self._note(transaction_id, "abort")
        return AbortResult(self.store_name, "SUCCESS")

    async def execute_operation(self, request: Any) -> OperationResult:
        await self._note(request.transaction_id, "execute")
        return OperationResult(self.store_name, "SUCCESS")

    async def compensate_operation(self, request: Any) -> OperationResult:
        await self._note(request.transaction_id, "compensate")
        return OperationResult(self.store_name, "SUCCESS")

    async def apply_event(self, event: Any) -> None:
        # A projection may receive an event again, but then at the same position.
        if (key := (self.store_name, event.stream_id, event.version)) not in _applied:
            _applied.add(key)
            await self._note(event.stream_id, "apply")


_applied: set[tuple[str, str, int]] = set()


@durable.step
async def step(id: str, name: str) -> None:
    await _note(id, f"step {name}")


@durable.workflow
async def child(id: str) -> None:
    await step(id, "child")


@durable.workflow
async def order(id: str) -> str:
    await step(id, "first")
    async with durable.transaction() as tx:
        tx.add("left", "put")
    await child(id)
    await step(id, await durable.receive("name", str))
    return id


def counting_service(journal: str) -> CoordinationService:
    """Create a service, and forget what earlier ones have seen."""
    for state in (seen, gates, _applied):
        state.clear()
    stores = {name: CountingStore(name) for name in ("left", "right")}
    return CoordinationService(stores, journal=journal, workflows=[order, child])


async def _request(service: CoordinationService, kind: str, id: str) -> bool:
    if kind == "workflow":
        run = await service.start_workflow(order, id, id=id)
        was_open = await run.send("name", "message", id="only")
        assert was_open or seen[id]["step message"], "the message is missing"
        return bool(await run.result(timeout=60) == id)
    stores = ["left"] if kind == "event_sourcing" else ["left", "right"]
    operations = [{"store": name, "type": "put", "stream": id} for name in stores]
    request = CoordinationRequest(id, CoordinationType(kind), stores, operations, 60, "session")
    result = await service.coordinate_transaction(request)
    if result.outcome is not Outcome.COMMITTED:
        assert result.code in ("request.journal_unavailable", "journal.unconfirmed"), result
    return result.outcome is Outcome.COMMITTED


async def request_until_done(service: CoordinationService, kind: str, id: str) -> None:
    """Send a request, and repeat it while the journal is unavailable, as a client would."""

    async def has_succeeded() -> bool:
        try:
            return await _request(service, kind, id)
        except UnanimityError as error:
            assert "journal" in error.code, error
            return False

    seen.setdefault(id, Counter())
    await until(has_succeeded, f"the request {id}")


async def check_effects(service: CoordinationService, kind: str) -> None:
    """Check that every request has finished, and has taken effect once."""
    for id in list(seen):
        assert (await service.wait_for(id, 60)).success, id
    expected = Counter(EXPECTED[kind])
    await until(lambda: all(calls >= expected for calls in seen.values()), "all effects")
    await service.close()
    wrong = {id: calls for id, calls in seen.items() if calls != expected}
    assert seen
    assert not wrong, wrong
