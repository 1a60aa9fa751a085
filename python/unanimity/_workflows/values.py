"""Values that go through the journal: what steps get and return, and the errors that they raise.

The first time is the same as a replay, which has only the record. So every value is taken apart and
built again, by the annotations of the function, before anybody sees it.
"""

from __future__ import annotations

import builtins
import sys
from collections import abc
from collections.abc import Callable
from contextlib import suppress
from importlib import import_module
from inspect import Parameter, Signature, signature
from types import UnionType
from typing import Annotated, Any, get_origin

from .._engine import plain_copy
from .._exceptions import InvalidRequest
from .._forks import cached_property
from .._rebuilt import hints_of, rebuilt
from .._values import encode
from .errors import StepFailed

__all__ = ["Shape", "error_from_record", "is_same", "message_as", "plain", "record_of_error"]

# An error that a step raises is recorded with at most so many characters.
_MESSAGE_MAX = 10_000


def plain(value: Any, what: str = "a value") -> Any:
    """Take a value apart, as the journal keeps it. The result shares no list or dict with it."""
    copy = plain_copy(value)
    return _taken_apart(value, what) if copy is NotImplemented else copy


def _taken_apart(value: Any, what: str) -> Any:
    kind = type(value)
    if kind is list or kind is tuple:
        return [plain(item, what) for item in value]
    if kind is dict or (isinstance(value, abc.Mapping) and encode(value) is None):
        return {_key(name, what): plain(item, what) for name, item in value.items()}
    if kind is set or kind is frozenset:
        # The order of a set differs between processes.
        return sorted((plain(item, what) for item in value), key=repr)
    found = encode(value)
    if found is None or isinstance(found, str):
        reason = "" if found is None else f": it {found}"
        raise InvalidRequest(
            f"{what} has a {kind.__module__}.{kind.__qualname__}, which cannot be recorded"
            f"{reason}; give plain values, dataclasses or pydantic models, or register_type() it"
        )
    tag, parts = found
    if tag is None:
        return plain(parts, what)
    return value


def is_same(one: Any, other: Any) -> bool:
    """Whether two values that were taken apart are the same, also with arrays and NaN in them."""
    try:
        if one == other:
            return True
    except ValueError:
        # An array of several numbers is neither true nor false.
        pass
    if isinstance(one, dict) and isinstance(other, dict):
        return one.keys() == other.keys() and all(is_same(one[key], other[key]) for key in one)
    if isinstance(one, list) and isinstance(other, list):
        return len(one) == len(other) and all(map(is_same, one, other))
    if type(one) is not type(other):
        return False
    if hasattr(one, "tobytes") and hasattr(one, "shape"):
        return bool(one.shape == other.shape and one.tobytes() == other.tobytes())
    return bool(one != one and other != other)


def message_as(value: Any, kind: Any) -> Any:
    """Build the value of a message again as this type; raises if it is not one."""
    built = rebuilt(value, kind)
    wanted = get_origin(kind) or kind
    is_class = isinstance(wanted, type) and wanted not in (Any, UnionType, Annotated)
    if is_class and not isinstance(built, wanted):
        raise TypeError(f"it is a {type(value).__name__}, and no {wanted.__name__}")
    return built


def _key(name: Any, what: str) -> str:
    if not isinstance(name, str):
        raise InvalidRequest(f"{what} has the key {name!r}; the keys of a recorded dict are str")
    return name


