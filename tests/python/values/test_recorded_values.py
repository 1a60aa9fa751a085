"""A recorded value comes out equal and of the same type, or it is rejected with its path."""

from __future__ import annotations

import dataclasses
import enum
import functools
import os
import random
import re
import sys
import threading
from collections import OrderedDict, defaultdict, deque
from collections.abc import Sequence
from datetime import date, datetime, timezone
from decimal import Decimal
from typing import TYPE_CHECKING, Any, Literal, NamedTuple, Protocol
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

import attrs
import numpy
import pandas
import pydantic
import pytest
from typing_extensions import NotRequired, TypedDict

from oracles.generated_values import Batch, Color, Generator, Page, Tags, fingerprint
from suite import budgeted, seed, sized
from unanimity import InvalidRequest, register_type
from unanimity._engine import values_from_json, values_to_json
from unanimity._values import names
from unanimity._values.compare import is_same
from unanimity._values.recording import (
    EVENTS,
    SAGAS,
    WORKFLOWS,
    Codec,
    UnknownClass,
    WrongMessage,
    read_message,
)
from unanimity._values.tags import untagged
from unanimity._values.type_hints.hints import hint_of, hints_of

if TYPE_CHECKING:
    from collections.abc import Collection


def stored(value: Any, annotation: Any = Any, codec: Codec = WORKFLOWS) -> str:
    return values_to_json(codec.record(value, hint_of(annotation), "it", "value"), "value")


def loaded(text: str, annotation: Any = Any, codec: Codec = WORKFLOWS) -> Any:
    return codec.read(values_from_json(text), hint_of(annotation), "value")


def round_trip(value: Any, annotation: Any = Any, codec: Codec = WORKFLOWS) -> Any:
    return loaded(stored(value, annotation, codec), annotation, codec)


@dataclasses.dataclass
class Approved:
    payment: str


@dataclasses.dataclass
class Declined:
    payment: str
    reason: str = ""


@dataclasses.dataclass
class Node:
    children: list[Node]


class Point(NamedTuple):
    x: int
    y: int = 0


class Line(pydantic.BaseModel, extra="forbid"):
    pieces: int
    note: str = pydantic.Field("", exclude=True)
    _visits: int = pydantic.PrivateAttr(0)

    @pydantic.computed_field
    def cents(self) -> int:
        return 100 * self.pieces


class Order(TypedDict):
    item: str
    pieces: NotRequired[int]


def test_generated_values_come_out_as_they_went_in() -> None:
    chosen = seed()
    for case in budgeted(range(sized(gate=50, long=1000))):
        kind = Generator(chosen, case).kind()
        value = kind.make()
        for name, codec in {"workflows": WORKFLOWS, "sagas": SAGAS, "events": EVENTS}.items():
            text = stored(value, kind.annotation, codec)
            got = loaded(text, kind.annotation, codec)
            assert got == value, (case, name)
            assert fingerprint(got) == fingerprint(value), (case, name)
            assert stored(got, kind.annotation, codec) == text, (case, name)
        # A message of the requested type is never skipped.
        assert read_message(values_from_json(stored(value)), hint_of(kind.annotation)) == value


@pytest.mark.parametrize(
    ("value", "annotation"),
    [
        (deque([Point(1, 2)]), deque[Point] | Sequence[float]),
        (OrderedDict(a=Point(1, 2)), OrderedDict[str, Point] | dict[str, float]),
        (defaultdict(list, {Point(1, 2): 3}), defaultdict[Point, int] | dict[str, int]),
    ],
)
def test_a_container_may_have_the_items_of_any_matching_alternative(value, annotation) -> None:
    assert fingerprint(loaded(stored(value, annotation), annotation)) == fingerprint(value)


def test_the_stored_form_of_version_1_stays_readable() -> None:
    sample = (
        r'[{"$bytes":{"py1:[\"object\",[\"test_recorded_values:Line\"],[],1]":'
        r'[{"pieces":2,"note":""},{"unset":["note"],"private":{"_visits":0}}]}},'
        r'{"$bytes":{"py1:[\"derived\",[\"test_recorded_values:Point\"],[\"tuple\",\"x\",\"y\"],0]":'
        r'{"$bytes":{"tuple":[1,2]}}}},'
        r'{"$bytes":{"py1:[\"pairs\",[],[],0]":[[7,{"$bytes":{"py1:[\"set\",[],[],0]":["a"]}}]]}}]'
    )
    value = [Line(pieces=2), Point(1, 2), {7: {"a"}}]
    assert fingerprint(loaded(sample, list[Line | Point | dict])) == fingerprint(value)


