"""Typical workflows, for `unanimity.testing.replay`: each is killed, continued, and then checked.

A step writes a line into a file that no kill loses, and a transaction inserts a row. So the check
sees what was done twice, what was left out, and in which order it happened.
"""

from __future__ import annotations

import asyncio
import os
from collections import Counter
from itertools import groupby
from pathlib import Path

from unanimity import CoordinationService, durable
from unanimity.stores import FileStore, SqliteStore
from unanimity.testing import skip_time

DAY = 86_400
FOLDER = Path()


def did(what):
    with (FOLDER / "done").open("a") as lines:
        lines.write(f"{what}\n")


def done():
    file = FOLDER / "done"
    return file.read_text().splitlines() if file.exists() else []


def assert_done(*expected):
    """Only the step that was running at the kill may be repeated, and only immediately."""
    assert [line for line, _ in groupby(done())] == list(expected)
    assert len(done()) <= len(expected) + 1


def book(tx, entry):
    tx.on("rows").execute("CREATE TABLE IF NOT EXISTS entries (entry)")
    tx.on("rows").execute("INSERT INTO entries VALUES (?)", [entry])
    tx.on("files").put(entry, b"")


async def assert_booked(service, *expected):
    rows = await service.stores["rows"].fetch("SELECT entry FROM entries")
    assert sorted(row["entry"] for row in rows) == sorted(expected)
    for entry in expected:
        assert await service.stores["files"].get(entry) == b""


async def until_done(line):
    while line not in done():
        await asyncio.sleep(0.005)


class NothingFree(Exception):
    pass


@durable.step
async def do(what):
    did(what)
    return what


@durable.step(compensation=lambda item: did(f"free {item}"), permanent=(NothingFree,))
async def reserve(item):
    did(f"reserve {item}")
    if item == "parking at the Ritz":
        raise NothingFree(item)
    return item


# ---- an order whose payment arrives by webhook ---------------------------------------------------


@durable.workflow
async def order(item):
    await reserve(item)
    paid = await durable.receive("payment", timeout_seconds=DAY)
    async with durable.transaction(pivot=True) as tx:
        book(tx, f"paid {paid}")
    return await do(f"ship {item}")


async def an_order(service):
    run = await service.start_workflow(order, "lamp", id="order")
    await run.send("payment", 90, id="webhook")
    assert await run.result() == "ship lamp"
    assert_done("reserve lamp", "ship lamp")
    await assert_booked(service, "paid 90")


# ---- a trip, with another hotel ------------------------------------------------------------------


@durable.transaction(compensation=lambda tx, hotel: book(tx, f"refund {hotel}"))
def deposit(tx, hotel):
    book(tx, f"deposit {hotel}")


@durable.workflow
async def trip(hotels):
    for hotel in hotels:
        try:
            with durable.saga():
                await deposit(hotel)
                await reserve(f"room at the {hotel}")
                await reserve(f"parking at the {hotel}")
                return hotel
        except NothingFree:
            continue


async def a_trip(service):
    run = await service.start_workflow(trip, ["Ritz", "Inn"], id="trip")
    assert await run.result() == "Inn"
    assert_done(
        *("reserve room at the Ritz", "reserve parking at the Ritz", "free room at the Ritz"),
        *("reserve room at the Inn", "reserve parking at the Inn"),
    )
    await assert_booked(service, "deposit Ritz", "refund Ritz", "deposit Inn")


# ---- an approval that expires --------------------------------------------------------------------


@durable.workflow
async def expense(amount):
    async with durable.transaction() as tx:
        book(tx, f"hold {amount}")
        book(tx.compensation, f"release {amount}")
    try:
        return await durable.receive("approval", timeout_seconds=DAY)
    except TimeoutError:
        await do("remind")
    return await durable.receive("approval", timeout_seconds=DAY)


async def an_approval_that_expires(service):
    run = await service.start_workflow(expense, 40, id="expense")
    ended = asyncio.ensure_future(run.result())
    while not ended.done():
        await skip_time(service, DAY)
        await asyncio.wait([ended], timeout=0.005)
    assert isinstance(ended.exception(), TimeoutError)
    assert_done("remind")
    await assert_booked(service, "hold 40", "release 40")


