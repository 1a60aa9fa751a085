"""One process of a fleet, under any release from f47f5a84 on.

The variable FLEET has its settings. It keeps every kind of work going while the file `load` exists,
and notes acknowledged work and effects in files, which `oracles/fleet_effects.py` checks. Each line
of its input calls a method of `Operator`, and the end of the input closes the service.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import os
import sqlite3
import sys
from functools import partial
from pathlib import Path
from typing import Any, ClassVar

from unanimity import CoordinationRequest, CoordinationService, UnanimityError, durable
from unanimity.stores import FileStore, PostgresStore, SqliteStore
from upgrade.upgrade_chats import chat, digest, document_of, embeddings_of, question_of
from upgrade.upgrade_letters import FOREVER, PAGES, letter, office, text_of
from upgrade.upgrade_queue import job
from upgrade.upgrade_worker import KINDS, operation
from upgrade.upgrade_workflows import note

SETTINGS = json.loads(os.environ["FLEET"])
DELIVER = "INSERT INTO delivered (id) VALUES ($1)"
# The table has no constraint, so only the lock on the key `counter` keeps the values distinct.
NEXT_VALUE = "SELECT coalesce(max(value), 0) + 1 AS value FROM counter"
COUNT = f"INSERT INTO counter (id, value) VALUES ($1, ({NEXT_VALUE}))"


def effect(id: str, name: str) -> None:
    note("effects", f"{id} {name} {durable.idempotency_key()} {SETTINGS['name']}")


@durable.step
async def charge(id: str) -> str:
    effect(id, "charge")
    return "charged"


@durable.step
async def wrap(id: str) -> str:
    effect(id, "wrap")
    return "wrapped"


@durable.step(max_retries=0)
async def check_address(id: str) -> None:
    effect(id, "check")
    if Path(f"broken-{id}").exists():
        raise ValueError(id)


@durable.step
async def ship(id: str) -> str:
    effect(id, "ship")
    if Path(f"closed-{id}").exists():
        raise ConnectionError("the carrier is unavailable")
    return "shipped"


@durable.workflow
async def parcel(id: str) -> str:
    wrapped = await wrap(id)
    await check_address(id)
    return wrapped


async def fulfil(id: str) -> list[str]:
    results = [await charge(id), await durable.receive("paid", str), await parcel(id)]
    async with durable.transaction() as tx:
        for store in ("a", "b"):
            tx.on(store).execute("INSERT INTO work VALUES ($1)", [id])
    return [*results, await durable.receive("signed", str), await ship(id)]


@durable.workflow
async def order(id: str) -> list[str]:
    return await fulfil(id)


@durable.workflow(queue=durable.Queue("bulk", max_running=5))
async def bulk_order(id: str) -> list[str]:
    return await fulfil(id)


@durable.workflow
async def welcome(text: str) -> str:
    return text


@durable.step
async def read(message: str) -> None:
    note("read", f"{message} {durable.idempotency_key()}")


async def inbox(user: str) -> None:
    """Returns regularly, so that messages also arrive between two runs of a key."""
    for _ in range(5):
        message = await durable.receive("message", str)
        await read(message)
        if message == "held-0":
            await durable.receive("continue")


WORKFLOWS = [order, bulk_order, parcel, welcome, job, chat]
if "message" in SETTINGS["load"]:
    # Releases before 0.3.0 lack `join`.
    inbox = durable.workflow(key="user", join=True)(inbox)
    WORKFLOWS.append(inbox)

STORES = {
    "office": office,
    "a": PostgresStore(SETTINGS["a"], "a", serves_outbox=True),
    "b": PostgresStore(SETTINGS["b"], "b"),
    "people": SqliteStore("people.db", serves_outbox=True),
    "files": FileStore("files"),
}


def make_service() -> CoordinationService:
    return CoordinationService.from_config(SETTINGS["config"], STORES, workflows=WORKFLOWS)


class Load:
    """Each kind of work, with one caller."""

    def __init__(self, service: CoordinationService) -> None:
        self.service = service

    async def run(self) -> None:
        await asyncio.gather(*map(self.repeat, SETTINGS["load"]))

    async def repeat(self, kind: str) -> None:
        work = partial(self.change, kind) if kind in KINDS else getattr(self, kind)
        for number in itertools.count():
            if not Path("load").exists():
                return
            id = f"{SETTINGS['name']}-{kind}-{number}"
            try:
                await work(id)
                note("done", id)
            except UnanimityError as error:
                note("errors", f"{error.code} {id} {error}")
            await asyncio.sleep(1)

    async def change(self, kind: str, id: str) -> None:
        operations = [operation(store, kind, id) for store in ("a", "b")]
        request = CoordinationRequest(id, KINDS[kind], ["a", "b"], operations, 60, "strong", {})
        result = await self.service.coordinate_transaction(request)
        note("changes", f"{id} {result.outcome.value}")

    async def increment(self, id: str) -> None:
        """Increment the shared counter with a request, which takes the key's lock."""
        count = {"type": "execute", "key": "counter", "statement": COUNT, "parameters": [id]}
        operations = [{"store": store, **count} for store in "ab"]
        kind = KINDS["transaction"]
        request = CoordinationRequest(id, kind, ["a", "b"], operations, 60, "strong", {})
        result = await self.service.coordinate_transaction(request)
        note("counted" if result.success else "errors", id if result.success else repr(result))

    async def update(self, id: str) -> None:
        """Read the shared counter under its lock, and write it back."""
        async with self.service.transaction(coordination_id=id) as tx:
            await tx.lock("a", "counter")
            [row] = await STORES["a"].fetch(NEXT_VALUE)
            # The lock is then busy most of the time, so that the processes compete for it.
            await asyncio.sleep(0.3)
            for store in "ab":
                insert = "INSERT INTO counter (id, value) VALUES ($1, $2)"
                tx.on(store).execute(insert, [id, row["value"]], key="counter")
        note("counted", id)

    async def letter(self, id: str) -> None:
        await letter(id).run(self.service, timeout_seconds=FOREVER)
        await Operator(self.service).finish_letter(id)

    async def message(self, id: str) -> None:
        await Operator(self.service).message(id, "everyone")

    async def order(self, id: str) -> None:
        await Operator(self.service).start(id)
        await Operator(self.service).finish(id)

    async def job(self, id: str) -> None:
        run = await self.service.start_workflow(job, id, id=id)
        note("jobs", id)
        note("results", f"{id} {await run.result()}")

    async def outbox(self, id: str) -> None:
        with contextlib.closing(sqlite3.connect("people.db", timeout=60)) as connection, connection:
            async with STORES["people"].after_commit(connection, id) as later:
                later.on("b").execute(DELIVER, [id])
        note("posted", id)