@pytest.mark.parametrize(
    ("value", "annotation"),
    [
        (5, float),
        ([1, 1], set[int]),
        ([1], tuple[int, ...]),
        ((1,), list[int]),
        ((Approved("p"),), list),
        ("ninety", int),
        ({"payment": "p"}, Approved | dict[str, str]),
        (Page([Point(1)]), Page[tuple]),
        (Color.RED, int),
        (range(3), Sequence[int]),
        (re.compile("a+", re.IGNORECASE), re.Pattern),
        (pandas.Timestamp("2030-01-02 03:04", tz="UTC"), datetime),
        (numpy.float32(1.5), float),
        (Decimal("NaN"), Decimal),
        ({"$bytes": {"py1:": 1}}, Any),
    ],
    ids=repr,
)
def test_the_value_decides_its_type_and_not_the_annotation(value: Any, annotation: Any) -> None:
    assert fingerprint(round_trip(value, annotation)) == fingerprint(value)


class Moment(datetime):
    pass


def test_a_subclass_of_datetime_keeps_the_second_of_two_equal_local_times() -> None:
    value = Moment(2030, 10, 27, 2, 30, tzinfo=ZoneInfo("Europe/Berlin"), fold=1)
    found = round_trip(value, Moment)
    assert (type(found), found.isoformat()) == (Moment, "2030-10-27T02:30:00+01:00")


@pytest.mark.parametrize("codec", [WORKFLOWS, SAGAS, EVENTS], ids=["workflows", "sagas", "events"])
@pytest.mark.parametrize("other", [Tags, Color])
def test_an_int_is_valid_for_a_union_with_float(codec: Codec, other: type) -> None:
    for annotation in (list[float | other], list[other | float]):
        assert fingerprint(round_trip([731], annotation, codec)) == fingerprint([731])


def test_no_hook_of_a_class_runs_again() -> None:
    calls = []

    @dataclasses.dataclass
    class Price:
        amount: int
        factor: dataclasses.InitVar[int]

        def __post_init__(self, factor: int) -> None:
            calls.append("post_init")
            self.amount *= factor
            self.label = f"{self.amount} cents"

    @attrs.frozen(cache_hash=True)
    class Weight:
        _grams: int = attrs.field(converter=lambda kilos: 1000 * kilos)

    @pydantic.dataclasses.dataclass
    class Fee:
        amount: int

        @pydantic.field_validator("amount")
        @classmethod
        def in_cents(cls, euros: int) -> int:
            calls.append("validator")
            return 100 * euros

    line = Line(pieces=1, note="gift")
    line._visits = 3
    values = [Price(5, 100), {Weight(2)}, Fee(5), line]
    got = round_trip(values)
    assert got == values
    assert (got[0].label, calls) == ("500 cents", ["post_init", "validator"])


def test_the_constructor_provides_attributes_that_cannot_be_recorded() -> None:
    @dataclasses.dataclass
    class Guarded:
        count: int

        def __post_init__(self) -> None:
            self.count += 1
            self.lock = threading.Lock()

        @functools.cached_property
        def handle(self) -> object:
            return object()

    class Session(pydantic.BaseModel):
        _lock: Any = pydantic.PrivateAttr(default_factory=threading.Lock)
        _client: Any = None

    guarded = Guarded(1)
    assert guarded.handle is not None
    got = round_trip(guarded)
    assert (got.count, got.lock.locked()) == (2, False)
    session = Session()
    assert not round_trip(session)._lock.locked()
    session._client = object()
    with pytest.raises(InvalidRequest, match="would not be equal"):
        stored(session)


@pytest.mark.parametrize("codec", [WORKFLOWS, SAGAS], ids=["workflows", "sagas"])
def test_an_attribute_that_is_derived_from_a_field_converted_twice_is_rejected(
    codec: Codec,
) -> None:
    @dataclasses.dataclass
    class Price:
        amount: int

        def __post_init__(self) -> None:
            cents = self.amount = 100 * self.amount
            self.times = lambda count: cents * count

    @attrs.define(slots=False)
    class Weight:
        grams: int = attrs.field(converter=lambda kilos: 1000 * kilos)

        def __attrs_post_init__(self) -> None:
            self.times = self.grams.__mul__

    class Fee(pydantic.BaseModel):
        amount: int
        _times: Any = None

        def model_post_init(self, context: Any) -> None:
            self.amount *= 100
            self._times = functools.partial(max, self.amount)

    for value in (Price(2), Weight(2), Fee(amount=2)):
        with pytest.raises(InvalidRequest, match=r"value\[0\]\._?times .* a second time"):
            stored([value], codec=codec)


