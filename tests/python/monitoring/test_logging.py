"""The engine's records in `logging`: their fields, default output, and dropping under load."""

from __future__ import annotations

import asyncio
import logging
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

import forked
from ledger import Ledger, request
from operating.metric_readings import Reading
from suite import SUPPORT
from unanimity import (
    CommitResult,
    CoordinationRequest,
    CoordinationService,
    LocalLockManager,
    PrometheusMetrics,
)
from unanimity.stores import MemoryStore
from waiting import eventually

Make = Callable[..., CoordinationService]
ABORTS = "coordination_transactions_aborted_total"
FORMAT = "%(levelname)s %(coordination_id)s %(store)s %(code)s %(message)s"


def of_the_engine(caplog: pytest.LogCaptureFixture) -> list[logging.LogRecord]:
    return [record for record in caplog.records if record.name == "unanimity.engine"]


def test_every_record_has_a_coordination_a_store_and_a_code(
    make_service: Make, caplog: pytest.LogCaptureFixture
) -> None:
    right = Ledger("right")
    right.commit_answer = CommitResult("right", "FAILED", "disk on fire")

    async def scenario() -> None:
        async with make_service({"left": Ledger("left"), "right": right}) as service:
            await service.coordinate_transaction(request("t1"))
            while not any(record.levelno == logging.ERROR for record in of_the_engine(caplog)):
                await asyncio.sleep(0.005)

    with caplog.at_level(logging.INFO, logger="unanimity.engine"):
        asyncio.run(scenario())
    formatter = logging.Formatter(FORMAT)
    lines = [formatter.format(record) for record in of_the_engine(caplog)]
    (parked,) = [line for line in lines if line.startswith("ERROR")]
    head = "ERROR t1 None transaction.heuristic manual intervention required"
    assert parked.startswith(head) and "disk on fire" in parked
    for record in of_the_engine(caplog):
        assert {"coordination_id", "store", "code"} <= vars(record).keys()


PROGRAM = """
import asyncio
from unanimity import CommitResult, CoordinationRequest, CoordinationService, CoordinationType
from ledger import Ledger, request
async def main():
    right = Ledger("right")
    right.commit_answer = CommitResult("right", "FAILED", "disk on fire")
    service = CoordinationService({"left": Ledger("left"), "right": right}, journal="memory:")
    async with service:
        print((await service.coordinate_transaction(request("t1"))).outcome.value)
asyncio.run(main())
"""


def test_warnings_and_alerts_are_printed_until_logging_is_configured(tmp_path: Path) -> None:
    source = f"import sys; sys.path.insert(0, {str(SUPPORT)!r})\n{PROGRAM}"
    done = forked.run(
        [sys.executable, "-W", "error", "-c", source],
        capture_output=True,
        text=True,
        cwd=tmp_path,
        timeout=120,
    )
    assert (done.returncode, done.stdout) == (0, "heuristic\n"), done.stderr
    alert, error = sorted(done.stderr.splitlines())
    assert error.startswith("manual intervention required") and "disk on fire" in error
    assert alert.startswith(
        "Manual intervention required: the decision for coordination 't1' was COMMIT"
    )


def put(number: int) -> CoordinationRequest:
    operation = {"store": "left", "type": "put", "key": str(number), "value": 1}
    return request(f"t{number}", "left", operations=[operation], consistency_level="strong")


@pytest.mark.long
def test_records_that_overflow_the_queue_are_dropped_and_counted(
    make_service: Make, caplog: pytest.LogCaptureFixture
) -> None:
    count = 4_600
    config = {
        "performance": {"max_concurrent_coordinations": 2 * count},
        "timeouts": {"lock_acquisition_timeout_seconds": 0.05},
    }

    async def scenario() -> None:
        locks, metrics = LocalLockManager(), PrometheusMetrics()
        parts = {"journal": "memory:", "lock_manager": locks, "metrics_collector": metrics}
        service = make_service({"left": MemoryStore()}, config=config, **parts)

        def aborted() -> float:
            values = Reading(metrics.render()).values.items()
            return sum(it for (name, _), it in values if name == ABORTS)

        async with locks, service:
            await asyncio.create_task(locks.acquire_lock("left", "exclusive", "holder"))
            asked = asyncio.gather(
                *(service.coordinate_transaction(put(it)) for it in range(count))
            )
            await asyncio.sleep(0)
            # The engine logs each lock timeout, and this loop takes no record in the meantime.
            eventually(lambda: aborted() >= count)
            assert {it.code for it in await asked} == {"transaction.aborted.lock_timeout"}

    with caplog.at_level(logging.INFO, logger="unanimity.engine"):
        asyncio.run(scenario())
    told = of_the_engine(caplog)
    dropped = [vars(record).get("unanimity_dropped", 0) for record in told]
    assert any(dropped)
    # Each request has a record, and every missing record was counted as dropped.
    assert len(told) - sum(map(bool, dropped)) + sum(dropped) >= count
