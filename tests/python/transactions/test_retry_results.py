"""What `retry` and transaction functions tell a caller also holds for one that repeats them."""

import asyncio
from contextlib import closing

import pytest
from sqlalchemy import create_engine
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, MappedAsDataclass, Session, mapped_column

from unanimity import CoordinationService, SqliteStore, TransactionAborted, durable, sync
from unanimity.testing import faults, memory_service


class Base(MappedAsDataclass, DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "orders"
    id: Mapped[int] = mapped_column(primary_key=True, init=False)


@pytest.fixture
def engine(tmp_path):
    engine = create_engine(f"sqlite:///{tmp_path / 'rows.db'}")
    Base.metadata.create_all(engine)
    yield engine
    engine.dispose()


def test_a_new_row_is_returned_with_its_id(engine):
    def place(tx) -> list[Order]:
        tx.enlist(session)
        session.add(order := Order())
        return [order]

    step = sync.durable.transaction(place)

    @sync.durable.workflow
    def flow():
        return step()[0].id

    stores = {"rows": sync.SqliteStore(engine.url.database, last_resource=True)}
    with (
        closing(Session(engine)) as session,
        sync.CoordinationService(stores, journal="memory:", workflows=[flow]) as service,
    ):
        service.retry("first", place)
        assert service.retry("first", place)[0].id == 1
        session.close()
        assert service.start_workflow(flow).result() == 2


async def test_a_new_row_of_an_async_session_is_returned_with_its_id(engine):
    @durable.transaction
    async def place(tx) -> Order:
        await tx.enlist(session)
        session.add(order := Order())
        return order

    @durable.workflow
    async def flow():
        return (await place()).id

    own = create_async_engine(engine.url.set(drivername="sqlite+aiosqlite"))
    stores = {"rows": SqliteStore(engine.url.database, last_resource=True)}
    service = CoordinationService(stores, journal="memory:", workflows=[flow])
    async with AsyncSession(own) as session, service:
        assert await (await service.start_workflow(flow)).result() == 1
        await service.retry("second", place.function)
        assert (await service.retry("second", place.function)).id == 2
    await own.dispose()


async def test_the_last_error_of_retry_advises_the_same_id():
    async def buy(tx):
        tx.on("stock").check("lamp", exists=True)

    async with memory_service(["stock"]) as service:
        with pytest.raises(TransactionAborted, match=r"call retry\(\) with the same id$"):
            await service.retry("order", buy, attempts=1)


async def test_retry_accepts_the_longest_id_and_stops_at_a_requested_abort():
    attempts = []

    async def buy(tx):
        attempts.append(tx.coordination_id)
        tx.on("stock").check("lamp", exists=len(attempts) == 1)
        tx.on("bank").put("ann", 1)

    service = memory_service(["stock", "bank"])
    with faults(service) as injected:
        async with service:
            await service.retry("x" * 128, buy)
            held = injected.hold("prepare:bank")
            running = asyncio.create_task(service.retry("order", buy))
            await held.reached()
            assert await service.abort_coordination("order", "by an operator")
            held.release()
            with pytest.raises(TransactionAborted, match="by an operator"):
                await running
    assert len(attempts) == 3
