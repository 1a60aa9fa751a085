"""Failures around a coordination, as listed in guarantees.md.

`behaviour_rows.txt` maps each row of that page to its tests, which are in this file or among the
kill and restart tests.
"""

from __future__ import annotations

import asyncio
import json
import re
import signal
import subprocess
import sys
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

import forked
from deadlines import EXPIRING
from ledger import Ledger, request
from suite import ROOT, SUPPORT
from unanimity import (
    CoordinationService,
    JournalError,
    Outcome,
    TransactionAborted,
    TransactionState,
)
from unanimity.stores import FileStore, MemoryStore
from waiting import until

Make = Callable[..., CoordinationService]
Ledgers = dict[str, Ledger]
PAGE = ROOT / "docs" / "reference" / "guarantees.md"
ROWS = Path(__file__).with_name("behaviour_rows.txt")


def run_script(name: str, *arguments: str, run=forked.run) -> subprocess.CompletedProcess[str]:
    """Run a script from `crash/scripts` in a separate process."""
    # An unclosed service causes a warning, like an unclosed file.
    warnings = ("-W", "error", "-W", "ignore:a service with")
    command = [sys.executable, *warnings, str(SUPPORT / "crash" / "scripts" / name)]
    return run([*command, *arguments], capture_output=True, text=True, timeout=60)


# ---- the caller stops waiting ---------------------------------------------------------------


def test_a_cancelled_task_stops_waiting_and_the_coordination_goes_on(
    make_service: Make, ledgers: Ledgers
) -> None:
    async def scenario() -> None:
        gate = ledgers["left"].gate = asyncio.Event()
        async with make_service(ledgers) as service:
            task = asyncio.create_task(service.coordinate_transaction(request("t1")))
            await until(lambda: bool(ledgers["left"].calls))
            task.cancel()
            with pytest.raises(asyncio.CancelledError):
                await task
            assert await service.list_active_coordinations() == ["t1"]
            assert service.active_coordinations == {}
            gate.set()
            assert (await service.wait_for("t1", timeout=30)).outcome is Outcome.COMMITTED

    asyncio.run(scenario())
    assert ledgers["left"].values == ledgers["right"].values == {"k": 1}


def test_wait_for_stops_waiting_and_the_coordination_goes_on(
    make_service: Make, ledgers: Ledgers
) -> None:
    async def scenario() -> None:
        gate = ledgers["left"].gate = asyncio.Event()
        async with make_service(ledgers) as service:
            with pytest.raises(asyncio.TimeoutError):
                await asyncio.wait_for(service.coordinate_transaction(request("t1")), 0.1)
            with pytest.raises(asyncio.TimeoutError):
                await service.wait_for("t1", timeout=0.1)
            gate.set()
            assert (await service.wait_for("t1", timeout=30)).outcome is Outcome.COMMITTED

    asyncio.run(scenario())


# ---- the request's own time ------------------------------------------------------------------


def test_five_silent_stores_cost_one_timeout_and_end_in_an_abort(make_service: Make) -> None:
    stores = {f"s{number}": Ledger(f"s{number}") for number in range(5)}
    asked_in_order: list[tuple[str, str]] = []

    async def scenario() -> None:
        for store in stores.values():
            store.gate = asyncio.Event()
            store.calls = asked_in_order
        async with make_service(stores) as service:
            asked = request("t1", *stores, timeout_seconds=EXPIRING)
            result = await service.coordinate_transaction(asked)
            # The stores are called concurrently, so they share one timeout.
            assert [kind for kind, _ in asked_in_order[:5]] == ["prepare"] * 5
            record = await service.describe("t1")
            assert record is not None
            times = [store.prepare_asked_at for store in record.stores if store.prepare_asked_at]
            assert len(times) == 5 and max(times) - min(times) < timedelta(seconds=EXPIRING)
            assert (result.outcome, result.success) == (Outcome.ABORTED, False)
            # The call and the phase time out together, and either may be reported first.
            message = str(result.error_message)
            assert "timed out" in message or "did not respond within" in message
            named = [name for name in stores if f"'{name}'" in message]
            assert named == list(stores) if "timed out" in message else named
            for store in stores.values():
                assert store.gate is not None
                store.gate.set()
            ended = await service.wait_for("t1", timeout=30)
            assert ended.final_state is TransactionState.ABORTED
            await until(lambda: not any(store.staged for store in stores.values()))

    asyncio.run(scenario())
    assert all(store.values == {} and store.asked("commit") == 0 for store in stores.values())


