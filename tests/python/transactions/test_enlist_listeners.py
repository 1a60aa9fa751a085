"""All stores have the same outcome, whatever code runs during an enlisted connection's commit."""

from __future__ import annotations

import contextlib
import sqlite3

import psycopg
import pytest
from sqlalchemy import StaticPool, create_engine, event, insert, text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from unanimity import CoordinationService, InvalidUse, PostgresStore, TransactionAborted, sync

TABLES = (
    "CREATE TABLE orders (n INT); CREATE TABLE seen (n INT PRIMARY KEY); "
    "INSERT INTO seen VALUES (1)"
)
ORDER = "INSERT INTO orders VALUES (1)"
DUPLICATE = "INSERT INTO seen VALUES (1)"


class Base(DeclarativeBase):
    pass


class Seen(Base):
    __tablename__ = "seen"
    n: Mapped[int] = mapped_column(primary_key=True, autoincrement=False)


class Shop:
    """A database and a cache, which each order must change together."""

    def __init__(self, rows, engine):
        self.rows, self.engine, self.cache = rows, engine, sync.MemoryStore("cache")
        self.service = sync.CoordinationService(
            {"rows": rows, "cache": self.cache}, journal="memory:"
        )

    def order(self, connection, then=lambda: None):
        with self.service.transaction() as tx:
            tx.enlist(connection)
            connection.execute(text(ORDER) if isinstance(connection, Session) else ORDER)
            tx.add("cache", "put", key="order", value=1)
            then()

    def orders(self):
        """Return the number of orders in the database, and in the cache."""
        return len(self.rows.fetch("SELECT n FROM orders")), self.cache.get("order") or 0


@pytest.fixture(params=["postgres", "sqlite"])
def shop(request, tmp_path):
    if request.param == "sqlite":
        path = tmp_path / "rows.db"
        with contextlib.closing(sqlite3.connect(path)) as connection:
            connection.executescript(TABLES)
        rows = sync.SqliteStore(path, "rows", last_resource="auto")
        engine = create_engine(f"sqlite:///{path}", poolclass=StaticPool)
    else:
        dsn = request.getfixturevalue("unprepared").database_with(TABLES)
        rows = sync.PostgresStore(dsn, "rows")
        engine = create_engine(dsn.replace("postgresql:", "postgresql+psycopg:"))
    shop = Shop(rows, engine)
    with shop.service:
        yield shop
    engine.dispose()


only_postgres = pytest.mark.parametrize("shop", ["postgres"], indirect=True)


def test_an_error_after_the_commit_does_not_abort_the_other_stores(shop):
    # In SQLite, the listener's error leaves a new transaction open on the pool's only connection.
    with Session(shop.engine) as session, shop.engine.connect() as other:
        event.listen(session, "after_commit", lambda _: other.execute(text(DUPLICATE)))
        shop.order(session)
        other.invalidate()
    assert shop.orders() == (1, 1)


@only_postgres
def test_an_error_in_an_overridden_commit_does_not_abort_the_other_stores(shop):
    class Audited(psycopg.Connection):
        def commit(self):
            super().commit()
            self.execute(DUPLICATE)

    dsn = shop.engine.url.set(drivername="postgresql").render_as_string(hide_password=False)
    with contextlib.closing(Audited.connect(dsn)) as connection:
        shop.order(connection)
    assert shop.orders() == (1, 1)


@only_postgres
def test_a_deferred_trigger_is_the_reason_for_the_abort(shop):
    with shop.engine.begin() as connection:
        connection.exec_driver_sql(
            "CREATE FUNCTION veto() RETURNS trigger LANGUAGE plpgsql "
            "AS $$ BEGIN RAISE 'over the limit'; END $$; "
            "CREATE CONSTRAINT TRIGGER veto AFTER INSERT ON orders INITIALLY DEFERRED "
            "FOR EACH ROW EXECUTE FUNCTION veto()"
        )
    with (
        Session(shop.engine) as session,
        pytest.raises(TransactionAborted, match="P0001") as raised,
    ):
        shop.order(session)
    assert "over the limit" in str(raised.value.__cause__)
    assert shop.orders() == (0, 0)


def test_an_error_before_the_commit_is_the_reason_for_the_abort(shop):
    def veto(_):
        raise ValueError("over the limit")

    with Session(shop.engine) as session:
        event.listen(session, "before_commit", veto)
        with pytest.raises(TransactionAborted, match="ValueError") as raised:
            shop.order(session)
    assert str(raised.value.__cause__) == "over the limit"
    assert shop.orders() == (0, 0)


@only_postgres
def test_a_commit_that_silently_rolls_back_aborts_the_other_stores(shop):
    def audit(session):
        with contextlib.suppress(DBAPIError):
            session.execute(text(DUPLICATE))

    with Session(shop.engine) as session:
        event.listen(session, "before_commit", audit)
        with pytest.raises(TransactionAborted, match="nothing was stored") as raised:
            shop.order(session)
    assert "a listener ignored a failed statement" in str(raised.value.__cause__)
    assert shop.orders() == (0, 0)


@only_postgres
@pytest.mark.parametrize("when", ["before enlist", "in the block", "in a listener", "caught"])
def test_a_session_with_a_second_connection_commits_nothing(shop, when):
    second = create_engine(shop.engine.url)
    with Session(shop.engine, binds={Seen: second}) as session:

        def add(_=None):
            session.add(Seen(n=2))

        def add_and_catch(_):
            for _ in range(2):
                with contextlib.suppress(Exception):
                    session.execute(insert(Seen).values(n=2))

        if when == "before enlist":
            add()
            session.flush()
        elif when != "in the block":
            event.listen(session, "before_commit", add_and_catch if when == "caught" else add)
        kind = InvalidUse if when == "before enlist" else TransactionAborted
        with pytest.raises(kind, match="more than one connection") as raised:
            shop.order(session, add if when == "in the block" else lambda: None)
        assert not raised.value.retryable
    second.dispose()
    assert shop.orders() == (0, 0)
    assert shop.rows.fetch("SELECT n FROM seen") == [{"n": 1}]


def test_a_session_with_listeners_and_an_unused_engine_commits(shop):
    with Session(shop.engine, binds={Seen: create_engine("sqlite://")}) as session:
        event.listen(session, "before_commit", lambda _: session.execute(text(ORDER)))
        shop.order(session)
        # Outside of the block, the session may use both engines.
        session.connection()
        session.connection(bind_arguments={"mapper": Seen}).invalidate()
    assert shop.orders() == (2, 1)


async def test_an_async_session_with_a_second_connection_commits_nothing(unprepared):
    dsn = unprepared.database_with(TABLES)
    url, rows = dsn.replace("postgresql:", "postgresql+asyncpg:"), PostgresStore(dsn)
    first, second = create_async_engine(url), create_async_engine(url)
    async with (
        CoordinationService({"rows": rows}, journal="memory:") as service,
        AsyncSession(first, binds={Seen: second}) as session,
    ):
        with pytest.raises(TransactionAborted, match="more than one connection"):
            async with service.transaction() as tx:
                await tx.enlist(session)
                session.add(Seen(n=2))
        assert await rows.fetch("SELECT n FROM seen") == [{"n": 1}]
    await first.dispose()
    await second.dispose()
