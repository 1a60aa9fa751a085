"""The outbox locks a session's rows in the order of its flush, as far as the role may."""

import random
import re

import pytest
from sqlalchemy import ForeignKey, create_engine, event, select, text
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, relationship

from suite import seed, sized
from unanimity import sync


class Base(DeclarativeBase):
    pass


class Row(Base):
    __abstract__ = True
    id: Mapped[str] = mapped_column(primary_key=True)
    value: Mapped[int] = mapped_column(default=0)


class Order(Row):
    __tablename__ = "orders"
    items = relationship("Item", cascade="all, delete-orphan")
    notes = relationship("Note")


class Item(Row):
    __tablename__ = "items"
    order_id: Mapped[str] = mapped_column(ForeignKey("orders.id"))


class Note(Row):
    __tablename__ = "notes"
    order_id: Mapped[str | None] = mapped_column(ForeignKey("orders.id"))


class Audit(Row):
    __tablename__ = "trail"


class Zone(Row):
    __tablename__ = "areas"


class Node(Row):
    __tablename__ = "nodes"
    parent_id: Mapped[str | None] = mapped_column(ForeignKey("nodes.id"))
    children = relationship("Node")


KINDS = (Order, Item, Note, Audit, Zone)
# Python and a linguistic collation sort these differently.
IDS = ("a", "B", "c")


@pytest.fixture(scope="module")
def engine(postgres):
    dsn = postgres.database_with("SELECT 1")
    with sync.CoordinationService(
        {"rows": sync.PostgresStore(dsn, serves_outbox=True)}, journal="memory:"
    ):
        engine = create_engine(dsn.replace("postgresql:", "postgresql+psycopg:"))
    engine.store = sync.PostgresStore(dsn)
    Base.metadata.create_all(engine)
    with Session(engine) as session, session.begin():
        session.execute(text('ALTER TABLE areas ALTER id TYPE text COLLATE "und-x-icu"'))
        for id in IDS:
            order = Order(id=id, items=[Item(id=id)], notes=[Note(id=id)])
            session.add_all([order, Audit(id=id), Zone(id=id)])
        session.add(Node(id="b", children=[Node(id="a")]))
    yield engine
    engine.dispose()


def publish(engine, session):
    with engine.store.after_commit(session) as later:
        later.add("cache", "put", key="lamp", value=2)


def test_the_locks_follow_the_statements_of_the_flush(engine):
    def note(connection, cursor, statement, parameters, context, is_many):
        if "FOR NO KEY UPDATE" in statement:
            table = re.search(r"FROM (\w+)", statement)[1]
            rows = cursor.connection.execute(statement, parameters)
            locked.extend((table, id) for (id,) in rows)
        elif change := re.match(r"(?:UPDATE|DELETE FROM) (\w+)", statement):
            for row in parameters if is_many else [parameters]:
                changed.append((change[1], row.get(f"{change[1]}_id") or row["id"]))

    rng = random.Random(seed())
    for _ in range(sized(gate=40, long=1000)):
        locked, changed = [], []
        with Session(engine, autoflush=False) as session:
            rows = [it for kind in KINDS for it in session.scalars(select(kind))]
            for row in rng.sample(rows, rng.randint(1, 8)):
                action = rng.choice(["update", "update", "delete", "clear"])
                if action == "delete":
                    session.delete(row)
                elif action == "clear" and isinstance(row, Order):
                    rng.choice([row.items, row.notes]).clear()
                else:
                    row.value += 1
            event.listen(session.connection(), "after_cursor_execute", note)
            session.autoflush = True
            publish(engine, session)
            assert not changed
            session.flush()
        assert locked == changed


def test_rows_that_refer_to_their_own_table_are_locked(engine):
    with Session(engine) as session:
        parent = session.get(Node, "b")
        (child,) = parent.children
        parent.value = child.value = 1
        publish(engine, session)
        with engine.connect() as other:
            assert not other.scalars(text("SELECT id FROM nodes FOR UPDATE SKIP LOCKED")).all()


def test_the_flush_finds_children_that_were_inserted_after_the_locks(engine):
    with Session(engine, autoflush=False) as session:
        session.delete(session.get(Order, "a"))
        publish(engine, session)
        session.execute(text("INSERT INTO notes (id, value, order_id) VALUES ('late', 0, 'a')"))
        session.flush()
        assert session.scalar(text("SELECT order_id FROM notes WHERE id = 'late'")) is None


def test_a_role_that_may_only_delete_still_locks_its_other_rows(engine):
    role = f"deleter_{engine.url.database}"
    with Session(engine) as session:
        session.execute(
            text(
                f"CREATE ROLE {role}; GRANT ALL ON ALL TABLES IN SCHEMA public TO {role}; "
                f"GRANT ALL ON ALL SEQUENCES IN SCHEMA public TO {role}; "
                f"REVOKE UPDATE ON trail FROM {role}; SET LOCAL ROLE {role}"
            )
        )
        audit, zone = session.get(Audit, "a"), session.get(Zone, "a")
        session.delete(audit)
        session.delete(zone)
        publish(engine, session)
        with engine.connect() as other:
            free = other.scalars(text("SELECT id FROM areas FOR UPDATE SKIP LOCKED")).all()
        assert sorted(free) == ["B", "c"]
        session.flush()
