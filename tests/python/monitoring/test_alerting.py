"""End-to-end tests of a service's alert rules, from the cause to the alerting service."""

from __future__ import annotations

import asyncio
import gc
import logging
import subprocess
import sys
import threading
import weakref
from collections.abc import Callable
from contextvars import Context
from pathlib import Path
from typing import Any

import pytest

import forked
from deadlines import EXPIRING
from ledger import Ledger, request
from operating.alert_recorder import PATIENCE, Heard, fail
from servers.server_places import free_ports
from servers.webhook_receiver import WebhookReceiver
from suite import SUPPORT
from unanimity import (
    CoordinationService,
    CoordinationType,
    LocalLockManager,
    LockType,
    LogAlerting,
    Participant,
    Permanent,
    RaftConsensusService,
    WebhookAlerting,
)
from user_code.own_consensus import Agreement
from waiting import until

Make = Callable[..., CoordinationService]
QUICK = {"evaluation_interval_seconds": 0.02, "resolve_after_seconds": 0.1}


def alerts(**more: Any) -> dict[str, Any]:
    """Return a configuration whose rules are evaluated frequently."""
    return {"monitoring": {"alerts": {**QUICK, **more}}}


def test_a_burst_of_failures_is_one_post_and_its_end_another(make_service: Make) -> None:
    ledger = Ledger("left")
    # With fewer samples, the rule could fire in the middle of the burst.
    config = alerts(minimum_samples=30, window_seconds=3)
    with WebhookReceiver() as receiver:

        async def scenario() -> None:
            async with (
                WebhookAlerting(receiver.url) as webhook,
                make_service(
                    {"left": ledger}, alerting_service=webhook, config=config, journal="memory:"
                ) as service,
            ):
                await fail(service, ledger, 30)
                await asyncio.to_thread(receiver.wait_for, 2)
                # Successful coordinations and further evaluations cause no more alerts.
                for number in range(30):
                    good = request(f"good{number}", "left")
                    assert (await service.coordinate_transaction(good)).success

        asyncio.run(scenario())
        fired, resolved = (post.alert for post in receiver.posts)
    assert (fired["severity"], fired["title"]) == ("high", "High failure rate")
    assert fired["details"]["failed"] == 30 and fired["details"]["state"] == "firing"
    names = {example["coordination_id"] for example in fired["details"]["examples"]}
    assert names <= {f"bad{number}" for number in range(30)} and len(names) == 5
    assert (resolved["severity"], resolved["title"]) == ("info", "Resolved: High failure rate")


def test_slow_coordinations_cause_an_alert(make_service: Make) -> None:
    class Slow(Ledger):
        async def prepare_transaction(self, request: Any) -> Any:
            await asyncio.sleep(0.005)
            return await super().prepare_transaction(request)

    async def scenario() -> None:
        heard = Heard()
        config = alerts(high_latency_threshold_ms=1, minimum_samples=3, window_seconds=EXPIRING)
        async with make_service(
            {"left": Slow("left")}, alerting_service=heard, config=config
        ) as service:
            asked = [request(f"t{number}", "left") for number in range(3)]
            await asyncio.gather(*map(service.coordinate_transaction, asked))
            alert = await heard.hear("high_latency", "firing")
            assert alert["details"]["slow"] == 3 and alert["details"]["slowest_ms"] >= 5
            await heard.hear("high_latency", "resolved")
            assert heard.of("high_failure_rate", "firing") == []

    asyncio.run(scenario())


def test_deadlocks_cause_an_alert(make_service: Make) -> None:
    async def scenario() -> None:
        heard = Heard()
        config = alerts(deadlock_rate_threshold_per_hour=1)
        async with (
            LocalLockManager() as manager,
            make_service({}, lock_manager=manager, alerting_service=heard, config=config),
        ):
            for _ in range(2):
                await _deadlock(manager)
            alert = await heard.hear("deadlock_rate", "firing")
            assert alert["details"]["deadlocks"] == 2 and alert["severity"] == "medium"

    asyncio.run(scenario())


async def _deadlock(manager: LocalLockManager) -> None:
    for name in "ab":
        await manager.acquire_lock(name, LockType.EXCLUSIVE, f"has {name}")
    wants = [("b", "has a"), ("a", "has b")]
    waits = {
        asyncio.ensure_future(manager.acquire_lock(what, LockType.EXCLUSIVE, who, 60)): who
        for what, who in wants
    }
    (victim,), (survivor,) = await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
    assert victim.result().deadlock_cycle
    await manager.release_all(waits[victim])
    assert (await survivor).acquired
    for name in "ab":
        await manager.release_all(f"has {name}")