# ---- a document that is split, embedded and stored in parallel -----------------------------------


@durable.step(read_only=True)
async def embed(chunk):
    did(f"embed {chunk}")
    return len(chunk)


@durable.workflow
async def ingest(text):
    async def store(chunk):
        vector = await embed(chunk)
        async with durable.transaction() as tx:
            book(tx, f"{chunk} {vector}")

    await asyncio.gather(*map(store, (await do(text)).split()))


async def a_document(service):
    await (await service.start_workflow(ingest, "tea is green", id="ingest")).result()
    counts = Counter(done())
    assert set(counts) == {"tea is green", "embed tea", "embed is", "embed green"}
    assert max(counts.values()) <= 2
    await assert_booked(service, "tea 3", "is 2", "green 5")


# ---- an agent that calls a model and tools -------------------------------------------------------


@durable.step(read_only=True)
async def ask_model(messages):
    did(f"ask {len(messages)}")
    # Like a model, it never returns the same response twice.
    return {"tool": len(messages) < 3, "text": os.urandom(4).hex()}


@durable.step
def use_tool(text):
    did(f"tool {text}")
    return text


@durable.workflow
async def agent(task):
    messages = [task]
    while (answer := await ask_model(messages))["tool"]:
        messages.append(await use_tool(answer["text"]))
    async with durable.transaction() as tx:
        book(tx, answer["text"])
    return [*messages[1:], answer["text"]]


async def an_agent(service):
    first, second, last = await (await service.start_workflow(agent, "tea", id="agent")).result()
    assert_done("ask 1", f"tool {first}", "ask 2", f"tool {second}", "ask 3")
    await assert_booked(service, last)


# ---- a child and its result ----------------------------------------------------------------------


@durable.workflow
async def invoice(amount):
    async with durable.transaction() as tx:
        book(tx, f"invoice {amount}")
    return await do(f"mail {amount}")


@durable.workflow
async def month(amount):
    return await do(f"after {await invoice(amount)}")


async def a_child(service):
    assert await (await service.start_workflow(month, 7, id="month")).result() == "after mail 7"
    assert_done("mail 7", "after mail 7")
    await assert_booked(service, "invoice 7")


# ---- a cancelled step ----------------------------------------------------------------------------


@durable.step(compensation=lambda: did("discard"))
async def convert():
    did("convert")
    await asyncio.Event().wait()


@durable.workflow
async def conversion():
    await reserve("disk")
    await convert()


async def a_cancelled_step(service):
    run = await service.start_workflow(conversion, id="conversion")
    await until_done("convert")
    await run.cancel("the customer left")
    (error,) = await asyncio.gather(run.result(), return_exceptions=True)
    assert isinstance(error, durable.WorkflowCancelled) and str(error) == "the customer left"
    assert_done("reserve disk", "convert", "discard", "free disk")


# ---- new code with old runs ----------------------------------------------------------------------


@durable.workflow
async def checkout():
    # The process that continues has the new code.
    if IS_NEW_CODE and durable.patched("gift-card"):
        await do("gift card")
    await do("charge")
    return await do("ship")


async def new_code(service):
    assert await (await service.start_workflow(checkout, id="checkout")).result() == "ship"
    assert_done(*["gift card"] * (done()[0] == "gift card"), "charge", "ship")


IS_NEW_CODE = False
PROGRAMS = (
    *(an_order, a_trip, an_approval_that_expires, a_document),
    *(an_agent, a_child, a_cancelled_step, new_code),
)


def make_service(folder):
    global FOLDER, IS_NEW_CODE
    FOLDER = Path(folder)
    IS_NEW_CODE = (FOLDER / "journal.db").exists()
    stores = {"rows": SqliteStore(FOLDER / "rows.db"), "files": FileStore(FOLDER / "files")}
    workflows = [order, trip, expense, ingest, agent, invoice, month, conversion, checkout]
    return CoordinationService(stores, journal=FOLDER / "journal.db", workflows=workflows)
