"""A SQLAlchemy statement has the same effect in a store as in SQLAlchemy's own execution."""

import asyncio
import enum
import itertools
import random
import uuid
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal

import pytest
import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.dialects import postgresql

from servers.sql_databases import KINDS, Database
from unanimity import (
    CoordinationRequest,
    CoordinationService,
    CoordinationType,
    Failure,
    InvalidRequest,
    Saga,
    durable,
)
from unanimity.cli import main
from unanimity.stores import SqliteStore
from unanimity.testing import replay_histories
from waiting import until

ROUTES = ("block", "request", "step")
SEED = random.randrange(2**32)
COUNTER = itertools.count()


class Mood(enum.Enum):
    GLAD = "a value, which is not stored"
    SAD = 2


class Reversed(sa.TypeDecorator):
    impl, cache_ok = sa.String(40), True

    def process_bind_param(self, value, dialect):
        return value and value[::-1]

    def process_result_value(self, value, dialect):
        return value and value[::-1]


class Base(orm.DeclarativeBase):
    pass


class Note(Base):
    __tablename__ = "notes"
    id = sa.Column(sa.Integer, primary_key=True, autoincrement=False)
    words = sa.Column("text", sa.String(40))
    mood = sa.Column(sa.Enum(Mood), default=Mood.SAD)
    doc = sa.Column(sa.JSON)
    secret = sa.Column(Reversed)
    ref = sa.Column(sa.Uuid)
    at = sa.Column(sa.DateTime)
    day = sa.Column(sa.Date)
    clock = sa.Column(sa.Time)
    length = sa.Column(sa.Interval)
    price = sa.Column(sa.Numeric(8, 2))
    share = sa.Column(sa.Double)
    blob = sa.Column(sa.LargeBinary)
    is_open = sa.Column(sa.Boolean, server_default=sa.true())
    twice = sa.Column(sa.Integer, default=lambda it: 2 * it.get_current_parameters()["id"])
    edits = sa.Column(sa.String(9), onupdate=lambda: "edited")
    shelf = sa.Column(sa.Integer)


notes = Note.__table__
stamped = sa.Table(
    "stamped",
    Base.metadata,
    sa.Column("id", sa.Uuid, primary_key=True, default=uuid.uuid4),
    sa.Column("number", sa.Integer, default=lambda: next(COUNTER)),
    sa.Column("who", sa.String(2000)),
)
lists = sa.Table(
    "lists",
    sa.MetaData(),
    sa.Column("id", sa.Integer, primary_key=True),
    sa.Column("tags", postgresql.ARRAY(sa.String)),
    sa.Column("moods", postgresql.ARRAY(sa.Enum(Mood, name="moods"))),
    sa.Column("refs", postgresql.ARRAY(sa.Uuid)),
    sa.Column("doc", postgresql.JSONB),
    sa.Column("at", sa.DateTime(timezone=True)),
    sa.Column("span", postgresql.INT4RANGE),
)


def generated(rng, id):
    text = lambda: "".join(rng.choices("aé%_?$1'\\:\" ", k=rng.randrange(8)))  # noqa: E731
    row = {
        "text": text(),
        "mood": rng.choice(list(Mood)),
        "doc": rng.choice([{"a": [1, text()]}, [1.5, None], text(), 7, True, sa.JSON.NULL]),
        "secret": text(),
        "ref": uuid.UUID(int=rng.getrandbits(128), version=4),
        "at": datetime(2030, 1, 2) + timedelta(seconds=rng.randrange(10**7)),
        "day": date(2030, 1, rng.randrange(1, 29)),
        "clock": time(rng.randrange(24), 4, 5),
        "length": timedelta(seconds=rng.randrange(10**6)),
        "price": Decimal(rng.randrange(10**6)) / 100,
        "share": rng.random(),
        "blob": rng.randbytes(5),
        "is_open": rng.random() < 0.5,
    }
    return {"id": id} | {name: it if rng.random() < 0.8 else None for name, it in row.items()}


