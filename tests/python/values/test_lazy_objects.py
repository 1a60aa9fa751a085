"""An object arrives with all of its state, or is rejected with advice that works."""

from __future__ import annotations

import io
import os
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pandas
import pytest
from sqlalchemy import ForeignKey, create_engine, select
from sqlalchemy.orm import (
    DeclarativeBase,
    Mapped,
    MappedAsDataclass,
    Session,
    mapped_column,
    relationship,
)

import forked
from unanimity import InvalidRequest, durable
from unanimity._engine import values_from_json, values_to_json
from unanimity._values.recording import WORKFLOWS
from unanimity._values.type_hints.hints import ANY
from unanimity._workflows.replay.recorded_values import error_from_record, record_of_error
from unanimity.testing import memory_service


class Base(MappedAsDataclass, DeclarativeBase): ...


class Line(Base):
    __tablename__ = "lines"
    id: Mapped[int] = mapped_column(primary_key=True, init=False)
    order_id: Mapped[int] = mapped_column(ForeignKey("orders.id"), init=False)
    price: Mapped[int] = mapped_column(default=0)
    note: Mapped[str] = mapped_column(default="", deferred=True)


class Order(Base):
    __tablename__ = "orders"
    id: Mapped[int] = mapped_column(primary_key=True, init=False)
    lines: Mapped[list[Line]] = relationship(default_factory=list)


@pytest.fixture
def session() -> Iterator[Session]:
    engine = create_engine("sqlite://")
    Base.metadata.create_all(engine)
    with Session(engine) as session:
        session.add(Order([Line(90, "gift")]))
        session.commit()
        yield session
    engine.dispose()


async def received(value: Any, kind: Any = Any) -> Any:
    """Return the argument that a workflow gets for this value."""
    seen = []

    async def job(value: Any) -> None:
        seen.append(value)

    job.__annotations__["value"] = kind
    workflow = durable.workflow(job)
    async with memory_service(workflows=[workflow]) as service:
        await (await service.start_workflow(workflow, value)).result(30)
    return seen[0]


async def test_expired_and_deferred_columns_are_loaded(session: Session) -> None:
    line = session.get(Line, 1)
    for _ in range(2):
        copy = await received(line, Line)
        assert (copy.id, copy.order_id, copy.price, copy.note) == (1, 1, 90, "gift")
        session.expire(line)
    async with memory_service(["keys"]) as service:
        async with service.transaction() as tx:
            tx.on("keys").put("line", line)
            line.price = 0
        assert (await service.stores["keys"].get("line"))["price"] == 90


async def test_an_object_that_cannot_be_read_completely_is_rejected(session: Session) -> None:
    order, line = session.get(Order, 1), session.get(Line, 1)
    session.expunge(line)
    for value in (order, line, [order]):
        with pytest.raises(InvalidRequest, match="pass the primary key"):
            await received(value)
    assert order.lines
    with pytest.raises(InvalidRequest, match="pass the primary key"):
        await received(order)


@pytest.mark.long("clients")
async def test_the_objects_of_sqlmodel_are_loaded_or_rejected() -> None:
    from user_code.sqlmodel_shop import Item, Shelf, filled_session

    with filled_session() as session:
        item = session.get(Item, 1)
        session.expire(item)
        assert (await received(item, Item)).model_dump() == {"id": 1, "shelf_id": 1, "price": 90}
        session.expire(item)
        async with memory_service(["keys"]) as service:
            async with service.transaction() as tx:
                tx.on("keys").put("item", item)
            assert (await service.stores["keys"].get("item"))["price"] == 90
        with pytest.raises(InvalidRequest, match="pass the primary key"):
            await received(session.get(Shelf, 1), Shelf)


async def test_data_that_is_produced_on_demand_gets_advice(session: Session) -> None:
    for value, advice in (
        *((it, r"list\(") for it in ((it for it in "a"), map(str, "a"), {}.keys(), iter([]))),
        (session.scalars(select(Line.id)), r"list\("),
        (session.query(Line), "primary keys"),
        (pandas.DataFrame({"a": [1]}), "to_dict"),
        (pandas.NA, "use None"),
        (io.BytesIO(), r"read\(\)"),
    ):
        with pytest.raises(InvalidRequest, match=advice):
            await received(value)


async def test_state_beyond_that_of_a_base_class_is_kept_or_rejected() -> None:
    assert await received(pandas.Timedelta(1000)) == pandas.Timedelta(1000)
    for value in (pandas.Timedelta(1001), pandas.Timestamp(1001)):
        with pytest.raises(InvalidRequest, match="nanoseconds"):
            await received(value)
    now, status = time.localtime(), os.stat(__file__)  # noqa: PTH116
    assert (await received(now)).tm_zone == now.tm_zone
    assert (await received(status)).st_mtime_ns == status.st_mtime_ns


def test_the_stored_form_of_unlisted_fields_stays_readable() -> None:
    moment = time.struct_time((2030, 1, 2, 3, 4, 5, 2, 2, 0), {"tm_zone": "CET", "tm_gmtoff": 3600})
    sample = (
        r'{"$bytes":{"py1:[\"derived\",[\"time:struct_time\"],[\"tuple\"],1]":[{"$bytes":{"tuple":'
        '[2030,1,2,3,4,5,2,2,0]}},{"unlisted":{"tm_zone":"CET","tm_gmtoff":3600}}]}}'
    )
    copy = WORKFLOWS.read(values_from_json(sample), ANY, "value")
    assert (copy, copy.tm_zone, copy.tm_gmtoff) == (moment, "CET", 3600)


def test_an_error_may_refer_to_itself() -> None:
    error = LookupError("a")
    error.parts = [error]
    fields = '"format":2,"type":"builtins:LookupError","bases":["builtins:Exception"],"text":"a"'
    tag = r'"py1:[\"error\",[\"builtins:LookupError\"],[],0]"'
    inner = f'{{"$bytes":{{{tag}:{{{fields},"args":["a"],"outer":1}}}}}}'
    sample = f'{{{fields},"args":["a"],"state":{{"parts":[{inner}]}}}}'
    assert values_to_json(record_of_error(error), "error") == sample
    copy = error_from_record(values_from_json(sample))
    assert copy.parts[0] is copy


def test_the_models_and_errors_of_django() -> None:
    # Django's settings are global.
    program = Path(__file__).parents[1] / "support" / "programs/django_values.py"
    done = forked.run([sys.executable, program], capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stderr
