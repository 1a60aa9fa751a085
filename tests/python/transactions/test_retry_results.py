"""What `retry` and transaction functions tell a caller also holds for one that repeats them."""

import asyncio
import itertools
import sys
from contextlib import ExitStack, closing, nullcontext
from dataclasses import dataclass

import psycopg
import pytest
from sqlalchemy import create_engine, text
from sqlalchemy.exc import IntegrityError
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, MappedAsDataclass, Session, mapped_column

import forked
from unanimity import (
    CoordinationService,
    InvalidRequest,
    InvalidUse,
    MemoryStore,
    PostgresStore,
    SqliteStore,
    TransactionAborted,
    durable,
    sync,
)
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


@pytest.mark.parametrize("first", ["declined", None])
@pytest.mark.parametrize("reads", ["nothing", "lock", "check"])
async def test_the_result_of_a_function_that_changes_nothing_is_recorded(first, reads):
    answers = iter([first, "paid"])

    async def pay(tx):
        if reads == "lock":
            await tx.lock("stock", "lamp")
        elif reads == "check":
            tx.on("stock").check("lamp", 0)
        return next(answers)

    async with memory_service(["stock"]) as service:
        async with service.transaction() as tx:
            tx.on("stock").put("lamp", 0)
        assert [await service.retry("pay", pay) for _ in range(2)] == [first, first]


@pytest.mark.parametrize("check", ["pass", "tx.on('rows').execute('SELECT 1')"])
async def test_a_result_without_changes_survives_a_kill(tmp_path, check):
    program = f"""
import os
from unanimity import sync
def work(tx):
    {check}
    return "declined"
service = sync.CoordinationService({{"rows": sync.SqliteStore("rows.db")}})
service.retry("pay", work)
os._exit(0)
"""
    forked.run([sys.executable, "-c", program], cwd=tmp_path, check=True)

    async def work(tx):
        return "paid"

    stores = {"rows": SqliteStore(tmp_path / "rows.db")}
    async with CoordinationService(stores, journal=tmp_path / "unanimity.db") as service:
        assert await service.retry("pay", work) == "declined"


@pytest.mark.parametrize("is_flushed", [False, True])
@pytest.mark.parametrize("is_inside", [False, True])
def test_an_attempt_does_not_commit_without_the_changes_from_before(engine, is_flushed, is_inside):
    expected = iter(["other", 0])

    def add():
        session.add(Order())
        if is_flushed:
            session.flush()

    def place(tx):
        if is_inside:
            add()
        tx.enlist(session)
        tx.on("stock").check("lamp", next(expected))
        tx.on("stock").put("lamp", 1)

    stock = sync.MemoryStore("stock")
    stores = {"rows": sync.SqliteStore(engine.url.database, last_resource=True), "stock": stock}
    with (
        closing(Session(engine)) as session,
        sync.CoordinationService(stores, journal="memory:") as service,
    ):
        with service.transaction() as tx:
            tx.on("stock").put("lamp", 0)
        if is_inside:
            service.retry("order", place)
        else:
            add()
            with pytest.raises(InvalidUse, match="changes from before retry"):
                service.retry("order", place)
        assert (session.query(Order).count(), stock.get("lamp")) == (is_inside, is_inside)


@pytest.mark.parametrize(("first", "second"), [("x", "x~2"), ("x~2", "x")])
async def test_an_id_is_not_mistaken_for_the_attempt_of_another(first, second):
    async def retried(id):
        expected = iter(["other", 0] if id == "x" else [0])

        async def work(tx):
            tx.on("stock").check("free", next(expected))
            tx.on("stock").put(id, 1)
            return id

        return await service.retry(id, work)

    async with memory_service(["stock"]) as service:
        async with service.transaction() as tx:
            tx.on("stock").put("free", 0)
        assert await retried(first) == first
        with pytest.raises(InvalidRequest, match="'x~2', because another request has it"):
            await retried(second)
        assert await retried(first) == first
        assert (await service.wait_for("x")).success == (first == "x")
        assert (await service.get_coordination_status("x")).success == (first == "x")


