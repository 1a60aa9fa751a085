"""Controlling a running service through the command line, its socket and its HTTP endpoint."""

from __future__ import annotations

import asyncio
import functools
import itertools
import json
import os
import re
import signal
import stat
import sys
import urllib.error
import urllib.request
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

import forked
from faulty.small_disk import SmallDisk, small_disk
from ledger import Ledger, request
from operating.cli_journals import run_forked
from operating.control_requests import TOKEN, get, sockets
from servers.redis_server import RedisServer
from servers.server_places import free_port
from unanimity import (
    CommitResult,
    ConfigError,
    CoordinationRequest,
    CoordinationService,
    CoordinationType,
    InvalidRequest,
    Participant,
    RaftConsensusService,
)
from unanimity._operate.control import client, local_sockets
from unanimity.cli import main
from unanimity.stores import RedisStore
from waiting import until

Told = tuple[int, Any]


@pytest.fixture
def told(capsys: pytest.CaptureFixture[str]) -> Any:
    """Run a command in a thread, and return its exit code and its JSON output or error."""

    def ask(*arguments: str) -> Told:
        capsys.readouterr()
        code = main([*arguments, "--json"])
        out, err = capsys.readouterr()
        return code, json.loads(out) if out else err

    async def aside(*arguments: str) -> Told:
        return await asyncio.to_thread(ask, *arguments)

    return aside


@pytest.fixture
def in_words(capsys: pytest.CaptureFixture[str]) -> Callable[..., tuple[int, str]]:
    """Run a command, and return its exit code and text output."""

    def ask(*arguments: str) -> tuple[int, str]:
        capsys.readouterr()
        code = main([*arguments])
        return code, capsys.readouterr().out

    return ask


class Bank:
    """A participant whose operation fails until the bank is opened."""

    def __init__(self) -> None:
        self.is_open = False
        self.participant = Participant("bank")

        @self.participant.operation("charge")
        async def charge(request: object) -> dict[str, bool]:
            if not self.is_open:
                raise RuntimeError("the bank is closed")
            return {"charged": True}


def charge(name: str) -> CoordinationRequest:
    operation = {"store": "bank", "type": "charge", "max_retries": 0}
    kind = CoordinationType.EVENTUAL_CONSISTENCY
    return CoordinationRequest(name, kind, ["bank"], [operation], 30, "eventual", {})


@asynccontextmanager
async def parked(journal: Path, **more: Any) -> AsyncIterator[tuple[CoordinationService, Bank]]:
    """A service with a step whose retries are exhausted."""
    bank = Bank()
    stores = {"bank": bank.participant, "left": Ledger("left"), "right": Ledger("right")}
    async with CoordinationService(stores, journal=journal, **more) as service:
        await service.coordinate_transaction(charge("trip"))
        while not await service.dead_letters():
            await asyncio.sleep(0.01)
        yield service, bank


async def has_dead_letters(service: CoordinationService, count: int) -> bool:
    return len(await service.dead_letters()) == count


async def stores_held_up(told: Any, journal: str) -> dict[str, Any]:
    """The states of the paused and the unresponsive stores, by name."""
    _, status = await told("status", "--journal", journal)
    return {state["store"]: state for state in status["stores_held_up"]}


# ---- the command line ----------------------------------------------------------------------------


def test_a_parked_step_of_a_living_service_is_redriven_from_the_shell(
    tmp_path: Path, told: Any
) -> None:
    async def run() -> None:
        journal = str(tmp_path / "journal.db")
        async with parked(tmp_path / "journal.db") as (service, bank):
            code, found = await told("stuck", "--journal", journal)
            assert code == 1 and "run `unanimity redrive trip:0" in found[0]["next_step"]
            bank.is_open = True
            redrive = ["redrive", "trip:0", "--journal", journal, "--reason", "the bank has opened"]
            assert (await told(*redrive))[0] == 0
            assert (await service.wait_for("trip", 30)).success
            code, record = await told("show", "trip", "--journal", journal)
            assert record["steps"][0]["note"] == "redriven by an operator: the bank has opened"
            assert (await told("stuck", "--journal", journal)) == (0, [])

    asyncio.run(run())


