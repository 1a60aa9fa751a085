"""A conversion plan gives the records and the values of the general path."""

from __future__ import annotations

import asyncio
import dataclasses
import enum
import json
import pickle
import random
import sys
import tracemalloc
from collections import UserDict
from datetime import date, datetime, timedelta, timezone
from decimal import Decimal
from functools import cache
from typing import Annotated, Any, TypedDict
from uuid import UUID
from zoneinfo import ZoneInfo

import attrs
import numpy
import pydantic
import pytest

from ledger import request
from oracles.generated_values import Generator, fingerprint
from suite import budgeted, seed, sized
from unanimity import CoordinationService, InvalidRequest, MemoryStore, durable, register_type
from unanimity._engine import run_plan, values_from_json, values_to_json
from unanimity._values import decode, encode, names, reader, recording, tags
from unanimity._values.limits import check_limits, stored_parts
from unanimity._values.plans import plan_of
from unanimity._values.recording import EVENTS, SAGAS, WORKFLOWS
from unanimity._values.type_hints.hints import ANY, hint_of


class Size(str, enum.Enum):
    SMALL = "s"


class Item(TypedDict, total=False):
    s: Size
    price: float


@dataclasses.dataclass
class Line:
    price: float
    s: Any = None


@dataclasses.dataclass(slots=True, frozen=True)
class Slotted:
    price: list[Line]
    s: Any = None


@attrs.define(repr=False)
class Attributed:
    price: Any
    s: Any = None

    def __repr__(self):
        return f"Attributed({self.price!r}, {getattr(self, 's', ...)!r})"


class Model(pydantic.BaseModel):
    price: Any
    s: Any = None


class Open(Model, extra="allow"): ...


class Hidden(Model):
    s: Any = pydantic.Field(None, exclude=True)


class Serialized(Model):
    price: Annotated[Any, pydantic.PlainSerializer(bool)]


class Private(Model):
    _visits: int = 0


class Order(pydantic.BaseModel):
    id: UUID
    at: datetime
    size: Size = Size.SMALL
    lines: list[Line]


CLASSES = [Line, Slotted, Attributed, Model, Open, Hidden, Serialized, Private]
ZONES = [None, timezone.utc, timezone(timedelta(hours=1), "CET"), ZoneInfo("Europe/Paris")]
LEAVES = [None, True, 1, 2**70, 1.5, float("nan"), "s", "\xe9", b"b", Size.SMALL] * 3
LEAVES += ["\udc80", Decimal("1.50"), UUID(int=1), date(2030, 1, 2), timedelta(1), {1}]
LEAVES += [datetime(2030, 10, 27, 2, 30, tzinfo=it, fold=n) for it in ZONES for n in (0, 1)]
ANNOTATIONS = [Any, dict, list[Any], list[float], list[Item], Item, dict[str, list[Size]], Model]
ANNOTATIONS += [list[Line] | Line, tuple[float, str] | list[str], dict[str, float] | Item]
ANNOTATIONS += [object, list[object], dict[str, object], dict[str, "Any"], object | Item]
HINTS = list(map(hint_of, ANNOTATIONS))


def generated(rng, depth):
    if not depth or rng.random() < 0.2:
        return rng.choice(LEAVES)
    items, shape = [generated(rng, depth - 1) for _ in range(rng.randrange(3))], rng.random()
    if shape < 0.4 and items:
        value = rng.choice(CLASSES)(**dict(zip(("price", "s"), items, strict=False)))
        if type(value) in (Line, Open) and rng.random() < 0.3:
            value.other = rng.choice([1, 1, *items])
        if type(value) in (Line, Attributed) and rng.random() < 0.2:
            del value.s
        return value
    if shape < 0.7:
        return rng.choice([items] * 4 + [items * 2, tuple(items)])
    return {rng.choice(["s", "price", "\xe9"] * 5 + [1, Size.SMALL, "\udc80"]): it for it in items}


def cases(chosen):
    rng = random.Random(chosen)
    for number in budgeted(range(sized(gate=60, long=30_000))):
        value = generated(rng, 3)
        yield value, rng.choice([ANY, hint_of(type(value)), rng.choice(HINTS)]), rng.choice(HINTS)
        # In a longer value, the parts that a plan does not cover are converted separately.
        longer = [*[None] * 8, value, generated(rng, 2)]
        yield (
            rng.choice([longer, Attributed(longer)]),
            rng.choice([ANY, *HINTS[2:5]]),
            rng.choice(HINTS),
        )
        if number % 20 == 0:
            kind = Generator(chosen, number).kind()
            yield kind.make(), hint_of(kind.annotation), ANY
            yield [*[None] * 8, kind.make()], hint_of(list[kind.annotation]), ANY


def outcome(codec, value, hint, later_hint):
    found = []
    try:
        record = codec.record(value, hint, "it", "value")
        found.append(values_to_json(record, "value"))
        for source, its_hint in (record, hint), (values_from_json(found[0]), later_hint):
            read = codec.read(source, its_hint, "value")
            found += [repr(read), values_to_json(codec.record(read, ANY, "it", "value"), "value")]
    except InvalidRequest as error:
        found.append(str(error))
    return found