def test_a_timeout_after_the_decision_is_a_commit_that_goes_on(
    make_service: Make, ledgers: Ledgers
) -> None:
    ledgers["right"].commit_answer = OSError("away")

    async def scenario() -> None:
        async with make_service(ledgers) as service:
            result = await service.coordinate_transaction(request("t1", timeout_seconds=EXPIRING))
            assert (result.success, result.final_state) == (True, TransactionState.COMMITTING)
            ledgers["right"].commit_answer = None
            ended = await service.wait_for("t1", timeout=30)
            assert ended.final_state is TransactionState.COMMITTED

    asyncio.run(scenario())
    assert ledgers["right"].values == {"k": 1}


# ---- an explicit abort -----------------------------------------------------------------------


def test_an_abort_before_the_decision_wins(make_service: Make, ledgers: Ledgers) -> None:
    async def scenario() -> None:
        gate = ledgers["left"].gate = asyncio.Event()
        async with make_service(ledgers) as service:
            waiting = asyncio.create_task(service.coordinate_transaction(request("t1")))
            await until(lambda: bool(ledgers["right"].staged))
            assert await service.abort_coordination("t1", "changed my mind") is True
            aborted = await waiting
            assert (aborted.outcome, aborted.success) == (Outcome.ABORTED, False)
            assert "changed my mind" in str(aborted.error_message)
            # The caller did not wait for the left store, which is still blocked.
            gate.set()
            ended = await service.wait_for("t1", timeout=30)
            assert ended.final_state is TransactionState.ABORTED
            assert await service.abort_coordination("t1", "again") in (True, False)

    asyncio.run(scenario())
    assert ledgers["right"].staged == ledgers["right"].values == {}


def test_an_abort_withdraws_a_request_that_waits_for_its_locks() -> None:
    rows = MemoryStore("rows")

    async def put(service: CoordinationService, due: asyncio.Event) -> None:
        await due.wait()
        async with service.transaction("t1") as tx:
            tx.on(rows).put("a", 1)

    async def is_waiting(service: CoordinationService) -> bool:
        return len(await service.locks("rows/a")) == 2

    async def scenario() -> None:
        async with CoordinationService({"rows": rows}, journal="memory:") as service:
            # The task must not inherit the lock.
            waiting = asyncio.ensure_future(put(service, due := asyncio.Event()))
            async with service.lock("rows/a"):
                due.set()
                await until(lambda: is_waiting(service))
                assert await service.abort_coordination("t1", "not now") is True
                with pytest.raises(TransactionAborted):
                    await waiting
            with pytest.raises(TransactionAborted, match="not now"):
                await put(service, due)
            assert await rows.get("a") is None

    asyncio.run(scenario())


def test_an_abort_after_the_decision_changes_nothing(make_service: Make, ledgers: Ledgers) -> None:
    ledgers["right"].commit_answer = OSError("away")

    async def scenario() -> None:
        config = {"timeouts": {"commit_phase_timeout_seconds": 0.2}}
        async with make_service(ledgers, config=config) as service:
            result = await service.coordinate_transaction(request("t1"))
            assert result.final_state is TransactionState.COMMITTING
            assert await service.abort_coordination("t1", "too late") is False
            ledgers["right"].commit_answer = None
            assert (await service.wait_for("t1", timeout=30)).outcome is Outcome.COMMITTED
            assert await service.abort_coordination("t1", "much too late") is False

    asyncio.run(scenario())


# ---- concurrency -----------------------------------------------------------------------------


def test_more_than_the_limit_wait_their_turn(make_service: Make, ledgers: Ledgers) -> None:
    running = [0, 0]

    class Counting(Ledger):
        async def prepare_transaction(self, request: Any) -> Any:
            running[0] += 1
            running[1] = max(running)
            await asyncio.sleep(0)
            try:
                return await super().prepare_transaction(request)
            finally:
                running[0] -= 1

    async def scenario() -> None:
        config = {"performance": {"max_concurrent_coordinations": 3}}
        async with make_service({"left": Counting("left")}, config=config) as service:
            asked = [request(f"t{number}", "left") for number in range(40)]
            results = await asyncio.gather(*map(service.coordinate_transaction, asked))
            assert all(result.success for result in results)

    asyncio.run(scenario())
    assert 1 <= running[1] <= 3


def test_one_that_waits_too_long_for_its_turn_is_aborted_before_any_store_is_asked(
    make_service: Make, ledgers: Ledgers
) -> None:
    async def scenario() -> None:
        gate = ledgers["left"].gate = asyncio.Event()
        config = {"performance": {"max_concurrent_coordinations": 1}}
        async with make_service(ledgers, config=config) as service:
            first = asyncio.create_task(service.coordinate_transaction(request("t1")))
            await until(lambda: bool(ledgers["left"].calls))
            second = await service.coordinate_transaction(request("t2", timeout_seconds=0.2))
            assert (second.outcome, second.code) == (Outcome.ABORTED, "transaction.aborted.queue")
            third = asyncio.create_task(service.coordinate_transaction(request("t3")))
            await until(lambda: "t3" in service.active_coordinations)
            assert await service.abort_coordination("t3", "not needed") is True
            assert (await third).outcome is Outcome.ABORTED
            gate.set()
            assert (await first).outcome is Outcome.COMMITTED

    asyncio.run(scenario())
    assert {name for _, name in ledgers["left"].calls} == {"t1"}