def script(kind, rng):
    """Yield statements with their parameters."""
    for id in range(4):
        yield sa.insert(notes).values(generated(rng, id)).returning(notes), None
    yield sa.insert(Note).values(id=4, words="orm").returning(Note), None
    yield sa.insert(notes).values([generated(rng, 5), generated(rng, 6)]), None
    yield sa.insert(notes), [generated(rng, 7), generated(rng, 8)]
    yield sa.insert(notes), generated(rng, 9)
    yield sa.insert(Note), [{"id": it, "words": "bulk", "mood": None} for it in (10, 11)]
    yield sa.insert(Note), [{"id": it, "shelf": None} for it in (12, 13)]
    yield sa.insert(Note), [{"id": 14, "words": None}, {"id": 15, "words": "some"}]
    yield sa.insert(Note).execution_options(render_nulls=True), [{"id": 16, "mood": None}]
    yield sa.update(Note).where(Note.id == 16).values(share=sa.cast(Note.id, sa.Double) / 3), None
    yield sa.update(Note).where(Note.id.in_([1, 3, 99])).values(words="in"), None
    yield sa.update(Note).where(Note.id.in_([])).values(words="never"), None
    yield sa.update(Note).where(Note.mood.in_([Mood.GLAD])).values(secret="abc"), None
    yield (
        sa.update(Note).where(sa.tuple_(Note.id, Note.mood).in_([(4, Mood.SAD)])).values(twice=0),
        None,
    )
    yield sa.update(Note).where(Note.words.contains("%", autoescape=True)).values(share=1), None
    yield sa.update(Note).where(Note.words.like("%\\_%", escape="\\")).values(share=2), None
    yield sa.update(Note).where(Note.id % 2 == 0).values(price=Note.price + Decimal("0.25")), None
    yield sa.update(Note).where(Note.id == 4).values(doc={"n": 30, "m": {"k": "v"}}), None
    yield sa.update(Note).where(Note.id == 4, Note.doc["n"].as_integer() > 4).values(twice=-1), None
    yield (
        sa.update(Note).where(Note.id == 4, Note.doc["m", "k"].as_string() == "v").values(share=5),
        None,
    )
    renamed = [{"old": 0, "new": "x"}, {"old": 2, "new": "y"}]
    yield (
        sa.update(notes).where(notes.c.id == sa.bindparam("old")).values(text=sa.bindparam("new")),
        renamed,
    )
    yield sa.text("UPDATE notes SET twice = :n WHERE id = :id OR id = :n"), {"n": 6, "id": 7}
    yield sa.delete(Note).where(Note.id == 2).returning(Note.id, Note.mood.label("was")), None
    if kind != "postgres":
        return
    row = {"tags": ["a,b", 'c"'], "moods": [Mood.GLAD], "refs": [uuid.UUID(int=1)], "doc": {"a": 1}}
    row["at"] = datetime(2030, 1, 2, tzinfo=timezone(timedelta(hours=2)))
    returned = [it for it in lists.c if it.name != "span"]
    yield sa.insert(lists).values(**row, span=postgresql.Range(1, 5)).returning(*returned), None
    yield sa.insert(lists).values(tags=["only", "arrays"], refs=[]), None
    yield (
        sa.update(lists).where(lists.c.tags.contains(["a,b"])).values(doc=lists.c.doc + {"b": 2}),
        None,
    )
    upsert = postgresql.insert(lists).values(id=2, tags=["new"])
    yield (
        upsert.on_conflict_do_update(index_elements=["id"], set_={"tags": upsert.excluded.tags}),
        None,
    )


