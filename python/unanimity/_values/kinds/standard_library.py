"""How to take apart and rebuild standard library types that the engine does not support."""

from __future__ import annotations

import re
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from fractions import Fraction
from types import MappingProxyType, SimpleNamespace
from typing import Any, NamedTuple
from uuid import UUID
from zoneinfo import ZoneInfo

from ..caching import by_class
from ..problems import Problem
from .real_dates import real
from .sets import in_stable_order


class Form(NamedTuple):
    """The conversion of one class."""

    kind: Any
    parts: Callable[[Any], Any]
    """Takes an instance, and returns a simpler value."""
    build: Callable[[Any, Any], Any]
    """Takes the class, which may be a subclass, and the simpler value."""


def _by_name(*forms: Form) -> dict[str, Form]:
    return {form.kind.__name__: form for form in forms}


def _view_bytes(view: memoryview) -> list[Any]:
    if view.ndim != 1:
        raise Problem(
            "is a multidimensional memoryview, which cannot be recorded; convert it with bytes()"
        )
    return [view.tobytes(), view.format]


LEAVES = _by_name(
    Form(complex, lambda it: [it.real, it.imag], lambda _, parts: complex(*parts)),
    Form(range, lambda it: [it.start, it.stop, it.step], lambda _, parts: range(*parts)),
    Form(memoryview, _view_bytes, lambda _, parts: memoryview(parts[0]).cast(parts[1])),
    Form(re.Pattern, lambda it: [it.pattern, it.flags], lambda _, parts: re.compile(*parts)),
    Form(timezone, lambda it: it.utcoffset(None), lambda _, offset: timezone(offset)),
    Form(ZoneInfo, lambda it: it.key, lambda _, key: ZoneInfo(key)),
    Form(SimpleNamespace, lambda it: dict(vars(it)), lambda _, parts: SimpleNamespace(**parts)),
    Form(MappingProxyType, dict, lambda _, parts: MappingProxyType(parts)),
)
"""Classes that are supported without their subclasses."""


def _filled(base: Any) -> Callable[[Any, Any], Any]:
    """Build a mutable container without running code of a subclass."""

    def build(kind: Any, parts: Any) -> Any:
        value = base.__new__(kind)
        if base is OrderedDict:
            for key, item in parts.items():
                base.__setitem__(value, key, item)
        elif issubclass(base, dict):
            dict.update(value, parts)
        else:
            base.__init__(value, parts)
        return value

    return build


def _items(value: Any) -> dict[Any, Any]:
    return dict(dict.items(value))


def _date_parts(it: date) -> tuple[int, int, int]:
    return it.year, it.month, it.day


def _time_parts(it: datetime | time) -> tuple[Any, ...]:
    return it.hour, it.minute, it.second, it.microsecond


def _zone(it: datetime | time) -> dict[str, Any]:
    return {"tzinfo": it.tzinfo, "fold": it.fold} if it.fold else {"tzinfo": it.tzinfo}


def _timedelta(kind: Any, it: timedelta) -> Any:
    return kind(days=it.days, seconds=it.seconds, microseconds=it.microseconds)


def _datetime(kind: Any, it: datetime) -> Any:
    return kind(*_date_parts(it), *_time_parts(it), **_zone(it))


BASES = _by_name(
    Form(OrderedDict, lambda it: dict(OrderedDict.items(it)), _filled(OrderedDict)),
    *(Form(base, _items, _filled(base)) for base in (defaultdict, Counter, dict)),
    *(Form(base, list, _filled(base)) for base in (list, deque)),
    Form(set, in_stable_order, _filled(set)),
    Form(frozenset, in_stable_order, frozenset.__new__),
    Form(tuple, tuple, tuple.__new__),
    Form(bytearray, bytes, _filled(bytearray)),
    Form(bytes, lambda it: bytes(memoryview(it)), bytes.__new__),
    Form(str, str.__str__, str.__new__),
    Form(int, int.__int__, int.__new__),
    Form(float, float.__float__, float.__new__),
    # Subclasses of these, such as those of pandas and asyncpg, need their own constructors.
    Form(real.datetime, lambda it: _datetime(real.datetime, it), _datetime),
    Form(
        real.date, lambda it: real.date(*_date_parts(it)), lambda kind, it: kind(*_date_parts(it))
    ),
    Form(
        time,
        lambda it: time(*_time_parts(it), **_zone(it)),
        lambda kind, it: kind(*_time_parts(it), **_zone(it)),
    ),
    Form(timedelta, lambda it: _timedelta(timedelta, it), _timedelta),
    Form(Decimal, Decimal, Decimal.__new__),
    Form(Fraction, Fraction, Fraction.__new__),
    Form(UUID, lambda it: UUID(int=it.int), lambda kind, it: kind(str(it))),
)
"""Classes that are supported with their subclasses, the most specific first."""

FACTORIES: dict[str, Any] = {
    kind.__name__: kind
    for kind in (
        *(bool, bytes, dict, float, frozenset, int, list, set, str, tuple),
        *(Counter, Decimal, OrderedDict, deque, timedelta),
    )
}
"""The allowed values for the `default_factory` of a recorded `defaultdict`."""


@by_class
def base_of(kind: type) -> Form | None:
    """Return the form of the closest supported base class."""
    return next((form for form in BASES.values() if issubclass(kind, form.kind)), None)


def is_struct_sequence(kind: type) -> bool:
    """Whether this is a named tuple that is written in C, such as `time.struct_time`."""
    return issubclass(kind, tuple) and hasattr(kind, "n_sequence_fields")
