"""The scenarios of the coordination service. Each docstring says what `n` counts."""

from __future__ import annotations

import asyncio
import os
import time
from contextlib import AsyncExitStack, closing
from functools import partial
from typing import Any

from sweep.bench import Bench, Plain, done, entered, taken
from unanimity import (
    CoordinationRequest,
    CoordinationType,
    Participant,
    Permanent,
    SqlProjection,
)
from unanimity.aggregates import Aggregates, event

INSERT = "INSERT INTO items VALUES (?, ?, ?)"
COUNT = ("", "count(*)")
LATEST = ("ORDER BY id DESC LIMIT 100",)
ONE = ("WHERE id = '1'",)
_TYPES = [it for it in CoordinationType if it is not CoordinationType.EVENT_SOURCING]


class Ignoring:
    """A projection that does nothing."""

    async def apply_event(self, event: Any) -> None:
        """Accept an event."""


class Account:
    """An aggregate."""

    @event("opened")
    def __init__(self) -> None:
        self.balance = 0

    @event("deposited")
    def deposit(self, amount: int) -> None:
        """Add to the balance."""
        self.balance += amount


async def until(condition: Any, b: Bench) -> None:
    """Poll a coroutine function until it returns a true value."""
    while not await condition():
        await done((time.sleep if b.is_blocking else asyncio.sleep)(0.005))


def _name(kind: CoordinationType) -> str:
    return str(kind.value).replace("_", " ")


def _request(b: Bench, kind: CoordinationType, id: str, stores: list[str]) -> CoordinationRequest:
    """Return a request with one INSERT for each entry of `stores`."""
    undo = {"compensation": None} if "saga" in kind.value else {}
    insert = {"type": "execute", "statement": b.sql(INSERT), **undo}
    operations = [
        {**insert, "store": store, "key": f"{id}-{at}", "parameters": [f"{id}-{at}", id, "{}"]}
        for at, store in enumerate(stores)
    ]
    return CoordinationRequest(id, kind, sorted(set(stores)), operations)


async def _submit(b: Bench, kind: CoordinationType, id: str, stores: list[str]) -> None:
    (await done(b.service.coordinate_transaction(_request(b, kind, id, stores)))).raise_for_state()
    if kind is CoordinationType.EVENTUAL_CONSISTENCY:
        await done(b.service.wait_for(id))


async def _append(b: Bench, stream: str, count: int, projection: str = "audit") -> None:
    async with entered(b.service.transaction(coordination_type="event_sourcing")) as tx:
        for _ in range(count):
            tx.add(projection, "deposited", stream=stream, data={"amount": 1})


async def requests(b: Bench) -> None:
    """Requests in a row, each with one row in each of two SQL stores. Plain: two commits."""
    left, right = b.store("left", serves_outbox=True, last_resource="auto"), b.store("right")
    service = await b.start({"left": left, "right": right})
    own = b.stack.enter_context(closing(Plain(b.addresses["left"])))
    insert, both = b.sql(INSERT), ["left", "right"]

    async def submit(kind: CoordinationType, i: int) -> None:
        await _submit(b, kind, f"{kind.value}{i}", both)

    def two(i: int) -> None:
        b.plain.put(i)
        b.plain.put(-i)

    async def block(i: int, *, later: bool = False) -> None:
        async with entered(service.transaction()) as tx:
            tx.on(left).execute(insert, [f"b{later}{i}", "", ""])
            fields = {"statement": insert, "parameters": [f"b{later}{i}", "", ""]}
            tx.add("right", "execute", **fields, after_commit=later)
        if later:
            await done(service.wait_for(tx.coordination_id))

    async def change(tx: Any) -> None:
        await done(tx.lock(left, "1"))
        for store in (left, right):
            tx.on(store).execute(insert, [tx.coordination_id, "", ""], key="1")

    async def enlisted(i: int) -> None:
        async with entered(service.transaction()) as tx:
            await done(tx.enlist(own.db, "left"))
            own.db.execute(f"INSERT INTO items VALUES ('e{i}', '', '')")
            tx.on(right).execute(insert, [f"e{i}", "", ""])

    async def outbox() -> None:
        for i in range(b.n):
            own.db.execute(f"INSERT INTO items VALUES ('o{i}', '', '')")
            async with entered(left.after_commit(own.db)) as later:
                later.on("right").execute(insert, [f"o{i}", "outbox", ""])
            own.db.commit()
        await until(arrived, b)

    async def arrived() -> bool:
        return len(await done(right.fetch("SELECT 1 FROM items WHERE subject = 'outbox'"))) == b.n

    async def lock(i: int) -> None:
        async with entered(service.lock(f"job/{i}")):
            pass

    async def fetch(stores: Any = (left, right)) -> None:
        for store in stores:
            await done(store.fetch("SELECT body FROM items WHERE id = 'bFalse1'"))

    async def snapshot(i: int) -> None:
        async with entered(service.snapshots(*both)) as at:
            await fetch([at[name] for name in both])

    def reads(i: int) -> object:
        return b.plain.read(*ONE), b.plain.read(*ONE)

    for kind in _TYPES:
        await b.each(_name(kind), partial(submit, kind), two)
    await b.each("repeated id", partial(submit, _TYPES[0]), reads)
    await b.each("transaction block", block, two)
    await b.each("`after_commit=True`", partial(block, later=True), two)
    await b.each(
        "`retry` with `tx.lock`", lambda i: service.retry(f"r{i}", b.callback(change)), two
    )
    await b.each("`tx.enlist`", enlisted, two)
    await b.time("outbox", outbox, partial(b.plain.put_each, 2 * b.n))
    await b.each("`lock`", lock)
    await b.each("`fetch`", lambda i: fetch(), reads)
    await b.each("`read`", lambda i: service.read(b.callback(fetch)), reads)
    await b.each("`snapshots`", snapshot, reads)


