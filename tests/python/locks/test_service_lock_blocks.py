"""A block of `service.lock` never ends normally if another may have run at the same time."""

import asyncio

import pytest

from unanimity import CoordinationService, InvalidUse, LockLost


async def test_a_block_that_outlasts_its_service_has_lost_its_lock(tmp_path):
    service = CoordinationService({}, journal=tmp_path / "journal.db", workflows=[])
    with pytest.raises(LockLost):
        async with service.lock("job"):
            await service.close()


async def test_one_lock_object_serves_one_block_at_a_time(tmp_path):
    async with CoordinationService({}, journal=tmp_path / "journal.db", workflows=[]) as service:
        lock = service.lock("job")

        async def enter():
            async with lock:
                return "entered"

        async with lock:
            with pytest.raises(InvalidUse, match="again for each block"):
                await asyncio.create_task(enter())
        assert await enter() == "entered"