@pytest.mark.parametrize(
    ("make", "advance"),
    [
        (lambda: iter(range(9)), next),
        (lambda: (it for it in range(9)), next),
        (lambda: random.Random(1), random.Random.random),
    ],
)
def test_an_attribute_that_would_repeat_its_values_is_rejected(make: Any, advance: Any) -> None:
    @dataclasses.dataclass
    class Source:
        def __post_init__(self) -> None:
            self.values, self.log, self.chance = make(), sys.stderr, random.Random()

    source = Source()
    assert advance(round_trip(source).values) == advance(source.values)
    with pytest.raises(InvalidRequest, match=r"\.values .*has been advanced"):
        stored(source)


def test_an_attribute_that_the_constructor_derives_correctly_is_provided() -> None:
    @dataclasses.dataclass
    class Price:
        amount: int

        def __post_init__(self) -> None:
            self.amount *= 100
            self.times = lambda count: self.amount * count
            self.paid = threading.Event()

    assert round_trip(Price(2)).times(1) == 200


@pytest.mark.parametrize("codec", [WORKFLOWS, SAGAS], ids=["workflows", "sagas"])
def test_a_field_can_be_left_missing(codec: Codec) -> None:
    from pydantic_core import MISSING

    class Patch(pydantic.BaseModel):
        count: Any = MISSING

    for value in (Patch(), Patch(count=1)):
        got = round_trip(value, codec=codec)
        assert (got, got.count, got.model_fields_set) == (
            value,
            value.count,
            value.model_fields_set,
        )


def test_a_reference_to_the_parent_is_set_again() -> None:
    @dataclasses.dataclass
    class Cart:
        payments: list[Any]

        def __post_init__(self) -> None:
            for payment in self.payments:
                payment.cart = self

    got = round_trip(Cart([Approved("p")]))
    assert got.payments[0].cart is got


class Corner(enum.Enum):
    ORIGIN = Point(0)
    PAID = Approved("p")


@pytest.mark.parametrize("codec", [WORKFLOWS, EVENTS], ids=["workflows", "events"])
def test_the_value_of_an_enum_can_be_an_object(codec: Codec) -> None:
    assert round_trip(list(Corner), list[Corner], codec) == list(Corner)


def test_models_of_pydantic_1_keep_their_fields() -> None:
    if sys.version_info >= (3, 14):
        pytest.skip("platform: pydantic 1 does not support this version of Python")
    from pydantic import v1

    class Patch(v1.BaseModel):
        dry_run: bool = v1.Field(False, alias="dryRun")
        mail: str = ""

    assert round_trip(Patch(dryRun=True)).dict(exclude_unset=True) == {"dry_run": True}


def test_an_array_is_copied() -> None:
    array = numpy.arange(3)
    record = WORKFLOWS.record([array], hint_of(Any), "it", "value")
    array[0] = 7
    WORKFLOWS.read(record, hint_of(Any), "value")[0][1] = 7
    assert WORKFLOWS.read(record, hint_of(Any), "value")[0].tolist() == [0, 1, 2]


def test_registered_types_are_checked_too() -> None:
    class Money:
        def __init__(self, parts: dict[int, Approved]) -> None:
            self.parts = parts

    class Voucher(Money):
        pass

    register_type(Money, lambda money: money.parts, Money, name="recorded money")
    text = stored(Money({1: Approved("p")}))
    assert loaded(text).parts == {1: Approved("p")}
    with pytest.raises(InvalidRequest, match="its registered decoder returns"):
        stored(Voucher({}))
    with pytest.raises(UnknownClass, match="'other money' is not registered"):
        loaded(text.replace("recorded money", "other money"))


