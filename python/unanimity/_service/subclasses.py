"""Lets a program subclass the service as the original interface allows.

That interface has six attributes, so a subclass may choose any other name. The package does not
read `config`, `alerting` and `_health`, which are likely choices, and reports a collision with its
other names. Invariant: attributes are stored and found as in any Python class.
"""

from __future__ import annotations

from asyncio import AbstractEventLoop, isfuture
from collections.abc import Callable
from contextvars import ContextVar
from inspect import getattr_static, signature
from typing import Any

from .._base.log import warn_user
from .._config import CoordinationConfig
from .._engine import Coordinator
from .._exceptions import InvalidUse
from .._observe.health import Health
from .._values.members import built_in_member, is_built_in

# The service keeps these under other names. Each function tells whether it can use a value.
_MIRRORED: dict[str, Callable[[object], bool]] = {
    "config": lambda it: isinstance(it, CoordinationConfig),
    "alerting": lambda it: it is None or hasattr(it, "send_alert"),
    "_health": lambda it: isinstance(it, Health),
}
# The types of the plain values that the service assigns after its constructor has returned.
_PLAIN_STATE: dict[str, Any] = {
    "_loop": AbstractEventLoop | None,
    "_pid": int,
    "_thread": int | None,
    "_is_loop_running": object,
    "_default_keys": tuple,
    "_has_reported_repeat": bool,
    "_given_stores": type(None),
}
# The parameters that follow `stores` in the original constructor.
_OF_INTERFACE = ("consensus_service", "lock_manager", "event_bus", "metrics_collector")
# The class that `from_config` is creating, and the arguments for its base class.
_arguments_of_config = ContextVar[tuple[type, dict[str, Any]]]("unanimity_arguments_of_config")


def _name_in_package(name: str) -> str:
    return f"_service_{name.lstrip('_')}"


def publish(service: Any) -> None:
    """Set the mirrored attributes, unless a subclass has something else under those names."""
    for name, is_usable in _MIRRORED.items():
        if (own := getattr_static(service, name, None)) is None or is_usable(own):
            vars(service)[name] = getattr(service, _name_in_package(name))


def is_for_service(name: str, value: object) -> bool:
    """Whether the service would use this value. Otherwise it is a subclass's own data."""
    return name not in _MIRRORED or _MIRRORED[name](value)


def mirror(service: Any, name: str, value: object) -> None:
    """Pass a mirrored attribute on to the service."""
    if name in _MIRRORED and is_for_service(name, value):
        vars(service)[_name_in_package(name)] = value


def _collision(kind: type, name: str) -> str:
    return (
        f"{kind.__qualname__}.{name} collides with CoordinationService's own member of that name, "
        "which the service needs; rename it"
    )


def _hides_member(kind: type, name: str, value: object) -> bool:
    """Whether a value hides a method or a property, other than by overriding a public one."""
    if name.startswith("__") or not hasattr(built_in_member(kind, name), "__get__"):
        return False
    return name.startswith("_") or not (callable(value) or hasattr(value, "__get__"))


def _is_part(value: object) -> bool:
    """Whether the service may have assigned this value to one of its attributes."""
    is_own = isinstance(value, Coordinator) or is_built_in(type(value))
    return value is None or isfuture(value) or is_own


def check_class(kind: type) -> None:
    """Warn of the members that a new subclass or its mixins hide."""
    checked = {
        it for base in kind.__bases__ if built_in_member(base, "_ready") for it in base.__mro__
    }
    for owner in kind.__mro__:
        if owner not in checked:
            for name, member in vars(owner).items():
                if _hides_member(kind, name, member):
                    warn_user(_collision(owner, name), may_raise=True)


def check_constructed(service: Any, own: dict[str, Any]) -> None:
    """Reject collisions in a subclass's instance, which had `own` before the base constructor."""
    kind, state = type(service), vars(service)
    of_service = {it for it in state if it not in own or state[it] is not own[it]}
    for base in filter(is_built_in, kind.__mro__):
        of_service.update(name for name, it in vars(base).items() if it is None)
    of_service -= _MIRRORED.keys()
    private = frozenset(it for it in of_service if it.startswith("_") and not it.startswith("__"))
    declared = {name for it in kind.__mro__ if not is_built_in(it) for name in vars(it)}
    # The base constructor may have run before.
    earlier = own.get("_private_state_names", frozenset())
    if collisions := private & (declared | own.keys()) - earlier:
        raise InvalidUse(_collision(kind, min(collisions)))
    state["_private_state_names"] = private | earlier


def check_assignment(service: Any, name: str, value: object) -> None:
    """Reject a subclass's attribute that replaces state, and warn if it hides a method."""
    kind = type(service)
    if is_built_in(kind):
        return
    if name not in vars(service).get("_private_state_names", ()):
        if _hides_member(kind, name, value):
            warn_user(_collision(kind, name))
        return
    if name in _PLAIN_STATE:
        collides = not isinstance(value, _PLAIN_STATE[name])
    else:
        collides = not (_is_part(value) and _is_part(getattr(service, name, None)))
    if collides:
        raise InvalidUse(_collision(kind, name))


def construct(kind: Any, stores: object, arguments: dict[str, Any]) -> Any:
    """Create a service. The base class gets the arguments that the constructor does not take."""
    parameters = list(signature(kind).parameters.values())
    left, given = dict(arguments), []
    for parameter, name in zip(parameters[1:], _OF_INTERFACE, strict=False):
        is_positional = parameter.kind in (
            parameter.POSITIONAL_ONLY,
            parameter.POSITIONAL_OR_KEYWORD,
        )
        if not is_positional or parameter.default is not parameter.empty:
            break
        is_named = parameter.name in (*left, *_OF_INTERFACE)
        given.append(left.pop(parameter.name if is_named else name, None))
    takes_all = any(it.kind is it.VAR_KEYWORD for it in parameters)
    names = {it.name for it in parameters if it.kind is not it.POSITIONAL_ONLY}
    named = {name: left.pop(name) for name in list(left) if takes_all or name in names}
    # A parameter named `config` may be the subclass's own, which it does not pass on.
    token = _arguments_of_config.set((kind, left | {"config": arguments["config"]}))
    try:
        return kind(stores, *given, **named)
    finally:
        _arguments_of_config.reset(token)


def take_arguments(service: object) -> dict[str, Any]:
    """Return what `construct` has kept for the base class of this service, once."""
    kind, arguments = _arguments_of_config.get((object, {}))
    if type(service) is not kind:
        return {}
    return {name: arguments.pop(name) for name in list(arguments)}