def test_what_waits_for_an_operator_is_resolved_in_the_process_that_runs_it(
    tmp_path: Path, told: Any
) -> None:
    async def run() -> None:
        journal, left = str(tmp_path / "journal.db"), Ledger("left")
        left.commit_answer = CommitResult("left", "FAILED", "disk on fire")
        async with CoordinationService({"left": left}, journal=journal) as service:
            await service.coordinate_transaction(request("torn", "left"))
            code, found = await told("stuck", "--journal", journal)
            assert code == 1 and "unanimity resolve torn retry" in found[0]["next_step"]
            _, record = await told("show", "torn", "--journal", journal)
            assert [store["vote"] for store in record["stores"]] == ["COMMIT"]
            resolve = ["resolve", "torn", "commit", "--journal", journal, "--reason", "repaired"]
            code, record = await told(*resolve)
            assert (code, record["state"]) == (0, "committed"), record
            await service.wait_for("torn", 30)
            assert await service.list_active_coordinations() == []

    asyncio.run(run())


def test_a_running_coordination_is_aborted_from_the_shell(tmp_path: Path, told: Any) -> None:
    async def run() -> None:
        journal, left = str(tmp_path / "journal.db"), Ledger("left")
        left.gate = asyncio.Event()
        async with CoordinationService({"left": left}, journal=journal) as service:
            running = asyncio.ensure_future(
                service.coordinate_transaction(request("slow", "left", timeout_seconds=300))
            )
            while not left.asked("prepare"):
                await asyncio.sleep(0.01)
            # A begin that is not forced may be in the journal only a moment later.
            while await service.describe("slow") is None:
                await asyncio.sleep(0.01)
            abort = ["abort", "slow", "--journal", journal, "--reason", "the customer left"]
            aborting = asyncio.ensure_future(told(*abort))
            result = await running
            left.gate.set()
            assert "the customer left" in str(result.error_message)
            assert (await aborting)[0] == 0
            code, error = await told("abort", "nobody", "--journal", journal, "--reason", "x")
            assert code == 1 and "has no coordination nobody" in error

    asyncio.run(run())


def test_a_paused_store_gets_no_new_work_until_it_is_resumed(
    tmp_path: Path, told: Any, in_words: Any
) -> None:
    async def run() -> None:
        journal = str(tmp_path / "journal.db")
        stores = {"left": Ledger("left"), "right": Ledger("right")}
        async with CoordinationService(stores, journal=journal) as service:
            pause = ["pause", "left", "--journal", journal, "--reason", "a new disk"]
            assert await told(*pause) == (0, {"store": "left", "paused": True, "services": 1})
            refused = await service.coordinate_transaction(request("first", "left"))
            assert refused.code == "store.paused" and "a new disk" in str(refused.error_message)
            assert (await service.coordinate_transaction(request("other", "right"))).success
            for verb in (["status"], ["list"], ["show", "other"], ["stuck"], ["doctor"]):
                _, text = await asyncio.to_thread(in_words, *verb, "--journal", journal)
                assert ("store 'left' is paused by " in text) is (verb[0] != "show"), text
                assert (f"`unanimity resume left --journal {journal}`" in text) is (
                    "is paused" in text
                )
            (state,) = (await told("status", "--journal", journal))[1]["stores_held_up"]
            assert (state["store"], state["why"]) == ("left", "a new disk")
            code, error = await told("pause", "middle", "--journal", journal, "--reason", "x")
            assert code == 1 and "known stores: left, right" in error
            assert (await told("resume", "left", "--journal", journal))[0] == 0
            assert (await service.coordinate_transaction(request("first", "left"))).success

    asyncio.run(run())


