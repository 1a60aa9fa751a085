"""Encodes Python objects for the engine, and decodes them.

The engine converts None, bool, int, float, str, bytes, list and dict itself, and calls this module
for everything else. An object is encoded as a tag and a plain value: `("date", "2030-01-02")`. Tags
are stored in journals, so the meaning of a tag must never change. Invariant: `decode` returns an
object that is equal to the encoded one, and has the same type.

The other modules in this package build on this one to record values together with their classes:
`recording` for values and `errors` for exceptions. They import nothing from workflows or the
service.
"""

from __future__ import annotations

import ipaddress
import os
import re
import sys
from collections.abc import Callable
from dataclasses import fields, is_dataclass
from datetime import datetime, time, timedelta, timezone
from decimal import Decimal
from enum import Enum
from fractions import Fraction
from functools import partial
from importlib import import_module
from pathlib import Path, PurePath, PurePosixPath, PureWindowsPath
from typing import Any, TypeAlias, TypeVar
from uuid import UUID, SafeUUID
from zoneinfo import ZoneInfo

from .._base.arguments import check_synchronous
from .._exceptions import ConfigError
from .caching import clear_class_caches
from .compiled_sql import CompiledSql
from .kinds.lazy_objects import advice_for, is_mapped, load_columns
from .kinds.real_dates import real
from .operation_id import OperationId
from .problems import Problem
from .tags import TAG_NAME, Tagged, from_engine, to_engine

__all__ = ["decode", "encode", "is_main_file", "is_registered", "module_of", "register_type"]

_Kind = TypeVar("_Kind")
_Encoded: TypeAlias = "tuple[str | None, Any]"
"""A tag and a plain value. Without a tag, only the value is stored."""

_DURATION = re.compile(r"P(-?\d+)DT(\d+)(?:\.(\d{6}))?S")
_PLAIN = (type(None), bool, int, float, str, bytes, list, dict)


def register_type(
    kind: type[_Kind],
    encode: Callable[[_Kind], Any],
    decode: Callable[[Any], _Kind],
    *,
    name: str | None = None,
) -> None:
    """Register how to store instances of a class and its subclasses in the journal.

    You can then use such instances in requests and results. For example:

        register_type(Money, lambda money: [money.amount, money.unit], lambda parts: Money(*parts))

    `encode` converts an object to a value that the journal can already store, such as a list or a
    dict. `decode` converts that value back. The journal stores `name` with each value, to identify
    its class. By default, `name` consists of the class's module and name. Register the class under
    the same name in every process that shares the journal, before its service starts.

    Examples:
        >>> class Money:
        ...     def __init__(self, amount, currency):
        ...         self.amount, self.currency = amount, currency
        >>> register_type(Money, lambda money: [money.amount, money.currency],
        ...               lambda parts: Money(*parts), name="money")
    """
    if not isinstance(kind, type):
        raise ConfigError(f"kind must be a class, got {kind!r}")
    if kind in _PLAIN or kind is object:
        raise ConfigError(
            f"{kind.__name__} is a built-in type and cannot be registered; register a custom class"
        )
    if not callable(encode) or not callable(decode):
        raise ConfigError("encode and decode must be functions of one argument")
    check_synchronous(encode, "encode")
    check_synchronous(decode, "decode")
    module, mark = _module_of(kind)
    known = f"{module}.{kind.__qualname__}{mark}" if name is None else name
    if not isinstance(known, str) or not known:
        raise ConfigError(f"name must be a non-empty str, got {name!r}")
    tag = f"type:{known}"
    for one in [one for one in common_types if issubclass(one, kind)]:
        del common_types[one]
    _registered[kind] = lambda value: (tag, encode(value))
    _registered_decoders[known] = decode
    clear_class_caches()


