"""Values of every type that a request carries: strategies that make them, and a strict comparison.

`is_same` is stricter than `==`: types, time zones, folds and signs of zero count.
"""

from __future__ import annotations

import datetime
import enum
import pathlib
import pickle
import zoneinfo
from decimal import Decimal
from typing import Any
from uuid import UUID

import asyncpg
import numpy
import psycopg2.extras
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.extra import numpy as arrays
from psycopg.types.range import DateRange
from sqlalchemy.dialects import postgresql

from suite import sized
from unanimity._stores.references import has_reference


class Colour(enum.Enum):
    """An enum whose values are strings, a number and a tuple."""

    RED = "red"
    GREEN = 2
    MIXED = (1, "x")


class Word(str, enum.Enum):
    """An enum that is also a str."""

    YES = "yes"


class Rights(enum.IntFlag):
    """Flags that can be combined."""

    READ = 1
    WRITE = 2


BERLIN = zoneinfo.ZoneInfo("Europe/Berlin")
_HOURS_TWO = datetime.timezone(datetime.timedelta(hours=2))
_EDGE = datetime.datetime(2030, 10, 27, 2, 30, tzinfo=BERLIN)

EXAMPLES: list[Any] = [
    datetime.datetime(1, 1, 1),
    datetime.datetime(9999, 12, 31, 23, 59, 59, 999999, tzinfo=datetime.timezone.utc),
    datetime.datetime(2030, 1, 2, 3, 4, tzinfo=_HOURS_TWO),
    _EDGE,
    _EDGE.replace(fold=1),
    datetime.datetime(2030, 1, 2, fold=1),
    datetime.date(1, 1, 1),
    datetime.time(1, 2, 3, 4, tzinfo=BERLIN),
    datetime.time(1, 2, tzinfo=_HOURS_TWO),
    datetime.timedelta(days=-1, microseconds=7),
    datetime.timedelta.max,
    Decimal("1.10"),
    Decimal("-0"),
    Decimal("NaN"),
    Decimal("1E+400"),
    UUID(int=7),
    Colour.MIXED,
    Word.YES,
    Rights.READ | Rights.WRITE,
    {1, "a", (2, frozenset({3}))},
    frozenset(),
    (),
    b"\0\xff",
    pathlib.Path("/tmp/a b"),
    pathlib.PureWindowsPath("c:/x"),
    1 << 64,
    -(1 << 20_000),
    -0.0,
    1e17,
    float("nan"),
    float("-inf"),
    {"$bytes": "aGk="},
    {"$bytes": {"$map": {"date": "2030-01-02"}}},
    {"$bytes": {"date": "2030-01-02"}},
    {"date": "2030-01-02"},
    asyncpg.Range(1, 5, upper_inc=True),
    asyncpg.Range(None, Decimal("1.10")),
    asyncpg.Range(empty=True),
    DateRange(datetime.date(2030, 1, 2), None, "()"),
    psycopg2.extras.NumericRange(1, 5),
    postgresql.Range(_EDGE, _EDGE, bounds="[]"),
    numpy.arange(1536, dtype="float32"),
    numpy.array([], dtype=">i2"),
    numpy.array(5),
    numpy.asfortranarray(numpy.arange(6).reshape(2, 3))[:, ::2],
    numpy.array(["2030-01-02", "NaT"], dtype="datetime64[us]"),
    numpy.array([(1, 2.5)], dtype=[("a", "<i4"), ("b", "<f8")]),
    numpy.float32(0.1),
    numpy.int64(7),
    numpy.uint64(2**64 - 1),
    numpy.bool_(True),
    numpy.datetime64("2030-01-02T03:04"),
    numpy.timedelta64(90, "m"),
    numpy.timedelta64(7, "ns"),
    numpy.longdouble("1.1"),
    numpy.complex128(1 + 2j),
    numpy.str_("text"),
]