def test_an_outage_is_listed_before_any_number_of_parked_steps(
    tmp_path: Path, told: Any, in_words: Any
) -> None:
    async def run() -> None:
        journal = str(tmp_path / "journal.db")
        bank, crm = Bank(), Ledger("crm")
        stores = {"bank": bank.participant, "crm": crm, "left": Ledger("left")}
        async with CoordinationService(stores, journal=journal) as service:
            await asyncio.gather(
                *(service.coordinate_transaction(charge(f"p{number}")) for number in range(30))
            )
            crm.commit_answer = ConnectionError("connection refused")
            waiting = [
                asyncio.ensure_future(service.coordinate_transaction(request(f"w{n}", "crm")))
                for n in range(3)
            ]
            place = ["--journal", journal]

            async def is_complete() -> bool:
                _, causes = await told("stuck", "--summary", "--after", "0", *place)
                counts = {one["store"]: one["count"] for one in causes}
                held_up = await stores_held_up(told, journal)
                return counts == {"crm": 3, "bank": 30} and "crm" in held_up

            await until(lambda: len({id for what, id in crm.calls if what == "commit"}) == 3)
            await until(lambda: has_dead_letters(service, 30))
            await until(is_complete)
            _, text = await asyncio.to_thread(in_words, "stuck", "--after", "0", *place)
            first, _, second, *_ = text.splitlines()
            assert re.fullmatch(
                r"store 'crm' is not responding since [-\d]+ [:\d]+Z: 3 coordinations are waiting",
                first,
            )
            assert second == "'charge' on bank failed: 30 steps are parked"
            code, causes = await told("stuck", "--summary", "--after", "0", *place)
            assert [(one["store"], one["count"]) for one in causes] == [("crm", 3), ("bank", 30)]
            assert "connection refused" in causes[0]["why"] and code == 1
            _, rows = await told("stuck", "--limit", "2", "--after", "0", *place)
            assert [row["kind"] for row in rows] == ["waiting", "parked"]
            crm.commit_answer = None
            assert all(result.success for result in await asyncio.gather(*waiting))

            async def is_over() -> bool:
                return not await stores_held_up(told, journal)

            await until(is_over)

    asyncio.run(run())


@pytest.mark.integration
def test_an_unreachable_store_is_reported_without_waiting_work(tmp_path: Path, told: Any) -> None:
    async def run() -> None:
        journal = str(tmp_path / "journal.db")
        with RedisServer() as server:
            stores = {"left": Ledger("left"), "cache": RedisStore(server.fresh_url(), "cache")}
            async with CoordinationService(stores, journal=journal) as service:
                assert (await service.coordinate_transaction(request("a", "left", "cache"))).success
                server.kill()
                refused = await service.coordinate_transaction(request("b", "left", "cache"))
                assert refused.code == "transaction.aborted.no_vote", refused
                await until(lambda: stores_held_up(told, journal))
                (state,) = (await stores_held_up(told, journal)).values()
                assert state["store"] == "cache" and not state["is_paused"], state
                # Do not wait for the abort, which cannot be delivered.
                await service.close(timeout=0)

    asyncio.run(run())


def test_a_dry_run_says_what_the_service_then_does(tmp_path: Path, told: Any) -> None:
    async def run() -> None:
        journal = str(tmp_path / "journal.db")
        async with parked(tmp_path / "journal.db") as (service, _):
            service.stores["left"].commit_answer = ConnectionError("it is away")
            late = asyncio.ensure_future(service.coordinate_transaction(request("late", "left")))
            while not service.stores["left"].asked("commit"):
                await asyncio.sleep(0.01)
            place = ["--journal", journal, "--reason", "by hand"]
            for known, outcome, would, state in (
                (
                    "trip",
                    "abort",
                    ["operation 'trip:0' is abandoned", "the coordination ends as failed"],
                    "failed",
                ),
                (
                    "late",
                    "commit",
                    [
                        "store 'left' is no longer called; you must repair its data manually",
                        "the coordination ends as committed",
                    ],
                    "committed",
                ),
            ):
                before = await service.describe(known)
                dry = await told("resolve", known, outcome, *place, "--dry-run")
                assert dry == (0, {"coordination_id": known, "would": would})
                after = await service.describe(known)
                assert after is not None and before is not None
                assert (after.state, after.completed_at) == (before.state, None)
                assert (await told("resolve", known, outcome, *place))[0] == 0
                assert (await service.wait_for(known, 30)).final_state.value == state
            refused = await told("resolve", "late", "abort", *place)
            assert refused == await told("resolve", "late", "abort", *place, "--dry-run")
            assert refused[0] == 1
            await late

    asyncio.run(run())