async def operations(b: Bench) -> None:
    """Operations in one request. Plain: one commit, or one for each step."""
    rows, files = b.store("rows"), b.api.FileStore(b.folder / "files")
    service = await b.start({"rows": rows, "files": files})
    stores, ids = ["rows"] * b.n, range(b.n)

    async def block(add: Any) -> None:
        async with entered(service.transaction()) as tx:
            await done(add(tx))

    async def lock(tx: Any) -> None:
        for i in ids:
            await done(tx.lock(rows, str(i)))

    def write_files() -> None:
        for i in ids:
            with (b.folder / f"{i}.txt").open("w") as file:
                file.write("text")
                file.flush()
                os.fsync(file.fileno())

    async def view(show: Any) -> None:
        show(await done(service.describe("saga_orchestration")))

    for kind in _TYPES:
        at_once = kind is CoordinationType.TWO_PHASE_COMMIT
        plain = partial(b.plain.put_each, b.n, b.n if at_once else 1)
        await b.time(_name(kind), partial(_submit, b, kind, kind.value, stores), plain)
    await b.time("`explain`", lambda: service.explain(_request(b, _TYPES[0], "plan", stores)))
    many = [[f"m{i}", "", "{}"] for i in ids]
    add = partial(block, lambda tx: tx.on(rows).executemany(b.sql(INSERT), many))
    await b.time("`executemany`", add, partial(b.plain.put, *ids))
    add = partial(block, lambda tx: [tx.on(files).put(f"{i}.txt", "text") for i in ids])
    await b.time("files", add, write_files)
    text = "x" * 10_000 * b.n
    add = partial(block, lambda tx: tx.on(rows).execute(b.sql(INSERT), ["large", "", text]))
    await b.time("a value of n times 10 kB", add, partial(b.plain.put, "large", body=text))
    await b.time("`tx.lock`", partial(block, lock))
    await b.read(
        "describe a saga",
        ("WHERE id <> 'large'",),
        both=lambda it: it.describe("saga_orchestration"),
        command="show saga_orchestration",
        page="/coordination?id=saga_orchestration",
    )
    await b.time("draw a saga", partial(view, lambda it: (it.to_text(), it.to_html())))


async def events(b: Bench) -> None:
    """Events in one stream. Plain: rows of JSON."""
    rows, insert = b.store("rows"), b.sql(INSERT)

    def record(tx: Any, event: Any) -> None:
        tx.on(rows).execute(insert, [str(event.global_position), event.stream_id, "{}"])

    async def clear() -> None:
        async with entered(service.transaction()) as tx:
            tx.on(rows).execute("DELETE FROM items")

    async def append() -> None:
        for _ in batches:
            await _append(b, "ada", 100, "copy")

    def plain_append() -> None:
        for _ in ("events", "projection"):
            b.plain.put_each(b.n, 100)

    def plain_change() -> None:
        b.plain.put(len(b.plain.read()))

    stores = {"rows": rows, "audit": Ignoring(), "copy": SqlProjection(rows, record)}
    service, batches = await b.start(stores), range(0, b.n, 100)
    await b.time("append and project, 100 at a time", append, plain_append)
    await b.read(
        "read the stream",
        ("",),
        both=lambda it: it.read_stream("ada"),
        command=f"events tail --stream ada --limit {b.n}",
    )
    await b.time(
        "`subscribe_events`", lambda: taken(service.subscribe_events(0), b.n), b.plain.read
    )
    rebuild = partial(service.rebuild_projection, "copy", clear=b.callback(clear))
    await b.time("`rebuild_projection`", rebuild, lambda: b.plain.put(*range(len(b.plain.read()))))
    await b.read("projections", ONE, both=lambda it: it.projections(), page="/stores", work=1)
    if b.is_blocking:
        return  # `Aggregates` has no blocking version
    accounts, account = Aggregates(service, Account, "audit"), Account()
    for _ in range(b.n):
        account.deposit(1)
    await b.time(
        "save an aggregate",
        lambda: accounts.add("bob", account),
        partial(b.plain.put_each, b.n, b.n),
    )
    await b.time("load an aggregate", lambda: accounts.get("bob"), b.plain.read)
    change = partial(accounts.change, "bob", Account.deposit, 1)
    await b.time("change an aggregate", change, plain_change)


