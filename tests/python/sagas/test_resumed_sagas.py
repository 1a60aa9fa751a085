"""A saga whose process was killed during a step.

The next startup does not wait for the step, but a caller that repeats the saga waits for it to
finish.
"""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from pathlib import Path

import pytest

import forked
from servers.journal_databases import journal_dsn
from servers.postgres_cluster import PostgresCluster
from suite import python_path, sized
from unanimity import CoordinationService, OperationRequest, Outcome, Participant, Saga
from waiting import eventually

shop = Participant("shop")


class Payment:
    """An external event that arrives after the service has started."""

    def __init__(self) -> None:
        self.has_come = asyncio.Event()
        self.is_awaited = asyncio.Event()


payment = Payment()


@shop.operation("await_payment")
async def await_payment(request: OperationRequest) -> None:
    if "dies" in sys.argv:
        os.kill(os.getpid(), signal.SIGKILL)
    payment.is_awaited.set()
    await payment.has_come.wait()


def order() -> Saga:
    saga = Saga("order")
    saga.step("shop", "await_payment", compensation=None, timeout_seconds=3600)
    return saga


async def die(journal: str) -> None:
    async with CoordinationService({"shop": shop}, journal=journal) as service:
        await order().run(service, timeout_seconds=3600)


@pytest.fixture(params=["file", "postgres"])
def journal(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    """A journal with a saga whose process was killed."""
    journal = str(tmp_path / "journal.db")
    if request.param == "postgres":
        postgres: PostgresCluster = request.getfixturevalue("postgres")
        journal = journal_dsn(postgres)
    script = "import sys, asyncio, test_resumed_sagas as t; asyncio.run(t.die(sys.argv[1]))"
    command = [sys.executable, "-c", script, journal, "dies"]
    ended = forked.run(command, env=os.environ | {"PYTHONPATH": python_path(Path(__file__).parent)})
    assert ended.returncode == -signal.SIGKILL
    if request.param == "postgres":
        # Startup leaves a row to a later pass while the dead process's last statement locks it.
        sessions = (
            "SELECT pid FROM pg_stat_activity WHERE backend_type = 'client backend' "
            f"AND datname = '{journal.rpartition('/')[2]}'"
        )
        eventually(lambda: not postgres.query("postgres", sessions), "the end of its sessions")
    return journal


# The lock manager's notice of the dead process races with the start.
@pytest.mark.parametrize("repeat", range(sized(gate=2, long=20)))
def test_the_start_waits_for_no_step_and_who_asks_waits_for_the_end(
    journal: str, repeat: int
) -> None:
    async def main() -> list[Outcome]:
        global payment
        payment = Payment()
        async with CoordinationService({"shop": shop}, journal=journal) as service:
            await asyncio.wait_for(payment.is_awaited.wait(), 30)
            again = asyncio.create_task(order().run(service, timeout_seconds=3600))
            ended = asyncio.create_task(service.wait_for("order"))
            # This query returns after the engine has received both calls.
            await service.describe("order")
            assert not again.done() and not ended.done()
            payment.has_come.set()
            outcomes = [(await again).outcome, (await ended).outcome]
            report = await service.recover()
            assert report.committed == ["order"] and not report.in_doubt
            return outcomes

    assert asyncio.run(main()) == [Outcome.COMMITTED, Outcome.COMMITTED]


@pytest.mark.sampled(every=2)
def test_a_repeated_request_waits_no_longer_than_its_own_timeout(journal: str) -> None:
    async def main() -> Outcome:
        global payment
        payment = Payment()
        async with CoordinationService({"shop": shop}, journal=journal) as service:
            told = (await order().run(service, timeout_seconds=1)).outcome
            payment.has_come.set()
            assert (await service.wait_for("order")).outcome is Outcome.COMMITTED
            return told

    assert asyncio.run(main()) is Outcome.UNKNOWN