def test_all_parked_steps_that_fit_are_tried_again_at_once(tmp_path: Path, told: Any) -> None:
    journal, bank = str(tmp_path / "journal.db"), Bank()
    place = ["--journal", journal]

    async def park() -> None:
        async with CoordinationService({"bank": bank.participant}, journal=journal) as service:
            requests = (charge(f"p{number}") for number in range(5))
            await asyncio.gather(*map(service.coordinate_transaction, requests))
            while len(await service.dead_letters()) < 5:
                await asyncio.sleep(0.01)
            assert await service.redrive_all("left") == 0
            assert await service.redrive_all(message="E42") == 0
            redrive = ["redrive-all", "--store", "bank", *place]
            # The bank is still closed, so all steps are parked again.
            before = {letter.parked_at for letter in await service.dead_letters()}
            assert await told(*redrive, "--dry-run") == (0, outcome(now=5, dry_run=True))
            assert {letter.parked_at for letter in await service.dead_letters()} == before
            assert await told(*redrive, "--reason", "a try") == (0, outcome(now=5))
            while len(await service.dead_letters()) < 5 or before & {
                letter.parked_at for letter in await service.dead_letters()
            }:
                await asyncio.sleep(0.01)
            assert await service.redrive_all("bank", reason="again") == 5
            while len(await service.dead_letters()) < 5:
                await asyncio.sleep(0.01)

    async def finish() -> None:
        """No service owns the steps any more, so the next one runs them."""
        assert (await told("redrive-all", "--store", "left", *place))[0] == 1
        assert (await told("redrive-all", "--message", "E42", *place))[0] == 1
        redrive = ["redrive-all", "--message", "the bank is closed", *place, "--reason", "it opens"]
        assert await told(*redrive, "--dry-run") == (0, outcome(later=5, dry_run=True))
        assert await told(*redrive) == (0, outcome(later=5))
        assert await told("dead-letters", *place) == (0, [])
        bank.is_open = True
        async with CoordinationService({"bank": bank.participant}, journal=journal) as service:
            for number in range(5):
                assert (await service.wait_for(f"p{number}", 30)).success

    asyncio.run(park())
    asyncio.run(finish())


def outcome(now: int = 0, later: int = 0, *, dry_run: bool = False) -> dict[str, Any]:
    return {"dry_run": dry_run, "now": now, "later": later, "left": 0}


@pytest.mark.parametrize("reason", ["", "  ", "\u200b\t"])
def test_a_reason_has_to_say_something(
    tmp_path: Path, reason: str, capsys: pytest.CaptureFixture[str]
) -> None:
    verbs = ["resolve trip commit", "abort trip", "redrive trip:0", "pause bank"]

    async def run() -> None:
        async with parked(tmp_path / "journal.db") as (service, _):
            for verb in verbs:
                with pytest.raises(SystemExit, match="2"):
                    main([*verb.split(), "--reason", reason, "--journal", service._journal])
                assert "must not be empty; state the reason" in capsys.readouterr().err
            # A program that uses the socket directly gets the same error.
            (living,) = await asyncio.to_thread(client.running_services, service._journal)
            for ask in (
                lambda: living.resolve("trip", "commit", reason),
                lambda: living.abort("trip", reason),
                lambda: living.redrive("trip:0", None, reason),
                lambda: living.pause("bank", reason),
            ):
                with pytest.raises(InvalidRequest, match="the reason must not be empty"):
                    await asyncio.to_thread(ask)
            assert len(await service.dead_letters()) == 1

    asyncio.run(run())


