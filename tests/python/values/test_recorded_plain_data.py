"""Mappings, database rows and JSON-like data follow the rule of recorded values."""

from __future__ import annotations

import enum
import sys
from collections import ChainMap, OrderedDict, UserDict, defaultdict
from collections.abc import Mapping
from dataclasses import dataclass
from types import ModuleType
from typing import Any, TypedDict

import httpx
import pytest
import sqlalchemy
from requests.structures import CaseInsensitiveDict

from unanimity._engine import values_from_json, values_to_json
from unanimity._values import decode
from unanimity._values.recording import EVENTS, SAGAS, WORKFLOWS, Codec
from unanimity._values.tags import untagged
from unanimity._values.type_hints.hints import ANY, hint_of


class Size(str, enum.Enum):
    SMALL = "s"


@dataclass
class Line:
    price: float


class Item(TypedDict, total=False):
    s: Size
    price: float


class Settings(UserDict[str, Any]): ...


class Lenient(dict[str, Any]):
    __getattr__ = dict.get


class Strict(dict[str, Any]):
    __getattr__ = dict.__getitem__


def round_trip(value: Any, annotation: Any, codec: Codec = WORKFLOWS) -> Any:
    hint = hint_of(annotation)
    text = values_to_json(codec.record(value, hint, "it", "value"), "value")
    return codec.read(values_from_json(text), hint, "value")


@pytest.mark.parametrize("codec", [WORKFLOWS, SAGAS, EVENTS])
def test_mappings_keep_their_class(codec: Codec) -> None:
    engine = sqlalchemy.create_engine("sqlite://")
    with engine.connect() as connection:
        row = connection.execute(sqlalchemy.text("SELECT 1 AS id, 'tea' AS name")).mappings().one()
    engine.dispose()
    for value in (
        *(row, Settings(a=Line(1)), ChainMap({"a": 1}, {"a": 2, "b": 3})),
        *(CaseInsensitiveDict(ETag="x"), httpx.Headers([("a", "1"), ("a", "2")])),
        *(Lenient(a=1), Strict(a=1), defaultdict(OrderedDict)),
    ):
        for annotation in (Any, dict, Mapping[str, Any]):
            copy = round_trip(value, annotation, codec)
            assert (type(copy), copy, repr(copy)) == (type(value), value, repr(value))
    assert untagged(codec.record(row, ANY, "it", "value")) == {"id": 1, "name": "tea"}


def test_building_an_object_does_not_convert_the_data_beside_it() -> None:
    assert repr(round_trip({"s": "s", "price": 1}, Item)) == repr({"s": Size.SMALL, "price": 1})
    assert repr(round_trip([{"price": 1}, 2], tuple[Line, float])) == repr([Line(1.0), 2])


def test_a_stored_name_triggers_no_import_and_no_call(monkeypatch: pytest.MonkeyPatch) -> None:
    asked: list[str] = []
    lazy = ModuleType("lazy")
    vars(lazy)["__getattr__"] = asked.append
    monkeypatch.setitem(sys.modules, "lazy", lazy)
    with pytest.raises(LookupError):
        decode("enum:lazy:Size", "s")
    assert "Size" not in asked
    value = decode("range:sqlalchemy:array", {"lower": 1, "upper": 2, "bounds": "[)"})
    assert type(value).__name__ == "Range"