@pytest.mark.parametrize("ids", [("x", "x~2"), ("x~2", "x")])
async def test_an_attempt_of_an_earlier_release_is_recognized_by_its_time(ids):
    async def work(tx):
        pytest.fail("no further attempt may be made")

    is_attempt = ids[0] == "x"
    async with memory_service(["stock"]) as service:
        # Like those attempts, plain transactions are not marked.
        for id in ids:
            with pytest.raises(TransactionAborted) if id == "x" else nullcontext():
                async with service.transaction(id) as tx:
                    tx.on("stock").check("lamp", exists=id == "x")
                    tx.on("stock").put(id, 1)
        assert (await service.wait_for("x")).success == is_attempt
        assert (await service.get_coordination_status("x")).success == is_attempt
        with nullcontext() if is_attempt else pytest.raises(InvalidRequest, match="another"):
            await service.retry("x", work)


@pytest.fixture(scope="session")
def shop_url(postgres):
    return postgres.dsn(postgres.create_database())


@pytest.fixture(params=["sqlite", "postgres"])
def shop(request, engine):
    """A session, and a service for its database."""
    if request.param == "sqlite":
        rows = sync.SqliteStore(engine.url.database, last_resource=True)
    else:
        url = request.getfixturevalue("shop_url")
        engine = create_engine(url.replace("postgresql:", "postgresql+psycopg:"))
        Base.metadata.drop_all(engine)
        Base.metadata.create_all(engine)
        rows = sync.PostgresStore(url)
    stores = {"rows": rows, "stock": sync.MemoryStore("stock")}
    with sync.CoordinationService(stores, journal="memory:") as service, Session(engine) as session:
        yield session, service
    engine.dispose()


INSERT = "INSERT INTO orders DEFAULT VALUES"
CHANGES = {
    "nothing": lambda session: None,
    "pending": lambda session: session.add(Order()),
    "flushed": lambda session: (session.add(Order()), session.flush()),
    "statement": lambda session: session.execute(text(INSERT)),
}


def test_retry_commits_all_changes_or_none(shop):
    session, service = shop

    def place(tx):
        CHANGES[inside](session)
        tx.enlist(session)
        tx.on("stock").check("lamp", exists="~" not in tx.coordination_id)

    for before, inside in itertools.product(CHANGES, repeat=2):
        CHANGES[before](session)
        if before == "nothing":
            service.retry(inside, place)
        else:
            with pytest.raises(InvalidUse, match="changes from before retry"):
                service.retry(before + inside, place)
        assert session.query(Order).delete() == (before == "nothing" != inside)
        session.commit()


@pytest.mark.parametrize("is_raw", [False, True])
def test_an_earlier_read_is_not_a_change(shop, is_raw):
    session, service = shop

    def run(statement):
        context["db"].execute(statement if is_raw else text(statement))

    def place(tx):
        run(INSERT)
        tx.enlist(context["db"])
        tx.on("stock").check("lamp", exists="~" not in tx.coordination_id)

    with closing(session.bind.raw_connection()) as raw:
        context = {"db": raw.driver_connection if is_raw else session}
        run("BEGIN")
        run("SELECT count(*) FROM orders")
        service.retry("after-read", place)
        run(INSERT)
        with pytest.raises(InvalidUse, match="changes from before retry"):
            service.retry("after-write", place)
    assert session.query(Order).count() == 1


async def test_an_earlier_read_of_an_async_session_is_not_a_change(postgres):
    async def place(tx):
        await session.execute(text(INSERT))
        await tx.enlist(session)
        tx.on("stock").check("lamp", exists="~" not in tx.coordination_id)

    url = postgres.database_with("CREATE TABLE orders (id serial)")
    own = create_async_engine(url.replace("postgresql:", "postgresql+asyncpg:"))
    stores = {"rows": PostgresStore(url), "stock": MemoryStore("stock")}
    service = CoordinationService(stores, journal="memory:")
    async with AsyncSession(own) as session, service:
        for count in range(2):
            assert await session.scalar(text("SELECT count(*) FROM orders")) == count
            await service.retry(f"order-{count}", place)
    await own.dispose()