def test_a_cluster_journal_is_inspected_and_repaired_through_its_service(
    tmp_path: Path, told: Any
) -> None:
    async def run() -> None:
        name = f"127.0.0.1:{free_port()}"
        times = {"election_timeout_ms": 5_000, "heartbeat_interval_ms": 100}
        node = RaftConsensusService(name, [name], **times, data_dir=tmp_path / "node")
        bank = Bank()
        async with node, CoordinationService({"bank": bank.participant}, node) as service:
            await service.coordinate_transaction(charge("trip"))
            while not await service.dead_letters():
                await asyncio.sleep(0.01)
            place = ["--journal", str(tmp_path / "node")]
            assert [row["operation_id"] for row in (await told("dead-letters", *place))[1]] == [
                "trip:0"
            ]
            code, findings = await told("doctor", *place)
            checks = {finding["check"]: finding["severity"] for finding in findings}
            # The service reports the certificates that earlier tests have used in this process.
            checks.pop("certificate", None)
            assert (code, checks) == (1, {"open work": "bad", "node": "ok", "quorum": "ok"})
            assert await told("redrive-all", "--dry-run", *place) == (
                0,
                outcome(now=1, dry_run=True),
            )
            bank.is_open = True
            assert (await told("redrive", "trip:0", *place))[0] == 0
            assert (await service.wait_for("trip", 30)).success
            assert (await told("show", "trip", *place))[1]["state"] == "committed"
        code, error = await told("show", "trip", *place)
        assert code == 1 and "is responding for this user on this machine" in error

    asyncio.run(run())


# ---- the socket ----------------------------------------------------------------------------------


def test_the_socket_is_private_and_is_removed_with_the_service(tmp_path: Path, told: Any) -> None:
    # The path is too long for a socket address, and is also reached through a symlink.
    folder = tmp_path.joinpath(*["a-folder-with-a-long-name"] * 5)
    folder.mkdir(parents=True)
    (tmp_path / "short").symlink_to(folder)

    async def run() -> None:
        async with parked(folder / "journal.db"):
            (found,) = sockets(folder)
            assert stat.S_IMODE(found.stat().st_mode) == 0o600
            assert stat.S_IMODE(found.parent.stat().st_mode) == 0o700
            journal = str(tmp_path / "short" / "journal.db")
            assert (await told("redrive", "trip:0", "--journal", journal))[0] == 0
        assert not found.parent.exists()

    asyncio.run(run())


def test_the_socket_of_a_killed_process_is_ignored_and_removed(tmp_path: Path, told: Any) -> None:
    script = (
        "import asyncio, os, signal, sys\n"
        "from unanimity import CoordinationService\n"
        "from unanimity.stores import MemoryStore\n"
        "async def main():\n"
        "    service = CoordinationService({'x': MemoryStore('x')}, journal=sys.argv[1])\n"
        "    await service.start()\n"
        "    os.kill(os.getpid(), signal.SIGKILL)\n"
        "asyncio.run(main())\n"
    )
    journal = tmp_path / "journal.db"
    killed = forked.run([sys.executable, "-c", script, str(journal)], timeout=60)
    assert killed.returncode == -signal.SIGKILL
    (left,) = sockets(tmp_path)

    async def run() -> None:
        code, error = await told("pause", "x", "--journal", str(journal), "--reason", "why")
        assert code == 1 and "no running service" in error
        async with CoordinationService({"x": Ledger("x")}, journal=journal):
            assert left not in sockets(tmp_path) and len(sockets(tmp_path)) == 1
        assert sockets(tmp_path) == []

    asyncio.run(run())


