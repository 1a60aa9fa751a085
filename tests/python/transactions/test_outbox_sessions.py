"""An ORM session holds the locks of its changed rows before it writes to the outbox."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest
from sqlalchemy import Engine, create_engine, event, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from servers.postgres_cluster import PostgresCluster
from unanimity import PostgresStore, sync


class Base(DeclarativeBase):
    pass


class Product(Base):
    __tablename__ = "products"
    id: Mapped[str] = mapped_column(primary_key=True)
    price: Mapped[int]


@pytest.fixture(scope="module")
def dsn(postgres: PostgresCluster) -> str:
    dsn = postgres.database_with(
        "CREATE TABLE products (id text PRIMARY KEY, price int NOT NULL); "
        "INSERT INTO products VALUES ('lamp', 1)"
    )
    with sync.CoordinationService(
        {"rows": sync.PostgresStore(dsn, serves_outbox=True)}, journal="memory:"
    ):
        return dsn


@pytest.fixture
def engine(dsn: str) -> Iterator[Engine]:
    engine = create_engine(dsn.replace("postgresql:", "postgresql+psycopg:"))
    yield engine
    engine.dispose()


def is_locked(engine: Engine) -> bool:
    with engine.connect() as other:
        return not other.execute(text("SELECT 1 FROM products FOR UPDATE SKIP LOCKED")).all()


def publish(dsn: str, session: Session) -> None:
    with sync.PostgresStore(dsn).after_commit(session) as later:
        later.add("cache", "put", key="lamp", value=2)


@pytest.mark.parametrize("deletes", [False, True])
def test_a_session_locks_its_row_even_without_autoflush(
    dsn: str, engine: Engine, deletes: bool
) -> None:
    with Session(engine, autoflush=False) as session:
        lamp = session.get(Product, "lamp")
        if deletes:
            session.delete(lamp)
        else:
            lamp.price = 2
        publish(dsn, session)
        assert is_locked(engine)


async def test_an_async_session_locks_its_row(dsn: str, engine: Engine) -> None:
    own = create_async_engine(engine.url)
    async with AsyncSession(own) as session:
        (await session.get(Product, "lamp")).price = 2
        async with PostgresStore(dsn).after_commit(session) as later:
            later.add("cache", "put", key="lamp", value=2)
        assert is_locked(engine)
    await own.dispose()


def test_incomplete_objects_listeners_and_second_binds_do_not_fail(
    dsn: str, engine: Engine
) -> None:
    def publish_change(session: Session, *_: Any) -> None:
        publish(dsn, session)

    with Session(engine, binds={Product: engine.execution_options()}) as session:
        lamp = session.get(Product, "lamp")
        session.add(chair := Product(id="chair"))
        lamp.price = 2
        publish(dsn, session)
        chair.price = 3
        event.listen(session, "after_flush", publish_change)
        publish(dsn, session)
        session.flush()
        assert session.scalar(text("SELECT count(*) FROM unanimity_outbox")) == 3
