"""Each field of an operation takes effect in each coordination type, or the request is rejected."""

import asyncio
import enum
import itertools
import random
import re
import sqlite3
import subprocess
import sys
import uuid
from contextlib import closing
from datetime import date, timedelta
from decimal import Decimal
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest

from servers.journal_databases import journal_dsn
from suite import seed
from unanimity import (
    CommitResult,
    CoordinationRequest,
    CoordinationService,
    CoordinationType,
    InvalidRequest,
    LocalLockManager,
    LockTimeout,
    OperationResult,
    Participant,
    PrepareResult,
    UnanimityError,
    _engine,
    durable,
)
from unanimity._stores.operations import COMMON_FIELDS
from unanimity.stores import FileStore, MemoryStore, SqliteStore
from user_code.dict_store import DictStore
from waiting import until

TWO_PHASE, SAGA, CHOREOGRAPHY, EVENTS, EVENTUAL = CoordinationType
ID = uuid.UUID("a3bb189e-8bf9-3888-9912-ace4e6543002")
PAGE = Path(__file__).parents[3] / "docs/reference/operation-fields.md"


class Number(enum.IntEnum):
    SEVEN = 7


KEYS = [
    *((it, "7") for it in ("7", 7, 7.0, np.int64(7), Number.SEVEN, Decimal(7), b"7")),
    *((it, '["user",7]') for it in (("user", 7), ["user", 7])),
    *((it, str(it)) for it in (0, True, 2**70, ID, Path("a/b"), date(2030, 1, 2))),
]


class Store:
    """Records its calls. `during` runs inside each prepare and step."""

    compensable_operations = ("do",)

    def __init__(self):
        self.calls, self.applied = [], None

    async def during(self, operation):
        pass

    async def prepare_transaction(self, request):
        await self.during(request.operations[0])
        return PrepareResult("a", "COMMIT")

    async def commit_transaction(self, id):
        return CommitResult("a", "SUCCESS")

    async def abort_transaction(self, id):
        pass

    async def execute_operation(self, request):
        await self.during(request.operation)
        self.calls.append(request.operation.get("name"))
        status = "FAILED" if request.operation.get("fails") else "SUCCESS"
        return OperationResult("a", status, retryable=False)

    async def compensate_operation(self, request):
        self.calls.append(f"undo {request.operation.get('name')}")
        return OperationResult("a", "SUCCESS")

    async def apply_event(self, event):
        return self.applied


@pytest.fixture
def store():
    return Store()


@pytest.fixture
async def service(make_service, store):
    async with make_service({"a": store, "m": MemoryStore("m"), "n": MemoryStore("n")}) as made:
        yield made


_ids = itertools.count()


def request_of(kind, *operations, **fields):
    operations = [{"store": "a", "type": "do", **it} for it in operations]
    stores = list(dict.fromkeys(it["store"] for it in operations))
    return CoordinationRequest(f"r{next(_ids)}", kind, stores, operations, 60, **fields)


async def locks_during(service, store, request):
    seen = set()

    async def look(_):
        seen.update(it.resource_id for it in await service.locks() if "/" in it.resource_id)

    store.during = look
    assert (await service.coordinate_transaction(request)).success
    return seen


# ---- the table


def test_the_manual_states_the_effect_of_each_reserved_field_in_each_type():
    stated = {}
    for names, cells in re.findall(r"(?m)^\| (`.*?) \| (.*\|.*\|.*\|.*\|.*) \|$", PAGE.read_text()):
        for name in re.findall(r"`(\w+)`", names):
            for kind, cell in zip(CoordinationType, cells.split(" | "), strict=True):
                words = {"no effect": "harmless", "rejected": "rejected", "data": "passed"}
                stated[name, kind.value] = words.get(cell, "honoured")
    assert stated == {(name, kind): it for name, kind, it in _engine.field_treatments()}
    assert COMMON_FIELDS - {"listed_as"} <= {name for name, _ in stated}


SAMPLES = {
    **{"key": "k", "resource": "r", "access": "read", "max_retries": 1, "timeout_seconds": 60},
    **{"compensation": {"type": "undo"}, "depends_on": ["first"], "pivot": True},
    "after_commit": True,
    **{"on": "first.completed", "emits": "done", "stream": "s", "expected_version": 1},
    **{"data": {"n": 1}, "metadata": {"n": 1}, "store": "a", "type": "do", "operation_id": "id"},
}