@pytest.mark.parametrize(
    ("value", "annotation", "message"),
    [
        (
            {"a": [Page([object()])]},
            Any,
            r"value\['a'\]\[0\]\.items\[0\] has the unsupported type object.*register",
        ),
        ([Declined("p")], list[Approved], r"value\[0\] is a .*Declined.* allows only Approved"),
        ([Declined("p")], Approved, "allows only plain data"),
        (pydantic.SecretStr("swordfish"), Any, "would store unencrypted"),
        (defaultdict(lambda: 1), Any, r"convert it with dict\(\)"),
        (os.environ, Any, r"convert it to dict\(\)"),
        ({"reason": "x"}, Declined, "is missing 'payment'"),
        (Approved, Any, "is a type"),
    ],
)
def test_a_rejection_names_the_path_and_the_fix(value: Any, annotation: Any, message: str) -> None:
    with pytest.raises(InvalidRequest, match=message):
        stored(value, annotation)


def nested(levels: int, wrap: Any) -> Any:
    value: Any = []
    for _ in range(levels):
        value = wrap(value)
    return value


def test_values_beyond_the_limits_are_rejected_in_every_container() -> None:
    wrappers = [
        lambda *items: list(items),
        lambda *items: items,
        lambda *items: dict(enumerate(items)),
        lambda *items: Page(list(items)),
        lambda *items: Batch.model_construct(items=list(items)),
    ]
    for wrap in wrappers:
        with pytest.raises(InvalidRequest, match="nested deeper than 400 levels") as raised:
            stored(nested(2000, wrap))
        assert len(str(raised.value)) < 400
        with pytest.raises(InvalidRequest, match="more than 1000000 copies"):
            stored(nested(40, lambda inner, wrap=wrap: wrap(inner, inner)))
        with pytest.raises(InvalidRequest, match="stores up to 400 MiB"):
            stored(wrap(*["x" * (1 << 20)] * 401))
        inner: list[Any] = []
        inner.append(wrap(inner))
        with pytest.raises(InvalidRequest, match="is a circular reference"):
            stored(inner)


def test_values_within_the_limits_are_accepted() -> None:
    deep = nested(390, lambda inner: [inner])
    assert round_trip(deep, list[Any]) == deep
    tree = nested(78, lambda inner: [Node(inner)])
    assert round_trip(tree, list[Node]) == tree
    row = [1]
    got = round_trip([row, row])
    assert got == [[1], [1]]


@pytest.mark.parametrize("name", ["this:s", "os:system", "subprocess:Popen", "builtins:dict"])
@pytest.mark.parametrize("value", [Approved("p"), Color.RED, Point(1), pydantic.AnyUrl("a://b")])
def test_a_record_cannot_import_or_call_what_it_names(value: Any, name: str) -> None:
    text = stored(value).replace(names.name_of(type(value)), name)
    with pytest.raises(InvalidRequest):
        loaded(text)
    assert "this" not in sys.modules


def test_a_record_names_only_classes_that_the_annotation_allows() -> None:
    class Payment(Protocol):
        payment: str

    text = stored(Declined("p"))
    assert loaded(text, Payment) == Declined("p")
    with pytest.raises(InvalidRequest, match="allows only Approved"):
        loaded(text, Approved)
    with pytest.raises(UnknownClass, match="has not loaded"):
        loaded(text.replace("Declined", "Refunded"))


def test_classes_of_the_same_name_are_not_confused() -> None:
    one, other = (dataclasses.make_dataclass("Answer", ["payment"]) for _ in range(2))
    assert type(round_trip(other("p"), other)) is other
    with pytest.raises(InvalidRequest, match="give each class a unique name"):
        stored(other("p"), one | other)


def test_classes_can_gain_fields_with_defaults_and_move() -> None:
    def as_version(value: Any, kind: type) -> Any:
        return loaded(stored(value).replace(names.name_of(type(value)), names.name_of(kind)), kind)

    class Short(NamedTuple):
        x: int

    class Old(pydantic.BaseModel):
        pieces: int

    assert as_version(Approved("p"), Declined) == Declined("p", "")
    assert as_version(Short(1), Point) == Point(1, 0)
    assert fingerprint(as_version(Old(pieces=2), Line)) == fingerprint(Line(pieces=2))
    with pytest.raises(InvalidRequest, match=r"without the field 'children'.*default"):
        as_version(Approved("p"), Node)
    moved = stored(Approved("p")).replace(__name__, "shop.old")
    assert loaded(moved, Approved | Declined) == Approved("p")