common_types: dict[type, str] = {
    real.date: "date",
    real.datetime: "datetime",
    Decimal: "decimal",
    UUID: "uuid",
}
"""The classes that the engine encodes natively, exactly as `encode` would, with their tags."""
common_decoders = {tag: getattr(kind, "fromisoformat", kind) for kind, tag in common_types.items()}
"""The functions that the engine calls for those tags, instead of `decode`."""
# The engine also uses these for those classes.
uuid_parts = partial(object.__new__, UUID), object.__setattr__, SafeUUID.unknown
UTC = timezone.utc

_registered: dict[type, Callable[[Any], _Encoded]] = {}
_registered_decoders: dict[str, Callable[[Any], Any]] = {}


def encode(value: object) -> _Encoded | str | None:
    """Encode an object. If that is impossible, return None or a str that explains why."""
    if isinstance(value, Tagged):
        return to_engine(value)
    kinds = type(value).__mro__
    for table in (_registered, _ENCODERS):
        if table:
            for kind in kinds:
                if kind in table:
                    return table[kind](value)
    # Check the class, because a dict with attribute access may claim to have every attribute.
    if hasattr(kinds[0], "lower_inc") and (found := _range(value)):
        return found
    if "numpy" in sys.modules and any(kind.__module__ == "numpy" for kind in kinds):
        return _numpy(value)
    if is_mapped(kinds[0]) and (is_dataclass(value) or hasattr(kinds[0], "model_dump")):
        try:
            load_columns(value)
        except Problem as problem:
            return str(problem)
    if hasattr(kinds[0], "__pydantic_fields_set__") or hasattr(kinds[0], "__fields_set__"):
        # pydantic 2 and 1.
        dump = getattr(value, "model_dump", None) or value.dict  # type: ignore[attr-defined]
        return None, dump()
    if is_dataclass(value):
        return None, {one.name: getattr(value, one.name) for one in fields(value)}
    # attrs classes and subclasses of built-in types have their state, whatever else they offer.
    if isinstance(value, (*_PLAIN, tuple)) or hasattr(kinds[0], "__attrs_attrs__"):
        return None
    advice = advice_for(kinds[0])
    return advice and f"has unsupported type {kinds[0].__name__}; {advice}"


def is_registered(kind: type) -> bool:
    """Whether `register_type` was called for the class or one of its bases."""
    return bool(_registered) and not _registered.keys().isdisjoint(kind.__mro__)


def decode(tag: str, value: Any) -> Any:
    """Decode an object. Returns NotImplemented if a package that it needs is not installed."""
    name, _, detail = tag.partition(":")
    make = _DECODERS.get(name)
    if make is None:
        raise LookupError(
            f"a newer version of unanimity wrote a value of the unknown type {name!r}"
        )
    return make(detail, value)


# ---- times ----------------------------------------------------------------------------------


def _datetime(value: datetime) -> _Encoded | str:
    if type(value) is not real.datetime:
        # pandas has timestamps with nanoseconds, and NaT.
        if value != value:
            return "is NaT; use None instead"
        if getattr(value, "nanosecond", 0):
            return "has nanoseconds, which datetime does not support; round it to microseconds"
    return _with_zone("datetime", value), real.datetime.isoformat(value)


def _with_zone(name: str, value: datetime | time) -> str:
    """Return the tag, plus what ISO format lacks: the time zone's name and the fold."""
    key = value.tzinfo.key if isinstance(value.tzinfo, ZoneInfo) else None
    detail = f"{key or ''}{'#1' if value.fold else ''}"
    return f"{name}:{detail}" if detail else name


def _in_zone(detail: str, decoded: Any) -> Any:
    zone, _, fold = detail.partition("#")
    if zone:
        try:
            decoded = decoded.replace(tzinfo=ZoneInfo(zone))
        except (LookupError, ValueError):
            # This machine does not know the time zone, but the offset identifies the same instant.
            return decoded
    return decoded.replace(fold=1) if fold else decoded


def _timedelta(value: timedelta) -> _Encoded | str:
    # pandas has durations with nanoseconds.
    if getattr(value, "nanoseconds", 0):
        return "has nanoseconds, which timedelta does not support; round it to microseconds"
    fraction = f".{value.microseconds:06}" if value.microseconds else ""
    return "timedelta", f"P{value.days}DT{value.seconds}{fraction}S"


