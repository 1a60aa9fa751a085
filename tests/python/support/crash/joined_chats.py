"""A worker or a web process of a chat service, whose runs end after a short idle time.

    python joined_chats.py JOURNAL worker|faulty-worker
    python joined_chats.py JOURNAL transaction|remote|handle MESSAGES KEYS SEED

Each logs to files in the working directory. A restarted web process repeats its last requests.
"""

import asyncio
import json
import logging
import random
import sys
from contextlib import suppress
from pathlib import Path

from clusters.raft_node import die_with_parent
from unanimity import CoordinationService, TransactionError, durable
from unanimity._workflows.replay.run_state import Run

SENDERS_PER_PROCESS = 4
IDLE_SECONDS = 0.05
TIMEOUT_SECONDS = 2


def log(name, **fields):
    with Path(f"{name}.log").open("a") as file:
        # A kill may have left a partial line.
        file.write(f"\n{json.dumps(fields)}")


def logged(path):
    lines = path.read_text().splitlines() if path.exists() else []
    return [json.loads(it) for it in lines if it.endswith("}")]


@durable.step
async def note(key: int, run: str, message: str | None) -> None:
    log("read", key=key, run=run, message=message, call=durable.idempotency_key())
    if message is None:
        await asyncio.sleep(IDLE_SECONDS)


class Rude(Exception):
    pass


@durable.workflow(key="key", join=True, timeout_seconds=TIMEOUT_SECONDS)
async def chat(key: int) -> None:
    with suppress(TimeoutError):
        while True:
            message = await durable.receive("says", str, timeout_seconds=IDLE_SECONDS)
            await note(key, durable.run_id(), message)
            if message.endswith(("07", "0001")):
                raise Rude
            if message.endswith("0002") and message.startswith("handle"):
                # The run times out, with the messages that arrive meanwhile.
                await durable.sleep(2 * TIMEOUT_SECONDS)
    await note(key, durable.run_id(), None)


async def say(service, way, key, id):
    if way == "handle":
        run = await service.start_workflow(chat, key, id=id)
        return await run.send("says", id, id=id)
    while True:
        try:
            async with service.transaction() as tx:
                tx.start_workflow(durable.remote("chat") if way == "remote" else chat, key, id=id)
                tx.send(id, "says", id, id=id)
        except TransactionError as error:
            if not error.retryable:
                raise
        else:
            return True


async def send_all(service, way, sender, count, keys, seed):
    done = sum(it["sender"] == sender for it in logged(Path("sent.log")))
    for number in range(done, count):
        chance = random.Random(f"{seed} {sender} {number}")
        # The senders move through the keys together, so that they meet.
        key = (number // 2 + chance.randrange(6)) % keys
        id = f"{sender}-{number:05}"
        log("sent", sender=sender, message=id, is_accepted=await say(service, way, key, id))
        if chance.random() < 0.01:
            await service.get_workflow(id).cancel()


async def main(journal, role, *numbers):
    if role == "faulty-worker":
        # The engine no longer learns which topics the function has waited for.
        Run._record_receive = lambda *_: None
    async with CoordinationService({}, journal=journal, workflows=[] if numbers else [chat]) as it:
        if not numbers:
            await asyncio.Event().wait()
        senders = [f"{role}{number}" for number in range(SENDERS_PER_PROCESS)]
        await asyncio.gather(*(send_all(it, role, name, *map(int, numbers)) for name in senders))


if __name__ == "__main__":
    die_with_parent()
    logging.disable(logging.WARNING)
    asyncio.run(main(*sys.argv[1:]))
