"""The example applications keep the documented guarantees when their processes are killed.

The victim uses a model that blocks at a known call, so the kill always interrupts a step.
"""

import asyncio
import json
import os
import runpy
import sqlite3
import sys
from collections import Counter
from contextlib import closing
from pathlib import Path

import pytest

import forked
from unanimity import CoordinationService
from waiting import eventually, until

EXAMPLES = Path(__file__).resolve().parents[3] / "examples"
TIMEOUT = 120
TENANTS = ("acme", "bolt", "core")
FILES = [(tenant, str(n), f"{tenant} {n}") for tenant in TENANTS for n in range(3)]

INGESTION_WORKER = """
import asyncio, itertools, json, sys, time
from ingestion_service import Ingestion, stand_in_model

journal, role, files = sys.argv[1:]
calls = itertools.count()

def log(event, text):
    with open("calls.log", "a") as file:
        file.write(json.dumps([event, text, time.time()]) + "\\n")

async def model(text):
    log("begin", text)
    if role == "victim" and next(calls) >= 1:
        print("blocked", flush=True)
        await asyncio.Event().wait()
    keywords = await stand_in_model(text)
    log("end", text)
    return keywords

log("boot", role)
asyncio.run(Ingestion(model).submit(journal, "index.db", json.loads(files)))
"""

BLOCKING_AGENT = """
import asyncio, sys
from chat_agent import Agent, stand_in_model

async def model(memory, text):
    async for token in stand_in_model(memory, text):
        yield token
        if text == "m4":
            await asyncio.Event().wait()

asyncio.run(Agent(model).serve(sys.argv[1]))
"""


class Program:
    """A Python process whose output goes to a file."""

    def __init__(self, path, arguments):
        self.path = path
        search = os.pathsep.join(filter(None, [str(EXAMPLES), os.environ.get("PYTHONPATH")]))
        with path.open("w") as output:
            self.process = forked.Popen(
                [sys.executable, *arguments],
                cwd=path.parent,
                env={**os.environ, "PYTHONPATH": search},
                stdout=output,
            )

    def lines(self):
        assert not self.process.poll(), "the process failed"
        return [line.strip() for line in self.path.read_text().splitlines()]

    def finish(self):
        self.process.wait(TIMEOUT)
        return self.lines()

    def kill(self):
        self.process.kill()
        self.process.wait(TIMEOUT)


@pytest.fixture
def start(tmp_path):
    programs = []

    def start(*arguments):
        programs.append(Program(tmp_path / f"{len(programs)}.out", arguments))
        return programs[-1]

    yield start
    for program in programs:
        program.kill()


@pytest.fixture(params=["file", "postgres"])
def journal(request, tmp_path):
    if request.param == "file":
        return str(tmp_path / "journal.db")
    postgres = request.getfixturevalue("postgres")
    return postgres.dsn(postgres.create_database())


@pytest.mark.long
def test_ingestion_keeps_its_limits_and_stores_each_file_once_when_a_worker_is_killed(
    journal, start, tmp_path
):
    def launch(role):
        return start("-c", INGESTION_WORKER, journal, role, json.dumps(FILES))

    def events():
        return [json.loads(line) for line in (tmp_path / "calls.log").read_text().splitlines()]

    victim = launch("victim")
    eventually(lambda: "submitted" in victim.lines(), "the first submission")
    eventually(lambda: victim.lines().count("blocked") >= 2, "both slots of the model to be taken")
    survivor = launch("survivor")
    eventually(lambda: "submitted" in survivor.lines(), "the repeated submission")
    killed_at = len(events())
    victim.kill()

    assert survivor.finish() == [
        "submitted",
        *(f"{tenant}:{name} {text}" for tenant, name, text in FILES),
    ]
    with closing(sqlite3.connect(tmp_path / "index.db", timeout=TIMEOUT)) as index:
        # One row for each file, and each tenant's rows in the order of submission.
        assert index.execute("SELECT * FROM files ORDER BY tenant, rowid").fetchall() == FILES

    log = events()
    running, interrupted = [], []
    for position, (event, text, _) in enumerate(log):
        if position == killed_at:
            running, interrupted = [], running
        if event == "begin":
            running.append(text)
        elif event == "end":
            running.remove(text)
        assert len(running) <= 2, "max_running"
        assert len({text.split()[0] for text in running}) == len(running), "max_per_key"
    assert len(interrupted) == 2
    calls = Counter(text for event, text, _ in log if event == "begin")
    assert calls == Counter([text for _, _, text in FILES] + interrupted)

    # A call can be logged long after it got its slot, so measure from earlier events.
    for since in (0, killed_at - 1):
        starts = sorted(at for event, _, at in log[since + 1 :] if event == "begin")
        for n, at in enumerate(starts):
            assert at - log[since][2] >= n // 3, "max_starts"


@pytest.mark.sampled(every=2)
async def test_the_chat_agent_answers_each_message_once_and_in_order_when_it_is_killed(
    journal, start
):
    texts = [f"m{n}" for n in range(8)]
    replies = ["m0", *(f"m{n} (after m{n - 1})" for n in range(1, 8))]

    async def collect(stream):
        return [item async for item in stream]

    victim = start("-c", BLOCKING_AGENT, journal)
    await until(lambda: "ready" in victim.lines(), "the agent")
    watcher = start(EXAMPLES / "chat_agent.py", journal, "watch", "ann")
    say = runpy.run_path(str(EXAMPLES / "chat_agent.py"))["say"]
    async with CoordinationService({}, journal=journal, workflows=[]) as service:
        run = service.get_workflow("m0")
        for text in texts[:6]:
            await say(journal, "ann", text, text)
        await until(lambda: "m4" in watcher.lines(), "a partial reply in the second generation")
        victim.kill()
        assert await run.latest("replies", str) == replies[3]

        # No agent is running. The first six repeat answered, interrupted and unread messages.
        for text in [*texts, "bye"]:
            await say(journal, "ann", text, text)
        start(EXAMPLES / "chat_agent.py", journal, "serve")

        items = await asyncio.wait_for(collect(run.follow("replies", str)), TIMEOUT)
        assert [(item.position, item.value) for item in items] == list(enumerate(replies, 1))
        rest = await asyncio.wait_for(collect(run.follow("replies", str, after=4)), TIMEOUT)
        assert [item.value for item in rest] == replies[4:]
        await say(journal, "ann", "bye", "next day")
        assert await service.get_workflow("next day").result(TIMEOUT) == 0

    assert watcher.finish() == [*replies[:4], "m4 [interrupted]", *replies[4:], "8 turns"]