@pytest.mark.long
def test_a_full_queue_refuses_and_has_room_again(make_service: Make, ledgers: Ledgers) -> None:
    async def scenario() -> None:
        gate = ledgers["left"].gate = asyncio.Event()
        # The first transaction blocks in its store until the test ends, which can take long on a
        # busy machine.
        config = {
            "performance": {"max_concurrent_coordinations": 1},
            "timeouts": {"prepare_phase_timeout_seconds": 600},
        }
        stores = {"left": ledgers["left"]}
        async with make_service(stores, config=config, journal="memory:") as service:

            def begin(name: str) -> asyncio.Task[Any]:
                asked = request(name, "left", timeout_seconds=600)
                return asyncio.create_task(service.coordinate_transaction(asked))

            waiting = [begin(f"t{number}") for number in range(10_001)]
            await until(lambda: len(service.active_coordinations) == len(waiting), seconds=240)
            refused = await begin("more")
            assert (refused.outcome, refused.code) == (Outcome.REFUSED, "request.overloaded")
            assert "max_concurrent_coordinations" in str(refused.error_message)
            # They would run sequentially, so abort most of them.
            assert await service.abort_coordination("t1", "not needed")
            again = begin("more")
            assert (await begin("one too many")).code == "request.overloaded"
            others = [f"t{number}" for number in range(2, 10_001)]
            aborts = [service.abort_coordination(name, "not needed") for name in others]
            assert all(await asyncio.gather(*aborts))
            gate.set()
            assert (await again).outcome is Outcome.COMMITTED
            assert (await waiting[0]).outcome is Outcome.COMMITTED
            aborted = await asyncio.gather(*waiting[1:])
            assert {each.code for each in aborted} == {"transaction.aborted.requested"}

    asyncio.run(scenario())


# ---- the process and its loop ----------------------------------------------------------------


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize("ending", ["closed loop", "exit", "os._exit"])
def test_a_process_that_ends_without_closing_is_silent_and_its_work_is_finished_by_the_next(
    tmp_path: Path, ending: str
) -> None:
    ended = run_script("leaves_open.py", str(tmp_path), ending, run=subprocess.run)
    assert (ended.returncode, ended.stderr) == (0, "")
    names = json.loads(ended.stdout)
    _recovered(tmp_path, names)


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_a_signal_ends_the_process_as_python_has_it_and_the_next_one_finishes(
    tmp_path: Path, number: signal.Signals
) -> None:
    ended = run_script(
        "leaves_open.py", str(tmp_path), f"signal {number.value}", run=subprocess.run
    )
    expected = {signal.SIGINT: {-signal.SIGINT, 130}, signal.SIGTERM: {-signal.SIGTERM}}[number]
    assert ended.returncode in expected, ended.stderr
    _recovered(tmp_path, json.loads(ended.stdout))


def _recovered(folder: Path, names: list[str]) -> None:
    """Recover, and check that decided changes are in every store and the others in none."""

    async def scenario() -> None:
        stores = {"files": FileStore(folder / "files"), "other": FileStore(folder / "other")}
        async with CoordinationService(stores, journal=folder / "journal.db") as service:
            await service.recover()
            for name in names:
                ended = await service.wait_for(name, timeout=30)
                shown = await stores["files"].get(name) is not None
                assert shown is ended.success
                assert (await stores["other"].get(name) is not None) is shown
            for store in stores.values():
                assert await store.list_prepared_transactions() == []
            fresh = await service.coordinate_transaction(
                request(
                    "fresh",
                    "files",
                    operations=[{"store": "files", "type": "put", "key": "f", "value": "x"}],
                )
            )
            assert fresh.success

    asyncio.run(scenario())


# ---- the journal -----------------------------------------------------------------------------


def test_a_full_disk_refuses_or_leaves_in_doubt_and_works_again_when_there_is_room(
    tmp_path: Path,
) -> None:
    ended = run_script("full_disk.py", str(tmp_path))
    assert ended.returncode == 0, ended.stderr
    found = json.loads(ended.stdout)
    assert found["good_before"] > 0
    assert found["torn"] == []
    assert found["refused"] or found["unknown"]
    for message in found["messages"]:
        assert "journal" in message, message
    assert found["unsettled"] == []
    assert found["works_again"] is True