def test_a_forked_child_leaves_the_socket_to_its_parent(tmp_path: Path, told: Any) -> None:
    async def run() -> None:
        async with parked(tmp_path / "journal.db") as (service, bank):
            child = os.fork()
            if child == 0:
                os._exit(0)
            assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
            bank.is_open = True
            journal = str(tmp_path / "journal.db")
            assert (await told("redrive", "trip:0", "--journal", journal))[0] == 0
            assert (await service.wait_for("trip", 30)).success

    asyncio.run(run())


def test_a_folder_of_somebody_else_is_not_used(tmp_path: Path) -> None:
    (tmp_path / "journal.db-control").mkdir()
    (tmp_path / "journal.db-control").chmod(0o777)

    async def run() -> None:
        async with CoordinationService({"x": Ledger("x")}, journal=tmp_path / "journal.db"):
            (found,) = tmp_path.glob(f"*/*{local_sockets.SUFFIX}")
            assert found.parent.name == f"journal.db-control-{os.getuid()}"

    asyncio.run(run())


def test_a_loop_that_is_thrown_away_takes_the_socket_with_it(tmp_path: Path) -> None:
    loop = asyncio.new_event_loop()
    service = CoordinationService({"x": Ledger("x")}, journal=tmp_path / "journal.db")
    loop.run_until_complete(service.start())
    assert len(sockets(tmp_path)) == 1
    loop.close()
    assert sockets(tmp_path) == []


# ---- HTTP ----------------------------------------------------------------------------------------


def control(**settings: Any) -> dict[str, Any]:
    return {"control": {"listen": "127.0.0.1:0", "token": TOKEN, **settings}}


def test_probes_report_liveness_and_readiness(tmp_path: Path) -> None:
    async def run() -> None:
        config = control(token=None)
        service = CoordinationService(
            {"x": Ledger("x")}, journal=tmp_path / "journal.db", config=config
        )
        async with service:
            assert service._endpoint is not None
            url = service._endpoint.url
            assert await asyncio.to_thread(get, f"{url}/live") == (200, "live\n")
            assert await asyncio.to_thread(get, f"{url}/ready") == (200, "ready\n")
            await service.coordinate_transaction(request("one", "x"))
            status, text = await asyncio.to_thread(get, f"{url}/metrics")
            assert status == 200 and "coordination_transactions_started_total" in text
            status, text = await asyncio.to_thread(get, f"{url}/")
            assert status == 403 and "set control.token" in text
        with pytest.raises(urllib.error.URLError):
            get(f"{url}/live")

    asyncio.run(run())


@pytest.mark.long
def test_on_a_full_disk_the_service_is_not_ready_and_can_be_looked_at() -> None:
    async def run(disk: SmallDisk) -> None:
        journal = disk.room_for("shop") / "journal.db"
        service = CoordinationService({"x": Ledger("x")}, journal=journal, config=control())
        looks = [["status"], ["list"], ["show", "order-0"], ["stuck"]]
        async with service:
            assert service._endpoint is not None
            url = str(service._endpoint.url)

            async def ready() -> tuple[int, str]:
                return await asyncio.to_thread(get, f"{url}/ready")

            disk.fill()
            # The log is preallocated, so some more transactions fit.
            for number in itertools.count():
                name = f"order-{number}"
                asked = request(name, "x", metadata={"note": "x" * 1_000})
                if not (await service.coordinate_transaction(asked)).success:
                    break
            status, why = await ready()
            assert status == 503 and "cannot write to the journal" in why and "space" in why
            # The latest ones are in the log only.
            latest = next(it for it in await service.history() if it.has_begun)
            assert latest.coordination_id == f"order-{number - 1}"
            mine = {"Authorization": f"Bearer {TOKEN}"}
            page = await asyncio.to_thread(lambda: get(f"{url}/coordinations", **mine))
            assert page[0] == 200 and f"order-{number - 1}" in page[1] and "is full" in page[1]
            for look in looks:
                shown = await asyncio.to_thread(run_forked, *look, "--journal", str(journal))
                assert shown.returncode == 0, shown.stderr
                assert "is full" in shown.stderr
            disk.empty()
            # It recovers without any other request.
            while (await ready())[0] != 200:
                await asyncio.sleep(0.01)
            assert (await service.coordinate_transaction(request("last", "x"))).success
        disk.fill()
        for look in looks:
            shown = run_forked(*look, "--journal", str(journal))
            assert shown.returncode == 0, shown.stderr
        latest = run_forked("list", "--journal", str(journal), "--json")
        assert json.loads(latest.stdout)[0]["coordination_id"] == "last"

    with small_disk(8) as disk:
        if disk is None:
            pytest.skip("platform: only root can mount a file system")
        asyncio.run(run(disk))


