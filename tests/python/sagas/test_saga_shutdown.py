"""No step of a closed service has an effect after another service has taken over its saga."""

import asyncio
import sys
import threading

import pytest

from unanimity import CoordinationService, OperationResult, Outcome, Participant, Saga


def _saga(**options):
    saga = Saga("order")
    saga.step("pay", "charge", {}, **options)
    return saga


def _successor(journal, log):
    pay = Participant("pay")
    pay.operation("charge")(lambda _: log.append("repeated")).compensation(lambda _: None)
    return CoordinationService({"pay": pay}, journal=journal)


@pytest.mark.parametrize("kind", ["def", "to_thread", "in a task", "store"])
async def test_a_step_in_a_thread_keeps_its_saga_until_it_ends(tmp_path, kind):
    journal, log = tmp_path / "journal.db", []
    began, may_end = threading.Event(), threading.Event()

    def charge(_):
        began.set()
        may_end.wait(60)
        log.append("charged")

    async def in_executor(request):
        work = asyncio.to_thread(charge, request)
        await (asyncio.wait([asyncio.ensure_future(work)]) if kind == "in a task" else work)

    done = OperationResult("pay", "SUCCESS")

    class Store:
        compensable_operations = ("charge",)
        execute_operation = staticmethod(lambda request: charge(request) or done)
        compensate_operation = staticmethod(lambda _: done)

    pay = Store() if kind == "store" else Participant("pay")
    if kind != "store":
        pay.operation("charge")(charge if kind == "def" else in_executor).compensation(print)
    first = CoordinationService({"pay": pay}, journal=journal)
    running = asyncio.ensure_future(_saga().run(first))
    await asyncio.to_thread(began.wait)
    await first.close(timeout=0)
    async with _successor(journal, log) as second:
        await second.recover()
        assert (await second.describe("order")).epoch == 1
        may_end.set()
        assert (await second.wait_for("order", 60)).outcome is Outcome.COMMITTED
    await asyncio.gather(running, return_exceptions=True)
    assert log == ["charged"]


async def test_an_async_step_is_cancelled_and_repeated_without_a_failure(tmp_path, caplog):
    journal, log, began = tmp_path / "journal.db", [], asyncio.Event()

    async def charge(_):
        began.set()
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0)
            log.append("cancelled")

    pay = Participant("pay")
    pay.operation("charge")(charge).compensation(print)
    first = CoordinationService({"pay": pay}, journal=journal)
    running = asyncio.ensure_future(_saga(max_retries=1).run(first))
    await began.wait()
    await first.close(timeout=0)
    assert log == ["cancelled"]
    async with _successor(journal, log) as second:
        assert (await second.wait_for("order", 60)).outcome is Outcome.COMMITTED
    await asyncio.gather(running, return_exceptions=True)
    assert log == ["cancelled", "repeated"]
    assert "charge" not in caplog.text


_LEAVES_ITS_LOOP = """
import asyncio, gc, sys, threading
from unanimity import CoordinationService, Participant, Saga
began, pay = threading.Event(), Participant("pay")
pay.operation("charge")(lambda _: began.set() or threading.Event().wait()).compensation(print)

async def main():
    saga = Saga("order")
    saga.step("pay", "charge", {})
    service = CoordinationService({"pay": pay}, journal=sys.argv[1])
    running = asyncio.ensure_future(saga.run(service))
    await asyncio.to_thread(began.wait)
    await service.close(timeout=0)

async def other():
    async with CoordinationService({}, journal="memory:"):
        pass

asyncio.run(main())
gc.collect()
asyncio.run(other())
print("closed", flush=True)
input()
"""


async def test_a_step_keeps_its_saga_after_its_loop_has_closed(tmp_path):
    journal, log, pipe = tmp_path / "journal.db", [], asyncio.subprocess.PIPE
    child = await asyncio.create_subprocess_exec(
        sys.executable, "-c", _LEAVES_ITS_LOOP, journal, stdin=pipe, stdout=pipe
    )
    assert (await child.stdout.readline()).strip() == b"closed"
    async with _successor(journal, log) as second:
        await second.recover()
        log.append("exits")
        await child.communicate(b"\n")
        assert (await second.wait_for("order", 60)).outcome is Outcome.COMMITTED
    assert log == ["exits", "repeated"]
