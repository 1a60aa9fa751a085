"""A memory agrees with a plain model under random operations, concurrent callers and kills."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack
from itertools import product, repeat
from pathlib import Path
from random import Random
from typing import Any

import pytest

from oracles import memory_model_workflow as workflow
from oracles.memory_model import ABORTED, CONFLICT, INVALID, OUTDATED
from oracles.memory_model_checker import Checker
from oracles.memory_model_driver import Driver, Stores
from oracles.memory_model_operations import Call, Erase, Propose, Review, Together, text_of
from oracles.memory_model_worker import Worker
from servers.client_stores import FalkorServer, pgvector_cluster
from suite import EXHAUSTIVE, budgeted, rotated, seed, sized
from unanimity.stores import SqliteStore
from unanimity.testing import replay

SITUATIONS = {
    *("remember", "put", "revise", "forget", "put_document", "revert", "erase"),
    *("deleted by cascade", "stale by cascade", "applied draft", "inverse draft", "reverted text"),
    *(ABORTED, CONFLICT, INVALID, OUTDATED),
}
POINTS = [
    *("after_record:decision", "before_record:decision", "before_ask:commit:vectors"),
    *("after_ask:commit:rows", "after_ask:prepare:vectors", "store_commit:rows"),
    *("store_committed:rows", "after_ask:commit:vectors", "before_sync:decision"),
    *("store_staged:rows", "before_record:begin", "before_record:end"),
]
GRAPH_POINTS = ["after_ask:prepare:graph", "before_ask:commit:graph", "after_ask:commit:graph"]


def combination(*kinds: str) -> Any:
    is_plain = set(kinds) <= {"sqlite", "postgres", "qdrant_client", "table", "files"}
    mark = pytest.mark.long("python" if is_plain else "clients")
    return pytest.param(kinds, id="-".join(kinds), marks=mark)


COMBINATIONS = [
    *(
        combination(rows, vectors or rows, graph)
        for rows, vectors, graph in product(
            ("sqlite", "postgres"),
            (None, "lancedb", "qdrant_client"),
            ("table", "falkordb", "ladybug"),
        )
    ),
    combination("sqlite", "sqlite", "table", "files"),
    combination("postgres", "pgvector", "table"),
    combination("sqlite", "chromadb", "table"),
]


@pytest.fixture
def stores(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Stores]:
    with ExitStack() as servers:

        def address(kind: str) -> str:
            if kind == "falkordb":
                return servers.enter_context(FalkorServer()).url()
            if kind == "pgvector":
                cluster = servers.enter_context(pgvector_cluster())
                return cluster.database_with("CREATE EXTENSION vector")
            if kind == "postgres":
                cluster = request.getfixturevalue("postgres")
                return cluster.dsn(cluster.create_database())
            return kind

        kinds = getattr(request, "param", ())
        yield Stores(tmp_path, *map(address, kinds[:3]), has_files="files" in kinds)


@pytest.mark.long
async def test_random_operations_have_the_results_of_the_model(tmp_path: Path) -> None:
    first, reached = seed(), Counter[str]()
    # Each step reads all changes and drafts, so several short histories cost less than a long one.
    # With the gate's seed, history 11 alone reaches all situations.
    for number in budgeted(range(11, 200), 60):
        (folder := tmp_path / str(number)).mkdir()
        checker, driver = Checker(f"{first}/{number}"), Driver(Stores(folder))
        async with driver.memory:
            for _ in range(60):
                await checker.step(driver)
            await checker.check_stores(driver)
        reached += checker.model.reached
        enough = sized(gate=1, long=1, release=3)
        if not (rare := [it for it in SITUATIONS if reached[it] < enough]):
            break
    print(reached)
    # The nightly budget may end before a rare situation occurs.
    if sized(gate=True, long=False, release=True):
        assert not rare


def put(id, **fields):
    return Call("put", id, {"text": f"text-{len(id) + len(fields)}-end", **fields})


def forget(id):
    return Call("forget", id, {})


def document(*numbers, subject=None):
    return Call("put_document", "doc0", {"chunks": [*map(text_of, numbers)], "subject": subject})


def derive(id, number, source, **fields):
    return put(id, text=text_of(number), derived_from=(source,), **fields)


LATE_OWNER = [
    put("fact0"),
    derive("fact1", 1, "fact0", subject="ann"),
    put("fact3", subject="bob"),
    Call("revise", "fact0", {"derived_from": ("fact3",)}),
]
AFTER_LATE_OWNER = {
    "an indirectly derived fact": [derive("fact2", 2, "fact1")],
    "an indirectly derived draft": [Propose([[derive("fact2", 2, "fact1")]])],
    "a forgotten fact": [forget("fact1")],
    "a replaced fact": [put("fact1", text=text_of(3), subject="ann")],
}
RARE_HISTORIES = {
    "an erasure keeps a change that only created and deleted the same id": [
        Together([put("fact0"), put("fact1"), forget("fact1")]),
        put("fact1", subject="ann"),
        Erase("ann"),
    ],
    "an erasure keeps a draft about an id that the person's rejected fact had": [
        put("fact0"),
        Call("remember", "fact0", {"text": "text-9-end", "subject": "ann"}),
        Propose([[forget("fact0")]]),
        forget("fact0"),
        Erase("ann"),
    ],
    "an erasure takes the chunks that have replaced the person's for theirs": [
        document(1, subject="ann"),
        document(2),
        document(3),
        document(),
        Erase("ann"),
    ],
    "an erasure takes the chunks that the person's have replaced for theirs": [
        document(1),
        Propose([[document()]]),
        document(2, subject="ann"),
        Erase("ann"),
    ],
    "an erasure takes the chunks that the person's empty document has replaced for theirs": [
        document(1),
        document(subject="ann"),
        Erase("ann"),
    ],
    "a draft cannot change a fact again after its source has deleted it": [
        put("fact0"),
        Propose([[put("fact1", derived_from=("fact0",))], [forget("fact0")], [put("fact1")]]),
    ],
}


@pytest.mark.parametrize("name", RARE_HISTORIES)
async def test_rare_histories_have_the_results_of_the_model(stores, name):
    checker, driver = Checker(seed()), Driver(stores)
    async with driver.memory:
        for operation in RARE_HISTORIES[name]:
            await checker.step(driver, operation)


@pytest.mark.parametrize("name", AFTER_LATE_OWNER)
async def test_derived_texts_belong_to_an_owner_that_their_source_gets_later(stores, name):
    checker, driver = Checker(seed()), Driver(stores)
    async with driver.memory:
        for operation in (*LATE_OWNER, *AFTER_LATE_OWNER[name], Erase("bob")):
            await checker.step(driver, operation)
        assert not await driver.find({text_of(1), text_of(2)})


SUMMARY = derive("fact1", 1, "fact0", subject="ann")
REWRITE = put("fact1", text=text_of(3), subject="ann")
SECOND, GAIN = derive("fact2", 2, "fact1"), put("fact0", text=text_of(0), subject="bob")


@pytest.mark.parametrize(
    "history",
    [
        pytest.param([Propose([[SUMMARY]]), GAIN], id="drafted"),
        pytest.param([Together([SUMMARY, SECOND, GAIN]), forget("fact2")], id="together"),
        pytest.param(
            [SUMMARY, SECOND, Propose([[GAIN]]), "approve", forget("fact2")], id="approved"
        ),
        pytest.param(
            [SUMMARY, SECOND, forget("fact1"), GAIN, "revert", forget("fact2")], id="restored"
        ),
        pytest.param([SUMMARY, forget("fact1"), GAIN], id="forgotten"),
        pytest.param([SUMMARY, SECOND, forget("fact1"), GAIN], id="forgotten with its own"),
        pytest.param([SUMMARY, REWRITE, GAIN], id="rewritten"),
        pytest.param([SUMMARY, REWRITE, GAIN, forget("fact1")], id="rewritten and forgotten"),
        pytest.param(
            [SUMMARY, derive("fact1", 3, "fact0", subject="ann"), GAIN],
            id="replaced",
            marks=pytest.mark.long,
        ),
        pytest.param([Propose([[SUMMARY]]), GAIN, forget("fact0")], id="source forgotten"),
    ],
)
async def test_texts_that_were_derived_before_their_source_had_an_owner_are_erased(stores, history):
    checker, driver = Checker(seed()), Driver(stores)
    async with driver.memory:
        for step in (put("fact0", text=text_of(0)), *history, Erase("bob")):
            if step == "approve":
                await checker.step(driver, Review(step, checker.model.drafts[0].id))
            elif step == "revert":
                await checker.step(driver, Call(step, checker.model.changes[-2].id))
            else:
                await checker.step(driver, step)
        assert not await driver.find({text_of(1), text_of(2)})


async def test_a_repeated_erasure_keeps_the_change_before_the_person_became_a_source(stores):
    async with Driver(stores).memory as memory:
        for name in ("ann", "bob"):
            await memory.put(f"note of {name}", text_of(0), subject=name)
        await memory.put("summary", text_of(1), derived_from=["note of ann"])
        [kept] = await memory.changes(limit=1)
        await memory.put("summary", text_of(2), derived_from=["note of ann", "note of bob"])
        await memory.erase("bob")
        await memory.erase("bob")
        await memory.forget("summary")
        await memory.erase("bob")
        assert await memory.changes(limit=1) == [kept]


@pytest.mark.long
@pytest.mark.parametrize("sources", [["other"], ["note"], ["note", "other"]], ids="+".join)
async def test_an_equal_text_does_not_make_a_change_the_persons(stores, sources):
    async with Driver(stores).memory as memory:
        await memory.put("note", text_of(0), subject="ann")
        await memory.put("summary", text_of(1), derived_from=["note"])
        await memory.revise("summary", text_of(2))
        await memory.forget("note" if sources == ["note"] else "summary")
        kept = await memory.changes()
        await memory.put(sources[-1], text_of(0), subject="bob")
        await memory.put("summary", text_of(1), derived_from=sources)
        await memory.erase("bob")
        assert await memory.changes() == kept


async def test_the_reads_of_an_edit_do_not_grow_with_its_ancestors(stores, monkeypatch):
    reads, fetch = Counter[int](), SqliteStore.fetch

    def counted(*arguments, **options):
        reads[depth] += 1
        return fetch(*arguments, **options)

    async with Driver(stores).memory as memory:
        await memory.put("0", text_of(0), subject="ann")
        monkeypatch.setattr(SqliteStore, "fetch", counted)
        for depth in range(1, 13):
            await memory.put(str(depth), text_of(depth), derived_from=[str(depth - 1)])
            await memory.revise(str(depth), metadata={"seen": True})
        assert 0 < reads[12] <= reads[2]


async def test_a_serial_order_explains_concurrent_operations(stores: Stores) -> None:
    checker, driver = Checker(seed()), Driver(stores)
    async with driver.memory:
        for _ in budgeted(range(sized(gate=6, long=50))):
            await checker.step(driver)
            await checker.round(driver)
        await checker.check_stores(driver)


@pytest.mark.parametrize(
    "stores",
    [pytest.param((), id="sqlite"), combination("postgres", "postgres", "table", "files")],
    indirect=True,
)
async def test_a_survivor_sees_all_or_nothing_of_a_killed_operation(stores: Stores) -> None:
    checker, survivor = Checker(seed()), Driver(stores)
    async with survivor.memory:
        await checker.step(survivor, workflow.FILL)
        for point in sized(gate=POINTS[:1], long=POINTS):
            with Worker(stores, f"{point}#{checker.generator.random.randint(1, 4)}") as it:
                await checker.run_until_killed(it)
            before, seen = checker.model.shown(), await survivor.facts()
            await checker.recover(survivor)
            assert seen in (before, checker.model.shown())


@pytest.mark.long
@pytest.mark.parametrize(
    "stores", [("postgres", "sqlite", "table")], ids=["postgres"], indirect=True
)
async def test_a_serial_order_explains_the_operations_of_several_processes(stores: Stores) -> None:
    checker = Checker(seed())
    with Worker(stores) as first, Worker(stores) as second:
        for _ in budgeted(range(30)):
            await checker.step(first)
            await checker.round(second, first)
        await checker.check_stores(first)


@pytest.mark.sampled(every=len(POINTS))
@pytest.mark.parametrize("point", POINTS)
async def test_an_approval_that_is_killed_and_repeated_applies_once(
    stores: Stores, point: str
) -> None:
    checker, driver = Checker(seed()), Driver(stores)
    async with driver.memory:
        await checker.step(driver, workflow.FILL)
        await checker.step(driver, Propose(workflow.MERGE))
    approve = Review("approve", checker.model.drafts[0].id)
    with Worker(stores, point) as worker:
        await checker.run_until_killed(worker, repeat(approve))
    driver = Driver(stores)
    async with driver.memory:
        await checker.recover(driver)
    assert checker.model.drafts[0].state == "applied" and len(checker.model.changes) == 2


@pytest.mark.filterwarnings("ignore:XDG_RUNTIME_DIR is not set")
@pytest.mark.parametrize("stores", rotated(COMBINATIONS, every=4), indirect=True)
async def test_every_combination_of_stores_agrees_with_the_model(
    stores: Stores, request: pytest.FixtureRequest
) -> None:
    checker = Checker(f"{seed()}/{request.node.name}")
    random = checker.generator.random
    # Only one process at a time can open an embedded store, so this one opens the memory last.
    points = POINTS if stores.graph == "table" else POINTS + GRAPH_POINTS * 2
    with Worker(stores, f"{random.choice(points)}#{random.randint(8, 16)}") as worker:
        await checker.run_until_killed(worker)
    driver = Driver(stores)
    async with driver.memory:
        await checker.recover(driver)
        for _ in budgeted(range(6), 60):
            for _ in range(4):
                await checker.step(driver)
            await checker.round(driver)
        await checker.step(driver, Erase("ann"))


@pytest.mark.long
def test_a_merge_by_a_workflow_that_is_killed_at_any_record_applies_once() -> None:
    point = Random(seed()).choice(["before_record", "after_record"])
    functions = workflow.make_service, workflow.finish, workflow.check
    some = [f"{point}#{it}" for it in rotated(range(1, 61), every=10)]
    report = replay(*functions, points=[point] if EXHAUSTIVE else some, occurrences=None)
    print(len(report.reached), "kills")
    assert len(report.reached) >= (20 if EXHAUSTIVE else 2)


async def test_the_checker_detects_a_planted_change(stores):
    checker, driver = Checker(1), Driver(stores)
    async with driver.memory:
        await checker.step(driver, put("fact0"))
        await driver.run(forget("fact0"))
        with pytest.raises(AssertionError, match=r"memory: \('fact0', None\)"):
            await checker.step(driver, put("fact1"))


async def test_the_checker_detects_results_that_no_serial_order_explains(stores, monkeypatch):
    class Overwriting(Driver):
        """Deletes an existing fact, where `remember` should report a conflict."""

        async def run_concurrently(self, operations):
            results = []
            for operation in operations:
                async with turn:
                    await self.run(forget("fact0"))
                    results.append(await self.run(operation))
            return results

    checker, driver, turn = Checker(1), Overwriting(stores), asyncio.Lock()
    calls = (Call("remember", "fact0", {"text": text_of(it)}) for it in range(4))
    monkeypatch.setattr(checker.generator, "operation", lambda *_, **__: next(calls))
    async with driver.memory:
        with pytest.raises(AssertionError, match="result of Call"):
            await checker.round(driver)


async def test_the_checker_detects_half_of_a_killed_operation(stores):
    checker, driver = Checker(1), Driver(stores)
    async with driver.memory:
        await checker.step(driver, put("fact0"))
        with Worker(stores, "after_ask:prepare:vectors") as worker:
            await checker.run_until_killed(worker, repeat(Together([put("fact1"), put("fact2")])))
        await driver.run(put("fact1"))
        with pytest.raises(AssertionError, match=r"memory: \('fact2', None\)"):
            await checker.recover(driver)