def _as_timedelta(detail: str, text: str) -> Any:
    found = _DURATION.fullmatch(text)
    if found is None:
        raise ValueError(f"{text!r} is not a valid duration")
    days, seconds, microseconds = found.groups()
    length = timedelta(int(days), int(seconds), int(microseconds or 0))
    if not detail:
        return length
    try:
        from numpy import timedelta64
    except ImportError:
        return length
    return timedelta64(length).astype(_dtype_of(detail))[()]


# ---- class names -----------------------------------------------------------------------------

# Marks a class of the main program, whose module may also be imported under its own name.
_MAIN = ":main"


def module_of(name: str) -> str:
    """Return the importable name of a module, even if it is the main program."""
    return name if name not in ("__main__", "__mp_main__") else _name_of_main() or name


def _module_of(kind: type) -> tuple[str, str]:
    """Return the importable name of a class's module, and the `_MAIN` marker if it applies.

    `__main__` is a different module in each program.
    """
    if kind.__module__ not in ("__main__", "__mp_main__"):
        return kind.__module__, ""
    name = _name_of_main()
    return (name, _MAIN) if name else (kind.__module__, "")


def _name_of_main() -> str | None:
    """Return the main program's module name, or None if it has no file, as in a notebook."""
    main = sys.modules.get("__main__")
    name = getattr(getattr(main, "__spec__", None), "name", None)
    if name is None and (file := getattr(main, "__file__", None)):
        name = Path(file).stem
    return None if name == "__main__" else name


def is_main_file(module: str) -> bool:
    """Whether a module such as `app.shop` is the script that this process runs, `app/shop.py`."""
    if (file := getattr(sys.modules.get("__main__"), "__file__", None)) is None:
        return False
    path, parts = Path(file).absolute().with_suffix(""), tuple(module.split("."))
    return len(parts) > 1 and path.parts[-len(parts) :] == parts


# ---- paths and enums --------------------------------------------------------------------------


def _path(value: PurePath) -> _Encoded:
    kind = next(kind for kind in (Path, *_PURE_PATHS.values()) if isinstance(value, kind))
    text = str(value)
    try:
        text.encode()
    except UnicodeEncodeError:
        # A file name may be undecodable.
        return f"path:{kind.__name__}", os.fsencode(text)
    return f"path:{kind.__name__}", text


_PURE_PATHS = {kind.__name__: kind for kind in (PurePosixPath, PureWindowsPath)}


def _as_path(detail: str, value: str | bytes) -> PurePath:
    text = os.fsdecode(value)
    return _PURE_PATHS[detail](text) if detail in _PURE_PATHS else Path(text)


def _enum(value: Enum) -> _Encoded:
    kind = type(value)
    module, mark = _module_of(kind)
    name = f"{module}:{kind.__qualname__}{mark}"
    # If the class cannot be found by name, for example because it is local, encode only the value.
    return (f"enum:{name}" if _found(name) is kind else None), value.value


def _found(name: str) -> object:
    """Find an object by name. Nothing is imported, because stored data must not trigger imports."""
    module, _, path = name.removesuffix(_MAIN).partition(":")
    module_names = [module, "__main__"] if module == _name_of_main() else [module]
    for module_name in reversed(module_names) if name.endswith(_MAIN) else module_names:
        if (found := _attribute(module_name, path)) is not None:
            return found
    is_this_script = not name.endswith(_MAIN) and is_main_file(module)
    return _attribute("__main__", path) if is_this_script else None


def _attribute(module: str, path: str) -> object:
    found: object = sys.modules.get(module)
    for part in path.split("."):
        # `getattr` would let a lazy module import what the name refers to.
        found = getattr(found, "__dict__", {}).get(part)
    return found


def _script_advice(name: str) -> str:
    """Explain why a class of the script `app/shop.py` is not found in the module `app.shop`."""
    advice = (
        ". It was recorded by a script, which does not know its package; start such a script with "
        "`python -m`, or move the class to another module"
    )
    return advice if name.endswith(_MAIN) else ""