@pytest.mark.parametrize("kind", CoordinationType)
async def test_exactly_the_fields_that_the_manual_names_are_rejected(service, kind):
    for name, _, treatment in (it for it in _engine.field_treatments() if it[1] == kind.value):
        base = {"stream": f"of {name}"} if kind is EVENTS else {}
        field = {name: SAMPLES[name]}
        request = request_of(kind, {**base, "operation_id": "first"}, {**base, **field})
        result = await service.coordinate_transaction(request)
        assert result.success == (treatment != "rejected"), (name, result.error_message)
        assert result.success or repr(name) in result.error_message


@pytest.mark.parametrize(
    ("kind", "fields", "words"),
    [
        (EVENTS, {"stream": "s", "text": "tea"}, ["'text'", "into 'data'"]),
        (EVENTS, {"stream": "s", "expectedVersion": 0}, ["did you mean 'expected_version'?"]),
        (TWO_PHASE, {"timeout_seconds": 1}, ["'timeout_seconds'"]),
        (TWO_PHASE, {"depends_on": ["last"]}, ["'depends_on'", "move 'last'"]),
        *((it, {"timeout_seconds": 0}, ["is 0"]) for it in (SAGA, CHOREOGRAPHY, EVENTUAL)),
    ],
)
async def test_a_field_that_its_type_would_drop_is_rejected_every_time(
    service, store, kind, fields, words
):
    last = {"operation_id": "last", "stream": "s"}
    request = request_of(kind, {**fields, "operation_id": "mine"}, last)
    for _ in range(2):
        result = await service.coordinate_transaction(request)
        assert (result.code, store.calls) == ("request.invalid", [])
        assert all(it in result.error_message for it in ["'mine'", *words]), result.error_message
    assert not (await service.describe(request.coordination_id)).has_begun


class Logged(MemoryStore):
    async def execute_operation(self, request):
        return await super().execute_operation(request)


KEY_VALUE_STORES = {
    "memory": lambda folder: MemoryStore(),
    "files": lambda folder: FileStore(folder / "files"),
    "staged": lambda folder: DictStore(folder / "staging.db"),
    "subclass": lambda folder: Logged(),
}
UNREAD = [
    ({"type": "put", "value": "bob", "exists": False}, "'exists'"),
    ({"type": "delete", "value": "bob"}, "'value'"),
    ({"type": "put", "value": "bob", "access": "read"}, "remove 'access'"),
    ({"type": "put", "value": "bob", "expected_version": 0}, "'expected_version'"),
    ({"type": "put", "value": "bob", "vlaue": 1}, "did you mean 'value'?"),
]


@pytest.mark.parametrize("kind", [TWO_PHASE, SAGA, CHOREOGRAPHY, EVENTUAL])
@pytest.mark.parametrize("name", KEY_VALUE_STORES)
async def test_a_field_that_a_store_does_not_read_is_rejected(make_service, tmp_path, name, kind):
    seats, is_saga = KEY_VALUE_STORES[name](tmp_path), kind in (SAGA, CHOREOGRAPHY)
    base = {"store": "m", "key": "k", **({"compensation": None} if is_saga else {})}
    booking = {**base, "type": "put", "value": "ann", "metadata": {"by": 7}, "exists": None}
    async with make_service({"m": seats}) as service:
        assert await service.coordinate_transaction(request_of(kind, booking))
        booked = await seats.get("k")
        for fields, text in UNREAD[: 3 if name == "subclass" else None]:
            undone = [{**booking, "compensation": {"key": "k", **fields}}] if is_saga else []
            for operation in [{**base, **fields}, *undone]:
                result = await service.coordinate_transaction(request_of(kind, operation))
                assert result.code == "request.invalid" and text in result.error_message
        assert await seats.get("k") == booked
        extended = await service.coordinate_transaction(request_of(kind, {**booking, "by": 7}))
        assert extended.success is (name == "subclass")


async def test_a_hop_rejects_a_field_that_the_service_of_its_caller_cannot_know(make_service):
    seats, put = MemoryStore(), {"store": "m", "type": "put", "key": "k", "compensation": None}
    async with make_service({"m": seats}), make_service({}) as front:
        assert await front.coordinate_transaction(request_of(CHOREOGRAPHY, {**put, "value": "ann"}))
        booking = request_of(CHOREOGRAPHY, {**put, "value": "bob", "exists": False})
        result = await front.coordinate_transaction(booking)
        assert not result.success and "'exists'" in result.error_message
        assert await seats.get("k") == "ann"