@pytest.fixture
def one_search_for_each_class(monkeypatch):
    """Each wrong annotation would visit all classes of all frameworks that the suite has loaded."""
    search = cache(names.subclasses_named)
    monkeypatch.setattr(reader, "subclasses_named", lambda name, bases: search(name, tuple(bases)))


@pytest.mark.usefixtures("one_search_for_each_class")
@pytest.mark.parametrize("codec", [WORKFLOWS, SAGAS, EVENTS], ids=["workflows", "sagas", "events"])
def test_a_plan_changes_no_result(codec, monkeypatch):
    for case in cases(seed()):
        with monkeypatch.context() as patch:
            patch.setattr(recording, "run_plan", lambda *_: NotImplemented)
            general = outcome(codec, *case)
        assert outcome(codec, *case) == general


async def test_the_first_attempt_shares_large_strings_and_gets_what_a_retry_gets():
    document = "x" * 5_000
    rng = random.Random(seed())
    values = [*LEAVES, *(generated(rng, 3) for _ in range(sized(gate=30, long=500)))]
    for kind in CLASSES:
        WORKFLOWS.record(kind(price=[]), ANY, "it", "value")
    values = [it for it in values if run_plan(it, plan_of(ANY, "write")) is not NotImplemented]
    seen = []
    is_shared = []

    @durable.step
    async def look(items):
        seen.append(repr(items))
        is_shared.append(items[0] is document)
        items.clear()
        if len(seen) == 1:
            raise durable.RetryAfter(0)

    @durable.workflow
    async def show():
        items = [document, values]
        first = look(items)
        items.append("later")
        await first
        await asyncio.gather(look(items), look([document]))

    async with CoordinationService({}, journal="memory:", workflows=[show]) as service:
        await (await service.start_workflow(show)).result()
    stored = values_to_json(WORKFLOWS.record(values, ANY, "it", "value"), "value")
    read = WORKFLOWS.read(values_from_json(stored), ANY, "value")
    expected = [[document, read]] * 2 + [[document, read, "later"], [document]]
    assert seen == list(map(repr, expected))
    assert is_shared[:2] == [True, False]


@pytest.mark.parametrize("mode", ["write", "write public"])
@pytest.mark.parametrize(
    "value",
    [
        Order(id=UUID(int=1), at=datetime.now(timezone.utc), lines=[Line(1.5, Decimal(2))]),
        *(kind(price=[Line(1)]) for kind in (Slotted, Attributed, Open)),
        [{"role": "user", "content": "\xe9"}] * 50,
        [0.5] * 1536,
    ],
    ids=lambda it: type(it).__name__,
)
def test_ordinary_values_are_covered(value, mode):
    WORKFLOWS.record(value, ANY, "it", "value")
    for hint in ANY, hint_of(type(value)):
        read = run_plan(run_plan(value, plan_of(hint, mode)), plan_of(hint, "read"))
        assert (read, fingerprint(read)) == (value, fingerprint(value))


@pytest.mark.parametrize("unusual", [Open(price=1, other=[2]), Private(price=1), {1}, {2: 3}])
@pytest.mark.parametrize("holder", [list, Attributed])
def test_one_unusual_item_adds_no_calls_for_the_others(unusual, holder):
    def calls_with(count):
        value = holder([Model(price=unusual), *(Open(price=n, other=n) for n in range(count))])
        events = []
        sys.setprofile(lambda _frame, event, _argument: events.append(event))
        try:
            copy = WORKFLOWS.read(WORKFLOWS.record(value, ANY, "it", "value"), ANY, "value")
        finally:
            sys.setprofile(None)
        assert copy == value
        return events.count("call")

    *_, few, many = map(calls_with, (10, 10, 10, 500))
    assert many < few + 400


def test_the_bindings_convert_times_and_uuids_as_python_does():
    rng = random.Random(seed())
    for _ in budgeted(range(sized(gate=200, long=50_000))):
        at = datetime.min + timedelta(seconds=rng.getrandbits(rng.randrange(39)))
        micros = rng.randrange(10 ** rng.randrange(7))
        at = at.replace(microsecond=micros, tzinfo=rng.choice(ZONES), fold=rng.randrange(2))
        for value in at, UUID(int=rng.getrandbits(rng.choice([0, 8, 64, 128]))):
            (tag, plain), stored = encode(value), values_to_json(value, "value")
            assert json.loads(stored) == {"$bytes": {tag: plain}}
            assert pickle.dumps(values_from_json(stored)) == pickle.dumps(decode(tag, plain))


def test_the_bindings_reject_the_uuids_that_python_rejects():
    rng = random.Random(seed())
    for _ in budgeted(range(sized(gate=300, long=50_000))):
        text = str(UUID(int=rng.getrandbits(rng.choice([8, 128]))))
        at = rng.randrange(len(text))
        text = text[:at] + rng.choice(["", *"0F-+_ g{"]) + text[at + rng.randrange(2) :]
        stored = json.dumps({"$bytes": {"uuid": text}})
        try:
            expected = UUID(text)
        except ValueError:
            with pytest.raises(ValueError, match=r"badly formed|invalid literal"):
                values_from_json(stored)
        else:
            assert values_from_json(stored) == expected


