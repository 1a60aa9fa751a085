"""Large values are stored once and compactly, are not read again, and come back exactly."""

from __future__ import annotations

import array
import asyncio
import random
import sqlite3
import struct
import subprocess
import sys
from contextlib import closing
from dataclasses import dataclass
from typing import Any

import pytest

from servers.journal_databases import journal_dsn
from suite import seed, sized
from unanimity import (
    CoordinationService,
    Inspector,
    InvalidRequest,
    JournalError,
    Participant,
    Saga,
    durable,
)
from unanimity._observe.history.records import history_filter
from unanimity.testing import memory_service
from waiting import PATIENCE
from workflow_journals import on_journal, quick_suspension, shows, until_suspended

__all__ = ["on_journal", "quick_suspension"]

SPECIAL = [-0.0, float("inf"), float("nan"), 5e-324, 1e300, 0.1, 1, True, None]
DOCUMENT = random.Random(1).randbytes(50_000).hex()


@dataclass
class Chunk:
    content: Any


def generated(rng: random.Random, depth: int) -> Any:
    if depth:
        items = [generated(rng, rng.randrange(depth)) for _ in range(rng.randrange(1, 4))]
        keyed = dict(zip(rng.sample(["b", "a", "$bytes", "0"], 3), items, strict=False))
        return rng.choice([items, items * 2, tuple(items), keyed, Chunk(items)])
    doubles = [rng.gauss(0, 1) for _ in range(rng.choice([3, 63, 64, 128, 300]))]
    singles = array.array("f", doubles).tolist()
    text = ("\xe9\U0001f600" + DOCUMENT[:7]) * rng.randrange(300) + str(rng.random())
    mixed = [*singles, rng.choice(SPECIAL)]
    return rng.choice([doubles, singles, tuple(singles), mixed, mixed, text, text.encode()])


@durable.step
async def echo(value: Any) -> Any:
    return value


@durable.workflow
async def child(value: Any) -> Any:
    return value


@durable.workflow
async def relay(values: list[Any], earlier: Any = None) -> Any:
    """Pass the values along every path that a run has."""
    if earlier is not None:
        return [*earlier, await echo(values)]
    each = [await echo(it) for it in values]
    longer = await echo([*values, each])
    received = await durable.receive("values")
    paths = [each, longer[:-1], longer[-1], await echo(received), await child(values)]
    await durable.continue_as_new(relay, values, paths)


async def test_generated_values_come_back_exactly_after_a_restart(on_journal):
    rng = random.Random(seed())
    cases = [[generated(rng, 3) for _ in range(4)] for _ in range(sized(gate=3, long=40))]
    cases = [[*it, DOCUMENT[: 20_000 * (n % 3)]] for n, it in enumerate(cases)]
    async with on_journal(workflows=[relay, child]) as service:
        for n, values in enumerate(cases):
            await shows(await service.start_workflow(relay, values, id=f"r{n}"), "values")
    async with on_journal(workflows=[relay, child]) as service:
        for n, values in enumerate(cases):
            run = await service.start_workflow(relay, values, id=f"r{n}")
            await run.send("values", values)
            # The second result is read from the journal.
            for _ in range(2):
                assert list(map(repr, await run.result())) == [repr(values)] * 6


@durable.workflow
async def review(value: Any) -> int:
    size = len(await echo(value))
    while token := await durable.receive("token"):
        await durable.publish("tokens", token)
    return size


async def test_a_repeat_with_another_last_bit_is_a_conflict_and_a_rerun_reuses_the_step():
    async with CoordinationService({}, journal="memory:", workflows=[review]) as service:
        vector = [2**-10] * 5_000
        run = await service.start_workflow(review, vector, id="once")
        (next_float,) = struct.unpack("<d", b"\x01" + struct.pack("<d", vector[0])[1:])
        with pytest.raises(InvalidRequest, match="already"):
            await service.start_workflow(review, [*vector[1:], next_float], id="once")
        await shows(run, "token")
        await run.cancel()
        await service.wait_for(run.id)
        again = await run.rerun()
        await shows(again, "token")
        (step,) = (await again.describe()).steps
        assert (step.is_reused, step.arguments, step.result) == (True, {"value": vector}, vector)