def test_records_of_earlier_releases_are_converted_by_the_annotation() -> None:
    assert loaded('{"payment":"p","reason":"r"}', Approved | Declined) == Declined("p", "r")
    assert loaded('{"payment":"p"}', Declined | None) == Declined("p")
    assert loaded('{"items":[[1,2]]}', Page[Point]) == Page([Point(1, 2)])
    assert loaded('[["a"],1,2]', tuple[set[str], Color, float]) == ({"a"}, Color.RED, 2.0)
    assert type(loaded("2", float)) is float
    assert loaded('["new"]', Tags) == Tags(["new"])
    assert loaded('{"payment":"p"}') == {"payment": "p"}


def test_a_dict_for_a_class_is_validated_once() -> None:
    class Ticket(pydantic.BaseModel):
        id: UUID = pydantic.Field(default_factory=uuid4)

    text = stored({}, Ticket)
    assert type(loaded(text, Ticket)) is Ticket
    assert loaded(text, Ticket) == loaded(text, Ticket)
    # A replay makes the same call, although the factory gives another id.
    assert is_same(values_from_json(text), values_from_json(stored({}, Ticket)))


def test_code_that_ignores_tags_sees_what_a_request_would_show() -> None:
    value = [Line(pieces=2), Tags(["a"]), Point(1), {Color.RED}, Approved("p"), date(2030, 1, 2)]
    expected = values_from_json(values_to_json(value, "value"))
    shown = untagged(values_from_json(stored(value, Any, EVENTS)))
    assert fingerprint(shown) == fingerprint(expected)


def test_an_unresolvable_name_affects_only_itself() -> None:
    def function(items: Collection[str], pair: tuple[Collection[str], Approved]) -> Declined: ...

    hints = hints_of(functools.partial(function))
    assert WORKFLOWS.read({"payment": "p"}, hints["return"], "") == Declined("p")
    assert WORKFLOWS.read([[], {"payment": "p"}], hints["pair"], "") == ([], Approved("p"))
    assert WORKFLOWS.read(["a"], hints["items"], "") == ["a"]


def test_sets_in_a_workflow_and_their_results_iterate_in_sorted_order() -> None:
    words = [f"word {number:02}" for number in range(20)]
    got = WORKFLOWS.read(values_from_json(stored(set(words))), hint_of(Any), "", stable_sets=True)
    for derived in (got, got.copy(), got | set(), set() | got, got & set(words), got - {"x"}):
        assert list(derived) == words
    assert (got.pop(), repr(got & set(words[:3]))) == ("word 00", "{'word 01', 'word 02'}")


@dataclasses.dataclass
class Payment:
    cents: int
    at: datetime | None = None


class Level(enum.Enum):
    LOW = "low"


@pytest.mark.parametrize(
    ("annotation", "sent"),
    [
        (int, True),
        (int | None, "ninety"),
        (Literal["approve", "reject"], "rejected"),
        (Literal[1], True),
        (list[int], [1, "two"]),
        (dict[str, int], {"a": "b"}),
        (tuple[int, int], [1, 2, 3]),
        (Order, {"pieces": 1}),
        (Order, {"item": 1}),
        (Payment, {"cents": "ninety"}),
        (Payment, None),
        (Approved, Declined("p")),
        (list[Approved], [Declined("p")]),
        (pydantic.AwareDatetime, "soon"),
        (Level, "high"),
        (Level, Color.RED),
        (Line, {"pieces": "many"}),
    ],
)
def test_a_message_of_another_type_is_rejected(annotation: Any, sent: Any) -> None:
    with pytest.raises(WrongMessage):
        read_message(values_from_json(stored(sent)), hint_of(annotation))


@pytest.mark.parametrize(
    ("annotation", "sent", "received"),
    [
        (float, 5, 5.0),
        (pydantic.PastDate, date(2000, 1, 2), date(2000, 1, 2)),
        (pydantic.HttpUrl, "http://a.invalid", pydantic.HttpUrl("http://a.invalid")),
        (Order, {"item": "tea"}, {"item": "tea"}),
        (tuple[int, Level], [1, "low"], (1, Level.LOW)),
        (list[str], {"b", "a"}, ["a", "b"]),
        (dict, Approved("p"), {"payment": "p"}),
        (
            Payment,
            {"cents": 5, "at": "2030-01-02T00:00:00Z", "unknown": 1},
            Payment(5, datetime(2030, 1, 2, tzinfo=timezone.utc)),
        ),
    ],
)
def test_plain_data_becomes_the_requested_type(annotation: Any, sent: Any, received: Any) -> None:
    got = read_message(values_from_json(stored(sent)), hint_of(annotation))
    assert fingerprint(got) == fingerprint(received)
