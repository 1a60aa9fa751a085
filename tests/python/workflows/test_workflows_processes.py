"""Workflows in several processes: kills, journals, commands, and the console."""

from __future__ import annotations

import asyncio
import json
import os
import random
import signal
import subprocess
import sys
from collections import Counter
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

import pytest

import forked
import suite
import workflow_shop
from clusters.raft_cluster import RaftCluster
from deadlines import expire_heartbeat
from operating.cli_journals import run as run_command
from operating.console_client import Outline, console
from servers.journal_databases import journal_dsn
from servers.postgres_cluster import PostgresCluster
from suite import SUPPORT
from unanimity import CoordinationService, durable
from unanimity._workflows.worker.deployment_check import check_open_runs
from unanimity._workflows.worker.service_workflows import SETTINGS
from unanimity.cli.journal import open_reader
from unanimity.stores import FileStore, MemoryStore
from waiting import eventually

SHOP = SUPPORT / "workflow_shop.py"


def journal_of(kind: str, tmp_path: Path, postgres: PostgresCluster) -> str:
    if kind == "postgres":
        return journal_dsn(postgres)
    return str(tmp_path / "journal.db")


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize("kind", ["file", "postgres"])
def test_another_process_resumes_after_a_kill(
    kind: str, tmp_path: Path, postgres: PostgresCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    seed = suite.seed()
    chance = random.Random(seed)
    journal = journal_of(kind, tmp_path, postgres)
    monkeypatch.setenv("SHOP", str(tmp_path))

    async def finish() -> list[Any]:
        files = FileStore(tmp_path / "files")
        monkeypatch.setattr(workflow_shop, "files", files)
        monkeypatch.setattr(workflow_shop, "FOLDER", tmp_path)
        service = CoordinationService(
            {"files": files}, journal=journal, workflows=[workflow_shop.order]
        )
        async with service:
            for number in range(3):
                await service.start_workflow(
                    workflow_shop.order, f"lamp {number}", id=f"order-{number}"
                )
                await service.send(f"order-{number}", "payment", 90 if number else 10, id="paid")
            runs = (service.get_workflow(f"order-{number}").result() for number in range(3))
            results = await asyncio.gather(*runs, return_exceptions=True)
            for number in range(3):
                assert await files.get(f"lamp {number}") == b"1", "the transaction was done twice"
            return results

    for _ in range(3):
        with forked.Popen(
            [sys.executable, str(SHOP), journal], stdout=subprocess.PIPE, text=True
        ) as process:
            assert process.stdout is not None
            if chance.random() < 0.5:
                process.stdout.readline()
            else:
                with pytest.raises(subprocess.TimeoutExpired):
                    process.wait(chance.uniform(0, 0.5))
            process.kill()
    refused, *others = asyncio.run(asyncio.wait_for(finish(), 60))
    assert isinstance(refused, ValueError)
    assert others == [f"lamp {number} is on its way, number 1" for number in (1, 2)]
    notes = Counter((tmp_path / "notes").read_text().splitlines())
    assert {line for line in notes if line.startswith("give back")} == {
        "give back lamp 0 1",
        "give back lamp 0 2",
    }
    assert notes["ship lamp 0"] == 0


@pytest.mark.long
def test_another_cluster_node_resumes_after_a_kill(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SHOP", str(tmp_path))
    cluster = RaftCluster(tmp_path)
    for node in cluster.nodes.values():
        node.script = SHOP.with_name("workflow_node.py")
    with cluster:
        first, second, third = cluster.nodes.values()
        for node in (first, second, third):
            node.ask("serve")
        first.ask("begin", "lamp", "order-1")
        eventually(lambda: "reserve lamp" in notes(tmp_path), "the first step is done")
        first.kill()
        second.insist("pay", "order-1")
        assert third.ask("result", "order-1") == "lamp is on its way, number 1"


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize("next_call", ["step", "transaction"])
def test_a_process_that_was_paused_and_replaced_starts_nothing_of_its_run(
    next_call: str, tmp_path: Path, postgres: PostgresCluster
) -> None:
    program = [sys.executable, str(SUPPORT / "programs/workflow_paused.py")]
    journal = journal_of("postgres", tmp_path, postgres)
    program += [journal, next_call]
    with ExitStack() as stack:
        paused = _until_it_draws(stack, program, tmp_path)
        paused.send_signal(signal.SIGSTOP)
        expire_heartbeat(postgres, journal, paused.pid)
        heir = _until_it_draws(stack, program, tmp_path)
        # The paused process finishes its step first, and the journal rejects the result.
        (tmp_path / f"go-{paused.pid}").touch()
        paused.send_signal(signal.SIGCONT)
        assert paused.stdout.readline() == "has let go\n"
        (tmp_path / f"go-{heir.pid}").touch()
        stored = heir.pid if next_call == "transaction" else None
        assert heir.stdout.read() == f"uses {heir.pid}\nhas let go\nresult {heir.pid} {stored}\n"
        assert paused.stdout.read() == f"result {heir.pid} None\n"


@pytest.mark.long
@pytest.mark.parametrize("heir", ["sleeps", "is killed"])
def test_a_process_that_was_paused_and_replaced_does_not_trust_its_memory(
    heir: str, tmp_path: Path, postgres: PostgresCluster
) -> None:
    program = [sys.executable, str(SUPPORT / "programs/workflow_paused.py")]
    journal = journal_of("postgres", tmp_path, postgres)
    program += [journal, "child"]
    with ExitStack() as stack:
        paused = _until_it_draws(stack, program, tmp_path)
        paused.send_signal(signal.SIGSTOP)
        expire_heartbeat(postgres, journal, paused.pid)
        other = _until_it_draws(stack, program, tmp_path)
        (tmp_path / f"go-{other.pid}").touch()
        assert other.stdout.readline() == f"uses {other.pid}\n"
        assert other.stdout.readline() == "has let go\n"
        if heir == "is killed":
            other.kill()
        # The paused process still has the run, its child and the step in memory, and sends the
        # message.
        (tmp_path / f"send-{paused.pid}").touch()
        paused.send_signal(signal.SIGCONT)
        assert paused.stdout.read() == f"result {other.pid} None\n"


def _until_it_draws(stack: ExitStack, program: list[str], folder: Path) -> Any:
    process = forked.Popen(program, stdout=subprocess.PIPE, text=True, cwd=folder)
    stack.enter_context(process)
    stack.callback(process.kill)
    assert process.stdout is not None and process.stdout.readline() == "draws\n"
    return process


@pytest.mark.long
def test_a_step_of_a_run_that_was_aborted_meanwhile_is_undone_and_not_called_again(
    tmp_path: Path,
) -> None:
    journal, done = str(tmp_path / "journal.db"), []

    @durable.step(compensation=lambda: done.append("refund"))
    async def pay() -> None:
        done.append("pay")
        await asyncio.Event().wait()

    @durable.workflow
    async def purchase() -> None:
        await pay()

    async def begin() -> None:
        service = CoordinationService({}, journal=journal, workflows=[purchase])
        await service.start_workflow(purchase, id="purchase")
        while not done:
            await asyncio.sleep(0.01)
        await service.close(0)

    async def end() -> None:
        async with CoordinationService({}, journal=journal, workflows=[purchase]) as service:
            with pytest.raises(durable.WorkflowCancelled):
                await service.get_workflow("purchase").result()

    asyncio.run(asyncio.wait_for(begin(), 60))
    assert run_command("abort", "purchase", "--reason", "no", "--journal", journal).returncode == 0
    asyncio.run(asyncio.wait_for(end(), 60))
    assert done == ["pay", "refund"]


class Shop:
    """Versions of one program that are deployed side by side."""

    def __init__(self, journal: str) -> None:
        self.journal = journal
        self.alerts: list[str] = []
        self.paid: list[str] = []

    async def send_alert(self, severity: str, title: str, message: str, details: Any) -> None:
        self.alerts.append(message)

    def version(self, pay: str) -> CoordinationService:
        """Create a service whose payment step has this name."""

        @durable.step(name=pay)
        async def paid(amount: int) -> str:
            self.paid.append(pay)
            return f"{amount} by {pay}"

        @durable.workflow(name="order")
        async def order() -> str:
            how = await paid(90)
            return f"{how}, {await durable.receive('address')}"

        return CoordinationService(
            {}, journal=self.journal, workflows=[order], alerting_service=self
        )


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize("kind", ["file", "postgres"])
def test_a_run_is_handed_over_by_a_process_with_incompatible_code(
    kind: str, tmp_path: Path, postgres: PostgresCluster
) -> None:
    shop = Shop(journal_of(kind, tmp_path, postgres))

    async def main() -> None:
        async with shop.version("charge") as first:
            await first.start_workflow("order", id="order-7")
            while not shop.paid:
                await asyncio.sleep(0.01)
        async with shop.version("gift_card") as other:
            while not shop.alerts:
                await asyncio.sleep(0.01)
            async with shop.version("charge") as fitting:
                await other.send("order-7", "address", "Rome")
                assert await fitting.get_workflow("order-7").result() == "90 by charge, Rome"
                assert await other.get_workflow("order-7").result() == "90 by charge, Rome"
        assert (shop.paid, len(shop.alerts)) == (["charge"], 1), shop.alerts

    asyncio.run(asyncio.wait_for(main(), 60))


@pytest.mark.long
def test_the_list_of_runs_shows_each_state(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(SETTINGS, "run_idle_seconds", 0.01)
    journal = str(tmp_path / "journal.db")

    @durable.step(pivot=True)
    async def charge() -> None:
        pass

    @durable.step(max_retries=0)
    async def ship() -> None:
        raise RuntimeError("no van")

    @durable.step
    async def pack() -> None:
        await asyncio.Event().wait()

    @durable.step
    async def call() -> None:
        raise ConnectionError("no line")

    @durable.step
    async def label() -> None:
        raise NameError("lable")

    @durable.workflow
    async def parcel(fate: str) -> None:
        if fate == "parked":
            await charge()
            await ship()
        elif fate == "failed":
            raise ValueError("no address")
        elif fate == "mistaken":
            raise NameError("adress")
        elif fate == "running":
            await pack()
        elif fate == "retrying":
            await call()
        elif fate == "typo":
            await label()
        elif fate != "completed":
            await durable.receive("address", timeout_seconds=50 if fate == "waiting" else None)

    expected = {
        "completed": ("completed", ""),
        "failed": ("failed", "no address"),
        "running": ("running", "runs pack()"),
        "waiting": ("waiting", "waits for a message 'address' until"),
        "asleep": ("asleep", "waits for a message"),
        "parked": ("parked", "no van"),
        "retrying": ("retrying", "no line"),
        "typo": ("parked", "label() has a bug"),
        "mistaken": ("parked", "waits for other code: the code has a bug: NameError"),
    }

    def command(*words: str) -> str:
        done = run_command(*words, "--journal", journal)
        assert done.returncode == 0, done.stderr
        return str(done.stdout)

    def is_as_expected() -> bool:
        rows = {row["run"]: row for row in json.loads(command("list", "--runs", "--json"))}
        print(rows)
        return rows.keys() - {"mistaken"} <= expected.keys() <= rows.keys() and all(
            rows[run]["state"] == state and words in (rows[run]["message"] or "")
            for run, (state, words) in expected.items()
        )

    async def main() -> None:
        service = CoordinationService({}, journal=journal, workflows=[parcel])
        try:
            for fate in expected:
                await service.start_workflow(parcel, fate, id=fate)
            await asyncio.to_thread(eventually, is_as_expected, "the list has every state")
            shown = await asyncio.to_thread(command, "show", "asleep")
            assert "waits for a message 'address'" in shown
            for state in ("parked", "asleep", "failed"):
                listed = await asyncio.to_thread(
                    command, "list", "--runs", "--state", state, "--json"
                )
                runs = {run for run, (its, _) in expected.items() if its == state}
                assert {row["run"] for row in json.loads(listed)} == runs
            stuck = await asyncio.to_thread(
                run_command, "stuck", "--after", "0", "--journal", journal
            )
            for words in (
                "compatible code: the code has a bug",
                "call() raised ConnectionError",
                "no van",
            ):
                assert words in stuck.stdout
            assert "is not responding" not in stuck.stdout

            await service.abort_coordination("parked", "nobody wants it")
            with pytest.raises(durable.WorkflowCancelled):
                await service.get_workflow("parked").result()
            expected["parked"] = ("failed", "nobody wants it")
            assert "parcel" in await asyncio.to_thread(command, "list", "--runs")
        finally:
            await service.close(0)

    asyncio.run(asyncio.wait_for(main(), 120))
    expected.update(dict.fromkeys(("running", "waiting", "retrying"), ("orphaned", "")))
    # The process may have offered this run to other processes before it closed.
    del expected["mistaken"]
    assert is_as_expected()


def test_a_run_resumed_by_compatible_code_is_not_stuck(tmp_path: Path) -> None:
    shop = Shop(str(tmp_path / "journal.db"))
    stuck = partial(run_command, "stuck", "--journal", shop.journal)

    async def main() -> None:
        async with shop.version("charge") as first:
            await first.start_workflow("order", id="order-7")
            while not shop.paid:
                await asyncio.sleep(0.01)
        async with shop.version("gift_card"):
            while not shop.alerts:
                await asyncio.sleep(0.01)
            assert shop.alerts[0].startswith(
                "the run 'order-7' of workflow order waits for other code: recorded: charge()"
            )
            await asyncio.to_thread(
                eventually, lambda: "the code calls: gift_card()" in stuck().stdout
            )
        async with shop.version("charge") as fitting:
            while (await fitting.get_workflow("order-7").describe()).state != "waiting":
                await asyncio.sleep(0.01)
            await asyncio.to_thread(eventually, lambda: stuck().stdout == "nothing is stuck\n")

    asyncio.run(asyncio.wait_for(main(), 60))


def test_new_code_is_checked_for_mistakes_and_renamed_topics(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(SETTINGS, "run_idle_seconds", 0.01)
    journal = str(tmp_path / "journal.db")

    def version(topic: Any) -> Any:
        @durable.workflow(name="order")
        async def order() -> None:
            await durable.receive(topic.lower())

        return order

    async def main() -> list[list[str | None]]:
        async with CoordinationService({}, journal=journal, workflows=[version("paid")]) as service:
            await service.start_workflow("order", id="order-7")
            while service._workflows.drivers:
                await asyncio.sleep(0.01)
        return [await problems_of(version(topic)) for topic in ("paid", "payment", None)]

    async def problems_of(order: Any) -> list[str | None]:
        with open_reader(journal) as reader:
            checked = check_open_runs(reader, {"order": order}, {})
            return [problem async for _, problem in checked]

    line = version("paid").function.__code__.co_firstlineno + 2
    at = f"(at {__file__}:{line} in order)"
    assert asyncio.run(asyncio.wait_for(main(), 60)) == [
        [None],
        [
            "recorded: the run waits for a message 'paid'; "
            f"the current code waits for a message 'payment' {at}"
        ],
        [f"the code has a bug: AttributeError: 'NoneType' object has no attribute 'lower' {at}"],
    ]


def notes(folder: Path) -> str:
    """Return the log of the steps' effects."""
    file = folder / "notes"
    return file.read_text() if file.exists() else ""


@pytest.mark.long
def test_commands_show_runs_send_messages_and_try_new_code(tmp_path: Path) -> None:
    journal = str(tmp_path / "journal.db")
    shop = {"SHOP": str(tmp_path), "PYTHONPATH": str(SHOP.parent)}
    with subprocess.Popen(
        [sys.executable, str(SHOP), journal],
        stdout=subprocess.PIPE,
        text=True,
        env={**os.environ, **shop},
    ) as process:
        try:
            assert process.stdout is not None
            assert process.stdout.readline() == "ready\n"
            while "waits for a message 'payment'" not in (
                shown := run_command("show", "order-1", "--journal", journal).stdout
            ):
                assert process.poll() is None
            assert "reserve" in shown and "order-1//0" in shown
            for code, value in ((0, "90"), (2, "{")):
                done = run_command("send", "order-1", "payment", value, "--journal", journal)
                assert done.returncode == code, done.stderr
            unknown = run_command("send", "order-9", "payment", "--journal", journal)
            assert "there is no run 'order-9'" in unknown.stderr
            completed = ("list", "--runs", "--state", "completed", "--journal", journal)
            while "order-1" not in run_command(*completed).stdout:
                assert process.poll() is None
            late = run_command("send", "order-1", "payment", "1", "--journal", journal)
            assert (late.returncode, late.stdout) == (
                1,
                "the run order-1 has finished; nothing was sent\n",
            )
        finally:
            process.kill()
    check = ("check-workflows", "workflow_shop:make_service", "--json")
    good = run_command(*check, cwd=tmp_path, **shop)
    assert json.loads(good.stdout) == {"checked": 2, "misfits": {}}, good.stderr
    assert good.returncode == 0


def test_the_console_shows_the_steps_of_a_run(tmp_path: Path) -> None:
    @durable.step
    async def pack(item: str) -> str:
        return item

    @durable.workflow
    async def parcel(item: str) -> str:
        return await pack(item) + await durable.receive("address")

    journal = tmp_path / "journal.db"

    async def begin() -> None:
        stores = {"left": MemoryStore()}
        async with CoordinationService(stores, journal=journal, workflows=[parcel]) as service:
            await service.start_workflow(parcel, "lamp", id="parcel-1")
            while (packed := await service.describe("parcel-1//0")) is None or not packed.outcome:
                await asyncio.sleep(0.01)

    asyncio.run(asyncio.wait_for(begin(), 60))
    with console(journal) as ask:
        page = Outline(ask("/coordination", id="parcel-1")).text
        assert all(words in page for words in ("Steps", "pack", "completed", "parcel-1//0"))
        assert "start a service with its workflows (parcel)" in Outline(ask("/stuck")).text