async def test_a_step_function_takes_only_its_parameters_and_metadata(make_service):
    shop = Participant("shop")

    @shop.step
    def pay(amount: int = 0) -> None: ...

    async with make_service({"shop": shop}) as service:
        for field, is_valid in (("amount", True), ("metadata", True), ("amuont", False)):
            request = request_of(EVENTUAL, {"store": "shop", "type": "pay", field: 5})
            assert (await service.coordinate_transaction(request)).success is is_valid


async def test_only_a_run_that_is_older_than_the_checks_may_drop_a_field(tmp_path):
    @durable.workflow
    async def book() -> None:
        await durable.receive("go")
        async with durable.transaction() as tx:
            tx.add("m", "put", key="k", value=1, note="free")

    def service():
        return CoordinationService({"m": MemoryStore()}, journal=journal, workflows=[book])

    journal = tmp_path / "journal.db"
    async with service() as earlier:
        await earlier.start_workflow(book, id="old")
    with closing(sqlite3.connect(journal, isolation_level=None)) as tables:
        tables.execute("DELETE FROM journal_meta WHERE key LIKE 'known %'")
    async with service() as later:
        new = await later.start_workflow(book, id="new")
        for id in ("old", "new"):
            await later.send(id, "go")
        await later.get_workflow("old").result()
        with pytest.raises(UnanimityError, match="'note'"):
            await new.result()


async def test_only_an_outbox_row_that_is_older_than_the_checks_may_drop_a_field(
    make_service, tmp_path
):
    def write(id):
        put = {"store": "m", "type": "put", "key": "k", "value": 1, "note": "free"}
        return rows.outbox(connection, CoordinationRequest(id, TWO_PHASE, ["m"], [put]))

    rows = SqliteStore(tmp_path / "rows.db", serves_outbox=True)
    async with make_service({"rows": rows}):
        pass
    with closing(sqlite3.connect(tmp_path / "journal.db", isolation_level=None)) as tables:
        tables.execute("DELETE FROM journal_meta WHERE key LIKE 'known %'")
    with closing(sqlite3.connect(tmp_path / "rows.db", check_same_thread=False)) as connection:
        connection.execute("BEGIN IMMEDIATE")
        await write("old")
        connection.commit()
        async with make_service({"rows": rows, "m": MemoryStore()}) as service:
            assert await service.wait_for("old")
            with pytest.raises(InvalidRequest, match="'note'"):
                await write("new")


async def test_the_fields_of_add_cannot_name_another_store(service):
    async with service.transaction() as tx:
        with pytest.raises(InvalidRequest, match="field 'store'"):
            tx.on("m").add("put", key="k", value=1, store="n")


# ---- keys


@pytest.mark.parametrize("kind", [TWO_PHASE, SAGA, CHOREOGRAPHY])
async def test_every_key_is_locked_under_its_text(service, store, kind):
    for (key, text), field in itertools.product(KEYS, ("key", "resource")):
        assert await locks_during(service, store, request_of(kind, {field: key})) == {f"a/{text}"}


async def test_blocks_lock_and_lend_the_same_names(service):
    for key, text in KEYS:
        async with service.transaction() as tx:
            await tx.lock("a", key)
            assert f"a/{text}" in {it.resource_id for it in await service.locks()}
        async with service.lock(f"a/{text}"):
            request = request_of(TWO_PHASE, {"key": key, "resource": None})
            assert await service.coordinate_transaction(request)


@pytest.mark.parametrize(
    ("fields", "locked"),
    [
        ({"key": "k", "resource": "r"}, {"a/k", "a/r"}),
        ({"key": "k", "resource": 7}, {"a/7", "a/k"}),
        ({"key": "k", "compensation": {"type": "undo", "key": 7}}, {"a/7", "a/k"}),
        ({"resource": "r", "compensation": {"type": "undo", "key": 7}}, {"a/7", "a/r"}),
        ({"key": None}, set()),
    ],
)
async def test_a_step_locks_what_it_and_its_compensation_change(service, store, fields, locked):
    assert await locks_during(service, store, request_of(SAGA, fields)) == locked


async def test_metadata_that_was_copied_from_a_lock_block_lends_no_lock(service, store):
    async with service.lock("a/k"):
        first = await service.coordinate_transaction(request_of(TWO_PHASE, {"key": "k"}))
    metadata = (await service.describe(first.coordination_id)).metadata
    request = request_of(TWO_PHASE, {"key": "k"}, metadata=metadata)
    assert await locks_during(service, store, request) == {"a/k"}


