"""Lets a program subclass the service as the original interface allows.

That interface has six attributes, so a subclass may use any other name, such as `config` or
`_started`. Invariant: the package never sees a subclass's attribute in place of its own, nor the
subclass the package's.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from inspect import signature
from types import FrameType
from typing import Any

from .._base.log import warn_user
from .._config import CoordinationConfig

_PACKAGE = __name__.partition(".")[0] + "."
_OF_INTERFACE = ("stores", "consensus", "lock_manager", "event_bus", "metrics")
_ABSENT: Any = object()


def _is_of_package(module: object) -> bool:
    return str(module).startswith(_PACKAGE) or module == _PACKAGE[:-1]


def _is_package_code(frame: FrameType | None) -> bool:
    """Whether the package accesses an attribute, perhaps through the hooks of a subclass."""
    while frame is not None and frame.f_code.co_name in ("__setattr__", "__getattribute__"):
        frame = frame.f_back
    return frame is not None and _is_of_package(frame.f_globals.get("__name__"))


def _bases(kind: type) -> Iterator[type]:
    return (it for it in kind.__mro__ if _is_of_package(it.__module__))


def _member(kinds: Iterator[type], name: str) -> Any:
    return next((vars(it)[name] for it in kinds if name in vars(it)), _ABSENT)


def _is_taken(kind: type, name: str) -> bool:
    """Whether the package's classes have this member, or their constructors may set it."""
    if name in (*_OF_INTERFACE, "active_coordinations") or name.startswith(("__", "_abc_")):
        return False
    members = [vars(it) for it in _bases(kind)]
    constructors = [it["__init__"].__code__ for it in members if "__init__" in it]
    return any(name in it for it in (*members, *(code.co_names for code in constructors)))


def _is_replacement(kind: type, name: str, value: object) -> bool:
    """Whether a value is meant for the service, because it is what the service has there."""
    if name == "config":
        return isinstance(value, CoordinationConfig)
    if name == "alerting":
        return hasattr(value, "send_alert")
    return callable(value) and callable(_member(_bases(kind), name))


class _TwoAttributes:
    """A name that both the package and a subclass use. Each gets its own value."""

    def __init__(self, kind: type, name: str) -> None:
        self.name, self.own_name = name, f"_of_subclass_{name}"
        self._inherited = _member(_bases(kind), name)
        self._declared = _member((it for it in kind.__mro__ if it not in _bases(kind)), name)
        if isinstance(self._declared, _TwoAttributes):
            self._declared = self._declared._declared

    def __get__(self, service: Any, kind: type) -> Any:
        state = {} if service is None else vars(service)
        sources = [(self.name, self._inherited)]
        if not _is_package_code(sys._getframe(1)):
            sources.insert(0, (self.own_name, self._declared))
        for key, member in sources:
            if key in state:
                return state[key]
            if member is not _ABSENT:
                is_descriptor = hasattr(type(member), "__get__")
                return member.__get__(service, kind) if is_descriptor else member
        raise AttributeError(f"{kind.__name__!r} object has no attribute {self.name!r}")

    def __set__(self, service: Any, value: Any) -> None:
        vars(service)[self.name] = value

    def __delete__(self, service: Any) -> None:
        if vars(service).pop(self.own_name, _ABSENT) is _ABSENT:
            vars(service).pop(self.name, None)

    def set_own(self, service: Any, value: Any) -> None:
        if hasattr(type(self._declared), "__set__"):
            self._declared.__set__(service, value)
        else:
            vars(service)[self.own_name] = value


def keep_members_apart(kind: type) -> None:
    """Separate the class attributes of a new subclass, and warn of private methods that collide."""
    for name, member in list(vars(kind).items()):
        if not _is_taken(kind, name):
            continue
        inherited = _member(_bases(kind), name)
        if inherited is _ABSENT or not (callable(member) or hasattr(member, "__get__")):
            setattr(kind, name, _TwoAttributes(kind, name))
        elif name.startswith("_"):
            warn_user(
                f"{kind.__qualname__}.{name} replaces a private member of CoordinationService, "
                "which is not a hook; rename it"
            )


def set_own_attribute(service: Any, name: str, value: Any) -> bool:
    """Store a value apart if a subclass has chosen one of the package's names. Returns whether."""
    kind = type(service)
    if _is_of_package(kind.__module__) or _is_package_code(sys._getframe(1).f_back):
        return False
    if not _is_taken(kind, name):
        return False
    attributes = vars(kind).get(name)
    if _is_replacement(kind, name, value):
        vars(service)[name] = value
        if not isinstance(attributes, _TwoAttributes):
            return False
    if not isinstance(attributes, _TwoAttributes):
        setattr(kind, name, attributes := _TwoAttributes(kind, name))
    attributes.set_own(service, value)
    return True


def construct(kind: Any, stores: object, arguments: dict[str, Any]) -> Any:
    """Create a service, even if its constructor has only the original five arguments."""
    constructor = signature(kind)
    try:
        constructor.bind(stores, **arguments)
    except TypeError:
        pass
    else:
        return kind(stores, **arguments)
    names = ("consensus_service", "lock_manager", "event_bus", "metrics_collector")
    parameters = constructor.parameters.values()
    count = sum(it.kind in (it.POSITIONAL_ONLY, it.POSITIONAL_OR_KEYWORD) for it in parameters)
    given = [arguments.pop(name, None) for name in names[: max(count - 1, 0)]]
    service = kind.__new__(kind)
    # The base class's constructor uses these for the arguments that it does not get.
    service._arguments_of_config = arguments
    service.__init__(stores, *given)
    return service
