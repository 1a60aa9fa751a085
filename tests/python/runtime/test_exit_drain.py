"""At exit, running steps can use executors, and the application can still use its service."""

import subprocess
import sys

import pytest

from waiting import PATIENCE

START = """
import asyncio, atexit, concurrent.futures, threading, time
from unanimity import durable, sync

has_begun, own_pool = threading.Event(), concurrent.futures.ThreadPoolExecutor()

@durable.step
async def notify(way: str) -> None:
    has_begun.set()
    while not service._async._shutdown:
        await asyncio.sleep(0.01)
    try:
        if way == "to_thread":
            print(await asyncio.to_thread(str, "sent"))
        else:
            with getattr(concurrent.futures, way)(1) as pool:
                print(await asyncio.wrap_future(pool.submit(str, "sent")))
    except RuntimeError as error:
        print(error)

@durable.workflow
async def order(way: str) -> None:
    await notify(way)

keys = sync.MemoryStore()
service = sync.CoordinationService({"keys": keys}, journal="memory:", workflows=[order])
service.start()
# Its exit handler is registered after ours.
import concurrent.futures.process

def use():
    with service.transaction() as tx:
        tx.on(keys).put("a", 1)
    print("used")
"""


def output_of(program):
    command = [sys.executable, "-c", START + program]
    return subprocess.check_output(command, text=True, timeout=PATIENCE).splitlines()


@pytest.mark.parametrize("way", ["to_thread", "ThreadPoolExecutor", "ProcessPoolExecutor"])
def test_a_step_can_use_a_thread_while_its_process_exits(way):
    # A server stops its pool without waiting for the threads.
    program = f"service.start_workflow(order, {way!r}); own_pool.submit(has_begun.wait).result()"
    assert output_of(f"{program}; own_pool.shutdown(wait=False)") == ["sent"]


def test_an_idle_service_stays_open_for_a_later_exit_handler():
    assert output_of("atexit.register(use)") == ["used"]


def test_a_busy_service_stays_open_for_a_later_exit_handler():
    program = 'service.start_workflow(order, "to_thread"); has_begun.wait(); atexit.register(use)'
    assert output_of(program) == ["used", "sent"]


def test_a_busy_service_stays_open_for_a_thread_that_outlives_the_main_one():
    program = """
service.start_workflow(order, "to_thread")
has_begun.wait()
threading.Thread(target=lambda: threading.main_thread().join() or use()).start()
"""
    assert output_of(program)[0] == "used"