@pytest.mark.parametrize("journal", ["file", "postgres"])
async def test_random_changes_keep_the_order_of_both_of_their_names(request, tmp_path, journal):
    chance, store, submitted = random.Random(seed()), Store(), []
    address = tmp_path / "journal.db"
    if journal == "postgres":
        address = journal_dsn(request.getfixturevalue("postgres"))

    async def dawdle(operation):
        for _ in range(operation["pauses"]):
            await asyncio.sleep(0.001)

    def operation():
        names = {it: chance.choice([None, 1, "1", 2, ("t", 1)]) for it in ("key", "resource")}
        submitted.append({_engine.key_text(it) for it in names.values()} - {None})
        return {**names, "name": len(submitted) - 1, "pauses": chance.choice([0, 0, 8])}

    store.during = dawdle
    services = [CoordinationService({"a": store}, journal=address) for _ in range(2)]
    async with services[0], services[1]:
        for _ in range(30):
            operations = [operation() for _ in range(chance.randint(1, 3))]
            change = request_of(EVENTUAL, *operations, consistency_level="eventual")
            assert await chance.choice(services).coordinate_transaction(change)
        await until(lambda: len(store.calls) == len(submitted))
    for name in set().union(*submitted):
        applied = [it for it in store.calls if name in submitted[it]]
        assert applied == sorted(applied), name


@pytest.mark.parametrize("writer", [{}, {"resource": "family"}])
@pytest.mark.parametrize("keys", [lambda: ["7"], lambda: [7], lambda: map(str, [7])])
async def test_a_read_sees_no_half_transaction_however_the_key_is_named(service, writer, keys):
    numbers = iter((1, 2))

    async def both():
        first = await service.stores["m"].get("7")
        if number := next(numbers, None):
            put = {"type": "put", "key": "7", "value": number, **writer}
            request = request_of(TWO_PHASE, {"store": "m", **put}, {"store": "n", **put})
            assert await service.coordinate_transaction(request)
        return first, await service.stores["n"].get("7")

    assert await service.read(both, keys={"m": keys()}) == (2, 2)


@pytest.mark.parametrize("keys", [["7"], "m", {"m": 7}, {"m": "7"}])
async def test_keys_of_another_shape_are_rejected_before_the_read(service, keys):
    with pytest.raises(InvalidRequest, match="keys"):
        await service.read(pytest.fail, keys=keys)


async def test_a_repeat_may_list_its_stores_in_another_order(service):
    puts = [{"store": name, "type": "put", "key": "k", "value": 1} for name in "mn"]
    request = request_of(TWO_PHASE, *puts)
    assert await service.coordinate_transaction(request)
    request.participating_stores.reverse()
    assert await service.coordinate_transaction(request)


async def test_the_configured_longest_wait_applies_to_the_default_locks(make_service):
    settings = {"lock_manager": {"deadlock_detection": {"max_wait_time_seconds": 0.05}}}
    service = make_service({"m": MemoryStore("m")}, config={"coordination_service": settings})
    async with service, service.transaction() as holder:
        await holder.lock("m", "k")

        async def second():
            async with service.transaction() as tx:
                await tx.lock("m", "k")

        with pytest.raises(LockTimeout, match=r"after \d{2,4} ms"):
            await asyncio.create_task(second())


# ---- sagas


@pytest.mark.parametrize("kind", [SAGA, CHOREOGRAPHY])
async def test_a_step_with_nothing_to_undo_is_not_undone(service, store, kind):
    steps = [{"name": 1}, {"name": 2, "compensation": None}, {"name": 3, "fails": True}]
    result = await service.coordinate_transaction(request_of(kind, *steps))
    assert store.calls == [1, 2, 3, "undo 1"]
    record = await service.describe(result.coordination_id)
    assert [it.state for it in record.steps[:2]] == ["compensated", "completed"]


@pytest.mark.parametrize(
    ("kind", "first", "text"),
    [
        (SAGA, {"compensation": {"type": "undo", "store": "m"}}, "store 'm'"),
        (CHOREOGRAPHY, {"compensation": {"type": "undo", "store": "m"}}, "store 'm'"),
        (CHOREOGRAPHY, {"depends_on": ["second"]}, "'depends_on'"),
        (CHOREOGRAPHY, {"compensation": "undo"}, "'compensation'"),
        (CHOREOGRAPHY, {"pivot": True}, "'pivot'"),
    ],
)
async def test_a_field_that_would_give_a_wrong_result_is_rejected(
    service, store, kind, first, text
):
    request = request_of(kind, first, {"operation_id": "second"})
    result = await service.coordinate_transaction(request)
    assert (result.code, store.calls) == ("request.invalid", [])
    assert text in result.error_message
    with pytest.raises(InvalidRequest, match=text):
        await service.explain(request)


