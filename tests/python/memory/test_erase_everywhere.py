"""An erasure finds its subject wherever a value or a parked event mentions it."""

from __future__ import annotations

import sqlite3
import sys
from contextlib import closing, suppress
from subprocess import PIPE, Popen

import pytest

from faulty.tombstones import expire_tombstone
from unanimity import (
    CoordinationRequest,
    CoordinationService,
    CoordinationType,
    InProcessEventBus,
    JournalError,
    MemoryStore,
    SqliteStore,
    TransactionAborted,
    durable,
)
from unanimity._coordination.internals import Internals
from unanimity._engine import Coordinator
from waiting import until

KEYS = {"rows": "facts.id"}
WITH_CACHE = KEYS | {"cache": "fact:{}"}
SAGAS = ["saga_orchestration", "saga_choreography"]
INSERT = "INSERT INTO facts VALUES ('tea', ?)"
# Once Bob has the id, the store rejects this operation.
REJECTED = {"store": "rows", "type": "execute", "statement": INSERT, "parameters": ["ann"]}


@pytest.fixture
def stores(tmp_path):
    with closing(sqlite3.connect(tmp_path / "rows.db")) as rows:
        rows.execute("CREATE TABLE facts (id TEXT PRIMARY KEY, subject) WITHOUT ROWID")
    return {"rows": SqliteStore(tmp_path / "rows.db"), "cache": MemoryStore("cache")}


@pytest.mark.parametrize("value", [[9.99, "ann"], [0.5, 1, [2.5, {"by": "ann"}]]])
async def test_a_list_that_starts_with_a_number_is_searched(value, stores, make_service):
    async with make_service(stores) as service:
        async with service.transaction("payment") as tx:
            tx.on("cache").put("payment", value)
        async with service.transaction() as tx:
            tx.on("cache").delete("payment")
        await service.erase("ann", KEYS)
        assert await service.describe("payment") is None


# SQLite locks this byte of the index while a process checkpoints the write-ahead log.
CHECKPOINT = """import fcntl, sys
index = open(sys.argv[1], "r+b")
fcntl.lockf(index, fcntl.LOCK_EX, 1, 121), print(flush=True), sys.stdin.read()"""


@pytest.mark.parametrize("is_patient", [True, False])
async def test_an_erasure_waits_for_another_process_to_let_go_of_the_journal(
    is_patient, stores, tmp_path, monkeypatch
):
    async def call_engine(internals, method, *arguments):
        calls.append(method)
        try:
            return await original(internals, method, *arguments)
        except JournalError:
            rejections.append(method)
            if len(rejections) == 10:
                other.stdin.close()
            raise

    calls, rejections = [], []
    original, journal = Internals.call_engine, tmp_path / "journal.db"
    async with CoordinationService(stores, journal=journal) as service:
        async with service.transaction() as tx:
            tx.add(**REJECTED)
        monkeypatch.setattr(Internals, "call_engine", call_engine)
        command = [sys.executable, "-c", CHECKPOINT, f"{journal}-shm"]
        with Popen(command, stdin=PIPE, stdout=PIPE) as other:
            other.stdout.readline()
            receipt = await service.erase("ann", KEYS, patience=30 if is_patient else 0.3)
    assert rejections and calls.count(Coordinator.shrink) == 1
    assert ("write-ahead log" in str(receipt.left)) is not is_patient


def put(key, value, **fields):
    return {"store": "cache", "type": "put", "key": key, "value": value, **fields}


@durable.workflow
async def write(subject: str, blocks: list[list[dict]], is_caught: bool) -> None:
    with suppress(*[TransactionAborted] * is_caught):
        for operations in blocks:
            async with durable.transaction() as tx:
                for operation in operations:
                    tx.add(**operation)


@durable.workflow
async def relay(subject: str, text: str, depth: int, child_id: str | None = None) -> str:
    """Pass the text down to a descendant that does not know the subject, and store it there."""
    if depth:
        return await (relay.options(id=child_id) if child_id else relay)("", text, depth - 1)
    async with durable.transaction() as tx:
        tx.on("cache").put("note", text)
        tx.start_workflow(write, "bob", [], False, id=f"independent-{len(text)}")
    return text


