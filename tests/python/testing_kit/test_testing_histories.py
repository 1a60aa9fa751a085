"""`unanimity export --histories` and `replay_histories`."""

from __future__ import annotations

import asyncio
import inspect
import json
from dataclasses import dataclass
from decimal import Decimal
from pathlib import Path

import pytest

from suite import ROOT
from unanimity import CoordinationService, InvalidRequest, SqliteStore, durable
from unanimity.cli import main
from unanimity.stores import MemoryStore
from unanimity.testing import HistoryMismatch, replay_histories
from waiting import until

called: list[str] = []


@dataclass
class Order:
    item: str
    price: Decimal


async def release() -> None:
    called.append("release")


@durable.step(compensation=release)
async def reserve(item: str) -> None:
    called.append("reserve")


@durable.step
async def charge(price: Decimal) -> None:
    called.append("charge")


@durable.workflow
def pack(item: str) -> None:
    reserve(item)


@durable.workflow
async def order(given: Order) -> None:
    await asyncio.gather(reserve(given.item), pack(given.item))
    if not await durable.receive("approval"):
        raise ValueError("rejected")
    await charge(given.price)
    async with durable.transaction() as tx:
        tx.on("stock").put(given.item, 1)
        tx.on("rows").execute("SELECT ?", [1])


def export(journal: Path, file: Path, *options: str) -> int:
    return main(["export", "--journal", str(journal), "--histories", str(file), *options])


@pytest.fixture(scope="module")
def journal(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("histories")

    async def record() -> None:
        stores = {"stock": MemoryStore(), "rows": SqliteStore(folder / "rows.db")}
        path = folder / "journal.db"
        async with CoordinationService(stores, journal=path, workflows=[order, pack]) as service:
            for id in ("done", "failed", "open", "aborted"):
                run = await service.start_workflow(order, Order("lamp", Decimal("9.50")), id=id)

                async def is_waiting(run=run) -> bool:
                    return "approval" in str((await run.describe()).message)

                await until(is_waiting)
            await service.send("done", "approval", True)
            await service.send("failed", "approval", False)
            await service.abort_coordination("aborted", "by hand")
            for id in ("done", "failed", "aborted"):
                await service.wait_for(id)

    asyncio.run(record())
    return folder / "journal.db"


@pytest.fixture
def file(journal: Path, tmp_path: Path) -> Path:
    assert export(journal, tmp_path / "runs.jsonl") == 0
    return tmp_path / "runs.jsonl"


async def test_unchanged_code_replays_without_calling_a_step(journal: Path, tmp_path: Path) -> None:
    file = tmp_path / "runs.jsonl"
    await asyncio.to_thread(export, journal, file, "--workflow", "order")
    called.clear()
    assert sorted(replay_histories(file, [order])) == ["done", "failed", "open"]
    assert called == [] and file.stat().st_mode & 0o077 == 0


async def inserted(given: Order) -> None:
    await asyncio.gather(reserve(given.item), pack(given.item))
    await durable.receive("approval")
    await reserve("a gift")  # here


async def other_argument(given: Order) -> None:
    await asyncio.gather(reserve(given.item.upper()), pack(given.item))  # here


async def other_operation(given: Order) -> None:
    await asyncio.gather(reserve(given.item), pack(given.item))
    await durable.receive("approval")
    await charge(given.price)
    async with durable.transaction() as tx:  # here
        tx.on("stock").put(given.item, 2)
        tx.on("rows").execute("SELECT ?", [1])


async def raises(given: Order) -> None:
    await reserve(given.name)  # here


async def removed(given: Order) -> None:  # here
    await asyncio.gather(reserve(given.item), pack(given.item))


def plain(item: str) -> None:
    charge(Decimal(1))  # here


@pytest.mark.parametrize(
    ("function", "name", "run", "call"),
    [
        (inserted, "order", "done", "recorded: charge(); the code calls: reserve()"),
        (other_argument, "order", "open", "recorded: reserve({'item': 'lamp'})"),
        (other_operation, "order", "done", "recorded: transaction("),
        (raises, "order", "failed", "the code raises AttributeError"),
        (removed, "order", "done", "recorded: charge(); the code calls: nothing"),
        (plain, "pack", "done//1", "recorded: reserve(); the code calls: charge()"),
    ],
)
def test_a_mismatch_names_the_call_and_the_line(file: Path, function, name, run, call) -> None:
    lines, first = inspect.getsourcelines(function)
    line = first + next(at for at, it in enumerate(lines) if "# here" in it)
    with pytest.raises(HistoryMismatch) as caught:
        replay_histories(file, [durable.workflow(name=name)(function)], ignore_others=True)
    problem = caught.value.problems[run]
    assert call in problem and f"{__file__}:{line} in {function.__name__}" in problem
    assert problem in str(caught.value)


def test_runs_are_chosen_and_mistakes_are_reported(journal: Path, file: Path, capsys) -> None:
    assert export(journal, file, "--run", "done") == 0
    assert replay_histories(file, [order, pack]) == ["done", "done//1"]
    with pytest.raises(HistoryMismatch, match="has no workflow 'pack'"):
        replay_histories(file, [order])
    with pytest.raises(InvalidRequest, match="no run that can be replayed"):
        replay_histories(file, [], ignore_others=True)
    before = file.read_bytes()
    for target, options, words in (
        (file, ["--run", "unknown"], "has no run unknown"),
        (file, ["--workflow", "unknown"], "no run matches"),
        (journal, [], "does not contain histories"),
        (file / "below", [], "cannot write"),
    ):
        assert export(journal, target, *options) != 0 and words in capsys.readouterr().err
    assert file.read_bytes() == before and [it.name for it in file.parent.iterdir()] == [file.name]
    for content, words in (
        (before[:-50], "line 3 of .* is damaged"),
        (before.replace(b'"version": 1', b'"version": 2', 1), "upgrade unanimity"),
        (b"\xff", "has no histories"),
    ):
        file.write_bytes(content)
        with pytest.raises(InvalidRequest, match=words):
            replay_histories(file, [order, pack])


def test_a_file_of_version_1_stays_readable() -> None:
    @durable.workflow(name="pack")
    def packs(item: str) -> None:
        reserve(item)

    sample = ROOT / "tests/python/support/samples/histories-1.jsonl"
    assert replay_histories(sample, [packs]) == ["done//1"]


def test_the_code_after_an_undelivered_result_is_checked(tmp_path: Path) -> None:
    @durable.workflow(name="pack")
    async def packs(item: str) -> None:
        await reserve(item)
        await charge(item.price)

    sample = ROOT / "tests/python/support/samples/histories-1.jsonl"
    header, line = sample.read_text().splitlines()
    run = json.loads(line)
    batches, messages = json.loads(run["records"])
    assert "delivered" in batches[-1].pop()
    run.update(state="running", records=json.dumps([batches, messages]))
    file = tmp_path / "runs.jsonl"
    file.write_text(f"{header}\n{json.dumps(run)}\n")
    with pytest.raises(HistoryMismatch, match="AttributeError"):
        replay_histories(file, [packs])