@pytest.mark.usefixtures("one_search_for_each_class")
def test_the_bindings_convert_records_as_python_does(monkeypatch):
    class Unknown(tags.Tagged, dict):
        """The bindings leave this class to `encode`."""

    for value, hint, _ in cases(seed()):
        with monkeypatch.context() as patch:
            patch.setattr(recording, "run_plan", lambda *_: NotImplemented)
            patch.setitem(tags._CARRIERS, dict, Unknown)
            try:
                stored = values_to_json(WORKFLOWS.record(value, hint, "it", "value"), "value")
            except InvalidRequest:
                continue
        for record in WORKFLOWS.record(value, hint, "it", "value"), values_from_json(stored):
            assert values_to_json(record, "value") == stored


def test_a_pickled_record_keeps_its_form():
    record = WORKFLOWS.record(Model(price=1), ANY, "it", "value")
    assert record.__reduce_ex__(2)[2] == {"tag": record.tag, "state": {"unset": ["s"]}}
    for protocol in range(pickle.HIGHEST_PROTOCOL + 1):
        assert pickle.loads(pickle.dumps(record, protocol)) == record


def test_a_plan_copies_and_respects_the_size_limit():
    rows = [{"tags": ["a" * 100]}]
    for mode in ("read", "write"):
        assert run_plan(rows, plan_of(ANY, mode), 1000)[0]["tags"] is not rows[0]["tags"]
    assert run_plan(rows, plan_of(ANY, "write"), 100) is NotImplemented


def test_plans_follow_a_redefinition_and_a_registration():
    old, new = (dataclasses.make_dataclass("Redefined", ["x"]) for _ in range(2))
    for kind in (old, old, new, new, old, old):
        record = WORKFLOWS.record(kind(1), ANY, "it", "value")
        assert type(WORKFLOWS.read(record, ANY, "value")) is kind
    register_type(old, lambda it: it.x, old)
    assert WORKFLOWS.record(old(1), ANY, "it", "value").tag.kind == "registered"


class Embedded(pydantic.BaseModel):
    name: Annotated[str, pydantic.PlainSerializer(lambda it: it.upper())] = "a"
    array: Annotated[Any, pydantic.PlainSerializer(lambda it: {"rows": it})]


@pytest.mark.parametrize(
    "wrap",
    [
        lambda it: it,
        list,
        memoryview,
        Line,
        lambda it: {"a": (it,)},
        lambda it: Model(price=it),
        lambda it: UserDict(a=it),
        lambda it: Embedded(array=it),
        lambda it: Embedded(array=[Embedded(array=row) for row in it]),
    ],
)
async def test_an_oversized_array_is_rejected_before_it_is_copied(wrap):
    value = wrap(numpy.zeros((100, 5 << 20), numpy.uint8))
    operation = {"store": "a", "type": "put", "key": "k", "value": value}
    async with CoordinationService({"a": MemoryStore()}, journal="memory:") as service:
        tracemalloc.start()
        try:
            with pytest.raises(InvalidRequest, match="400 MiB"):
                async with service.transaction() as tx:
                    tx.on("a").put("k", value)
            result = await service.coordinate_transaction(request("t", "a", operations=[operation]))
            assert result.code == "request.invalid"
            assert tracemalloc.get_traced_memory()[1] < 5 << 20
        finally:
            tracemalloc.stop()


@pytest.mark.parametrize(
    "pair",
    [lambda *it: it, lambda a, b: {"a": a, "b": [b]}, Line, lambda a, b: Model(price=a, s=b)],
)
async def test_shared_parts_are_measured_once(pair):
    value = 1
    for _ in range(40):
        value = pair(value, value)
    with pytest.raises(InvalidRequest):
        WORKFLOWS.record(value, ANY, "it", "value")
    async with CoordinationService({"a": MemoryStore()}, journal="memory:") as service:
        with pytest.raises(InvalidRequest, match="400 MiB"):
            async with service.transaction() as tx:
                tx.on("a").put("k", value)


def test_fields_that_a_dump_omits_do_not_count():
    class Outer(pydantic.BaseModel):
        inner: Model

    assert stored_parts(Model(price=1)) == [1, None]
    for value in Hidden(price=1), Serialized(price=1), Outer(inner=Open(price=1)):
        assert stored_parts(value) == 0
    omitted = Hidden(price=1, s=numpy.zeros(500 << 20, numpy.uint8))
    assert check_limits(stored_parts(omitted)) < 100


def test_a_rejected_class_is_rejected_again():
    kind = dataclasses.make_dataclass("Reserved", ["_stable_order"])
    for _ in range(2):
        with pytest.raises(InvalidRequest):
            WORKFLOWS.record(kind(1), ANY, "it", "value")