def test_a_full_disk_under_a_store_refuses_before_the_decision_and_waits_after_it(
    tmp_path: Path,
) -> None:
    ended = run_script("full_store_disk.py", str(tmp_path))
    assert ended.returncode == 0, ended.stderr
    found = json.loads(ended.stdout)
    # After the decision, the result is unknown. The retry succeeds once there is space.
    assert found["rows"] == {
        "vote": "COMMIT",
        "full": "store.unknown, retryable: True",
        "again": "SUCCESS",
        "n": 500,
        "left": [],
    }
    # Before the decision, the store votes ABORT with a reason and keeps nothing.
    files = found["files"]
    assert str(tmp_path) in files.pop("reason")
    assert files == {
        "full": "ABORT",
        "left": [],
        "vote": "COMMIT",
        "again": "SUCCESS",
        "size": 200_000,
    }


def test_a_journal_that_cannot_be_opened_is_an_error_and_nothing_is_asked(
    tmp_path: Path, ledgers: Ledgers
) -> None:
    path = tmp_path / "journal.db"
    path.write_bytes(b"this is no journal at all, and must stay as it is" * 100)
    before = path.read_bytes()

    async def scenario() -> None:
        service = CoordinationService(ledgers, journal=path)
        with pytest.raises(JournalError, match=re.escape(str(path))):
            await service.coordinate_transaction(request("t1"))
        missing = CoordinationService(ledgers, journal=tmp_path / "no" / "folder" / "journal.db")
        with pytest.raises(JournalError, match="folder"):
            await missing.start()

    asyncio.run(scenario())
    assert path.read_bytes() == before
    assert ledgers["left"].calls == []


# ---- work without an owner -------------------------------------------------------------------


def test_prepared_work_of_a_coordination_that_ended_is_swept(
    make_service: Make, ledgers: Ledgers
) -> None:
    async def scenario() -> None:
        async with make_service(ledgers) as service:
            ledgers["right"].answer = OSError("no vote")
            assert not (await service.coordinate_transaction(request("t1"))).success
            await service.wait_for("t1", timeout=30)
            # Simulate a store that staged its changes after the abort.
            ledgers["left"].staged["t1"] = []
            await service.recover()
            await until(lambda: not ledgers["left"].staged)

    asyncio.run(scenario())


def test_prepared_work_that_is_another_journals_is_left_alone(
    make_service: Make, ledgers: Ledgers
) -> None:
    async def scenario() -> None:
        async with make_service(ledgers) as service:
            ledgers["left"].staged["somebody else's"] = []
            await service.recover()
            assert (await service.coordinate_transaction(request("t1"))).success
            await service.recover()

    asyncio.run(scenario())
    assert set(ledgers["left"].staged) == {"somebody else's"}


def test_native_stores_that_share_a_journal_hold_no_key_after_a_refusal(
    make_service: Make,
) -> None:
    async def scenario() -> None:
        one, two = MemoryStore("one"), MemoryStore("two")
        async with make_service({"one": one, "two": two}) as service:
            bad = [
                {"store": "one", "type": "put", "key": "k", "value": 1},
                {"store": "two", "type": "check", "key": "k", "exists": True},
            ]
            result = await service.coordinate_transaction(
                request("t1", "one", "two", operations=bad)
            )
            assert result.outcome is Outcome.ABORTED
            await service.wait_for("t1", timeout=30)
            good = await service.coordinate_transaction(request("t2", "one", "two"))
            assert good.outcome is Outcome.COMMITTED

    asyncio.run(scenario())


def test_every_row_of_the_page_is_held_by_tests_and_every_test_here_has_a_row() -> None:
    cases = PAGE.read_text().partition("## Contained failures")[0]
    cells = re.findall(r"^\| (.+?) \| .+ \|$", cases, re.MULTILINE)
    lines = ROWS.read_text().splitlines()
    rows = {line for line in lines if line and not line.startswith(("#", " "))}
    assert set(cells) - {"---", "what happens"} == rows
    named = {tuple(line.split("::")) for line in map(str.strip, lines) if "::" in line}
    for file, test in named:
        folder = ROOT / "tests" / ("python" if file.endswith(".py") else "engine")
        pattern = rf"^(async )?(def|fn) {test}\("
        assert re.search(pattern, (folder / file).read_text(), re.MULTILINE), f"{file}: no {test}"
    here = re.findall(r"^def (test_\w+)\(", Path(__file__).read_text(), re.MULTILINE)
    listed = {test for file, test in named if Path(file).name == Path(__file__).name}
    assert listed == {name for name in here if not name.startswith("test_every_row")}