class Shape:
    """The parameters and the result of a function, by its annotations."""

    def __init__(self, function: Callable[..., Any], *, skips_first: bool = False) -> None:
        """Read the signature now, and the annotations when they are needed."""
        self._function = function
        found: Signature = signature(function)
        if skips_first:
            found = found.replace(parameters=list(found.parameters.values())[1:])
        self._signature = found
        kinds = {parameter.kind for parameter in found.parameters.values()}
        # Most functions have parameters like these only, and are called with a value for each.
        is_simple = kinds <= {Parameter.POSITIONAL_OR_KEYWORD}
        self._simple = tuple(found.parameters) if is_simple else None

    @cached_property
    def _hints(self) -> dict[str, Any]:
        return hints_of(self._function)

    @property
    def names(self) -> frozenset[str]:
        """The names of its parameters."""
        return frozenset(self._signature.parameters)

    def bind(self, args: tuple[Any, ...], kwargs: dict[str, Any], name: str) -> dict[str, Any]:
        """Take the arguments of a call of `name` apart, with the defaults of the moment."""
        if self._simple is not None and not kwargs and len(args) == len(self._simple):
            named = dict(zip(self._simple, args))  # noqa: B905 (a keyword doubles its time)
        else:
            bound = self._signature.bind(*args, **kwargs)
            bound.apply_defaults()
            named = bound.arguments
        copy: dict[str, Any] = plain_copy(named)
        if copy is not NotImplemented:
            return copy
        return {key: plain(value, f"the call of {name}(), {key}") for key, value in named.items()}

    def arguments(self, recorded: dict[str, Any]) -> tuple[list[Any], dict[str, Any]]:
        """Build recorded arguments again. New parameters get their defaults."""
        # The function may change what it gets, and may be called again.
        hints, recorded = self._hints, plain(recorded)
        if tuple(recorded) == self._simple:
            return list(map(rebuilt, recorded.values(), map(hints.get, recorded))), {}
        args: list[Any] = []
        kwargs: dict[str, Any] = {}
        for name, parameter in self._signature.parameters.items():
            if name not in recorded:
                continue
            value, hint = recorded[name], hints.get(name, Any)
            if parameter.kind is Parameter.VAR_POSITIONAL:
                args.extend(rebuilt(item, hint) for item in value)
            elif parameter.kind is Parameter.VAR_KEYWORD:
                kwargs.update({key: rebuilt(item, hint) for key, item in value.items()})
            elif parameter.kind is Parameter.KEYWORD_ONLY or len(args) < self._place_of(name):
                kwargs[name] = rebuilt(value, hint)
            else:
                args.append(rebuilt(value, hint))
        return args, kwargs

    def by_name(self, recorded: dict[str, Any]) -> dict[str, Any]:
        """Build recorded arguments again, each under the name of its parameter."""
        args, kwargs = self.arguments(recorded)
        return dict(self._signature.bind(*args, **kwargs).arguments)

    def _place_of(self, name: str) -> int:
        return list(self._signature.parameters).index(name)

    def accepts(self, recorded: Any, called: Any) -> bool:
        """Whether a recorded call is the same as one of the code of now.

        A field or a parameter that is newer than the record has its default in both.
        """
        try:
            args, kwargs = self.arguments(recorded)
            return is_same(self.bind(tuple(args), kwargs, ""), called)
        except Exception:
            return False

    def result(self, recorded: Any) -> Any:
        """Build a recorded result again."""
        return rebuilt(recorded, self._hints.get("return"))


def record_of_error(error: BaseException) -> dict[str, Any]:
    """Take an error apart: its class, its arguments, and its words."""
    kind = type(error)
    text = _text_of(error)[:_MESSAGE_MAX]
    record: dict[str, Any] = {"type": f"{kind.__module__}:{kind.__qualname__}", "text": text}
    inner = getattr(error, "exceptions", None)
    if isinstance(inner, tuple):
        record["inner"] = [record_of_error(one) for one in inner]
        record["args"] = plain(list(error.args[:1]))
        return record
    try:
        record["args"] = plain(list(error.args))
    except Exception:
        return record
    state = {}
    for name, value in getattr(error, "__dict__", {}).items():
        # Such as the request of an HTTP client.
        with suppress(Exception):
            state[name] = plain(value)
    if state:
        record["state"] = state
    return record


def _text_of(error: BaseException) -> str:
    """The words of an error; a group says nothing without those in it."""
    inner = getattr(error, "exceptions", None)
    if not isinstance(inner, tuple):
        return str(error)
    return f"{error}: {'; '.join(_text_of(one) or type(one).__name__ for one in inner)}"


def _called(kind: Any, record: dict[str, Any]) -> Any:
    if "inner" in record:
        return kind(*record["args"], [error_from_record(one) for one in record["inner"]])
    error = kind(*record["args"])
    _restore(error, record)
    return error


def _without_call(kind: Any, record: dict[str, Any]) -> Any:
    """Build an error whose class wants other arguments than it keeps."""
    error = kind.__new__(kind, *record["args"])
    error.args = tuple(record["args"])
    _restore(error, record)
    return error


def _restore(error: Any, record: dict[str, Any]) -> None:
    for name, value in record.get("state", {}).items():
        with suppress(Exception):
            setattr(error, name, value)


def error_from_record(record: dict[str, Any]) -> BaseException:
    """Build an error again, or a `StepFailed` that names it."""
    module, _, name = record["type"].partition(":")
    try:
        found: Any = sys.modules.get(module) or import_module(module)
        for part in name.split("."):
            found = getattr(found, part)
        for make in (_called, _without_call):
            with suppress(Exception):
                error = make(found, record)
                is_same = _text_of(error)[:_MESSAGE_MAX] == record["text"]
                if isinstance(error, Exception) and is_same:
                    return error
    except Exception:
        pass
    short = name if module == builtins.__name__ else f"{module}.{name}"
    return StepFailed(f"{short}: {record['text']}" if record["text"] else short)
