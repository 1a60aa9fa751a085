"""The journal lists a bounded number of refused requests, and `erase` covers them."""

import asyncio

import pytest

from unanimity import (
    CoordinationRequest,
    CoordinationService,
    CoordinationType,
    Inspector,
    InvalidRequest,
    JournalEventBus,
    LockTimeout,
    MemoryStore,
    SqliteStore,
)
from waiting import until


def put(id, store, user=None, key="lamp"):
    operations = [{"store": store, "type": "put", "key": key, "value": 1}]
    kind = CoordinationType.TWO_PHASE_COMMIT
    return CoordinationRequest(id, kind, [store], operations, metadata={"user": user})


async def test_a_refusal_survives_a_restart_and_leaves_its_id_free(tmp_path):
    journal = tmp_path / "j.db"
    async with CoordinationService({}, journal=journal) as service:
        refused = await service.coordinate_transaction(put("t", "stock"))
    async with CoordinationService({"stock": MemoryStore()}, journal=journal) as service:
        assert (await service.describe("t")).error_message == refused.error_message
        assert await service.describe("x" * 1_000) is None
        assert (await service.coordinate_transaction(put("t", "stock"))).success
        await service.coordinate_transaction(put("t", "stock", key="another"))
        assert [it.code for it in await service.history()] == [
            *("request.conflict", None, refused.code)
        ]


async def test_the_timeout_of_a_lock_in_a_block_is_listed(make_service):
    async with make_service({"stock": MemoryStore()}) as service:

        async def wait():
            async with service.transaction("t", metadata={"user": 7}) as tx:
                await held.wait()
                await tx.lock("stock", "lamp", timeout_seconds=0.01)

        held, waiter = asyncio.Event(), asyncio.create_task(wait())
        async with service.lock("stock/lamp"):
            held.set()
            with pytest.raises(LockTimeout):
                await waiter
        (found,) = await service.history(metadata={"user": 7}, failure_kind="lock_timeout")
        assert (found.coordination_id, found.has_begun) == ("t", False)


async def test_a_refusal_is_not_listed_with_the_work_that_needs_an_operator(make_service):
    async with make_service({"stock": MemoryStore()}) as service:
        refused = await service.coordinate_transaction(put("t", "unknown"))
        assert (await service.describe("t")).state.value == "failed"
        assert await service.history(state=["committing", "failed"]) == []
        assert [it.code for it in await service.history(state=["aborted", "failed"])] == [
            refused.code
        ]


@pytest.mark.parametrize(
    "wrong", [{"metadata": "user=7"}, {"metadata": {"user": [7]}}, {"failure_kind": "typo"}]
)
async def test_an_invalid_filter_is_rejected(make_service, wrong):
    async with make_service({}) as service:
        with pytest.raises(InvalidRequest, match=next(iter(wrong))):
            await service.history(**wrong)


@pytest.mark.long
async def test_the_number_of_refusals_is_bounded(tmp_path):
    async with CoordinationService({}, journal=tmp_path / "j.db") as service:
        for number in range(13_000):
            await service.coordinate_transaction(put(f"t{number}", "nowhere"))

        async def is_trimmed():
            return 10_000 <= len(await service.history(limit=20_000)) <= 11_000

        await until(is_trimmed)
        assert await service.describe("t12999") and not await service.describe("t0")


async def test_erase_removes_refusals_and_a_repeat_keeps_no_content(tmp_path):
    journal, person = tmp_path / "j.db", "ann@example.com"
    stores = {"stock": MemoryStore(), "rows": SqliteStore(tmp_path / "rows.db")}
    async with CoordinationService(stores, journal=journal) as service:
        async with service.transaction() as tx:
            tx.on("rows").execute("CREATE TABLE facts (id TEXT PRIMARY KEY, subject TEXT)")
        done = put("order-of-ann", "stock", person)
        for request in (done, put("hers", "nowhere", person), put("his", "nowhere", "bob")):
            await service.coordinate_transaction(request)
        await service.erase(person, keys={"rows": "facts.id"}, column="subject")
        assert [it.coordination_id for it in await service.history() if not it.has_begun] == ["his"]
        assert (await service.coordinate_transaction(done)).code == "request.erased"
        assert (await service.describe("order-of-ann")).code == "request.erased"
    assert (await Inspector(journal).describe("his")).metadata == {"user": "bob"}
    files = [it for it in tmp_path.glob("j.db*/**/*") if it.is_file()] + [*tmp_path.glob("j.db*")]
    kept = b"".join(it.read_bytes() for it in files if it.is_file())
    assert person.encode() not in kept and b"order-of-ann" not in kept


async def test_the_latency_of_a_store_includes_choreographed_steps(tmp_path):
    journal = tmp_path / "j.db"
    stores, kind = {"stock": MemoryStore()}, CoordinationType.SAGA_CHOREOGRAPHY
    async with CoordinationService(
        stores, journal=journal, event_bus=JournalEventBus(journal)
    ) as service:
        async with service.transaction(coordination_type=kind) as tx:
            tx.add("stock", "put", key="lamp", value=1, compensation=None)
        await service.wait_for(tx.coordination_id)
        latency = await service.latency()
    assert [(it.coordination_type, it.count) for it in latency] == [(kind, 1)]
    assert [(it.phase, it.count) for it in latency.stores if it.store] == [("step", 1)]
