"""A process in an incident: a worker with the bad or the fixed release, or an operator.

    python incident.py ROLE JOURNAL COUNT

Every call appends `NAME ORDER KEY PROCESS` to the log of side effects. The bad release fails an
order in one of three places: after the provider has charged it, in the function, or in the last
step. The ledger has no unique key, so it shows a transaction that has committed twice.
"""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from pathlib import Path

from clusters.raft_node import die_with_parent
from programs.move_worker import service_on
from unanimity import CoordinationService, SqliteStore, durable
from unanimity._workflows.client import bulk_actions

DECLARED_LIMIT, OVERRIDDEN_LIMIT = 12, 6
IN_CHARGE, IN_FUNCTION, IN_SHIP = range(3)
"""Where an order fails, by its number modulo 3."""
_is_broken = False


def note(*words: object) -> None:
    with Path(os.environ["EFFECTS"]).open("a") as log:
        log.write(" ".join(map(str, (*words, os.getpid()))) + "\n")


def effect(name: str, number: int) -> None:
    note(name, number, durable.idempotency_key())


@durable.step(read_only=True)
async def think(number: int) -> str:
    note("think", number, "-")
    return f"plan {number}"


@durable.transaction
async def debit(tx, number: int) -> None:
    tx.on("ledger").execute("INSERT INTO debits VALUES (?)", [number])


@durable.step(max_retries=0)
async def charge(number: int) -> None:
    effect("charge", number)
    if _is_broken and number % 3 == IN_CHARGE:
        raise ValueError("the provider's response cannot be parsed")
    if Path("hang").exists():
        try:
            Path("hang").unlink()
        except FileNotFoundError:
            return
        note("hanging", number)
        await asyncio.Event().wait()


async def release(number: int) -> None:
    effect("release", number)


@durable.step(compensation=release)
async def reserve(number: int) -> None:
    effect("reserve", number)


@durable.step(max_retries=0)
async def ship(number: int, plan: str) -> None:
    if _is_broken:
        raise ValueError("the address cannot be parsed")
    assert plan == f"plan {number}"
    effect("ship", number)


@durable.workflow(queue=durable.Queue("orders", max_running=DECLARED_LIMIT))
async def order(number: int) -> None:
    plan = await think(number)
    await debit(number)
    await charge(number)
    await reserve(number)
    if _is_broken and number % 3 == IN_FUNCTION:
        raise ValueError("the reservation cannot be parsed")
    await ship(number, plan)


async def work(service: CoordinationService, count: int) -> None:
    stopped = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stopped.set)
    note("ready")
    await stopped.wait()


async def wait_for_note(word: str) -> None:
    while f"\n{word}\n" not in Path(os.environ["EFFECTS"]).read_text():
        await asyncio.sleep(0.1)


async def respond(service: CoordinationService, count: int) -> None:
    """Order, pause the queue when all have failed, and rerun them when the fix is deployed."""
    for number in range(count):
        await service.start_workflow(durable.remote("order"), number, id=f"order-{number}")
    for number in range(count):
        await service.wait_for(f"order-{number}")
    queue = service.get_queue("orders")
    await queue.pause(reason="a bad release")
    await queue.override(max_running=OVERRIDDEN_LIMIT)
    note("paused")
    await wait_for_note("deployed")
    await service.rerun_workflows("order", state="failed")


async def repeat(service: CoordinationService, count: int) -> None:
    """Resume the queue, and repeat the bulk action: during the reruns, and after them."""
    note("resumed")
    await service.get_queue("orders").resume()
    for _ in range(2):
        done = await service.rerun_workflows("order", state="failed")
        note("rerun", done.matched, done.changed, done.failed)
        for number in range(count):
            rerun = (await service.get_workflow(f"order-{number}").describe()).rerun_as
            await service.get_workflow(rerun).result()
    note("runs", len([it async for it in service.list_workflows("order")]))


async def main(role: str, journal: str, count: int) -> None:
    global _is_broken
    _is_broken, is_worker = role == "bad", role in ("bad", "fixed")
    # A small incident has several pages too.
    bulk_actions._PAGE = min(bulk_actions._PAGE, count // 5)
    stores = {"ledger": SqliteStore("ledger.db")} if is_worker else {}
    async with service_on(journal, stores, workflows=[order] * is_worker) as service:
        await {"respond": respond, "repeat": repeat}.get(role, work)(service, count)


if __name__ == "__main__":
    die_with_parent()
    asyncio.run(main(sys.argv[1], sys.argv[2], int(sys.argv[3])))
