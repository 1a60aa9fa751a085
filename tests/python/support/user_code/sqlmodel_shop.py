"""Tables of SQLModel, which cannot resolve postponed annotations of relationships."""

from collections.abc import Iterator
from contextlib import contextmanager

from sqlmodel import Field, Relationship, Session, SQLModel, create_engine


class Item(SQLModel, table=True):
    id: int | None = Field(default=None, primary_key=True)
    shelf_id: int | None = Field(default=None, foreign_key="shelf.id")
    price: int = 0


class Shelf(SQLModel, table=True):
    id: int | None = Field(default=None, primary_key=True)
    items: list[Item] = Relationship()


@contextmanager
def filled_session() -> Iterator[Session]:
    engine = create_engine("sqlite://")
    SQLModel.metadata.create_all(engine)
    with Session(engine) as session:
        session.add(Shelf(items=[Item(price=90)]))
        session.commit()
        yield session
    engine.dispose()