@pytest.mark.parametrize("failure", ["vote", "lock"])
@pytest.mark.parametrize("is_raw", [False, True])
def test_a_commit_in_the_function_ends_retry_whatever_else_fails(shop, failure, is_raw):
    session, service = shop

    def place(tx):
        tx.enlist(connection)
        connection.execute(INSERT if is_raw else text(INSERT))
        connection.commit()
        if failure == "lock":
            tx.lock("stock", "rug", timeout_seconds=0.01)
        tx.on("stock").check("lamp", exists=True)

    with closing(session.bind.raw_connection()) as raw, service.transaction() as holder:
        holder.lock("stock", "rug")
        connection = raw.driver_connection if is_raw else session
        with pytest.raises((InvalidUse, TransactionAborted), match="committed"):
            service.retry("order", place)
    assert session.query(Order).count() == 1


def test_retry_asks_the_server_whether_a_broken_connection_has_committed(postgres):
    def place(tx):
        connection = opened.enter_context(closing(psycopg.connect(url)))
        tx.enlist(connection)
        connection.execute(INSERT)
        if is_first := "~" not in tx.coordination_id:
            if commits:
                connection.commit()
            with pytest.raises(psycopg.Error):
                connection.execute(f"SELECT {failure}")
        tx.on("stock").check("lamp", exists=is_first and conflicts)

    url = postgres.database_with("CREATE TABLE orders (id serial)")
    stores = {"rows": sync.PostgresStore(url), "stock": sync.MemoryStore("stock")}
    failures = ("1 / 0", "pg_terminate_backend(pg_backend_pid())")
    with (
        ExitStack() as opened,
        psycopg.connect(url, autocommit=True) as admin,
        sync.CoordinationService(stores, journal="memory:") as service,
    ):
        for number, case in enumerate(itertools.product((False, True), (False, True), failures)):
            commits, conflicts, failure = case
            stops = pytest.raises(TransactionAborted, match="may have committed")
            with stops if commits else nullcontext():
                service.retry(f"order-{number}", place)
            assert admin.execute("DELETE FROM orders").rowcount == 1, case


def test_each_attempt_may_change_a_new_session_before_enlisting_it(shop):
    reader, service = shop
    engine = reader.bind

    def place(tx):
        is_first = "~" not in tx.coordination_id
        session = opened.enter_context(Session(engine))
        CHANGES[change if is_first else again](session)
        tx.enlist(session)
        tx.on("stock").check("lamp", exists=is_first)

    for change, again in itertools.product(["pending", "flushed", "statement"], CHANGES):
        with ExitStack() as opened:
            service.retry(change + again, place)
        assert reader.query(Order).delete() == (again != "nothing"), (change, again)
        reader.commit()


@pytest.mark.parametrize("is_list", [True, False])
def test_retry_on_another_connection_reports_earlier_changes(shop, is_list):
    first, service = shop

    def place(tx):
        tx.enlist(sessions.pop(0) if is_list else next(sessions))
        tx.on("stock").check("lamp", exists="~" not in tx.coordination_id)

    with Session(first.bind) as second:
        for change in ("pending", "flushed", "statement"):
            sessions = [first, second] if is_list else iter([first, second])
            CHANGES[change](first)
            with pytest.raises(InvalidUse, match="changes from before retry"):
                service.retry(change, place)
    assert first.query(Order).count() == 0


@dataclass
class Receipt:
    order: Order


def test_any_result_is_recorded_after_a_flush(shop):
    session, service = shop

    def place(tx) -> Receipt:
        tx.enlist(session)
        session.add(order := Order())
        order.id = 1 if "duplicate" in tx.coordination_id else None
        return Receipt(order)

    assert [service.retry("order", place).order.id for _ in range(2)] == [1, 1]
    session.close()
    with pytest.raises(TransactionAborted) as caught:
        service.retry("duplicate", place, attempts=1)
    assert isinstance(caught.value.__cause__, IntegrityError)
    with pytest.raises(TransactionAborted) as caught:
        service.retry("duplicate", lambda tx: [place(tx).order], attempts=1)
    assert isinstance(caught.value.__cause__, IntegrityError)