def is_same(one: Any, other: Any) -> bool:
    """Return whether two values are equal in every detail that their types expose."""
    if type(one) is not type(other):
        return False
    if isinstance(one, dict):
        return list(one) == list(other) and all(is_same(one[key], other[key]) for key in one)
    if isinstance(one, (list, tuple)):
        return len(one) == len(other) and all(map(is_same, one, other))
    if isinstance(one, (set, frozenset)):
        return one == other and sorted(map(repr, one)) == sorted(map(repr, other))
    if isinstance(one, numpy.ndarray):
        return (one.dtype, one.shape, one.tobytes()) == (other.dtype, other.shape, other.tobytes())
    if isinstance(one, numpy.generic) and one.dtype.char != "g":
        # A longdouble has padding bytes.
        return one.dtype == other.dtype and one.tobytes() == other.tobytes()
    if isinstance(one, int):
        # `repr` has a limit for these.
        return one == other
    return repr(one) == repr(other)


_ZONES = st.none() | st.timezones() | st.just(datetime.timezone.utc) | st.just(_HOURS_TWO)
_DATETIMES = st.datetimes(timezones=_ZONES)
# The default alphabet, which Hypothesis would find by encoding every character.
_CHARACTERS = st.characters(exclude_categories=["Cs"])
_HASHABLE = (
    st.none()
    | st.booleans()
    | st.integers()
    | st.text(_CHARACTERS)
    | st.binary()
    | _DATETIMES
    | _DATETIMES.map(lambda at: at.replace(fold=1))
    | st.dates()
    | st.times(timezones=_ZONES)
    | st.timedeltas()
    | st.decimals(allow_nan=False)
    | st.fractions()
    | st.uuids()
    | st.ip_addresses()
    | st.sampled_from([*Colour, *Word, *Rights])
    | st.text("ab/.").map(pathlib.PurePosixPath)
)
_ARRAYS = arrays.arrays(
    arrays.scalar_dtypes() | arrays.byte_string_dtypes() | arrays.unicode_string_dtypes(),
    arrays.array_shapes(min_dims=0, min_side=0, max_side=3),
)
# Sample by index: hypothesis prints its samples, and Python cannot print the longest int.
_EXAMPLES = st.integers(0, len(EXAMPLES) - 1).map(lambda index: EXAMPLES[index])
# An array element is a numpy scalar. A string element may contain lone surrogates.
_SCALARS = arrays.arrays(
    arrays.scalar_dtypes() | arrays.byte_string_dtypes(), arrays.array_shapes(max_side=1)
).map(lambda array: array.flat[0])
_LEAVES = _HASHABLE | st.floats() | st.decimals() | _ARRAYS | _SCALARS | _EXAMPLES


def _nested(inner: st.SearchStrategy[Any]) -> st.SearchStrategy[Any]:
    keys = st.text(_CHARACTERS, max_size=5) | st.sampled_from(["$bytes", "$map", "date", "$result"])
    return (
        st.lists(inner, max_size=4)
        | st.lists(inner, max_size=4).map(tuple)
        | st.dictionaries(keys, inner, max_size=4)
    )


VALUES = st.recursive(_LEAVES | st.frozensets(_HASHABLE, max_size=4), _nested, max_leaves=12)


def draw_values() -> list[Any]:
    """Return all examples and a few drawn values, for tests in which each value is expensive."""
    drawn: list[Any] = []

    @settings(max_examples=sized(gate=8, long=25), database=None, deadline=None, print_blob=True)
    @given(VALUES)
    def draw(value: Any) -> None:
        drawn.append(value)

    draw()
    # Pickle itself changes the type of an empty array.
    values: list[Any] = pickle.loads(pickle.dumps([*EXAMPLES, *drawn]))
    return values


def draw_operation_values() -> list[Any]:
    """Like `draw_values`, without references to results, which only the steps of a saga have."""
    return [one for one in draw_values() if not has_reference(one)]
