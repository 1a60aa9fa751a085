"""Takes nested locks in order until SIGTERM, and prints each block that ends without a loss."""

import asyncio
import json
import random
import signal
import sys
import time
from contextlib import AsyncExitStack, suppress

import unanimity
from unanimity._coordination.internals import Internals


async def hold(locks, who, names, chance):
    mode, lease = chance.choice(["exclusive", "shared"]), chance.choice([None, None, 0.05])
    async with locks.lock(names[0], mode, who, 2, lease_seconds=lease) as lock:
        spans = [[names[0], lock.fencing_token, mode, time.monotonic()]]
        await (hold(locks, who, names[1:], chance) if names[1:] else asyncio.sleep(0.01))
        spans[0].append(time.monotonic())
        if mode == "exclusive" and chance.random() < 0.3 and await locks.downgrade(lock, "shared"):
            spans.append([names[0], lock.fencing_token, "shared", *[time.monotonic()] * 2])
    for span in spans:
        sys.stdout.write(json.dumps(span) + "\n")
        sys.stdout.flush()


async def compete(locks, who, is_over):
    chance = random.Random(who)
    while not is_over.is_set():
        names = sorted(chance.sample("wxyz", chance.randint(1, 2)))
        try:
            patience = chance.choice([None, None, 0.001, 0.01])
            await asyncio.wait_for(hold(locks, who, names, chance), patience)
        except unanimity.DeadlockDetected:
            raise  # Locks that are taken in order cannot deadlock.
        except (unanimity.LockError, asyncio.TimeoutError):
            await asyncio.sleep(chance.choice([0, 0.05]))


async def main(name, journal, kind, options):
    is_over = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, is_over.set)
    async with AsyncExitStack() as stack:
        place = {"journal": journal}
        if kind:
            part = await stack.enter_async_context(getattr(unanimity, kind)(**json.loads(options)))
            is_node = kind == "RaftConsensusService"
            place = {"consensus_service": part} if is_node else {**place, "lock_manager": part}
        service = await stack.enter_async_context(unanimity.CoordinationService({}, **place))
        locks = await Internals(service).lock_manager()
        print(f"{name} is ready", file=sys.stderr, flush=True)
        await asyncio.gather(*(compete(locks, f"{name}.{it}", is_over) for it in range(3)))
        while True:
            with suppress(unanimity.LockError):
                if not await locks.list_locks():
                    print(f"{name} sees no locks", file=sys.stderr, flush=True)
            await asyncio.sleep(0.2)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