async def test_a_choreographed_saga_cannot_end_with_a_pivot_that_is_final(service, store):
    request = request_of(CHOREOGRAPHY, {}, {"pivot": True, "compensation": None})
    result = await service.coordinate_transaction(request)
    assert (result.code, store.calls) == ("request.invalid", [])


async def test_a_request_that_the_journal_has_is_not_rejected(make_service):
    """Here, the name in the compensation becomes a store's only after the first submission."""
    request = request_of(SAGA, {"compensation": {"type": "undo", "store": "shop"}})
    for stores in ({}, {"shop": MemoryStore("shop")}):
        async with make_service({"a": Store(), **stores}) as service:
            assert await service.coordinate_transaction(request)


# ---- events


@pytest.mark.parametrize("journal", ["file", "postgres"])
async def test_each_event_expects_the_version_before_the_request_or_before_itself(
    request, tmp_path, journal
):
    address = tmp_path / "journal.db"
    if journal == "postgres":
        address = journal_dsn(request.getfixturevalue("postgres"))
    async with CoordinationService({"a": Store()}, journal=address) as service:
        for versions in itertools.product([None, 0, 1, 2, 9], repeat=2):
            stream = str(versions)
            assert await service.coordinate_transaction(request_of(EVENTS, {"stream": stream}))
            events = request_of(
                EVENTS, *({"stream": stream, "expected_version": it} for it in versions)
            )
            is_right = versions[0] in (None, 1) and versions[1] in (None, 1, 2)
            for _ in range(2):
                result = await service.coordinate_transaction(events)
                assert result.code == (None if is_right else "transaction.aborted.version")
            assert len(await service.read_stream(stream)) == (3 if is_right else 1)


# ---- answers


@pytest.mark.parametrize(
    ("answer", "is_applied"),
    [
        ("FAILED", False),
        ({"status": "FAILED", "error_message": "full"}, False),
        (SimpleNamespace(status="FAILED", retryable=False), False),
        ({"success": False, "error_code": 5}, False),
        (SimpleNamespace(store_name="s", status="FAILED", result=None), False),
        ((False, "full"), False),
        ({"status": "SUCCESS"}, True),
        ({"payment": 7, "status": "FAILED"}, False),
        ({"payment": 7, "status": "FAILED", "error_message": "declined"}, False),
        ({"event_id": 3, "status": "REJECTED", "reason": "declined"}, False),
        (SimpleNamespace(job=7, status="FAILED", retryable=True), False),
        ({"order": 7, "store_name": "Berlin", "status": "REJECTED"}, False),
        (7, True),
    ],
)
async def test_a_failure_status_of_a_projection_is_no_success(service, store, answer, is_applied):
    answers = []

    async def apply(event):
        answers.append(answer)
        return answer

    store.apply_event = apply
    event = request_of(EVENTS, {"stream": "s"}, consistency_level="eventual")
    assert await service.coordinate_transaction(event)

    async def outcome():
        found = await service.projections()
        return any(it.position == 1 if is_applied else it.error_message for it in found)

    await until(outcome)


async def test_a_bare_false_parks_the_projection_without_a_retry(service, store):
    store.applied = False
    await service.coordinate_transaction(request_of(EVENTS, {"stream": "s"}))
    await until(service.dead_letters)
    [letter] = await service.dead_letters()
    assert letter.attempts == 1


CURSOR = sqlite3.connect(":memory:").execute("SELECT 1")
CURSOR.connection.close()
OBJECTS = [None, True, 0, CURSOR, object(), {"cursor": CURSOR}, SimpleNamespace(status=204)]
FAILURES = [SimpleNamespace(ok=False, raw=CURSOR), OperationResult("a", "FAILED")]