def _as_enum(name: str, value: Any) -> Enum:
    kind = _found(name)
    if not isinstance(kind, type) or not issubclass(kind, Enum):
        module, _, path = name.removesuffix(_MAIN).partition(":")
        where = (
            "it was defined in a program without a module name, such as a notebook; define it "
            "in a module instead"
            if module == "__main__"
            else f"import the module {module} before the service starts"
        )
        raise LookupError(f"the enum {module}.{path} was not found; {where}{_script_advice(name)}")
    return kind(value)


def _as_registered(name: str, value: Any) -> Any:
    plain = name.removesuffix(_MAIN)
    for known in (name, plain, f"{plain}{_MAIN}"):
        if known in _registered_decoders:
            return _registered_decoders[known](value)
    # The script `app/shop.py` registers `shop.Money`, which is `app.shop.Money` to other programs.
    package, found, path = plain.partition(f".{_name_of_main()}.")
    own = _registered_decoders.get(f"{_name_of_main()}.{path}{_MAIN}")
    if found and own and is_main_file(f"{package}.{_name_of_main()}"):
        return own(value)
    raise LookupError(
        f"the type {plain!r} is not registered in this process; call unanimity.register_type "
        f"before the service starts{_script_advice(name)}"
    )


# ---- ranges -----------------------------------------------------------------------------------

_RANGES = {
    "asyncpg": "asyncpg",
    "psycopg": "psycopg.types.range",
    "psycopg2": "psycopg2.extras",
    "sqlalchemy": "sqlalchemy.dialects.postgresql",
}
"""For each driver, the module that contains its `Range` class and the subclasses."""


def _range(value: Any) -> _Encoded | None:
    """Encode a PostgreSQL driver's range. Returns None for other objects."""
    for kind in type(value).__mro__:
        package = kind.__module__.partition(".")[0]
        if package in _RANGES:
            # Ranges are equal only if their infinite bounds have the same flags.
            bounds = getattr(value, "bounds", None) or getattr(value, "_bounds", None)
            if value.isempty:
                bounds = "empty"
            elif bounds is None:
                bounds = f"{'[' if value.lower_inc else '('}{']' if value.upper_inc else ')'}"
            parts = {"lower": value.lower, "upper": value.upper, "bounds": bounds}
            return f"range:{package}:{kind.__name__}", parts
    return None


def _as_range(detail: str, parts: dict[str, Any]) -> Any:
    package, _, name = detail.partition(":")
    try:
        module = import_module(_RANGES[package])
    except ImportError:
        return NotImplemented
    kind = vars(module).get(name)
    if not isinstance(kind, type) or not issubclass(kind, module.Range):
        kind = module.Range
    lower, upper, bounds = parts["lower"], parts["upper"], parts["bounds"]
    if bounds == "empty":
        return kind(empty=True)
    if package == "asyncpg":
        return kind(lower, upper, lower_inc=bounds[0] == "[", upper_inc=bounds[1] == "]")
    return kind(lower, upper, bounds=bounds)


# ---- numpy ------------------------------------------------------------------------------------


def _numpy(value: Any) -> _Encoded | str | None:
    import numpy

    if isinstance(value, numpy.ndarray):
        if isinstance(value, numpy.ma.MaskedArray):
            return "is a masked array; fill it, or pass its data and its mask separately"
        if value.dtype.hasobject:
            return "is a numpy array of objects; convert it to a list"
        shape = list(value.shape)
        return f"ndarray:{_name_of(value.dtype)}", {"shape": shape, "data": value.tobytes()}
    if not isinstance(value, numpy.generic) or value.dtype.hasobject:
        return None
    tag = f"numpy:{_name_of(value.dtype)}"
    if value.dtype.kind == "M":
        return tag, str(value)
    if value.dtype.kind in "biufUS" and type(value.item()) in _PLAIN:
        return tag, value.item()
    if value.dtype.char == "g":
        # A long double, which would be rounded as a float.
        return tag, str(value)
    if value.dtype.kind == "m" and (length := _length_of(value)) is not None:
        return f"timedelta:{_name_of(value.dtype)}", _timedelta(length)[1]
    return tag, {"data": value.tobytes()}


