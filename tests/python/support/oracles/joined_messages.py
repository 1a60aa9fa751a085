"""Kills the processes of `joined_chats.py`, and checks their logs."""

from __future__ import annotations

import asyncio
import random
import sys
from collections import Counter, defaultdict
from itertools import groupby
from math import ceil
from pathlib import Path
from typing import Any

import forked
from crash import joined_chats
from crash.joined_chats import SENDERS_PER_PROCESS, logged
from unanimity import CoordinationService
from unanimity._coordination.dropped_work import read_dropped
from unanimity._coordination.internals import Internals
from unanimity._engine import RunHistory
from unanimity._observe.history.census import OPEN_STATES
from waiting import PATIENCE, until

WAYS = ("transaction", "remote", "handle")


async def play(
    folder: Path,
    journal: str,
    *,
    messages: int,
    keys: int,
    kills: int,
    seed: int,
    worker: str = "worker",
) -> Counter[str]:
    """Send the messages, and return the counts of what has happened."""
    chance = random.Random(seed)
    senders = len(WAYS) * SENDERS_PER_PROCESS
    each = ceil(messages / senders)
    roles = [[worker], [worker], *([it, str(each), str(keys), str(seed)] for it in WAYS)]
    sent = folder / "sent.log"
    sent.touch()

    def start(role: list[str]) -> Any:
        return forked.Popen([sys.executable, joined_chats.__file__, journal, *role], cwd=folder)

    def progress() -> int:
        assert not any(it.poll() for it in processes), "a process has failed"
        return sent.read_bytes().count(b"}")

    async def until_sent(count: int) -> None:
        while (before := progress()) < count:
            await asyncio.sleep(0.05)
            await until(lambda: progress() > before, "the next message")

    processes = [start(it) for it in roles]
    try:
        for number in range(1, kills + 1):
            await until_sent(messages * number // (kills + 1))
            for victim in chance.sample(range(len(roles)), 2):
                processes[victim].kill()
                processes[victim].wait(PATIENCE)
                processes[victim] = start(roles[victim])
        await until_sent(each * senders)
        async with CoordinationService({}, journal=journal, workflows=[]) as service:
            async for run in service.list_workflows(state=OPEN_STATES):
                await service.wait_for(run.id, PATIENCE)
            return await _check(folder, service)
    finally:
        for process in processes:
            process.kill()
            process.wait(PATIENCE)


async def _check(folder: Path, service: CoordinationService) -> Counter[str]:
    # A kill repeats a step with the same idempotency key.
    calls = {it["call"]: it for it in logged(folder / "read.log")}.values()
    read = Counter(it["message"] for it in calls if it["message"])
    assert max(read.values()) == 1, f"read twice: {read.most_common(3)}"
    runs = defaultdict(list)
    latest: dict[tuple[int, str], str] = {}
    for call in calls:
        runs[call["key"]].append(call["run"])
        if message := call["message"]:
            conversation = call["key"], message.partition("-")[0]
            assert latest.get(conversation, "") < message, f"out of order: {message}"
            latest[conversation] = message
    turns = Counter(run for of_key in runs.values() for run, _ in groupby(of_key))
    assert max(turns.values()) == 1, f"two running functions: {turns.most_common(3)}"

    reported = set()
    listed = {it.id for it in await read_dropped(Internals(service))}
    async for run in service.list_workflows(state="failed"):
        description = await service.get_workflow(run.id).describe()
        unread = {it.id for it in description.messages if it.topic == "says"} - set(read)
        # A cancellation may have come between one `receive` and its step.
        is_cancelled = any(it.topic != "says" for it in description.messages)
        # A returned message is the business of its start.
        records = await Internals(service).run_records(run.id) or ""
        unread = {it for it in unread if f'"returned":"{it}"' not in records}
        assert len(unread) <= is_cancelled or f"{run.id}//unread" in listed, f"not listed: {unread}"
        if '"is_timeout":true' in records or not is_cancelled:
            # Only a cancellation or its own run drops the message of a start.
            of_starts = {it for it in unread if not it.startswith("handle")} - {run.id}
            is_requested = RunHistory(records).has_cancel_request
            assert is_requested or len(of_starts) <= is_cancelled, f"dropped: {of_starts}"
        reported |= unread
    sent = logged(folder / "sent.log")
    accepted = {it["message"] for it in sent if it["is_accepted"]}
    lost = accepted - set(read) - reported
    assert not lost, f"never read: {sorted(lost)[:10]}"
    counts = {"sent": sent, "accepted": accepted, "read": read, "reported": reported, "runs": turns}
    return Counter({name: len(it) for name, it in counts.items()})