STORED_BYTES = """SELECT (SELECT sum(length(body)) FROM workflow_records)
    + (SELECT sum(length(operation_data::text)) FROM coordination_operations)
    + sum(length(operations::text) + length(steps_summary::text) + coalesce(length(bytes), 0))
    FROM coordination_transactions"""


async def test_postgres_has_one_copy_of_the_arguments_which_others_do_not_read(postgres):
    dsn = journal_dsn(postgres)
    database = dsn.rpartition("/")[2]
    vectors = [array.array("f", [n / m for m in range(1, 2_501)]).tolist() for n in range(10)]
    async with (
        CoordinationService({}, journal=dsn, workflows=[review]) as worker,
        CoordinationService({}, journal=dsn, workflows=[]) as web,
    ):
        await shows(await worker.start_workflow(review, [DOCUMENT, vectors], id="r"), "token")
        assert int(postgres.query(database, STORED_BYTES)[0][0]) < 220_000
        # Whoever reads the arguments from here on reports damage.
        damage = "UPDATE coordination_transactions SET operations = '7' WHERE coordination_id = 'r'"
        postgres.query(database, damage)
        await (await worker.start_workflow(review, "", id="other")).send("token", "")
        lookups = [web.describe(it) for it in ["other", "r", "unknown"] * 5]
        found = await asyncio.gather(*lookups, return_exceptions=True)
        assert [it.coordination_id for it in found[::3]] == ["other"] * 5
        assert all("damaged" in str(it) for it in found[1::3])
        assert found[2::3] == [None] * 5
        run = web.get_workflow("r")
        assert not (await run.status()).success
        await run.send("token", "word")
        async for item in run.follow("tokens"):
            assert item.value == await run.latest("tokens") == "word"
            await run.send("token", "")
        assert (await web.wait_for("r")).success


@pytest.mark.usefixtures("quick_suspension")
async def test_the_row_of_a_run_in_a_file_has_its_arguments_only_once_it_has_finished(tmp_path):
    def copies() -> str:
        # Closing the file in this process would release the journal's locks on it.
        sql = (
            "SELECT length(operations) / 100000, (SELECT sum(length(body)) / 100000 FROM "
            "workflow_records) FROM coordination_transactions WHERE coordination_id = 'r'"
        )
        code = "import sqlite3, sys; print(*sqlite3.connect(sys.argv[1]).execute(sys.argv[2]))"
        return subprocess.check_output([sys.executable, "-Sc", code, path, sql], text=True).strip()

    path = tmp_path / "journal.db"
    async with CoordinationService({}, journal=path, workflows=[review]) as service:
        run = await service.start_workflow(review, DOCUMENT, id="r")
        await until_suspended(service, "r")
        # A list waits until the tables are up to date.
        assert [it.id async for it in service.list_workflows()] == ["r"]
        assert copies() == "(0, 1)"
        assert (await run.describe()).steps[0].arguments == {"value": DOCUMENT}
        await run.send("token", "")
        assert await run.result() == len(DOCUMENT)
    assert copies() == "(1, 0)"


@pytest.mark.parametrize("ending", [["Be brief."], [{"role": "system"}, DOCUMENT[:900]]])
async def test_a_conversation_with_a_fixed_ending_is_stored_once(
    tmp_path: Any, ending: list[Any]
) -> None:
    messages = [{"content": DOCUMENT[at : at + 300]} for at in range(0, 12_000, 300)]
    expected = [messages[:count] + ending for count in range(len(messages) + 1)]

    @durable.step
    async def model(messages: list[Any]) -> None:
        pass

    @durable.workflow
    async def agent() -> None:
        for prompt in expected:
            await model(prompt)

    async with CoordinationService({}, journal=tmp_path / "j.db", workflows=[agent]) as service:
        await (run := await service.start_workflow(agent)).result()
        assert [it.arguments["messages"] for it in (await run.describe()).steps] == expected
        records = await service._workflows.internals.run_records(run.id)
        assert records.count(messages[5]["content"]) <= 2