def _length_of(value: Any) -> timedelta | None:
    """Return the equivalent timedelta, or None if there is none, as for months or nanoseconds."""
    from numpy import datetime_data

    if datetime_data(value.dtype)[0] in ("Y", "M", "generic"):
        return None
    length = value.astype("m8[us]")
    found = length.item()
    is_exact = isinstance(found, timedelta) and length.astype(value.dtype) == value
    return found if is_exact else None


def _name_of(dtype: Any) -> str:
    from numpy.lib import format as npy

    return str(npy.dtype_to_descr(dtype))


def _dtype_of(name: str) -> Any:
    from ast import literal_eval

    from numpy.lib import format as npy

    described: Any = literal_eval(name) if name.startswith("[") else name
    return npy.descr_to_dtype(described)


def _as_array(detail: str, parts: dict[str, Any]) -> Any:
    try:
        import numpy
    except ImportError:
        return NotImplemented
    decoded = numpy.empty(parts["shape"], _dtype_of(detail))
    if decoded.nbytes:
        # Copy the data, because `frombuffer` returns a read-only array.
        decoded.reshape(-1).view(numpy.uint8)[:] = numpy.frombuffer(parts["data"], numpy.uint8)
    return decoded


def _as_scalar(detail: str, value: Any) -> Any:
    try:
        import numpy
    except ImportError:
        return NotImplemented
    dtype = _dtype_of(detail)
    if isinstance(value, dict):
        return numpy.frombuffer(value["data"], dtype)[0]
    return numpy.array(value, dtype)[()] if dtype.kind == "M" else dtype.type(value)


# ---- the tables -------------------------------------------------------------------------------

_BY_TEXT = {
    kind.__name__.lower(): kind
    for kind in (
        Decimal,
        Fraction,
        UUID,
        ipaddress.IPv4Address,
        ipaddress.IPv4Interface,
        ipaddress.IPv4Network,
        ipaddress.IPv6Address,
        ipaddress.IPv6Interface,
        ipaddress.IPv6Network,
    )
}


def _by_text(name: str, value: object) -> _Encoded:
    return name, str(value)


def _of_text(kind: Callable[[str], Any], _: str, text: str) -> Any:
    return kind(text)


_ENCODERS: dict[type, Callable[[Any], Any]] = {
    real.datetime: _datetime,
    real.date: lambda value: ("date", real.date.isoformat(value)),
    time: lambda value: (_with_zone("time", value), value.isoformat()),
    timedelta: _timedelta,
    **dict.fromkeys((OperationId, CompiledSql), lambda value: (None, str(value))),
    Enum: _enum,
    PurePath: _path,
    set: lambda value: ("set", list(value)),
    frozenset: lambda value: ("frozenset", list(value)),
    memoryview: lambda value: (None, value.tobytes()),
    **{kind: partial(_by_text, name) for name, kind in _BY_TEXT.items()},
}

_DECODERS: dict[str, Callable[[str, Any], Any]] = {
    "datetime": lambda detail, text: _in_zone(detail, real.datetime.fromisoformat(text)),
    "date": lambda _, text: real.date.fromisoformat(text),
    "time": lambda detail, text: _in_zone(detail, time.fromisoformat(text)),
    "timedelta": _as_timedelta,
    "int": lambda _, text: int(text, 0),
    "tuple": lambda _, values: tuple(values),
    "set": lambda _, values: set(values),
    "frozenset": lambda _, values: frozenset(values),
    "path": _as_path,
    "enum": _as_enum,
    "type": _as_registered,
    "range": _as_range,
    TAG_NAME: from_engine,
    "ndarray": _as_array,
    "numpy": _as_scalar,
    **{name: partial(_of_text, kind) for name, kind in _BY_TEXT.items()},
}
