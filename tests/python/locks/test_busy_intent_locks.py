"""Many writers share a store's intent lock, while others lock the whole store."""

import asyncio
import random

import pytest

import suite
from servers.lock_backends import fresh, make_manager
from unanimity import LockType

WRITERS = 60


@pytest.mark.parametrize("kind", ["postgres", "zookeeper"])
async def test_conflicting_locks_are_exclusive_and_their_tokens_increase(kind, request):
    chance, store = random.Random(suite.seed()), fresh()
    held, highest, grants = {}, {}, asyncio.Queue()
    is_done = False

    async def hold(manager, name, mode):
        async with manager.lock(store, mode, name) as lock:
            conflicting = {LockType.EXCLUSIVE, LockType.SHARED, LockType.INTENT_EXCLUSIVE}
            conflicting -= {mode} - {LockType.EXCLUSIVE}
            assert conflicting.isdisjoint(held.values())
            assert all(lock.fencing_token > highest.get(other, 0) for other in conflicting)
            held[name], highest[mode] = mode, max(lock.fencing_token, highest.get(mode, 0))
            grants.put_nowait(name)
            await asyncio.sleep(chance.uniform(0, 0.02))
            del held[name]

    async def write(manager, name):
        while not is_done:
            await hold(manager, name, LockType.INTENT_EXCLUSIVE)

    async def interrupt(manager):
        nonlocal is_done
        for _ in range(suite.sized(gate=8, long=100)):
            for _ in range(chance.randrange(4 * WRITERS)):
                await grants.get()
            await hold(manager, "reader", chance.choice([LockType.SHARED, LockType.EXCLUSIVE]))
        is_done = True

    async with make_manager(kind, request) as one, make_manager(kind, request) as other:
        writers = [write(chance.choice([one, other]), f"w{it}") for it in range(WRITERS)]
        await asyncio.gather(interrupt(other), *writers)
