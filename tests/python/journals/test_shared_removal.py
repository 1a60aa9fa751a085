"""What one service removes from a file journal is gone for the others too."""

import pytest

from faulty.tombstones import expire_tombstone
from unanimity import CoordinationService, MemoryStore
from unanimity._coordination.internals import Internals


async def put(service, id, value):
    async with service.transaction(id) as tx:
        tx.on("notes").put("key", value)


async def ids(service):
    return {it.coordination_id for it in await service.history()}


@pytest.mark.parametrize("then", ["list", "repeat", "write", "reuse"])
async def test_another_service_does_not_remember_a_removed_transaction(tmp_path, then):
    def new(store):
        return CoordinationService({"notes": store}, journal=tmp_path / "journal.db")

    notes = MemoryStore()
    async with new(MemoryStore()) as service, new(notes) as other:
        await put(service, "gone", "old")
        assert await Internals(service).call_engine(lambda it, done: it.remove(["gone"], done))
        if then in ("repeat", "reuse"):
            await expire_tombstone(service, "gone")
        if then == "list":
            assert not await ids(other)
        elif then == "repeat":
            await put(other, "gone", "new")
            assert await notes.get("key") == "new"
        elif then == "write":
            await put(other, "later", "new")
            # Closing applies everything that it has read to the tables.
            await other.close()
            assert await ids(service) == {"later"}
        else:
            await put(service, "gone", "new")
            await put(other, "gone", "new")
            assert await notes.get("key") is None