@pytest.fixture
def engine_of(request):
    def make(database):
        driver = {"postgres": "postgresql+psycopg", "mysql": "mysql+pymysql"}.get(database.kind)
        url = f"sqlite:///{database.address}"
        if driver:
            url = sa.make_url(database.address).set(drivername=driver, query={})
        more = {"ssl_disabled": True} if database.kind == "mysql" else {}
        engine = sa.create_engine(url, connect_args=more)
        request.addfinalizer(engine.dispose)
        Base.metadata.create_all(engine)
        # A migration has added a default that the model lacks.
        database.sql("ALTER TABLE notes DROP COLUMN shelf")
        database.sql("ALTER TABLE notes ADD COLUMN shelf integer DEFAULT 42")
        if database.kind == "postgres":
            lists.metadata.create_all(engine)
        return engine

    return make


def content(engine, table):
    with engine.connect() as connection:
        return connection.execute(sa.select(table).order_by(table.c.id)).all()


def types_in(rows):
    return [{name: type(it) for name, it in row.items()} for row in rows or ()]


async def run(served, route, statement, parameters):
    service, fields = served.service, {"statement": statement, "parameters": parameters}
    if route == "block":
        async with service.transaction() as tx:
            id = tx.on(served.store).execute(statement, parameters)
        result = tx.result
    elif route == "request":
        operation = {"store": "rows", "type": "execute", "operation_id": (id := "it"), **fields}
        kind = CoordinationType.TWO_PHASE_COMMIT
        request = CoordinationRequest(uuid.uuid4().hex, kind, ["rows"], [operation])
        result = await service.coordinate_transaction(request)
        assert operation["statement"] is statement
    else:
        saga = Saga()
        saga.step("rows", "execute", fields, id=(id := "it"), compensation=None, max_retries=0)
        result = await saga.run(service)
    return result.raise_for_state().results.get(id, {}).get("rows")


@pytest.mark.parametrize("kind", KINDS)
async def test_statements_agree_with_sqlalchemy(kind, request, engine_of):
    print("seed", SEED)
    rng = random.Random(SEED)
    ours, theirs = Database(kind, request), Database(kind, request)
    reader, reference = engine_of(ours), engine_of(theirs)
    async with ours.served() as served:
        for statement, parameters in script(kind, rng):
            with orm.Session(reference) as session, session.begin():
                runner = session if parameters else session.connection()
                expected = runner.execute(statement, parameters)
                has_rows = bool(getattr(statement, "_returning", None))
                expected = [dict(it) for it in expected.mappings()] if has_rows else None
            rows = await run(served, rng.choice(ROUTES), statement, parameters)
            assert rows == expected, statement
            assert types_in(rows) == types_in(expected), statement
            assert content(reader, notes) == content(reference, notes), statement
    if kind == "postgres":
        assert content(reader, lists) == content(reference, lists) != []


@pytest.fixture
async def served(request, engine_of):
    database = Database("sqlite", request)
    engine = engine_of(database)
    async with database.served() as served:
        served.content = lambda: content(engine, stamped)
        yield served


@pytest.mark.parametrize("count", [1, 400])
@pytest.mark.parametrize("route", ["block", "saga"])
async def test_computed_defaults_do_not_count_in_a_repeat(served, route, count):
    async def submit(who):
        rows = [{"who": who * 500}] * count
        if route == "saga":
            saga = Saga("once")
            undo = lambda it: it.execute(sa.insert(stamped).values(who="undone"))  # noqa: E731
            saga.on(served.store, compensation=undo).executemany(sa.insert(stamped), rows)
            return await saga.run(served.service, check=True)
        async with served.service.transaction("once") as tx:
            tx.on(served.store).executemany(sa.insert(stamped), rows)
        return tx.result

    await submit("ann")
    first = served.content()
    assert len({it.id for it in first}) == count
    assert (await submit("ann")).success
    with pytest.raises(InvalidRequest, match="different request"):
        await submit("bob")
    assert served.content() == first


async def test_a_saga_uses_a_result_and_is_compensated(served):
    saga, name = Saga(), {"$result": "add", "path": ["rows", 0, "who"]}
    add = sa.insert(stamped).values(who="ann").returning(stamped.c.who)
    undo = {"type": "execute", "statement": sa.update(stamped).values(who=sa.func.upper(name))}
    saga.step("rows", "execute", {"statement": add}, id="add", compensation=undo)
    saga.on(served.store, compensation=None, max_retries=0).execute(sa.delete(Note), expect_rows=1)
    assert not (await saga.run(served.service)).success
    assert [it.who for it in served.content()] == ["ANN"]