@pytest.mark.parametrize("kind", [SAGA, CHOREOGRAPHY, EVENTUAL])
@pytest.mark.parametrize("form", ["method", "operation", "step"])
async def test_a_result_that_nothing_reads_fails_only_if_it_says_so(make_service, kind, form):
    calls, own = [], Store() if form == "method" else Participant("a")

    async def respond(_=None):
        calls.append(answer)
        return answer if len(calls) == 1 else OperationResult("a", "SUCCESS")

    async def succeed(_=None):
        return OperationResult("a", "SUCCESS")

    async def do():
        return await act()

    async def undo():
        return await respond()

    act = respond if kind is EVENTUAL else succeed
    if form == "method":
        own.execute_operation, own.compensate_operation = act, respond
    elif form == "operation":
        own.operation("do")(act).compensation(respond)
    else:
        own.step(do).compensation(undo)
    failures = [
        *FAILURES,
        *([False, "FAILED", ValueError(), {"status": "FAILED"}] if form == "method" else []),
    ]
    row = SimpleNamespace(status="failed", session=CURSOR)
    objects = OBJECTS if form == "method" else [*OBJECTS, row]
    steps = [{}] if kind is EVENTUAL else [{}, {"store": "b", "fails": True}]
    async with make_service({"a": own, "b": Store()}) as service:
        for number, answer in enumerate([*objects, *failures]):
            calls.clear()
            result = await service.coordinate_transaction(request_of(kind, *steps))
            assert result.final_state.value == ("committed" if kind is EVENTUAL else "aborted")
            assert len(calls) == (1 if number < len(objects) else 2), answer


@pytest.mark.parametrize(
    ("answer", "status", "commits"),
    [
        *((it, None, False) for it in ("REJECTED", {"accepted": False}, (False, "no leader"))),
        (SimpleNamespace(success=False), None, False),
        *((it, {"decision": "ABORT"}, False) for it in ("ABORT", {"recorded": False}, 1)),
        *((it, {"decision": "COMMIT"}, True) for it in (17, "OK", {"accepted": True}, None)),
        ("OK", None, False),
        (True, None, True),
        (False, SimpleNamespace(decision="COMMIT"), True),
    ],
)
async def test_only_an_accepted_proposal_commits(store, answer, status, commits):
    class Consensus:
        async def propose_coordination_decision(self, coordination_id, decision, evidence):
            return answer if decision == "COMMIT" else True

        async def get_consensus_status(self, coordination_id):
            return status

    async with CoordinationService({"a": store}, Consensus(), journal="memory:") as service:
        assert (await service.coordinate_transaction(request_of(TWO_PHASE, {}))).success is commits


class Kind(enum.Enum):
    DO = "do"


@pytest.mark.parametrize("listed", ["do", {"do": "undo"}, {"do": 1}.keys(), [Kind.DO]])
async def test_compensable_operations_may_be_any_collection_of_types(store, listed):
    store.compensable_operations = listed
    async with CoordinationService({"a": store}, journal="memory:") as service:
        assert await service.coordinate_transaction(request_of(SAGA, {}))


async def test_the_errors_of_a_lock_manager_name_the_argument():
    async with LocalLockManager() as manager:
        for wishes in ({"r1": "exclusive"}, ["r1"], ("r1", "exclusive")):
            with pytest.raises(InvalidRequest, match="wishes must be"):
                await manager.acquire_many(wishes, "ann")
        with pytest.raises(TypeError, match="lease_seconds"):
            await manager.acquire_lock("r", "exclusive", "ann", lease_seconds=timedelta(seconds=1))


OVERSIZED = """
import asyncio, random
from unanimity import CoordinationRequest, CoordinationService, CoordinationType
from unanimity.stores import MemoryStore

async def main():
    embedding = [random.Random(it).random() for it in range(1536)]
    put = {"store": "m", "type": "put", "key": "k"}
    async with CoordinationService({"m": MemoryStore("m")}, journal="memory:") as service:
        for value, count in (([embedding] * 30000, 1), (embedding, 30000)):
            kind, operations = CoordinationType.TWO_PHASE_COMMIT, [{**put, "value": value}] * count
            request = CoordinationRequest("large", kind, ["m"], operations)
            assert "exceed" in (await service.coordinate_transaction(request)).error_message
    with open("/proc/self/status") as status:
        print(next(it.split()[1] for it in status if it.startswith("VmHWM")))

asyncio.run(main())
"""


@pytest.mark.skipif(sys.platform != "linux", reason="platform: reads the peak memory from /proc")
def test_oversized_numbers_are_rejected_before_they_are_converted():
    done = subprocess.run([sys.executable, "-c", OVERSIZED], capture_output=True, check=True)
    assert int(done.stdout) < 300_000