async def appends(b: Bench) -> None:
    """Single events in a row. Plain: one commit for each."""
    await b.start({"audit": Ignoring()})
    await b.each("event sourcing", lambda i: _append(b, "ada", 1), b.plain.put)
    kind = b.api.JournalEventBus if b.server is None else b.api.PostgresEventBus
    bus, seen = await b.stack.enter_async_context(entered(kind(b.address("bus")))), []

    async def handle(event: Any) -> None:
        seen.append(event)

    async def has_all() -> bool:
        return len(seen) >= b.n

    async def consume() -> None:
        async with entered(await done(bus.subscribe("PAID", b.callback(handle), group="g"))):
            await until(has_all, b)

    await b.each("publish on a bus", lambda i: bus.publish_event({"type": "PAID"}), b.plain.put)
    await b.time("consume from a bus", consume, b.plain.read)


async def history(b: Bench) -> None:
    """Finished transactions in the journal, each with a row and a copy. Plain: rows of JSON."""
    rows, copy = b.store("rows"), b.store("copy")
    service, ids = await b.start({"rows": rows, "copy": copy}), range(b.n)
    keys = {"rows": "items.id", "copy": "items.id"}
    fill = partial(b.fill, lambda i: _request(b, _TYPES[0], str(i), ["rows"]))
    # This record grows with n, so it must not be among the latest.
    async with entered(service.transaction()) as tx:
        copies = [[f"{i}-0", str(i), "{}"] for i in ids]
        tx.on(copy).executemany(b.sql(INSERT), copies)
    await b.time("50 callers", fill, partial(b.plain.put_each, b.n, 50))
    await b.read("overview", COUNT, both=lambda it: it.overview(), command="status", page="/")
    await b.read(
        "the latest 100",
        LATEST,
        both=lambda it: it.history(),
        command="list",
        page="/coordinations",
        work=1,
    )
    await b.read(
        "search by metadata",
        ("WHERE body LIKE '%none%'",),
        both=lambda it: it.history(metadata={"user": "none"}),
        command="list --metadata user=none",
    )
    await b.read(
        "describe one",
        ONE,
        both=lambda it: it.describe("1"),
        command="show 1",
        page="/coordination?id=1",
        work=1,
    )
    await b.read("all records", ("",), both=lambda it: it.history(limit=b.n), command="export")
    await b.read("all as CSV", ("",), command="export --format csv", page="/history.csv")
    await b.read("latency", ("LIMIT 1000",), both=lambda it: it.latency(), page="/speed", work=1)
    await b.read(
        "nothing stuck", ONE, both=lambda it: it.stuck(), command="stuck", page="/stuck", work=1
    )
    await b.read("health", None, command="doctor", page="/nodes", work=1)
    pair = ("", "id")
    await b.time(
        "compare", lambda: service.compare(keys), lambda: [b.plain.read(*pair) for _ in keys]
    )
    specs = [*(f"{name}={key}" for name, key in keys.items()), *b.store_options]
    await b.command("compare", ["compare", *specs], pair)
    delete = partial(b.plain.run, "DELETE FROM items WHERE subject = 'user-2' OR body LIKE '%ann%'")
    await b.time("erase", lambda: service.erase("ann", keys), delete)
    await b.command("erase", ["erase", "bob", *specs])
    await b.command("backup", ["backup", str(b.folder / "backup.db")], ("",))
    await b.command("count for `gc`", ["gc", "--older-than", "0s", "--dry-run"], COUNT)
    await b.command("`gc`", ["gc", "--older-than", "0s", *b.store_options], COUNT)


async def trouble(b: Bench) -> None:
    """Eventual changes with a parked step, or held locks. Plain: rows of JSON."""
    shop, is_broken = Participant("shop"), True

    @shop.operation("ship")
    async def ship(request: Any) -> None:
        if is_broken:
            raise Permanent("no stock")

    async def parked() -> bool:
        return len(await done(service.dead_letters())) == b.n

    async def redrive() -> None:
        await done(service.redrive_all("shop"))
        for i in range(b.n):
            await done(service.wait_for(str(i)))

    service, operation = await b.start({"shop": shop}), {"store": "shop", "type": "ship"}
    kind = CoordinationType.EVENTUAL_CONSISTENCY
    await b.fill(lambda i: CoordinationRequest(str(i), kind, ["shop"], [operation]), check=False)
    await until(parked, b)
    b.plain.put(*range(b.n))
    await b.read("overview", ("",), both=lambda it: it.overview(), command="status", page="/")
    await b.read("stuck", ("",), both=lambda it: it.stuck(), command="stuck", page="/stuck")
    await b.read("dead letters", ("",), both=lambda it: it.dead_letters(), command="dead-letters")
    async with AsyncExitStack() as held:
        for i in range(b.n):
            await held.enter_async_context(entered(service.lock(f"job/{i}")))
        await b.read("n locks", ("",), both=lambda it: it.locks(), command="locks", page="/waits")
    is_broken = False
    await b.time("`redrive_all`", redrive, partial(b.plain.put_each, b.n))