async def test_the_rows_of_a_query_are_converted(served):
    await run(served, "block", sa.insert(notes).values(id=1, doc={"a": 1}), None)
    rows = await run(served, "step", sa.select(Note.mood, Note.doc).with_for_update(), None)
    assert rows == [{"mood": Mood.SAD, "doc": {"a": 1}}]


async def test_rows_are_converted_before_the_stores_have_committed(served):
    async with served.service.transaction(consistency_level="eventual") as tx:
        id = tx.on(served.store).execute(sa.insert(Note).values(id=1).returning(Note.mood))
    assert tx.result.results[id]["rows"] == [{"mood": Mood.SAD}]


async def test_only_a_sql_store_takes_a_statement(served):
    with pytest.raises(InvalidRequest, match="only for a SQL store"):
        served.service.transaction().add("other", "execute", statement=sa.delete(notes))


@durable.workflow
async def stamp(who: str) -> str:
    async with durable.transaction() as tx:
        tx.on("rows").execute(sa.insert(stamped).values(who=who))
        tx.on("rows").executemany(sa.insert(notes), ({"id": it} for it in range(2)))
        tx.add("rows", "execute", statement=sa.delete(notes))
    return await durable.receive("go")


async def test_a_workflow_replays_although_its_defaults_differ(request, engine_of, tmp_path):
    database = Database("sqlite", request)
    engine = engine_of(database)

    def service():
        stores = {"rows": SqliteStore(database.address)}
        return CoordinationService(stores, journal=tmp_path / "journal.db", workflows=[stamp])

    async with service() as first:
        await first.start_workflow(stamp, "ann", id="run")
        await until(lambda: content(engine, stamped))
    async with service() as second:
        handle = second.get_workflow("run")
        await handle.send("go", "done")
        assert await handle.result() == "done"
    journal, histories = str(tmp_path / "journal.db"), str(tmp_path / "histories.jsonl")
    await asyncio.to_thread(main, ["export", "--histories", histories, "--journal", journal])
    assert replay_histories(histories, [stamp]) == ["run"]
    assert len(content(engine, stamped)) == 1


asking = sa.Table(
    "asking",
    sa.MetaData(),
    sa.Column("n", sa.Integer, default=lambda it: it.connection.scalar(sa.select(1))),
)


@pytest.mark.parametrize(
    ("statement", "parameters", "message"),
    [
        (sa.insert(asking), None, "needs a connection"),
        (sa.update(Note), [{"id": 1, "words": "a"}], "primary keys"),
        (sa.insert(notes), [{"id": 1}, {"id": 2, "text": "a"}], "different columns"),
        (sa.insert(notes).returning(notes.c.id), [{"id": 1}, {"id": 2}], "RETURNING"),
        (sa.insert(notes), [1], "as a dict"),
        (sa.insert(Note), {"id": 1, "text": "a"}, "no column of Note"),
        (sa.insert(notes).values(id=1, mood="GONE", missing=1), None, "missing"),
        (sa.insert(notes).values(id=1, mood=7), None, "not among the defined enum"),
        (sa.insert(notes).values(id=1, doc={"$result": "a"}), None, "converts its values"),
        (notes.c.id == 1, None, "cannot be executed"),
    ],
)
@pytest.mark.parametrize("route", ["block", "request"])
async def test_what_cannot_give_the_same_result_is_rejected(
    served, route, statement, parameters, message
):
    with pytest.raises(InvalidRequest, match=message) as raised:
        await run(served, route, statement, parameters)
    assert route == "block" or raised.value.failure == Failure("invalid", False)
    assert await served.store.fetch("SELECT id FROM notes") == []