def test_an_in_doubt_alert_fires_and_resolves(make_service: Make) -> None:
    async def scenario() -> None:
        heard, agreement = Heard(), Agreement()
        agreement.hang = asyncio.Event()
        config = alerts(in_doubt_age_threshold_seconds=0.05)
        async with make_service(
            {"left": Ledger("left")},
            consensus_service=agreement,
            alerting_service=heard,
            config=config,
        ) as service:
            task = asyncio.create_task(service.coordinate_transaction(request("t1", "left")))
            alert = await heard.hear("in_doubt", "firing")
            assert alert["details"]["coordination_ids"] == ["t1"]
            assert alert["details"]["count"] == 1
            agreement.hang.set()
            assert (await task).success
            await heard.hear("in_doubt", "resolved")

    asyncio.run(scenario())


async def test_a_wait_for_a_lock_is_no_time_in_doubt(make_service: Make) -> None:
    heard, agreement, threshold = Heard(), Agreement(), 0.4
    agreement.hang, now = asyncio.Event(), asyncio.get_running_loop().time
    options = {"consensus_service": agreement, "alerting_service": heard}
    config = alerts(in_doubt_age_threshold_seconds=threshold)
    async with make_service({"left": Ledger("left")}, config=config, **options) as service:
        async with service.lock("left"):
            submitted = service.coordinate_transaction(
                request("t1", "left", consistency_level="strong")
            )
            # A task of its own context cannot borrow the block's lock.
            task, began = Context().run(asyncio.ensure_future, submitted), now()
            await until(lambda: now() > began + threshold)
            released = now()
        await heard.hear("in_doubt", "firing")
        waited = now() - released
        agreement.hang.set()
        assert (await task).success and waited >= threshold


def test_an_undelivered_alert_fires_and_resolves(make_service: Make) -> None:
    async def scenario() -> None:
        heard, ledger = Heard(), Ledger("left")
        ledger.commit_answer = OSError("away")
        config = {
            **alerts(undelivered_age_threshold_seconds=0.05, repeat_interval_seconds=0.05),
            "timeouts": {"commit_phase_timeout_seconds": 0.05},
        }
        async with make_service({"left": ledger}, alerting_service=heard, config=config) as service:
            assert (await service.coordinate_transaction(request("t1", "left"))).success
            alert = await heard.hear("undelivered", "firing")
            assert alert["details"]["coordination_ids"] == ["t1"]
            # The first alert may precede the store's first error.
            await until(
                lambda: heard.of("undelivered", "firing")[-1]["details"].get("stores") == ["left"]
            )
            ledger.commit_answer = None
            await service.wait_for("t1", PATIENCE)
            await heard.hear("undelivered", "resolved")
            assert heard.of("in_doubt", "firing") == []

    asyncio.run(scenario())


def test_parked_work_is_reported_immediately_and_again_while_it_stays_parked(
    make_service: Make,
) -> None:
    index = Participant("index")
    mended = False

    @index.operation("put")
    async def put(_: Any) -> None:
        if not mended:
            raise Permanent("the index is closed")

    async def scenario() -> None:
        nonlocal mended
        heard = Heard()
        config = alerts(parked_age_threshold_seconds=0.05)
        async with make_service({"index": index}, alerting_service=heard, config=config) as service:
            asked = request(
                "e1",
                "index",
                coordination_type=CoordinationType.EVENTUAL_CONSISTENCY,
                operations=[{"store": "index", "type": "put", "operation_id": "o1"}],
            )
            await service.coordinate_transaction(asked)
            alert = await heard.hear("parked", "firing")
            assert alert["details"]["coordination_ids"] == ["e1"]
            at_once = [each for each in heard.sent if "alert" not in each["details"]]
            assert [each["title"] for each in at_once] == ["Manual intervention required"]
            mended = True
            assert await service.redrive("o1")
            await heard.hear("parked", "resolved")

    asyncio.run(scenario())


def test_a_lost_majority_alert_fires_and_resolves(make_service: Make) -> None:
    async def scenario() -> None:
        heard = Heard()
        nodes = [
            f"{name}=127.0.0.1:{port}" for name, port in zip("abc", free_ports(3), strict=True)
        ]
        rafts = [RaftConsensusService(name, nodes, 200, 40, data_dir="memory:") for name in "abc"]
        async with make_service(
            {}, consensus_service=rafts[0], alerting_service=heard, config=alerts()
        ):
            alert = await heard.hear("lost_majority", "firing")
            assert alert["details"]["node_id"] == "a"
            async with rafts[1], rafts[2]:
                await heard.hear("lost_majority", "resolved")

    asyncio.run(scenario())


@pytest.mark.parametrize("kind", ["raises", "hangs", "is plain and blocks"])
def test_an_alerting_service_that_is_bad_changes_nothing(make_service: Make, kind: str) -> None:
    gate = threading.Event()
    asked = threading.Event()

    class Bad:
        async def send_alert(self, **_: Any) -> None:
            asked.set()
            if kind == "hangs":
                await asyncio.Event().wait()
            raise ConnectionError("no alerts today")

    class Blocking:
        def send_alert(self, **_: Any) -> None:
            asked.set()
            gate.wait(PATIENCE)

    async def scenario() -> None:
        ledger = Ledger("left")
        bad = Blocking() if kind == "is plain and blocks" else Bad()
        service = make_service({"left": ledger}, alerting_service=bad, config=alerts())
        await fail(service, ledger, 20)
        assert await asyncio.to_thread(asked.wait, PATIENCE)
        assert (await service.coordinate_transaction(request("good", "left"))).success
        gate.set()
        await asyncio.wait_for(service.close(timeout=1), PATIENCE)

    asyncio.run(scenario())