async def test_a_list_of_runs_does_not_depend_on_their_values(on_journal: Any) -> None:
    @durable.workflow
    async def convert(value: Any, fails: bool) -> Any:
        if fails:
            raise LookupError("no such page")
        return value

    value = ["\0", b"\1" * 500, {"a": [], "run": {"batches": 1}}, DOCUMENT, (1, 2)]
    async with on_journal(workflows=[convert]) as service:
        for fails in (False, True):
            run = await service.start_workflow(convert.options(labels={"a": "b"}), value, fails)
            await service.wait_for(run.id)
        found = [(it.workflow, it.state, it.labels) async for it in service.list_workflows()]
        assert found == [("convert", state, {"a": "b"}) for state in ("failed", "completed")]


@pytest.mark.parametrize("on_journal", ["file", "postgres"], indirect=True)
async def test_lists_and_states_decode_no_values(on_journal: Any, request: Any) -> None:
    office, journal = Participant("office"), on_journal.keywords["journal"]
    value = [DOCUMENT, 1234.5]

    @office.step
    async def copy(value: Any) -> Any:
        return value

    @durable.workflow
    async def convert(value: Any) -> Any:
        return value

    async def views(it: Any) -> list[Any]:
        outlines = history_filter(None, None, None, None, 10, outline=True)
        rows = await it._history_rows(outlines, dict)
        return [rows, list(await it.latency())]

    async with CoordinationService({"office": office}, journal=journal, workflows=[convert]) as it:
        await (await it.start_workflow(convert, value, id="run")).result()
        saga = Saga("saga")
        saga.step(copy.bind(value), compensation=None)
        saga.step(copy.bind(1), id="second", compensation=None)
        await saga.run(it, check=True)
        whole = await it.history()
    before = await views(Inspector(journal))
    for row, record in zip(before[0], whole, strict=True):
        keys = ("store", "type", "operation_id")
        assert row["operations"] == [{key: it[key] for key in keys} for it in record.operations]
        assert [it["state"] for it in row["steps"]] == [it.state for it in record.steps]

    # Whoever decodes this number reports damage.
    damaged = "replace(CAST({} AS TEXT), '1234.5', '1e999')"
    operations, steps = damaged.format("operations"), damaged.format("steps_summary")
    update = "UPDATE coordination_transactions SET operations = {}, steps_summary = {}"
    update += " WHERE coordination_id IN ('run', 'saga')"
    if journal.startswith("postgres"):
        # The server must not even send the operations.
        update = update.format(f"to_json({operations})", f"{steps}::json")
        request.getfixturevalue("postgres").query(journal.rpartition("/")[2], update)
    else:
        with closing(sqlite3.connect(journal)) as file, file:
            file.execute(update.format(operations, steps))
    inspector = Inspector(journal)
    assert await views(inspector) == before
    assert [(it.id, it.state) for it in await inspector.runs()] == [("run", "completed")]
    async with on_journal(workflows=[]) as service:
        assert await views(service) == before
        assert (await service.wait_for("run")).success
        for id in ("run", "saga"):
            with pytest.raises(JournalError):
                await service.describe(id)


@pytest.mark.parametrize("last", [0.5, 1, True, None])
async def test_changes_to_long_lists_reach_neither_the_other_side_nor_a_retry(last: Any) -> None:
    original, seen = [n / 7 for n in range(200)] + [last], []
    vector = list(original)

    @durable.step
    async def embed() -> list[list[Any]]:
        return [vector, vector]

    @durable.step
    async def spoil(first: list[list[Any]], second: list[list[Any]]) -> None:
        for it in (*first, *second):
            seen.append(repr(it))
            it.clear()
        if len(seen) == 4:
            raise durable.RetryAfter(0)

    @durable.workflow
    async def ingest() -> list[list[Any]]:
        vectors = await embed()
        await spoil(vectors, vectors)
        vectors[0].clear()
        return vectors

    async with memory_service(workflows=[ingest]) as service:
        result = await (await service.start_workflow(ingest)).result(PATIENCE)
    assert repr(result) == repr([[], original])
    assert seen == [repr(original)] * 8 and vector == original