class Operator:
    """The commands of the test."""

    background: ClassVar[list[asyncio.Task[Any]]] = []

    def __init__(self, service: CoordinationService) -> None:
        self.service = service

    async def start(self, id: str) -> None:
        await self.service.start_workflow(bulk_order if "bulk" in id else order, id, id=id)
        note("orders", id)

    async def fail(self, id: str) -> None:
        """Let an order fail in its child, and remove the cause."""
        Path(f"broken-{id}").touch()
        await self.start(id)
        await self.service.send(id, "paid", "paid", id="paid")
        with contextlib.suppress(ValueError):
            await self.service.get_workflow(id).result()
        Path(f"broken-{id}").unlink()

    async def rerun(self, id: str, from_step: str | None = None) -> None:
        await self.service.get_workflow(id).rerun(id=f"{id}-again", from_step=from_step)

    async def send(self, id: str, topic: str) -> None:
        await self.service.send(id, topic, topic, id=topic)

    async def finish(self, id: str) -> None:
        """Send the remaining messages to an order or its rerun, and note the result."""
        rerun = (await self.service.get_workflow(id).describe()).rerun_as
        if rerun is None:
            await self.send(id, "paid")
        await self.send(rerun or id, "signed")
        note("results", f"{id} {','.join(await self.result(rerun or id))}")

    async def finish_job(self, id: str) -> None:
        note("results", f"{id} {await self.result(id)}")

    async def start_letter(self, id: str) -> None:
        running = letter(id).run(self.service, timeout_seconds=FOREVER)
        self.background.append(asyncio.create_task(running))

    async def finish_letter(self, id: str) -> None:
        outcome = (await self.service.wait_for(id)).outcome.value
        results = [it.result for it in (await self.service.describe(id)).steps]
        note("letters", f"{id} {outcome} {results == [text_of(id, it) for it in PAGES]}")

    async def message(self, id: str, user: str) -> None:
        async with self.service.transaction() as tx:
            tx.start_workflow(inbox.options(labels={"subject": user}), user, id=id)
            tx.send(id, "message", id, id=id)
        note("messages", id)

    async def result(self, id: str) -> Any:
        return await self.service.get_workflow(id).result()

    async def state(self, id: str) -> str:
        return (await self.service.get_workflow(id).describe()).state

    async def question(self, id: str, turn: int) -> None:
        """Start a chat or repeat its start, repeat its last question, and ask the next one."""
        run = await self.service.start_workflow(chat, id, document_of(id), embeddings_of(id), id=id)
        for number in range(max(turn - 1, 0), turn + 1):
            await run.send("question", question_of(id, number), id=str(number))
        note("questions", id)

    async def end_chat(self, id: str) -> None:
        await self.service.send(id, "question", None)

    async def read_chat(self, id: str, suffix: str = "") -> None:
        note("chats", f"{id} {digest(await self.result(id + suffix))}")

    async def pause(self) -> None:
        await self.service.get_queue("bulk").pause("an incident")

    async def resume(self) -> None:
        await self.service.get_queue("bulk").resume()

    async def register(self, name: str) -> None:
        """Store a person's secret in a row, a file and a run. Ann also has a letter."""
        fact, secret = f"fact-{name.encode().hex()}", f"secret-of-{name}"
        async with self.service.transaction(coordination_id=f"register-{fact}") as tx:
            tx.on("people").execute("INSERT INTO facts VALUES (?, ?, ?)", [fact, name, secret])
            tx.on("files").put(f"facts/{fact}.txt", secret)
            if name == "ann":
                tx.on("files").put("letters/7.txt", secret)
        run = await self.service.start_workflow(welcome.options(labels={"subject": name}), secret)
        await run.result()

    async def delete_letter(self) -> None:
        async with self.service.transaction() as tx:
            tx.on("files").delete("letters/7.txt")

    async def erase(self, name: str) -> list[str]:
        """Return what the receipt lists."""
        keys = {"people": "facts.id", "files": "facts/{}.txt"}
        receipt = await self.service.erase(name, keys, confirmed=["space"], patience=30)
        return list(receipt.left)


async def main() -> None:
    async with make_service() as service:
        print('"serves"', flush=True)
        load = asyncio.create_task(Load(service).run())
        while line := await asyncio.to_thread(sys.stdin.readline):
            name, *arguments = json.loads(line)
            call = load if name == "drain" else getattr(Operator(service), name)(*arguments)
            try:
                print(json.dumps(await call), flush=True)
            except UnanimityError as error:
                print(json.dumps({"error": f"{error.code}: {error}"}), flush=True)
        load.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await load


if __name__ == "__main__":
    asyncio.run(main())
