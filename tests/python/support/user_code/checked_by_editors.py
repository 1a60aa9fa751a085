"""Right and wrong uses of typed operations. Type checkers report each marked line, and no other.

Never run: `test_type_checkers.py` has mypy read it.
"""

from __future__ import annotations

import unanimity.sync
from unanimity import (
    ChromaStore,
    CoordinationService,
    FileStore,
    MemoryStore,
    Participant,
    PostgresStore,
    QdrantStore,
    RedisStore,
    Saga,
    SqliteStore,
    Transaction,
)
from unanimity.staged import StagedStore

payments = Participant("payments")


@payments.step
def charge(guest: str, amount: int) -> str:
    return f"{guest} paid {amount}"


async def several_stores(
    service: CoordinationService,
    rows: SqliteStore,
    files: FileStore,
    cache: RedisStore,
    texts: QdrantStore,
    notes: ChromaStore,
    own: StagedStore,
) -> str:
    async with service.transaction("order-1") as tx:
        tx.on(rows).execute("INSERT INTO orders VALUES (?)", [1], expect_rows=1)
        tx.on(rows).exekute("x")  # wrong
        tx.on(rows).execute("x", expect_row=1)  # wrong
        tx.on(rows).put("x", 1)  # wrong
        tx.on(files).put("x", b"y")
        tx.on(files).put("x")  # wrong
        tx.on(files).put("x", 7)  # wrong
        tx.on(files).execute("x")  # wrong
        tx.on(cache).put("x", 7, ttl_seconds=60)
        tx.on(cache).put("x", 7, ttl=60)  # wrong
        tx.on(texts).put("x", [0.5], {"by": "ann"})
        tx.on(texts).put("x", [0.5], document="y")  # wrong
        tx.on(notes).put("x", [0.5], document="y")
        tx.on(own).check("x", exists=True)
        tx.on(own).check("x", exist=True)  # wrong
        tx.on(payments).put("x")  # wrong
        await tx.lock(rows, "x")
    return tx.result.outcome.name


async def a_saga(service: CoordinationService, stock: MemoryStore) -> None:
    saga = Saga("trip-1")
    saga.step(charge.bind("ann", amount=90))
    saga.step(charge.bind("ann", amont=90))  # wrong
    saga.step(charge.bind("ann", "90"))  # wrong
    saga.on(stock, compensation=lambda undo: undo.delete("x")).put("x", 1)
    saga.on(stock, compensation=lambda undo: undo.remove("x")).put("x", 1)  # wrong
    await saga.run(service, check=True)


async def again(service: CoordinationService, stock: MemoryStore) -> int:
    async def buy(tx: Transaction) -> int:
        tx.on(stock).put("lamp", 1)
        return 1

    text: str = await service.retry("order-17", buy)  # wrong
    return await service.retry("order-17", buy) + len(text)


def without_asyncio(service: unanimity.sync.CoordinationService) -> None:
    rows = unanimity.sync.PostgresStore("postgresql://localhost/shop")
    with service.transaction("order-1") as tx:
        tx.on(rows).execute("SELECT 1", expect_rows=1)
        tx.on(rows).execute("SELECT 1", expect_row=1)  # wrong
    with service.lock("report/7") as held:
        print(held.fencing_tokens)  # wrong


async def after_my_commit(people: PostgresStore, index: MemoryStore, connection: object) -> None:
    async with people.after_commit(connection, "index-ann") as later:
        later.on(index).put("ann", "tea")
        later.on(index).putt("ann", "tea")  # wrong


def misspelt() -> object:
    return unanimity.SqliteStor  # wrong