def test_the_token_is_required_and_cross_site_requests_are_rejected(tmp_path: Path) -> None:
    async def run() -> None:
        async with parked(tmp_path / "journal.db", config=control()) as (service, bank):
            assert service._endpoint is not None
            url = str(service._endpoint.url)

            async def ask(path: str, data: bytes | None = None, **headers: str) -> tuple[int, str]:
                return await asyncio.to_thread(lambda: get(url + path, data, **headers))

            mine = {"Authorization": f"Bearer {TOKEN}"}
            assert (await ask("/"))[0] == 401
            assert (await ask("/", Authorization="Bearer another"))[0] == 401
            assert (await ask("/", **mine))[0] == 200
            assert (await ask("/", **mine, Host="evil.example"))[0] == 421
            form = b"id=trip&operation=trip%253A0&reason=open"
            foreign = {"Origin": "http://evil.example"}
            assert (await ask("/act/redrive", form, **mine, **foreign))[0] == 403
            assert (await ask("/act/redrive", form, **mine, Sec_Fetch_Site="cross-site"))[0] == 403
            assert (await ask("/act/redrive", form))[0] == 401
            assert (await ask("/act/redrive", b"id=trip&operation=x&reason=", **mine))[0] == 400
            assert await service.dead_letters()
            bank.is_open = True
            assert (await ask("/act/redrive", form, **mine, Origin=url))[0] == 200
            assert (await service.wait_for("trip", 30)).success
            assert (await ask("/act/redrive", form, **mine))[0] == 409

    asyncio.run(run())


def test_a_token_is_replaced_in_its_file_while_both_are_valid(tmp_path: Path) -> None:
    file, new = tmp_path / "token", "another token of some length"
    file.write_text(TOKEN + "\n")

    async def run() -> None:
        config = control(token=None, token_file=str(file))
        del config["control"]["token"]
        service = CoordinationService({"x": Ledger("x")}, journal="memory:", config=config)
        async with service:
            assert service._endpoint is not None
            url = str(service._endpoint.url)

            async def accepted() -> list[bool]:
                answers = []
                for token in (TOKEN, new):
                    bearer = {"Authorization": f"Bearer {token}"}
                    asked = await asyncio.to_thread(functools.partial(get, url, **bearer))
                    answers.append(asked[0] == 200)
                return answers

            assert await accepted() == [True, False]
            file.write_text(f"{new}\nprevious: {TOKEN}\n")
            assert await accepted() == [True, True]
            file.write_text("short")  # cannot be used, and changes nothing
            assert await accepted() == [True, True]
            file.write_text(new)
            assert await accepted() == [False, True]

    asyncio.run(run())


@pytest.mark.parametrize(
    ("settings", "words"),
    [
        ({"token": "short"}, "control.token is too short: it has 5 characters"),
        ({"listen": "here"}, "use host:port"),
    ],
)
def test_invalid_settings_are_reported(
    settings: dict[str, Any], words: str, make_service: Callable[..., CoordinationService]
) -> None:
    service = make_service({"x": Ledger("x")}, config=control(**settings))

    async def run() -> None:
        with pytest.raises(ConfigError, match=words):
            await service.start()
        await service.close()

    asyncio.run(run())