def test_a_sync_send_alert_is_supported(make_service: Make) -> None:
    titles: list[str] = []
    told = threading.Event()

    class Plain:
        def send_alert(
            self, severity: str, title: str, message: str, details: dict[str, Any]
        ) -> None:
            titles.append(title)
            told.set()

    async def scenario() -> None:
        ledger = Ledger("left")
        async with make_service(
            {"left": ledger}, alerting_service=Plain(), config=alerts()
        ) as service:
            await fail(service, ledger, 20)
            assert await asyncio.to_thread(told.wait, PATIENCE)

    asyncio.run(scenario())
    assert titles[0] == "High failure rate"


def _alerts_in(caplog: pytest.LogCaptureFixture) -> list[logging.LogRecord]:
    return [record for record in caplog.records if record.name == "unanimity.alerts"]


def test_alerts_are_logged_without_an_alerting_service(
    make_service: Make, caplog: pytest.LogCaptureFixture
) -> None:
    async def scenario() -> None:
        ledger = Ledger("left")
        async with make_service({"left": ledger}, config=alerts()) as service:
            assert isinstance(service.alerting, LogAlerting)
            await fail(service, ledger, 20)
            await until(lambda: _alerts_in(caplog), "it was logged")

    asyncio.run(scenario())
    (record,) = _alerts_in(caplog)
    assert record.levelno == logging.ERROR
    assert record.getMessage().startswith("High failure rate: 20 of 20 runs and transactions")


def test_the_alert_watch_does_not_keep_a_dropped_service_alive(make_service: Make) -> None:
    async def scenario() -> None:
        service = make_service({"left": Ledger("left")}, config=alerts(), journal="memory:")
        assert (await service.coordinate_transaction(request("t1", "left"))).success
        known = weakref.ref(service)
        del service

        def is_gone() -> bool:
            gc.collect()
            return known() is None

        await until(is_gone, "it was gone")

    asyncio.run(scenario())


def test_a_discarded_loop_causes_no_warning() -> None:
    program = """
import asyncio
from unanimity import CoordinationService
from unanimity.stores import MemoryStore

config = {"monitoring": {"alerts": {"evaluation_interval_seconds": 0.001}}}

async def main():
    service = CoordinationService({"left": MemoryStore("left")}, journal="memory:", config=config)
    for number in range(100):
        async with service.transaction() as tx:
            tx.add("left", "put", key="k", value=number)

loop = asyncio.new_event_loop()
loop.run_until_complete(main())
loop.close()
"""
    warnings = ("-W", "error", "-W", "ignore:a service with")
    command = [sys.executable, *warnings, "-c", program]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120)
    assert (done.returncode, done.stderr) == (0, "")


def test_a_loop_can_be_discarded_at_every_step_of_a_failing_reading(tmp_path: Path) -> None:
    program = """
import asyncio, gc, logging, sqlite3
from contextlib import closing
from unanimity import CoordinationService

logging.getLogger("unanimity").setLevel(logging.CRITICAL + 1)
config = {"monitoring": {"alerts": {"evaluation_interval_seconds": 0.001}}}

class Loop(asyncio.SelectorEventLoop):
    def step(self):
        asyncio._set_running_loop(self)
        self._run_once()
        asyncio._set_running_loop(None)

async def started(journal):
    service = CoordinationService({}, journal=journal, config=config)
    await service.start()
    with closing(sqlite3.connect(journal, timeout=60)) as db:
        tables = "SELECT name FROM sqlite_master WHERE type = 'table' AND name NOT LIKE 'sqlite%'"
        for (name,) in db.execute(tables).fetchall():
            db.execute(f"ALTER TABLE {name} RENAME TO lost_{name}")
    return service

for steps in range(8):
    loop = Loop()
    service = loop.run_until_complete(started(f"{steps}.db"))
    for _ in range(steps):
        # Waits for the timer or for the engine, unless a callback is ready.
        loop.step()
    loop.close()
    del service, loop
    gc.collect()
"""
    warnings = ("-W", "error", "-W", "ignore:a service with")
    command = [sys.executable, *warnings, "-c", program]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=120)
    assert (done.returncode, done.stderr) == (0, "")


def test_an_unwritable_journal_alert_fires_and_resolves(tmp_path: Path) -> None:
    script = SUPPORT / "crash" / "scripts" / "full_disk_alert.py"
    command = [sys.executable, "-W", "error", str(script), str(tmp_path)]
    done = forked.run(command, capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stderr
    told = done.stdout.splitlines()
    assert told == ["high: Journal cannot be written", "info: Resolved: Journal cannot be written"]
