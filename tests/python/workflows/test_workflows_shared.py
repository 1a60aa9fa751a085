"""Four real processes share a queue, a schedule and a stream, and are killed in turn."""

import random
import sys
from contextlib import ExitStack, aclosing
from datetime import datetime
from itertools import pairwise

import pytest

import forked
import suite
from programs import queue_worker
from programs.queue_worker import NAMES
from test_workflows_processes import journal_of
from unanimity import CoordinationService
from waiting import until


@pytest.mark.parametrize("kind", ["file", "postgres"])
@pytest.mark.sampled(every=2)
async def test_kills_break_no_limit_and_lose_nothing(kind, tmp_path, postgres):
    journal, count = journal_of(kind, tmp_path, postgres), suite.sized(gate=6, long=60)
    # Fewer than five kills, because a step that is interrupted five times is parked.
    total, echoed = count * len(NAMES), []
    kills = dict(zip(random.Random(suite.seed()).sample(range(1, total), 4), NAMES, strict=True))

    def start(name):
        command = [sys.executable, queue_worker.__file__, journal, name, str(count)]
        return forked.Popen(command, cwd=tmp_path)

    def kill(name):
        workers[name].kill()
        return workers[name].wait()

    async def is_drained():
        loads = [(it.waiting, it.running) for it in await service.queues()]
        return loads == [(0, 0)] and not (await schedule.describe()).is_running

    async with CoordinationService({}, journal=journal, workflows=[]) as service:
        workers, schedule = {name: start(name) for name in NAMES}, service.get_schedule("tick")
        try:
            await until(lambda: service.describe("echo"))
            async with aclosing(service.get_workflow("echo").follow("echo")) as items:
                while len(echoed) < total:
                    echoed.append((await anext(items)).value)
                    if name := kills.get(len(echoed)):
                        assert kill(name) == -9
                        workers[name] = start(name)
            for name, number in echoed:
                await service.get_workflow(f"{name}{number}").result()
            await schedule.pause()
            await until(is_drained)
        finally:
            for name in NAMES:
                kill(name)
        ticks = [datetime.fromisoformat(it.id[5:-1]) async for it in service.list_workflows("tick")]
    check_history(tmp_path, echoed, ticks, count)


def check_history(folder, echoed, ticks, count):
    assert list(folder.glob("exceeded*")) == [], "a limit was exceeded"
    for name in NAMES:
        numbers = [number for sender, number in echoed if sender == name]
        assert numbers == list(range(count)), f"wrong messages from {name}"
    assert all((later - earlier).seconds == 1 for later, earlier in pairwise(ticks)), "wrong ticks"


@pytest.mark.parametrize(
    ("planted", "finding"),
    [
        ({"tenants": "xyz"}, "(?s)a limit was exceeded.*first"),
        ({"tenants": "xx"}, "(?s)a limit was exceeded.*tenant x"),
        ({"numbers": [0]}, "wrong messages from a"),
        ({"numbers": [0, 0, 1]}, "wrong messages from a"),
        ({"numbers": [1, 0]}, "wrong messages from a"),
        ({"seconds": [2, 0]}, "wrong ticks"),
        ({"seconds": [1, 1, 0]}, "wrong ticks"),
    ],
)
def test_the_checker_detects_a_planted_fault(tmp_path, monkeypatch, planted, finding):
    def check(tenants="xy", numbers=(0, 1), seconds=(2, 1, 0)):
        with ExitStack() as running:
            for tenant in tenants:
                queue_worker.take(running, "first", "second")
                queue_worker.take(running, f"tenant {tenant}")
        echoed = [(name, number) for number in numbers for name in NAMES]
        check_history(tmp_path, echoed, [datetime(2030, 1, 1, second=it) for it in seconds], 2)

    monkeypatch.chdir(tmp_path)
    check()
    with pytest.raises(AssertionError, match=finding):
        check(**planted)
