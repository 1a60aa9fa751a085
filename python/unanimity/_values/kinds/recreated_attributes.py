"""Checks the attributes that are not recorded, and that a class's own code creates again.

That code receives the recorded fields, which it has already processed once. If it converts them a
second time, the fields are reset afterwards, but what it has derived from them is not. An iterator
that it creates starts at the beginning.
"""

from __future__ import annotations

import inspect
import sys
import threading
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from random import Random
from types import FunctionType, GeneratorType
from typing import Any

from ..problems import Problem
from ..reader import Reader
from ..tags import SCALARS, Tagged
from ..type_hints.hints import hint_of
from .objects import attributes_of, constructed, is_model, model_state

# The class name of each unrecorded attribute, by its kind ("attributes" or "private") and name.
_Omitted = Mapping[str, Mapping[str, str]]
_LOCKS = (type(threading.Lock()), type(threading.RLock()))


def check_recreated(value: Any, record: Tagged, fields: dict[str, Any], omitted: _Omitted) -> None:
    """Reject an object if an omitted attribute may be derived from a field converted twice."""
    hint, kind = hint_of(type(value)), type(value)
    try:
        given = Reader().read_fields(fields, hint.fields(kind))
        if "attributes" in omitted:
            again = constructed(kind, given)
        else:
            again = Reader().read(record, hint)
            vars(again).update(given)
            again.model_post_init(None)
        if all(_is_alike(it, getattr(again, name), {}) for name, it in given.items()):
            return
        copy = Reader().read(record, hint)
    except Exception:
        # The caller reads the record too, and then reports the error.
        return
    own, recreated = _with_private(value), _with_private(copy)
    for name in [name for names in omitted.values() for name in names]:
        if not _is_alike(own[name], recreated.get(name), {(id(value), id(copy)): None}):
            raise Problem(
                f"cannot be recorded, and to create it again {kind.__name__} would convert its "
                "fields a second time; make the attribute a property, or call "
                "unanimity.register_type() for the class"
            ).inside(f".{name}")


def check_not_advanced(value: Any, record: Tagged, omitted: _Omitted) -> None:
    """Reject an object if an omitted iterator or seeded random generator would repeat itself."""
    own, hint = _with_private(value), hint_of(type(value))
    for name in [name for names in omitted.values() for name in names]:
        if isinstance(item := own[name], GeneratorType):
            has_advanced = inspect.getgeneratorstate(item) != inspect.GEN_CREATED
        elif isinstance(item, (Iterator, Random)):
            one, other = (_with_private(Reader().read(record, hint)).get(name) for _ in range(2))
            # A file or an unseeded generator never has a state that could be repeated.
            has_advanced = _is_alike(one, other, {}) and not _is_alike(item, one, {})
        else:
            continue
        if has_advanced:
            raise Problem(
                "has been advanced, but cannot be recorded and would start again; keep its "
                "position in a field, or call unanimity.register_type() for the class"
            ).inside(f".{name}")


def check_not_emptied(
    value: Any, record: Tagged, omitted: _Omitted, write: Callable[[Any], object]
) -> None:
    """Reject an object if an omitted attribute has plain data that would not be created again."""
    own, hint = _with_private(value), hint_of(type(value))
    for name in [name for names in omitted.values() for name in names]:
        data = _data_in(own[name])
        if not _can_write(write, data):
            # Private state, such as that of a client or an ORM, is not the caller's data.
            if name.startswith("_"):
                continue
            public = (it for it in data if not (isinstance(it, str) and it.startswith("_")))
            data = {key: data[key] for key in public if _can_write(write, data[key])}
        if not data:
            continue
        copies = (_data_in(_with_private(Reader().read(record, hint)).get(name)) for _ in "12")
        one, other = ({key: it.get(key) for key in data} for it in copies)
        # What differs for each object, such as a time, is not expected to be the same again.
        if _is_alike(one, other, {}) and not _is_alike(data, one, {}):
            raise Problem(
                f"is a {type(own[name]).__name__} that cannot be recorded, so it would lose its "
                "contents; use a dataclass or a plain dict, or call unanimity.register_type()"
            ).inside(f".{name}")


def _can_write(write: Callable[[Any], object], value: Any) -> bool:
    try:
        write(value)
    except Problem:
        return False
    return True


def _data_in(item: Any) -> dict[Any, Any]:
    if isinstance(item, defaultdict):
        return dict(item)
    is_helper = type(item).__module__.partition(".")[0] not in sys.stdlib_module_names
    return attributes_of(item) if is_helper else {}


def _with_private(value: Any) -> dict[str, Any]:
    return attributes_of(value) | (model_state(value)[2] if is_model(type(value)) else {})


def _is_alike(one: Any, other: Any, compared: dict[tuple[int, int], Any]) -> bool:
    """Whether two objects are known to have the same state."""
    kind = type(one)
    if one is other or (id(one), id(other)) in compared:
        return True
    if kind is not type(other):
        return False
    if kind in SCALARS or kind in (set, frozenset):
        return bool(one == other)
    # Holding the pair keeps its ids from being reused.
    compared[id(one), id(other)] = one, other
    try:
        pairs = zip(_parts_of(one), _parts_of(other), strict=True)
        return all(_is_alike(*pair, compared) for pair in pairs)
    except Exception:
        # It has a different size, or state that cannot be inspected, as a connection does.
        return False


def _parts_of(value: Any) -> Any:
    if type(value) in (list, tuple):
        return value
    if type(value) is dict:
        return value.items()
    if isinstance(value, _LOCKS):
        return ()
    if isinstance(value, FunctionType):
        cells = [cell.cell_contents for cell in value.__closure__ or ()]
        return value.__code__, value.__defaults__, value.__kwdefaults__, cells
    # The last two parts are iterators over the items of a list or a dict.
    reduced = value.__reduce_ex__(4)
    return *reduced[:3], [list(items or ()) for items in reduced[3:5]]