@pytest.fixture
async def service(stores, tmp_path):
    """A service in which the id `tea` belongs to Bob."""
    async with CoordinationService(
        stores, journal=tmp_path / "j.db", workflows=[write, relay]
    ) as service:
        async with service.transaction("of-bob") as tx:
            tx.on("rows").execute(INSERT, ["bob"])
            tx.on("cache").put("fact:tea", "green")
        yield service


async def run(service, id, *blocks, is_caught=False):
    """Run a workflow for Ann, with a transaction for each list of operations."""
    started = await service.start_workflow(write, "ann", list(blocks), is_caught, id=id)
    with suppress(TransactionAborted):
        await started.result()
    await until_finished(service, id)


async def until_finished(service, id):
    async def is_finished():
        found = await service.describe(id)
        return found is not None and found.completed_at is not None

    await until(is_finished, f"the end of {id}")


async def abort(service, kind, *operations):
    """Run operations that the stores reject, as the coordination `of-ann`."""
    if kind in SAGAS:
        operations = [{"compensation": None, **it} for it in operations]
    request = CoordinationRequest(
        "of-ann", CoordinationType(kind), sorted({it["store"] for it in operations}), [*operations]
    )
    result = await service.coordinate_transaction(request)
    assert result.final_state.value == "aborted", result.error_message


@pytest.mark.parametrize("kind", ["two_phase_commit", *SAGAS])
@pytest.mark.parametrize("order", [1, -1], ids=["rejected first", "rejected last"])
async def test_a_rejected_operation_does_not_make_an_id_the_subjects(service, kind, order):
    await abort(service, kind, *[REJECTED, put("fact:tea", "black")][::order])
    receipt = await service.erase("ann", WITH_CACHE)
    assert await service.describe("of-ann") is None
    assert await service.describe("of-bob") is not None
    assert receipt.locations == ["bus"] * (kind == "saga_choreography")


@pytest.mark.parametrize("is_caught", [False, True])
async def test_a_run_claims_only_the_ids_of_its_committed_blocks(service, is_caught):
    await run(service, "rejected", [REJECTED, put("fact:tea", "black")], is_caught=is_caught)
    await run(service, "half-done", [put("fact:jam", "plum")], [REJECTED], is_caught=is_caught)
    async with service.transaction("of-jam") as tx:
        tx.on("cache").delete("fact:jam")
    await service.erase("ann", WITH_CACHE)
    ids = ["rejected", "half-done", "of-jam", "of-bob"]
    assert [id for id in ids if await service.describe(id) is not None] == ["of-bob"]


@pytest.mark.parametrize("kind", SAGAS)
async def test_a_compensated_step_makes_an_id_the_subjects(service, kind):
    async with service.transaction("of-jam") as tx:
        tx.on("cache").put("fact:jam", "plum")
    undo = {"type": "delete", "key": "fact:jam"}
    await abort(service, kind, put("fact:jam", "ann", compensation=undo), REJECTED)
    await service.erase("ann", WITH_CACHE)
    assert await service.describe("of-jam") is None


@pytest.mark.parametrize("kind", SAGAS)
@pytest.mark.parametrize("step", ["not undone", "compensated", "never run"])
async def test_data_that_an_aborted_saga_left_behind_is_reported(service, kind, step):
    # The key always exists, so only the state of the step can rule it out.
    async with service.transaction() as tx:
        tx.on("cache").put("visitor", "nobody")
    undo = {"type": "put", "key": "visitor", "value": "nobody"}
    visit = put("visitor", "ann", compensation=undo if step == "compensated" else None)
    await abort(service, kind, *[visit, REJECTED][:: -1 if step == "never run" else 1])
    receipt = await service.erase("ann", WITH_CACHE, checked=["bus"])
    is_left = await service.stores["cache"].get("visitor") == "ann"
    assert is_left == (step == "not undone")
    assert ["other data in store 'cache'" in it for it in receipt.left] == [True] * is_left


