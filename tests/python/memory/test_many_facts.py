"""A transaction that changes many facts requests their locks together, unless one is in use."""

from __future__ import annotations

import asyncio

import pytest

from servers.journal_databases import journal_dsn
from unanimity import CoordinationService, LockLost, LockType, SqliteStore
from unanimity._backends.locks.native import NativeLockManager
from unanimity._coordination.block_requests import KeyGuard
from unanimity._engine import guard_of
from unanimity.memory import Memory
from waiting import until

IDS = [f"fact{number:02}" for number in range(30)]


@pytest.fixture(params=["file", "postgres"])
async def memory(request, tmp_path):
    is_file = request.param == "file"
    journal = tmp_path / "j.db" if is_file else journal_dsn(request.getfixturevalue("postgres"))
    rows = SqliteStore(tmp_path / "rows.db")
    async with (
        CoordinationService({"rows": rows}, journal=journal) as service,
        Memory(rows, service=service, history=True) as memory,
    ):
        yield memory


@pytest.fixture
async def proposal(memory):
    async def add(tx):
        for id in IDS:
            await memory.put(id, "tea", tx=tx)

    draft = memory.service.draft("Add facts")
    await draft.add(add)
    await draft.propose("editors")
    [proposal] = await memory.service.drafts("editors")
    return proposal


@pytest.fixture
def requests(monkeypatch):
    """The facts' locks in each request to the lock manager."""
    seen, acquire = [], NativeLockManager._acquire_many

    def noted(self, wishes, *arguments, **named):
        if facts := [name for name, _ in wishes if "/fact/" in name]:
            seen.append(facts)
        return acquire(self, wishes, *arguments, **named)

    monkeypatch.setattr(NativeLockManager, "_acquire_many", noted)
    return seen


def lock_of(memory, id):
    return memory._stores.locks.name("fact", id)


async def holders(memory, id):
    return await memory.service._built_in_locks().check_lock_status(lock_of(memory, id))


async def stored(memory):
    return [id for id in IDS if await memory.get(id)]


async def test_an_approval_and_a_revert_lock_their_facts_together(memory, proposal, requests):
    async def is_unlocked():
        return not await memory.service.locks()

    await proposal.approve(by="bob")
    assert list(map(len, requests)) == [1, 29]
    assert await stored(memory) == IDS
    await until(is_unlocked)
    [change] = await memory.changes(limit=1)
    await memory.revert(change)
    # A revert first takes its turn among the writes.
    assert list(map(len, requests)) == [1, 29, 30, 1, 29]
    assert await stored(memory) == []


async def test_a_transaction_that_waits_for_a_fact_holds_only_the_earlier_ones(
    memory, proposal, requests
):

    manager = memory.service._built_in_locks()
    async with manager.lock(lock_of(memory, IDS[10]), LockType.EXCLUSIVE, "other"):
        approving = asyncio.ensure_future(proposal.approve(by="bob"))
        await until(lambda: [lock_of(memory, IDS[10])] in requests)
        assert [id for id in IDS if await holders(memory, id)] == IDS[:11]
    await approving
    assert await stored(memory) == IDS


async def test_a_fact_with_a_guard_is_locked_on_its_own(memory, proposal, monkeypatch):
    seen, earlier = {}, KeyGuard.earlier_requests

    async def noted(self, timeout):
        if self._lock_name == lock_of(memory, IDS[10]):
            seen.update({id: len(await holders(memory, id)) for id in IDS[10:]})
        return await earlier(self, timeout)

    monkeypatch.setattr(KeyGuard, "earlier_requests", noted)
    guard = guard_of(lock_of(memory, IDS[10]))
    async with memory.service._built_in_locks().lock(guard, LockType.INTENT_EXCLUSIVE, "other"):
        await proposal.approve(by="bob")
    assert seen == {id: int(id == IDS[10]) for id in IDS[10:]}
    assert await stored(memory) == IDS


async def test_the_loss_of_any_of_the_locks_stops_the_transaction(memory):
    with pytest.raises(LockLost) as raised:
        async with memory.service.transaction() as tx:
            await memory._editor.part_of(tx).read(IDS)
            await memory.put(IDS[0], "tea", tx=tx)
            [held] = await holders(memory, IDS[20])
            manager = memory.service._built_in_locks()
            assert await manager.release_lock(held.lock_id, held.requester_id)
    assert raised.value.lock_id == held.lock_id
    assert await stored(memory) == []
