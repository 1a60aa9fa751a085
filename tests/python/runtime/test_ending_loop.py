"""A program that leaves its event loop neither fails, repeats nor strands the steps that remain."""

import sys
from itertools import product

import pytest

import forked

_PROGRAM = """
import asyncio, os, sys, threading
from unanimity import CoordinationService, Participant, Saga, durable

kind, ending, journal = sys.argv[1:]
log, began, may_end = [], threading.Event(), threading.Event()

def work():
    if not began.is_set():
        began.set()
        may_end.wait(60)
        log.append("effect")

async def undo(*_):
    log.append("undo")

async def charge(*_):
    if began.is_set():
        log.append("again")
    if log.count("again") == 2:
        may_end.set()
    await asyncio.gather(asyncio.to_thread(work))

pay = Participant("pay")
pay.operation("charge")(charge).compensation(undo)
step = durable.step(compensation=undo, max_retries=2)(charge)

@durable.transaction
async def book(tx):
    await charge()

@durable.workflow
async def order():
    await (book() if kind == "transaction" else step())

def make():
    return CoordinationService({"pay": pay}, journal=journal, workflows=[order])

async def first():
    saga = Saga("order")
    saga.step("pay", "charge", {}, max_retries=2)
    start = saga.run(service) if kind == "saga" else service.start_workflow(order, id="order")
    running.append(asyncio.ensure_future(start))
    await asyncio.to_thread(began.wait)
    if ending != "return":
        await service.close(timeout=0)

async def second():
    async with make() as other:
        print((await other.wait_for("order", 60)).outcome.value, "undo" in log)

service, running = make(), []
if ending == "close the loop":
    loop = asyncio.new_event_loop()
    loop.run_until_complete(first())
    loop.close()
    may_end.set()
else:
    # Lets the loop run out of attempts, unless it stops making them.
    threading.Timer(3, may_end.set).start()
    asyncio.run(first())
asyncio.run(second())
sys.stdout.flush()
os._exit(0)
"""


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize(
    ("kind", "ending"),
    [
        *product(["saga", "workflow"], ["return", "close", "close the loop"]),
        ("transaction", "return"),
    ],
)
def test_the_next_service_finishes_a_step_that_was_in_a_thread(tmp_path, kind, ending):
    (program := tmp_path / "program.py").write_text(_PROGRAM)
    command = [sys.executable, program, kind, ending, tmp_path / "journal.db"]
    done = forked.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert done.stdout == "committed False\n", done.stderr