@pytest.mark.parametrize("kind", [*SAGAS, "workflow"])
@pytest.mark.parametrize(
    ("key", "report"),
    [("note", "other data in store 'cache'"), ("fact:jam", "1 key in store 'cache'")],
    ids=["outside the keys", "without a row"],
)
async def test_a_step_that_does_not_name_the_subject_is_removed_and_reported(
    service, kind, key, report
):
    steps = [put(key, "her diary"), put("fact:gone", "her diary"), REJECTED]
    if kind == "workflow":
        await run(service, "of-ann", *([step] for step in steps))
    else:
        await abort(service, kind, *steps)
    async with service.transaction("tidy") as tx:
        tx.on("cache").delete("fact:gone")
    [left] = (await service.erase("ann", WITH_CACHE, checked=["bus"])).left
    assert left.startswith(report)
    history = await service.history()
    assert [it.coordination_id for it in history if "of-" in it.coordination_id] == ["of-bob"]
    assert "her diary" not in history.to_json()


@pytest.mark.parametrize(
    ("depth", "child_id"), [(0, None), (1, None), (1, "chosen"), (3, None), (3, "chosen")]
)
async def test_the_id_of_an_erased_run_starts_a_new_run_once_it_is_free(service, depth, child_id):
    async def result_for(subject, text):
        started = await service.start_workflow(relay, subject, text, depth, child_id, id="run")
        return await started.result()

    await result_for("ann", "her diary")
    await until_finished(service, "run")
    await until_finished(service, "independent-9")
    receipt = await service.erase("ann", WITH_CACHE)
    assert receipt.locations == ["store/cache/note", "journal/independent-9"]
    assert "her diary" not in (await service.history()).to_json()
    assert await service.describe("independent-9") is not None
    await expire_tombstone(service, "run")
    if child_id:
        await expire_tombstone(service, child_id)
    assert await result_for("cy", "new") == "new"
    assert await service.stores["cache"].get("note") == "new"


async def test_a_key_that_cannot_be_read_is_reported_as_unchecked(service, monkeypatch):
    async def fail(key):
        raise ConnectionError(f"no response for {key}")

    async with service.transaction() as tx:
        tx.on("cache").put("fact:jam", "ann")
    monkeypatch.setattr(service.stores["cache"], "get", fail)
    [left] = (await service.erase("ann", WITH_CACHE)).left
    assert "could not be checked" in left and "ConnectionError" in left and "response" not in left


async def test_a_key_of_someone_elses_row_is_not_reported(service):
    async with service.transaction() as tx:
        tx.on("cache").put("fact:tea", {"recommended by": "ann"})
    assert (await service.erase("ann", WITH_CACHE)).left == []


class Ledger:
    def apply_event(self, event):
        pass


@pytest.mark.parametrize("has_row", [True, False])
async def test_the_events_of_someone_elses_id_keep_their_data(stores, make_service, has_row):
    async with make_service(stores | {"ledger": Ledger()}) as service:
        async with service.transaction() as tx:
            tx.on("cache").put("fact:tea", {"recommended by": "ann"})
        async with service.transaction() as tx:
            tx.on("cache").delete("fact:tea")
            if has_row:
                tx.on("rows").execute(INSERT, ["bob"])
        async with service.transaction(coordination_type=CoordinationType.EVENT_SOURCING) as tx:
            tx.add("ledger", "rated", stream="tea", data={"stars": 5})
            tx.add("ledger", "rated", stream="tea", data={"by": "ann"})
        receipt = await service.erase("ann", WITH_CACHE)
        events = await service.read_stream("tea")
    assert [it.data for it in events] == [{"stars": 5}, {"by": "ann"}]
    assert receipt.locations == ["store/ledger/projection", "events/tea/1", "events/tea/2"]


@pytest.mark.long
async def test_every_parked_event_is_searched(stores):
    rejected = []

    async def reject(event):
        rejected.append(event)
        raise ValueError("rejected")

    async with InProcessEventBus() as bus:
        await bus.subscribe("NOTE", reject, group="notes", attempts=1)
        for number, by in enumerate(["bob"] * 1000 + ["ann"]):
            if by == "ann":
                # Cheaper to poll than the list of parked events.
                await until(lambda: len(rejected) >= 1000)
                await until(lambda: has_parked(bus, 1000))
            await bus.publish_event({"type": "NOTE", "event_id": f"e{number}", "by": by})
        await until(lambda: has_parked(bus, 1001))
        async with CoordinationService(stores, event_bus=bus, journal="memory:") as service:
            receipt = await service.erase("ann", KEYS)
    assert not receipt.is_complete and "1 parked event" in receipt.left[0]


async def has_parked(bus, count):
    return len(await bus.parked(2000)) == count
